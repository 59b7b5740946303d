//! Tells from a probe whether its node is still in contact with the rest of the cluster.

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{NodeId, Remedy, Topology, TopologyShard};

use super::{NodeError, NodeProbe, member_ids, members};
use crate::Reason;
use crate::drift::live_shards;

/// A cluster bus ping that is outstanding for this long indicates lost contact.
const PING_OVERDUE_MS: u64 = 1000;

impl NodeProbe {
    /// Returns a message if most other primaries with slots do not reply to this node's pings. This detects a partition
    /// of the cluster bus that does not affect client connections.
    #[must_use]
    pub fn partition_reason(&self) -> Option<String> {
        self.partition_reason_without(&[])
    }

    /// Like [`Self::partition_reason`], but does not count the `lost` nodes.
    pub(crate) fn partition_reason_without(&self, lost: &[NodeId]) -> Option<String> {
        let is_other_owner = |node: &&NodeEntry| node.is_primary() && !node.myself && node.has_slots();
        let should_reply = |node: &&NodeEntry| !node.has_failed() && !lost.contains(&node.id);
        let others: Vec<&NodeEntry> = self.entries().filter(is_other_owner).filter(should_reply).collect();
        let unresponsive = others.iter().filter(|node| self.is_ping_overdue(node)).count();
        (2 * unresponsive > others.len())
            .then(|| format!("{} has lost contact with {unresponsive} other primaries", self.node))
    }

    /// Returns whether `node` is healthy and replies to this node's pings.
    pub(crate) fn is_in_contact(&self, node: &NodeEntry) -> bool {
        node.is_reachable() && node.pong_received_ms > 0 && !self.is_ping_overdue(node)
    }

    /// Returns whether this node has waited too long for a `PONG` from `node`. `ping_sent_ms` is 0 if no ping is
    /// pending.
    fn is_ping_overdue(&self, node: &NodeEntry) -> bool {
        self.clock_ms.is_some_and(|now| node.ping_sent_ms > 0 && node.ping_sent_ms + PING_OVERDUE_MS < now)
    }

    /// Returns whether this node was reset or joined another cluster: it owns none of its shard's recorded slots, and
    /// knows at most half of the shards that have slots.
    pub(crate) fn has_left_cluster(&self, topology: &Topology) -> bool {
        if self.owns_recorded_slot(topology) {
            return false;
        }
        let owners: Vec<&TopologyShard> =
            live_shards(topology).filter(|shard| topology.table.count_of(&shard.id) > 0).collect();
        let known = owners.iter().filter(|shard| self.knows_shard(shard)).count();
        !owners.is_empty() && 2 * known <= owners.len()
    }

    /// Returns whether this node owns any slot that the topology assigns to its shard.
    fn owns_recorded_slot(&self, topology: &Topology) -> bool {
        let shard = topology.shards.iter().find(|shard| member_ids(shard).contains(&self.id));
        shard.is_some_and(|shard| self.owned().any(|slot| topology.table.owner(slot) == Some(&shard.id)))
    }

    /// Returns whether this node knows any node of `shard`.
    pub(crate) fn knows_shard(&self, shard: &TopologyShard) -> bool {
        members(shard).any(|node| self.knows(&node.id))
    }

    /// Returns the error for a source and a target that are no longer in the same cluster. The advice is to abort,
    /// unless the plan is already being aborted or rolled back (`ending`).
    pub(crate) fn separation_error(&self, other: &Self, ending: bool) -> NodeError {
        let reason =
            format!("{} and {} do not know each other: one was removed from the cluster", self.node, other.node);
        let remedy = if ending { None } else { Some(Remedy::AbortAndCheck) };
        NodeError::Permanent(Reason::new(reason, remedy))
    }
}
