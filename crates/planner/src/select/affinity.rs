//! Moves slots back to their previous owners without adding moves, so that a drained shard regains its old slots when
//! it becomes active again.
//!
//! A plan with the fewest moves usually has some freedom in the slot counts. For example, 16,384 slots on three shards
//! leave one of them with 5,462 instead of 5,461, and it can be any of them. A minimum-cost flow uses that freedom to
//! return as many slots as possible.

use std::collections::BTreeMap;

use slotkeeper_core::domain::Slot;

use super::history::OwnerHistory;
use crate::min_cost_flow::{ArcId, Network};
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::targets::Bands;
use crate::ranges;
use crate::ranges::runs::Transfers;

/// Chooses the new owner of every slot so that as many slots as possible move back to their previous owners.
///
/// `desired` has the slot count that the planner intends for each shard, and is updated to the counts chosen here. The
/// result has one shard index per slot, where the number of shards stands for "unassigned". A slot in `indexed.pinned`
/// keeps its owner. Returns `None`, and leaves `desired` unchanged, if no slot can move back.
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
