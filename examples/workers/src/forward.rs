//! Runs each request under the guard of its slot, or forwards it to the worker that owns that slot.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use slotkeeper_client::NotOwner;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{App, refuse};

const VERSION_HEADER: &str = "forwarded-version";
/// How long a request may wait for its slot, or for the reply of its owner.
const WAIT_MAX: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Deserialize)]
pub struct Key {
    name: String,
}

/// Passes the guard to the handler as an `Extension<Arc<SlotGuard>>`. It forwards no body, because no route has one.
pub async fn guard_or_forward(
    State(app): State<Arc<App>>,
    Path(key): Path<Key>,
    mut request: Request,
    next: Next,
) -> Response {
    let deadline = Instant::now() + WAIT_MAX;
    let forwarded_at = request.headers().get(VERSION_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    loop {
        let guard = async {
            if let Some(version) = forwarded_at {
                // By an older topology, this worker could send the request back.
                app.worker.wait_for_version(version).await;
            }
            app.worker.guard(key.name.as_bytes()).await
        };
        let (owner, version) = match timeout_at(deadline, guard).await {
            Ok(Ok(guard)) => {
                request.extensions_mut().insert(Arc::new(guard));
                return next.run(request).await;
            }
            Ok(Err(NotOwner { owner: Some(owner), version, .. })) => (owner, version),
            Ok(Err(unowned)) => return (StatusCode::MISDIRECTED_REQUEST, format!("{unowned}\n")).into_response(),
            Err(_) => return refuse(format!("the key's slot is not served after {WAIT_MAX:?}")).into_response(),
        };
        let forwarded = Request::builder()
            .method(request.method())
            .uri(format!("http://{owner}{}", request.uri().path()))
            .header(VERSION_HEADER, version.to_string())
            .body(Body::empty())
            .expect("the address and the path are valid");
        match timeout_at(deadline, app.peers.request(forwarded)).await {
            Ok(Ok(response)) => return response.into_response(),
            // The owner may have exited after a change that this worker has yet to see. Each route is safe to repeat.
            Ok(Err(_)) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
            _ => return refuse(format!("the key's owner {owner} has not replied in {WAIT_MAX:?}")).into_response(),
        }
    }
}
