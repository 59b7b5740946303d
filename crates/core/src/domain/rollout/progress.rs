//! The stored state of a *rollout*, which is the execution of an approved plan.
//!
//! It is part of the replicated state, so a new leader continues where the old one stopped.

use serde::{Deserialize, Serialize};

use crate::domain::{
    ActionId, ActionState, Cause, DataLoss, Evidence, Instant, PlanId, Principal, RolloutActions, RolloutState,
    SharedMap, SlotSet,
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
    /// The number of keys that the targets held in the slots of finished moves. It survives a change of the leader.
    #[serde(default)]
    pub arrived_keys: u64,
    /// The data sent, without what a failed leader had not yet committed. [`Self::total_migrated`] adds that.
    #[serde(default, skip_serializing_if = "Migrated::is_empty")]
    pub migrated: Migrated,
    /// The actions whose nodes or slots an *urgent* plan has changed, such as a failover that interrupted this rollout.
    /// They count as done, and a rollback leaves them out. The map is used as a set.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub obsolete: SharedMap<ActionId, ()>,
    /// Caches only: the rollout does not complete before this time. A move normally stays in flight while clients can
    /// fetch values from the previous owner (the *overlap*), but finishes early if an urgent plan must begin. This is
    /// when the last overlap of such moves ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap_ends_at: Option<Instant>,
    /// Caches only: the slots whose values the leader has yet to move from their previous owner. Their overlap and the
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

    /// Returns the data sent so far, including what a failed leader had counted but not committed.
    ///
    /// If `migrated` has 900 keys of 90,000 bytes but 1,000 keys have arrived, the other 100 are assumed to have the
    /// same mean size. The result is 1,000 keys of 100,000 bytes.
    #[must_use]
    pub fn total_migrated(&self) -> Migrated {
        let Migrated { keys, bytes } = self.migrated;
        let uncounted_keys = self.arrived_keys.saturating_sub(keys);
        let mean_key_bytes = bytes.checked_div(keys).unwrap_or(0);
        let uncounted_bytes = mean_key_bytes.saturating_mul(uncounted_keys);
        Migrated { keys: keys + uncounted_keys, bytes: bytes.saturating_add(uncounted_bytes) }
    }

    /// Returns whether an abort or a rollback is in progress, including a rollback that is blocked.
    #[must_use]
    pub const fn is_ending(&self) -> bool {
        self.rollback_interrupted || matches!(self.state, RolloutState::Aborting | RolloutState::RollingBack)
    }

    /// Ids of the actions in one of the states, ascending.
    pub fn in_state(&self, states: &[ActionState]) -> impl Iterator<Item = ActionId> {
        self.actions.in_state(states)
    }

    /// Ids of the actions in flight (begun or reverting), ascending.
    pub fn in_flight(&self) -> impl Iterator<Item = ActionId> {
        self.in_state(&[ActionState::Begun, ActionState::Reverting])
    }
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
