//! Extracts the clusters on which the caller has the permission that the route needs.
//!
//! A token can be limited to some clusters. The authorization middleware has already computed the scope, and stored it
//! in the request's `Context`.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use slotkeeper_core::domain::ClusterScope;

use crate::server::Shared;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;

/// Handlers that return data from several clusters use this to omit the others.
pub struct CallerScope(pub ClusterScope);

impl FromRequestParts<Shared> for CallerScope {
    type Rejection = ApiError;

    fn from_request_parts(parts: &mut Parts, _: &Shared) -> impl Future<Output = Result<Self, ApiError>> + Send {
        let context = parts.extensions.get::<Context>().filter(|context| context.actor.is_some());
        let scope = context.map(|context| Self(context.scope.clone()));
        std::future::ready(scope.ok_or_else(|| ApiError::internal("request has no principal")))
    }
}
