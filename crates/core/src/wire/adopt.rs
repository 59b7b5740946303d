//! The request and the response for adopting a cluster: importing the nodes and the slot table of one that already
//! runs.
//!
//! Adoption only records what it finds. Servers are changed later by a plan, such as a repair that attaches a replica.
//! The epoch in these types is that of the topology, not that of Redis.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[cfg(feature = "openapi")]
use super::schema;
use super::{ClusterView, FieldError, NodeView, Text};
use crate::domain::{Address, Host, Weight, Zone, ZonePattern};

/// Adopts a running cluster from `CLUSTER NODES` output, an exported topology or a seed node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AdoptRequest {
    /// Output of `CLUSTER NODES`, or the JSON of a full topology. Exactly one of `nodes_text` and `seed` is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes_text: Option<String>,
    /// Host to use for nodes that have an empty host in the `CLUSTER NODES` output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::HostText>))]
    pub default_host: Option<Host>,
    /// Address of any node in the cluster. The controller queries this node and all nodes it knows, using the
    /// configured credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::AddressText>))]
    pub seed: Option<Address>,
    /// Addresses to ask if the seed does not lead to all nodes or slots. They can reveal nodes that have moved, including
    /// the seed, and servers that were restored from a backup and know no peer. Other servers are ignored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::AddressText>, required = false))]
    pub other_seeds: Vec<Address>,
    /// Addresses of failed primaries without slots to record, so that a plan can remove them. Others are skipped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::AddressText>, required = false))]
    pub keep_failed: Vec<Address>,
    /// Whether to record a running primary without slots as a replica of a shard that lacks one. A repair then attaches it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub infer_replicas: bool,
    /// The zone of each node, by node id, `host:port` or host.
    #[serde(
        default,
        deserialize_with = "super::distinct_keys::deserialize",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, schema::NameSchema>))]
    pub zones: BTreeMap<String, Zone>,
    /// Derives the zone from the host name, for nodes that are not listed in `zones`. The pattern has one `{zone}`,
    /// and `*` matches any characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, example = "*.{zone}.example.com"))]
    pub zone_pattern: Option<ZonePattern>,
    /// The weight of each shard, by the node id or `host:port` of any of its nodes. Other shards have the weight 1, or
    /// keep theirs with `replace`.
    #[serde(
        default,
        deserialize_with = "super::distinct_keys::deserialize",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, schema::WeightNumber>))]
    pub weights: BTreeMap<String, Weight>,
    /// Whether to replace the topology of a cluster that already has nodes. The cluster ID does not change, so clients
    /// keep working. Zones, weights and draining states are kept; `min_slots`, `max_slots` and pinned slots are
    /// cleared.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// Whether to only list the nodes that the seed leads to, and change nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub dry_run: bool,
    /// Reason to record in the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text>,
}

impl AdoptRequest {
    /// Returns the JSON in `text` if that is an exported topology. `CLUSTER NODES` output never starts with a brace.
    #[must_use]
    pub fn find_topology(text: &[u8]) -> Option<&[u8]> {
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        text.trim_ascii_start().starts_with(b"{").then_some(text)
    }

    /// Validates constraints that deserialization does not enforce.
    ///
    /// # Errors
    /// Returns [`FieldError`] unless exactly one of `nodes_text` and `seed` is set, or if an option of one is combined
    /// with the other.
    pub fn validate(&self) -> Result<(), FieldError> {
        match (&self.nodes_text, &self.seed, &self.default_host) {
            (None, None, _) => Err(FieldError::new("seed", "either seed or nodes_text is required")),
            (Some(_), Some(_), _) => Err(FieldError::new("seed", "cannot be combined with nodes_text")),
            (None, Some(_), Some(_)) => Err(FieldError::new("default_host", "can only be used with nodes_text")),
            (Some(_), None, _) if !self.other_seeds.is_empty() => Err(FieldError::new("other_seeds", "needs seed")),
            (Some(_), None, _) if !self.keep_failed.is_empty() => Err(FieldError::new("keep_failed", "needs seed")),
            (Some(_), None, _) if self.dry_run => Err(FieldError::new("dry_run", "needs seed")),
            _ => Ok(()),
        }
    }
}

/// The result of an adoption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AdoptResponse {
    /// Cluster generation after the request.
    pub generation: u64,
    /// Cluster epoch after the request.
    pub epoch: u64,
    /// The cluster.
    pub cluster: ClusterView,
    /// Warnings about skipped or failing nodes, unassigned slots and durability settings.
    pub notes: Vec<String>,
    /// What the `notes` advise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<super::RemedyView>,
    /// For a dry run, the nodes that the adoption would record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeView>,
}
