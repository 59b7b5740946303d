//! Moves the keys of slots with `MIGRATE`, and resolves conflicts if a key exists on both nodes. The caller sets the
//! slots to `MIGRATING` and `IMPORTING` before, and sends `CLUSTER SETSLOT NODE` afterwards.
//!
//! [`KeyMigrator::run`] works in rounds: it lists some keys of each slot and sends them, until no slot has keys left. A
//! *batch* is the keys of one `MIGRATE`, and a *group* is the batches of one pipeline. Each group must get past:
//!
//! - The plan's limit of bytes per second.
//! - A check of the target's free memory (`headroom`), so that the target evicts no keys.
//! - The target's *window*, a limit on the keys that it has received and its replicas have not. `MIGRATE` has deleted
//!   those on the source, so a failover of the target would lose them. A key is *confirmed* once the replicas have it,
//!   which frees its room in the window. `window_share` is the room that a batch takes, counted in keys.
//! - The leader's *lease*. `lease.held()` returns only while no other leader can have been elected, so it comes last.
//!
//! If `MIGRATE` fails with `IOERR`, both nodes may have the key. A client could then delete it on the source, and the
//! next one would follow `ASK` to the stale copy on the target. `MIGRATE` therefore runs inside a Lua script, the
//! *guard*. On such an error, the guard at once sets the slot to `MIGRATING` to a third primary, which sends clients
//! back to the source. The slot is then *in doubt* until the module `in_doubt` has deleted the stale copies.
//!
//! A *probe* is a reading of one node's state. A *failpoint* is a place at which tests can pause the driver. The
//! handling of error replies follows `migrateCommand` in Redis 7.0.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use redis::{Cmd, Value};
use slotkeeper_core::domain::{Ack, ActionKind, MIGRATE_BYTES_PER_MS, Node, Slot, SlotSet};
use tokio::sync::Notify;

use super::compare::{Duplicates, find_duplicates};
use super::destination::Destination;
use super::in_doubt::{self, GuardOutcome, MigrateGuard};
use super::listing::{
    BYTES_MAX, KEYS_MAX, Key, KeyBatch, Listings, config_value, find_big_key, list_keys, list_next_keys,
    node_timeout_ms,
};
use super::transit::Transit;
use crate::redis::confirm::Replicas;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, ErrorReply, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, format_key, number, text};
use crate::redis::hints;
use crate::redis::migration_state::MigrationState;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::throttle::{BatchLimits, BatchSample, BatchSizer, ByteRateLimiter};
use crate::redis::wait::delay;
use crate::redis::window::{Reservation, Window, window_share};
use crate::{Direction, Job, Loss, Reason};

/// The base I/O timeout of `MIGRATE`. A source that blocks for much longer risks being marked as failed.
pub(super) const MIGRATE_TIMEOUT_MS: u64 = 500;
/// The default for servers that do not report `cluster-node-timeout`.
const NODE_TIMEOUT_MS: u64 = 15_000;
/// How many times a batch with an unknown outcome is resent before both nodes are probed again.
const MAX_RETRIES: u32 = 4;
/// The delay before a batch is resent, multiplied by the number of its attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The reply of `PTTL` for a key that does not exist.
const PTTL_MISSING: i64 = -2;

/// The result of migrating one slot's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SlotOutcome {
    /// Every listed key has moved.
    Emptied,
    /// The caller should probe both nodes and retry.
    Retry(Reason),
    /// An operator must intervene.
    Blocked(Reason),
}

impl SlotOutcome {
    /// Converts the outcome for a caller that handles a single slot.
    pub(crate) fn into_result(self, slot: Slot) -> Result<(), NodeError> {
        match self {
            Self::Emptied => Ok(()),
            Self::Retry(reason) => Err(NodeError::Transient(reason)),
            Self::Blocked(reason) => Err(NodeError::Permanent(reason.context(format_args!("slot {slot}")))),
        }
    }
}

/// Migrates keys from one node to another.
pub(crate) struct KeyMigrator<'a> {
    pub(crate) pool: &'a Arc<ConnectionPool>,
    /// The state that concurrent actions share, such as locks and the slots that are in doubt.
    pub(crate) migrations: &'a MigrationState,
    pub(crate) window: &'a Window,
    /// Remembers the unconfirmed keys, so that they can be looked up after a failover of the target.
    pub(crate) transit: &'a Transit,
    pub(crate) job: &'a Job,
    pub(crate) source: &'a NodeProbe,
    pub(crate) target: &'a NodeProbe,
    pub(crate) limiter: &'a ByteRateLimiter,
    /// Helps to decide whether the source's copy of a duplicate key is the newer one. For each slot:
    ///
    /// - `Some(history)`: the source's `NodeProbe::history` at a time when the target had no keys in the slot. That
    ///   token changes when the server restarts or is promoted, which can bring back keys that had already moved.
    /// - `None`: the source has left the `MIGRATING` state while the target had keys, so its copies cannot be trusted.
    /// - No entry: nothing is known, for example because another leader began the migration.
    pub(crate) trusted: &'a BTreeMap<Slot, Option<String>>,
    /// Whether the keys are moving back to the owner of the slots. If so, `source` is a node that only imports the
    /// slots.
    pub(crate) returns_keys: bool,
    /// The key size limit in bytes, if any. A larger key stops the migration of its slot.
    pub(crate) max_key_bytes: Option<u64>,
    /// Counts migrated batches, so that the caller can detect a stall. The servers' key counts cannot show progress,
    /// because clients change them too.
    pub(crate) sent: &'a AtomicU64,
}

impl KeyMigrator<'_> {
    /// Moves all keys of `slots`, starting with any that are already in `listings`.
    ///
    /// Returns an outcome for each slot. `sizer` learns from each group how large the next may be.
    pub(crate) async fn run(
        &self,
        slots: &[Slot],
        listings: &mut Listings,
        sizer: &mut BatchSizer,
    ) -> Result<BTreeMap<Slot, SlotOutcome>, NodeError> {
        let replicas = self.replicas();
        let answered = Notify::new();
        // Each batch is confirmed while the next one moves: `answered` fires after each group, and `slide` then waits
        // for the replicas and frees that room in the window.
        let answers = stream::repeat(()).then(|()| answered.notified());
        let confirmations = answers.for_each_concurrent(None, |()| self.window.slide(&replicas));
        tokio::select! {
            biased;
            outcomes = self.move_all(slots, listings, sizer, &answered) => outcomes,
            () = confirmations => unreachable!("the stream of answers has no end"),
        }
    }

    /// Lists and sends keys in rounds, until every slot has an outcome.
    async fn move_all(
        &self,
        slots: &[Slot],
        listings: &mut Listings,
        sizer: &mut BatchSizer,
        answered: &Notify,
    ) -> Result<BTreeMap<Slot, SlotOutcome>, NodeError> {
        let (exclusive, shared);
        let conn: &Connection = match self.pool.exclusive(&self.job.cluster, &self.source.node).await {
            // The source rejects new logins, so use the shared connection. An established connection survives a
            // password change, which lets a rollback still move the keys back.
            Err(ConnectionError::Denied { .. }) => {
                shared = self.pool.shared(&self.job.cluster, &self.source.node).await?;
                &shared
            }
            new => {
                exclusive = new?;
                &exclusive
            }
        };
        let target_conn = self.pool.shared(&self.job.cluster, &self.target.node).await?;
        let settings = self.pool.settings();
        let target = Destination::find(&settings, (self.source, conn), (&self.target.node, &target_conn)).await?;
        if conn.rtt().is_zero() {
            // Measure the network round-trip time with `PING`. Otherwise the duration of the first batch would be taken
            // as the round-trip time.
            drop(conn.request(&command(&["PING"]), conn.timeout()).await?);
        }
        let mut outcomes: BTreeMap<Slot, SlotOutcome> = BTreeMap::new();
        loop {
            let is_pending = |slot: &&Slot| !outcomes.contains_key(slot);
            let unlisted: Vec<Slot> =
                slots.iter().filter(is_pending).filter(|slot| !listings.contains_key(slot)).copied().collect();
            if !unlisted.is_empty() {
                self.job.lease.held().await;
                listings
                    .extend(list_keys(conn, &unlisted, BatchLimits::of(self.pool, self.job), self.returns_keys).await?);
            }
            // This repair collects the keys that a node has in slots that it does not own.
            if matches!(self.job.action.kind, ActionKind::RepairNode { .. }) {
                self.drop_redundant(conn, listings).await?;
            }
            let mut batches = VecDeque::new();
            for slot in slots.iter().filter(is_pending).copied().collect::<Vec<_>>() {
                let listing = listings.remove(&slot).unwrap_or_default();
                if let Some(reason) = self.max_key_bytes.and_then(|limit| find_big_key(&listing, limit)) {
                    outcomes.insert(slot, SlotOutcome::Blocked(reason));
                    continue;
                }
                // These are the slot's last keys. If sending them fails, `send` replaces the outcome.
                if listing.complete {
                    outcomes.insert(slot, SlotOutcome::Emptied);
                }
                if !listing.keys.is_empty() {
                    batches.push_back(KeyBatch { slot, keys: listing.keys.into(), tries: 0 });
                }
            }
            if batches.is_empty() {
                return Ok(outcomes);
            }
            // While this round moves, list the next keys of the slots that have more.
            let unfinished = batches.iter().filter(|batch| !outcomes.contains_key(&batch.slot));
            // A large key can block the source for longer than a listing may take, so nothing is listed ahead then.
            let has_large_key = batches.iter().flat_map(|batch| &batch.keys).any(|key| key.bytes > BYTES_MAX);
            let unfinished: Vec<KeyBatch> = unfinished.filter(|_| !has_large_key).cloned().collect();
            let sending = self.send(conn, &target, batches, &mut outcomes, sizer, answered);
            let ((), next) = futures::try_join!(sending, async { Ok(self.list_ahead(&unfinished).await) })?;
            listings.extend(next.into_iter().flatten());
            self.pool.settings().failpoints.reach("in-drain").await;
        }
    }

    /// Lists the keys that follow `moving`, on another connection than the one that sends them. Returns `None` if
    /// `moving` is empty or the listing fails. The next round then lists the keys itself, and reports any error.
    async fn list_ahead(&self, moving: &[KeyBatch]) -> Option<Listings> {
        if moving.is_empty() {
            return None;
        }
        let conn = self.pool.shared(&self.job.cluster, &self.source.node).await.ok()?;
        list_next_keys(&conn, moving, BatchLimits::of(self.pool, self.job), self.returns_keys).await.ok()
    }

    /// Sends all batches to `target` and handles error replies. A slot that fails gets its entry in `outcomes`, and its
    /// remaining keys are skipped.
    async fn send(
        &self,
        conn: &Connection,
        target: &Destination,
        mut batches: VecDeque<KeyBatch>,
        outcomes: &mut BTreeMap<Slot, SlotOutcome>,
        sizer: &mut BatchSizer,
        answered: &Notify,
    ) -> Result<(), NodeError> {
        // A `MIGRATE` may take at most half of `cluster-node-timeout`. The setting is read from the server only for a
        // key above `BYTES_MAX` (1 MiB), because any other batch gets just `MIGRATE_TIMEOUT_MS`.
        let largest = batches.iter().flat_map(|batch| &batch.keys).map(|key| key.bytes).max();
        let node_timeout_ms = match largest {
            Some(bytes) if bytes > BYTES_MAX => node_timeout_ms(conn).await?.unwrap_or(NODE_TIMEOUT_MS),
            _ => NODE_TIMEOUT_MS,
        };
        let limits = BatchLimits::of(self.pool, self.job);
        // A group takes at most half of the window, so that it can be sent while the previous one is being confirmed.
        let window_keys_max = if self.replicas().is_empty() { u64::MAX } else { limits.pace.window_keys() / 2 };
        while !batches.is_empty() {
            let bytes_max = self.migrations.headroom(&self.target.id).batch_bytes_max(self.job, self.target);
            let group = next_group(&mut batches, outcomes, sizer, limits, window_keys_max, bytes_max);
            if group.is_empty() {
                break;
            }
            let replies = self.send_group(conn, target, &group, node_timeout_ms, sizer).await?;
            answered.notify_one();
            // Set if the target did not answer. The remaining batches are then not sent.
            let mut unresponsive = None;
            // The slots that the guard has pointed to a third primary because the target refused `AUTH` or `SELECT`.
            // `resume` below deletes any stale copies and points them to the target again.
            let mut rejected = BTreeSet::new();
            // The slots that had an `IOERR` without the guard. Clients may see stale copies, so the operator is warned.
            let mut unguarded = SlotSet::new();
            for (mut batch, reply) in group.into_iter().zip(replies) {
                let error_reply = match reply {
                    Ok(value) => {
                        self.record_progress(&batch, &value);
                        continue;
                    }
                    Err(error_reply) => error_reply,
                };
                match self.guard().record_error(batch.slot, batch.names(), &error_reply) {
                    GuardOutcome::InDoubt => {
                        let reason = self.describe_error(&batch, &error_reply);
                        unresponsive = Some(reason.clone());
                        outcomes.insert(batch.slot, SlotOutcome::Retry(reason));
                        continue;
                    }
                    GuardOutcome::Rejected => {
                        rejected.insert(batch.slot);
                    }
                    // The server refused the script, so nothing was sent. The next attempt goes without the guard.
                    GuardOutcome::Unguarded => {
                        batches.push_back(batch);
                        continue;
                    }
                    GuardOutcome::Other => {}
                }
                match classify(&error_reply) {
                    MigrateErrorKind::Conflict => {
                        if let Some(outcome) = self.reconcile(conn, target, &batch, node_timeout_ms).await? {
                            outcomes.insert(batch.slot, outcome);
                        }
                    }
                    // Both nodes may have the keys now. Resending reveals duplicates through `BUSYKEY`.
                    MigrateErrorKind::Unknown if batch.tries < MAX_RETRIES => {
                        unguarded.insert(batch.slot);
                        batch.tries += 1;
                        delay(RETRY_DELAY * batch.tries).await;
                        batches.push_back(batch);
                    }
                    MigrateErrorKind::Unknown | MigrateErrorKind::Retry => {
                        outcomes.insert(batch.slot, SlotOutcome::Retry(self.describe_error(&batch, &error_reply)));
                    }
                    MigrateErrorKind::Denied => {
                        outcomes.insert(batch.slot, SlotOutcome::Blocked(self.describe_error(&batch, &error_reply)));
                    }
                }
            }
            in_doubt::warn_of_stale_copies(self.job, self.target, &unguarded);
            in_doubt::resume(self.pool, &self.migrations.in_doubt, self.job, self.source, self.target, &rejected)
                .await?;
            if let Some(reason) = unresponsive {
                defer_all(&mut batches, outcomes, &reason);
            }
        }
        Ok(())
    }

    /// Sends one pipeline of `MIGRATE` commands within the rate limit and records its duration.
    async fn send_group(
        &self,
        conn: &Connection,
        target: &Destination,
        group: &[KeyBatch],
        node_timeout_ms: u64,
        sizer: &mut BatchSizer,
    ) -> Result<Vec<Reply>, NodeError> {
        let bytes = group.iter().map(KeyBatch::bytes).sum();
        let wait_ms: u64 = group.iter().map(|batch| migrate_timeout_ms(batch.bytes(), node_timeout_ms)).sum();
        self.limiter.take(bytes, self.job.limits.bytes_per_second).await;
        let headroom = self.migrations.headroom(&self.target.id);
        let key_bytes: Vec<u64> = group.iter().flat_map(|batch| &batch.keys).map(|key| key.bytes).collect();
        // `memory`, `reservation` and `exclusive` hold other senders back, and must live until the replies have
        // arrived. Before that, the target's memory usage and replication offset may not include these keys.
        let memory = headroom.reserve(self.pool, self.job, self.target, group[0].slot, &key_bytes).await?;
        let reservation = self.reserve(group).await?;
        let exclusive = self.exclude_other_repairs().await;
        self.job.lease.held().await;
        let commands = group.iter().map(|batch| self.migrate(target, batch, node_timeout_ms, false)).collect();
        let started = Instant::now();
        let rtt = conn.rtt();
        // The timeout of `MIGRATE` applies to each of its network steps, so the whole command can take several times as
        // long.
        let replies = self.transfer(conn, group, commands, conn.timeout() + Duration::from_millis(4 * wait_ms)).await;
        drop((memory, reservation, exclusive));
        let replies = replies.inspect_err(|_| {
            in_doubt::warn_of_stale_copies(self.job, self.target, &group.iter().map(|batch| batch.slot).collect());
        })?;
        // Only a group that has moved its keys says how long that takes. `NOKEY` means that all keys of a batch were
        // gone.
        if replies.iter().all(|reply| reply.as_ref().is_ok_and(|value| text(value) != Some("NOKEY"))) {
            let commands = u32::try_from(group.len()).expect("a MIGRATE pipeline has far fewer than 2^32 commands");
            sizer.record(BatchSample {
                keys: group.iter().map(|batch| batch.keys.len() as u64).sum::<u64>().div_ceil(commands.into()),
                weight: group.iter().map(KeyBatch::weight).sum::<u64>().div_ceil(commands.into()),
                blocked: started.elapsed().saturating_sub(rtt) / commands,
            });
        }
        Ok(replies)
    }

    /// Sends `commands`, which migrate `batches`, and returns their replies.
    ///
    /// If the target can fail over, the same pipeline first reads each key's TTL. A key that has expired by the time of
    /// a failover would otherwise count as lost.
    async fn transfer(
        &self,
        conn: &Connection,
        batches: &[KeyBatch],
        commands: Vec<Cmd>,
        time_limit: Duration,
    ) -> Result<Vec<Reply>, ConnectionError> {
        if self.replicas().is_empty() {
            return conn.pipeline(commands, time_limit).await;
        }
        let names: Vec<&[u8]> = batches.iter().flat_map(KeyBatch::names).collect();
        let mut pipeline = Vec::new();
        for name in &names {
            if self.returns_keys {
                pipeline.push(command(&["ASKING"]));
            }
            let mut ttl = command(&["PTTL"]);
            ttl.arg(name);
            pipeline.push(ttl);
        }
        let query_count = pipeline.len();
        pipeline.extend(commands);
        let sent_at = Instant::now();
        let mut ttls = conn.pipeline(pipeline, time_limit).await?;
        let replies = ttls.split_off(query_count);
        // With `ASKING`, only every second reply is a TTL.
        let step = if self.returns_keys { 2 } else { 1 };
        let ttls = ttls.iter().skip(step - 1).step_by(step).map(parse_ttl);
        let expiring = names.into_iter().zip(ttls).filter_map(|(name, ttl)| Some((name, sent_at.checked_add(ttl?)?)));
        self.transit.record_answer(self.job, self.target, &expiring.collect::<Vec<_>>());
        Ok(replies)
    }

    /// Returns the replicas that could replace the target, and must therefore confirm its keys.
    fn replicas(&self) -> Replicas<'_> {
        Replicas::of(self.pool, self.job, self.target)
    }

    /// Waits until the target's window has room for `batches`, and records their keys in `transit`. A target without
    /// replicas needs no window. The caller drops the reservation when the replies have arrived.
    async fn reserve(&self, batches: &[KeyBatch]) -> Result<Option<Reservation<'_>>, NodeError> {
        let replicas = self.replicas();
        let pace = self.job.limits.pace;
        let room = batches.iter().map(|batch| window_share(pace, batch.keys.len() as u64, batch.bytes())).sum();
        let reservation =
            if replicas.is_empty() { None } else { Some(self.window.reserve(&replicas, pace, room).await?) };
        let confirmed = reservation.as_ref().map(|reservation| &*reservation.confirmed);
        self.transit.record(self.job, self.target, confirmed, batches);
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

    /// Records a successful `MIGRATE`, unless none of its keys existed any more.
    fn record_progress(&self, batch: &KeyBatch, reply: &Value) {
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

    fn guard(&self) -> MigrateGuard<'_> {
        MigrateGuard::new(
            &self.migrations.in_doubt,
            self.job,
            self.source,
            self.target,
            self.returns_keys,
            self.trusted,
        )
    }

    fn describe_error(&self, batch: &KeyBatch, error_reply: &ErrorReply) -> Reason {
        let source = &self.source.node;
        let target = &self.target.node;
        let mut reason = format!("MIGRATE from {source} to {target} failed: {}", in_doubt::server_message(error_reply));
        // A key of this size travels alone, and can exceed a limit of the target such as `proto-max-bulk-len`.
        if let Some(key) = batch.keys.iter().find(|key| key.bytes > BYTES_MAX) {
            reason = format!("{reason}, for key {} of about {} bytes", format_key(&key.name), key.bytes);
        }
        let settings = self.pool.settings();
        let mut tables = [source, target].map(|node| settings.table(&node.host, node.port)).to_vec();
        tables.dedup();
        Reason::new(reason, hints::for_error_reply(error_reply, tables))
    }

    /// Builds the `MIGRATE` for `batch`, inside the guard if that is available.
    fn migrate(&self, target: &Destination, batch: &KeyBatch, node_timeout_ms: u64, replace: bool) -> Cmd {
        let timeout_ms = migrate_timeout_ms(batch.bytes(), node_timeout_ms);
        let migrate = target.migrate(timeout_ms, replace.then_some("REPLACE"), batch.names());
        self.guard().wrap(migrate, batch.slot, batch.keys.len())
    }
}

/// Parses the reply to `PTTL`. A key that is already gone has no time left. Returns `None` if the key has no TTL or the
/// server did not tell.
fn parse_ttl(reply: &Reply) -> Option<Duration> {
    match reply {
        Ok(Value::Int(PTTL_MISSING)) => Some(Duration::ZERO),
        Ok(value) => number(value).map(Duration::from_millis),
        // The owner of a `MIGRATING` slot redirects a query for a missing key.
        Err(error_reply) => (error_reply.code() == "ASK").then_some(Duration::ZERO),
    }
}

/// What an error reply to `MIGRATE` means for its batch.
enum MigrateErrorKind {
    /// The target already has one of the keys.
    Conflict,
    /// The connection to the target failed, and the target may or may not have stored the keys.
    Unknown,
    /// The error may pass after both nodes have been probed again.
    Retry,
    /// One of the servers rejects the credentials or the command.
    Denied,
}

fn classify(error_reply: &ErrorReply) -> MigrateErrorKind {
    let text = error_reply.text();
    if text.contains("BUSYKEY") {
        MigrateErrorKind::Conflict
    } else if error_reply.code() == "IOERR" {
        MigrateErrorKind::Unknown
    } else if error_reply.is_denied() || ["NOAUTH", "WRONGPASS", "NOPERM"].iter().any(|word| text.contains(word)) {
        MigrateErrorKind::Denied
    } else {
        // Retry all other errors. `MOVED` means that the target lost its `IMPORTING` flag, which is set again after the
        // next probe. `OOM`, `LOADING` and `CLUSTERDOWN` can be transient.
        MigrateErrorKind::Retry
    }
}

/// Takes the keys for the next `MIGRATE` pipeline from the front of `batches`: either some keys of one slot, or the
/// keys of several small slots that together take at most `window_keys_max` of the window.
///
/// The group also stays within `bytes_max`, and within the *weight* (estimated blocking time) that `sizer` allows for
/// its number of commands. Its first batch is taken regardless, so that the migration always advances.
fn next_group(
    batches: &mut VecDeque<KeyBatch>,
    outcomes: &BTreeMap<Slot, SlotOutcome>,
    sizer: &BatchSizer,
    limits: BatchLimits,
    window_keys_max: u64,
    bytes_max: u64,
) -> Vec<KeyBatch> {
    let mut group = Vec::new();
    let mut commands = 0;
    let mut group_weight = 0;
    let mut group_window_keys = 0;
    let mut group_bytes = 0;
    while let Some(batch) = batches.front_mut() {
        // Skip the remaining keys of a slot that has failed.
        if matches!(outcomes.get(&batch.slot), Some(SlotOutcome::Retry(_) | SlotOutcome::Blocked(_))) {
            batches.pop_front();
            continue;
        }
        let (count, weight) = batch.next_size(sizer.weight_max(1), limits.widen(KEYS_MAX), bytes_max);
        commands += 1;
        group_weight += weight;
        let bytes: u64 = batch.keys[..count].iter().map(|key| key.bytes).sum();
        group_bytes += bytes;
        group_window_keys += window_share(limits.pace, count as u64, bytes);
        let is_full =
            group_weight > sizer.weight_max(commands) || group_window_keys > window_keys_max || group_bytes > bytes_max;
        if is_full && !group.is_empty() {
            break;
        }
        group.push(batch.take(count));
        if batch.keys.is_empty() {
            batches.pop_front();
        }
    }
    group
}

/// Drops all unsent batches and marks their slots for a retry. Used when the target is unresponsive, because each batch
/// would block the source for a full timeout.
fn defer_all(batches: &mut VecDeque<KeyBatch>, outcomes: &mut BTreeMap<Slot, SlotOutcome>, reason: &Reason) {
    for batch in batches.drain(..) {
        if !matches!(outcomes.get(&batch.slot), Some(SlotOutcome::Retry(_) | SlotOutcome::Blocked(_))) {
            outcomes.insert(batch.slot, SlotOutcome::Retry(reason.clone()));
        }
    }
}

/// Returns the I/O timeout for a batch. A large key gets more time, but at most half of the node timeout, so that the
/// blocked source is not marked as failed.
fn migrate_timeout_ms(bytes: u64, node_timeout_ms: u64) -> u64 {
    (MIGRATE_TIMEOUT_MS + bytes.saturating_sub(BYTES_MAX) / MIGRATE_BYTES_PER_MS).min(node_timeout_ms / 2).max(1)
}

/// Returns whether the server writes each change to disk before it replies.
async fn syncs_every_write(conn: &Connection) -> Result<bool, NodeError> {
    Ok(config_value(conn, "appendonly").await?.as_deref() == Some("yes")
        && config_value(conn, "appendfsync").await?.as_deref() == Some("always"))
}

impl KeyMigrator<'_> {
    /// Handles a `BUSYKEY` error, which means that a key of `batch` exists on both nodes.
    ///
    /// One copy is kept if both are equal, if the source's is known to be newer, or if the operator has chosen a node
    /// whose values to discard. To keep the target's copy, the source's is deleted. To keep the source's, the batch is
    /// sent again with `REPLACE`. Without such a decision, the slot is blocked and both copies stay.
    ///
    /// Returns `None` if the conflict is resolved, and otherwise the slot's outcome.
    async fn reconcile(
        &self,
        conn: &Connection,
        target: &Destination,
        batch: &KeyBatch,
        node_timeout_ms: u64,
    ) -> Result<Option<SlotOutcome>, NodeError> {
        self.pool.settings().failpoints.reach("before-compare").await;
        let Duplicates { equal: mut redundant, different } = self.compare(conn, &batch.keys).await?;
        if redundant.is_empty() && different.is_empty() && self.source_is_newer(batch.slot).await?.is_err() {
            // No key is on both nodes any more, so one copy was deleted or has expired since the `BUSYKEY`. It may have
            // been the newer one, so record a conflict without key names.
            self.commit_conflict(batch.slot, &different).await?;
        }
        // By default, the target's copy stays only if clients are already served from it.
        let mut keeps_target = self.returns_keys || self.target_owns(batch.slot);
        if let Some(key) = different.first()
            && let Err(reason) = self.source_is_newer(batch.slot).await?
        {
            let (source, target) = (&self.source.node, &self.target.node);
            let (owner, other) = if keeps_target { (target, source) } else { (source, target) };
            let is_discarded = |node: &&Node| self.job.has_ack(&Ack::DiscardValues(node.id.clone()));
            // If the operator has named both nodes, the owner's values stay.
            let Some(loser) = [other, owner].into_iter().find(is_discarded) else {
                self.commit_conflict(batch.slot, &different).await?;
                let reason = format!(
                    "key {} has different values on {source} and {target}, and the newer one cannot be determined: \
                     {reason}",
                    format_key(key)
                );
                return Ok(Some(SlotOutcome::Blocked(Reason::new(reason, hints::for_conflict(owner, other)))));
            };
            self.commit_discarded(batch, &different, loser).await?;
            keeps_target = loser.id == source.id;
            redundant.extend(different);
        }
        self.pool.settings().failpoints.reach("after-compare").await;
        self.job.lease.held().await;
        if keeps_target {
            // The target serves this slot, so clients may have written to it since the comparison. Delete the source's
            // copies instead of overwriting the target's. Keys that exist only on the source are listed and moved again
            // later.
            in_doubt::remove(conn, self.source, &redundant).await?;
            self.sent.fetch_add(u64::from(!redundant.is_empty()), Ordering::Relaxed);
            return Ok(None);
        }
        let reservation = self.reserve(std::slice::from_ref(batch)).await?;
        let exclusive = self.exclude_other_repairs().await;
        self.job.lease.held().await;
        let replace = self.migrate(target, batch, node_timeout_ms, true);
        let wait = conn.timeout() + Duration::from_millis(4 * migrate_timeout_ms(batch.bytes(), node_timeout_ms));
        let reply = self.transfer(conn, std::slice::from_ref(batch), vec![replace], wait).await?.remove(0);
        drop((reservation, exclusive));
        Ok(match reply {
            Ok(reply) => {
                self.record_progress(batch, &reply);
                None
            }
            Err(error_reply) => {
                if self.guard().record_error(batch.slot, batch.names(), &error_reply) == GuardOutcome::Rejected {
                    let slot = BTreeSet::from([batch.slot]);
                    in_doubt::resume(self.pool, &self.migrations.in_doubt, self.job, self.source, self.target, &slot)
                        .await?;
                }
                Some(SlotOutcome::Retry(self.describe_error(batch, &error_reply)))
            }
        })
    }

    /// Commits a report to the Raft log that keys of `slot` are on both nodes, and that either copy may be newer.
    /// `names` has the known ones.
    async fn commit_conflict(&self, slot: Slot, names: &BTreeSet<Vec<u8>>) -> Result<(), NodeError> {
        let message = format!(
            "keys had a value on both {} and {}; if one value is deleted or expires, clients read the other",
            self.source.node, self.target.node
        );
        let mut report = Loss::Possible.to_report(self.job.action.id, &[slot].into_iter().collect(), &message);
        report.keys = names.iter().map(|name| format_key(name)).collect();
        self.job.progress.commit_conflict(report).await.map_err(NodeError::Transient)
    }

    /// Records that the values of `names` on `loser` are about to be deleted.
    async fn commit_discarded(
        &self,
        batch: &KeyBatch,
        names: &BTreeSet<Vec<u8>>,
        loser: &Node,
    ) -> Result<(), NodeError> {
        let max_bytes = self.pool.settings().big_key_bytes;
        // The values of a key above the limit were not read. They may be equal, so that loss is only possible.
        let was_compared = batch.keys.iter().any(|key| key.bytes <= max_bytes && names.contains(&key.name));
        let loss = if was_compared { Loss::Shown } else { Loss::Possible };
        let message = format!("keys had two values, and those on {loser} were deleted as acknowledged");
        let mut report = loss.to_report(self.job.action.id, &[batch.slot].into_iter().collect(), &message);
        report.keys = names.iter().map(|name| format_key(name)).collect();
        self.job.progress.commit_loss(self.job.direction, report).await.map_err(NodeError::Transient)
    }

    async fn compare(&self, conn: &Connection, keys: &[Key]) -> Result<Duplicates, NodeError> {
        let target = self.pool.shared(&self.job.cluster, &self.target.node).await?;
        find_duplicates(conn, &target, keys, self.pool.settings().big_key_bytes).await
    }

    /// Deletes the listed keys that their owner already has with the same value, and takes them out of `listings`. A
    /// former replica has mostly such keys, and `MIGRATE` would take several round trips per slot to find that out.
    async fn drop_redundant(&self, conn: &Connection, listings: &mut Listings) -> Result<(), NodeError> {
        let keys: Vec<Key> = listings.values().flat_map(|listing| &listing.keys).cloned().collect();
        let equal = self.compare(conn, &keys).await?.equal;
        if equal.is_empty() {
            return Ok(());
        }
        self.job.lease.held().await;
        in_doubt::remove(conn, self.source, &equal).await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        for listing in listings.values_mut() {
            listing.keys.retain(|key| !equal.contains(&key.name));
        }
        Ok(())
    }

    fn target_owns(&self, slot: Slot) -> bool {
        self.target.slot_state(slot).owner.as_ref() == Some(&self.target.id)
    }

    /// Checks that the source's copies are newer than the target's. The inner error explains why that is uncertain.
    ///
    /// They are newer if clients were redirected only for keys that had permanently left the source. The slot must have
    /// been `MIGRATING` throughout, and the target must not own it.
    ///
    /// In addition, no migrated key may have reappeared on the source. That holds if the source has not restarted or
    /// failed over since the target had no keys in the slot. It also holds if the source is the original primary and
    /// uses `appendfsync always`, which makes each deletion durable before any redirect: `beforeSleep` in Redis 7.0
    /// calls `flushAppendOnlyFile` before `handleClientsWithPendingWrites`.
    async fn source_is_newer(&self, slot: Slot) -> Result<Result<(), String>, NodeError> {
        if self.returns_keys {
            return Ok(Err(format!("{} does not own the slot", self.source.node)));
        }
        let conn = self.pool.shared(&self.job.cluster, &self.source.node).await?;
        let current = NodeProbe::fetch(&conn, &self.source.node, &[slot]).await?;
        let node = &self.source.node;
        let trusted = self.trusted.get(&slot);
        let was_closed = trusted.is_some_and(Option::is_none);
        if current.id != self.source.id || !current.is_primary || !current.migrates(slot) || was_closed {
            return Ok(Err(format!("the slot was not continuously MIGRATING on {node}")));
        }
        if self.target_owns(slot) {
            return Ok(Err(format!("{} also owns the slot", self.target.node)));
        }
        // The two alternatives are those of the last paragraph above.
        if trusted.is_some_and(|history| history.as_ref() == Some(&current.history))
            || self.is_original_primary(&current) && syncs_every_write(&conn).await?
        {
            return Ok(Ok(()));
        }
        Ok(Err(format!("{node} restarted or was promoted, or another leader began the migration")))
    }

    /// Returns whether the source has been the primary since before the migration. This matters because a promoted
    /// replica can hold keys that had already moved. Being the primary in the topology is not enough, because the
    /// topology follows failovers. Always returns `false` for a repair, whose migration began at an unknown time.
    fn is_original_primary(&self, source: &NodeProbe) -> bool {
        let mut shards = self.job.topology.shards.iter();
        let is_original = shards
            .find(|shard| shard.primary.id == source.id)
            .is_some_and(|shard| !self.job.failed_over.contains(&shard.id));
        // Also check that the server itself reports no promotion, in case no controller observed the failover.
        is_original && matches!(self.job.action.kind, ActionKind::MoveSlots { .. }) && source.was_never_promoted()
    }
}
