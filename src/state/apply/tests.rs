//! One life of a cluster from its creation to a completed rollout, for each driver. Everything else is told in
//! `tests/scripts/` and in `tests/it/state.rs`.

use std::sync::Arc;

use super::super::fixture::{command, create, id, import, plan};
use super::super::{Applied, AuditHead, Change, Cluster, Command, Failover, Op, Place, State, SteerVerb};
use crate::domain::{
    ActionId, Cause, CauseCode, DriverKind, Epoch, Host, Node, NodeState, PlanState, Principal, Rejection, Rollout,
    RolloutState, Slot, Weight,
};

struct Life {
    state: State,
    seconds: u64,
    chain: AuditHead,
}

impl Life {
    fn new() -> Self {
        Self { state: State::default(), seconds: 0, chain: AuditHead::default() }
    }

    /// With a rollout of one action, a-1, that nobody has begun.
    fn rolling() -> Self {
        let mut life = Life::new();
        life.accept(create("main", DriverKind::Manual));
        life.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383")]));
        let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
        let plan = Arc::new(plan(cluster, "p-1", &[("a", "b", "0-9")]));
        life.accept(Op::Change { cluster: id("main"), changes: Vec::new(), plan: Some(plan) });
        life.accept(Op::Start { cluster: id("main"), plan: id("p-1") });
        life
    }

    fn accept(&mut self, op: Op) -> Applied {
        let system = op.permission().is_none();
        self.seconds += 1;
        let mut command = command(self.seconds, op);
        if system {
            command.by = Principal::system("executor");
        }
        let applied = self.state.apply(&command);
        if let Err(rejection) = &applied.outcome {
            panic!("{rejection}");
        }
        self.chain = self.chain.verify(&applied.audit).unwrap();
        assert_eq!(self.chain, self.state.audit_head);
        applied
    }

    fn rollout(&self) -> &Rollout {
        let cluster = &self.state.clusters[&id::<crate::domain::ClusterName>("main")];
        cluster.plans[&id::<crate::domain::PlanId>("p-1")].rollout.as_ref().unwrap()
    }

    fn epoch(&self) -> Epoch {
        self.state.clusters[&id::<crate::domain::ClusterName>("main")].epoch
    }
}

#[test]
fn a_cluster_grows_by_a_shard_with_either_driver() {
    for driver in [DriverKind::Flip, DriverKind::Manual] {
        let mut life = Life::new();
        life.accept(create("main", driver));
        life.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383")]));
        assert_eq!(life.epoch(), Epoch(2));
        let node = Node {
            id: id("node-c"),
            host: Host::new("127.0.0.1").unwrap(),
            port: 7002,
            zone: None,
            state: NodeState::Active,
        };
        let place = Place::NewShard { shard: id("c"), weight: Weight::ONE };
        let changes = vec![Change::AddNode { node, place }];
        let ahead = life.state.clusters[&id::<crate::domain::ClusterName>("main")].with_changes(&changes).unwrap();
        let plan = Arc::new(plan(&ahead, "p-1", &[("a", "c", "0-9"), ("b", "c", "8192-8201")]));
        life.accept(Op::Change { cluster: id("main"), changes, plan: Some(plan) });
        assert_eq!((life.epoch(), ahead.epoch), (Epoch(3), Epoch(3)));

        let (cluster, plan) = (id("main"), id("p-1"));
        life.accept(Op::Start { cluster, plan });
        let actions = vec![ActionId(1), ActionId(2)];
        life.accept(Op::Begin { cluster: id("main"), plan: id("p-1"), actions: actions.clone() });
        assert_eq!(life.epoch(), Epoch(4));
        life.accept(Op::Finish { cluster: id("main"), plan: id("p-1"), actions, undone: None });
        // A flip without overlap was done when it began.
        assert_eq!(life.epoch(), if driver == DriverKind::Flip { Epoch(4) } else { Epoch(5) });
        life.accept(Op::Complete { cluster: id("main"), plan: id("p-1") });

        let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
        let record = &cluster.plans[&id::<crate::domain::PlanId>("p-1")];
        assert_eq!(record.state, PlanState::Succeeded);
        assert_eq!(record.rollout.as_ref().unwrap().state, RolloutState::Succeeded);
        assert_eq!(cluster.active, None);
        assert_eq!(cluster.table.owner(Slot::at(9)).unwrap().as_str(), "c");
        assert_eq!(cluster.table.count_of(&id("c")), 20);
    }
}

#[test]
fn a_rollout_keeps_the_latest_warnings_each_once_and_its_cause_beside_them() {
    let mut life = Life::rolling();
    let warning = |message: String| Cause::new(CauseCode::ActionWarning, message);
    let warn = |message| Op::Warn { cluster: id("main"), plan: id("p-1"), warning: warning(message) };
    let cause = Some(Cause::new(CauseCode::ActionWaiting, "waiting"));
    life.accept(Op::SetCause { cluster: id("main"), plan: id("p-1"), cause: cause.clone() });
    for number in 0..20 {
        let summary = life.accept(warn(format!("loss {number}"))).audit.unwrap().summary;
        assert_eq!(summary, format!("warning: loss {number}"));
    }
    assert_eq!(life.accept(warn("loss 19".to_owned())).audit, None, "a duplicate is ignored");
    assert_eq!(life.rollout().warnings, (4..20).map(|number| warning(format!("loss {number}"))).collect::<Vec<_>>());
    life.accept(warn("é".repeat(1000)));
    assert_eq!(life.rollout().warnings[15].message, "é".repeat(512));
    assert_eq!(life.rollout().cause, cause);
}

#[test]
fn a_rollout_that_ends_keeps_why_whatever_holds_it_up() {
    let mut life = Life::rolling();
    life.accept(Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(1)] });
    let abort = Op::Steer { cluster: id("main"), plan: id("p-1"), verb: SteerVerb::Abort, acks: [].into() };
    life.seconds += 1;
    let abort = Command { reason: Some("enough".to_owned()), ..command(life.seconds, abort) };
    life.chain = life.chain.verify(&life.state.apply(&abort).audit).unwrap();

    let cause = Cause::new(CauseCode::ActionWaiting, "b is unreachable").for_action(ActionId(1));
    let block = || Op::Block { cluster: id("main"), plan: id("p-1"), cause: cause.clone() };
    life.accept(block());
    assert_eq!(life.rollout().cause.as_ref(), Some(&cause));
    life.accept(Op::SetCause { cluster: id("main"), plan: id("p-1"), cause: None });
    assert_eq!((life.rollout().reason.as_deref(), &life.rollout().cause), (Some("enough"), &None));
    life.accept(block());
    life.accept(Op::Finish { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(1)], undone: None });
    assert_eq!((life.rollout().state, life.rollout().reason.as_deref()), (RolloutState::Aborted, Some("enough")));
    assert_eq!(life.rollout().cause, None);
}

#[test]
fn servers_of_an_empty_shard_that_is_taken_back_are_said_to_stay_with_the_others() {
    let stays = "server node-c stays with the others: ";
    for (driver, kept) in [(DriverKind::Manual, None), (DriverKind::Redis, Some(stays))] {
        let mut life = Life::new();
        life.accept(create("main", driver));
        life.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383"), ("c", "")]));
        let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
        let mut plan = plan(cluster, "p-1", &[("a", "c", "0-9")]);
        plan.intent.add = vec![(id("c"), Weight::ONE)];
        life.accept(Op::Change { cluster: id("main"), changes: Vec::new(), plan: Some(Arc::new(plan)) });
        life.accept(Op::Withdraw { cluster: id("main"), plan: id("p-1"), revert_intent: true });
        let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
        let ended = cluster.plans[&id::<crate::domain::PlanId>("p-1")].ended.as_ref().unwrap();
        assert_eq!(ended.reverted, ["empty shard c removed with its nodes"]);
        assert_eq!(ended.kept.len(), usize::from(kept.is_some()), "{ended:?}");
        assert!(kept.is_none_or(|kept| ended.kept[0].starts_with(kept)), "{ended:?}");
    }
}

/// A node and its shard are added with a plan that is rolled back, then go with the change that is told, and are added again in the
/// same step. Then the plan is withdrawn.
fn added_again_after(gone: impl Fn(&Cluster) -> Change) {
    let mut life = Life::new();
    life.accept(create("main", DriverKind::Flip));
    life.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383")]));
    let host = Host::new("127.0.0.1").unwrap();
    let node = Node { id: id("node-c"), host, port: 7002, zone: None, state: NodeState::Active };
    let add = vec![Change::AddNode { node, place: Place::NewShard { shard: id("c"), weight: Weight::ONE } }];
    let ahead = life.state.clusters[&id::<crate::domain::ClusterName>("main")].with_changes(&add).unwrap();
    let mut plan = plan(&ahead, "p-1", &[("a", "c", "0-9")]);
    plan.intent.add = vec![(id("c"), Weight::ONE)];
    life.accept(Op::Change { cluster: id("main"), changes: add.clone(), plan: Some(Arc::new(plan)) });
    life.accept(Op::Start { cluster: id("main"), plan: id("p-1") });
    let verb = SteerVerb::RollBack;
    life.accept(Op::Steer { cluster: id("main"), plan: id("p-1"), verb, acks: [].into() });

    let gone = vec![gone(&life.state.clusters[&id::<crate::domain::ClusterName>("main")])];
    life.accept(Op::Change { cluster: id("main"), changes: [gone, add].concat(), plan: None });
    life.accept(Op::Withdraw { cluster: id("main"), plan: id("p-1"), revert_intent: true });
    let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
    assert!(cluster.nodes.contains_key(&id::<crate::domain::NodeId>("node-c")));
    let ended = cluster.plans[&id::<crate::domain::PlanId>("p-1")].ended.as_ref().unwrap();
    assert!(ended.reverted.is_empty() && ended.kept.is_empty(), "{ended:?}");
}

#[test]
fn what_was_removed_and_added_again_does_not_go_with_the_plan_that_added_it_first() {
    added_again_after(|_| Change::RemoveNode { node: id("node-c"), if_match: None });
}

#[test]
fn what_an_import_left_out_and_was_added_again_does_not_go_with_the_plan_that_added_it_first() {
    added_again_after(|cluster| {
        let Op::Change { mut changes, .. } = import("main", &[("a", "0-8191"), ("b", "8192-16383")]) else {
            unreachable!("an import is a change")
        };
        let Change::Import { replaces, .. } = &mut changes[0] else { unreachable!("it is one") };
        *replaces = Some(cluster.version());
        changes.remove(0)
    });
}

#[test]
fn an_action_in_flight_tells_which_of_its_ends_have_failed_over_under_it() {
    let mut life = Life::new();
    life.accept(create("main", DriverKind::Redis));
    life.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383")]));
    let host = Host::new("127.0.0.1").unwrap();
    let node = Node { id: id("r1"), host, port: 7100, zone: None, state: NodeState::Active };
    let changes = vec![Change::AddNode { node, place: Place::ReplicaOf { shard: id("a") } }];
    life.accept(Op::Change { cluster: id("main"), changes, plan: None });
    let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
    let plan = Arc::new(plan(cluster, "p-1", &[("a", "b", "0-9"), ("a", "b", "10-19")]));
    life.accept(Op::Change { cluster: id("main"), changes: Vec::new(), plan: Some(plan) });
    life.accept(Op::Start { cluster: id("main"), plan: id("p-1") });
    let begin = |number| Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(number)] };
    let fails_over = |from: &str, to: &str| {
        let failovers = vec![Failover { shard: id("a"), from: id(from), to: id(to) }];
        Op::Observe { cluster: id("main"), failovers }
    };
    let told = |life: &Life, number| {
        let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
        let ends = cluster.failed_over_under(cluster.active_plan().unwrap(), ActionId(number));
        ends.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    life.accept(fails_over("node-a", "r1"));
    life.accept(begin(1));
    assert_eq!(told(&life, 1), [""; 0], "that was before");
    life.accept(fails_over("r1", "node-a"));
    assert_eq!(told(&life, 1), ["a"], "though the primary is the one that it began with");
    life.accept(Op::Finish { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(1)], undone: None });
    life.accept(begin(2));
    assert_eq!(told(&life, 2), [""; 0]);
}

/// Shards `a` with all slots and `b` with none, a replica each: `ra` and `rb`.
fn with_replicas() -> Life {
    let mut life = Life::new();
    life.accept(create("main", DriverKind::Redis));
    life.accept(import("main", &[("a", "0-16383"), ("b", "")]));
    let add = |(name, shard, port): (&str, &str, u16)| {
        let host = Host::new("127.0.0.1").unwrap();
        let node = Node { id: id(name), host, port, zone: None, state: NodeState::Active };
        Change::AddNode { node, place: Place::ReplicaOf { shard: id(shard) } }
    };
    let changes = [("ra", "a", 7100), ("rb", "b", 7101)].map(add).into();
    life.accept(Op::Change { cluster: id("main"), changes, plan: None });
    life
}

#[test]
fn who_may_have_the_last_copy_of_slots_stays() {
    let life = with_replicas();
    let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
    let removed = |primary: &str, replica: &str, lost: bool| {
        let drain = |node: &str, lost: bool| Change::DrainNode { node: id(node), lost };
        let remove = Change::RemoveNode { node: id(replica), if_match: None };
        cluster.with_changes(&[drain(primary, true), drain(replica, lost), remove]).map(drop)
    };
    for lost in [false, true] {
        let refused = removed("node-a", "ra", lost);
        let is_told =
            matches!(&refused, Err(Rejection::InUse { why, .. }) if why.ends_with("is lost: plan create first"));
        assert!(is_told, "{refused:?}");
        assert_eq!(removed("node-b", "rb", lost), Ok(()), "its shard owns nothing");
    }
}

#[test]
fn a_primary_that_cannot_be_removed_yet_is_told_what_comes_first() {
    let life = with_replicas();
    let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
    let remove = |node: &str| Change::RemoveNode { node: id(node), if_match: None };
    let drained = Change::DrainShard { shard: id("b") };
    let drain = "node drain it first, and carry the plan out";
    for (changes, expected) in [
        (vec![remove("node-a")], format!("it is the primary of shard a: {drain}")),
        (vec![remove("node-b")], format!("it is the primary of shard b: {drain}")),
        (vec![remove("ra"), remove("node-a")], format!("its shard a owns 16384 slots: {drain}")),
        (vec![drained.clone(), remove("node-b")], "it is the primary of shard b: remove its replicas first".to_owned()),
    ] {
        let refused = cluster.with_changes(&changes).map(drop);
        assert!(matches!(&refused, Err(Rejection::InUse { why, .. }) if *why == expected), "{refused:?}");
    }
    assert_eq!(cluster.with_changes(&[drained, remove("rb"), remove("node-b")]).map(drop), Ok(()));
}

#[test]
fn a_lost_node_that_took_over_its_shard_is_lost_no_more() {
    let drained = Change::DrainShard { shard: id("a") };
    for (also, state) in [(None, NodeState::Active), (Some(drained), NodeState::Draining)] {
        let mut life = with_replicas();
        let changes = std::iter::once(Change::DrainNode { node: id("ra"), lost: true }).chain(also).collect();
        life.accept(Op::Change { cluster: id("main"), changes, plan: None });
        let failovers = vec![Failover { shard: id("a"), from: id("node-a"), to: id("ra") }];
        life.accept(Op::Observe { cluster: id("main"), failovers });
        let cluster = &life.state.clusters[&id::<crate::domain::ClusterName>("main")];
        assert_eq!(cluster.nodes[&id::<crate::domain::NodeId>("ra")].value.state, state);
    }
}
