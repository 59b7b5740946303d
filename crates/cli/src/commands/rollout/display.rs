//! Shows the progress of a rollout while a command watches it.
//!
//! - A terminal gets a progress bar, with a status line above it whenever the rollout stops or waits for a new reason.
//! - Other text output gets one status line per change, and at most one per [`LINE_INTERVAL`] for progress alone.
//! - JSON Lines output gets one document per change.
//!
//! Text output also has each failed action and each warning, once. A rollout's `cause` is the obstacle that it has met,
//! and its `reason` is the text that an operator has given for a pause or an abort.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use slotkeeper_client::ClientError;
use slotkeeper_core::domain::{Activity, PlanState};
use slotkeeper_core::wire::RolloutView;

use super::show::{
    ProgressCounts, action_line, describe_progress, find_wait_in_queue, format_warnings, has_stopped, is_failed,
    status_entry,
};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::hints::HintedText;
use crate::term::output::{Output, OutputFormat, escape, warn_line, wrap};

/// Without a terminal, progress alone gets at most one line in this time.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Assumed terminal width; the progress bar does not expose the real one.
const COLUMNS: usize = 80;

/// The output of one watch. It remembers what it has shown, so that it prints only changes.
pub(super) struct ProgressDisplay<'a> {
    settings: &'a Settings,
    output: Output,
    /// `None` unless the output is text for a terminal.
    bar: Option<ProgressBar>,
    /// The most recently printed state.
    last: Option<RolloutView>,
    /// When the last status line was printed.
    printed_at: Option<Instant>,
    /// Failures already printed, as (action id, attempt).
    reported_failures: BTreeSet<(u32, u32)>,
    /// Whether the user has been told that no controller responds. The next response clears it.
    has_reported_outage: bool,
}

impl<'a> ProgressDisplay<'a> {
    pub(super) fn new(settings: &'a Settings) -> Self {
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
        Self {
            settings,
            output,
            bar,
            last: None,
            printed_at: None,
            reported_failures: BTreeSet::new(),
            has_reported_outage: false,
        }
    }

    /// Shows what is new in `rollout`.
    pub(super) fn update(&mut self, rollout: &RolloutView) -> Result<(), CliError> {
        self.has_reported_outage = false;
        if self.output.is_human_readable() {
            self.print_new_failures(rollout)?;
            self.print_new_warnings(rollout)?;
        }
        if let Some(bar) = &self.bar {
            let ProgressCounts { unit, done, total, .. } = ProgressCounts::of(rollout);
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
            let is_new = self.reported_failures.insert((action.action.id.0.0, action.attempts));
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
        self.print(&status_entry(rollout, self.settings))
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
    pub(super) fn report_outage(&mut self, error: &ClientError) {
        let was_reported = std::mem::replace(&mut self.has_reported_outage, true);
        if !was_reported && !self.output.quiet {
            let text = escape(&format!("request failed, retrying: {error}"));
            match &self.bar {
                Some(bar) => bar.println(wrap_lines(&text)),
                None => warn_line(&text),
            }
        }
    }

    /// Replaces the progress bar by the final status line.
    pub(super) fn end(&self, rollout: &RolloutView) -> Result<(), CliError> {
        let Some(bar) = &self.bar else { return Ok(()) };
        bar.finish_and_clear();
        self.output.text(&status_entry(rollout, self.settings).render(self.settings))
    }
}

/// Returns whether to print a status line above the progress bar, because the rollout's state or its reason for waiting
/// has changed. Excludes normal progress, and the final state, which [`ProgressDisplay::end`] prints.
fn should_announce(last: Option<&RolloutView>, rollout: &RolloutView) -> bool {
    let differs = |last: &RolloutView| {
        last.state != rollout.state
            || last.cause != rollout.cause
            || last.reason != rollout.reason
            || find_wait_in_queue(last) != find_wait_in_queue(rollout)
    };
    let is_notable = !matches!(rollout.state, PlanState::Running(Activity::Moving | Activity::Verifying))
        || rollout.cause.is_some()
        || find_wait_in_queue(rollout).is_some();
    let is_new = last.is_none_or(differs);
    is_notable && is_new && !has_stopped(rollout.state)
}

/// Formats the status line below the progress bar. Omits the done/total count, which the bar shows, and the reason for
/// waiting, which is printed above the bar.
fn message(rollout: &RolloutView) -> String {
    wrap_lines(&(rollout.state.to_string() + &describe_progress(rollout)))
}

/// Wraps each line and indents its continuation lines.
fn wrap_lines(text: &str) -> String {
    text.split('\n').map(|line| wrap(line, COLUMNS - 4).join("\n    ")).collect::<Vec<_>>().join("\n")
}

/// Returns whether `rollout` would be displayed like `last`, apart from its progress.
fn differs_only_in_progress(last: &RolloutView, rollout: &RolloutView) -> bool {
    displays_same(&RolloutView { progress: rollout.progress, ..last.clone() }, rollout)
}

/// Returns whether `a` and `b` are equal in the fields that `rollout watch` displays.
fn displays_same(a: &RolloutView, b: &RolloutView) -> bool {
    a.state == b.state
        && a.next_window_at == b.next_window_at
        && find_wait_in_queue(a) == find_wait_in_queue(b)
        && a.progress == b.progress
        && a.cause == b.cause
        && a.reason == b.reason
        && a.data_loss == b.data_loss
        && a.warnings == b.warnings
        && a.slots_per_second == b.slots_per_second
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slotkeeper_core::domain::{Cause, CauseCode, Remedy};

    use super::*;

    fn waiting() -> Cause {
        Cause::new(CauseCode::ActionWaiting, "h:1 is unreachable")
    }

    fn rollout(reason: &str, done: u32) -> RolloutView {
        let state = if reason == "moving" { "running" } else { "stopped" };
        serde_json::from_value(json!({
            "plan": "p-1", "state": state, "state_reason": reason, "needs_person": false, "direction": "forward",
            "started_by": {"kind": "program", "name": "ops"},
            "started_at": "2026-03-02T14:05:00Z",
            "progress": {"actions_total": 32, "actions_done": 7, "actions_in_flight": 1, "actions_failed": 0,
                         "slots_total": 4096, "slots_done": done, "slots_in_flight": 128},
            "actions": [],
        }))
        .unwrap()
    }

    #[test]
    fn new_stall_cause_is_printed_above_the_bar() {
        let runs = rollout("moving", 960);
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
