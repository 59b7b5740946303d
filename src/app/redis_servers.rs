//! Runs the Redis cluster of `slotkeeper dev --with-redis N`, so that a new user has servers to try the controller on.
//!
//! `dev` calls [`RedisServers::start`] before it starts the controller. The first run picks free ports, launches the
//! servers and forms a cluster with evenly divided slots. Each server has a directory that is named after its port, so
//! later runs launch the same servers with their data. The servers exit with the controller, even if it is killed.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use redis::{Connection, Value, cmd};
use slotkeeper_core::domain::{Address, Host};

use super::redis_cluster::{form_cluster, wait_for_restart};
use crate::raft;

const PROGRAM: &str = "redis-server";
const HINT: &str =
    "install it (Debian: apt-get install redis-server; macOS: brew install redis), or start without --with-redis";
/// Each Redis server also listens on its port plus this offset, for the cluster bus.
const BUS_PORT_OFFSET: u16 = 10_000;
const START_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Marker file created once the cluster is formed.
const FORMED: &str = "formed";

/// Running servers, stopped on drop.
pub struct RedisServers {
    servers: Vec<Server>,
    /// A shell that stops the servers when this process exits. See [`start_watchdog`].
    watchdog: Child,
}

struct Server {
    child: Child,
    port: u16,
    dir: PathBuf,
}

impl RedisServers {
    /// Starts `count` servers under `data_dir/redis`, and forms a cluster on first use. New servers get the first free
    /// ports from `base` upwards.
    ///
    /// # Errors
    /// Fails if redis-server is missing, a port is in use, the directory was created with a different server count, or
    /// a server does not start.
    pub fn start(data_dir: &Path, count: u16, base: u16) -> anyhow::Result<Self> {
        require_program()?;
        let dir = &data_dir.join("redis");
        let mut ports = ports_in(dir)?;
        let is_first_run = !dir.join(FORMED).exists();
        // Do not form a new Redis cluster for an existing controller, whose state would not describe the new servers.
        ensure!(
            !is_first_run || !raft::has_member(data_dir)?,
            "{0} holds a controller that was started without servers: use another --data-dir or remove {0}",
            data_dir.display(),
        );
        if is_first_run && ports.len() != usize::from(count) {
            // Choose new ports, unless an interrupted earlier start already chose one for each server.
            ports = free_ports(count, base)?;
        }
        // Create `data_dir` with mode 0700 first. `create_dir_all` alone would give it the default permissions.
        let created = raft::make_directory(data_dir).and_then(|()| std::fs::create_dir_all(dir));
        created.with_context(|| dir.display().to_string())?;
        ensure!(
            ports.len() == usize::from(count),
            "{} holds {} servers: start with --with-redis {}, or with another --data-dir",
            dir.display(),
            ports.len(),
            ports.len(),
        );

        let mut servers = Self { servers: Vec::new(), watchdog: start_watchdog()? };
        let process_group = servers.watchdog.id().cast_signed();
        for &port in &ports {
            servers.servers.push(Server::launch(&dir.join(port.to_string()), port, process_group)?);
        }
        let mut connections = Vec::new();
        for server in &mut servers.servers {
            connections.push(server.connect()?);
        }

        if is_first_run {
            form_cluster(&ports, &mut connections)?;
            File::create(dir.join(FORMED)).and_then(|file| file.sync_all())?;
        } else {
            wait_for_restart(&mut connections)?;
        }
        Ok(servers)
    }

    /// Ports of the servers.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.servers.iter().map(|server| server.port)
    }

    /// Address of the first server.
    pub fn seed(&self) -> Address {
        let host = Host::new("127.0.0.1").expect("127.0.0.1 is a valid host");
        Address { host, port: self.servers[0].port }
    }
}

impl Drop for RedisServers {
    /// Sends SIGTERM, then SIGKILL after a timeout.
    fn drop(&mut self) {
        // Closing its input makes the watchdog send SIGTERM to the servers.
        drop(self.watchdog.stdin.take());
        drop(self.watchdog.wait());
        let deadline = Instant::now() + STOP_TIMEOUT;
        for server in &mut self.servers {
            while server.child.try_wait().is_ok_and(|status| status.is_none()) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(20));
            }
            drop(server.child.kill());
            drop(server.child.wait());
        }
    }
}

impl Server {
    /// Starts one server in `dir`, as a member of the watchdog's `process_group`. Does not wait until it is ready.
    fn launch(dir: &Path, port: u16, process_group: i32) -> anyhow::Result<Self> {
        for port in [port, port + BUS_PORT_OFFSET] {
            wait_for_free_port(port).with_context(|| {
                format!(
                    "--with-redis needs port {port} from its previous run: free the port, or use another \
                     --data-dir and --redis-port"
                )
            })?;
        }
        std::fs::create_dir_all(dir)?;
        let log = File::options().create(true).append(true).open(dir.join("redis.log"))?;
        let child = Command::new(PROGRAM)
            .args(["--port", &port.to_string()])
            .args(["--bind", "127.0.0.1", "--cluster-enabled", "yes", "--cluster-allow-replica-migration", "no"])
            .args(["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--daemonize", "no"])
            .process_group(process_group)
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("failed to start redis-server")?;
        Ok(Self { child, port, dir: dir.to_owned() })
    }

    /// Waits until the server replies to `PING`.
    fn connect(&mut self) -> anyhow::Result<Connection> {
        let client = redis::Client::open((Ipv4Addr::LOCALHOST.to_string(), self.port))?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait()? {
                bail!("redis-server on port {} exited ({status}); last log lines:\n{}", self.port, self.log_tail());
            }
            let error = match client.get_connection_with_timeout(Duration::from_secs(2)) {
                Ok(mut connection) => match cmd("PING").query::<Value>(&mut connection) {
                    Ok(_) => return Ok(connection),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            ensure!(Instant::now() < deadline, "redis-server on port {} is not responding: {error}", self.port);
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn log_tail(&self) -> String {
        let text = std::fs::read_to_string(self.dir.join("redis.log")).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }
}

/// Starts a shell that leads a new process group, and sends SIGTERM to that group when its input ends. The kernel
/// closes the input when this process exits, even after SIGKILL. The separate group also keeps Ctrl-C from reaching the
/// servers before the controller has stopped.
fn start_watchdog() -> anyhow::Result<Child> {
    Command::new("/bin/sh")
        .args(["-c", "read -r line; kill -s TERM 0"])
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("failed to start /bin/sh, which stops the servers with the controller")
}

/// Waits for a server of a killed controller to stop listening.
fn wait_for_free_port(port: u16) -> std::io::Result<()> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
        if Instant::now() >= deadline {
            return Err(error);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn require_program() -> anyhow::Result<()> {
    let mut command = Command::new(PROGRAM);
    command.arg("--version").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    match command.status() {
        Ok(_) => Ok(()),
        Err(error) => bail!("cannot run {PROGRAM} for --with-redis ({error}): {HINT}"),
    }
}

/// Ports from previous runs. Each server's directory is named after its port.
fn ports_in(dir: &Path) -> anyhow::Result<Vec<u16>> {
    let mut ports = Vec::new();
    if !dir.exists() {
        return Ok(ports);
    }
    for entry in std::fs::read_dir(dir)? {
        ports.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u16>().ok()));
    }
    ports.sort_unstable();
    Ok(ports)
}

/// Finds `count` free ports from `base` upwards whose cluster bus ports are also free.
///
/// # Errors
/// Fails if there are too few.
pub fn free_ports(count: u16, base: u16) -> anyhow::Result<Vec<u16>> {
    let is_free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let ports: Vec<u16> = (base..u16::MAX - BUS_PORT_OFFSET)
        .filter(|port| is_free(*port) && is_free(port + BUS_PORT_OFFSET))
        .take(usize::from(count))
        .collect();
    ensure!(
        ports.len() == usize::from(count),
        "cannot find {count} free ports and bus ports (+10000) starting at {base}: change --redis-port"
    );
    Ok(ports)
}
