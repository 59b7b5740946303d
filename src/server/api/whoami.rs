//! The caller identity handler.

use axum::{Extension, Json};
use slotkeeper_core::wire::WhoAmI;

use crate::controller::AuthenticatedCaller;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::query::Query;

/// Show the caller's identity and roles.
#[utoipa::path(get, path = "/v1/whoami", tag = "access",
    responses((status = 200, description = "The principal.", body = WhoAmI)))]
pub async fn whoami(Extension(context): Extension<Context>, _: Query) -> Result<Json<WhoAmI>, ApiError> {
    let AuthenticatedCaller { principal, grants, token } =
        context.identity.ok_or_else(|| ApiError::internal("request has no principal"))?;
    Ok(Json(WhoAmI { principal, grants, token }))
}
