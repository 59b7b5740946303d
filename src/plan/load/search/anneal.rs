//! Simulated annealing (Kirkpatrick, Gelatt and Vecchi, 1983) for assignments that use more moves than the lower bound
//! or leave a shard outside its *band* (its allowed load range).
//!
//! Each round anneals the owners of the large slots, then levels the small slots greedily. A round that worsens the
//! assignment is reverted. The seed and step counts are fixed, so results are deterministic.

use std::ops::RangeInclusive;

use super::branch_and_bound::{EFFORT, ProvenBound};
use super::{fixup, merge_moves};
use crate::plan::load::assignment::{Assignment, FULL_SEARCH_SHARDS_MAX};
use crate::plan::load::ranking::Ranking;
use crate::plan::load::sets::SparseSet;

struct Round {
    /// The number of proposed changes.
    steps: usize,
    /// A slot is large if its load is at least the mean band width divided by this value.
    part: u64,
    /// The initial temperature, on the scale of [`MOVE`].
    temperature: i64,
    /// Whether to start from the original owners instead of the best assignment so far.
    restart: bool,
}

/// The initial rounds. 100,000 steps take about 10 ms.
const ROUNDS: [Round; 5] = [
    Round { steps: 200_000, part: 1, temperature: 700, restart: true },
    Round { steps: 100_000, part: 1, temperature: 350, restart: false },
    Round { steps: 50_000, part: 4, temperature: 100, restart: false },
    restart_round(2, 700),
    restart_round(4, 300),
];

/// The rounds that repeat after [`ROUNDS`]. The lower the temperature, the higher the penalty for a shard outside its
/// band.
const RESTART_ROUNDS: [Round; 11] = [
    restart_round(1, 300),
    restart_round(4, 100),
    restart_round(2, 400),
    restart_round(1, 700),
    restart_round(1, 700),
    restart_round(2, 700),
    restart_round(4, 1000),
    restart_round(1, 700),
    restart_round(2, 1000),
    restart_round(8, 400),
    restart_round(2, 500),
];

/// Restarts escape a poor local minimum more reliably than longer runs do.
const fn restart_round(part: u64, temperature: i64) -> Round {
    Round { steps: 400_000, part, temperature, restart: true }
}

/// The maximum number of rounds while any shard is outside its band. It is low because there may be no solution.
const ROUNDS_WHEN_INFEASIBLE: usize = 8;

/// The maximum number of rounds while the move count is more than 10% above the lower bound.
const ROUNDS_MAX: usize = 49;

/// The maximum number of rounds for a plan with fewer than [`FEW_MOVES`] moves. One extra move already puts such a plan
/// more than 10% above the lower bound, and further rounds rarely help.
const ROUNDS_WHEN_FEW: usize = ROUNDS_WHEN_INFEASIBLE + 2;
const FEW_MOVES: u32 = 10;

/// The schedule for more than [`FULL_SEARCH_SHARDS_MAX`] shards.
const WITH_MANY_SHARDS: [Round; 2] = [
    Round { steps: 100_000, part: 1, temperature: 500, restart: false },
    Round { steps: 200_000, part: 1, temperature: 700, restart: true },
];
const WITH_MANY_SHARDS_WHEN_HOT: [Round; 1] = [Round { steps: 50_000, part: 1, temperature: 700, restart: true }];

/// The maximum number of rounds once the move count is within 10% of the lower bound.
const ROUNDS_WHEN_NEAR: usize = 3;

/// The only round that runs if there are hot slots. The lower bound is then too weak to tell when to stop.
const WHEN_HOT: [Round; 1] = [Round { steps: 100_000, part: 1, temperature: 700, restart: true }];

/// A round runs at most this many steps per slot, which shortens it on small tables.
const STEPS_PER_SLOT: usize = 500;

/// A round has this many stages. Each removes `1 / COOLING` of the temperature, so the round ends at about a tenth of
/// its initial temperature.
const STAGES: usize = 32;
const COOLING: i64 = 14;

/// The fixed-point scale of the temperature.
const TEMPERATURE_SCALE: i64 = 256;

/// Scales the penalty for an excess or deficit of load that small slots cannot correct. At this temperature, each
/// quarter of the mean band width costs as much as one move. The penalty grows as the temperature falls.
const REFERENCE_TEMPERATURE: i64 = 700;

/// The number of slots sampled when searching for a swap partner.
const TRIES: usize = 4;

/// Anneals until the move count reaches the lower bound or the rounds run out. The lower bound may itself be too low,
/// so branch and bound tries to raise `proven` between rounds.
pub(crate) fn improve(assignment: &mut Assignment<'_>, ranking: &Ranking, proven: &mut ProvenBound) {
    let shards =
        (0_u16..).take(assignment.load.len()).filter(|&shard| assignment.is_weighted(usize::from(shard))).collect();
    let mut search = Search { shards, rng: 0x9E37_79B9_7F4A_7C15 };
    let (is_hot, is_full_search) = (!assignment.bands.hot.is_empty(), assignment.load.len() <= FULL_SEARCH_SHARDS_MAX);
    let (rounds, more) = match (is_full_search, is_hot) {
        (true, false) => (&ROUNDS[..], ROUNDS_MAX - ROUNDS.len()),
        (true, true) => (&WHEN_HOT[..], 0),
        (false, false) => (&WITH_MANY_SHARDS[..], 0),
        (false, true) => (&WITH_MANY_SHARDS_WHEN_HOT[..], 0),
    };
    for (nth, round) in rounds.iter().chain(RESTART_ROUNDS.iter().cycle().take(more)).enumerate() {
        if nth == 1 && assignment.is_feasible() && !assignment.is_optimal(proven.moves) {
            proven.tighten(assignment, ranking, assignment.moves(), EFFORT);
        }
        if nth == ROUNDS_WHEN_INFEASIBLE && assignment.is_feasible() {
            proven.tighten(assignment, ranking, acceptable_bound(assignment), 32 * EFFORT);
        }
        if assignment.is_optimal(proven.moves) || nth >= round_limit(assignment, proven.moves) {
            return;
        }
        let (before, mark) = (assignment.cost(), assignment.journal.len());
        if round.restart {
            fixup::revert_all(assignment);
        }
        let owner = search.anneal(Candidate::new(assignment, ranking, round.part), round);
        for (slot, owner) in (0_u16..).zip(owner) {
            if owner != assignment.owner[usize::from(slot)] {
                assignment.transfer(slot, usize::from(owner));
            }
        }
        assignment.level();
        fixup::counts(assignment);
        fixup::revert_redundant(assignment);
        merge_moves::join(assignment);
        fixup::revert_redundant(assignment);
        if assignment.cost() > before {
            assignment.revert(mark);
            if nth == 0 {
                merge_moves::join(assignment);
                fixup::revert_redundant(assignment);
            }
        }
    }
    if is_hot && is_full_search && assignment.is_feasible() {
        proven.tighten(assignment, ranking, acceptable_bound(assignment), EFFORT / 4);
    }
}

/// Returns the smallest bound that puts the plan within 10% of optimal.
fn acceptable_bound(assignment: &Assignment<'_>) -> u32 {
    (10 * assignment.moves()).div_ceil(11)
}

fn round_limit(assignment: &Assignment<'_>, bound: u32) -> usize {
    match () {
        () if !assignment.is_feasible() => ROUNDS_WHEN_INFEASIBLE,
        () if bound < acceptable_bound(assignment) && assignment.moves() < FEW_MOVES => ROUNDS_WHEN_FEW,
        () if bound < acceptable_bound(assignment) => ROUNDS_MAX,
        () if assignment.load.len() > FULL_SEARCH_SHARDS_MAX => 1,
        () => ROUNDS_WHEN_NEAR,
    }
}

struct Search {
    /// The shards with a positive weight.
    shards: Vec<u16>,
    rng: u64,
}

impl Search {
    /// Runs one round with the Metropolis acceptance rule and returns the final owners.
    fn anneal(&mut self, mut candidate: Candidate, round: &Round) -> Vec<u16> {
        let steps = round.steps.min(STEPS_PER_SLOT * candidate.moved.limit()) / STAGES;
        let mut temperature = round.temperature * TEMPERATURE_SCALE;
        for _ in 0..STAGES {
            candidate.set_granularity(4 * REFERENCE_TEMPERATURE * TEMPERATURE_SCALE / temperature, &self.shards);
            for step in 0..steps {
                if let Some(change) = self.change(&candidate, step) {
                    let cost_delta = candidate.cost_delta(&change);
                    if cost_delta <= 0
                        || cost_delta * MOVE < temperature / TEMPERATURE_SCALE * self.acceptance_threshold()
                    {
                        candidate.apply(&change);
                    }
                }
            }
            temperature -= temperature / COOLING;
        }
        candidate.owners()
    }

    /// Returns the next pseudo-random number (xorshift*).
    fn next(&mut self) -> u64 {
        self.rng ^= self.rng << 13;
        self.rng ^= self.rng >> 7;
        self.rng ^= self.rng << 17;
        self.rng.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    fn below(&mut self, n: usize) -> usize {
        usize::try_from(((self.next() >> 32) * n as u64) >> 32).expect("below n")
    }

    fn one_of(&mut self, list: &[u16]) -> Option<u16> {
        (!list.is_empty()).then(|| list[self.below(list.len())])
    }

    fn random_shard(&mut self) -> Option<usize> {
        let at = self.below(self.shards.len());
        self.shards.get(at).map(|&shard| usize::from(shard))
    }

    /// Returns approximately `-log₂(U) · MOVE` for uniform `U` in (0, 1).
    fn acceptance_threshold(&mut self) -> i64 {
        let bits = self.next() | 1;
        let zeros = bits.leading_zeros();
        let fraction = (bits << zeros << 1) >> 54;
        (i64::from(zeros) + 1) * MOVE - fraction.cast_signed()
    }

    /// Proposes a change. If `step` is even, first tries a swap that brings a shard into its band.
    fn change(&mut self, candidate: &Candidate, step: usize) -> Option<Change> {
        if step.is_multiple_of(2)
            && let Some(change) = self.fixing_swap(candidate)
        {
            return Some(change);
        }
        match step % 5 {
            0 | 1 => self.random_move(candidate),
            2 => self.random_redirect(candidate),
            _ => self.random_revert(candidate),
        }
    }

    /// Picks a shard outside its band and a slot that moved to or from it. Proposes to swap that slot so that the shard
    /// enters its band, either with another moved slot or with an unmoved slot of the same original owner.
    fn fixing_swap(&mut self, candidate: &Candidate) -> Option<Change> {
        let shard = usize::from(self.one_of(candidate.fixable.entries())?);
        let slot = self.one_of(&candidate.slots[shard].moves)?;
        let state = &candidate.shards[shard];
        let is_above = state.load > state.hi;
        let (least, most) = if is_above {
            (state.load - state.hi, state.load - state.lo)
        } else {
            (state.lo - state.load, state.hi - state.load)
        };
        let (load, is_here) = (candidate.load(slot), candidate.owner(slot) == shard);
        // The partner's load must differ by `least..=most`.
        let smaller = is_here == is_above;
        let fitting =
            if smaller { load.saturating_sub(most)..=load.checked_sub(least)? } else { load + least..=load + most };
        let other = if self.below(2) == 0 {
            candidate.between(candidate.return_shard(slot)?, &fitting, self.below(3))?
        } else {
            let fits = |&other: &u16| {
                let (owner, origin) = (candidate.owner(other), candidate.return_shard(other));
                let apart = owner != shard && origin != Some(shard) && candidate.return_shard(slot) != Some(owner);
                apart && fitting.contains(&candidate.load(other))
            };
            (0..TRIES).filter(|_| is_here).find_map(|_| self.one_of(candidate.moved.entries()).filter(fits))?
        };
        Some(if smaller { candidate.swap_slots(slot, other) } else { candidate.swap_slots(other, slot) })
    }

    /// Moves an unmoved slot, with a bias toward larger slots and out-of-band shards.
    fn random_move(&mut self, candidate: &Candidate) -> Option<Change> {
        let (mut from, mut to) = (self.random_shard()?, self.random_shard()?);
        if self.below(4) > 0
            && let Some(shard) = self.one_of(candidate.outside.entries()).map(usize::from)
        {
            *if candidate.shards[shard].load > candidate.shards[shard].hi { &mut from } else { &mut to } = shard;
        }
        let own = &candidate.slots[from].own;
        let slot = *own.get(self.below(own.len()).min(self.below(own.len())))?;
        (from != to && candidate.is_at_origin(slot)).then(|| candidate.move_slot(slot, to, 1))
    }

    /// Sends an already moved slot to a different shard.
    fn random_redirect(&mut self, candidate: &Candidate) -> Option<Change> {
        let (slot, to) = (self.one_of(candidate.moved.entries())?, self.random_shard()?);
        (to != candidate.owner(slot) && candidate.return_shard(slot) != Some(to))
            .then(|| candidate.move_slot(slot, to, 0))
    }

    /// Returns a moved slot to its original owner.
    fn random_revert(&mut self, candidate: &Candidate) -> Option<Change> {
        let slot = self.one_of(candidate.moved.entries())?;
        Some(candidate.move_slot(slot, candidate.return_shard(slot)?, -1))
    }
}

/// The fixed-point cost of one move.
const MOVE: i64 = 1 << 10;

/// Caps a shard's cost so that sums cannot overflow.
const PART_MAX: u64 = 1 << 36;

/// The fixed extra cost of a shard whose load is outside its band.
const OUT_OF_BAND_PENALTY: i64 = MOVE / 8;

/// Of the total costs of overloaded and of underloaded shards, the larger counts in full and the smaller is divided by
/// this value. One move can often reduce both, but not every donor has a slot that suits every receiver.
const MINOR_SIDE_DIVISOR: i64 = 4;

/// The annealing state: owners for the large slots, and an estimate of the resulting move count.
///
/// The load of a small slot is less than the width of a band, so small slots can be moved greedily afterwards without
/// overshooting the band. The estimate only counts how many such moves each shard needs.
struct Candidate {
    slot_states: Vec<SlotState>,
    shards: Vec<ShardState>,
    slots: Vec<ShardSlots>,
    /// Slots that are not at their original owner.
    moved: SparseSet,
    /// The shards whose load is outside their band.
    outside: SparseSet,
    /// The shards in `outside` that are the source or target of a move.
    fixable: SparseSet,
    /// The total cost of the shards above and below their bands.
    above: i64,
    below: i64,
    /// Prefix sums of all small slot loads, largest first, up to the largest possible deficit.
    small: Vec<u64>,
    /// Once a shard has run out of small slots, each `grain` of its remaining excess or deficit counts as one move.
    grain: u64,
    /// The mean band width.
    width: u64,
}

/// Stored as one struct so that a random slot access touches one cache line.
struct SlotState {
    load: u64,
    owner: u16,
    /// The original owner, or [`NO_SHARD`] if the slot cannot return there.
    origin: u16,
}

const NO_SHARD: u16 = u16::MAX;

/// Stored separately from [`ShardSlots`] so that all shards fit in the CPU cache.
struct ShardState {
    load: u64,
    lo: u64,
    hi: u64,
    /// The estimated cost of reaching the band. Negative if the shard is below it.
    cost: i64,
}

struct ShardSlots {
    /// The large slots that the shard originally owned, by descending load.
    own: Vec<u16>,
    /// Prefix sums of its small slot loads, largest first.
    small: Vec<u64>,
    /// The slots moved from or to the shard.
    moves: Vec<u16>,
}

/// A move or swap that shifts a net `load` between two shards.
struct Change {
    from: usize,
    to: usize,
    load: u64,
    /// The change in the number of moves.
    moves: i64,
    slot: u16,
    /// The second slot of a swap.
    back: Option<u16>,
}

impl Candidate {
    /// Copies `assignment`. A slot is large if it has moved or its load is at least `1 / part` of the mean band width.
    fn new(assignment: &Assignment<'_>, ranking: &Ranking, part: u64) -> Self {
        let (loads, bands, count) = (assignment.loads, assignment.bands, assignment.load.len());
        let open = (0..count).filter(|&i| assignment.is_weighted(i));
        let width = open.clone().map(|i| bands.hi[i] - bands.lo[i]).sum::<u64>() / open.count().max(1) as u64;
        let large = (width / part).max(1);
        let shard_state = |i: usize| ShardState { load: assignment.load[i], lo: bands.lo[i], hi: bands.hi[i], cost: 0 };
        let slots = |i: usize| {
            let (small, large) =
                assignment.own[i].split_at(assignment.own[i].partition_point(|(load, _)| *load < large));
            ShardSlots {
                own: large.iter().rev().map(|(_, slot)| *slot).collect(),
                small: prefix_sums(small.iter().rev().map(|(load, _)| *load)),
                moves: Vec::new(),
            }
        };
        // Collect only enough small slots to cover the largest possible deficit, which is the highest minimum load of
        // any shard. A shorter list speeds up the binary searches.
        let mut missing_load = bands.lo.iter().max().copied().unwrap_or(0);
        let loads_of =
            ranking.slots.iter().filter(|slot| assignment.is_own(**slot)).map(|slot| loads[usize::from(*slot)]);
        let small = loads_of.skip_while(|load| *load >= large).take_while(|load| {
            let is_needed = missing_load > 0;
            missing_load = missing_load.saturating_sub(*load);
            is_needed
        });
        let small = prefix_sums(small);
        let return_shard =
            |origin: u16| origin != assignment.indexed.no_owner && assignment.is_weighted(usize::from(origin));
        let state = |((&load, &owner), &origin): ((&u64, &u16), &u16)| {
            let origin = if return_shard(origin) { origin } else { NO_SHARD };
            SlotState { load, owner, origin }
        };
        let mut candidate = Self {
            slot_states: loads.iter().zip(&assignment.owner).zip(&assignment.indexed.owners).map(state).collect(),
            shards: (0..count).map(shard_state).collect(),
            slots: (0..count).map(slots).collect(),
            moved: SparseSet::new(loads.len()),
            outside: SparseSet::new(count),
            fixable: SparseSet::new(count),
            above: 0,
            below: 0,
            small,
            grain: 1,
            width,
        };
        for &slot in assignment.moved.iter().filter(|&&slot| !fixup::is_fixed(assignment, slot)) {
            candidate.moved.set(slot, true);
            let owner = candidate.owner(slot);
            candidate.slots[owner].moves.push(slot);
            if let Some(origin) = candidate.return_shard(slot) {
                let origin = &mut candidate.slots[origin];
                origin.moves.push(slot);
                let load = loads[usize::from(slot)];
                let at = origin.own.partition_point(|other| loads[usize::from(*other)] > load);
                origin.own.insert(at, slot);
            }
        }
        candidate
    }

    /// Sets `grain` to `1 / parts` of the band width and recomputes the costs of the shards in `open`.
    fn set_granularity(&mut self, parts: i64, open: &[u16]) {
        self.grain = (self.width / parts.unsigned_abs().max(1)).max(1);
        for &shard in open {
            self.refresh(usize::from(shard));
        }
    }

    fn load(&self, slot: u16) -> u64 {
        self.slot_states[usize::from(slot)].load
    }

    fn owner(&self, slot: u16) -> usize {
        usize::from(self.slot_states[usize::from(slot)].owner)
    }

    fn owners(self) -> Vec<u16> {
        self.slot_states.into_iter().map(|state| state.owner).collect()
    }

    fn is_at_origin(&self, slot: u16) -> bool {
        let state = &self.slot_states[usize::from(slot)];
        state.owner == state.origin
    }

    fn return_shard(&self, slot: u16) -> Option<usize> {
        Some(self.slot_states[usize::from(slot)].origin).filter(|origin| *origin != NO_SHARD).map(usize::from)
    }

    /// Returns an unmoved large slot of `shard` with a load in `fitting`, skipping up to `after` larger matches.
    fn between(&self, shard: usize, fitting: &RangeInclusive<u64>, after: usize) -> Option<u16> {
        let own = &self.slots[shard].own;
        let start = own.partition_point(|&slot| self.load(slot) > *fitting.end());
        let fits = own[start..].iter().take_while(|&&slot| self.load(slot) >= *fitting.start());
        fits.filter(|slot| self.is_at_origin(**slot)).take(after + 1).last().copied()
    }

    fn move_slot(&self, slot: u16, to: usize, moves: i64) -> Change {
        Change { from: self.owner(slot), to, load: self.load(slot), moves, slot, back: None }
    }

    fn swap_slots(&self, larger: u16, smaller: u16) -> Change {
        let (from, to) = (self.owner(larger), self.owner(smaller));
        let load = self.load(larger) - self.load(smaller);
        Change { from, to, load, moves: 0, slot: larger, back: Some(smaller) }
    }

    fn cost(&self, shard: usize, load: u64) -> i64 {
        let state = &self.shards[shard];
        if load > state.hi {
            self.count(&self.slots[shard].small, load - state.hi)
        } else if load < state.lo {
            -self.count(&self.small, state.lo - load)
        } else {
            0
        }
    }

    /// Returns the cost of covering `load` with the slots whose prefix sums are `sums`.
    fn count(&self, sums: &[u64], load: u64) -> i64 {
        let full_slots = sums.partition_point(|sum| *sum < load) - 1;
        let slot = sums.get(full_slots + 1).map_or(self.grain, |sum| sum - sums[full_slots]);
        let part = (load - sums[full_slots]).saturating_mul(MOVE.unsigned_abs()) / slot;
        OUT_OF_BAND_PENALTY
            + MOVE * i64::try_from(full_slots).expect("at most 16384")
            + i64::try_from(part.min(PART_MAX)).expect("PART_MAX fits in i64")
    }

    fn total(above: i64, below: i64) -> i64 {
        above.max(below) + above.min(below) / MINOR_SIDE_DIVISOR
    }

    fn cost_delta(&self, change: &Change) -> i64 {
        let (from, to) = (&self.shards[change.from], &self.shards[change.to]);
        let (mut above, mut below) = (self.above, self.below);
        for (shard, load) in [(change.from, from.load - change.load), (change.to, to.load + change.load)] {
            let (before, cost) = (self.shards[shard].cost, self.cost(shard, load));
            above += cost.max(0) - before.max(0);
            below += before.min(0) - cost.min(0);
        }
        change.moves * MOVE + Self::total(above, below) - Self::total(self.above, self.below)
    }

    fn apply(&mut self, change: &Change) {
        self.transfer(change.slot, change.to);
        if let Some(back) = change.back {
            self.transfer(back, change.from);
        }
        self.shards[change.from].load -= change.load;
        self.shards[change.to].load += change.load;
        self.refresh(change.from);
        self.refresh(change.to);
    }

    fn transfer(&mut self, slot: u16, to: usize) {
        let (from, origin) = (self.owner(slot), self.return_shard(slot));
        for (shard, is_in) in [(from, false), (to, true)] {
            // A moved slot is listed at both its origin and its owner. An unmoved slot is not listed.
            if Some(shard) == origin {
                self.list(shard, slot, !is_in);
                self.moved.set(slot, !is_in);
            } else {
                self.list(shard, slot, is_in);
            }
        }
        self.slot_states[usize::from(slot)].owner = u16::try_from(to).expect("at most 16384 shards");
    }

    fn list(&mut self, shard: usize, slot: u16, is_in: bool) {
        let moves = &mut self.slots[shard].moves;
        if is_in {
            moves.push(slot);
        } else if let Some(at) = moves.iter().position(|other| *other == slot) {
            moves.swap_remove(at);
        }
    }

    fn refresh(&mut self, shard: usize) {
        let state = &self.shards[shard];
        let (before, cost) = (state.cost, self.cost(shard, state.load));
        self.above += cost.max(0) - before.max(0);
        self.below += before.min(0) - cost.min(0);
        self.shards[shard].cost = cost;
        let has_moves = !self.slots[shard].moves.is_empty();
        let shard = u16::try_from(shard).expect("at most 16384 shards");
        self.outside.set(shard, cost != 0);
        self.fixable.set(shard, cost != 0 && has_moves);
    }
}

fn prefix_sums(loads: impl Iterator<Item = u64>) -> Vec<u64> {
    let add = |sum: &mut u64, load| {
        *sum += load;
        Some(*sum)
    };
    // Empty slots cannot cover any load.
    std::iter::once(0).chain(loads.filter(|load| *load > 0).scan(0, add)).collect()
}
