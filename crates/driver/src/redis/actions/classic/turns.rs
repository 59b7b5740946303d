//! Chooses the slots that are `MIGRATING` together, and lists their keys in advance.
//!
//! A multi-key command can fail while its slot is `MIGRATING`. The slots of an action therefore take turns: a *turn*
//! sets a few of them to `MIGRATING`, moves their keys and hands them over.
//!
//! The slots that are still *waiting* are `IMPORTING` on the target, but the source serves them as usual. To save round
//! trips, the keys of the next turn are listed while the present one moves or is handed over, which is when the target
//! becomes the owner. `advance` calls these methods with a *probe*, a fresh reading, of the source.
//!
//! The *width* of a turn is a factor on its size limits. It grows with the plan's pace and with the size of the
//! cluster. A *listing* has the names and sizes of a slot's first keys.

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
    /// Whether the last hand-over has taken all its slots. Only then does a turn begin during the next one.
    has_handed_over: bool,
}

impl<'a> Turns<'a> {
    pub(super) fn new(context: Context<'a>) -> Self {
        Self { context, waiting: BTreeSet::new(), listings: Listings::new(), has_handed_over: false }
    }

    pub(super) fn set_waiting(&mut self, waiting: BTreeSet<Slot>) {
        self.waiting = waiting;
    }

    pub(super) fn is_waiting(&self, slot: Slot) -> bool {
        self.waiting.contains(&slot)
    }

    pub(super) const fn record_hand_over(&mut self, is_complete: bool) {
        self.has_handed_over = is_complete;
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
    /// action fails before it sets any slot to `IMPORTING`.
    pub(super) async fn precheck_keys(&mut self, pair: &ProbePair, steps: &StepGroups) -> Option<Reason> {
        let Context { pool, job, .. } = self.context;
        let mut budget = PRELISTED_KEYS_MAX;
        let mut slots = Vec::new();
        for slot in steps.get(&(Mode::Forward, SlotStep::Import)).into_iter().flatten() {
            let keys = pair.source.slot_state(*slot).keys;
            // Skip the size check for a partly migrated slot. Even if the slot has an oversized key, its `Import` step
            // must run, because that step tells the target who the current owner is.
            if pair.target.slot_state(*slot).is_untouched() && keys > 0 && keys <= budget {
                budget -= keys;
                slots.push(*slot);
            }
        }
        if slots.is_empty() {
            return None;
        }
        let listing = async {
            let conn = pool.exclusive(&job.cluster, &pair.source.node).await?;
            list_keys(&conn, &slots, BatchLimits::of(pool, job), false).await
        };
        // Ignore a listing error here. If it persists, it is reported when the keys are migrated.
        let listings: Listings = listing.await.ok()?;
        if let Some(limit) = key_size_limit(pool, job, false) {
            let big = listings.iter().find_map(|(slot, listing)| Some((slot, find_big_key(listing, limit)?)));
            if let Some((slot, reason)) = big {
                return Some(reason.context(format_args!("slot {slot}")));
            }
        }
        self.listings = listings;
        None
    }

    /// Removes the waiting slots from `slots`, except for one turn of the smallest width. Some clients cannot follow
    /// `ASK` to a node without slots, so the first turn of such a target is never widened.
    pub(super) fn keep_narrowest_turn(&self, source: &NodeProbe, slots: &mut Vec<Slot>) {
        let first = choose(slots, 1, |slot| source.slot_state(slot).keys).to_vec();
        slots.retain(|slot| first.contains(slot) || !self.waiting.contains(slot));
    }

    /// Returns those of `slots` that become `MIGRATING` now. A partly moved slot cannot wait, because clients miss its
    /// moved keys. The others wait until a turn `may_begin`.
    pub(super) fn choose_migrating(&mut self, source: &NodeProbe, slots: Vec<Slot>, may_begin: bool) -> Vec<Slot> {
        let (waiting, urgent): (Vec<Slot>, Vec<Slot>) = slots.into_iter().partition(|slot| self.waiting.contains(slot));
        if !urgent.is_empty() || !may_begin {
            return urgent;
        }
        let turn = self.choose_turn(source, &waiting);
        self.waiting.retain(|slot| !turn.contains(slot));
        turn.to_vec()
    }

    /// Returns whether the next turn of `slots` may begin during a hand-over. A large key would hold the claim back.
    pub(super) fn can_overlap(&self, source: &NodeProbe, slots: &[Slot]) -> bool {
        let all_wait = slots.iter().all(|slot| self.waiting.contains(slot));
        self.has_handed_over && all_wait && self.are_small(source, self.choose_turn(source, slots))
    }

    /// Lists the first keys of the next turn while `moving` move, if that turn may begin during their hand-over.
    pub(super) fn list_during_move<'p>(
        &self,
        source: &'p NodeProbe,
        moving: &[Slot],
        mode: Mode,
    ) -> impl Future<Output = Option<Listings>> + use<'a, 'p> {
        // If the turns cannot overlap, the listing is made later, during the hand-over.
        let is_due =
            self.has_handed_over && mode == Mode::Forward && !moving.is_empty() && self.are_small(source, moving);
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

/// Returns the first of `waiting` for the next turn: one slot, or several small ones. `share_of` returns the size of a
/// slot in keys, and `width` is a result of `Pace::turn_width`.
fn choose(waiting: &[Slot], width: u64, share_of: impl Fn(Slot) -> u64) -> &[Slot] {
    let mut filled = 0;
    let mut total = 0;
    let mut count = 0;
    for slot in waiting.iter().take(SLOTS_MAX) {
        let share = share_of(*slot);
        filled += u64::from(share > 0);
        total = share.saturating_add(total);
        if count > 0 && (filled > width * FILLED_SLOTS_MAX || total >= width * KEYS_MAX) {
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
