//! Recomputes the lower bound on the moves of a load plan directly from its definition. A slot's *price* is the number
//! of extra moves that moving it forces. Its load is split into `price + 1` equal *parts*, each of which counts as one
//! move. See `plan/load/bound/mod.rs` for the proof.

use slotkeeper_core::domain::SLOT_COUNT;

use super::large_slots::{Donor, PricedSlot};
use super::{Bands, LoadInput, ShardLoads, lagrangian, large_slots};

/// The most extra moves that `prices_to_arrive` attributes to one slot. In `prices_to_leave`, the cap is instead the
/// largest number of movable slots on any receiving shard, clamped to `PRICE_MAX..=LEAVING_PRICE_MAX`.
const PRICE_MAX: usize = 40;
const LEAVING_PRICE_MAX: usize = 2000;
const ROUNDS: usize = 2;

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
    let mut shed = current.shed(&vec![0; SLOT_COUNT], true);
    let mut fill = current.fill(&vec![0; SLOT_COUNT], true);
    let mut leaving = vec![0; SLOT_COUNT];
    let mut arriving = vec![0; SLOT_COUNT];
    for _ in 0..ROUNDS {
        leaving = current.prices_to_leave(&leaving);
        arriving = current.prices_to_arrive(&arriving);
    }
    let larger = |a: Vec<u32>, b: Vec<u32>| if total(&b) > total(&a) { b } else { a };
    shed = larger(shed, lagrangian::charges(&current));
    if leaving.iter().any(|price| *price > 0) {
        shed = larger(shed, current.shed(&leaving, false));
    }
    if arriving.iter().any(|price| *price > 0) {
        fill = larger(fill, current.fill(&arriving, false));
    }
    let moves = total(&shed).max(total(&fill).saturating_sub(current.unowned.0));
    Bound { shed, fill, moves }
}

/// Computes the lower bound on moves that a plan reports for other tolerances. It is faster and possibly lower than
/// `bound`, because it skips `prices_to_leave` and `prices_to_arrive`.
pub(super) fn fast(problem: &LoadInput<'_>, bands: &Bands) -> u32 {
    let current = ShardLoads::new(problem, bands);
    let total = |of: Vec<u32>| of.iter().sum::<u32>();
    let shed = total(current.shed(&vec![0; SLOT_COUNT], true));
    let fill = total(current.fill(&vec![0; SLOT_COUNT], true));
    shed.max(total(lagrangian::charges(&current))).max(fill.saturating_sub(current.unowned.0))
}

impl ShardLoads<'_> {
    /// Splits a slot's load into equal parts, rounded up: one for its own move and one for each of the `price` extra
    /// moves that it forces.
    fn parts(&self, slot: usize, price: usize) -> impl Iterator<Item = u64> + use<> {
        let load = self.problem.loads[slot];
        let parts = if load == 0 { 0 } else { price + 1 };
        (0..parts).map(move |_| load.div_ceil(price as u64 + 1))
    }

    fn parts_of(&self, slots: &[usize], prices: &[usize]) -> Vec<u64> {
        let mut parts: Vec<u64> = slots.iter().flat_map(|&slot| self.parts(slot, prices[slot])).collect();
        parts.sort_by(|a, b| b.cmp(a));
        parts
    }

    /// Returns, for each slot, the fewest extra moves that any other shard needs to make room for it. Moves that the
    /// shard already needs to shed its own excess load do not count. `old` holds the previous iteration's results.
    fn prices_to_leave(&self, old: &[usize]) -> Vec<usize> {
        let leaving = self.leaving();
        let mut receivers: Vec<usize> = self.shards().filter(|&i| self.problem.weights[i] > 0).collect();
        receivers.sort_by_key(|&receiver| std::cmp::Reverse(self.capacity(receiver)));
        let most = receivers.iter().map(|&receiver| leaving[receiver].len()).max().unwrap_or(0);
        let most = most.clamp(PRICE_MAX, LEAVING_PRICE_MAX);
        let sums = |&receiver: &usize| {
            let parts = self.parts_of(&leaving[receiver], old);
            let mut sum = 0;
            let sums: Vec<u64> = parts.into_iter().map(|part| (sum, sum += part).0 + part).collect();
            let excess = self.excess(receiver);
            let forced = if excess == 0 { 0 } else { sums.partition_point(|sum| *sum < excess) + 1 };
            (sums, forced)
        };
        let sums: Vec<(Vec<u64>, usize)> = receivers.iter().map(sums).collect();
        let mut prices = old.to_vec();
        for &slot in leaving.iter().flatten().filter(|&&slot| self.problem.loads[slot] > 0 && !receivers.is_empty()) {
            let mut least = most;
            for (receiver, (sums, forced)) in
                receivers.iter().zip(&sums).filter(|(receiver, _)| self.owner[slot] != Some(**receiver))
            {
                let load = self.problem.loads[slot] + self.excess(*receiver);
                let Some(above) = load.checked_sub(self.capacity(*receiver)) else {
                    least = 0;
                    break;
                };
                let impossible = above > sums.last().copied().unwrap_or(0);
                let given = sums.partition_point(|sum| *sum <= above);
                least = least.min(if impossible { most } else { given.saturating_sub(*forced) });
                if least == 0 {
                    break;
                }
            }
            prices[slot] = prices[slot].max(least);
        }
        prices
    }

    /// Returns, for each slot, the fewest extra moves needed to refill its owner if losing the slot leaves the owner
    /// below its minimum load. Moves that the owner already needs to reach that minimum do not count. `old` holds the
    /// previous iteration's results.
    fn prices_to_arrive(&self, old: &[usize]) -> Vec<usize> {
        let parts = self.arriving(old);
        let mut prices = old.to_vec();
        for &slot in &self.problem.hottest {
            let gap =
                |owner: usize| self.problem.loads[slot].checked_sub(self.spare_load(owner)).filter(|gap| *gap > 0);
            let Some((owner, gap)) = self.owner[slot].and_then(|owner| Some((owner, gap(owner)?))) else {
                continue;
            };
            let deficit = self.deficit(owner);
            let mut covered = 0;
            let mut sum = 0;
            let mut count = 0;
            for part in self.for_shard(&parts, owner) {
                if covered < deficit {
                    covered += part;
                    continue;
                }
                sum += part;
                if covered - deficit + sum > gap || count == PRICE_MAX {
                    break;
                }
                count += 1;
            }
            prices[slot] = prices[slot].max(count);
        }
        prices
    }

    fn arriving(&self, prices: &[usize]) -> Vec<(u64, usize)> {
        let slots = self.problem.hottest.iter();
        let mut parts: Vec<(u64, usize)> =
            slots.flat_map(|&slot| self.parts(slot, prices[slot]).map(move |part| (part, slot))).collect();
        parts.sort_by_key(|(part, _)| std::cmp::Reverse(*part));
        parts
    }

    /// Returns the loads of the `(load, slot)` entries in `parts` whose slot `shard` does not own and could receive.
    fn for_shard<'b>(&'b self, parts: &'b [(u64, usize)], shard: usize) -> impl Iterator<Item = u64> + 'b {
        parts.iter().filter(move |(_, slot)| self.owner[*slot] != Some(shard)).map(|(part, _)| *part)
    }

    fn shed(&self, prices: &[usize], counts: bool) -> Vec<u32> {
        let leaving = self.leaving();
        let total_deficit: u64 = self.shards().map(|i| self.deficit(i)).sum();
        let at_price = |&slot: &usize| PricedSlot { load: self.problem.loads[slot], price: prices[slot] };
        let mut offers: Vec<usize> = leaving.iter().flatten().copied().filter(|&slot| prices[slot] > 0).collect();
        large_slots::sort_by_price_density(&mut offers, at_price);
        let large_slot_charge = |i: usize| {
            let slots: Vec<PricedSlot> = leaving[i].iter().map(at_price).collect();
            let others = offers.iter().filter(|&&slot| self.owner[slot] != Some(i)).map(at_price);
            let donor = Donor { excess: self.excess(i), slots: &slots, offers: &others.collect::<Vec<_>>() };
            large_slots::least(&donor, |rest| self.parts_of(&leaving[i][leaving[i].len() - rest.len()..], prices))
        };
        let demand = |i: usize| {
            let all: usize = leaving[i].iter().map(|&slot| prices[slot] + 1).sum();
            let least = match (counts, self.is_draining(i)) {
                (true, _) => self.count[i].saturating_sub(self.counts(i).1),
                (false, true) => u32::try_from(all).expect("the bound fits in u32: a slot adds at most 2001 moves"),
                (false, false) => large_slot_charge(i),
            };
            let own = self.excess(i);
            Demand { least, own, most: self.spare_load(i), parts: self.parts_of(&leaving[i], prices) }
        };
        fewest(&self.shards().map(demand).collect::<Vec<_>>(), total_deficit.saturating_sub(self.unowned.1))
    }

    fn fill(&self, prices: &[usize], counts: bool) -> Vec<u32> {
        let all = self.arriving(prices);
        let above: u64 = self.shards().map(|i| self.excess(i)).sum();
        let demand = |i: usize| {
            let least = if counts { self.counts(i).0.saturating_sub(self.count[i]) } else { 0 };
            let own = self.deficit(i);
            let most = self.capacity(i);
            // Stop collecting once the shard has enough load and enough moves, because `fewest` would ignore the rest.
            let mut sum = 0;
            let mut count = 0;
            let wanted = |part: &u64| {
                let more = sum < most.max(own) || count < least;
                sum = sum + part;
                count = count + 1;
                more
            };
            Demand { least, own, most, parts: self.for_shard(&all, i).take_while(wanted).collect() }
        };
        fewest(&self.shards().map(demand).collect::<Vec<_>>(), above + self.unowned.1)
    }
}

/// What one shard must give or take: a load of at least `own`, in at least `least` moves. `parts` lists the load that
/// each possible move transfers, largest first. A load of at most `most` counts toward the total that all shards must
/// transfer together.
struct Demand {
    least: u32,
    own: u64,
    most: u64,
    parts: Vec<u64>,
}

/// Returns the number of moves per shard with the smallest total. First meets each shard's own demand, then adds the
/// moves that transfer the most load until the total load reaches `need`.
fn fewest(demands: &[Demand], need: u64) -> Vec<u32> {
    let mut counts = Vec::with_capacity(demands.len());
    let mut covered = 0_u64;
    let mut gains = Vec::new();
    for (shard, demand) in demands.iter().enumerate() {
        let mut sum = 0_u64;
        let mut count = 0_u32;
        let mut rest = demand.parts.iter();
        while (sum < demand.own || count < demand.least)
            && let Some(part) = rest.next()
        {
            sum = sum + part;
            count = count + 1;
        }
        covered += sum.min(demand.most);
        counts.push(count.max(demand.least));
        for part in rest {
            let gain = (sum + part).min(demand.most) - sum.min(demand.most);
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
