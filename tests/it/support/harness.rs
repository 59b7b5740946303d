//! Runs the real binary on loopback ports and drives it over HTTP and the CLI. Processes are killed on drop.

use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use reqwest::{Method, StatusCode};
use serde_json::Value;
pub use slotkeeper_test_support::{TIMEOUT, eventually, free_port};
use slotkeeper_test_support::{http_client, until};

pub const BINARY: &str = env!("CARGO_BIN_EXE_slotkeeper");

/// Counter for unique idempotency keys.
static NEXT_KEY: AtomicU64 = AtomicU64::new(0);

/// Reads a captured `CLUSTER NODES` reply from `tests/fixtures/redis`.
pub fn fixture(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/redis").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// A controller process. Its log is printed if the test fails.
pub struct Member {
    /// The program that the next start runs.
    pub binary: PathBuf,
    child: Option<Child>,
    args: Vec<String>,
    env: Vec<(String, String)>,
    log: PathBuf,
    /// Base URL of the HTTP API.
    pub url: String,
    /// Bearer token sent with every request; empty for none.
    pub token: String,
    /// The `ulimit -n` of subsequent starts.
    pub open_files_max: Option<u32>,
    /// CA file for an `https` URL.
    ca_file: Option<PathBuf>,
}

impl Member {
    /// Starts `slotkeeper dev`, which requires no token. The `default` cluster uses the `cache` driver, so its nodes do
    /// not have to exist if its probe is turned off.
    pub fn dev(temp_dir: &Path) -> Self {
        Self::dev_with(temp_dir, &["--driver", "cache"])
    }

    /// Starts `slotkeeper dev` with `extra_args`.
    pub fn dev_with(temp_dir: &Path, extra_args: &[&str]) -> Self {
        let listen = format!("127.0.0.1:{}", free_port());
        let dir = temp_dir.join("dev");
        let args = [&["dev", "--data-dir", dir.to_str().unwrap(), "--listen", &listen], extra_args].concat();
        let args = args.into_iter().map(str::to_owned).collect();
        Self::spawn(args, Vec::new(), temp_dir.join("dev.log"), format!("http://{listen}"))
    }

    /// Starts `slotkeeper serve --insecure-dev` with `dir` as the data directory.
    pub fn serve(dir: &Path, extra_args: &[&str], env: Vec<(String, String)>) -> Self {
        Self::serve_on(free_port(), dir, extra_args, env)
    }

    /// Like [`Self::serve`], on the given port.
    pub fn serve_on(port: u16, dir: &Path, extra_args: &[&str], env: Vec<(String, String)>) -> Self {
        let listen = format!("127.0.0.1:{port}");
        let dir_text = dir.to_str().unwrap();
        let args = [&["serve", "--insecure-dev", "--data-dir", dir_text, "--listen", &listen], extra_args].concat();
        let args = args.into_iter().map(str::to_owned).collect();
        let name = dir.file_name().unwrap().to_str().unwrap();
        Self::spawn(args, env, dir.with_file_name(format!("{name}.log")), format!("http://{listen}"))
    }

    /// Starts `slotkeeper serve` with authentication enabled and its data in the subdirectory `name`.
    pub fn serve_with(temp_dir: &Path, name: &str, args: &[&str]) -> Self {
        let listen = format!("127.0.0.1:{}", free_port());
        let dir = temp_dir.join(name);
        let first = ["serve", "--data-dir", dir.to_str().unwrap(), "--listen", &listen];
        let args = first.iter().chain(args).map(ToString::to_string).collect();
        Self::spawn(args, Vec::new(), temp_dir.join(format!("{name}.log")), format!("http://{listen}"))
    }

    /// Connects over TLS from now on, trusting the certificates in `ca_file`.
    pub fn use_tls(&mut self, ca_file: PathBuf) {
        self.url = self.url.replace("http:", "https:");
        self.ca_file = Some(ca_file);
    }

    /// Appends arguments for subsequent starts.
    pub fn add_args(&mut self, args: &[&str]) {
        self.args.extend(args.iter().map(ToString::to_string));
    }

    /// Sets an environment variable for subsequent starts.
    pub fn set_env(&mut self, name: &str, value: String) {
        self.env.retain(|(other, _)| other != name);
        self.env.push((name.to_owned(), value));
    }

    /// Starts the binary with exactly these arguments.
    pub fn spawn(args: Vec<String>, env: Vec<(String, String)>, log: PathBuf, url: String) -> Self {
        let mut member = Self {
            binary: BINARY.into(),
            child: None,
            args,
            env,
            log,
            url,
            token: String::new(),
            open_files_max: None,
            ca_file: None,
        };
        member.start();
        member
    }

    /// Starts or restarts the process.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "the member is already running");
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let mut command = Command::new(&self.binary);
        if let Some(limit) = self.open_files_max {
            command = Command::new("sh");
            command.args(["-c", &format!("ulimit -n {limit} && exec \"$0\" \"$@\"")]).arg(&self.binary);
        }
        let child = command
            .args(&self.args)
            .envs(self.peer_secret_file().map(|path| ("SLOTKEEPER_PEER_SECRET_FILE", path)))
            .envs(self.env.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.child = Some(child);
    }

    /// Writes the peer secret that all test members share, if this member has a peer listener.
    fn peer_secret_file(&self) -> Option<PathBuf> {
        self.args.iter().any(|arg| arg == "--peer-listen").then(|| {
            let path = self.log.with_extension("peer-secret");
            std::fs::write(&path, "peer secret for tests").unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
            path
        })
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill_9(&mut self) {
        let mut child = self.child.take().expect("the member is not running");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends a signal such as `STOP` to the process. After `STOP`, waits until it can accept no further connection.
    pub fn signal(&self, name: &str) {
        let child = self.child.as_ref().expect("the member is not running");
        let status = Command::new("kill").args(["-s", name, &child.id().to_string()]).status().unwrap();
        assert!(status.success(), "kill -s {name}: {status}");
        // The signal stops one thread after the other. Without `/proc`, there is nothing to wait for.
        let threads = std::fs::read_dir(format!("/proc/{}/task", child.id())).into_iter().flatten().flatten();
        for stat in threads.filter(|_| name == "STOP").map(|thread| thread.path().join("stat")) {
            let is_stopped = || std::fs::read_to_string(&stat).ok().is_none_or(|text| text.contains(") T "));
            until("the thread has stopped", is_stopped);
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> std::process::ExitStatus {
        let mut child = self.child.take().expect("the member is not running");
        Command::new("kill").arg(child.id().to_string()).status().unwrap();
        until("the member exits", || child.try_wait().unwrap().ok_or_else(|| self.log_text()))
    }

    /// Returns the exit code once, after the process has exited. Does not block.
    pub fn exit_code(&mut self) -> Option<i32> {
        let status = self.child.as_mut()?.try_wait().unwrap()?;
        self.child = None;
        Some(status.code().expect("the member was killed by a signal"))
    }

    pub fn data_dir(&self) -> PathBuf {
        PathBuf::from(self.argument("--data-dir"))
    }

    /// Returns the value of a command-line flag.
    pub fn argument(&self, flag: &str) -> String {
        let position = self.args.iter().position(|arg| arg == flag).unwrap();
        self.args[position + 1].clone()
    }

    /// Replaces the value of a command-line flag for subsequent starts.
    pub fn set_argument(&mut self, flag: &str, value: &str) {
        let position = self.args.iter().position(|arg| arg == flag).unwrap();
        value.clone_into(&mut self.args[position + 1]);
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    pub fn log_text(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends one request. A string body is sent as plain text, and any other body as JSON.
    pub async fn request(&self, method: Method, path: &str, body: Option<Value>) -> reqwest::Result<Response> {
        self.request_with(method, path, body, &[]).await
    }

    pub async fn request_with(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
        headers: &[(&str, &str)],
    ) -> reqwest::Result<Response> {
        // Loading the system certificates would cost more than the request itself.
        let pem = self.ca_file.as_ref().map(|path| std::fs::read(path).unwrap()).unwrap_or_default();
        let roots = reqwest::Certificate::from_pem_bundle(&pem)?;
        let client = http_client().tls_certs_only(roots).timeout(TIMEOUT).build()?;
        let mut request = client.request(method, format!("{}{path}", self.url));
        if !self.token.is_empty() {
            request = request.bearer_auth(&self.token);
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request = match body {
            None => request,
            Some(Value::String(text)) => request.header("content-type", "text/plain").body(text),
            Some(json) => request.json(&json),
        };
        let response = request.send().await?;
        let (status, headers) = (response.status(), response.headers().clone());
        let text = response.text().await?;
        let body = serde_json::from_str(&text).unwrap_or(Value::String(text));
        Ok(Response { status, headers, body })
    }

    pub async fn get(&self, path: &str) -> Response {
        self.request(Method::GET, path, None).await.unwrap_or_else(|error| panic!("GET {path}: {error}"))
    }

    /// Sends a POST and retries on 503. An idempotency key makes the retries safe.
    pub async fn post(&self, path: &str, body: Value) -> Response {
        self.send_until_available(Method::POST, path, Some(body), &[]).await
    }

    /// Sends a PATCH for the current version of a resource, and retries like [`Self::post`].
    pub async fn patch(&self, path: &str, body: Value) -> Response {
        let current = self.send_until_available(Method::GET, path, None, &[]).await;
        let headers = [("if-match", current.headers["etag"].to_str().unwrap())];
        self.send_until_available(Method::PATCH, path, Some(body), &headers).await
    }

    /// Turns the reviews of the default cluster off. A server that gets no slots is then added without a plan.
    pub async fn skip_reviews(&self) {
        self.patch("/v1/clusters/default", serde_json::json!({"policy": {"approvals": 0}})).await.expect(200);
    }

    async fn send_until_available(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
        headers: &[(&str, &str)],
    ) -> Response {
        let key = format!("test-{}-{}", std::process::id(), NEXT_KEY.fetch_add(1, Ordering::Relaxed));
        let mut headers = headers.to_vec();
        headers.extend(body.is_some().then_some(("idempotency-key", key.as_str())));
        eventually(&format!("a response to {method} {path}"), || async {
            let response = self.request_with(method.clone(), path, body.clone(), &headers).await;
            let response = response.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
            (response.status != StatusCode::SERVICE_UNAVAILABLE).then_some(response)
        })
        .await
    }

    /// Proposes a plan for the cluster at `cluster_path` and returns the plan document.
    pub async fn propose(&self, cluster_path: &str, request: Value) -> Value {
        let response = self.post(&format!("{cluster_path}/plans"), request).await.expect(201);
        let href = response["plan"]["href"].as_str().unwrap();
        let read = || async { Some(self.get(href).await).filter(|response| response.status != 503) };
        eventually("the plan is readable", read).await.expect(200)
    }

    /// Waits until the member is ready and has the cluster `default`. Creates that cluster in a new group of `serve`.
    pub async fn ready(&self) {
        eventually("ready", || async {
            let ready = self.request(Method::GET, "/readyz", None).await.ok()?;
            let cluster = self.request(Method::GET, "/v1/clusters/default", None).await.ok()?;
            if cluster.status == StatusCode::NOT_FOUND && self.args[0] == "serve" {
                // With `--insecure-dev`, requests succeed before the group has its first token.
                self.request(Method::GET, "/v1/tokens", None).await.ok()?.body["items"].get(0)?;
                let body = serde_json::json!({"name": "default", "driver": "redis"});
                self.request(Method::POST, "/v1/clusters", Some(body)).await.ok()?;
            }
            (ready.status.is_success() && cluster.status.is_success()).then_some(())
        })
        .await;
    }

    /// Runs a CLI command against this member.
    pub fn cli(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Builds a CLI command with this member's endpoint and token.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command.args(args).args(["--endpoint", &self.url]).stdin(Stdio::null());
        command.envs(self.ca_file.as_ref().map(|path| ("SLOTKEEPER_CACERT", path)));
        let token_file = self.log.with_extension("token");
        if !self.token.is_empty() {
            std::fs::write(&token_file, &self.token).unwrap();
            Command::new("chmod").arg("600").arg(&token_file).status().unwrap();
            command.arg("--token-file").arg(&token_file);
        }
        command
    }

    /// Runs a CLI command, asserts that it succeeds, and returns stdout.
    pub fn cli_ok(&self, args: &[&str]) -> String {
        let output = self.cli(args);
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{args:?}: {}\n{out}\n{err}", output.status);
        out.into_owned()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill());
            drop(child.wait());
        }
        if std::thread::panicking() {
            eprintln!("--- log of {}\n{}", self.url, self.log_text());
        }
    }
}

/// A buffered HTTP response. A body that is not JSON is stored as a string.
#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub headers: reqwest::header::HeaderMap,
    pub body: Value,
}

impl Response {
    /// Asserts the status and returns the body.
    #[track_caller]
    pub fn expect(self, status: u16) -> Value {
        assert_eq!(self.status.as_u16(), status, "{}", self.body);
        self.body
    }
}

/// A Raft group. The member at index `i` starts with ID `i + 1`.
pub struct Group {
    pub members: Vec<Member>,
}

/// Ports and environment of a group. The port lists are indexed like [`Group::members`].
#[derive(Clone, Debug, Default)]
pub struct GroupConfig {
    /// Ports of the peer listeners.
    pub peers: Vec<u16>,
    /// Advertised peer ports. They differ from `peers` only behind proxies.
    pub advertised: Vec<u16>,
    /// Environment of every process. `{id}` in a value expands to the member ID.
    pub env: Vec<(String, String)>,
}

impl GroupConfig {
    /// Configures `count` members without proxies.
    pub fn direct(count: usize) -> Self {
        let peers: Vec<u16> = (0..count).map(|_| free_port()).collect();
        Self { advertised: peers.clone(), peers, env: Vec::new() }
    }
}

impl Group {
    /// Starts three members without proxies. See [`Self::start_with`].
    pub async fn start(temp_dir: &Path, order: [usize; 3]) -> Self {
        Self::start_with(temp_dir, &order, &GroupConfig::direct(3)).await
    }

    /// Starts the members in `order` and waits until they are ready. Requests use the initial admin token.
    pub async fn start_with(temp_dir: &Path, order: &[usize], config: &GroupConfig) -> Self {
        let list = config.advertised.iter().enumerate();
        let list: Vec<String> = list.map(|(index, peer)| format!("{}=127.0.0.1:{peer}", index + 1)).collect();
        // With one file for all, a deposed leader would overwrite the token that its successor has committed.
        let token_file = |index: usize| temp_dir.join(format!("member-{}.token", index + 1));
        let mut members: Vec<Option<Member>> = order.iter().map(|_| None).collect();
        for &index in order {
            let (listen, peer) = (free_port(), config.peers[index]);
            let id = (index + 1).to_string();
            let dir = temp_dir.join(format!("member-{id}"));
            let (listen, peer) = (format!("127.0.0.1:{listen}"), format!("127.0.0.1:{peer}"));
            let args = [
                ["serve", "--data-dir"],
                [dir.to_str().unwrap(), "--listen"],
                [&listen, "--peer-listen"],
                [&peer, "--member-id"],
                [&id, "--initial-members"],
                [&list.join(","), "--admin-token-file"],
            ];
            let mut args: Vec<String> = args.concat().into_iter().map(str::to_owned).collect();
            args.push(token_file(index).to_str().unwrap().to_owned());
            let log = temp_dir.join(format!("member-{id}.log"));
            let env = config.env.iter().map(|(name, value)| (name.clone(), value.replace("{id}", &id))).collect();
            members[index] = Some(Member::spawn(args, env, log, format!("http://{listen}")));
        }
        let mut group = Self { members: members.into_iter().map(Option::unwrap).collect() };
        let token = eventually("the first admin token", || async {
            for (index, member) in group.members.iter().enumerate() {
                let Ok(token) = std::fs::read_to_string(token_file(index)) else { continue };
                let bearer = format!("Bearer {}", token.trim());
                let headers = [("authorization", bearer.as_str())];
                let response = member.request_with(Method::GET, "/v1/whoami", None, &headers).await;
                if response.is_ok_and(|response| response.status.is_success()) {
                    return Some(token);
                }
            }
            None
        })
        .await;
        for member in &mut group.members {
            token.trim().clone_into(&mut member.token);
        }
        for member in &group.members {
            member.ready().await;
        }
        group
    }

    /// Waits until a running member reports that it is the leader, and returns its index.
    pub async fn leader(&self) -> usize {
        eventually("a leader", || async {
            for (index, member) in self.members.iter().enumerate().filter(|(_, member)| member.is_running()) {
                let Ok(response) = member.request(Method::GET, "/v1/status", None).await else {
                    continue;
                };
                if response.body["role"] == "leader" {
                    return Some(index);
                }
            }
            None
        })
        .await
    }
}
