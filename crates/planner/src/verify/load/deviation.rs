//! Recomputes how far the shards are from their shares of the load, and how close any plan could get.
//!
//! Deviations are in parts per million (`ppm`) of `total load * weight / total weight`. To stay with integers, the code
//! multiplies loads by the total weight instead of dividing. A difference of less than the total weight is then less
//! than a load of 1, which cannot be avoided and counts as none.

use slotkeeper_core::domain::SLOT_COUNT;

use super::problem::{LoadInput, MILLION};

/// Returns the largest deviation of any shard with these loads, rounded up.
pub(super) fn largest_ppm(problem: &LoadInput<'_>, shard_loads: &[u64]) -> u32 {
    let (total, total_weight) = totals(problem);
    let mut largest = 0;
    for (weight, &load) in problem.weights.iter().zip(shard_loads) {
        let scaled_share = total * weight;
        let distance = (u128::from(load) * total_weight).abs_diff(scaled_share);
        if scaled_share > 0 && distance >= total_weight {
            largest = largest.max((distance * MILLION).div_ceil(scaled_share));
        }
    }
    u32::try_from(largest).unwrap_or(u32::MAX)
}

/// Returns a lower bound, in parts per million, on the tolerance that any plan can reach. It is the largest
/// deviation that one of these causes forces:
///
/// - The hottest slots leave too little load for the other shards.
/// - The hottest slots overload the shards that hold them.
/// - Pinned slots overload their shard.
pub(super) fn floor_ppm(problem: &LoadInput<'_>) -> u32 {
    let (total, total_weight) = totals(problem);
    let mut weights: Vec<u128> = problem.weights.iter().copied().filter(|weight| *weight > 0).collect();
    weights.sort_unstable();
    weights.reverse();
    if total == 0 || weights.is_empty() {
        return 0;
    }
    let mut hottest: Vec<u64> = divided_loads(problem).collect();
    hottest.sort_unstable();
    hottest.reverse();
    hottest.truncate(weights.len() + 1);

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
    for (load, &weight) in problem.pinned_loads().into_iter().zip(&problem.weights) {
        if weight > 0 {
            floor = floor.max(overload_ppm(load.into(), weight));
        }
    }
    u32::try_from(floor).unwrap_or(u32::MAX)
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

/// Returns the load that is divided among the shards, and their total weight, which is at least 1.
fn totals(problem: &LoadInput<'_>) -> (u128, u128) {
    let load = divided_loads(problem).map(u128::from).sum();
    (load, problem.weights.iter().sum::<u128>().max(1))
}

/// Returns the loads of all slots, except those that are pinned to a shard of weight 0.
fn divided_loads(problem: &LoadInput<'_>) -> impl Iterator<Item = u64> {
    let is_divided =
        |slot: &usize| problem.movable[*slot] || problem.owner(*slot).is_none_or(|owner| problem.weights[owner] > 0);
    (0..SLOT_COUNT).filter(is_divided).map(|slot| problem.loads[slot])
}
