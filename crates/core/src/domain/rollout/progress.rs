//! The stored state of a *rollout*, which is the execution of an approved plan.
//!
//! A [`Rollout`] records how far each action has come, and whether an operator has paused, aborted or rolled back the
//! whole. It is part of the replicated state, so a new leader continues where the old one stopped.
//!
//! An action is *pending* until it begins, and *in flight* while a driver executes or reverts it.

use std::ops::Deref;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::domain::{
    ActionId, Cause, DataLoss, Evidence, Instant, PlanId, Principal, PrincipalId, ShardId, SharedMap, SlotSet, Version,
};

/// The execution state of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The plan being executed.
    pub plan: PlanId,
    /// The current state.
    pub state: RolloutState,
    /// What the executor last reported as blocking or delaying the rollout. See also [`Self::effective_cause`].
    pub cause: Option<Cause>,
    /// The reason given with the pause, abort or rollback that is in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Reports of lost keys. The rollout cannot continue or roll back until an operator has acknowledged all of them.
    #[serde(default, skip_serializing_if = "DataLoss::is_empty")]
    pub data_loss: DataLoss,
    /// What the leader needs to detect the loss of moved keys, such as how far the primaries had written.
    #[serde(default, skip_serializing_if = "Evidence::is_empty")]
    pub evidence: Evidence,
    /// True if a data loss report interrupted a rollback. Resuming then continues the rollback instead of the plan.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rollback_interrupted: bool,
    /// The principal that started the rollout.
    pub started_by: Principal,
    /// Start time.
    pub started_at: Instant,
    /// End time.
    pub ended_at: Option<Instant>,
    /// The rate limit that an operator set while the rollout was in progress. It cannot exceed the plan's rate limit.
    pub slots_per_second: Option<u32>,
    /// Set after the controller state is restored from a backup, because the recorded progress may be outdated. No
    /// action runs, including those in flight, until an operator resumes, aborts or rolls back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// The most recent warnings about permanent side effects of actions, oldest first. They are kept after the rollout
    /// ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Cause>,
    /// The keys that the targets held in the slots of finished moves. A leader change loses none of this count.
    #[serde(default)]
    pub arrived_keys: u64,
    /// The data that the leaders have counted. It can lack their last seconds, so read [`Self::total_migrated`].
    #[serde(default, skip_serializing_if = "Migrated::is_empty")]
    pub migrated: Migrated,
    /// The actions whose nodes or slots an *urgent* plan has changed, such as a failover that interrupted this rollout.
    /// They count as done, and a rollback leaves them out. The map is used as a set.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub obsolete: SharedMap<ActionId, ()>,
    /// A cache move normally stays in flight during its overlap, but finishes early if an urgent plan must begin. This
    /// is when the last overlap of such moves ends. The rollout waits for that time before it completes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap_ends_at: Option<Instant>,
    /// The slots of a cache whose values the leader has yet to move from their previous owner. Their overlap and the
    /// rollout last until it has done that or has given up.
    #[serde(default, skip_serializing_if = "SlotSet::is_empty")]
    pub unmoved_values: SlotSet,
    /// Progress of every action that was begun.
    pub actions: RolloutActions,
}

impl Rollout {
    /// Creates a running rollout in which no action has begun.
    #[must_use]
    pub fn new(plan: PlanId, started_by: Principal, started_at: Instant) -> Self {
        Self {
            plan,
            state: RolloutState::Running,
            cause: None,
            reason: None,
            data_loss: DataLoss::default(),
            evidence: Evidence::default(),
            rollback_interrupted: false,
            started_by,
            started_at,
            ended_at: None,
            slots_per_second: None,
            restored: false,
            warnings: Vec::new(),
            arrived_keys: 0,
            migrated: Migrated::default(),
            obsolete: SharedMap::new(),
            overlap_ends_at: None,
            unmoved_values: SlotSet::new(),
            actions: RolloutActions::default(),
        }
    }

    /// Returns the data sent so far. Keys that no leader has counted are assumed to have the mean size of the others.
    ///
    /// `migrated` can lack what a leader had not yet committed when it failed. `arrived_keys` reveals that gap.
    #[must_use]
    pub fn total_migrated(&self) -> Migrated {
        let Migrated { keys, bytes } = self.migrated;
        let uncounted_keys = self.arrived_keys.saturating_sub(keys);
        let uncounted_bytes = bytes.checked_div(keys).unwrap_or(0).saturating_mul(uncounted_keys);
        Migrated { keys: keys + uncounted_keys, bytes: bytes.saturating_add(uncounted_bytes) }
    }

    /// Returns whether an abort or a rollback is in progress, including a rollback that is blocked.
    #[must_use]
    pub const fn is_ending(&self) -> bool {
        self.rollback_interrupted || matches!(self.state, RolloutState::Aborting | RolloutState::RollingBack)
    }

    /// Ids of the actions in one of the states, ascending.
    pub fn in_state(&self, states: &[ActionState]) -> impl Iterator<Item = ActionId> {
        // If only states in flight are asked for, read the small index instead of all actions. Exactly one of the two
        // iterators below exists.
        let can_use_index = states.iter().all(|state| state.is_in_flight());
        let indexed = can_use_index.then(|| self.actions.in_flight.iter().map(|(id, state)| (*id, *state)));
        let all = (!can_use_index).then(|| self.actions.all.iter().map(|(id, progress)| (*id, progress.state)));
        let found = indexed.into_iter().flatten().chain(all.into_iter().flatten());
        found.filter(move |(_, state)| states.contains(state)).map(|(id, _)| id)
    }

    /// Ids of the actions in flight (begun or reverting), ascending.
    pub fn in_flight(&self) -> impl Iterator<Item = ActionId> {
        self.in_state(&[ActionState::Begun, ActionState::Reverting])
    }
}

/// The lifecycle state of a rollout.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr, VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RolloutState {
    /// Actions are being started.
    Running,
    /// An operator has paused the rollout, and the actions in flight have not stopped yet.
    Pausing,
    /// No data moves until an operator resumes the rollout.
    Paused,
    /// The rollout cannot continue until the obstacle in `Rollout::cause` is gone. After a loss of keys, an operator
    /// must decide.
    Blocked,
    /// Waiting for in-flight actions before stopping.
    Aborting,
    /// Completed actions are being reverted.
    RollingBack,
    /// All actions completed and were verified.
    Succeeded,
    /// Every action is done and verified, but keys were lost.
    CompletedWithDataLoss,
    /// Every action is done and verified, but a loss of keys cannot be excluded.
    CompletedWithPossibleLoss,
    /// Stopped early. Completed moves were kept.
    Aborted,
    /// All completed actions were reverted.
    RolledBack,
}

/// An event that changes the state of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutVerb {
    /// An operator paused the rollout.
    Pause,
    /// An operator resumed the rollout, or its cause is gone. Failed actions are retried.
    Resume,
    /// The executor cannot make progress.
    Block,
    /// An operator requested an abort.
    Abort,
    /// An operator requested a rollback.
    RollBack,
    /// All actions completed and were verified.
    Succeed,
    /// The driver found evidence of lost keys.
    ReportDataLoss,
    /// Every action is done and verified, but keys were lost.
    CompleteWithDataLoss,
    /// Every action is done and verified, but keys may have been lost.
    CompleteWithPossibleLoss,
    /// The last action in flight ended after a pause.
    EndPause,
    /// The last action in flight ended after an abort.
    EndAbort,
    /// The last action was undone.
    EndRollBack,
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
    /// The principal that started the action. With the `manual` driver, no other external program can claim the action
    /// while it is in flight.
    #[serde(default)]
    pub by: Option<PrincipalId>,
    /// If the driver executes several actions as one combined migration, the id of the action that this one was added
    /// to. Set only while in flight. Combined actions finish or fail together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merged_into: Option<ActionId>,
    /// With the `manual` driver, a program of the user claims the action and moves the data. Each claim creates a new
    /// topology version, which is stored here as a fencing token: a database can refuse the writes of a program whose
    /// claim has a lower one. Set only while in flight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Version>,
    /// For a move that has stopped part of the way, the slots that were on its target at that time. Empty once the move
    /// is done or reverted.
    #[serde(default, skip_serializing_if = "SlotSet::is_empty")]
    pub moved: SlotSet,
}

/// The data that a rollout has sent between nodes, in either direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migrated {
    /// The number of keys.
    pub keys: u64,
    /// The estimated memory usage of those keys.
    pub bytes: u64,
}

impl Migrated {
    /// Returns whether nothing has been sent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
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
