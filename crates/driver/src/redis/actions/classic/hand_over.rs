//! The hand-over of a classic migration, and the checks that precede it. The keys have moved, and the steps are:
//!
//! 1. Check that no other node has keys in the slots, because it would delete them.
//! 2. Take the target's *claim lock*, which lets one action at a time do steps 3 and 4 for that target.
//! 3. Place the veto (see `veto`): send `CLUSTER SETSLOT slot NODE target` for one of the slots to other primaries.
//! 4. Claim the slots: send that command for each slot to the target.
//! 5. *Release* them: send the same commands to the source.
//!
//! A claim needs a probe of both nodes that is at most `MAX_PROBE_AGE` (1 s) old, so that no failover can have happened
//! since. If a step is not possible yet, the slots are postponed, and the migration probes and calls again.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use slotkeeper_cluster_nodes::{Flag, Open};
use slotkeeper_core::domain::{NodeId, Slot};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::advance::{MAX_PROBE_AGE, SetSlotStep, require_recent, send_setslot, send_step};
use super::losses::Changes;
use super::observe::ProbePair;
use super::problems::Rejections;
use super::{ClassicMigration, Context};
use crate::Reason;
use crate::redis::actions::veto::{Unready, Veto};
use crate::redis::actions::{claims, epoch, former_primary};
use crate::redis::conn::error::{ConnectionError, Reply};
use crate::redis::hints;
use crate::redis::migration_state::{ClaimLock, EpochWait};
use crate::redis::ownership::{authorize_claim, withdraw_claim};
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::Mode;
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
    fn release_early_lock(&mut self) {
        self.early_lock.release();
    }

    /// Returns the early lock, and why slots were not handed over.
    fn finish(self) -> (EarlyLock, Rejections) {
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
        // The lock protects the record of how long the target has waited for the others to learn its config epoch.
        let epoch_wait = &mut *claim_guard;
        let veto = match Veto::prepare(pool, job, (source, target), veto_slot).await {
            Ok(veto) => veto,
            // A node cannot be read, or the source is failing over.
            Err(unready @ Unready::Node(_)) => return Ok(self.rejections.postpone(slots, unready.reason())),
            // The target's config epoch is too low or not known yet. Raise and spread it for the next attempt.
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

/// Hands the emptied slots over to the target, and uses that time for the next turn.
///
/// Two things must be safe before the target claims slots. Its replicas must have the keys. And the Raft log must have
/// the claim, so that any later leader can notice if the target loses the slots again. [`HandOver`] then sends the
/// commands.
impl ClassicMigration<'_> {
    /// Hands `emptied` over while the keys of the next turn, which is chosen from `next`, are listed. The source also
    /// gives up `unreleased`, which the target has claimed earlier. Returns how many slots the target has claimed now.
    pub(super) async fn hand_over_and_list_next(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        emptied: &[Slot],
        unreleased: Vec<Slot>,
        next: Vec<Slot>,
    ) -> Result<usize, NodeError> {
        let candidates = if emptied.is_empty() { Vec::new() } else { next };
        let listing = self.turns.list_next_turn(source, candidates);
        let handing_over = self.hand_over((source, target), emptied, unreleased);
        let (claimed_count, listings) = futures::try_join!(handing_over, async { Ok::<_, NodeError>(listing.await) })?;
        self.turns.add_listings(listings.unwrap_or_default());
        Ok(claimed_count)
    }

    async fn hand_over(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        emptied: &[Slot],
        unreleased: Vec<Slot>,
    ) -> Result<usize, NodeError> {
        if emptied.is_empty() && unreleased.is_empty() {
            return Ok(0);
        }
        if !emptied.is_empty() {
            let committing = claims::record(self.context.job, self.context.to, target, self.slots_to_commit(emptied));
            let (confirmed, committed) = futures::join!(self.context.confirm_keys(target), committing);
            confirmed.and(committed)?;
        }
        let mut hand_over = HandOver::new(self.context, (source, target), std::mem::take(&mut self.early_lock));
        let claimed_count = hand_over.run(emptied, unreleased).await;
        let has_claimed_all = claimed_count == Ok(emptied.len());
        self.end_hand_over(hand_over, has_claimed_all);
        claimed_count
    }

    /// Hands `emptied` over while the keys of the next turn, which is chosen from `next`, move.
    pub(super) async fn hand_over_and_move_next(
        &mut self,
        pair: &ProbePair,
        emptied: &[Slot],
        next: Vec<Slot>,
    ) -> Result<(), NodeError> {
        let ProbePair { source, target, .. } = pair;
        // This marks all keys that the action has sent as replicated. It must end before the next turn sends any, or it
        // would also mark keys that the replicas do not have yet.
        self.context.confirm_keys(target).await?;
        // Both halves run at once and the turn borrows `self`, so the hand-over takes the lock with it.
        let mut hand_over = HandOver::new(self.context, (source, target), std::mem::take(&mut self.early_lock));
        let committing = claims::record(self.context.job, self.context.to, target, self.slots_to_commit(emptied));
        let handing_over = async {
            let result = match committing.await {
                Ok(()) => hand_over.run(emptied, Vec::new()).await,
                Err(error) => Err(error),
            };
            hand_over.release_early_lock();
            result
        };
        let migrating = self.turns.choose_migrating(source, next, self.may_begin_turn());
        // An error must not cancel the other half, which may have a claim or a batch in flight.
        let (claimed_count, moved) =
            futures::join!(handing_over, self.take_turn((source, target), migrating, Vec::new(), Mode::Forward));
        let has_claimed_all = claimed_count == Ok(emptied.len());
        self.end_hand_over(hand_over, has_claimed_all);
        claimed_count.and(moved)
    }

    /// Returns the slots whose claim must be committed to the Raft log. A rollback commits none, because the record
    /// lists only the slots that the action's target shard has taken.
    const fn slots_to_commit<'s>(&self, emptied: &'s [Slot]) -> &'s [Slot] {
        if self.is_rolling_back() { &[] } else { emptied }
    }

    /// Takes back the state that `hand_over` has borrowed.
    fn end_hand_over(&mut self, hand_over: HandOver<'_>, has_claimed_all: bool) {
        let (early_lock, rejections) = hand_over.finish();
        self.turns.record_hand_over(has_claimed_all);
        self.early_lock = early_lock;
        self.problems.rejections.extend(rejections);
    }
}

/// Decides from one probe which emptied slots the target may claim. The keys move from `source` to `target`.
///
/// If two nodes claim one slot, the higher config epoch wins, and the loser deletes its keys. A slot that must wait
/// gets a reason in [`Rejections`], and is considered again after the next probe.
///
/// [`Mode::Reverse`] is the rollback of slots that have already changed their owner. If the action was to move them
/// from A to B, `source` is then B and `target` is A.
pub(super) struct ClaimChecks<'a> {
    pub(super) context: Context<'a>,
    pub(super) source: &'a NodeProbe,
    pub(super) target: &'a NodeProbe,
    pub(super) mode: Mode,
}

impl ClaimChecks<'_> {
    /// Returns those of `slots` that the target may claim now.
    pub(super) fn select(&self, mut slots: Vec<Slot>, rejections: &mut Rejections) -> Vec<Slot> {
        if let Some(reason) = self.find_epoch_risk() {
            return rejections.postpone(&slots, &reason);
        }
        if self.mode == Mode::Reverse
            && let Some(reason) = self.find_opposite_move()
        {
            return rejections.postpone(&slots, &reason);
        }
        if let Some(reason) = self.find_demotion_risk(slots.len())
            && let Some(last) = slots.pop()
        {
            rejections.insert(last, reason);
        }
        // A primary that loses all its slots at once to an empty node becomes that node's replica, regardless of
        // `cluster-allow-replica-migration`. An empty target therefore claims one slot first, and the others after the
        // next probe.
        if !self.target.has_slots() {
            slots.truncate(1);
        }
        slots
    }

    /// Returns why the target's claim might not have a higher config epoch than the source's.
    ///
    /// A claim raises the target's epoch above those that it knows. If the source is at 9 and the target knows only of
    /// 7, it claims with 8, and delayed gossip from the source makes it delete the keys. The target must not be
    /// partitioned either, because its replica could be promoted with an equal epoch.
    fn find_epoch_risk(&self) -> Option<Reason> {
        let Self { source, target, .. } = *self;
        if let Some(reason) = target.partition_reason() {
            return Some(reason.into());
        }
        if !target.would_win_against(source) {
            return Some(format!("{} has not learned the config epoch of {} yet", target.node, source.node).into());
        }
        None
    }

    /// Returns a reason if another action moves slots into the source or out of the target. A rollback must then wait.
    ///
    /// Claiming a slot raises the node's config epoch, which applies to every slot that the node thinks it owns.
    /// Suppose that A takes slot 1 back, while another action has just given its slot 2 to C. If A has not heard of
    /// that yet, it wins slot 2 back too, and C deletes the keys. Plans never make a node import and export at the same
    /// time, but a rollback can.
    fn find_opposite_move(&self) -> Option<Reason> {
        let Self { source, target, .. } = *self;
        let Context { migrations, job, from, .. } = self.context;
        let describe = |probe: &NodeProbe, slot: Slot| {
            let message = format!("{} has slot {slot} open in the opposite direction", probe.node);
            Reason::new(message, hints::for_open_slot(job, slot))
        };
        let is_of_other_action = |open: &Open| !job.action.kind.affects_slot(open.slot);
        // In a rollback, `from` is the shard of `target`. An action that moves slots away from it counts even while it
        // has none open.
        let is_target_exporting = migrations.is_exporting(job, &from.id);
        if let Some(open) = source.open_slots().find(|open| is_import(open) && is_of_other_action(open)) {
            return Some(describe(source, open.slot));
        }
        if let Some(open) = target.open_slots().find(|open| !is_import(open) && is_of_other_action(open)) {
            return Some(describe(target, open.slot));
        }
        is_target_exporting.then(|| format!("another action is moving slots away from {}", target.node).into())
    }

    /// Returns a reason if the source imports a slot, and could have none of its own after it gives up `leaving_count`.
    ///
    /// A primary without slots becomes a replica (`cluster-allow-replica-migration`) and discards imported keys.
    /// Waiting whenever the source imports would deadlock two nodes that import from each other.
    fn find_demotion_risk(&self, leaving_count: usize) -> Option<Reason> {
        let Self { context, source, .. } = *self;
        let imported = source.open_slots().find(|open| is_import(open))?.slot;
        if source.slot_count() > leaving_count + self.max_slots_taken_by_others() {
            return None;
        }
        let message =
            format!("{} has slot {imported} open and would become a replica if it lost its last slot", source.node);
        Some(Reason::new(message, hints::for_open_slot(context.job, imported)))
    }

    /// Returns the most slots that the rollbacks of other actions can take from the source at the same time.
    fn max_slots_taken_by_others(&self) -> usize {
        if self.mode != Mode::Reverse {
            return 0;
        }
        let limits = &self.context.job.limits;
        let actions_per_node = limits.moves_per_source.saturating_add(limits.moves_per_target);
        actions_per_node.saturating_mul(limits.slots_per_move) as usize
    }

    /// Resolves the slots that both nodes claim, as can happen after a failover. Returns whether it has changed
    /// anything, in which case the probe is outdated.
    ///
    /// Unless the target's config epoch is higher, the source's claim would win through gossip, and the target would
    /// delete the migrated keys. The target therefore gives the slots up with `CLUSTER DELSLOTS`, which keeps their
    /// keys, and imports them again.
    pub(super) async fn withdraw_losing_claims(
        &self,
        slots: &[Slot],
        changes: &mut Changes,
    ) -> Result<bool, NodeError> {
        let Self { context, source, target, .. } = *self;
        let contested: Vec<Slot> =
            slots.iter().copied().filter(|slot| source.owns(*slot) && target.owns(*slot)).collect();
        if contested.is_empty() || target.config_epoch() > source.config_epoch() {
            return Ok(false);
        }
        // Note first that the slots may be left `IMPORTING`, even if the next call fails halfway.
        changes.mark_opened(&contested);
        withdraw_claim(context.pool, context.job, target, source, &contested).await?;
        Ok(true)
    }
}

const fn is_import(open: &Open) -> bool {
    matches!(open.flag, Flag::Importing(_))
}

pub(super) type ClaimGuard = OwnedMutexGuard<Option<EpochWait>>;

/// A claim lock that is taken before the probe instead of just before the claim.
///
/// A claim needs a probe that is less than a second old, so an action that always probed first and then waited for the
/// lock might never claim. After such a wait, the hand-over therefore requests the lock, and the migration loop takes
/// it before its next probe.
#[derive(Default)]
pub(super) struct EarlyLock {
    /// The lock for which the last claim waited until its probe was too old. The next probe is made under that lock.
    requested: Option<Arc<ClaimLock>>,
    /// That lock, from the probe until the claim.
    guard: Option<ClaimGuard>,
}

impl EarlyLock {
    /// Asks for the next probe to be made under `lock`.
    fn request(&mut self, lock: Arc<ClaimLock>) {
        self.requested = Some(lock);
    }

    pub(super) async fn lock_if_requested(&mut self) -> Option<ClaimGuard> {
        let lock = self.requested.take()?;
        Some(lock.lock_owned().await)
    }

    /// Keeps the guard under which the probe was made for the claim.
    pub(super) fn hold(&mut self, guard: Option<ClaimGuard>) {
        self.guard = guard;
    }

    /// Returns the guard if it belongs to `lock`. Releases the guard of any other lock.
    fn take_guard(&mut self, lock: &Arc<ClaimLock>) -> Option<ClaimGuard> {
        self.guard.take().filter(|guard| Arc::ptr_eq(OwnedMutexGuard::mutex(guard), lock))
    }

    pub(super) fn release(&mut self) {
        self.guard = None;
    }
}
