//! The input of the preflight checks, which compare a plan with the live state of the nodes.
//!
//! The planner does no I/O, so the controller queries the nodes and collects the results in [`Facts`].

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Drift, MigrationMethod, NodeFacts, NodeId, Route, RouteMethods, Sample, SlotSet, Timing,
};

/// The observed state of a cluster's nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// Each node of the cluster.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The detected differences between the nodes and the recorded topology.
    pub drift: Vec<Drift>,
    /// The servers that join with their keys, because they were nodes of the cluster under another ID.
    pub returning: BTreeSet<NodeId>,
    /// The servers that an unfinished rollout joins before the plan starts. They have no entry in `nodes`.
    pub awaited: BTreeSet<NodeId>,
    /// The recorded nodes that no other member lists. Read only for a repair.
    pub forgotten: BTreeSet<NodeId>,
    /// Key counts and sampled key sizes.
    pub sample: Sample,
    /// A reviewer must acknowledge a plan that migrates a key larger than this many bytes.
    pub big_key_bytes: u64,
    /// The migration method for each (source, target) shard pair of the plan, and for the reverse pair that a rollback
    /// would use.
    pub methods: RouteMethods,
    /// What the duration of the moves depends on. Measured only for a new plan.
    pub timing: Timing,
    /// Read only for a new plan.
    pub replica_reads: ReplicaReads,
    /// The reasons why the plan's repairs cannot run.
    pub repair_errors: Vec<String>,
    /// The reasons why servers cannot join or leave as the plan requires.
    pub membership_errors: Vec<String>,
    /// The evidence that another tool or controller is or may be migrating slots, one message per server.
    pub other_migrations: Vec<String>,
    /// Slots whose most recent move was abandoned and rolled back to the source.
    pub aborted_slots: SlotSet,
    /// Slots of lost shards that another node claims or has open.
    pub leaving_lost_shards: SlotSet,
    /// Slots of other shards that a lost shard claims or was receiving.
    pub entering_lost_shards: SlotSet,
}

/// The servers that can answer nil for existing keys during a plan, if a client reads from them as replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaReads {
    /// The replicas of sources that do not redirect reads of moved keys.
    pub sources: BTreeSet<NodeId>,
    /// The servers that may copy another shard once theirs is empty.
    pub emptied: BTreeSet<NodeId>,
    /// Whether any client of the cluster reads from replicas, if that is known.
    pub has_readers: Option<bool>,
}

impl Facts {
    /// Returns the address of a node, or its ID if it was not queried.
    pub(crate) fn name_node(&self, id: &NodeId) -> String {
        self.nodes.get(id).map_or_else(|| id.to_string(), |node| node.address.clone())
    }

    /// Returns the facts of a node if it runs the controller's commands.
    pub(crate) fn find_available(&self, id: &NodeId) -> Option<&NodeFacts> {
        self.nodes.get(id).filter(|node| node.outage().is_none())
    }

    /// Returns whether the node is marked as lost.
    pub(crate) fn is_lost(&self, id: &NodeId) -> bool {
        self.nodes.get(id).is_some_and(|node| node.lost)
    }

    /// Returns whether the slots of `route` are known to move key by key.
    #[must_use]
    pub fn is_classic(&self, route: &Route) -> bool {
        matches!(self.methods.get(route), Some(Ok(choice)) if choice.method == MigrationMethod::Classic)
    }
}
