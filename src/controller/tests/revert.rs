//! Reverting promotions, and discarding the changes of a plan that was rolled back or aborted.

use slotkeeper_core::domain::{ActionKind, PlanState, ShardState};

use super::*;

fn drain(node: &str) -> Change {
    Change::DrainNode { node: id(node), lost: false }
}

impl Fixture {
    /// Proposes and starts a plan, then rolls it back.
    async fn rolled_back(&self, changes: Vec<Change>) -> PlanId {
        let record = self.change(changes, balance()).await.unwrap().plan.unwrap();
        self.begin(&record, 0).await;
        let plan = record.plan.id.clone();
        let roll_back = Op::Steer { cluster: main(), plan: plan.clone(), verb: SteerVerb::RollBack, acks: [].into() };
        self.submit(roll_back).await.unwrap();
        assert_eq!(self.cluster().plans[&plan].state(), PlanState::RolledBack);
        plan
    }

    fn discarded(&self, plan: &PlanId) -> Vec<String> {
        self.cluster().plans[plan].discarded.iter().map(ToString::to_string).collect()
    }
}

#[tokio::test]
async fn promotion_reverts_unless_the_old_primary_is_gone() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let apply =
        async |change| fixture.controller.requests().change(&admin(), &main(), vec![change], false).await.unwrap();
    apply(Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("a") } }).await;
    let lost = Change::DrainNode { node: id("node-a"), lost: true };
    let record = fixture.change(vec![lost], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&record).await;
    assert_eq!(fixture.cluster().shards[&id("a")].value.primary, id("replica"));

    let revert = || fixture.change(Vec::new(), submit(RequestKind::Revert(record.plan.id.clone())));
    let rejection = |reason: &str| {
        let plan = &record.plan.id;
        format!("plan {plan} cannot be reverted: node node-a, which was the primary of shard a, {reason}")
    };
    assert_eq!(revert().await.unwrap_err().to_string(), rejection("is lost: undrain it after it recovers"));

    apply(Change::UndrainNode { node: id("node-a") }).await;
    let undo = revert().await.unwrap().plan.unwrap();
    let back = ActionKind::Promote { shard: id("a"), from: id("replica"), to: id("node-a") };
    assert_eq!(undo.plan.body.actions.iter().map(|action| &action.kind).collect::<Vec<_>>(), [&back]);

    apply(Change::RemoveNode { node: id("node-a"), if_match: None }).await;
    assert_eq!(revert().await.unwrap_err().to_string(), rejection("was removed"));
}

#[tokio::test]
async fn revert_of_moves_and_a_promotion_needs_the_old_primary() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let replica = Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("a") } };
    fixture.controller.requests().change(&admin(), &main(), vec![replica], false).await.unwrap();
    let changes = vec![add("d", 7300), Change::DrainNode { node: id("node-a"), lost: true }];
    let record = fixture.change(changes, balance()).await.unwrap().plan.unwrap();
    assert!(!record.plan.body.moved_slots().is_empty());
    fixture.execute(&record).await;
    let revert = fixture.change(Vec::new(), submit(RequestKind::Revert(record.plan.id.clone()))).await;
    assert!(matches!(revert, Err(ControlError::Rejected(Rejection::Conflict { .. }))));
}

#[tokio::test]
async fn rollback_discards_the_changes() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let before = fixture.cluster().topology();
    let plan = fixture.rolled_back(vec![add("d", 7300), drain("node-a")]).await;
    assert_eq!(fixture.discarded(&plan), ["add node node-d at 10.0.0.1:7300 to shard d", "drain node node-a"]);
    assert_eq!(fixture.cluster().topology().shards, before.shards);
    assert!(fixture.change(Vec::new(), balance()).await.unwrap().plan.is_none());

    let revert = fixture.change(Vec::new(), submit(RequestKind::Revert(plan.clone()))).await.unwrap_err();
    assert!(matches!(revert, ControlError::Rejected(Rejection::PlanState { .. })), "{revert}");
    // Withdrawing the finished plan must fail, and must not undo a drain that was requested later.
    fixture.begin(&fixture.change(vec![drain("node-a")], balance()).await.unwrap().plan.unwrap(), 0).await;
    assert!(fixture.submit(Op::Withdraw { cluster: main(), plan }).await.is_err());
    assert_eq!(fixture.cluster().shards[&id("a")].value.state, ShardState::Draining);
}

#[tokio::test]
async fn rollback_keeps_drains_completed_by_an_earlier_plan() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let replica = Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("b") } };
    let changes = vec![replica, drain("node-a"), drain("node-b")];
    fixture.execute(&fixture.change(changes, balance()).await.unwrap().plan.unwrap()).await;
    let before = fixture.cluster().topology();
    fixture.rolled_back(vec![add("d", 7300), drain("node-a")]).await;
    assert_eq!(fixture.cluster().topology().shards, before.shards);
}

#[tokio::test]
async fn rollback_undrains_a_primary_and_removes_its_new_cache_replica() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let replica = Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("a") } };
    let plan = fixture.rolled_back(vec![replica, drain("node-a")]).await;
    assert_eq!(fixture.discarded(&plan), ["add node replica at 10.0.0.1:7400 to shard a", "drain node node-a"]);
    assert_eq!(fixture.cluster().nodes[&id::<NodeId>("node-a")].value.state, NodeState::Active);
    assert!(!fixture.cluster().nodes.contains_key(&id::<NodeId>("replica")));
}

#[tokio::test]
async fn rollback_discards_an_undrain() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let drained = fixture.change(vec![drain("node-a")], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&drained).await;
    fixture.rolled_back(vec![Change::UndrainNode { node: id("node-a") }]).await;
    assert_eq!(fixture.cluster().shards[&id("a")].value.state, ShardState::Draining);
}
