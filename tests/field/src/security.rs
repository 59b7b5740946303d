//! The passwords, ACL users and certificates of a deployment.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore};
use slotkeeper_test_support::redis::resp::Access;

use crate::draw::{Protection, Server};
use crate::network::Host;

pub const CA_FILE: &str = "ca.pem";
pub const CERT_FILE: &str = "cert.pem";
pub const KEY_FILE: &str = "key.pem";

/// The user of the test itself and of replication.
pub const ADMIN_USER: &str = "admin";
pub const APPLICATION_USER: &str = "application";
pub const SLOTKEEPER_USER: &str = "slotkeeper";

const PASSWORD: &str = "field-secret";
const ACL_GUIDE: &str = include_str!("../../../docs/how-to/adopt.md");

impl Protection {
    /// Returns how `user` logs in.
    pub fn access(self, user: &str) -> Access {
        Access {
            user: (self == Self::AclUser).then(|| user.to_owned()),
            password: matches!(self, Self::Password | Self::AclUser).then(|| PASSWORD.to_owned()),
            tls: self == Self::Tls,
        }
    }

    /// Returns the configuration lines of a server that listens on `port`.
    pub fn settings(self, server: Server, port: u16) -> Result<Vec<String>> {
        Ok(match self {
            Self::Open => vec![],
            Self::Password => vec![format!("requirepass {PASSWORD}"), format!("masterauth {PASSWORD}")],
            Self::AclUser => vec![
                "user default off".to_owned(),
                format!("user {ADMIN_USER} on >{PASSWORD} ~* &* +@all"),
                format!("user {APPLICATION_USER} on >{PASSWORD} ~* &* +@all"),
                format!("user {SLOTKEEPER_USER} on >{PASSWORD} {}", find_documented_rules(server)?),
                format!("masteruser {ADMIN_USER}"),
                format!("masterauth {PASSWORD}"),
            ],
            Self::Tls => vec![
                "port 0".to_owned(),
                format!("tls-port {port}"),
                "tls-cluster yes".to_owned(),
                "tls-replication yes".to_owned(),
                format!("tls-ca-cert-file ../{CA_FILE}"),
                format!("tls-cert-file ../{CERT_FILE}"),
                format!("tls-key-file ../{KEY_FILE}"),
            ],
        })
    }
}

/// Returns the permissions that the guide tells users to grant. Its last rule is the one for Redis 6.
fn find_documented_rules(server: Server) -> Result<&'static str> {
    let mut rules = ACL_GUIDE.lines().filter_map(|line| line.strip_prefix("ACL SETUSER slotkeeper on >PASSWORD "));
    let rule = if server == Server::Redis6 { rules.next_back() } else { rules.next() };
    rule.context("docs/how-to/adopt.md has no ACL SETUSER command")
}

/// Writes a CA and one certificate for all servers and clients, and returns a client configuration that uses them.
pub fn issue_certificates() -> Result<Arc<ClientConfig>> {
    let mut authority = CertificateParams::default();
    authority.distinguished_name.push(DnType::CommonName, "field test authority");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;

    let hosts = (Host::ENTRY.0..=Host::OPERATOR.0).map(Host);
    let mut names: Vec<_> = hosts.flat_map(|host| [host.to_string(), host.ip().to_string()]).collect();
    names.push("127.0.0.1".to_owned());
    let mut parameters = CertificateParams::new(names)?;
    parameters.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let certificate = parameters.signed_by(&key, &authority)?;
    fs::write(CA_FILE, authority.pem())?;
    fs::write(CERT_FILE, certificate.pem())?;
    write_secret(KEY_FILE, &key.serialize_pem())?;

    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone())?;
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let builder = ClientConfig::builder().with_root_certificates(roots);
    Ok(Arc::new(builder.with_client_auth_cert(vec![certificate.der().clone()], key)?))
}

/// Creates a file that only its owner can read.
pub fn write_secret(path: &str, secret: &str) -> Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    Ok(file.write_all(secret.as_bytes())?)
}
