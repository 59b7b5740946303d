//! Tells the operator why an action is waiting, blocked or has failed, and what to do about it.
//!
//! When an action cannot continue, it returns a `Reason`: a message and, optionally, a [`Remedy`]. Most functions here
//! choose the remedy for a kind of error.
//!
//! A remedy can offer a fix, a decision (see `crate::reason`) or both, as in `fix.or(decision)`. For a key that is too
//! big, the fix is to shrink it, and the decision is to resume the rollout with `--ack big-key`. `FixFindings`, the
//! default, advises running `slotkeeper check`.
//!
//! An action *stalls* while it makes no progress. [`report_wait`] shows the reason after a few seconds, and
//! [`stall_timeout`] says when the attempt fails.
//!
//! A rollout is *ending* while it is being aborted or rolled back. It then cannot be resumed, so its hints differ.

use slotkeeper_core::domain::{Condition, Continuation, Node, NodeId, Remedy, Slot, ranges_of};
use tokio::time::{Duration, Instant};

use super::conn::error::{ConnectionError, ErrorReply};
use super::conn::pool::ConnectionPool;
use super::protocol::Obstacle;
use crate::reason::merge_remedies;
use crate::{DriverError, Job, Reason};

/// How long an action may stall before its wait reason is reported.
pub(super) const REPORT_AFTER: Duration = Duration::from_secs(4);

pub(super) fn unreachable_node() -> Remedy {
    Remedy::StartOrFailOver.or(Remedy::AbortIfLost)
}

/// Returns the remedy for a dead primary that has a running replica and no slots. Redis does not fail over such a
/// primary, so the operator must restart it or give it up.
pub(super) fn no_failover(primary: &Node) -> Remedy {
    Remedy::RestartPrimaryWithoutSlots.or(Remedy::GiveUpStoppedPrimary(primary.into()))
}

pub(super) fn big_key() -> Remedy {
    Remedy::ShrinkKey.or(Remedy::AcceptBigKey)
}

/// Returns the remedy for a failed call. There is none if another leader or slotkeeper has taken over.
pub(super) fn for_connection_error(error: &ConnectionError) -> Option<Remedy> {
    match error {
        ConnectionError::Unreachable { .. } | ConnectionError::Lost { .. } => Some(unreachable_node()),
        ConnectionError::Timeout { .. } => Condition::Busy.remedy(),
        ConnectionError::Denied { table, .. } => Some(Remedy::CheckCredentials(table.clone())),
        ConnectionError::Address { .. } => Some(Remedy::AllowAddress),
        ConnectionError::Server { reply, .. } => for_error_reply(reply, Vec::new()),
        ConnectionError::OtherNode { .. } => Some(Remedy::AbortAndCheck),
        ConnectionError::SteppedDown | ConnectionError::LaterTerm { .. } | ConnectionError::NotHeld { .. } => None,
    }
}

/// Returns the remedy for a server's error reply. `tables` names the configuration tables that define the controller's
/// ACL user, if they are known.
pub(super) fn for_error_reply(reply: &ErrorReply, tables: Vec<String>) -> Option<Remedy> {
    // `MIGRATE` quotes the target's error inside its own, so search the text and not only the code.
    let mentions = |word: &str| reply.text().contains(word);
    if reply.is_denied() || mentions("NOAUTH") || mentions("WRONGPASS") || mentions("NOPERM") {
        Some(Remedy::GrantPermissions(tables))
    } else if mentions("OOM") {
        Some(Remedy::FreeMemory)
    } else if mentions("CLUSTERDOWN") {
        Some(Remedy::RestoreCoverage)
    } else if mentions("DUMP payload version") {
        Some(Remedy::UpgradeTarget)
    } else if mentions("LOADING") {
        Condition::Loading.remedy()
    } else if reply.code() == "IOERR" && mentions("connecting") {
        // An error while reading or writing can also mean that the target is busy or has rejected a key.
        Some(Remedy::ConnectServers)
    } else {
        reply.condition().remedy()
    }
}

/// Returns the remedy for an unexpected slot state.
pub(super) fn for_obstacle(obstacle: &Obstacle<NodeId>) -> Remedy {
    match obstacle {
        // A third node owns the slot, and may have taken many more, which this action cannot see. `slotkeeper check`
        // can. An import may then be much faster than moving the slots back.
        Obstacle::OwnedElsewhere { .. } => Remedy::AbortAndCheck,
        // The slot has no owner.
        Obstacle::Imported { .. } | Obstacle::Unowned { .. } => Remedy::AbortAndRepair,
        // The slot is `MIGRATING` to or `IMPORTING` from a third node.
        Obstacle::OpenElsewhere { .. } => for_other_tool(),
        // The source no longer owns the slot, but still has keys in it.
        Obstacle::Stray { .. } => Remedy::AbortToReturnSlot,
    }
}

/// Returns the remedy for a slot that another tool, such as `redis-cli`, has opened.
fn for_other_tool() -> Remedy {
    Remedy::AwaitOtherTool.or(Remedy::AbortAndRepair)
}

/// Returns the remedy for a key that has one value on `owner`, the owner of its slot, and another on `other`.
pub(super) fn for_conflict(owner: &Node, other: &Node) -> Remedy {
    Remedy::ChooseValues { owner: Box::new(owner.clone()), other: Box::new(other.clone()) }
}

/// Extends the reason why a half-moved slot cannot move forward with the decision to move its keys back to the source.
/// That replaces the reason's own decision, unless that one is an acknowledgement, in which case both are offered.
pub(super) fn offer_return(reason: &Reason) -> Reason {
    if reason.offers_ack() {
        Reason::new(&reason.message, merge_remedies([reason.remedy.clone(), Some(Remedy::ReturnKeys)]))
    } else {
        reason.clone().with_decision(Remedy::ReturnKeys)
    }
}

/// Returns the remedy for a `MIGRATING` or `IMPORTING` slot that blocks `job`. There is none if the slot belongs to
/// this job, which clears that state itself.
pub(super) fn for_open_slot(job: &Job, slot: Slot) -> Option<Remedy> {
    if job.action.kind.affects_slot(slot) {
        return None;
    }
    // Another action of slotkeeper is moving the slot.
    if job.topology.moving.iter().any(|moving| moving.range.contains(slot)) {
        return Some(Remedy::InspectMove(slot));
    }
    Some(for_other_tool())
}

/// Formats slots as `slot 5` or `slots 0-63,70`, truncating long lists.
pub(super) fn format_slots(slots: &[Slot]) -> String {
    const MAX_RANGES: usize = 4;
    let ranges = ranges_of(slots.iter().copied());
    let mut text: Vec<String> = ranges.iter().take(MAX_RANGES).map(ToString::to_string).collect();
    if ranges.len() > MAX_RANGES {
        text.push(format!("… ({} in total)", slots.len()));
    }
    format!("slot{} {}", if slots.len() == 1 { "" } else { "s" }, text.join(","))
}

/// Returns how long `job` may make no progress before its attempt fails.
///
/// If the operator has asked for an abort or a rollback, the limit drops to `REPORT_AFTER`, so that a stalled move does
/// not hold that up. There is no limit while the action is waiting for the full sync of a replica.
pub(super) fn stall_timeout(pool: &ConnectionPool, job: &Job) -> Duration {
    let stall = pool.settings().action_timeouts.stall;
    if job.is_ending() {
        return stall.min(REPORT_AFTER);
    }
    let awaits_sync = job.progress.last_sync_wait(job.action.id).is_some_and(|sync| sync.seen_at.elapsed() < stall);
    if awaits_sync { Duration::MAX } else { stall }
}

/// Shows in the rollout's status why the action is waiting, once it has stalled for [`REPORT_AFTER`]. `since` is the
/// start of the wait.
pub(super) fn report_wait(job: &Job, since: Instant, reason: impl FnOnce() -> Reason) {
    if since.elapsed() >= REPORT_AFTER {
        let continuation =
            if is_rollout_ending(job) { Continuation::RolloutEnds } else { Continuation::ActionContinues };
        // A full sync that advances counts as progress of the action that waits for it.
        let progressed_at =
            job.progress.last_sync_wait(job.action.id).map_or(since, |sync| sync.progressed_at.max(since));
        job.progress.set_waiting_since(
            job.action.id,
            reason().or_remedy(Remedy::FixFindings).followed_by(continuation),
            progressed_at,
        );
    }
}

/// Extends the error's remedy with what follows the fix: the operator resumes the rollout, or the rollout continues or
/// ends by itself.
pub(super) fn add_continuation(job: &Job, error: DriverError) -> DriverError {
    let rollout_ends = is_rollout_ending(job);
    let complete = |reason: Reason, usual_continuation| {
        let continuation = if rollout_ends { Continuation::RolloutEnds } else { usual_continuation };
        reason.or_remedy(Remedy::FixFindings).followed_by(continuation)
    };
    match error {
        // The action is partly applied, and is retried automatically.
        DriverError::Incomplete(reason) => DriverError::Incomplete(complete(reason, Continuation::RolloutContinues)),
        // The rollout is blocked until the operator resumes it.
        DriverError::Pause(reason) => DriverError::Pause(complete(reason, Continuation::Resume)),
        // Keep only the message. The action does not run again, so an acknowledgement would change nothing.
        DriverError::Failed(reason) if job.is_ending() && reason.offers_ack() => {
            DriverError::Failed(reason.message.into())
        }
        // After a failure, the other actions keep running, and the rollout cannot be resumed until they finish.
        DriverError::Failed(reason) if !rollout_ends => {
            DriverError::Failed(reason.followed_by(Continuation::ResumeLater))
        }
        error @ (DriverError::Failed(_) | DriverError::Retry(_) | DriverError::Abort(_)) => error,
    }
}

/// Returns whether the rollout is being aborted or rolled back. `job.ending` says whether it was when the job was
/// created, and `job.progress` whether it is now.
///
/// This differs from [`Job::is_ending`] for a job that undoes an action during a rollback. That method returns false
/// for such a job, because the rollback does not cut it short.
fn is_rollout_ending(job: &Job) -> bool {
    job.ending || job.progress.is_ending()
}
