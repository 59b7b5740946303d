//! Unit tests of command handlers. See also `tests/scripts/` and `tests/it/state/`.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionId, Activity, Actor, Cause, CauseCode, DriverKind, Epoch, Host, Instant, Migrated, Node, NodeState,
    PlanState, Rejection, Rollout, Slot, Weight,
};

use crate::state::fixture::{command, create, id, import, plan};
use crate::state::{Applied, AuditHead, Change, Cluster, Command, Failover, LeaseReport, Op, Place, State, SteerVerb};

struct Fixture {
    state: State,
    seconds: u64,
    chain: AuditHead,
}

impl Fixture {
    fn new() -> Self {
        Self { state: State::default(), seconds: 0, chain: AuditHead::default() }
    }

    /// Starts a rollout with one pending action, `a-1`.
    fn with_rollout() -> Self {
        let mut fixture = Fixture::new();
        fixture.accept(create("main", DriverKind::Manual));
        fixture.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383")]));
        let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
        let plan = Arc::new(plan(cluster, "p-1", &[("a", "b", "0-9")]));
        fixture.accept(Op::propose(id("main"), Vec::new(), plan));
        fixture.accept(Op::Start { cluster: id("main"), plan: id("p-1") });
        fixture
    }

    fn accept(&mut self, op: Op) -> Applied {
        let system = op.permission().is_none();
        self.seconds += 1;
        let mut command = command(self.seconds, op);
        if system {
            command.by = Actor::system("executor");
        }
        let applied = self.state.apply(&command);
        if let Err(rejection) = &applied.outcome {
            panic!("{rejection}");
        }
        self.chain = self.chain.verify(&applied.audit).unwrap();
        assert_eq!(self.chain, self.state.audit_head);
        applied
    }

    /// Stands in for the plan that joins the new replicas.
    fn join_all(&mut self) {
        Arc::make_mut(self.state.clusters.values_mut().next().unwrap()).unjoined =
            slotkeeper_core::domain::SharedMap::new();
    }

    fn plan_state(&self) -> PlanState {
        let cluster = &self.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
        cluster.plans[&id::<slotkeeper_core::domain::PlanId>("p-1")].state()
    }

    fn rollout(&self) -> &Rollout {
        let cluster = &self.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
        cluster.plans[&id::<slotkeeper_core::domain::PlanId>("p-1")].rollout.as_ref().unwrap()
    }

    fn epoch(&self) -> Epoch {
        self.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")].epoch
    }
}

#[test]
fn scale_out_completes_with_cache_and_manual_drivers() {
    for driver in [DriverKind::Cache, DriverKind::Manual] {
        let mut fixture = Fixture::new();
        fixture.accept(create("main", driver));
        fixture.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383")]));
        assert_eq!(fixture.epoch(), Epoch(2));
        let node = Node {
            id: id("node-c"),
            host: Host::new("127.0.0.1").unwrap(),
            port: 7002,
            zone: None,
            state: NodeState::Active,
            announced: None,
        };
        let place = Place::NewShard { shard: id("c"), weight: Weight::ONE };
        let changes = vec![Change::AddNode { node, place }];
        let preview =
            fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")].with_changes(&changes).unwrap();
        let plan = Arc::new(plan(&preview, "p-1", &[("a", "c", "0-9"), ("b", "c", "8192-8201")]));
        fixture.accept(Op::propose(id("main"), changes, plan));
        assert_eq!((fixture.epoch(), preview.epoch), (Epoch(2), Epoch(2)));

        let (cluster, plan) = (id("main"), id("p-1"));
        fixture.accept(Op::Start { cluster, plan });
        let actions = vec![ActionId(1), ActionId(2)];
        fixture.accept(Op::Begin { cluster: id("main"), plan: id("p-1"), actions: actions.clone() });
        assert_eq!(fixture.epoch(), Epoch(4));
        fixture.accept(Op::Finish {
            cluster: id("main"),
            plan: id("p-1"),
            actions,
            undone: None,
            arrivals: Vec::new(),
        });
        // With the `cache` driver and an `overlap_ms` of 0, an action finishes as soon as it starts.
        assert_eq!(fixture.epoch(), if driver == DriverKind::Cache { Epoch(4) } else { Epoch(5) });
        fixture.accept(Op::Complete { cluster: id("main"), plan: id("p-1") });

        let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
        let record = &cluster.plans[&id::<slotkeeper_core::domain::PlanId>("p-1")];
        assert_eq!(record.state(), PlanState::Done);
        assert_eq!(cluster.active, None);
        assert_eq!(cluster.table.owner(Slot::at(9)).unwrap().as_str(), "c");
        assert_eq!(cluster.table.count_of(&id("c")), 20);
    }
}

#[test]
fn warnings_are_deduplicated_bounded_and_keep_the_cause() {
    let mut fixture = Fixture::with_rollout();
    let warning = |message: String| Cause::new(CauseCode::ActionWarning, message);
    let warn = |message| Op::Warn { cluster: id("main"), plan: id("p-1"), warning: warning(message) };
    let cause = Some(Cause::new(CauseCode::ActionWaiting, "waiting"));
    fixture.accept(Op::SetCause { cluster: id("main"), plan: id("p-1"), cause: cause.clone() });
    for number in 0..20 {
        let summary = fixture.accept(warn(format!("loss {number}"))).audit.unwrap().summary();
        assert_eq!(summary, format!("warning: loss {number}"));
    }
    assert_eq!(fixture.accept(warn("loss 19".to_owned())).audit, None, "a duplicate is ignored");
    assert_eq!(fixture.rollout().warnings, (4..20).map(|number| warning(format!("loss {number}"))).collect::<Vec<_>>());
    fixture.accept(warn("é".repeat(1000)));
    assert_eq!(fixture.rollout().warnings[15].message, "é".repeat(512));
    assert_eq!(fixture.rollout().cause, cause);
}

#[test]
fn lost_node_can_be_acknowledged_during_an_abort() {
    let mut fixture = Fixture::with_rollout();
    let steer = |verb, ack: &str| Op::Steer { cluster: id("main"), plan: id("p-1"), verb, acks: [id(ack)].into() };
    fixture.accept(Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(1)] });
    fixture.accept(steer(SteerVerb::Abort, "less-durable"));
    let summary = fixture.accept(steer(SteerVerb::Resume, "lost-node:node-b")).audit.unwrap().summary();
    assert!(summary.contains("loss of node node-b acknowledged"), "{summary}");
    assert_eq!(fixture.plan_state(), PlanState::Running(Activity::Aborting));
    let cluster = fixture.state.clusters.values().next().unwrap();
    assert_eq!(cluster.active_plan().unwrap().acks, [id("lost-node:node-b")].into());
}

#[test]
fn abort_reason_survives_blocking() {
    let mut fixture = Fixture::with_rollout();
    fixture.accept(Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(1)] });
    let abort = Op::Steer { cluster: id("main"), plan: id("p-1"), verb: SteerVerb::Abort, acks: [].into() };
    fixture.seconds += 1;
    let abort = Command { reason: Some("enough".to_owned()), ..command(fixture.seconds, abort) };
    fixture.chain = fixture.chain.verify(&fixture.state.apply(&abort).audit).unwrap();

    let cause = Cause::new(CauseCode::ActionWaiting, "b is unreachable").for_action(ActionId(1));
    let block = || Op::Block { cluster: id("main"), plan: id("p-1"), cause: cause.clone() };
    fixture.accept(block());
    assert_eq!(fixture.rollout().cause.as_ref(), Some(&cause));
    fixture.accept(Op::SetCause { cluster: id("main"), plan: id("p-1"), cause: None });
    assert_eq!((fixture.rollout().reason.as_deref(), &fixture.rollout().cause), (Some("enough"), &None));
    fixture.accept(block());
    fixture.accept(Op::Finish {
        cluster: id("main"),
        plan: id("p-1"),
        actions: vec![ActionId(1)],
        undone: None,
        arrivals: Vec::new(),
    });
    assert_eq!((fixture.plan_state(), fixture.rollout().reason.as_deref()), (PlanState::Aborted, Some("enough")));
    assert_eq!(fixture.rollout().cause, None);
}

#[test]
fn withdrawal_keeps_an_empty_shard_that_the_plan_did_not_add() {
    let mut fixture = Fixture::new();
    fixture.accept(create("main", DriverKind::Redis));
    fixture.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383"), ("c", "")]));
    let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
    let mut plan = plan(cluster, "p-1", &[("a", "c", "0-9")]);
    plan.intent.add = vec![(id("c"), Weight::ONE)];
    fixture.accept(Op::propose(id("main"), Vec::new(), Arc::new(plan)));
    fixture.accept(Op::Withdraw { cluster: id("main"), plan: id("p-1") });
    let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
    assert_eq!(cluster.shards.len(), 3);
}

#[test]
fn import_adopts_an_unjoined_node() {
    let mut fixture = Fixture::new();
    fixture.accept(create("main", DriverKind::Redis));
    fixture.accept(import("main", &[("a", "0-16383")]));
    let cluster = |fixture: &Fixture| Cluster::clone(fixture.state.clusters.values().next().unwrap());
    let host = Host::new("127.0.0.1").unwrap();
    let node = Node { id: id("node-c"), host, port: 7002, zone: None, state: NodeState::Active, announced: None };
    let changes = vec![Change::AddNode { node, place: Place::NewShard { shard: id("c"), weight: Weight::ONE } }];
    fixture.accept(Op::Change { cluster: id("main"), changes });
    assert_eq!((cluster(&fixture).topology().shards.len(), cluster(&fixture).planned_topology().shards.len()), (1, 2));

    let mut op = import("main", &[("a", "0-16383"), ("c", "")]);
    let Op::Change { changes, .. } = &mut op else { unreachable!("an import is a change") };
    let Change::Import { replaces, .. } = &mut changes[0] else { unreachable!("expected an import") };
    *replaces = Some(cluster(&fixture).version());
    fixture.accept(op);
    assert!(cluster(&fixture).topology().shards.len() == 2 && cluster(&fixture).undo.is_empty());
}

#[test]
fn only_failovers_during_an_action_are_reported() {
    let mut fixture = Fixture::new();
    fixture.accept(create("main", DriverKind::Manual));
    fixture.accept(import("main", &[("a", "0-8191"), ("b", "8192-16383")]));
    let host = Host::new("127.0.0.1").unwrap();
    let node = Node { id: id("r1"), host, port: 7100, zone: None, state: NodeState::Active, announced: None };
    let changes = vec![Change::AddNode { node, place: Place::ReplicaOf { shard: id("a") } }];
    fixture.accept(Op::Change { cluster: id("main"), changes });
    fixture.join_all();
    fixture.accept(use_redis());
    let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
    let plan = Arc::new(plan(cluster, "p-1", &[("a", "b", "0-9"), ("a", "b", "10-19")]));
    fixture.accept(Op::propose(id("main"), Vec::new(), plan));
    fixture.accept(Op::Start { cluster: id("main"), plan: id("p-1") });
    let begin = |number| Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(number)] };
    let fails_over = |from: &str, to: &str| {
        let failovers = vec![Failover { shard: id("a"), from: id(from), to: id(to) }];
        Op::Observe { cluster: id("main"), failovers }
    };
    let failed_over = |fixture: &Fixture, number| {
        let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
        let shards = cluster.failovers_during(cluster.active_plan().unwrap(), ActionId(number));
        shards.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    fixture.accept(fails_over("node-a", "r1"));
    fixture.accept(begin(1));
    assert_eq!(failed_over(&fixture, 1), [""; 0], "the failover preceded the action");
    fixture.accept(fails_over("r1", "node-a"));
    assert_eq!(failed_over(&fixture, 1), ["a"], "a failover back to the original primary counts");
    fixture.accept(Op::Finish {
        cluster: id("main"),
        plan: id("p-1"),
        actions: vec![ActionId(1)],
        undone: None,
        arrivals: Vec::new(),
    });
    fixture.accept(begin(2));
    assert_eq!(failed_over(&fixture, 2), [""; 0]);
}

/// Creates shard `a` with all slots and an empty shard `b`, with replicas `ra` and `rb`.
fn with_replicas() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.accept(create("main", DriverKind::Manual));
    fixture.accept(import("main", &[("a", "0-16383"), ("b", "")]));
    let add = |(name, shard, port): (&str, &str, u16)| {
        let host = Host::new("127.0.0.1").unwrap();
        let node = Node { id: id(name), host, port, zone: None, state: NodeState::Active, announced: None };
        Change::AddNode { node, place: Place::ReplicaOf { shard: id(shard) } }
    };
    let changes = [("ra", "a", 7100), ("rb", "b", 7101)].map(add).into();
    fixture.accept(Op::Change { cluster: id("main"), changes });
    fixture.join_all();
    fixture
}

#[test]
fn replica_with_the_last_copy_of_data_cannot_be_removed() {
    let fixture = with_replicas();
    let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
    let removed = |primary: &str, replica: &str, lost: bool| {
        let drain = |node: &str, lost: bool| Change::DrainNode { node: id(node), lost };
        let remove = Change::RemoveNode { node: id(replica), if_match: None };
        cluster.with_changes(&[drain(primary, true), drain(replica, lost), remove]).map(drop)
    };
    for lost in [false, true] {
        let result = removed("node-a", "ra", lost);
        let has_hint = matches!(&result, Err(Rejection::InUse { reason, .. }) if reason.ends_with("promotes it first"));
        assert!(has_hint, "{result:?}");
        assert_eq!(removed("node-b", "rb", lost), Ok(()), "its shard owns nothing");
    }
}

#[test]
fn rejected_primary_removal_names_the_next_step() {
    let fixture = with_replicas();
    let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
    let remove = |node: &str| Change::RemoveNode { node: id(node), if_match: None };
    let drained = Change::DrainShard { shard: id("b") };
    let drain = "drain it instead";
    for (changes, expected) in [
        (vec![remove("node-a")], format!("it is the primary of shard a; {drain}")),
        (vec![remove("node-b")], format!("it is the primary of shard b; {drain}")),
        (vec![remove("ra"), remove("node-a")], format!("its shard a owns 16384 slots; {drain}")),
        (vec![drained.clone(), remove("node-b")], "it is the primary of shard b; remove its replicas first".to_owned()),
    ] {
        let result = cluster.with_changes(&changes).map(drop);
        assert!(matches!(&result, Err(Rejection::InUse { reason, .. }) if *reason == expected), "{result:?}");
    }
    assert_eq!(cluster.with_changes(&[drained, remove("rb"), remove("node-b")]).map(drop), Ok(()));
}

#[test]
fn failover_to_a_lost_node_clears_its_lost_state() {
    let drained = Change::DrainShard { shard: id("a") };
    for (also, state) in [(None, NodeState::Active), (Some(drained), NodeState::Draining)] {
        let mut fixture = with_replicas();
        fixture.accept(use_redis());
        let changes = std::iter::once(Change::DrainNode { node: id("ra"), lost: true }).chain(also).collect();
        fixture.accept(Op::Change { cluster: id("main"), changes });
        let failovers = vec![Failover { shard: id("a"), from: id("node-a"), to: id("ra") }];
        fixture.accept(Op::Observe { cluster: id("main"), failovers });
        let cluster = &fixture.state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")];
        assert_eq!(cluster.nodes[&id::<slotkeeper_core::domain::NodeId>("ra")].value.state, state);
    }
}

fn use_redis() -> Op {
    Op::ConfigureCluster { name: id("main"), if_match: None, driver: Some(DriverKind::Redis), policy: None }
}

impl Fixture {
    /// Applies `op` with the newest rules, and without letting time pass. Returns whether it is accepted.
    fn try_now(&mut self, op: Op) -> bool {
        let by = if op.permission().is_none() { Actor::system("clock") } else { command(0, Op::Expire).by };
        let command = Command { version: op.version_in(u16::MAX), by, ..command(self.seconds, op) };
        self.state.apply(&command).outcome.is_ok()
    }

    fn try_lease(&mut self, action: &str) -> bool {
        self.try_now(Op::Begin { cluster: id("main"), plan: id("p-1"), actions: vec![ActionId(id(action))] })
    }

    fn report(&mut self, action: &str, report: LeaseReport) {
        let (action, copied) = (ActionId(id(action)), Migrated::default());
        assert!(self.try_now(Op::ReportLease {
            cluster: id("main"),
            plan: id("p-1"),
            action,
            fence: None,
            copied,
            report
        }));
    }

    fn only_cluster(&self) -> &Cluster {
        self.state.clusters.values().next().unwrap()
    }

    /// Starts a rollout with one action on each of two routes.
    fn with_two_routes() -> Self {
        let mut fixture = Fixture::new();
        fixture.accept(create("main", DriverKind::Manual));
        fixture.accept(import("main", &[("a", "0-99"), ("b", "100-199"), ("c", "200-299"), ("d", "300-16383")]));
        let plan = Arc::new(plan(fixture.only_cluster(), "p-1", &[("a", "b", "0-9"), ("c", "d", "200-209")]));
        fixture.accept(Op::propose(id("main"), Vec::new(), plan));
        fixture.accept(Op::Start { cluster: id("main"), plan: id("p-1") });
        fixture
    }
}

#[test]
fn failing_mover_waits_longer_each_time_and_its_error_stays_visible() {
    let mut fixture = Fixture::with_two_routes();
    let cause = |fixture: &Fixture| fixture.only_cluster().active_plan().unwrap().effective_cause().unwrap().message;
    assert!(fixture.try_lease("2"));
    fixture.report("2", LeaseReport::Interrupted("d is down".to_owned()));
    let (began, mut attempts) = (fixture.seconds, Vec::new());
    while attempts.len() < 9 {
        if fixture.try_lease("1") {
            attempts.push(fixture.seconds - began);
            fixture.report("1", LeaseReport::Interrupted("b is down".to_owned()));
        }
        fixture.seconds += 1;
    }
    assert_eq!(attempts, [0, 1, 2, 4, 8, 16, 32, 62, 92]);
    assert_eq!(cause(&fixture), "d is down");
    assert!(fixture.try_lease("2"));
    fixture.report("2", LeaseReport::Done { undone: None });
    assert_eq!(cause(&fixture), "b is down");
}

#[test]
fn corrected_clock_keeps_the_order_of_events_and_the_earlier_times() {
    let mut fixture = Fixture::with_two_routes();
    let record = Arc::clone(fixture.only_cluster().active_plan().unwrap());
    for action in ["2", "1"] {
        fixture.seconds += 3600;
        assert!(fixture.try_lease(action));
    }
    fixture.seconds = 60;
    let to = command(60, Op::Expire).at;
    assert!(fixture.try_now(Op::SetTimeBack { to }));
    let corrected = fixture.only_cluster().active_plan().unwrap();
    let rollout = corrected.rollout.as_ref().unwrap();
    let leased_at: Vec<_> = rollout.actions.values().map(|progress| progress.since).collect();
    assert_eq!(leased_at, [to, Instant(to.0 - 1)]);
    assert_eq!((&corrected.plan, rollout.started_at), (&record.plan, record.rollout.as_ref().unwrap().started_at));
}

#[test]
fn size_limit_counts_the_shards_that_stay_from_version_18() {
    let add = |number: u16| {
        let host = Host::new("127.0.0.2").unwrap();
        let name = format!("n{number}");
        let node =
            Node { id: id(&name), host, port: 1 + number, zone: None, state: NodeState::Active, announced: None };
        Change::AddNode { node, place: Place::NewShard { shard: id(&name), weight: Weight::ONE } }
    };
    let drain = |number: u16| Change::DrainShard { shard: id(&format!("n{number}")) };
    let change = |state: &mut State, version: u16, changes: Vec<Change>| {
        let command = Command { version, ..command(9, Op::Change { cluster: id("main"), changes }) };
        match state.apply(&command).outcome {
            Ok(_) => None,
            Err(Rejection::LimitExceeded { limit, .. }) => Some(limit),
            Err(rejection) => panic!("{rejection}"),
        }
    };
    let mut fixture = Fixture::new();
    fixture.accept(create("main", DriverKind::Manual));
    let state = &mut fixture.state;
    assert_eq!(change(state, 17, (0..4096).map(add).collect()), None);
    assert_eq!(change(state, 17, vec![add(4096), drain(0)]), Some(4096));
    assert_eq!(change(state, 18, vec![add(4096)]), Some(4096));
    assert_eq!(change(state, 18, (4096..8192).map(add).chain((0..4096).map(drain)).collect()), None);
    assert_eq!(change(state, 18, vec![add(8192), drain(4096)]), Some(8192), "drained shards do not pile up");
    // A removal has the version 17 even in a newer group.
    assert_eq!(change(state, 17, vec![Change::RemoveNode { node: id("n0"), if_match: None }]), None);
    assert_eq!(change(state, 18, vec![add(8192), drain(4096)]), None);
}
