//! Reads the state of a node for an action of a plan.
//!
//! An action stores no progress, so that a new leader can repeat it. Instead it takes a *probe* before each step: one
//! pipeline that reads a node's `CLUSTER NODES` output, its replication offset and its key counts in the action's
//! slots. Actions get their probes from [`probe_primary`]. A [`NodeProbe`] dereferences to the parsed output.

mod contact;
mod error;
mod failover;
mod fetch;
mod primary;
mod topology;

use std::collections::BTreeMap;
use std::ops::Deref;

use slotkeeper_core::domain::{Checkpoint, MemoryFacts, Node, NodeId, Remedy, Slot, TopologyShard};
use tokio::time::Instant;

pub use self::error::NodeError;
pub(crate) use self::primary::{LOST_NODE_TIMEOUT, probe_topology};
pub use self::primary::{ProbeScope, probe_primaries, probe_primary};
pub(crate) use self::topology::{find_address, shard};
pub use self::topology::{member_ids, members};
use super::conn::connection::Connection;
use super::conn::reply::{command, text};
use super::method;
use super::protocol::SlotState;
use crate::Reason;
use crate::reading::Reading;

/// A fresh [`Reading`] of a node, with what only an action needs: the position of its writes and its key counts. All of
/// it is read in one pipeline.
#[derive(Clone, Debug)]
pub struct NodeProbe {
    /// The node as registered in the topology.
    pub node: Node,
    /// The id that the server reports.
    pub id: NodeId,
    /// Whether the server reports itself as a primary.
    pub is_primary: bool,
    /// A token that changes when the server restarts or is promoted, that is, whenever it may have lost writes.
    ///
    /// It consists of `run_id` and `second_repl_offset`, which changes on promotion (see `shiftReplicationId` in Redis
    /// 7.0). The replication id is unsuitable, because it also changes when the first replica attaches.
    pub history: String,
    /// The server's replication ID and offset. They are read after `CLUSTER NODES`, so the offset covers every write
    /// that the server had made by then. A later checkpoint shows whether the shard still has those writes.
    pub checkpoint: Checkpoint,
    /// Whether the server connects to other nodes with TLS, if it reports `tls-cluster`.
    pub has_tls_bus: Option<bool>,
    /// Boxed, because the futures of actions hold many probes.
    reading: Box<Reading>,
    /// When the probe was sent.
    pub probed_at: Instant,
    /// The server's clock in Unix milliseconds, if reported.
    pub clock_ms: Option<u64>,
    keys: BTreeMap<Slot, u64>,
}

impl Deref for NodeProbe {
    type Target = Reading;

    fn deref(&self) -> &Reading {
        &self.reading
    }
}

impl NodeProbe {
    /// Rejects a server with several databases (`cluster-databases`, Valkey 9 and later). The driver's migration with
    /// `MIGRATE` covers only database 0 and would lose the other keys.
    pub(crate) async fn check_single_database(&self, conn: &Connection) -> Result<(), NodeError> {
        if !self.is_valkey() {
            return Ok(());
        }
        method::check_single_database(conn.address(), method::count_databases(conn).await?)
            .map_err(|reason| NodeError::Permanent(Reason::new(reason, Remedy::FinishSlotsManually)))
    }

    /// Returns the state of `slot` on this node. The key count is zero for slots that were not probed.
    #[must_use]
    pub fn slot_state(&self, slot: Slot) -> SlotState<NodeId> {
        SlotState {
            me: self.id.clone(),
            owner: self.owner(slot).map(|owner| owner.id.clone()),
            flag: self.flag(slot).cloned(),
            keys: self.keys.get(&slot).copied().unwrap_or(0),
        }
    }

    /// Returns the number of keys in `slot`, or `None` if that slot was not probed.
    pub(crate) fn key_count(&self, slot: Slot) -> Option<u64> {
        self.keys.get(&slot).copied()
    }

    /// Returns whether the server evicts keys at its `maxmemory`, or does not tell.
    pub(crate) fn may_evict(&self) -> bool {
        self.facts.memory.as_ref().is_none_or(MemoryFacts::may_evict)
    }

    /// Returns whether the server reports zero keys for slots that it neither owns nor imports, as Redis 8.4 and later
    /// do. A server of unknown version is assumed to, so that its zero is not trusted.
    pub(crate) fn hides_unowned_keys(&self) -> bool {
        self.facts.release().is_none_or(|release| !release.is_valkey && release.number >= (8, 4, 0))
    }

    /// Returns whether the server keeps writes paused for 10 s after it was demoted. See redis/redis#10985.
    pub(crate) fn stays_paused_after_switchover(&self) -> bool {
        self.facts.release().is_some_and(|release| matches!(release.number, (6, 2, 0..=7)))
    }

    /// Returns whether the server deletes the keys of a slot that it has lost without telling its replicas.
    pub(crate) fn deletes_slots_only_locally(&self) -> bool {
        self.facts.release().is_some_and(|release| release.number.0 <= 6)
    }

    /// Returns whether this node owns `slot` and has marked it `MIGRATING`, so that it replies `ASK` for missing keys.
    pub(crate) fn redirects(&self, slot: Slot) -> bool {
        self.owns(slot) && self.migrates(slot)
    }

    /// Returns whether this node sees every node of `shard` as a replica.
    pub(crate) fn sees_as_replicas(&self, shard: &TopologyShard) -> bool {
        let is_replica = |id: &NodeId| self.entry(id).is_some_and(|node| node.followed_primary().is_some());
        member_ids(shard).iter().all(is_replica)
    }

    /// Returns whether this node would have a higher config epoch than `other` after taking ownership of a slot. A node
    /// that takes a slot raises its epoch above all epochs that it knows, unless its own is already the highest
    /// (`clusterBumpConfigEpochWithoutConsensus` in Redis 7.0).
    #[must_use]
    pub fn would_win_against(&self, other: &Self) -> bool {
        // This node must know the current epoch of `other`, or it could raise its own too little. With equal epochs, it
        // might not raise its own at all.
        self.epoch_of(&other.id) >= other.config_epoch() && self.config_epoch() != other.config_epoch()
    }

    /// Returns whether this node knows that the config epoch of `other` exceeds its own.
    pub(crate) fn sees_as_newer(&self, other: &Self) -> bool {
        self.epoch_of(&other.id) > self.config_epoch()
    }
}

/// Returns whether a server holds keys in any database, including slots that it does not own.
pub(crate) async fn has_keys(conn: &Connection) -> Result<bool, NodeError> {
    let info = conn.call(&command(&["INFO", "keyspace"])).await?;
    Ok(text(&info).ok_or_else(|| conn.unexpected("INFO"))?.lines().any(|line| line.starts_with("db")))
}

/// Returns whether a move has completed and has dissolved its source shard, `from`: `target` owns all `slots` with no
/// migration flag left, and all nodes of `from` have become replicas. With `cluster-allow-replica-migration`, Redis
/// does that to a shard that loses its last slot. A search for the primary of `from` then fails, but that is no fault.
pub(crate) fn has_absorbed(target: &NodeProbe, from: &TopologyShard, mut slots: impl Iterator<Item = Slot>) -> bool {
    slots.all(|slot| target.slot_state(slot).is_stable_owner()) && target.sees_as_replicas(from)
}
