//! Handlers that list, create and revoke API tokens.
//!
//! A token has one role, and can be limited to some clusters. The state that the controllers replicate through Raft
//! keeps only a hash of its secret.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use slotkeeper_core::domain::{Rejection, TokenId};
use slotkeeper_core::wire::{Page, TokenCreate, TokenCreated, TokenResponse, TokenView, schema};
use utoipa::IntoParams;

use super::clusters::RemovalQuery;
use super::{ListQuery, WriteHeaders};
use crate::controller::Op;
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, NoBody};
use crate::server::extract::pagination::page;
use crate::server::extract::query::{PathParams, Read};
use crate::server::extract::write::WriteRequest;
use crate::server::{Shared, views};

/// Path parameters of a token.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct TokenPath {
    /// The token's id.
    #[param(value_type = schema::NameSchema, inline)]
    pub token: TokenId,
}

/// List tokens, without their secrets.
#[utoipa::path(get, path = "/v1/tokens", tag = "access", params(ListQuery),
    responses((status = 200, description = "Tokens, sorted by ID.", body = Page<TokenView>)))]
pub async fn list_tokens(
    State(app): State<Shared>,
    Read(query): Read<ListQuery>,
) -> Result<Json<Page<TokenView>>, ApiError> {
    page(&query, &app.controller.tokens().list(), |token| token.id.as_str(), views::token).map(Json)
}

/// Create a token.
///
/// The secret is returned only in this response.
#[utoipa::path(post, path = "/v1/tokens", tag = "access", params(WriteHeaders), request_body = TokenCreate,
    responses((status = 201, description = "The token and its secret.", body = TokenCreated)))]
pub async fn create_token(
    State(app): State<Shared>,
    input: WriteRequest<Body<TokenCreate>>,
) -> Result<Response, ApiError> {
    let Body(create) = &input.body;
    create.validate()?;
    let expires_at = create.expires_at.map(|time| time.0);
    if expires_at.is_some_and(|at| at <= app.controller.now()) {
        return Err(ApiError::invalid("expires_at", "must be in the future"));
    }
    let caller = input.caller(create.reason.as_ref());
    let name = create.name.clone();
    let clusters = create.clusters.clone();
    let created = app.controller.tokens().create(&caller, name, create.role, clusters, expires_at).await;
    // The receipt has the ID that the new token was given.
    let (receipt, secret) = created?;
    let id = receipt.token.ok_or_else(|| ApiError::internal("a token was created without an id"))?;
    let token = app.controller.tokens().get(&id).ok_or_else(|| Rejection::not_found("token", &id))?;
    Ok((StatusCode::CREATED, Json(TokenCreated { token: views::token(&token), secret })).into_response())
}

/// Revoke a token.
///
/// Also ends the sessions of that token. Revoking a session ends all sessions of its person or token.
/// Except in development mode, the last non-expiring admin token cannot be revoked (409 `last-admin-token`).
#[utoipa::path(delete, path = "/v1/tokens/{token}", tag = "access", params(TokenPath, RemovalQuery, WriteHeaders),
    responses((status = 200, description = "Revoked.", body = TokenResponse)))]
pub async fn revoke_token(
    State(app): State<Shared>,
    PathParams(path): PathParams<TokenPath>,
    input: WriteRequest<NoBody, RemovalQuery>,
) -> Result<Json<TokenResponse>, ApiError> {
    let caller = input.caller(input.query.reason.as_ref());
    // Whether this may revoke the last admin token. Outside development mode, that could lock out all administrators.
    let may_be_last = app.config.insecure_dev;
    app.controller.submit(&caller, Op::RevokeToken { id: path.token.clone(), may_be_last }).await?;
    Ok(Json(TokenResponse { revoked: path.token }))
}
