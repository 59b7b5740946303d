//! Plans that move only what a change needs.

use proptest::prelude::*;
use slotkeeper_test_support::cases;

use super::*;
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::scope::{mark_shards, reroute};
use crate::model::targets::Bands;
use crate::{OwnerHistory, check_scoped, plan_scoped, schedule};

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

fn plan(cluster: &Cluster, changed: &[ShardId]) -> PlanBody {
    let body = plan_scoped(&cluster.input(), changed, Objective::Ranges, &limits(), &OwnerHistory::default()).unwrap();
    check_scoped(&cluster.input(), changed, &limits(), &body).unwrap();
    body
}

fn counts_after(body: &PlanBody) -> Vec<u32> {
    body.shards.iter().map(|shard| shard.after).collect()
}

#[test]
fn uneven_cluster_without_a_change_keeps_its_slots() {
    let cluster = with_counts(&[8192, 4096, 4096]);
    assert!(plan(&cluster, &[]).no_plan_reason.unwrap().contains("2730 slots above its share"));
    let violations = check_scoped(&cluster.input(), &[], &limits(), &cluster.plan(BALANCE)).unwrap_err();
    assert!(violations[0].contains("the request changes neither"), "{violations:?}");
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
    assert_eq!(counts_after(&body), [6000, 3384, 1000, 6000]);
    assert!(added.review_check(BALANCE, &body, "off-balance").is_some());
    let mut drained = with_counts(&[10000, 3000, 2000, 1384]);
    drained.drain(3);
    assert_eq!(counts_after(&plan(&drained, &[])), [10000, 3192, 3192, 0]);
}

/// A cluster in which only a few slots can move: a last shard is bound to the rest.
#[derive(Clone, Debug)]
struct Case {
    cluster: Cluster,
    changed: Vec<ShardId>,
    unassigned: u32,
}

fn uneven() -> impl Strategy<Value = Case> {
    let count = prop::sample::select(vec![0_u32, 1, 1, 2, 3, 7, 10]);
    let shards = prop::collection::vec((count, 1_u32..=3, 0..14, 0_u16..5), 3..=5);
    (shards, prop::sample::select(vec![0, 0, 0, 2])).prop_filter_map("infeasible", |(shards, unassigned)| {
        let mut counts: Vec<u32> = shards.iter().map(|shard| shard.0).collect();
        let rest = 16384 - unassigned - counts.iter().sum::<u32>();
        counts.push(rest);
        let mut cluster = with_counts(&counts);
        cluster.shards[shards.len()].weight = weight(0);
        cluster.shards[shards.len()].min_slots = u16::try_from(rest).ok();
        let mut changed = Vec::new();
        for (i, &(_, w, kind, bound)) in shards.iter().enumerate() {
            cluster.shards[i].weight = weight(w);
            match kind {
                0 | 1 => cluster.drain(i),
                2 | 3 => changed.push(id(i)),
                4 => cluster.shards[i].min_slots = Some(bound),
                5 => cluster.shards[i].max_slots = Some(bound),
                _ => {}
            }
        }
        let is_feasible = IndexedInput::new(&cluster.input()).is_ok();
        is_feasible.then_some(Case { cluster, changed, unassigned })
    })
}

/// Tries every permitted owner for every slot. Returns each result after its cost and its number of moves, best first.
fn search(case: &Case) -> Vec<((u64, u32), Vec<u32>)> {
    let shards = case.cluster.plan(BALANCE).shards;
    let movable = shards.len() - 1;
    let fits = |i: usize, count: u32| {
        let bounds = &shards[i].bounds;
        let most = if shards[i].state == ShardState::Draining { 0 } else { bounds.max_slots.unwrap_or(16384) };
        (u32::from(bounds.min_slots.unwrap_or(0))..=u32::from(most)).contains(&count)
    };
    let in_scope = |i: usize| case.changed.contains(&id(i)) || shards[i].before == 0 || !fits(i, shards[i].before);
    let is_above = |i: usize| u64::from(shards[i].before) > shards[i].quota.floor();
    let is_below = |i: usize| u64::from(shards[i].before) < shards[i].quota.ceil();
    // A shard in scope heads for its share. Its partner can be any shard.
    let may_move = |from: usize, to: usize| in_scope(from) && is_above(from) || in_scope(to) && is_below(to);
    let owned = (0..movable).flat_map(|i| (0..shards[i].before).map(move |_| Some(i)));
    let mut start = vec![0; movable];
    start.push(shards[movable].before);
    let mut reached = BTreeMap::from([(start, 0)]);
    for owner in owned.chain((0..case.unassigned).map(|_| None)) {
        let targets: Vec<_> =
            (0..movable).filter(|&to| owner.is_none_or(|from| from == to || may_move(from, to))).collect();
        for (counts, moves) in std::mem::take(&mut reached) {
            for &to in &targets {
                let mut counts = counts.clone();
                counts[to] += 1;
                let fewest = reached.entry(counts).or_insert(u32::MAX);
                *fewest = (*fewest).min(moves + u32::from(owner.is_some_and(|from| from != to)));
            }
        }
    }
    // Every weight divides 6.
    let cost = |i: usize, count: u64| {
        let distance = count.abs_diff(shards[i].quota.floor()).min(count.abs_diff(shards[i].quota.ceil()));
        distance.pow(2) * 6 / u64::from(shards[i].weight.get())
    };
    reached.retain(|counts, _| (0..movable).all(|i| fits(i, counts[i])));
    let rate =
        |(counts, moves): (Vec<u32>, u32)| (((0..movable).map(|i| cost(i, counts[i].into())).sum(), moves), counts);
    let mut results: Vec<_> = reached.into_iter().map(rate).collect();
    results.sort();
    results
}

/// Builds a plan that reaches `targets`, and claims that they are the best.
fn forge(case: &Case, targets: &[u32]) -> PlanBody {
    let mut indexed = IndexedInput::new(&case.cluster.input()).unwrap();
    indexed.scope = Some(mark_shards(&indexed, &case.changed));
    let desired = TargetCounts { bands: Bands::fixed(targets), targets: targets.to_vec(), left_unassigned: 0 };
    let after = reroute(&indexed, schedule::owners(&indexed, &desired, |_| true));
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
        let body = plan(&case.cluster, &case.changed);
        prop_assert!(results.contains(&(best, counts_after(&body))), "{:?}, best {:?}", counts_after(&body), results[0]);
        prop_assert_eq!(body.summary.slots, best.1);
        for (_, counts) in results.iter().filter(|(rating, _)| *rating > best).take(2) {
            let verdict = check_scoped(&case.cluster.input(), &case.changed, &limits(), &forge(&case, counts));
            prop_assert!(verdict.is_err(), "the verifier accepts {counts:?}");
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
        (0..added).for_each(|_| cluster.add(1));
        if drains {
            cluster.drain(0);
        }
        cluster.shards[1].weight = weight(new_weight.unwrap_or(weights[1]));
        let changed: Vec<_> = new_weight.iter().map(|_| id(1)).collect();
        prop_assert_eq!(plan(&cluster, &changed).summary.slots, cluster.plan(BALANCE).summary.slots);
    }
}
