//! The leader lease, which drivers check before every batch of commands.
//!
//! A Raft leader can be replaced without noticing, for example during a network partition. Its lease is valid only
//! while it is certain that no other leader exists, so waiting for it keeps two leaders from changing the nodes at
//! once.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A leader's lease in one term.
#[derive(Clone)]
pub struct Lease {
    term: u64,
    holds: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl Lease {
    /// Creates a lease for `term`. `holds` returns whether the lease is currently valid.
    pub fn new(term: u64, holds: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { term, holds: Arc::new(holds) }
    }

    /// Returns the leader's term.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.term
    }

    /// Returns whether the lease is currently valid.
    #[must_use]
    pub fn holds(&self) -> bool {
        (self.holds)()
    }

    /// Waits until the lease is valid. If leadership is lost, the executor drops the waiting future.
    pub async fn held(&self) {
        while !self.holds() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("term", &self.term).field("holds", &self.holds()).finish()
    }
}
