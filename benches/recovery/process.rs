//! Child process management.

use std::fs::File;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tokio::task::{JoinHandle, spawn_blocking};

const BINARY: &str = env!("CARGO_BIN_EXE_slotkeeper");
/// Time allowed for a group to become available.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A slotkeeper process that can be killed and started again with the same arguments.
pub struct Process {
    child: Option<Child>,
    args: Vec<String>,
    log: PathBuf,
}

impl Process {
    /// Starts the process with its output redirected to `log`.
    pub fn start(args: Vec<String>, log: PathBuf) -> Self {
        let mut process = Self { child: None, args, log };
        process.restart();
        process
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
        let spawned = Command::new(BINARY)
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a file"))
            .stderr(log)
            .spawn();
        self.child = Some(spawned.unwrap_or_else(|error| panic!("{BINARY}: {error}")));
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
