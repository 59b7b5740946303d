//! The input of the preflight checks.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Drift, NodeId, RouteMethods, ShardId, Slot, SlotSet};

/// The observed state of a cluster's nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// Each node of the cluster.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The detected differences between the nodes and the recorded topology.
    pub drift: Vec<Drift>,
    /// Key counts and sampled key sizes.
    pub sample: SampleFacts,
    /// A reviewer must acknowledge a plan that migrates a key larger than this many bytes.
    pub big_key_bytes: u64,
    /// Whether the nodes reject commands from a controller that is no longer the Raft leader.
    pub fenced: bool,
    /// The migration method for each (source, target) shard pair of the plan, and for the reverse pair that a rollback
    /// would use.
    pub methods: RouteMethods,
    /// The reasons why the plan's repairs cannot run.
    pub repair_errors: Vec<String>,
    /// Slots whose most recent move was abandoned and rolled back to the source.
    pub aborted_slots: SlotSet,
}

/// The observed state of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub struct NodeFacts {
    /// The address at which clients connect to the node.
    pub address: String,
    /// The reason why the node is unavailable. If set, only `address`, `lost` and `alive` are meaningful.
    pub unreachable: Option<String>,
    /// Whether the node is marked as lost.
    pub lost: bool,
    /// Whether the node is running despite being marked as lost.
    pub alive: bool,
    /// `redis` or `valkey`.
    pub server: String,
    /// The version of the server.
    pub version: String,
    /// The node's persistence setting if it lets a crash lose acknowledged writes, otherwise `None`.
    pub lossy: Option<String>,
    /// The node's memory usage in bytes.
    pub used_bytes: u64,
    /// `maxmemory` in bytes, or 0 if unlimited.
    pub max_bytes: u64,
    /// The host's memory in bytes, or 0 if unknown.
    pub host_bytes: u64,
    /// Whether `maxmemory-policy` is one of the `allkeys-*` policies.
    pub evicts: bool,
    /// The replication offset in bytes.
    pub offset: u64,
    /// Whether the replication link is up. `None` for a primary.
    pub link_up: Option<bool>,
    /// The seconds of writes that this replica missed. `None` if it was in sync, and [`u64::MAX`] if unknown.
    pub missed_s: Option<u64>,
    /// The node's `cluster-allow-replica-migration` setting, if known.
    pub replica_migration: Option<bool>,
    /// The node's `cluster-node-timeout` setting, if known.
    pub node_timeout_ms: Option<u64>,
    /// The controller's ACL user.
    pub user: Option<String>,
    /// The commands that a rollout needs but the controller's ACL user may not run.
    pub denied: Vec<String>,
    /// Whether the user's permissions could not be checked.
    pub acl_hidden: bool,
    /// The settings and `INFO` fields that could not be read.
    pub unknown: Vec<&'static str>,
}

/// Key counts and sampled key sizes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SampleFacts {
    /// The key count of each requested slot.
    pub keys: BTreeMap<Slot, u64>,
    /// The number of measured keys and their total size in bytes.
    pub measured: (u64, u64),
    /// The largest measured keys as `(slot, name, bytes)`, in descending order of size.
    pub largest: Vec<(Slot, String, u64)>,
    /// A lower bound on the keys that a shard's primary holds in slots that it does not own. Known only for shards
    /// whose slots were all requested.
    pub stray_keys: BTreeMap<ShardId, u64>,
    /// One message per shard that could not be sampled.
    pub errors: Vec<String>,
}

impl SampleFacts {
    /// Returns the total key count of `slots`, or `None` if any of them was not counted.
    #[must_use]
    pub fn keys_in(&self, slots: impl IntoIterator<Item = Slot>) -> Option<u64> {
        slots.into_iter().map(|slot| self.keys.get(&slot).copied()).sum()
    }

    /// Estimates the total bytes of that many `keys` from the mean sampled key size. Returns `None` if there are keys
    /// but none was measured.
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
