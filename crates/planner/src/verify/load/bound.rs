//! Recomputes the lower bound on the moves of a plan that balances load, directly from its definition.
//!
//! A plan reports the bound, so that a reviewer can see how many moves a better plan could save at most.
//!
//! With a band of 90 to 110:
//!
//! - A shard with load 150 has an `excess` of 40, which it must give away, and a `spare_load` of 60, which it may.
//! - A shard with load 70 has a `deficit` of 20, which it must take, and a `capacity` of 40, which it may.
//!
//! With `k` moves, a shard gives or takes at most the load of the `k` largest slots that are available. If the largest
//! slots of the first shard have the loads 25, 20 and 10, at least two must leave to remove its excess.
//!
//! That yields the fewest slots that must leave the shards (`shed`), and the fewest that must arrive (`fill`). Every
//! move is both a departure and an arrival, so the larger number is the bound.

use std::ops::{Range, RangeInclusive};

use slotkeeper_core::domain::{SLOT_COUNT, ShardState};

use super::bands::Bands;
use super::problem::LoadInput;

/// The lower bound on `moves`, with each shard's part of the bound on outgoing moves (`shed`) and on incoming moves
/// (`fill`).
pub(super) struct Bound {
    pub shed: Vec<u32>,
    pub fill: Vec<u32>,
    pub moves: u32,
}

pub(super) fn bound(problem: &LoadInput<'_>, bands: &Bands) -> Bound {
    let current = ShardLoads::new(problem, bands);
    let total = |of: &[u32]| of.iter().sum::<u32>();
    let shed = current.shed();
    let fill = current.fill();
    // A slot without an owner arrives at a shard without being moved.
    let moves = total(&shed).max(total(&fill).saturating_sub(current.unassigned_slots));
    Bound { shed, fill, moves }
}

impl ShardLoads<'_> {
    /// Returns how many slots must leave each shard. Together they must fill the deficits that unassigned slots cannot.
    fn shed(&self) -> Vec<u32> {
        let movable = self.list_movable();
        let total_deficit: u64 = self.shards().map(|i| self.deficit(i)).sum();
        let demand = |i: usize| Demand {
            moves_min: self.count[i].saturating_sub(*self.allowed_counts(i).end()),
            load_min: self.excess(i),
            load_max: self.spare_load(i),
            slot_loads: movable[i].iter().map(|&slot| self.problem.loads[slot]).filter(|load| *load > 0).collect(),
        };
        count_fewest_moves(
            &self.shards().map(demand).collect::<Vec<_>>(),
            total_deficit.saturating_sub(self.unassigned_load),
        )
    }

    /// Returns how many slots must arrive at each shard. Together they must take all excess and unassigned load.
    fn fill(&self) -> Vec<u32> {
        let total_excess: u64 = self.shards().map(|i| self.excess(i)).sum();
        let demand = |i: usize| {
            // The slots that the shard lacks to reach its minimum slot count.
            let moves_min = self.allowed_counts(i).start().saturating_sub(self.count[i]);
            let load_min = self.deficit(i);
            let load_max = self.capacity(i);
            // Stop collecting once the shard has enough load and enough moves, because `count_fewest_moves` would
            // ignore the rest.
            let mut sum = 0;
            let mut count = 0;
            let wanted = |load: &u64| {
                let more = sum < load_max.max(load_min) || count < moves_min;
                sum += load;
                count += 1;
                more && *load > 0
            };
            // `hottest` has all slots that may move, largest load first. Several shards can count the same slot here,
            // which can only lower the bound.
            let others = self.problem.hottest.iter().filter(|&&slot| self.owner[slot] != Some(i));
            Demand {
                moves_min,
                load_min,
                load_max,
                slot_loads: others.map(|&slot| self.problem.loads[slot]).take_while(wanted).collect(),
            }
        };
        count_fewest_moves(&self.shards().map(demand).collect::<Vec<_>>(), total_excess + self.unassigned_load)
    }
}

/// What one shard must give or take: a load of at least `load_min`, in at least `moves_min` moves. `slot_loads` lists
/// the load that each possible move transfers, largest first. A load of at most `load_max` counts toward the total that
/// all shards must transfer together.
struct Demand {
    moves_min: u32,
    load_min: u64,
    load_max: u64,
    slot_loads: Vec<u64>,
}

/// Returns the number of moves per shard with the smallest total. First meets each shard's own demand, then adds the
/// moves that transfer the most load until the total load reaches `need`.
fn count_fewest_moves(demands: &[Demand], need: u64) -> Vec<u32> {
    let mut counts = Vec::with_capacity(demands.len());
    let mut covered = 0_u64;
    // `(load, shard)` for each further move that could add to `covered`.
    let mut gains = Vec::new();
    for (shard, demand) in demands.iter().enumerate() {
        let mut sum = 0_u64;
        let mut count = 0_u32;
        let mut rest = demand.slot_loads.iter();
        while (sum < demand.load_min || count < demand.moves_min)
            && let Some(part) = rest.next()
        {
            sum += part;
            count += 1;
        }
        covered += sum.min(demand.load_max);
        counts.push(count.max(demand.moves_min));
        // Load beyond `load_max` would carry the shard past its band, so it does not count.
        for part in rest {
            let gain = (sum + part).min(demand.load_max) - sum.min(demand.load_max);
            sum += part;
            if gain == 0 {
                break;
            }
            gains.push((gain, shard));
        }
    }
    gains.sort_by(|a, b| b.0.cmp(&a.0).then(a.1.cmp(&b.1)));
    for (gain, shard) in gains {
        if covered >= need {
            break;
        }
        covered += gain;
        counts[shard] += 1;
    }
    counts
}

/// Each shard's load, slot count and number of pinned slots before the plan.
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

    fn shards(&self) -> Range<usize> {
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
    fn allowed_counts(&self, shard: usize) -> RangeInclusive<u32> {
        let shards = self.problem.input.shards;
        let pins = self.pinned[shard];
        let least = shards[shard].min_slots.map_or(0, u32::from).max(pins);
        match (self.is_draining(shard), self.problem.weights[shard]) {
            (true, _) => pins..=pins,
            (false, 0) => least..=least,
            (false, _) => least..=shards[shard].max_slots.map_or(16384, u32::from),
        }
    }

    /// Returns each shard's movable slots by descending load.
    fn list_movable(&self) -> Vec<Vec<usize>> {
        let mut movable = vec![Vec::new(); self.load.len()];
        for &slot in &self.problem.hottest {
            if let Some(owner) = self.owner[slot] {
                movable[owner].push(slot);
            }
        }
        movable
    }
}
