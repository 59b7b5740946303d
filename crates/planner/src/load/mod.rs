//! Plans the moves that balance keys, bytes or operations instead of slot counts.
//!
//! The planner calls [`plan`] for the goal `BalanceLoad`. Each slot has a *load*, which the statistics give. A shard's
//! *share* is its part of the total load by weight, and its *band* is that share plus or minus the tolerance. The task
//! is to bring every shard into its band with few moves.
//!
//! Minimizing the moves is NP-hard, so the plan reports a proven lower bound next to its heuristic result:
//!
//! 1. [`bands`] computes the bands. A *hot slot* has more load than any band allows, and gets a shard of its own.
//! 2. [`bound`] computes the lower bound on slot moves.
//! 3. [`search`] finds an assignment of slots to shards.
//! 4. [`compact`] reduces the number of slot ranges without adding moves.
//! 5. [`contiguous`] accepts a few more moves for fewer ranges, because clients read every range on each refresh.
//! 6. [`order`] orders the moves.
//!
//! With a total load of 900, three equal shards and a tolerance of 10 %, each band is 270 to 330. A slot with a load of
//! 400 is then hot.
//!
//! A shard is identified by its index in `indexed.shards`. An assignment, such as `after`, has that index for each of
//! the 16,384 slots, or `indexed.no_owner`. A *pinned* slot is one that the operator has forbidden to move.

use bands::LoadBands;
use bound::Bound;
use ranking::Ranking;
use slotkeeper_core::domain::{HotSlot, Limits, LoadMetric, LoadReport, PlanBody, ShardLoad, Slot, Tolerance};

use super::explain::no_load_message;
use super::model::goal::TargetCounts;
use super::model::index::IndexedInput;
use super::model::targets::Bands;
use super::{PlanError, schedule};

mod assignment;
mod bands;
mod bound;
mod compact;
mod contiguous;
mod order;
mod ranking;
mod search;
mod sets;
mod sweep;

pub(super) fn plan(
    indexed: &IndexedInput<'_>,
    metric: LoadMetric,
    tolerance: Tolerance,
    limits: &Limits,
) -> Result<PlanBody, PlanError> {
    plan_with(indexed, metric, tolerance, limits, contiguous::owners)
}

/// Plans without accepting more moves for fewer ranges, so that tests can compare the search with its lower bound.
#[cfg(test)]
pub(super) fn plan_fewest_moves(
    indexed: &IndexedInput<'_>,
    metric: LoadMetric,
    tolerance: Tolerance,
    limits: &Limits,
) -> Result<PlanBody, PlanError> {
    plan_with(indexed, metric, tolerance, limits, |indexed, loads, bands, baseline| {
        let owners = contiguous::owners(indexed, loads, bands, baseline);
        let adds_moves = contiguous::cost(indexed, &owners).slots > contiguous::cost(indexed, baseline).slots;
        if adds_moves { baseline.to_vec() } else { owners }
    })
}

/// Runs the steps of this module. `reduce_ranges` is step 5, which tests replace. It takes the load of each slot and
/// the assignment of step 4, and returns the final assignment.
fn plan_with(
    indexed: &IndexedInput<'_>,
    metric: LoadMetric,
    tolerance: Tolerance,
    limits: &Limits,
    reduce_ranges: impl Fn(&IndexedInput<'_>, &[u64], &LoadBands, &[u16]) -> Vec<u16>,
) -> Result<PlanBody, PlanError> {
    let loads = indexed.slot_metric(metric)?;
    check_unweighted_shards(indexed)?;
    // `ranking` sorts the slots by load.
    let ranking = Ranking::new(indexed, loads);
    let bands = LoadBands::new(indexed, loads, &ranking, tolerance);
    let bound = Bound::of(indexed, loads, &ranking, &bands);
    let after = search::owners(indexed, loads, &ranking, &bands, bound.moves);
    let baseline = compact::owners(indexed, loads, &bands, after);
    let after = reduce_ranges(indexed, loads, &bands, &baseline);

    let mut targets = vec![0_u32; indexed.shards.len()];
    for &owner in after.iter().filter(|&&owner| owner != indexed.no_owner) {
        targets[usize::from(owner)] += 1;
    }
    // The scheduler is shared with the plans that balance slot counts, so it takes a range of slot counts per shard
    // (`Bands`, unlike the `LoadBands` above). Here, any count within the shard's minimum `min_count` and maximum `max_count` is
    // acceptable. The scheduler derives a lower bound on the moves from those ranges. That bound says little, so the
    // one for the loads replaces it below.
    let (lo, hi) = indexed.bounds.iter().map(|bounds| (bounds.min_count, bounds.max_count)).unzip();
    let desired = TargetCounts { bands: Bands { lo, hi }, targets, left_unassigned: 0 };
    let steps = order::steps(indexed, loads, &bands, &after, limits.slots_per_move);
    let mut body = schedule::body_from_steps(indexed, &desired, &after, &steps, limits);
    body.summary.lower_bound = bound.moves;

    let loads_before = indexed.sum_loads(loads, &indexed.owners);
    let loads_after = indexed.sum_loads(loads, &after);
    let floor = bands.fair_shares.floor(indexed, loads, &ranking);
    let report =
        build_report(indexed, metric, [tolerance, floor], loads, &bands, &bound, [&loads_before, &loads_after]);
    if body.actions.is_empty() {
        body.no_plan_reason = Some(match &report.unreached {
            _ if report.total == 0 => format!("{}: there is nothing to balance", no_load_message(&report)),
            Some(reason) => format!("no move improves the balance of {}: {reason}", metric.as_str()),
            None => {
                format!("every shard's {} are already within {} % of its share", metric.unit(), tolerance.percent())
            }
        });
    }
    body.figures.load = Some(report);
    Ok(body)
}

/// Rejects a shard of weight 0 whose `min_slots` requires more than its pinned slots. Such a shard has no share of the
/// load, so this planner leaves it only its pinned slots.
fn check_unweighted_shards(indexed: &IndexedInput<'_>) -> Result<(), PlanError> {
    for (i, (shard, bounds)) in indexed.shards.iter().zip(&indexed.bounds).enumerate() {
        if bounds.weight > 0 {
            continue;
        }
        let pins = indexed.pinned.iter().filter(|slot| usize::from(indexed.owners[slot.index()]) == i).count();
        let pins = u32::try_from(pins).expect("a slot count is at most 16384");
        if bounds.min_count > pins {
            return Err(PlanError::NoShareOfLoad { shard: shard.id.clone(), min: bounds.min_count, pins });
        }
    }
    Ok(())
}

/// Reports the loads before and after the plan. `floor` is a lower bound on the tolerance that any plan can reach.
fn build_report(
    indexed: &IndexedInput<'_>,
    metric: LoadMetric,
    [tolerance, floor]: [Tolerance; 2],
    loads: &[u64],
    bands: &LoadBands,
    bound: &Bound,
    [before, after]: [&[u64]; 2],
) -> LoadReport {
    let (reached, farthest) = bands.fair_shares.farthest(after);
    let hot = bands.hot.iter().map(|&(slot, shard)| HotSlot {
        slot: Slot::at(usize::from(slot)),
        load: loads[usize::from(slot)],
        shard: indexed.shards[usize::from(shard)].id.clone(),
    });
    let shard = |i: usize| ShardLoad {
        shard: indexed.shards[i].id.clone(),
        before: before[i],
        after: after[i],
        lo: bands.lo[i],
        hi: bands.hi[i],
        // This shard's terms in the lower bounds on the slots that shards must give up, and must receive.
        shed: bound.shed[i],
        fill: bound.fill[i],
    };
    let mut report = LoadReport {
        metric,
        total: loads.iter().sum(),
        requested: tolerance,
        before: bands.fair_shares.farthest(before).0,
        reached,
        floor,
        unreached: None,
        hot: hot.collect(),
        shards: (0..indexed.shards.len()).map(shard).collect(),
    };
    // `reached` is the largest deviation of any shard from its fair share by weight. It can exceed the tolerance even
    // if all shards are within their allowed ranges, because pinned and hot slots shift those ranges.
    if reached > tolerance {
        report.unreached = Some(unreached_reason(indexed, &report, farthest));
    }
    report
}

/// Tells the user why the plan misses its tolerance. `farthest` is the index of the least balanced shard.
fn unreached_reason(indexed: &IndexedInput<'_>, report: &LoadReport, farthest: usize) -> String {
    let metric = report.metric.unit();
    let tolerance = report.requested.percent();
    let floor = report.floor.percent();
    if let Some(hot) = report.hot.first() {
        let more = match report.hot.len() {
            1 => String::new(),
            count => format!(" ({count} slots exceed a band)"),
        };
        return format!(
            "slot {} alone has {} of {} {metric}, which exceeds every shard's band at {tolerance} % tolerance{more}; no \
             assignment can reach a tolerance below {floor} %; read the slot's keys from replicas or split its \
             hottest key",
            hot.slot, hot.load, report.total
        );
    }
    let shard = &indexed.shards[farthest].id;
    let reached = report.reached.percent();
    if report.floor > report.requested {
        return format!(
            "no assignment can reach a tolerance below {floor} % because individual slots or pinned loads are too \
             large; read the hottest slots' keys from replicas or split them; the least balanced shard, {shard}, ends \
             {reached} % from its share"
        );
    }
    format!(
        "the planner found no assignment within {tolerance} %: the slots are too few or too unequal, or min_slots and \
         max_slots are too restrictive; the least balanced shard, {shard}, ends {reached} % from its share"
    )
}

#[cfg(test)]
mod tests;
