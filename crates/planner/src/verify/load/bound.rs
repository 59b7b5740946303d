//! Recomputes the lower bound on the moves of a load plan directly from its definition. See `load/bound.rs` for the
//! proof.

use super::{Bands, LoadInput, ShardLoads};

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
    let moves = total(&shed).max(total(&fill).saturating_sub(current.unowned.0));
    Bound { shed, fill, moves }
}

impl ShardLoads<'_> {
    fn shed(&self) -> Vec<u32> {
        let leaving = self.leaving();
        let total_deficit: u64 = self.shards().map(|i| self.deficit(i)).sum();
        let demand = |i: usize| Demand {
            least: self.count[i].saturating_sub(self.counts(i).1),
            own: self.excess(i),
            most: self.spare_load(i),
            parts: leaving[i].iter().map(|&slot| self.problem.loads[slot]).filter(|load| *load > 0).collect(),
        };
        fewest(&self.shards().map(demand).collect::<Vec<_>>(), total_deficit.saturating_sub(self.unowned.1))
    }

    fn fill(&self) -> Vec<u32> {
        let total_excess: u64 = self.shards().map(|i| self.excess(i)).sum();
        let demand = |i: usize| {
            let least = self.counts(i).0.saturating_sub(self.count[i]);
            let own = self.deficit(i);
            let most = self.capacity(i);
            // Stop collecting once the shard has enough load and enough moves, because `fewest` would ignore the rest.
            let mut sum = 0;
            let mut count = 0;
            let wanted = |load: &u64| {
                let more = sum < most.max(own) || count < least;
                sum += load;
                count += 1;
                more && *load > 0
            };
            let others = self.problem.hottest.iter().filter(|&&slot| self.owner[slot] != Some(i));
            Demand {
                least,
                own,
                most,
                parts: others.map(|&slot| self.problem.loads[slot]).take_while(wanted).collect(),
            }
        };
        fewest(&self.shards().map(demand).collect::<Vec<_>>(), total_excess + self.unowned.1)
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
            sum += part;
            count += 1;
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
