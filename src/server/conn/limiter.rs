//! Limits the number of open connections. At the limit, a new connection evicts the oldest one that has not
//! authenticated, so that clients without credentials cannot lock out health probes, operators or peers.
//!
//! The listener calls `reserve` for each accepted connection, and then `spawn`. There are two limits: one on all open
//! connections, and one on the length of the queue of eviction candidates.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// A new connection cannot be evicted for this long, which gives it time to authenticate. Otherwise, clients that
/// connect at the same time would evict each other.
const GRACE_PERIOD: Duration = Duration::from_millis(100);

/// Counts the connections of one listener.
pub struct ConnectionLimiter {
    permits: Arc<Semaphore>,
    /// Connections that may be evicted, oldest first. One that has since authenticated or closed is removed only when
    /// it reaches the front.
    candidates: VecDeque<Candidate>,
    /// The maximum length of `candidates`. An unauthenticated connection is thus evicted once this many newer ones have
    /// arrived, even if those have authenticated and permits are free.
    unauthenticated_max: usize,
}

impl ConnectionLimiter {
    pub fn new(connections_max: usize, unauthenticated_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(connections_max)), candidates: VecDeque::new(), unauthenticated_max }
    }

    /// Returns a permit for a new connection, evicting the oldest unauthenticated connection if a limit is reached.
    /// Returns `None` if authenticated connections hold all permits.
    pub async fn reserve(&mut self) -> Option<OwnedSemaphorePermit> {
        loop {
            let is_full = self.permits.available_permits() == 0 || self.candidates.len() >= self.unauthenticated_max;
            let Some(oldest) = self.candidates.front_mut() else { break };
            // A candidate that has authenticated or closed meanwhile only leaves the queue.
            if oldest.is_evictable() {
                if !is_full {
                    break;
                }
                oldest.evict_after_grace_period().await;
            }
            self.candidates.pop_front();
        }
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Runs `connection`, which can be evicted until it sets `authenticated`.
    ///
    /// The future is boxed so that its memory is freed when the connection ends. Otherwise it would be part of the task's
    /// allocation, which is not freed until the task's handle leaves `candidates`.
    pub fn spawn(
        &mut self,
        permit: OwnedSemaphorePermit,
        authenticated: Arc<AtomicBool>,
        connection: BoxFuture<'static, ()>,
    ) {
        let task = tokio::spawn(async move {
            connection.await;
            drop(permit);
        });
        self.candidates.push_back(Candidate { accepted_at: Instant::now(), authenticated, task });
    }
}

/// A connection that may have to be evicted.
struct Candidate {
    accepted_at: Instant,
    /// Set by the connection's task once the client has proved who it is.
    authenticated: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Candidate {
    fn is_evictable(&self) -> bool {
        !self.authenticated.load(Ordering::Relaxed) && !self.task.is_finished()
    }

    /// Waits for the rest of the grace period. Then closes the connection, unless it has closed or authenticated.
    async fn evict_after_grace_period(&mut self) {
        // The task ends when the connection closes, so a timeout means that it is still open.
        let is_open = timeout_at(self.accepted_at + GRACE_PERIOD, &mut self.task).await.is_err();
        if is_open && self.is_evictable() {
            tracing::debug!("connection limit reached; closing the oldest unauthenticated connection");
            self.task.abort();
            // Wait for the evicted task to end. Only then are its permit and file descriptor released.
            _ = (&mut self.task).await;
        }
    }
}
