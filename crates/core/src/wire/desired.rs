//! The part of a plan request that lists the servers which a cluster should have. The controller derives from it which
//! servers to add and to remove.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::FieldError;
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{Address, NODES_MAX, Weight, Zone};

/// The servers that a cluster should have, by address. The controller derives the changes, so repeating
/// the request changes nothing more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DesiredState {
    /// Shards that the cluster should have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 4096))]
    pub shards: Vec<DesiredShard>,
    /// Servers, as `HOST:PORT`, that the controller groups into shards. Cannot be combined with `shards`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, max_items = 8192))]
    pub nodes: Vec<Address>,
    /// Number of replicas in each shard that is made of `nodes`. Defaults to 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 255))]
    pub replicas: Option<u8>,
    /// The listed servers of each zone. The other servers keep their zones.
    #[serde(
        default,
        deserialize_with = "super::distinct_keys::deserialize",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<String>>))]
    pub zones: BTreeMap<Zone, Vec<Address>>,
    /// Whether to drain every node that is not listed in `shards` or `nodes`. This also lets listed nodes leave the
    /// cluster to take another place in it; see `rejoining` in the response.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub prune: bool,
}

/// Servers that should form one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DesiredShard {
    /// The servers, as `HOST:PORT`. Their order matters only in a new shard, whose first server starts as the primary.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, min_items = 1, max_items = 8192))]
    pub nodes: Vec<Address>,
    /// Weight of the shard. By default, an existing shard keeps its weight and a new one gets 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::WeightNumber>))]
    pub weight: Option<Weight>,
}

impl DesiredState {
    /// Returns the servers that the cluster should have.
    pub fn listed(&self) -> impl Iterator<Item = &Address> {
        self.shards.iter().flat_map(|shard| &shard.nodes).chain(&self.nodes)
    }

    /// Validates constraints that deserialization does not enforce.
    ///
    /// # Errors
    /// Returns [`FieldError`] for a field of `desired` that is empty, too long or in conflict with another.
    pub fn validate(&self) -> Result<(), FieldError> {
        let fail = |field: &str, reason: String| Err(FieldError::new(format!("desired.{field}"), reason));
        let list_field = if self.nodes.is_empty() { "shards" } else { "nodes" };
        let controller_forms_shards = !self.nodes.is_empty() || self.replicas.is_some();
        if !self.shards.is_empty() && controller_forms_shards {
            return fail("shards", "cannot be combined with nodes or replicas".to_owned());
        }
        if self.shards.iter().any(|shard| shard.nodes.is_empty()) {
            return fail("shards", "a shard needs at least one node".to_owned());
        }
        let count = self.listed().count();
        if count > NODES_MAX {
            return fail(list_field, format!("has {count} addresses, but the limit is {NODES_MAX}"));
        }
        let shard_size = usize::from(self.replicas.unwrap_or(0)) + 1;
        if !self.nodes.len().is_multiple_of(shard_size) {
            return fail("replicas", format!("{count} nodes cannot form shards of {shard_size} nodes each"));
        }
        if self.prune && count == 0 {
            return fail("prune", "needs shards or nodes".to_owned());
        }
        let mut listed = BTreeSet::new();
        if let Some(address) = self.listed().find(|address| !listed.insert(*address)) {
            return fail(list_field, format!("{address} is listed twice"));
        }
        let mut in_zones = BTreeSet::new();
        for address in self.zones.values().flatten() {
            if !listed.contains(address) {
                return fail("zones", format!("{address} is not one of the listed nodes"));
            }
            if !in_zones.insert(address) {
                return fail("zones", format!("{address} is listed twice"));
            }
        }
        Ok(())
    }
}
