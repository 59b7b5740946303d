//! The client through which the console's pages call the REST API.
//!
//! It passes each request to the API's router in memory, with the cookie of the signed-in user. The console therefore
//! has no permissions of its own, and needs no validation of its own. An API error is returned as its parsed `Problem`,
//! which the page can show.

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request};
use axum::response::Response;
use serde::de::DeserializeOwned;
use serde_json::Value;
use slotkeeper_core::domain::Topology;
use slotkeeper_core::wire::{Page, TopologyBody};
use tower::ServiceExt;

use super::Result;
use crate::controller::{Bearer, SessionKind};
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::source::FORWARDED_FOR;

#[derive(Clone)]
pub struct Rest {
    api: Router,
    /// The state that the HTTP server has attached to the browser's request, such as the connection that it came on.
    /// It is attached to each API call too, so that event streams end when the server shuts down.
    context: Context,
    /// The browser's `X-Forwarded-For` header, so that the API logs the user's address and not only the proxy's.
    forwarded_for: Option<HeaderValue>,
    /// A token that the user has entered in a form.
    token: Option<String>,
    idempotency_key: Option<String>,
}

impl Rest {
    /// Returns a client that authenticates with what the browser's cookie stands for, if anything.
    pub fn new(api: Router, parts: &Parts, cookie: Option<Bearer>) -> Self {
        // Take the last header, which comes from the nearest proxy. The client can forge the earlier ones.
        let forwarded_for = parts.headers.get_all(FORWARDED_FOR).iter().next_back().cloned();
        let context = parts.extensions.get::<Context>().cloned().unwrap_or_default();
        let context = Context { session_kind: SessionKind::Console, cookie, outlet: None, ..context };
        Self { api, context, forwarded_for, token: None, idempotency_key: None }
    }

    /// Returns a client that authenticates with `token` in place of the cookie.
    pub fn with_token(&self, token: &str) -> Self {
        let context = Context { cookie: None, ..self.context.clone() };
        Self { context, token: Some(token.to_owned()), ..self.clone() }
    }

    pub fn with_idempotency_key(self, key: Option<&str>) -> Self {
        Self { idempotency_key: key.map(str::to_owned), ..self }
    }

    /// Sends a request to the API. If the status is not 2xx, returns the parsed error body as `Err`.
    pub async fn send(&self, method: Method, path: &str, body: Option<Value>) -> Result<Response> {
        let mut request = Request::builder().method(method).uri(path).extension(self.context.clone());
        request = request.header("host", "localhost").header("content-type", "application/json");
        if let Some(value) = &self.forwarded_for {
            request = request.header(FORWARDED_FOR, value);
        }
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        if let Some(key) = &self.idempotency_key {
            request = request.header("idempotency-key", key);
        }
        let request = request.body(body.map_or_else(Body::empty, |body| body.to_string().into()));
        let request = request.map_err(|_| ApiError::malformed("the path or the token contains invalid characters"))?;
        let Ok(response) = self.api.clone().oneshot(request).await;
        if response.status().is_success() { Ok(response) } else { Err(parse(response).await?) }
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        parse(self.send(Method::GET, path, None).await?).await
    }

    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: Value) -> Result<T> {
        parse(self.send(Method::POST, path, Some(body)).await?).await
    }

    pub async fn post_empty<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        parse(self.send(Method::POST, path, None).await?).await
    }

    /// Sends a `GET` with `consistency=local`, which reads this member's state without contacting the leader.
    pub async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.get(&format!("{path}{}consistency=local", if path.contains('?') { '&' } else { '?' })).await
    }

    /// Reads all pages of a list from this member's state.
    pub async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        let mut items = Vec::new();
        let mut cursor = String::new();
        loop {
            let page: Page<T> = self.read(&format!("{path}?limit=1000{cursor}")).await?;
            items.extend(page.items);
            let Some(next) = page.next else { return Ok(items) };
            cursor = format!("&cursor={next}");
        }
    }

    pub async fn topology(&self, cluster: &str) -> Result<Topology> {
        let body: TopologyBody = self.read(&format!("/v1/clusters/{cluster}/topology")).await?;
        Ok(Topology::try_from(body).map_err(|error| ApiError::internal(format!("invalid topology: {error}")))?)
    }
}

async fn parse<T: DeserializeOwned>(response: Response) -> Result<T> {
    let invalid = |error: String| ApiError::internal(format!("invalid API response: {error}"));
    let bytes =
        axum::body::to_bytes(response.into_body(), usize::MAX).await.map_err(|error| invalid(error.to_string()))?;
    // The API answers 202 without a body if a plan is asked to start but has to wait. Parse that as JSON `null`.
    let json: &[u8] = if bytes.is_empty() { b"null" } else { &bytes };
    Ok(serde_json::from_slice(json).map_err(|error| invalid(error.to_string()))?)
}
