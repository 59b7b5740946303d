//! Tells from probes whether a primary has been replaced by another node of its shard.
//!
//! Redis decides between two claims for a slot by their *config epochs*: the higher one wins. A promoted replica gets a
//! new one. *Recorded* slots are those that the topology assigns to a shard.

use slotkeeper_cluster_nodes::{FlagHealth, NodeEntry};
use slotkeeper_core::domain::{Checkpoint, Topology, TopologyShard};

use super::{NodeProbe, find_address, members};
use crate::drift::count_recorded_slots;
use crate::reading::Reading;

impl NodeProbe {
    /// Returns whether this node's own `CLUSTER NODES` output shows that it was replaced, although it is still a
    /// primary.
    ///
    /// Suppose that primary A has just received slot 7 when its replica B is promoted. B has not learned of slot 7, and
    /// takes only the other slots. A keeps slot 7, and thus stays a primary. A counts as replaced if B has at least as
    /// many of the shard's recorded slots as A. Slots that the topology does not assign to the shard yet do not count.
    pub(super) fn is_former_primary(&self, topology: &Topology, shard: &TopologyShard) -> bool {
        let recorded_slots = |node: &NodeEntry| count_recorded_slots(node, topology, &shard.id);
        self.successor(self, shard)
            .is_some_and(|node| node.has_slots() && recorded_slots(node) >= self.own_entry().map_or(0, recorded_slots))
    }

    /// Returns a message if `other` reports that this node has failed or was replaced as the primary of `shard`.
    /// Another node must be asked, because a partitioned primary does not know that it was replaced.
    #[must_use]
    pub fn disputed_by(&self, other: &Self, shard: &TopologyShard) -> Option<String> {
        let entry = other.entry(&self.id)?;
        if let Some(newer) = self.successor(other, shard) {
            return Some(format!("{} reports that {} took over from {}", other.node, newer.id, self.node));
        }
        // A `fail` flag matters only if the shard has another node that could be promoted.
        let fails_over = entry.health == FlagHealth::Failed && members(shard).count() > 1;
        fails_over.then(|| format!("{} reports that {} failed", other.node, self.node))
    }

    /// Returns the node that has replaced this one according to `witness`, the `CLUSTER NODES` output of any node. That
    /// is another primary of `shard` with a higher config epoch.
    ///
    /// `CLUSTER RESET` also turns a replica into a primary, and that one can have a higher epoch too. So a primary
    /// without slots does not count if `witness` still attributes to this node all the slots that it claims.
    fn successor<'v>(&self, witness: &'v Reading, shard: &TopologyShard) -> Option<&'v NodeEntry> {
        let keeps_slots = || {
            let entries = witness.entry(&self.id).zip(self.own_entry());
            entries.is_some_and(|(seen, own)| own.has_slots() && seen.ranges == own.ranges)
        };
        witness.entries().find(|node| {
            node.is_primary()
                && node.id != self.id
                && node.config_epoch > self.config_epoch()
                && members(shard).any(|member| member.id == node.id)
                && (node.has_slots() || !keeps_slots())
        })
    }

    /// Returns whether the server has never been promoted from replica to primary since its process started.
    pub(crate) fn was_never_promoted(&self) -> bool {
        // `history` ends with `second_repl_offset`, which is -1 until a promotion.
        self.history.ends_with(" -1")
    }

    /// Describes the failover or restart that has happened since `earlier`, a checkpoint of the shard's primary.
    pub(crate) fn describe_change(&self, topology: &Topology, earlier: &Checkpoint) -> String {
        if self.id != earlier.node {
            format!("{} failed over to {}", find_address(topology, &earlier.node), self.node)
        } else if self.checkpoint.run_id == earlier.run_id {
            format!("{} was replaced by its replica and promoted again", self.node)
        } else {
            format!("{} restarted", self.node)
        }
    }
}
