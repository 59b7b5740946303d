//! Chooses the slots of each turn, and lists their keys in advance.
//!
//! A multi-key command can fail with `TRYAGAIN` while its slot is `MIGRATING`. An action therefore moves its slots in
//! turns.
//!
//! Two things save time. The names and sizes of the next turn's first keys (its *listing*) are read in advance. And the
//! keys of the next turn may move while this one is handed over to the target.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::Slot;

use super::Context;
use super::drive::StepGroups;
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

    /// Returns those of `slots` that become `MIGRATING` now.
    ///
    /// Slots that are not waiting go first, regardless of `may_begin`. Such a slot can have keys on the target already,
    /// and clients miss those until the source replies with `ASK`. If there is none and `may_begin` is set, the result
    /// is the next turn, whose slots stop waiting.
    pub(super) fn choose_migrating(&mut self, source: &NodeProbe, slots: Vec<Slot>, may_begin: bool) -> Vec<Slot> {
        let (waiting, begun): (Vec<Slot>, Vec<Slot>) = slots.into_iter().partition(|slot| self.waiting.contains(slot));
        if !begun.is_empty() || !may_begin {
            return begun;
        }
        let turn = self.choose_turn(source, &waiting);
        self.waiting.retain(|slot| !turn.contains(slot));
        turn.to_vec()
    }

    /// Removes the waiting slots from `slots`, except for one turn of width 1. This is for the first turn of a target
    /// without slots. Some clients cannot follow `ASK` to such a node, so that turn must be short.
    pub(super) fn keep_narrowest_turn(&self, source: &NodeProbe, slots: &mut Vec<Slot>) {
        let first = fill_turn(slots, 1, |slot| source.slot_state(slot).keys).to_vec();
        slots.retain(|slot| first.contains(slot) || !self.waiting.contains(slot));
    }

    /// Returns whether the next turn of `slots` may overlap the present hand-over. Its keys must be small, because the
    /// `MIGRATE` of a large key would keep the servers busy and delay `SETSLOT NODE`.
    pub(super) fn can_overlap(&self, source: &NodeProbe, slots: &[Slot]) -> bool {
        let all_wait = slots.iter().all(|slot| self.waiting.contains(slot));
        self.last_hand_over_succeeded && all_wait && self.are_small(source, self.choose_turn(source, slots))
    }

    /// Lists the first keys of the next turn while the keys of the slots `moving` are migrated, so that `can_overlap`
    /// knows their sizes in time. Yields `None` if the turns are not expected to overlap.
    pub(super) fn list_during_move<'p>(
        &self,
        source: &'p NodeProbe,
        moving: &[Slot],
        mode: Mode,
    ) -> impl Future<Output = Option<Listings>> + use<'a, 'p> {
        let expects_overlap = self.last_hand_over_succeeded
            && mode == Mode::Forward
            && !moving.is_empty()
            && self.are_small(source, moving);
        // If the turns do not overlap, the listing is made later, during the hand-over.
        let candidates = if expects_overlap { self.waiting.iter().copied().collect() } else { Vec::new() };
        self.list_next_turn(source, candidates)
    }

    /// Lists the first keys of the next turn, which is chosen from the waiting ones among `candidates`. Yields `None`
    /// if it has no keys, and after an error.
    pub(super) fn list_next_turn<'p>(
        &self,
        source: &'p NodeProbe,
        mut candidates: Vec<Slot>,
    ) -> impl Future<Output = Option<Listings>> + use<'a, 'p> {
        candidates.retain(|slot| self.waiting.contains(slot));
        let mut slots = self.choose_turn(source, &candidates).to_vec();
        slots.retain(|slot| source.slot_state(*slot).keys > 0);
        let context = self.context;
        async move { try_list(context, source, &slots).await }
    }

    /// Returns a reason if a slot that is about to be opened has a key that is too large, so that the action fails
    /// before it sets any slot to `IMPORTING`. `None` lets the action go on, even if some keys could not be checked.
    pub(super) async fn precheck_keys(&mut self, pair: &ProbePair, steps: &StepGroups) -> Option<Reason> {
        let Context { pool, job, .. } = self.context;
        let slots = select_for_precheck(pair, steps);
        let listings = try_list(self.context, &pair.source, &slots).await?;
        let is_rollback = false;
        if let Some(limit) = key_size_limit(pool, job, is_rollback) {
            for (slot, listing) in &listings {
                if let Some(reason) = find_big_key(listing, limit) {
                    return Some(reason.context(format_args!("slot {slot}")));
                }
            }
        }
        self.listings = listings;
        None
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
        let width = self.context.job.limits.pace.turn_width(source.node_count());
        fill_turn(waiting, width, |slot| {
            let listed = self.listings.get(&slot).into_iter().flat_map(|listing| &listing.keys);
            count_as_keys(source.slot_state(slot).keys, listed.map(|key| key.bytes).sum())
        })
    }
}

/// Returns slots that are about to be opened and have keys, with at most [`PRELISTED_KEYS_MAX`] keys in total.
fn select_for_precheck(pair: &ProbePair, steps: &StepGroups) -> Vec<Slot> {
    let mut budget = PRELISTED_KEYS_MAX;
    let mut slots = Vec::new();
    for slot in steps.get(&(Mode::Forward, SlotStep::Import)).into_iter().flatten() {
        let keys = pair.source.slot_state(*slot).keys;
        // Skip a half-moved slot. It needs its `SETSLOT IMPORTING` even if it has an oversized key, because that
        // command tells the target who the current owner is.
        if pair.target.slot_state(*slot).is_untouched() && keys > 0 && keys <= budget {
            budget -= keys;
            slots.push(*slot);
        }
    }
    slots
}

/// Lists the first keys of `slots`, which `source` owns. Returns `None` if there are no slots, and after an error. The
/// keys are then listed when they move, which reports an error that persists.
async fn try_list(context: Context<'_>, source: &NodeProbe, slots: &[Slot]) -> Option<Listings> {
    if slots.is_empty() {
        return None;
    }
    let Context { pool, job, .. } = context;
    let conn = pool.exclusive(&job.cluster, &source.node).await.ok()?;
    let asking = false;
    list_keys(&conn, slots, BatchLimits::of(pool, job), asking).await.ok()
}

/// Returns the first of `waiting` that fit into one turn, and at least one. `keys_of` returns the size of a slot in
/// keys.
///
/// `width` multiplies the limits. Of slots with 90 keys each, a turn of width 1 takes 2, and one of width 5 takes 11.
/// The width grows with the plan's `--pace`, and with the cluster, because every node takes part in each hand-over.
fn fill_turn(waiting: &[Slot], width: u64, keys_of: impl Fn(Slot) -> u64) -> &[Slot] {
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
        fill_turn(&slots, 1, |slot| shares[usize::from(slot.get())]).len()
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
        assert_eq!([1, 90, 1000].map(|keys| fill_turn(&slots, 5, |_| keys).len()), [20, 11, 1]);
    }
}
