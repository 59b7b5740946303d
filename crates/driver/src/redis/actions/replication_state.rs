//! Reads which shard a node replicates, and the state of its replication link.

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Address, Node, TopologyShard};

use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, field, text};
use crate::redis::info::{Info, link_lost_ms};
use crate::redis::probe::{NodeError, NodeProbe, members};

/// Returns whether the server replicates a node of `shard`.
pub(super) fn replicates(probe: &NodeProbe, shard: &TopologyShard) -> bool {
    probe.followed_primary().is_some_and(|primary| members(shard).any(|member| member.id == *primary))
}

/// Returns whether `node` belongs to `shard` and owns slots.
pub(super) fn owns_for(shard: &TopologyShard, node: &NodeEntry) -> bool {
    node.has_slots() && members(shard).any(|member| member.id == node.id)
}

/// A node's replication state from `INFO`.
pub(super) struct Replication {
    pub is_replica: bool,
    pub link_up: bool,
    /// Whether a full sync is running.
    pub in_progress: bool,
    /// The address from which the node tries to replicate.
    pub upstream: Option<Address>,
    pub offset: u64,
    /// If the replication link is down: since when, in Unix milliseconds, or 0 if that is unknown or it was never up.
    pub link_lost_ms: Option<u64>,
    /// The current replication id, followed by the one from before a promotion.
    ids: Vec<String>,
}

impl Replication {
    /// Returns whether this node has a replication id of `primary`, and therefore a copy of its data.
    pub(super) fn is_copy_of(&self, primary: &Self) -> bool {
        self.ids.first().is_some_and(|id| primary.ids.contains(id))
    }
}

/// Reads the replication state of `node`.
pub(super) async fn replication(pool: &ConnectionPool, job: &Job, node: &Node) -> Result<Replication, NodeError> {
    let conn = pool.shared(&job.cluster, node).await?;
    let value = conn.call(&command(&["INFO"])).await?;
    let info = text(&value).ok_or_else(|| conn.unexpected("INFO"))?;
    let offset = field(info, "slave_repl_offset").or_else(|| field(info, "master_repl_offset"));
    let ids = ["master_replid", "master_replid2"].into_iter().filter_map(|name| field(info, name));
    Ok(Replication {
        is_replica: field(info, "master_link_status").is_some(),
        link_up: field(info, "master_link_status") == Some("up"),
        in_progress: field(info, "master_sync_in_progress") == Some("1"),
        offset: offset.and_then(|text| text.parse().ok()).ok_or_else(|| conn.unexpected("replication offset"))?,
        upstream: Info::parse(info).upstream(),
        link_lost_ms: link_lost_ms(info),
        ids: ids.map(str::to_owned).collect(),
    })
}
