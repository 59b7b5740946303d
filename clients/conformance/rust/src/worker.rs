//! The requests that the program serves as a worker.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get, put};
use axum::{Extension, Router};
use serde::Deserialize;
use slotkeeper_client::domain::Address;
use slotkeeper_client::{Routed, SlotGuard, TopologyCache, Worker};

use crate::store::Store;

#[derive(Clone)]
struct App {
    address: Address,
    worker: Worker,
    store: Arc<Store>,
}

#[derive(Deserialize)]
struct Key {
    name: String,
}

#[derive(Deserialize)]
struct Hold {
    hold_ms: Option<u64>,
}

pub fn start(cache: TopologyCache, address: Address, store_url: String) -> (Worker, Router) {
    let store = Arc::new(Store::new(store_url, address.clone()));
    let worker = Worker::new(cache, address.clone()).with_callbacks(Arc::clone(&store));
    let router = Router::new()
        .route("/counters/{name}/{id}", put(append))
        .route("/echo/{name}", any(echo))
        .route_layer(from_fn_with_state(worker.clone(), guard_or_forward))
        .route("/", get(answer_probe))
        .with_state(App { address, worker: worker.clone(), store });
    (worker, router)
}

async fn guard_or_forward(
    State(worker): State<Worker>,
    Path(key): Path<Key>,
    request: Request,
    next: Next,
) -> Response {
    match worker.guard_or_forward(key.name.as_bytes(), request).await {
        Routed::Local(guard, mut request) => {
            let guard = Arc::new(guard);
            request.extensions_mut().insert(Arc::clone(&guard));
            next.run(request.map(Body::new)).await
        }
        Routed::Reply(response) => response.into_response(),
    }
}

async fn answer_probe(State(app): State<App>, headers: HeaderMap) -> Response<String> {
    app.worker.answer_probe(&headers, None).await
}

async fn append(
    State(app): State<App>,
    Extension(guard): Extension<Arc<SlotGuard>>,
    Path((name, id)): Path<(String, String)>,
    Query(Hold { hold_ms }): Query<Hold>,
) -> String {
    let position = app.store.append(guard.slot, name, id);
    if let Some(hold_ms) = hold_ms {
        tokio::time::sleep(Duration::from_millis(hold_ms)).await;
    }
    position.to_string()
}

async fn echo(State(app): State<App>, head: Parts, body: Bytes) -> Response {
    let mut response = Response::builder()
        .status(StatusCode::CREATED)
        .header("echo-worker", app.address.to_string())
        .header("echo-request", format!("{} {}", head.method, head.uri));
    for (name, echoed) in [("host", "echo-host"), ("test", "echo-test")] {
        if let Some(value) = head.headers.get(name) {
            response = response.header(echoed, value);
        }
    }
    response.body(body.into()).expect("each value comes from a valid request")
}
