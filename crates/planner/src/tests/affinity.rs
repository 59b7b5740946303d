//! Tests that slots return to their previous owners without extra moves.

use slotkeeper_core::domain::{ActionKind, Goal, PlanBody, ShardState, Slot, SlotTable, Tolerance};
use slotkeeper_test_support::cases;

use super::{BALANCE, Cluster, limits};
use crate::{OwnerHistory, check, plan, plan_with_history};

fn record(history: &mut OwnerHistory, body: &PlanBody) {
    for action in &body.actions {
        if let ActionKind::MoveSlots { from, to, ranges } = &action.kind {
            history.record_move(from, to, ranges);
        }
    }
}

impl Cluster {
    /// Returns a verified plan and asserts that it moves no more slots than a plan made without `history`.
    fn plan_with_history(&self, goal: Goal, history: &OwnerHistory) -> PlanBody {
        let body = plan_with_history(&self.input(), goal, &limits(), history).unwrap();
        check(&self.input(), goal, &limits(), &body).unwrap_or_else(|violations| panic!("{violations:#?}"));
        let without = plan(&self.input(), goal, &limits()).unwrap();
        assert_eq!(without.summary.slots, body.summary.slots);
        body
    }
}

fn differing_slots(one: &SlotTable, other: &SlotTable) -> usize {
    Slot::all().filter(|&slot| one.owner(slot) != other.owner(slot)).count()
}

#[test]
fn undrained_shard_regains_its_slots() {
    let mut deviation = 0;
    for shards in [2, 4, 8, 64] {
        let mut cluster = Cluster::equal(shards);
        let before = cluster.table.clone();
        cluster.drain(1);
        let mut history = OwnerHistory::default();
        let body = cluster.plan_with_history(BALANCE, &history);
        cluster.apply(&body);
        record(&mut history, &body);
        cluster.shards[1].state = ShardState::Active;
        let without = plan(&cluster.input(), BALANCE, &limits()).unwrap();
        let body = cluster.plan_with_history(BALANCE, &history);
        let mut without_history = cluster.clone();
        without_history.apply(&without);
        cluster.apply(&body);
        assert_eq!(0, differing_slots(&before, &cluster.table), "{shards} shards");
        deviation += differing_slots(&before, &without_history.table);
    }
    assert!(deviation > 0, "the plans must differ without history");
}

/// A shard that held slots only temporarily must not count as their previous owner.
#[test]
fn sequentially_drained_shards_regain_their_slots() {
    let mut cluster = Cluster::equal(4);
    let before = cluster.table.clone();
    let mut executed = Vec::new();
    for shard in [1, 3, 3, 0, 2, 1] {
        for state in [ShardState::Draining, ShardState::Active] {
            let mut history = OwnerHistory::default();
            executed.iter().rev().for_each(|body| record(&mut history, body));
            cluster.shards[shard].state = state;
            let body = cluster.plan_with_history(BALANCE, &history);
            cluster.apply(&body);
            executed.push(body);
        }
        assert_eq!(0, differing_slots(&before, &cluster.table), "after shard {shard} came back");
    }
}

#[test]
fn fractional_shares_leave_at_most_one_slot_unreturned() {
    for shards in [3, 5, 10, 100] {
        for drained in [0, 2] {
            let mut cluster = Cluster::equal(shards);
            let (before, owned) = (cluster.table.clone(), cluster.table.counts()[drained]);
            cluster.drain(drained);
            let mut history = OwnerHistory::default();
            let body = cluster.plan_with_history(BALANCE, &history);
            cluster.apply(&body);
            record(&mut history, &body);
            cluster.shards[drained].state = ShardState::Active;
            let body = cluster.plan_with_history(BALANCE, &history);
            cluster.apply(&body);
            let missing = owned - body.summary.slots;
            assert!(missing <= 1);
            assert_eq!(
                missing as usize,
                differing_slots(&before, &cluster.table),
                "{shards} shards, {drained} drained"
            );
        }
    }
}

#[test]
fn history_never_adds_moves() {
    let mut state = 3_u64;
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from((state >> 33) % below).unwrap()
    };
    let goals = [
        BALANCE,
        BALANCE,
        Goal::Balance { tolerance: Tolerance(20_000) },
        Goal::DrainOnly,
        Goal::Budget { max_moves: 700 },
    ];
    let clusters = cases(40) as usize;
    let mut returned = 0;
    for _ in 0..clusters {
        let mut weights: Vec<u32> = (0..3 + random(10)).map(|_| 1 + u32::try_from(random(4)).unwrap()).collect();
        weights[0] = 2;
        let mut cluster = Cluster::contiguous(&weights);
        let (mut history, mut executed) = (OwnerHistory::default(), Vec::new());
        for _ in 0..6 {
            let shard = random(weights.len() as u64);
            let draining = cluster.shards[shard].state == ShardState::Draining;
            let others = cluster.shards.iter().filter(|s| s.state == ShardState::Active).count();
            if draining {
                cluster.shards[shard].state = ShardState::Active;
            } else if others > 2 {
                cluster.drain(shard);
            }
            let goal = goals[random(5)];
            let body = cluster.plan_with_history(goal, &history);
            let returned_slots = |action: &slotkeeper_core::domain::Action| {
                let slots = action.kind.ranges().iter().flat_map(|range| range.slots());
                slots.filter(|&slot| history.previous_owner(slot) == action.kind.target()).count()
            };
            returned += body.actions.iter().map(returned_slots).sum::<usize>();
            cluster.apply(&body);
            executed.push(body);
            history = OwnerHistory::default();
            executed.iter().rev().for_each(|body| record(&mut history, body));
        }
    }
    assert!(returned > 250 * clusters, "{returned} slots returned in {clusters} clusters");
}
