//! Chooses the slots that are `MIGRATING` together, and lists their keys in advance.
//!
//! A multi-key command can fail with `TRYAGAIN` while its slot is `MIGRATING`. An *action* moves a batch of slots from
//! one source to one target, but only a few of them at a time. Such a group is a *turn*, and has three steps:
//!
//! 1. The source gets `CLUSTER SETSLOT MIGRATING` for each slot of the turn.
//! 2. `MIGRATE` moves their keys.
//! 3. In the *hand-over*, `CLUSTER SETSLOT NODE` makes the target their owner.
//!
//! The other slots are *waiting*. They are `IMPORTING` on the target, but the source serves them as usual. Two things
//! save time. The next turn's *listing*, which has the names and sizes of the first keys of each slot, is read in
//! advance. And the next turn may *overlap* this one: it takes steps 1 and 2 while this one takes step 3.
//!
//! The module `advance` sends the commands of these steps. It passes in a `NodeProbe`, which has the slot states and
//! key counts that it has just read from the source.
//!
//! The *width* multiplies the size limits of a turn: width 2 allows 8 slots with keys, and about 400 keys. It grows
//! with the plan's `--pace`. It also grows with the cluster, because every node takes part in each hand-over.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::Slot;

use super::context::Context;
use super::decide::StepGroups;
use super::observe::ProbePair;
use crate::Reason;
use crate::redis::keys::listing::{BYTES_MAX, Listings, find_big_key, key_size_limit, list_keys};
use crate::redis::probe::NodeProbe;
use crate::redis::protocol::{Mode, SlotStep};
use crate::redis::throttle::BatchLimits;
use crate::redis::window::count_as_keys;

/// The most slots with keys in a turn of width 1. Each needs a `MIGRATE` of its own, for which the others wait.
const FILLED_SLOTS_MAX: u64 = 4;
/// The most keys in a turn of width 1, unless its first slot has more.
const KEYS_MAX: u64 = 200;
/// The most slots in any turn, including empty ones.
const SLOTS_MAX: usize = 64;
/// The maximum number of keys whose sizes are checked in advance, before any slot is set to `IMPORTING` or `MIGRATING`.
const PRELISTED_KEYS_MAX: u64 = 20_000;
/// Keys that were listed longer ago than this are listed again, because they may have grown.
pub(super) const LISTING_AGE_MAX: Duration = Duration::from_secs(1);

/// The slots that wait for their turn, and the keys that were listed for them.
pub(super) struct Turns<'a> {
    context: Context<'a>,
    /// Slots that the source serves as usual until it is their turn.
    waiting: BTreeSet<Slot>,
    listings: Listings,
    /// Whether the target became the owner of all slots in the previous hand-over. Turns overlap only after such a
    /// success, so the first hand-over, and the one after a failure, run alone.
    last_hand_over_succeeded: bool,
}

impl<'a> Turns<'a> {
    pub(super) fn new(context: Context<'a>) -> Self {
        Self { context, waiting: BTreeSet::new(), listings: Listings::new(), last_hand_over_succeeded: false }
    }

    pub(super) fn set_waiting(&mut self, waiting: BTreeSet<Slot>) {
        self.waiting = waiting;
    }

    pub(super) fn is_waiting(&self, slot: Slot) -> bool {
        self.waiting.contains(&slot)
    }

    pub(super) const fn record_hand_over(&mut self, is_complete: bool) {
        self.last_hand_over_succeeded = is_complete;
    }

    pub(super) fn add_listings(&mut self, listings: Listings) {
        self.listings.extend(listings);
    }

    pub(super) fn take_listings(&mut self) -> Listings {
        std::mem::take(&mut self.listings)
    }

    pub(super) fn forget_listings(&mut self) {
        self.listings.clear();
    }

    /// Lists the keys of slots whose migration is about to start. Returns a reason if a key is too large, so that the
    /// action fails before it sets any slot to `IMPORTING`. `None` lets the action go on, even if some keys could not
    /// be checked.
    ///
    /// `steps` groups the slots by direction and next step. `Forward` means that the move is not being rolled back, and
    /// `Import` that the next command is `CLUSTER SETSLOT IMPORTING`.
    pub(super) async fn precheck_keys(&mut self, pair: &ProbePair, steps: &StepGroups) -> Option<Reason> {
        let Context { pool, job, .. } = self.context;
        let mut budget = PRELISTED_KEYS_MAX;
        let mut slots = Vec::new();
        for slot in steps.get(&(Mode::Forward, SlotStep::Import)).into_iter().flatten() {
            let keys = pair.source.slot_state(*slot).keys;
            // Check only slots of which the target has nothing yet. A partly migrated slot needs its `SETSLOT
            // IMPORTING` even if it has an oversized key, because that command tells the target who the current owner
            // is.
            if pair.target.slot_state(*slot).is_untouched() && keys > 0 && keys <= budget {
                budget -= keys;
                slots.push(*slot);
            }
        }
        if slots.is_empty() {
            return None;
        }
        // `false` means that no `ASKING` is needed, because the source owns these slots.
        let listing = async {
            let conn = pool.exclusive(&job.cluster, &pair.source.node).await?;
            list_keys(&conn, &slots, BatchLimits::of(pool, job), false).await
        };
        // Ignore a listing error here. If it persists, it is reported when the keys are migrated.
        let listings: Listings = listing.await.ok()?;
        // `false` means that this is no rollback. There is no limit if the operator has accepted the risk `big-key`.
        if let Some(limit) = key_size_limit(pool, job, false) {
            let big = listings.iter().find_map(|(slot, listing)| Some((slot, find_big_key(listing, limit)?)));
            if let Some((slot, reason)) = big {
                return Some(reason.context(format_args!("slot {slot}")));
            }
        }
        self.listings = listings;
        None
    }

    /// Removes the waiting slots from `slots`, except for one turn of width 1. This is for the first turn of a target
    /// without slots. Some clients cannot follow `ASK` to such a node, so that turn must be short.
    pub(super) fn keep_narrowest_turn(&self, source: &NodeProbe, slots: &mut Vec<Slot>) {
        let first = choose(slots, 1, |slot| source.slot_state(slot).keys).to_vec();
        slots.retain(|slot| first.contains(slot) || !self.waiting.contains(slot));
    }

    /// Returns those of `slots` that become `MIGRATING` now.
    ///
    /// Slots that are not waiting go first, regardless of `may_begin`. Such a slot can have keys on the target already,
    /// and clients miss those until the source replies with `ASK`. If there is none and `may_begin` is set, the result
    /// is the next turn, whose slots stop waiting.
    pub(super) fn choose_migrating(&mut self, source: &NodeProbe, slots: Vec<Slot>, may_begin: bool) -> Vec<Slot> {
        let (waiting, urgent): (Vec<Slot>, Vec<Slot>) = slots.into_iter().partition(|slot| self.waiting.contains(slot));
        if !urgent.is_empty() || !may_begin {
            return urgent;
        }
        let turn = self.choose_turn(source, &waiting);
        self.waiting.retain(|slot| !turn.contains(slot));
        turn.to_vec()
    }

    /// Returns whether the next turn of `slots` may overlap the present hand-over. Its keys must be small, because the
    /// `MIGRATE` of a large key would keep the servers busy and delay `SETSLOT NODE`.
    pub(super) fn can_overlap(&self, source: &NodeProbe, slots: &[Slot]) -> bool {
        let all_wait = slots.iter().all(|slot| self.waiting.contains(slot));
        self.last_hand_over_succeeded && all_wait && self.are_small(source, self.choose_turn(source, slots))
    }

    /// Lists the first keys of the next turn while the keys of the slots `moving` are migrated, so that `can_overlap`
    /// knows their sizes in time. Yields `None` if no overlap is expected.
    pub(super) fn list_during_move<'p>(
        &self,
        source: &'p NodeProbe,
        moving: &[Slot],
        mode: Mode,
    ) -> impl Future<Output = Option<Listings>> + use<'a, 'p> {
        // If the turns cannot overlap, the listing is made later, during the hand-over.
        let is_due = self.last_hand_over_succeeded
            && mode == Mode::Forward
            && !moving.is_empty()
            && self.are_small(source, moving);
        self.list_next_turn(source, self.waiting.iter().copied().collect(), is_due)
    }

    /// Lists the first keys of the next turn, which is chosen from the waiting ones among `slots`. The result is `None`
    /// unless `is_due`, and after an error. The keys are then listed when they move.
    pub(super) fn list_next_turn<'p>(
        &self,
        source: &'p NodeProbe,
        mut slots: Vec<Slot>,
        is_due: bool,
    ) -> impl Future<Output = Option<Listings>> + use<'a, 'p> {
        let Context { pool, job, .. } = self.context;
        slots.retain(|slot| is_due && self.waiting.contains(slot));
        let mut slots = self.choose_turn(source, &slots).to_vec();
        slots.retain(|slot| source.slot_state(*slot).keys > 0);
        async move {
            if slots.is_empty() {
                return None;
            }
            let conn = pool.exclusive(&job.cluster, &source.node).await.ok()?;
            list_keys(&conn, &slots, BatchLimits::of(pool, job), false).await.ok()
        }
    }

    /// Returns whether each of `slots` is empty, or is listed and has no key that needs a batch of its own.
    fn are_small(&self, source: &NodeProbe, slots: &[Slot]) -> bool {
        slots.iter().all(|slot| match self.listings.get(slot) {
            Some(listing) => listing.keys.iter().all(|key| key.bytes <= BYTES_MAX),
            None => source.key_count(*slot) == Some(0),
        })
    }

    /// Returns the first of `waiting` that fit into one turn. A slot with large values counts as more keys than it has.
    fn choose_turn<'s>(&self, source: &NodeProbe, waiting: &'s [Slot]) -> &'s [Slot] {
        choose(waiting, self.context.job.limits.pace.turn_width(source.node_count()), |slot| {
            let listed = self.listings.get(&slot).into_iter().flat_map(|listing| &listing.keys);
            count_as_keys(source.slot_state(slot).keys, listed.map(|key| key.bytes).sum())
        })
    }
}

/// Returns the first of `waiting` for the next turn: one slot, or several small ones. `keys_of` returns the size of a
/// slot in keys.
fn choose(waiting: &[Slot], width: u64, keys_of: impl Fn(Slot) -> u64) -> &[Slot] {
    let mut filled_slots = 0;
    let mut total = 0;
    let mut count = 0;
    for slot in waiting.iter().take(SLOTS_MAX) {
        let keys = keys_of(*slot);
        filled_slots += u64::from(keys > 0);
        total = keys.saturating_add(total);
        if count > 0 && (filled_slots > width * FILLED_SLOTS_MAX || total >= width * KEYS_MAX) {
            break;
        }
        count += 1;
    }
    &waiting[..count]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(shares: &[u64]) -> usize {
        let slots: Vec<Slot> = Slot::all().take(shares.len()).collect();
        choose(&slots, 1, |slot| shares[usize::from(slot.get())]).len()
    }

    #[test]
    fn no_slot_waits_for_a_large_one_or_for_many_small_ones() {
        assert_eq!(count(&[]), 0);
        assert_eq!(count(&[200, 0, 1]), 1);
        assert_eq!(count(&[0, 0, 200]), 2);
        assert_eq!(count(&[90, 90, 90]), 2);
        assert_eq!(count(&[1; 100]), 4);
        assert_eq!(count(&[0; 100]), 64);
    }

    #[test]
    fn width_multiplies_both_limits() {
        let slots: Vec<Slot> = Slot::all().take(64).collect();
        assert_eq!([1, 90, 1000].map(|keys| choose(&slots, 5, |_| keys).len()), [20, 11, 1]);
    }
}
