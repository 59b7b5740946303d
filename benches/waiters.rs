//! Measures long-poll latency from sending a write to receiving the last byte of each poll response. Targets: a p99 of
//! 100 ms with 1,000 clients, and a maximum of 300 ms with 10,000.
//!
//! `cargo bench --bench waiters`; the benchmark and the server each need one file descriptor per client.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use reqwest::StatusCode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use slotkeeper_test_support::http_client;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

const CLUSTER: &str = "/v1/clusters/default";
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/redis/01-3m3r.nodes.txt");
const NODE: &str = "/v1/clusters/default/nodes/256f8fad71da49fc9bd8d75955ece32c6c0cd817";
/// File descriptors that each process needs in addition to the long polls.
const RESERVED_FDS: u64 = 600;
const TIMEOUT: Duration = Duration::from_secs(120);

/// A server process that is killed on drop.
struct Server {
    child: Child,
    address: String,
    client: reqwest::Client,
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Server {
    async fn start(dir: &Path) -> Self {
        let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("bound").port();
        let address = format!("127.0.0.1:{port}");
        let child = Command::new(env!("CARGO_BIN_EXE_slotkeeper"))
            .args(["dev", "--driver", "cache", "--listen", &address, "--data-dir"])
            .arg(dir)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("the binary");
        let server = Self { child, address, client: http_client().build().unwrap() };
        while server
            .client
            .get(server.url(CLUSTER))
            .send()
            .await
            .is_ok_and(|response| response.status().is_success())
            .eq(&false)
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let nodes = std::fs::read_to_string(FIXTURE).expect("the fixture");
        let import = server.client.post(server.url(&format!("{CLUSTER}/import"))).header("content-type", "text/plain");
        let imported = import.body(nodes).send().await.expect("request succeeds");
        assert_eq!(imported.status(), StatusCode::OK);
        server
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    async fn get(&self, path: &str) -> Value {
        let response = self.client.get(self.url(path)).send().await.expect("request succeeds");
        response.json().await.expect("JSON")
    }

    /// Changes the topology and returns the new epoch.
    async fn change(&self, number: usize) -> u64 {
        let node = self.client.get(self.url(NODE)).send().await.expect("request succeeds");
        let patch = self.client.patch(self.url(NODE)).header("if-match", &node.headers()["etag"]);
        let changed = patch.json(&json!({"zone": format!("z{number}")})).send().await.expect("request succeeds");
        assert_eq!(changed.status(), StatusCode::OK);
        changed.json::<Value>().await.expect("JSON")["epoch"].as_u64().expect("an epoch")
    }

    async fn wait_for_pollers(&self, waiters: usize) {
        let deadline = Instant::now() + TIMEOUT;
        while self.get("/v1/status").await["waiting"] != waiters {
            assert!(Instant::now() < deadline, "timed out waiting for {waiters} long polls");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Long-polls in a loop and reports each epoch with its arrival time.
async fn wait(address: String, generation: u64, mut epoch: u64, updates_tx: UnboundedSender<(u64, Instant)>) {
    let mut stream = TcpStream::connect(&address).await.expect("a connection");
    stream.set_nodelay(true).expect("a TCP socket");
    let mut buffer = vec![0; 16 << 10];
    loop {
        let request = format!(
            "GET {CLUSTER}/topology?after={generation}.{epoch}&wait=55&delta=true HTTP/1.1\r\nhost: {address}\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.expect("send the request");
        let (mut filled, mut total_len) = (0, usize::MAX);
        while filled < total_len {
            let read = stream.read(&mut buffer[filled..]).await.expect("read the response");
            if read == 0 {
                return;
            }
            filled += read;
            if total_len == usize::MAX
                && let Some(end) = buffer[..filled].windows(4).position(|window| window == b"\r\n\r\n")
            {
                let status_and_headers = std::str::from_utf8(&buffer[..end]).expect("headers are ASCII");
                let field = |name: &str| {
                    let (_, rest) = status_and_headers.split_once(name)?;
                    rest.split("\r\n").next()?.parse::<u64>().ok()
                };
                assert!(status_and_headers.starts_with("HTTP/1.1 20"), "{status_and_headers}");
                epoch = field("slotkeeper-epoch: ").expect("an epoch");
                let length = usize::try_from(field("content-length: ").unwrap_or_default()).expect("value fits");
                total_len = end + 4 + length;
                buffer.resize(buffer.len().max(total_len), 0);
            }
        }
        if updates_tx.send((epoch, Instant::now())).is_err() {
            return;
        }
    }
}

/// Makes one change. Returns the write latency and the sorted notification latencies.
async fn round(
    server: &Server,
    waiters: usize,
    number: usize,
    updates_rx: &mut UnboundedReceiver<(u64, Instant)>,
) -> (Duration, Vec<Duration>) {
    server.wait_for_pollers(waiters).await;
    let started = Instant::now();
    let epoch = server.change(number).await;
    let acknowledged = started.elapsed();
    let mut latencies = Vec::with_capacity(waiters);
    while latencies.len() < waiters {
        let (received, at) = tokio::time::timeout(TIMEOUT, updates_rx.recv()).await.expect("in time").expect("waiters");
        if received >= epoch {
            latencies.push(at - started);
        }
    }
    latencies.sort_unstable();
    (acknowledged, latencies)
}

async fn measure(waiters: usize, rounds: usize) {
    let dir = tempfile::tempdir_in(Path::new(env!("CARGO_TARGET_TMPDIR"))).expect("a directory on a real disk");
    let server = Server::start(dir.path()).await;
    let now = server.get(&format!("{CLUSTER}/topology?consistency=linearizable")).await;
    let (generation, epoch) = (now["generation"].as_u64().expect("a number"), now["epoch"].as_u64().expect("a number"));
    let (updates_tx, mut updates_rx) = unbounded_channel();
    let mut clients = JoinSet::new();
    for number in 0..waiters {
        clients.spawn(wait(server.address.clone(), generation, epoch, updates_tx.clone()));
        // Avoid overflowing the listen backlog.
        if number % 100 == 99 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    let (mut all, mut maxima, mut acknowledged) = (Vec::new(), Vec::new(), Vec::new());
    for number in 0..rounds {
        let (write, latencies) = round(&server, waiters, number, &mut updates_rx).await;
        acknowledged.push(write);
        maxima.push(*latencies.last().expect("waiters"));
        all.extend(latencies);
    }
    all.sort_unstable();
    maxima.sort_unstable();
    acknowledged.sort_unstable();
    let at = |sorted: &[Duration], percent: usize| sorted[(sorted.len() - 1) * percent / 100].as_secs_f64() * 1e3;
    println!(
        "{waiters} waiters, {rounds} changes, {} byte body: p50 {:.1} ms, p99 {:.1} ms; slowest waiter: \
         median {:.1} ms, max {:.1} ms; median write latency {:.1} ms",
        now.to_string().len(),
        at(&all, 50),
        at(&all, 99),
        at(&maxima, 50),
        at(&maxima, 100),
        at(&acknowledged, 50),
    );
}

/// Raises the file descriptor limit to the hard limit and returns it. Child processes inherit it.
fn raise_fd_limit() -> u64 {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

#[tokio::main]
async fn main() {
    // `cargo test --benches` also runs this binary; skip the measurements then.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let limit = raise_fd_limit();
    for (waiters, rounds) in [(1_000, 40), (10_000, 10)] {
        if waiters as u64 + RESERVED_FDS > limit {
            println!("{waiters} waiters: skipped, the limit is {limit} file descriptors");
            continue;
        }
        measure(waiters, rounds).await;
    }
}
