//! Keeps track of the keys that an action has sent to a primary, until its replicas have them. After a failover, puts
//! back what the new primary lacks, and reports what cannot be put back.
//!
//! The source deletes keys before the target's replicas have them. Each batch or atomic transfer is therefore recorded
//! as a *delivery*, with a copy of its keys and its place in the target's replication stream. Suppose that one delivery
//! ends at offset 1000 and the next at 1500, and that the target fails over to a replica with offset 1200:
//!
//! - The new primary has the first delivery. A key of it that is missing was deleted by a client, and stays deleted.
//! - The second is now *doubtful*, and its missing keys are restored.
//!
//! Keys without a delivery are known only by their slots: those that were confirmed, and those that a former leader has
//! sent. If the new primary cannot prove that it has them, their slots are reported.
//!
//! For two checkpoints, `new.continues(old)` means that the server has neither restarted nor been promoted in between.
//! `new.contains(old)` means that it provably has every write up to `old`.
//!
//! An action makes these calls:
//!
//! 1. [`Transit::follow`] with each probe of the receiving primary, to detect a restart or a failover, and then
//!    [`Transit::restore`].
//! 2. [`Transit::record_batches`] and [`Transit::record_copies`] around each pipeline of `MIGRATE` commands, or
//!    [`Transit::record_transfer`] before an atomic transfer.
//! 3. [`Transit::confirm`] when the replicas have everything.
//! 4. [`Transit::finish`] at its end, or [`Transit::retreat`] if it cannot end and may be given up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use slotkeeper_core::domain::{Checkpoint, ShardId, Slot, SlotSet, TopologyShard};
use tracing::warn;

use super::copies::KeyCopy;
use super::copies::file::CopyFile;
use super::delivery::{Delivery, Keys, Restorer, report_unrestored};
use super::listing::KeyBatch;
use super::retreat::Retreat;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::probe::{NodeError, NodeProbe, members, probe_primary};
use crate::redis::window::{EndMark, Reservation};
use crate::{Job, Loss, Reason};

/// A new primary can refuse writes for a moment, for example until it sees the cluster as up. The move waits this long
/// for it, and then opens the slots again, so that clients can at least read the keys that it has.
const REFUSAL_WAIT: Duration = Duration::from_secs(5);

/// What one action has sent to each shard. A rollback sends keys to the source too.
#[derive(Debug, Default)]
pub(crate) struct Transit(Mutex<BTreeMap<ShardId, Sent>>);

/// What one action has sent to one shard.
#[derive(Debug)]
struct Sent {
    /// The slots in which the shard may have received keys that belong to no delivery below.
    slots: SlotSet,
    /// A position after all of those keys.
    checkpoint: Checkpoint,
    /// How many keys the shard has acknowledged since its last restart or failover.
    arrived: u64,
    unconfirmed: Vec<Delivery>,
    /// The deliveries that the primary may lack since a failover, in their order.
    doubtful: Vec<Delivery>,
    /// Describes that failover, for the reports.
    failover: String,
    /// Since when the primary has refused to restore keys.
    refused_since: Option<Instant>,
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
            self.update(job, primary, |_| {});
        }
    }

    /// Takes note of a probe of the receiving primary, and reports the slots whose keys a restart or a failover may
    /// have lost for good. `received` lists slots that may have arrived in an atomic transfer, or under a former
    /// leader.
    pub(crate) fn follow(&self, job: &Job, primary: &NodeProbe, received: impl IntoIterator<Item = Slot>) {
        let current = &primary.checkpoint;
        if let (Some(start), Some(shard)) = (self.inherited_checkpoint(job), find_shard(job, primary)) {
            self.0.lock().insert(shard.clone(), Sent::new(start));
        }
        self.update(job, primary, |sent| {
            // The keys of these slots arrived at an unknown offset up to `current`.
            let mut new_slots: SlotSet = received.into_iter().collect();
            new_slots.remove_all(&sent.slots);
            for delivery in sent.unconfirmed.iter().chain(&sent.doubtful) {
                new_slots.remove_all(&delivery.slots);
            }
            sent.slots.insert_all(&new_slots);
            if !current.continues(&sent.checkpoint) {
                sent.handle_restart_or_failover(job, primary, new_slots);
                return;
            }
            for transfer in sent.unconfirmed.iter().filter(|sent| sent.is_transfer() && sent.belongs_on(primary)) {
                transfer.end.get_or_init(|| current.clone());
            }
            // Only the current position is known to cover new slots. If there are no slots, any position will do.
            // Otherwise keep the older one, which a new primary is more likely to have.
            if !new_slots.is_empty() || sent.slots.is_empty() {
                sent.checkpoint.clone_from(current);
            }
        });
    }

    /// Returns the position that was committed when the action began, if it is resumed and nothing is tracked yet.
    fn inherited_checkpoint<'j>(&self, job: &'j Job) -> Option<&'j Checkpoint> {
        job.checkpoint.as_ref().filter(|_| job.resumed && self.is_new())
    }

    /// Records the names in batches that are about to be sent to `primary`. `reservation` is `None` if no replica could
    /// take over.
    pub(crate) fn record_batches(
        &self,
        job: &Job,
        primary: &NodeProbe,
        reservation: Option<&Reservation<'_>>,
        batches: &[KeyBatch],
    ) {
        self.update(job, primary, |sent| {
            let Some(reservation) = reservation else {
                sent.slots.insert_all(&batches.iter().map(|batch| batch.slot).collect());
                // No server reaches this offset. A restart is therefore reported, unless the server proves in another
                // way that it has kept its data, for example by having the keys that were sent last (`last_keys`).
                sent.checkpoint.offset = u64::MAX;
                return;
            };
            sent.release(&reservation.confirmed, |delivery| delivery.is_contained_in(&reservation.confirmed));
            sent.unconfirmed.extend(batches.iter().map(|batch| Delivery {
                slots: SlotSet::from_iter([batch.slot]),
                keys: Keys::Batch {
                    copies: batch.names().map(KeyCopy::named).collect(),
                    start: reservation.start.clone(),
                },
                end: Arc::clone(&reservation.end),
                is_restored: false,
            }));
        });
    }

    /// Completes the last call of [`Self::record_batches`]. `copies` has, for each batch, the keys that have left the
    /// source.
    pub(super) fn record_copies(&self, job: &Job, primary: &NodeProbe, copies: Vec<Vec<KeyCopy>>) {
        self.update(job, primary, |sent| {
            for (delivery, keys) in sent.unconfirmed.iter_mut().rev().zip(copies.into_iter().rev()) {
                if let Keys::Batch { copies, .. } = &mut delivery.keys {
                    *copies = keys;
                }
            }
        });
    }

    /// Records that `primary` has acknowledged `batch`.
    pub(crate) fn record_reply(&self, job: &Job, primary: &NodeProbe, batch: &KeyBatch) {
        self.update(job, primary, |sent| sent.arrived += batch.keys.len() as u64);
    }

    /// Records that `slots` are about to be transferred to `primary`. `file` has their keys, and may have others.
    pub(crate) fn record_transfer(&self, job: &Job, primary: &NodeProbe, slots: SlotSet, file: Arc<CopyFile>) {
        let keys = Keys::Transfer { file, next_chunk: 0 };
        let transfer = Delivery { slots, keys, end: EndMark::default(), is_restored: false };
        self.update(job, primary, |sent| sent.unconfirmed.push(transfer));
    }

    /// Drops the copies of the transfers whose keys are safe on `holder`, which owns their slots. That is the source
    /// after a transfer without a hand-over. The copies would only grow stale.
    pub(crate) fn forget_transfers(&self, holder: &NodeProbe) {
        let is_needed = |delivery: &Delivery| !(delivery.is_transfer() && delivery.belongs_on(holder));
        for sent in self.0.lock().values_mut() {
            sent.unconfirmed.retain(is_needed);
            sent.doubtful.retain(is_needed);
        }
    }

    /// Records that the replicas have everything up to `confirmed`, which was read after the last batch. A checkpoint
    /// from after a restart or a failover is ignored, because it would hide that event from [`Self::follow`].
    pub(crate) fn confirm(&self, job: &Job, primary: &NodeProbe, confirmed: &Checkpoint) {
        self.update(job, primary, |sent| {
            if confirmed.continues(&sent.checkpoint) {
                sent.checkpoint.clone_from(confirmed);
                sent.release(confirmed, |delivery| !delivery.is_transfer() || delivery.is_contained_in(confirmed));
            }
        });
    }

    /// Returns the slots in which keys have a copy, because no replica has confirmed them.
    pub(crate) fn list_copied_slots(&self) -> SlotSet {
        let shards = self.0.lock();
        let deliveries = shards.values().flat_map(|sent| sent.unconfirmed.iter().chain(&sent.doubtful));
        deliveries.filter(|delivery| delivery.has_values()).flat_map(|delivery| delivery.slots.iter()).collect()
    }

    /// Returns whether keys of any of `slots` wait for [`Self::restore`].
    pub(crate) fn has_doubtful(&self, slots: &[Slot]) -> bool {
        let shards = self.0.lock();
        shards.values().flat_map(|sent| &sent.doubtful).any(|sent| slots.iter().any(|slot| sent.slots.contains(*slot)))
    }

    /// Puts back the doubtful keys in the slots that `primary` owns or imports, except those that `sender` still has.
    /// Returns why it cannot, if the primary has refused for too long to wait for it.
    ///
    /// # Errors
    /// Fails if a node cannot be queried, and after keys were put back, because the caller's probe is then outdated.
    pub(crate) async fn restore(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        primary: &NodeProbe,
        sender: Option<&NodeProbe>,
    ) -> Result<Option<Reason>, NodeError> {
        let Some(shard) = find_shard(job, primary) else { return Ok(None) };
        let error = match self.restore_shard(shard, &Restorer { pool, job, primary, sender }).await {
            Ok(0) => return Ok(None),
            Ok(_) => return Err(NodeError::Transient(format!("keys were put back on {}", primary.node).into())),
            Err(error) => error,
        };
        let is_refusal = matches!(error, ConnectionError::Server { .. } | ConnectionError::Denied { .. });
        let reason = NodeError::from(error).reason().context("cannot put back the keys that a failover has lost");
        let mut is_lasting = false;
        self.update(job, primary, |sent| {
            is_lasting = is_refusal && sent.refused_since.get_or_insert_with(Instant::now).elapsed() >= REFUSAL_WAIT;
        });
        if is_lasting { Ok(Some(reason)) } else { Err(NodeError::Transient(reason)) }
    }

    /// Restores the doubtful deliveries to `shard` that belong on the restorer's primary. Returns the number of keys.
    async fn restore_shard(&self, shard: &ShardId, restorer: &Restorer<'_>) -> Result<u64, ConnectionError> {
        let Restorer { pool, job, primary, .. } = *restorer;
        let due = self.0.lock().get_mut(shard).map(|sent| sent.take_doubtful(primary));
        let Some((mut due, event)) = due.filter(|(due, _)| !due.is_empty()) else { return Ok(0) };
        let result = Box::pin(restorer.run(&mut due, &event)).await;
        let (done, rest): (Vec<_>, Vec<_>) = due.into_iter().partition(|delivery| delivery.is_restored);
        if let Some(sent) = self.0.lock().get_mut(shard) {
            sent.doubtful.splice(..0, rest);
        }
        // The new primary can fail too, so the copies stay until its own replicas have the keys.
        let mut end = None;
        if let Ok(conn) = pool.shared(&job.cluster, &primary.node).await {
            end = NodeProbe::fetch(&conn, &primary.node, &[]).await.ok().map(|probe| probe.checkpoint);
        }
        let renewed = done.into_iter().map(|delivery| delivery.renew(end.as_ref()));
        self.update(job, primary, |sent| sent.unconfirmed.extend(renewed));
        result
    }

    /// Returns the unconfirmed keys of a shard that has no primary to their sender. The copies that cannot return stay.
    pub(crate) async fn retreat(&self, pool: &ConnectionPool, job: &Job) {
        let slots = self.list_copied_slots();
        for shard in &job.topology.shards {
            if self.0.lock().get(&shard.id).is_some_and(Sent::has_deliveries)
                && let Some(sender) = find_sender(job, shard)
                && let Some(retreat) = Retreat::prepare(pool, job, (sender, shard), &slots).await
            {
                let unconfirmed = self.0.lock().get_mut(&shard.id).map(|sent| std::mem::take(&mut sent.unconfirmed));
                let mut deliveries = unconfirmed.unwrap_or_default();
                if let Err(error) = retreat.run(&mut deliveries).await {
                    warn!(cluster = %job.cluster, reason = %error.reason(), "cannot return unconfirmed keys to their source");
                }
                if let Some(sent) = self.0.lock().get_mut(&shard.id) {
                    sent.unconfirmed = deliveries;
                    // A successor that is not the heir can lack keys which now have no copy, and must be reported.
                    let offset = retreat.read_heir_offset(&sent.checkpoint).unwrap_or(0);
                    sent.release(&Checkpoint { offset, ..sent.checkpoint.clone() }, |delivery| delivery.is_restored);
                }
            }
        }
    }

    /// Ends the action's deliveries. Some are left if it ends early, as in an abort while the target is down. Their
    /// keys go to whichever primary serves their slots now, and those that remain are reported.
    pub(crate) async fn finish(&self, pool: &ConnectionPool, job: &Job) {
        for shard in &job.topology.shards {
            if self.0.lock().get(&shard.id).is_some_and(Sent::has_deliveries) {
                self.finish_shard(pool, job, shard).await;
            }
        }
        let shards = std::mem::take(&mut *self.0.lock());
        for sent in shards.into_values() {
            report_unrestored(sent.doubtful, job, &sent.failover);
        }
    }

    async fn finish_shard(&self, pool: &ConnectionPool, job: &Job, shard: &TopologyShard) {
        let probe = async |shard: &TopologyShard| probe_primary(pool, job.into(), shard, &shard.primary.id, &[]).await;
        let sender = match find_sender(job, shard) {
            Some(other) => probe(other).await.ok(),
            None => None,
        };
        // A restore that fails leaves its deliveries doubtful, so they are reported.
        if let Ok(primary) = probe(shard).await {
            self.follow(job, &primary, []);
            let restorer = Restorer { pool, job, primary: &primary, sender: sender.as_ref() };
            drop(self.restore_shard(&shard.id, &restorer).await);
        } else if let Some(sent) = self.0.lock().get_mut(&shard.id) {
            sent.failover = format!("{} became unreachable", shard.primary);
            sent.doubtful.append(&mut sent.unconfirmed);
        }
        if let Some(primary) = &sender {
            self.forget_transfers(primary);
            drop(self.restore_shard(&shard.id, &Restorer { pool, job, primary, sender: None }).await);
        }
    }

    /// Applies `change` to the record of the shard of `primary`. Does nothing if the job's topology does not have that
    /// node.
    fn update(&self, job: &Job, primary: &NodeProbe, change: impl FnOnce(&mut Sent)) {
        if let Some(shard) = find_shard(job, primary) {
            change(self.0.lock().entry(shard.clone()).or_insert_with(|| Sent::new(&primary.checkpoint)));
        }
    }
}

/// Returns the other shard of the move.
fn find_sender<'j>(job: &'j Job, receiver: &TopologyShard) -> Option<&'j TopologyShard> {
    let ends = [job.action.kind.source(), job.action.kind.target()];
    job.topology.shards.iter().find(|other| other.id != receiver.id && ends.contains(&Some(&other.id)))
}

fn find_shard<'j>(job: &'j Job, primary: &NodeProbe) -> Option<&'j ShardId> {
    job.topology.shards.iter().find(|shard| members(shard).any(|node| node.id == primary.id)).map(|shard| &shard.id)
}

impl Sent {
    fn new(checkpoint: &Checkpoint) -> Self {
        Self {
            slots: SlotSet::new(),
            checkpoint: checkpoint.clone(),
            arrived: 0,
            unconfirmed: Vec::new(),
            doubtful: Vec::new(),
            failover: String::new(),
            refused_since: None,
        }
    }

    /// Drops the copies of the deliveries that the replicas have, now that they have reached `confirmed`.
    fn release(&mut self, confirmed: &Checkpoint, is_covered: impl Fn(&Delivery) -> bool) {
        if confirmed.continues(&self.checkpoint) && confirmed.offset >= self.checkpoint.offset {
            self.checkpoint.clone_from(confirmed);
        }
        for delivery in self.unconfirmed.extract_if(.., |delivery| is_covered(delivery)) {
            self.slots.insert_all(&delivery.slots);
        }
    }

    /// Reports the slots whose keys `primary` may have lost since `checkpoint`, and continues from its position. The
    /// keys in `new_slots` arrived at an unknown time.
    fn handle_restart_or_failover(&mut self, job: &Job, primary: &NodeProbe, new_slots: SlotSet) {
        let current = &primary.checkpoint;
        self.failover = primary.describe_change(&job.topology, &self.checkpoint);
        // The server has restarted with `appendfsync always`, so its files had every key. Its settings do not say
        // whether those files were still there, so count the keys. `present` is `None` if a slot was not probed.
        let has_reloaded = current.has_reloaded(&self.checkpoint);
        let mut all_slots = self.slots.clone();
        self.unconfirmed.iter().for_each(|delivery| all_slots.insert_all(&delivery.slots));
        let present: Option<u64> = all_slots.iter().map(|slot| primary.key_count(slot)).sum();
        let has_lost_files = has_reloaded && present.is_some_and(|present| is_mostly_lost(present, self.arrived));
        let lost = if has_lost_files || !current.contains(&self.checkpoint) {
            self.slots.clone()
        } else if has_reloaded {
            SlotSet::new()
        } else {
            new_slots
        };
        if !lost.is_empty() {
            let event = &self.failover;
            let message = format!("{event} while it received the slots, and cannot prove that it has their keys");
            job.report_data_loss(Loss::Possible, &lost, &message);
        }
        for delivery in std::mem::take(&mut self.unconfirmed) {
            let has_arrived = has_reloaded || delivery.is_contained_in(current);
            if has_arrived && !has_lost_files {
                // The replicas of this primary may still lack the keys. A transfer ends only with its hand-over.
                let has_ended = !delivery.is_transfer() || delivery.belongs_on(primary);
                self.unconfirmed.push(delivery.renew(has_ended.then_some(current)));
            } else {
                self.doubtful.push(delivery);
            }
        }
        self.arrived = 0;
        self.refused_since = None;
        self.checkpoint.clone_from(current);
    }

    const fn has_deliveries(&self) -> bool {
        !self.unconfirmed.is_empty() || !self.doubtful.is_empty()
    }

    /// Removes and returns the doubtful deliveries that belong on `primary`, with the description of the failover.
    fn take_doubtful(&mut self, primary: &NodeProbe) -> (Vec<Delivery>, String) {
        (self.doubtful.extract_if(.., |delivery| delivery.belongs_on(primary)).collect(), self.failover.clone())
    }
}

/// Returns whether a restarted server has too few keys to have found its files. Deletes and expiry can explain fewer
/// keys, but hardly the loss of most.
pub(crate) const fn is_mostly_lost(present: u64, expected: u64) -> bool {
    present < expected.div_ceil(2)
}
