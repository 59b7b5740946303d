//! Handlers that describe this controller process: liveness, readiness, metrics and the API's entry points.
//!
//! Load balancers and orchestrators call the first two. None of them says anything about the health of the data nodes,
//! except through metrics.
//!
//! The argument `_: Query` makes a handler reject all query parameters.

use std::sync::LazyLock;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::server::Shared;
use crate::server::error::ApiError;
use crate::server::extract::query::{Query, flag};
use crate::server::extract::scope::CallerScope;
use crate::server::metrics::MetricsFormat;

/// The result of a successful health check.
#[derive(Debug, Serialize, ToSchema)]
pub struct HealthView {
    /// Always `ok`.
    status: &'static str,
    /// Individual checks. Included only with `verbose`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    checks: Vec<HealthCheck>,
}

/// A readiness check.
#[derive(Debug, Serialize, ToSchema)]
pub struct HealthCheck {
    /// Check name.
    name: &'static str,
    /// Whether the check passed.
    ok: bool,
    /// Description of the result.
    detail: String,
}

/// Query parameters of the readiness check.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ReadyQuery {
    /// Include the individual checks.
    #[serde(default, deserialize_with = "flag")]
    pub verbose: bool,
}

/// Links to the API's entry points.
#[derive(Debug, Serialize, ToSchema)]
pub struct IndexView {
    /// Name of the program.
    name: &'static str,
    /// Version of the program.
    version: &'static str,
    /// Path of the API specification.
    openapi: &'static str,
    /// Path of the interactive API documentation.
    docs: &'static str,
    /// Path of the cluster list.
    clusters: &'static str,
}

/// List the API's entry points.
#[utoipa::path(get, path = "/", tag = "health",
    responses((status = 200, description = "Links.", body = IndexView)))]
pub async fn index(_: Query) -> Json<IndexView> {
    let name = env!("CARGO_PKG_NAME");
    let version = env!("CARGO_PKG_VERSION");
    Json(IndexView { name, version, openapi: "/openapi.json", docs: "/docs", clusters: "/v1/clusters" })
}

/// Check liveness.
#[utoipa::path(get, path = "/livez", tag = "health",
    responses((status = 200, description = "The process is running.", body = HealthView)))]
pub async fn livez(_: Query) -> Json<HealthView> {
    Json(HealthView { status: "ok", checks: Vec::new() })
}

/// Check readiness for topology reads.
///
/// A member is ready to serve topology reads once it has caught up with its Raft group after startup. It stays ready
/// even if the group later loses its quorum. Use this check for load balancers.
#[utoipa::path(get, path = "/readyz/read", tag = "health",
    responses((status = 200, description = "The member serves topology.", body = HealthView)))]
pub async fn readyz_read(State(app): State<Shared>, _: Query) -> Result<Json<HealthView>, ApiError> {
    app.controller.ready()?;
    Ok(Json(HealthView { status: "ok", checks: Vec::new() }))
}

/// Check readiness for writes.
///
/// A member accepts writes and linearizable reads when it has caught up with its group since startup and knows a
/// leader.
#[utoipa::path(get, path = "/readyz", tag = "health", params(ReadyQuery),
    responses((status = 200, description = "The member is ready.", body = HealthView)))]
pub async fn readyz(State(app): State<Shared>, Query(query): Query<ReadyQuery>) -> Result<Json<HealthView>, ApiError> {
    let status = app.controller.status();
    let recovered = app.controller.ready();
    let checks = vec![
        HealthCheck {
            name: "recovered",
            ok: recovered.is_ok(),
            detail: recovered.as_ref().map_or_else(ToString::to_string, |()| "caught up since startup".to_owned()),
        },
        HealthCheck {
            name: "leader",
            ok: status.leader.is_some(),
            detail: match (status.leader, status.silent_ms) {
                (Some(leader), _) => format!("member {leader}"),
                (None, Some(silent_ms)) => format!("no leader for {silent_ms} ms"),
                (None, None) => "no known leader".to_owned(),
            },
        },
        // This entry never fails. It only shows the position in the Raft log.
        HealthCheck {
            name: "applied",
            ok: true,
            detail: format!(
                "applied {} of {} committed entries, term {}",
                status.applied, status.committed, status.term
            ),
        },
    ];
    if checks.iter().all(|check| check.ok) {
        let checks = if query.verbose { checks } else { Vec::new() };
        return Ok(Json(HealthView { status: "ok", checks }));
    }
    let failures: Vec<String> =
        checks.iter().filter(|check| !check.ok).map(|check| format!("{}: {}", check.name, check.detail)).collect();
    Err(ApiError::unavailable(failures.join("; ")))
}

/// Export metrics.
///
/// The response uses the Prometheus text format, or `OpenMetrics` if the `Accept` header lists it.
#[utoipa::path(get, path = "/metrics", tag = "health",
    responses((status = 200, description = "Metrics.",
        content((String = "text/plain"), (String = "application/openmetrics-text")))))]
pub async fn metrics(
    State(app): State<Shared>,
    CallerScope(scope): CallerScope,
    headers: HeaderMap,
    _: Query,
) -> Response {
    let format = MetricsFormat::negotiate(&headers);
    ([(CONTENT_TYPE, format.media_type())], app.metrics.render(&scope, format).await).into_response()
}

/// The `OpenAPI` document as JSON. It is rendered on first use, because doing so at startup would double the startup
/// time.
static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(crate::server::openapi_json()));

/// Show this document.
#[utoipa::path(get, path = "/openapi.json", tag = "health",
    responses((status = 200, description = "The document.", body = Object)))]
pub async fn openapi_json(_: Query) -> Response {
    ([(CONTENT_TYPE, "application/json")], DOCUMENT.clone()).into_response()
}
