//! Warns if clients begin to read from replicas while slots move.
//!
//! During a move, a replica of the source can answer nil for a key that has already gone to the target. The review of a
//! plan therefore checks whether clients read from replicas. That check can pass and still be wrong later, because a
//! client often finds a new replica only when a move makes it refresh its slot table.
//!
//! The runner calls `ReaderWatch::check` whenever it commits that actions have finished.

use std::time::Duration;

use slotkeeper_core::domain::{
    ActionId, ActionKind, ActionState, Cause, CauseCode, CheckLevel, FindingCode, Plan, Rollout,
};
use tokio::time::{Instant, timeout};

use crate::controller::{Cluster, Controller, PlanRecord};

/// The time between two checks.
const INTERVAL: Duration = Duration::from_secs(60);
/// The commit of the finished actions waits for the check, so a slow server must not hold it up for long.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the check for one rollout.
#[derive(Debug, Default)]
pub struct ReaderWatch {
    /// When the next check is due. If this is `None`, the next call starts the interval.
    due_at: Option<Instant>,
    has_warned: bool,
}

impl ReaderWatch {
    /// Returns a warning, at most once. Asks the servers every minute, and once more when the actions that are
    /// `finishing` include the plan's last moves.
    pub async fn check(
        &mut self,
        controller: &Controller,
        cluster: &Cluster,
        record: &PlanRecord,
        finishing: &[ActionId],
    ) -> Option<Cause> {
        let (plan, rollout) = (&record.plan, record.rollout.as_ref()?);
        // The plan's own check of replica reads must have passed. If it warned, the reviewers already know of this
        // risk.
        let found_no_readers =
            plan.checks.iter().any(|check| check.name == FindingCode::ReplicaReads && check.level == CheckLevel::Ok);
        if !found_no_readers {
            return None;
        }
        let unfinished_moves = list_unfinished_moves(plan, rollout);
        let due_at = *self.due_at.get_or_insert_with(|| Instant::now() + INTERVAL);
        let is_due = Instant::now() >= due_at;
        if self.has_warned || unfinished_moves.is_empty() {
            return None;
        }
        let is_last_chance = unfinished_moves.iter().all(|id| finishing.contains(id));
        if !is_due && !is_last_chance {
            return None;
        }
        self.due_at = None;
        // There is no warning after a timeout, or if no replica serves reads.
        let replica =
            timeout(QUERY_TIMEOUT, controller.nodes().find_read_replica(cluster, &plan.body)).await.ok()??;
        self.has_warned = true;
        let message = format!(
            "{}: clients have begun to read from the replica {replica}, which may have answered nil for moved keys",
            FindingCode::ReplicaReads
        );
        Some(Cause::new(CauseCode::ActionWarning, message))
    }
}

/// Returns the moves that are not done. Those that are merged into one transfer appear under the ID of its first move,
/// as they do in a step that finishes them.
fn list_unfinished_moves(plan: &Plan, rollout: &Rollout) -> Vec<ActionId> {
    let mut moves = Vec::new();
    for action in &plan.body.actions {
        let is_move = matches!(action.kind, ActionKind::MoveSlots { .. });
        if is_move && rollout.state_of(action.id) != Some(ActionState::Done) {
            moves.push(rollout.job_of(action.id));
        }
    }
    moves
}
