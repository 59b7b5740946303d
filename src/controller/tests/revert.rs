//! Reverting promotions, and reverting the desired-state changes that remain after a rollback.

use super::*;
use crate::domain::{ActionKind, PlanState, ShardState};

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
        assert_eq!(self.cluster().plans[&plan].state, PlanState::RolledBack);
        plan
    }

    fn still_wanted(&self, plan: &PlanId) -> Vec<String> {
        let cluster = self.cluster();
        cluster.still_wanted(&cluster.plans[plan])
    }

    async fn revert_intent(&self, plan: &PlanId) -> Result<Receipt, ControlError> {
        self.submit(Op::Withdraw { cluster: main(), plan: plan.clone(), revert_intent: true }).await
    }
}

#[tokio::test]
async fn promotion_reverts_unless_the_old_primary_is_gone() {
    let fixture = Fixture::of(DriverKind::Flip, &THIRDS).await;
    let apply = async |change| fixture.controller.change(&admin(), &main(), vec![change], None, false).await.unwrap();
    apply(Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("a") } }).await;
    let lost = Change::DrainNode { node: id("node-a"), lost: true };
    let record = fixture.change(vec![lost], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&record).await;
    assert_eq!(fixture.cluster().shards[&id("a")].value.primary, id("replica"));

    let revert = || fixture.change(Vec::new(), Propose { reverts: Some(record.plan.id.clone()), ..balance() });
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
async fn intent_can_be_reverted_once_after_a_rollback() {
    let fixture = Fixture::of(DriverKind::Flip, &THIRDS).await;
    let plan = fixture.rolled_back(vec![add("d", 7300), drain("node-a")]).await;
    assert_eq!(fixture.cluster().shards[&id("a")].value.state, ShardState::Draining, "the drain remains");
    assert_eq!(fixture.still_wanted(&plan), ["shard a is active again", "node node-d and its empty shard d removed"]);

    let revert = fixture.change(Vec::new(), Propose { reverts: Some(plan.clone()), ..balance() }).await.unwrap_err();
    assert!(revert.to_string().contains("plan withdraw PLAN --revert-intent"), "{revert}");
    let withdraw = Op::Withdraw { cluster: main(), plan: plan.clone(), revert_intent: false };
    assert!(fixture.submit(withdraw).await.is_err(), "a finished plan cannot be withdrawn");
    fixture.revert_intent(&plan).await.unwrap();
    let cluster = fixture.cluster();
    assert_eq!(cluster.shards[&id("a")].value.state, ShardState::Active);
    assert!(!cluster.shards.contains_key(&id("d")));
    assert_eq!(cluster.plans[&plan].state, PlanState::RolledBack);
    // A later drain does not belong to this plan.
    fixture.change(vec![drain("node-a")], balance()).await.unwrap();
    assert_eq!(fixture.still_wanted(&plan), [""; 0]);
    let twice = fixture.revert_intent(&plan).await.unwrap_err().to_string();
    assert!(twice.ends_with("cannot revert its changes twice"), "{twice}");
    assert_eq!(fixture.cluster().shards[&id("a")].value.state, ShardState::Draining);
}

#[tokio::test]
async fn intent_cannot_be_reverted_after_another_plan_starts() {
    let fixture = Fixture::of(DriverKind::Flip, &THIRDS).await;
    // This plan is proposed first but executed second.
    let drained = fixture.change(vec![drain("node-a")], balance()).await.unwrap().plan.unwrap();
    let plan = fixture.rolled_back(Vec::new()).await;
    let started = &drained.plan.id;
    fixture.begin(&drained, drained.plan.body.actions.len()).await;
    for completed in [false, true] {
        if completed {
            let complete = Op::Complete { cluster: main(), plan: started.clone() };
            fixture.controller.submit(&Caller::system("executor"), complete).await.unwrap();
        }
        assert_eq!(fixture.still_wanted(&plan), [""; 0]);
        let error = fixture.revert_intent(&plan).await.unwrap_err().to_string();
        let reason = format!("plan {started} was started after plan {plan} was rolled back; revert the changes");
        assert!(error.starts_with(&reason), "{error}");
        assert_eq!(fixture.cluster().shards[&id("a")].value.state, ShardState::Draining, "the drain remains");
    }
}

#[tokio::test]
async fn reverting_intent_keeps_drains_completed_by_another_plan() {
    let fixture = Fixture::of(DriverKind::Flip, &THIRDS).await;
    let replica = Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("b") } };
    fixture.controller.change(&admin(), &main(), vec![replica], None, false).await.unwrap();
    let first = fixture.change(vec![drain("node-a"), drain("node-b")], balance()).await.unwrap().plan.unwrap();
    let second = fixture.change(Vec::new(), balance()).await.unwrap().plan.unwrap();
    let third = fixture.change(Vec::new(), balance()).await.unwrap().plan.unwrap();
    fixture.execute(&third).await;
    // The first plan introduced the drains, and the second also implements them.
    for (record, emptied) in [(&first, "node node-a"), (&second, "shard a")] {
        fixture.revert_intent(&record.plan.id).await.unwrap();
        let cluster = fixture.cluster();
        let ended = cluster.plans[&record.plan.id].ended.as_ref().unwrap();
        let emptied = format!("{emptied} stays draining: it is already empty");
        let kept: Vec<_> = ended.kept.iter().map(ToString::to_string).collect();
        assert_eq!(kept, [emptied.as_str(), "node node-b stays draining: it was already replaced"]);
        assert_eq!(ended.reverted, []);
    }
}

#[tokio::test]
async fn any_plan_that_replaces_a_primary_can_revert_its_drain() {
    let fixture = Fixture::of(DriverKind::Flip, &THIRDS).await;
    let replica = Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("a") } };
    fixture.controller.change(&admin(), &main(), vec![replica], None, false).await.unwrap();
    let first = fixture.rolled_back(vec![drain("node-a")]).await;
    let second = fixture.rolled_back(Vec::new()).await;
    assert_eq!(fixture.still_wanted(&second), ["node node-a of shard a marked active"]);
    fixture.revert_intent(&second).await.unwrap();
    assert_eq!(fixture.cluster().nodes[&id::<NodeId>("node-a")].value.state, NodeState::Active);
    assert_eq!(fixture.still_wanted(&first), [""; 0]);
}

#[tokio::test]
async fn undrain_stays_in_the_desired_state_after_a_rollback() {
    let fixture = Fixture::of(DriverKind::Flip, &THIRDS).await;
    let drained = fixture.change(vec![drain("node-a")], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&drained).await;
    let plan = fixture.rolled_back(vec![Change::UndrainNode { node: id("node-a") }]).await;
    assert_eq!(fixture.still_wanted(&plan), ["shard a is draining (0 slots)"]);
}
