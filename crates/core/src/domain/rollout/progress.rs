//! The stored state of a rollout.
//!
//! It is part of the replicated state, so a new leader continues where the old one stopped.

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::domain::{
    ActionId, ActionState, Activity, Cause, DataLoss, Evidence, Instant, LeaseDelay, PlanId, Principal, RolloutActions,
    SharedMap, SlotSet,
};

/// The end that a rollout heads for, or has reached. A rollout keeps its direction while it is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RolloutDirection {
    /// It runs the remaining actions.
    Forward,
    /// It ends where it is.
    Abort,
    /// It reverts the actions that are in effect.
    Rollback,
}

impl RolloutDirection {
    /// Returns what the controller does while the rollout runs in this direction.
    #[must_use]
    pub const fn activity(self) -> Activity {
        match self {
            Self::Forward => Activity::Moving,
            Self::Abort => Activity::Aborting,
            Self::Rollback => Activity::RollingBack,
        }
    }
}

/// The progress of a plan that has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The plan being executed.
    pub plan: PlanId,
    /// The end that the rollout heads for.
    pub direction: RolloutDirection,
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
    /// The principal that started the rollout.
    pub started_by: Principal,
    /// Start time.
    pub started_at: Instant,
    /// End time.
    pub ended_at: Option<Instant>,
    /// The rate limit that an operator set while the rollout was in progress. It cannot exceed the plan's rate limit.
    pub slots_per_second: Option<u32>,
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
    /// The actions whose nodes or slots an urgent plan has changed, such as a failover that interrupted this rollout.
    /// They do not run, and a rollback leaves them out. The value says whether the action had been completed by then.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub obsolete: SharedMap<ActionId, bool>,
    /// Caches only: the rollout does not complete before this time. A move normally stays in flight during its overlap,
    /// but finishes early if an urgent plan must begin. This is when the last overlap of such moves ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap_ends_at: Option<Instant>,
    /// Caches only: the slots whose values the leader has yet to move from their previous owner. Their overlap and the
    /// rollout last until it has done that or has given up.
    #[serde(default, skip_serializing_if = "SlotSet::is_empty")]
    pub unmoved_values: SlotSet,
    /// Movers only: one entry for each route on which the last attempt has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lease_delays: Vec<LeaseDelay>,
    /// Progress of every action that was begun.
    pub actions: RolloutActions,
}

impl Rollout {
    /// Creates a rollout in which no action has begun.
    #[must_use]
    pub fn new(plan: PlanId, started_by: Principal, started_at: Instant) -> Self {
        Self {
            plan,
            direction: RolloutDirection::Forward,
            cause: None,
            reason: None,
            data_loss: DataLoss::default(),
            evidence: Evidence::default(),
            started_by,
            started_at,
            ended_at: None,
            slots_per_second: None,
            warnings: Vec::new(),
            arrived_keys: 0,
            migrated: Migrated::default(),
            obsolete: SharedMap::new(),
            overlap_ends_at: None,
            unmoved_values: SlotSet::new(),
            lease_delays: Vec::new(),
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

    /// Returns whether the direction is an abort or a rollback.
    #[must_use]
    pub const fn is_ending(&self) -> bool {
        !matches!(self.direction, RolloutDirection::Forward)
    }

    /// Returns whether the direction is an abort.
    #[must_use]
    pub const fn is_aborting(&self) -> bool {
        matches!(self.direction, RolloutDirection::Abort)
    }

    /// Returns whether the direction is a rollback.
    #[must_use]
    pub const fn is_rolling_back(&self) -> bool {
        matches!(self.direction, RolloutDirection::Rollback)
    }

    /// Returns whether the rollout has ended. Its plan may still be verifying the result.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        self.ended_at.is_some()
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
