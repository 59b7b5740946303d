//! Chooses the next step for the actions *in flight*, whose beginning is committed and whose outcome is not.

use slotkeeper_core::domain::{ActionId, SlotSet};

use super::{LocalProgress, NextWakeup, RunnerStep, Scheduler};

/// What an action in flight needs next.
enum Need<'a> {
    /// A call of the driver, for the first time or as a retry.
    Execute,
    /// The commit of its success.
    Finish,
    /// The commit that the driver has stopped this move early, and has left these slots on the source.
    Stop(&'a SlotSet),
    /// The end of work that is under way: its driver call, or the copying of a cache's values.
    AwaitWork,
    /// Nothing before this time, at which its retry is due or its overlap ends.
    AwaitTime(u64),
}

impl Scheduler<'_> {
    /// Returns the step that passes actions in flight to the driver, or that commits those which the driver has
    /// finished.
    pub(super) fn advance_in_flight(&self, local: &LocalProgress, wakeup: &mut NextWakeup) -> Option<RunnerStep> {
        let mut execute = Vec::new();
        let mut finish = Vec::new();
        // A *job* is one driver call: an action in flight, or several merged moves under the ID of the first.
        for id in self.rollout.jobs() {
            match self.find_need(id, local) {
                Need::Execute => execute.push(id),
                Need::Finish => finish.push(id),
                Need::Stop(unmoved) => return Some(RunnerStep::Stop(id, unmoved.clone())),
                Need::AwaitWork => {}
                Need::AwaitTime(due_ms) => wakeup.at(due_ms),
            }
        }
        if !execute.is_empty() {
            return Some(RunnerStep::Execute(execute));
        }
        if !finish.is_empty() {
            return Some(RunnerStep::Finish(self.batch(finish)));
        }
        None
    }

    fn find_need<'a>(&self, id: ActionId, local: &'a LocalProgress) -> Need<'a> {
        if local.executing.contains(&id) {
            return Need::AwaitWork;
        }
        if let Some(unmoved) = local.unmoved.get(&id) {
            return Need::Stop(unmoved);
        }
        if local.executed.contains_key(&id) {
            return self.find_need_after_success(id, local);
        }
        match local.retries.get(&id) {
            Some(retry) if retry.not_before_ms > self.now_ms => Need::AwaitTime(retry.not_before_ms),
            _ => Need::Execute,
        }
    }

    /// A move in a cache changes the owner at once, but stays in flight until the leader has copied its values, and
    /// until the *overlap* is over, in which clients can fetch values from the previous owner.
    fn find_need_after_success(&self, id: ActionId, local: &LocalProgress) -> Need<'static> {
        let overlap_ms = if self.rollout.finishes_early(id) {
            // An abort or a rollback does not wait. The state machine keeps the overlap going without the action.
            0
        } else if self.rollout.awaits_values(self.action(id)) {
            return Need::AwaitWork;
        } else if self.has_lost_overlap(id, local) {
            0
        } else {
            self.overlap_ms
        };
        match local.time_after_start(id, overlap_ms) {
            Some(overlap_end_ms) if overlap_end_ms > self.now_ms => Need::AwaitTime(overlap_end_ms),
            _ => Need::Finish,
        }
    }

    fn has_lost_overlap(&self, id: ActionId, local: &LocalProgress) -> bool {
        let mut slots = self.action(id).kind.ranges().iter().flat_map(|range| range.slots());
        slots.all(|slot| local.slots_without_overlap.contains(slot))
    }

    /// Returns the longest prefix of `ids` that fits in one Raft entry.
    fn batch(&self, ids: Vec<ActionId>) -> Vec<ActionId> {
        let mut slots = 0;
        let fits = |id: &ActionId| {
            let before = slots;
            slots += self.action(*id).kind.touched();
            // The first action with slots always fits, however large it is.
            before == 0 || slots <= self.batch_slots_max
        };
        ids.into_iter().take_while(fits).collect()
    }
}
