//! Hands the leadership over to another voter.
//!
//! A transfer stops writes and heartbeats, so the leader first makes sure that the successor is reachable, and gives it
//! one election timeout to catch up. `Winner` decides what happens if it is still behind then.

use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use slotkeeper_core::domain::MemberId;
use tokio::time::timeout;

use super::change::{ChangeOutcome, is_reachable};
use super::term::start_transfer;
use crate::raft::state_machine::Core;
use crate::raft::status::{last_contact, list};
use crate::raft::types::{Metrics, Types};

/// How long a leader waits for its successor to be elected.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Who must become the leader for a transfer to succeed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Winner {
    /// An operator has named the successor. The transfer does not start while that member is behind.
    Target,
    /// The leader is stopping or being removed, so any successor will do. The transfer starts even if the target is
    /// behind, because another voter can win the election.
    AnyOtherVoter,
}

/// Transfers leadership to the voter `to`. `metrics` are from the start of this attempt.
pub(super) async fn transfer(core: &Core, metrics: &RaftMetrics<Types>, to: MemberId, winner: Winner) -> ChangeOutcome {
    if to == metrics.id {
        return ChangeOutcome::Done;
    }
    let Some(member) = list(metrics).into_iter().find(|member| member.id == to) else { return ChangeOutcome::NotFound };
    if !member.voter {
        return ChangeOutcome::Refused(format!("member {to} is not a voter"));
    }
    // Recent contact is enough: if the target has crashed since, a normal election follows.
    let recent = Duration::from_millis(2 * core.config().heartbeat_interval);
    let has_responded_recently = last_contact(metrics, to).is_some_and(|ago| ago <= recent);
    if !has_responded_recently && !is_reachable(core, to).await {
        return ChangeOutcome::Refused(format!(
            "member {to} is unreachable and cannot become leader; member {} remains leader",
            metrics.id
        ));
    }
    let mut watched = core.metrics();
    // Wait for the target to catch up first, because the transfer request is sent only once. If catching up took longer
    // than an election timeout after the transfer started, another voter would win the election.
    let caught_up = wait_until(&mut watched, |now| {
        // Compare with the log at the start of the attempt, so that new writes do not move the goal.
        let is_behind = list(now).iter().any(|member| member.id == to && member.matched < metrics.last_log_index);
        !is_behind
    });
    let election_timeout = Duration::from_millis(core.config().election_timeout_min);
    let has_caught_up = timeout(election_timeout, caught_up).await == Ok(true);
    if !has_caught_up && winner == Winner::Target {
        return ChangeOutcome::Retry(format!("member {to} is replicating too slowly to become leader"));
    }
    if let Err(error) = start_transfer(core, to).await {
        return ChangeOutcome::Retry(error.to_string());
    }
    let leader_changed = wait_until(&mut watched, |now| match (now.current_leader, winner) {
        (Some(leader), Winner::AnyOtherVoter) => leader != metrics.id,
        (Some(leader), Winner::Target) => leader == to,
        (None, _) => false,
    });
    match timeout(TRANSFER_TIMEOUT, leader_changed).await {
        Ok(true) => ChangeOutcome::Done,
        Ok(false) => ChangeOutcome::Retry(format!("member {} stopped before a new leader was elected", metrics.id)),
        Err(_) => ChangeOutcome::Retry(format!("timed out waiting for member {to} to become leader")),
    }
}

/// Waits until the metrics satisfy `condition`. Returns `false` if Raft stops first.
async fn wait_until(metrics: &mut Metrics, condition: impl Fn(&RaftMetrics<Types>) -> bool) -> bool {
    while !condition(&metrics.borrow_watched()) {
        if metrics.changed().await.is_err() {
            return false;
        }
    }
    true
}
