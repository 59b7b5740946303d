//! Connects the CLI's HTTP client to the router of the local controller, without a socket.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::header::HOST;
use axum::http::{HeaderValue, Request, Response};
use bytes::Bytes;
use slotkeeper_client::Transport;
use tokio::runtime::Handle;
use tower::ServiceExt as _;

/// Returns a transport that lets `router` answer each request on `runtime`.
pub(super) fn transport(router: Router, runtime: Handle) -> Transport {
    Arc::new(move |request| {
        let answer = runtime.spawn(answer(router.clone(), request));
        Box::pin(async move { answer.await.expect("the router turns a panic into a response").into() })
    })
}

/// Passes one request of the client to `router`, and reads the whole response.
async fn answer(router: Router, request: reqwest::Request) -> Response<Bytes> {
    let request = Request::<reqwest::Body>::try_from(request).expect("the SDK builds valid requests");
    let mut request = request.map(Body::new);
    request.headers_mut().insert(HOST, HeaderValue::from_static("localhost"));
    let Ok(response) = router.oneshot(request).await;
    let (parts, body) = response.into_parts();
    // The client reports a missing body as a protocol error.
    Response::from_parts(parts, axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default())
}
