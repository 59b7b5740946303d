//! Validates PEM files and builds rustls configurations from them.
//!
//! This runs at startup and whenever the files change. It tries to reject what the other side of a handshake would
//! reject, so that a bad renewal leaves the previous certificate in use. Peers use mutual TLS, so one certificate
//! serves a member both as a server and as a client.

use std::fmt::Display;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use slotkeeper_cli::text_file;
use tokio_rustls::rustls::client::{Resumption, verify_server_name};
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ClientConfig, Error, RootCertStore, ServerConfig};
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;

/// The TLS settings of one port. All files are in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// The certificate, followed by any intermediate certificates.
    pub cert_file: PathBuf,
    /// The private key.
    pub key_file: PathBuf,
    /// The CAs that issue peer certificates. Setting it enables mutual TLS.
    pub peer_ca_file: Option<PathBuf>,
    /// If not empty, the certificate of a connecting peer must be valid for one of these names.
    pub allowed_names: Vec<ServerName<'static>>,
}

/// A certificate or key file that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("TLS file {}: {reason}", path.display())]
pub struct TlsError {
    path: PathBuf,
    reason: String,
}

fn invalid(path: &Path, reason: impl Display) -> TlsError {
    TlsError { path: path.to_owned(), reason: reason.to_string() }
}

/// Rejects a private key file that every user can read.
pub(super) fn check_key_permissions(path: &Path) -> Result<(), TlsError> {
    let metadata = std::fs::metadata(path).map_err(|error| invalid(path, error))?;
    if metadata.is_file() && metadata.permissions().mode() & 0o004 != 0 {
        return Err(invalid(path, "file is world-readable; run chmod 600 on it"));
    }
    Ok(())
}

/// The contents of the files in a [`TlsConfig`].
#[derive(PartialEq, Eq)]
pub(super) struct PemFiles {
    cert: Vec<u8>,
    key: Vec<u8>,
    peer_ca: Vec<u8>,
}

impl PemFiles {
    pub fn read(config: &TlsConfig) -> Result<Self, TlsError> {
        let read = |path: &Path| text_file::read(path).map(String::into_bytes).map_err(|error| invalid(path, error));
        let peer_ca = config.peer_ca_file.as_deref().map(read).transpose()?.unwrap_or_default();
        Ok(Self { cert: read(&config.cert_file)?, key: read(&config.key_file)?, peer_ca })
    }
}

/// The rustls configurations built from one validated set of PEM files. Each reload creates a new instance.
pub(super) struct Credentials {
    /// What this was built from. A reload compares the files with it.
    pub files: PemFiles,
    pub server: Arc<ServerConfig>,
    /// The configuration for connecting to other members. It trusts only the CAs in `peer_ca_file`.
    pub client: Arc<ClientConfig>,
    /// This member's own certificate, the first of the chain.
    leaf: CertificateDer<'static>,
    /// The earliest expiry in the chain, in Unix seconds.
    pub expires_at: i64,
    /// The earliest expiry among the trusted peer CAs, in Unix seconds.
    pub ca_expires_at: Option<i64>,
    /// The number of successful reloads so far, for the metrics.
    pub reloads: u64,
}

impl Credentials {
    /// Validates `files` and builds the configurations. An error names the file that is at fault.
    pub fn new(config: &TlsConfig, files: PemFiles, reloads: u64) -> Result<Self, TlsError> {
        let cert_file = &config.cert_file;
        let chain = parse_certificates(cert_file, &files.cert)?;
        let expires_at = check_validity(&chain).map_err(|reason| invalid(cert_file, reason))?;
        let key = Arc::new(SingleCertAndKey::from(load_key(config, &files.key, &chain)?));

        let mut roots = RootCertStore::empty();
        let mut verifier = WebPkiClientVerifier::no_client_auth();
        let mut ca_expires_at = None;
        if let Some(ca_file) = &config.peer_ca_file {
            ca_expires_at = Some(add_authorities(&mut roots, ca_file, &files.peer_ca)?);
            let builder = WebPkiClientVerifier::builder(Arc::new(roots.clone()));
            verifier = builder.build().map_err(|error| invalid(ca_file, error))?;
            // Verify this member's certificate as its peers will. If they rejected it, the member would be cut off from
            // its group.
            check_peer_certificate(&chain[0], &config.allowed_names).map_err(|reason| invalid(cert_file, reason))?;
            verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).map_err(|error| {
                invalid(cert_file, format!("verification against the CAs in {} failed: {error}", ca_file.display()))
            })?;
        } else {
            check_server_usage(&chain[0]).map_err(|reason| invalid(cert_file, reason))?;
        }
        let mut server = ServerConfig::builder().with_client_cert_verifier(verifier).with_cert_resolver(key.clone());
        let mut client = ClientConfig::builder().with_root_certificates(roots).with_client_cert_resolver(key);
        if config.peer_ca_file.is_some() {
            // Disable session resumption. It skips certificate verification, so a peer could reconnect after its
            // certificate has expired.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            client.resumption = Resumption::disabled();
        }
        let leaf = chain[0].clone();
        Ok(Self { files, server: Arc::new(server), client: Arc::new(client), leaf, expires_at, ca_expires_at, reloads })
    }

    /// Checks that the certificate is valid for the host in `address` (`HOST:PORT`), which peers use to reach this
    /// member.
    pub fn check_address(&self, cert_file: &Path, address: &str) -> Result<(), TlsError> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let leaf = ParsedCertificate::try_from(&self.leaf).map_err(|error| invalid(cert_file, error))?;
        if ServerName::try_from(host).is_ok_and(|name| verify_server_name(&leaf, &name).is_ok()) {
            return Ok(());
        }
        Err(invalid(cert_file, format!("not valid for this member's peer address; issue a certificate for {host}")))
    }
}

/// Parses the private key in `pem`, and checks that it belongs to the certificate `chain`.
fn load_key(config: &TlsConfig, pem: &[u8], chain: &[CertificateDer<'static>]) -> Result<CertifiedKey, TlsError> {
    let TlsConfig { cert_file, key_file, .. } = config;
    // Discard the parser's error, because it can contain part of the private key.
    let key = PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| invalid(key_file, "expected an unencrypted private key in PEM format"))?;
    CertifiedKey::from_der(chain.to_vec(), key, &default_provider()).map_err(|error| match error {
        Error::InconsistentKeys(_) => {
            invalid(key_file, format!("the key does not match the certificate in {}", cert_file.display()))
        }
        Error::InvalidCertificate(error) => invalid(cert_file, format!("invalid certificate: {error}")),
        Error::General(_) => {
            invalid(key_file, "expected an RSA key of 2048 to 4096 bits, or a P-256, P-384 or Ed25519 key")
        }
        error => invalid(key_file, error),
    })
}

/// Adds the unexpired CA certificates in `pem` to `roots` and returns their earliest expiry time in Unix seconds.
/// Expired ones must be skipped here, because rustls does not check the validity period of a root certificate.
fn add_authorities(roots: &mut RootCertStore, path: &Path, pem: &[u8]) -> Result<i64, TlsError> {
    let mut expiry_times = Vec::new();
    for der in parse_certificates(path, pem)? {
        let not_after = parse_x509_certificate(&der).map_err(|error| invalid(path, error))?.1.validity().not_after;
        if ASN1Time::now() <= not_after {
            roots.add(der).map_err(|error| invalid(path, error))?;
            expiry_times.push(not_after.timestamp());
        }
    }
    expiry_times.into_iter().min().ok_or_else(|| invalid(path, "every CA certificate has expired; replace the CA"))
}

/// Checks that clients will accept this as a server certificate: its extended key usage must be absent or list
/// `serverAuth`.
fn check_server_usage(der: &CertificateDer<'_>) -> Result<(), String> {
    let (_, certificate) = parse_x509_certificate(der).map_err(|error| format!("invalid certificate: {error}"))?;
    let usage = certificate.extended_key_usage().map_err(|error| format!("invalid certificate: {error}"))?;
    if usage.is_some_and(|usage| !usage.value.server_auth) {
        return Err("not a server certificate: its extended key usage must list serverAuth".to_owned());
    }
    Ok(())
}

/// Parses the certificates in a PEM file. Fails if there are none.
fn parse_certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    parsed.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| invalid(path, "expected certificates in PEM format"))
}

/// Checks that every certificate is valid now. Returns the earliest expiry time in Unix seconds.
fn check_validity(chain: &[CertificateDer<'_>]) -> Result<i64, String> {
    let now = ASN1Time::now();
    chain.iter().try_fold(i64::MAX, |earliest, der| {
        let (_, certificate) = parse_x509_certificate(der).map_err(|error| format!("invalid certificate: {error}"))?;
        let subject = certificate.subject();
        let validity = certificate.validity();
        if now > validity.not_after {
            return Err(format!("the certificate \"{subject}\" expired on {}; renew it", validity.not_after));
        }
        if now < validity.not_before {
            let start = validity.not_before;
            return Err(format!("the certificate \"{subject}\" is not valid before {start}; check the system clock"));
        }
        Ok(earliest.min(validity.not_after.timestamp()))
    })
}

/// Checks that a certificate is meant for a Raft member: it must allow both server and client authentication, and match
/// one of `allowed_names` if any are set. The same CA may also issue certificates to other services, so a valid
/// signature is not enough. The signature is verified separately.
pub(super) fn check_peer_certificate(der: &CertificateDer<'_>, allowed_names: &[ServerName<'_>]) -> Result<(), String> {
    let (_, certificate) = parse_x509_certificate(der).map_err(|error| format!("invalid certificate: {error}"))?;
    let usage = certificate.extended_key_usage().ok().flatten();
    if !usage.is_some_and(|usage| usage.value.server_auth && usage.value.client_auth) {
        return Err("not a peer certificate: its extended key usage must list serverAuth and clientAuth".to_owned());
    }
    let parsed = ParsedCertificate::try_from(der).map_err(|error| error.to_string())?;
    if allowed_names.is_empty() || allowed_names.iter().any(|name| verify_server_name(&parsed, name).is_ok()) {
        Ok(())
    } else {
        Err("the certificate is not valid for any name in --peer-tls-allowed-names".to_owned())
    }
}
