//! Watching a rollout: a bar on a terminal, a line per change otherwise, a document per change with `-o jsonl`.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::{format_warnings, is_stuck, line, outcome};
use crate::cli::advice;
use crate::cli::api::Api;
use crate::cli::fault::{Exit, Fault};
use crate::cli::output::{Format, Output, escape, warn_line, wrap};
use crate::cli::settings::Settings;
use crate::client::{ClientError, PlanHandle};
use crate::domain::RolloutState;
use crate::wire::plan::ActionKindView;
use crate::wire::{RolloutAction, RolloutView};

/// Time between two looks.
const EVERY: Duration = Duration::from_millis(100);
/// And once the last actions are under way, for a while: whoever waits for the end is not kept.
const NEAR_THE_END: Duration = Duration::from_millis(15);
const NEAR_FOR: Duration = Duration::from_secs(1);
/// How long no controller may answer before the watch gives up. The rollout goes on meanwhile.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
/// How long a rollout is watched before its pace tells when it ends.
const MEASURED_FOR: Duration = Duration::from_secs(10);
/// Columns of what stands at the bar: it cannot be asked how wide the terminal is.
const COLUMNS: usize = 80;

/// Watches until the rollout ends or is blocked.
///
/// # Errors
/// [`Exit::RolloutStopped`] when it did not end well, [`Exit::Interrupted`] on Ctrl-C, [`Exit::Unavailable`] when no
/// controller answers for a minute.
pub fn watch(api: &Api, handle: &PlanHandle, settings: &Settings) -> Result<(), Fault> {
    api.wait(async {
        tokio::select! {
            ended = follow(handle, settings) => ended,
            _ = tokio::signal::ctrl_c() => {
                let why = format!("the rollout continues; slotkeeper{} rollout watch {}", settings.globals(), handle.id());
                Err(Fault::Exit(Exit::Interrupted, why))
            }
        }
    })
}

async fn follow(handle: &PlanHandle, settings: &Settings) -> Result<(), Fault> {
    let mut view = View::new(settings);
    let mut answered = Instant::now();
    let mut near: Option<Instant> = None;
    loop {
        match handle.rollout().await {
            Ok(rollout) => {
                answered = Instant::now();
                near = is_near_its_end(&rollout).then(|| near.unwrap_or(answered));
                view.update(&rollout)?;
                if let Some(outcome) = outcome(rollout.state) {
                    view.end(&rollout)?;
                    return outcome;
                }
            }
            Err(error) if may_pass(&error) && answered.elapsed() < GIVE_UP_AFTER => view.unreachable(&error),
            Err(error) => return Err(Fault::from(error)),
        }
        let ends_soon = near.is_some_and(|since| since.elapsed() < NEAR_FOR);
        tokio::time::sleep(if ends_soon { NEAR_THE_END } else { EVERY }).await;
    }
}

/// Whether everything that is left is under way.
fn is_near_its_end(rollout: &RolloutView) -> bool {
    let progress = &rollout.progress;
    rollout.state == RolloutState::Running && progress.slots_done + progress.slots_in_flight >= progress.slots_total
}

/// A member is down, or a leader is being elected: ask again.
fn may_pass(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } | ClientError::Timeout { .. } => true,
        ClientError::Problem(problem) => matches!(problem.status, 429 | 502 | 503 | 504),
        ClientError::Protocol { .. } | ClientError::Config { .. } => false,
    }
}

/// What is on the screen.
struct View<'a> {
    settings: &'a Settings,
    output: Output,
    bar: Option<ProgressBar>,
    pace: Pace,
    /// What was said last.
    last: Option<RolloutView>,
    /// Actions whose failure was told.
    told: BTreeSet<(u32, u32)>,
    /// That nobody answers was told.
    unreachable: bool,
}

impl<'a> View<'a> {
    fn new(settings: &'a Settings) -> Self {
        let output = settings.output;
        let on_terminal = output.is_for_people() && !output.quiet && std::io::stderr().is_terminal();
        let bar = on_terminal.then(|| {
            let style = ProgressStyle::with_template("{bar:30} {pos}/{len} slots\n{msg}");
            let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr());
            if let Ok(style) = style {
                bar.set_style(style.progress_chars("=> "));
            }
            bar
        });
        Self { settings, output, bar, pace: Pace::default(), last: None, told: BTreeSet::new(), unreachable: false }
    }

    fn update(&mut self, rollout: &RolloutView) -> Result<(), Fault> {
        self.unreachable = false;
        for action in rollout.actions.iter().filter(|action| is_stuck(action.state)) {
            if self.told.insert((action.action.id.0.0, action.attempts)) && self.output.is_for_people() {
                self.say(&self.output.shortened(&action_line(action)))?;
                // What stands beside the rollout as well is told there.
                self.say_advice(action.hint().filter(|_| action.hint() != rollout.hint()))?;
            }
        }
        let printed = self.last.as_ref().map(|last| format_warnings(last, self.settings)).unwrap_or_default();
        for warning in format_warnings(rollout, self.settings) {
            if self.output.is_for_people() && !printed.contains(&warning) {
                self.say(self.output.shortened(&warning).trim_end())?;
            }
        }
        let eta_ms = rollout.eta_ms.or(self.pace.eta_ms(rollout, Instant::now()));
        let timed = RolloutView { eta_ms, ..rollout.clone() };
        if let Some(bar) = &self.bar {
            bar.set_length(u64::from(rollout.progress.slots_total));
            bar.set_position(u64::from(rollout.progress.slots_done));
            bar.set_message(message(&timed));
        }
        if self.last.as_ref().is_some_and(|last| same(last, rollout)) {
            return Ok(());
        }
        match self.output.format {
            Format::Jsonl => self.output.json(rollout)?,
            Format::Json => {}
            Format::Table | Format::Wide if self.bar.is_none() => {
                self.output.sentences(&line(&timed))?;
                self.say_advice(rollout.hint())?;
            }
            Format::Table | Format::Wide => {
                if is_news(self.last.as_ref(), rollout) {
                    self.say(&self.output.shortened(&line(&timed)))?;
                    self.say_advice(rollout.hint())?;
                }
            }
        }
        self.last = Some(rollout.clone());
        Ok(())
    }

    /// A line above the bar, or on stdout where there is none.
    fn say(&self, text: &str) -> Result<(), Fault> {
        if let Some(bar) = &self.bar {
            bar.println(broken(text));
            return Ok(());
        }
        self.output.text(text)
    }

    fn say_advice(&self, advice: Option<&str>) -> Result<(), Fault> {
        if advice.is_none() { Ok(()) } else { self.say(advice::line(advice, self.settings).trim_end()) }
    }

    fn unreachable(&mut self, error: &ClientError) {
        if !std::mem::replace(&mut self.unreachable, true) && !self.output.quiet {
            let text = escape(&format!("no answer, asking again: {error}"));
            match &self.bar {
                Some(bar) => bar.println(broken(&text)),
                None => warn_line(&text),
            }
        }
    }

    fn end(&self, rollout: &RolloutView) -> Result<(), Fault> {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
        match self.output.format {
            Format::Json => self.output.json(rollout),
            Format::Table | Format::Wide if self.bar.is_some() => {
                let advice = advice::line(rollout.hint(), self.settings);
                self.output.sentences(&(line(rollout) + "\n" + &advice))
            }
            _ => Ok(()),
        }
    }
}

/// What was left of a rollout when it was first seen to go on as it does.
#[derive(Default)]
struct Pace(Option<(RolloutState, Instant, u32)>);

impl Pace {
    /// Milliseconds for the rest at the pace since then: where none is set, nothing else tells.
    fn eta_ms(&mut self, rollout: &RolloutView, now: Instant) -> Option<u64> {
        let progress = &rollout.progress;
        let left = match rollout.state {
            _ if rollout.eta_ms.is_some() || rollout.waits_until.is_some() => 0,
            // It stands; one that goes back has a cause all the while.
            RolloutState::Running if rollout.cause.is_some() => 0,
            RolloutState::Running => progress.slots_total.saturating_sub(progress.slots_done),
            RolloutState::RollingBack => progress.slots_done.saturating_add(progress.slots_in_flight),
            _ => 0,
        };
        if left == 0 {
            self.0 = None;
            return None;
        }
        let goes_on = self.0.filter(|(state, _, first)| *state == rollout.state && *first >= left);
        let (_, since, first) = *self.0.insert(goes_on.unwrap_or((rollout.state, now, left)));
        let (passed, moved) = (now.duration_since(since), first - left);
        if passed < MEASURED_FOR || moved == 0 {
            return None;
        }
        Some(u64::try_from(passed.as_millis()).ok()? * u64::from(left) / u64::from(moved))
    }
}

/// Whether something is to be said above the bar: it does not go on as it did, or there is another reason why. How it ends is
/// said then.
fn is_news(last: Option<&RolloutView>, rollout: &RolloutView) -> bool {
    let differs = |last: &RolloutView| {
        last.state != rollout.state || last.cause != rollout.cause || last.reason != rollout.reason
    };
    let says_more = rollout.state != RolloutState::Running || rollout.cause.is_some();
    says_more && outcome(rollout.state).is_none() && last.is_none_or(differs)
}

/// Lines broken between words. What is to be done stays in one: it is typed.
fn broken(text: &str) -> String {
    let fitted = |line: &str| {
        let is_typed = line.trim_start().starts_with("do: ");
        if is_typed { line.to_owned() } else { wrap(line, COLUMNS - 4).join("\n    ") }
    };
    text.lines().map(fitted).collect::<Vec<_>>().join("\n")
}

/// What stands under the bar: the figures. Why it does not go on stands above.
fn message(rollout: &RolloutView) -> String {
    let whole = line(&RolloutView { cause: None, reason: None, ..rollout.clone() });
    let (state, rest) = whole.split_once(", ").unwrap_or((&whole, ""));
    let rest = rest.split_once(", ").map_or("", |(_, rest)| rest);
    broken(&format!("{state}, {rest}"))
}

/// Nothing a person would see differs.
fn same(a: &RolloutView, b: &RolloutView) -> bool {
    a.state == b.state
        && a.waits_until == b.waits_until
        && a.progress == b.progress
        && a.cause == b.cause
        && a.reason == b.reason
        && a.data_loss == b.data_loss
        && a.warnings == b.warnings
        && a.slots_per_second == b.slots_per_second
}

/// One action: what it does, where it is, and why it is stuck.
pub(super) fn action_line(action: &RolloutAction) -> String {
    let ranges =
        |ranges: &[crate::domain::SlotRange]| ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let what = match &action.action.kind {
        ActionKindView::MoveSlots { from, to, ranges: slots } => format!("{from} -> {to} {}", ranges(slots)),
        ActionKindView::AssignSlots { from, to, ranges: slots } => {
            let from = from.as_ref().map_or("(unassigned)", |from| from.as_str());
            format!("{from} => {to} {}", ranges(slots))
        }
        ActionKindView::Promote { shard, to, .. } => format!("promote {to} in {shard}"),
        ActionKindView::SetReplicaOf { node, shard } => format!("{node} replica of {shard}"),
        ActionKindView::RepairSlot { slot, owner } => format!("close slot {slot} at {owner}"),
    };
    let state = serde_json::to_value(action.state).ok();
    let state = state.as_ref().and_then(serde_json::Value::as_str).unwrap_or("?").to_owned();
    let attempts = if action.attempts > 1 { format!(", attempt {}", action.attempts) } else { String::new() };
    let error = action.error.as_ref().map(|error| format!(": {}", escape(&error.message))).unwrap_or_default();
    format!("{} {what}: {state}{attempts}{error}", action.action.id.0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::domain::{Cause, CauseCode};

    fn waiting() -> Cause {
        Cause::new(CauseCode::ActionWaiting, "h:1 is unreachable")
    }

    fn rollout(state: &str, done: u32) -> RolloutView {
        serde_json::from_value(json!({
            "plan": "p-1", "state": state, "started_by": {"name": "ops", "role": "operator"},
            "started_at": "2026-03-02T14:05:00Z",
            "progress": {"actions_total": 32, "actions_done": 7, "actions_in_flight": 1, "actions_failed": 0,
                         "slots_total": 4096, "slots_done": done, "slots_in_flight": 128},
            "actions": [],
        }))
        .unwrap()
    }

    #[test]
    fn where_no_pace_is_set_the_one_watched_tells_how_long_it_takes() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        let mut after = |seconds, rollout: &RolloutView| pace.eta_ms(rollout, start + Duration::from_secs(seconds));
        assert_eq!(after(0, &rollout("running", 960)), None);
        assert_eq!(after(5, &rollout("running", 1088)), None, "too early");
        // 640 slots in 20 s are 32 a second, and 2496 are left.
        assert_eq!(after(20, &rollout("running", 1600)), Some(78_000));
        assert_eq!(after(21, &rollout("paused", 1600)), None);
        assert_eq!(after(100, &rollout("running", 1600)), None, "a pause is no pace");
        let stands = RolloutView { cause: Some((&waiting()).into()), ..rollout("running", 1600) };
        assert_eq!(after(105, &stands), None);
        assert_eq!(after(110, &rollout("running", 1600)), None);
        // 320 slots in 10 s, and 2176 are left: what came before counts no more.
        assert_eq!(after(120, &rollout("running", 1920)), Some(68_000));
        assert_eq!(after(120, &rollout("rolling_back", 1600)), None);
        // 1728 were to go back, 432 are left.
        assert_eq!(after(180, &rollout("rolling_back", 304)), Some(20_000));
        assert_eq!(after(181, &RolloutView { eta_ms: Some(7), ..rollout("rolling_back", 304) }), None);
    }

    #[test]
    fn above_the_bar_stands_why_a_running_rollout_does_not_go_on() {
        let runs = rollout("running", 960);
        let stuck = RolloutView { cause: Some((&waiting()).into()), ..runs.clone() };
        let advised = RolloutView { cause: Some((&waiting().with_hint("start it")).into()), ..stuck.clone() };
        assert!(!is_news(None, &runs) && is_news(None, &stuck) && is_news(Some(&runs), &stuck));
        assert!(is_news(Some(&stuck), &advised) && !is_news(Some(&advised), &advised));
        assert!(!is_news(Some(&stuck), &runs) && is_news(Some(&runs), &rollout("paused", 960)));
        assert!(!is_news(Some(&runs), &rollout("blocked", 960)), "the last line tells");
        assert_eq!(message(&stuck), "running, 128 in flight");
    }

    #[test]
    fn lines_at_the_bar_break_between_words_and_what_is_typed_does_not() {
        let (words, typed) = ("a-word-of-15-ch ".repeat(9), format!("      do: {}", "typed ".repeat(30)));
        let text = broken(&format!("{}\n{typed}", words.trim_end()));
        let lines: Vec<&str> = text.lines().collect();
        // Four of them and the spaces between are 63 columns, five 79; the others are indented.
        assert_eq!(
            lines.iter().map(|line| line.chars().count()).collect::<Vec<_>>(),
            [63, 67, 19, typed.len()],
            "{text}"
        );
        assert_eq!(lines[3], typed);
    }
}
