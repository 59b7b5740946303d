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
//! A claim needs a *probe*, a reading of both nodes, that is at most `MAX_PROBE_AGE` (1 s) old, so that no failover can
//! have happened since. If a step is not possible yet, the slots are postponed, and the migration probes and calls
//! again.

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

    /// Runs all steps for `emptied`, and only step 5 for `unreleased`, which the target has claimed in an earlier
    /// attempt. Returns how many slots were claimed now. `rejections` gets the reason for each other slot.
    pub(super) async fn run(&mut self, emptied: &[Slot], unreleased: Vec<Slot>) -> Result<usize, NodeError> {
        let Self { source, target, .. } = *self;
        let Context { pool, job, .. } = self.context;
        authorize_claim(pool, job, target, &[source], &[emptied, &unreleased].concat()).await?;
        let claimed = self.claim(emptied).await?;
        self.release(&unreleased, &claimed).await?;
        Ok(claimed.len())
    }

    /// Runs steps 2 to 4, and returns the slots that the target has taken. Each early exit claims nothing.
    async fn claim(&mut self, slots: &[Slot]) -> Result<Vec<Slot>, NodeError> {
        let Self { source, target, .. } = *self;
        let Context { pool, job, from, .. } = self.context;
        // A veto on one slot is enough. It uses the last, because a replica that knows of that claim knows of all.
        let Some(&veto_slot) = slots.last() else { return Ok(Vec::new()) };
        // If the source has just replaced a primary that does not know it yet, that node must forget these slots. It
        // could otherwise become a replica of the target instead of the source.
        former_primary::forget_leaving_slots(pool, job, from, source, slots).await;

        let Some(mut claim_guard) = self.lock_claims(target).await else {
            return Ok(self.rejections.postpone(slots, &"waiting for the hand-overs of other actions".into()));
        };
        // The lock protects the record of how long the target has waited for the other nodes to learn its epoch.
        let epoch_wait = &mut *claim_guard;
        let veto = match Veto::prepare(pool, job, (source, target), veto_slot).await {
            Ok(veto) => veto,
            // A node cannot be read, or the source is failing over.
            Err(unready @ Unready::Node(_)) => return Ok(self.rejections.postpone(slots, unready.reason())),
            // The target's epoch is too low or not known yet. Raise and spread it for the next attempt.
            Err(unready) => {
                require_recent(target)?;
                epoch::announce(pool, job, (source, target), &unready, epoch_wait).await?;
                return Ok(self.rejections.postpone(slots, unready.reason()));
            }
        };
        *epoch_wait = None;

        if let Err(error) = self.prepare_claim(&veto).await {
            // No claim was sent, so the veto is lifted without asking the target.
            veto.lift(&[]).await;
            return Ok(self.rejections.postpone(slots, error.reason()));
        }
        let errors = self.send_claim(&veto, slots).await;
        drop(claim_guard);
        let claimed = self.rejections.record(slots, errors?);
        pool.settings().failpoints.reach("after-own").await;
        Ok(claimed)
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

    /// Places the veto on those primaries that drop it by themselves if no claim follows. Fails if that is not
    /// possible, or if the probe has become too old for a claim.
    async fn prepare_claim(&mut self, veto: &Veto<'_>) -> Result<(), NodeError> {
        let target = self.target;
        let Context { pool, migrations, job, .. } = self.context;
        let failpoints = &pool.settings().failpoints;
        failpoints.reach("before-veto").await;
        veto.place_early().await?;
        failpoints.reach("before-own").await;
        // Wait until this controller is sure to be the leader. That can take time, so check the probe afterwards.
        job.lease.held().await;
        if let Err(error) = require_recent(target) {
            // Make the next probe under the lock, so that no wait follows it.
            self.early_lock.request(migrations.claim_lock(&target.id));
            return Err(error);
        }
        Ok(())
    }

    /// Sends the claim, and returns the error of each slot, or `None` for a success.
    ///
    /// The remaining primaries get the veto only while the claim is being sent. They would block the source's failovers
    /// for good if this controller died between the two.
    async fn send_claim(&self, veto: &Veto<'_>, slots: &[Slot]) -> Result<Vec<Option<String>>, NodeError> {
        let claiming = send_setslot(self.context, self.target, slots, SetSlot::Node(&self.target.id));
        let result = veto.accompany(slots, claiming).await;
        let has_claimed_any = result.as_ref().is_ok_and(|errors| errors.iter().any(Option::is_none));
        if !has_claimed_any {
            veto.lift(slots).await;
        }
        result
    }

    /// Runs step 5 for the slots that the target has claimed in an earlier attempt and in this one.
    async fn release(&mut self, claimed_earlier: &[Slot], claimed_now: &[Slot]) -> Result<(), NodeError> {
        let Self { source, target, .. } = *self;
        let Context { pool, job, .. } = self.context;
        // The target broadcasts a new claim itself. But the other nodes ignore an earlier one, and still see the source
        // as the owner, unless the target's config epoch is the higher.
        let mut ignored: &[Slot] = &[];
        if !claimed_earlier.is_empty() && target.config_epoch() <= source.config_epoch() {
            epoch::raise(pool, job, target).await?;
            ignored = claimed_earlier;
        }
        let slots = [claimed_earlier, claimed_now].concat();
        if slots.is_empty() {
            return Ok(());
        }
        let (errors, ()) = futures::join!(
            send_step(self.context, source, &slots, SetSlot::Node(&target.id), SetSlotStep::Release),
            self.announce(ignored, &target.id)
        );
        self.rejections.record(&slots, errors?);
        Ok(())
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
