//! Chooses which slots move so that few contiguous ranges remain, given how many slots each shard gives or receives.
//!
//! The planner calls [`choose`] once it knows each shard's new slot count. Any choice of slots then takes the same
//! number of moves, but clients read every range on each refresh of the table, so fewer ranges are better.
//!
//! *Donors* are the shards that give slots, and *receivers* take them. A donor's *surplus* is the number of slots that
//! it has yet to give. A *run*, or *range*, is a stretch of consecutive slots with one owner. A *junction* is the
//! boundary between the runs of two donors.
//!
//! With several receivers the problem is strongly NP-hard, so this is a greedy heuristic. In the examples, each letter
//! is the owner of one slot, and each donor gives 2 slots:
//!
//! 1. `absorb`: receivers take the donor slots next to their own ranges. If A gives to B, `AAAABBBB` becomes
//!    `AABBBBBB`. This step repeats after every later transfer.
//! 2. `assign_whole_runs`: entire donor ranges move, longest first, each to the receiver that it fits best. If A gives
//!    to C, `AABBAAAA` becomes `CCBBAAAA`.
//! 3. `bridge_junctions`: a receiver takes the surplus of two adjacent donors as one range. If A and B give to C,
//!    `AAAABBBB` becomes `AACCCCBB`.
//! 4. `cut_ends`: the remaining slots are cut from the ends of donor ranges. If only A gives to C, `AAAABBBB` becomes
//!    `CCAABBBB`.
//!
//! On small tables, the heuristic runs in four variants: from both ends of the table, and with either of the first two
//! steps first. [`local_search`] then improves the results.
//!
//! A shard is a `u16` index, and a `run: u32` is an index into the linked list [`Runs`]. A run that was merged into its
//! neighbour keeps its index, with a length of 0. An operator can *pin* slots, which are then `fixed` and may not move.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use runs::{OwnerRun, Runs, Segment, Side, Transfers, segments};

mod local_search;
pub(super) mod runs;

/// Try only one variant of the heuristic if the table has more than this many slot ranges: the variants give similar
/// results at that size.
const MULTI_START_RUNS_MAX: usize = 256;

/// Skip local search if the table has more than this many slot ranges: the search is quadratic and gains little at that
/// size.
const LOCAL_SEARCH_RUNS_MAX: usize = 64;

/// Chooses the slots to move and returns the new owner of every slot.
///
/// `owners` has the present shard of each slot. `transfers.give[shard]` and `transfers.take[shard]` say how many slots
/// a shard must give and take. Unassigned slots are treated as those of one more donor, which has the last index.
///
/// Requires that `give` and `take` have equal sums, that no shard does both, and that each donor has enough unpinned
/// slots.
pub(crate) fn choose(owners: &[u16], pinned: impl Fn(usize) -> bool, transfers: &Transfers) -> Vec<u16> {
    assert_eq!(
        transfers.give.iter().sum::<u32>(),
        transfers.take.iter().sum::<u32>(),
        "the numbers of slots to give and to take differ"
    );
    let mut after = Vec::with_capacity(owners.len());
    for (owner, len) in fewest_ranges(&segments(owners, pinned), transfers) {
        after.resize(after.len() + len as usize, owner);
    }
    after
}

/// Runs as many variants of the heuristic as the size of the table allows, and returns the best result.
///
/// `before` is the present table, split wherever the owner or the pin state changes. The result lists
/// `(owner, number of slots)` in slot order.
fn fewest_ranges(before: &[Segment], transfers: &Transfers) -> Vec<OwnerRun> {
    let mut candidates = vec![lay_out(before.iter(), transfers.clone(), Order::AbsorbFirst)];
    let runs = before.chunk_by(|a, b| a.owner == b.owner).count();
    if runs <= MULTI_START_RUNS_MAX {
        candidates.push(lay_out(before.iter(), transfers.clone(), Order::WholeFirst));
        for order in [Order::AbsorbFirst, Order::WholeFirst] {
            // The heuristic breaks ties from the left, so the mirrored table can give another result.
            let mut after = lay_out(before.iter().rev(), transfers.clone(), order);
            after.reverse();
            candidates.push(after);
        }
    }
    // The local search works on the resulting tables. Those can be large even if `before` is small, for example when
    // many shards are added.
    if runs <= LOCAL_SEARCH_RUNS_MAX && candidates.iter().all(|after| ranges(after) <= MULTI_START_RUNS_MAX) {
        return local_search::fewest_ranges(before, transfers, &candidates);
    }
    candidates.into_iter().min_by_key(|after| ranges(after)).expect("there is at least one candidate")
}

/// Counts the ranges of a planned table. Adjacent entries with the same owner are one range.
fn ranges(after: &[OwnerRun]) -> usize {
    after.chunk_by(|a, b| a.0 == b.0).count()
}

/// Which step runs first: `AbsorbFirst` starts with step 1 of the heuristic, and `WholeFirst` with step 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    AbsorbFirst,
    WholeFirst,
}

/// Runs one variant of the heuristic on the segments `before`, and returns the resulting table.
fn lay_out<'a>(before: impl Iterator<Item = &'a Segment>, transfers: Transfers, order: Order) -> Vec<OwnerRun> {
    // Ignore pins on shards that give no slots, because none of their slots can move anyway.
    let fixed = |segment: &Segment| segment.fixed && transfers.give[usize::from(segment.owner)] > 0;
    let runs = Runs::new(before.map(|segment| Segment { fixed: fixed(segment), ..*segment }));
    let mut layout = Layout { runs, transfers, receivers: BTreeSet::new(), queue: BinaryHeap::new() };
    if order == Order::WholeFirst {
        layout.list_receivers();
        layout.assign_whole_runs();
    }
    // Step 1. To *absorb* is to grow a receiver's range into an adjacent donor range.
    layout.queue = layout.runs.alive().filter_map(|run| layout.absorption(run)).map(Reverse).collect();
    layout.absorb();
    layout.list_receivers();
    layout.assign_whole_runs();
    // Steps 3 and 4. The last one completes all transfers, and the earlier ones only save ranges.
    layout.bridge_junctions();
    layout.cut_ends();
    layout.runs.in_order().map(|run| layout.runs.get(run)).map(|run| (run.owner, run.len)).collect()
}

/// A donor's slot range that an adjacent receiver can grow into. Lower values go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Absorption {
    class: AbsorptionClass,
    /// Orders the ranges within a class: entire ranges go shortest first, and parts go largest first.
    size: u32,
    run: u32,
}

/// What an absorption does to the number of ranges, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AbsorptionClass {
    /// The range lies between two ranges of the receiver, so moving it removes two ranges from the table.
    JoinsTwoRanges,
    /// Moving the entire range removes one.
    EntireRange,
    /// Moving a part of the range only shifts a boundary.
    Part,
}

/// The table while the heuristic changes it. `transfers` has the slots that each shard has yet to give or take.
struct Layout {
    runs: Runs,
    transfers: Transfers,
    /// `(slots still needed, shard)` for each receiving shard, in ascending order of need. Among equal needs, the
    /// lowest shard index comes last. The set is empty until `list_receivers` fills it, and `transfer` then keeps it up
    /// to date.
    receivers: BTreeSet<(u32, Reverse<u16>)>,
    /// The ranges that receivers may be able to grow into. An entry can be outdated, so `absorb` checks it again.
    queue: BinaryHeap<Reverse<Absorption>>,
}

impl Layout {
    /// Fills `receivers`. This must run before any step that calls `best_fit` or reads that set.
    fn list_receivers(&mut self) {
        let needy = (0_u16..).zip(&self.transfers.take).filter(|(_, take)| **take > 0);
        self.receivers = needy.map(|(shard, &take)| (take, Reverse(shard))).collect();
    }

    /// Returns how many slots the owner of `run` has yet to give, or 0 if the range is pinned or no longer exists.
    fn surplus_of(&self, run: u32) -> u32 {
        let run = self.runs.get(run);
        if run.len == 0 || run.fixed { 0 } else { self.transfers.give[usize::from(run.owner)] }
    }

    /// Returns how many slots the owner of `run` still needs.
    fn need_of(&self, run: u32) -> u32 {
        self.transfers.take[usize::from(self.runs.get(run).owner)]
    }

    /// Returns the shard on the given `side` of the slot range `run` and how many slots it still needs, or `None` if it
    /// needs none.
    fn receiver(&self, run: u32, side: Side) -> Option<(u16, u32)> {
        let neighbour = self.runs.neighbour(run, side)?;
        let take = self.need_of(neighbour);
        (take > 0).then_some((self.runs.get(neighbour).owner, take))
    }

    /// Rates what an adjacent receiver could take of `run`. Returns `None` if the run has nothing to give, or borders
    /// no shard that needs slots.
    fn absorption(&self, run: u32) -> Option<Absorption> {
        let give = self.surplus_of(run);
        if give == 0 {
            return None;
        }
        let len = self.runs.get(run).len;
        let sides = [self.receiver(run, Side::Left), self.receiver(run, Side::Right)];
        let most = sides.iter().flatten().map(|(_, take)| *take).max()?;
        // Whether the donor can give the entire run, and one of the receivers can take it.
        let whole = len <= give && len <= most;
        let class = match sides {
            [Some((left, _)), Some((right, _))] if whole && left == right => AbsorptionClass::JoinsTwoRanges,
            _ if whole => AbsorptionClass::EntireRange,
            _ => AbsorptionClass::Part,
        };
        // Subtracting from `u32::MAX` puts the largest part first.
        Some(Absorption { class, size: if whole { len } else { u32::MAX - give.min(most) }, run })
    }

    fn enqueue(&mut self, run: Option<u32>) {
        if let Some(absorption) = run.and_then(|run| self.absorption(run)) {
            self.queue.push(Reverse(absorption));
        }
    }

    /// Extends each receiver's slot ranges into adjacent donor ranges until none can grow.
    fn absorb(&mut self) {
        while let Some(Reverse(cached)) = self.queue.pop() {
            // Other transfers may have made this entry worse since it was queued. If so, requeue it, because another
            // may now be better.
            let Some(current) = self.absorption(cached.run) else { continue };
            if current > cached {
                self.queue.push(Reverse(current));
                continue;
            }
            // Of two adjacent receivers, the one that needs more slots grows. A tie goes to the left one.
            let ((owner, take), side) = match [Side::Left, Side::Right].map(|side| self.receiver(cached.run, side)) {
                [Some((_, left_take)), Some(right @ (_, right_take))] if right_take > left_take => (right, Side::Right),
                [Some(left), _] => (left, Side::Left),
                [None, right] => (right.expect("the slot range borders a shard that needs slots"), Side::Right),
            };
            // The range grows until the donor, the receiver or the run has no slots left for it.
            let count = self.surplus_of(cached.run).min(take).min(self.runs.get(cached.run).len);
            self.transfer(cached.run, side, count, owner);
        }
    }

    /// Gives `count` slots from one end of the slot range `run` to shard `to`. Queues the adjacent ranges so that
    /// `absorb` can extend the transferred range into them.
    fn transfer(&mut self, run: u32, side: Side, count: u32, to: u16) {
        let old = self.runs.get(run);
        assert!(0 < count && count <= old.len, "the slot count to transfer is 0 or exceeds the range's length");
        self.transfers.give[usize::from(old.owner)] -= count;
        let take = &mut self.transfers.take[usize::from(to)];
        let was_listed = self.receivers.remove(&(*take, Reverse(to)));
        if was_listed && *take > count {
            self.receivers.insert((*take - count, Reverse(to)));
        }
        *take -= count;
        let sub_range =
            if count == old.len { self.runs.give_whole(run, to) } else { self.runs.give_end(run, side, count, to) };
        let before = self.runs.neighbour(sub_range, Side::Left);
        let after = self.runs.neighbour(sub_range, Side::Right);
        self.enqueue(before);
        self.enqueue(after);
        if count < old.len {
            // Queue the rest of the range too, because its other end may border another shard that needs slots.
            self.enqueue(Some(run));
        }
    }

    /// Among the shards that still need at least `count` slots, returns the one that needs the fewest. Returns `None`
    /// if no shard needs that many.
    fn best_fit(&self, count: u32) -> Option<u16> {
        // `Reverse(u16::MAX)` is the lowest second field and `Reverse(0)` the highest, so these bounds select by need
        // alone.
        let (take, _) = *self.receivers.range((count, Reverse(u16::MAX))..).next()?;
        // If several shards need that many, take the one with the lowest index.
        let lowest = self.receivers.range(..=(take, Reverse(0))).next_back();
        lowest.map(|(_, Reverse(shard))| *shard)
    }

    /// Moves entire slot ranges, longest first. Each goes to the shard that needs the fewest slots but has room for it.
    fn assign_whole_runs(&mut self) {
        let is_whole = |&run: &u32| self.runs.get(run).len <= self.surplus_of(run);
        let mut whole: Vec<u32> = self.runs.alive().filter(is_whole).collect();
        whole.sort_by_key(|&run| (Reverse(self.runs.get(run).len), self.runs.get(run).first));
        for run in whole {
            let len = self.runs.get(run).len;
            // Check the range again, because earlier transfers may have merged it into a neighbour, which leaves it a
            // length of 0, or have used up its owner's surplus.
            if len > 0
                && self.surplus_of(run) >= len
                && let Some(to) = self.best_fit(len)
            {
                self.transfer(run, Side::Left, len, to);
                self.absorb();
            }
        }
    }

    /// Pairs adjacent shards that must both give slots, and moves the surplus of both as one range that spans their
    /// boundary. Shards with the fewest possible partners are paired first.
    ///
    /// For example, donors A and B must give 2 slots each to C. The table `AAAABBBB` then becomes `AACCCCBB`, which has
    /// one new range instead of two.
    fn bridge_junctions(&mut self) {
        let mut junctions = Junctions::new(self);
        while let Some((left, right)) = junctions.next(self) {
            let left_give = self.surplus_of(left);
            let Some(to) = self.best_fit(left_give + self.surplus_of(right)) else { continue };
            self.transfer(left, Side::Right, left_give, to);
            // The second donor is now adjacent to the receiver, so `absorb` transfers its slots.
            self.absorb();
        }
    }

    /// Returns whether one new range across the boundary of `left` and `right` could take all slots that their owners
    /// have yet to give.
    fn bridgeable(&self, left: u32, right: u32) -> bool {
        let left_give = self.surplus_of(left);
        let right_give = self.surplus_of(right);
        // Each donor must have a surplus that is shorter than its run. Step 2 is the one that moves entire runs.
        if !(1..self.runs.get(left).len).contains(&left_give) || !(1..self.runs.get(right).len).contains(&right_give) {
            return false;
        }
        let are_adjacent = self.runs.neighbour(left, Side::Right) == Some(right);
        are_adjacent && self.best_fit(left_give + right_give).is_some()
    }

    /// Cuts the remaining slots from the ends of donor ranges. The receiver that needs the most slots takes them from a
    /// donor with exactly that surplus, or else from the donor with the largest surplus.
    fn cut_ends(&mut self) {
        // Each donor's unpinned runs.
        let mut owned: Vec<Vec<u32>> = vec![Vec::new(); self.transfers.give.len()];
        for run in self.runs.in_order().filter(|&run| self.surplus_of(run) > 0) {
            owned[usize::from(self.runs.get(run).owner)].push(run);
        }
        let surpluses = (0_u16..).zip(&self.transfers.give).filter(|(_, give)| **give > 0);
        // `(slots still to give, shard)` for each donor. The counts can become stale, because `absorb` also takes slots
        // from these shards.
        let mut donors: BTreeSet<(u32, Reverse<u16>)> =
            surpluses.map(|(shard, &give)| (give, Reverse(shard))).collect();
        while let Some(&(take, Reverse(to))) = self.receivers.last() {
            // A donor whose surplus equals the need finishes both shards at once.
            let fitting = donors.range((take, Reverse(u16::MAX))..=(take, Reverse(0))).next_back();
            let donor = *fitting.or_else(|| donors.last()).expect("a donor remains while a shard needs slots");
            donors.remove(&donor);
            let (give, Reverse(from)) = donor;
            // If the entry is stale, skip the cut. The donor is listed again below with its true surplus.
            if self.transfers.give[usize::from(from)] == give {
                self.cut(&mut owned[usize::from(from)], give, take, to);
                self.absorb();
            }
            let surplus = self.transfers.give[usize::from(from)];
            if surplus > 0 {
                donors.insert((surplus, Reverse(from)));
            }
        }
    }

    /// Gives shard `to` up to `min(give, take)` consecutive slots from one of the donor's slot ranges, listed in
    /// `owned`.
    fn cut(&mut self, owned: &mut Vec<u32>, give: u32, take: u32, to: u16) {
        // Drop the runs that the donor no longer owns. Receivers own them now, so `surplus_of` returns 0 for them.
        owned.retain(|&run| self.surplus_of(run) == give);
        let count = give.min(take);
        // Cut from the shortest range that is long enough. If none is, take the longest range entirely.
        let long_enough = owned.iter().filter(|&&run| self.runs.get(run).len >= count);
        let choice = long_enough.min_by_key(|&&run| self.runs.get(run).len);
        let longest = || owned.iter().max_by_key(|&&run| self.runs.get(run).len);
        let run = *choice.or_else(longest).expect("a shard that must give slots owns an unpinned range");
        let count = count.min(self.runs.get(run).len);
        let other_donor = |side| self.runs.neighbour(run, side).is_some_and(|neighbour| self.surplus_of(neighbour) > 0);
        // Choose the end to cut from:
        //
        // - If the receiver needs more slots, an end that borders another donor lets the new range grow into that
        //   donor.
        // - Otherwise, such an end should be left for another receiver.
        //
        // The left end is taken if it suits the case. If not, the right end is taken without a test.
        let needs_more = take > count;
        let side = if other_donor(Side::Left) == needs_more { Side::Left } else { Side::Right };
        self.transfer(run, side, count, to);
    }
}

/// Chooses the junctions for step 3. A donor gives its whole surplus at one junction, so this is a greedy matching of
/// adjacent donors. A donor's *degree* is the number of its junctions that a new range could still span.
struct Junctions {
    /// Each donor shard's boundaries with other donors, as the indexes of the two adjacent slot ranges.
    of: Vec<Vec<(u32, u32)>>,
    /// `(degree, donor)`, the lowest degree first. A degree can be outdated, so `next` checks it again.
    queue: BinaryHeap<Reverse<(usize, u16)>>,
    /// The donors whose boundaries must be recounted, because an adjacent donor has just been paired.
    to_recount: Vec<u16>,
}

impl Junctions {
    fn new(layout: &Layout) -> Self {
        let mut of = vec![Vec::new(); layout.transfers.give.len()];
        for left in layout.runs.in_order() {
            if let Some(right) = layout.runs.neighbour(left, Side::Right)
                && layout.bridgeable(left, right)
            {
                for run in [left, right] {
                    of[usize::from(layout.runs.get(run).owner)].push((left, right));
                }
            }
        }
        let queue = (0_u16..).zip(&of).filter(|(_, j)| !j.is_empty()).map(|(d, j)| Reverse((j.len(), d))).collect();
        Self { of, queue, to_recount: Vec::new() }
    }

    /// Returns the next boundary to span: that between the donor with the fewest boundaries and its neighbour with the
    /// fewest. Pairing those first leaves the most choices for the others.
    fn next(&mut self, layout: &Layout) -> Option<(u32, u32)> {
        for donor in std::mem::take(&mut self.to_recount) {
            let degree = self.refresh(layout, donor);
            if degree > 0 {
                self.queue.push(Reverse((degree, donor)));
            }
        }
        while let Some(Reverse((degree, donor))) = self.queue.pop() {
            // A donor without junctions drops out. One whose degree has fallen is queued again with its true degree.
            let current = self.refresh(layout, donor);
            if current > 0 && current < degree {
                self.queue.push(Reverse((current, donor)));
            } else if current > 0 {
                let partner = |&junction: &(u32, u32)| self.partner_degree(layout, donor, junction);
                let chosen = self.of[usize::from(donor)].iter().copied().min_by_key(partner)?;
                // Both donors are now paired. Remove their other junctions, which lowers the degrees of their
                // neighbours.
                for run in [chosen.0, chosen.1] {
                    let leaving = std::mem::take(&mut self.of[usize::from(layout.runs.get(run).owner)]);
                    self.to_recount
                        .extend(leaving.iter().flat_map(|&(l, r)| [l, r]).map(|run| layout.runs.get(run).owner));
                }
                return Some(chosen);
            }
        }
        None
    }

    /// Drops the donor's boundaries that a new range can no longer span, and returns how many remain.
    fn refresh(&mut self, layout: &Layout, donor: u16) -> usize {
        let of = &mut self.of[usize::from(donor)];
        of.retain(|&(left, right)| layout.bridgeable(left, right));
        of.len()
    }

    /// Returns the degree of the donor on the other side of the junction from `donor`.
    fn partner_degree(&self, layout: &Layout, donor: u16, (left, right): (u32, u32)) -> usize {
        let left = layout.runs.get(left).owner;
        let partner = if left == donor { layout.runs.get(right).owner } else { left };
        self.of[usize::from(partner)].len()
    }
}
