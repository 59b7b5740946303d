//! Tests load balancing on full-size tables with skewed loads, slot bounds and pins.
//!
//! With large slots, the bound that a plan reports is far below the optimum. Such tests compare with `proven`, a lower
//! bound that was computed once for the input by Lagrangian relaxation with branch and bound.

use slotkeeper_core::domain::{
    Goal, HotSlot, LoadMetric, LoadReport, PlanBody, ShardState, Slot, Statistics, Tolerance,
};

use super::{Cluster, limits};
use crate::{check, plan};

mod uniform;
mod capped;
mod contiguous;
mod hot;

/// A deterministic pseudo-random number generator (linear congruential, with Knuth's MMIX constants).
struct Rng(u64);

impl Rng {
    /// Discards the first outputs, which are correlated for adjacent seeds.
    fn from_seed(seed: u64) -> Self {
        let mut rng = Self(seed);
        for _ in 0..4 {
            rng.unit();
        }
        rng
    }

    fn unit(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a sample of the standard normal distribution, using the Box-Muller transform.
    fn normal(&mut self) -> f64 {
        let (a, b) = (self.unit().max(1e-12), self.unit());
        (-2.0 * a.ln()).sqrt() * (std::f64::consts::TAU * b).cos()
    }
}

#[derive(Clone, Copy, Debug)]
enum Skew {
    /// A Zipf distribution with the given exponent `s`: slots are ranked randomly, and load is proportional to
    /// `1/rank^s`.
    Zipf(f64),
    /// A log-normal distribution with the given σ: a slot's load is proportional to `e^(σ·x)` for a standard normal
    /// `x`.
    LogNormal(f64),
    /// A Zipf distribution over keys that are hashed to slots: (key count, exponent).
    Keys(u32, f64),
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "loads are between 0 and 10^13")]
fn loads(rng: &mut Rng, skew: Skew) -> Vec<u64> {
    let scale = 1e6;
    match skew {
        Skew::Zipf(s) => {
            let mut ranks: Vec<usize> = (1..=16384).collect();
            for i in (1..ranks.len()).rev() {
                ranks.swap(i, (rng.unit() * (i + 1) as f64) as usize);
            }
            ranks.into_iter().map(|rank| (scale * 1000.0 / (rank as f64).powf(s)) as u64).collect()
        }
        Skew::LogNormal(sigma) => (0..16384).map(|_| (scale * (sigma * rng.normal()).exp()) as u64).collect(),
        Skew::Keys(keys, s) => {
            let mut loads = vec![0; 16384];
            for rank in 1..=keys {
                loads[(rng.unit() * 16384.0) as usize] += (scale * 1000.0 / f64::from(rank).powf(s)) as u64;
            }
            loads
        }
    }
}

fn statistics(metric: LoadMetric, loads: &[u64]) -> Statistics {
    let mut statistics = Statistics::new(&[metric], None).unwrap();
    for (slot, load) in loads.iter().enumerate() {
        statistics.add(Slot::at(slot), &[*load]).unwrap();
    }
    statistics
}

fn goal(percent: &str) -> Goal {
    Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: Tolerance::from_percent(percent).unwrap() }
}

/// Builds a cluster of equal shards with the given per-slot `loads`. Then adds a shard if `event` is 1, or drains one
/// if it is 2.
fn cluster(shards: usize, event: u32, loads: &[u64]) -> Cluster {
    let mut cluster = Cluster::equal(shards);
    match event {
        1 => cluster.add(1),
        2 => cluster.drain(4),
        _ => {}
    }
    cluster.statistics = Some(statistics(LoadMetric::Ops, loads));
    cluster
}

/// Checks how far the move count exceeds the lower bound, per plan and per load distribution. A plan that misses its
/// tolerance must give a reason.
#[test]
fn skewed_loads_are_near_bound_or_report_a_reason() {
    let mut rng = Rng(1);
    // Each list has one proven bound per input. Zero stands for the plan's own bound.
    for (skew, largest, all_reach, single, proven) in [
        (Skew::LogNormal(0.3), 100, true, 1.1, [0; 9]),
        (Skew::LogNormal(0.6), 100, true, 1.1, [0; 9]),
        (Skew::LogNormal(1.0), 100, true, 1.1, [0; 9]),
        (Skew::Zipf(0.5), 100, true, 1.1, [0, 137, 1638, 6, 23, 547, 57, 37, 205]),
        // These distributions can produce a slot with more load than any shard may have.
        (Skew::Zipf(1.0), 10, false, 1.1, [724, 0, 1837, 0, 0, 0, 0, 0, 0]),
        (Skew::Keys(100_000, 0.9), 100, false, 1.4, [27, 8, 1643, 0, 0, 0, 0, 0, 0]),
    ] {
        let (mut moves, mut bounds, mut reached) = (0, 0, 0);
        let inputs = [10, 30, 100].into_iter().flat_map(|shards| (0..3).map(move |event| (shards, event)));
        for ((shards, event), proven) in inputs.zip(proven) {
            let cluster = cluster(shards, event, &loads(&mut rng, skew));
            let body = cluster.plan_fewest_moves(goal("5"));
            let load = body.figures.load.as_ref().unwrap();
            if let Some(reason) = &load.unreached {
                assert!(reason.starts_with("slot ") || reason.contains("s-0"), "{reason}");
                assert!(!all_reach, "{skew:?} {shards} {event}: {reason}");
            } else {
                assert!(load.reached <= load.requested, "{skew:?} {shards} {event}");
            }
            if load.unreached.is_none() && shards <= largest {
                let bound = body.summary.lower_bound.max(proven);
                reached += 1;
                moves += body.summary.slots;
                bounds += bound;
                let (slots, bound) = (f64::from(body.summary.slots), f64::from(bound));
                assert!(slots <= bound * single + 1.0, "{skew:?} {shards} {event}: {slots} moves, bound {bound}");
            }
        }
        assert!(reached > 0, "{skew:?}");
        assert!(moves * 10 <= bounds * 11, "{skew:?}: {moves} moves, bound {bounds}");
    }
}

/// With many shards, one slot can be a large part of a shard's load, which makes balancing harder.
#[test]
fn large_cluster_plans_are_near_bound() {
    let mut rng = Rng(5);
    for (skew, shards, single, proven) in [
        (Skew::LogNormal(0.6), 300, 1.1, 138),
        (Skew::LogNormal(0.6), 1000, 1.1, 433),
        (Skew::Zipf(0.4), 300, 1.1, 106),
        (Skew::Zipf(0.3), 1000, 1.1, 370),
        (Skew::LogNormal(0.8), 1000, 1.25, 458),
    ] {
        let body = cluster(shards, 1, &loads(&mut rng, skew)).plan_fewest_moves(goal("5"));
        assert_eq!(body.figures.load.unwrap().unreached, None, "{skew:?} {shards}");
        let slots = body.summary.slots;
        assert!(f64::from(slots) <= f64::from(proven) * single, "{skew:?} {shards}: {slots} moves, bound {proven}");
    }
}

/// Asserts that the plan reaches its tolerance with at most 10% more moves than `proven`.
#[track_caller]
fn assert_near_optimal(body: &PlanBody, proven: u32) {
    assert_eq!(body.figures.load.as_ref().unwrap().unreached, None);
    let summary = &body.summary;
    assert!(summary.lower_bound <= proven && proven <= summary.slots, "proven {proven}: {summary:?}");
    assert!(summary.slots * 10 <= proven * 11, "proven {proven}: {summary:?}");
}

/// One slot has almost as much load as an entire shard should have.
#[test]
fn plan_with_shard_sized_slot_is_near_optimal() {
    for (exponent, shards, event, seed, proven) in [(0.8, 30, 1, 8, 48), (0.9, 10, 1, 3, 7), (0.9, 10, 0, 5, 37)] {
        let loads = loads(&mut Rng::from_seed(seed), Skew::Zipf(exponent));
        let body = cluster(shards, event, &loads).plan_fewest_moves(goal("5"));
        assert_near_optimal(&body, proven);
    }
}

/// If their load could be split freely, the two unassigned slots would balance the shards. Slots cannot be split, so
/// one assigned slot must move too. The lower bound does not prove that, so the plan must not state that it is minimal.
#[test]
fn indivisible_unassigned_slots_can_force_a_move() {
    let mut cluster = few(2, 0, &[(0, 800), (1, 400), (9000, 800), (9001, 300), (16382, 500), (16383, 200)]);
    cluster.table.assign(super::range(16382, 16383), None).unwrap();
    let body = cluster.plan(goal("5"));
    assert_eq!((body.summary.slots, body.summary.lower_bound, body.summary.assigned), (1, 0, 2));
    assert!(!body.is_minimal());
    assert_eq!(body.figures.load.as_ref().unwrap().unreached, None);
}

/// No move improves the balance, so the plan moves fewer slots than its lower bound. The review must say that the bound
/// applies only to plans that reach the tolerance.
#[test]
fn review_qualifies_bound_when_tolerance_is_missed() {
    let cluster = few(2, 0, &[(0, 1000), (1, 1000), (9000, 1000)]);
    let body = cluster.plan(goal("5"));
    assert_eq!((body.summary.slots, body.summary.lower_bound), (0, 1));
    let expected = "the independent verifier agrees: reaching the tolerance takes at least 1 move; this plan does not \
                    reach it and moves 0";
    assert_eq!(cluster.review_check(goal("5"), &body, "minimal").unwrap().text, expected);
}

/// A shard whose slot count is limited can still reach its target load by swapping slots for ones with more or less
/// load.
#[test]
fn load_is_balanced_despite_slot_count_bounds() {
    for (shards, max, min) in [(4, Some(2000), None), (10, Some(700), None), (4, None, Some(6000))] {
        let mut cluster = cluster(shards, 0, &loads(&mut Rng::from_seed(1), Skew::LogNormal(1.0)));
        (cluster.shards[0].max_slots, cluster.shards[0].min_slots) = (max, min);
        let body = cluster.plan(goal("5"));
        assert_eq!(body.figures.load.as_ref().unwrap().unreached, None, "{shards} {max:?} {min:?}");
    }
}

#[test]
fn small_skew_gives_a_short_plan() {
    let body = cluster(100, 1, &loads(&mut Rng::from_seed(2), Skew::Zipf(0.3))).plan_fewest_moves(goal("5"));
    assert!(body.summary.slots <= 31, "{:?}", body.summary);
}

/// On these inputs, local search alone needs at least 1.2 times as many moves as `proven`.
#[test]
fn plans_with_large_slots_are_near_optimal() {
    for (skew, shards, event, seed, proven) in [
        (Skew::Zipf(0.5), 100, 0, 10, 48),
        (Skew::Zipf(0.6), 100, 0, 10, 164),
        (Skew::Zipf(0.6), 100, 1, 6, 78),
        (Skew::Zipf(0.7), 30, 0, 4, 46),
        (Skew::Zipf(0.8), 30, 0, 2, 450),
        (Skew::LogNormal(0.8), 1000, 1, 1, 492),
        (Skew::Zipf(0.5), 100, 0, 1, 48),
        (Skew::Zipf(0.6), 100, 1, 1, 80),
        (Skew::Zipf(0.7), 30, 0, 1, 51),
        (Skew::Zipf(0.9), 10, 1, 1, 8),
    ] {
        let body = cluster(shards, event, &loads(&mut Rng::from_seed(seed), skew)).plan_fewest_moves(goal("5"));
        assert_near_optimal(&body, proven);
    }
}

/// Builds a cluster in which only the listed slots have load.
fn few(shards: usize, event: u32, loads: &[(usize, u64)]) -> Cluster {
    let mut all = vec![0; 16384];
    for &(slot, load) in loads {
        all[slot] = load;
    }
    cluster(shards, event, &all)
}

/// Loads are integers, so a deviation below one unit counts as zero.
#[test]
fn deviation_below_one_unit_counts_as_balanced() {
    for (loads, moves) in [(&[(1, 1), (2, 1)][..], 1), (&[(1, 1)], 0), (&[(1, 1), (2, 1), (3, 1)], 1)] {
        let body = few(2, 0, loads).plan(goal("5"));
        let load = body.figures.load.unwrap();
        assert_eq!((load.reached.0, load.floor.0, load.unreached, load.hot.len()), (0, 0, None, 0), "{loads:?}");
        assert_eq!((body.summary.slots, body.summary.lower_bound), (moves, moves), "{loads:?}");
    }
    assert_eq!(few(3, 1, &[(0, 1), (1, 1), (2, 1)]).plan(goal("0")).figures.load.unwrap().reached.0, 0);
}

#[test]
fn load_plan_respects_weights_pins_bounds_and_drains() {
    let mut rng = Rng(3);
    let mut cluster = cluster(10, 2, &loads(&mut rng, Skew::LogNormal(0.6)));
    cluster.shards[0].weight = super::weight(3);
    cluster.shards[1].pinned.insert_range(super::range(1700, 2200));
    cluster.shards[2].max_slots = Some(1500);
    cluster.shards[3].min_slots = Some(1520);
    cluster.table.assign(super::range(16000, 16100), None).unwrap();
    let body = cluster.plan(goal("5"));
    let load = body.figures.load.as_ref().unwrap();
    assert_eq!(load.unreached, None);
    assert_eq!(body.summary.assigned, 101);
    assert_eq!(body.shards[4].after, 0);
    assert!(body.shards[2].after <= 1500 && body.shards[3].after >= 1520);
    let share = load.total / 11;
    assert!(load.shards[0].after > 3 * share * 94 / 100 && load.shards[5].after < share * 106 / 100);
    // A draining shard keeps its pinned slots.
    cluster.shards[4].pinned.insert_range(super::range(6600, 6609));
    assert_eq!(cluster.plan(goal("5")).shards[4].after, 10);
}

#[test]
fn load_above_max_slots_goes_to_other_shards() {
    let mut loads = vec![1; 16384];
    let after = |loads: &[u64], change: fn(&mut super::Cluster)| {
        let mut cluster = cluster(4, 0, loads);
        change(&mut cluster);
        let body = cluster.plan(goal("5"));
        let load = body.figures.load.unwrap();
        (body.shards[0].after, load.shards.iter().map(|shard| shard.after).collect::<Vec<u64>>())
    };
    let (slots, even) = after(&loads, |cluster| cluster.shards[0].max_slots = Some(0));
    assert!(slots == 0 && even[1..].iter().all(|load| (5461..=5462).contains(load)), "{even:?}");
    // A hot slot cannot stay on a shard whose `max_slots` is 0 or is used up by pins.
    loads[100] = 16384;
    let (slots, hot) = after(&loads, |cluster| cluster.shards[0].max_slots = Some(0));
    assert!(slots == 0 && hot.iter().any(|load| *load >= 16384), "{hot:?}");
    let (slots, _) = after(&loads, |cluster| {
        cluster.shards[0].pinned.insert_range(super::range(1000, 1999));
        cluster.shards[0].max_slots = Some(1000);
    });
    assert_eq!(slots, 1000);
    let (slots, _) = after(&loads, |cluster| cluster.shards[1].min_slots = Some(16384));
    assert_eq!(slots, 0);
}

#[test]
fn balanced_load_needs_no_moves() {
    let cluster = cluster(4, 0, &vec![5; 16384]);
    let body = cluster.plan(goal("0"));
    assert_eq!(body.no_plan_reason.as_deref(), Some("every shard's ops are already within 0 % of its share"));
    let nothing = self::cluster(4, 0, &vec![0; 16384]).plan(goal("0"));
    assert!(nothing.actions.is_empty());
}

#[test]
fn missing_statistics_are_rejected() {
    let mut cluster = Cluster::equal(3);
    let plan_error = |cluster: &Cluster, goal| plan(&cluster.input(), goal, &limits()).unwrap_err().to_string();
    assert_eq!(
        plan_error(&cluster, goal("5")),
        "a rebalance by ops requires a value for each slot; provide statistics with the columns slot and ops"
    );
    cluster.statistics = Some(statistics(LoadMetric::Keys, &vec![1; 16384]));
    assert!(plan_error(&cluster, goal("5")).ends_with("but the statistics have no column ops"));
    cluster.statistics = Some(statistics(LoadMetric::Ops, &vec![1; 16000]));
    assert_eq!(
        plan_error(&cluster, goal("5")),
        "the statistics list 16000 slots but omit 384 assigned slots, starting at slot 16000; list every assigned \
         slot, using 0 for empty ones"
    );
    cluster.table.assign(super::range(16000, 16383), None).unwrap();
    assert_eq!(cluster.plan(goal("5")).summary.assigned, 384);
}

#[test]
fn verifier_rejects_corrupted_load_summary() {
    type Corruption = (&'static str, fn(&mut LoadReport));
    let mut rng = Rng(9);
    let cluster = cluster(10, 1, &loads(&mut rng, Skew::LogNormal(0.6)));
    let valid = cluster.plan(goal("5"));
    let corruptions: [Corruption; 12] = [
        ("load: s-0003 before", |l| l.shards[3].before += 1),
        ("load: s-0003 after", |l| l.shards[3].after -= 1),
        ("load: s-0003 lo", |l| l.shards[3].lo -= 1),
        ("load: s-0003 hi", |l| l.shards[3].hi += 1),
        ("load: s-0010 fill", |l| l.shards[10].fill += 1),
        ("load: s-0000 shed", |l| l.shards[0].shed += 1),
        ("load: total", |l| l.total += 1),
        ("load: before, in ppm", |l| l.before.0 += 1),
        ("load: reached, in ppm", |l| l.reached.0 -= 1),
        ("load: floor, in ppm", |l| l.floor.0 += 1),
        ("metric or tolerance", |l| l.requested.0 += 1),
        ("incorrectly listed as hot", |l| {
            l.hot.push(HotSlot { slot: Slot::at(0), load: 1, shard: super::id(0) });
        }),
    ];
    let violations = |body: &PlanBody| check(&cluster.input(), goal("5"), &limits(), body).unwrap_err().join("\n");
    for (expected, corrupt) in corruptions {
        let mut body = valid.clone();
        corrupt(body.figures.load.as_mut().unwrap());
        let found = violations(&body);
        assert!(found.contains(expected), "expected {expected:?} in:\n{found}");
    }
    let mut body = valid.clone();
    body.summary.lower_bound += 1;
    assert!(violations(&body).contains("summary: lower_bound"));
    body = valid;
    body.figures.load = None;
    assert!(violations(&body).contains("the load summary is missing"));
}

/// An exchange would send keys to the full shard before it has lost any.
#[test]
fn shard_above_its_band_receives_no_bytes() {
    let mut rng = Rng::from_seed(1);
    for skew in [Skew::Keys(40, 0.3), Skew::Keys(300, 0.8), Skew::Zipf(1.0), Skew::LogNormal(3.0)] {
        for _ in 0..4 {
            let mut loads = loads(&mut rng, skew);
            for load in &mut loads[..5461] {
                *load *= 3;
            }
            let mut cluster = Cluster::equal(3);
            cluster.statistics = Some(statistics(LoadMetric::Bytes, &loads));
            let (first, all): (u64, u64) = (loads[..5461].iter().sum(), loads.iter().sum());
            let tolerance = Tolerance::from_percent("1").unwrap();
            let body = plan(&cluster.input(), Goal::BalanceLoad { metric: LoadMetric::Bytes, tolerance }, &limits());
            let is_overloaded = 2 * first > all;
            for action in body.unwrap().actions.iter().filter(|action| action.kind.target() == Some(&super::id(0))) {
                let bytes: u64 =
                    action.kind.ranges().iter().flat_map(|range| range.slots()).map(|slot| loads[slot.index()]).sum();
                assert!(!is_overloaded || bytes == 0, "{skew:?}: {action:?}");
            }
        }
    }
}
