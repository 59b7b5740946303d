//! A mock controller. Each request stays pending until the test responds to it.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Method, Request, Response};
use futures::StreamExt as _;
use serde_json::{Value, json};
use slotkeeper_core::wire::Problem;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

/// Upper bound on any wait.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// A mock HTTP server that stops on drop.
pub struct MockServer {
    pub address: String,
    requests: mpsc::UnboundedReceiver<PendingRequest>,
    task: JoinHandle<()>,
}

/// A request that is waiting for its response.
#[derive(Debug)]
pub struct PendingRequest {
    pub method: Method,
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    reply: oneshot::Sender<Response<Body>>,
}

impl MockServer {
    pub async fn start() -> Self {
        Self::at("127.0.0.1:0").await
    }

    /// Starts at a fixed address, for example to simulate a restart.
    pub async fn at(address: &str) -> Self {
        let listener = TcpListener::bind(address).await.expect("cannot bind the mock server");
        let address = listener.local_addr().unwrap().to_string();
        let (sender, requests) = mpsc::unbounded_channel();
        let router = axum::Router::new().fallback(handle_request).with_state(sender);
        let task = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { address, requests, task }
    }

    /// Waits for the next request.
    pub async fn next_request(&mut self) -> PendingRequest {
        within(self.requests.recv()).await.expect("the mock server stopped")
    }

    /// Returns whether a request is queued.
    pub fn has_request(&mut self) -> bool {
        !self.requests.is_empty()
    }
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl PendingRequest {
    pub fn reply(self, status: u16, body: &Value) {
        let response = Response::builder().status(status).header("content-type", "application/json");
        // Sending fails if the client has cancelled the request.
        let _ = self.reply.send(response.body(Body::from(body.to_string())).unwrap());
    }

    pub fn reply_text(self, status: u16, body: &'static str) {
        let _ = self.reply.send(Response::builder().status(status).body(Body::from(body)).unwrap());
    }

    pub fn reply_with_header(self, status: u16, name: &str, value: &str) {
        let _ = self.reply.send(Response::builder().status(status).header(name, value).body(Body::empty()).unwrap());
    }

    /// Responds like a long poll that timed out without a change.
    pub fn reply_unchanged(self) {
        let _ = self.reply.send(Response::builder().status(204).body(Body::empty()).unwrap());
    }

    /// Starts an event stream with a heartbeat. Dropping the sender closes the stream.
    pub fn reply_stream(self) -> mpsc::UnboundedSender<String> {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        sender.send(": heartbeat\n\n".to_owned()).unwrap();
        let chunks = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok::<_, Infallible>);
        let _ = self.reply.send(Response::new(Body::from_stream(chunks)));
        sender
    }

    pub fn reply_problem(self, status: u16, code: &str) {
        let problem = Problem { status, code: code.to_owned(), detail: format!("{code}!"), ..Problem::default() };
        self.reply(status, &serde_json::to_value(problem).unwrap());
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Waits until the client cancels the request.
    pub async fn wait_for_cancel(mut self) {
        within(self.reply.closed()).await;
    }
}

async fn handle_request(
    State(sender): State<mpsc::UnboundedSender<PendingRequest>>,
    request: Request<Body>,
) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, 1 << 20).await.unwrap();
    let (reply, response) = oneshot::channel();
    let target = parts.uri.to_string();
    let _ = sender.send(PendingRequest { method: parts.method, target, headers: parts.headers, body, reply });
    response.await.unwrap_or_else(|_| Response::builder().status(500).body(Body::empty()).unwrap())
}

/// Awaits `future`. Panics after [`DEADLINE`].
pub async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.expect("timed out")
}

/// Builds a topology in which one node owns every slot. Tests distinguish topologies by `port`.
pub fn topology(cluster: &str, generation: u64, epoch: u64, port: u16) -> Value {
    json!({
        "kind": "full", "cluster_id": cluster, "generation": generation, "epoch": epoch, "slots": 16384,
        "key_hash": "crc16-xmodem", "hash_tag": "{}",
        "shards": [{"id": "a", "weight": 1, "state": "active", "replicas": [], "ranges": [[0, 16383]],
                    "primary": {"id": "n", "host": "127.0.0.1", "port": port, "zone": null}}],
        "unassigned": [], "moving": [],
    })
}

/// Returns a loopback address with no listener.
pub async fn unused_address() -> String {
    TcpListener::bind(("127.0.0.1", slotkeeper_test_support::free_port()))
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string()
}
