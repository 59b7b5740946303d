//! Detects lost keys by comparing server statistics from before and after an action.
//!
//! There are two kinds of evidence:
//!
//! - The target's `unexpected_error_replies` counter rose, so it rejected writes from an import stream.
//! - The slots hold fewer keys than before, and expiry, eviction and client commands cannot account for the difference.
//!
//! The servers count deletions per node, not per slot, so the second test gives only a lower bound on the lost keys. It
//! raises no false alarms while the servers keep running, but heavy write traffic can hide a loss. A server that
//! restarts loses its counters, so its deletions are estimated from its earlier rate. If that estimate explains the
//! missing keys, the check only warns.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use futures::future::join_all;
use redis::Value;
use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{ActionId, ClusterName, Node, NodeId, Slot, SlotSet, TopologyShard};
use tokio::time::{Instant, sleep};

use crate::Job;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, field, list, text};
use crate::redis::hints;
use crate::redis::probe::{NodeError, NodeProbe, probe_primary};

/// How long the check waits for the owner of the slots to become reachable.
const OWNER_TIMEOUT: Duration = Duration::from_secs(25);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// After a server restart, normal key removals are estimated as the average rate times the action's duration. This
/// margin is added to the duration to allow for bursts.
const BURST_MARGIN: Duration = Duration::from_secs(60);

/// The `INFO stats` counters for expiry and eviction. Each increment accounts for at most one removed key.
const REMOVAL_COUNTERS: [&str; 4] = ["expired_keys", "evicted_keys", "expired_subkeys", "expired_fields"];

/// Write commands that do not reduce the number of keys in the cluster. The check assumes that every other write
/// command can delete keys.
const NON_DELETING_WRITES: &str = "append decr decrby function|restore geoadd getset hincrby hincrbyfloat hmset hset \
    hsetnx incr incrby incrbyfloat linsert lpush lset migrate mset msetnx pfadd psetex restore restore-asking rpush \
    sadd set setbit setex setnx setrange xadd zadd zincrby";

/// The key counts and server statistics from before one action. They are kept across retries, but lost when the leader
/// changes.
#[derive(Debug, Default)]
pub(crate) struct LossCheck(OnceLock<Baseline>);

/// Key counts and server statistics at one point in time.
#[derive(Debug)]
pub(super) struct Baseline {
    pub(super) recorded_at: Instant,
    pub(super) keys: BTreeMap<Slot, u64>,
    pub(super) nodes: Vec<(Node, Counters)>,
    /// Whether an earlier attempt, for example by a former leader, may have moved keys before the baseline was read.
    pub(super) is_late: bool,
}

/// What a primary held when an action had moved slots to it.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(super) action: ActionId,
    pub(super) node: Node,
    /// The primary's [`NodeProbe::history`].
    pub(super) history: String,
    /// The key counts of the slots, and the statistics of the primary and the source.
    pub(super) baseline: Baseline,
}

impl Arrival {
    /// Records what `owner` holds in the slots of `before`. `counters` are its current statistics.
    pub(super) fn new(action: ActionId, before: &Baseline, owner: &NodeProbe, counters: Counters) -> Self {
        let slots = before.keys.keys().filter(|slot| owner.owns(**slot));
        let keys = slots.map(|slot| (*slot, owner.slot_state(*slot).keys)).collect();
        let others = before.nodes.iter().filter(|(node, _)| node.id != owner.id).cloned();
        let nodes = others.chain([(owner.node.clone(), counters)]).collect();
        let baseline = Baseline { recorded_at: Instant::now(), keys, nodes, is_late: false };
        Self { action, node: owner.node.clone(), history: owner.history.clone(), baseline }
    }
}

/// Cumulative statistics of one server process.
#[derive(Clone, Debug, Default)]
pub(super) struct Counters {
    run_id: String,
    uptime_seconds: u64,
    /// Keys removed by expiry or eviction.
    removed: u64,
    rejected_writes: u64,
    /// The number of calls of each command, from `INFO commandstats`.
    calls: BTreeMap<String, u64>,
}

/// An upper bound on the keys that expiry, eviction and client commands removed. Missing keys within this bound do not
/// count as lost.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Allowance {
    /// The number of keys that may have been removed individually, for example by expiry, from any slot.
    keys: u64,
    /// The number of executed commands that can delete keys. Each can delete any number of keys, but from only one
    /// slot.
    commands: u64,
}

impl LossCheck {
    /// Records the key counts and statistics of `nodes` as the baseline, unless one is already recorded. Must succeed
    /// before any key of `slots` moves.
    pub(crate) async fn record(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        nodes: &[&Node],
        slots: &[Slot],
    ) -> Result<(), NodeError> {
        if self.0.get().is_some() {
            return Ok(());
        }
        let mut baseline =
            Baseline { recorded_at: Instant::now(), keys: BTreeMap::new(), nodes: Vec::new(), is_late: job.resumed };
        for &node in nodes {
            let conn = pool.shared(&job.cluster, node).await?;
            // Read the statistics before counting keys. `compare` uses the opposite order, so the statistics cover
            // every deletion between the two key counts.
            baseline.nodes.push((node.clone(), Counters::read(&conn).await?));
            let probe = NodeProbe::fetch(&conn, node, slots).await?;
            for &slot in slots {
                if probe.owns(slot) || matches!(probe.view.flag(slot), Some(Flag::Importing(_))) {
                    // Use the highest count of any node instead of the sum, because a partly migrated slot can have the
                    // same key on two nodes.
                    let keys = baseline.keys.entry(slot).or_default();
                    *keys = probe.slot_state(slot).keys.max(*keys);
                }
            }
        }
        self.0.get_or_init(|| baseline);
        Ok(())
    }

    /// Returns the key count of each slot before the action, or nothing if there is no baseline.
    pub(crate) fn key_counts(&self) -> impl Iterator<Item = (Slot, u64)> {
        self.0.get().into_iter().flat_map(|baseline| &baseline.keys).map(|(slot, keys)| (*slot, *keys))
    }

    /// Runs [`Self::compare`], waiting for `owner` if it is unreachable.
    pub(crate) async fn verify(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        owner: &TopologyShard,
    ) -> Result<Option<Arrival>, NodeError> {
        let started = Instant::now();
        loop {
            job.lease.held().await;
            match self.compare(pool, job, owner).await {
                Err(NodeError::Transient(reason)) if started.elapsed() < OWNER_TIMEOUT => {
                    hints::report_wait(job, started, || reason);
                }
                result => return result,
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Compares the current key counts on `owner` with those from before the action, and reports any evidence of lost
    /// keys to the rollout. Returns what `owner` holds now, or `None` if there is no baseline.
    pub(crate) async fn compare(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        owner: &TopologyShard,
    ) -> Result<Option<Arrival>, NodeError> {
        let Some(baseline) = self.0.get() else { return Ok(None) };
        let slots: Vec<Slot> = baseline.keys.keys().copied().collect();
        let owner = probe_primary(pool, Some(&job.cluster), owner, &owner.primary.id, &slots).await?;
        let missing = baseline.missing_keys(&owner);
        let shrunk: SlotSet = missing.keys().copied().collect();
        let total: u64 = missing.values().sum();
        let conn = pool.shared(&job.cluster, &owner.node).await?;
        let counters = Counters::read(&conn).await?;
        let rejected = counters.since(baseline.counters(&owner.id)).map_or(0, |increase| increase.rejected_writes);
        // On Valkey, a rejected write indicates loss only if keys are missing. Valkey fails such an import, and a later
        // attempt may have succeeded.
        if rejected > 0 && (total > 0 || !owner.is_valkey) {
            let message = format!(
                "{} rejected {rejected} imported writes (unexpected_error_replies) of this or a concurrent action; \
                 these slots hold {total} fewer keys than before",
                owner.node
            );
            job.report_data_loss(&slots.into_iter().collect(), &message);
        } else if total > 0 {
            let (mut allowance, is_complete) = baseline.allowance(pool, &job.cluster, &owner.node).await;
            if !is_complete {
                allowance = allowance.plus(baseline.estimate_removals(&conn).await?);
            }
            let message = format!("{} holds {total} fewer keys than the slots had before the action", owner.node);
            let gap = if is_complete { "" } else { "; a server restarted, failed over or did not report statistics" };
            if allowance.unexplained(missing.into_values().collect()) > 0 {
                let message = format!("{message}, which deletes, expiry and eviction do not explain{gap}");
                job.report_data_loss(&shrunk, &message);
            } else if !is_complete {
                job.warn(&format!("slots {shrunk}: key counts could not be verified: {message}{gap}"));
            }
        } else if baseline.is_late && counters.rejected_writes > 0 && !owner.is_valkey {
            job.warn(&format!(
                "slots {}: keys may be missing: {} has rejected {} imported writes (unexpected_error_replies), and \
                 the key counts from before this action are unknown because it was interrupted",
                slots.into_iter().collect::<SlotSet>(),
                owner.node,
                counters.rejected_writes
            ));
        }
        Ok(Some(Arrival::new(job.action.id, baseline, &owner, counters)))
    }
}

impl Baseline {
    /// Returns how many keys are missing from each slot that `owner` owns and that has shrunk.
    pub(super) fn missing_keys(&self, owner: &NodeProbe) -> BTreeMap<Slot, u64> {
        let counts = self.keys.iter().filter(|(slot, _)| owner.owns(**slot));
        let decreases = counts.map(|(slot, before)| (*slot, before.saturating_sub(owner.slot_state(*slot).keys)));
        decreases.filter(|(_, missing)| *missing > 0).collect()
    }

    pub(super) fn counters(&self, id: &NodeId) -> Option<&Counters> {
        self.nodes.iter().find(|(node, _)| node.id == *id).map(|(_, counters)| counters)
    }

    /// Returns an upper bound on the keys that expiry, eviction and clients have removed on the involved nodes since
    /// the action began. The flag is `false` if a node's statistics do not cover that entire time.
    async fn allowance(&self, pool: &ConnectionPool, cluster: &ClusterName, owner: &Node) -> (Allowance, bool) {
        let mut pending = vec![self.node_allowance(pool, cluster, owner)];
        for (node, _) in &self.nodes {
            if node.id != owner.id {
                pending.push(self.node_allowance(pool, cluster, node));
            }
        }
        let mut sum = Allowance::default();
        let mut all_complete = true;
        for result in join_all(pending).await {
            let (allowance, is_complete) = result.unwrap_or_default();
            sum = sum.plus(allowance);
            all_complete &= is_complete;
        }
        (sum, all_complete)
    }

    async fn node_allowance(
        &self,
        pool: &ConnectionPool,
        cluster: &ClusterName,
        node: &Node,
    ) -> Result<(Allowance, bool), NodeError> {
        let conn = pool.shared(cluster, node).await?;
        Counters::read(&conn).await?.allowance_since(self.counters(&node.id), &conn).await
    }

    /// Estimates how many keys expiry, eviction and clients have removed since this baseline, from the nodes'
    /// average rates before it. Assumes that each deleting command removes one key.
    ///
    /// The estimate adds up the rates of all nodes, because client traffic moves with the slots to a target that may
    /// have been idle before.
    pub(super) async fn estimate_removals(&self, conn: &Connection) -> Result<Allowance, NodeError> {
        let seconds = (self.recorded_at.elapsed() + BURST_MARGIN).as_secs();
        let mut estimate = 0_u64;
        for (_, counters) in &self.nodes {
            let calls = counters.classify_calls(conn).await?.into_iter();
            let deletes = calls.filter_map(|(_, calls, can_delete)| can_delete?.then_some(calls));
            let total = deletes.fold(counters.removed, u64::saturating_add);
            let share = total.saturating_mul(seconds).div_ceil(counters.uptime_seconds.max(seconds));
            estimate = estimate.saturating_add(share);
        }
        Ok(Allowance { keys: estimate, commands: 0 })
    }
}

/// Returns whether the `COMMAND INFO` reply for one command has the `write` flag, or `None` if it has no flag list.
fn has_write_flag(reply: &Value) -> Option<bool> {
    let flags = list(list(list(reply)?.first()?)?.get(2)?)?;
    Some(flags.iter().any(|flag| text(flag) == Some("write")))
}

impl Counters {
    pub(super) async fn read(conn: &Connection) -> Result<Self, NodeError> {
        let queries = ["server", "stats", "commandstats"].map(|section| command(&["INFO", section]));
        let mut info = String::new();
        for reply in conn.pipeline(queries.into(), conn.timeout()).await? {
            let reply = reply.map_err(|error| conn.reply_error(error))?;
            info.push_str(text(&reply).ok_or_else(|| conn.unexpected("INFO"))?);
        }
        // A server omits the counters of features that it does not have.
        let counter = |name| field(&info, name).and_then(|value| value.parse().ok()).unwrap_or(0);
        let calls = info.lines().filter_map(|line| {
            let (name, stats) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
            Some((name.to_owned(), stats.split(',').next()?.parse().ok()?))
        });
        Ok(Self {
            run_id: field(&info, "run_id").ok_or_else(|| conn.unexpected("run_id"))?.to_owned(),
            uptime_seconds: counter("uptime_in_seconds"),
            removed: REMOVAL_COUNTERS.into_iter().map(counter).fold(0, u64::saturating_add),
            rejected_writes: counter("unexpected_error_replies"),
            calls: calls.collect(),
        })
    }

    /// Returns an upper bound on the keys that this server has removed since `earlier`. The flag is `false` if the
    /// statistics do not cover that entire time.
    pub(super) async fn allowance_since(
        &self,
        earlier: Option<&Self>,
        conn: &Connection,
    ) -> Result<(Allowance, bool), NodeError> {
        let increase = self.since(earlier);
        let mut is_complete = increase.is_some();
        let counters = increase.as_ref().unwrap_or(self);
        let mut commands = 0_u64;
        for (name, calls, can_delete) in counters.classify_calls(conn).await? {
            is_complete &= can_delete.is_some();
            if can_delete != Some(false) {
                commands = if name.contains("flush") { u64::MAX } else { commands.saturating_add(calls) };
            }
        }
        Ok((Allowance { keys: counters.removed, commands }, is_complete))
    }

    /// Returns `(name, number of calls, can delete keys)` for each executed command that is not in
    /// `NON_DELETING_WRITES`. The last value is `None` if the server does not report the command's flags.
    async fn classify_calls(&self, conn: &Connection) -> Result<Vec<(String, u64, Option<bool>)>, NodeError> {
        let mut calls = self.calls.clone();
        calls.retain(|name, calls| *calls > 0 && !NON_DELETING_WRITES.split(' ').any(|write| write == name));
        let queries = calls.keys().map(|name| command(&["COMMAND", "INFO", name])).collect();
        let replies = conn.pipeline(queries, conn.timeout()).await?;
        let flags = replies.into_iter().map(|reply| reply.ok().as_ref().and_then(has_write_flag));
        Ok(calls.into_iter().zip(flags).map(|((name, calls), is_write)| (name, calls, is_write)).collect())
    }

    /// Returns the increase since `earlier`, or `None` if the server has restarted or reset its statistics.
    fn since(&self, earlier: Option<&Self>) -> Option<Self> {
        let earlier = earlier.filter(|earlier| earlier.run_id == self.run_id)?;
        let mut increase = self.clone();
        increase.removed = self.removed.checked_sub(earlier.removed)?;
        increase.rejected_writes = self.rejected_writes.checked_sub(earlier.rejected_writes)?;
        for (name, before) in &earlier.calls {
            let calls = increase.calls.get_mut(name)?;
            *calls = calls.checked_sub(*before)?;
        }
        Some(increase)
    }
}

impl Allowance {
    pub(super) const fn plus(self, other: Self) -> Self {
        Self { keys: self.keys.saturating_add(other.keys), commands: self.commands.saturating_add(other.commands) }
    }

    /// Returns the minimum number of lost keys, given the decrease in the key count of each slot.
    pub(super) fn unexplained(self, mut decreases: Vec<u64>) -> u64 {
        decreases.sort_unstable();
        let emptied = usize::try_from(self.commands).unwrap_or(usize::MAX);
        decreases.iter().rev().skip(emptied).sum::<u64>().saturating_sub(self.keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_explains_one_slot_and_expiry_one_key() {
        let unexplained = |keys, commands| Allowance { keys, commands }.unexplained(vec![5, 100, 2]);
        assert_eq!(unexplained(0, 0), 107);
        assert_eq!(unexplained(0, 1), 7);
        assert_eq!(unexplained(6, 1), 1);
        assert_eq!(unexplained(107, 0), 0);
        assert_eq!(unexplained(0, u64::MAX), 0);
    }
}
