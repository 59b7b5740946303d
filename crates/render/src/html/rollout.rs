//! The page of the web console that shows the progress of a rollout, with the buttons to pause, resume, abort or roll
//! it back.
//!
//! It reuses the names and the slot map of the plan's review page. The template `rollout.html` calls the methods.

use askama::Template;
use slotkeeper_core::domain::{Instant, Permission, PlanVerb, RolloutDirection, SlotSet};
use slotkeeper_core::wire::RolloutView;
use slotkeeper_core::wire::plan::MoveView;

use super::form::{Button, Buttons};
use super::slot_map::SlotMap;
use super::text::{Number, ToHtml, Words};
use super::{ClusterSummary, Review, Reviewer, review_path};
use crate::format::{duration, si, span};
use crate::remedy::hint;

#[derive(Template)]
#[template(path = "rollout.html")]
pub struct RolloutPage<'a> {
    /// The plan's review page, which supplies its moves, shard names and slot owners.
    pub review: Review<'a>,
    /// The signed-in user who views the page, and the cluster.
    pub reviewer: Reviewer<'a>,
    pub rollout: &'a RolloutView,
    /// The present state of the cluster.
    pub summary: &'a ClusterSummary,
    /// The slots that are at their target.
    pub moved: SlotSet,
    pub now: Instant,
}

impl RolloutPage<'_> {
    /// Returns how many slots of `entry`, a move of the plan from one shard to another, have reached their target.
    fn moved(&self, entry: &MoveView) -> usize {
        entry.ranges.iter().flat_map(|range| range.slots()).filter(|slot| self.moved.contains(*slot)).count()
    }

    fn is_rollback(&self) -> bool {
        self.rollout.direction == RolloutDirection::Rollback
    }

    /// Returns whether the plan's goal is still, or has been, that of the rollout.
    const fn keeps_goal(&self) -> bool {
        !self.rollout.is_ending()
    }

    /// Returns the command that `rollout.reason` was given with.
    const fn command(&self) -> &'static str {
        match self.rollout.direction {
            RolloutDirection::Forward => "pause",
            RolloutDirection::Abort => "abort",
            RolloutDirection::Rollback => "rollback",
        }
    }

    /// Returns the moves of which a rollback has slots left to return.
    fn moves_to_undo(&self) -> Vec<&MoveView> {
        self.review.plan.moves.iter().filter(|entry| self.moved(entry) > 0).take(self.review.limit).collect()
    }

    fn map(&self) -> SlotMap {
        let cells = self.review.highlight_moved(|slot| self.moved.contains(slot));
        SlotMap::new("Slots moved so far", &cells, &self.review.shards)
    }

    /// Returns the value of the progress bar. A plan that moves no slots is measured by its actions.
    fn percent(&self) -> u32 {
        let progress = &self.rollout.progress;
        let by_actions = 100 * progress.actions_done / progress.actions_total.max(1);
        let by_slots = (100 * progress.slots_done).checked_div(progress.slots_total).unwrap_or(by_actions);
        // Both slots and keys take time, and only keys show the progress within a large slot, so the result is the mean
        // of both. The total of the keys is an estimate, so they never count as complete.
        let by_keys = self.keys_est().and_then(|keys| progress.keys_moved.saturating_mul(100).checked_div(keys));
        by_keys.map_or(by_slots, |percent| by_slots.midpoint(percent.min(99) as u32))
    }

    /// Returns the plan's estimate of the keys to move. Returns `None` if there is no estimate, or if the rollout is
    /// aborting, rolling back or over. The progress bar then leaves keys out.
    fn keys_est(&self) -> Option<u64> {
        self.rollout.progress.keys_est.filter(|_| self.rollout.aims_to_finish())
    }

    fn elapsed_seconds(&self) -> u64 {
        self.rollout.ended_at.map_or(self.now, |time| time.0).since_ms(self.rollout.started_at.0) / 1000
    }

    fn elapsed(&self) -> String {
        duration(self.elapsed_seconds())
    }

    /// Formats the slots per second so far, with one decimal.
    fn rate(&self) -> String {
        let tenths = u64::from(self.rollout.progress.slots_done) * 10 / self.elapsed_seconds().max(1);
        format!("{}.{}", (tenths / 10).grouped(), tenths % 10)
    }

    /// Formats the estimated remaining time, which is a range from `low` to `high` seconds.
    fn eta(&self) -> String {
        self.rollout.eta_seconds.map_or_else(|| "–".to_owned(), |(low, high)| span(low, high))
    }

    /// Describes the speed limit. The plan was approved with `slots_per_second_max`, and an operator can throttle its
    /// rollout further to `slots_per_second`.
    fn rate_limit(&self) -> String {
        match (self.rollout.slots_per_second, self.rollout.slots_per_second_max) {
            (Some(rate), _) => format!("Throttled to {} per second.", rate.counted("slot")),
            (None, Some(rate)) => format!("The approved rate is {} per second.", rate.counted("slot")),
            (None, None) => "The slot rate is not limited.".to_owned(),
        }
    }

    fn can_operate(&self) -> bool {
        self.reviewer.user.grants.may(Permission::Operate)
    }

    /// Returns the buttons for the present state. A plain button sends its command at once. `page_of` turns it into a
    /// link to a confirmation page, such as `{path}/abort`.
    fn buttons(&self) -> Buttons {
        let path = review_path(&self.reviewer.cluster.name, &self.rollout.plan);
        // `after` returns the state to which a command would lead, or `None` if the present state does not allow it.
        let direction = self.rollout.direction;
        let allows = |verb| self.rollout.state.without_interruption(direction).after(verb).is_some();
        let resume = Button::new("resume", "Resume", "primary");
        let mut buttons = Vec::new();
        if allows(PlanVerb::Pause) {
            buttons.push(Button::new("pause", "Pause", "primary"));
        } else if self.rollout.cause.is_some() {
            // `cause` is what blocks or delays the rollout, such as an unreachable node. To go on, the user may have to
            // accept a risk, such as the loss of the keys on that node, and does so on the confirmation page. An abort
            // or a rollback can be held up in the same way, so this branch does not ask `allows`.
            buttons.push(resume.page_of(&path));
        } else if allows(PlanVerb::Resume(direction)) {
            buttons.push(resume);
        }
        if allows(PlanVerb::Abort) {
            buttons.push(Button::new("abort", "Abort", "danger").page_of(&path));
        }
        if allows(PlanVerb::RollBack) {
            buttons.push(Button::new("rollback", "Roll back", "danger").page_of(&path));
        }
        let buttons = buttons.into_iter().map(|button| button.require(self.reviewer.user, Permission::Operate));
        Buttons { buttons: buttons.collect() }
    }
}
