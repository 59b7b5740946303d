//! Surveys and preflight checks when nodes are unreachable or disagree.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use futures::future::BoxFuture;
use slotkeeper_cluster_nodes::view;
use slotkeeper_core::domain::{
    Address, CheckLevel, FindingCode, LargeKey, NodeFacts, Sample, SlotRange, SlotSet, Topology, TopologyShard,
};
use slotkeeper_driver::Driver;
use slotkeeper_driver::nodes::{Depth, NodeSurvey, NodesError, Survey};
use slotkeeper_driver::observe_only::ObserveOnlyDriver;
use slotkeeper_driver::reading::Reading;
use tokio::time::{self, sleep};

use super::*;

const NODES: &str = include_str!("../../../tests/fixtures/redis/01-3m3r.nodes.txt");
/// The primary of slots 5461-10922.
const OWNER: &str = "d4a413bf29e5bc388a6be4178f7bdc23d3cf0836";
/// A primary with a permanently wrong view of who owns slot 10922.
const STALE: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";
/// An unreachable replica.
const DOWN: &str = "80ad6197a3463699a3e5cf35e01b589d759c2136";

/// Returns a node's `CLUSTER NODES` output.
fn cluster_nodes_of(id: &str) -> String {
    let mut text = NODES.replace("myself,", "");
    if id == STALE {
        text = text.replace("5461-10922", "5461-10921").replace("10923-16383", "10922-16383");
    }
    let own = |line: &str| line.replacen(" master ", " myself,master ", 1).replacen(" slave ", " myself,slave ", 1);
    let lines = text.lines().map(|line| if line.starts_with(id) { own(line) } else { line.to_owned() });
    lines.collect::<Vec<_>>().join("\n")
}

/// A fake driver for the cluster in `NODES`. Every query takes as long as the timeout for an unreachable node.
#[derive(Default)]
struct DisagreeingNodes {
    /// The slot ranges that were passed to each call of `sample`.
    sampled: Mutex<Vec<Vec<SlotRange>>>,
}

impl ObserveOnlyDriver for DisagreeingNodes {
    fn survey<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Survey> {
        let query = |node: &Node| {
            let report = match node.id.as_str() {
                id if id == DOWN || !NODES.contains(id) => {
                    Err(NodesError::Unavailable("no answer within 1500 ms".to_owned()))
                }
                id => Ok(Reading::from(view(cluster_nodes_of(id).as_bytes(), None).unwrap())
                    .with_facts(NodeFacts { keys: Some(0), ..NodeFacts::default() })),
            };
            (node.id.clone(), NodeSurvey { address: Address::from(node), report })
        };
        let nodes = topology.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas));
        let survey = Survey { nodes: nodes.map(query).collect() };
        Box::pin(async move {
            sleep(Duration::from_millis(1_500)).await;
            survey
        })
    }

    fn sample<'a>(&'a self, slots: &'a SlotSet) -> BoxFuture<'a, Sample> {
        self.sampled.lock().unwrap().push(slots.ranges());
        Box::pin(async {
            sleep(Duration::from_secs(4)).await;
            let big = LargeKey { slot: 5, name: "cart".to_owned(), bytes: 65 << 20 };
            Sample { largest: vec![big], ..Sample::default() }
        })
    }
}

/// A driver whose nodes match the table, except for one empty node that has not met the others.
struct IsolatedNode(NodeId);

impl ObserveOnlyDriver for IsolatedNode {
    fn survey<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Survey> {
        let line = |shard: &TopologyShard, at: &NodeId| {
            let Node { id, host, port, .. } = &shard.primary;
            let myself = if id == at { "myself," } else { "" };
            let ranges: Vec<String> = topology.table.ranges_of(&shard.id).iter().map(ToString::to_string).collect();
            format!("{id} {host}:{port}@1 {myself}master - 0 0 1 connected {}\n", ranges.join(" "))
        };
        let query = |at: &Node| {
            let knows = |shard: &&TopologyShard| (shard.primary.id == self.0) == (at.id == self.0);
            let text: String = topology.shards.iter().filter(knows).map(|shard| line(shard, &at.id)).collect();
            let facts = NodeFacts { keys: Some(0), version: "7.0.15".to_owned(), ..NodeFacts::default() };
            let report = Ok(Reading::from(view(text.as_bytes(), None).unwrap()).with_facts(facts));
            (at.id.clone(), NodeSurvey { address: Address::from(at), report })
        };
        let nodes = topology.shards.iter().map(|shard| query(&shard.primary)).collect();
        Box::pin(std::future::ready(Survey { nodes }))
    }

    fn sample<'a>(&'a self, _: &'a SlotSet) -> BoxFuture<'a, Sample> {
        Box::pin(std::future::ready(Sample::default()))
    }
}

async fn disagreeing_cluster() -> Fixture {
    let fixture = Fixture::empty();
    fixture.submit(crate::state::fixture::create("main", DriverKind::Redis)).await.unwrap();
    let adoption = ImportOptions::default();
    import_nodes_text(&fixture.controller, &admin(), &main(), NODES.as_bytes(), None, &adoption).await.unwrap();
    fixture
        .controller
        .nodes()
        .set_drivers([(DriverKind::Redis, Arc::new(DisagreeingNodes::default()) as Arc<dyn Driver>)].into());
    fixture
}

#[tokio::test(start_paused = true)]
async fn drift_is_cleared_when_the_driver_changes() {
    let fixture = disagreeing_cluster().await;
    for _ in 0..2 {
        fixture.controller.observer().observe(1, &main()).await.unwrap();
    }
    let observed = fixture.controller.observer().observed().status(&main()).drift;
    assert!(observed.contains_key(&FindingCode::Unreachable), "{observed:?}");
    let driver = Some(DriverKind::Manual);
    fixture.submit(Op::ConfigureCluster { name: main(), if_match: None, driver, policy: None }).await.unwrap();
    fixture.controller.observer().observe(1, &main()).await.unwrap();
    assert_eq!(fixture.controller.observer().observed().status(&main()).drift, BTreeMap::new());
}

/// A large cluster whose nodes are all down for the same reason.
struct LargeCluster {
    error: Mutex<NodesError>,
    depths: Mutex<Vec<Depth>>,
}

impl ObserveOnlyDriver for LargeCluster {
    fn survey<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Survey> {
        let error = self.error.lock().unwrap().clone();
        let query = |node: &Node| (node.id.clone(), NodeSurvey { address: node.into(), report: Err(error.clone()) });
        Box::pin(std::future::ready(Survey { nodes: topology.nodes().map(query).collect() }))
    }

    fn record_depth(&self, depth: Depth) {
        self.depths.lock().unwrap().push(depth);
    }

    fn sample<'a>(&'a self, _: &'a SlotSet) -> BoxFuture<'a, Sample> {
        unreachable!("unexpected sample")
    }
}

#[tokio::test]
async fn views_of_a_large_cluster_are_read_after_a_change_or_when_they_are_old() {
    use Depth::{Status, Views};
    let fixture = Fixture::empty();
    fixture.submit(crate::state::fixture::create("main", DriverKind::Redis)).await.unwrap();
    let line = |n: usize| format!("{n:040x} h{n}:1@2 master - 0 0 {n} connected {}-{}\n", 512 * n, 512 * n + 511);
    let text = (0..32).map(line).collect::<String>().replacen("master", "myself,master", 1);
    import_nodes_text(&fixture.controller, &admin(), &main(), text.as_bytes(), None, &ImportOptions::default())
        .await
        .unwrap();
    let nodes = Arc::new(LargeCluster { error: NodesError::Loading(String::new()).into(), depths: Mutex::default() });
    fixture.controller.nodes().set_drivers([(DriverKind::Redis, Arc::clone(&nodes) as Arc<dyn Driver>)].into());
    let poll = async |count: usize| {
        for _ in 0..count {
            fixture.controller.observer().observe(1, &main()).await.unwrap();
        }
        std::mem::take(&mut *nodes.depths.lock().unwrap())
    };
    assert_eq!(poll(7).await, [Views, Views, Status, Status, Status, Views, Status]);
    *nodes.error.lock().unwrap() = NodesError::Denied(String::new());
    assert_eq!(poll(2).await, [Status, Views, Status], "the poll that finds a change reads the views at once");
}

#[tokio::test(start_paused = true)]
async fn planning_is_bounded_when_nodes_are_down_or_disagree() {
    let fixture = disagreeing_cluster().await;
    let started = time::Instant::now();
    let changed = fixture.change(vec![Change::DrainShard { shard: id(OWNER) }], balance()).await.unwrap();
    // Planning must finish within half of a client's default timeout of 10 s, so that the client has time left to try
    // another controller.
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    let record = changed.plan.unwrap();
    let found = record.plan.checks.iter().find(|check| check.name.as_str() == "drift").unwrap();
    assert!(found.level == CheckLevel::Fail && found.text.contains("slot 10922"), "{}", found.text);
}

/// The revert's target shard is still draining until the revert is committed. That must not prevent key sampling.
#[tokio::test(start_paused = true)]
async fn revert_samples_the_slots_returning_to_a_drained_shard() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let drained = fixture.change(vec![Change::DrainShard { shard: id("b") }], balance()).await.unwrap().plan.unwrap();
    fixture.execute(&drained).await;
    let nodes = Arc::new(DisagreeingNodes::default());
    fixture.controller.nodes().set_drivers([(DriverKind::Cache, Arc::clone(&nodes) as Arc<dyn Driver>)].into());
    let revert = submit(RequestKind::Revert(drained.plan.id.clone()));
    assert!(fixture.change(Vec::new(), revert).await.unwrap().plan.is_some());
    assert_eq!(*nodes.sampled.lock().unwrap(), [[id::<SlotRange>("5461-10922")]]);
}

#[tokio::test(start_paused = true)]
async fn target_that_has_left_the_cluster_prevents_the_start() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let nodes = Arc::new(IsolatedNode(id("node-d"))) as Arc<dyn Driver>;
    fixture.controller.nodes().set_drivers([(DriverKind::Cache, nodes)].into());
    let acks = record.plan.required_acks().collect();
    let plan = record.plan.id.clone();
    fixture.submit(Op::Approve { cluster: main(), plan: plan.clone(), digest: record.digest, acks }).await.unwrap();
    let error = fixture.controller.rollouts().start(&admin(), &main(), &plan).await.unwrap_err();
    let ControlError::Rejected(Rejection::ChecksFailed { failed, .. }) = &error else { panic!("{error}") };
    let found = failed.iter().any(|reason| reason.starts_with("drift: 10.0.0.1:7300 does not know this cluster"));
    assert!(found, "{failed:?}");
}

#[tokio::test(start_paused = true)]
async fn new_unacknowledged_warning_prevents_the_start() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let (plan, acks) = (record.plan.id.clone(), std::collections::BTreeSet::new());
    fixture.submit(Op::Approve { cluster: main(), plan: plan.clone(), digest: record.digest, acks }).await.unwrap();
    fixture
        .controller
        .nodes()
        .set_drivers([(DriverKind::Cache, Arc::new(DisagreeingNodes::default()) as Arc<dyn Driver>)].into());
    let error = fixture.controller.rollouts().start(&admin(), &main(), &plan).await.unwrap_err();
    let ControlError::Rejected(Rejection::ChecksFailed { failed, .. }) = &error else { panic!("{error}") };
    assert!(failed.iter().any(|reason| reason.starts_with("big-key: slot 5: \"cart\" 65 MiB")), "{failed:?}");
}

/// Healthy nodes, whose first survey times out because the controller is paused in its middle.
struct PausedSurvey {
    nodes: IsolatedNode,
    has_paused: std::sync::atomic::AtomicBool,
}

impl ObserveOnlyDriver for PausedSurvey {
    fn survey<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Survey> {
        Box::pin(async move {
            let mut survey = self.nodes.survey(topology).await;
            if !self.has_paused.swap(true, Ordering::Relaxed) {
                sleep(Duration::from_secs(40)).await;
                for node in survey.nodes.values_mut() {
                    node.report = Err(NodesError::Unavailable("no answer within 1500 ms".to_owned()));
                }
            }
            survey
        })
    }

    fn sample<'a>(&'a self, slots: &'a SlotSet) -> BoxFuture<'a, Sample> {
        self.nodes.sample(slots)
    }
}

#[tokio::test(start_paused = true)]
async fn pause_during_the_verification_does_not_fail_the_plan() {
    let fixture = Fixture::of(DriverKind::Redis, &[("a", "0-99"), ("b", "100-16383")]).await;
    let plan = fixture.ask_and_approve("ann", rebalance(Goal::Budget { max_moves: 10 })).await;
    fixture.submit(Op::Start { cluster: main(), plan: plan.clone() }).await.unwrap();
    fixture.finish_rollout().await;
    let nodes = Arc::new(PausedSurvey { nodes: IsolatedNode(id("nobody")), has_paused: false.into() });
    fixture.controller.nodes().set_drivers([(DriverKind::Redis, Arc::clone(&nodes) as Arc<dyn Driver>)].into());
    fixture.run_queue().await;
    assert!(nodes.has_paused.load(Ordering::Relaxed));
    assert_eq!(fixture.state(&plan), slotkeeper_core::domain::PlanState::Done);
}
