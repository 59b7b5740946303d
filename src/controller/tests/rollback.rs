//! Compares `Plan::rollback` with the result of a rollback in the state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, Cause, CauseCode, DriverKind, FindingCode, Node, NodeRepair, Plan, Rollback, Shard,
    ShardId, Slot, TopologyShard,
};
use slotkeeper_planner::{Input, ReviewInput, checks};

use crate::state::fixture::{command, create, id, import, plan};
use crate::state::{Change, Cluster, Op, Place, State, SteerVerb};

/// Returns the example after `kind`. The match is exhaustive, so that a new kind of action needs an example.
fn next_example(kind: &ActionKind) -> Option<ActionKind> {
    Some(match kind {
        ActionKind::MoveSlots { .. } => ActionKind::AssignSlots { from: None, to: id("b"), ranges: vec![id("16383")] },
        ActionKind::AssignSlots { .. } => ActionKind::Promote { shard: id("a"), from: id("node-a"), to: id("replica") },
        ActionKind::Promote { .. } => ActionKind::SetReplicaOf { node: id("replica"), shard: id("b") },
        ActionKind::SetReplicaOf { .. } => ActionKind::RepairSlot { slot: Slot::at(16383), owner: id("b") },
        ActionKind::RepairSlot { .. } => ActionKind::RepairNode { node: id("node-b"), repair: NodeRepair::Meet },
        ActionKind::RepairNode { .. } => ActionKind::Join { node: id("new"), replica_of: Some(id("b")) },
        ActionKind::Join { .. } => ActionKind::Remove { node: id("replica") },
        ActionKind::Remove { .. } => return None,
    })
}

fn submit(state: &mut State, op: Op) {
    let command = command(1, op);
    if let Err(rejection) = state.apply(&command).outcome {
        panic!("{:?}: {rejection}", command.op);
    }
}

fn cluster(state: &State) -> &Cluster {
    state.clusters.values().next().unwrap()
}

fn shards(cluster: &Cluster) -> Vec<Shard> {
    cluster.shards.values().map(|shard| shard.value.clone()).collect()
}

/// Returns the owner of each slot and the nodes of each shard.
fn layout(state: &State) -> (Vec<Option<ShardId>>, Vec<TopologyShard>) {
    let cluster = cluster(state);
    (Slot::all().map(|slot| cluster.table.owner(slot).cloned()).collect(), cluster.topology().shards)
}

/// Creates a cluster in which shard `a` has a replica and slot 16383 is unassigned. For a join, shard
/// `b` has a replica that has not joined.
fn initial_state(driver: DriverKind, kind: &ActionKind) -> State {
    let mut state = State::default();
    submit(&mut state, create("main", driver));
    let mut op = import("main", &[("a", "0-8191"), ("b", "8192-16382")]);
    let Op::Change { changes, .. } = &mut op else { unreachable!() };
    let Change::Import { nodes, shards, .. } = &mut changes[0] else { unreachable!() };
    nodes.push(Node { id: id("replica"), port: 7100, ..nodes[0].clone() });
    shards[0].replicas.push(id("replica"));
    if matches!(kind, ActionKind::Join { .. }) {
        let node = Node { id: id("new"), port: 7101, ..nodes[0].clone() };
        changes.push(Change::AddNode { node, place: Place::ReplicaOf { shard: id("b") } });
    }
    submit(&mut state, op);
    state
}

/// Builds a plan with one action and with the planner's checks.
fn reviewed_plan(cluster: &Cluster, kind: &ActionKind) -> Plan {
    let mut plan = plan(cluster, "p-1", &[("a", "b", "0-9")]);
    plan.body.actions = vec![Action { id: ActionId(1), kind: kind.clone() }];
    plan.base.fingerprint = cluster.fingerprint(&plan.body.moved_slots());
    plan.checks = checks(&ReviewInput {
        input: Input {
            table: &cluster.table,
            shards: &shards(cluster),
            lost: &BTreeSet::new(),
            statistics: None,
            assigns_at_once: false,
        },
        nodes: &BTreeMap::new(),
        moving: 0,
        notes: &[],
        driver: cluster.driver,
        body: &plan.body,
        goal: plan.intent.goal,
        limits: &plan.limits,
        reverts: false,
        plain_keys: cluster.policy.plain_keys,
        probe: cluster.policy.health.probe,
        returning: &[],
        facts: None,
    });
    plan
}

/// Executes the only action of `plan`, rolls it back, and returns what the rollback did.
fn observe_rollback(mut state: State, plan: Plan) -> Rollback {
    // The Redis driver reports a failure when it is asked to revert an assignment.
    let driver_fails = cluster(&state).driver == DriverKind::Redis
        && matches!(plan.body.actions[0].kind, ActionKind::AssignSlots { .. });
    let begin = || Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(1)] };
    let finish = || Op::Finish {
        cluster: id("main"),
        plan: id("p-1"),
        actions: vec![ActionId(1)],
        undone: None,
        arrivals: Vec::new(),
    };
    let roll_back = |acks| Op::Steer { cluster: id("main"), plan: id("p-1"), verb: SteerVerb::RollBack, acks };

    let before = layout(&state);
    submit(&mut state, Op::propose(id("main"), Vec::new(), Arc::new(plan)));
    for op in [Op::Start { cluster: id("main"), plan: id("p-1") }, begin(), finish()] {
        submit(&mut state, op);
    }
    let executed = layout(&state);
    if state.clone().apply(&command(1, roll_back([FindingCode::StaleCache.into()].into()))).outcome.is_err() {
        return Rollback::Refused;
    }
    let needs_ack = state.apply(&command(1, roll_back(BTreeSet::new()))).outcome.is_err();
    if needs_ack {
        submit(&mut state, roll_back([FindingCode::StaleCache.into()].into()));
    }
    submit(&mut state, begin());
    let error = Cause::new(CauseCode::ActionWarning, "the driver failed");
    let fail = Op::Fail { cluster: id("main"), plan: id("p-1"), action: ActionId(1), error };
    submit(&mut state, if driver_fails { fail } else { finish() });

    let after = layout(&state);
    if after == executed {
        return Rollback::Ineffective;
    }
    assert!(after == before, "the rollback produced a third layout");
    if needs_ack { Rollback::StaleCache } else { Rollback::Full }
}

#[test]
fn plan_predicts_its_rollback_for_every_action() {
    use DriverKind::{Cache, Manual, Redis};
    for (driver, plain_keys) in [(Cache, false), (Cache, true), (Manual, false), (Redis, false)] {
        let first = ActionKind::MoveSlots { from: id("a"), to: id("b"), ranges: vec![id("0-9")] };
        for kind in std::iter::successors(Some(first), next_example).filter(|kind| driver.can(kind)) {
            let mut state = initial_state(driver, &kind);
            let policy = Some(slotkeeper_core::domain::Policy { plain_keys, ..cluster(&state).policy.clone() });
            submit(&mut state, Op::ConfigureCluster { name: id("main"), if_match: None, driver: None, policy });
            let plan = reviewed_plan(cluster(&state), &kind);
            assert_eq!(plan.rollback(), observe_rollback(state, plan), "{driver:?}: {kind:?}");
        }
    }
}
