//! Verifies an ID token.

use openidconnect::core::{CoreClient, CoreGenderClaim, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm};
use openidconnect::{
    AdditionalClaims, ClaimsVerificationError, EndpointMaybeSet, EndpointNotSet, EndpointSet, IdToken,
    SubjectIdentifier,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{describe, secrets};

/// The library's client. The parameters say that it has an authorization endpoint, and may have a token endpoint and a
/// `UserInfo` endpoint.
pub type Client =
    CoreClient<EndpointSet, EndpointNotSet, EndpointNotSet, EndpointNotSet, EndpointMaybeSet, EndpointMaybeSet>;
/// An ID token that also keeps its non-standard claims, such as the groups.
pub type Token = IdToken<OtherClaims, CoreGenderClaim, CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm>;

/// All claims that OIDC does not define. The library would otherwise discard them.
#[derive(Debug, Deserialize, Serialize)]
pub struct OtherClaims {
    #[serde(flatten)]
    claims: Map<String, Value>,
}

impl AdditionalClaims for OtherClaims {}

/// What an ID token says, once it has passed [`verify`].
pub struct VerifiedToken {
    /// The permanent ID of the person at the provider.
    pub subject: SubjectIdentifier,
    pub claims: Map<String, Value>,
}

/// Checks the issuer, audience, signature, expiry and nonce of an ID token.
pub fn verify(client: &Client, token: &Token, attempt: &str) -> Result<VerifiedToken, ClaimsVerificationError> {
    // By default, the library rejects a token that names further audiences. The check of `azp` below replaces that.
    let verifier = client.id_token_verifier().set_other_audience_verifier_fn(|_| true);
    let claims = token.claims(&verifier, &secrets::derive_nonce(attempt))?;
    // `azp` names the client to which the token was issued. Without it, this client must be the only audience.
    let is_own = claims.authorized_party().map_or(claims.audiences().len() == 1, |party| party == client.client_id());
    if !is_own {
        return Err(ClaimsVerificationError::InvalidAudience("its claim `azp` does not name this client".to_owned()));
    }
    Ok(VerifiedToken { subject: claims.subject().clone(), claims: to_map(claims) })
}

/// Converts typed claims back to JSON, so that the configuration can name any of them.
pub fn to_map(claims: &impl Serialize) -> Map<String, Value> {
    match serde_json::to_value(claims) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(),
    }
}

/// Says why an ID token was rejected.
pub fn explain_rejection(error: &ClaimsVerificationError) -> String {
    match error {
        ClaimsVerificationError::Expired(detail) => format!("the ID token has expired: {detail}"),
        ClaimsVerificationError::InvalidAudience(detail) => format!("the ID token has the wrong audience: {detail}"),
        ClaimsVerificationError::InvalidIssuer(detail) => format!("the ID token has the wrong issuer: {detail}"),
        ClaimsVerificationError::InvalidNonce(_) => "the ID token has the wrong nonce".to_owned(),
        ClaimsVerificationError::SignatureVerification(cause) => {
            format!("the ID token has an invalid signature: {cause}")
        }
        other => format!("the ID token is invalid: {}", describe(other)),
    }
}
