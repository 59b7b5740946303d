//! Moves slots back to their previous owners without adding moves, so that a drained shard regains its old slots when
//! it becomes active again.
//!
//! The controller builds an [`OwnerHistory`] from finished plans. A *donor* is a shard that gives slots in the new
//! plan, and a *receiver* one that takes slots. The planner usually has some freedom in their counts. For example,
//! 16,384 slots on three shards leave one of them with 5,462 instead of 5,461, and it can be any of them. [`owners`]
//! uses that freedom:
//!
//! 1. Compute how many slots each shard may give or take in a plan with the fewest moves.
//! 2. List the slots that could return to their previous owners.
//! 3. Choose the counts by a minimum-cost flow. It first maximizes the slots that return, and then stays close to the
//!    counts that the planner would choose without a history.
//! 4. Move the returning slots, and let `ranges::choose` select the remaining ones.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ShardId, Slot, SlotRange, SlotSet};

use crate::min_cost_flow::{ArcId, Network};
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::targets::Bands;
use crate::ranges;
use crate::ranges::runs::Transfers;

/// The previous owners of moved slots.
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
        for slot in ranges.iter().flat_map(|range| range.slots()) {
            let is_latest_move = self.recorded.insert(slot);
            if is_latest_move {
                self.previous_owner.entry(from.clone()).or_default().insert(slot);
                self.latest_target.entry(to.clone()).or_default().insert(slot);
            } else if !self.reassigned.contains(slot)
                && self.latest_target.get(from).is_some_and(|slots| slots.contains(slot))
            {
                // This older move took the slot from the shard to which its latest move has returned it.
                self.previous_owner.values_mut().for_each(|slots| _ = slots.remove(slot));
            }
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

    /// Whether no move has been recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.previous_owner.is_empty()
    }
}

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
    let bounds = TransferBounds::of(indexed, desired);
    let returnable = returnable(indexed, &bounds, history);
    if returnable.is_empty() {
        return None;
    }
    let (targets, returning) = bounds.solve(indexed, &returnable);
    desired.targets = targets;
    let mut owners = indexed.owners.clone();
    // `returning` has one count per entry of `returnable`, in the same order.
    for (&(_, to), (slots, count)) in returnable.keys().zip(returnable.values().zip(returning)) {
        for slot in first_of_long_runs(slots, count as usize) {
            owners[slot] = to;
        }
    }
    // Work out what each shard must still give or take after the returns. The last entry is for unassigned slots.
    let counts = indexed.count_slots(&owners);
    let left = counts.iter().zip(desired.targets.iter().chain([&desired.left_unassigned]));
    let (give, take): (Vec<u32>, Vec<u32>) =
        left.map(|(count, target)| (count.saturating_sub(*target), target.saturating_sub(*count))).unzip();
    if give.iter().all(|&slots| slots == 0) {
        return Some(owners);
    }
    Some(ranges::choose(&owners, |slot| indexed.pinned.contains(Slot::at(slot)), &Transfers { give, take }))
}

/// `[minimum, preferred, maximum]` slots that each shard gives and receives. The preferred number is the planner's
/// choice without a history. After the shards comes one more entry: the unassigned slots, which act as a donor.
struct TransferBounds {
    give: Vec<[u32; 3]>,
    take: Vec<[u32; 3]>,
}

impl TransferBounds {
    /// Computes how many slots each shard may give or receive without exceeding the minimum number of moves.
    fn of(indexed: &IndexedInput<'_>, desired: &TargetCounts) -> Self {
        // `lo..=hi` are the slot counts that each shard can end with in a plan with the fewest moves.
        let Bands { lo, hi } =
            desired.bands.narrow_to_fewest_moves(&indexed.counts, indexed.unassigned - desired.left_unassigned);
        let mut give = Vec::new();
        let mut take = Vec::new();
        for (i, &count) in indexed.counts.iter().enumerate() {
            let target = desired.targets[i];
            give.push([hi[i], target, lo[i]].map(|after| count.saturating_sub(after)));
            take.push([lo[i], target, hi[i]].map(|after| after.saturating_sub(count)));
        }
        give.push([indexed.unassigned - desired.left_unassigned; 3]);
        take.push([0; 3]);
        Self { give, take }
    }

    /// Returns each shard's target slot count and, for each shard pair in `returnable`, how many slots move back to
    /// their previous owner.
    fn solve(&self, indexed: &IndexedInput<'_>, returnable: &BTreeMap<(u16, u16), Vec<usize>>) -> (Vec<u32>, Vec<u32>) {
        // Each unit of flow is a slot that goes from the source through a donor and a receiver to the sink. A slot that
        // returns to its previous owner takes a free arc between the two. Any other slot passes through the hub, at a
        // cost.
        let entries = self.give.len();
        let source = 0;
        let sink = 1;
        let hub = 2;
        let donor = |shard: usize| 3 + shard;
        let receiver = |shard: usize| 3 + entries + shard;
        let total: u32 = self.give.iter().map(|[_, preferred, _]| preferred).sum();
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
        let split_by_cost = |[least, preferred, most]: [u32; 3]| {
            [(least, 0), (preferred - least, optional_cost), (most - preferred, optional_cost + 1)]
        };
        let mut sources = Vec::new();
        let mut sinks = Vec::new();
        for (shard, (&give, &take)) in self.give.iter().zip(&self.take).enumerate() {
            sources.push(split_by_cost(give).map(|(slots, cost)| network.arc(source, donor(shard), slots, cost)));
            let [.., give_max] = give;
            if give_max > 0 {
                network.arc(donor(shard), hub, give_max, non_return_cost);
            }
            sinks.push(split_by_cost(take).map(|(slots, cost)| network.arc(receiver(shard), sink, slots, cost)));
            let [.., take_max] = take;
            if take_max > 0 {
                network.arc(hub, receiver(shard), take_max, 0);
            }
        }
        let pairs: Vec<_> = returnable
            .iter()
            .map(|(&(from, to), slots)| {
                let most = u32::try_from(slots.len()).expect("a slot count is at most 16384");
                network.arc(donor(usize::from(from)), receiver(usize::from(to)), most, 0)
            })
            .collect();
        let sent = network.send(source, sink, total);
        assert_eq!(sent, total, "the flow network could not route all required slot moves");
        let sum = |arcs: &[ArcId; 3]| arcs.iter().map(|&arc| network.flow(arc)).sum::<u32>();
        let target = |(i, &count): (usize, &u32)| count - sum(&sources[i]) + sum(&sinks[i]);
        let targets = indexed.counts.iter().enumerate().map(target).collect();
        (targets, pairs.into_iter().map(|pair| network.flow(pair)).collect())
    }
}

/// Lists the slots that could move back to their previous owner, keyed by `(current owner, previous owner)`.
fn returnable(
    indexed: &IndexedInput<'_>,
    bounds: &TransferBounds,
    history: &OwnerHistory,
) -> BTreeMap<(u16, u16), Vec<usize>> {
    let mut returnable: BTreeMap<(u16, u16), Vec<usize>> = BTreeMap::new();
    for (to, shard) in (0_u16..).zip(indexed.shards) {
        let Some(slots) = history.previous_owner.get(&shard.id) else { continue };
        let [.., take_max] = bounds.take[usize::from(to)];
        if take_max == 0 {
            continue;
        }
        for slot in slots.iter().filter(|slot| !indexed.pinned.contains(*slot)) {
            let from = indexed.owners[slot.index()];
            let [.., give_max] = bounds.give[usize::from(from)];
            if give_max > 0 {
                returnable.entry((from, to)).or_default().push(slot.index());
            }
        }
    }
    returnable
}

/// Selects `count` of the ascending `slots`, taking the longest contiguous ranges first.
fn first_of_long_runs(slots: &[usize], count: usize) -> Vec<usize> {
    let mut runs: Vec<&[usize]> = slots.chunk_by(|a, b| a + 1 == *b).collect();
    runs.sort_by_key(|run| std::cmp::Reverse(run.len()));
    runs.into_iter().flatten().copied().take(count).collect()
}
