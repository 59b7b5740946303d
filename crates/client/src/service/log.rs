//! The log of a shard. A primary adds an entry only when every replica has the one before, so nodes keep just the last.

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Address, SlotRange, Version};

use super::slots::Ledger;
use super::store::Record;

/// Identifies an entry. Of two histories, the one with the higher position has had the later primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The topology version of the primary.
    pub version: Version,
    pub index: u64,
    /// Tells the entries of different shards apart.
    pub nonce: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    pub position: Position,
    pub previous: Position,
    pub ledger: Ledger,
    /// The nodes that have a complete copy, each with the claim that may add it to the topology.
    pub joiners: Vec<(Address, Version)>,
    pub cleared: Vec<SlotRange>,
    pub records: Vec<Record>,
}

/// What a node commits together with its records.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct State {
    pub last: Entry,
    /// The last claim that has reset the node.
    pub reset_by: Option<Version>,
    /// Whether the copy that follows the reset is incomplete.
    pub is_partial: bool,
}
