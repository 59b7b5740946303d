//! Verifies the key and byte estimates, the objective costs and the tolerance curve.

use slotkeeper_core::domain::{
    Costs, CurvePoint, Goal, LoadCost, LoadCosts, LoadMetric, LoadReport, Objective, PlanBody, Slot, Statistics,
};

use super::bands::within;
use super::share::Share;
use super::{Input, Replay, Violations, replay};

pub(super) fn check(input: &Input<'_>, replay: &Replay, body: &PlanBody, violations: &mut Violations) {
    let summary = &body.summary;
    let costs = &body.figures.costs;
    let Some(statistics) = input.statistics else {
        if summary.keys_est.is_some() || summary.bytes_est.is_some() || costs.is_some() {
            violations.add("keys and bytes cannot be checked without the statistics that the plan was made with");
        }
        return;
    };
    let unknown = |slot: &Slot| !statistics.listed().contains(*slot);
    let sum = |metric| {
        let of = statistics.of(metric)?;
        let all = !moved(input, replay).any(|slot| unknown(&slot));
        all.then(|| moved(input, replay).map(|slot| of[slot.index()]).sum::<u64>())
    };
    for (field, claimed, computed) in [
        ("summary: keys_est", summary.keys_est, sum(LoadMetric::Keys)),
        ("summary: bytes_est", summary.bytes_est, sum(LoadMetric::Bytes)),
    ] {
        if claimed != computed {
            let display = |sum: Option<u64>| sum.map_or_else(|| "no value".to_owned(), |sum| sum.to_string());
            violations.add(format_args!("{field}: the plan has {}, expected {}", display(claimed), display(computed)));
        }
    }
    if let Some(costs) = costs {
        let left_out = Slot::all().filter(unknown).filter(|slot| input.table.owner(*slot).is_some()).count();
        if left_out > 0 {
            violations.add(format_args!("costs: present although the statistics omit {left_out} assigned slots"));
        }
        violations.compare("costs: bytes", costs.chosen.bytes, sum(LoadMetric::Bytes).unwrap_or(0));
        violations.compare("costs: ranges", costs.chosen.ranges as usize, replay.after.range_count());
    }
}

fn moved<'a>(input: &'a Input<'_>, replay: &'a Replay) -> impl Iterator<Item = Slot> + 'a {
    let leaves = |slot: &Slot| {
        let before = input.table.owner(*slot);
        before.is_some() && before != replay.after.owner(*slot)
    };
    Slot::all().filter(leaves)
}

/// Verifies `costs.other`: what the plan would have cost under the objective that was not selected. The verifier does
/// not have that alternative plan, so it cannot recompute its range count. If the alternative minimizes bytes, its byte
/// count must be the true minimum. If it minimizes ranges, it must not move fewer bytes than this plan, or equally many
/// with fewer ranges.
pub(super) fn other(
    input: &Input<'_>,
    replay: &Replay,
    bands: &[std::ops::RangeInclusive<u32>],
    costs: &Costs,
    violations: &mut Violations,
) {
    let Some(bytes) = input.statistics.and_then(|statistics| statistics.of(LoadMetric::Bytes)) else { return };
    let chosen = costs.chosen;
    let other = costs.other;
    match costs.objective {
        Objective::Ranges => {
            violations.compare(
                "costs: bytes of the other objective",
                other.bytes,
                least_bytes(input, replay, bands, bytes),
            );
        }
        Objective::Bytes if (other.bytes, other.ranges) < (chosen.bytes, chosen.ranges) => {
            violations.add("costs: the other objective costs less, although this plan claims to minimize bytes");
        }
        Objective::Bytes => {}
        Objective::Moves => violations.add("costs: the objective is `moves`, which is valid only for load plans"),
    }
}

/// Verifies the costs of a load plan against its summary, which is verified separately. The plan for the other
/// objective is unavailable, so its cost is checked only for consistency.
pub(super) fn load(body: &PlanBody, report: &LoadReport, violations: &mut Violations) {
    let summary = &body.summary;
    let LoadCosts { objective, ranges, moves } = report.costs;
    let chosen = match objective {
        Objective::Ranges => ranges,
        Objective::Moves => moves,
        Objective::Bytes => return violations.add("load costs: the objective is bytes, but must be ranges or moves"),
    };
    let keys = summary.keys_est;
    let bytes = summary.bytes_est;
    if chosen != (LoadCost { slots: summary.slots, ranges: summary.ranges_after, keys, bytes }) {
        violations.add("load costs: the cost of the chosen objective does not match the summary");
    }
    if ranges != moves && (ranges.ranges >= moves.ranges || moves.slots >= ranges.slots) {
        violations.add("load costs: the `ranges` and `moves` plans differ, but one is no better at what it minimizes");
    }
    let data = |cost: LoadCost| u128::from(cost.bytes.or(cost.keys).unwrap_or_else(|| cost.slots.into()));
    if data(ranges) * 10 > data(moves) * 11 {
        violations.add("load costs: the `ranges` plan transfers over 10 % more data than the `moves` plan");
    }
}

/// Returns the fewest bytes that any plan with the same number of moves could transfer. A binary search finds a slot
/// size threshold. Each shard gives its slots below that size, as far as its slot count limits in `bands` allow. The
/// remaining moves use slots of exactly that size.
fn least_bytes(input: &Input<'_>, replay: &Replay, bands: &[std::ops::RangeInclusive<u32>], bytes: &[u64]) -> u64 {
    let mut slots: Vec<Vec<u64>> = vec![Vec::new(); input.shards.len()];
    for slot in Slot::all().filter(|slot| !replay::pinned(input, *slot)) {
        if let Some(owner) = input.table.owner(slot) {
            slots[usize::from(input.table.index_of(owner).expect("the table lists every owner"))]
                .push(bytes[slot.index()]);
        }
    }
    for slots in &mut slots {
        slots.sort_unstable();
    }
    let given = |i: usize, price: u64| {
        let count = replay.count_before[i];
        let cheaper = slots[i].partition_point(|bytes| *bytes < price);
        let least = count.saturating_sub(*bands[i].end());
        let most = count.saturating_sub(*bands[i].start());
        cheaper.clamp(least as usize, most as usize).min(slots[i].len())
    };
    let all = |price: u64| (0..slots.len()).map(|i| given(i, price)).sum::<usize>();
    let moved = replay.moved as usize;
    // Find the highest threshold that selects at most `moved` slots.
    let price = (0..63).rev().fold(0_u64, |price, bit| {
        let higher = price | 1 << bit;
        if all(higher) <= moved { higher } else { price }
    });
    let cheaper: u64 = (0..slots.len()).flat_map(|i| &slots[i][..given(i, price)]).sum();
    cheaper.saturating_add(price.saturating_mul(moved.saturating_sub(all(price)) as u64))
}

/// Verifies that the plan moves the fewest bytes. It suffices to check that no moved slot can be exchanged for a
/// smaller unmoved one, because the feasible slot sets are the bases of a matroid.
pub(super) fn cheapest(
    input: &Input<'_>,
    replay: &Replay,
    bands: &[std::ops::RangeInclusive<u32>],
    costs: &Costs,
    violations: &mut Violations,
) {
    let bytes = input.statistics.and_then(|statistics: &Statistics| statistics.of(LoadMetric::Bytes));
    let (Some(bytes), Objective::Bytes) = (bytes, costs.objective) else { return };
    let mut costliest: Vec<Option<u64>> = vec![None; input.shards.len()];
    let mut cheapest: Vec<Option<u64>> = vec![None; input.shards.len()];
    for slot in Slot::all() {
        let Some(owner) = input.table.owner(slot) else { continue };
        let i = usize::from(input.table.index_of(owner).expect("the table lists every owner"));
        let cost = bytes[slot.index()];
        if replay.after.owner(slot) != Some(owner) {
            costliest[i] = costliest[i].max(Some(cost));
        } else if !replay::pinned(input, slot) {
            cheapest[i] = Some(cheapest[i].map_or(cost, |c| c.min(cost)));
        }
    }
    let is_costlier = |moves: Option<u64>, stays: Option<u64>| matches!((moves, stays), (Some(m), Some(s)) if m > s);
    let mut less = Vec::new();
    let mut more = Vec::new();
    for (i, shard) in input.shards.iter().enumerate() {
        if is_costlier(costliest[i], cheapest[i]) {
            violations.add(format_args!("{} keeps a slot with fewer bytes than one it gives", shard.id));
        }
        let after = replay.count_after[i];
        if replay.gave[i] > 0 && after < *bands[i].end() {
            less.push(costliest[i]);
        }
        if after <= replay.count_before[i] && after > *bands[i].start() {
            more.push(cheapest[i]);
        }
    }
    if is_costlier(less.into_iter().max().flatten(), more.into_iter().flatten().min()) {
        violations.add("a shard gives a slot with more bytes than one that another could give instead");
    }
}

/// Verifies `curve`, the minimum number of moves at each tolerance, for a plan that balances slot counts.
pub(super) fn curve(goal: Goal, replay: &Replay, shares: &[Share], curve: &[CurvePoint], violations: &mut Violations) {
    if matches!(goal, Goal::DrainOnly | Goal::BalanceLoad { .. }) {
        if goal == Goal::DrainOnly && !curve.is_empty() {
            violations.add("curve: the plan has a tolerance curve, but the goal `drain_only` has no tolerance");
        }
        return;
    }
    let owned: u32 = replay.count_before.iter().sum();
    let bound = |ppm: u32| {
        let mut above = 0;
        let mut below = 0;
        for (share, &count) in shares.iter().zip(&replay.count_before) {
            let band = within(share, ppm);
            above += count.saturating_sub(*band.end());
            below += band.start().saturating_sub(count);
        }
        above.max(below.saturating_sub(16384 - owned))
    };
    points(curve, bound, violations);
}

/// Verifies that the tolerances in `curve` ascend from 0 and that each move count is correct. `bound` returns the lower
/// bound on moves for a tolerance in parts per million. Each point must report the highest such bound among itself and
/// the later points.
pub(super) fn points(curve: &[CurvePoint], bound: impl Fn(u32) -> u32, violations: &mut Violations) {
    if !curve.is_sorted_by(|a, b| a.tolerance < b.tolerance) || curve.first().is_some_and(|p| p.tolerance.0 > 0) {
        violations.add("curve: the tolerances do not start at 0 or are not in ascending order");
    }
    let mut wider = 0;
    for point in curve.iter().rev() {
        wider = wider.max(bound(point.tolerance.0));
        violations.compare(format!("curve: moves at {} %", point.tolerance.percent()), point.moves, wider);
    }
    if curve.is_empty() && bound(0) > 0 {
        violations.add("curve: missing");
    }
}
