//! What was seen of the nodes when a plan was made: the input of the preflight checks.

use std::collections::{BTreeMap, BTreeSet};

use crate::domain::{NodeId, RouteMethods, Slot, SlotSet};

/// What was seen of a cluster's nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// Each node of the cluster.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// Where nodes and table, or nodes among each other, disagree.
    pub drift: Vec<DriftFact>,
    /// What a sample of the slots tells of their keys.
    pub sample: SampleFacts,
    /// From this size on a key is a big one.
    pub big_key_bytes: u64,
    /// Whether the nodes refuse what a controller sends that leads no more.
    pub fenced: bool,
    /// The migration method for each route of the plan, in both directions.
    pub methods: RouteMethods,
    /// The reasons why the plan's repairs cannot run.
    pub repair_errors: Vec<String>,
    /// Slots whose most recent move was abandoned and rolled back to the source.
    pub aborted_slots: SlotSet,
}

/// What was seen of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "facts that have nothing to do with each other")]
pub struct NodeFacts {
    /// Its address.
    pub address: String,
    /// Why nothing was heard of it; nothing below counts then.
    pub silent: Option<String>,
    /// Whether it was given up before.
    pub lost: bool,
    /// Whether it runs all the same: it answers, or another master has it connected.
    pub alive: bool,
    /// `redis` or `valkey`.
    pub server: String,
    /// The version of the server.
    pub version: String,
    /// What a crash can lose, in the words of its configuration; none when it loses nothing.
    pub lossy: Option<String>,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Most bytes it may use; 0 without a bound.
    pub max_bytes: u64,
    /// What its host has; 0 where it does not tell.
    pub host_bytes: u64,
    /// Whether it drops any key where more would be used.
    pub evicts: bool,
    /// How far its replication has come.
    pub offset: u64,
    /// Whether its link to its primary is up; none of a primary.
    pub link_up: Option<bool>,
    /// For how many seconds its primary went on without it before it was gone; none when it was in step, [`u64::MAX`] when nobody knows.
    pub missed_s: Option<u64>,
    /// `cluster-allow-replica-migration`.
    pub replica_migration: Option<bool>,
    /// `cluster-node-timeout`.
    pub node_timeout_ms: Option<u64>,
    /// The user it takes the controller for.
    pub user: Option<String>,
    /// Commands of a move that this user may not give.
    pub denied: Vec<String>,
    /// Whether this user may not ask what he may do.
    pub acl_hidden: bool,
    /// The settings and `INFO` fields that could not be read.
    pub unknown: Vec<&'static str>,
}

/// One disagreement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriftFact {
    /// Its kind, such as `open-slot`.
    pub kind: String,
    /// A sentence.
    pub what: String,
    /// The node it is about, where it is about one.
    pub node: Option<NodeId>,
    /// The slots it is about.
    pub slots: BTreeSet<Slot>,
}

/// What a sample tells of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SampleFacts {
    /// Keys of each slot that was asked for.
    pub keys: BTreeMap<Slot, u64>,
    /// Keys whose size was asked, and their bytes.
    pub measured: (u64, u64),
    /// The largest of them, with slot, name and bytes; the largest first.
    pub largest: Vec<(Slot, String, u64)>,
    /// Why a shard could not be sampled, a sentence each.
    pub faults: Vec<String>,
}

impl SampleFacts {
    /// Keys in these slots; none when they were not counted.
    #[must_use]
    pub fn keys_in(&self, slots: impl IntoIterator<Item = Slot>) -> Option<u64> {
        slots.into_iter().map(|slot| self.keys.get(&slot).copied()).sum()
    }

    /// Bytes that so many keys take, as the sample has it.
    #[must_use]
    pub fn bytes_of(&self, keys: u64) -> Option<u64> {
        let (measured, bytes) = self.measured;
        match (keys, measured) {
            (0, _) => Some(0),
            (_, 0) => None,
            _ => u64::try_from(u128::from(keys) * u128::from(bytes) / u128::from(measured)).ok(),
        }
    }
}
