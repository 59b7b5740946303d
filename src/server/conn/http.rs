//! Serves the HTTP/1 requests of one connection.
//!
//! hyper parses every request and writes the ordinary responses. When a handler defers its response, hyper's state for
//! the connection is dropped, and built again when the next request arrives.
//!
//! The listener wakes the connection's task at shutdown, so each wait here only has to look at `is_stopping`.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Request};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tower::ServiceExt as _;

use super::context::{ConnectionContext, Context};
use super::deferred::{self, Rest, Reuse};
use super::link::{Input, Link, Outlet};

/// Size of hyper's buffer for the request line and headers. It is larger than the validation middleware's limits, so
/// that most oversized requests reach the middleware and get a specific error. Requests that hyper rejects itself get a
/// status without a body. hyper's default limit of 100 headers is kept, because raising it costs
/// an allocation per request.
const HEAD_READ_MAX_BYTES: usize = 128 * 1024;

/// What the requests of one connection are served with.
pub(super) struct HttpServer {
    pub(super) router: Router,
    pub(super) connection: Arc<ConnectionContext>,
    pub(super) head_timeout: Duration,
    /// Asked at each request. If it returns true, that request is the last one.
    pub(super) should_close: Box<dyn Fn() -> bool + Send + Sync>,
}

impl HttpServer {
    /// Serves requests until the connection ends.
    pub(super) async fn run(&self, mut link: Link) {
        // Boxed, so that a waiting client does not keep the memory of that future.
        while let Some(rest) = Box::pin(self.serve_until_deferred(&mut link)).await {
            match deferred::finish(&mut link, &self.connection, rest).await {
                Ok(Reuse::KeepAlive) if self.wait_for_request(&mut link).await == Input::Request => {}
                Ok(_) => {
                    // This tells a TLS client that nothing was cut off. The connection ends even if it fails.
                    _ = link.shutdown().await;
                    return;
                }
                Err(error) => return self.log_error(&error),
            }
        }
    }

    /// Lets hyper serve requests until a response is deferred. Returns `None` if the connection ends first.
    async fn serve_until_deferred(&self, link: &mut Link) -> Option<Rest> {
        let outlet = link.outlet.clone();
        let handed_over = Mutex::new(None);
        let service = service_fn(|request| self.call(request, &outlet, &handed_over));
        let mut hyper = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.head_timeout)
            .max_buf_size(HEAD_READ_MAX_BYTES)
            .serve_connection(TokioIo::new(&mut *link), service);
        let mut is_stopping = false;
        let rest = poll_fn(|task| {
            if !is_stopping && self.connection.is_stopping() {
                is_stopping = true;
                Pin::new(&mut hyper).graceful_shutdown();
            }
            match Pin::new(&mut hyper).poll(task) {
                Poll::Ready(Ok(())) => Poll::Ready(None),
                Poll::Ready(Err(error)) => {
                    self.log_error(&error);
                    Poll::Ready(None)
                }
                // hyper tries to flush in every poll. Until that succeeds, it may hold a part of an earlier response.
                Poll::Pending if !outlet.is_flushed() => Poll::Pending,
                Poll::Pending => handed_over.lock().take().map_or(Poll::Pending, |rest| Poll::Ready(Some(rest))),
            }
        })
        .await?;
        let unread = hyper.into_parts().read_buf;
        link.put_back(&unread);
        Some(rest)
    }

    /// Answers one request for hyper. Puts a deferred response into `handed_over` instead, and then never resolves.
    fn call<'a>(
        &self,
        mut request: Request<Incoming>,
        outlet: &Outlet,
        handed_over: &'a Mutex<Option<Rest>>,
    ) -> impl Future<Output = Result<axum::response::Response, Infallible>> + use<'a> {
        let is_last = (self.should_close)();
        let outlet = (!is_last && deferred::is_possible(&request)).then(|| outlet.clone());
        let context = Context { connection: Some(Arc::clone(&self.connection)), outlet, ..Context::default() };
        request.extensions_mut().insert(context);
        let response = self.router.clone().oneshot(request.map(Body::new));
        async move {
            let mut response = response.await?;
            if let Some(rest) = deferred::take(&response) {
                *handed_over.lock() = Some(rest);
                return pending().await;
            }
            if is_last {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok(response)
        }
    }

    /// Waits for the first bytes of the next request. A connection that stays idle counts as closed.
    async fn wait_for_request(&self, link: &mut Link) -> Input {
        let input =
            poll_fn(
                |task| if self.connection.is_stopping() { Poll::Ready(Input::Closed) } else { link.poll_input(task) },
            );
        timeout(self.head_timeout, input).await.unwrap_or(Input::Closed)
    }

    fn log_error(&self, error: &dyn std::error::Error) {
        tracing::debug!(remote = %self.connection.remote, %error, "connection closed with an error");
    }
}
