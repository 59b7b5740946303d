//! Formats the report on a *rollout*, the execution of a plan: its status, its warnings and its actions.
//!
//! A line about a problem is followed by a `hint:` line if the problem has a known `remedy`. To avoid repeating one,
//! the code compares `hint()`, which is the same advice as text.

use std::fmt::Write as _;

use slotkeeper_core::domain::CauseCode;
use slotkeeper_core::wire::{RolloutAction, RolloutView, UnhealthyNode};

use super::action::{action_line, is_failed};
use super::status::{has_stopped, status_line};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::hints::HintedText;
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
    let heading = format!("Rollout of {} in cluster {}: {}", rollout.plan, settings.cluster, status_line(rollout));
    let mut text = HintedText::entry(&heading, rollout.remedy(), settings);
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
    let mut text = HintedText::entry(&status_line(rollout), rollout.remedy(), settings);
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
