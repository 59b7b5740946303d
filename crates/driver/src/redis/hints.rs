//! Tells the operator why an action is waiting, blocked or has failed, and what to do about it.
//!
//! A [`Remedy`] is typed advice, which the CLI and the API show as a *hint*. It is a *fix*, such as starting a node, or
//! a *decision*, such as accepting a loss, or a choice between the two. The actions call these functions to choose one
//! for each kind of error. [`add_continuation`] adds how the rollout goes on after the fix.
//!
//! An action *stalls* while it makes no progress. [`report_wait`] shows the reason after a few seconds, and
//! [`stall_timeout`] says when the attempt fails.
//!
//! A rollout is *ending* while it is aborted or rolled back. It then cannot be resumed, so its hints differ.

use slotkeeper_core::domain::{Condition, Continuation, Node, NodeId, Remedy, Slot, ranges_of};
use tokio::time::{Duration, Instant};

use super::conn::error::{ConnectionError, ErrorReply};
use super::conn::pool::ConnectionPool;
use super::protocol::Obstacle;
use crate::reason::merge_remedies;
use crate::{DriverError, Job, Reason};

/// How long an action may stall before its wait reason is reported.
pub(crate) const REPORT_AFTER: Duration = Duration::from_secs(4);

pub(crate) fn unreachable_node() -> Remedy {
    Remedy::StartOrFailOver.or(Remedy::AbortIfLost)
}

/// Returns the remedy for a dead primary that has a running replica and no slots.
pub(crate) fn no_failover(primary: &Node) -> Remedy {
    Remedy::RestartPrimaryWithoutSlots.or(Remedy::GiveUpStoppedPrimary(primary.into()))
}

pub(crate) fn big_key() -> Remedy {
    Remedy::ShrinkKey.or(Remedy::AcceptBigKey)
}

/// Returns the remedy for a failed call. There is none if another leader or slotkeeper has taken over.
pub(crate) fn for_connection_error(error: &ConnectionError) -> Option<Remedy> {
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
pub(crate) fn for_error_reply(reply: &ErrorReply, tables: Vec<String>) -> Option<Remedy> {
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
pub(crate) fn for_obstacle(obstacle: &Obstacle<NodeId>) -> Remedy {
    match obstacle {
        // An action sees only its own slots. If the other owner has taken many, an import is much faster than a repair.
        Obstacle::OwnedElsewhere { .. } => Remedy::AbortAndCheck,
        Obstacle::Imported { .. } | Obstacle::Unowned { .. } => Remedy::AbortAndRepair,
        Obstacle::OpenElsewhere { .. } => for_other_tool(),
        Obstacle::Stray { .. } => Remedy::AbortToReturnSlot,
    }
}

/// Returns the remedy for a slot that another tool, such as `redis-cli`, has opened.
fn for_other_tool() -> Remedy {
    Remedy::AwaitOtherTool.or(Remedy::AbortAndRepair)
}

/// Returns the remedy for a key that has one value on `owner`, the owner of its slot, and another on `other`.
pub(crate) fn for_conflict(owner: &Node, other: &Node) -> Remedy {
    Remedy::ChooseValues { owner: Box::new(owner.clone()), other: Box::new(other.clone()) }
}

/// Adds the choice of returning the moved keys to the reason why a half-moved slot cannot move forward. If the reason
/// already offers an acknowledgement, that offer stays beside the new one.
pub(crate) fn offer_return(reason: &Reason) -> Reason {
    if reason.offers_ack() {
        Reason::new(&reason.message, merge_remedies([reason.remedy.clone(), Some(Remedy::ReturnKeys)]))
    } else {
        reason.clone().with_decision(Remedy::ReturnKeys)
    }
}

/// Returns the remedy for a `MIGRATING` or `IMPORTING` slot that blocks `job`. There is none if the slot belongs to
/// this job, which clears that state itself.
pub(crate) fn for_open_slot(job: &Job, slot: Slot) -> Option<Remedy> {
    if job.action.kind.affects_slot(slot) {
        return None;
    }
    if job.topology.moving.iter().any(|moving| moving.range.contains(slot)) {
        return Some(Remedy::InspectMove(slot));
    }
    Some(for_other_tool())
}

/// Formats slots as `slot 5` or `slots 0-63,70`, truncating long lists.
pub(crate) fn format_slots(slots: &[Slot]) -> String {
    const MAX_RANGES: usize = 4;
    let ranges = ranges_of(slots.iter().copied());
    let mut text: Vec<String> = ranges.iter().take(MAX_RANGES).map(ToString::to_string).collect();
    if ranges.len() > MAX_RANGES {
        text.push(format!("… ({} in total)", slots.len()));
    }
    format!("slot{} {}", if slots.len() == 1 { "" } else { "s" }, text.join(","))
}

/// Returns how long `job` may make no progress before its attempt fails. An abort or a rollback does not wait for a
/// move that is already reported as stalled. The full sync of a replica has no time limit.
pub(crate) fn stall_timeout(pool: &ConnectionPool, job: &Job) -> Duration {
    let stall = pool.settings().action_timeouts.stall;
    if job.is_ending() {
        return stall.min(REPORT_AFTER);
    }
    let awaits_sync = job.progress.last_sync_wait(job.action.id).is_some_and(|sync| sync.seen_at.elapsed() < stall);
    if awaits_sync { Duration::MAX } else { stall }
}

/// Reports why the action is waiting, once it has stalled for [`REPORT_AFTER`].
pub(crate) fn report_wait(job: &Job, since: Instant, reason: impl FnOnce() -> Reason) {
    if since.elapsed() >= REPORT_AFTER {
        let continuation = if is_ending(job) { Continuation::RolloutEnds } else { Continuation::ActionContinues };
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
pub(crate) fn add_continuation(job: &Job, error: DriverError) -> DriverError {
    let is_ending = is_ending(job);
    let complete = |reason: Reason, continuation| {
        reason.or_remedy(Remedy::FixFindings).followed_by(if is_ending {
            Continuation::RolloutEnds
        } else {
            continuation
        })
    };
    match error {
        DriverError::Incomplete(reason) => DriverError::Incomplete(complete(reason, Continuation::RolloutContinues)),
        DriverError::Pause(reason) => DriverError::Pause(complete(reason, Continuation::Resume)),
        // The action does not run again, so no acknowledgement would change it.
        DriverError::Failed(reason) if job.is_ending() && reason.offers_ack() => {
            DriverError::Failed(reason.message.into())
        }
        // After a failure, the other actions keep running, and the rollout cannot be resumed until they finish.
        DriverError::Failed(reason) if !is_ending => DriverError::Failed(reason.followed_by(Continuation::ResumeLater)),
        error @ (DriverError::Failed(_) | DriverError::Retry(_) | DriverError::Abort(_)) => error,
    }
}

/// Returns whether the rollout is aborting or rolling back. [`Job::is_ending`] is true only for a forward job that this
/// interrupts. This function is also true for the jobs that undo actions.
fn is_ending(job: &Job) -> bool {
    job.ending || job.progress.is_ending()
}
