//! Hints that tell operators how to fix a blocked or failed action. [`add_follow_up`] appends how to continue the
//! rollout afterwards.

use slotkeeper_core::domain::{Ack, Advice, CheckName, Condition, NextStep, Node, NodeId, Slot, ranges_of};
use tokio::time::{Duration, Instant};

use super::conn::error::{ConnectionError, ErrorReply};
use super::conn::pool::ConnectionPool;
use super::protocol::Obstacle;
use crate::{DriverError, Hint, Job, Reason};

/// How long an action may stall before its wait reason is reported.
pub(crate) const REPORT_AFTER: Duration = Duration::from_secs(4);

pub(crate) const CONTINUES: &str = "; the rollout then continues automatically";
const ENDS: &str = "; the rollout then ends automatically";

pub(crate) fn unreachable_node() -> Hint {
    Hint::fix("start the node and make it reachable from the controller, or let its replica take over")
        .or(Advice::from("if it is permanently lost, ").and(NextStep::Abort.then(NextStep::Check)))
}

/// Returns the hint for a dead primary that has a running replica and no slots.
pub(crate) fn no_failover(primary: &Node) -> Hint {
    let give_up = NextStep::Abort.then(NextStep::GiveUp { lost: vec![primary.into()] });
    Hint::fix("a primary without slots does not fail over; bring it back only if it still has its keys")
        .or(Advice::from("keep it stopped, so that its replica keeps the moved keys, and ").and(give_up))
}

pub(crate) fn full_target() -> Hint {
    Hint::fix("free memory on the target or raise its maxmemory")
}

pub(crate) fn abort_and_repair() -> Advice {
    NextStep::Abort.then(NextStep::Repair)
}

pub(crate) fn abort_and_check() -> Hint {
    Hint::alternative(NextStep::Abort.then(NextStep::Check))
}

pub(crate) fn big_key() -> Hint {
    let resume = NextStep::Resume { ack: Some(CheckName::BigKey.into()) };
    Hint::fix("delete or shrink the key").or(Advice::from(resume).and(" to migrate it"))
}

pub(crate) fn for_connection_error(error: &ConnectionError) -> Hint {
    match error {
        ConnectionError::Unreachable { .. } | ConnectionError::Lost { .. } => unreachable_node(),
        ConnectionError::Timeout { .. } => for_condition(Condition::Busy),
        ConnectionError::Denied { table, .. } => Hint::fix(format!(
            "check the credentials in {table} and grant the permissions listed by the acl-permissions check"
        )),
        ConnectionError::Address { .. } => {
            Hint::fix(Advice::from("change ").and_for_group("allow_networks in [redis], or ").and("the node's address"))
        }
        ConnectionError::Server { reply, .. } => for_error_reply(reply, "this controller"),
        ConnectionError::OtherNode { .. } => abort_and_check(),
        ConnectionError::SteppedDown | ConnectionError::LaterTerm { .. } | ConnectionError::NotHeld { .. } => {
            Hint::default()
        }
    }
}

/// Returns the hint for a server's error reply. `section` names the configuration tables that define the controller's
/// ACL user.
pub(crate) fn for_error_reply(reply: &ErrorReply, section: &str) -> Hint {
    let mentions = |word: &str| reply.text().contains(word);
    if reply.is_denied() || mentions("NOAUTH") || mentions("WRONGPASS") || mentions("NOPERM") {
        Hint::fix(format!(
            "on both servers, grant the user of {section} the permissions listed by the acl-permissions \
             check"
        ))
    } else if mentions("OOM") {
        full_target()
    } else if mentions("CLUSTERDOWN") {
        Hint::fix("restart the nodes whose slots are unavailable, or set cluster-require-full-coverage no")
    } else if mentions("DUMP payload version") {
        Hint::fix("upgrade the target, which cannot read the source's DUMP format")
    } else if mentions("LOADING") {
        for_condition(Condition::Loading)
    } else if reply.code() == "IOERR" && mentions("connecting") {
        // An error while reading or writing can also mean that the target is busy or has rejected a key.
        Hint::fix("check that the servers can reach each other")
    } else {
        for_condition(reply.condition())
    }
}

fn for_condition(condition: Condition) -> Hint {
    condition.advice().map(Hint::fix).unwrap_or_default()
}

/// Returns the hint for an unexpected slot state.
pub(crate) fn for_obstacle(obstacle: &Obstacle<NodeId>) -> Hint {
    match obstacle {
        // An action sees only its own slots. If the other owner has taken many, an import is much faster than a repair.
        Obstacle::OwnedElsewhere { .. } => abort_and_check(),
        Obstacle::Imported { .. } | Obstacle::Unowned { .. } => Hint::alternative(abort_and_repair()),
        Obstacle::OpenElsewhere { .. } => for_other_tool(),
        Obstacle::Stray { .. } => Hint::alternative(
            Advice::from(NextStep::Abort).and(", which returns the slot to the node that has those keys"),
        ),
    }
}

fn for_other_tool() -> Hint {
    Hint::fix("let the tool that is migrating the slot finish").or(abort_and_repair())
}

/// Returns the hint for a key that has one value on `owner`, the owner of its slot, and another on `other`.
pub(crate) fn for_conflict(owner: &Node, other: &Node) -> Hint {
    let discard = |node: &Node| NextStep::Resume { ack: Some(Ack::DiscardValues(node.id.clone())) };
    Hint::alternative(
        Advice::from("either choice loses data, because clients may have missed a key and started it anew; ")
            .and(format!("to keep the values that they now read on {owner}, "))
            .and(discard(other))
            .and(format!("; or, to keep those that had moved to {other}, "))
            .and(discard(owner)),
    )
}

/// Adds the way back to the reason why a half-moved slot cannot move forward.
pub(crate) fn offer_return(reason: &Reason) -> Reason {
    let advice = Advice::from("to return the moved keys instead, which clients then miss until they are back, ")
        .and(NextStep::Resume { ack: Some(Ack::HiddenKeys) });
    let hint = if reason.hint.offers_ack() {
        Hint::merge(&[reason.hint.clone(), Hint::alternative(advice)])
    } else {
        reason.hint.clone().or(advice)
    };
    Reason::new(&reason.message, hint)
}

/// Returns the hint for a `MIGRATING` or `IMPORTING` slot that blocks `job`. The hint is empty if the slot
/// belongs to this job, which clears that state itself.
pub(crate) fn for_open_slot(job: &Job, slot: Slot) -> Hint {
    if job.action.kind.affects_slot(slot) {
        return Hint::default();
    }
    if job.topology.moving.iter().any(|moving| moving.range.contains(slot)) {
        return Hint::alternative(
            Advice::from(NextStep::ShowRollout).and(format!(" to see what blocks the action that moves slot {slot}")),
        );
    }
    for_other_tool()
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
        let follow_up = if is_ending(job) { ENDS } else { "; the action then continues automatically" };
        let progressed_at =
            job.progress.last_sync_wait(job.action.id).map_or(since, |sync| sync.progressed_at.max(since));
        job.progress.set_waiting_since(
            job.action.id,
            with_default_hint(reason()).followed_by(follow_up),
            progressed_at,
        );
    }
}

/// Extends the error's hint with what follows the fix: the operator runs `rollout resume`, or the rollout continues or
/// ends by itself.
pub(crate) fn add_follow_up(job: &Job, error: DriverError) -> DriverError {
    let (if_incomplete, if_blocked, if_failed) = if is_ending(job) {
        (ENDS, ENDS.into(), Advice::default())
    } else {
        let resume = Advice::from(", then ").and(NextStep::RESUME);
        // After a failure, the other actions keep running, and the rollout cannot be resumed until they finish.
        (CONTINUES, resume.clone(), resume.and(" after the other actions have finished"))
    };
    match error {
        DriverError::Incomplete(reason) => {
            DriverError::Incomplete(with_default_hint(reason).followed_by(if_incomplete))
        }
        DriverError::Pause(reason) => DriverError::Pause(with_default_hint(reason).followed_by(if_blocked)),
        // The action does not run again, so no acknowledgement would change it.
        DriverError::Failed(reason) if job.is_ending() && reason.hint.offers_ack() => {
            DriverError::Failed(reason.message.into())
        }
        DriverError::Failed(reason) => DriverError::Failed(reason.followed_by(if_failed)),
        error @ (DriverError::Retry(_) | DriverError::Abort(_)) => error,
    }
}

/// Returns whether the rollout is aborting or rolling back. Unlike [`Job::is_ending`], this can also be true for
/// rollback jobs.
fn is_ending(job: &Job) -> bool {
    job.ending || job.progress.is_ending()
}

fn with_default_hint(reason: Reason) -> Reason {
    reason.or_hint(Hint::fix(Advice::from(NextStep::Check).and(" and fix what it reports")))
}
