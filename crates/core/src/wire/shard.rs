//! The bodies that show and change a shard.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.
//!
//! - A shard's desired `state` is `active` or `draining`.
//! - Its `exposure` names a single failure that would take down all copies of its keys: `no-replica` if it has only a
//!   primary, and `one-zone` if all its nodes are in one zone. "Not for caches" means that the field is omitted in a
//!   cluster of cache servers, such as memcached. It does not refer to HTTP caches.
//! - An `ElectionReport` comes from the user's own sharded service, which uses the `manual` driver and elects its own
//!   primaries. It sends the report to `POST /v1/clusters/{cluster}/shards/{shard}/primary`.

use serde::{Deserialize, Serialize};

#[cfg(feature = "openapi")]
use super::schema;
use super::{FieldError, Revision, ShardStatusView};
use crate::domain::{
    Exposure, NodeId, Shard, ShardId, ShardState, SlotRange, SlotSet, SlotTable, Weight, double_option,
};

/// A shard: one primary node and its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardView {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub id: ShardId,
    /// Relative share of the slots.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::WeightNumber))]
    pub weight: Weight,
    /// Desired state.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::shard_state))]
    pub state: ShardState,
    /// Primary node.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub primary: NodeId,
    /// Replica nodes.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::NameSchema>))]
    pub replicas: Vec<NodeId>,
    /// Number of slots owned.
    pub slots: u32,
    /// Slot ranges owned.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::SlotPairSchema>))]
    pub ranges: Vec<SlotRange>,
    /// Minimum slot count while the shard is active.
    pub min_slots: Option<u16>,
    /// Maximum slot count.
    pub max_slots: Option<u16>,
    /// Slots that must not leave the shard while it owns them.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::SlotPairSchema>))]
    pub pinned: Vec<SlotRange>,
    /// Revision of the shard.
    pub revision: Revision,
    /// Why one failure could take down all nodes of a shard that owns slots. Only in responses to `GET`, and not for
    /// caches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::exposure))]
    pub exposure: Option<Exposure>,
    /// What the shard's servers are doing. Only in responses to `GET`, and only with the `redis` driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<ShardStatusView>,
}

/// New slot limits and pins of a shard. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BoundsPatch {
    /// New minimum slot count. `null` removes the bound.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u16>, maximum = 16384))]
    pub min_slots: Option<Option<u16>>,
    /// New maximum slot count. `null` removes the bound.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u16>, maximum = 16384))]
    pub max_slots: Option<Option<u16>>,
    /// The slot ranges that must stay on this shard. Replaces the previous list. The ranges must not overlap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<schema::SlotPairSchema>>))]
    pub pinned: Option<Vec<SlotRange>>,
}

impl ShardView {
    /// Builds the view of `shard`, taking its slots from `table`.
    #[must_use]
    pub fn new(shard: &Shard, revision: u64, table: &SlotTable) -> Self {
        Self {
            id: shard.id.clone(),
            weight: shard.weight,
            state: shard.state,
            primary: shard.primary.clone(),
            replicas: shard.replicas.clone(),
            slots: table.count_of(&shard.id),
            ranges: table.ranges_of(&shard.id),
            min_slots: shard.min_slots,
            max_slots: shard.max_slots,
            pinned: shard.pinned.ranges(),
            revision: Revision(revision),
            exposure: None,
            status: None,
        }
    }
}

/// Reports that a service has elected another primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ElectionReport {
    /// The ID or address of the former primary. The report is refused if a third node is the primary by now.
    #[cfg_attr(feature = "openapi", schema(value_type = String, example = "10.0.0.1:9000"))]
    pub from: super::NodeRef,
    /// The ID or address of the elected replica.
    #[cfg_attr(feature = "openapi", schema(value_type = String, example = "10.0.0.2:9000"))]
    pub to: super::NodeRef,
}

impl BoundsPatch {
    /// Validates constraints that deserialization does not enforce.
    ///
    /// # Errors
    /// Returns [`FieldError`] if the `pinned` ranges overlap, `min_slots` or `max_slots` exceeds 16384, or `min_slots`
    /// exceeds `max_slots`.
    pub fn validate(&self) -> Result<(), FieldError> {
        if let Some(pinned) = &self.pinned {
            SlotSet::from_ranges(pinned.iter().copied()).map_err(|invalid| FieldError::in_field("pinned", &invalid))?;
        }
        for (field, bound) in [("min_slots", self.min_slots), ("max_slots", self.max_slots)] {
            if bound.flatten().is_some_and(|slots| slots > 16384) {
                return Err(FieldError::new(field, "must be between 0 and 16384"));
            }
        }
        match (self.min_slots.flatten(), self.max_slots.flatten()) {
            (Some(min), Some(max)) if min > max => Err(FieldError::new("min_slots", "must not exceed max_slots")),
            _ => Ok(()),
        }
    }
}
