//! Keeps Redis's automatic replica migration from changing the result of a plan.
//!
//! With `cluster-allow-replica-migration yes`, which is the default, the servers reassign replicas in two cases:
//!
//! - A *spare* replica, one of several, moves to a primary that seems to have none (an *orphan*). A promotion or a
//!   removal can make it seem so for a moment.
//! - The nodes of a shard that loses its last slot become replicas of that slot's new owner.
//!
//! [`Suspensions`] turns the setting off on the affected nodes while that could happen, and on again afterwards.
//! `replica_recall` brings back the replicas that have moved nevertheless.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterId, Node, NodeId, NodeState, Slot, SlotSet, TopologyShard};
use tracing::{info, warn};

use super::replica_recall::{dismiss_guests, try_probe};
use super::replication_state::replicates;
use super::roles::set_replica_of;
use crate::Job;
use crate::reading::Reading;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::hints;
use crate::redis::keys::listing::config_value;
use crate::redis::nodes::{REPLICA_MIGRATION as SETTING, marks};
use crate::redis::probe::{NodeError, members};
use crate::redis::wait::{Interval, PollTimer};

const GOSSIP_INTERVAL: Interval =
    Interval::Growing { divisor: 8, min: Duration::from_millis(100), max: Duration::from_secs(1) };
/// How long a spare replica may take to hear from a replica of a new primary.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(120);

/// The nodes on which this process has turned replica migration off.
///
/// With it on, all nodes of an emptied shard become replicas of the primary that takes the last slot. That primary then
/// forks and sends its whole data set to servers that are about to leave. The servers decide only at that moment, so
/// the setting needs to be off only then.
///
/// This process could crash with the setting off. It therefore leaves a *mark* on the server, which is a note in the
/// script cache. A later process finds the mark and turns the setting on again.
#[derive(Debug, Default)]
pub(in crate::redis) struct Suspensions(Mutex<BTreeMap<ClusterId, Vec<Node>>>);

impl Suspensions {
    /// Turns replica migration off in `source` if `slots` and the other moves in flight take all its slots. If a server
    /// refuses the setting, that costs only a full sync, so it does not fail the move.
    pub async fn prepare_move(&self, pool: &ConnectionPool, job: &Job, source: &TopologyShard, slots: &[Slot]) {
        let table = &job.topology.table;
        let in_flight = job.topology.moving.iter().flat_map(|moving| moving.range.slots());
        let moving = in_flight.chain(slots.iter().copied());
        let leaving: SlotSet = moving.filter(|slot| table.owner(*slot) == Some(&source.id)).collect();
        if leaving.len() < table.count_of(&source.id) as usize {
            return;
        }
        dismiss_guests(pool, job, source).await;
        self.suspend_shard(pool, job, source).await;
    }

    /// Turns replica migration off in a shard that is about to lose its last slot.
    pub async fn suspend_shard(&self, pool: &ConnectionPool, job: &Job, source: &TopologyShard) {
        let results = join_all(members(source).map(|node| self.suspend(pool, job, node))).await;
        for (node, result) in members(source).zip(results) {
            if let Err(error) = result {
                info!(cluster = %job.cluster, %node, reason = error.reason().message, "could not turn {SETTING} off");
            }
        }
    }

    /// Keeps the spare replicas of other shards in place after `primary` was promoted in `shard`.
    ///
    /// The new primary tells every node of itself, but its replicas do not. A spare that sees it without any for 5 s
    /// migrates to it. The promotion is final, so a failure is only a warning.
    pub async fn hold_spares(&self, pool: &ConnectionPool, job: &Job, shard: &TopologyShard, primary: &NodeId) {
        let mut holds = Vec::new();
        for home in job.topology.shards.iter().filter(|home| home.id != shard.id && home.replicas.len() > 1) {
            // Include the recorded primary, because it may have become a replica since the topology was read.
            for spare in members(home).filter(|node| node.state != NodeState::Lost) {
                holds.push(self.hold_spare(pool, job, (shard, primary), (home, spare)));
            }
        }
        let has_any_waited = join_all(holds).await.contains(&true);
        if has_any_waited {
            self.restore(pool, &job.topology.cluster_id, Vec::new()).await;
        }
    }

    /// Waits until `spare` has heard from a replica of `primary`, and recalls it if it has migrated all the same.
    /// Returns whether it had to wait.
    ///
    /// `primary` was just promoted in `shard`, and `home` is the shard to which `spare` belongs. If this had to wait,
    /// it has turned replica migration off on `spare`, and the caller must turn it on again.
    async fn hold_spare(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        (shard, primary): (&TopologyShard, &NodeId),
        (home, spare): (&TopologyShard, &Node),
    ) -> bool {
        let mut timer = PollTimer::start(GOSSIP_INTERVAL);
        let mut has_waited = false;
        while let Some(probe) = try_probe(pool, job, spare).await {
            if has_waited && replicates(&probe, shard) {
                if let Err(error) = set_replica_of(pool, job, &spare.id, home).await {
                    job.warn(&format!("{spare} has migrated to shard {}: {error}; check the cluster", shard.id));
                }
                break;
            }
            // The wait ends once the spare knows a replica of `primary`, or is not the one that Redis would move.
            if !would_migrate(&probe, shard, primary) || timer.has_lasted(GOSSIP_TIMEOUT) {
                break;
            }
            // If the new primary really is an orphan, let the spare go.
            if !has_replica(pool, job, shard).await {
                break;
            }
            if !has_waited {
                // Turn the setting off for the wait. If it was off already, the spare cannot migrate anyway.
                let was_off = self.suspend(pool, job, spare).await.is_ok_and(|was_off| was_off);
                if was_off {
                    break;
                }
            }
            has_waited = true;
            if timer.elapsed() >= hints::REPORT_AFTER {
                let reason = format!("the spare replica {spare} has not heard of the new roles in shard {}", shard.id);
                job.progress.set_waiting(job.action.id, Some(reason.into()));
            }
            timer.pause().await;
        }
        has_waited
    }

    /// Turns replica migration off on `node`, and returns whether it was already off. Returns `false` and does nothing
    /// if the server does not report the setting.
    async fn suspend(&self, pool: &ConnectionPool, job: &Job, node: &Node) -> Result<bool, NodeError> {
        let conn = pool.shared(&job.cluster, node).await?;
        let value = config_value(&conn, SETTING).await?;
        if value.as_deref() != Some("yes") {
            return Ok(value.is_some());
        }
        job.lease.held().await;
        // Set the present value first. If the user may not change settings, this fails before the mark is written. The
        // mark itself precedes the change, so that a later process can undo it after a crash.
        conn.call(&command(&["CONFIG", "SET", SETTING, "yes"])).await?;
        marks::write_suspension(pool, node, true)
            .await
            .map_err(|error| NodeError::Transient(error.to_string().into()))?;
        job.lease.held().await;
        conn.call(&command(&["CONFIG", "SET", SETTING, "no"])).await?;
        let mut clusters = self.0.lock();
        clusters.entry(job.topology.cluster_id.clone()).or_default().push(node.clone());
        Ok(false)
    }

    /// Turns replica migration on again where this process has turned it off in `cluster`, and on those of `candidates`
    /// on which an earlier process has left its mark.
    pub async fn restore(&self, pool: &ConnectionPool, cluster: &ClusterId, candidates: Vec<&Node>) {
        let mut nodes = self.0.lock().remove(cluster).unwrap_or_default();
        nodes.extend(marks::list_suspended(pool, candidates).await.into_iter().cloned());
        nodes.sort_by(|one, other| one.id.cmp(&other.id));
        nodes.dedup();
        let restore = async |node: &Node| {
            let conn = pool.dial_unfenced(&node.host, node.port).await?;
            conn.call(&command(&["CONFIG", "SET", SETTING, "yes"])).await
        };
        for node in &nodes {
            match restore(node).await {
                // A mark that stays only makes the next rollout repeat this.
                Ok(_) => drop(marks::write_suspension(pool, node, false).await),
                Err(error) => warn!(%node, %error, "could not turn {SETTING} on again"),
            }
        }
    }
}

/// Returns whether the node that reported `reading` would migrate to `primary`, the new primary of `shard`. This
/// mirrors `clusterHandleSlaveMigration` in Redis 7.0: the node knows no replica of `primary`, and has the lowest ID
/// among the replicas of the other shards that have the most replicas.
fn would_migrate(reading: &Reading, shard: &TopologyShard, primary: &NodeId) -> bool {
    let mut replicas_by_primary = BTreeMap::<&NodeId, Vec<&NodeId>>::new();
    for entry in reading.entries().filter(|entry| !entry.has_failed()) {
        if let Some(followed) = entry.followed_primary() {
            replicas_by_primary.entry(followed).or_default().push(&entry.id);
        }
    }
    if replicas_by_primary.contains_key(primary) {
        return false;
    }
    // Only another shard that has several replicas can spare one.
    replicas_by_primary.retain(|followed, ids| ids.len() > 1 && members(shard).all(|node| node.id != **followed));
    let Some(most) = replicas_by_primary.values().map(Vec::len).max() else { return false };
    let chosen = replicas_by_primary.values().filter(|ids| ids.len() == most).flatten().min();
    reading.own_id().is_some_and(|id| chosen == Some(&id))
}

/// Returns whether any node of `shard` reports that it replicates another one.
async fn has_replica(pool: &ConnectionPool, job: &Job, shard: &TopologyShard) -> bool {
    let probes = join_all(members(shard).map(|node| try_probe(pool, job, node))).await;
    probes.iter().flatten().any(|probe| replicates(probe, shard))
}
