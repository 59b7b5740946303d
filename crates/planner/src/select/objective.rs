//! Selects which slots move, minimizing either the number of slot ranges in the result (the `ranges` objective) or the
//! data moved (the `bytes` objective). The objective that was not requested breaks ties.

use slotkeeper_core::domain::{Cost, Costs, LoadMetric, Objective, Slot, owner_runs};

use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::targets::Bands;
use crate::schedule;
use crate::schedule::{moved, ranges};

/// A candidate assignment and its cost.
struct Choice {
    desired: TargetCounts,
    after: Vec<u16>,
    cost: Cost,
}

impl Choice {
    fn new(indexed: &IndexedInput<'_>, desired: TargetCounts, after: Vec<u16>) -> Self {
        let bytes = moved(indexed, &after, LoadMetric::Bytes).expect("the caller checked the byte statistics");
        let cost = Cost { ranges: ranges(&after, indexed.no_owner), bytes };
        Self { desired, after, cost }
    }

    /// Selects the slots that minimize bytes moved. A shard whose slots hold little data may give more slots than
    /// `desired.targets` specifies, as long as its count stays acceptable to the goal.
    fn cheapest(indexed: &IndexedInput<'_>, mut desired: TargetCounts, bytes: &[u64]) -> Self {
        let moving = cheapest_slots(indexed, &mut desired, bytes);
        let after = schedule::owners(indexed, &desired, |slot| moving[slot]);
        Self::new(indexed, desired, after)
    }

    /// Returns `other` if its primary cost is no worse and its secondary cost is better, otherwise `self`.
    fn or(self, other: &Self, costs: impl Fn(&Cost) -> (u64, u64)) -> Self {
        let own = costs(&self.cost);
        let theirs = costs(&other.cost);
        if theirs.0 > own.0 || theirs.1 >= own.1 {
            return self;
        }
        Self { desired: other.desired.clone(), after: other.after.clone(), cost: other.cost }
    }
}

/// Selects the slots to move. Returns each shard's target count, each slot's new owner and, if all slot sizes are
/// known, the range count and bytes moved under each objective. `restored` is an assignment that moves slots back to
/// their previous owners. If present, the `ranges` objective uses it.
pub(crate) fn choose(
    indexed: &IndexedInput<'_>,
    desired: &TargetCounts,
    objective: Objective,
    restored: Option<(TargetCounts, Vec<u16>)>,
) -> (TargetCounts, Vec<u16>, Option<Costs>) {
    // Skip the per-slot lookup if nothing is pinned.
    let few_ranges = || {
        if indexed.pinned.is_empty() {
            schedule::owners(indexed, desired, |_| true)
        } else {
            schedule::owners(indexed, desired, |slot| !indexed.pinned.contains(Slot::at(slot)))
        }
    };
    // Compare bytes moved only if the statistics cover every assigned slot, because a missing slot would count as
    // empty.
    let Ok(bytes) = indexed.slot_metric(LoadMetric::Bytes, "the costs") else {
        let (desired, after) = restored.unwrap_or_else(|| (desired.clone(), few_ranges()));
        return (desired, after, None);
    };
    let few_ranges = Choice::new(indexed, desired.clone(), few_ranges());
    let few_bytes = Choice::cheapest(indexed, desired.clone(), bytes);
    // The `ranges` objective uses bytes only to break ties, which must not change the target counts. Compute a second
    // candidate that minimizes bytes with those counts fixed.
    let same_counts = (few_bytes.desired.targets != desired.targets).then(|| {
        let fixed = Bands { lo: desired.targets.clone(), hi: desired.targets.clone() };
        let choice = Choice::cheapest(indexed, TargetCounts { bands: fixed, ..desired.clone() }, bytes);
        Choice { desired: desired.clone(), ..choice }
    });
    let for_ranges = |few_ranges: Choice| {
        few_ranges.or(same_counts.as_ref().unwrap_or(&few_bytes), |cost| (cost.ranges.into(), cost.bytes))
    };
    let by_bytes = |cost: &Cost| (cost.bytes, cost.ranges.into());
    let (chosen, other) = match (objective, restored) {
        (Objective::Ranges | Objective::Moves, Some((desired, after))) => {
            (Choice::new(indexed, desired, after), few_bytes.or(&few_ranges, by_bytes).cost)
        }
        (Objective::Ranges | Objective::Moves, None) => {
            let chosen = for_ranges(few_ranges);
            let other = few_bytes.or(&chosen, by_bytes).cost;
            (chosen, other)
        }
        (Objective::Bytes, _) => {
            let other = for_ranges(few_ranges);
            (few_bytes.or(&other, by_bytes), other.cost)
        }
    };
    (chosen.desired, chosen.after, Some(Costs { objective, chosen: chosen.cost, other }))
}

/// Marks the slots that minimize bytes moved for a fixed number of moves, and updates the donors' target counts.
///
/// Each source shard gives its smallest slots until it is down to its maximum slot count. The remaining moves use the
/// smallest slots of any source. This greedy choice is optimal because the per-shard and total limits form a laminar
/// matroid (Rado-Edmonds theorem).
pub(crate) fn cheapest_slots(indexed: &IndexedInput<'_>, desired: &mut TargetCounts, bytes: &[u64]) -> Vec<bool> {
    let mut moving: Vec<bool> = indexed.owners.iter().map(|&owner| owner == indexed.no_owner).collect();
    let shards = indexed.counts.iter().zip(&desired.targets).zip(&desired.bands.lo);
    let most: Vec<u32> = shards
        .map(|((&count, &target), &lo)| if target > count { 0 } else { count.saturating_sub(lo.min(target)) })
        .chain([0])
        .collect();
    let mut owned: Vec<Vec<(u64, usize)>> = vec![Vec::new(); most.len()];
    for (owner, slots) in owner_runs(&indexed.owners).filter(|(owner, _)| most[usize::from(*owner)] > 0) {
        let free = slots.filter(|&slot| !indexed.pinned.contains(Slot::at(slot)));
        owned[usize::from(owner)].extend(free.map(|slot| (bytes[slot], slot)));
    }
    let mut extras: Vec<(u64, usize)> = Vec::new();
    let mut open = 0;
    for (shard, slots) in owned.iter_mut().enumerate().filter(|(_, slots)| !slots.is_empty()) {
        let count = indexed.counts[shard];
        let forced = count.saturating_sub(desired.bands.hi[shard]);
        open += count - desired.targets[shard] - forced;
        let able = cheapest(slots, most[shard]);
        for &(_, slot) in cheapest(able, forced).iter() {
            moving[slot] = true;
        }
        extras.extend_from_slice(&able[forced as usize..]);
        desired.targets[shard] = count - forced;
    }
    for &(_, slot) in cheapest(&mut extras, open).iter() {
        moving[slot] = true;
        desired.targets[usize::from(indexed.owners[slot])] -= 1;
    }
    moving
}

/// Returns the `count` entries with the fewest bytes, in unspecified order. Each entry is `(bytes, slot)`.
fn cheapest(slots: &mut [(u64, usize)], count: u32) -> &mut [(u64, usize)] {
    let count = count as usize;
    if count < slots.len() {
        slots.select_nth_unstable(count);
    }
    &mut slots[..count]
}
