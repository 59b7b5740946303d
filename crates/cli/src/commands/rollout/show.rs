//! Formats the report on a rollout: its status, its warnings and its actions.
//!
//! A line about a problem is followed by a `hint:` line if the problem has a known `remedy`. To avoid repeating one,
//! the code compares `hint()`, which is the same advice as text.

use std::fmt::Write as _;

use slotkeeper_core::domain::{Activity, CauseCode, NodeId, PlanState, RolloutDirection, ShardId};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ActionStatus, RolloutAction, RolloutView, UnhealthyNode, WaitView};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::format::{duration, iec, si, span};

use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::hints::{self, HintedText};
use crate::term::output::escape;

/// Maximum number of actions listed without `--full`.
const ACTIONS_SHOWN: usize = 20;

/// How many actions a report lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Detail {
    Brief,
    Full,
}

pub(super) fn print_rollout(rollout: &RolloutView, detail: Detail, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(rollout);
    }
    settings.output.text(&render(rollout, detail, settings))
}

pub(super) fn print_response(rollout: &RolloutView, settings: &Settings) -> Result<(), CliError> {
    if settings.output.is_human_readable() {
        print_rollout(rollout, Detail::Brief, settings)
    } else {
        settings.output.json(rollout)
    }
}

/// Formats the output of `rollout show`.
fn render(rollout: &RolloutView, detail: Detail, settings: &Settings) -> String {
    let mut text = HintedText::default();
    let _ = write!(text, "Rollout of {} in cluster {}: ", rollout.plan, settings.cluster);
    text.append(status_entry(rollout, settings));
    text.append(format_unhealthy_nodes(rollout, settings));
    let _ = writeln!(text, "started by {} {}", rollout.started_by.describe(), rollout.started_at);
    if let Some(ended) = rollout.ended_at {
        let _ = writeln!(text, "ended {ended}");
    }
    for warning in format_warnings(rollout, settings) {
        text.append(warning);
    }
    if let Some(rate) = rollout.slots_per_second {
        let approved = match rollout.slots_per_second_max {
            Some(approved) => format!("{approved} slots/s"),
            None => "no limit".to_owned(),
        };
        let _ = writeln!(text, "throttled to {rate} slots/s (approved: {approved})");
    }
    append_actions(&mut text, rollout, detail, settings);
    text.render(settings)
}

/// Formats the nodes that are not healthy now. The rollout's cause may be older.
fn format_unhealthy_nodes(rollout: &RolloutView, settings: &Settings) -> HintedText {
    let mut report = HintedText::default();
    for UnhealthyNode { address, status } in &rollout.unhealthy_nodes {
        let repeats_rollout_hint = match (rollout.hint(), status.hint.as_deref()) {
            (Some(rollout_hint), Some(node_hint)) => rollout_hint.contains(node_hint),
            _ => false,
        };
        let hint = if repeats_rollout_hint { None } else { status.condition.remedy() };
        report.append(HintedText::entry(&format!("node {address}: {}", status.condition.as_str()), hint, settings));
    }
    report
}

/// Formats each data loss report and each warning, with its hint.
pub(super) fn format_warnings(rollout: &RolloutView, settings: &Settings) -> Vec<HintedText> {
    let mut entries = Vec::new();
    for loss in &rollout.data_loss {
        let slots: Vec<String> = loss.slots.iter().map(ToString::to_string).collect();
        // `is_shown` means proven. Otherwise, the controller merely cannot rule the loss out.
        let certainty = if loss.is_shown() { "" } else { "possible " };
        let mut text = format!("{certainty}data loss in slots {}: {}", slots.join(","), loss.evidence);
        // The list of keys grows while the rollout runs, and a watch would print each version of it.
        if has_stopped(rollout.state) && !loss.keys.is_empty() {
            let _ = write!(text, "; keys: {}", loss.format_keys());
        }
        entries.push(HintedText::entry(&escape(&text), loss.evidence.remedy(), settings));
    }
    for warning in &rollout.warnings {
        entries.push(HintedText::entry(&escape(&format!("warning: {warning}")), warning.remedy(), settings));
    }
    entries
}

fn append_actions(text: &mut HintedText, rollout: &RolloutView, detail: Detail, settings: &Settings) {
    // List failures first so that truncation does not hide them.
    let mut actions: Vec<&RolloutAction> = rollout.actions.iter().collect();
    let shown = if detail == Detail::Full { actions.len() } else { actions.len().min(ACTIONS_SHOWN) };
    if shown < actions.len() {
        actions.sort_by_key(|action| !(is_failed(action.state) || action.error.is_some()));
    }
    for action in &actions[..shown] {
        text.append(format_action(action, rollout, settings));
    }
    if shown < actions.len() {
        let more = actions.len() - shown;
        let global_flags = settings.global_flags();
        let _ = writeln!(text, "  … and {more} more (slotkeeper{global_flags} rollout show --full lists all)");
    }
}

/// Formats one action of `rollout show`, with its hint.
fn format_action(action: &RolloutAction, rollout: &RolloutView, settings: &Settings) -> HintedText {
    let mut line = format!("  {}", action_line(action, &settings.addresses));
    // Show the time of a failure, because the problem that the error describes may have been fixed since then.
    if is_failed(action.state)
        && let Some(failed_at) = action.since
    {
        let _ = write!(line, " (at {failed_at})");
    }
    // An abort or a rollback does not retry a failed action, so the action's remedy would not help.
    let is_abandoned = is_failed(action.state) && rollout.is_ending() && !rollout.has_ended();
    let repeats_rollout_hint = action.hint() == rollout.hint();
    let remedy = if is_abandoned || repeats_rollout_hint { None } else { action.remedy() };
    HintedText::entry(&line, remedy, settings)
}

/// Formats the rollout's state and progress, its failed actions and its warnings.
pub fn render_status(rollout: &RolloutView, settings: &Settings) -> String {
    let mut text = status_entry(rollout, settings);
    for action in rollout.actions.iter().filter(|action| is_failed(action.state)).take(ACTIONS_SHOWN) {
        text.append(HintedText::entry(&action_line(action, &settings.addresses), None, settings));
    }
    for warning in format_warnings(rollout, settings) {
        text.append(warning);
    }
    text.render(settings)
}

/// Returns the warnings about removed servers that are still running, because they have clients or did not shut down.
/// The operator must stop them.
pub fn describe_running_servers(rollout: &RolloutView, settings: &Settings) -> String {
    let mut text = HintedText::default();
    for warning in &rollout.warnings {
        if matches!(warning.code, CauseCode::ClientsRemain | CauseCode::ShutdownFailed) {
            text.append(HintedText::entry(&escape(&warning.message), warning.remedy(), settings));
        }
    }
    text.render(settings)
}

/// Formats a one-line summary of the rollout: its state, its progress and, if it is waiting or stopped, the reason.
///
/// For example: `running, 960/4096 slots, 128 in flight, 100 slots/s`.
pub fn status_line(rollout: &RolloutView) -> HintedText {
    let ProgressCounts { unit, done, total, .. } = ProgressCounts::of(rollout);
    let mut text = HintedText::default();
    let _ = write!(text, "{}, {done}/{total} {unit}{}", rollout.state, describe_progress(rollout));
    if let Some(detail) = hints::reason_and_cause(rollout.reason.as_deref(), rollout.cause.as_ref()) {
        text.push_str(": ");
        text.append(detail);
    }
    text
}

/// Formats the status line with the rollout's hint.
pub(super) fn status_entry(rollout: &RolloutView, settings: &Settings) -> HintedText {
    status_line(rollout).with_hint(rollout.remedy(), settings)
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
        find_wait_in_queue(rollout).map(|wait| format!("waiting for {}", escape(&wait.message))),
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
    // In a cache, a slot changes its owner at once, but its action stays in flight during the overlap.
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
pub(super) fn find_wait_in_queue(rollout: &RolloutView) -> Option<&WaitView> {
    rollout.waiting_for.as_ref().filter(|wait| wait.is_in_queue())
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

/// Formats an action with its state and its error, such as `a-3 join 10.0.0.5:6379: failed, attempt 2: timeout`.
pub(super) fn action_line(action: &RolloutAction, addresses: &Addresses) -> String {
    let name_node = |id: &NodeId| addresses.name_node(id.as_str()).to_owned();
    let name_shard = |id: &ShardId| addresses.name_shard(id.as_str()).to_owned();
    let ranges = |ranges: &[slotkeeper_core::domain::SlotRange]| {
        ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    };
    let description = match &action.action.kind {
        ActionKindView::MoveSlots { from, to, ranges: slots } => {
            format!("{} -> {} {}", name_shard(from), name_shard(to), ranges(slots))
        }
        // An assignment changes the owner without moving any key, and gets another arrow.
        ActionKindView::AssignSlots { from, to, ranges: slots } => {
            let from = from.as_ref().map_or_else(|| "(unassigned)".to_owned(), name_shard);
            format!("{from} => {} {}", name_shard(to), ranges(slots))
        }
        ActionKindView::Join { node, .. } => format!("join {}", name_node(node)),
        ActionKindView::Remove { node } => format!("remove {}", name_node(node)),
        ActionKindView::Promote { from, to, .. } => {
            format!("promote {} in place of {}", name_node(to), name_node(from))
        }
        ActionKindView::SetReplicaOf { node, shard } => format!("{} replica of {}", name_node(node), name_shard(shard)),
        ActionKindView::RepairNode { node, repair } => {
            format!("{} node {}", repair.describe(), name_node(node))
        }
        ActionKindView::RepairSlot { slot, owner } => format!("repair slot {slot} at {}", name_shard(owner)),
    };
    // Spell the state as the JSON API does.
    let state = serde_json::to_value(action.state).ok();
    let state = state.as_ref().and_then(serde_json::Value::as_str).unwrap_or("?").to_owned();
    let attempts = if action.attempts > 1 { format!(", attempt {}", action.attempts) } else { String::new() };
    let error = action.error.as_ref().map(|error| format!(": {}", escape(&error.message))).unwrap_or_default();
    format!("{} {description}: {state}{attempts}{error}", action.action.id.0)
}

pub(super) fn is_failed(status: ActionStatus) -> bool {
    status == ActionStatus::Failed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::GlobalArgs;

    #[test]
    fn data_loss_is_shown_and_fails_the_watch() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "failed", "state_reason": "data-loss", "needs_person": false,
            "direction": "forward", "started_by": {"kind": "program", "name": "ops"},
            "started_at": "2026-03-02T14:05:00Z", "progress": slotkeeper_core::wire::ProgressBody::default(), "actions": [],
            "data_loss": [{"slots": [[0, 3]], "acknowledged": true,
                           "evidence": {"code": "data-loss", "action": "a-1", "message": "7 keys are missing"}}],
        }))
        .unwrap();
        let text = render(&rollout, Detail::Brief, &settings);
        assert!(text.contains(": failed (data loss), "), "{text}");
        assert!(text.ends_with("data loss in slots 0-3: action a-1: 7 keys are missing\n"), "{text}");
        assert!(has_stopped(rollout.state) && !rollout.state.has_succeeded());
    }

    #[test]
    fn warnings_are_shown_for_a_successful_rollout() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "done", "needs_person": false,
            "direction": "forward", "started_by": {"kind": "program", "name": "ops"},
            "started_at": "2026-03-02T14:05:00Z", "ended_at": "2026-03-02T14:06:00Z",
            "warnings": [{"code": "action-warning", "action": "a-1", "message": "slot 5: a key is lost"},
                         {"code": "action-warning", "action": "a-2", "message": "slot 6: a key may come",
                          "hint": "run `rollout resume`", "remedy_data": "resume"}],
            "progress": {"actions_total": 2, "actions_done": 2, "actions_in_flight": 0, "actions_failed": 0,
                         "slots_total": 2, "slots_done": 2, "slots_in_flight": 0},
            "actions": [],
        }))
        .unwrap();
        let shown = render(&rollout, Detail::Brief, &settings);
        let warnings = "ended 2026-03-02T14:06:00Z\n\
                        warning: action a-1: slot 5: a key is lost\n\
                        warning: action a-2: slot 6: a key may come\n      hint: run `slotkeeper rollout resume`\n";
        assert!(shown.ends_with(warnings), "{shown}");
    }

    #[test]
    fn failed_action_has_a_hint_only_if_it_can_be_retried() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let shown = |reason: &str, direction: &str| {
            let rollout: RolloutView = serde_json::from_value(json!({
                "plan": "p-1", "state": "running", "state_reason": reason, "needs_person": false,
                "direction": direction, "started_by": {"kind": "program", "name": "ops"},
                "started_at": "2026-03-02T14:05:00Z",
                "progress": {"actions_total": 2, "actions_done": 0, "actions_in_flight": 1, "actions_failed": 1,
                             "slots_total": 0, "slots_done": 0, "slots_in_flight": 0},
                "actions": [{"id": "a-1", "kind": "set_replica_of", "node": "n", "shard": "s", "state": "failed",
                             "since": "2026-03-02T14:06:00Z", "attempts": 1,
                             "error": {"code": "action-failed", "message": "h:1 is unreachable",
                                       "hint": "start h:1 with its data, then run `rollout resume`",
                                       "remedy_data": {"then": [{"start-owner": "h:1"}, "resume"]}}}],
            }))
            .unwrap();
            render(&rollout, Detail::Brief, &settings)
        };
        let failed = "\n  a-1 n replica of s: failed: h:1 is unreachable (at 2026-03-02T14:06:00Z)\n";
        let advice = "      hint: start h:1 with its data, then run `slotkeeper rollout resume`\n";
        assert!(shown("moving", "forward").ends_with(&[failed, advice].concat()), "{}", shown("moving", "forward"));
        for (reason, direction) in [("aborting", "abort"), ("rolling-back", "rollback")] {
            assert!(shown(reason, direction).ends_with(failed), "{}", shown(reason, direction));
        }
    }

    #[test]
    fn truncated_list_shows_failed_actions_first() {
        let settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        let action = |n: u32, state: &str| {
            json!({"id": format!("a-{n}"), "kind": "set_replica_of", "node": "n", "shard": "s",
                   "state": state, "attempts": 1})
        };
        let actions = (1..=30).map(|n| action(n, if n > 28 { "failed" } else { "begun" })).collect::<Vec<_>>();
        let rollout: RolloutView = serde_json::from_value(json!({
            "plan": "p-1", "state": "running", "state_reason": "moving", "needs_person": false,
            "direction": "forward", "started_by": {"kind": "program", "name": "ops"},
            "started_at": "2026-03-02T14:05:00Z",
            "progress": {"actions_total": 30, "actions_done": 0, "actions_in_flight": 28, "actions_failed": 2,
                         "slots_total": 0, "slots_done": 0, "slots_in_flight": 0},
            "actions": actions,
        }))
        .unwrap();
        let brief = render(&rollout, Detail::Brief, &settings);
        assert!(brief.contains(": running, 0/30 actions, 28 in flight, 2 actions failed\n"), "{brief}");
        let ids = brief.lines().filter_map(|line| line.strip_prefix("  a-")?.split(' ').next());
        let expected: Vec<String> = [29, 30].into_iter().chain(1..=18).map(|n| n.to_string()).collect();
        assert_eq!(ids.collect::<Vec<_>>(), expected, "{brief}");
        assert!(brief.ends_with("\n  … and 10 more (slotkeeper rollout show --full lists all)\n"), "{brief}");
        assert_eq!(render(&rollout, Detail::Full, &settings).matches("\n  a-").count(), 30);
    }
}
