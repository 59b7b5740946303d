//! Confirms that a move would survive the loss of its target.
//!
//! `MIGRATE` deletes a key on the source as soon as the target has it. If the target then fails, the key survives only
//! if the promoted replica has it too. This file selects the [`Replicas`] that must confirm. A move then calls
//! [`Replicas::confirm_writes`] after each batch of keys, and [`Replicas::confirm_ownership`] at its end.

mod new_owner;
mod quorum;
mod writes;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use redis::Value;
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Checkpoint, Node, NodeState, Remedy, Risk};

pub(crate) use self::quorum::gather_quorum;
use super::conn::error::ConnectionError;
use super::conn::pool::ConnectionPool;
use super::conn::reply::{command, list, text};
use super::ownership::{find_node, is_loss_acknowledged};
use super::probe::{NodeError, NodeProbe, members};
use super::replication::{ELECTION_SETTINGS, can_be_elected};
use crate::{Job, Reason};

/// How long one confirmation waits for a node. The caller then probes the source and the target again.
pub(crate) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// The nodes that could replace a primary and must therefore confirm what it receives.
pub(crate) struct Replicas<'a> {
    pool: &'a ConnectionPool,
    job: &'a Job,
    /// The target of the move, as it was read a moment ago.
    primary: &'a NodeProbe,
    nodes: Vec<Cow<'a, Node>>,
    /// Whether the topology records one of the replicas in the primary's shard. The plan was then reviewed with a
    /// second copy of the keys in mind, so one replica must confirm even if none could be elected now.
    needs_copy: bool,
}

impl<'a> Replicas<'a> {
    /// Selects the replicas in the `CLUSTER NODES` output of `primary`, except those that an operator has given up.
    ///
    /// A replica that the cluster marks as failed could return and be promoted with old data, so the move normally
    /// waits for it. It is left out in these cases:
    ///
    /// - It is not in the topology.
    /// - Another replica is running, and will thus have the keys.
    /// - The plan's reviewers have accepted that the shard has no replica, or that this one is unreachable.
    pub(crate) fn of(pool: &'a ConnectionPool, job: &'a Job, primary: &'a NodeProbe) -> Self {
        let entries = primary.replicas_of(&primary.id);
        let locate = |entry: &NodeEntry| match find_node(job, &entry.id) {
            Some(node) => Some(Cow::Borrowed(node)),
            None => locate_unrecorded(entry).map(Cow::Owned),
        };
        let mut nodes: Vec<_> = entries.filter_map(locate).collect();
        nodes.retain(|node| !is_loss_acknowledged(job, &node.id));

        let shard = job.topology.shards.iter().find(|shard| members(shard).any(|node| node.id == primary.id));
        let needs_copy = shard.into_iter().flat_map(members).any(|own| nodes.iter().any(|node| node.id == own.id));

        let is_running = |node: &Cow<'_, Node>| primary.sees_as_running(&node.id);
        let accepts_no_replica = shard.is_some_and(|shard| job.accepts(&Risk::NoReplica(shard.id.clone())));
        if nodes.iter().any(is_running) || accepts_no_replica {
            nodes.retain(is_running);
        }
        nodes.retain(|node| is_running(node) || !job.accepts(&Risk::UnreachableReplica(node.id.clone())));
        Self { pool, job, primary, nodes, needs_copy }
    }

    pub(crate) const fn primary_checkpoint(&self) -> &Checkpoint {
        &self.primary.checkpoint
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns whether the replica would stand for election if its primary failed now. It would not if its settings
    /// forbid that, or if its link has been down for too long.
    async fn is_electable(&self, node: &Node) -> Result<bool, ConnectionError> {
        let conn = self.pool.shared(&self.job.cluster, node).await?;
        let queries = ELECTION_SETTINGS.map(|name| command(&["CONFIG", "GET", name]));
        let replies = conn.pipeline(queries.into(), CONFIRM_TIMEOUT).await?;
        let mut settings = BTreeMap::new();
        for (name, reply) in ELECTION_SETTINGS.into_iter().zip(&replies) {
            let value = reply.as_ref().ok().and_then(|pair| text(list(pair)?.get(1)?));
            settings.extend(value.map(|value| (name, value.to_owned())));
        }
        Ok(can_be_elected(&self.read_replication(node).await?, &settings))
    }

    /// Sends one query. A timeout closes the connection, and the next query opens a new one. After a network outage,
    /// that is faster than waiting for TCP to retransmit on the old one.
    async fn query(&self, node: &Node, words: &[&str]) -> Result<Value, ConnectionError> {
        let conn = self.pool.shared(&self.job.cluster, node).await?;
        conn.request(&command(words), CONFIRM_TIMEOUT).await?.map_err(|reply| conn.reply_error(reply))
    }

    async fn read_replication(&self, node: &Node) -> Result<String, ConnectionError> {
        let reply = self.query(node, &["INFO", "replication"]).await?;
        Ok(text(&reply).unwrap_or_default().to_owned())
    }

    /// Returns the error for a lagging replica. Its remedy offers a fix, or else a way to go on without the replica.
    fn lag_error(&self, replica: &Node, what: &str, lag: &Lag) -> NodeError {
        let primary = &self.primary.node;
        let fix = match lag {
            Lag::Unknown(_) => Remedy::StartReplica(replica.to_string()),
            _ => Remedy::CheckReplicationLink { replica: replica.to_string(), primary: primary.into() },
        };
        let decision = if find_node(self.job, &replica.id).is_some() {
            Remedy::SkipReplica(replica.id.clone())
        } else {
            Remedy::StopUnknownReplica
        };
        NodeError::Transient(Reason::new(format!("replica {replica} {what} {primary}: {lag}"), fix.or(decision)))
    }
}

/// Describes a replica that is not in the topology, with the address from its primary's `CLUSTER NODES` line. Returns
/// `None` if that line has no host or marks the replica as failed.
fn locate_unrecorded(entry: &NodeEntry) -> Option<Node> {
    let host = entry.host.clone().filter(|_| !entry.has_failed())?;
    Some(Node { id: entry.id.clone(), host, port: entry.port, zone: None, state: NodeState::Active, announced: None })
}

/// Why a node has not confirmed.
#[derive(Debug, thiserror::Error)]
enum Lag {
    /// The node has replied, but lacks the offset or the slots. The text says how.
    #[error("{0}")]
    Behind(String),
    #[error("its replication link is down")]
    Unlinked,
    #[error("it is receiving a full copy")]
    Synchronizing,
    /// The node could not be queried.
    #[error("{0}")]
    Unknown(ConnectionError),
}
