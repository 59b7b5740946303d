//! The HTTP interface of one server: `GET`, `PUT` and `DELETE` of `/keys/KEY`. Each returns the former value.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use slotkeeper_client::service::{MESSAGE_BYTES_MAX, Node, PATH, Refusal};

use crate::store::Sqlite;

type Shared = State<Arc<Node<Sqlite>>>;

pub fn route(node: Node<Sqlite>) -> Router {
    Router::new()
        .route("/keys/{key}", get(access).put(access).delete(access))
        .route("/", get(check_health))
        .route(PATH, post(take_step))
        .layer(DefaultBodyLimit::max(MESSAGE_BYTES_MAX))
        .with_state(Arc::new(node))
}

async fn access(node: Shared, method: Method, uri: Uri, Path(key): Path<String>, body: Bytes) -> Response {
    let result = match method {
        Method::PUT => node.update(key, |_| Some(body.into())).await,
        Method::DELETE => node.update(key, |_| None).await,
        _ => node.get(key).await,
    };
    match result {
        Ok(Some(value)) => value.into_response(),
        Ok(None) => StatusCode::NO_CONTENT.into_response(),
        Err(Refusal::Redirect(address)) => Redirect::temporary(&format!("http://{address}{uri}")).into_response(),
        Err(Refusal::Retry) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        Err(Refusal::InDoubt) => StatusCode::GATEWAY_TIMEOUT.into_response(),
        Err(Refusal::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE.into_response(),
    }
}

async fn check_health(node: Shared) -> Result<(), (StatusCode, String)> {
    node.check_health().await.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

async fn take_step(node: Shared, headers: HeaderMap, body: Bytes) -> (StatusCode, String) {
    node.handle(headers.get("authorization").map_or(&[], |value| value.as_bytes()), &body).await
}
