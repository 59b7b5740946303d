//! Sends the keys of one round with `MIGRATE`, and decides what follows from each reply.
//!
//! The handling of error replies follows `migrateCommand` in Redis 7.0.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use slotkeeper_core::domain::{Slot, SlotSet, WINDOW_KEYS};
use tokio::sync::Notify;

use super::group::next_group;
use super::transfer::Path;
use super::{KeyMigrator, SlotOutcome};
use crate::Reason;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ErrorReply, Reply};
use crate::redis::conn::reply::format_key;
use crate::redis::hints;
use crate::redis::keys::destination::Destination;
use crate::redis::keys::in_doubt::{self, GuardOutcome};
use crate::redis::keys::listing::{BYTES_MAX, KeyBatch, node_timeout_ms};
use crate::redis::probe::NodeError;
use crate::redis::throttle::{BatchLimits, BatchSizer};
use crate::redis::wait::delay;

/// The default for servers that do not report `cluster-node-timeout`.
const NODE_TIMEOUT_MS: u64 = 15_000;
/// How many times a batch with an unknown outcome is resent before both nodes are probed again.
const MAX_RETRIES: u32 = 4;
/// The delay before a batch is resent, multiplied by the number of its attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl KeyMigrator<'_> {
    /// Sends all batches in `queue`, and notifies `answered` after each group. A slot that fails gets its entry in
    /// `outcomes`, and its remaining keys are skipped.
    pub(super) async fn send(
        &self,
        conn: &Connection,
        destination: &Destination,
        mut queue: VecDeque<KeyBatch>,
        outcomes: &mut BTreeMap<Slot, SlotOutcome>,
        sizer: &mut BatchSizer,
        answered: &Notify,
    ) -> Result<(), NodeError> {
        // Only a large key gets a timeout that depends on `cluster-node-timeout`, so read that setting only then.
        let has_large_key = queue.iter().flat_map(|batch| &batch.keys).any(|key| key.bytes > BYTES_MAX);
        let configured_ms = if has_large_key { node_timeout_ms(conn).await? } else { None };
        let path = Path { conn, destination, node_timeout_ms: configured_ms.unwrap_or(NODE_TIMEOUT_MS) };
        let limits = BatchLimits::of(self.pool, self.job);
        // The window limits the keys that the target's replicas lack. A group takes at most half of it, so that it can
        // be sent while the previous one is being replicated.
        let window_keys_max = if self.replicas().is_empty() {
            u64::MAX
        } else if self.target.has_slots() {
            WINDOW_KEYS / 2
        } else {
            // Such a target does not fail over; see `reserve_window`.
            limits.pace.batch_keys()
        };
        while !queue.is_empty() {
            let bytes_max = self.migrations.headroom(&self.target.id).batch_bytes_max(self.job, self.target);
            let group = next_group(&mut queue, outcomes, sizer, limits, window_keys_max, bytes_max);
            if group.is_empty() {
                break;
            }
            let replies = self.send_group(path, &group, sizer).await?;
            answered.notify_one();
            self.handle_replies(path, group, replies, &mut queue, outcomes).await?;
        }
        Ok(())
    }

    /// Handles the reply to each batch of `group`. A batch that must be sent again returns to `queue`.
    async fn handle_replies(
        &self,
        path: Path<'_>,
        group: Vec<KeyBatch>,
        replies: Vec<Reply>,
        queue: &mut VecDeque<KeyBatch>,
        outcomes: &mut BTreeMap<Slot, SlotOutcome>,
    ) -> Result<(), NodeError> {
        let mut unresponsive_reason = None;
        let mut to_resume = BTreeSet::new();
        let mut with_stale_copies = SlotSet::new();
        for (mut batch, reply) in group.into_iter().zip(replies) {
            let error_reply = match reply {
                Ok(value) => {
                    self.record_progress(&batch, &value);
                    continue;
                }
                Err(error_reply) => error_reply,
            };
            // The guard is a Lua script around `MIGRATE`. If an error may have left copies of the keys on the target,
            // it keeps the slot's clients away from there. See `in_doubt`.
            match self.guard().record_error(batch.slot, batch.names(), &error_reply) {
                GuardOutcome::InDoubt => {
                    let reason = self.describe_error(&batch, &error_reply);
                    unresponsive_reason = Some(reason.clone());
                    outcomes.insert(batch.slot, SlotOutcome::Retry(reason));
                    continue;
                }
                GuardOutcome::LoginRejected => {
                    to_resume.insert(batch.slot);
                }
                // Nothing was sent. The next attempt goes without the guard.
                GuardOutcome::ScriptRejected => {
                    queue.push_back(batch);
                    continue;
                }
                GuardOutcome::Other => {}
            }
            match classify(&error_reply) {
                MigrateErrorKind::Conflict => {
                    if let Some(outcome) = self.resolve_duplicates(path, &batch).await? {
                        outcomes.insert(batch.slot, outcome);
                    }
                }
                // Both nodes may have the keys now, and no guard protects the clients. Resending reveals duplicates
                // through `BUSYKEY`.
                MigrateErrorKind::Unknown => {
                    with_stale_copies.insert(batch.slot);
                    if batch.tries < MAX_RETRIES {
                        batch.tries += 1;
                        delay(RETRY_DELAY * batch.tries).await;
                        queue.push_back(batch);
                    } else {
                        outcomes.insert(batch.slot, SlotOutcome::Retry(self.describe_error(&batch, &error_reply)));
                    }
                }
                MigrateErrorKind::Retry => {
                    outcomes.insert(batch.slot, SlotOutcome::Retry(self.describe_error(&batch, &error_reply)));
                }
                MigrateErrorKind::Denied => {
                    outcomes.insert(batch.slot, SlotOutcome::Blocked(self.describe_error(&batch, &error_reply)));
                }
            }
        }
        in_doubt::warn_of_stale_copies(self.job, self.target, &with_stale_copies);
        in_doubt::resume(self.pool, &self.migrations.in_doubt, self.job, self.source, self.target, &to_resume).await?;
        if let Some(reason) = unresponsive_reason {
            defer_all(queue, outcomes, &reason);
        }
        Ok(())
    }

    pub(super) fn describe_error(&self, batch: &KeyBatch, error_reply: &ErrorReply) -> Reason {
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

/// Drops all unsent batches and marks their slots for a retry. Used when the target is unresponsive, because each batch
/// would block the source for a full timeout.
fn defer_all(batches: &mut VecDeque<KeyBatch>, outcomes: &mut BTreeMap<Slot, SlotOutcome>, reason: &Reason) {
    for batch in batches.drain(..) {
        if !outcomes.get(&batch.slot).is_some_and(SlotOutcome::is_failure) {
            outcomes.insert(batch.slot, SlotOutcome::Retry(reason.clone()));
        }
    }
}
