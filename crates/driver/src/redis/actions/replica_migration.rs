//! Keeps the nodes of an emptied shard from copying another shard.
//!
//! With the default `cluster-allow-replica-migration yes`, they all become replicas of the primary that takes the last
//! slot. That primary then forks and sends its whole data set to servers that are about to leave. The servers decide
//! only at that moment, so the setting needs to be off only then.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use futures::future::join_all;
use slotkeeper_core::domain::{ClusterId, Node, Slot, SlotSet, TopologyShard};
use tracing::{info, warn};

use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::keys::listing::config_value;
use crate::redis::probe::{NodeError, members};

const SETTING: &str = "cluster-allow-replica-migration";

/// The nodes on which this process has turned replica migration off.
#[derive(Debug, Default)]
pub(in crate::redis) struct Suspensions(Mutex<BTreeMap<ClusterId, Vec<Node>>>);

impl Suspensions {
    /// Turns replica migration off in `source` if `slots` and the other moves in flight take all its slots. A refusal
    /// costs only a full sync, so it does not fail the move.
    pub async fn prepare_move(&self, pool: &ConnectionPool, job: &Job, source: &TopologyShard, slots: &[Slot]) {
        let table = &job.topology.table;
        let in_flight = job.topology.moving.iter().flat_map(|moving| moving.range.slots());
        let moving = in_flight.chain(slots.iter().copied());
        let leaving: SlotSet = moving.filter(|slot| table.owner(*slot) == Some(&source.id)).collect();
        if leaving.len() < table.count_of(&source.id) as usize {
            return;
        }
        let results = join_all(members(source).map(|node| self.suspend(pool, job, node))).await;
        for (node, result) in members(source).zip(results) {
            if let Err(error) = result {
                info!(cluster = %job.cluster, %node, reason = error.reason().message, "could not turn {SETTING} off");
            }
        }
    }

    async fn suspend(&self, pool: &ConnectionPool, job: &Job, node: &Node) -> Result<(), NodeError> {
        let conn = pool.shared(&job.cluster, node).await?;
        if config_value(&conn, SETTING).await?.as_deref() != Some("yes") {
            return Ok(());
        }
        job.lease.held().await;
        conn.call(&command(&["CONFIG", "SET", SETTING, "no"])).await?;
        let mut clusters = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        clusters.entry(job.topology.cluster_id.clone()).or_default().push(node.clone());
        Ok(())
    }

    /// Turns replica migration on again where [`Self::prepare_move`] has turned it off in `cluster`.
    pub async fn restore(&self, pool: &ConnectionPool, cluster: &ClusterId) {
        let nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(cluster).unwrap_or_default();
        let restore = async |node: &Node| {
            let conn = pool.dial_unfenced(&node.host, node.port).await?;
            conn.call(&command(&["CONFIG", "SET", SETTING, "yes"])).await
        };
        for node in &nodes {
            if let Err(error) = restore(node).await {
                warn!(%node, %error, "could not turn {SETTING} on again");
            }
        }
    }
}
