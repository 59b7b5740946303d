//! The end of a plan's text form: whether the plan can be undone, what it waits for, and the next command to run.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use slotkeeper_core::domain::{CheckLevel, PlanState, Rollback, WaitKind};
use slotkeeper_core::wire::plan::PlanView;

use super::next_command::{next, next_request};
use super::{DRY_RUN, Screen};
use crate::text::{WIDTH, escape, plural, wrap};

impl Screen<'_> {
    /// Formats the last section: whether the plan can be undone, what it waits for or lacks, and the next command.
    pub(super) fn footer(&self) -> String {
        let mut text = if self.is_detailed() { totals(self.plan) } else { String::new() };
        if let Some(undo) = self.undo() {
            let _ = writeln!(text, "{undo}");
        }
        if self.plan.starts_on_approval && self.plan.state == PlanState::Proposed {
            text += "The rollout starts as soon as the plan is approved.\n";
        }
        // The first line already shows the missing approvals, but not why the leader has not given one.
        let is_by_leader = self.plan.author.is_system();
        if let Some(wait) = self.plan.waiting_for.as_ref().filter(|wait| wait.code != WaitKind::Review || is_by_leader)
        {
            let line = format!("The plan waits for {}.", escape(&wait.message));
            let _ = writeln!(text, "{}", wrap(&line, WIDTH).join("\n"));
        }
        if let (PlanState::Continued, Some(follow_up)) = (self.plan.state, &self.plan.next) {
            let _ = writeln!(text, "Plan {follow_up} does the rest of the request.");
        }
        for failure in &self.plan.failures {
            let line = format!("The request is not fulfilled: {}", escape(&failure.message));
            let _ = writeln!(text, "{}", wrap(&line, WIDTH).join("\n"));
        }
        if let Some(failure) = &self.plan.start_failure {
            let failure = format!("The plan did not start on its approval: {}", escape(failure));
            let _ = writeln!(text, "{}", wrap(&failure, WIDTH).join("\n"));
        }
        if !self.stored {
            return format!("{text}{DRY_RUN}\n");
        }
        let Some(flags) = self.global_flags else { return text + &next_request(self.plan, self.cluster) };
        for line in next(self.plan, flags) {
            let _ = writeln!(text, "{line}");
        }
        if self.is_detailed() && self.plan.state == PlanState::Proposed && !self.plan.is_offline() {
            text += "To reject the plan (operators: use withdraw):\n";
            let _ = writeln!(text, "      slotkeeper{flags} plan reject {}", self.plan.id);
        }
        text
    }

    /// Says what an abort and a rollback would do. By default, only a plan that cannot be fully undone says so.
    pub(super) fn undo(&self) -> Option<&'static str> {
        let plan = self.plan;
        let applies = !plan.actions.is_empty() && plan.state.can_act() && !self.runs_at_once();
        let is_shown = self.is_detailed() || plan.rollback != Rollback::Full;
        (applies && is_shown).then(|| describe_undo(plan.rollback))
    }
}

/// Formats the line that counts the plan's slots, source shards, target shards and warnings.
fn totals(plan: &PlanView) -> String {
    let sources: BTreeSet<_> = plan.moves.iter().filter_map(|entry| entry.from.as_ref()).collect();
    let targets: BTreeSet<_> = plan.moves.iter().map(|entry| &entry.to).collect();
    let warnings = plan.checks.iter().filter(|check| check.level == CheckLevel::Warn).count();
    format!(
        "{}, {}, {}, {}.\n",
        plural(u64::from(plan.summary.slots), "slot"),
        plural(sources.len() as u64, "source"),
        plural(targets.len() as u64, "target"),
        plural(warnings as u64, "warning"),
    )
}

/// Says what an abort and a rollback of the running plan would do.
const fn describe_undo(rollback: Rollback) -> &'static str {
    match rollback {
        Rollback::Full => "Abort keeps moved slots; rollback returns them.",
        Rollback::StaleCache => "Abort keeps moved slots; rollback returns them and may expose stale values.",
        Rollback::Partial => "Abort keeps moved slots; rollback returns them, but not those that were repaired.",
        Rollback::Ineffective => "Abort keeps completed actions, and a rollback does not undo them.",
        Rollback::Refused => "Abort keeps moved slots; rollback is refused, because they cannot move back.",
    }
}
