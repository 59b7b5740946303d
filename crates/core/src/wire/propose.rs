//! The request that proposes a plan, and its response.
//!
//! The request says what should change in a cluster, such as servers to add or to drain. The controller answers with a
//! plan. The plan document itself is defined in `plan`.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::plan::{PlanView, RebalanceView, SummaryView};
#[cfg(feature = "openapi")]
use super::schema;
use super::{
    BoundsPatch, DesiredState, FieldError, LimitsPatch, NodeRef, NodeSpec, Revision, ShardRef, StatisticsView, Text,
    Timestamp,
};
use crate::domain::{Ack, Address, Digest, NodeId, PlanId, PlanState, Principal, SlotRange, SlotSet, Weight};

/// A request for one plan. Its changes have no effect until the plan starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "one field per JSON field")]
pub struct PlanRequest {
    /// The state that the cluster should reach. Cannot be combined with `add`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub desired: Option<DesiredState>,
    /// Nodes to add. `"HOST:PORT"` is short for an entry that has only `address`. A server that is already a node keeps
    /// what its entry does not set, and a drained one returns to service.
    #[serde(default, deserialize_with = "super::node::deserialize_specs", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 4096))]
    pub add: Vec<NodeSpec>,
    /// Draining or lost nodes to return to service, by ID or `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, max_items = 4096))]
    pub undrain: Vec<NodeRef>,
    /// Nodes to drain, by ID or `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, max_items = 4096))]
    pub drain: Vec<NodeRef>,
    /// Whether the drained nodes are dead. The plan then gives up the keys that only they have.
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
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub replaces: Option<PlanId>,
    /// New weights, by the shard's ID or the `HOST:PORT` of one of its nodes.
    #[serde(
        default,
        deserialize_with = "super::distinct_keys::deserialize",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, schema::WeightNumber>))]
    pub reweight: BTreeMap<ShardRef, Weight>,
    /// New slot limits and pins, by the shard's ID or the `HOST:PORT` of one of its nodes.
    #[serde(
        default,
        deserialize_with = "super::distinct_keys::deserialize",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, BoundsPatch>))]
    pub bounds: BTreeMap<ShardRef, BoundsPatch>,
    /// Moves these slots and no others. Their shard can be one that `add` or `desired` adds. Cannot be combined with
    /// a drain, `reweight`, `bounds` or `rebalance`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_slots: Option<SlotMoveRequest>,
    /// Asks for a rebalance of all shards. Without it, slots move only onto new or empty shards, off draining ones, and
    /// to or from those whose settings change. A request without any change is a rebalance by slots,
    /// except with `start`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<RebalanceView>,
    /// Per-slot statistics. They are not stored, so a rebalance that depends on them cannot be refreshed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statistics: Option<StatisticsView>,
    /// Overrides for the rollout limits in the cluster policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<LimitsPatch>,
    /// ID of a finished plan to revert. Can only be combined with `reason` and `limits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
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
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::SlotPairSchema>, min_items = 1))]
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

/// The result of a request: its plan, or what it has changed without one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanResponse {
    /// Cluster generation after the request.
    pub generation: u64,
    /// Cluster epoch after the request.
    pub epoch: u64,
    /// The plan, or `null` if no action is needed. That of a dry run is not stored.
    pub plan: Option<PlanView>,
    /// Explains why no plan was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_plan_reason: Option<String>,
    /// What a request that gets no plan changes at once, such as a zone. A dry run lists the same.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
    /// Why a request that gets no plan is not fulfilled, such as a listed node that is down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<super::FailureView>,
    /// Warnings about the servers and the request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// What the `notes` advise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<super::RemedyView>,
    /// The `HOST:PORT` of each node that `desired` does not list, and that the request does not drain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub unlisted: Vec<Address>,
    /// The `HOST:PORT` of each listed server that must leave the cluster before it can take its place in `desired`.
    /// This plan drains and removes them. The controller then proposes a follow-up that adds them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub rejoining: Vec<Address>,
}

/// The fields of `PlanView` that lists, outcomes and event streams show.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanItem {
    /// Plan ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub id: PlanId,
    /// The state of the plan.
    #[serde(flatten, with = "super::plan_state")]
    #[cfg_attr(feature = "openapi", schema(value_type = super::StateView))]
    pub state: PlanState,
    /// Whether the plan cannot go on without a person, for example for an approval or after a pause.
    pub needs_person: bool,
    /// The plan that has superseded this one, or that does the rest of its request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub next: Option<PlanId>,
    /// Plan digest, required to approve the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DigestText))]
    pub digest: Digest,
    /// What the plan does, such as `Add 10.0.0.4:6379`. The wording may change between versions.
    pub title: String,
    /// URL path of the plan.
    #[cfg_attr(feature = "openapi", schema(example = "/v1/clusters/default/plans/p-7q2m"))]
    pub href: String,
    /// URL of the plan's review page in the web console. It has no scheme or host unless the controller has a public URL.
    #[cfg_attr(feature = "openapi", schema(example = "https://slots.example.org/ui/clusters/default/plans/p-7q2m"))]
    pub review_url: String,
    /// Size, duration and minimality of the plan.
    pub summary: SummaryView,
    /// Codes of the warnings that an approval must list in `acks`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub required_acks: Vec<Ack>,
    /// Whether the plan starts as soon as it is approved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub starts_on_approval: bool,
    /// Whether the plan restores service or redundancy, or changes a primary. It then goes before other rollouts, and
    /// does not wait for a time window.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub urgent: bool,
    /// What the plan or its rollout waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<super::WaitView>,
    /// Reason given by the author. May be empty.
    pub reason: String,
    /// Number of slots that change owner.
    pub slots: u32,
    /// Approvals received.
    pub approvals: Vec<super::plan::ApprovalView>,
    /// Number of approvals required.
    pub approvals_required: u8,
    /// Why the plan has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<super::FailureView>,
    /// Principal that proposed the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub author: Principal,
    /// Creation time.
    pub created_at: Timestamp,
    /// Deadline for approving and starting the plan.
    pub expires_at: Timestamp,
    /// Details of the rejection or withdrawal, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<super::plan::EndedView>,
    /// When the rollout has started. Omitted if the plan has no rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// Revision of the plan's record.
    pub revision: Revision,
}

impl PlanRequest {
    /// Returns whether the request drains nodes.
    #[must_use]
    pub fn drains(&self) -> bool {
        let prunes = self.desired.as_ref().is_some_and(|desired| desired.prune);
        prunes || !self.drain.is_empty() || !self.drain_shards.is_empty()
    }

    /// Validates constraints that deserialization does not enforce.
    ///
    /// # Errors
    /// Returns [`FieldError`] if a list has duplicates, or if it has fields that cannot be combined.
    pub fn validate(&self) -> Result<(), FieldError> {
        self.validate_unique_names()?;
        for (shard, bounds) in &self.bounds {
            bounds
                .validate()
                .map_err(|error| FieldError::new(format!("bounds.{shard}.{}", error.field), error.reason))?;
        }
        if let Some(named) = &self.move_slots {
            let moves_other_slots =
                self.drains() || !self.reweight.is_empty() || !self.bounds.is_empty() || self.rebalance.is_some();
            if moves_other_slots {
                return Err(FieldError::new(
                    "move_slots",
                    "cannot be combined with a drain, reweight, bounds or rebalance",
                ));
            }
            named.slots()?;
        }
        if let Some(desired) = &self.desired {
            if !self.add.is_empty() {
                return Err(FieldError::new("desired", "cannot be combined with add"));
            }
            desired.validate()?;
        }
        self.validate_modifiers()?;
        self.validate_kind()
    }

    fn validate_unique_names(&self) -> Result<(), FieldError> {
        check_unique("drain", self.drain.iter().cloned().map(String::from).collect())?;
        check_unique("drain_shards", self.drain_shards.iter().map(ToString::to_string).collect())?;
        check_unique("add", self.add.iter().filter_map(|node| node.name.as_ref()).map(NodeId::to_string).collect())
    }

    /// Checks the flags that only change the meaning of another field.
    fn validate_modifiers(&self) -> Result<(), FieldError> {
        if self.discard_stray_keys && !self.repair {
            return Err(FieldError::new("discard_stray_keys", "needs repair"));
        }
        let drains_running_nodes = !self.drain.is_empty() && !self.lost;
        if self.repair && drains_running_nodes {
            return Err(FieldError::new("repair", "can drain only lost nodes"));
        }
        if self.lost && !self.drains() {
            return Err(FieldError::new("lost", "needs drain, drain_shards or desired.prune"));
        }
        if self.shutdown && self.keep {
            return Err(FieldError::new("shutdown", "cannot be combined with keep"));
        }
        Ok(())
    }

    /// Checks that the request is of only one kind.
    fn validate_kind(&self) -> Result<(), FieldError> {
        // A repair gives `add` and `drain` a meaning of its own.
        let names_nodes = !self.add.is_empty() || !self.drain.is_empty();
        let ordinary_fields = [
            names_nodes && !self.repair,
            !self.undrain.is_empty(),
            !self.drain_shards.is_empty(),
            !self.reweight.is_empty(),
            !self.bounds.is_empty(),
            self.desired.is_some(),
            self.move_slots.is_some(),
            self.rebalance.is_some(),
            self.statistics.is_some(),
        ];
        // Each of the fields below selects a special kind of plan, which excludes the ordinary fields and the other
        // kinds.
        let mut has_other = ordinary_fields.contains(&true);
        for (field, is_set, allowed) in [
            ("revert", self.revert.is_some(), "reason and limits"),
            ("repair", self.repair, "add, drain, lost, reason and limits"),
            ("switchover", self.switchover.is_some(), "reason and limits"),
            ("balance_primaries", self.balance_primaries, "reason and limits"),
        ] {
            if is_set && has_other {
                return Err(FieldError::new(field, format!("can only be combined with {allowed}")));
            }
            has_other |= is_set;
        }
        Ok(())
    }
}

fn check_unique(field: &str, mut names: Vec<String>) -> Result<(), FieldError> {
    names.sort_unstable();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(FieldError::new(field, format!("{:?} is listed twice", pair[0]))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebalance_rejects_unknown_and_duplicate_fields() {
        let read = |fields: &str| serde_json::from_str::<PlanRequest>(&format!(r#"{{"rebalance":{fields}}}"#));
        assert!(read(r#"{"max_moves":3}"#).is_ok());
        assert!(read(r#"{"kind":"budget"}"#).is_err());
        assert!(read(r#"{"max_moves":3,"max_moves":3}"#).is_err());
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
