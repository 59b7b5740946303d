//! The bodies that create and list API tokens, sign a person in, and tell callers who they are.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

#[cfg(feature = "openapi")]
use super::schema;
use super::{FieldError, Text, Timestamp};
use crate::domain::{ClusterScope, Grants, Principal, PrincipalName, Role, TokenId};

/// A token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenView {
    /// Token ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub id: TokenId,
    /// The program that holds the token, or the person or program that has signed in.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub principal: Principal,
    /// Roles of the holder. Only the session of a person can have more than one.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::GrantSchema>))]
    pub grants: Grants,
    /// Creation time.
    pub created_at: Timestamp,
    /// Expiry time, or `null` if the token does not expire.
    pub expires_at: Option<Timestamp>,
    /// Whether a sign-in has created the token.
    pub is_session: bool,
}

/// Creates a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TokenCreate {
    /// Name of the program, as shown in plans and audit records. Tokens with the same name are one program.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub name: PrincipalName,
    /// Role to grant. `system` and `joiner` are not allowed.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::role))]
    pub role: Role,
    /// Limits the token to the 1 to 256 clusters with these names. The clusters need not exist yet. A limited token
    /// cannot manage tokens, members or snapshots. If omitted, the token may access all clusters.
    #[serde(default, skip_serializing_if = "ClusterScope::is_all")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<schema::NameSchema>>))]
    pub clusters: ClusterScope,
    /// Expiry time. If omitted, the token does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// A new token and its secret. The secret cannot be retrieved later.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenCreated {
    /// The token.
    pub token: TokenView,
    /// Bearer token in the form `sk_<id>_<secret>`.
    pub secret: String,
}

/// The result of revoking a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenResponse {
    /// ID of the revoked token.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub revoked: TokenId,
}

/// Begins a sign-in with the identity provider.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SignInBegin {
    /// Makes the provider send the browser to `http://localhost:PORT/callback` instead of the console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 65535))]
    pub port: Option<u16>,
}

/// A sign-in that has begun.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SignInBegun {
    /// The page of the identity provider to open in a browser.
    pub url: String,
    /// The secret that finishing this sign-in requires.
    pub attempt: String,
}

/// Finishes a sign-in with the identity provider.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SignInFinish {
    /// The port with which the sign-in began, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 65535))]
    pub port: Option<u16>,
    /// The secret of the sign-in.
    pub attempt: String,
    /// The query of the URL to which the provider sent the browser, without the `?`.
    pub query: String,
}

/// The authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WhoAmI {
    /// The caller.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub principal: Principal,
    /// Roles of the caller. A request is permitted if any of them permits it.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::GrantSchema>))]
    pub grants: Grants,
    /// Token ID, or `null` for unauthenticated requests in development mode.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub token: Option<TokenId>,
}

impl TokenCreate {
    /// Validates constraints that deserialization does not enforce.
    ///
    /// # Errors
    /// Returns [`FieldError`] if the role is reserved for internal use.
    pub fn validate(&self) -> Result<(), FieldError> {
        if Role::OF_TOKENS.contains(&self.role) {
            Ok(())
        } else {
            Err(FieldError::new("role", format!("role {} is reserved for internal use", self.role)))
        }
    }
}

/// Implemented by hand so that the secret is never printed.
impl std::fmt::Debug for TokenCreated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenCreated").field("token", &self.token).finish_non_exhaustive()
    }
}
