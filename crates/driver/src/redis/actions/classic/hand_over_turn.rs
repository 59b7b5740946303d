//! Hands the emptied slots of a classic (key-by-key) migration over to the target, and uses that time for the next
//! *turn*, the few slots that move next.
//!
//! Two things must be safe before the target *claims* slots, that is, makes itself their owner. Its replicas must have
//! the keys. And the Raft log must have the claim, so that any later leader can notice if the target loses the slots
//! again. [`HandOver`] then sends the commands.

use slotkeeper_core::domain::Slot;

use super::ClassicMigration;
use super::hand_over::HandOver;
use super::observe::ProbePair;
use crate::redis::actions::claims;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::Mode;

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
