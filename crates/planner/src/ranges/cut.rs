//! The last step of choosing slots: cuts what the donors have yet to give from the ends of their runs. For example, if
//! A gives 2 slots to C, `AAAABBBB` becomes `CCAABBBB`.

use super::layout::Layout;
use super::runs::Side;
use super::shards_by_count::{ShardCount, ShardsByCount};

/// Completes all transfers. The receiver that needs the most slots takes them from a donor with exactly that surplus,
/// which finishes both shards at once, or else from the donor with the largest surplus.
pub(super) fn cut_ends(layout: &mut Layout) {
    let mut runs_by_donor: Vec<Vec<u32>> = vec![Vec::new(); layout.transfers.give.len()];
    for run in layout.runs.in_order().filter(|&run| layout.surplus_of(run) > 0) {
        runs_by_donor[usize::from(layout.owner(run))].push(run);
    }
    let mut donors = ShardsByCount::new(&layout.transfers.give);
    while let Some(receiver) = layout.receivers.find_largest() {
        let donor = donors.find_exactly(receiver.count).or_else(|| donors.find_largest());
        let donor = donor.expect("a donor remains while a shard needs slots");
        let from = usize::from(donor.shard);
        // After each cut, the receiver also absorbs adjacent slots of other donors, which outdates their counts.
        let is_up_to_date = layout.transfers.give[from] == donor.count;
        if is_up_to_date {
            cut(layout, &mut runs_by_donor[from], donor.count, receiver);
        }
        donors.remove(donor.shard, donor.count);
        donors.insert(donor.shard, layout.transfers.give[from]);
    }
}

/// Gives `receiver` consecutive slots from one of the `runs` of a donor that has yet to give `surplus` slots.
fn cut(layout: &mut Layout, runs: &mut Vec<u32>, surplus: u32, receiver: ShardCount) {
    // Drop the runs that receivers have taken meanwhile, whose surplus is 0.
    runs.retain(|&run| layout.surplus_of(run) == surplus);
    let wanted = surplus.min(receiver.count);
    let run = choose_run(layout, runs, wanted);
    let count = wanted.min(layout.run_len(run));

    // A receiver that needs more slots should border another donor, so that it can grow into that one. Any other
    // receiver should leave such a place to the next. The right end is the fallback in both cases.
    let needs_more = receiver.count > count;
    let has_donor_on_left = layout.runs.neighbour(run, Side::Left).is_some_and(|left| layout.surplus_of(left) > 0);
    let side = match (needs_more, has_donor_on_left) {
        (true, true) | (false, false) => Side::Left,
        (true, false) | (false, true) => Side::Right,
    };
    layout.transfer_and_absorb(run, side, count, receiver.shard);
}

/// Returns the shortest run with at least `wanted` slots, or else the longest run.
fn choose_run(layout: &Layout, runs: &[u32], wanted: u32) -> u32 {
    let long_enough = runs.iter().filter(|&&run| layout.run_len(run) >= wanted);
    let shortest = long_enough.min_by_key(|&&run| layout.run_len(run));
    let longest = || runs.iter().max_by_key(|&&run| layout.run_len(run));
    *shortest.or_else(longest).expect("a shard that must give slots owns an unpinned range")
}
