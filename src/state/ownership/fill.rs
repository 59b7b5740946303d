//! Tells which replicas of a cache have the values of their shard, and which the leader must *fill*.
//!
//! memcached has no replication, so clients write to a shard's primary and to its replicas. A replica that has missed
//! writes gets a new number, and is then in effect empty. The leader fills it by copying the values of the primary.
//!
//! An *ownership number* is a counter of a slot or node that cache clients put in front of their keys, and that rises
//! to hide values which may be outdated.

use slotkeeper_core::domain::{FillState, NodeId, ValueHandling};

use crate::state::Cluster;

impl Cluster {
    /// Whether the leader copies the values of a shard to a replica that lacks them.
    #[must_use]
    pub const fn fills_replicas(&self) -> bool {
        self.driver.capabilities().caches_values
            && ValueHandling::fills_replicas(self.policy.plain_keys, self.policy.health.probe)
    }

    /// Returns whether a node has its shard's values. Returns `None` if clients do not write to the node, or if the
    /// leader fills no replicas.
    #[must_use]
    pub fn fill_state(&self, id: &NodeId) -> Option<FillState> {
        let node = self.ownership.nodes.get(id)?;
        (node.number.is_some() && self.fills_replicas()).then_some(node.fill)
    }

    /// Whether the node is known to have the values of its shard.
    #[must_use]
    pub fn has_all_values(&self, id: &NodeId) -> bool {
        self.fill_state(id) == Some(FillState::Complete)
    }

    /// Returns the ownership number of a replica that lacks values which its primary can provide.
    #[must_use]
    pub fn find_fill(&self, id: &NodeId) -> Option<u64> {
        if self.fill_state(id)? != FillState::Filling || !self.is_in_service(&self.shard_of(id)?.value.primary) {
            return None;
        }
        self.ownership.nodes.get(id)?.number
    }
}
