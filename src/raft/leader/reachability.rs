//! Finds out which members answer the leader right now, before a change that depends on them.
//!
//! Only the responses to a new heartbeat count. A member may have died since an earlier one, and a membership change
//! that needs its vote would block the group.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use slotkeeper_core::domain::MemberId;
use tokio::time::{Instant, sleep};

use crate::raft::state_machine::Core;
use crate::raft::status::last_contact;

/// How long a reachability check waits for members to acknowledge a heartbeat.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) async fn is_reachable(core: &Core, id: MemberId) -> bool {
    count_reachable(core, &BTreeSet::from([id]), 1).await == 1
}

/// Sends a heartbeat and counts the `members` that acknowledge it. Stops when the count reaches `needed` or after
/// `PROBE_TIMEOUT`.
pub(super) async fn count_reachable(core: &Core, members: &BTreeSet<MemberId>, needed: usize) -> usize {
    let started = Instant::now();
    if let Err(error) = core.trigger().heartbeat().await {
        tracing::warn!("failed to trigger a heartbeat: {error}");
    }
    loop {
        let metrics = core.metrics().borrow_watched().clone();
        // `last_contact` is the age of the last response, and zero for the leader itself.
        let is_reachable = |id: &&MemberId| last_contact(&metrics, **id).is_some_and(|ago| ago < started.elapsed());
        let count = members.iter().filter(is_reachable).count();
        if count >= needed || started.elapsed() >= PROBE_TIMEOUT {
            return count;
        }
        sleep(POLL_INTERVAL).await;
    }
}
