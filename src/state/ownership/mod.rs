//! Keeps clients from using outdated data when a slot changes its owner and the servers know nothing of slots.
//!
//! Each slot has an *ownership number*, which changes with its owner. Cache clients prefix their keys with it:
//!
//! 1. The slot of `user:7` is on server A and has the number 10, so the key is stored as `10:user:7`.
//! 2. The slot moves to B and gets the number 11. For a time, called the *overlap*, a client that misses `11:user:7` on
//!    B also tries `10:user:7` on A.
//! 3. Later, the slot returns to A with the number 12. A may still have `10:user:7`, but no client reads that any more.
//!
//! A worker instead sends the number to its database as a fencing token, so that the database can refuse the writes of
//! a former owner.
//!
//! No command handler sets these numbers. After each Raft command, `update_ownership` derives them from the difference
//! between the cluster before and after, so no command can give a server a slot without a new number.

mod fill;
mod nodes;
mod overlaps;
mod publish;
mod update;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{FillState, Instant, Moving, NodeId, SharedMap, SlotNumbers, SlotSet};

/// The ownership numbers of a cluster. If its driver moves data, it keeps only `latest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The counter from which new numbers are taken. No slot has ever had a higher number, and every node has a lower
    /// one.
    pub latest: u64,
    /// The present number of each slot.
    slots: SlotNumbers,
    /// The former number of each slot whose previous owner clients may read. All other slots have 0, which means none.
    /// Clients see an overlap only where this has a number.
    previous: SlotNumbers,
    /// The record of each node that clients can see.
    nodes: SharedMap<NodeId, NodeOwnership>,
    /// The overlaps that outlast their actions.
    pub overlaps: Vec<Overlap>,
}

/// The number of one node, and what is known about its values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NodeOwnership {
    /// `None` while clients do not write to the node.
    number: Option<u64>,
    /// Whether the node is or was a primary. A Redis server that was replaced as primary may never have become a
    /// replica of its successor, and then has outdated values.
    has_been_primary: bool,
    /// Whether the node has its shard's values under `number`. This means nothing for Redis.
    fill: FillState,
}

/// The overlap of a move that an abort, a rollback or a failover finished early.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlap {
    /// The slots and their two owners.
    pub moving: Moving,
    /// When the overlap ends.
    pub until: Instant,
}

impl Ownership {
    /// Whether the cluster has never had ownership numbers.
    #[must_use]
    pub const fn is_unused(&self) -> bool {
        self.latest == 0
    }

    /// Records the result of a fill. Does nothing if the node has no record.
    pub(super) fn set_fill_state(&mut self, id: &NodeId, state: FillState) {
        if let Some(node) = self.nodes.get_mut(id) {
            node.fill = state;
        }
    }

    /// Gives `slots` a number that none of them has had. Reusing `latest` lets the moves of a rollout share one number,
    /// which keeps the topology small.
    fn renew(&mut self, slots: &SlotSet) {
        let ranges = slots.ranges();
        let some_slot_has_latest =
            ranges.iter().flat_map(|range| self.slots.runs_in(*range)).any(|(_, number)| number == self.latest);
        if some_slot_has_latest {
            self.latest += 1;
        }
        for range in ranges {
            self.slots.set(range, self.latest);
        }
    }
}
