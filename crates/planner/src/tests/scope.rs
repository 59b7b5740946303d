//! Plans that move only what a change needs.

use proptest::prelude::*;
use slotkeeper_core::domain::{Resize, Resizes, ShardChange};
use slotkeeper_test_support::cases;

use super::*;
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::targets::Bands;
use crate::{OwnerHistory, check_scoped, find_resizes, find_unfinished, plan_scoped, schedule};

fn with_counts(counts: &[u32]) -> Cluster {
    let mut cluster = Cluster::new();
    let mut first = 0;
    for (shard, count) in counts.iter().map(|count| *count as usize).enumerate() {
        cluster.add(1);
        if count > 0 {
            cluster.table.assign(range(first, first + count - 1), Some(&id(shard))).unwrap();
        }
        first += count;
    }
    cluster
}

fn plan(cluster: &Cluster, former: &[Shard]) -> PlanBody {
    plan_in(cluster, &find_resizes(&cluster.input(), former))
}

fn plan_in(cluster: &Cluster, scope: &Resizes) -> PlanBody {
    let body = plan_scoped(&cluster.input(), scope, &limits(), &OwnerHistory::default()).unwrap();
    check_scoped(&cluster.input(), scope, &limits(), &body).unwrap();
    body
}

fn counts_after(body: &PlanBody) -> Vec<u32> {
    body.shards.iter().map(|shard| shard.after).collect()
}

#[test]
fn uneven_cluster_without_a_change_keeps_its_slots() {
    let cluster = with_counts(&[8192, 4096, 4096]);
    assert!(plan(&cluster, &[]).no_plan_reason.unwrap().contains("2730 slots above its share"));
    let violations = check_scoped(&cluster.input(), &Resizes::new(), &limits(), &cluster.plan(BALANCE)).unwrap_err();
    assert!(violations[0].contains("move fewer slots"), "{violations:?}");
}

#[test]
fn rounding_of_redis_cli_is_no_imbalance() {
    let body = plan(&with_counts(&[3276, 3276, 3276, 3276, 3280]), &[]);
    assert!(!body.no_plan_reason.unwrap().contains("--rebalance"));
}

#[test]
fn add_takes_from_the_largest_and_drain_gives_to_the_smallest() {
    let added = with_counts(&[12000, 3384, 1000, 0]);
    let body = plan(&added, &[]);
    assert_eq!(counts_after(&body), [7904, 3384, 1000, 4096]);
    assert!(added.review_check(BALANCE, &body, "off-balance").is_some());
    let mut drained = with_counts(&[10000, 3000, 2000, 1384]);
    drained.drain(3);
    assert_eq!(counts_after(&plan(&drained, &[])), [10000, 3192, 3192, 0]);
}

#[test]
fn drained_slots_go_to_the_added_shard_first() {
    for (before, [drained_weight, added_weight], after) in [
        ([8192, 4096, 4096, 0], [1, 1], [8192, 4096, 0, 4096]),
        ([4096, 4096, 8192, 0], [1, 1], [4096, 4096, 0, 8192]),
        ([5461, 5461, 5462, 0], [1, 1], [5461, 5461, 0, 5462]),
        ([12000, 384, 4000, 0], [2, 1], [12000, 384, 0, 4000]),
        ([10000, 384, 6000, 0], [2, 1], [10000, 923, 0, 5461]),
        ([12000, 384, 4000, 0], [1, 2], [7808, 384, 0, 8192]),
    ] {
        let mut cluster = with_counts(&before);
        cluster.shards[2].weight = weight(drained_weight);
        cluster.shards[3].weight = weight(added_weight);
        cluster.drain(2);
        assert_eq!(counts_after(&plan(&cluster, &[])), after);
    }
}

#[test]
fn mark_of_a_finished_replacement_takes_no_slots() {
    let mut cluster = with_counts(&[8192, 4096, 4096]);
    cluster.drain(0);
    let mut marks = Resizes::from([(id(2), Resize::Replacing)]);
    assert!(find_unfinished(&cluster.input(), marks.clone()).unwrap().is_empty());
    marks.insert(id(0), Resize::Shrinking);
    assert_eq!(find_unfinished(&cluster.input(), marks.clone()).unwrap(), marks);
}

/// A cluster in which only a few slots can move: a last shard is bound to the rest.
#[derive(Clone, Debug)]
struct Case {
    cluster: Cluster,
    former: Vec<Shard>,
    unassigned: u32,
}

fn uneven() -> impl Strategy<Value = Case> {
    let count = prop::sample::select(vec![0_u32, 0, 1, 1, 2, 3, 7, 10]);
    let shards = prop::collection::vec((count, 1_u32..=3, 0..14, 0_u16..5), 3..=5);
    (shards, prop::sample::select(vec![0, 0, 0, 2])).prop_filter_map("infeasible", |(shards, unassigned)| {
        let mut counts: Vec<u32> = shards.iter().map(|shard| shard.0).collect();
        let rest = 16384 - unassigned - counts.iter().sum::<u32>();
        counts.push(rest);
        let mut cluster = with_counts(&counts);
        cluster.shards[shards.len()].weight = weight(0);
        cluster.shards[shards.len()].min_slots = u16::try_from(rest).ok();
        let mut former = Vec::new();
        for (i, &(_, w, kind, bound)) in shards.iter().enumerate() {
            cluster.shards[i].weight = weight(w);
            match kind {
                0 | 1 | 6 => cluster.drain(i),
                2 | 3 => former.push(Shard { weight: weight(bound.into()), ..cluster.shards[i].clone() }),
                4 => cluster.shards[i].min_slots = Some(bound),
                5 => cluster.shards[i].max_slots = Some(bound),
                _ => {}
            }
        }
        let is_feasible = IndexedInput::new(&cluster.input()).is_ok();
        is_feasible.then_some(Case { cluster, former, unassigned })
    })
}

fn measure_distance(shard: &ShardChange, count: u64) -> u64 {
    count.abs_diff(shard.quota.floor()).min(count.abs_diff(shard.quota.ceil()))
}

/// Tries all slot counts against the rules of decision 0007. Returns the permitted ones after their costs, best first.
/// The first cost is the number of moves.
fn search(case: &Case) -> Vec<([u64; 5], Vec<u32>)> {
    let mut shards = case.cluster.plan(BALANCE).shards;
    let rest = shards.pop().unwrap().before;
    let is_drained = |shard: &ShardChange| shard.state == ShardState::Draining;
    let gain = |shard: &ShardChange| {
        let old = case.former.iter().find(|old| old.id == shard.id).map_or(shard.weight, |old| old.weight);
        i64::from(!is_drained(shard)) * i64::from(shard.weight.get()) - i64::from(shard.before.min(1) * old.get())
    };
    let total_gain: i64 = shards.iter().map(gain).sum();
    let has_reweight = shards.iter().any(|shard| gain(shard) != 0 && shard.before > 0 && !is_drained(shard));
    let is_replacement = total_gain == 0 && !has_reweight && case.unassigned == 0;
    let mut results = vec![([0; 5], Vec::new())];
    for (index, shard) in shards.iter().enumerate() {
        let before = u64::from(shard.before);
        let is_heavier = gain(shard) > 0;
        let bounds = u64::from(shard.bounds.min_slots.unwrap_or(0))..=shard.bounds.max_slots.unwrap_or(16384).into();
        for (costs, counts) in std::mem::take(&mut results) {
            let left = 16384 - rest - counts.iter().sum::<u32>();
            for count in (0..=left).filter(|count| index + 1 < shards.len() || *count == left) {
                let after = u64::from(count);
                let missing = if is_heavier { shard.quota.floor().saturating_sub(after) } else { 0 };
                let keeps_too_many = (gain(shard) < 0 || is_drained(shard)) && after > shard.quota.ceil();
                if !bounds.contains(&after) || keeps_too_many || total_gain > 0 && missing > 0 {
                    continue;
                }
                let added = [
                    before.saturating_sub(after),
                    if is_replacement && !is_heavier { after.saturating_sub(before) } else { 0 },
                    missing,
                    measure_distance(shard, after),
                    // Every weight divides 6.
                    after.pow(2) * 6 / u64::from(shard.weight.get()),
                ];
                results.push((std::array::from_fn(|i| costs[i] + added[i]), [&counts[..], &[count]].concat()));
            }
        }
    }
    for (_, counts) in &mut results {
        counts.push(rest);
    }
    results.sort();
    results
}

/// Builds a plan that reaches `targets`, and states that they are the best.
fn forge(case: &Case, targets: &[u32]) -> PlanBody {
    let indexed = IndexedInput::new(&case.cluster.input()).unwrap();
    let desired = TargetCounts { bands: Bands::fixed(targets), targets: targets.to_vec(), left_unassigned: 0 };
    let after = schedule::owners(&indexed, &desired, |_| true);
    let mut body = schedule::build_body(&indexed, &desired, &after, &limits());
    body.no_plan_reason = body.actions.is_empty().then(String::new);
    body
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(500)))]

    #[test]
    fn plans_on_uneven_tables_match_brute_force(case in uneven()) {
        let results = search(&case);
        let best = results[0].0;
        let scope = find_resizes(&case.cluster.input(), &case.former);
        let body = plan_in(&case.cluster, &scope);
        let (costs, counts) = results.iter().find(|(_, counts)| *counts == counts_after(&body)).unwrap();
        prop_assert_eq!(u64::from(body.summary.slots), costs[0]);
        // Exact balance may round the share of each resized shard the other way.
        let roundings = scope.values().filter(|resize| !resize.needs_release()).count() as u64;
        let fewest_to_balance = u64::from(case.cluster.plan(BALANCE).summary.slots);
        let is_right = |costs: &[u64; 5]| {
            *costs == best || costs[..4] == [fewest_to_balance, best[1], 0, 0] && costs[0] <= best[0] + roundings
        };
        prop_assert!(is_right(costs), "{counts:?} costs {costs:?}, best {:?}", results[0]);
        for (_, counts) in results.iter().filter(|(costs, _)| !is_right(costs)).take(2) {
            let verdict = check_scoped(&case.cluster.input(), &scope, &limits(), &forge(&case, counts));
            prop_assert!(verdict.is_err(), "the verifier accepts {counts:?}");
        }
    }

    #[test]
    fn interrupted_plan_continues_to_the_same_counts(case in uneven(), done in 1_usize..8) {
        let Case { mut cluster, former, .. } = case;
        let scope = find_resizes(&cluster.input(), &former);
        let first = plan_in(&cluster, &scope);
        for kind in first.actions.iter().map(|action| &action.kind) {
            for slot in kind.ranges().iter().flat_map(|range| range.slots()).take(done) {
                cluster.table.assign(range(slot.index(), slot.index()), kind.target()).unwrap();
            }
        }
        let second = plan_in(&cluster, &scope);
        let is_balanced = |body: &PlanBody| body.summary.worst_after == 0;
        // Exact balance can round each share the other way, and one shard can make up for all resized ones.
        let tolerance = u32::from(is_balanced(&first) || is_balanced(&second)) * u32::try_from(scope.len().max(1)).unwrap();
        for (first, second) in first.shards.iter().zip(&second.shards) {
            prop_assert!(first.after.abs_diff(second.after) <= tolerance, "{first:?} {second:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(100)))]

    #[test]
    fn balanced_cluster_moves_as_many_slots_as_a_rebalance(
        weights in prop::collection::vec(1_u32..=3, 3..40),
        added in 0..3,
        drains: bool,
        new_weight in prop::option::of(0_u32..5),
    ) {
        let mut cluster = Cluster::contiguous(&weights);
        let former = cluster.shards.clone();
        (0..added).for_each(|_| cluster.add(1));
        if drains {
            cluster.drain(0);
        }
        cluster.shards[1].weight = weight(new_weight.unwrap_or(weights[1]));
        let moves = plan(&cluster, &former).summary.slots;
        // If the total weight stays the same, no other shard gives up a slot to make up for rounding.
        let active = cluster.shards.iter().filter(|shard| shard.state == ShardState::Active);
        let keeps_weight = active.map(|shard| shard.weight.get()).sum::<u32>() == weights.iter().sum::<u32>();
        let fewest_to_balance = cluster.plan(BALANCE).summary.slots;
        prop_assert!((moves..=moves + 2 * u32::from(keeps_weight)).contains(&fewest_to_balance));
    }
}
