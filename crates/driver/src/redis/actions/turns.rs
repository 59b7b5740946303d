//! Chooses the slots that are `MIGRATING` together.
//!
//! A multi-key command can fail while its slot is `MIGRATING`. The slots of an action therefore take turns: a *turn*
//! sets a few of them to `MIGRATING`, moves their keys and hands them over.

use slotkeeper_core::domain::Slot;

/// Each slot with keys needs a `MIGRATE` of its own, for which the others wait.
const FILLED_SLOTS_MAX: u64 = 4;
const KEYS_MAX: u64 = 200;
const SLOTS_MAX: usize = 64;

/// Returns the first of `waiting` for the next turn: one slot, or several small ones. `share_of` returns the size of a
/// slot in keys, and `width` is a result of `Pace::turn_width`.
pub(super) fn choose(waiting: &[Slot], width: u64, share_of: impl Fn(Slot) -> u64) -> &[Slot] {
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
