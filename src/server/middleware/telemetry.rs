//! The outermost middleware: assigns request IDs, records metrics, reports panics and writes JSON error bodies.
//!
//! The server calls `RequestTelemetry::begin` when a request arrives, and `finish` with its response. An error's
//! JSON body includes the request ID, which handlers do not know. They therefore attach the unserialized body, a
//! `PendingProblem`, to the response, and `finish` adds the ID and serializes it.

use std::thread;
use std::time::Instant;

use axum::body::Body;
use axum::extract::{MatchedPath, Request};
use axum::http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use tracing::{Span, debug, info_span};

use crate::server::App;
use crate::server::conn::context::Context;
use crate::server::error::{ApiError, PROBLEM_JSON, PendingProblem};
use crate::server::request_id::{self, REQUEST_ID};

/// Request data that is needed when the response is sent.
pub struct RequestTelemetry {
    started: Instant,
    id: HeaderValue,
    method: Method,
    path: Option<MatchedPath>,
}

impl RequestTelemetry {
    /// Starts timing a request, and stores its ID in its context.
    pub fn begin(request: &mut Request) -> Self {
        let path = request.extensions().get::<MatchedPath>().cloned();
        let id = request_id::from_headers(request.headers());
        request.extensions_mut().get_or_insert_default::<Context>().request_id = Some(id.clone());
        Self { started: Instant::now(), id, method: request.method().clone(), path }
    }

    /// Creates the request's span. It has the route's pattern instead of the URL, whose query can hold a secret.
    pub fn span(&self) -> Span {
        let route = self.path.as_ref().map(MatchedPath::as_str);
        info_span!("request", id = self.id.to_str().ok(), method = %self.method, route)
    }

    /// Finalizes the response and records its metrics. A panic becomes a 500.
    pub fn finish(self, app: &App, result: thread::Result<Response>) -> Response {
        let id = &self.id;
        let mut response = result.unwrap_or_else(|panic| {
            app.metrics.record_panic();
            let panic_message =
                panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            tracing::error!(request_id = ?id, panic_message, "request handler panicked");
            let detail = "internal server error; search the server log for the request ID";
            ApiError::internal(detail).into_response()
        });
        write_problem(&mut response, id, self.method == Method::HEAD);
        response.headers_mut().insert(REQUEST_ID, id.clone());
        // Without `Cache-Control`, a proxy may store the response and serve it to a client that has no token.
        response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        self.record(app, response.status());
        response
    }

    /// Records the metrics of a request that has been answered.
    pub fn record(&self, app: &App, status: StatusCode) {
        let (route, elapsed) = (self.path.as_ref().map_or("none", MatchedPath::as_str), self.started.elapsed());
        app.metrics.record_request(&self.method, route, status, elapsed);
        debug!(status = status.as_u16(), ?elapsed, "answered request");
    }
}

/// Gives an error response its JSON body.
fn write_problem(response: &mut Response, id: &HeaderValue, is_head: bool) {
    if !response.status().is_client_error() && !response.status().is_server_error() {
        return;
    }
    let is_api_error = response.extensions().get::<PendingProblem>().is_some();
    if !is_api_error {
        *response = convert_axum_error(std::mem::take(response));
    }
    let Some(problem) = response.extensions_mut().remove::<PendingProblem>() else { return };
    let body = problem.into_json(id.to_str().expect("request IDs are ASCII"));
    response.headers_mut().insert(CONTENT_TYPE, PROBLEM_JSON);
    response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
    *response.body_mut() = if is_head { Body::empty() } else { Body::from(body) };
}

/// Builds the standard error from the status of an error that axum has produced. Keeps its headers, such as `Allow`,
/// except those that describe the old body.
fn convert_axum_error(original: Response) -> Response {
    let (parts, _) = original.into_parts();
    let mut response = ApiError::from_status(parts.status).into_response();
    response.headers_mut().extend(parts.headers.into_iter().filter_map(|(name, value)| {
        // The iterator gives a name only with a header's first value, so further values are dropped.
        let name = name?;
        (name != CONTENT_TYPE && name != CONTENT_LENGTH).then_some((name, value))
    }));
    response
}
