//! Values that are derived from the state: the topology and the state hash.
//!
//! The *topology* is what clients see of a cluster: the slot table, the shards and their addresses. It leaves out the
//! nodes that a plan has added but not yet *joined*. Its version contains the *epoch*, which `update_epoch` raises
//! after each command that changes the topology, and which wakes the clients that wait for it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{Epoch, NodeId, PlanNode, Shard, ShardId, Topology, TopologyShard, hex};

use super::{Cluster, State};

impl Cluster {
    /// Returns the client-visible topology, which has only the nodes that have joined.
    #[must_use]
    pub fn topology(&self) -> Topology {
        self.planned_topology().without(|node| self.unjoined.contains_key(node))
    }

    /// Returns the topology including the nodes that have not joined yet.
    #[must_use]
    pub fn planned_topology(&self) -> Topology {
        let node = |id: &NodeId| self.nodes[id].value.clone();
        let shard = |shard: &Shard| TopologyShard {
            id: shard.id.clone(),
            weight: shard.weight,
            state: shard.state,
            primary: node(&shard.primary),
            replicas: shard.replicas.iter().map(node).collect(),
        };
        Topology {
            cluster_id: self.id.clone(),
            version: self.version(),
            shards: self.shards.values().map(|entry| shard(&entry.value)).collect(),
            table: self.table.clone(),
            moving: self.published_moves(),
            keys: self.key_layout(),
        }
    }

    /// Returns each shard's nodes with their addresses, primary first, for a new plan.
    #[must_use]
    pub fn plan_nodes(&self) -> BTreeMap<ShardId, Vec<PlanNode>> {
        let node = |id: &NodeId| PlanNode { id: id.clone(), address: (&self.nodes[id].value).into() };
        self.shards.iter().map(|(id, shard)| (id.clone(), shard.value.nodes().map(node).collect())).collect()
    }

    /// Sets the epoch to that of `before`, plus one if the topology changed or a claim needs a fencing number. Returns
    /// whether the epoch changed.
    pub(super) fn update_epoch(&mut self, before: &Self) -> bool {
        let changed = self.has_new_claim(before) || !self.has_same_topology(before);
        self.epoch = Epoch(before.epoch.0 + u64::from(changed));
        let has_same_members = self.nodes.is_same(&before.nodes)
            && self.shards.is_same(&before.shards)
            && self.unjoined.is_same(&before.unjoined);
        // `members_epoch` lets a maintenance tell a change of nodes from a mere move of slots.
        if changed && !has_same_members {
            self.members_epoch = self.epoch;
        }
        changed
    }

    /// Whether an external program has just claimed an action of the `manual` driver. The fencing number of that claim
    /// is the next topology version, so the epoch must rise even if clients see no difference.
    fn has_new_claim(&self, before: &Self) -> bool {
        if !self.driver.capabilities().external_movers {
            return false;
        }
        let Some(rollout) = self.active_plan().and_then(|record| record.rollout.as_ref()) else { return false };
        rollout.in_flight().any(|id| rollout.actions[&id].fence > Some(before.version()))
    }

    /// Whether both clusters have the same client-visible topology, ignoring the epoch.
    fn has_same_topology(&self, other: &Self) -> bool {
        if self.has_same_records(other) {
            return true;
        }
        // The records differ, but clients do not see all of them. Only then is it worth building both topologies.
        let has_unjoined = !self.unjoined.is_empty() || !other.unjoined.is_empty();
        // A cache has records that clients do not see: parts of its ownership numbers, and moves whose overlap has
        // already ended for them. If the slot table is the same, the difference may be only in those.
        let may_differ_in_hidden_ownership = !self.ownership.is_unused() && self.table == other.table;
        if !has_unjoined && !may_differ_in_hidden_ownership {
            return false;
        }
        Topology { version: other.version(), ..self.topology() } == other.topology()
    }

    /// Whether the fields from which a topology is built are equal. This runs for every command, so it compares them
    /// directly instead of building two `Topology` values.
    fn has_same_records(&self, other: &Self) -> bool {
        fn visible_fields(shard: &Shard) -> impl PartialEq {
            (&shard.id, shard.weight, shard.state, &shard.primary, &shard.replicas)
        }
        let nodes = self.nodes.differences(&other.nodes, |a, b| Arc::ptr_eq(a, b) || a.value == b.value);
        let shards = self.shards.differences(&other.shards, |a, b| {
            Arc::ptr_eq(a, b) || visible_fields(&a.value) == visible_fields(&b.value)
        });
        let joins = self.unjoined.differences(&other.unjoined, |(), ()| true);
        self.table == other.table
            && self.moving == other.moving
            && self.ownership == other.ownership
            && nodes.count() + shards.count() + joins.count() == 0
    }
}

impl State {
    /// Returns whether the group has a token or has ever had a cluster.
    #[must_use]
    pub fn is_bootstrapped(&self) -> bool {
        self.generation_high.0 > 0 || !self.tokens.is_empty()
    }

    /// Returns the hex SHA-256 of the serialized state. Members that applied the same commands have the same hash.
    #[must_use]
    pub fn hash(&self) -> String {
        struct Hasher(Sha256);
        impl io::Write for Hasher {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.update(bytes);
                Ok(bytes.len())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let mut hasher = Hasher(Sha256::new());
        // Snapshots use the same type of writer, so the state's large serializer is compiled only once.
        let mut out: io::BufWriter<&mut dyn io::Write> = io::BufWriter::new(&mut hasher);
        serde_json::to_writer(&mut out, self).expect("the state serializes: its map keys are strings or numbers");
        drop(out); // This flushes the buffer, and writing to a hasher cannot fail.
        hex(&hasher.0.finalize())
    }
}
