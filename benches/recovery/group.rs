//! A group of three members with default settings.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, Response};
use serde_json::{Value, json};
use slotkeeper_client::Client as Sdk;
use slotkeeper_test_support::http_client;

use super::process::{Process, eventually, free_port};

pub const MEMBERS: usize = 3;
/// Time between faults during which all members run.
pub const SETTLE_TIME: Duration = Duration::from_secs(1);
const SHARDS: usize = 64;

pub struct Group {
    pub processes: Vec<Process>,
    addresses: Vec<SocketAddr>,
    token: String,
    http: reqwest::Client,
}

impl Group {
    /// Starts the members and imports a cluster of 64 shards.
    pub async fn start(data_dir: &Path) -> Self {
        std::fs::create_dir_all(data_dir).expect("a directory");
        let ports: Vec<(u16, u16)> = (0..MEMBERS).map(|_| (free_port(), free_port())).collect();
        let list: Vec<String> =
            ports.iter().enumerate().map(|(n, (_, peer))| format!("{}=127.0.0.1:{peer}", n + 1)).collect();
        let (list, token_file) = (list.join(","), data_dir.join("token"));
        let secret_file = data_dir.join("peer.secret");
        std::fs::write(&secret_file, "peer secret for benchmarks").expect("write the peer secret");
        std::fs::set_permissions(&secret_file, std::fs::Permissions::from_mode(0o600)).expect("chmod the peer secret");
        let start = |(n, (client, peer)): (usize, &(u16, u16))| {
            let (listen, peer, id) = (format!("127.0.0.1:{client}"), format!("127.0.0.1:{peer}"), (n + 1).to_string());
            let dir = data_dir.join(format!("m{id}"));
            let mut args = vec!["serve", "--data-dir", dir.to_str().expect("UTF-8"), "--listen", &listen];
            args.extend(["--admin-token-file", token_file.to_str().expect("UTF-8")]);
            args.extend(["--peer-listen", &peer, "--member-id", &id, "--initial-members", &list]);
            args.extend(["--peer-secret-file", secret_file.to_str().expect("UTF-8")]);
            let args = args.into_iter().map(str::to_owned).collect();
            Process::start(args, data_dir.join(format!("m{id}.log")))
        };
        let processes = ports.iter().enumerate().map(start).collect();
        let addresses = ports.iter().map(|(client, _)| SocketAddr::from(([127, 0, 0, 1], *client))).collect();
        let token = eventually("admin token", async || {
            std::fs::read_to_string(&token_file).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
        })
        .await;
        let http = http_client().build().expect("an HTTP client");
        let group = Self { processes, addresses, token, http };
        let leader = group.leader().await;
        // The leader must not contact the fictitious nodes.
        let cluster = json!({"name": "default", "driver": "cache", "policy": {"health": {"probe": "off"}}});
        eventually("cluster", async || {
            let request = group.request(leader, Method::POST, "/v1/clusters").header("idempotency-key", "create");
            succeeded(request.json(&cluster)).await
        })
        .await;
        eventually("import", async || {
            let request = group.request(leader, Method::POST, "/v1/clusters/default/adopt");
            succeeded(request.header(CONTENT_TYPE, "text/plain").body(nodes_text())).await
        })
        .await;
        group
    }

    /// Returns an SDK client for all members that tries member `first` first.
    pub fn sdk(&self, first: usize) -> Sdk {
        let mut endpoints: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
        endpoints.rotate_left(first);
        Sdk::builder(endpoints).token(self.token.as_str()).build().expect("addresses and a token")
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> usize {
        eventually("leader", async || {
            for member in 0..MEMBERS {
                let Some(response) = succeeded(self.request(member, Method::GET, "/v1/status")).await else { continue };
                if response.json::<Value>().await.is_ok_and(|status| status["role"] == "leader") {
                    return Some(member);
                }
            }
            None
        })
        .await
    }

    /// Restarts a member, waits until it serves reads and lets the group settle.
    pub async fn restore(&mut self, member: usize) {
        self.processes[member].restart();
        eventually("restarted member", async || succeeded(self.read(member)).await).await;
        tokio::time::sleep(SETTLE_TIME).await;
    }

    /// Builds a write. Unlike the SDK, it is sent once and to one member.
    pub fn write(&self, member: usize) -> RequestBuilder {
        self.request(member, Method::POST, "/v1/tokens").json(&json!({"name": "bench", "role": "viewer"}))
    }

    /// Builds a linearizable read.
    pub fn read(&self, member: usize) -> RequestBuilder {
        self.request(member, Method::GET, "/v1/clusters/default/slots/4242?consistency=linearizable")
    }

    fn request(&self, member: usize, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("http://{}{path}", self.addresses[member])).bearer_auth(&self.token)
    }
}

/// Sends `request` and returns the response if it reports success.
pub async fn succeeded(request: RequestBuilder) -> Option<Response> {
    request.send().await.and_then(Response::error_for_status).ok()
}

/// Returns the ID of an imported shard, which is the ID of its primary.
fn shard(n: usize) -> String {
    format!("{n:040x}")
}

/// Returns `CLUSTER NODES` output for equal shards.
fn nodes_text() -> String {
    (0..SHARDS).fold(String::new(), |mut text, n| {
        let (first, last) = (n * 16384 / SHARDS, (n + 1) * 16384 / SHARDS - 1);
        let flags = if n == 0 { "myself,master" } else { "master" };
        writeln!(text, "{} 10.0.0.{}:7000@17000 {flags} - 0 0 1 connected {first}-{last}", shard(n), n + 1)
            .expect("writing to a String cannot fail");
        text
    })
}
