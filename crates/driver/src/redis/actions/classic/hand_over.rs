//! The last part of a classic (key-by-key) migration, the *hand-over*: the keys have moved with `MIGRATE`, and the
//! target now becomes the owner of the slots. The steps are:
//!
//! 1. Check that no other node has keys in the slots, because it would delete them.
//! 2. Take the target's *claim lock*, which lets one action at a time do steps 3 and 4 for that target.
//! 3. Place the *veto*: send `CLUSTER SETSLOT slot NODE target` for one of the slots to other primaries.
//! 4. *Claim* the slots: send that command for each slot to the target.
//! 5. *Release* them: send the same commands to the source.
//!
//! The veto prevents this loss: the source dies just after step 4, and a replica that has missed the claim is elected.
//! It announces all slots of the source with a higher config epoch, and the target deletes the keys that it has just
//! received. A primary refuses its vote if the replica asks for a slot whose owner has a higher epoch than the source.
//! It must therefore know both the new owner and its epoch.
//!
//! The module `hand_over_turn` calls this with a *probe*, a fresh reading, of both nodes. A claim needs a probe
//! that is at most `MAX_PROBE_AGE` (1 s) old, so that no failover can have happened since. If a step is not possible
//! yet, the slots are postponed, and the loop probes and calls again.
//!
//! An action that always probed first and then waited for the claim lock might never have a fresh probe. After such a
//! wait, it calls `EarlyLock::request`, and the loop takes the lock before its next probe.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use slotkeeper_core::domain::{NodeId, Slot};
use tokio::time::timeout;

use super::context::Context;
use super::early_lock::{ClaimGuard, EarlyLock};
use super::problems::Rejections;
use super::send::{MAX_PROBE_AGE, SetSlotStep, require_recent, send_setslot, send_step};
use crate::redis::actions::veto::{Unready, Veto};
use crate::redis::actions::{epoch, former_primary};
use crate::redis::conn::error::{ConnectionError, Reply};
use crate::redis::ownership::authorize_claim;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::setslot::{SetSlot, set_slot};

/// The timeout for notifying other primaries of a new owner. Those that miss the notification learn the owner through
/// gossip.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);

/// One hand-over. The caller has waited until the target's replicas have the keys, and has recorded the coming claim in
/// the Raft log.
///
/// The loop may move the keys of the next slots at the same time. It therefore lends `early_lock` to the hand-over, and
/// gets it back from `finish`.
pub(super) struct HandOver<'a> {
    context: Context<'a>,
    source: &'a NodeProbe,
    target: &'a NodeProbe,
    early_lock: EarlyLock,
    /// Why slots were not handed over.
    rejections: Rejections,
}

impl<'a> HandOver<'a> {
    pub(super) fn new(
        context: Context<'a>,
        (source, target): (&'a NodeProbe, &'a NodeProbe),
        early_lock: EarlyLock,
    ) -> Self {
        Self { context, source, target, early_lock, rejections: Rejections::default() }
    }

    /// Releases the claim lock if it was taken before the probe and no claim has used it, so that other actions can
    /// claim.
    pub(super) fn release_early_lock(&mut self) {
        self.early_lock.release();
    }

    /// Returns the early lock, and why slots were not handed over.
    pub(super) fn finish(self) -> (EarlyLock, Rejections) {
        (self.early_lock, self.rejections)
    }

    /// Runs all steps for the slots in `own`, and only step 5 for those in `release`, which the target has claimed in
    /// an earlier attempt. Returns how many slots were claimed now. `rejections` gets the reason for each other slot.
    pub(super) async fn run(&mut self, own: &[Slot], release: Vec<Slot>) -> Result<usize, NodeError> {
        let Self { source, target, .. } = *self;
        let Context { pool, job, .. } = self.context;
        authorize_claim(pool, job, target, &[source], &[own, &release].concat()).await?;
        let owned = self.claim(own).await?;
        // The target broadcasts a new claim itself. The other primaries need to be notified only of earlier claims that
        // they may have ignored because of a low epoch.
        let mut unannounced = Vec::new();
        if !release.is_empty() && target.config_epoch() <= source.config_epoch() {
            // The target has claimed the slots, but its config epoch is not higher than the source's. Raise the
            // epoch, or other nodes would still see the source as the owner.
            epoch::raise(pool, job, target).await?;
            unannounced.clone_from(&release);
        }
        let release = [&release[..], &owned].concat();
        if !release.is_empty() {
            let announcements = self.announce(&unannounced, &target.id);
            let (released, ()) = futures::join!(
                send_step(self.context, source, &release, SetSlot::Node(&target.id), SetSlotStep::Release),
                announcements
            );
            self.rejections.record(&release, released?);
        }
        Ok(owned.len())
    }

    /// Runs steps 2 to 4, and returns the slots that the target has taken. `postpone` records why slots must wait and
    /// returns an empty list, so each early exit means that nothing was claimed.
    async fn claim(&mut self, slots: &[Slot]) -> Result<Vec<Slot>, NodeError> {
        let Self { source, target, .. } = *self;
        let Context { pool, migrations, job, from, .. } = self.context;
        // A veto on one slot is enough. It uses the last, because a replica that knows of that claim knows of all.
        let Some(&last) = slots.last() else { return Ok(Vec::new()) };
        // A failpoint is a place at which tests can pause the driver.
        let failpoints = &pool.settings().failpoints;
        // If the source has just replaced a primary that does not know it yet, that node must forget these slots. It
        // could otherwise become a replica of the target instead of the source.
        former_primary::forget_leaving_slots(pool, job, from, source, slots).await;
        // `epoch_wait` is the guard of the claim lock, and is held until the claim has been answered. The value inside
        // records since when the target has waited for the other nodes to learn its config epoch.
        let Some(mut epoch_wait) = self.lock_claims(target).await else {
            return Ok(self.rejections.postpone(slots, &"waiting for the hand-overs of other actions".into()));
        };
        let veto = match Veto::prepare(pool, job, (source, target), last).await {
            Ok(veto) => veto,
            Err(unready) => {
                // The other primaries must know that the target's config epoch exceeds the source's. Raise and spread
                // it for the next attempt. That would not help with `Unready::Node`, which means that a node cannot be
                // read or that the source is failing over.
                if !matches!(unready, Unready::Node(_)) {
                    require_recent(target)?;
                    epoch::announce(pool, job, (source, target), &unready, &mut epoch_wait).await?;
                }
                return Ok(self.rejections.postpone(slots, unready.reason()));
            }
        };
        *epoch_wait = None;
        failpoints.reach("before-veto").await;
        // Some primaries drop a veto automatically if no claim follows, so `place_early` can notify them before the
        // claim. The others would block the source's failovers for good if this controller died now, so `accompany`
        // tells them only while the claim is being sent.
        let mut placed = veto.place_early().await;
        if placed.is_ok() {
            failpoints.reach("before-own").await;
            // Wait until this controller is sure to be the leader. That can take time, so check the probe afterwards.
            job.lease.held().await;
            placed = require_recent(target);
            // The probe has become too old. Make the next one under the lock, so that no wait follows it.
            if placed.is_err() {
                self.early_lock.request(migrations.claim_lock(&target.id));
            }
        }
        if let Err(error) = placed {
            // No claim was sent, so the veto is lifted without asking the target.
            veto.lift(&[]).await;
            return Ok(self.rejections.postpone(slots, error.reason()));
        }
        let claiming = send_setslot(self.context, target, slots, SetSlot::Node(&target.id));
        let results = veto.accompany(slots, claiming).await;
        let has_claimed_any = results.as_ref().is_ok_and(|errors| errors.iter().any(Option::is_none));
        // No claim is known to have succeeded, so the veto must not stay.
        if !has_claimed_any {
            veto.lift(slots).await;
        }
        drop(epoch_wait);
        let owned = self.rejections.record(slots, results?);
        failpoints.reach("after-own").await;
        Ok(owned)
    }

    /// Takes the claim lock of `target`. Returns `None` if the wait has left the probe less than half of its lifetime,
    /// and then asks for the next probe to be made under the lock. Actions that tried anyway would keep each other
    /// waiting forever.
    async fn lock_claims(&mut self, target: &NodeProbe) -> Option<ClaimGuard> {
        let lock = self.context.migrations.claim_lock(&target.id);
        if let Some(guard) = self.early_lock.take_guard(&lock) {
            return Some(guard);
        }
        let guard = Arc::clone(&lock).lock_owned().await;
        if target.probed_at.elapsed() > MAX_PROBE_AGE / 2 {
            self.early_lock.request(lock);
            return None;
        }
        Some(guard)
    }

    /// Notifies the other primaries of the new owner, which is faster than gossip.
    async fn announce(&self, slots: &[Slot], owner: &NodeId) {
        let Context { pool, job, .. } = self.context;
        let failpoints = &pool.settings().failpoints;
        failpoints.reach("before-announce").await;
        let participants = [&self.source.id, &self.target.id];
        let others =
            job.topology.shards.iter().map(|shard| &shard.primary).filter(|node| !participants.contains(&&node.id));
        if slots.is_empty() || !job.lease.holds() {
            return;
        }
        let mut announcements: Vec<BoxFuture<'_, Result<Vec<Reply>, ConnectionError>>> = Vec::new();
        for node in others {
            let commands = slots.iter().map(|slot| set_slot(*slot, SetSlot::Node(owner))).collect();
            announcements.push(Box::pin(async move {
                let conn = pool.shared(&job.cluster, node).await?;
                conn.pipeline(commands, ANNOUNCE_TIMEOUT).await
            }));
        }
        drop(timeout(ANNOUNCE_TIMEOUT, join_all(announcements)).await);
        failpoints.reach("after-announce").await;
    }
}
