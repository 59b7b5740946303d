//! Runs `MIGRATE` on the source, within the limits that protect the servers and the keys.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use redis::{Cmd, Value};
use slotkeeper_core::domain::{ActionKind, MIGRATE_BYTES_PER_MS, WINDOW_KEYS};

use super::{KeyMigrator, MIGRATE_TIMEOUT_MS};
use crate::Direction;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, Reply};
use crate::redis::conn::reply::{command, text};
use crate::redis::keys::copies::restore::find_absent;
use crate::redis::keys::copies::{KeyCopy, dump_reply_limit, query_dump, query_ttl};
use crate::redis::keys::destination::Destination;
use crate::redis::keys::in_doubt::{self, MigrateGuard, split_copies};
use crate::redis::keys::listing::{BYTES_MAX, KeyBatch};
use crate::redis::probe::NodeError;
use crate::redis::throttle::{BatchSample, BatchSizer};
use crate::redis::window::{Reservation, window_share};

/// The timeout of `MIGRATE` applies to each of its network steps, so the command can take this many times as long.
const TIMEOUTS_PER_MIGRATE: u64 = 4;

/// The way of a `MIGRATE` from the controller through the source to the target.
#[derive(Clone, Copy)]
pub(super) struct Path<'a> {
    /// The connection to the source.
    pub(super) conn: &'a Connection,
    /// How the source reaches the target.
    pub(super) destination: &'a Destination,
    /// The source's `cluster-node-timeout`.
    pub(super) node_timeout_ms: u64,
}

impl KeyMigrator<'_> {
    /// Sends one pipeline of `MIGRATE` commands and records its duration in `sizer`.
    pub(super) async fn send_group(
        &self,
        path: Path<'_>,
        group: &[KeyBatch],
        sizer: &mut BatchSizer,
    ) -> Result<Vec<Reply>, NodeError> {
        let (replies, elapsed) = self.send_within_limits(path, group, None).await?;
        // Only a group that has moved its keys says how long that takes. `NOKEY` means that all keys of a batch were
        // gone.
        if replies.iter().all(|reply| reply.as_ref().is_ok_and(|value| text(value) != Some("NOKEY"))) {
            let commands = u32::try_from(group.len()).expect("a MIGRATE pipeline has far fewer than 2^32 commands");
            sizer.record(BatchSample {
                keys: group.iter().map(|batch| batch.keys.len() as u64).sum::<u64>().div_ceil(commands.into()),
                weight: group.iter().map(KeyBatch::weight).sum::<u64>().div_ceil(commands.into()),
                blocked: elapsed / commands,
            });
        }
        Ok(replies)
    }

    /// Sends `batch` again with `REPLACE`, which overwrites the target's copies of its keys.
    pub(super) async fn send_replacing(&self, path: Path<'_>, batch: &KeyBatch) -> Result<Reply, NodeError> {
        let (mut replies, _) = self.send_within_limits(path, std::slice::from_ref(batch), Some("REPLACE")).await?;
        Ok(replies.remove(0))
    }

    /// Sends `group` as soon as all limits allow it. Returns the replies, and how long the source has worked on them.
    async fn send_within_limits(
        &self,
        path: Path<'_>,
        group: &[KeyBatch],
        option: Option<&str>,
    ) -> Result<(Vec<Reply>, Duration), NodeError> {
        let bytes = group.iter().map(KeyBatch::bytes).sum();
        self.limiter.take(bytes, self.job.limits.bytes_per_second).await;
        // The target must have enough free memory to evict no keys.
        let headroom = self.migrations.headroom(&self.target.id);
        let key_bytes: Vec<u64> = group.iter().flat_map(|batch| &batch.keys).map(|key| key.bytes).collect();
        let memory = headroom.reserve(self.pool, self.job, self.target, group[0].slot, &key_bytes).await?;
        let window = self.reserve_window(group).await?;
        let exclusive = self.exclude_other_repairs().await;
        // This returns only while no other leader can have been elected, so it comes after all other waits.
        self.job.lease.held().await;

        let started = Instant::now();
        let rtt = path.conn.rtt();
        let replies = self.transfer(path, group, option).await;
        // These hold other senders back until now. Before the replies, the target's memory usage and replication offset
        // may not include the keys.
        drop((memory, window, exclusive));
        let replies = replies.inspect_err(|_| {
            in_doubt::warn_of_stale_copies(self.job, self.target, &group.iter().map(|batch| batch.slot).collect());
        })?;
        Ok((replies, started.elapsed().saturating_sub(rtt)))
    }

    /// Waits until the target's window has room for `batches`, and records their keys in `transit`.
    ///
    /// A target without replicas needs no window.
    async fn reserve_window(&self, batches: &[KeyBatch]) -> Result<Option<Reservation<'_>>, NodeError> {
        let replicas = self.replicas();
        let room = batches.iter().map(|batch| window_share(batch.keys.len() as u64, batch.bytes())).sum();
        // A target without slots does not fail over, so its death hides these keys. It gets only two groups.
        let room = if self.target.has_slots() { room } else { WINDOW_KEYS / 2 };
        let reservation = if replicas.is_empty() { None } else { Some(self.window.reserve(&replicas, room).await?) };
        self.transit.record_batches(self.job, self.target, reservation.as_ref(), batches);
        Ok(reservation)
    }

    /// Lets one repair per cluster send a batch. Unlike moves, repairs send keys in any direction, and two servers that
    /// run `MIGRATE` to each other block until both time out.
    async fn exclude_other_repairs(&self) -> Option<tokio::sync::OwnedMutexGuard<()>> {
        if !matches!(self.job.action.kind, ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. }) {
            return None;
        }
        Some(self.migrations.repair_batch_lock(&self.job.cluster).lock_owned().await)
    }

    /// Returns the Lua wrapper that keeps clients away from the copies that a failed `MIGRATE` leaves on the target.
    pub(super) fn guard(&self) -> MigrateGuard<'_> {
        MigrateGuard::new(
            &self.migrations.in_doubt,
            self.job,
            (self.source, self.target),
            self.returns_keys,
            self.keeps_copies(),
            self.newer_copies,
        )
    }

    fn keeps_copies(&self) -> bool {
        self.job.limits.pace.keeps_copies() && !self.replicas().is_empty()
    }

    /// Migrates `batches`, and returns the reply to each `MIGRATE`.
    ///
    /// If the target can fail over, this also reads the keys and passes their copies to `transit`. The guard does that
    /// atomically with the `MIGRATE`. Without the guard, the queries precede it in the same pipeline.
    async fn transfer(
        &self,
        path: Path<'_>,
        batches: &[KeyBatch],
        option: Option<&str>,
    ) -> Result<Vec<Reply>, ConnectionError> {
        let Path { conn, destination, node_timeout_ms } = path;
        let guard = self.guard();
        let has_replicas = !self.replicas().is_empty();
        let queries: &[fn(&[u8]) -> Cmd] = match (has_replicas && !guard.reads_copies(), self.keeps_copies()) {
            (false, _) => &[],
            (true, true) => &[query_ttl, query_dump],
            // Without its TTL, a key that has expired by the time of a failover would count as lost.
            (true, false) => &[query_ttl],
        };
        let mut pipeline = Vec::new();
        let mut time_limit = conn.timeout();
        for batch in batches {
            for query in batch.names().flat_map(|name| queries.iter().map(|query| query(name))) {
                pipeline.extend(self.returns_keys.then(|| command(&["ASKING"])));
                pipeline.push(query);
            }
            let timeout_ms = migrate_timeout_ms(batch.bytes(), node_timeout_ms);
            time_limit += Duration::from_millis(TIMEOUTS_PER_MIGRATE * timeout_ms);
            pipeline.push(guard.wrap(destination.migrate(timeout_ms, option, batch.names()), batch));
        }
        if self.keeps_copies() {
            let bytes = batches.iter().map(KeyBatch::bytes).sum();
            conn.raise_reply_limit(dump_reply_limit(bytes));
            // A slow link gets a second for each megabyte of the copies.
            time_limit += Duration::from_micros(bytes);
        }
        let sent_at = Instant::now();
        let mut all_replies = conn.pipeline(pipeline, time_limit).await?.into_iter();
        if !has_replicas {
            return Ok(all_replies.collect());
        }

        let mut replies = Vec::new();
        let mut copies = Vec::new();
        for batch in batches {
            // With `ASKING`, only every second reply belongs to a query.
            let step = if self.returns_keys { 2 } else { 1 };
            let answers = all_replies.by_ref().take(batch.keys.len() * queries.len() * step);
            let answers: Vec<Reply> = answers.skip(step - 1).step_by(step).collect();
            let reply = all_replies.next().ok_or_else(|| conn.unexpected("reply to MIGRATE"))?;
            let (reply, answers) = if guard.reads_copies() { split_copies(reply) } else { (reply, answers) };
            let mut keys = parse_copies(batch, answers, self.keeps_copies(), sent_at);
            if reply.is_err() {
                // Clients still change and delete the keys that have stayed, so their copies must not be restored.
                keys = find_absent(conn, keys.clone()).await.unwrap_or(keys);
            }
            copies.push(keys);
            replies.push(reply);
        }
        self.transit.record_copies(self.job, self.target, copies);
        Ok(replies)
    }

    /// Records a successful `MIGRATE`, unless none of its keys existed any more.
    pub(super) fn record_progress(&self, batch: &KeyBatch, reply: &Value) {
        if text(reply) != Some("NOKEY") {
            self.sent.fetch_add(1, Ordering::Relaxed);
            self.transit.record_reply(self.job, self.target, batch);
            // `last_keys` remembers the keys that the target has received last. If it restarts and still has those, it
            // has kept the earlier ones too. That proves nothing in a rollback or an abort: a returning key was on that
            // server moments ago, so an outdated RDB or AOF file could have it too.
            if self.job.direction == Direction::Back || self.job.is_ending() {
                self.pool.last_keys.forget(Some(&self.target.id));
            } else {
                let names: Vec<&[u8]> = batch.names().collect();
                self.pool.last_keys.record(&self.target.checkpoint, self.job.action.id, &names);
            }
            self.job.progress.record_migrated(batch.keys.len() as u64, batch.bytes());
        }
    }
}

/// Returns the I/O timeout for a batch. A large key gets more time, but at most half of the node timeout, so that the
/// blocked source is not marked as failed.
fn migrate_timeout_ms(bytes: u64, node_timeout_ms: u64) -> u64 {
    (MIGRATE_TIMEOUT_MS + bytes.saturating_sub(BYTES_MAX) / MIGRATE_BYTES_PER_MS).min(node_timeout_ms / 2).max(1)
}

/// Builds the copies from the replies to `PTTL`, each followed by that to `DUMP` if `has_dumps`. Leaves out the keys
/// that were gone, and all keys if there are no replies because the guard has not run.
fn parse_copies(batch: &KeyBatch, answers: Vec<Reply>, has_dumps: bool, asked_at: Instant) -> Vec<KeyCopy> {
    let mut answers = answers.into_iter();
    let parse = |name: &[u8]| {
        let ttl = answers.next()?;
        let dump = if has_dumps { answers.next() } else { None };
        KeyCopy::parse(name.to_vec(), &ttl, dump, asked_at)
    };
    batch.names().filter_map(parse).collect()
}
