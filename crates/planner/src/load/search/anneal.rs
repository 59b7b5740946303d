//! Improves the slot assignment of a plan that balances load, by simulated annealing (Kirkpatrick, Gelatt and Vecchi,
//! 1983).
//!
//! A shard's *band*, or *allowed load range*, is its fair share of the keys, bytes or operations, plus or minus the
//! tolerance: 950 to 1,050 keys, for example. The search calls [`improve`] after its greedy steps. Annealing runs if a
//! shard is outside its band, or if the assignment has more moves than the *lower bound*, a number of moves that every
//! solution is proven to need.
//!
//! Only the *large* slots are hard to place, because moving one can carry a shard past its band. *Small* slots can
//! always be moved greedily, so annealing only estimates how many such moves are needed. A round has these steps:
//!
//! 1. Copy the assignment into a [`Candidate`], whose cost is its estimated number of moves.
//! 2. Let [`Search`] propose random moves and swaps of large slots. It accepts those that lower the cost, and others
//!    with a probability that falls with the temperature.
//! 3. Copy the owners back, move small slots to fix the remaining imbalance, and remove needless moves.
//! 4. Undo the round if the assignment has become worse.
//!
//! The seed and step counts are fixed, so results are deterministic.
//!
//! A slot's *origin* is its owner before the plan, and each slot that ends elsewhere is one move. A shard is *weighted*
//! unless it is being emptied. A *hot* slot has more load than any band allows, and stays on the shard that was chosen
//! for it. An assignment is *feasible* if every shard is within its band and within its limits on the slot count.
//! Annealing itself ignores those limits, and step 3 enforces them.
//!
//! The temperatures, step counts and shares of the proposals are tuning values. They decide how short the plan is and
//! how long planning takes. Step 4 keeps a poor value from making the plan worse than the greedy one.

use std::ops::RangeInclusive;

use super::{fixup, merge_moves};
use crate::load::assignment::{Assignment, FULL_SEARCH_SHARDS_MAX};
use crate::load::ranking::Ranking;
use crate::load::sets::SparseSet;

/// The parameters of one annealing round.
struct Round {
    /// How many random moves or swaps the round tries.
    steps: usize,
    /// Decides which slots are large enough for this round to reassign: those with a load of at least `1 / part` of the
    /// mean width of the shards' allowed load ranges.
    part: u64,
    /// The initial annealing temperature, in cost units where one slot move costs [`MOVE`]. A higher temperature
    /// accepts more changes that worsen the assignment.
    temperature: i64,
    /// Whether to start from the original owners instead of the best assignment so far.
    restart: bool,
}

/// The annealing rounds, in order. 100,000 steps take about 10 ms. A round with a lower temperature penalizes load
/// outside a shard's allowed range more heavily.
const ROUNDS: [Round; ROUNDS_MAX] = [
    Round { steps: 200_000, part: 1, temperature: 700, restart: true },
    Round { steps: 100_000, part: 1, temperature: 350, restart: false },
    Round { steps: 50_000, part: 4, temperature: 100, restart: false },
    restart_round(2, 700),
    restart_round(4, 300),
    restart_round(1, 300),
    restart_round(4, 100),
    restart_round(2, 400),
    restart_round(1, 700),
    restart_round(1, 700),
];

/// Returns a round that starts again from the original slot owners. Restarting escapes a poor local minimum more
/// reliably than annealing for longer does.
const fn restart_round(part: u64, temperature: i64) -> Round {
    Round { steps: 400_000, part, temperature, restart: true }
}

/// The maximum number of annealing rounds while any shard is outside its allowed load range. The limit is low because
/// there may be no solution.
const ROUNDS_WHEN_INFEASIBLE: usize = 8;

/// The maximum number of rounds while the move count is more than 10% above the lower bound. The limit is low because
/// the bound can be far below the optimum.
const ROUNDS_MAX: usize = 10;

/// The annealing rounds for clusters with more than [`FULL_SEARCH_SHARDS_MAX`] shards.
const WITH_MANY_SHARDS: [Round; 2] = [
    Round { steps: 100_000, part: 1, temperature: 500, restart: false },
    Round { steps: 200_000, part: 1, temperature: 700, restart: true },
];

/// Like [`WHEN_HOT`], for clusters with more than [`FULL_SEARCH_SHARDS_MAX`] shards.
const WITH_MANY_SHARDS_WHEN_HOT: [Round; 1] = [Round { steps: 50_000, part: 1, temperature: 700, restart: true }];

/// The maximum number of rounds once the move count is within 10% of the lower bound. A cluster with more than
/// [`FULL_SEARCH_SHARDS_MAX`] shards gets only one round then.
const ROUNDS_WHEN_NEAR: usize = 3;

/// The only annealing round that runs if some slot has more load than any shard may hold. The lower bound on moves is
/// then too far below the optimum to show whether more rounds would help.
const WHEN_HOT: [Round; 1] = [Round { steps: 100_000, part: 1, temperature: 700, restart: true }];

/// An annealing round runs at most this many steps per slot in the table, so that small tables finish quickly.
const STEPS_PER_SLOT: usize = 500;

/// An annealing round cools in `STAGES` stages. Each lowers the temperature by `1 / COOLING` of its current value, so
/// the round ends at about a tenth of its initial temperature.
const STAGES: usize = 32;
/// See [`STAGES`].
const COOLING: i64 = 14;

/// The temperature is stored multiplied by this factor, so that integer division loses little precision during cooling.
const TEMPERATURE_SCALE: i64 = 256;

/// Sets the penalty for load outside a shard's allowed range that moving small slots cannot correct. At this
/// temperature, being off by a quarter of the mean width of the allowed ranges costs as much as one move. The penalty
/// grows as the temperature falls.
const REFERENCE_TEMPERATURE: i64 = 700;

/// How many random slots `find_moved_partner` examines when it looks for a slot to swap with.
const TRIES: usize = 4;

/// Runs annealing rounds until the assignment's move count reaches the lower bound `bound`, or no rounds are left.
pub(crate) fn improve(assignment: &mut Assignment<'_>, ranking: &Ranking, bound: u32) {
    let shards =
        (0_u16..).take(assignment.load.len()).filter(|&shard| assignment.is_weighted(usize::from(shard))).collect();
    // Any fixed seed other than 0 would do.
    let mut search = Search { shards, rng: 0x9E37_79B9_7F4A_7C15 };
    let is_hot = !assignment.bands.hot.is_empty();
    let is_full_search = assignment.load.len() <= FULL_SEARCH_SHARDS_MAX;
    let rounds = match (is_full_search, is_hot) {
        (true, false) => &ROUNDS[..],
        (true, true) => &WHEN_HOT[..],
        (false, false) => &WITH_MANY_SHARDS[..],
        (false, true) => &WITH_MANY_SHARDS_WHEN_HOT[..],
    };
    for (nth, round) in rounds.iter().enumerate() {
        if assignment.is_optimal(bound) || nth >= round_limit(assignment, bound) {
            return;
        }
        // Remember the state before the round. `cost` compares first the violated slot count limits, then the load
        // outside the bands, and then the moves. The journal logs every transfer, so `revert(mark)` can undo the round.
        let before = assignment.cost();
        let mark = assignment.journal.len();
        if round.restart {
            // Return each slot to its origin, except those that must move in any plan.
            fixup::revert_all(assignment);
        }
        let owner = search.anneal(Candidate::new(assignment, ranking, round.part), round);
        for (slot, owner) in (0_u16..).zip(owner) {
            if owner != assignment.owner[usize::from(slot)] {
                assignment.transfer(slot, usize::from(owner));
            }
        }
        // The large slots are now placed. `level` moves slots greedily until the shards are in their bands, and
        // `counts` enforces `min_slots` and `max_slots`. The other calls remove moves: `revert_redundant` those that no
        // shard needs, and `join` by replacing two moves with one.
        assignment.level();
        fixup::counts(assignment);
        fixup::revert_redundant(assignment);
        merge_moves::join(assignment);
        fixup::revert_redundant(assignment);
        if assignment.cost() > before {
            assignment.revert(mark);
            // If the first round fails, the revert restores the greedy assignment, whose moves have never been merged.
            // Merge them now. A later round restores an assignment that is already merged.
            if nth == 0 {
                merge_moves::join(assignment);
                fixup::revert_redundant(assignment);
            }
        }
    }
}

/// Returns how high the lower bound must be to prove that the assignment's move count is within 10% of the minimum.
fn acceptable_bound(assignment: &Assignment<'_>) -> u32 {
    // The condition `moves <= 1.1 * bound`, solved for `bound`.
    (10 * assignment.moves()).div_ceil(11)
}

/// Returns how many rounds may run in total, given how good the assignment is now.
fn round_limit(assignment: &Assignment<'_>, bound: u32) -> usize {
    if !assignment.is_feasible() {
        ROUNDS_WHEN_INFEASIBLE
    } else if bound < acceptable_bound(assignment) {
        ROUNDS_MAX
    } else if assignment.load.len() > FULL_SEARCH_SHARDS_MAX {
        1
    } else {
        ROUNDS_WHEN_NEAR
    }
}

/// Proposes random changes to a [`Candidate`], and decides which of them to accept.
struct Search {
    /// The shards with a positive weight.
    shards: Vec<u16>,
    /// The state of the random number generator. It must not be 0.
    rng: u64,
}

impl Search {
    /// Runs one annealing round and returns the final slot owners. A change that does not raise the cost is always
    /// accepted; other changes are accepted with a probability that falls with the temperature (the Metropolis rule).
    fn anneal(&mut self, mut candidate: Candidate, round: &Round) -> Vec<u16> {
        // The steps per stage. `moved.limit()` is the number of slots in the table.
        let steps = round.steps.min(STEPS_PER_SLOT * candidate.moved.limit()) / STAGES;
        let mut temperature = round.temperature * TEMPERATURE_SCALE;
        for _ in 0..STAGES {
            // `grain` is the load outside a band that costs as much as one move. It is a quarter of the mean band width
            // at `REFERENCE_TEMPERATURE`, and shrinks with the temperature. The early stages can thus pass through
            // unbalanced assignments, and the late ones cannot afford to.
            candidate.set_granularity(4 * REFERENCE_TEMPERATURE * TEMPERATURE_SCALE / temperature, &self.shards);
            for step in 0..steps {
                let Some(change) = self.propose(&candidate, step) else { continue };
                let cost_delta = candidate.cost_delta(&change);
                if self.accepts(cost_delta, temperature / TEMPERATURE_SCALE) {
                    candidate.apply(&change);
                }
            }
            temperature -= temperature / COOLING;
        }
        candidate.owners()
    }

    /// Decides whether to apply a change. One that raises the cost is accepted with a probability of about
    /// `2^(-cost_delta / temperature)`.
    fn accepts(&mut self, cost_delta: i64, temperature: i64) -> bool {
        if cost_delta <= 0 {
            return true;
        }
        let threshold = self.acceptance_threshold();
        cost_delta * MOVE < temperature * threshold
    }

    /// Returns the next pseudo-random number (xorshift*).
    fn next(&mut self) -> u64 {
        self.rng ^= self.rng << 13;
        self.rng ^= self.rng >> 7;
        self.rng ^= self.rng << 17;
        self.rng.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Returns a random number in `0..n`, or 0 if `n` is 0.
    fn below(&mut self, n: usize) -> usize {
        usize::try_from(((self.next() >> 32) * n as u64) >> 32).expect("the random number is less than `n`")
    }

    /// Returns a random entry of `list`, or `None` if it is empty.
    fn one_of(&mut self, list: &[u16]) -> Option<u16> {
        (!list.is_empty()).then(|| list[self.below(list.len())])
    }

    fn random_shard(&mut self) -> Option<usize> {
        let at = self.below(self.shards.len());
        self.shards.get(at).map(|&shard| usize::from(shard))
    }

    /// Returns a random factor that, scaled by the temperature, limits how much an accepted change may raise the cost.
    /// It is approximately `-log₂(U) · MOVE` for uniform `U` in (0, 1).
    fn acceptance_threshold(&mut self) -> i64 {
        let bits = self.next() | 1;
        // The leading zeros give the integer part of the logarithm, and the ten bits after the first one its fraction.
        let zeros = bits.leading_zeros();
        let fraction = (bits << zeros << 1) >> 54;
        (i64::from(zeros) + 1) * MOVE - fraction.cast_signed()
    }

    /// Proposes a random slot move or swap. On even steps, first looks for a swap that brings a shard into its allowed
    /// load range.
    ///
    /// Returns `None` if the random choice is not possible. The step then changes nothing.
    fn propose(&mut self, candidate: &Candidate, step: usize) -> Option<Change> {
        if step.is_multiple_of(2)
            && let Some(change) = self.fixing_swap(candidate)
        {
            return Some(change);
        }
        // Of five steps, two add a move, one changes the target of a move, and two remove a move.
        match step % 5 {
            0 | 1 => self.random_move(candidate),
            2 => self.random_redirect(candidate),
            _ => self.random_revert(candidate),
        }
    }

    /// Proposes a swap that brings a randomly chosen shard into its allowed load range. The first slot is one that has
    /// moved to or from that shard. The second is either another moved slot, or an unmoved slot of the first slot's
    /// original owner.
    ///
    /// For example, a slot of load 50 has moved from shard A to shard B, and B is now 10 above its band. Returning that
    /// slot and sending one of load 40 instead fixes B with the same number of moves. The swap is chosen for one shard
    /// only. `cost_delta` later rates what it does to the other.
    fn fixing_swap(&mut self, candidate: &Candidate) -> Option<Change> {
        let shard = usize::from(self.one_of(candidate.fixable.entries())?);
        let slot = self.one_of(&candidate.slots[shard].moves)?;
        let state = &candidate.shards[shard];
        let is_above = state.load > state.hi;
        // The least load that the shard must lose or gain to enter its band, and the most that does not carry it past
        // it.
        let (least, most) = if is_above {
            (state.load - state.hi, state.load - state.lo)
        } else {
            (state.lo - state.load, state.hi - state.load)
        };
        let load = candidate.load(slot);
        // `slot` has either moved to the shard, and is here now, or has moved away from it.
        let is_here = candidate.owner(slot) == shard;
        // To bring the shard into its allowed range, the loads of the two swapped slots must differ by `least..=most`.
        // An overloaded shard must exchange its slot for a smaller one, and an underloaded shard for a larger one. If
        // the slot has left the shard, it returns in the swap, so the opposite holds.
        let needs_smaller = is_here == is_above;
        let fitting = if needs_smaller {
            load.saturating_sub(most)..=load.checked_sub(least)?
        } else {
            load + least..=load + most
        };
        // Choose between the two kinds of partner with equal probability.
        let other = if self.below(2) == 0 {
            // `slot` returns to its origin, which sends one of its three largest fitting slots instead.
            candidate.find_unmoved(candidate.return_shard(slot)?, &fitting, self.below(3))?
        } else if is_here {
            // Two moved slots trade their targets. That changes the load of `shard` only if it has `slot` now.
            self.find_moved_partner(candidate, slot, &fitting)?
        } else {
            return None;
        };
        Some(if needs_smaller { candidate.swap_slots(slot, other) } else { candidate.swap_slots(other, slot) })
    }

    /// Looks among a few random moved slots for one with a load in `fitting` that can trade places with `slot`.
    fn find_moved_partner(&mut self, candidate: &Candidate, slot: u16, fitting: &RangeInclusive<u64>) -> Option<u16> {
        let shard = candidate.owner(slot);
        for _ in 0..TRIES {
            let other = self.one_of(candidate.moved.entries())?;
            let other_shard = candidate.owner(other);
            // A swap is rated as leaving the move count unchanged, so neither slot may return to its original owner.
            let undoes_move =
                candidate.return_shard(other) == Some(shard) || candidate.return_shard(slot) == Some(other_shard);
            if other_shard != shard && !undoes_move && fitting.contains(&candidate.load(other)) {
                return Some(other);
            }
        }
        None
    }

    /// Proposes moving a random slot away from its original owner. Favors larger slots, and shards that are outside
    /// their allowed load range.
    fn random_move(&mut self, candidate: &Candidate) -> Option<Change> {
        let mut from = self.random_shard()?;
        let mut to = self.random_shard()?;
        // In three of four cases, start from a shard outside its band. It gives the slot if it is overloaded, and takes
        // it otherwise.
        if self.below(4) > 0
            && let Some(shard) = self.one_of(candidate.outside.entries()).map(usize::from)
        {
            if candidate.shards[shard].load > candidate.shards[shard].hi {
                from = shard;
            } else {
                to = shard;
            }
        }
        let own = &candidate.slots[from].own;
        // The list is in descending order of load, so the lower of two random indexes favors large slots.
        let slot = *own.get(self.below(own.len()).min(self.below(own.len())))?;
        // `own` also lists the slots that have left the shard.
        if from == to || !candidate.is_at_origin(slot) {
            return None;
        }
        Some(candidate.move_slot(slot, to, 1))
    }

    /// Proposes sending a slot that has already moved to a different target shard.
    fn random_redirect(&mut self, candidate: &Candidate) -> Option<Change> {
        let slot = self.one_of(candidate.moved.entries())?;
        let to = self.random_shard()?;
        if to == candidate.owner(slot) || candidate.return_shard(slot) == Some(to) {
            return None;
        }
        Some(candidate.move_slot(slot, to, 0))
    }

    /// Proposes returning a moved slot to its original owner.
    fn random_revert(&mut self, candidate: &Candidate) -> Option<Change> {
        let slot = self.one_of(candidate.moved.entries())?;
        Some(candidate.move_slot(slot, candidate.return_shard(slot)?, -1))
    }
}

/// The annealing cost of one slot move. Costs are scaled by this value so that integers can express fractions of a
/// move.
const MOVE: i64 = 1 << 10;

/// Caps the cost of a shard's remaining imbalance in `estimate_correction`, so that the sum over all shards cannot
/// overflow.
const PART_MAX: u64 = 1 << 36;

/// A constant that is added to the cost of each shard whose load is outside its allowed range.
const OUT_OF_BAND_PENALTY: i64 = MOVE / 8;

/// The cost of imbalance is summed separately for overloaded and for underloaded shards. One move often helps both an
/// overloaded and an underloaded shard, so the smaller sum is divided by this value before the two are added. It is not
/// dropped entirely, because a slot that suits both shards does not always exist.
const MINOR_SIDE_DIVISOR: i64 = 4;

/// The annealing state: owners for the large slots, and an estimate of the resulting move count.
///
/// Its cost is [`MOVE`] for each moved large slot, plus the estimated cost of the small slots that must still move to
/// bring all shards into their bands. Only differences of this cost are ever computed.
///
/// A slot is small if it has not moved, and its load is below `width / part` (see [`Round::part`]). Moving such a slot
/// cannot carry a shard across a band of the mean width, so a greedy step can do that after annealing.
struct Candidate {
    /// Indexed by slot.
    slot_states: Vec<SlotState>,
    /// Indexed by shard, as is `slots`.
    shards: Vec<ShardState>,
    slots: Vec<ShardSlots>,
    /// Slots that are not at their original owner.
    moved: SparseSet,
    /// The shards whose load is outside their allowed range.
    outside: SparseSet,
    /// The shards in `outside` that are the source or target of a move.
    fixable: SparseSet,
    /// The estimated cost of the moves that would fix all overloaded shards (`above`) and all underloaded ones
    /// (`below`).
    above: i64,
    below: i64,
    /// `small[k]` is the total load of the `k` largest small slots on any shard. The list ends once it reaches the most
    /// load that a shard could lack.
    small: Vec<u64>,
    /// If the small slots are not enough to bring a shard into its allowed range, each `grain` of load by which it is
    /// still off counts as one more move.
    grain: u64,
    /// The mean width (`hi - lo`) of the shards' allowed load ranges.
    width: u64,
}

/// One slot's load and owners. They are kept in one struct so that looking up a random slot touches one cache line.
struct SlotState {
    load: u64,
    owner: u16,
    /// The original owner, or [`NO_SHARD`] if the slot cannot return there.
    origin: u16,
}

/// The `origin` of a slot that was unassigned, or whose shard is being emptied.
const NO_SHARD: u16 = u16::MAX;

/// One shard's load and its allowed range `lo..=hi`. Every step reads these, so they are stored separately from
/// [`ShardSlots`] to fit in the CPU cache.
struct ShardState {
    load: u64,
    lo: u64,
    hi: u64,
    /// The estimated cost of the moves that bring `load` into `lo..=hi`, negated if the shard is underloaded.
    cost: i64,
}

/// The slots of one shard from which proposals choose.
struct ShardSlots {
    /// The large slots that the shard originally owned, by descending load. A slot stays listed when it moves away.
    own: Vec<u16>,
    /// `small[k]` is the total load of the `k` largest of this shard's small slots.
    small: Vec<u64>,
    /// The slots moved from or to the shard.
    moves: Vec<u16>,
}

impl ShardSlots {
    /// Splits a shard's `unmoved` slots, which are ascending `(load, slot)` pairs, into small and large ones.
    fn new(unmoved: &[(u64, u16)], large_load: u64) -> Self {
        let (small, large) = unmoved.split_at(unmoved.partition_point(|(load, _)| *load < large_load));
        Self {
            own: large.iter().rev().map(|(_, slot)| *slot).collect(),
            small: prefix_sums(small.iter().rev().map(|(load, _)| *load)),
            moves: Vec::new(),
        }
    }
}

/// A move or swap that shifts a net `load` between two shards.
struct Change {
    from: usize,
    to: usize,
    load: u64,
    /// How the plan's move count changes if this is applied: -1, 0 or 1.
    moves: i64,
    /// The slot that goes from `from` to `to`.
    slot: u16,
    /// The second slot of a swap, which goes the other way. It is the smaller one.
    back: Option<u16>,
}

impl Candidate {
    /// Builds the annealing state from `assignment`. Annealing reassigns only the large slots: those that have already
    /// moved, or whose load is at least `1 / part` of the mean width of the allowed load ranges.
    fn new(assignment: &Assignment<'_>, ranking: &Ranking, part: u64) -> Self {
        let bands = assignment.bands;
        let shard_count = assignment.load.len();
        let width = mean_band_width(assignment);
        let large_load = (width / part).max(1);
        let mut shards = Vec::with_capacity(shard_count);
        let mut slots = Vec::with_capacity(shard_count);
        for (shard, &load) in assignment.load.iter().enumerate() {
            shards.push(ShardState { load, lo: bands.lo[shard], hi: bands.hi[shard], cost: 0 });
            slots.push(ShardSlots::new(&assignment.own[shard], large_load));
        }
        let mut candidate = Self {
            slot_states: list_slot_states(assignment),
            shards,
            slots,
            moved: SparseSet::new(assignment.loads.len()),
            outside: SparseSet::new(shard_count),
            fixable: SparseSet::new(shard_count),
            above: 0,
            below: 0,
            small: sum_small_slots(assignment, ranking, large_load),
            // `set_granularity` sets this, and computes the costs and the sets of shards. It must run before the first
            // proposal.
            grain: 1,
            width,
        };
        for &slot in assignment.moved.iter() {
            // Leave out the hot slots, so that no proposal can choose them.
            if !fixup::is_fixed(assignment, slot) {
                candidate.add_moved(slot, assignment.loads);
            }
        }
        candidate
    }

    /// Registers a slot that has moved before this round.
    fn add_moved(&mut self, slot: u16, loads: &[u64]) {
        self.moved.set(slot, true);
        let owner = self.owner(slot);
        self.slots[owner].moves.push(slot);
        if let Some(origin) = self.return_shard(slot) {
            let origin = &mut self.slots[origin];
            origin.moves.push(slot);
            // List the slot with its original owner too, so that it can be chosen again after it has returned there.
            let load = loads[usize::from(slot)];
            let at = origin.own.partition_point(|other| loads[usize::from(*other)] > load);
            origin.own.insert(at, slot);
        }
    }

    /// Sets `grain`, the imbalance that costs as much as one move, to `self.width / parts`. Then recomputes the costs
    /// of the shards in `open`.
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

    /// Returns the slot's original owner, if the slot may return there.
    fn return_shard(&self, slot: u16) -> Option<usize> {
        Some(self.slot_states[usize::from(slot)].origin).filter(|origin| *origin != NO_SHARD).map(usize::from)
    }

    /// Returns one of the shard's unmoved large slots with a load in `fitting`: the match at index `after` in
    /// descending order of load, or the last match if there are fewer.
    fn find_unmoved(&self, shard: usize, fitting: &RangeInclusive<u64>, after: usize) -> Option<u16> {
        let own = &self.slots[shard].own;
        let start = own.partition_point(|&slot| self.load(slot) > *fitting.end());
        let fits = own[start..].iter().take_while(|&&slot| self.load(slot) >= *fitting.start());
        fits.filter(|slot| self.is_at_origin(**slot)).take(after + 1).last().copied()
    }

    /// Describes a move of `slot` to the shard `to`, without applying it. See [`Change::moves`] for `moves`.
    fn move_slot(&self, slot: u16, to: usize, moves: i64) -> Change {
        Change { from: self.owner(slot), to, load: self.load(slot), moves, slot, back: None }
    }

    /// Describes a swap of two slots on different shards, without applying it. The caller must choose slots whose swap
    /// leaves the move count unchanged.
    fn swap_slots(&self, larger: u16, smaller: u16) -> Change {
        let from = self.owner(larger);
        let to = self.owner(smaller);
        let load = self.load(larger) - self.load(smaller);
        Change { from, to, load, moves: 0, slot: larger, back: Some(smaller) }
    }

    /// Returns what [`ShardState::cost`] would be if `shard` had this `load`.
    fn cost(&self, shard: usize, load: u64) -> i64 {
        let state = &self.shards[shard];
        if load > state.hi {
            // An overloaded shard can give only its own small slots.
            self.estimate_correction(&self.slots[shard].small, load - state.hi)
        } else if load < state.lo {
            // An underloaded shard can take the small slots of any shard.
            -self.estimate_correction(&self.small, state.lo - load)
        } else {
            0
        }
    }

    /// Estimates the cost of correcting an imbalance of `load` by moving small slots, largest first. `sums[k]` is the
    /// total load of the `k` largest. The last slot counts as a fraction of a move.
    ///
    /// `load` must be above 0. For example, small slots of load 8 and 4 correct an imbalance of 10 with 1.5 moves.
    fn estimate_correction(&self, sums: &[u64], load: u64) -> i64 {
        // `sums[0]` is 0, so the partition point is at least 1.
        let full_slots = sums.partition_point(|sum| *sum < load) - 1;
        // The load of the next small slot. If none is left, each `grain` of the remaining imbalance costs one move.
        let slot = sums.get(full_slots + 1).map_or(self.grain, |sum| sum - sums[full_slots]);
        let part = (load - sums[full_slots]).saturating_mul(MOVE.unsigned_abs()) / slot;
        OUT_OF_BAND_PENALTY
            + MOVE * i64::try_from(full_slots).expect("a slot count is at most 16384")
            + i64::try_from(part.min(PART_MAX)).expect("PART_MAX fits in i64")
    }

    /// Combines the costs of the overloaded and the underloaded shards. See [`MINOR_SIDE_DIVISOR`].
    fn total(above: i64, below: i64) -> i64 {
        above.max(below) + above.min(below) / MINOR_SIDE_DIVISOR
    }

    /// Returns by how much `change` would raise the total cost.
    fn cost_delta(&self, change: &Change) -> i64 {
        let from = &self.shards[change.from];
        let to = &self.shards[change.to];
        let mut above = self.above;
        let mut below = self.below;
        // A positive cost belongs to `above`, and a negative one to `below`. Replace each shard's old cost with its new
        // one in those totals.
        for (shard, load) in [(change.from, from.load - change.load), (change.to, to.load + change.load)] {
            let before = self.shards[shard].cost;
            let cost = self.cost(shard, load);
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

    /// Changes the slot's owner and the lists of moved slots. The caller updates the loads and costs.
    fn transfer(&mut self, slot: u16, to: usize) {
        let from = self.owner(slot);
        let origin = self.return_shard(slot);
        for (shard, is_in) in [(from, false), (to, true)] {
            // A moved slot is in the `moves` lists of both its original and its current owner. An unmoved slot is in no
            // such list.
            if Some(shard) == origin {
                self.set_in_moves(shard, slot, !is_in);
                self.moved.set(slot, !is_in);
            } else {
                self.set_in_moves(shard, slot, is_in);
            }
        }
        self.slot_states[usize::from(slot)].owner = u16::try_from(to).expect("a shard index fits in u16");
    }

    /// Adds `slot` to the shard's list of moves if `is_in` is set, and otherwise removes it.
    fn set_in_moves(&mut self, shard: usize, slot: u16, is_in: bool) {
        let moves = &mut self.slots[shard].moves;
        if is_in {
            moves.push(slot);
        } else if let Some(at) = moves.iter().position(|other| *other == slot) {
            moves.swap_remove(at);
        }
    }

    /// Updates the shard's cost, the totals and the sets of shards after its load or the `grain` has changed.
    fn refresh(&mut self, shard: usize) {
        let state = &self.shards[shard];
        let before = state.cost;
        let cost = self.cost(shard, state.load);
        self.above += cost.max(0) - before.max(0);
        self.below += before.min(0) - cost.min(0);
        self.shards[shard].cost = cost;
        let has_moves = !self.slots[shard].moves.is_empty();
        let shard = u16::try_from(shard).expect("a shard index fits in u16");
        self.outside.set(shard, cost != 0);
        self.fixable.set(shard, cost != 0 && has_moves);
    }
}

fn mean_band_width(assignment: &Assignment<'_>) -> u64 {
    let mut total_width = 0;
    let mut shards = 0_u64;
    for shard in (0..assignment.load.len()).filter(|&shard| assignment.is_weighted(shard)) {
        total_width += assignment.bands.hi[shard] - assignment.bands.lo[shard];
        shards += 1;
    }
    total_width / shards.max(1)
}

fn list_slot_states(assignment: &Assignment<'_>) -> Vec<SlotState> {
    let mut states = Vec::with_capacity(assignment.owner.len());
    for (slot, &origin) in assignment.indexed.owners.iter().enumerate() {
        // A slot cannot return if it was unassigned, or if its original owner is being emptied.
        let can_return = origin != assignment.indexed.no_owner && assignment.is_weighted(usize::from(origin));
        let origin = if can_return { origin } else { NO_SHARD };
        states.push(SlotState { load: assignment.loads[slot], owner: assignment.owner[slot], origin });
    }
    states
}

/// Returns the prefix sums of the loads of all unmoved slots below `large_load`, largest first.
fn sum_small_slots(assignment: &Assignment<'_>, ranking: &Ranking, large_load: u64) -> Vec<u64> {
    // Collect only enough small slots to cover the largest possible deficit, which is the highest minimum load of any
    // shard. A shorter list speeds up the binary searches.
    let mut missing_load = assignment.bands.lo.iter().max().copied().unwrap_or(0);
    let mut small = Vec::new();
    for &slot in &ranking.slots {
        if missing_load == 0 {
            break;
        }
        let load = assignment.loads[usize::from(slot)];
        if load < large_load && assignment.is_own(slot) {
            small.push(load);
            missing_load = missing_load.saturating_sub(load);
        }
    }
    prefix_sums(small.into_iter())
}

/// Returns 0, followed by the running totals of `loads`.
fn prefix_sums(loads: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut sums = vec![0];
    let mut sum = 0;
    // Skip slots without load, because moving them cannot correct an imbalance.
    for load in loads.filter(|load| *load > 0) {
        sum += load;
        sums.push(sum);
    }
    sums
}
