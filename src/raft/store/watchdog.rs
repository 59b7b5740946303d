//! Treats a commit that does not return as a disk error.
//!
//! A disk can stop without reporting an error, for example when a network volume is detached. Its member still answers
//! heartbeats and looks healthy, but no longer counts toward a quorum.

use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::raft::FatalHook;

const COMMIT_MAX_SECONDS: u32 = 30;

/// Counts the beginnings and the ends of the writer's disk operations, so the count is odd during one.
#[derive(Debug, Default)]
pub(super) struct DiskActivity(AtomicU64);

impl DiskActivity {
    /// Runs `operation` under the eyes of [`watch`].
    pub(super) fn track<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        let result = operation();
        self.0.fetch_add(1, Ordering::Relaxed);
        result
    }
}

/// Calls `on_fatal` if one operation lasts for `COMMIT_MAX_SECONDS`. Returns when the writer has ended.
pub(super) fn watch(activity: &Weak<DiskActivity>, on_fatal: &FatalHook) {
    let mut last_count = 0;
    // This counts sleeps instead of reading a clock, so that a pause of the whole machine is not blamed on its disk.
    let mut waited_seconds = 0;
    while waited_seconds < COMMIT_MAX_SECONDS {
        thread::sleep(Duration::from_secs(1));
        let Some(activity) = activity.upgrade() else { return };
        let count = activity.0.load(Ordering::Relaxed);
        let is_same_operation = count == last_count && count % 2 == 1;
        waited_seconds = if is_same_operation { waited_seconds + 1 } else { 0 };
        last_count = count;
    }
    on_fatal
        .call(&format!("failed to write to the store: the disk has not finished a write in {COMMIT_MAX_SECONDS} s"));
}
