//! Sign-in with OIDC: the authorization code flow with PKCE (RFC 7636), and the mapping of groups to roles.

mod groups;
mod http;
mod provider;

use std::fmt::Write as _;

use secrecy::SecretString;
use slotkeeper_core::domain::{ClusterScope, PrincipalName, Role};

pub use self::groups::Group;
pub use self::provider::Provider;

/// How to reach the identity provider, and what its groups may do.
#[derive(Clone, Debug)]
pub struct Config {
    /// The issuer's URL, exactly as it appears in ID tokens.
    pub issuer: String,
    /// The ID under which the provider knows slotkeeper.
    pub client_id: String,
    /// The client's secret. `None` for a public client.
    pub client_secret: Option<SecretString>,
    /// CA certificates in PEM for the provider. `None` uses the system's.
    pub ca_pem: Option<Vec<u8>>,
    /// The scopes to request besides `openid`. `None` selects those of `profile`, `email` and `groups` that it lists.
    pub scopes: Option<Vec<String>>,
    /// The claim that lists a person's groups.
    pub groups_claim: String,
    /// The mapped groups, in order of precedence.
    pub groups: Vec<Group>,
}

/// A person whom the provider has authenticated, and who is in a mapped group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Person {
    /// The issuer of the ID token.
    pub issuer: String,
    /// The person's permanent ID at the issuer.
    pub subject: String,
    /// The person's user name. It can change, and need not be unique.
    pub name: PrincipalName,
    /// The role that the person's groups grant.
    pub role: Role,
    /// The clusters on which they grant it.
    pub clusters: ClusterScope,
}

/// Why a sign-in failed.
#[derive(Debug, thiserror::Error)]
pub enum SignInError {
    /// The provider could not be reached, or its response was unusable.
    #[error("{0}")]
    Unavailable(String),
    /// The provider refused the sign-in, or a check failed.
    #[error("{0}")]
    Refused(String),
    /// The provider has authenticated the person, who is in no mapped group.
    #[error("{name} (subject {subject:?}) has no access: {reason}")]
    NoAccess {
        /// The person's user name.
        name: PrincipalName,
        /// The person's ID at the provider.
        subject: String,
        /// What the provider said of the groups.
        reason: String,
    },
}

/// Formats an error with all its causes.
fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let _ = write!(text, ": {cause}");
    }
    text
}
