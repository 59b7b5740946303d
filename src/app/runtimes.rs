//! Creates the three tokio runtimes of a controller at its start, so that one kind of work cannot starve another.
//!
//! Raft and its listener for the other members share one dedicated thread, so heartbeats never queue behind client
//! requests. In measurements, two Raft threads used 20% more CPU per write than one, because of cross-thread wakeups.
//! The API may still use every core, because the kernel prefers a thread that mostly sleeps.
//!
//! The executor and its drivers run at a lower priority, so that they yield to the API and to Redis servers on the same
//! host.

use std::io;
use std::num::NonZero;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Runtime};

/// Gives executor threads about a third of the normal CPU weight.
const EXECUTOR_NICE: i32 = 5;

/// The controller's tokio runtimes. Dropping them cancels all of their tasks.
pub(super) struct Runtimes {
    /// The HTTP API and background tasks.
    pub serving: Runtime,
    /// Raft and its peer listener.
    pub raft: Runtime,
    /// The executor and the drivers.
    pub executor: Runtime,
}

impl Runtimes {
    pub fn start() -> io::Result<Self> {
        let cores = available_parallelism().map_or(1, NonZero::get);
        let runtime = |name: &str, threads: usize| {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(threads).thread_name(name).enable_all();
            builder
        };
        let lower_priority = || {
            // Elsewhere, `nice` would affect the entire process. If it fails, the thread keeps its priority.
            if cfg!(target_os = "linux") {
                _ = rustix::process::nice(EXECUTOR_NICE);
            }
        };
        Ok(Self {
            serving: runtime("serving", cores).build()?,
            raft: runtime("raft", 1).build()?,
            executor: runtime("executor", (cores / 2).max(1)).on_thread_start(lower_priority).build()?,
        })
    }
}
