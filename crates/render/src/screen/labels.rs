//! Labels shards and nodes with their addresses.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Address, NodeId, ShardId};
use slotkeeper_core::wire::plan::PlanView;

use super::ShortIds;

pub(super) struct Labels<'a> {
    names: &'a ShortIds,
    /// The address of each shard's primary.
    shards: BTreeMap<&'a ShardId, &'a Address>,
    nodes: BTreeMap<&'a NodeId, &'a Address>,
}

impl<'a> Labels<'a> {
    pub(super) fn of(plan: &'a PlanView, names: &'a ShortIds) -> Self {
        let primary = plan.shards.iter().filter_map(|shard| Some((&shard.id, shard.addresses.first()?)));
        let nodes = plan.shards.iter().flat_map(|shard| shard.nodes.iter().zip(&shard.addresses));
        Self { names, shards: primary.collect(), nodes: nodes.collect() }
    }

    /// Returns the shard id, with its primary's address if both fit in `max_width`.
    pub(super) fn shard(&self, id: &ShardId, max_width: usize) -> String {
        self.label(id.as_str(), self.shards.get(id).copied(), max_width)
    }

    /// Returns the node id, with its address if both fit in `max_width`.
    pub(super) fn node(&self, id: &NodeId, max_width: usize) -> String {
        self.label(id.as_str(), self.nodes.get(id).copied(), max_width)
    }

    fn label(&self, id: &str, address: Option<&Address>, max_width: usize) -> String {
        let name = self.names.show(id);
        let both = address.map(|address| format!("{name} {address}"));
        both.filter(|both| both.chars().count() <= max_width).unwrap_or_else(|| name.to_owned())
    }
}
