//! The addresses by which an audit record names its nodes.
//!
//! Events have IDs. A record outlasts its nodes, and a generated ID is given out again, so the addresses are stored
//! with the record.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Address, NodeId, ShardId, is_generated_id};

use super::{AuditEvent, EVENTS_MAX};
use crate::state::{Cluster, Edit};

/// The addresses of the nodes and shards with generated IDs that a record mentions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Names {
    /// The address of each node.
    pub nodes: BTreeMap<NodeId, Address>,
    /// The address of each shard's primary.
    pub shards: BTreeMap<ShardId, Address>,
}

impl Names {
    /// Looks up the IDs in `events`, also those within a message. Returns `None` if there are none.
    pub(in crate::state) fn of(events: &[AuditEvent], before: &Cluster, after: &Cluster) -> Option<Self> {
        let events = &events[..events.len().min(EVENTS_MAX)];
        let mut names = Self::default();
        // The cluster has the nodes of a plan only once that starts. A primary is added before its replicas.
        for event in events.iter().rev() {
            if let AuditEvent::ChangeRequested { change: Edit::AddNode { address, shard, .. } } = event
                && is_generated_id(shard.as_str())
            {
                names.shards.insert(shard.clone(), address.clone());
            }
        }
        let text = serde_json::to_string(events).expect("audit events always serialize to JSON");
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_'));
        for word in words.filter(|word| is_generated_id(word)) {
            let (Ok(node), Ok(shard)) = (NodeId::new(word), ShardId::new(word)) else { continue };
            for cluster in [before, after] {
                if let Some(found) = cluster.nodes.get(&node) {
                    names.nodes.insert(node.clone(), Address::from(&found.value));
                }
                if let Some(found) = cluster.shards.get(&shard) {
                    names.shards.insert(shard.clone(), Address::from(&cluster.nodes[&found.value.primary].value));
                }
            }
        }
        (names != Self::default()).then_some(names)
    }

    pub(super) fn node(&self, id: &NodeId) -> String {
        self.nodes.get(id).map_or_else(|| id.to_string(), ToString::to_string)
    }

    pub(super) fn shard(&self, id: &ShardId) -> String {
        self.shards.get(id).map_or_else(|| id.to_string(), ToString::to_string)
    }
}
