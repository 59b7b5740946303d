//! The one layer around every route: what `observe`, `guard` and `auth` do, in this order. One layer and not three:
//! each would box a future and clone what it wraps, for every request.

use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use axum::routing::Route;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tower::Service;

use super::api;
use super::auth::{self, Admission};
use super::error::ApiError;
use super::observe::Observation;
use super::{Shared, guard};

/// A route with everything around it.
#[derive(Clone)]
pub struct Entry {
    route: Route,
    app: Shared,
}

/// What answers a request.
enum Answer {
    /// A refusal, or what needs no handler.
    Ready(Response),
    Handler(<Route as Service<Request>>::Future),
    /// A handler that is waited for before it begins, or whose answer is looked at.
    Later(BoxFuture<'static, Result<Response, Infallible>>),
}

impl Entry {
    /// Surrounds a route.
    pub const fn new(route: Route, app: Shared) -> Self {
        Self { route, app }
    }

    fn admit(&mut self, mut request: Request) -> Answer {
        if let Err(error) = guard::inspect(&self.app, &request) {
            return Answer::Ready(error.into_response());
        }
        match auth::authorise(&self.app, &mut request) {
            Err(_) if auth::has_unknown_token(&self.app, &request) => {
                Answer::Later(Box::pin(self.clone().admit_later(request)))
            }
            admission => self.enter(admission, request),
        }
    }

    /// Once this member has heard of the tokens that are new.
    async fn admit_later(mut self, mut request: Request) -> Result<Response, Infallible> {
        if let Err(error) = self.app.controller.sync_tokens().await {
            return Ok(ApiError::from(error).into_response());
        }
        let admission = auth::authorise(&self.app, &mut request);
        match self.enter(admission, request) {
            Answer::Ready(response) => Ok(response),
            Answer::Handler(handler) => handler.await,
            Answer::Later(later) => later.await,
        }
    }

    fn enter(&mut self, admission: Result<Admission, ApiError>, request: Request) -> Answer {
        match admission {
            Ok(Admission::Granted(route)) => match route.and_then(|route| api::at_once(&self.app, route, &request)) {
                Some(response) => Answer::Ready(response),
                None => Answer::Handler(self.route.call(request)),
            },
            Ok(Admission::Unlisted(path)) => {
                // Nobody gets an answer of a handler that the table does not list.
                let handler = self.route.call(request);
                Answer::Later(Box::pin(handler.map_ok(move |response| auth::unlisted(response, path.as_str()))))
            }
            Err(error) => Answer::Ready(error.into_response()),
        }
    }
}

/// The answer that a handler gives, or the problem that stands for its panic.
async fn observed(
    app: Shared,
    observation: Observation,
    handler: impl Future<Output = Result<Response, Infallible>>,
) -> Result<Response, Infallible> {
    let answered = AssertUnwindSafe(handler).catch_unwind().await;
    let answered = answered.map(|response| response.unwrap_or_else(|never| match never {}));
    Ok(observation.finish(&app, answered))
}

fn ready(response: Response) -> BoxFuture<'static, Result<Response, Infallible>> {
    Box::pin(std::future::ready(Ok(response)))
}

impl Service<Request> for Entry {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // A route always is.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let observation = Observation::begin(&request);
        match catch_unwind(AssertUnwindSafe(|| self.admit(request))) {
            Ok(Answer::Ready(response)) => ready(observation.finish(&self.app, Ok(response))),
            Ok(Answer::Handler(handler)) => Box::pin(observed(Arc::clone(&self.app), observation, handler)),
            Ok(Answer::Later(later)) => Box::pin(observed(Arc::clone(&self.app), observation, later)),
            Err(panic) => ready(observation.finish(&self.app, Err(panic))),
        }
    }
}
