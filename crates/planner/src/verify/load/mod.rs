//! Verifies a plan that balances *load*, which is the keys, bytes or operations of the slots.
//!
//! This is part of the verifier, which checks each plan without calling planner code. The search for such a plan is
//! heuristic, so the verifier does not demand the fewest moves. It recomputes from scratch everything that the plan
//! reports:
//!
//! 1. Each shard's *band*: its share of the load by weight, plus or minus the tolerance. A shard is *fixed* if its
//!    pinned slots, or one *hot* slot, exceed its band. It then keeps that load, and the other shards divide the rest.
//! 2. The lower bound on moves.
//! 3. Each shard's load before and after the plan, and the tolerance that the plan reaches.
//! 4. The *floor*, a lower bound on the tolerance that any plan can reach.
//!
//! For example, three equal shards with 900 keys and a tolerance of 10% each have the band 270..=330. If one slot has
//! 500 of those keys, it is hot. Its shard is fixed, and the other two divide 400 keys, with the band 180..=220. A
//! *pinned* slot is one that an operator has forbidden to move.
//!
//! Shards are indexes into `input.shards`. Tolerances are in parts per million (`ppm`), so 10% is 100,000. A share is
//! `total load * weight / total weight`. To stay with integers, the code does not divide: it multiplies both sides of a
//! comparison by the total weight. In such a comparison, a difference of the total weight is one unit of load.

use std::ops::RangeInclusive;

use bound::Bound;
use slotkeeper_core::domain::{
    HotSlot, LoadMetric, LoadReport, PlanBody, SLOT_COUNT, ShardState, Slot, SlotTable, Tolerance, UNASSIGNED,
};

use super::{Input, Replay, Violations, replay, share};

mod bound;

const MILLION: u128 = 1_000_000;

/// A load balancing problem.
struct LoadInput<'a> {
    input: &'a Input<'a>,
    loads: &'a [u64],
    /// Each shard's weight, or 0 if the shard is being emptied.
    weights: Vec<u128>,
    /// Each shard's allowed slot count.
    counts: Vec<RangeInclusive<u32>>,
    /// Whether each slot may move, indexed by slot number.
    movable: Vec<bool>,
    /// The movable slots by descending load.
    hottest: Vec<usize>,
}

/// Each shard's minimum and maximum load.
struct Bands {
    lo: Vec<u64>,
    hi: Vec<u64>,
}

/// Compares the plan's load report with recomputed values, and adds each difference to `violations`. `replay` has the
/// slot table that results from the plan's actions.
pub(super) fn check(
    metric: LoadMetric,
    tolerance: Tolerance,
    input: &Input<'_>,
    replay: &Replay,
    body: &PlanBody,
    violations: &mut Violations,
) {
    let Some(claimed) = &body.figures.load else { return violations.add("load: the load summary is missing") };
    let Some(loads) = input.statistics.and_then(|statistics| statistics.of(metric)) else {
        return violations.add("loads cannot be checked without the statistics that the plan was made with");
    };
    if (claimed.metric, claimed.requested) != (metric, tolerance) {
        violations.add("load: metric or tolerance does not match the goal");
    }
    let problem = LoadInput::new(input, loads);
    let bands = match problem.bands(tolerance.0, &claimed.hot) {
        Ok(bands) => bands,
        Err(reason) => return violations.add(reason),
    };
    let bound = bound::bound(&problem, &bands);
    let claimed_bound = body.summary.lower_bound;
    violations.compare("summary: lower_bound", claimed_bound, bound.moves);
    // The bound applies only to plans that reach the bands. `unreached` is set if the plan misses its tolerance.
    if body.summary.slots < claimed_bound && claimed.unreached.is_none() {
        violations.add(format_args!("{} slots move, fewer than the lower bound {claimed_bound}", body.summary.slots));
    }
    problem.check_report(replay, claimed, &bands, &bound, violations);
}

impl<'a> LoadInput<'a> {
    fn new(input: &'a Input<'a>, loads: &'a [u64]) -> Self {
        let weight = |shard: &slotkeeper_core::domain::Shard| match shard.state {
            ShardState::Active => u128::from(shard.weight.get()),
            ShardState::Draining => 0,
        };
        let movable: Vec<bool> = Slot::all().map(|slot| !replay::pinned(input, slot)).collect();
        let mut hottest: Vec<usize> = (0..SLOT_COUNT).filter(|&slot| movable[slot]).collect();
        hottest.sort_by(|&a, &b| loads[b].cmp(&loads[a]).then(a.cmp(&b)));
        let shares = share::balanced(input).expect("check_common validated the shares");
        let counts = shares.into_iter().map(|share| share.bounds).collect();
        let weights = input.shards.iter().map(weight).collect();
        Self { input, loads, weights, counts, movable, hottest }
    }

    fn owner(&self, slot: usize) -> Option<usize> {
        let owner = self.input.table.owners()[slot];
        (owner != UNASSIGNED).then(|| usize::from(owner))
    }

    /// Returns the total load of each shard's immovable slots.
    fn pinned_loads(&self) -> Vec<u64> {
        let mut fixed_load = vec![0; self.weights.len()];
        for slot in (0..SLOT_COUNT).filter(|&slot| !self.movable[slot]) {
            if let Some(at) = self.owner(slot) {
                fixed_load[at] += self.loads[slot];
            }
        }
        fixed_load
    }

    /// Returns the highest-weight shards that can take the next hot slot (one whose load alone overloads a shard).
    /// `stay` counts the slots that each shard must keep. A shard qualifies if it is not marked in `fixed`, has room
    /// for one more slot, and taking it leaves enough slots for every shard to reach its minimum count.
    fn candidates(&self, fixed: &[bool], stay: &[u32]) -> Vec<usize> {
        // The slots that are spoken for: each shard needs those that it must keep, or its minimum if that is more.
        let needed: u32 = stay.iter().zip(&self.counts).map(|(stay, counts)| *stay.max(counts.start())).sum();
        let has_capacity = |&i: &usize| {
            // The hot slot adds to `needed` unless it counts toward the shard's minimum.
            let more = u32::from(stay[i] >= *self.counts[i].start());
            !fixed[i] && stay[i] < *self.counts[i].end() && (needed + more) as usize <= SLOT_COUNT
        };
        let mut candidates: Vec<usize> = (0..fixed.len()).filter(has_capacity).collect();
        let largest = candidates.iter().map(|&i| self.weights[i]).max();
        candidates.retain(|&i| Some(self.weights[i]) == largest);
        candidates
    }

    /// Recomputes each shard's load limits for a tolerance of `ppm` parts per million. Each hot slot (one whose load
    /// alone overloads a shard) first gets a shard of its own, hottest first. Validates and uses the shards that the
    /// plan chose in `listed`.
    fn bands(&self, ppm: u32, listed: &[HotSlot]) -> Result<Bands, String> {
        let ppm = u128::from(ppm).min(MILLION);
        // A shard of weight 0 is fixed from the start. `fixed_load` and `stay` are the load and the number of the slots
        // that each shard must keep: first its pinned slots, and later also its hot slot.
        let mut fixed: Vec<bool> = self.weights.iter().map(|weight| *weight == 0).collect();
        let mut fixed_load = self.pinned_loads();
        let mut stay = self.count_pins();
        let total: u128 = self.loads.iter().map(|load| u128::from(*load)).sum();
        let mut hottest = self.hottest.iter().copied();
        let mut listed = listed.iter();
        // Each round fixes at least one more shard. That lowers the shares of the others, so they are checked again.
        loop {
            // The shards that are not fixed have the total `weight`, and divide the load that is `left`.
            let mut left = total;
            let mut weight = 0;
            for (shard, &is_fixed) in fixed.iter().enumerate() {
                if is_fixed {
                    left = left.saturating_sub(fixed_load[shard].into());
                } else {
                    weight += self.weights[shard];
                }
            }
            // A load exceeds a band if it is above the share by more than the tolerance, and by at least 1.
            let exceeds_band = |load: u64, shard: usize| {
                let has = u128::from(load) * weight;
                let share = left * self.weights[shard];
                has * MILLION > share * (MILLION + ppm) && has - share >= weight
            };

            let mut has_overloading_pins = false;
            for (shard, is_fixed) in fixed.iter_mut().enumerate() {
                if !*is_fixed && exceeds_band(fixed_load[shard], shard) {
                    *is_fixed = true;
                    has_overloading_pins = true;
                }
            }
            if has_overloading_pins {
                continue;
            }

            // All candidates have the same weight, so the test of the first one holds for each. If this slot is not
            // hot, neither is any later one.
            let candidates = self.candidates(&fixed, &stay);
            if let (Some(slot), Some(&candidate)) = (hottest.next(), candidates.first())
                && exceeds_band(self.loads[slot], candidate)
            {
                let holder = self.check_holder(slot, listed.next(), &candidates)?;
                fixed_load[holder] += self.loads[slot];
                stay[holder] += 1;
                fixed[holder] = true;
                continue;
            }

            if listed.next().is_some() {
                return Err("load: a slot is incorrectly listed as hot".to_owned());
            }
            return Ok(self.bands_around_shares(&fixed, &fixed_load, left, weight, ppm));
        }
    }

    fn count_pins(&self) -> Vec<u32> {
        let mut pins = vec![0; self.weights.len()];
        for slot in (0..SLOT_COUNT).filter(|&slot| !self.movable[slot]) {
            if let Some(owner) = self.owner(slot) {
                pins[owner] += 1;
            }
        }
        pins
    }

    /// Checks that the plan's entry `listed` describes the hot `slot` and puts it on one of the `candidates`. Returns
    /// that shard.
    fn check_holder(&self, slot: usize, listed: Option<&HotSlot>, candidates: &[usize]) -> Result<usize, String> {
        let claimed = match listed {
            Some(claimed) if claimed.slot.index() == slot && claimed.load == self.loads[slot] => claimed,
            _ => return Err(format!("load: hot slot {slot} is missing, out of order or has the wrong load")),
        };
        match self.input.table.index_of(&claimed.shard).map(usize::from) {
            Some(holder) if candidates.contains(&holder) => Ok(holder),
            _ => Err(format!("load: hot slot {slot} cannot be placed on {}", claimed.shard)),
        }
    }

    /// Returns the bands once it is known which shards are `fixed`. The others have the total `weight`, and divide the
    /// load that is `left`. Each of their bands includes the two integers nearest to the share.
    fn bands_around_shares(&self, fixed: &[bool], fixed_load: &[u64], left: u128, weight: u128, ppm: u128) -> Bands {
        let number =
            |load: u128| u64::try_from(load).expect("a load limit fits in u64: it is at most twice the total load");
        let band = |i: usize| {
            let share = left * self.weights[i];
            match (fixed[i], weight) {
                // Every shard is fixed, so no load is left to divide.
                (true, 0) => (fixed_load[i], fixed_load[i]),
                // A fixed shard may exceed its fixed load by the tolerance on its share.
                (true, _) => (fixed_load[i], fixed_load[i] + number(share * ppm / (weight * MILLION))),
                (false, _) => {
                    let lo = (share * (MILLION - ppm)).div_ceil(weight * MILLION).min(share / weight);
                    let hi = (share * (MILLION + ppm) / (weight * MILLION)).max(share.div_ceil(weight));
                    (number(lo), number(hi))
                }
            }
        };
        let (lo, hi) = (0..fixed.len()).map(band).unzip();
        Bands { lo, hi }
    }

    /// Returns each shard's load under `table`.
    fn sums(&self, table: &SlotTable) -> Vec<u64> {
        let mut sums = vec![0; self.weights.len()];
        for slot in Slot::all() {
            if let Some(owner) = table.owner(slot) {
                sums[usize::from(table.index_of(owner).expect("the table lists every owner"))] +=
                    self.loads[slot.index()];
            }
        }
        sums
    }

    /// Verifies the reported loads and deviations, and that a missed tolerance is reported.
    fn check_report(
        &self,
        replay: &Replay,
        claimed: &LoadReport,
        bands: &Bands,
        bound: &Bound,
        violations: &mut Violations,
    ) {
        let before = self.sums(self.input.table);
        let after = self.sums(&replay.after);
        if !claimed.shards.iter().map(|load| &load.shard).eq(self.input.table.shards()) {
            return violations.add("load: the summary does not list every shard once, ascending by id");
        }
        for (i, load) in claimed.shards.iter().enumerate() {
            let id = &load.shard;
            violations.compare(format_args!("load: {id} before"), load.before, before[i]);
            violations.compare(format_args!("load: {id} after"), load.after, after[i]);
            violations.compare(format_args!("load: {id} lo"), load.lo, bands.lo[i]);
            violations.compare(format_args!("load: {id} hi"), load.hi, bands.hi[i]);
            // `shed` and `fill` are this shard's parts of the lower bounds on the slots that must leave and arrive.
            violations.compare(format_args!("load: {id} shed"), load.shed, bound.shed[i]);
            violations.compare(format_args!("load: {id} fill"), load.fill, bound.fill[i]);
        }
        violations.compare("load: total", claimed.total, self.loads.iter().sum());
        violations.compare("load: before, in ppm", claimed.before.0, self.farthest(&before));
        let reached = self.farthest(&after);
        violations.compare("load: reached, in ppm", claimed.reached.0, reached);
        if (reached > claimed.requested.0) != claimed.unreached.is_some() {
            violations
                .add("load: `unreached` is absent although the plan misses the tolerance, or set although it meets it");
        }
        let floor = self.floor();
        violations.compare("load: floor, in ppm", claimed.floor.0, floor);
        if floor > reached {
            violations
                .add(format_args!("load: the floor of {floor} ppm exceeds the reached tolerance of {reached} ppm"));
        }
    }

    /// Returns the load that is divided among the shards, and their total weight, which is at least 1.
    fn totals(&self) -> (u128, u128) {
        let load = self.divided_loads().map(u128::from).sum();
        (load, self.weights.iter().sum::<u128>().max(1))
    }

    /// Returns the loads of all slots, except those that are pinned to a shard of weight 0.
    fn divided_loads(&self) -> impl Iterator<Item = u64> {
        let is_divided =
            |slot: &usize| self.movable[*slot] || self.owner(*slot).is_none_or(|owner| self.weights[owner] > 0);
        (0..SLOT_COUNT).filter(is_divided).map(|slot| self.loads[slot])
    }

    /// Returns the largest relative difference between a shard's load in `after` and its share, in parts per million,
    /// rounded up. Unlike the bands, these shares are not adjusted for fixed shards, so a hot slot counts as a
    /// deviation. A difference below one unit of load counts as none.
    fn farthest(&self, after: &[u64]) -> u32 {
        let (load, total_weight) = self.totals();
        let deviation = |(weight, &after): (&u128, &u64)| {
            let share = load * weight;
            let has = u128::from(after) * total_weight;
            let gap = has.max(share) - has.min(share);
            if share == 0 || gap < total_weight { 0 } else { (gap * MILLION).div_ceil(share) }
        };
        u32::try_from(self.weights.iter().zip(after).map(deviation).max().unwrap_or(0)).unwrap_or(u32::MAX)
    }

    /// Returns a lower bound, in parts per million, on the tolerance that any plan can reach. It is the largest
    /// deviation that one of these causes forces:
    ///
    /// - The hottest slots leave too little load for the other shards.
    /// - The hottest slots overload the shards that hold them.
    /// - Pinned slots overload their shard.
    fn floor(&self) -> u32 {
        let (total, total_weight) = self.totals();
        let mut weights: Vec<u128> = self.weights.iter().copied().filter(|weight| *weight > 0).collect();
        weights.sort_unstable();
        weights.reverse();
        if total == 0 || weights.is_empty() {
            return 0;
        }
        let mut hottest: Vec<u64> = self.divided_loads().collect();
        hottest.sort_unstable();
        hottest.reverse();
        hottest.truncate(weights.len() + 1);

        // Loads are integers, so an overload of less than 1 cannot be avoided, and counts as none.
        let overload_ppm = |load: u128, weight: u128| match (load * total_weight).checked_sub(total * weight) {
            Some(above) if above >= total_weight => above * MILLION / (total * weight),
            _ => 0,
        };
        let mut floor = find_underload_ppm(&hottest, &weights, total, total_weight);
        for (j, &load) in hottest.iter().enumerate() {
            // The `j + 1` hottest slots each have at least `load`. Either two of them share a shard, at best the one of
            // the highest weight. Or each has its own, and one of those shards weighs at most `weights[j]`. A plan can
            // choose the lesser overload. With more slots than shards, only the first case is left.
            let if_together = overload_ppm(2 * u128::from(load), weights[0]);
            let unavoidable = match weights.get(j) {
                Some(&weight) => if_together.min(overload_ppm(load.into(), weight)),
                None => if_together,
            };
            floor = floor.max(unavoidable);
        }
        for (load, &weight) in self.pinned_loads().into_iter().zip(&self.weights) {
            if weight > 0 {
                floor = floor.max(overload_ppm(load.into(), weight));
            }
        }
        u32::try_from(floor).unwrap_or(u32::MAX)
    }
}

/// Returns how far below their shares the other shards must stay if the `j` hottest slots are on the `j` shards of the
/// highest weights, for the worst `j`. Both lists are in descending order.
fn find_underload_ppm(hottest: &[u64], weights: &[u128], total: u128, total_weight: u128) -> u128 {
    let smallest_share = total * weights[weights.len() - 1] / total_weight;
    let mut worst = 0;
    for j in 1..weights.len() {
        let rest = total - hottest.iter().take(j).map(|&load| u128::from(load)).sum::<u128>();
        let shares = total * weights[j..].iter().sum::<u128>();
        let ppm = shares.saturating_sub(rest * total_weight) * MILLION / shares;
        // Loads are integers, so ignore a deviation that amounts to less than one unit of load on the smallest shard.
        if ppm * smallest_share >= MILLION {
            worst = worst.max(ppm);
        }
    }
    worst
}

/// Each shard's load, slot count and number of pinned slots before the plan. Only the submodule `bound` uses this, to
/// compute the lower bound on moves.
struct ShardLoads<'a> {
    problem: &'a LoadInput<'a>,
    bands: &'a Bands,
    owner: Vec<Option<usize>>,
    load: Vec<u64>,
    count: Vec<u32>,
    pinned: Vec<u32>,
    unassigned_slots: u32,
    unassigned_load: u64,
}

impl<'a> ShardLoads<'a> {
    fn new(problem: &'a LoadInput<'a>, bands: &'a Bands) -> Self {
        let shards = problem.weights.len();
        let owner: Vec<Option<usize>> = (0..SLOT_COUNT).map(|slot| problem.owner(slot)).collect();
        let mut load = vec![0; shards];
        let mut count = vec![0; shards];
        let mut unassigned_slots = 0;
        let mut unassigned_load = 0;
        for slot in 0..SLOT_COUNT {
            if let Some(owner) = owner[slot] {
                load[owner] += problem.loads[slot];
                count[owner] += 1;
            } else {
                unassigned_slots += 1;
                unassigned_load += problem.loads[slot];
            }
        }
        Self { problem, bands, owner, load, count, pinned: problem.count_pins(), unassigned_slots, unassigned_load }
    }

    fn shards(&self) -> std::ops::Range<usize> {
        0..self.load.len()
    }

    /// Returns how much load the shard can take without rising above its band.
    fn capacity(&self, shard: usize) -> u64 {
        self.bands.hi[shard].saturating_sub(self.load[shard])
    }

    /// Returns how much load the shard can give without falling below its band.
    fn spare_load(&self, shard: usize) -> u64 {
        self.load[shard].saturating_sub(self.bands.lo[shard])
    }

    /// Returns how much load the shard must give to get down into its band.
    fn excess(&self, shard: usize) -> u64 {
        self.load[shard].saturating_sub(self.bands.hi[shard])
    }

    /// Returns how much load the shard must take to get up into its band.
    fn deficit(&self, shard: usize) -> u64 {
        self.bands.lo[shard].saturating_sub(self.load[shard])
    }

    fn is_draining(&self, shard: usize) -> bool {
        self.problem.input.shards[shard].state == ShardState::Draining
    }

    /// Returns the shard's minimum and maximum slot count.
    fn counts(&self, shard: usize) -> (u32, u32) {
        let Input { shards, .. } = self.problem.input;
        let pins = self.pinned[shard];
        let least = shards[shard].min_slots.map_or(0, u32::from).max(pins);
        match (self.is_draining(shard), self.problem.weights[shard]) {
            (true, _) => (pins, pins),
            (false, 0) => (least, least),
            (false, _) => (least, shards[shard].max_slots.map_or(16384, u32::from)),
        }
    }

    /// Returns each shard's movable slots by descending load.
    fn leaving(&self) -> Vec<Vec<usize>> {
        let mut of = vec![Vec::new(); self.load.len()];
        for &slot in &self.problem.hottest {
            if let Some(owner) = self.owner[slot] {
                of[owner].push(slot);
            }
        }
        of
    }
}
