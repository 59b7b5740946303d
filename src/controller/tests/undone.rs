//! Undoing a failover: it moves no slot, and "no plan is needed" would be untrue. Taking back what a rollback leaves wanted.

use super::*;
use crate::domain::{ActionKind, PlanState, ShardState};

fn drain(node: &str) -> Change {
    Change::DrainNode { node: id(node), lost: false }
}

impl Stage {
    /// A plan that is started and rolled back.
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

    async fn take_back(&self, plan: &PlanId) -> Result<Receipt, ControlError> {
        self.submit(Op::Withdraw { cluster: main(), plan: plan.clone(), revert_intent: true }).await
    }
}

#[tokio::test]
async fn a_failover_is_undone_unless_its_primary_is_lost_or_removed() {
    let stage = Stage::of(DriverKind::Flip, &THIRDS).await;
    let make = async |change| stage.controller.change(&admin(), &main(), vec![change], None, false).await.unwrap();
    make(Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("a") } }).await;
    let lost = Change::DrainNode { node: id("node-a"), lost: true };
    let record = stage.change(vec![lost], balance()).await.unwrap().plan.unwrap();
    stage.carry_out(&record).await;
    assert_eq!(stage.cluster().shards[&id("a")].value.primary, id("replica"));

    let revert = || stage.change(Vec::new(), Propose { reverts: Some(record.plan.id.clone()), ..balance() });
    let refusal = |why: &str| {
        let plan = &record.plan.id;
        format!("plan {plan} cannot be undone: node node-a, which was the primary of shard a, {why}")
    };
    assert_eq!(revert().await.unwrap_err().to_string(), refusal("is lost: undrain it when it is back"));

    make(Change::UndrainNode { node: id("node-a") }).await;
    let undo = revert().await.unwrap().plan.unwrap();
    let back = ActionKind::Promote { shard: id("a"), from: id("replica"), to: id("node-a") };
    assert_eq!(undo.plan.body.actions.iter().map(|action| &action.kind).collect::<Vec<_>>(), [&back]);

    make(Change::RemoveNode { node: id("node-a"), if_match: None }).await;
    assert_eq!(revert().await.unwrap_err().to_string(), refusal("was removed"));
}

#[tokio::test]
async fn what_a_plan_asked_for_can_be_taken_back_once_after_its_rollback() {
    let stage = Stage::of(DriverKind::Flip, &THIRDS).await;
    let plan = stage.rolled_back(vec![add("d", 7300), drain("node-a")]).await;
    assert_eq!(stage.cluster().shards[&id("a")].value.state, ShardState::Draining, "wanted still");
    assert_eq!(stage.still_wanted(&plan), ["shard a is active again", "node node-d and its empty shard d removed"]);

    let revert = stage.change(Vec::new(), Propose { reverts: Some(plan.clone()), ..balance() }).await.unwrap_err();
    assert!(revert.to_string().contains("plan withdraw PLAN --revert-intent"), "{revert}");
    let withdraw = Op::Withdraw { cluster: main(), plan: plan.clone(), revert_intent: false };
    assert!(stage.submit(withdraw).await.is_err(), "it has ended");
    stage.take_back(&plan).await.unwrap();
    let cluster = stage.cluster();
    assert_eq!(cluster.shards[&id("a")].value.state, ShardState::Active);
    assert!(!cluster.shards.contains_key(&id("d")));
    assert_eq!(cluster.plans[&plan].state, PlanState::RolledBack);
    // What is asked for since then is not this plan's.
    stage.change(vec![drain("node-a")], balance()).await.unwrap();
    assert_eq!(stage.still_wanted(&plan), [""; 0]);
    let twice = stage.take_back(&plan).await.unwrap_err().to_string();
    assert!(twice.ends_with("cannot revert its changes twice"), "{twice}");
    assert_eq!(stage.cluster().shards[&id("a")].value.state, ShardState::Draining);
}

#[tokio::test]
async fn nothing_is_taken_back_after_a_rollback_once_another_plan_was_started() {
    let stage = Stage::of(DriverKind::Flip, &THIRDS).await;
    // Proposed before the other one, and carried out after it.
    let drained = stage.change(vec![drain("node-a")], balance()).await.unwrap().plan.unwrap();
    let plan = stage.rolled_back(Vec::new()).await;
    let started = &drained.plan.id;
    stage.begin(&drained, drained.plan.body.actions.len()).await;
    for is_over in [false, true] {
        if is_over {
            let complete = Op::Complete { cluster: main(), plan: started.clone() };
            stage.controller.submit(&Caller::system("executor"), complete).await.unwrap();
        }
        assert_eq!(stage.still_wanted(&plan), [""; 0]);
        let refused = stage.take_back(&plan).await.unwrap_err().to_string();
        let why = format!("plan {started} was started after plan {plan} was rolled back; revert the changes");
        assert!(refused.starts_with(&why), "{refused}");
        assert_eq!(stage.cluster().shards[&id("a")].value.state, ShardState::Draining, "its server is to go");
    }
}

#[tokio::test]
async fn what_another_plan_has_done_stays_when_one_that_never_started_is_taken_back() {
    let stage = Stage::of(DriverKind::Flip, &THIRDS).await;
    let replica = Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("b") } };
    stage.controller.change(&admin(), &main(), vec![replica], None, false).await.unwrap();
    let first = stage.change(vec![drain("node-a"), drain("node-b")], balance()).await.unwrap().plan.unwrap();
    let second = stage.change(Vec::new(), balance()).await.unwrap().plan.unwrap();
    let third = stage.change(Vec::new(), balance()).await.unwrap().plan.unwrap();
    stage.carry_out(&third).await;
    // The drains came with the first; the second was made for them as well.
    for (record, emptied) in [(&first, "node node-a"), (&second, "shard a")] {
        stage.take_back(&record.plan.id).await.unwrap();
        let cluster = stage.cluster();
        let ended = cluster.plans[&record.plan.id].ended.as_ref().unwrap();
        let emptied = format!("{emptied} stays draining: it is already empty");
        let kept: Vec<_> = ended.kept.iter().map(ToString::to_string).collect();
        assert_eq!(kept, [emptied.as_str(), "node node-b stays draining: it was already replaced"]);
        assert_eq!(ended.reverted, []);
    }
}

#[tokio::test]
async fn a_drained_primary_is_taken_back_with_any_plan_that_was_to_replace_it() {
    let stage = Stage::of(DriverKind::Flip, &THIRDS).await;
    let replica = Change::AddNode { node: node("replica", 7400), place: Place::ReplicaOf { shard: id("a") } };
    stage.controller.change(&admin(), &main(), vec![replica], None, false).await.unwrap();
    let first = stage.rolled_back(vec![drain("node-a")]).await;
    let second = stage.rolled_back(Vec::new()).await;
    assert_eq!(stage.still_wanted(&second), ["node node-a of shard a marked active"]);
    stage.take_back(&second).await.unwrap();
    assert_eq!(stage.cluster().nodes[&id::<NodeId>("node-a")].value.state, NodeState::Active);
    assert_eq!(stage.still_wanted(&first), [""; 0]);
}

#[tokio::test]
async fn the_end_of_a_drain_is_wanted_still_after_a_rollback() {
    let stage = Stage::of(DriverKind::Flip, &THIRDS).await;
    let drained = stage.change(vec![drain("node-a")], balance()).await.unwrap().plan.unwrap();
    stage.carry_out(&drained).await;
    let plan = stage.rolled_back(vec![Change::UndrainNode { node: id("node-a") }]).await;
    assert_eq!(stage.still_wanted(&plan), ["shard a is draining (0 slots)"]);
}
