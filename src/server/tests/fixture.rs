//! A test server on a loopback port and a raw HTTP client.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use serde_json::Value;
use slotkeeper_core::domain::{ClusterScope, DriverKind, HealthPolicy, Policy, PrincipalName, Role};
use slotkeeper_test_support::eventually_every;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use crate::controller::{BootstrapConfig, Caller, Controller, InMemoryGroup};
use crate::server::error::CODES;
use crate::server::{ServerConfig, listener, router};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A running server with one token per role.
pub struct Server {
    pub controller: Controller,
    pub group: InMemoryGroup,
    pub address: std::net::SocketAddr,
    tokens: BTreeMap<Role, String>,
    stop: Mutex<Option<oneshot::Sender<()>>>,
    pub serving: Mutex<Option<JoinHandle<()>>>,
    _background: watch::Sender<bool>,
}

/// A raw HTTP response.
#[derive(Debug)]
pub struct TestResponse {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl TestResponse {
    /// Parses all bytes received on a connection as one response.
    pub fn parse(bytes: &[u8]) -> Self {
        let end = bytes.windows(4).position(|w| w == b"\r\n\r\n");
        let end = end.unwrap_or_else(|| panic!("incomplete headers in {:?}", String::from_utf8_lossy(bytes)));
        let head = std::str::from_utf8(&bytes[..end]).expect("the response headers are ASCII");
        let mut lines = head.split("\r\n");
        let status = lines.next().and_then(|line| line.split(' ').nth(1)).and_then(|text| text.parse().ok());
        let headers =
            lines.filter_map(|line| line.split_once(": ")).map(|(k, v)| (k.to_ascii_lowercase(), v.to_owned()));
        Self { status: status.expect("a status"), headers: headers.collect(), body: bytes[end + 4..].to_vec() }
    }

    pub fn json(&self) -> Value {
        let body = || String::from_utf8_lossy(&self.body).into_owned();
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{}: {error}: {:?}", self.status, body()))
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Asserts that the response has this status and a complete `application/problem+json` body. Returns the error code
    /// from the body.
    pub fn problem(&self, status: u16) -> String {
        let body = String::from_utf8_lossy(&self.body);
        assert_eq!(status, self.status, "{body}");
        assert_eq!(Some("application/problem+json"), self.header("content-type"), "{body}");
        let problem = self.json();
        assert_eq!(status, u16::try_from(problem["status"].as_u64().unwrap()).unwrap());
        assert_eq!(self.header("x-request-id"), problem["request_id"].as_str());
        let code = problem["code"].as_str().unwrap().to_owned();
        assert_eq!(format!("urn:slotkeeper:problem:{code}"), problem["type"].as_str().unwrap());
        assert!(!problem["detail"].as_str().unwrap().is_empty());
        assert!(CODES.iter().any(|row| row.0 == code && row.1 == status), "{status} {code} is not documented");
        code
    }
}

impl Server {
    /// Starts a server with authentication and a `default` cluster that uses the manual driver.
    pub async fn start() -> Self {
        Self::start_with(ServerConfig::default(), DriverKind::Manual).await
    }

    pub async fn start_with(config: ServerConfig, driver: DriverKind) -> Self {
        let group = InMemoryGroup::new();
        let controller = Controller::new(group.clone());
        let (background, stopped) = watch::channel(false);
        drop(controller.spawn_background(stopped));
        // This server sends no probes.
        let policy =
            Policy { health: HealthPolicy::default(), limits: driver.default_limits(), ..Policy::default_for(driver) };
        let first = BootstrapConfig { cluster: Some((driver, policy)), admin_token: None };
        controller.member_admin().bootstrap(&first, |_| Ok(())).await.expect("a local group starts");
        let caller = Caller::system("test");
        let mut tokens = BTreeMap::new();
        for role in Role::OF_TOKENS {
            let name = PrincipalName::new(role.as_str()).unwrap();
            let (_, secret) = controller.tokens().create(&caller, name, role, ClusterScope::ALL, None).await.unwrap();
            tokens.insert(role, secret);
        }
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let (stop, stopping) = oneshot::channel();
        let app = router(controller.clone(), config);
        let serving = tokio::spawn(listener::serve(socket, app, listener::ListenerLimits::default(), async {
            let _ = stopping.await;
        }));
        let (stop, serving) = (Mutex::new(Some(stop)), Mutex::new(Some(serving)));
        Self { controller, group, address, tokens, stop, serving, _background: background }
    }

    /// Starts a shutdown and returns the listener's task.
    pub fn shut_down(&self) -> JoinHandle<()> {
        self.stop.lock().unwrap().take().expect("shut_down is called once").send(()).expect("the server is running");
        self.serving.lock().unwrap().take().expect("shut_down is called once")
    }

    pub fn token(&self, role: Role) -> &str {
        &self.tokens[&role]
    }

    /// Sends `bytes` unchanged and reads the response until the server closes the connection.
    pub async fn raw(&self, bytes: &[u8]) -> TestResponse {
        TestResponse::parse(&self.exchange(bytes).await)
    }

    pub async fn exchange(&self, bytes: &[u8]) -> Vec<u8> {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let mut received = Vec::new();
        tokio::time::timeout(TIMEOUT, async {
            let (mut read, mut write) = stream.split();
            let reading = read.read_to_end(&mut received);
            // The write may fail if the server rejects the request early.
            let (read, _) = tokio::join!(reading, write.write_all(bytes));
            if let Err(error) = read {
                assert_eq!(std::io::ErrorKind::ConnectionReset, error.kind());
            }
        })
        .await
        .expect("the server should respond and close the connection");
        received
    }

    /// Sends a request with the token of `role`. `headers` are lines without CRLF.
    pub async fn send(&self, role: Role, method: &str, path: &str, headers: &[&str], body: &[u8]) -> TestResponse {
        self.raw(&self.request(role, method, path, headers, body)).await
    }

    pub fn request(&self, role: Role, method: &str, path: &str, headers: &[&str], body: &[u8]) -> Vec<u8> {
        let mut head = format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\nauthorization: Bearer {}\r\n",
            self.address,
            self.token(role)
        );
        for line in headers {
            head += line;
            head += "\r\n";
        }
        if !body.is_empty() || method != "GET" {
            head += "content-length: ";
            head += &body.len().to_string();
            head += "\r\n";
        }
        head += "\r\n";
        [head.as_bytes(), body].concat()
    }

    pub async fn get(&self, path: &str) -> TestResponse {
        self.send(Role::Admin, "GET", path, &[], b"").await
    }

    pub async fn post(&self, path: &str, body: &str) -> TestResponse {
        self.as_role(Role::Admin, "POST", path, body).await
    }

    pub async fn as_role(&self, role: Role, method: &str, path: &str, body: &str) -> TestResponse {
        let json: &[&str] = if body.is_empty() { &[] } else { &["content-type: application/json"] };
        self.send(role, method, path, json, body.as_bytes()).await
    }

    /// Sets the number of approvals that plans need. Without any, a server that gets no slots needs no plan.
    pub async fn require_approvals(&self, approvals: u8) {
        let body = format!(r#"{{"policy":{{"approvals":{approvals}}}}}"#);
        assert_eq!(200, self.as_role(Role::Admin, "PATCH", "/v1/clusters/default", &body).await.status);
    }

    /// Imports two shards that own half of the slots each.
    pub async fn import_two(&self) {
        let text = include_str!("two.nodes.txt");
        let path = "/v1/clusters/default/adopt";
        let response = self.send(Role::Admin, "POST", path, &["content-type: text/plain"], text.as_bytes()).await;
        assert_eq!(200, response.status, "{}", response.json());
    }

    /// Imports two shards, waits until they are published and returns the generation and epoch.
    pub async fn import_published(&self) -> (u64, u64) {
        self.import_two().await;
        let cluster = self.get("/v1/clusters/default").await.json();
        let (generation, epoch) = (cluster["generation"].as_u64().unwrap(), cluster["epoch"].as_u64().unwrap());
        let path = format!("/v1/clusters/default/topology?min_version={generation}.{epoch}");
        assert_eq!(200, self.get(&path).await.status);
        (generation, epoch)
    }

    /// Waits until a long poll is pending.
    pub async fn wait_for_long_poll(&self) {
        eventually_every(2, "a long poll is pending", || async { self.controller.publisher().waiting() > 0 }).await;
    }
}
