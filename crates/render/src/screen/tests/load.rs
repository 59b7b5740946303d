//! Tests the rendering of load-balancing plans. In the fixture, each slot serves one operation
//! per second, except the hot slot 7000 on shard-b, which serves as many as all others together.

use slotkeeper_core::domain::{Goal, LoadMetric, Slot, Tolerance};
use slotkeeper_core::wire::FindingView;
use slotkeeper_core::wire::plan::{HotSlotView, LoadView, MoveView, ShardLoadView};

use super::*;

const REASON: &str = "slot 7000 has 16383 of 32766 ops, more than a 5 % tolerance allows on any shard; the best possible deviation \
 is 100 %: read its keys from replicas, or split its hottest key";

/// A plan that misses its tolerance because of the hot slot.
fn hot() -> PlanView {
    let mut view = view();
    view.intent.rebalance = Some(Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: Tolerance(50_000) }.into());
    view.intent.add.clear();
    view.intent.reason.clear();
    view.shards.truncate(4);
    let mut shards = Vec::new();
    for (shard, (after, load, lo, hi)) in view.shards.iter_mut().zip([
        (5370, (4000, 5370), 5188, 5734),
        (274, (20_639, 16_656), 16_383, 16_656),
        (5370, (3973, 5370), 5188, 5734),
        (5370, (4154, 5370), 5188, 5734),
    ]) {
        shard.after = after;
        let (shard, (before, after)) = (shard.id.clone(), load);
        shards.push(ShardLoadView { shard, before, after, min: lo, max: hi, shed: 0, fill: 0 });
    }
    let slot = Slot::new(7000).unwrap();
    let at = view.shards[1].id.clone();
    view.load = Some(LoadView {
        metric: LoadMetric::Ops,
        total: 32_766,
        requested_ppm: 50_000,
        before_ppm: 1_519_563,
        reached_ppm: 1_033_328,
        floor_ppm: 1_000_000,
        unreached: Some(REASON.to_owned()),
        hot: vec![HotSlotView { slot, load: 16_383, shard: at.clone() }],
        shards,
    });
    view.moves = [(2, 1397, "4274-5670"), (0, 1370, "5671-6999,7001-7041"), (3, 1216, "7042-8257")]
        .map(|(to, slots, ranges)| MoveView {
            from: Some(at.clone()),
            to: view.shards[to].id.clone(),
            ranges: ranges.split(',').map(|range| range.parse().unwrap()).collect(),
            slots,
        })
        .to_vec();
    let summary = &mut view.summary;
    (summary.slots, summary.lower_bound, summary.minimal) = (3983, 10, false);
    (summary.ranges_after, summary.waves, summary.waves_lower_bound) = (9, 63, 63);
    (summary.keys_est, summary.bytes_est, summary.eta_seconds) = (None, None, None);
    view.checks = vec![FindingView::new(FindingCode::NotReached, CheckLevel::Warn, REASON.to_owned())];
    view
}

/// A plan without hot slots that meets its tolerance.
fn reached() -> PlanView {
    let mut view = hot();
    let load = view.load.as_mut().unwrap();
    (load.unreached, load.hot) = (None, Vec::new());
    (load.metric, load.total) = (LoadMetric::Bytes, 4_100_000_000);
    (load.before_ppm, load.reached_ppm, load.floor_ppm) = (158_537, 48_781, 2_000);
    for (shard, (before, after)) in load.shards.iter_mut().zip([
        (1_000_000_000, 1_020_000_000),
        (1_187_500_000, 1_075_000_000),
        (862_500_000, 975_000_000),
        (1_050_000_000, 1_030_000_000),
    ]) {
        (shard.before, shard.after, shard.min, shard.max) = (before, after, 974_775_000, 1_075_225_000);
    }
    view.intent.rebalance = Some(Goal::BalanceLoad { metric: LoadMetric::Bytes, tolerance: Tolerance(49_000) }.into());
    load.requested_ppm = 49_000;
    (view.summary.slots, view.summary.lower_bound, view.summary.minimal) = (7, 7, true);
    view
}

#[test]
fn load_plan_missing_tolerance() {
    insta::assert_snapshot!(render(&hot(), Format::Table, false));
}

#[test]
fn load_plan_meeting_tolerance() {
    let text = render(&reached(), Format::Table, false);
    let from = text.find("LOAD ").unwrap();
    let to = text[from..].find("CHECKS").unwrap() + from;
    insta::assert_snapshot!(&text[from..to]);
}

#[test]
fn shares_follow_the_weights() {
    let mut view = reached();
    view.shards[0].weight = Weight::new(3).unwrap();
    view.shards[3].weight = Weight::new(0).unwrap();
    let load = view.load.as_mut().unwrap();
    load.total = 1100;
    // The zero-weight shard keeps 100 of the total load of 1100, so the other shards' targets are 600, 200 and 200.
    for (shard, (before, after, lo, hi)) in load.shards.iter_mut().zip([
        (300, 603, 570, 630),
        (400, 200, 190, 210),
        (300, 197, 190, 210),
        (100, 100, 100, 100),
    ]) {
        (shard.before, shard.after, shard.min, shard.max) = (before, after, lo, hi);
    }
    let text = render(&view, Format::Table, false);
    let row = |name: &str| text.lines().filter(|line| line.starts_with(name)).nth(1).unwrap().to_owned();
    let cells = |name: &str| row(name).split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(cells("shard-a")[3..7], ["-50.0%", "603", "B", "+0.5%"]);
    assert_eq!(cells("shard-b")[3..7], ["+100.0%", "200", "B", "0.0%"]);
    assert_eq!(cells("shard-c")[3..7], ["+50.0%", "197", "B", "-1.5%"]);
    assert_eq!(cells("shard-d")[1..], ["100", "B", "100", "B", "100", "B", "100", "B"]);
}

#[test]
fn long_names_and_amounts_fit_the_width() {
    let mut view = hot();
    let long = "a-shard-with-a-name-as-long-as-names-may-be-and-then-some-more";
    let load = view.load.as_mut().unwrap();
    load.shards[1].shard = long.parse().unwrap();
    view.shards[1].id = long.parse().unwrap();
    (load.total, load.shards[2].after) = (u64::MAX, u64::MAX / 2);
    for shard in &mut load.shards {
        (shard.min, shard.before) = (u64::MAX / 9, u64::MAX / 3);
    }
    load.hot[0].shard = long.parse().unwrap();
    load.metric = LoadMetric::Bytes;
    assert!(render(&view, Format::Table, false).contains("outside"));
}
