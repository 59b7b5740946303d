//! The top of a plan's text form: its title, state, author and approvals, and the changes that were requested.

use std::fmt::Write as _;

use slotkeeper_core::domain::{Closure, FindingCode, Instant, PlanState, StopReason};
use slotkeeper_core::wire::plan::PlanView;
use slotkeeper_core::wire::timestamp::Timestamp;

use super::title::{describe_reason, title};
use super::{Screen, fit};
use crate::format::duration;
use crate::short_ids::ShortIds;
use crate::text::{Style, WIDTH, escape, wrap};

/// Maximum number of changes listed without `--full`.
const CHANGES_SHOWN: usize = 10;

impl Screen<'_> {
    pub(super) fn header(&self, names: &ShortIds) -> String {
        let plan = self.plan;
        let mut text = self.title_line(names);
        let created = minute(plan.created_at);
        // An offline plan was made without a controller, so it has no authenticated author.
        let author = if plan.is_offline() { "offline".to_owned() } else { format!("by {}", plan.author.describe()) };
        let _ = write!(text, "cluster {} | {author} {created}", self.cluster);
        if plan.can_expire() {
            let _ = write!(text, " | {}", expiry(plan.expires_at.0, self.now));
        }
        let _ = writeln!(text, "\ndigest {}", plan.digest);
        text += &self.epoch_line();
        if !plan.intent.reason.is_empty() {
            // Reviewers need the full reason, so wrap it instead of truncating.
            let reason = format!("reason: {}", describe_reason(plan, names));
            let _ = writeln!(text, "{}", wrap(&reason, WIDTH).join("\n"));
        }
        for approval in &plan.approvals {
            let _ = writeln!(text, "approved by {} {}", approval.by.describe(), minute(approval.at));
        }
        if let Some(ended) = &plan.ended {
            let reason = ended.reason.as_deref().map(|reason| format!(": {}", escape(reason))).unwrap_or_default();
            let _ = writeln!(text, "ended by {} {}{reason}", ended.by.describe(), minute(ended.at));
        }
        text += &self.windows();
        let next = if plan.state == PlanState::Continued { "continued by" } else { "superseded by" };
        for (label, other) in [("supersedes", &plan.supersedes), (next, &plan.next), ("reverts", &plan.reverts)] {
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

    /// Formats the first line: the plan's ID and title on the left, and its state on the right.
    fn title_line(&self, names: &ShortIds) -> String {
        /// The word `Plan`, the quotes and the spaces.
        const FIXED_WIDTH: usize = 11;
        let plan = self.plan;
        let mut state = plan.state.to_string().to_uppercase();
        if plan.state.is_open() {
            let _ = write!(state, " ({} of {} approvals)", plan.approvals.len(), plan.approvals_required);
        }
        let max_width = WIDTH.saturating_sub(plan.id.as_str().len() + state.chars().count() + FIXED_WIDTH);
        let head = format!("Plan {}  \"{}\"", plan.id, fit(&title(plan, names), max_width));
        let padding = WIDTH.saturating_sub(head.chars().count() + state.chars().count()).max(1);
        format!("{head}{:padding$}{}\n", "", self.paint(state_style(plan.state), &state))
    }

    /// Says on which version (epoch) of the topology the plan is based. By default, only a stale plan says so.
    fn epoch_line(&self) -> String {
        let PlanView { base, freshness, state, .. } = self.plan;
        let is_stale = !freshness.fresh && state.can_act();
        if !is_stale && !self.is_detailed() {
            return String::new();
        }
        if !state.can_act() {
            return format!("based on epoch {}\n", base.epoch);
        }
        let verdict = if is_stale { self.paint(Style::Bad, "STALE") } else { self.paint(Style::Good, "FRESH") };
        format!("based on epoch {}, now {}: {verdict}\n", base.epoch, freshness.epoch)
    }

    fn windows(&self) -> String {
        let windows: Vec<String> = self.plan.limits.windows.iter().map(ToString::to_string).collect();
        // A plan is urgent if it restores service or redundancy, or switches a primary over.
        let exception = if self.plan.urgent { "; urgent work does not wait for them" } else { "" };
        let message = format!("maintenance windows: {} UTC{exception}", windows.join(", "));
        if windows.is_empty() { String::new() } else { wrap(&message, WIDTH).join("\n") + "\n" }
    }

    /// Lists the maintenance windows, which are the times at which the rollout may start actions. If the plan replaces
    /// another, also names that and lists the changes, because some of them may come from it.
    pub(super) fn provenance(&self, names: &ShortIds) -> String {
        let mut text = self.windows();
        if let Some(superseded) = &self.plan.supersedes {
            let _ = writeln!(text, "supersedes {superseded}");
            text += &self.changes(names);
        }
        text
    }

    /// Lists the faults that a repair has found, the requested changes, and the changes that were undone when the plan
    /// ended.
    pub(super) fn changes(&self, names: &ShortIds) -> String {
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
}

const fn state_style(state: PlanState) -> Style {
    match state {
        PlanState::Approved | PlanState::Done => Style::Good,
        PlanState::Proposed | PlanState::Running(_) | PlanState::Continued => Style::Bold,
        PlanState::Stopped(StopReason::Blocked)
        | PlanState::Failed(_)
        | PlanState::Aborted
        | PlanState::RolledBack
        | PlanState::Closed(Closure::Rejected) => Style::Bad,
        PlanState::Stopped(_) | PlanState::Closed(_) => Style::Warn,
    }
}

/// Formats a time to the minute: `2026-03-02 14:05Z`.
fn minute(time: Timestamp) -> String {
    let text = time.to_string();
    format!("{} {}Z", &text[..10], &text[11..16])
}

fn expiry(at: Instant, now: Instant) -> String {
    if at <= now {
        return "expired".to_owned();
    }
    format!("expires in {}", duration(at.since_ms(now) / 1000))
}
