//! Plans the moves that balance keys, bytes or operations instead of slot counts.
//!
//! The planner calls [`plan`] for the goal `BalanceLoad`. The statistics give the load of each slot, and a shard's band
//! is its share plus or minus the tolerance. The aim is to bring every shard into its band with few moves.
//!
//! Minimizing the moves is NP-hard, so the plan reports a proven lower bound next to its heuristic result:
//!
//! 1. [`bands`] computes the bands. A *hot* slot has more load than any band allows, and gets a shard of its own. A
//!    shard that cannot get down to its share is *clamped*: it keeps only the load that it must.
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
//! the 16,384 slots, or `indexed.no_owner`. A slot's *origin* is its owner before the plan.

use bands::LoadBands;
use bound::Bound;
use ranking::Ranking;
use report::LoadGoal;
use slotkeeper_core::domain::{Limits, LoadMetric, PlanBody, Tolerance};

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
mod report;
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
    let ranking = Ranking::new(indexed, loads);
    let bands = LoadBands::new(indexed, loads, &ranking, tolerance);
    let bound = Bound::of(indexed, loads, &ranking, &bands);
    // A server that is short of memory has no room for an exchange, in which keys arrive before others leave.
    let is_acceptable =
        |owners: &[u16]| metric != LoadMetric::Bytes || !feeds_overloaded(indexed, loads, &bands, owners);
    let mut after = search::owners(indexed, loads, &ranking, &bands, bound.moves);
    if !is_acceptable(&after) {
        after = search::owners_without_exchanges(indexed, loads, &bands);
    }
    let compacted = compact::owners(indexed, loads, &bands, after.clone());
    if is_acceptable(&compacted) || !is_acceptable(&after) {
        after = compacted;
    }
    let joined = reduce_ranges(indexed, loads, &bands, &after);
    if is_acceptable(&joined) || !is_acceptable(&after) {
        after = joined;
    }

    let desired = describe_counts(indexed, &after);
    let steps = order::steps(indexed, loads, &bands, &after, limits.slots_per_move);
    let mut body = schedule::body_from_steps(indexed, &desired, &after, &steps, limits);
    // The scheduler derives its lower bound from the slot counts, which says little here.
    body.summary.lower_bound = bound.moves;

    let report = report::build_report(indexed, LoadGoal { metric, tolerance }, loads, &ranking, &bands, &bound, &after);
    if body.actions.is_empty() {
        body.no_plan_reason = Some(report::empty_reason(&report));
    }
    body.figures.load = Some(report);
    Ok(body)
}

/// Returns whether a shard that is above its band before the plan gets a slot with a load under `owners`.
fn feeds_overloaded(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, owners: &[u16]) -> bool {
    let before = indexed.sum_loads(loads, &indexed.owners);
    for (slot, &owner) in owners.iter().enumerate() {
        let is_received = owner != indexed.owners[slot] && owner != indexed.no_owner && loads[slot] > 0;
        if is_received && before[usize::from(owner)] > bands.hi[usize::from(owner)] {
            return true;
        }
    }
    false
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

/// Returns the slot counts under `owners` for the scheduler. A load goal accepts any count within a shard's bounds.
fn describe_counts(indexed: &IndexedInput<'_>, owners: &[u16]) -> TargetCounts {
    let mut targets = indexed.count_slots(owners);
    targets.truncate(indexed.shards.len());
    let (lo, hi) = indexed.bounds.iter().map(|bounds| (bounds.min_count, bounds.max_count)).unzip();
    TargetCounts { bands: Bands { lo, hi }, targets, left_unassigned: 0 }
}

#[cfg(test)]
mod tests;
