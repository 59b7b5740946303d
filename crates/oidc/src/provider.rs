//! Signs a person in through an identity provider, with the authorization code flow of `OpenID Connect` (OIDC).
//!
//! 1. [`Provider::begin`] returns the provider's sign-in page and a random secret, the *sign-in attempt*. The web
//!    console keeps the attempt in a browser cookie, and `slotkeeper login` keeps it in memory.
//! 2. The person signs in on that page. The provider then sends the browser back with a one-time *code*.
//! 3. [`Provider::finish`] gets the attempt and that code. It exchanges the code for an ID token, verifies the token,
//!    and maps its claims to roles.

use std::sync::Arc;
use std::time::Duration;

use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim, CoreProviderMetadata, CoreTokenResponse,
};
use openidconnect::{
    AccessToken, AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret, CsrfToken, IssuerUrl,
    OAuth2TokenResponse as _, PkceCodeChallenge, RedirectUrl, RequestTokenError, Scope, SubjectIdentifier,
    TokenResponse as _, UserInfoClaims, UserInfoError,
};
use secrecy::ExposeSecret as _;
use serde::Deserialize;
use serde_json::{Map, Value};
use slotkeeper_core::domain::{Grants, Person};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use crate::SignInError::{NoAccess, Refused, Unavailable};
use crate::claims::Claims;
use crate::http::Http;
use crate::id_token::{Client, OtherClaims, Token, VerifiedToken, explain_rejection, to_map, verify};
use crate::{OidcConfig, SignInError, describe, secrets};

/// How long the provider's metadata and keys are reused.
const METADATA_MAX_AGE: Duration = Duration::from_secs(300);
/// How long a failure to fetch them is reused, so that waiting requests do not time out one after another.
const FAILURE_MAX_AGE: Duration = Duration::from_secs(1);
/// Anyone can submit a code, so this limits the load that a member passes on to the provider.
const EXCHANGES_MAX: usize = 8;
/// The claim `sub` is the permanent ID of a person at the provider. Its limit is that of OIDC Core 1.0, section 2.
const SUBJECT_MAX_BYTES: usize = 255;
const SCOPE_ADVICE: &str = "; assign the scope to slotkeeper at the provider, or list the others in `scopes` of [oidc]";
/// The name of a person for whom the provider sends none.
const UNNAMED: &str = "unnamed";

/// The provider's published metadata (endpoints and signing keys), or the reason why it could not be fetched.
type Discovery = Result<Arc<CoreProviderMetadata>, String>;

/// The outcome of the latest request for the provider's metadata.
#[derive(Debug)]
struct CachedDiscovery {
    fetched_at: Instant,
    result: Discovery,
}

/// The query with which the provider sends the browser back.
#[derive(Deserialize)]
struct Callback {
    state: Option<String>,
    code: Option<String>,
    /// The issuer, if the provider names itself.
    iss: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
}

/// An identity provider. It is contacted only during a sign-in.
#[derive(Debug)]
pub struct Provider {
    config: OidcConfig,
    issuer: IssuerUrl,
    http: Http,
    /// The lock is held during a fetch, so that concurrent sign-ins wait for one request.
    discovery: Mutex<Option<CachedDiscovery>>,
    /// One permit for each sign-in that is being finished. See `EXCHANGES_MAX`.
    exchanges: Semaphore,
}

impl Provider {
    /// Validates `config`.
    ///
    /// # Errors
    /// Returns a message that names the invalid setting.
    pub fn new(config: OidcConfig) -> Result<Self, String> {
        let issuer = IssuerUrl::new(config.issuer.clone()).ok().filter(|issuer| is_secure(&config.issuer, issuer));
        let issuer = issuer.ok_or_else(|| format!("invalid issuer {:?}: expected an https:// URL", config.issuer))?;
        if config.client_id.is_empty() {
            return Err("client_id is empty".to_owned());
        }
        config.mapping.validate()?;
        let http = Http::new(&config)?;
        Ok(Self { config, issuer, http, discovery: Mutex::default(), exchanges: Semaphore::new(EXCHANGES_MAX) })
    }

    /// Returns the host name of the provider.
    #[must_use]
    pub fn host(&self) -> &str {
        self.issuer.url().host_str().unwrap_or_default()
    }

    /// Begins a sign-in, at whose end the provider sends the browser to `redirect_url`.
    ///
    /// Returns `(url, attempt)`: the page to open in the browser, and the secret that the caller must keep and pass to
    /// [`Self::finish`].
    ///
    /// # Errors
    /// Fails if the provider's metadata cannot be fetched.
    pub async fn begin(&self, redirect_url: &str) -> Result<(String, String), SignInError> {
        let metadata = self.discover(METADATA_MAX_AGE).await?;
        let attempt = secrets::generate_attempt();
        let state = CsrfToken::new(secrets::derive_state(&attempt));
        let nonce = secrets::derive_nonce(&attempt);
        let verifier = secrets::derive_verifier(&attempt);
        let (url, ..) = self
            .build_client(&metadata, redirect_url)?
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, || state, || nonce)
            .add_scopes(self.select_scopes(&metadata))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier))
            .url();
        Ok((url.into(), attempt))
    }

    /// Finishes the sign-in `attempt`, after the provider has sent the browser to `redirect_url` with `query`.
    /// Returns the person and their roles.
    ///
    /// # Errors
    /// Fails if the provider is unreachable or refuses, if the state or the ID token is invalid, or if the person has
    /// no role.
    pub async fn finish(
        &self,
        redirect_url: &str,
        attempt: &str,
        query: &str,
    ) -> Result<(Arc<Person>, Grants), SignInError> {
        let code = self.read_code(attempt, query)?;
        let _permit = self.exchanges.acquire().await;
        let client = self.build_client(&*self.discover(METADATA_MAX_AGE).await?, redirect_url)?;
        let response = self.exchange(&client, code, attempt).await?;
        let token = self.verify_id_token(&client, &response, redirect_url, attempt).await?;
        let subject = token.subject.to_string();
        let claims = self.complete_claims(&client, response.access_token(), token).await?;
        self.authorize(subject, &claims)
    }

    /// Returns the code from the provider's redirect, after checking that the redirect belongs to `attempt`.
    fn read_code(&self, attempt: &str, query: &str) -> Result<AuthorizationCode, SignInError> {
        let callback: Callback = serde_urlencoded::from_str(query)
            .map_err(|error| Refused(format!("the response of the identity provider is malformed: {error}")))?;
        if callback.state != Some(secrets::derive_state(attempt)) {
            return Err(Refused("the response has the wrong state: it belongs to another sign-in".to_owned()));
        }
        // A provider may name itself in the redirect, so that the code of another provider is not sent to it (RFC
        // 9207).
        if let Some(issuer) = callback.iss.filter(|issuer| *issuer != self.config.issuer) {
            return Err(Refused(format!("the response has the wrong issuer {issuer:?}")));
        }
        if let Some(error) = callback.error {
            let description = callback.error_description.map(|text| format!(": {text:?}")).unwrap_or_default();
            let advice = if error == "invalid_scope" { SCOPE_ADVICE } else { "" };
            let reason = format!("the identity provider refused the sign-in with {error:?}{description}{advice}");
            return Err(Refused(reason));
        }
        callback.code.map(AuthorizationCode::new).ok_or_else(|| Refused("the response has no code".to_owned()))
    }

    /// Exchanges `code` for the ID token and an access token, at the provider's token endpoint.
    async fn exchange(
        &self,
        client: &Client,
        code: AuthorizationCode,
        attempt: &str,
    ) -> Result<CoreTokenResponse, SignInError> {
        let request = client.exchange_code(code).map_err(|error| self.to_unavailable(&error))?;
        let request = request.set_pkce_verifier(secrets::derive_verifier(attempt));
        request.request_async(&self.http).await.map_err(|error| match error {
            RequestTokenError::ServerResponse(reason) => {
                Refused(format!("the identity provider refused to issue an ID token: {reason}"))
            }
            other => self.to_unavailable(&other),
        })
    }

    async fn verify_id_token(
        &self,
        client: &Client,
        response: &CoreTokenResponse,
        redirect_url: &str,
        attempt: &str,
    ) -> Result<VerifiedToken, SignInError> {
        // Parse the token again as `Token`, because the type in the response has only the standard claims.
        let token = response.id_token().and_then(|token| token.to_string().parse::<Token>().ok());
        let token = token.ok_or_else(|| Refused("the identity provider returned no valid ID token".to_owned()))?;
        let mut verified = verify(client, &token, attempt);
        if matches!(verified, Err(ClaimsVerificationError::SignatureVerification(_))) {
            // The provider may have replaced its signing key since the metadata was cached. Fetch it again, once.
            let client = self.build_client(&*self.discover(Duration::ZERO).await?, redirect_url)?;
            verified = verify(&client, &token, attempt);
        }
        let verified = verified.map_err(|error| Refused(explain_rejection(&error)))?;
        if !(1..=SUBJECT_MAX_BYTES).contains(&verified.subject.len()) {
            return Err(Refused(format!("the ID token's subject does not have 1 to {SUBJECT_MAX_BYTES} bytes")));
        }
        Ok(verified)
    }

    /// Returns the claims of `token`, and asks the `UserInfo` endpoint for any that are missing. Some providers keep
    /// the ID token small, and return the other claims only there.
    async fn complete_claims(
        &self,
        client: &Client,
        access_token: &AccessToken,
        token: VerifiedToken,
    ) -> Result<Claims, SignInError> {
        let mut claims = Claims(vec![token.claims]);
        let lacks_role_claims = self.config.mapping.needs_more_than(&claims);
        let lacks_display_claims = claims.find_name().is_none() || claims.find_verified_email().is_none();
        if !lacks_role_claims && !lacks_display_claims {
            return Ok(claims);
        }
        match self.fetch_user_info(client, access_token, &token.subject).await {
            Ok(more) => claims.0.push(more),
            Err(error) if lacks_role_claims => return Err(error),
            // A missing name becomes `UNNAMED`, and the subject is displayed in place of a missing email address.
            Err(_) => {}
        }
        Ok(claims)
    }

    /// Returns the claims from the `UserInfo` endpoint, or none if the provider has no such endpoint. The library
    /// checks that they are about `subject`.
    async fn fetch_user_info(
        &self,
        client: &Client,
        token: &AccessToken,
        subject: &SubjectIdentifier,
    ) -> Result<Map<String, Value>, SignInError> {
        let Ok(request) = client.user_info(token.clone(), Some(subject.clone())) else { return Ok(Map::new()) };
        let claims: UserInfoClaims<OtherClaims, CoreGenderClaim> =
            request.request_async(&self.http).await.map_err(|error| {
                let reason = if let UserInfoError::Response(status, ..) = &error {
                    format!("status {status}")
                } else {
                    describe(&error)
                };
                Unavailable(format!("cannot read the UserInfo endpoint of {}: {reason}", self.config.issuer))
            })?;
        Ok(to_map(&claims))
    }

    /// Describes the authenticated person and looks up their roles. Fails if they have none.
    fn authorize(&self, subject: String, claims: &Claims) -> Result<(Arc<Person>, Grants), SignInError> {
        let email = claims.find_verified_email().map(str::to_owned);
        let name = claims.find_name().unwrap_or_else(|| UNNAMED.to_owned());
        let person = Arc::new(Person { name, email, issuer: self.config.issuer.clone(), subject });
        match self.config.mapping.find_grants(claims) {
            Ok(grants) => Ok((person, grants)),
            Err(reason) => Err(NoAccess { person, reason }),
        }
    }

    /// Returns the provider's metadata, from the cache if it is younger than `max_age`.
    async fn discover(&self, max_age: Duration) -> Result<Arc<CoreProviderMetadata>, SignInError> {
        let mut cached = self.discovery.lock().await;
        if let Some(known) = cached.as_ref() {
            let age_limit = if known.result.is_ok() { max_age } else { FAILURE_MAX_AGE };
            if known.fetched_at.elapsed() < age_limit {
                return known.result.clone().map_err(Unavailable);
            }
        }
        let result = CoreProviderMetadata::discover_async(self.issuer.clone(), &self.http).await;
        let result = result.map(Arc::new).map_err(|error| self.to_unavailable(&error).to_string());
        *cached = Some(CachedDiscovery { fetched_at: Instant::now(), result: result.clone() });
        result.map_err(Unavailable)
    }

    fn build_client(&self, metadata: &CoreProviderMetadata, redirect_url: &str) -> Result<Client, SignInError> {
        let id = ClientId::new(self.config.client_id.clone());
        let secret =
            self.config.client_secret.as_ref().map(|secret| ClientSecret::new(secret.expose_secret().to_owned()));
        // Send the client's secret in the `Authorization` header, unless the provider lists its methods without that
        // one.
        let methods = metadata.token_endpoint_auth_methods_supported();
        let takes_header = methods.is_none_or(|methods| methods.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let auth_type = if takes_header { AuthType::BasicAuth } else { AuthType::RequestBody };
        let redirect_url = RedirectUrl::new(redirect_url.to_owned())
            .map_err(|error| Refused(format!("invalid redirect URL {redirect_url:?}: {error}")))?;
        let client = CoreClient::from_provider_metadata(metadata.clone(), id, secret);
        Ok(client.set_auth_type(auth_type).set_redirect_uri(redirect_url))
    }

    /// Returns the scopes to request. They omit `openid`, which the library always adds.
    fn select_scopes(&self, metadata: &CoreProviderMetadata) -> Vec<Scope> {
        if let Some(scopes) = &self.config.scopes {
            return scopes.iter().filter(|scope| *scope != "openid").cloned().map(Scope::new).collect();
        }
        // Providers may refuse a scope that they do not know. Keycloak also lists the scopes of other applications, and
        // refuses those too.
        let listed = metadata.scopes_supported().into_iter().flatten();
        listed.filter(|scope| self.config.mapping.needs_scope(scope)).cloned().collect()
    }

    fn to_unavailable(&self, error: &dyn std::error::Error) -> SignInError {
        Unavailable(format!("cannot use the identity provider {}: {}", self.config.issuer, describe(error)))
    }
}

/// Codes and secrets travel to the issuer, so plain HTTP is accepted only for a provider on this machine.
fn is_secure(configured: &str, parsed: &IssuerUrl) -> bool {
    let is_loopback = matches!(parsed.url().host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
    configured.starts_with("https://") || (configured.starts_with("http://") && is_loopback)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Mapping;

    /// Returns the scopes for rules that read `groups_claim`, or only email addresses, if the provider lists `listed`.
    fn select(groups_claim: Option<&str>, listed: &[&str]) -> String {
        let rules = |name| vec![serde_json::from_value(json!({"name": name, "role": "admin"})).unwrap()];
        let mapping = Mapping {
            groups_claim: groups_claim.unwrap_or("groups").to_owned(),
            groups: if groups_claim.is_some() { rules("admins") } else { Vec::new() },
            emails: rules("lead@example.org"),
            domains: Vec::new(),
        };
        let issuer = "http://localhost".to_owned();
        let metadata = json!({
            "issuer": issuer, "authorization_endpoint": issuer, "jwks_uri": issuer, "scopes_supported": listed,
            "response_types_supported": ["code"], "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["RS256"],
        });
        let client_id = "slotkeeper".to_owned();
        let config = OidcConfig { issuer, client_id, client_secret: None, ca_pem: None, scopes: None, mapping };
        let scopes = Provider::new(config).unwrap().select_scopes(&serde_json::from_value(metadata).unwrap());
        scopes.iter().map(|scope| scope.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn scope_groups_is_requested_only_if_it_is_listed_and_a_rule_reads_its_claim() {
        let keycloak = ["openid", "profile", "email", "roles", "groups"];
        assert_eq!(select(Some("realm_access.roles"), &keycloak), "profile email");
        assert_eq!(select(None, &keycloak), "profile email");
        assert_eq!(select(Some("groups"), &keycloak), "profile email groups");
        let entra = ["openid", "profile", "email", "offline_access"];
        assert_eq!(select(Some("groups"), &entra), "profile email");
    }
}
