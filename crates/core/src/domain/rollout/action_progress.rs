//! How far each action of a rollout has come.
//!
//! An action has no record until it begins. It is in flight while a driver executes or reverts it.

use std::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::domain::{ActionId, Cause, Instant, PrincipalId, ShardId, SharedMap, SlotSet, Version};

/// Progress of one action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionProgress {
    /// The current state.
    pub state: ActionState,
    /// Time of the last state change.
    pub since: Instant,
    /// Number of times the action was started.
    pub attempts: u32,
    /// Why the last attempt failed.
    pub error: Option<Cause>,
    /// For a completed `SetReplicaOf`, the node's previous shard. Needed for rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub came_from: Option<ShardId>,
    /// The principal that started the action. With the `manual` driver, no other external program can lease the action
    /// while it is in flight.
    #[serde(default)]
    pub by: Option<PrincipalId>,
    /// If the driver executes several actions as one combined migration, the id of the action that this one was added
    /// to. Set only while in flight. Combined actions finish or fail together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merged_into: Option<ActionId>,
    /// With the `manual` driver, a mover leases the action and moves the data. Each lease creates a new topology
    /// version, which is stored here as a fencing token: a database can refuse the writes of a mover whose lease has a
    /// lower one. Set only while in flight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Version>,
    /// For a move that has stopped part of the way, the slots that were on its target at that time. Empty once the move
    /// is done or reverted.
    #[serde(default, skip_serializing_if = "SlotSet::is_empty")]
    pub moved: SlotSet,
}

/// The wait after a mover's failed attempt, during which no action on the same route can be leased.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseDelay {
    /// The action that has failed last.
    pub action: ActionId,
    /// Time of that failure.
    pub since: Instant,
    /// The length of the wait.
    pub wait_ms: u64,
    /// The mover's error, if it will try again.
    pub cause: Option<Cause>,
}

impl LeaseDelay {
    /// Returns how much of the wait is left at `now`.
    #[must_use]
    pub const fn remaining_ms(&self, now: Instant) -> u64 {
        self.since.plus_ms(self.wait_ms).since_ms(now)
    }
}

/// The state of a started action. Pending actions have no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ActionState {
    /// The start is committed and the driver is executing the action.
    Begun,
    /// Done.
    Done,
    /// The move has stopped part of the way, for example for a pause. The target owns some of its slots, and no slot is
    /// left `MIGRATING` or `IMPORTING`.
    Stopped,
    /// The action failed. The source still owns the slots that this attempt was to move.
    Failed,
    /// Being undone.
    Reverting,
    /// Undone.
    Reverted,
}

impl ActionState {
    /// Whether the action is being executed or reverted.
    #[must_use]
    pub const fn is_in_flight(self) -> bool {
        matches!(self, Self::Begun | Self::Reverting)
    }
}

/// The progress of all started actions. In-flight actions have a separate index, so that listing them does not require
/// a scan of all completed actions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "SharedMap<ActionId, ActionProgress>", into = "SharedMap<ActionId, ActionProgress>")]
pub struct RolloutActions {
    all: SharedMap<ActionId, ActionProgress>,
    /// An index of the entries in `all` that are in flight. Rebuilt on deserialization.
    in_flight: SharedMap<ActionId, ActionState>,
}

impl RolloutActions {
    /// Returns the actions in one of `states`, ascending.
    pub(super) fn in_state(&self, states: &[ActionState]) -> impl Iterator<Item = ActionId> {
        // Read either the small index or all actions. The other of the two iterators is `None`.
        let index_suffices = states.iter().all(|state| state.is_in_flight());
        let indexed = index_suffices.then(|| self.in_flight.iter().map(|(id, state)| (*id, *state)));
        let all = (!index_suffices).then(|| self.all.iter().map(|(id, progress)| (*id, progress.state)));
        let candidates = indexed.into_iter().flatten().chain(all.into_iter().flatten());
        candidates.filter(move |(_, state)| states.contains(state)).map(|(id, _)| id)
    }

    /// Sets the progress of an action.
    pub fn insert(&mut self, id: ActionId, progress: ActionProgress) {
        if progress.state.is_in_flight() {
            self.in_flight.insert(id, progress.state);
        } else {
            self.in_flight.remove(&id);
        }
        self.all.insert(id, progress);
    }

    /// Lets the failed actions begin again. A move that had already moved some slots becomes `Stopped`, so that those
    /// stay on record.
    pub fn forget_failed(&mut self) {
        for (id, progress) in &self.all.clone() {
            if progress.state != ActionState::Failed {
                continue;
            }
            if progress.moved.is_empty() {
                self.remove(*id);
            } else {
                self.insert(*id, ActionProgress { state: ActionState::Stopped, error: None, ..progress.clone() });
            }
        }
    }

    /// Makes an action pending again.
    pub fn remove(&mut self, id: ActionId) {
        self.in_flight.remove(&id);
        self.all.remove(&id);
    }
}

impl Deref for RolloutActions {
    type Target = SharedMap<ActionId, ActionProgress>;
    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl PartialEq for RolloutActions {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl Eq for RolloutActions {}

impl FromIterator<(ActionId, ActionProgress)> for RolloutActions {
    fn from_iter<I: IntoIterator<Item = (ActionId, ActionProgress)>>(actions: I) -> Self {
        actions.into_iter().collect::<SharedMap<_, _>>().into()
    }
}

impl From<SharedMap<ActionId, ActionProgress>> for RolloutActions {
    fn from(all: SharedMap<ActionId, ActionProgress>) -> Self {
        let states = all.iter().map(|(id, progress)| (*id, progress.state));
        let in_flight = states.filter(|(_, state)| state.is_in_flight()).collect();
        Self { all, in_flight }
    }
}

impl From<RolloutActions> for SharedMap<ActionId, ActionProgress> {
    fn from(actions: RolloutActions) -> Self {
        actions.all
    }
}
