//! Looks up the node for a key in constant time.
//!
//! The table holds the index of the owning shard for each slot. An unassigned slot has an index beyond all shards, so
//! its lookup finds none.

use std::sync::Arc;

use slotkeeper_core::domain::{ClusterId, Node, Serving, Slot, Topology, TopologyShard, Version};

/// An immutable topology, laid out for routing.
#[derive(Debug)]
pub struct Routes {
    topology: Topology,
    /// Primaries by shard index.
    primaries: Vec<Arc<Node>>,
}

impl Routes {
    /// Builds the routes of a topology. Its shards must be in the order of its slot table, because one index serves for
    /// both.
    #[must_use]
    pub fn new(topology: Topology) -> Self {
        assert!(
            topology.shards.iter().map(|shard| &shard.id).eq(topology.table.shards()),
            "the topology and its slot table list different shards"
        );
        let primaries = topology.shards.iter().map(|shard| Arc::new(shard.primary.clone())).collect();
        Self { topology, primaries }
    }

    /// Returns the cluster ID.
    #[must_use]
    pub const fn cluster_id(&self) -> &ClusterId {
        &self.topology.cluster_id
    }

    /// Returns the topology version.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.topology.version
    }

    /// Returns the underlying topology.
    #[must_use]
    pub const fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the slot of `key`. A hash tag in the key counts unless the cluster is configured to ignore them.
    #[inline]
    #[must_use]
    pub fn slot_of(&self, key: &[u8]) -> Slot {
        if self.topology.keys.hash_tags { Slot::of_key(key) } else { Slot::of_whole_key(key) }
    }

    /// Returns the primary for `key`, or `None` if its slot is unassigned.
    ///
    /// If the nodes are caches, such as memcached servers (the driver `cache`), use [`Self::locate`] instead. Such a
    /// cluster can store each key with a prefix that changes when its slot moves, so that old values are not read
    /// again. `locate` returns that prefixed key along with the node.
    #[inline]
    #[must_use]
    pub fn route(&self, key: &[u8]) -> Option<&Arc<Node>> {
        self.node(self.slot_of(key))
    }

    /// Returns the primary for `slot`, or `None` if it is unassigned.
    #[inline]
    #[must_use]
    pub fn node(&self, slot: Slot) -> Option<&Arc<Node>> {
        self.primaries.get(usize::from(self.topology.table.owners()[slot.index()]))
    }

    /// The shard that owns a slot, with its replicas.
    #[must_use]
    pub fn shard(&self, slot: Slot) -> Option<&TopologyShard> {
        self.topology.shards.get(usize::from(self.topology.table.owners()[slot.index()]))
    }

    /// Returns the previous owner of a slot that has just moved, or `None` if there is none to ask.
    ///
    /// In a cluster of caches, a slot changes its owner first, and its values follow later. In between, a client that
    /// misses on the new owner can fetch the value from this node.
    #[must_use]
    pub fn previous_node(&self, slot: Slot) -> Option<&Arc<Node>> {
        // The moving ranges are sorted and disjoint.
        let moves = &self.topology.moving;
        let moving = moves.get(moves.partition_point(|moving| moving.range.last() < slot))?;
        let has_new_owner = moving.range.contains(slot) && moving.serving == Serving::To;
        if !has_new_owner {
            return None;
        }
        self.primaries.get(usize::from(self.topology.table.index_of(&moving.from)?))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slotkeeper_core::wire::TopologyBody;

    use super::*;

    fn routes() -> Routes {
        let node = |id: &str, port: u16| json!({"id": id, "host": "10.0.0.1", "port": port, "zone": null});
        let body: TopologyBody = serde_json::from_value(json!({
            "kind": "full", "cluster_id": "c", "generation": 1, "epoch": 2, "slots": 16384,
            "key_hash": "crc16-xmodem", "hash_tag": "{}",
            "shards": [
                {"id": "b", "weight": 1, "state": "active", "primary": node("n2", 2), "replicas": [],
                 "ranges": [[8000, 12738], [12740, 16000]]},
                {"id": "a", "weight": 1, "state": "active", "primary": node("n1", 1), "replicas": [node("n3", 3)],
                 "ranges": [[0, 7999], [12739, 12739]]},
            ],
            "unassigned": [[16001, 16383]],
            "moving": [{"range": [10, 19], "from": "a", "to": "b", "serving": "from"},
                       {"range": [30, 39], "from": "b", "to": "a", "serving": "to"},
                       {"range": [9000, 9000], "from": "a", "to": "b", "serving": "to"}],
        }))
        .unwrap();
        Routes::new(Topology::try_from(body).unwrap())
    }

    #[test]
    fn slots_route_to_their_primaries() {
        let routes = routes();
        for (slot, port) in [(0, 1), (7999, 1), (8000, 2), (12738, 2), (12739, 1), (12740, 2), (16000, 2)] {
            assert_eq!(routes.node(Slot::at(slot)).map(|node| node.port), Some(port), "slot {slot}");
        }
        assert_eq!(routes.node(Slot::at(16001)), None);
        assert_eq!(routes.route(b"123456789").unwrap().port, 1, "its slot is 12739");
        assert_eq!(routes.shard(Slot::at(5)).unwrap().replicas[0].port, 3);
    }

    #[test]
    fn previous_node_is_returned_only_after_the_owner_changes() {
        let routes = routes();
        let previous = |slot| routes.previous_node(Slot::at(slot)).map(|node| node.port);
        assert_eq!([29, 30, 39, 40].map(previous), [None, Some(2), Some(2), None]);
        assert_eq!(previous(9000), Some(1));
        assert_eq!(previous(15), None, "the source still serves it");
        assert_eq!(previous(16383), None);
    }
}
