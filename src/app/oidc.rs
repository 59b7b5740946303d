//! The `[oidc]` section of the configuration file, which lets people sign in through an OIDC identity provider.
//!
//! [`OidcTable`] is the section as written. Its rules for `groups`, `emails` and `domains` decide which roles a person
//! gets. The controller turns it into a [`Provider`] at the start, and the HTTP server uses that for each sign-in.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use slotkeeper_cli::{paths, text_file};
use slotkeeper_oidc::{Mapping, OidcConfig, Provider, Rule};

use super::validation::{ConfigError, is_world_readable};

/// The settings of the identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcTable {
    issuer: String,
    client_id: String,
    client_secret_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    scopes: Option<Vec<String>>,
    groups_claim: Option<String>,
    #[serde(default)]
    groups: Vec<Rule>,
    #[serde(default)]
    emails: Vec<Rule>,
    #[serde(default)]
    domains: Vec<Rule>,
}

impl OidcTable {
    /// Makes the paths absolute. `file` is the configuration file.
    pub(super) fn resolve_paths(&mut self, file: &Path) -> Result<(), String> {
        paths::resolve_all(self.client_secret_file.iter_mut().chain(&mut self.ca_file), file)
    }

    /// Reads the files that the table names and validates it. Does not contact the provider.
    pub(super) fn load(&self) -> Result<Provider, ConfigError> {
        let config = OidcConfig {
            issuer: self.issuer.clone(),
            client_id: self.client_id.clone(),
            client_secret: self.client_secret_file.as_deref().map(read_secret).transpose()?.map(Into::into),
            ca_pem: self.ca_file.as_deref().map(|path| read("ca_file", path)).transpose()?.map(String::into_bytes),
            scopes: self.scopes.clone(),
            mapping: Mapping {
                groups_claim: self.groups_claim.clone().unwrap_or_else(|| "groups".to_owned()),
                groups: self.groups.clone(),
                emails: self.emails.clone(),
                domains: self.domains.clone(),
            },
        };
        Provider::new(config).map_err(|reason| invalid(&reason))
    }
}

fn invalid(reason: &str) -> ConfigError {
    ConfigError::Inconsistent(format!("[oidc] {reason}"))
}

fn read(key: &str, path: &Path) -> Result<String, ConfigError> {
    text_file::read(path).map_err(|error| invalid(&format!("{key} {}: {error}", path.display())))
}

fn read_secret(path: &Path) -> Result<String, ConfigError> {
    let secret = read("client_secret_file", path)?.trim().to_owned();
    let reason = if is_world_readable(path) {
        "file is world-readable; run chmod 600 on it"
    } else if secret.is_empty() {
        "file is empty"
    } else {
        return Ok(secret);
    };
    Err(invalid(&format!("client_secret_file {}: {reason}", path.display())))
}
