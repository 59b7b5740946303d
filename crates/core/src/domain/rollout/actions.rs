//! Answers where each action of a rollout stands: whether it can begin or be reverted, and which of its slots are done.
//!
//! A move can stop part of the way. Suppose that a move of slots 0-63 is paused after slot 15. Its *completed part* is
//! then 0-15. Its active part is 16-63 if the rollout resumes, and 0-15 if it is rolled back.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::domain::{Action, ActionId, ActionState, Rollout, RolloutDirection};

impl Rollout {
    /// Returns the state of an action, or `None` if it is pending.
    #[must_use]
    pub fn state_of(&self, action: ActionId) -> Option<ActionState> {
        self.actions.get(&action).map(|progress| progress.state)
    }

    /// Returns whether an action waits to begin, or to continue after a stop.
    #[must_use]
    pub fn is_pending(&self, action: ActionId) -> bool {
        matches!(self.state_of(action), None | Some(ActionState::Stopped))
    }

    /// Returns whether an urgent plan has made it impossible to run or to revert an action.
    #[must_use]
    pub fn is_obsolete(&self, action: ActionId) -> bool {
        self.obsolete.contains_key(&action)
    }

    /// Returns whether an urgent plan has kept an action from being completed. Its state is `Done` all the same.
    #[must_use]
    pub fn is_skipped(&self, action: ActionId) -> bool {
        self.obsolete.get(&action) == Some(&false)
    }

    /// Returns whether an action is not in flight, and has left a change that a rollback must undo.
    #[must_use]
    pub fn is_revertible(&self, action: ActionId) -> bool {
        let Some(progress) = self.actions.get(&action) else { return false };
        match progress.state {
            ActionState::Done => !self.is_obsolete(action),
            ActionState::Stopped => true,
            ActionState::Failed => !progress.moved.is_empty(),
            ActionState::Begun | ActionState::Reverting | ActionState::Reverted => false,
        }
    }

    /// Returns whether a rollback would have an action to begin.
    #[must_use]
    pub fn has_revertible(&self) -> bool {
        self.actions.keys().any(|id| self.is_revertible(*id))
    }

    /// Returns whether an action waits to begin in the direction that the rollout has now.
    #[must_use]
    pub fn is_queued(&self, action: ActionId) -> bool {
        if self.is_rolling_back() { self.is_revertible(action) } else { self.is_pending(action) }
    }

    /// Returns the part of `action` that is in effect: all of it if it is done, and the moved slots if it has stopped.
    /// A part that is being reverted does not count.
    #[must_use]
    pub fn completed_part<'a>(&self, action: &'a Action) -> Option<Cow<'a, Action>> {
        let progress = self.actions.get(&action.id)?;
        match progress.state {
            ActionState::Done if !self.is_skipped(action.id) => Some(Cow::Borrowed(action)),
            ActionState::Reverting => None,
            _ if progress.moved.is_empty() => None,
            _ => Some(Cow::Owned(action.filter_slots(|slot| progress.moved.contains(slot)))),
        }
    }

    /// Returns the part of `action` that is in flight, or that would begin next. After a stop, this is the rest of the
    /// move, or the moved slots in a rollback.
    #[must_use]
    pub fn active_part<'a>(&self, action: &'a Action) -> Cow<'a, Action> {
        let Some(progress) = self.actions.get(&action.id).filter(|progress| !progress.moved.is_empty()) else {
            return Cow::Borrowed(action);
        };
        let is_reverting = match progress.state {
            ActionState::Begun => false,
            ActionState::Reverting => true,
            // The action is not in flight, so the direction of the rollout decides which part is next.
            _ => self.is_rolling_back(),
        };
        if is_reverting {
            Cow::Owned(action.filter_slots(|slot| progress.moved.contains(slot)))
        } else {
            Cow::Owned(action.filter_slots(|slot| !progress.moved.contains(slot)))
        }
    }

    /// Whether a cache move in flight finishes before its overlap ends, so that an abort or a rollback need not wait.
    ///
    /// In a rollback, that applies only to the moves that still run forward. A move that is being reverted keeps its
    /// overlap.
    #[must_use]
    pub fn finishes_early(&self, action: ActionId) -> bool {
        match self.direction {
            RolloutDirection::Abort => true,
            RolloutDirection::Rollback => self.state_of(action) == Some(ActionState::Begun),
            RolloutDirection::Forward => false,
        }
    }

    /// Returns whether the leader has yet to move the values of a slot of `action`.
    #[must_use]
    pub fn awaits_values(&self, action: &Action) -> bool {
        action.kind.ranges().iter().any(|range| self.unmoved_values.overlaps(*range))
    }

    /// Returns the id of the job that executes action `id`. A job is one or more actions that the driver runs together.
    /// Its id is that of the action into which the others were merged.
    #[must_use]
    pub fn job_of(&self, id: ActionId) -> ActionId {
        self.actions.get(&id).and_then(|progress| progress.merged_into).unwrap_or(id)
    }

    /// Ids of the actions in flight that are not merged into another, ascending.
    pub fn jobs(&self) -> impl Iterator<Item = ActionId> {
        self.in_flight().filter(|id| self.job_of(*id) == *id)
    }

    /// Returns `ids`, followed by the actions that are merged with any of them.
    #[must_use]
    pub fn with_merged(&self, ids: &[ActionId]) -> Vec<ActionId> {
        let jobs: BTreeSet<ActionId> = ids.iter().map(|id| self.job_of(*id)).collect();
        let others = self.in_flight().filter(|id| jobs.contains(&self.job_of(*id)) && !ids.contains(id));
        ids.iter().copied().chain(others).collect()
    }
}
