//! What one Redis node says about itself and its peers: its parsed `CLUSTER NODES` output, and facts from `INFO` and
//! `CONFIG GET`.
//!
//! The driver gets one [`Reading`] per node, both in a survey and in a probe. The rest of the driver asks its questions
//! through these methods instead of interpreting the output itself.

use std::slice;

use slotkeeper_cluster_nodes::{self as cluster_nodes, Flag, NodeEntry, Open, ParseError, View};
use slotkeeper_core::domain::{Host, NodeFacts, NodeId, Slot};

/// One node's account of its own state, role and slots, and its opinion of the nodes that it knows.
///
/// Only this node vouches for the answers, and its opinion of a peer can be outdated. A reading without
/// `CLUSTER NODES`, as in a survey of [`Depth::Status`](crate::nodes::Depth::Status), claims no slots and knows
/// no node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    view: View,
    /// The server's status and configuration. Whatever the reader did not ask for is unknown.
    pub facts: NodeFacts,
}

impl From<View> for Reading {
    fn from(view: View) -> Self {
        Self { view, facts: NodeFacts::default() }
    }
}

/// What the node says about itself.
impl Reading {
    /// Parses the `CLUSTER NODES` reply of the server at `host`.
    pub(crate) fn parse(reply: &[u8], host: &Host) -> Result<Self, ParseError> {
        cluster_nodes::view(reply, Some(host)).map(Self::from)
    }

    /// Adds the facts that were read together with `CLUSTER NODES`.
    #[must_use]
    pub fn with_facts(self, facts: NodeFacts) -> Self {
        Self { facts, ..self }
    }

    /// Returns whether the server is Valkey.
    pub(crate) fn is_valkey(&self) -> bool {
        self.facts.server == "valkey"
    }

    /// Returns the parser's result, from which a cluster is imported.
    pub(crate) const fn raw_view(&self) -> &View {
        &self.view
    }

    /// Returns the entry in which the node describes itself.
    pub(crate) fn own_entry(&self) -> Option<&NodeEntry> {
        self.view.myself()
    }

    /// Returns the ID that the node reports.
    #[must_use]
    pub fn own_id(&self) -> Option<&NodeId> {
        Some(&self.own_entry()?.id)
    }

    /// Returns whether the node lists itself as a primary. A probe's `is_primary` also requires that `ROLE` agrees.
    pub(crate) fn has_primary_role(&self) -> bool {
        self.own_entry().is_some_and(NodeEntry::is_primary)
    }

    /// Returns the primary that the node replicates.
    #[must_use]
    pub fn followed_primary(&self) -> Option<&NodeId> {
        self.own_entry()?.followed_primary()
    }

    /// Returns whether the node is a replica of `primary`.
    pub(crate) fn follows(&self, primary: &NodeId) -> bool {
        self.followed_primary() == Some(primary)
    }

    /// Returns the config epoch, which orders competing slot claims.
    pub(crate) fn config_epoch(&self) -> u64 {
        self.own_entry().map_or(0, |me| me.config_epoch)
    }

    /// Returns the slots that the node claims.
    pub fn owned(&self) -> impl Iterator<Item = Slot> {
        self.own_entry().into_iter().flat_map(NodeEntry::slots)
    }

    /// Returns the number of slots that the node claims.
    pub(crate) fn slot_count(&self) -> usize {
        self.own_entry().map_or(0, NodeEntry::slot_count)
    }

    /// Returns whether the node claims any slot.
    pub(crate) fn has_slots(&self) -> bool {
        self.own_entry().is_some_and(NodeEntry::has_slots)
    }

    /// Returns whether the node claims `slot`.
    pub(crate) fn owns(&self, slot: Slot) -> bool {
        self.own_entry().is_some_and(|me| me.owns(slot))
    }

    /// Returns the slots that are `MIGRATING` or `IMPORTING` on the node, in ascending order.
    pub(crate) fn open_slots(&self) -> slice::Iter<'_, Open> {
        self.own_entry().map_or(&[][..], |me| &me.open).iter()
    }

    /// Returns whether any slot is `MIGRATING` or `IMPORTING` on the node.
    pub(crate) fn has_open_slots(&self) -> bool {
        self.open_slots().next().is_some()
    }

    /// Returns the slots that are `IMPORTING` on the node, in ascending order.
    pub(crate) fn imported_slots(&self) -> impl Iterator<Item = Slot> {
        self.open_slots().filter(|open| matches!(open.flag, Flag::Importing(_))).map(|open| open.slot)
    }

    /// Returns whether any slot is `IMPORTING` on the node.
    pub(crate) fn imports(&self) -> bool {
        self.imported_slots().next().is_some()
    }

    /// Returns the migration state of `slot` on the node.
    pub(crate) fn flag(&self, slot: Slot) -> Option<&Flag> {
        self.view.flag(slot)
    }

    /// Returns whether `slot` is `MIGRATING` on the node.
    pub(crate) fn migrates(&self, slot: Slot) -> bool {
        matches!(self.flag(slot), Some(Flag::Migrating(_)))
    }

    /// Returns whether `slot` is `IMPORTING` on the node.
    pub(crate) fn imports_slot(&self, slot: Slot) -> bool {
        matches!(self.flag(slot), Some(Flag::Importing(_)))
    }

    /// Returns whether the node replicates `peer`, or has a slot open to or from it.
    pub(crate) fn depends_on(&self, peer: &NodeId) -> bool {
        self.view.depends_on(peer)
    }
}

/// What the node knows of the cluster. Every list includes the node itself, and is sorted by ID.
impl Reading {
    /// Returns the node's opinion of each node that it knows.
    pub fn entries(&self) -> slice::Iter<'_, NodeEntry> {
        self.view.nodes.iter()
    }

    /// Returns the node's opinion of `node`, if it knows that node.
    #[must_use]
    pub fn entry(&self, node: &NodeId) -> Option<&NodeEntry> {
        self.view.node(node)
    }

    /// Returns the number of known nodes, including those in a handshake.
    #[must_use]
    pub fn node_count(&self) -> usize {
        self.view.nodes.len()
    }

    /// Returns whether the node knows `node`.
    pub(crate) fn knows(&self, node: &NodeId) -> bool {
        self.entry(node).is_some()
    }

    /// Returns whether the node has finished no handshake with another node.
    pub(crate) fn has_no_peers(&self) -> bool {
        self.entries().all(|entry| entry.myself || entry.is_in_handshake())
    }

    /// Returns whether the node owns slots and knows no peer, as it does after loading a backup without a `nodes.conf`.
    pub(crate) fn owns_slots_alone(&self) -> bool {
        self.has_slots() && self.has_no_peers()
    }

    /// Returns the node to which this node attributes `slot`.
    pub(crate) fn owner(&self, slot: Slot) -> Option<&NodeEntry> {
        self.view.owner(slot)
    }

    /// Returns the nodes with slots, which are those that vote in a failover.
    pub fn slot_owners(&self) -> impl Iterator<Item = &NodeEntry> {
        self.entries().filter(|entry| entry.has_slots())
    }

    /// Returns the known replicas of `primary`.
    pub(crate) fn replicas_of(&self, primary: &NodeId) -> impl Iterator<Item = &NodeEntry> {
        self.entries().filter(move |entry| entry.follows(primary))
    }

    /// Returns the config epoch that the node knows for `node`, or 0 if it does not know that node.
    pub(crate) fn epoch_of(&self, node: &NodeId) -> u64 {
        self.entry(node).map_or(0, |entry| entry.config_epoch)
    }

    /// Returns whether the node knows `node` as a primary.
    pub(crate) fn sees_as_primary(&self, node: &NodeId) -> bool {
        self.entry(node).is_some_and(NodeEntry::is_primary)
    }

    /// Returns whether the node knows `replica` as a replica of `primary`.
    pub(crate) fn sees_as_replica_of(&self, replica: &NodeId, primary: &NodeId) -> bool {
        self.entry(replica).is_some_and(|entry| entry.follows(primary))
    }

    /// Returns whether the node attributes `slot` to `node`.
    pub(crate) fn sees_as_owner(&self, node: &NodeId, slot: Slot) -> bool {
        self.entry(node).is_some_and(|entry| entry.owns(slot))
    }

    /// Returns whether the node knows `node` and has not marked it as failed.
    pub(crate) fn sees_as_running(&self, node: &NodeId) -> bool {
        self.entry(node).is_some_and(|entry| !entry.has_failed())
    }

    /// Returns whether the node has a cluster bus link to `node`.
    pub(crate) fn has_link_to(&self, node: &NodeId) -> bool {
        self.entry(node).is_some_and(|entry| entry.connected)
    }

    /// Gives each entry the role and the slots of the one that `find_newer` returns for its ID, if the roles differ.
    ///
    /// This anticipates gossip. If B has just been promoted and this node still lists it as a replica, the caller
    /// supplies B's own entry, so that a check does not fail on an opinion that is about to change.
    pub(crate) fn update_roles<'a>(&mut self, find_newer: impl Fn(&NodeId) -> Option<&'a NodeEntry>) {
        for entry in &mut self.view.nodes {
            if let Some(newer) = find_newer(&entry.id).filter(|newer| newer.role != entry.role) {
                entry.role = newer.role.clone();
                entry.ranges.clone_from(&newer.ranges);
            }
        }
    }
}
