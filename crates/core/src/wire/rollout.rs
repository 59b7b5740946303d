//! The bodies that show and steer a rollout.
//!
//! With the `manual` driver, movers execute the actions:
//!
//! 1. A mover calls the action's `begin` endpoint. It gets a lease on the action. Each lease has a higher [`Fence`]
//!    than the previous one, so that a mover whose lease has expired can be refused.
//! 2. It copies the data, and sends a [`RenewRequest`] regularly so that the lease does not expire.
//! 3. It sends a [`DoneRequest`] or a [`FailedRequest`].
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::plan::ActionView;
#[cfg(feature = "openapi")]
use super::schema;
use super::{CauseView, DataLossView, NodeStatusView, Text, Timestamp};
use crate::domain::{
    Ack, Action, ActionState, Address, Invalid, Migrated, PlanBody, PlanId, PlanState, Principal, PrincipalId, Remedy,
    Rollout, RolloutDirection, ShardId, SlotRange, Version,
};

/// The execution state of an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ActionStatus {
    /// Not started.
    Pending,
    /// In progress.
    Begun,
    /// Completed.
    Done,
    /// Stopped part of the way, for example by a pause. The target owns the slots in `moved`, or a new replica still
    /// copies.
    Stopped,
    /// Failed. The source still owns the slots, except those in `moved`.
    Failed,
    /// Being rolled back.
    Reverting,
    /// Rolled back.
    Reverted,
    /// An urgent plan has changed the action's nodes or slots, so it can neither run nor be rolled back.
    Obsolete,
}

/// The fencing number of a lease, as `GENERATION.EPOCH`. It is the topology version that the lease has created, so it
/// only rises, also across a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(value_type = String, pattern = "^(0|[1-9][0-9]{0,17})\\.(0|[1-9][0-9]{0,17})$"))]
#[serde(try_from = "String", into = "String")]
pub struct Fence(pub Version);

impl TryFrom<String> for Fence {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse().map(Self)
    }
}

impl From<Fence> for String {
    fn from(fence: Fence) -> Self {
        fence.0.to_string()
    }
}

/// An action and its execution state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RolloutAction {
    /// The action.
    #[serde(flatten)]
    pub action: ActionView,
    /// Execution state.
    pub state: ActionStatus,
    /// Time of the last state change. Omitted while the action is pending.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// Number of attempts started.
    pub attempts: u32,
    /// ID of the principal that started the latest attempt. No other principal can lease the action while it is in flight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub by: Option<PrincipalId>,
    /// The fencing number of the mover's lease. Present only while the action is in flight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    /// For a completed `set_replica_of`, the shard to which a rollback returns the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub came_from: Option<ShardId>,
    /// For a move that has stopped part of the way, the inclusive slot ranges that were on its target at that time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
    pub moved: Vec<SlotRange>,
    /// Why the last attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<CauseView>,
}

/// Rollout progress counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProgressBody {
    /// Number of actions in the plan.
    pub actions_total: u32,
    /// Actions completed and not rolled back.
    pub actions_done: u32,
    /// Actions that were left out, because an urgent plan has made them impossible.
    #[serde(default)]
    pub actions_skipped: u32,
    /// Actions in progress.
    pub actions_in_flight: u32,
    /// Actions that failed.
    pub actions_failed: u32,
    /// Number of slots to move or repair.
    pub slots_total: u32,
    /// Slots in completed actions, and the moved slots of stopped ones.
    pub slots_done: u32,
    /// Slots in actions that are in progress.
    pub slots_in_flight: u32,
    /// Keys that the driver or the movers have sent, including those of actions in progress and of a rollback.
    #[serde(default)]
    pub keys_moved: u64,
    /// Estimated memory usage of those keys.
    #[serde(default)]
    pub bytes_moved: u64,
    /// The plan's estimate of the keys to move, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys_est: Option<u64>,
}

/// A node that is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnhealthyNode {
    /// The node's `HOST:PORT`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub address: Address,
    /// What the node is doing.
    pub status: NodeStatusView,
}

/// The execution of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RolloutView {
    /// Plan ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub plan: PlanId,
    /// The state of the plan.
    #[serde(flatten, with = "super::plan_state")]
    #[cfg_attr(feature = "openapi", schema(value_type = super::StateView))]
    pub state: PlanState,
    /// Whether the plan cannot go on without a person, for example for an approval or after a pause.
    pub needs_person: bool,
    /// The end that the rollout heads for, or has reached. A stopped rollout resumes in this direction.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::rollout_direction))]
    pub direction: RolloutDirection,
    /// What blocks or delays the rollout. After the rollout has ended, this is set only if it lost data.
    pub cause: Option<CauseView>,
    /// What the rollout waits for. Omitted while it makes progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<super::WaitView>,
    /// While there is a `cause`, up to ten nodes that are not healthy now, most urgent first. Only in responses to
    /// `GET`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unhealthy_nodes: Vec<UnhealthyNode>,
    /// The reason given with the pause, abort or rollback that is in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// All evidence of lost keys, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_loss: Vec<DataLossView>,
    /// After data loss, a request to resume or roll back must include this value in `acks`. The value changes with each
    /// new entry in `data_loss`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub required_ack: Option<Ack>,
    /// The latest 16 warnings, oldest first. The audit log also has the earlier ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<CauseView>,
    /// Principal that started the rollout.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub started_by: Principal,
    /// Start time.
    pub started_at: Timestamp,
    /// End time, or `null` while the rollout is active.
    pub ended_at: Option<Timestamp>,
    /// The rate limit that an operator has set for this rollout, or `null` if only the plan's own limit applies.
    pub slots_per_second: Option<u32>,
    /// Rate limit approved with the plan.
    pub slots_per_second_max: Option<u32>,
    /// Estimated remaining time in seconds, as `[min, max]`. It follows the plan's estimate at first, and then the
    /// measured speed, and includes the time in which the windows are closed. Omitted if neither is known, if the rollout
    /// is not running or rolling back, or if other work goes first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<u64>>))]
    pub eta_seconds: Option<(u64, u64)>,
    /// Start of the next maintenance window. Present only while the rollout is waiting for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_window_at: Option<Timestamp>,
    /// With the `cache` driver, when the last overlap of the moves in flight ends. Their slots already have their new
    /// owners.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap_ends_at: Option<Timestamp>,
    /// Progress counters.
    pub progress: ProgressBody,
    /// In-flight and failed actions. The plan's `actions` endpoint lists all actions.
    pub actions: Vec<RolloutAction>,
}

/// The response to a mover's lease or report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseResponse {
    /// Cluster generation after the request.
    pub generation: u64,
    /// Cluster epoch after the request.
    pub epoch: u64,
    /// The rollout, with only the action of the lease.
    pub rollout: RolloutView,
}

/// Pauses, resumes, aborts or rolls back a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SteerRequest {
    /// Warnings to acknowledge, such as `stale-cache` when rolling back with the `cache` driver.
    #[serde(default, deserialize_with = "super::known_acks::deserialize", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Text>, max_items = 256))]
    pub acks: Vec<Ack>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// A request body that contains only an optional reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReasonRequest {
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// Sets or removes a rollout's throttle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ThrottleRequest {
    /// Maximum slots to move per second. Cannot exceed the limit approved with the plan. `null` restores that limit.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1_000_000))]
    pub slots_per_second: Option<u32>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// Renews a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RenewRequest {
    /// The fencing number of the lease.
    pub fence: Fence,
    /// The number of keys that the mover has copied since its last report.
    #[serde(default)]
    pub keys: u32,
    /// The size of those keys and their values in bytes.
    #[serde(default)]
    pub bytes: u64,
}

/// Reports a completed action. Sent by the mover, the external program that executes actions for the `manual` driver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DoneRequest {
    /// The fencing number of the lease. Only an admin may omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    /// The number of keys that the mover has copied since its last report.
    #[serde(default)]
    pub keys: u32,
    /// The size of those keys and their values in bytes.
    #[serde(default)]
    pub bytes: u64,
    /// `true` if the caller rolled the action back, `false` if it executed the action. Send `true` if the `begin`
    /// endpoint returned the state `reverting`, and `false` if it returned `begun`. A mismatch is rejected, so that a
    /// delayed report of the execution cannot mark a later rollback as done. If omitted, this check is skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undone: Option<bool>,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// Reports a failed action. Sent by the mover, the external program that executes actions for the `manual` driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct FailedRequest {
    /// The fencing number of the lease. Only an admin may omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    /// Whether the failure may be temporary. The lease then ends as if it had expired.
    #[serde(default)]
    pub retry: bool,
    /// Error message.
    pub error: Text,
}

impl ThrottleRequest {
    /// Validates the rate limit.
    ///
    /// # Errors
    /// Returns [`super::FieldError`] if the rate is out of range.
    pub fn validate(&self) -> Result<(), super::FieldError> {
        match self.slots_per_second {
            Some(rate) if !(1..=1_000_000).contains(&rate) => {
                Err(super::FieldError::new("slots_per_second", "must be between 1 and 1000000"))
            }
            _ => Ok(()),
        }
    }
}

impl RolloutView {
    /// Returns whether the rollout has ended. Its plan may still be verifying the result.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        self.ended_at.is_some()
    }

    /// Returns whether the direction is an abort or a rollback.
    #[must_use]
    pub const fn is_ending(&self) -> bool {
        !matches!(self.direction, RolloutDirection::Forward)
    }

    /// Returns whether the rollout still aims to run all of its actions.
    #[must_use]
    pub const fn aims_to_finish(&self) -> bool {
        !self.has_ended() && !self.is_ending()
    }
    /// Returns the suggested next step for the operator, if the rollout's `cause` includes one.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        self.cause.as_ref()?.hint.as_deref()
    }

    /// Returns the typed form of [`Self::hint`].
    #[must_use]
    pub fn remedy(&self) -> Option<Remedy> {
        self.cause.as_ref()?.remedy()
    }
}

impl RolloutAction {
    /// Returns the suggested next step for the operator, if the action's `error` includes one.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        self.error.as_ref()?.hint.as_deref()
    }

    /// Returns the typed form of [`Self::hint`].
    #[must_use]
    pub fn remedy(&self) -> Option<Remedy> {
        self.error.as_ref()?.remedy()
    }

    /// Builds the view of `action` in the `pending` state, before it has ever begun.
    #[must_use]
    pub fn pending(action: &Action) -> Self {
        Self {
            action: action.into(),
            state: ActionStatus::Pending,
            since: None,
            attempts: 0,
            by: None,
            fence: None,
            came_from: None,
            moved: Vec::new(),
            error: None,
        }
    }

    /// Combines a plan action with its progress in `rollout`.
    #[must_use]
    pub fn new(action: &Action, rollout: &Rollout) -> Self {
        let Some(progress) = rollout.actions.get(&action.id) else { return Self::pending(action) };
        let state = if rollout.is_obsolete(action.id) { ActionStatus::Obsolete } else { progress.state.into() };
        Self {
            action: action.into(),
            state,
            since: Some(progress.since.into()),
            attempts: progress.attempts,
            by: progress.by.clone(),
            fence: progress.fence.map(Fence),
            came_from: progress.came_from.clone(),
            moved: progress.moved.ranges(),
            error: progress.error.as_ref().map(|error| CauseView::of_action_error(error, rollout)),
        }
    }
}

impl ProgressBody {
    /// Counts actions and slots by state.
    #[must_use]
    pub fn new(body: &PlanBody, rollout: &Rollout) -> Self {
        let Migrated { keys: keys_moved, bytes: bytes_moved } = rollout.total_migrated();
        let mut progress = Self { keys_moved, bytes_moved, keys_est: body.summary.keys_est, ..Self::default() };
        for action in &body.actions {
            progress.actions_total += 1;
            progress.slots_total += count_slots(action);
            // `part` is the whole action if it is done, or the slots that it had moved when it stopped.
            if let Some(part) = rollout.completed_part(action) {
                progress.slots_done += count_slots(&part);
            }
            match rollout.state_of(action.id) {
                Some(ActionState::Done) if rollout.is_skipped(action.id) => progress.actions_skipped += 1,
                Some(ActionState::Done) => progress.actions_done += 1,
                Some(ActionState::Begun | ActionState::Reverting) => {
                    progress.actions_in_flight += 1;
                    progress.slots_in_flight += count_slots(&rollout.active_part(action));
                }
                Some(ActionState::Failed) => progress.actions_failed += 1,
                Some(ActionState::Stopped | ActionState::Reverted) | None => {}
            }
        }
        progress
    }
}

fn count_slots(action: &Action) -> u32 {
    u32::try_from(action.kind.touched()).expect("a slot count fits in u32: it is at most 16384")
}

impl From<ActionState> for ActionStatus {
    fn from(state: ActionState) -> Self {
        match state {
            ActionState::Begun => Self::Begun,
            ActionState::Done => Self::Done,
            ActionState::Stopped => Self::Stopped,
            ActionState::Failed => Self::Failed,
            ActionState::Reverting => Self::Reverting,
            ActionState::Reverted => Self::Reverted,
        }
    }
}
