//! Detects lost keys by comparing server statistics from before and after an action that moves keys.
//!
//! The action calls [`LossCheck::record`] before the first key moves, which stores the *baseline*, and
//! [`LossCheck::compare`] at its end, which reports any loss to the rollout.
//!
//! There are two kinds of evidence:
//!
//! - The target's `unexpected_error_replies` counter rose. In an atomic slot migration, the source streams the keys to
//!   the target as write commands. The counter shows that the target has rejected some of them.
//! - The slots hold fewer keys than before, and expiry, eviction and client commands cannot account for the difference.
//!
//! The counters are useless after a restart or a failover. The modules `transit` and `arrivals` detect those losses, by
//! comparing checkpoints.
//!
//! A report says `Loss::Shown` if the loss is certain, and `Loss::Possible` if it cannot be excluded.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use futures::future::join_all;
use redis::Value;
use slotkeeper_core::domain::{ClusterName, Growth, Node, NodeId, Slot, SlotSet};

use super::redirects::Redirects;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, field, list, text};
use crate::redis::keys::transit::Transit;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::{Job, Loss};

/// The `INFO stats` counters for expiry and eviction. Each increment accounts for at most one removed key.
const REMOVAL_COUNTERS: [&str; 4] = ["expired_keys", "evicted_keys", "expired_subkeys", "expired_fields"];

/// What the leader knows about the keys of one action. It is kept across retries, but lost when the leader changes.
/// This file uses only `baseline`. The other fields belong to other modules, and are here to share its lifetime.
#[derive(Debug, Default)]
pub(crate) struct LossCheck {
    baseline: OnceLock<Baseline>,
    /// The keys that have been sent, but that the receiver's replicas have not confirmed.
    pub(in crate::redis) transit: Transit,
    /// The slots that have keys on both nodes. Their source is watched, because a failover would end its `ASK`
    /// redirects.
    pub(in crate::redis) redirects: Redirects,
    /// How much memory the keys of a first, small transfer took on the target, relative to the source. It predicts
    /// whether the rest fits.
    pub(crate) growth: OnceLock<Growth>,
    /// Whether the keys of the atomic transfers have been added to the rollout's progress.
    pub(crate) is_counted: AtomicBool,
}

/// Key counts and server statistics from before an action.
#[derive(Debug)]
struct Baseline {
    /// The number of keys in each slot.
    keys: BTreeMap<Slot, u64>,
    nodes: Vec<(Node, Counters)>,
    /// Whether an earlier attempt, for example by a former leader, may have moved keys before the baseline was read.
    is_late: bool,
}

impl LossCheck {
    /// Records the key counts and statistics of `nodes` as the baseline, unless one is already recorded. Must succeed
    /// before any key of `slots` moves.
    pub(in crate::redis) async fn record(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        nodes: &[&Node],
        slots: &[Slot],
    ) -> Result<(), NodeError> {
        if self.baseline.get().is_some() {
            return Ok(());
        }
        let mut baseline = Baseline { keys: BTreeMap::new(), nodes: Vec::new(), is_late: job.resumed };
        for &node in nodes {
            let conn = pool.shared(&job.cluster, node).await?;
            // Read the statistics before counting keys. `compare` uses the opposite order, so the statistics cover
            // every deletion between the two key counts.
            baseline.nodes.push((node.clone(), Counters::read(&conn).await?));
            let probe = NodeProbe::fetch(&conn, node, slots).await?;
            for &slot in slots {
                if probe.owns(slot) || probe.imports_slot(slot) {
                    // Use the highest count of any node instead of the sum, because a partly migrated slot can have the
                    // same key on two nodes.
                    let keys = baseline.keys.entry(slot).or_default();
                    *keys = probe.slot_state(slot).keys.max(*keys);
                }
            }
        }
        self.baseline.get_or_init(|| baseline);
        Ok(())
    }

    /// Returns the key count of each slot before the action, or nothing if there is no baseline.
    pub(super) fn key_counts(&self) -> impl Iterator<Item = (Slot, u64)> {
        self.baseline.get().into_iter().flat_map(|baseline| &baseline.keys).map(|(slot, keys)| (*slot, *keys))
    }

    /// Compares the key counts in `owner`, a probe of the action's slots, with those from before the action, and
    /// reports any evidence of lost keys to the rollout.
    pub(in crate::redis) async fn compare(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        owner: &NodeProbe,
    ) -> Result<(), NodeError> {
        let Some(baseline) = self.baseline.get() else { return Ok(()) };
        let slots: SlotSet = baseline.keys.keys().copied().collect();
        let missing = baseline.missing_keys(owner);
        let total: u64 = missing.values().sum();
        let conn = pool.shared(&job.cluster, &owner.node).await?;
        let counters = Counters::read(&conn).await?;
        let rejected = counters.since(baseline.counters(&owner.id)).map_or(0, |increase| increase.rejected_writes);
        // On Valkey, a rejected write indicates loss only if keys are missing. Valkey fails such an import, and a later
        // attempt may have succeeded.
        if rejected > 0 && (total > 0 || !owner.is_valkey()) {
            let message = format!(
                "{} rejected {rejected} imported writes (unexpected_error_replies) of this or a concurrent action; \
                 these slots hold {total} fewer keys than before",
                owner.node
            );
            job.report_data_loss(if total > 0 { Loss::Shown } else { Loss::Possible }, &slots, &message);
        } else if total > 0 {
            baseline.report_unexplained(pool, job, owner, missing).await;
        } else if baseline.is_late && counters.rejected_writes > 0 && !owner.is_valkey() {
            // The baseline was read after an earlier attempt, so it may already include that attempt's rejected writes
            // and lack its lost keys. Any rejection since the server's start is then suspect.
            let message = format!(
                "{} has rejected {} imported writes (unexpected_error_replies), and the key counts from before this \
                 action are unknown because it was interrupted",
                owner.node, counters.rejected_writes
            );
            job.report_data_loss(Loss::Possible, &slots, &message);
        }
        Ok(())
    }
}

impl Baseline {
    /// Returns how many keys the slots had that `owner` owns now.
    fn count_keys_of(&self, owner: &NodeProbe) -> u64 {
        self.keys.iter().filter(|(slot, _)| owner.owns(**slot)).map(|(_, keys)| keys).sum()
    }

    /// Reports the keys that are `missing` from each slot on `owner`, unless clients, expiry or eviction may have
    /// removed them.
    async fn report_unexplained(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        owner: &NodeProbe,
        missing: BTreeMap<Slot, u64>,
    ) {
        let shrunk: SlotSet = missing.keys().copied().collect();
        let total: u64 = missing.values().sum();
        if let Some(bound) = self.bound_removals(pool, &job.cluster, &owner.id).await {
            if bound.unexplained(missing.into_values().collect()) > 0 {
                let message = format!(
                    "{} holds {total} fewer keys than the slots had before the action, which deletes, expiry and \
                     eviction do not explain",
                    owner.node
                );
                job.report_data_loss(Loss::Shown, &shrunk, &message);
            }
            return;
        }
        // The removals cannot be counted. If a restart or a failover is the reason, checkpoints show any loss, so
        // report only the two cases that they could miss: all keys are gone, or a server has had a `CONFIG RESETSTAT`.
        // A single key does not count as "all keys": one ordinary delete would explain that.
        if total > 1 && total == self.count_keys_of(owner) {
            let message = format!("{} holds none of the {total} keys that the slots had before the action", owner.node);
            job.report_data_loss(Loss::Possible, &shrunk, &message);
        } else if let Some(node) = self.find_reset_node(pool, &job.cluster).await {
            let message = format!(
                "{} holds {total} fewer keys than the slots had before the action, and deletes cannot be counted \
                 because the statistics of {node} were reset",
                owner.node
            );
            job.report_data_loss(Loss::Possible, &shrunk, &message);
        }
    }

    /// Returns how many keys are missing from each slot that `owner` owns and that has shrunk.
    fn missing_keys(&self, owner: &NodeProbe) -> BTreeMap<Slot, u64> {
        let counts = self.keys.iter().filter(|(slot, _)| owner.owns(**slot));
        let decreases = counts.map(|(slot, before)| (*slot, before.saturating_sub(owner.slot_state(*slot).keys)));
        decreases.filter(|(_, missing)| *missing > 0).collect()
    }

    fn counters(&self, id: &NodeId) -> Option<&Counters> {
        self.nodes.iter().find(|(node, _)| node.id == *id).map(|(_, counters)| counters)
    }

    /// Returns an upper bound on the keys that expiry, eviction and clients have removed on the involved nodes since
    /// the action began, or `None` if the statistics of `owner` or another node do not cover that entire time.
    async fn bound_removals(
        &self,
        pool: &ConnectionPool,
        cluster: &ClusterName,
        owner: &NodeId,
    ) -> Option<RemovalBound> {
        // An owner that is not in the baseline was promoted during the action.
        self.counters(owner)?;
        let mut pending = Vec::new();
        for (node, earlier) in &self.nodes {
            pending.push(async move {
                let conn = pool.shared(cluster, node).await.ok()?;
                Counters::read(&conn).await.ok()?.since(Some(earlier))?.bound_removals(&conn).await
            });
        }
        join_all(pending).await.into_iter().try_fold(RemovalBound::default(), |sum, node| Some(sum.plus(node?)))
    }

    /// Returns a node that has reset its statistics without a restart. Checkpoints say nothing about such a node.
    async fn find_reset_node(&self, pool: &ConnectionPool, cluster: &ClusterName) -> Option<&Node> {
        for (node, earlier) in &self.nodes {
            let Ok(conn) = pool.shared(cluster, node).await else { continue };
            let Ok(current) = Counters::read(&conn).await else { continue };
            if current.run_id == earlier.run_id && current.since(Some(earlier)).is_none() {
                return Some(node);
            }
        }
        None
    }
}

/// Write commands that do not reduce the number of keys in the cluster. The check assumes that every other write
/// command can delete keys.
const NON_DELETING_WRITES: &str = "append decr decrby function|restore geoadd getset hincrby hincrbyfloat hmset hset \
    hsetnx incr incrby incrbyfloat linsert lpush lset migrate mset msetnx pfadd psetex restore restore-asking rpush \
    sadd set setbit setex setnx setrange xadd zadd zincrby";

/// Cumulative statistics of one server process.
#[derive(Clone, Debug, Default)]
struct Counters {
    run_id: String,
    /// Keys removed by expiry or eviction.
    removed: u64,
    /// The counter `unexpected_error_replies`.
    rejected_writes: u64,
    /// The number of calls of each command, from `INFO commandstats`.
    calls: BTreeMap<String, u64>,
}

impl Counters {
    async fn read(conn: &Connection) -> Result<Self, NodeError> {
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
            removed: REMOVAL_COUNTERS.into_iter().map(counter).fold(0, u64::saturating_add),
            rejected_writes: counter("unexpected_error_replies"),
            calls: calls.collect(),
        })
    }

    /// Returns an upper bound on the keys that the counted events have removed, or `None` if the server does not report
    /// the flags of a command.
    async fn bound_removals(mut self, conn: &Connection) -> Option<RemovalBound> {
        self.calls.retain(|name, calls| *calls > 0 && !NON_DELETING_WRITES.split(' ').any(|write| write == name));
        let queries = self.calls.keys().map(|name| command(&["COMMAND", "INFO", name])).collect();
        let replies = conn.pipeline(queries, conn.timeout()).await.ok()?;
        let mut commands = 0_u64;
        for ((name, calls), reply) in self.calls.into_iter().zip(replies) {
            if has_write_flag(&reply.ok()?)? {
                // `FLUSHALL` and `FLUSHDB` can empty every slot.
                commands = if name.contains("flush") { u64::MAX } else { commands.saturating_add(calls) };
            }
        }
        Some(RemovalBound { keys: self.removed, commands })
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

/// Returns whether the `COMMAND INFO` reply for one command has the `write` flag, or `None` if it has no flag list.
fn has_write_flag(reply: &Value) -> Option<bool> {
    let flags = list(list(list(reply)?.first()?)?.get(2)?)?;
    Some(flags.iter().any(|flag| text(flag) == Some("write")))
}

/// An upper bound on the keys that expiry, eviction and client commands removed. Missing keys within this bound do not
/// count as lost.
///
/// The servers count deletions per node, not per slot, so this gives only a lower bound on the lost keys. Suppose that
/// two slots have shrunk by 100 and by 5 keys, while the servers have counted one `DEL` and 2 expired keys. One `DEL`
/// can name any number of keys of one slot, so it may explain the 100. Expiry explains 2 more. At least 3 keys are
/// lost.
#[derive(Clone, Copy, Debug, Default)]
struct RemovalBound {
    /// The number of keys that may have been removed individually, for example by expiry, from any slot.
    keys: u64,
    /// The number of executed commands that can delete keys. Each can delete any number of keys, but from only one
    /// slot.
    commands: u64,
}

impl RemovalBound {
    const fn plus(self, other: Self) -> Self {
        Self { keys: self.keys.saturating_add(other.keys), commands: self.commands.saturating_add(other.commands) }
    }

    /// Returns the minimum number of lost keys, given the decrease in the key count of each slot.
    fn unexplained(self, mut decreases: Vec<u64>) -> u64 {
        decreases.sort_unstable();
        // Assume that each deleting command has emptied one of the slots that have shrunk most.
        let emptied = usize::try_from(self.commands).unwrap_or(usize::MAX);
        decreases.iter().rev().skip(emptied).sum::<u64>().saturating_sub(self.keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_explains_one_slot_and_expiry_one_key() {
        let unexplained = |keys, commands| RemovalBound { keys, commands }.unexplained(vec![5, 100, 2]);
        assert_eq!(unexplained(0, 0), 107);
        assert_eq!(unexplained(0, 1), 7);
        assert_eq!(unexplained(6, 1), 1);
        assert_eq!(unexplained(107, 0), 0);
        assert_eq!(unexplained(0, u64::MAX), 0);
    }
}
