//! Creates the TLS certificates of `slotkeeper init`, and renews them for `init --certs-only`.
//!
//! A controller group gets a private CA (`ca.pem`) and two certificates that all its members share: `server.pem` for
//! the HTTP API, and `peer.pem` for the Raft connections between members. A renewal signs new certificates with the
//! existing CA, so that members and clients keep trusting them.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::ServerName;
use time::OffsetDateTime;

use crate::error::CliError;
use crate::settings::Settings;
use crate::text_file;

const CA_NAME: &str = "slotkeeper trial CA";
const CA_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);
/// Certificates are backdated so that a member with a slow clock accepts them.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// Checks that a certificate can be issued for `hosts` and `lifetime`.
pub(super) fn validate(hosts: &[String], lifetime: Duration) -> Result<(), CliError> {
    if lifetime.is_zero() || lifetime > CA_LIFETIME {
        return Err(CliError::invalid("--expires-in must be positive and at most 3650d"));
    }
    for host in hosts {
        if ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_err() {
            return Err(CliError::invalid(format!("--host {host}: expected a host name or IP address without a port")));
        }
    }
    Ok(())
}

/// Writes certificates to `dir`. Uses the CA that is in `dir`, or else creates one.
pub(super) fn issue(dir: &Path, hosts: &[String], lifetime: Duration, settings: &Settings) -> Result<(), CliError> {
    validate(hosts, lifetime)?;
    let hosts = with_loopback(hosts);
    let ca_key = read_ca_key(dir)?;
    let is_renewal = ca_key.is_some();
    let files = generate(ca_key, &hosts, lifetime)?;
    for (name, pem) in &files {
        write(dir, name, pem).map_err(|error| CliError::from(error).context(dir.join(name).display()))?;
    }
    let dir = dir.display();
    let names = files.iter().map(|(name, _)| *name).collect::<Vec<_>>();
    if !settings.output.is_human_readable() {
        return settings.output.json(&serde_json::json!({"dir": dir.to_string(), "files": names, "hosts": hosts}));
    }
    let next_steps = if is_renewal {
        "The CA is unchanged. Copy these files to each member, which loads them without a restart.".to_owned()
    } else {
        format!(
            "This is a NEW CA, because {dir} had none. An existing group and its clients would refuse these \
             certificates.\nTo renew the certificates of such a group, set --dir to the directory that has its CA.\n\n\
             For a new group, copy all files except ca.key to each member, and pass to `slotkeeper serve`:\n  \
             --tls-cert-file {dir}/server.pem --tls-key-file {dir}/server.key \\\n  \
             --peer-tls-cert-file {dir}/peer.pem --peer-tls-key-file {dir}/peer.key --peer-tls-ca-file {dir}/ca.pem\n\
             Clients need only --cacert {dir}/ca.pem and an https:// endpoint."
        )
    };
    settings.output.text(&format!("Wrote {} to {dir}.\nHosts: {}\n\n{next_steps}", names.join(", "), hosts.join(", ")))
}

/// Returns the names and contents of the files of a new CA and its certificates for `hosts`.
pub(super) fn generate_with_new_ca(
    hosts: &[String],
    lifetime: Duration,
) -> Result<Vec<(&'static str, String)>, CliError> {
    Ok(generate(None, &with_loopback(hosts), lifetime)?)
}

fn with_loopback(hosts: &[String]) -> Vec<String> {
    let mut hosts = hosts.to_vec();
    hosts.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    hosts.sort();
    hosts.dedup();
    hosts
}

impl From<rcgen::Error> for CliError {
    fn from(error: rcgen::Error) -> Self {
        Self::error(format!("failed to generate certificates: {error}"))
    }
}

/// Returns the key of the CA that an earlier run created, or `None` if `dir` has no certificate files.
fn read_ca_key(dir: &Path) -> Result<Option<KeyPair>, CliError> {
    let names = ["ca.pem", "ca.key", "server.pem", "server.key", "peer.pem", "peer.key"];
    if !names.iter().any(|name| dir.join(name).exists()) {
        return Ok(None);
    }
    let reason =
        "cannot renew the files without the matching ca.pem and ca.key that this command created; use another --dir";
    load_own_ca_key(dir).map(Some).ok_or_else(|| CliError::invalid(reason).context(dir.display()))
}

/// Returns the key in `ca.key`, if it belongs to `ca.pem` and this command has created that CA. No other CA will do,
/// because `generate` rebuilds the issuer from `CA_NAME` and the key.
fn load_own_ca_key(dir: &Path) -> Option<KeyPair> {
    let key = KeyPair::from_pem(&text_file::read(&dir.join("ca.key")).ok()?).ok()?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(text_file::read(&dir.join("ca.pem")).ok()?.as_bytes()).ok()?;
    let ca = pem.parse_x509().ok()?;
    let is_own = ca.subject().to_string() == format!("CN={CA_NAME}");
    let matches_key = *ca.public_key().subject_public_key.data == *key.public_key_raw();
    (is_own && matches_key).then_some(key)
}

/// Returns file names and contents. Creates a CA unless `ca_key` is given.
fn generate(
    ca_key: Option<KeyPair>,
    hosts: &[String],
    lifetime: Duration,
) -> Result<Vec<(&'static str, String)>, rcgen::Error> {
    let new_key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);
    let mut ca = parameters(CA_NAME, &[], CA_LIFETIME)?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let mut files = Vec::new();
    let is_new = ca_key.is_none();
    let ca_key = ca_key.map_or_else(new_key, Ok)?;
    if is_new {
        files.extend([("ca.key", ca_key.serialize_pem()), ("ca.pem", ca.self_signed(&ca_key)?.pem())]);
    }
    let issuer = Issuer::new(ca, ca_key);
    for (subject, key_file, cert_file, usages) in [
        ("slotkeeper server", "server.key", "server.pem", vec![ServerAuth]),
        ("slotkeeper peer", "peer.key", "peer.pem", vec![ServerAuth, ClientAuth]),
    ] {
        let mut leaf = parameters(subject, hosts, lifetime)?;
        let key = new_key()?;
        leaf.is_ca = IsCa::ExplicitNoCa;
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages = usages;
        leaf.use_authority_key_identifier_extension = true;
        files.extend([(key_file, key.serialize_pem()), (cert_file, leaf.signed_by(&key, &issuer)?.pem())]);
    }
    Ok(files)
}

fn parameters(subject: &str, hosts: &[String], lifetime: Duration) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(hosts)?;
    let now = OffsetDateTime::now_utc();
    parameters.distinguished_name.push(DnType::CommonName, subject);
    parameters.not_before = now - CLOCK_SKEW;
    parameters.not_after = now + lifetime;
    Ok(parameters)
}

/// Writes `pem` to the file `name` in `dir`. An existing file is replaced atomically and keeps its owner and mode, so
/// that a running member can always read it.
fn write(dir: &Path, name: &str, pem: &str) -> std::io::Result<()> {
    use std::os::unix::fs::{MetadataExt as _, fchown};
    std::fs::create_dir_all(dir)?;
    let path = dir.join(name);
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(pem.as_bytes())?;
    let mut mode = if path.extension().is_some_and(|extension| extension == "key") { 0o600 } else { 0o644 };
    if let Ok(previous) = std::fs::metadata(&path) {
        fchown(file.as_file(), Some(previous.uid()), Some(previous.gid()))?;
        mode = previous.mode();
    }
    file.as_file().set_permissions(std::fs::Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}
