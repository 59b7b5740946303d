//! A slotkeeper group with default settings, and a minimal HTTP/1.1 client with keep-alive.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use memchr::memmem;
use slotkeeper_client::Client as Sdk;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::process::{self, Process, RequestError, System, eventually, free_port};

pub const BINARY: &str = env!("CARGO_BIN_EXE_slotkeeper");
/// One shard per writer.
const SHARDS: usize = 64;

pub struct Group {
    processes: Vec<Process>,
    addresses: Vec<SocketAddr>,
    token: String,
}

impl Group {
    /// Starts the members and imports a cluster of 64 shards.
    pub async fn start(data_dir: &Path, members: usize, flags: &[&str]) -> Self {
        std::fs::create_dir_all(data_dir).expect("a directory");
        let ports: Vec<(u16, u16)> = (0..members).map(|_| (free_port(), free_port())).collect();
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
            if members > 1 {
                args.extend(["--peer-listen", &peer, "--member-id", &id, "--initial-members", &list]);
                args.extend(["--peer-secret-file", secret_file.to_str().expect("UTF-8")]);
            }
            args.extend(flags);
            let args = args.into_iter().map(str::to_owned).collect();
            Process::start(Path::new(BINARY), args, data_dir.join(format!("m{id}.log")))
        };
        let processes = ports.iter().enumerate().map(start).collect();
        let addresses = ports.iter().map(|(client, _)| SocketAddr::from(([127, 0, 0, 1], *client))).collect();
        let token = eventually("admin token", async || {
            std::fs::read_to_string(&token_file).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
        })
        .await;
        let group = Self { processes, addresses, token };
        let leader = group.leader().await;
        eventually("import", async || {
            let mut client = group.connect(leader, 0).await.ok()?;
            let path = "/v1/clusters/default/import";
            let result = client.call("POST", path, "content-type: text/plain\r\n", &nodes_text()).await;
            result.ok().filter(|status| *status == 200)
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
}

impl System for Group {
    type Client = Client;

    fn members(&self) -> usize {
        self.processes.len()
    }

    async fn leader(&self) -> usize {
        eventually("leader of slotkeeper", async || {
            for member in 0..self.members() {
                let Ok(mut client) = self.connect(member, 0).await else { continue };
                let Ok(200) = client.call("GET", "/v1/status", "", "").await else { continue };
                if memmem::find(client.body(), b"\"role\":\"leader\"").is_some() {
                    return Some(member);
                }
            }
            None
        })
        .await
    }

    async fn connect(&self, member: usize, number: usize) -> Result<Client, RequestError> {
        let address = self.addresses[member];
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let shard = format!("/v1/clusters/default/shards/{}", shard(number % SHARDS));
        let common = format!("host: {address}\r\nauthorization: Bearer {}\r\n", self.token);
        let (buffer, filled, head) = (vec![0; 1 << 16], 0, 0);
        Ok(Client { stream, common, shard, revision: None, changes: 0, created: None, buffer, filled, head })
    }

    fn processes(&mut self) -> &mut [Process] {
        &mut self.processes
    }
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

/// A client that updates one shard.
pub struct Client {
    stream: TcpStream,
    common: String,
    shard: String,
    /// The `If-Match` value for the next update.
    revision: Option<String>,
    changes: u64,
    /// The token to revoke next.
    created: Option<String>,
    buffer: Vec<u8>,
    filled: usize,
    head: usize,
}

impl Client {
    /// Sends a request and returns the response status.
    async fn call(&mut self, method: &str, path: &str, headers: &str, body: &str) -> Result<u16, RequestError> {
        let (common, length) = (&self.common, body.len());
        let request = format!("{method} {path} HTTP/1.1\r\n{common}{headers}content-length: {length}\r\n\r\n{body}");
        self.stream.write_all(request.as_bytes()).await?;
        let mut total_len = usize::MAX;
        self.filled = 0;
        while self.filled < total_len {
            let read = self.stream.read(&mut self.buffer[self.filled..]).await?;
            if read == 0 {
                return Err(RequestError("connection closed".to_owned()));
            }
            self.filled += read;
            if total_len == usize::MAX
                && let Some(end) = memmem::find(&self.buffer[..self.filled], b"\r\n\r\n")
            {
                self.head = end + 4;
                total_len = self.head + self.header("content-length: ").and_then(|text| text.parse().ok()).unwrap_or(0);
            }
        }
        let status = std::str::from_utf8(&self.buffer[9..12])?;
        Ok(status.parse()?)
    }

    fn header(&self, name: &str) -> Option<&str> {
        let head = &self.buffer[..self.head];
        let value = &head[memmem::find(head, name.as_bytes())? + name.len()..];
        std::str::from_utf8(&value[..memmem::find(value, b"\r\n")?]).ok()
    }

    fn body(&self) -> &[u8] {
        &self.buffer[self.head..self.filled]
    }

    /// Whether the last response was a 503 with `Retry-After`.
    pub fn is_retryable_503(&self) -> bool {
        self.buffer[9..12] == *b"503" && self.header("retry-after: ").is_some()
    }

    /// Fetches the member's Prometheus metrics.
    pub async fn metrics(&mut self) -> Result<String, RequestError> {
        match self.call("GET", "/metrics", "", "").await? {
            200 => Ok(String::from_utf8_lossy(self.body()).into_owned()),
            status => Err(self.status_error(status)),
        }
    }

    fn status_error(&self, status: u16) -> RequestError {
        RequestError(format!("{status} {}", String::from_utf8_lossy(self.body())))
    }
}

impl process::Client for Client {
    /// Alternately creates and revokes a token.
    async fn write(&mut self) -> Result<(), RequestError> {
        if let Some(token) = self.created.take() {
            return match self.call("DELETE", &format!("/v1/tokens/{token}"), "", "").await? {
                200..300 => Ok(()),
                status => Err(self.status_error(status)),
            };
        }
        let body = "{\"name\":\"bench\",\"role\":\"viewer\"}";
        match self.call("POST", "/v1/tokens", "content-type: application/json\r\n", body).await? {
            200..300 => {
                let id = b"\"id\":\"";
                let id = memmem::find(self.body(), id).map(|at| &self.body()[at + id.len()..]);
                self.created =
                    id.and_then(|id| Some(String::from_utf8_lossy(&id[..memmem::find(id, b"\"")?]).into_owned()));
                Ok(())
            }
            status => Err(self.status_error(status)),
        }
    }

    async fn clean_up(&mut self) -> Result<(), RequestError> {
        if self.created.is_some() { self.write().await } else { Ok(()) }
    }

    /// Sets the shard's `max_slots` to a new value.
    async fn change(&mut self) -> Result<(), RequestError> {
        let path = self.shard.clone();
        if self.revision.is_none() {
            let status = self.call("GET", &path, "", "").await?;
            self.revision = self.header("etag: ").filter(|_| status == 200).map(str::to_owned);
        }
        let Some(revision) = self.revision.take() else { return Err(self.status_error(0)) };
        self.changes += 1;
        let body = format!("{{\"max_slots\":{},\"propose\":false}}", 9000 + self.changes % 1000);
        let headers = format!("if-match: {revision}\r\ncontent-type: application/json\r\n");
        match self.call("PATCH", &path, &headers, &body).await? {
            200 => {
                self.revision = self.header("etag: ").map(str::to_owned);
                Ok(())
            }
            status => Err(self.status_error(status)),
        }
    }

    async fn read(&mut self) -> Result<(), RequestError> {
        match self.call("GET", "/v1/clusters/default/slots/4242?consistency=linearizable", "", "").await? {
            200 => Ok(()),
            status => Err(self.status_error(status)),
        }
    }
}
