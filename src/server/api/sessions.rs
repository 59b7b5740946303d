//! The handlers that sign in and out.
//!
//! The console and the CLI obtain a session in two ways. They exchange an existing token for it, or they send the user
//! to an OIDC identity provider: `begin_sign_in` returns the provider's page, and `finish_sign_in` checks the code with
//! which the user comes back.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use slotkeeper_core::domain::{Rejection, TokenId};
use slotkeeper_core::wire::{SignInBegin, SignInBegun, SignInFinish, TokenCreated, TokenResponse};
use slotkeeper_oidc::{Provider, SignInError};

use crate::controller::{Credential, SessionKind, Source};
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, MaybeJson, NoBody};
use crate::server::extract::source::RequestSource;
use crate::server::extract::write::{OpenWrite, WriteRequest};
use crate::server::{App, Shared, views};

type Created = Result<(StatusCode, Json<TokenCreated>), ApiError>;

/// Begin a sign-in with the identity provider.
///
/// Responds with 404 if no provider is configured.
#[utoipa::path(post, path = "/v1/oidc/begin", tag = "access", request_body = SignInBegin,
    responses((status = 200, description = "The provider's page, and the secret of this sign-in.", body = SignInBegun)))]
pub async fn begin_sign_in(
    State(app): State<Shared>,
    OpenWrite(MaybeJson(body)): OpenWrite<MaybeJson<SignInBegin>>,
) -> Result<Json<SignInBegun>, ApiError> {
    let (url, attempt) = provider(&app)?.begin(&redirect_url(&app, body.port)).await?;
    Ok(Json(SignInBegun { url, attempt }))
}

/// Finish a sign-in with the identity provider.
///
/// The secret of the session is a bearer token, and is returned only in this response.
#[utoipa::path(post, path = "/v1/oidc/finish", tag = "access", request_body = SignInFinish,
    responses((status = 201, description = "The session and its secret.", body = TokenCreated)))]
pub async fn finish_sign_in(
    State(app): State<Shared>,
    RequestSource(source): RequestSource,
    Extension(context): Extension<Context>,
    OpenWrite(Body(body)): OpenWrite<Body<SignInFinish>>,
) -> Created {
    let redirect_url = redirect_url(&app, body.port);
    let result = match Box::pin(provider(&app)?.finish(&redirect_url, &body.attempt, &body.query)).await {
        Ok((person, grants)) => {
            sign_in(&app, Credential::Person { person, grants }, context.session_kind, source).await
        }
        Err(error) => {
            if let SignInError::NoAccess { person, .. } = &error {
                app.refusals.observe_person(person, source, &error.to_string());
            }
            Err(error.into())
        }
    };
    // Clients repeat a request after a 503, but the provider accepts a code only once. Answer with 409 instead.
    result.map_err(|error| {
        if error.status() != StatusCode::SERVICE_UNAVAILABLE {
            return error;
        }
        ApiError::new(StatusCode::CONFLICT, "sign-in-failed", error.into_pending().0.detail)
    })
}

/// Sign in with a token.
///
/// The session has the principal and the role of the token, and ends with it at the latest. A session cannot create another.
#[utoipa::path(post, path = "/v1/sessions", tag = "access",
    responses((status = 201, description = "The session and its secret.", body = TokenCreated)))]
pub async fn create_session(
    State(app): State<Shared>,
    RequestSource(source): RequestSource,
    Extension(context): Extension<Context>,
    input: WriteRequest<NoBody>,
) -> Created {
    let id = token_of(&input)?;
    if app.controller.tokens().get(&id).is_some_and(|token| token.session_of.is_some()) {
        return Err(ApiError::invalid("token", "is a session; sign in with a token or with the identity provider"));
    }
    sign_in(&app, Credential::Token(id), context.session_kind, source).await
}

/// Sign out.
///
/// Ends the session that authenticates this request. Responds with 409 for a token that is not a session.
#[utoipa::path(delete, path = "/v1/sessions/current", tag = "access",
    responses((status = 200, description = "The session has ended.", body = TokenResponse)))]
pub async fn end_session(
    State(app): State<Shared>,
    RequestSource(source): RequestSource,
    input: WriteRequest<NoBody>,
) -> Result<Json<TokenResponse>, ApiError> {
    let id = token_of(&input)?;
    app.controller.tokens().sign_out(&id, source).await?;
    Ok(Json(TokenResponse { revoked: id }))
}

async fn sign_in(app: &App, credential: Credential, kind: SessionKind, source: Source) -> Created {
    let (session, secret) =
        app.controller.tokens().sign_in(credential, kind, source, app.config.session_lifetime).await?;
    Ok((StatusCode::CREATED, Json(TokenCreated { token: views::token(&session), secret })))
}

fn token_of(input: &WriteRequest<NoBody>) -> Result<TokenId, ApiError> {
    Ok(input.caller(None).actor.token.ok_or_else(|| Rejection::conflict("the request has no token"))?)
}

fn provider(app: &App) -> Result<&Provider, ApiError> {
    let detail = "this controller has no identity provider: its configuration has no [oidc] table";
    app.config.oidc.as_deref().ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "not-found", detail))
}

/// Returns where the provider sends the user back to: a port on the user's machine for the CLI, or else the console.
/// The caller cannot choose the host, because that host receives the code.
fn redirect_url(app: &App, port: Option<u16>) -> String {
    match port {
        Some(port) => format!("http://localhost:{port}/callback"),
        None => format!("{}/ui/sign-in/callback", app.config.public_url.as_deref().unwrap_or_default()),
    }
}

impl From<SignInError> for ApiError {
    fn from(error: SignInError) -> Self {
        match error {
            SignInError::Unavailable(reason) => {
                tracing::warn!(target: "slotkeeper::auth", reason, "the identity provider is unavailable");
                Self::unavailable(reason)
            }
            refusal => Self::new(StatusCode::FORBIDDEN, "sign-in-refused", refusal.to_string()),
        }
    }
}
