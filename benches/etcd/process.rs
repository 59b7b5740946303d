//! Child process management and the interface that both benchmarked systems implement.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tokio::task::{JoinHandle, spawn_blocking};

/// Time allowed for a group to become available.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A connection failure or an error response.
#[derive(Debug)]
pub struct RequestError(#[expect(dead_code, reason = "shown when it ends the run")] pub String);

impl<E: std::error::Error> From<E> for RequestError {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// One of the two systems: a group of members on loopback.
pub trait System {
    /// A client of one member.
    type Client: Client;

    /// Number of members.
    fn members(&self) -> usize;
    /// Waits for a leader and returns its index.
    fn leader(&self) -> impl Future<Output = usize>;
    /// Connects to a member. `number` selects the client's key or shard.
    fn connect(&self, member: usize, number: usize) -> impl Future<Output = Result<Self::Client, RequestError>> + Send;
    /// The members' processes.
    fn processes(&mut self) -> &mut [Process];
}

/// A benchmark client.
pub trait Client: Send + 'static {
    /// Writes and waits for the acknowledgement.
    fn write(&mut self) -> impl Future<Output = Result<(), RequestError>> + Send;
    /// Performs a more expensive kind of write, if the system has one.
    fn change(&mut self) -> impl Future<Output = Result<(), RequestError>> + Send {
        self.write()
    }
    /// Removes state left by earlier writes.
    fn clean_up(&mut self) -> impl Future<Output = Result<(), RequestError>> + Send {
        std::future::ready(Ok(()))
    }
    /// A linearizable read.
    fn read(&mut self) -> impl Future<Output = Result<(), RequestError>> + Send;
}

/// A process that can be killed and started again with the same arguments.
pub struct Process {
    child: Option<Child>,
    program: PathBuf,
    args: Vec<String>,
    log: PathBuf,
}

impl Process {
    /// Starts the process with its output redirected to `log`.
    pub fn start(program: &Path, args: Vec<String>, log: PathBuf) -> Self {
        let mut process = Self { child: None, program: program.to_owned(), args, log };
        process.restart();
        process
    }

    /// CPU time used so far, with a resolution of 10 ms.
    pub fn cpu_seconds(&self) -> f64 {
        let Some(child) = &self.child else { return 0.0 };
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap_or_default();
        // The parenthesized name may contain spaces. Fields 14 and 15 are user and system time.
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        fields.filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill_9(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("child process exists");
            child.wait().expect("child process exists");
        }
    }

    /// Sends SIGTERM. The returned task completes when the process exits.
    pub fn terminate(&mut self) -> JoinHandle<std::io::Result<ExitStatus>> {
        let mut child = self.child.take().expect("process is running");
        kill_process(Pid::from_child(&child), Signal::TERM).expect("child process exists");
        spawn_blocking(move || child.wait())
    }

    pub fn restart(&mut self) {
        let log = File::options().create(true).append(true).open(&self.log).expect("open the log");
        let spawned = Command::new(&self.program)
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a file"))
            .stderr(log)
            .spawn();
        self.child = Some(spawned.unwrap_or_else(|error| panic!("{}: {error}", self.program.display())));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill_9();
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// A loopback port that was free a moment ago.
pub fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("loopback").port()
}

/// Polls until a value is returned. Panics after [`TIMEOUT`].
pub async fn eventually<T>(label: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(response) = poll().await {
            return response;
        }
        assert!(Instant::now() < deadline, "no {label} within {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
