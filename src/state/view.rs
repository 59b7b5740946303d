//! Values that are derived from the state: the topology and the state hash.
//!
//! The topology leaves out the nodes in `Cluster::unjoined`. `update_epoch` raises the epoch after each command that
//! changes the topology, which wakes the clients that wait for a newer version.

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
            releasing: self.releases.iter().map(|release| release.releasing.clone()).collect(),
            keys: self.key_layout(),
        }
    }

    /// Returns each shard's nodes with their addresses, primary first, for a new plan.
    #[must_use]
    pub fn plan_nodes(&self) -> BTreeMap<ShardId, Vec<PlanNode>> {
        let node = |id: &NodeId| PlanNode { id: id.clone(), address: (&self.nodes[id].value).into() };
        self.shards.iter().map(|(id, shard)| (id.clone(), shard.value.nodes().map(node).collect())).collect()
    }

    /// Sets the epoch after a command. `before` is this cluster before the command. The epoch rises by one if the
    /// topology has changed, or if `has_new_lease` applies. Returns whether it has risen.
    pub(super) fn update_epoch(&mut self, before: &Self) -> bool {
        let changed = self.has_new_lease(before) || !self.has_same_topology(before);
        self.epoch = Epoch(before.epoch.0 + u64::from(changed));
        let has_same_members = self.nodes.is_same(&before.nodes)
            && self.shards.is_same(&before.shards)
            && self.unjoined.is_same(&before.unjoined);
        // Before a node may be stopped for maintenance, the controller checks the live nodes. That check stays valid if
        // slots move meanwhile, but not if a node or a shard changes. `members_epoch` tells the two apart.
        if changed && !has_same_members {
            self.members_epoch = self.epoch;
        }
        changed
    }

    /// Whether the command has given a mover a lease.
    ///
    /// Each lease gets the next topology version as its fencing number (`fence`), which must exceed that of any earlier
    /// lease. If a mover leases an action at version 5.8, it gets 5.9. The epoch must then rise to 9 even if clients
    /// see no difference, or the next lease would get 5.9 too.
    fn has_new_lease(&self, before: &Self) -> bool {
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
        // The stored fields differ. Usually the topologies then differ too, but clients do not see unjoined nodes or
        // all of `ownership`. Only if one of these is involved is it worth building both topologies.
        let has_unjoined = !self.unjoined.is_empty() || !other.unjoined.is_empty();
        // `ownership` is the bookkeeping of `cache` and `none` clusters about present and former slot owners. Clients
        // see only a part of it. They also stop seeing a move once they no longer read from its previous owner. If the
        // slot table is the same, the difference may be only in such hidden data.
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
            && self.releases == other.releases
            && self.ownership == other.ownership
            && nodes.count() + shards.count() + joins.count() == 0
    }
}

impl State {
    /// Returns whether this controller group is already in use: it has an API token, or has ever had a cluster.
    /// `generation_high` stays above 0 even after the last cluster is deleted.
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
