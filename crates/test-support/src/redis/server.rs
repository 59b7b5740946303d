//! A Redis or Valkey process on loopback that can be killed, paused and restarted. It is killed on drop.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::resp::{Access, Connection, Reply, certificate};
use crate::ports::BUS_OFFSET;
use crate::{free_port, until};

/// The configuration of a server.
#[derive(Clone, Debug)]
pub struct Options {
    /// A path, or a program name to find on `PATH`.
    pub binary: PathBuf,
    /// Enables `appendonly yes` and `appendfsync always`.
    pub durable: bool,
    /// The `cluster-node-timeout` setting.
    pub node_timeout_ms: u32,
    /// Leaves `cluster-port` unset, so that the bus port is the port plus 10,000.
    pub default_bus_port: bool,
    /// The credentials and transport that clients need.
    pub access: Access,
    /// Additional server arguments.
    pub extra_args: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            binary: "redis-server".into(),
            durable: true,
            node_timeout_ms: 3000,
            default_bus_port: false,
            access: Access::default(),
            extra_args: Vec::new(),
        }
    }
}

/// Panics with installation instructions if `redis-server` or `redis-cli` is missing.
pub fn require_redis() {
    for binary in ["redis-server", "redis-cli"] {
        let installed = Command::new(binary).arg("--version").output().is_ok_and(|output| output.status.success());
        assert!(installed, "{binary} is not on the PATH; run the tests with `make test`");
    }
}

/// Returns the arguments that give a server the test certificates, and let clients connect without one.
pub fn certificate_arguments() -> Vec<String> {
    let mut arguments = ["--tls-auth-clients", "no"].map(str::to_owned).to_vec();
    for (flag, name) in [
        ("--tls-ca-cert-file", "ca.pem"),
        ("--tls-cert-file", "server.pem"),
        ("--tls-key-file", "server.key"),
        ("--tls-client-cert-file", "client.pem"),
        ("--tls-client-key-file", "client.key"),
    ] {
        arguments.extend([flag.to_owned(), certificate(name).to_str().unwrap().to_owned()]);
    }
    arguments
}

/// A server process.
pub struct Server {
    child: Option<Child>,
    /// The address to bind at the next start.
    pub ip: Ipv4Addr,
    /// The client port at the next start.
    pub port: u16,
    /// The cluster bus port at the next start.
    pub bus_port: u16,
    /// The directory of the data files and the log.
    pub dir: PathBuf,
    pub(super) options: Options,
}

impl Server {
    /// Starts an empty server in cluster mode, in a new subdirectory of `dir`, and waits until it is ready.
    pub fn start(dir: &Path, options: &Options) -> Self {
        let port = free_port();
        let bus_port = if options.default_bus_port { port + BUS_OFFSET } else { free_port() };
        let dir = dir.join(format!("redis-{port}"));
        std::fs::create_dir_all(&dir).unwrap();
        let mut server = Self { child: None, ip: Ipv4Addr::LOCALHOST, port, bus_port, dir, options: options.clone() };
        server.restart();
        server
    }

    /// Returns the client address.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::from((self.ip, self.port))
    }

    /// Returns whether the process was started and has not been killed.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Starts the stopped server with the same files and ports, and waits until it is ready.
    pub fn restart(&mut self) {
        self.launch();
        assert!(self.wait_until_ready(), "{} failed to start; log:\n{}", self.address(), self.log_text());
    }

    fn launch(&mut self) {
        assert!(self.child.is_none(), "the server is already running");
        let log = File::options().create(true).append(true).open(self.dir.join("redis.log")).unwrap();
        let child = Command::new(&self.options.binary)
            .args(self.arguments())
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {}: {error}", self.options.binary.display()));
        self.child = Some(child);
    }

    fn arguments(&self) -> Vec<String> {
        let Options { durable, node_timeout_ms, default_bus_port, access, extra_args, .. } = &self.options;
        let (plain, tls) = if access.tls { (0, self.port) } else { (self.port, 0) };
        let mut arguments = format!(
            "--port {plain} --tls-port {tls} --bind {} --cluster-enabled yes \
             --cluster-node-timeout {node_timeout_ms} --cluster-allow-replica-migration no \
             --repl-diskless-sync-delay 0 --daemonize no",
            self.ip
        );
        if *durable {
            arguments.push_str(" --appendonly yes --appendfsync always");
        }
        let mut arguments: Vec<String> = arguments.split_whitespace().map(str::to_owned).collect();
        arguments.extend(["--save", ""].map(str::to_owned));
        if !default_bus_port {
            arguments.extend(["--cluster-port".to_owned(), self.bus_port.to_string()]);
        }
        if let (None, Some(password)) = (&access.user, &access.password) {
            arguments.extend(["--requirepass", password, "--masterauth", password].map(str::to_owned));
        }
        if self.ip != Ipv4Addr::LOCALHOST {
            // Peers learn a node's address from the source address of its connections.
            arguments.extend(["--bind-source-addr".to_owned(), self.ip.to_string()]);
        }
        if access.tls {
            arguments.extend("--tls-cluster yes --tls-replication yes".split(' ').map(str::to_owned));
            arguments.extend(certificate_arguments());
        }
        arguments.extend(extra_args.iter().cloned());
        arguments
    }

    /// Waits for a reply to `PING`. Returns `false` if the process exits first.
    fn wait_until_ready(&mut self) -> bool {
        until("the server replies to PING", || {
            if self.child.as_mut().is_none_or(|child| child.try_wait().unwrap().is_some()) {
                self.child = None;
                return Ok(false);
            }
            match self.call(&["PING"]) {
                Ok(Reply::Simple(_)) => Ok(true),
                // `extra_args` can set a password that `access` does not have.
                Ok(Reply::Error(reason)) if reason.starts_with("NOAUTH") => Ok(true),
                other => Err(format!("{other:?}; log:\n{}", self.log_text())),
            }
        })
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill_9(&mut self) {
        let mut child = self.child.take().expect("the server is running");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) {
        self.signal("TERM");
        self.child.take().expect("the server is running").wait().unwrap();
    }

    /// Sets the executable for the next start.
    pub fn set_binary(&mut self, binary: PathBuf) {
        self.options.binary = binary;
    }

    /// Sends a signal such as `STOP` or `CONT`.
    pub fn signal(&self, name: &str) {
        let id = self.child.as_ref().expect("the server is running").id().to_string();
        assert!(Command::new("kill").args(["-s", name, &id]).status().unwrap().success(), "kill -s {name} {id}");
    }

    /// Opens an authenticated connection.
    pub fn connect(&self) -> io::Result<Connection> {
        Connection::open(self.address(), &self.options.access, Duration::from_secs(10))
    }

    /// Sends one command on a new connection.
    pub fn call(&self, command: &[&str]) -> io::Result<Reply> {
        self.connect()?.call(command)
    }

    /// Like [`Self::call`], but panics on a connection error or an error reply.
    #[track_caller]
    pub fn query(&self, command: &[&str]) -> Reply {
        match self.call(command) {
            Ok(Reply::Error(reason)) => panic!("{} {command:?}: {reason}", self.address()),
            Ok(reply) => reply,
            Err(error) => panic!("{} {command:?}: {error}; log:\n{}", self.address(), self.log_text()),
        }
    }

    /// Returns the node id.
    pub fn id(&self) -> String {
        self.query(&["CLUSTER", "MYID"]).text()
    }

    /// Returns the log of all runs.
    pub fn log_text(&self) -> String {
        std::fs::read_to_string(self.dir.join("redis.log")).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill());
            drop(child.wait());
        }
    }
}
