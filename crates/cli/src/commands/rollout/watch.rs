//! `slotkeeper rollout watch`: polls a *rollout*, the execution of a plan, and shows its progress until it ends or is
//! blocked. `apply` and `plan start --watch` use the same display.
//!
//! The output depends on where it goes:
//!
//! - A terminal gets a progress bar, with a status line above it whenever the rollout stops or waits for a new reason.
//! - Other text output gets one status line per change, and at most one per [`LINE_INTERVAL`] for progress alone.
//! - JSON Lines output gets one document per change.
//!
//! Text output also has each failed action and each warning, once.
//!
//! A rollout that is *blocked* has stopped at an obstacle, and its `cause` names that. Its `reason` is the text that an
//! operator has given for a pause or an abort. `watch_result` returns `Some` for the states in which a watch ends.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use slotkeeper_client::{ClientError, PlanHandle};
use slotkeeper_core::domain::{NodeId, RolloutState, ShardId};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{RolloutAction, RolloutView, WaitView};
use slotkeeper_render::addresses::Addresses;

use super::verdict::{RETRY_TIMEOUT, describe_shortfalls, is_transient, wait_for_verdict};
use super::{describe_progress, describe_state, format_warnings, is_failed, line, progress_counts, watch_result};
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::hints::HintedText;
use crate::term::output::{Output, OutputFormat, escape, warn_line, wrap};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Poll interval once all remaining slots are in flight. It is short so that completion is noticed promptly, and
/// applies for at most [`FAST_POLL_PERIOD`].
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(15);
const FAST_POLL_PERIOD: Duration = Duration::from_secs(1);
/// Without a terminal, progress alone gets at most one line in this time.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Assumed terminal width; the progress bar does not expose the real one.
const COLUMNS: usize = 80;

/// Watches until the rollout ends or is blocked.
///
/// # Errors
/// [`Exit::RolloutStopped`] if the request is not fulfilled, [`Exit::Interrupted`] on Ctrl-C, and [`Exit::Unavailable`]
/// if no controller responds for a minute.
pub fn watch(api: &Api, handle: &PlanHandle, settings: &Settings) -> Result<(), CliError> {
    // With these settings, messages show addresses in place of node IDs.
    let settings = &api.name_servers(settings);
    let rollout = api.wait(async {
        tokio::select! {
            ended = follow(handle, settings) => ended,
            _ = tokio::signal::ctrl_c() => Err(stopped_watching(handle, settings)),
        }
    })?;
    if settings.output.format == OutputFormat::Json {
        settings.output.json(&rollout)?;
    }
    // A rollout that has not succeeded fails the command here. After a success, the controller still checks on the
    // servers whether the user's request is fulfilled, and may propose another plan for the rest.
    watch_result(rollout.state).transpose()?;
    let verdict = wait_for_verdict(api, handle)?;
    if verdict.plan.id != *handle.id() {
        settings.output.note(&format!("Plan {} does the rest of the request.", verdict.plan.id));
    }
    // A shortfall is a reason why the cluster is not as the user has requested.
    match describe_shortfalls(&verdict.shortfalls, settings) {
        Some(reason) => Err(CliError::Exit(Exit::RolloutStopped, format!("the plan has run, but {reason}"))),
        None => Ok(()),
    }
}

/// Returns the error for a watch that the user has interrupted.
pub fn stopped_watching(handle: &PlanHandle, settings: &Settings) -> CliError {
    let message = format!("the rollout continues; slotkeeper{} rollout watch {}", settings.global_flags(), handle.id());
    CliError::Exit(Exit::Interrupted, message)
}

/// Shows the rollout's progress, and returns the rollout once it has ended or is blocked.
pub async fn follow(handle: &PlanHandle, settings: &Settings) -> Result<RolloutView, CliError> {
    let mut view = ProgressDisplay::new(settings);
    let mut last_response = Instant::now();
    // The time since which all remaining slots have been in flight.
    let mut finishing_since: Option<Instant> = None;
    loop {
        match handle.rollout().await {
            Ok(rollout) => {
                last_response = Instant::now();
                if is_finishing(&rollout) {
                    finishing_since.get_or_insert(last_response);
                } else {
                    finishing_since = None;
                }
                view.update(&rollout)?;
                if watch_result(rollout.state).is_some() {
                    view.end(&rollout)?;
                    return Ok(rollout);
                }
            }
            Err(error) if is_transient(&error) && last_response.elapsed() < RETRY_TIMEOUT => view.report_outage(&error),
            Err(error) => return Err(CliError::from(error)),
        }
        let ends_soon = finishing_since.is_some_and(|since| since.elapsed() < FAST_POLL_PERIOD);
        tokio::time::sleep(if ends_soon { FAST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Returns whether all remaining slots are in flight.
fn is_finishing(rollout: &RolloutView) -> bool {
    let progress = &rollout.progress;
    rollout.state == RolloutState::Running && progress.slots_done + progress.slots_in_flight >= progress.slots_total
}

/// The output of one watch. It remembers what it has shown, so that it prints only changes.
struct ProgressDisplay<'a> {
    settings: &'a Settings,
    output: Output,
    /// `None` unless the output is text for a terminal.
    bar: Option<ProgressBar>,
    /// The most recently printed state.
    last: Option<RolloutView>,
    /// When the last status line was printed.
    printed_at: Option<Instant>,
    /// Failures already printed, as (action id, attempt).
    reported: BTreeSet<(u32, u32)>,
    /// Whether the current controller outage has been reported.
    unreachable: bool,
}

impl<'a> ProgressDisplay<'a> {
    fn new(settings: &'a Settings) -> Self {
        let output = settings.output;
        let on_terminal = output.is_human_readable() && !output.quiet && std::io::stderr().is_terminal();
        let bar = on_terminal.then(|| {
            let style = ProgressStyle::with_template("[{bar:30}] {pos}/{len} {prefix}\n{msg}");
            let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr());
            if let Ok(style) = style {
                bar.set_style(style.progress_chars("=> "));
            }
            bar
        });
        Self { settings, output, bar, last: None, printed_at: None, reported: BTreeSet::new(), unreachable: false }
    }

    /// Shows what is new in `rollout`.
    fn update(&mut self, rollout: &RolloutView) -> Result<(), CliError> {
        self.unreachable = false;
        if self.output.is_human_readable() {
            self.print_new_failures(rollout)?;
            self.print_new_warnings(rollout)?;
        }
        if let Some(bar) = &self.bar {
            // `unit` is the word for what the bar counts, such as slots.
            let (unit, [done, _, total]) = progress_counts(rollout);
            bar.set_prefix(unit);
            bar.set_length(total.into());
            bar.set_position(done.into());
            bar.set_message(self.settings.describe(&message(rollout)));
        }
        if self.last.as_ref().is_some_and(|last| displays_same(last, rollout)) {
            return Ok(());
        }
        match self.output.format {
            OutputFormat::Jsonl => self.output.json(rollout)?,
            // These formats have no running output. With JSON, `watch` prints only the final rollout.
            OutputFormat::Json | OutputFormat::Html | OutputFormat::Markdown => {}
            OutputFormat::Table | OutputFormat::Wide if self.bar.is_some() => {
                if should_announce(self.last.as_ref(), rollout) {
                    self.print_status(rollout)?;
                }
            }
            OutputFormat::Table | OutputFormat::Wide => {
                // `last` stays as it is, so that the skipped progress still counts as a change when a line is due.
                if !self.is_line_due(rollout) {
                    return Ok(());
                }
                self.print_status(rollout)?;
            }
        }
        self.last = Some(rollout.clone());
        Ok(())
    }

    fn print_new_failures(&mut self, rollout: &RolloutView) -> Result<(), CliError> {
        for action in rollout.actions.iter().filter(|action| is_failed(action.state)) {
            let is_new = self.reported.insert((action.action.id.0.0, action.attempts));
            if is_new {
                // Omit the action's hint if the rollout has the same hint, which is printed with the rollout's status.
                let hint = if action.hint() == rollout.hint() { None } else { action.remedy() };
                self.print(&HintedText::entry(&action_line(action, &self.settings.addresses), hint, self.settings))?;
            }
        }
        Ok(())
    }

    fn print_new_warnings(&self, rollout: &RolloutView) -> Result<(), CliError> {
        let printed = self.last.as_ref().map(|last| format_warnings(last, self.settings)).unwrap_or_default();
        for warning in format_warnings(rollout, self.settings) {
            if !printed.contains(&warning) {
                self.print(&warning)?;
            }
        }
        Ok(())
    }

    /// Returns whether a changed rollout gets a status line in output without a progress bar.
    fn is_line_due(&self, rollout: &RolloutView) -> bool {
        let has_interval_passed = self.printed_at.is_none_or(|at| at.elapsed() >= LINE_INTERVAL);
        has_interval_passed || self.last.as_ref().is_some_and(|last| !differs_only_in_progress(last, rollout))
    }

    fn print_status(&mut self, rollout: &RolloutView) -> Result<(), CliError> {
        self.printed_at = Some(Instant::now());
        self.print(&HintedText::entry(&line(rollout), rollout.remedy(), self.settings))
    }

    /// Prints above the progress bar, or to stdout if there is none.
    fn print(&self, report: &HintedText) -> Result<(), CliError> {
        if let Some(bar) = &self.bar {
            bar.println(report.render_with(self.settings, wrap_lines).trim_end());
            return Ok(());
        }
        self.output.text(&report.render(self.settings))
    }

    /// Says once per outage that no controller responds.
    fn report_outage(&mut self, error: &ClientError) {
        let was_reported = std::mem::replace(&mut self.unreachable, true);
        if !was_reported && !self.output.quiet {
            let text = escape(&format!("request failed, retrying: {error}"));
            match &self.bar {
                Some(bar) => bar.println(wrap_lines(&text)),
                None => warn_line(&text),
            }
        }
    }

    /// Replaces the progress bar by the final status line.
    fn end(&self, rollout: &RolloutView) -> Result<(), CliError> {
        let Some(bar) = &self.bar else { return Ok(()) };
        bar.finish_and_clear();
        self.output.text(&HintedText::entry(&line(rollout), rollout.remedy(), self.settings).render(self.settings))
    }
}

/// Returns whether to print a status line above the progress bar, because the rollout's state or its reason for waiting
/// has changed. Excludes normal progress, and the final state, which [`ProgressDisplay::end`] prints.
fn should_announce(last: Option<&RolloutView>, rollout: &RolloutView) -> bool {
    let differs = |last: &RolloutView| {
        last.state != rollout.state
            || last.cause != rollout.cause
            || last.reason != rollout.reason
            || find_wait_for_turn(last) != find_wait_for_turn(rollout)
    };
    let is_notable =
        rollout.state != RolloutState::Running || rollout.cause.is_some() || find_wait_for_turn(rollout).is_some();
    let is_still_watched = watch_result(rollout.state).is_none();
    let is_new = last.is_none_or(differs);
    is_notable && is_still_watched && is_new
}

/// Returns what the rollout is waiting for if other work goes first, such as an urgent plan or the maintenance of a
/// node. The rollout's other fields already show every other kind of wait.
fn find_wait_for_turn(rollout: &RolloutView) -> Option<&WaitView> {
    rollout.waiting_for.as_ref().filter(|wait| wait.is_for_turn())
}

/// Wraps each line and indents its continuation lines.
fn wrap_lines(text: &str) -> String {
    text.split('\n').map(|line| wrap(line, COLUMNS - 4).join("\n    ")).collect::<Vec<_>>().join("\n")
}

/// Formats the status line below the progress bar. Omits the done/total count, which the bar shows, and the reason for
/// waiting, which is printed above the bar.
fn message(rollout: &RolloutView) -> String {
    wrap_lines(&(describe_state(rollout) + &describe_progress(rollout)))
}

/// Returns whether `rollout` would be displayed like `last`, apart from its progress.
fn differs_only_in_progress(last: &RolloutView, rollout: &RolloutView) -> bool {
    displays_same(&RolloutView { progress: rollout.progress, ..last.clone() }, rollout)
}

/// Returns whether `a` and `b` are equal in the fields that `rollout watch` displays.
fn displays_same(a: &RolloutView, b: &RolloutView) -> bool {
    a.state == b.state
        && a.next_window_at == b.next_window_at
        && find_wait_for_turn(a) == find_wait_for_turn(b)
        && a.progress == b.progress
        && a.cause == b.cause
        && a.reason == b.reason
        && a.data_loss == b.data_loss
        && a.warnings == b.warnings
        && a.slots_per_second == b.slots_per_second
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

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slotkeeper_core::domain::{Cause, CauseCode, Remedy};

    use super::*;

    fn waiting() -> Cause {
        Cause::new(CauseCode::ActionWaiting, "h:1 is unreachable")
    }

    fn rollout(state: &str, done: u32) -> RolloutView {
        serde_json::from_value(json!({
            "plan": "p-1", "state": state, "started_by": {"kind": "program", "name": "ops"},
            "started_at": "2026-03-02T14:05:00Z",
            "progress": {"actions_total": 32, "actions_done": 7, "actions_in_flight": 1, "actions_failed": 0,
                         "slots_total": 4096, "slots_done": done, "slots_in_flight": 128},
            "actions": [],
        }))
        .unwrap()
    }

    #[test]
    fn new_stall_cause_is_printed_above_the_bar() {
        let runs = rollout("running", 960);
        let stuck = RolloutView { cause: Some((&waiting()).into()), ..runs.clone() };
        let with_hint =
            RolloutView { cause: Some((&waiting().with_remedy(Remedy::StartOrFailOver)).into()), ..stuck.clone() };
        assert!(!should_announce(None, &runs) && should_announce(None, &stuck) && should_announce(Some(&runs), &stuck));
        assert!(should_announce(Some(&stuck), &with_hint) && !should_announce(Some(&with_hint), &with_hint));
        assert!(!should_announce(Some(&stuck), &runs) && should_announce(Some(&runs), &rollout("paused", 960)));
        assert!(!should_announce(Some(&runs), &rollout("blocked", 960)), "the final state is printed separately");
        assert_eq!(message(&stuck), "running, 128 in flight");
    }

    #[test]
    fn lines_wrap_at_words_except_for_hints() {
        let (words, hint_line) = ("a-word-of-15-ch ".repeat(9), format!("      hint: {}", "typed ".repeat(30)));
        let settings = Settings::resolve_offline(&crate::settings::GlobalArgs::default()).unwrap();
        let report = HintedText::entry(words.trim_end(), Some(Remedy::Newer("typed ".repeat(30))), &settings);
        let text = report.render_with(&settings, wrap_lines);
        let lines: Vec<&str> = text.lines().collect();
        // Four words take 63 columns and five take 79. Continuation lines are indented.
        assert_eq!(
            lines.iter().map(|line| line.chars().count()).collect::<Vec<_>>(),
            [63, 67, 19, hint_line.len()],
            "{text}"
        );
        assert_eq!(lines[3], hint_line);
    }
}
