//! Detects which dialect of atomic migration two shards have in common: that of Valkey 9, that of Redis 8.4, or none.
//!
//! Each attempt to move slots calls `DialectCache::dialect` first. With a common dialect, it goes on to
//! `AtomicMigration`, which also adopts a migration that an earlier Raft leader has started. Without one, it uses
//! classic migration.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use slotkeeper_core::domain::{Slot, TopologyShard};

use super::cancel::cancel_failed_exports;
use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::hints;
use crate::redis::method::parse_dialect;
use crate::redis::probe::{NodeError, NodeProbe, probe_primary};
use crate::redis::protocol::atomic::Dialect;
use crate::redis::tasks::POLL_INTERVAL;
use crate::redis::wait::{Interval, PollTimer};

/// The number of entries at which the cache is emptied. Each restart of a server adds one.
const CACHE_CAPACITY: usize = 4096;

/// Caches which atomic migration protocol a server supports, if any.
///
/// The map has two kinds of key. The `run_id` from `INFO` changes with each restart, and thus with each upgrade, so
/// such an entry is always right and saves a `CLUSTER HELP`. A node ID survives a restart, so such an entry is only the
/// last known value, for use while the node is unreachable.
#[derive(Debug, Default)]
pub(crate) struct DialectCache(Mutex<BTreeMap<String, Option<Dialect>>>);

impl DialectCache {
    /// Returns the dialect that the shards `from` and `to` both support. `slots` must be sorted. If a primary is
    /// unreachable, this retries until the stall timeout, the time for which an action may make no progress.
    ///
    /// Returns `None` if they have no protocol in common, if the retries time out, or if one of `slots` is already
    /// marked as migrating or importing. The caller then falls back to classic migration with `MIGRATE`.
    pub(crate) async fn dialect(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) -> Option<Dialect> {
        // The timeout counts from the start of the outage, so that many actions do not each wait for all of it. Each
        // pause is a quarter of the time since then, within `POLL_INTERVAL`.
        let since = pool.outages.unreachable_since(&from.primary).min(pool.outages.unreachable_since(&to.primary));
        let interval = Interval::Growing { divisor: 4, min: POLL_INTERVAL.0, max: POLL_INTERVAL.1 };
        let mut timer = PollTimer::start_at(since, interval);
        loop {
            // Wait until this controller is sure to be the leader, because `find_common` can cancel a migration.
            job.lease.held().await;
            match self.find_common(pool, job, (from, to), slots).await {
                Ok(dialect) => {
                    // Clear the reason for waiting that `report_wait` has shown to the operator.
                    job.progress.set_waiting(job.action.id, None);
                    return dialect;
                }
                Err(NodeError::Transient(reason)) if !timer.has_lasted(hints::stall_timeout(pool, job)) => {
                    hints::report_wait(job, since, || reason);
                }
                Err(_) => return None,
            }
            timer.pause().await;
        }
    }

    /// Makes one attempt to determine the common dialect. `Ok(None)` means that classic migration must be used.
    async fn find_common(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) -> Result<Option<Dialect>, NodeError> {
        let (source_probe, target_probe) = futures::join!(
            probe_primary(pool, job.into(), from, &from.primary.id, &[]),
            probe_primary(pool, job.into(), to, &to.primary.id, &[])
        );
        if let (Ok(source), Ok(target)) = (&source_probe, &target_probe)
            && !source.knows_shard(to)
            && !target.knows_shard(from)
        {
            // The two primaries do not know each other, so one was removed from the cluster. Fall back to classic
            // migration, which reports that error.
            return Ok(None);
        }
        let is_open = |probe: &NodeProbe| probe.open_slots().any(|open| slots.binary_search(&open.slot).is_ok());
        // A classic migration of these slots has begun, and only classic migration can finish it.
        if [&source_probe, &target_probe].into_iter().flatten().any(is_open) {
            if let Ok(source) = &source_probe
                && self.query(pool, job, source).await? == Some(Dialect::Redis)
            {
                // Classic migration needs `SETSLOT`, which Redis rejects while it keeps a failed atomic migration of
                // the slot.
                cancel_failed_exports(pool, job, &source.node, slots).await?;
            }
            return Ok(None);
        }
        let (on_source, on_target) = futures::join!(
            self.query_or_cached(pool, job, from, source_probe),
            self.query_or_cached(pool, job, to, target_probe)
        );
        // One server without atomic migration decides the matter, even if the other cannot be asked.
        if on_source == Ok(None) || on_target == Ok(None) {
            return Ok(None);
        }
        let (on_source, on_target) = (on_source?, on_target?);
        Ok(if on_source == on_target { on_source } else { None })
    }

    /// Returns the atomic migration protocol that the shard's primary supports, or the cached answer if it is
    /// unreachable.
    pub(super) async fn query_or_cached(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        shard: &TopologyShard,
        probe_result: Result<NodeProbe, NodeError>,
    ) -> Result<Option<Dialect>, NodeError> {
        let node = shard.primary.id.as_str();
        let result = match probe_result {
            Ok(probe) => self.query(pool, job, &probe).await,
            Err(error) => Err(error),
        };
        if let Ok(dialect) = result {
            self.store(node, dialect);
        }
        result.or_else(|error| self.0.lock().get(node).copied().ok_or(error))
    }

    /// Detects the protocol from `CLUSTER HELP`.
    async fn query(&self, pool: &ConnectionPool, job: &Job, server: &NodeProbe) -> Result<Option<Dialect>, NodeError> {
        if let Some(known) = self.0.lock().get(&server.checkpoint.run_id) {
            return Ok(*known);
        }
        let conn = pool.shared(&job.cluster, &server.node).await?;
        let help = match conn.request(&command(&["CLUSTER", "HELP"]), conn.timeout()).await? {
            Ok(help) => help,
            Err(reply) if reply.is_transient() => return Err(conn.reply_error(reply).into()),
            // A server that refuses `CLUSTER HELP`, for example through an ACL, gets classic migration.
            Err(_) => return Ok(None),
        };
        let dialect = parse_dialect(&help);
        self.store(&server.checkpoint.run_id, dialect);
        Ok(dialect)
    }

    fn store(&self, key: &str, dialect: Option<Dialect>) {
        let mut dialects = self.0.lock();
        if dialects.len() >= CACHE_CAPACITY {
            dialects.clear();
        }
        dialects.insert(key.to_owned(), dialect);
    }
}
