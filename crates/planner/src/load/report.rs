//! Tells the reviewer of a plan that balances load how balanced the shards end, and why the plan misses its tolerance.

use slotkeeper_core::domain::{HotSlot, LoadMetric, LoadReport, ShardLoad, Slot, Tolerance};

use super::bands::LoadBands;
use super::bound::Bound;
use super::ranking::Ranking;
use crate::explain::no_load_message;
use crate::model::index::IndexedInput;

/// What the plan was asked to balance, and how closely.
#[derive(Clone, Copy)]
pub(super) struct LoadGoal {
    pub metric: LoadMetric,
    pub tolerance: Tolerance,
}

/// Reports the loads before and after the plan.
pub(super) fn build_report(
    indexed: &IndexedInput<'_>,
    goal: LoadGoal,
    loads: &[u64],
    ranking: &Ranking,
    bands: &LoadBands,
    bound: &Bound,
    owners_after: &[u16],
) -> LoadReport {
    let LoadGoal { metric, tolerance } = goal;
    let floor = bands.fair_shares.floor(indexed, loads, ranking);
    let before = indexed.sum_loads(loads, &indexed.owners);
    let after = indexed.sum_loads(loads, owners_after);
    let (deviation_before, _) = bands.fair_shares.farthest(&before);
    let (reached, farthest) = bands.fair_shares.farthest(&after);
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
        before: deviation_before,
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

/// Tells the user why the plan has no actions.
pub(super) fn empty_reason(report: &LoadReport) -> String {
    if report.total == 0 {
        return format!("{}: there is nothing to balance", no_load_message(report));
    }
    if let Some(reason) = &report.unreached {
        return format!("no move improves the balance of {}: {reason}", report.metric.as_str());
    }
    format!("every shard's {} are already within {} % of its share", report.metric.unit(), report.requested.percent())
}
