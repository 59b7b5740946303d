//! Loads the files of `--cacert`, `--cert` and `--key`, for TLS connections to controllers or, with `--seed`, to Redis
//! servers.
//!
//! [`TlsFiles`] has the paths, and [`ClientTls`] the contents. The contents keep their file names, so that an error
//! from the TLS library can say which file is wrong.

use std::path::{Path, PathBuf};

use secrecy::{ExposeSecret as _, SecretString};
use slotkeeper_client::{ClientBuilder, ClientError};

use crate::error::CliError;
use crate::term::input;

/// The contents of the TLS files. A field is `None` if its files were not given.
#[derive(Clone, Debug, Default)]
pub struct ClientTls {
    /// File name and PEM of the trusted CA certificates.
    pub authorities: Option<(String, String)>,
    /// A label for errors, such as `client.crt with client.key`, and one PEM text with the client certificate followed
    /// by its key.
    pub identity: Option<(String, SecretString)>,
}

/// The paths given with `--cacert`, `--cert` and `--key`.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl TlsFiles {
    /// Returns the flags for use in a suggested command, each after a space: ` --cacert ca.crt --cert client.crt`.
    #[must_use]
    pub fn flags(&self) -> String {
        let files = [("cacert", &self.cacert), ("cert", &self.cert), ("key", &self.key)].into_iter();
        files.filter_map(|(flag, path)| Some(format!(" --{flag} {}", path.as_ref()?.display()))).collect()
    }

    pub fn read(&self) -> Result<ClientTls, CliError> {
        let Self { cacert, cert, key } = self.clone();
        let authorities = cacert.map(|path| pem(&path, "CERTIFICATE")).transpose()?;
        let identity = match (cert, key) {
            (None, None) => None,
            (Some(_), None) => {
                return Err(CliError::invalid("--cert requires --key"));
            }
            (None, Some(_)) => return Err(CliError::invalid("--key requires --cert")),
            (Some(cert), Some(key)) => {
                let (name, cert) = pem(&cert, "CERTIFICATE")?;
                let (key_name, key) = pem(&key, "PRIVATE KEY")?;
                Some((format!("{name} with {key_name}"), SecretString::from(format!("{}\n{key}", cert.trim_end()))))
            }
        };
        Ok(ClientTls { authorities, identity })
    }
}

impl ClientTls {
    #[must_use]
    pub fn apply(&self, mut builder: ClientBuilder) -> ClientBuilder {
        if let Some((_, pem)) = &self.authorities {
            builder = builder.authorities(pem.as_bytes());
        }
        if let Some((_, pem)) = &self.identity {
            builder = builder.identity(pem.expose_secret().as_bytes());
        }
        builder
    }

    /// Adds the relevant file names to a TLS configuration error.
    #[must_use]
    pub fn annotate(&self, error: ClientError) -> CliError {
        let authorities = self.authorities.as_ref().map(|(name, _)| name.as_str());
        let identity = self.identity.as_ref().map(|(name, _)| name.as_str());
        let files: Vec<&str> = match &error {
            ClientError::Config { setting: "certificate authorities", .. } => authorities.into_iter().collect(),
            ClientError::Config { setting: "client certificate", .. } => identity.into_iter().collect(),
            ClientError::Config { setting: "TLS", .. } => authorities.into_iter().chain(identity).collect(),
            _ => Vec::new(),
        };
        let error = CliError::from(error);
        if files.is_empty() { error } else { error.context(files.join(", ")) }
    }
}

/// Returns a file's name and contents. Fails unless it contains a PEM block of the given type.
fn pem(path: &Path, block: &str) -> Result<(String, String), CliError> {
    let name = path.display().to_string();
    let text = input::read(&name)?;
    let begins = |line: &str| line.starts_with("-----BEGIN ") && line.trim_end().ends_with(&format!("{block}-----"));
    if text.lines().any(begins) {
        Ok((name, text))
    } else {
        Err(CliError::invalid(format!("{name}: no PEM {} found", block.to_lowercase())))
    }
}
