//! Orders the actions that may begin by the plan's *waves*, which are groups of actions that can run concurrently.
//!
//! An action need not wait for the earlier waves, except around a wave of joins or removals. With the waves
//! `[join] [move 1] [move 2] [remove]`, the join runs alone, then both moves may begin, and the removal waits for both.
//! A rollback goes through the waves from last to first.

use slotkeeper_core::domain::{ActionId, ActionKind, ActionState, Activity, PlanState};

use super::{LocalProgress, Scheduler};

impl Scheduler<'_> {
    /// Returns the actions of the waves that may begin now, in the order in which they should.
    pub(super) fn list_candidates(&self, local: &LocalProgress) -> Vec<ActionId> {
        // The plan removes replicas before their primary, but a failover can have swapped their roles. The removal of a
        // node that now has replicas therefore goes to the end.
        let removes_followed_primary = |id: &ActionId| match &self.action(*id).kind {
            ActionKind::Remove { node } => local.followed_primaries.contains(node),
            _ => false,
        };
        let (postponed, mut waves): (Vec<_>, Vec<_>) =
            self.body.waves.iter().partition(|wave| wave.first().is_some_and(removes_followed_primary));
        waves.extend(postponed);
        if self.is_rolling_back() {
            waves.reverse();
        }
        waves.truncate(self.count_open_waves(&waves));

        let mut candidates = Vec::new();
        for wave in waves {
            if self.is_rolling_back() {
                candidates.extend(wave.iter().rev());
            } else {
                candidates.extend(wave);
            }
        }
        candidates
    }

    /// Returns how many of `waves` may begin actions. A wave of joins or removals runs alone, because each action
    /// works with the members that the cluster had when it began.
    fn count_open_waves(&self, waves: &[&Vec<ActionId>]) -> usize {
        let mut has_unfinished = false;
        for (index, wave) in waves.iter().enumerate() {
            let runs_alone = wave.first().is_some_and(|id| self.action(*id).kind.changes_membership());
            if runs_alone && has_unfinished {
                // This wave waits for the earlier ones.
                return index;
            }
            has_unfinished = has_unfinished || !wave.iter().all(|id| self.is_finished(*id));
            if runs_alone && has_unfinished {
                // The later waves wait for this one.
                return index + 1;
            }
        }
        waves.len()
    }

    /// Returns whether the rollout, in its current direction, has nothing more to do for this action.
    fn is_finished(&self, id: ActionId) -> bool {
        let state = self.rollout.state_of(id);
        if self.state == PlanState::Running(Activity::Moving) {
            return state == Some(ActionState::Done);
        }
        !state.is_some_and(ActionState::is_in_flight) && !self.rollout.is_revertible(id)
    }
}
