//! A strict parser and a printer for `CLUSTER NODES` output. Performs no I/O.
//!
//! [`view`] parses one node's view of the cluster. [`adopt`] also converts it into nodes, shards and a slot table, with
//! which slotkeeper begins to manage an existing cluster.

mod build;
mod line;
mod members;
mod merge;
mod parse;
mod print;

use std::collections::BTreeMap;

pub use line::{Flag, FlagHealth, LineRole, Open};
pub use print::print;
use slotkeeper_core::domain::{Address, Host, Node, NodeId, Shard, Slot, SlotRange, SlotTable};

/// The maximum input size: 8 MiB.
pub const TEXT_MAX_BYTES: usize = 8 << 20;

/// A cluster built from `CLUSTER NODES` output. Each shard is named after its primary's node ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedCluster {
    /// Whether the replies of a running cluster give some slot two owners. `table` then has one of them. The nodes
    /// reply at different times, so this can just be a slot that is changing hands, and the caller may read again.
    pub is_contested: bool,
    /// The imported nodes, sorted by ID.
    pub nodes: Vec<Node>,
    /// The host names that the nodes announce.
    pub names: BTreeMap<NodeId, Host>,
    /// One shard of weight 1 per primary, sorted by ID.
    pub shards: Vec<Shard>,
    /// The slot owners.
    pub table: SlotTable,
    /// The primaries that are left out of `nodes` and `shards`, because they have a failure flag and no slots. The
    /// caller adds one after all if the user names its address. A node whose address is unknown, or now belongs to
    /// another node, is not listed.
    pub failed: Vec<Node>,
    /// Warnings about skipped nodes, failing nodes and unassigned slots.
    pub notes: Vec<String>,
}

/// An error in `CLUSTER NODES` output.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The input is invalid or inconsistent.
    #[error("{}{reason}", if *line == 0 { String::new() } else { format!("line {line}: ") })]
    Malformed {
        /// The 1-based line number, or 0 if the error concerns the entire input.
        line: usize,
        /// What is wrong.
        reason: String,
    },
    /// The input is valid, but a slot is migrating or importing. Finish or cancel that migration before importing the
    /// cluster.
    #[error("slot {slot} is open at line {line}: {reason}")]
    OpenSlot {
        /// The 1-based line number.
        line: usize,
        /// The slot.
        slot: u16,
        /// The slot's state: `migrating to NODE` or `importing from NODE`.
        reason: String,
    },
}

/// Parses and validates a cluster for import. `default_host` is used if the `myself` line has no host. The text is
/// one that a person has saved or pasted, so it may be indented or aligned in columns.
///
/// Unhealthy nodes produce a note and never become migration targets:
/// - A node in handshake is skipped.
/// - A `fail`, `fail?` or `noaddr` primary without slots is skipped, along with its replicas.
/// - A failing primary with slots is imported with its slot count as its shard's `max_slots`, so that it gains none.
/// - A failing replica is imported as lost, so that no plan promotes it.
/// - A `noaddr` replica is skipped.
///
/// # Errors
/// Returns [`ParseError::Malformed`] for invalid input, including a `noaddr` primary with slots. Otherwise returns
/// [`ParseError::OpenSlot`] if a primary has an open slot.
pub fn adopt(text: &[u8], default_host: Option<&Host>) -> Result<ImportedCluster, ParseError> {
    build::adopt(&parse::remove_layout(text)?, default_host, None, &[])
}

/// Like [`adopt`], for a live cluster. `text` is the seed's output, which can be outdated. `others` holds the other
/// nodes' output, which is used to correct the roles, the slot owners and the `myself` host. `located` adds the nodes
/// that were found at an address which the seed does not list.
///
/// Migrating and importing slots are accepted. Failing replicas are imported as ordinary nodes, and so are failing
/// primaries that may hold keys. The controller reports them later, when it compares the servers with its own state.
///
/// A primary may hold keys if it owns slots, if it claims a slot that another node has won, or if a node that has
/// replied replicates it or has a slot open with it.
///
/// # Errors
/// Returns [`ParseError::Malformed`] for invalid input.
pub fn adopt_running(
    text: &[u8],
    default_host: Option<&Host>,
    others: &[&View],
    located: &[Located],
) -> Result<ImportedCluster, ParseError> {
    build::adopt(text, default_host, Some(others), located)
}

/// A running node that the seed lists at an outdated address, or not at all.
#[derive(Clone, Debug)]
pub struct Located {
    /// The address at which the node has replied.
    pub address: Address,
    /// Its `CLUSTER NODES` output.
    pub text: Vec<u8>,
}

/// One node's view of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// All entries, sorted by ID.
    pub nodes: Vec<NodeEntry>,
    /// The index in `nodes` of the reporting node: the one that produced the output and has the `myself` flag.
    myself: Option<usize>,
}

/// One node in a [`View`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeEntry {
    /// The node ID.
    pub id: NodeId,
    /// The host that clients connect to, if known.
    pub host: Option<Host>,
    /// What the node announces as its host, if that is neither an IP address nor a host name.
    pub invalid_host: Option<String>,
    /// The announced host name.
    pub hostname: Option<Host>,
    /// The client port, or 0 if it is unknown. A server learns the TLS port of a peer only after their handshake.
    pub port: u16,
    /// Whether this is the reporting node.
    pub myself: bool,
    /// The node's role.
    pub role: LineRole,
    /// The node's health, taken from the most severe of its `fail?`, `fail` and `noaddr` flags.
    pub health: FlagHealth,
    /// When the pending ping was sent, in Unix milliseconds on the reporting node's clock, or 0 if none is pending.
    pub ping_sent_ms: u64,
    /// When the last pong arrived, in Unix milliseconds on the reporting node's clock.
    pub pong_received_ms: u64,
    /// The config epoch. A replica shows that of its primary.
    pub config_epoch: u64,
    /// Whether the reporting node has a cluster bus link to this node.
    pub connected: bool,
    /// The owned slots.
    pub ranges: Vec<SlotRange>,
    /// The slots that this node is migrating or importing, in ascending order. Redis lists them only on the `myself`
    /// line.
    pub open: Vec<Open>,
}

impl NodeEntry {
    /// Whether the node is a primary, with or without slots.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.role == LineRole::Master
    }

    /// Whether the node has not finished joining. Its ID is then made up.
    #[must_use]
    pub fn is_in_handshake(&self) -> bool {
        self.role == LineRole::Handshake
    }

    /// Returns the primary that the node replicates.
    #[must_use]
    pub fn followed_primary(&self) -> Option<&NodeId> {
        match &self.role {
            LineRole::ReplicaOf(primary) => Some(primary),
            LineRole::Master | LineRole::Handshake | LineRole::Unknown => None,
        }
    }

    /// Whether the node is a replica of `primary`.
    #[must_use]
    pub fn follows(&self, primary: &NodeId) -> bool {
        self.followed_primary() == Some(primary)
    }

    /// Returns the owned slots.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.ranges.iter().flat_map(|range| range.slots())
    }

    /// Returns the number of owned slots.
    #[must_use]
    pub fn slot_count(&self) -> usize {
        self.ranges.iter().map(|range| range.count()).sum()
    }

    /// Whether the node owns any slot.
    #[must_use]
    pub fn has_slots(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Whether the node owns `slot`.
    #[must_use]
    pub fn owns(&self, slot: Slot) -> bool {
        self.ranges.iter().any(|range| range.contains(slot))
    }

    /// Whether the node has no failure flag.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.health == FlagHealth::Good
    }

    /// Whether the node is healthy, and the reporting node has a cluster bus link to it.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.is_healthy() && self.connected
    }

    /// Whether the node is flagged `fail` or `noaddr`. A node flagged `fail?` is neither healthy nor failed.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        // The order is `Good`, `Suspected` (`fail?`), `Failed` (`fail`), `Addressless` (`noaddr`).
        self.health >= FlagHealth::Failed
    }
}

impl View {
    /// Returns the reporting node.
    #[must_use]
    pub fn myself(&self) -> Option<&NodeEntry> {
        self.nodes.get(self.myself?)
    }

    /// Returns the node with this ID.
    #[must_use]
    pub fn node(&self, id: &NodeId) -> Option<&NodeEntry> {
        self.nodes.binary_search_by(|node| node.id.cmp(id)).ok().map(|index| &self.nodes[index])
    }

    /// Whether the node that produced this view is a replica of `node`, is migrating a slot to `node`, or is importing
    /// a slot from `node`.
    #[must_use]
    pub fn depends_on(&self, node: &NodeId) -> bool {
        let names_node = |open: &Open| matches!(&open.flag, Flag::Migrating(id) | Flag::Importing(id) if id == node);
        self.myself().is_some_and(|me| match &me.role {
            LineRole::ReplicaOf(primary) => primary == node,
            _ => me.open.iter().any(names_node),
        })
    }

    /// Returns the owner of `slot`.
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<&NodeEntry> {
        self.nodes.iter().find(|node| node.owns(slot))
    }

    /// Returns the migration state of `slot` on the reporting node.
    #[must_use]
    pub fn flag(&self, slot: Slot) -> Option<&Flag> {
        let open = &self.myself()?.open;
        let index = open.partition_point(|open| open.slot < slot);
        open.get(index).filter(|open| open.slot == slot).map(|open| &open.flag)
    }
}

/// Parses one node's view, including open slots, failing nodes and handshakes. See [`adopt`] for `default_host`.
///
/// # Errors
/// Returns [`ParseError::Malformed`] for invalid input.
pub fn view(text: &[u8], default_host: Option<&Host>) -> Result<View, ParseError> {
    parse::view(text, default_host)
}

#[cfg(test)]
mod tests;
