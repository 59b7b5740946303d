//! Takes the target's claim lock before a probe, if the last claim waited too long for it.
//!
//! A target *claims* slots by making itself their owner. Several actions can move slots to one target, and its *claim
//! lock* lets only one of them claim at a time. A claim also needs a *probe*, a reading of both nodes, that is less
//! than a second old. An action that always probed first and then waited for the lock might never claim. After such a
//! wait, `hand_over` therefore requests the lock, and the migration loop takes it before its next probe.

use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;

use crate::redis::migration_state::{ClaimLock, EpochWait};

pub(super) type ClaimGuard = OwnedMutexGuard<Option<EpochWait>>;

/// A claim lock that is taken before the probe instead of just before the claim.
#[derive(Default)]
pub(super) struct EarlyLock {
    /// The lock for which the last claim waited until its probe was too old. The next probe is made under that lock.
    requested: Option<Arc<ClaimLock>>,
    /// That lock, from the probe until the claim.
    guard: Option<ClaimGuard>,
}

impl EarlyLock {
    /// Asks for the next probe to be made under `lock`.
    pub(super) fn request(&mut self, lock: Arc<ClaimLock>) {
        self.requested = Some(lock);
    }

    pub(super) async fn lock_if_requested(&mut self) -> Option<ClaimGuard> {
        let lock = self.requested.take()?;
        Some(lock.lock_owned().await)
    }

    /// Keeps the guard under which the probe was made for the claim.
    pub(super) fn hold(&mut self, guard: Option<ClaimGuard>) {
        self.guard = guard;
    }

    /// Returns the guard if it belongs to `lock`. Releases the guard of any other lock.
    pub(super) fn take_guard(&mut self, lock: &Arc<ClaimLock>) -> Option<ClaimGuard> {
        self.guard.take().filter(|guard| Arc::ptr_eq(OwnedMutexGuard::mutex(guard), lock))
    }

    pub(super) fn release(&mut self) {
        self.guard = None;
    }
}
