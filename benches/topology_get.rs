//! Compares `GET …/topology`, including all middleware, with two bare axum handlers on loopback with keep-alive.
//!
//! `same` returns identical headers and body. `body` omits the topology headers to show their cost. Short samples
//! alternate between the servers so that background load affects all equally. Target: 0.85 of the throughput of `same`.
//!
//! `cargo bench --bench topology_get`; append `-- --profile slotkeeper|same|body` to load one server for profiling.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Bytes;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, DATE};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::routing::get;
use memchr::memmem;
use slotkeeper::controller::{BootstrapConfig, Caller, Controller, ImportOptions, InMemoryGroup, import_nodes_text};
use slotkeeper::server::{ServerConfig, listener, router};
use slotkeeper_core::domain::{ClusterName, ClusterScope, DriverKind, Policy, PrincipalName, Role};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

const CONNECTIONS: usize = 16;
const ROUNDS: usize = 41;
const SAMPLE_DURATION: Duration = Duration::from_millis(150);

/// Returns `CLUSTER NODES` output for equal shards.
fn nodes_text(shards: usize) -> String {
    (0..shards).fold(String::new(), |mut text, n| {
        let (first, last) = (n * 16384 / shards, (n + 1) * 16384 / shards - 1);
        let flags = if n == 0 { "myself,master" } else { "master" };
        writeln!(text, "{n:040x} 10.0.{}.{}:7000@17000 {flags} - 0 0 1 connected {first}-{last}", n / 250, n % 250 + 1)
            .expect("writing to a String cannot fail");
        text
    })
}

/// Starts the three servers. Returns the address and request for each, and the response body size.
async fn start(shards: usize) -> ([(SocketAddr, String); 3], usize) {
    let controller = Controller::new(InMemoryGroup::new());
    let (background, stop) = watch::channel(false);
    drop(controller.spawn_background(stop));
    // Keep the background tasks running until the process exits.
    std::mem::forget(background);
    let policy = Policy::default_for(DriverKind::Cache);
    controller
        .member_admin()
        .bootstrap(&BootstrapConfig { cluster: Some((DriverKind::Cache, policy)), admin_token: None }, |_| Ok(()))
        .await
        .expect("bootstrap");
    let (caller, cluster) = (Caller::system("bench"), ClusterName::new("default").expect("valid"));
    let name = PrincipalName::new("bench").expect("valid");
    let (_, token) =
        controller.tokens().create(&caller, name, Role::Client, ClusterScope::ALL, None).await.expect("a token");
    let text = nodes_text(shards);
    let imported = import_nodes_text(&controller, &caller, &cluster, text.as_bytes(), None, &ImportOptions::default())
        .await
        .expect("import succeeds");
    let body = loop {
        match controller.publisher().newest(&cluster) {
            Some(newest) if newest.topology.version == imported.cluster.version() => break newest.full.json.clone(),
            _ => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    };
    let size = body.len();

    let (ours, same, only_body) = (bind().await, bind().await, bind().await);
    let addresses = [&ours, &same, &only_body].map(|listener| listener.local_addr().expect("bound"));
    let requests = addresses.map(|address| {
        let head = "GET /v1/clusters/default/topology HTTP/1.1\r\n";
        (address, format!("{head}host: {address}\r\nauthorization: Bearer {token}\r\naccept: application/json\r\n\r\n"))
    });
    let app = router(controller, ServerConfig::default());
    tokio::spawn(listener::serve(ours, app, listener::ListenerLimits::default(), std::future::pending()));
    let headers = headers_of(&requests[0]).await;
    let mut content_type = HeaderMap::new();
    content_type.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    for (listener, headers) in [(same, headers), (only_body, content_type)] {
        let body = body.clone();
        let handler = move || async move { (headers.clone(), Bytes::clone(&body)) };
        let app = Router::new().route("/v1/clusters/{cluster}/topology", get(handler));
        tokio::spawn(axum::serve(listener, app).into_future());
    }
    (requests, size)
}

/// Fetches the response headers, except those that the HTTP library adds.
async fn headers_of((address, request): &(SocketAddr, String)) -> HeaderMap {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    stream.write_all(request.as_bytes()).await.expect("send the request");
    let mut read = Vec::new();
    let end = loop {
        stream.read_buf(&mut read).await.expect("read the response");
        if let Some(end) = memmem::find(&read, b"\r\n\r\n") {
            break end;
        }
    };
    let head = std::str::from_utf8(&read[..end]).expect("headers are ASCII");
    let fields = head.split("\r\n").skip(1).filter_map(|line| line.split_once(": "));
    let named = fields.map(|(name, value)| {
        (name.parse::<HeaderName>().expect("a name"), value.parse::<HeaderValue>().expect("a value"))
    });
    named.filter(|(name, _)| *name != DATE && *name != CONTENT_LENGTH).collect()
}

async fn bind() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.expect("a free port")
}

/// Persistent connections to one server.
struct Target {
    request: String,
    connections: Vec<(TcpStream, Vec<u8>)>,
}

impl Target {
    async fn connect((address, request): (SocketAddr, String)) -> Self {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let stream = TcpStream::connect(address).await.expect("connect");
            stream.set_nodelay(true).expect("a TCP socket");
            connections.push((stream, vec![0; 1 << 18]));
        }
        Self { request, connections }
    }

    /// Sends requests on all connections for `duration`. Returns seconds per request.
    async fn measure(&mut self, duration: Duration) -> f64 {
        let started = Instant::now();
        let end = started + duration;
        let clients = self.connections.drain(..).map(|(stream, buffer)| {
            let request = self.request.clone();
            tokio::spawn(client(stream, buffer, request, end))
        });
        let clients: Vec<_> = clients.collect();
        let mut completed = 0;
        for client in clients {
            let (connection, count) = client.await.expect("client succeeds");
            self.connections.push(connection);
            completed += count;
        }
        started.elapsed().as_secs_f64() / f64::from(completed)
    }
}

async fn client(
    mut stream: TcpStream,
    mut buffer: Vec<u8>,
    request: String,
    end: Instant,
) -> ((TcpStream, Vec<u8>), u32) {
    let mut completed = 0;
    while Instant::now() < end {
        stream.write_all(request.as_bytes()).await.expect("send the request");
        let (mut filled, mut total_len) = (0, usize::MAX);
        while filled < total_len {
            let read = stream.read(&mut buffer[filled..]).await.expect("read the response");
            assert!(read > 0, "connection closed");
            filled += read;
            if total_len == usize::MAX
                && let Some(head) = memmem::find(&buffer[..filled], b"\r\n\r\n")
            {
                total_len = head + 4 + body_length(&buffer[..head]);
            }
        }
        completed += 1;
    }
    ((stream, buffer), completed)
}

fn body_length(head: &[u8]) -> usize {
    assert!(head.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(head));
    let name = b"content-length: ";
    let value = &head[memmem::find(head, name).expect("a length") + name.len()..];
    value.iter().take_while(|b| b.is_ascii_digit()).fold(0, |length, digit| 10 * length + usize::from(digit - b'0'))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let profiled = arguments.iter().position(|argument| argument == "--profile").map(|at| arguments[at + 1].as_str());
    // `cargo test --benches` also runs this binary; skip the measurements then.
    if !arguments.iter().any(|argument| argument == "--bench") {
        return;
    }
    for shards in [3, 100] {
        let (requests, size) = start(shards).await;
        let [ours, same, only_body] = requests.map(Target::connect);
        let mut targets = [ours.await, same.await, only_body.await];
        if let Some(profiled) = profiled {
            let names = ["slotkeeper", "same", "body"];
            let at = names.iter().position(|name| *name == profiled).expect("slotkeeper, same or body");
            return println!("{:.2} us", 1e6 * targets[at].measure(40 * SAMPLE_DURATION).await);
        }
        let mut rounds = Vec::new();
        for round in 0..=ROUNDS {
            let mut us = [0.0; 3];
            for (target, us) in targets.iter_mut().zip(&mut us) {
                *us = 1e6 * target.measure(SAMPLE_DURATION).await;
            }
            // Discard the warm-up round.
            if round > 0 {
                rounds.push(us);
            }
        }
        let of = |metric: fn(&[f64; 3]) -> f64| median(rounds.iter().map(metric).collect());
        println!(
            "{shards} shards, {size} bytes, median µs per request over {ROUNDS} rounds: slotkeeper {:.1}, \
             same headers and body {:.1}, body only {:.1}; throughput ratios {:.2} (target 0.85) and {:.2}",
            of(|us| us[0]),
            of(|us| us[1]),
            of(|us| us[2]),
            of(|us| us[1] / us[0]),
            of(|us| us[2] / us[0]),
        );
    }
}
