//! Gives each node of a cache a number, which changes when the node may have missed writes.
//!
//! A memcached client prefixes a key with the greater of its slot's and its node's number. Suppose that a replica has
//! the key `10:user:7`, is unreachable for a while, and returns with the number 13. Clients now ask it for `13:user:7`,
//! so its outdated value is hidden. The replica is in effect empty until the leader fills it.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{
    FillState, HealthStatus, MaintenanceState, NodeId, NodeState, ProbeKind, Shard, ShardId, SharedMap,
};

use super::NodeOwnership;
use crate::state::Cluster;

/// How a command changed the primaries of the shards.
#[derive(Default)]
pub(super) struct PrimaryChanges {
    /// The shards that have another server as their primary.
    pub replaced: BTreeSet<ShardId>,
    /// The shards among `replaced` whose slots need a new number, because the new primary may have missed writes or
    /// must fence the old one.
    pub outdated: BTreeSet<ShardId>,
}

impl Cluster {
    /// Rebuilds the records of all nodes, and returns how the primaries have changed. A node keeps its number while
    /// clients write to it without a break. It gets a new one if they begin or resume writing to it.
    pub(super) fn number_nodes(&mut self, before: &Self) -> PrimaryChanges {
        // This exceeds the number of every slot, so it changes all keys on a memcached node that gets it.
        let fresh = self.ownership.latest + 1;
        let mut changes = PrimaryChanges::default();
        let mut nodes = SharedMap::new();
        for shard in self.shards.values().map(|shard| &shard.value) {
            for id in shard.nodes().filter(|id| self.has_joined(id)) {
                let old = self.carry_over_record(before, shard, id);
                let new = if shard.primary == *id {
                    self.note_primary_change(before, shard, old, &mut changes);
                    // A primary always has a number, and its values are by definition those of the shard.
                    let number = Some(old.number.unwrap_or(fresh));
                    NodeOwnership { number, has_been_primary: true, fill: FillState::Complete }
                } else {
                    self.number_replica(before, shard, id, old, fresh)
                };
                nodes.insert(id.clone(), new);
            }
        }
        // `latest` must stay above the number of every node. Otherwise, a slot's next number could be hidden by the
        // greater one of its node, and its keys would not change.
        if nodes.values().any(|node| node.number == Some(fresh)) {
            self.ownership.latest = fresh + 1;
        }
        self.ownership.nodes = nodes;
        changes
    }

    /// Returns the record that the node had `before`. At another address or in another shard, the node does not have
    /// the values of its old number, so the result then has no number.
    fn carry_over_record(&self, before: &Self, shard: &Shard, id: &NodeId) -> NodeOwnership {
        let old = before.ownership.nodes.get(id).copied().unwrap_or_default();
        let is_in_same_place = before.shard_of(id).is_some_and(|former| former.value.id == shard.id)
            && before.nodes[id].value.client_address() == self.nodes[id].value.client_address();
        if is_in_same_place { old } else { NodeOwnership { number: None, ..old } }
    }

    /// Adds `shard` to `changes` if another server has become its primary. `old` is that server's carried-over record.
    fn note_primary_change(&self, before: &Self, shard: &Shard, old: NodeOwnership, changes: &mut PrimaryChanges) {
        let was_written_in_shard = old.number.is_some();
        if was_written_in_shard && before.shards[&shard.id].value.primary == shard.primary {
            return;
        }
        changes.replaced.insert(shard.id.clone());
        // A former primary has outdated values unless it has replicated from its successor.
        let may_have_missed_writes =
            !was_written_in_shard || (old.has_been_primary && !before.is_known_to_follow(&shard.primary));
        let must_fence_old_primary = self.driver.capabilities().fences_owners;
        if may_have_missed_writes || must_fence_old_primary {
            changes.outdated.insert(shard.id.clone());
        }
    }

    /// Returns the new record of replica `id`. It gets the number `fresh` if it cannot keep that of `old`.
    fn number_replica(
        &self,
        before: &Self,
        shard: &Shard,
        id: &NodeId,
        old: NodeOwnership,
        fresh: u64,
    ) -> NodeOwnership {
        // A replica that has restarted is empty. Its new number makes the leader fill it again.
        let kept = if self.has_restarted(before, id) { None } else { old.number };
        // Clients write to a replica only while it has a number. A replica that loses its number here misses writes,
        // and gets `fresh` when it returns.
        let is_written = self.is_in_service(id) && !self.may_be_stopped(id);
        let number = if is_written { Some(kept.unwrap_or(fresh)) } else { None };
        let fill = match kept {
            Some(_) => old.fill,
            // A shard that had no slots has no values to copy.
            None if before.table.count_of(&shard.id) == 0 => FillState::Complete,
            None => FillState::Filling,
        };
        NodeOwnership { number, fill, ..old }
    }

    /// Whether the health probes show that a replica receives its shard's writes. Clients write to every memcached node
    /// themselves, but a Redis server gets the writes only if it replicates from the primary.
    fn is_known_to_follow(&self, id: &NodeId) -> bool {
        // The default probe detects the kind of server by itself. A recorded run ID, which identifies a server process,
        // then shows that it is memcached.
        if self.policy.health.probe == ProbeKind::Memcached || self.run_id(id).is_some() {
            return true;
        }
        // If the leader manages the replication of a Redis cache, the probe of an active replica also checks its link
        // to the primary.
        self.manages_replication()
            && self.nodes[id].value.state == NodeState::Active
            && self.health_status(id) == HealthStatus::Healthy
    }

    /// Whether this command has recorded another process for the node. The first run ID of a node is no restart.
    fn has_restarted(&self, before: &Self, id: &NodeId) -> bool {
        before.run_id(id).zip(self.run_id(id)).is_some_and(|(old, new)| old != new)
    }

    /// Whether a maintenance allows the node to stop. Clients must not write to it then, or their writes would fail.
    fn may_be_stopped(&self, id: &NodeId) -> bool {
        let mut all = self.maintenance.iter();
        all.any(|maintenance| maintenance.state == MaintenanceState::Granted && maintenance.nodes.contains(id))
    }

    /// Whether the node is neither marked as lost nor failing its probes. A node of unknown health counts as in
    /// service.
    pub(super) fn is_in_service(&self, id: &NodeId) -> bool {
        self.nodes[id].value.state != NodeState::Lost && !self.health_status(id).is_in_outage()
    }

    /// Whether nothing has changed since `before` on which the numbers of the nodes depend. It compares pointers, so it
    /// can report a change where the values are equal. That only costs a needless `number_nodes`.
    pub(super) fn has_same_node_records(&self, before: &Self) -> bool {
        self.nodes.differences(&before.nodes, Arc::ptr_eq).next().is_none()
            && self.shards.differences(&before.shards, Arc::ptr_eq).next().is_none()
            && self.unjoined.is_same(&before.unjoined)
            && self.health.is_same(&before.health)
            && self.maintenance == before.maintenance
    }
}
