//! Sign-in with OIDC: the authorization code flow with PKCE (RFC 7636), and the mapping of claims to roles.
//!
//! People sign in to slotkeeper through their organization's identity provider. `provider` runs the flow, over the
//! client in `http`. `claims` reads what the provider says about the person, and `mapping` turns that into roles. The
//! server then creates the session.
//!
//! The *ID token* is the signed statement in which the provider says who has signed in. Its fields, and those of the
//! provider's `UserInfo` response, are what OIDC calls claims.

mod claims;
mod http;
mod id_token;
mod mapping;
mod provider;
mod secrets;

use std::fmt::Write as _;
use std::sync::Arc;

use secrecy::SecretString;
use slotkeeper_core::domain::Person;

pub use self::mapping::{Mapping, Rule};
pub use self::provider::Provider;

/// How to reach the identity provider, and who gets which role.
#[derive(Clone, Debug)]
pub struct OidcConfig {
    /// The issuer's URL, exactly as it appears in ID tokens.
    pub issuer: String,
    /// The ID under which the provider knows slotkeeper.
    pub client_id: String,
    /// The client's secret. `None` for a public client.
    pub client_secret: Option<SecretString>,
    /// CA certificates in PEM for the provider. `None` uses the system's.
    pub ca_pem: Option<Vec<u8>>,
    /// The scopes to request besides `openid`. `None` selects those that the mapping needs and the provider lists as
    /// supported.
    pub scopes: Option<Vec<String>>,
    /// Who gets which role.
    pub mapping: Mapping,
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
    /// The provider has authenticated the person, who has no role.
    #[error("{person} has no access: {reason}")]
    NoAccess {
        /// The person.
        person: Arc<Person>,
        /// Why no rule matches.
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
