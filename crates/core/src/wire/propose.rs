//! Plan proposal requests and responses. The plan document is defined in `plan`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::plan::{GoalView, PlanView};
#[cfg(feature = "openapi")]
use super::schema;
use super::{
    DesiredState, FieldError, LimitsPatch, NodeRef, NodeSpec, PlanSummary, Revision, ShardRef, StatisticsView, Text,
    Timestamp,
};
use crate::domain::{
    Address, Digest, NodeId, Objective, PlanId, PlanState, Principal, RolloutState, SlotRange, SlotSet, Weight,
};

/// A request for one plan. Its changes have no effect until the plan starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "one field per JSON field")]
pub struct PlanRequest {
    /// The state that the cluster should reach. Cannot be combined with `add`, `drain`, `drain_shards` or `reweight`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub desired: Option<DesiredState>,
    /// Nodes to add. `"HOST:PORT"` is short for an entry that has only `address`.
    #[serde(default, deserialize_with = "super::node::deserialize_specs", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 4096))]
    pub add: Vec<NodeSpec>,
    /// Nodes to drain, by ID or `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, max_items = 4096))]
    pub drain: Vec<NodeRef>,
    /// Whether the nodes in `drain` are dead. The plan then gives up the keys that only they have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub lost: bool,
    /// Shards to drain, including all their nodes, by ID or by the `HOST:PORT` of a node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, max_items = 4096))]
    pub drain_shards: Vec<ShardRef>,
    /// Whether the drained nodes stay in the cluster. By default, the plan ends with their removal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub keep: bool,
    /// Whether to stop each server after its removal. Needs the `redis` driver.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub shutdown: bool,
    /// Whether to start the plan as soon as it is approved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub start: bool,
    /// An open plan of the caller that this request corrects. Nothing carries over from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::Name>))]
    pub replaces: Option<PlanId>,
    /// New weights, by the shard's ID or the `HOST:PORT` of one of its nodes.
    #[serde(
        default,
        deserialize_with = "super::distinct_keys::deserialize",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, schema::WeightNumber>))]
    pub reweight: BTreeMap<ShardRef, Weight>,
    /// Moves these slots and no others. Their shard can be one that `add` or `desired` adds. Cannot be combined with
    /// a drain, `reweight`, `goal` or `objective`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_slots: Option<SlotMoveRequest>,
    /// Asks for a rebalance of all shards. Without it, slots move only onto new or empty shards, off draining ones, and
    /// to or from those whose settings change. If no change is requested, it defaults to `balance`,
    /// except with `start`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub goal: Option<GoalView>,
    /// What to minimize when choosing which slots to move: the number of slot `ranges` (default), the `bytes` moved or
    /// the number of slot `moves`. Minimizing `bytes` requires `statistics`. Minimizing `moves` makes a difference only
    /// for the `balance_load` goal, where the default may move up to 10% more data to keep slots contiguous.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::objective, required = false))]
    pub objective: Option<Objective>,
    /// Per-slot statistics. They are used for this plan only and are not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statistics: Option<StatisticsView>,
    /// Overrides for the rollout limits in the cluster policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<LimitsPatch>,
    /// ID of a finished plan to revert. Can only be combined with `reason` and `limits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::Name>))]
    pub revert: Option<PlanId>,
    /// Whether to propose a repair plan, which changes the servers to match the slot owners, replicas and nodes that
    /// the controller has recorded. A slot with no recorded owner is assigned to the shard that serves it, or else to
    /// that of the nearest slot. Can be combined with `drain` and `lost` for the nodes to give up, and with `add` for
    /// servers that have dropped out of the cluster and may hold its keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub repair: bool,
    /// Whether the repair deletes stray keys instead of moving them to the owners of their slots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub discard_stray_keys: bool,
    /// Like `repair`, but only for what stands in the way of a change: it reconnects nodes, closes open slots, and makes
    /// the nodes forget servers that were reset. Failed nodes and unassigned slots stay as they are.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub clean_up: bool,
    /// Makes a replica the primary of its shard. Can only be combined with `reason` and `limits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switchover: Option<SwitchoverRequest>,
    /// Whether to spread the primaries evenly over zones and hosts, with the fewest switchovers. Can only be combined
    /// with `reason` and `limits`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub balance_primaries: bool,
    /// Reason to record in the plan and the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

/// Slots to move to one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SlotMoveRequest {
    /// Inclusive slot ranges that do not overlap. Slots that the shard already owns stay.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::SlotPair>, min_items = 1))]
    pub ranges: Vec<SlotRange>,
    /// The shard's ID, or the `HOST:PORT` of one of its nodes.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub to: ShardRef,
}

impl SlotMoveRequest {
    /// Returns the slots of `ranges`.
    ///
    /// # Errors
    /// Returns [`FieldError`] if there is no range, or if two overlap.
    pub fn slots(&self) -> Result<SlotSet, FieldError> {
        const FIELD: &str = "move_slots.ranges";
        if self.ranges.is_empty() {
            return Err(FieldError::new(FIELD, "must list a slot"));
        }
        SlotSet::from_ranges(self.ranges.iter().copied()).map_err(|invalid| FieldError::in_field(FIELD, &invalid))
    }
}

/// A planned change of a shard's primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SwitchoverRequest {
    /// The shard's ID, or the `HOST:PORT` of one of its nodes.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub shard: ShardRef,
    /// The new primary, by ID or `HOST:PORT`. Defaults to the synchronized replica that spreads the primaries best.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub to: Option<NodeRef>,
}

/// The result of a plan operation or dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanResponse {
    /// Cluster generation after the request.
    pub generation: u64,
    /// Cluster epoch after the request.
    pub epoch: u64,
    /// The plan, or `null` if no action is needed.
    pub plan: Option<PlanSummary>,
    /// The complete plan. Present only for a dry run, whose plan is not stored and cannot be read from `plan.href`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub document: Option<PlanView>,
    /// Explains why no plan was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_plan_reason: Option<String>,
    /// Whether the request changes a node's state, removes a node or withdraws a plan, although it gets no plan.
    /// `notes` says which.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub acts_at_once: bool,
    /// Why a request that gets no plan is not fulfilled, such as a listed node that is down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shortfalls: Vec<super::ShortfallView>,
    /// Warnings about the servers and the request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The `HOST:PORT` of each node that `desired` neither lists nor drains.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub unlisted: Vec<Address>,
    /// The `HOST:PORT` of each listed server that must leave the cluster before it can take its place in `desired`.
    /// This plan drains and removes them. The controller then proposes a follow-up that adds them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub rejoining: Vec<Address>,
}

/// A brief description of a plan, used in plan lists and event streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanItem {
    /// Plan ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Name))]
    pub id: PlanId,
    /// Lifecycle state.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::plan_state))]
    pub state: PlanState,
    /// Plan digest, required to approve the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DigestText))]
    pub digest: Digest,
    /// What the plan does, such as `Add 10.0.0.4:6379`. The wording may change between versions.
    pub title: String,
    /// Planning goal.
    pub goal: GoalView,
    /// Reason given by the author. May be empty.
    pub reason: String,
    /// Number of slots that change owner.
    pub slots: u32,
    /// Whether the plan reaches its goal and the number of moved slots equals the lower bound.
    pub minimal: bool,
    /// Epoch that the plan was computed from.
    pub base_epoch: u64,
    /// Approvals received.
    pub approvals: Vec<super::plan::ApprovalView>,
    /// Number of approvals required.
    pub approvals_required: u8,
    /// Why the request is not fulfilled, although the plan has nothing left to do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shortfalls: Vec<super::ShortfallView>,
    /// Principal that proposed the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Principal))]
    pub author: Principal,
    /// Creation time.
    pub created_at: Timestamp,
    /// Deadline for approving and starting the plan.
    pub expires_at: Timestamp,
    /// Rollout state. Omitted until the plan is started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::rollout_state))]
    pub rollout_state: Option<RolloutState>,
    /// Revision of the plan's record.
    pub revision: Revision,
}

impl PlanRequest {
    /// Returns whether the request names no change and no special kind of plan. It may have a goal and other options.
    #[must_use]
    pub fn has_only_options(&self) -> bool {
        let is_special = self.revert.is_some()
            || self.repair
            || self.clean_up
            || self.switchover.is_some()
            || self.balance_primaries;
        !is_special && self.desired.is_none() && self.move_slots.is_none() && !self.changes_nodes()
    }

    fn changes_nodes(&self) -> bool {
        !(self.add.is_empty() && self.drain.is_empty() && self.drain_shards.is_empty() && self.reweight.is_empty())
    }

    fn validate_move(&self) -> Result<(), FieldError> {
        let Some(named) = &self.move_slots else { return Ok(()) };
        let drains =
            |desired: &DesiredState| desired.prune || !desired.drain.is_empty() || !desired.drain_shards.is_empty();
        let has_drain =
            !self.drain.is_empty() || !self.drain_shards.is_empty() || self.desired.as_ref().is_some_and(drains);
        if has_drain || !self.reweight.is_empty() || self.goal.is_some() || self.objective.is_some() {
            return Err(FieldError::new("move_slots", "cannot be combined with a drain, reweight, goal or objective"));
        }
        named.slots().map(drop)
    }

    /// Validates constraints that deserialization does not enforce.
    ///
    /// # Errors
    /// Returns [`FieldError`] if a list has duplicates, or if it has fields that cannot be combined.
    pub fn validate(&self) -> Result<(), FieldError> {
        let check_unique = |field: &str, mut ids: Vec<&str>| {
            ids.sort_unstable();
            match ids.windows(2).find(|pair| pair[0] == pair[1]) {
                Some(pair) => Err(FieldError::new(field, format!("{:?} is listed twice", pair[0]))),
                None => Ok(()),
            }
        };
        let drain: Vec<String> = self.drain.iter().cloned().map(String::from).collect();
        check_unique("drain", drain.iter().map(String::as_str).collect())?;
        let shards: Vec<String> = self.drain_shards.iter().map(ToString::to_string).collect();
        check_unique("drain_shards", shards.iter().map(String::as_str).collect())?;
        check_unique("add", self.add.iter().filter_map(|node| node.name.as_ref()).map(NodeId::as_str).collect())?;
        self.validate_move()?;
        let changes_nodes = self.changes_nodes();
        if let Some(desired) = &self.desired {
            if changes_nodes {
                let reason = "cannot be combined with add, drain, drain_shards or reweight";
                return Err(FieldError::new("desired", reason));
            }
            desired.validate()?;
        }
        if self.discard_stray_keys && !self.repair {
            return Err(FieldError::new("discard_stray_keys", "needs repair"));
        }
        if self.repair && !self.drain.is_empty() && !self.lost {
            return Err(FieldError::new("repair", "can drain only lost nodes"));
        }
        let resizes = !self.drain_shards.is_empty() || !self.reweight.is_empty();
        let has_changes = changes_nodes && (resizes || !self.repair)
            || self.desired.is_some()
            || self.move_slots.is_some()
            || self.goal.is_some()
            || self.objective.is_some()
            || self.statistics.is_some();
        if self.lost && self.drain.is_empty() {
            return Err(FieldError::new("lost", "needs drain"));
        }
        let mut has_other = has_changes;
        for (field, is_set) in [
            ("revert", self.revert.is_some()),
            ("repair", self.repair),
            ("clean_up", self.clean_up),
            ("switchover", self.switchover.is_some()),
            ("balance_primaries", self.balance_primaries),
        ] {
            if is_set && has_other {
                let nodes = if field == "repair" { "add, drain, lost, " } else { "" };
                return Err(FieldError::new(field, format!("can only be combined with {nodes}reason and limits")));
            }
            has_other |= is_set;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goal_rejects_unknown_and_duplicate_fields() {
        let read = |goal: &str| serde_json::from_str::<PlanRequest>(&format!(r#"{{"goal":{goal}}}"#));
        assert!(read(r#"{"kind":"budget","max_moves":3}"#).is_ok());
        assert!(read(r#"{"kind":"budget"}"#).unwrap_err().to_string().contains("missing field `max_moves`"));
        assert!(read(r#"{"kind":"drain_only","max_moves":3}"#).unwrap_err().to_string().contains("unknown field"));
        let error = read(r#"{"kind":"budget","max_moves":3,"max_moves":3}"#).unwrap_err();
        assert!(error.to_string().contains("duplicate field `max_moves`"), "{error}");
        let error = read(r#"{"kind":"drain_only","kind":"drain_only"}"#).unwrap_err();
        assert!(error.to_string().contains("duplicate field `kind`"), "{error}");
    }

    #[test]
    fn request_rejects_duplicates_and_conflicting_fields() {
        let read = |json: &str| serde_json::from_str::<PlanRequest>(json);
        assert_eq!("drain", read(r#"{"drain":["a","b","a"]}"#).unwrap().validate().unwrap_err().field);
        assert_eq!("revert", read(r#"{"revert":"p-1","drain":["a"]}"#).unwrap().validate().unwrap_err().field);
        assert!(read(r#"{"reweight":{"a":1,"a":2}}"#).unwrap_err().to_string().contains("duplicate field `a`"));
        assert!(read(r#"{"reweight":{"a":-1}}"#).is_err());
    }
}
