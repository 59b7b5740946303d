//! Checks that a learner applies the log, before `change` promotes it to a voter.
//!
//! A member whose state machine is stuck, or whose release is too old for the group's commands, still answers
//! heartbeats. As a voter, it would count towards the quorum and could stop the group. The leader therefore asks the
//! learner for its applied index.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use crate::raft::peer::client::PeerClient;
use crate::raft::state_machine::Core;
use crate::raft::status::MemberStatus;

/// How long a learner may take to apply what the leader had applied when the check began.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until `learner`, which has just answered a heartbeat, has applied all entries that this leader has applied.
///
/// # Errors
/// Returns the reason if it cannot, or does not in time.
pub(super) async fn check_learner(core: &Core, peers: &PeerClient, learner: &MemberStatus) -> Result<(), String> {
    // `level` is the newest version of the log commands that the learner understands. `needed` is the highest version
    // among the commands that the group has applied.
    if let Some((level, needed)) = peers.levels.find_too_low_level(learner.id) {
        return Err(format!("it supports commands up to version {level}, but the group uses {needed}; upgrade it"));
    }
    let target = core.metrics().borrow_watched().last_applied.map_or(0, |id| id.index);
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        // `"applied"` names the peer request that returns the last applied log index. It has no arguments.
        let applied = peers.forward((learner.id, &learner.address), "applied", &(), CATCH_UP_TIMEOUT).await;
        let applied: u64 = applied.map_err(|error| format!("cannot read its progress: {error}"))?;
        if applied >= target {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("it has not caught up: it has applied {applied} of {target} log entries"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
