//! `cert generate`: creates a CA and certificates for trying out TLS with a group of controllers.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::ServerName;
use slotkeeper_core::domain::parse_duration;
use time::OffsetDateTime;

use crate::error::CliError;
use crate::settings::Settings;

const CA_NAME: &str = "slotkeeper trial CA";
const CA_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);
const DEFAULT_LIFETIME: &str = "365d";
/// Certificates are backdated so that a member with a slow clock accepts them.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

#[derive(Subcommand, Clone, Debug)]
pub enum CertCommand {
    /// Create a CA and the certificates for a trial group, or renew them with the same CA
    Generate(GenerateArgs),
}

#[derive(Args, Clone, Debug)]
pub struct GenerateArgs {
    /// Output directory, created if missing
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Host names and IP addresses of all members; localhost and its addresses are always included
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', value_parser = parse_host)]
    host: Vec<String>,
    /// Lifetime of the server and peer certificates
    #[arg(long, value_name = "DURATION", default_value = DEFAULT_LIFETIME, value_parser = parse_duration)]
    valid_for: Duration,
}

pub(super) fn parse_host(text: &str) -> Result<String, &'static str> {
    let name = ServerName::try_from(text.strip_prefix("*.").unwrap_or(text));
    name.map(|_| text.to_owned()).map_err(|_| "expected a host name or IP address without a port")
}

pub fn run(command: &CertCommand, settings: &Settings) -> Result<(), CliError> {
    let CertCommand::Generate(args) = command;
    if args.valid_for.is_zero() || args.valid_for > CA_LIFETIME {
        return Err(CliError::invalid("--valid-for must be positive and at most 3650d"));
    }
    let hosts = with_loopback(&args.host);
    let files = generate(read_ca_key(&args.dir)?, &hosts, args.valid_for)?;
    for (name, pem) in &files {
        write(&args.dir, name, pem).map_err(|error| CliError::from(error).context(args.dir.join(name).display()))?;
    }
    let dir = args.dir.display();
    let names = files.iter().map(|(name, _)| *name).collect::<Vec<_>>();
    if !settings.output.is_human_readable() {
        return settings.output.json(&serde_json::json!({"dir": dir.to_string(), "files": names, "hosts": hosts}));
    }
    settings.output.text(&format!(
        "Wrote {} to {dir}.\nHosts: {}\n\nCopy all files except ca.key to each member, and pass to `slotkeeper serve`:\n  \
         --tls-cert-file {dir}/server.pem --tls-key-file {dir}/server.key \\\n  \
         --peer-tls-cert-file {dir}/peer.pem --peer-tls-key-file {dir}/peer.key --peer-tls-ca-file {dir}/ca.pem\n\
         Clients need only --cacert {dir}/ca.pem and an https:// endpoint.",
        names.join(", "),
        hosts.join(", "),
    ))
}

/// Returns the names and contents of the files that a first `cert generate` writes for `hosts`.
pub(super) fn generate_with_new_ca(hosts: &[String]) -> Result<Vec<(&'static str, String)>, CliError> {
    Ok(generate(None, &with_loopback(hosts), parse_duration(DEFAULT_LIFETIME)?)?)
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
    let load = || {
        let key = KeyPair::from_pem(&std::fs::read_to_string(dir.join("ca.key")).ok()?).ok()?;
        let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(dir.join("ca.pem")).ok()?).ok()?;
        let ca = pem.parse_x509().ok()?;
        let is_own = ca.subject().to_string() == format!("CN={CA_NAME}");
        (is_own && *ca.public_key().subject_public_key.data == *key.public_key_raw()).then_some(key)
    };
    let reason = "cannot renew the files without the ca.pem and ca.key that this command created; use another --dir";
    load().map(Some).ok_or_else(|| CliError::invalid(reason).context(dir.display()))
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
