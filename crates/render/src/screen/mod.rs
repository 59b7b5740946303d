//! Renders a *plan*, the list of actions that a requested change needs, as text for a person to review. The CLI prints
//! it, and the API serves it as plain text.
//!
//! [`Screen::render`] has these sections:
//!
//! 1. The header: the plan's title, author, approvals and *digest*, the hash by which an approver names it. It also
//!    says if the plan is *stale*, because the cluster has changed since it was made.
//! 2. The requested changes, and the faults that a repair has found.
//! 3. The effects: a summary, the slots of each shard, the results of the plan's *checks*, and the moves.
//! 4. The footer: what the plan waits for, and the next command to run.
//!
//! This file has the frame, the checks and the footer. `sections` and `load` format the rest of the effects.
//!
//! Most methods take `names`, which replaces the 40-digit Redis IDs in a text with addresses or short prefixes. A plan
//! *supersedes* the one that it has replaced, and its execution is its *rollout*. A *shortfall* is a reason why the
//! request is not fulfilled although the plan has run.

mod load;
mod sections;
mod labels;
mod markdown;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

pub use markdown::inline;
pub use sections::{fails_node_check, next};
use slotkeeper_core::domain::{CheckLevel, FindingCode, Instant, PlanState, Rollback, WaitKind};
use slotkeeper_core::wire::FindingView;
use slotkeeper_core::wire::plan::PlanView;

use crate::short_ids::ShortIds;
use crate::text::{Style, WIDTH, escape, wrap};

/// Maximum number of changes listed without `--full`.
const CHANGES_SHOWN: usize = 10;
const DRY_RUN: &str = "Dry run: nothing was changed or stored.";

#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Screen<'a> {
    pub plan: &'a PlanView,
    pub cluster: &'a str,
    /// Flags to include in suggested commands, such as ` --cluster prod`. `None` for a reader of the API, to
    /// whom no command or flag is suggested.
    pub global_flags: Option<&'a str>,
    pub now: Instant,
    /// List every shard, range and check. Also show the topology's version (epoch), the groups of actions that can run
    /// concurrently (waves), and the fewest moves that any plan would need (lower bounds).
    pub full: bool,
    /// Do not truncate or wrap.
    pub wide: bool,
    /// Whether the plan is stored. False for a dry run.
    pub stored: bool,
    /// Use ANSI colors.
    pub color: bool,
}

impl Screen<'_> {
    #[must_use]
    pub fn render(&self) -> String {
        let names = self.names();
        format!("{}{}{}{}", self.header(&names), self.changes(&names), self.effects(&names), self.footer())
    }

    /// Renders what the plan does, for a user who decides at once. Leaves out its review state and the next command.
    #[must_use]
    pub fn render_proposal(&self) -> String {
        let names = self.names();
        let title = wrap(&format!("Plan: {}", sections::title(self.plan, &names)), WIDTH).join("\n");
        let title = self.paint(Style::Bold, &title);
        let last = if self.stored { self.undo().unwrap_or_default() } else { DRY_RUN };
        let text = format!("{title}\n{}{}{last}", self.provenance(&names), self.effects(&names));
        format!("{}\n", text.trim_end())
    }

    fn names(&self) -> ShortIds {
        if self.wide { ShortIds::full() } else { ShortIds::of_plan(self.plan) }
    }

    /// Lists the maintenance windows, which are the times at which the rollout may start actions. If the plan replaces
    /// another, also names that and lists the changes, because some of them may come from it.
    fn provenance(&self, names: &ShortIds) -> String {
        let mut text = self.windows();
        if let Some(superseded) = &self.plan.supersedes {
            let _ = writeln!(text, "supersedes {superseded}");
            text += &self.changes(names);
        }
        text
    }

    fn windows(&self) -> String {
        let windows: Vec<String> = self.plan.limits.windows.iter().map(ToString::to_string).collect();
        // A plan is urgent if it restores service or redundancy, or switches a primary over.
        let exception = if self.plan.urgent { "; urgent work does not wait for them" } else { "" };
        let message = format!("maintenance windows: {} UTC{exception}", windows.join(", "));
        if windows.is_empty() { String::new() } else { wrap(&message, WIDTH).join("\n") + "\n" }
    }

    /// Renders the summary, the shards, the checks and the moves, with an empty line before and after.
    fn effects(&self, names: &ShortIds) -> String {
        let mut text = format!("\n{}", self.summary(names));
        if !self.plan.shards.is_empty() {
            text.push('\n');
            text += &self.shards(names);
        }
        if let Some(load) = &self.plan.load {
            text.push('\n');
            text += &load::format_load_table(load, &self.plan.shards, names, self.is_detailed(), self.full_option());
        }
        if !self.shown_checks().is_empty() {
            text.push('\n');
            text += &self.checks(names);
        }
        if !self.plan.actions.is_empty() {
            text.push('\n');
            text += &self.moves(names);
        }
        text.push('\n');
        text
    }

    /// Returns whether to show the planner's own terms, such as epochs, waves and lower bounds.
    const fn is_detailed(&self) -> bool {
        self.full || self.wide
    }

    /// Returns how the reader asks for the complete lists.
    const fn full_option(&self) -> &'static str {
        if self.global_flags.is_some() { "--full" } else { "?full=true" }
    }

    /// Suggests the next request to a reader of the API.
    fn next_request(&self) -> String {
        let plan = self.plan;
        let (method, resource) = match plan.state {
            PlanState::Proposed | PlanState::Approved if !plan.freshness.fresh || plan.has_failures() => {
                ("POST", "refresh")
            }
            PlanState::Proposed => ("POST", "approvals"),
            PlanState::Approved => ("POST", "rollout"),
            PlanState::Running => ("GET", "outcome"),
            _ => return String::new(),
        };
        format!("Next: {method} /v1/clusters/{}/plans/{}/{resource}\n", self.cluster, plan.id)
    }

    fn paint(&self, style: Style, text: &str) -> String {
        style.paint(self.color, text)
    }

    /// Formats the first line: the plan's ID and title on the left, and its state on the right.
    fn title_line(&self, names: &ShortIds) -> String {
        /// The word `Plan`, the quotes and the spaces.
        const FIXED_WIDTH: usize = 11;
        let plan = self.plan;
        let mut state = plan.state.as_str().to_uppercase().replace('_', " ");
        if matches!(plan.state, PlanState::Proposed | PlanState::Approved) {
            let _ = write!(state, " ({} of {} approvals)", plan.approvals.len(), plan.approvals_required);
        }
        let max_width = WIDTH.saturating_sub(plan.id.as_str().len() + state.chars().count() + FIXED_WIDTH);
        let head = format!("Plan {}  \"{}\"", plan.id, fit(&sections::title(plan, names), max_width));
        let padding = WIDTH.saturating_sub(head.chars().count() + state.chars().count()).max(1);
        format!("{head}{:padding$}{}\n", "", self.paint(state_style(plan.state), &state))
    }

    /// Says on which version (epoch) of the topology the plan is based. By default, only a stale plan says so.
    fn epoch_line(&self) -> String {
        let PlanView { base, freshness, state, .. } = self.plan;
        let is_stale = !freshness.fresh && !state.is_final();
        if !is_stale && !self.is_detailed() {
            return String::new();
        }
        if state.is_final() {
            return format!("based on epoch {}\n", base.epoch);
        }
        let verdict = if is_stale { self.paint(Style::Bad, "STALE") } else { self.paint(Style::Good, "FRESH") };
        format!("based on epoch {}, now {}: {verdict}\n", base.epoch, freshness.epoch)
    }

    fn header(&self, names: &ShortIds) -> String {
        let plan = self.plan;
        let mut text = self.title_line(names);
        let created = sections::minute(plan.created_at);
        // An offline plan was made without a controller, so it has no authenticated author.
        let author = if plan.is_offline() { "offline".to_owned() } else { format!("by {}", plan.author.describe()) };
        let _ = write!(text, "cluster {} | {author} {created}", self.cluster);
        if matches!(plan.state, PlanState::Proposed | PlanState::Approved) {
            let _ = write!(text, " | {}", sections::expiry(plan.expires_at.0, self.now));
        }
        let _ = writeln!(text, "\ndigest {}", plan.digest);
        text += &self.epoch_line();
        if !plan.intent.reason.is_empty() {
            // Reviewers need the full reason, so wrap it instead of truncating.
            let reason = format!("reason: {}", names.shorten(&escape(&plan.intent.reason)));
            let _ = writeln!(text, "{}", wrap(&reason, WIDTH).join("\n"));
        }
        for approval in &plan.approvals {
            let _ = writeln!(text, "approved by {} {}", approval.by.describe(), sections::minute(approval.at));
        }
        if let Some(ended) = &plan.ended {
            let reason = ended.reason.as_deref().map(|reason| format!(": {}", escape(reason))).unwrap_or_default();
            let _ = writeln!(text, "ended by {} {}{reason}", ended.by.describe(), sections::minute(ended.at));
        }
        text += &self.windows();
        for (label, other) in
            [("supersedes", &plan.supersedes), ("superseded by", &plan.superseded_by), ("reverts", &plan.reverts)]
        {
            if let Some(id) = other {
                let _ = writeln!(text, "{label} {id}");
            }
        }
        if self.stored
            && let Some(old) = &plan.supersedes
            && let Some(flags) = self.global_flags
        {
            let _ = writeln!(text, "  to compare: slotkeeper{flags} plan diff {old} {}", plan.id);
        }
        if !plan.freshness.fresh {
            for change in &plan.freshness.changes {
                let message = format!("changed since: {}", names.shorten(&escape(change)));
                let _ = writeln!(text, "  {}", wrap(&message, WIDTH - 4).join("\n    "));
            }
        }
        text
    }

    /// Lists the faults that a repair has found, the requested changes, and the changes that were undone when the plan
    /// ended.
    fn changes(&self, names: &ShortIds) -> String {
        let plan = self.plan;
        let mut text = String::new();
        let faults = plan.checks.iter().filter(|check| check.code == FindingCode::Fault);
        let faults: Vec<String> = faults.map(|check| check.message.clone()).collect();
        for (label, changes) in [("fault", &faults), ("change", &plan.changes), ("discarded", &plan.discarded)] {
            let names = names.for_texts(changes.iter().map(String::as_str));
            let shown = if self.is_detailed() { changes.len() } else { CHANGES_SHOWN };
            for change in changes.iter().take(shown) {
                let line = format!("{label}: {}", names.shorten(&escape(change)));
                let _ = writeln!(text, "{}", wrap(&line, WIDTH - 2).join("\n  "));
            }
            if changes.len() > shown {
                let _ = writeln!(text, "{label}: {} more ({} lists them)", changes.len() - shown, self.full_option());
            }
        }
        text
    }

    /// Returns the checks to list: by default, those that did not pass. Faults are listed with the changes instead.
    fn shown_checks(&self) -> Vec<&FindingView> {
        let checks = self.plan.checks.iter().filter(|check| check.code != FindingCode::Fault);
        checks.filter(|check| self.is_detailed() || check.level != CheckLevel::Ok).collect()
    }

    /// Says what an abort and a rollback would do. By default, only a plan that cannot be fully undone says so.
    fn undo(&self) -> Option<&'static str> {
        let plan = self.plan;
        let applies = !plan.actions.is_empty() && !plan.state.is_final();
        let is_shown = self.is_detailed() || plan.rollback != Rollback::Full;
        (applies && is_shown).then(|| sections::describe_undo(plan.rollback))
    }

    fn checks(&self, names: &ShortIds) -> String {
        let count = |level| self.plan.checks.iter().filter(|check| check.level == level).count();
        let ok = count(CheckLevel::Ok);
        let warn = count(CheckLevel::Warn);
        let fail = count(CheckLevel::Fail);
        let warn_style = if warn > 0 { Style::Warn } else { Style::Good };
        let fail_style = if fail > 0 { Style::Bad } else { Style::Good };
        let mut text = format!(
            "CHECKS   ok {ok}   {}   {}\n",
            self.paint(warn_style, &format!("WARN {warn}")),
            self.paint(fail_style, &format!("FAIL {fail}"))
        );
        let shown = self.shown_checks();
        let width = shown.iter().map(|check| check.code.as_str().len()).max().unwrap_or(0);
        let messages = self.plan.checks.iter().map(|check| check.message.as_str());
        let names = names.for_texts(messages);
        for check in shown {
            let (level, style) = match check.level {
                CheckLevel::Ok => ("ok  ", Style::Good),
                CheckLevel::Warn => ("WARN", Style::Warn),
                CheckLevel::Fail => ("FAIL", Style::Bad),
            };
            // An approver must accept some warnings by name, with `--ack`.
            let needs = if self.plan.awaits_ack(check) { "  [needs ack]" } else { "" };
            let start = format!(" {:width$}  ", check.code);
            // Continuation lines align with the message. Before `start` come two spaces and the level's four
            // characters.
            let indent = 6 + start.chars().count();
            let body = format!("{}{needs}", names.shorten(&escape(&check.message)));
            let lines = if self.wide { vec![body] } else { wrap(&body, WIDTH - indent) };
            let _ = writeln!(text, "  {}{start}{}", self.paint(style, level), lines[0]);
            for line in &lines[1..] {
                let _ = writeln!(text, "{:indent$}{line}", "");
            }
        }
        text
    }

    /// Formats the last section: whether the plan can be undone, what it waits for or lacks, and the next command.
    fn footer(&self) -> String {
        let mut text = if self.is_detailed() { sections::totals(self.plan) } else { String::new() };
        if let Some(undo) = self.undo() {
            let _ = writeln!(text, "{undo}");
        }
        if self.plan.starts_on_approval {
            text += "The rollout starts as soon as the plan is approved.\n";
        }
        // The first line already shows the missing approvals.
        if let Some(wait) = self.plan.waiting_for.as_ref().filter(|wait| wait.code != WaitKind::Review) {
            let line = format!("The plan waits for {}.", escape(&wait.message));
            let _ = writeln!(text, "{}", wrap(&line, WIDTH).join("\n"));
        }
        if let Some(next) = &self.plan.continued_by {
            let _ = writeln!(text, "Plan {next} does the rest of the request.");
        }
        for shortfall in &self.plan.shortfalls {
            let line = format!("The request is not fulfilled: {}", escape(&shortfall.message));
            let _ = writeln!(text, "{}", wrap(&line, WIDTH).join("\n"));
        }
        if let Some(failure) = &self.plan.start_failure {
            let failure = format!("The plan did not start on its approval: {}", escape(failure));
            let _ = writeln!(text, "{}", wrap(&failure, WIDTH).join("\n"));
        }
        if !self.stored {
            return format!("{text}{DRY_RUN}\n");
        }
        let Some(flags) = self.global_flags else { return text + &self.next_request() };
        for line in sections::next(self.plan, flags) {
            let _ = writeln!(text, "{line}");
        }
        if self.is_detailed() && self.plan.state == PlanState::Proposed && !self.plan.is_offline() {
            text += "To reject the plan (operators: use withdraw):\n";
            let _ = writeln!(text, "      slotkeeper{flags} plan reject {}", self.plan.id);
        }
        text
    }
}

/// Returns what a plan does, such as `add 10.0.4.15:6379`.
#[must_use]
pub fn plan_title(plan: &PlanView) -> String {
    sections::title(plan, &ShortIds::of_plan(plan))
}

const fn state_style(state: PlanState) -> Style {
    match state {
        PlanState::Approved | PlanState::Succeeded => Style::Good,
        PlanState::Proposed | PlanState::Running => Style::Bold,
        PlanState::Expired | PlanState::Superseded | PlanState::Withdrawn | PlanState::CompletedWithPossibleLoss => {
            Style::Warn
        }
        PlanState::Rejected | PlanState::Aborted | PlanState::RolledBack | PlanState::CompletedWithDataLoss => {
            Style::Bad
        }
    }
}

/// Truncates `text` to `max_width` characters with an ellipsis.
#[must_use]
pub fn fit(text: &str, max_width: usize) -> String {
    if text.chars().count() <= max_width {
        return text.to_owned();
    }
    let kept: String = text.chars().take(max_width.saturating_sub(1)).collect();
    format!("{kept}…")
}
