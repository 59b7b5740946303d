//! Reports the keys that a slot move may have lost because the receiving primary has restarted or failed over.
//!
//! `MIGRATE` deletes keys on the source before the target's replicas have them. Suppose that the replicas have
//! confirmed the target's replication offset 1000, 50 more keys are sent, and the target fails over:
//!
//! - If the new primary has the stream up to offset 1000, only those 50 *unconfirmed* keys can be missing. They are now
//!   *doubtful*, and are looked up by name. The sender limits the number of unconfirmed keys, so their names can be
//!   kept.
//! - If it does not, any moved key can be missing, and all slots that have received keys are reported.
//!
//! For two checkpoints, `new.continues(old)` means that the server has neither restarted nor been promoted in between.
//! `new.contains(old)` means that it provably has every write up to `old`.
//!
//! An action makes these calls:
//!
//! 1. [`Transit::follow`] with each probe of the receiving primary, to detect a restart or a failover.
//! 2. [`Transit::record`] before it sends a pipeline of `MIGRATE` commands, each with one batch of keys.
//! 3. [`Transit::record_answer`] once that pipeline has returned, and [`Transit::record_reply`] for each `MIGRATE` in
//!    it that has succeeded.
//! 4. [`Transit::confirm`] when the replicas have everything.
//! 5. [`Transit::find_doubtful`] to look for the doubtful keys, and [`Transit::finish`] at its end.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;
use slotkeeper_core::domain::{Checkpoint, ShardId, Slot, SlotSet};

use super::listing::KeyBatch;
use crate::redis::conn::last_keys::look_up;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{format_key, number};
use crate::redis::probe::{NodeError, NodeProbe, members};
use crate::redis::window::Confirmed;
use crate::{Job, Loss};

/// A key that was passed to `MIGRATE`, whatever the outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SentKey {
    slot: Slot,
    name: Vec<u8>,
    /// From this time on, the key may be absent without a loss. `None` if it has no TTL or the TTL is unknown.
    expires: Option<Instant>,
    /// When its `MIGRATE` ended, if it has.
    answered_at: Option<tokio::time::Instant>,
}

/// What one action has sent to each shard. A rollback sends keys to the source too.
#[derive(Debug, Default)]
pub(crate) struct Transit(Mutex<BTreeMap<ShardId, Sent>>);

/// What one action has sent to one shard.
#[derive(Debug)]
struct Sent {
    /// The slots in which the shard may have received keys.
    slots: SlotSet,
    /// How many of those keys the shard has acknowledged since its last restart or failover.
    arrived: u64,
    /// A position after all of those keys, except `unconfirmed`.
    checkpoint: Checkpoint,
    unconfirmed: Vec<SentKey>,
    /// The keys that were unconfirmed at a failover and have not been looked up yet.
    doubtful: Vec<SentKey>,
    /// Describes that failover, for the report.
    failover: String,
}

impl Transit {
    /// Returns whether [`Self::follow`] has seen no probe yet.
    pub(crate) fn is_new(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Avoids a false report when a new Raft leader takes over an action whose target has failed over without a loss.
    /// Must precede the first [`Self::follow`].
    ///
    /// `follow` starts from `job.checkpoint`, the target's position when the action began. It cannot know what a former
    /// leader has sent since, so it would report any failover. If the former primary is still running and shows that
    /// `primary` has all of its writes, tracking starts at the position of `primary` instead.
    pub(crate) async fn skip_lossless_failover(&self, pool: &ConnectionPool, job: &Job, primary: &NodeProbe) {
        let Some(earlier) = self.inherited_checkpoint(job) else { return };
        let former = job.topology.nodes().find(|node| node.id == earlier.node && node.id != primary.id);
        if let Some(node) = former
            && let Ok(conn) = pool.shared(&job.cluster, node).await
            && let Ok(former) = NodeProbe::fetch(&conn, node, &[]).await
            && primary.checkpoint.has_all_writes_of(earlier, &former.checkpoint)
        {
            self.update(job, primary, &primary.checkpoint, |_| {});
        }
    }

    /// Takes note of a probe of the receiving primary, and reports the slots whose keys a restart or a failover may
    /// have lost. `received` lists slots that may have arrived without [`Self::record`]: in an atomic transfer, or
    /// under a former leader.
    pub(crate) fn follow(&self, job: &Job, primary: &NodeProbe, received: impl IntoIterator<Item = Slot>) {
        let current = &primary.checkpoint;
        let start = self.inherited_checkpoint(job).unwrap_or(current);
        self.update(job, primary, start, |sent| {
            // The keys of these slots arrived at an unknown offset up to `current`.
            let new_slots: SlotSet = received.into_iter().filter(|slot| !sent.slots.contains(*slot)).collect();
            for slot in new_slots.iter() {
                sent.slots.insert(slot);
            }
            if !current.continues(&sent.checkpoint) {
                sent.handle_restart_or_failover(job, primary, new_slots);
                return;
            }
            // Only the current position is known to cover new slots. If nothing was sent, any position will do.
            // Otherwise keep the older one, which a new primary is more likely to have.
            if !new_slots.is_empty() || sent.slots.is_empty() {
                sent.advance(current);
            }
        });
    }

    /// Returns the position that was committed when the action began, if it is resumed and nothing is tracked yet.
    fn inherited_checkpoint<'j>(&self, job: &'j Job) -> Option<&'j Checkpoint> {
        job.checkpoint.as_ref().filter(|_| job.resumed && self.is_new())
    }

    /// Records batches that are about to be sent to `primary`. `confirmed` is the latest checkpoint that its replicas
    /// have confirmed, with the time at which that check began. It is `None` if no replica could take over.
    pub(crate) fn record(&self, job: &Job, primary: &NodeProbe, confirmed: Option<&Confirmed>, batches: &[KeyBatch]) {
        self.update(job, primary, &primary.checkpoint, |sent| {
            for batch in batches {
                sent.slots.insert(batch.slot);
            }
            match confirmed {
                Some(confirmed) => sent.apply_confirmation(confirmed),
                None => sent.mark_unconfirmable(),
            }
            for batch in batches {
                let keys = batch.names().map(|name| SentKey {
                    slot: batch.slot,
                    name: name.to_vec(),
                    expires: None,
                    answered_at: None,
                });
                sent.unconfirmed.extend(keys);
            }
        });
    }

    /// Records that the pipeline which was just sent to `primary` is answered, with or without errors. `keys` has the
    /// expiry times of those keys that have one.
    pub(super) fn record_answer(&self, job: &Job, primary: &NodeProbe, keys: &[(&[u8], Instant)]) {
        let now = tokio::time::Instant::now();
        self.update(job, primary, &primary.checkpoint, |sent| {
            for key in &mut sent.unconfirmed {
                key.answered_at.get_or_insert(now);
            }
            // A key that was sent twice has two entries. Only the newest gets the time: if the earlier attempt moved
            // the key, the source now reports it as gone, although it has not expired.
            let mut deadlines: BTreeMap<&[u8], Instant> = keys.iter().copied().collect();
            for key in sent.unconfirmed.iter_mut().rev() {
                key.expires = deadlines.remove(key.name.as_slice()).or(key.expires);
            }
        });
    }

    /// Records that `primary` has acknowledged `batch`.
    pub(crate) fn record_reply(&self, job: &Job, primary: &NodeProbe, batch: &KeyBatch) {
        self.update(job, primary, &primary.checkpoint, |sent| sent.arrived += batch.keys.len() as u64);
    }

    /// Records that the replicas have everything sent so far, up to `confirmed`. A checkpoint from after a restart or a
    /// failover is ignored, because it would hide that event from [`Self::follow`].
    pub(crate) fn confirm(&self, job: &Job, primary: &NodeProbe, confirmed: &Checkpoint) {
        self.update(job, primary, confirmed, |sent| {
            if confirmed.continues(&sent.checkpoint) {
                sent.advance(confirmed);
            }
        });
    }

    /// Looks for the keys that were unconfirmed at a failover on `nodes`, and reports those that none of them has,
    /// unless they have expired.
    ///
    /// `nodes` are the primaries that can have the keys. The source still has a key whose `MIGRATE` failed.
    ///
    /// # Errors
    /// Fails if a node cannot be queried. The keys then stay doubtful.
    pub(crate) async fn find_doubtful(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        nodes: &[&NodeProbe],
    ) -> Result<(), NodeError> {
        let mut not_found: Vec<SentKey> = self.0.lock().values().flat_map(|sent| sent.doubtful.clone()).collect();
        let mut unanswered = SlotSet::new();
        for node in nodes {
            if not_found.is_empty() {
                break;
            }
            let conn = pool.shared(&job.cluster, &node.node).await?;
            let names: Vec<&[u8]> = not_found.iter().map(|key| key.name.as_slice()).collect();
            let mut replies = look_up(&conn, &names).await?.into_iter();
            not_found.retain(|key| match replies.next() {
                // `look_up` sends `MEMORY USAGE`, so a number means that the node has the key.
                Some(Ok(value)) => number(&value).is_none(),
                // A node answers only for a slot that it owns or imports, and only while the cluster is up. `ASK` is an
                // answer: the owner of a `MIGRATING` slot does not have the key.
                Some(Err(error)) if error.code() != "ASK" => {
                    unanswered.insert(key.slot);
                    true
                }
                _ => true,
            });
        }
        for sent in self.0.lock().values_mut() {
            // Drop the keys that were found, and report the missing ones. Those in unanswered slots stay doubtful.
            sent.doubtful.retain(|key| not_found.contains(key));
            let missing: Vec<_> = sent.doubtful.extract_if(.., |key| !unanswered.contains(key.slot)).collect();
            report_missing(job, &sent.failover, &missing, "were not found; they are lost unless clients deleted them");
        }
        Ok(())
    }

    /// Reports the keys that are still doubtful when the action ends.
    pub(crate) fn finish(&self, job: &Job) {
        for sent in self.0.lock().values() {
            report_missing(job, &sent.failover, &sent.doubtful, "could not be looked up");
        }
    }

    /// Applies `change` to the record of the shard of `primary`. A new record begins at `start`. Does nothing if the
    /// job's topology does not have that node.
    fn update(&self, job: &Job, primary: &NodeProbe, start: &Checkpoint, change: impl FnOnce(&mut Sent)) {
        let shard = job.topology.shards.iter().find(|shard| members(shard).any(|node| node.id == primary.id));
        if let Some(shard) = shard {
            change(self.0.lock().entry(shard.id.clone()).or_insert_with(|| Sent::new(start)));
        }
    }
}

impl Sent {
    fn new(checkpoint: &Checkpoint) -> Self {
        Self {
            slots: SlotSet::new(),
            arrived: 0,
            checkpoint: checkpoint.clone(),
            unconfirmed: Vec::new(),
            doubtful: Vec::new(),
            failover: String::new(),
        }
    }

    /// Records that every key sent so far precedes `checkpoint`.
    fn advance(&mut self, checkpoint: &Checkpoint) {
        self.checkpoint.clone_from(checkpoint);
        self.unconfirmed.clear();
    }

    /// Reports the slots whose keys `primary` may have lost since `checkpoint`, and continues from its position. The
    /// names of the keys in `new_slots` are unknown.
    fn handle_restart_or_failover(&mut self, job: &Job, primary: &NodeProbe, new_slots: SlotSet) {
        let current = &primary.checkpoint;
        let event = primary.describe_change(&job.topology, &self.checkpoint);
        let lost = if current.has_reloaded(&self.checkpoint) {
            // The server has restarted with `appendfsync always`, so its files had every key. Its settings do not say
            // whether those files were still there, so count the keys. `present` is `None` if a slot was not probed.
            let present: Option<u64> = self.slots.iter().map(|slot| primary.key_count(slot)).sum();
            let has_lost_files = present.is_some_and(|present| is_mostly_lost(present, self.arrived));
            if has_lost_files { self.slots.clone() } else { SlotSet::new() }
        } else if current.contains(&self.checkpoint) {
            // The new primary has every write up to the checkpoint. Later keys are looked up, if their names are known.
            self.doubtful.append(&mut self.unconfirmed);
            self.failover.clone_from(&event);
            new_slots
        } else {
            // Nothing shows that the primary has even the confirmed keys.
            self.slots.clone()
        };
        if !lost.is_empty() {
            let message = format!("{event} while it received the slots, and cannot prove that it has their keys");
            job.report_data_loss(Loss::Possible, &lost, &message);
        }
        self.arrived = 0;
        self.advance(current);
    }

    /// Forgets the keys that were answered before the confirmation began, if it is a newer one from the same primary.
    fn apply_confirmation(&mut self, confirmed: &Confirmed) {
        let Confirmed { checkpoint, began_at } = confirmed;
        if checkpoint.continues(&self.checkpoint) && checkpoint.offset > self.checkpoint.offset {
            self.checkpoint.clone_from(checkpoint);
            self.unconfirmed.retain(|key| key.answered_at.is_none_or(|at| at >= *began_at));
        }
    }

    /// Records that no replica can confirm the keys, so that a restart is reported unless the server proves in another
    /// way that it has kept its data, for example by having the keys that were sent last (`conn::last_keys`).
    fn mark_unconfirmable(&mut self) {
        // No server reaches this offset, so `Checkpoint::contains` fails.
        self.checkpoint.offset = u64::MAX;
        self.unconfirmed.clear();
    }
}

/// Returns whether a restarted server has too few keys to have found its files. Deletes and expiry can explain fewer
/// keys, but hardly the loss of most.
pub(crate) const fn is_mostly_lost(present: u64, expected: u64) -> bool {
    present < expected.div_ceil(2)
}

/// Reports a possible loss of those `keys` that have not expired. `state` is the end of the message.
fn report_missing(job: &Job, failover: &str, keys: &[SentKey], state: &str) {
    let now = Instant::now();
    let keys: Vec<&SentKey> = keys.iter().filter(|key| key.expires.is_none_or(|expires| expires > now)).collect();
    if !keys.is_empty() {
        let message = format!("{failover}, and {} keys that no replica had confirmed {state}", keys.len());
        let slots = keys.iter().map(|key| key.slot).collect();
        let mut report = Loss::Possible.to_report(job.action.id, &slots, &message);
        report.keys = keys.iter().map(|key| format_key(&key.name)).collect();
        job.progress.queue_loss(job.direction, report);
    }
}
