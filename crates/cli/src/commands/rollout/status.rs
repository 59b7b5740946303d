//! Formats the one-line status of a *rollout*, the execution of a plan, such as
//! `running, 960/4096 slots, 128 in flight, 100 slots/s`.
//!
//! An action or a slot is *in flight* from the start of its work until the end.

use slotkeeper_core::domain::{Activity, PlanState, RolloutDirection};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ActionStatus, RolloutAction, RolloutView, WaitView};
use slotkeeper_render::format::{duration, iec, si, span};

use crate::shared::hints;
use crate::term::output::escape;

/// Formats a one-line summary of the rollout: its state, its progress and, if it is waiting or stopped, the reason.
pub fn status_line(rollout: &RolloutView) -> String {
    let ProgressCounts { unit, done, total, .. } = ProgressCounts::of(rollout);
    let text = format!("{}, {done}/{total} {unit}{}", rollout.state, describe_progress(rollout));
    match hints::reason_and_cause(rollout.reason.as_deref(), rollout.cause.as_ref()) {
        Some(detail) => format!("{text}: {detail}"),
        None => text,
    }
}

/// How far a rollout has got.
pub(super) struct ProgressCounts {
    /// `slots`, or `actions` if the plan moves no slots, such as a plan that only promotes replicas.
    pub unit: &'static str,
    pub done: u32,
    pub in_flight: u32,
    pub total: u32,
}

impl ProgressCounts {
    pub(super) const fn of(rollout: &RolloutView) -> Self {
        let progress = &rollout.progress;
        if progress.slots_total == 0 {
            Self {
                unit: "actions",
                done: progress.actions_done,
                in_flight: progress.actions_in_flight,
                total: progress.actions_total,
            }
        } else {
            Self {
                unit: "slots",
                done: progress.slots_done,
                in_flight: progress.slots_in_flight,
                total: progress.slots_total,
            }
        }
    }
}

/// Formats the progress other than the done/total count. Each part starts with a comma.
pub(super) fn describe_progress(rollout: &RolloutView) -> String {
    let parts = [
        describe_work_in_flight(rollout),
        describe_moved_keys(rollout),
        describe_time_taken(rollout),
        describe_failures(rollout),
        describe_rate_limit(rollout),
        rollout.next_window_at.map(|until| format!("waiting for the maintenance window at {until}")),
        find_wait_for_turn(rollout).map(|wait| format!("waiting for {}", escape(&wait.message))),
        describe_eta(rollout),
    ];
    parts.iter().flatten().flat_map(|part| [", ", part.as_str()]).collect()
}

fn describe_work_in_flight(rollout: &RolloutView) -> Option<String> {
    if rollout.ended_at.is_some() {
        return None;
    }
    let in_flight = ProgressCounts::of(rollout).in_flight;
    if in_flight == 0
        && let Some(activity) = rollout.actions.iter().find_map(describe_node_action)
    {
        return Some(activity);
    }
    // In a cluster of standalone cache servers, a slot changes its owner at once. Its action stays in flight during the
    // *overlap*, in which clients can still read from the previous owner.
    let phase = if rollout.overlap_ends_at.is_some() { "moved and in their overlap" } else { "in flight" };
    Some(format!("{in_flight} {phase}"))
}

/// Says what an action in flight does to a node, because the slot counts do not change meanwhile.
fn describe_node_action(action: &RolloutAction) -> Option<String> {
    match (&action.action.kind, action.state) {
        (ActionKindView::Join { node, .. }, ActionStatus::Begun) => Some(format!("joining {node}")),
        (ActionKindView::Join { node, .. }, ActionStatus::Reverting)
        | (ActionKindView::Remove { node }, ActionStatus::Begun) => Some(format!("removing {node}")),
        (ActionKindView::Promote { to, .. }, ActionStatus::Begun) => Some(format!("promoting {to}")),
        (ActionKindView::SetReplicaOf { node, .. }, ActionStatus::Begun) => Some(format!("synchronizing {node}")),
        _ => None,
    }
}

fn describe_moved_keys(rollout: &RolloutView) -> Option<String> {
    let progress = &rollout.progress;
    if progress.keys_moved == 0 {
        return None;
    }
    // The plan's estimate is a useful total only while the rollout still aims to move all keys to their targets.
    let total = match progress.keys_est {
        Some(keys) if rollout.aims_to_finish() => format!(" of ~{}", si(keys)),
        _ => String::new(),
    };
    let is_rollback = rollout.direction == RolloutDirection::Rollback;
    let directions = if is_rollback { " in both directions" } else { "" };
    Some(format!("{}{total} keys, {}{directions}", si(progress.keys_moved), iec(progress.bytes_moved)))
}

fn describe_time_taken(rollout: &RolloutView) -> Option<String> {
    let taken_ms = rollout.ended_at?.0.since_ms(rollout.started_at.0);
    Some(format!("took {}", duration(taken_ms.div_ceil(1000))))
}

fn describe_failures(rollout: &RolloutView) -> Option<String> {
    match rollout.progress.actions_failed {
        0 => None,
        1 => Some("1 action failed".to_owned()),
        failed => Some(format!("{failed} actions failed")),
    }
}

fn describe_rate_limit(rollout: &RolloutView) -> Option<String> {
    if rollout.progress.slots_total == 0 || rollout.ended_at.is_some() {
        return None;
    }
    let throttled = rollout.slots_per_second;
    let approved = rollout.slots_per_second_max;
    throttled.or(approved).map(|rate| format!("{rate} slots/s"))
}

/// Returns what the rollout is waiting for if other work goes first, such as an urgent plan or the maintenance of a
/// node. The rollout's other fields already show every other kind of wait.
pub(super) fn find_wait_for_turn(rollout: &RolloutView) -> Option<&WaitView> {
    rollout.waiting_for.as_ref().filter(|wait| wait.is_for_turn())
}

fn describe_eta(rollout: &RolloutView) -> Option<String> {
    // A running rollout has a cause only while it waits, for example for a node. The length of that wait is unknown.
    let is_stalled = rollout.state == PlanState::Running(Activity::Moving) && rollout.cause.is_some();
    if rollout.has_ended() || is_stalled {
        return None;
    }
    let (low, high) = rollout.eta_seconds?;
    Some(format!("ETA {}", span(low, high)))
}

/// Returns whether the plan has ended or is blocked by an obstacle. A watch ends in these states.
pub(super) const fn has_stopped(state: PlanState) -> bool {
    state.is_final() || state.is_blocked()
}
