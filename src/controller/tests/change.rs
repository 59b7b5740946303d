//! Desired-state changes and their plans.

use slotkeeper_core::domain::{
    ActionKind, CheckLevel, Closure, Digest, FindingCode, Limits, NodeFacts, PlanState, ReplicaFacts, ReplicationRole,
    ShardState, Slot, SlotTable,
};
use slotkeeper_planner::Facts;

use super::*;
use crate::controller::planning::draft;
use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::{Strategy, Task};
use crate::state::SteerVerb;
use crate::state::fixture::command;

fn limited(limits: Limits) -> Submission {
    Submission::new(Request { limits: Some(limits.into()), ..balance().request })
}

#[tokio::test]
async fn proposal_is_one_entry_that_only_adds_a_plan() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let (log, before) = (fixture.group.log().len(), fixture.cluster());
    let changed = fixture.change(vec![add("d", 7300)], balance()).await.unwrap();
    assert_eq!(fixture.group.log().len(), log + 1, "one entry");
    let record = changed.plan.unwrap();
    let plan = &record.plan;
    // Growing from three to four shards must move at least 16384 / 4 slots.
    assert_eq!((plan.body.summary.slots, plan.body.summary.lower_bound), (4096, 4096));
    assert_eq!(plan.intent.add, [(id("d"), Weight::ONE)]);
    assert_eq!((plan.intent.drain.len(), plan.intent.reason.as_str()), (0, "capacity"));
    assert_eq!(plan.base.version, changed.cluster.version());
    assert_eq!(plan.expires_at, Instant(START_MS + 24 * 3600 * 1000));
    assert_eq!(plan.body.summary.eta_seconds.unwrap().0, 64, "4096 slots at 64 a second");
    assert_eq!((record.state(), record.digest), (PlanState::Proposed, Digest::of_plan(plan)));
    let warnings = plan.checks.iter().filter(|check| check.level != CheckLevel::Ok);
    let warnings: Vec<_> = warnings.map(|check| check.name).collect();
    assert_eq!(warnings, [FindingCode::CacheValues], "values cannot move without an overlap");
    let receipt = changed.receipt.unwrap();
    assert_eq!(
        (receipt.plan.as_ref(), receipt.node, receipt.shard),
        (Some(&plan.id), Some(id("node-d")), Some(id("d")))
    );
    assert_eq!(Cluster { plans: before.plans.clone(), plans_proposed: 0, ..(*fixture.cluster()).clone() }, *before);
    assert_eq!(fixture.cluster().plans[&plan.id], record);
}

#[tokio::test]
async fn dry_run_returns_the_same_plan_and_stores_nothing() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let (log, before) = (fixture.group.log().len(), fixture.cluster());
    let changes = vec![add("d", 7300)];
    let dry = fixture.controller.requests().plan(&admin(), &main(), &ask_for(&changes), true).await.unwrap();
    assert!(dry.receipt.is_none());
    assert_eq!((fixture.group.log().len(), fixture.cluster()), (log, before));
    assert_eq!(dry.cluster, fixture.cluster());
    let (present, dry_plan) = (fixture.cluster().version(), Arc::clone(&dry.plan.unwrap().plan));
    assert_eq!((dry.version, dry_plan.base.version), (present, present), "a dry run does not advance the epoch");
    let real = fixture.change(changes, balance()).await.unwrap();
    assert_eq!(dry_plan.body, real.plan.unwrap().plan.body);
}

#[tokio::test]
async fn concurrent_change_causes_replanning() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let weight = Change::SetShard {
        shard: id("a"),
        if_match: None,
        weight: Some(Weight::new(2).unwrap()),
        min_slots: None,
        max_slots: None,
        pinned: None,
    };
    fixture.group.inject_before_next(command(0, Op::Change { cluster: main(), changes: vec![weight] }));
    let changed = fixture.change(vec![add("d", 7300)], balance()).await.unwrap();
    let body = &changed.plan.unwrap().plan.body;
    let d = body.shards.iter().find(|shard| shard.id == id("d")).unwrap();
    // Shard `d` has 1/5 of the total weight, so its share is 16384 / 5 = 3276.8 slots.
    assert_eq!(d.after, 3276, "planned with the concurrently changed weight: {d:?}");
    let attempts = fixture.group.log().iter().filter(|c| matches!(&c.op, Op::Propose { .. })).count();
    assert_eq!(attempts, 2);
    assert_eq!(fixture.cluster().plans.len(), 1);
}

#[tokio::test]
async fn retry_with_the_same_idempotency_key_changes_nothing() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let idempotency = |request: &str| Idempotency { key: "k1".to_owned(), request: request.to_owned() };
    let caller = Caller { idempotency: Some(idempotency("r1")), ..admin() };
    let send = |caller: Caller| {
        let controller = fixture.controller.clone();
        let changes = vec![add("d", 7300)];
        async move { controller.requests().plan(&caller, &main(), &ask_for(&changes), false).await }
    };
    let first = send(caller.clone()).await.unwrap();
    let again = send(caller).await.unwrap();
    assert!(again.receipt.as_ref().unwrap().repeated && !first.receipt.as_ref().unwrap().repeated);
    assert_eq!(again.plan, first.plan);
    assert_eq!(fixture.cluster().plans.len(), 1);
    let other = send(Caller { idempotency: Some(idempotency("r2")), ..admin() }).await.unwrap_err();
    assert!(matches!(other, ControlError::Rejected(Rejection::IdempotencyMismatch { .. })), "{other}");
}

#[tokio::test]
async fn balanced_cluster_returns_a_reason_instead_of_a_plan() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let log = fixture.group.log().len();
    let changed = fixture.change(Vec::new(), balance()).await.unwrap();
    assert!(changed.plan.is_none() && changed.receipt.is_none());
    assert_eq!(changed.no_plan_reason.as_deref(), Some("no slot has to move, and no server needs an action"));
    let rebalance = fixture.change(Vec::new(), rebalance(Goal::EXACT_BALANCE)).await.unwrap();
    assert_eq!(rebalance.no_plan_reason.as_deref(), Some("every shard already owns its exact share"));
    assert_eq!(fixture.group.log().len(), log);
    let replica = Change::AddNode { node: node("node-r", 7400), place: Place::ReplicaOf { shard: id("a") } };
    fixture.join(vec![replica]).await;
    let drain = Change::DrainNode { node: id("node-r"), lost: false };
    let record = fixture.change(vec![drain.clone()], balance()).await.unwrap().plan.unwrap();
    assert!(record.plan.body.actions.is_empty(), "the plan exists only for the review of the lost copy");
    fixture.configure(|policy| policy.approvals = 0).await.unwrap();
    let changed = fixture.change(vec![drain], balance()).await.unwrap();
    assert!(changed.plan.is_none() && changed.receipt.is_some(), "the change is committed without a plan");
}

#[tokio::test]
async fn draining_one_node_of_two_is_a_promotion() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let replica = Change::AddNode { node: node("node-r", 7400), place: Place::ReplicaOf { shard: id("a") } };
    fixture.join(vec![replica]).await;
    let drain = Change::DrainNode { node: id("node-a"), lost: false };
    let record = fixture.change(vec![drain], balance()).await.unwrap().plan.unwrap();
    let kinds: Vec<_> = record.plan.body.actions.iter().map(|action| action.kind.clone()).collect();
    assert_eq!(kinds, [ActionKind::Promote { shard: id("a"), from: id("node-a"), to: id("node-r") }]);
    assert_eq!(record.plan.body.summary.slots, 0);
    fixture.execute(&record).await;
    assert_eq!(fixture.cluster().shards[&id("a")].value.primary, id("node-r"));
}

#[tokio::test]
async fn most_up_to_date_replica_is_promoted() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let replica =
        |name: &str, port| Change::AddNode { node: node(name, port), place: Place::ReplicaOf { shard: id("a") } };
    let changes = vec![replica("r1", 7401), replica("r2", 7402), replica("r3", 7403), replica("r4", 7404)];
    fixture.join(changes).await;
    let changes = [Change::DrainNode { node: id("node-a"), lost: false }];
    let after = fixture.cluster().with_changes(&changes).unwrap();
    let promoted = |nodes: &[(&str, Option<&str>, bool, u64)]| {
        let facts = |(name, unreachable, is_linked, offset): &(&str, Option<&str>, bool, u64)| {
            let diagnosis = unreachable.map(|detail| slotkeeper_core::domain::Condition::Unreachable.because(detail));
            let role = ReplicationRole::Replica(ReplicaFacts { is_linked: *is_linked, ..ReplicaFacts::default() });
            (id(name), NodeFacts { diagnosis, role, offset: Some(*offset), ..NodeFacts::default() })
        };
        let observations = Observations {
            facts: Facts { nodes: nodes.iter().map(facts).collect(), ..Facts::default() },
            ..Observations::default()
        };
        let drafted = draft::draft(
            &after,
            &Task::new(Strategy::Resize, changes.to_vec()),
            &admin(),
            Instant(START_MS),
            &|| [7; 32],
            Some(&observations),
        );
        let body = drafted.unwrap().plan.unwrap().body;
        let ActionKind::Promote { to, .. } = &body.actions[0].kind else { panic!("{:?}", body.actions) };
        to.to_string()
    };
    // r1 is unreachable, r2 is disconnected from its primary, and r3 is behind r4.
    let (silent, disconnected) = (("r1", Some("timeout"), true, 90), ("r2", None, false, 90));
    assert_eq!("r4", promoted(&[silent, disconnected, ("r3", None, true, 70), ("r4", None, true, 80)]));
    assert_eq!("r3", promoted(&[silent, disconnected, ("r3", None, true, 80), ("r4", None, true, 80)]));
    assert_eq!("r1", promoted(&[]), "no observations");
}

#[tokio::test]
async fn repeated_drain_reuses_the_open_plan() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let replica = Change::AddNode { node: node("node-r", 7400), place: Place::ReplicaOf { shard: id("a") } };
    fixture.join(vec![replica]).await;
    let leaving = |name: &str| Change::DrainNode { node: id(name), lost: false };
    let plans = || fixture.cluster().plans.len() - 1;
    for (count, drain) in [(1, leaving("node-a")), (2, leaving("node-b")), (3, Change::DrainShard { shard: id("a") })] {
        let first = fixture.change(vec![drain.clone()], balance()).await.unwrap().plan.unwrap();
        let again = fixture.change(vec![drain.clone()], balance()).await.unwrap();
        assert_eq!((again.plan.as_ref(), again.receipt, plans()), (Some(&first), None, count), "{drain:?}");
    }

    // Repeating the drain request creates a new plan if its limits differ or the earlier plan was withdrawn.
    let slower = Limits { slots_per_second: Some(9), ..DriverKind::Cache.default_limits() };
    let slower = limited(slower);
    let other = fixture.change(vec![leaving("node-b")], slower).await.unwrap().plan.unwrap();
    let first = fixture.change(vec![leaving("node-b")], balance()).await.unwrap().plan.unwrap();
    assert_ne!(first.plan.id, other.plan.id);
    assert_eq!(plans(), 4);
    let withdraw = Op::Withdraw { cluster: main(), plan: first.plan.id.clone() };
    fixture.submit(withdraw).await.unwrap();
    let after = fixture.change(vec![leaving("node-b")], balance()).await.unwrap();
    assert!(after.receipt.is_some() && plans() == 5, "{after:?}");
}

/// Simulates another member committing the same request first.
#[tokio::test]
async fn concurrent_identical_drains_create_one_plan() {
    let changes = vec![Change::DrainShard { shard: id("a") }];
    for drained_before in [false, true] {
        let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
        if drained_before {
            fixture.controller.requests().change(&admin(), &main(), changes.clone(), false).await.unwrap();
        }
        let after = fixture.cluster().with_changes(&changes).unwrap();
        let duplicate = draft::draft(
            &after,
            &Task::new(Strategy::Resize, changes.clone()),
            &admin(),
            Instant(START_MS),
            &|| [7; 32],
            None,
        )
        .unwrap();
        let (duplicate, changes) = (Arc::new(duplicate.plan.unwrap()), changes.clone());
        let first = duplicate.id.clone();
        let mut request = balance().request;
        if let RequestKind::Rebalance { patch, .. } | RequestKind::Change(patch) = &mut request.kind {
            *patch = Patch { departure: Departure::Keep, ..Patch::of(&changes) };
        }
        let derivation = Arc::new(Derivation { changes: changes.clone(), ..Derivation::default() });
        let propose = Op::Propose { cluster: main(), request: Arc::new(request), derivation, plan: duplicate };
        fixture.group.inject_before_next(command(0, propose));
        let result = fixture.change(changes, balance()).await.unwrap();
        assert_eq!(result.plan.unwrap().plan.id, first);
        assert_eq!(fixture.cluster().plans.keys().collect::<Vec<_>>(), [&first], "drained before: {drained_before}");
    }
}

#[tokio::test]
async fn repeated_undrain_reuses_the_open_plan() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let drain = Change::DrainShard { shard: id("a") };
    let drained = fixture.change(vec![drain], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&drained).await;
    let undrain = Change::UndrainNode { node: id("node-a") };
    let first = fixture.change(vec![undrain.clone()], balance()).await.unwrap().plan.unwrap();
    let again = fixture.change(vec![undrain], balance()).await.unwrap();
    assert_eq!((again.plan, fixture.cluster().plans.len()), (Some(first), 2));
}

#[tokio::test]
async fn rejected_plan_is_not_written_to_the_log() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let (cluster, plan) = (main(), record.plan.id.clone());
    let approve = Op::Approve { cluster, plan: plan.clone(), digest: record.digest, acks: [].into() };
    fixture.submit(approve).await.unwrap();
    fixture.submit(Op::Start { cluster: main(), plan }).await.unwrap();
    let log = fixture.group.log().len();
    let error = fixture.change(vec![requests::add_replica("r1", 7401, "x")], balance()).await.unwrap_err();
    assert!(matches!(error, ControlError::Rejected(_)), "{error}");
    assert_eq!(fixture.group.log().len(), log);
}

#[tokio::test]
async fn concurrent_proposal_stays_open() {
    let fixture = Fixture::of(DriverKind::Cache, &[("a", "0-16383"), ("b", "")]).await;
    let other = draft::draft(
        &fixture.cluster(),
        &Task::new(Strategy::Resize, Vec::new()),
        &admin(),
        Instant(START_MS),
        &|| [7; 32],
        None,
    );
    let other = Arc::new(other.unwrap().plan.unwrap());
    let propose = Op::propose(main(), Vec::new(), Arc::clone(&other));
    fixture.group.inject_before_next(command(0, propose));
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    assert_eq!((record.state(), &record.plan.supersedes), (PlanState::Proposed, &None));
    assert_eq!(fixture.cluster().plans[&other.id].state(), PlanState::Proposed);
}

#[tokio::test]
async fn concurrent_rejection_is_not_included_in_the_new_plan() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let drain = fixture.change(vec![Change::DrainShard { shard: id("a") }], balance()).await.unwrap().plan.unwrap();
    fixture.group.inject_before_next(command(0, Op::Reject { cluster: main(), plan: drain.plan.id.clone() }));
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    assert_eq!((record.plan.body.summary.slots, record.edits.len(), &record.plan.supersedes), (4096, 1, &None));
}

#[tokio::test]
async fn revert_plan_restores_the_slot_table() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let policy = Some(Policy { plain_keys: true, ..fixture.cluster().policy.clone() });
    fixture.submit(Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy }).await.unwrap();
    let before = fixture.cluster().table.clone();
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let revert = submit(RequestKind::Revert(record.plan.id.clone()));
    let early = fixture.change(Vec::new(), revert.clone()).await.unwrap_err();
    assert!(matches!(early, ControlError::Rejected(Rejection::PlanState { .. })), "{early}");
    fixture.execute(&record).await;
    assert_eq!(fixture.cluster().table.count_of(&id("d")), 4096);
    let undo = fixture.change(Vec::new(), revert).await.unwrap().plan.unwrap();
    assert_eq!(undo.plan.reverts.as_ref(), Some(&record.plan.id));
    let warning = undo.plan.checks.iter().find(|check| check.name.as_str() == "stale-cache").unwrap();
    assert!(warning.needs_ack && warning.level == CheckLevel::Warn);
    fixture.execute(&undo).await;
    let owners = |table: &SlotTable| Slot::all().map(|slot| table.owner(slot).cloned()).collect::<Vec<_>>();
    assert_eq!(owners(&fixture.cluster().table), owners(&before));
}

#[tokio::test]
async fn revert_of_an_aborted_plan_moves_only_its_own_slots() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let first = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    fixture.begin(&first, 1).await;
    let (cluster, plan) = (main(), first.plan.id.clone());
    fixture.submit(Op::Steer { cluster, plan, verb: SteerVerb::Abort, acks: [].into() }).await.unwrap();
    let second = fixture.refresh(&first.plan.id).await;
    fixture.execute(&second).await;
    let revert = submit(RequestKind::Revert(first.plan.id.clone()));
    let undo = fixture.change(Vec::new(), revert).await.unwrap().plan.unwrap();
    assert_eq!(undo.plan.body.moved_slots().ranges(), first.plan.body.actions[0].kind.ranges());
}

#[tokio::test]
async fn withdrawing_an_undrain_keeps_the_node() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let drain = Change::DrainNode { node: id("node-a"), lost: false };
    let drained = fixture.change(vec![drain], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&drained).await;
    assert_eq!(fixture.cluster().table.count_of(&id("a")), 0);
    let undrain = Change::UndrainNode { node: id("node-a") };
    let plan = fixture.change(vec![undrain], balance()).await.unwrap().plan.unwrap().plan.id.clone();
    let withdraw = Op::Withdraw { cluster: main(), plan };
    fixture.submit(withdraw).await.unwrap();
    let cluster = fixture.cluster();
    assert_eq!(cluster.shards[&id("a")].value.state, ShardState::Draining);
    assert!(cluster.nodes.contains_key(&id("node-a")), "the server is still a cluster member");
}

#[tokio::test]
async fn revert_undrains_the_drained_shard() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let before = fixture.cluster().table.clone();
    let changes = vec![add("d", 7300), Change::DrainNode { node: id("node-a"), lost: false }];
    let record = fixture.change(changes, balance()).await.unwrap().plan.unwrap();
    fixture.execute(&record).await;
    assert_eq!(fixture.cluster().table.count_of(&id("a")), 0);
    let revert = submit(RequestKind::Revert(record.plan.id.clone()));

    let (log, drained) = (fixture.group.log().len(), fixture.cluster());
    let dry = fixture.controller.requests().plan(&admin(), &main(), &revert, true).await.unwrap();
    assert_eq!((dry.version, fixture.group.log().len()), (drained.version(), log));

    let undo = fixture.change(Vec::new(), revert).await.unwrap().plan.unwrap();
    assert_eq!(dry.plan.unwrap().edits, undo.edits);
    assert_eq!(fixture.cluster().topology(), drained.topology());
    fixture.execute(&undo).await;
    let shard = fixture.cluster().shards[&id("a")].value.clone();
    assert_eq!(
        (shard.state, fixture.cluster().nodes[&id("node-a")].value.state),
        (ShardState::Active, NodeState::Active)
    );
    assert_eq!(undo.plan.intent.add, [], "a rollback must not take the shard away");
    let emptied = undo.plan.checks.iter().find(|check| check.name.as_str() == "emptied").unwrap();
    assert_eq!(emptied.text, "d will own no slots but remain active: drain or remove them");
    let owners = |table: &SlotTable| Slot::all().map(|slot| table.owner(slot).cloned()).collect::<Vec<_>>();
    assert_eq!(owners(&fixture.cluster().table), owners(&before));

    // A revert that needs no actions does not undrain the node.
    let drain = Change::DrainNode { node: id("node-a"), lost: false };
    fixture.controller.requests().change(&admin(), &main(), vec![drain], false).await.unwrap();
    let (log, again) = (fixture.group.log().len(), submit(RequestKind::Revert(record.plan.id.clone())));
    let nothing = fixture.change(Vec::new(), again).await.unwrap();
    assert!(nothing.plan.is_none() && nothing.no_plan_reason.is_some());
    assert_eq!(fixture.group.log().len(), log);
    assert_eq!(nothing.cluster.shards[&id("a")].value.state, ShardState::Draining);
}

#[tokio::test]
async fn revert_promotes_the_drained_primary_again() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let replica = Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("a") } };
    fixture.join(vec![replica]).await;
    let drain = Change::DrainNode { node: id("node-a"), lost: false };
    let record = fixture.change(vec![drain], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&record).await;
    let primary = || fixture.cluster().shards[&id("a")].value.primary.to_string();
    assert_eq!(primary(), "replica");
    let revert = submit(RequestKind::Revert(record.plan.id.clone()));
    let undo = fixture.change(Vec::new(), revert).await.unwrap().plan.unwrap();
    let back = ActionKind::Promote { shard: id("a"), from: id("replica"), to: id("node-a") };
    let actions: Vec<_> = undo.plan.body.actions.iter().map(|action| action.kind.clone()).collect();
    assert_eq!(actions, [back]);
    fixture.execute(&undo).await;
    assert_eq!(primary(), "node-a");
    assert_eq!(fixture.cluster().nodes[&id("node-a")].value.state, NodeState::Active);
}

#[tokio::test]
async fn revert_to_a_draining_or_lost_shard_is_rejected() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&record).await;
    let revert = submit(RequestKind::Revert(record.plan.id.clone()));
    let drain = |lost| Change::DrainNode { node: id("node-b"), lost };
    for (lost, reason) in
        [(false, "shard b, which is draining: undrain it first"), (true, "127.0.0.1:7001, which is lost")]
    {
        fixture.controller.requests().change(&admin(), &main(), vec![drain(lost)], false).await.unwrap();
        let error = fixture.change(Vec::new(), revert.clone()).await.unwrap_err();
        assert!(matches!(error, ControlError::Rejected(Rejection::Conflict { .. })), "{error:?}");
        let text = error.to_string();
        assert!(
            text.starts_with(&format!("plan {} cannot be reverted: ", record.plan.id)) && text.contains(reason),
            "{text}"
        );
    }
}

#[tokio::test]
async fn plan_does_not_expire_early_after_the_clock_goes_back() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let day_ms = 24 * 3_600_000;
    fixture.advance_ms(10 * day_ms);
    fixture.controller.requests().change(&admin(), &main(), vec![add("d", 7300)], false).await.unwrap();
    let ahead = fixture.controller.now();
    fixture.clock_ms.store(START_MS, Ordering::Relaxed);
    assert_eq!(fixture.controller.now(), ahead, "time does not go back");
    let record = fixture.change(Vec::new(), balance()).await.unwrap().plan.unwrap();
    assert_eq!((record.plan.created_at, record.plan.expires_at), (ahead, ahead.plus_ms(day_ms)));
    fixture.execute(&record).await;
    let rollout = fixture.cluster().plans[&record.plan.id].rollout.clone().unwrap();
    assert_eq!(rollout.ended_at, Some(ahead), "commands take effect at the same time");
}

#[tokio::test]
async fn a_refresh_replaces_its_predecessor() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let old = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let new = fixture.refresh(&old.plan.id).await;
    let cluster = fixture.cluster();
    let old = &cluster.plans[&old.plan.id];
    assert_eq!((old.state(), old.next.as_ref()), (PlanState::Closed(Closure::Superseded), Some(&new.plan.id)));
}

#[tokio::test]
async fn oversized_plan_is_rejected_with_a_hint() {
    let fixture = Fixture::of(DriverKind::Cache, &[("a", "0-8191"), ("b", "8192-16383")]).await;
    let limits = Limits { slots_per_move: 1, ..DriverKind::Cache.default_limits() };
    let drain = Change::DrainShard { shard: id("b") };
    let error = fixture.change(vec![drain], limited(limits)).await.unwrap_err();
    assert!(matches!(error, ControlError::Rejected(Rejection::LimitExceeded { .. })), "{error}");
    assert!(error.to_string().contains("slots_per_move"), "{error}");
    assert_eq!(fixture.cluster().shards[&id("b")].value.state, ShardState::Active, "nothing changed");
}

#[tokio::test]
async fn invalid_limits_unknown_cluster_and_no_leader_fail() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let limits = Limits { slots_per_move: 0, ..DriverKind::Cache.default_limits() };
    let error = fixture.change(Vec::new(), limited(limits)).await.unwrap_err();
    assert!(error.to_string().contains("slots_per_move"), "{error}");
    let nowhere = fixture.controller.requests().change(&admin(), &id("nowhere"), Vec::new(), true).await.unwrap_err();
    assert_eq!(nowhere.to_string(), "cluster \"nowhere\" does not exist");
    fixture.group.set_leading(None);
    let no_leader = fixture.change(Vec::new(), balance()).await.unwrap_err();
    assert!(matches!(no_leader, ControlError::Unavailable(_)), "{no_leader}");
}

#[tokio::test]
async fn default_names_skip_used_names() {
    let fixture = Fixture::of(DriverKind::Cache, &[("shard-1", "0-16383"), ("b", "")]).await;
    assert_eq!(ids::names(&fixture.cluster(), &[id("h:1")], &[]), [id("node-2")]);
    let names = ids::names(&fixture.cluster(), &[id("h:1"), id("h:2")], &["node-2", "shard-4"]);
    assert_eq!(names, [id("node-3"), id("node-5")]);
}
