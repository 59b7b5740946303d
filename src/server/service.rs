//! The service that wraps every route with telemetry, validation and authorization, in that order.
//!
//! The three steps share one tower layer, because each additional layer would box a future and clone the inner service
//! per request.

use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::Route;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tower::Service;
use tracing::span::EnteredSpan;
use tracing::{Instrument as _, Level, enabled};

use crate::server::Shared;
use crate::server::api;
use crate::server::conn::deferred;
use crate::server::error::ApiError;
use crate::server::middleware::auth::{self};
use crate::server::middleware::refusals::Requester;
use crate::server::middleware::telemetry::RequestTelemetry;
use crate::server::middleware::validate;
use crate::server::routes::ApiRoute;

type ResponseFuture = BoxFuture<'static, Result<Response, Infallible>>;

/// A route wrapped in the middleware.
#[derive(Clone)]
pub struct RouteService {
    route: Route,
    app: Shared,
}

/// How a request's response is produced.
enum Dispatch {
    /// The response is already available, so the handler is not called. Examples are errors and redirects.
    Ready(Response),
    /// The route's handler alone. This case exists so that a read does not pay for a second box.
    Handler(<Route as Service<Request>>::Future),
    /// The handler with another step before or after it.
    Wrapped(ResponseFuture),
}

impl Service<Request> for RouteService {
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // An axum route is always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let telemetry = RequestTelemetry::begin(&mut request);
        match catch_unwind(AssertUnwindSafe(|| self.admit(request))) {
            Ok(Dispatch::Ready(response)) => ready(finish(&self.app, telemetry, Ok(response))),
            Ok(Dispatch::Handler(handler)) => Box::pin(run_handler(Arc::clone(&self.app), telemetry, handler)),
            Ok(Dispatch::Wrapped(wrapped)) => Box::pin(run_handler(Arc::clone(&self.app), telemetry, wrapped)),
            Err(panic) => ready(telemetry.finish(&self.app, Err(panic))),
        }
    }
}

impl RouteService {
    pub const fn new(route: Route, app: Shared) -> Self {
        Self { route, app }
    }

    /// Validates and authorizes a request, and decides how it is answered.
    fn admit(&mut self, mut request: Request) -> Dispatch {
        if let Err(error) = validate::check_request(&self.app, &request) {
            return Dispatch::Ready(error.into_response());
        }
        if let Some(redirect) = super::console::redirect_root(&request) {
            return Dispatch::Ready(redirect);
        }
        match auth::authorize(&self.app, &mut request) {
            Err(_) if auth::has_unknown_token(&self.app, &request) => {
                Dispatch::Wrapped(Box::pin(self.clone().admit_after_catch_up(request)))
            }
            admission => self.dispatch(admission, request),
        }
    }

    /// Catches up with the leader, in case the token was just created, and then retries authorization.
    async fn admit_after_catch_up(mut self, mut request: Request) -> Result<Response, Infallible> {
        if let Err(error) = self.app.controller.tokens().sync().await {
            return Ok(ApiError::from(error).into_response());
        }
        let admission = auth::authorize(&self.app, &mut request);
        match self.dispatch(admission, request) {
            Dispatch::Ready(response) => Ok(response),
            Dispatch::Handler(handler) => handler.await,
            Dispatch::Wrapped(wrapped) => wrapped.await,
        }
    }

    /// Acts on the result of the authorization.
    fn dispatch(&mut self, admission: Result<Option<&ApiRoute>, ApiError>, request: Request) -> Dispatch {
        match admission {
            Ok(route) => self.serve(route, request),
            Err(error) => {
                let response = error.into_response();
                self.app.refusals.observe(&Requester::of(&request), &response);
                Dispatch::Ready(response)
            }
        }
    }

    /// Answers an authorized request. Some reads of the topology are answered from memory, without their handler.
    fn serve(&mut self, route: Option<&ApiRoute>, request: Request) -> Dispatch {
        if let Some(response) = route.and_then(|route| api::fast_path(&self.app, route, &request)) {
            return Dispatch::Ready(response);
        }
        let is_read = request.method().is_safe();
        if is_read {
            return Dispatch::Handler(self.route.call(request));
        }
        // The handler of a write can refuse it too, for example if authors approve their own plan.
        let requester = Requester::of(&request);
        let app = Arc::clone(&self.app);
        let log_refusal = move |response: &Response| app.refusals.observe(&requester, response);
        Dispatch::Wrapped(Box::pin(self.route.call(request).inspect_ok(log_refusal)))
    }
}

/// Runs the handler, catches panics and records telemetry.
async fn run_handler(
    app: Shared,
    telemetry: RequestTelemetry,
    handler: impl Future<Output = Result<Response, Infallible>>,
) -> Result<Response, Infallible> {
    let result = AssertUnwindSafe(handler).catch_unwind().instrument(telemetry.span()).await;
    let result = result.map(|response| response.unwrap_or_else(|never| match never {}));
    Ok(finish(&app, telemetry, result))
}

/// Completes the response and records its telemetry. For a deferred response, that happens when it is known.
fn finish(app: &Shared, telemetry: RequestTelemetry, result: thread::Result<Response>) -> Response {
    let Some(rest) = result.as_ref().ok().and_then(deferred::take) else {
        let _span = enter_debug_span(&telemetry);
        return telemetry.finish(app, result);
    };
    let app = Arc::clone(app);
    deferred::defer(Box::pin(AssertUnwindSafe(rest).catch_unwind().map(move |result| {
        let _span = enter_debug_span(&telemetry);
        let Some(result) = result.transpose() else {
            telemetry.record(&app, StatusCode::OK);
            return None;
        };
        Some(telemetry.finish(&app, result))
    })))
}

/// Only a debug event follows, so reads of the topology do not pay for a span at other levels.
fn enter_debug_span(telemetry: &RequestTelemetry) -> Option<EnteredSpan> {
    enabled!(Level::DEBUG).then(|| telemetry.span().entered())
}

fn ready(response: Response) -> ResponseFuture {
    Box::pin(std::future::ready(Ok(response)))
}
