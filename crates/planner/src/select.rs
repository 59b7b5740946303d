//! Selects which slots move, once the planner has decided how many slots each shard should own.
//!
//! If shard A must give 100 slots to shard B, any 100 of its slots take the same number of moves, so other criteria
//! decide. [`owners`] returns slots to their previous owners if it can, so that a drained shard regains its old slots
//! when it becomes active again. Otherwise [`choose_owners`] leaves as few contiguous slot ranges as possible, and then
//! moves as few bytes as possible. An [`OwnerHistory`] remembers the previous owners.
//!
//! `IndexedInput` numbers the shards from 0. `owners[slot]` is the number of the slot's present owner, or `no_owner`
//! for an unassigned slot. `counts[shard]` is how many slots a shard has, and `targets[shard]` how many it should have.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{LoadMetric, ShardId, Slot, SlotRange, SlotSet};

use crate::min_cost_flow::{ArcId, Network};
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::targets::Bands;
use crate::ranges::runs::Transfers;
use crate::{ranges, schedule};

/// Returns the number of each slot's new owner, indexed by slot.
///
/// This compares two selections. The first may move any slot that is not pinned. The second may move only the slots
/// with the fewest bytes, and wins if it moves less data without leaving more ranges.
pub(super) fn choose_owners(indexed: &IndexedInput<'_>, desired: &TargetCounts) -> Vec<u16> {
    // `schedule::owners` reaches the desired counts with few ranges, and moves only slots for which the closure returns
    // true. The first branch merely saves the lookup for each slot.
    let few_ranges = if indexed.pinned.is_empty() {
        schedule::owners(indexed, desired, |_| true)
    } else {
        schedule::owners(indexed, desired, |slot| !indexed.pinned.contains(Slot::at(slot)))
    };
    // This fails unless the size of every assigned slot is known. A slot of unknown size would count as empty, so sizes
    // are then ignored.
    let Ok(bytes) = indexed.slot_metric(LoadMetric::Bytes) else { return few_ranges };
    // Select again, but allow only the smallest slots to move.
    let moving = mark_smallest_slots(indexed, &desired.targets, bytes);
    let few_bytes = schedule::owners(indexed, desired, |slot| moving[slot]);
    let adds_ranges =
        schedule::count_ranges(&few_bytes, indexed.no_owner) > schedule::count_ranges(&few_ranges, indexed.no_owner);
    let saves_bytes = schedule::moved(indexed, &few_bytes, LoadMetric::Bytes)
        < schedule::moved(indexed, &few_ranges, LoadMetric::Bytes);
    if saves_bytes && !adds_ranges { few_bytes } else { few_ranges }
}

/// Returns for each slot whether it may move. That is true for the unassigned slots and, on a shard that has N slots
/// too many, for its N smallest ones that are not pinned.
fn mark_smallest_slots(indexed: &IndexedInput<'_>, targets: &[u32], bytes: &[u64]) -> Vec<bool> {
    let mut slots: Vec<usize> = (0..indexed.owners.len()).collect();
    slots.sort_by_key(|&slot| bytes[slot]);
    let mut counts = indexed.counts.clone();
    let mut moving = vec![false; slots.len()];
    for slot in slots {
        let owner = usize::from(indexed.owners[slot]);
        if indexed.owners[slot] == indexed.no_owner {
            moving[slot] = true;
        } else if counts[owner] > targets[owner] && !indexed.pinned.contains(Slot::at(slot)) {
            counts[owner] -= 1;
            moving[slot] = true;
        }
    }
    moving
}

/// Chooses the new owner of every slot so that as many slots as possible move back to their previous owners.
///
/// `desired` has the slot count that the planner intends for each shard, and is updated to the counts chosen here. The
/// result has one shard index per slot, where the number of shards stands for "unassigned". A slot in `indexed.pinned`
/// keeps its owner. Returns `None`, and leaves `desired` unchanged, if no slot can move back.
///
/// A plan with the fewest moves usually has some freedom in the slot counts. For example, 16,384 slots on three shards
/// leave one of them with 5,462 instead of 5,461, and it can be any of them. A minimum-cost flow uses that freedom to
/// return as many slots as possible.
pub(crate) fn owners(
    indexed: &IndexedInput<'_>,
    desired: &mut TargetCounts,
    history: &OwnerHistory,
) -> Option<Vec<u16>> {
    if history.is_empty() {
        return None;
    }
    let freedom = Freedom::of(indexed, desired);
    let returnable = list_returnable(indexed, &freedom, history);
    if returnable.is_empty() {
        return None;
    }
    let (targets, return_counts) = choose_counts(indexed, &freedom, &returnable);
    desired.targets = targets;

    let mut owners = indexed.owners.clone();
    for ((route, slots), count) in returnable.iter().zip(return_counts) {
        for slot in take_from_longest_runs(slots, count as usize) {
            owners[slot] = route.to;
        }
    }
    Some(move_remaining_slots(indexed, desired, owners))
}

/// How many slots each shard may give and take in a plan with the fewest moves. After the shards comes one more entry
/// for the unassigned slots, which act as a donor.
struct Freedom {
    give: Vec<Amount>,
    take: Vec<Amount>,
}

/// A number of slots from `least` to `most`. Without a history, the planner would choose `preferred`.
#[derive(Clone, Copy)]
struct Amount {
    least: u32,
    preferred: u32,
    most: u32,
}

impl Freedom {
    fn of(indexed: &IndexedInput<'_>, desired: &TargetCounts) -> Self {
        let to_assign = indexed.unassigned - desired.left_unassigned;
        let Bands { lo, hi } = desired.bands.narrow_to_fewest_moves(&indexed.counts, to_assign);
        let mut give = Vec::new();
        let mut take = Vec::new();
        for (shard, &count) in indexed.counts.iter().enumerate() {
            let target = desired.targets[shard];
            let given = |after: u32| count.saturating_sub(after);
            let taken = |after: u32| after.saturating_sub(count);
            give.push(Amount { least: given(hi[shard]), preferred: given(target), most: given(lo[shard]) });
            take.push(Amount { least: taken(lo[shard]), preferred: taken(target), most: taken(hi[shard]) });
        }
        give.push(Amount { least: to_assign, preferred: to_assign, most: to_assign });
        take.push(Amount { least: 0, preferred: 0, most: 0 });
        Self { give, take }
    }
}

/// The way back from a slot's present owner to its previous one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    from: u16,
    to: u16,
}

/// Lists the slots that could move back to their previous owner.
fn list_returnable(
    indexed: &IndexedInput<'_>,
    freedom: &Freedom,
    history: &OwnerHistory,
) -> BTreeMap<Route, Vec<usize>> {
    let mut returnable: BTreeMap<Route, Vec<usize>> = BTreeMap::new();
    for (to, shard) in (0_u16..).zip(indexed.shards) {
        let Some(slots) = history.former_slots(&shard.id) else { continue };
        if freedom.take[usize::from(to)].most == 0 {
            continue;
        }
        for slot in slots.iter().filter(|slot| !indexed.pinned.contains(*slot)) {
            let from = indexed.owners[slot.index()];
            if freedom.give[usize::from(from)].most > 0 {
                returnable.entry(Route { from, to }).or_default().push(slot.index());
            }
        }
    }
    returnable
}

/// Returns each shard's target slot count, and how many slots return on each route of `returnable`.
fn choose_counts(
    indexed: &IndexedInput<'_>,
    freedom: &Freedom,
    returnable: &BTreeMap<Route, Vec<usize>>,
) -> (Vec<u32>, Vec<u32>) {
    // Each unit of flow is a slot that goes from the source through a donor and a receiver to the sink. A slot that
    // returns to its previous owner takes a free arc between the two. Any other slot passes through the hub, at a
    // cost.
    let entries = freedom.give.len();
    let source = 0;
    let sink = 1;
    let hub = 2;
    let donor = |shard: usize| 3 + shard;
    let receiver = |shard: usize| 3 + entries + shard;
    let total: u32 = freedom.give.iter().map(|amount| amount.preferred).sum();
    // The costs rank three aims. Each cost exceeds all that the lower ones can add up to in `total` slots:
    //
    // 1. Every shard gives and takes its minimum. Each slot beyond that costs `optional_cost`.
    // 2. Slots return to their previous owners. Each other slot costs `non_return_cost`.
    // 3. Shards keep their preferred counts. Each slot beyond those costs 1 at its donor and 1 at its receiver,
    //    hence the factor 2.
    let non_return_cost = 2 * (i64::from(total) + 1);
    let optional_cost = non_return_cost * (i64::from(total) + 1);
    let mut network = Network::new(3 + 2 * entries);
    // Three parallel arcs carry a shard's mandatory slots, those up to its preferred number, and any further ones.
    let split_by_cost = |Amount { least, preferred, most }: Amount| {
        [(least, 0), (preferred - least, optional_cost), (most - preferred, optional_cost + 1)]
    };
    let mut give_arcs = Vec::new();
    let mut take_arcs = Vec::new();
    for (shard, (&give, &take)) in freedom.give.iter().zip(&freedom.take).enumerate() {
        give_arcs.push(split_by_cost(give).map(|(slots, cost)| network.arc(source, donor(shard), slots, cost)));
        if give.most > 0 {
            network.arc(donor(shard), hub, give.most, non_return_cost);
        }
        take_arcs.push(split_by_cost(take).map(|(slots, cost)| network.arc(receiver(shard), sink, slots, cost)));
        if take.most > 0 {
            network.arc(hub, receiver(shard), take.most, 0);
        }
    }
    let mut return_arcs = Vec::new();
    for (route, slots) in returnable {
        let most = u32::try_from(slots.len()).expect("a slot count is at most 16384");
        return_arcs.push(network.arc(donor(usize::from(route.from)), receiver(usize::from(route.to)), most, 0));
    }

    let sent = network.send(source, sink, total);
    assert_eq!(sent, total, "the flow network could not route all required slot moves");
    let sum = |arcs: &[ArcId; 3]| arcs.iter().map(|&arc| network.flow(arc)).sum::<u32>();
    let target = |(shard, &count): (usize, &u32)| count - sum(&give_arcs[shard]) + sum(&take_arcs[shard]);
    let targets = indexed.counts.iter().enumerate().map(target).collect();
    (targets, return_arcs.into_iter().map(|arc| network.flow(arc)).collect())
}

/// Selects `count` of the ascending `slots`, taking the longest contiguous ranges first.
fn take_from_longest_runs(slots: &[usize], count: usize) -> Vec<usize> {
    let mut runs: Vec<&[usize]> = slots.chunk_by(|a, b| a + 1 == *b).collect();
    runs.sort_by_key(|run| std::cmp::Reverse(run.len()));
    runs.into_iter().flatten().copied().take(count).collect()
}

/// Makes the moves that the table `owners` still needs to reach the `desired` counts.
fn move_remaining_slots(indexed: &IndexedInput<'_>, desired: &TargetCounts, owners: Vec<u16>) -> Vec<u16> {
    let targets = desired.targets.iter().chain([&desired.left_unassigned]);
    let mut transfers = Transfers { give: Vec::new(), take: Vec::new() };
    for (count, &target) in indexed.count_slots(&owners).into_iter().zip(targets) {
        transfers.give.push(count.saturating_sub(target));
        transfers.take.push(target.saturating_sub(count));
    }
    if transfers.give.iter().all(|&slots| slots == 0) {
        return owners;
    }
    ranges::choose(&owners, |slot| indexed.pinned.contains(Slot::at(slot)), &transfers)
}

/// The previous owners of moved slots, so that a plan can send them back. The controller builds it from finished plans.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerHistory {
    /// For each shard, the slots that it is the previous owner of.
    previous_owner: BTreeMap<ShardId, SlotSet>,
    /// For each shard, the slots whose latest move went to that shard.
    latest_target: BTreeMap<ShardId, SlotSet>,
    /// The slots whose latest move has been recorded.
    recorded: SlotSet,
    /// Slots that were taken from a lost shard. Their earlier moves are ignored.
    reassigned: SlotSet,
}

impl OwnerHistory {
    /// Records a past move. Call this in reverse chronological order.
    ///
    /// A slot's previous owner is the source of its latest move. The exception is a round trip: if the slot moved from
    /// A to B and back to A, then B held it only temporarily and the slot has no previous owner. The same applies to a
    /// longer trip that ends at A.
    pub fn record_move(&mut self, from: &ShardId, to: &ShardId, ranges: &[SlotRange]) {
        let mut moved = SlotSet::new();
        for range in ranges {
            moved.insert_range(*range);
        }
        if let Some(returned) = self.latest_target.get(from) {
            // This older move took these slots from the shard to which their latest move has returned them.
            let mut round_trips = moved.intersection(returned);
            round_trips.remove_all(&self.reassigned);
            if !round_trips.is_empty() {
                for slots in self.previous_owner.values_mut() {
                    slots.remove_all(&round_trips);
                }
            }
        }
        // For the slots without a record, this is the latest move.
        moved.remove_all(&self.recorded);
        if !moved.is_empty() {
            self.recorded.insert_all(&moved);
            self.previous_owner.entry(from.clone()).or_default().insert_all(&moved);
            self.latest_target.entry(to.clone()).or_default().insert_all(&moved);
        }
    }

    /// Like [`Self::record_move`], for slots that were reassigned because all nodes of shard `from` were dead.
    ///
    /// This never counts as a round trip. If a slot moved from A to B, and fell back to A only because B died, then B
    /// remains its previous owner and regains it after a recovery.
    pub fn record_loss(&mut self, from: &ShardId, to: &ShardId, ranges: &[SlotRange]) {
        self.record_move(from, to, ranges);
        for range in ranges {
            self.reassigned.insert_range(*range);
        }
    }

    /// Returns the slot's previous owner, if known.
    #[must_use]
    pub fn previous_owner(&self, slot: Slot) -> Option<&ShardId> {
        if !self.recorded.contains(slot) {
            return None;
        }
        let (id, _) = self.previous_owner.iter().find(|(_, slots)| slots.contains(slot))?;
        Some(id)
    }

    /// Returns the slots whose previous owner is `shard`.
    fn former_slots(&self, shard: &ShardId) -> Option<&SlotSet> {
        self.previous_owner.get(shard)
    }

    /// Whether no move has been recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.previous_owner.is_empty()
    }
}
