//! Lost cache nodes and failover, with scripted probe results.

use slotkeeper_core::domain::{Activity, HealingMode, HealthPolicy, HealthStatus, PlanState, ProbeKind, StopReason};
use slotkeeper_driver::health::{NetworkProber, ProbeError, Prober};
use slotkeeper_driver::redis::RedisSettings;

use super::*;

struct Fleet {
    fixture: Fixture,
    checker: HealthChecker,
}

impl Fleet {
    async fn new(healing: HealingMode) -> Self {
        Self::with_driver(DriverKind::Cache, healing).await
    }

    async fn with_driver(driver: DriverKind, healing: HealingMode) -> Self {
        let fixture = Fixture::of(driver, &THIRDS).await;
        let health = HealthPolicy { probe: ProbeKind::Tcp, ..HealthPolicy::default() };
        let policy = Some(Policy { healing, health, ..fixture.cluster().policy.clone() });
        fixture.submit(Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy }).await.unwrap();
        let term = fixture.controller.leading().borrow().unwrap();
        let prober: Arc<dyn Prober> = Arc::new(NetworkProber::new(RedisSettings::default()));
        Self { checker: HealthChecker::new(fixture.controller.clone(), prober, main(), term), fixture }
    }

    /// Simulates `rounds` rounds of health probes, one second apart. The nodes in `down` fail every probe.
    async fn probe(&mut self, rounds: u32, down: &[&str]) -> Arc<Cluster> {
        let result = |node: &Node| {
            let error = ProbeError::Failed("refused".to_owned());
            (node.clone(), if down.contains(&node.id.as_str()) { Err(error) } else { Ok(()) })
        };
        for _ in 0..rounds {
            self.fixture.advance_ms(1000);
            let results = self.fixture.cluster().nodes.values().map(|node| result(&node.value)).collect();
            self.checker.handle_round(results, self.fixture.controller.now().0).await.unwrap();
        }
        self.fixture.cluster()
    }
}

fn replica(name: &str, port: u16) -> Change {
    Change::AddNode { node: node(name, port), place: Place::ReplicaOf { shard: id("a") } }
}

#[tokio::test]
async fn failover_takes_one_epoch_and_ignores_open_plans() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    let changes = vec![add("d", 9001), replica("r1", 9002), Change::DrainShard { shard: id("b") }];
    let open = fleet.fixture.change(changes, balance()).await.unwrap();
    assert_eq!(fleet.probe(2, &["node-a"]).await.epoch, open.cluster.epoch);
    let after = fleet.probe(1, &["node-a"]).await;
    assert_eq!((after.table.counts(), after.nodes.len()), (vec![0, 8192, 8192], 3));
    assert_eq!(after.epoch.0, open.cluster.epoch.0 + 1);
    assert!(after.is_idle());
    let record = &after.plans[&open.plan.unwrap().plan.id];
    assert!(record.is_open() && !after.stale_reasons(record).is_empty());
}

#[tokio::test]
async fn failover_promotes_the_healthy_replica() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    let replicas = vec![replica("r1", 9001), replica("r2", 9002), replica("r3", 9003)];
    fleet.fixture.join(replicas).await;
    let before = fleet.fixture.cluster();
    let degraded = fleet.probe(5, &["r1"]).await.topology();
    assert_eq!(degraded.shards, before.topology().shards);
    assert!(!degraded.keys.nodes.contains_key(&id("r1")), "clients must stop writing to an unhealthy replica");
    let after = fleet.probe(3, &["r1", "node-a"]).await;
    assert_eq!(after.shard_of(&id("node-a")).unwrap().value.primary.as_str(), "r2");
    assert_eq!(after.table, before.table);
}

#[tokio::test]
async fn partition_with_staggered_start_and_end_ejects_no_node() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    fleet.probe(2, &["node-a"]).await;
    assert!(fleet.probe(9, &["node-a", "node-b", "node-c"]).await.is_failover_suspended());
    fleet.probe(3, &["node-c"]).await;
    let after = fleet.probe(20, &[]).await;
    assert!(after.plans.is_empty() && !after.is_failover_suspended());
}

#[tokio::test]
async fn nodes_that_pass_their_probes_again_do_not_suspend_failover() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    assert!(fleet.probe(5, &["node-a", "node-b", "node-c"]).await.is_failover_suspended());
    let returned = fleet.probe(1, &["node-c"]).await;
    let health = &returned.health[&id::<NodeId>("node-a")];
    assert_eq!((health.status, &health.error), (HealthStatus::Recovering, &None));
    assert!(!returned.is_failover_suspended());
    assert_eq!(fleet.probe(3, &["node-c"]).await.table.counts(), [8192, 8192, 0]);
}

#[tokio::test]
async fn relapse_during_the_recovery_is_no_further_outage() {
    let mut fleet = Fleet::new(HealingMode::Report).await;
    fleet.probe(3, &["node-a"]).await;
    fleet.probe(2, &[]).await;
    let health = fleet.probe(3, &["node-a"]).await.health[&id::<NodeId>("node-a")].clone();
    assert_eq!((health.status, health.outages), (HealthStatus::Unhealthy, 1));
}

#[tokio::test]
async fn loss_of_one_of_three_zones_fails_over() {
    for count in 2..=20_u16 {
        let mut fleet = Fleet::with_driver(DriverKind::None, HealingMode::Automatic).await;
        let mut changes: Vec<_> = (0..count).map(|index| add(&format!("w{index}"), 9000 + index)).collect();
        changes.extend(["a", "b", "c"].map(|shard| Change::DrainShard { shard: id(shard) }));
        fleet.fixture.begin(&fleet.fixture.change(changes, balance()).await.unwrap().plan.unwrap(), 0).await;
        let zone: Vec<_> = (0..count).step_by(3).map(|index| format!("node-w{index}")).collect();
        let after = fleet.probe(3, &zone.iter().map(String::as_str).collect::<Vec<_>>()).await;
        assert!(zone.iter().all(|node| !after.serves_slots(&id(node))), "{count} workers");
    }
}

#[tokio::test]
async fn failover_gives_no_slots_to_a_node_that_has_begun_to_fail() {
    let mut fleet = Fleet::with_driver(DriverKind::None, HealingMode::Automatic).await;
    let added = fleet.fixture.change(vec![add("d", 9001)], balance()).await.unwrap();
    fleet.fixture.begin(&added.plan.unwrap(), 0).await;
    fleet.probe(2, &["node-a"]).await;
    assert_eq!(fleet.probe(1, &["node-a", "node-b"]).await.table.counts(), [0, 4096, 6144, 6144]);
}

#[tokio::test]
async fn only_simultaneous_failures_count_against_the_ejection_limit() {
    for driver in [DriverKind::Cache, DriverKind::None] {
        let mut fleet = Fleet::with_driver(driver, HealingMode::Automatic).await;
        fleet.probe(3, &["node-a"]).await;
        let after = fleet.probe(3, &["node-a", "node-b"]).await;
        assert_eq!(after.table.counts(), [0, 0, 16384]);
        assert!(!after.is_failover_suspended());

        let mut fleet = Fleet::with_driver(driver, HealingMode::Automatic).await;
        let after = fleet.probe(9, &["node-a", "node-b"]).await;
        assert_eq!(after.table.counts(), [5461, 5462, 5461]);
        assert!(after.is_failover_suspended());
    }
}

#[tokio::test]
async fn replicas_that_died_earlier_do_not_suspend_failover() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    fleet.fixture.join(vec![replica("r1", 9001), replica("r2", 9002)]).await;
    fleet.probe(5, &["r1", "r2"]).await;
    assert_eq!(fleet.probe(3, &["r1", "r2", "node-b"]).await.table.counts(), [8192, 0, 8192]);
}

#[tokio::test]
async fn target_that_dies_before_its_first_move_ends_the_rollout() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    fleet.probe(3, &["node-a"]).await;
    assert!(fleet.probe(11, &[]).await.active.is_some());
    fleet.probe(3, &["node-a"]).await;
    // All moves are obsolete, so the executor only has to end the rollout.
    assert!(fleet.fixture.step_rollout().await.unwrap() && fleet.fixture.cluster().is_idle());
    assert!(fleet.probe(21, &[]).await.active.is_some(), "the node must return again");
}

#[tokio::test]
async fn recovery_time_doubles_until_the_node_is_stable() {
    let mut fleet = Fleet::new(HealingMode::Report).await;
    for (stable_ms, seconds) in [(0, 10), (0, 20), (0, 40), (600_000, 10)] {
        fleet.fixture.advance_ms(stable_ms);
        fleet.probe(3, &["node-a"]).await;
        assert_eq!(fleet.probe(seconds, &[]).await.health_status(&id("node-a")), HealthStatus::Recovering);
        assert_eq!(fleet.probe(1, &[]).await.health_status(&id("node-a")), HealthStatus::Healthy);
    }
    assert!(fleet.fixture.cluster().plans.is_empty());
}

#[tokio::test]
async fn proposal_is_withdrawn_on_recovery_and_not_repeated_after_rejection() {
    let mut fleet = Fleet::new(HealingMode::Propose).await;
    let proposed = fleet.probe(5, &["node-a"]).await;
    assert_eq!(proposed.open_failover().unwrap().state(), PlanState::Proposed);
    assert_eq!(proposed.nodes[&id::<NodeId>("node-a")].value.state, NodeState::Active);
    assert_eq!((proposed.table.counts(), proposed.plans.len()), (vec![5461, 5462, 5461], 1));
    assert!(fleet.probe(11, &[]).await.is_idle());
    let plan = fleet.probe(3, &["node-a"]).await.open_failover().unwrap().plan.id.clone();
    fleet.fixture.submit(Op::Reject { cluster: main(), plan }).await.unwrap();
    assert!(fleet.probe(5, &["node-a"]).await.is_idle());
}

#[tokio::test]
async fn rejected_ejection_is_remembered_until_the_node_recovers() {
    let mut fleet = Fleet::new(HealingMode::Propose).await;
    let plan = fleet.probe(3, &["node-a"]).await.open_failover().unwrap().plan.id.clone();
    fleet.fixture.submit(Op::Reject { cluster: main(), plan }).await.unwrap();

    let policy = Some(Policy { healing: HealingMode::Automatic, ..fleet.fixture.cluster().policy.clone() });
    fleet.fixture.submit(Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy }).await.unwrap();
    let after = fleet.probe(5, &["node-a"]).await;
    assert_eq!((after.table.counts(), after.plans.len()), (vec![5461, 5462, 5461], 1));

    // A new leader has only the replicated state.
    let term = fleet.fixture.controller.leading().borrow().unwrap();
    let prober: Arc<dyn Prober> = Arc::new(NetworkProber::new(RedisSettings::default()));
    fleet.checker = HealthChecker::new(fleet.fixture.controller.clone(), prober, main(), term);
    let after = fleet.probe(5, &["node-a"]).await;
    assert_eq!((after.table.counts(), after.plans.len()), (vec![5461, 5462, 5461], 1));

    // The next outage is another problem.
    assert_eq!(fleet.probe(11, &[]).await.health_status(&id("node-a")), HealthStatus::Healthy);
    assert_eq!(fleet.probe(3, &["node-a"]).await.table.counts(), [0, 8192, 8192]);
}

#[tokio::test]
async fn failover_gives_no_slots_to_a_node_whose_ejection_was_rejected() {
    let mut fleet = Fleet::new(HealingMode::Propose).await;
    let plan = fleet.probe(3, &["node-a"]).await.open_failover().unwrap().plan.id.clone();
    fleet.fixture.submit(Op::Reject { cluster: main(), plan }).await.unwrap();

    let mut policy = fleet.fixture.cluster().policy.clone();
    policy.healing = HealingMode::Automatic;
    policy.health.max_ejected_percent = 70;
    let configure = Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy: Some(policy) };
    fleet.fixture.submit(configure).await.unwrap();
    assert_eq!(fleet.probe(5, &["node-a", "node-b"]).await.table.counts(), [5461, 0, 5461 + 5462]);
}

#[tokio::test]
async fn recovered_node_returns_without_a_flush_or_an_acknowledgement() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    fleet.probe(3, &["node-a"]).await;
    let after = fleet.probe(11, &[]).await;
    assert!(!after.active_plan().unwrap().plan.checks.iter().any(|check| check.name.as_str() == "stale-cache"));
}

#[tokio::test]
async fn return_is_proposed_once_beside_other_plans() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    let policy = Some(Policy { plain_keys: true, ..fleet.fixture.cluster().policy.clone() });
    fleet.fixture.submit(Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy }).await.unwrap();
    let failover = fleet.probe(3, &["node-a"]).await.plans.values().next().unwrap().plan.clone();
    let warning = failover.checks.iter().find(|check| check.name.as_str() == "stale-cache").unwrap();
    assert_eq!(warning.level, slotkeeper_core::domain::CheckLevel::Warn);
    let plan = fleet.fixture.change(vec![add("d", 9001)], balance()).await.unwrap().plan.unwrap().plan.id.clone();
    let recovered = fleet.probe(15, &[]).await;
    assert!(recovered.plans[&plan].is_open());
    assert_eq!(recovered.nodes[&id::<NodeId>("node-a")].value.state, NodeState::Lost);
    let record = recovered.open_failover().unwrap();
    assert!(record.plan.checks.iter().any(|check| check.name.as_str() == "stale-cache" && check.needs_ack));
    fleet.fixture.submit(Op::Reject { cluster: main(), plan: record.plan.id.clone() }).await.unwrap();
    assert!(fleet.probe(5, &[]).await.is_idle());
}

#[tokio::test]
async fn failover_of_a_worker_does_not_continue_a_partial_drain() {
    let mut fleet = Fleet::with_driver(DriverKind::None, HealingMode::Automatic).await;
    let budget = rebalance(Goal::Budget { max_moves: 62 });
    let drain = fleet.fixture.change(vec![Change::DrainShard { shard: id("b") }], budget).await.unwrap();
    fleet.fixture.begin(&drain.plan.unwrap(), 0).await;
    let after = fleet.probe(3, &["node-a"]).await;
    assert_eq!(after.table.counts(), [0, 5400, 10_984]);
    assert!(after.is_idle());
}

#[tokio::test]
async fn failover_does_not_continue_a_partial_drain() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    let budget = rebalance(Goal::Budget { max_moves: 62 });
    let drain = fleet.fixture.change(vec![Change::DrainShard { shard: id("b") }], budget).await.unwrap();
    fleet.fixture.execute(&drain.plan.unwrap()).await;
    let after = fleet.probe(3, &["node-a"]).await;
    assert_eq!(after.table.counts(), [0, 5400, 10_984]);
    assert!(after.is_idle());
}

#[tokio::test]
async fn failover_does_not_promote_a_replica_that_was_not_reviewed() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    let added = fleet.fixture.change(vec![replica("r1", 9001)], balance()).await.unwrap();
    assert_eq!(added.plan.unwrap().state(), PlanState::Proposed);
    assert_eq!(added.cluster.topology().nodes().count(), 3);
    let after = fleet.probe(3, &["node-a"]).await;
    assert_eq!((after.table.counts(), after.nodes.len()), (vec![0, 8192, 8192], 3));
}

#[tokio::test]
async fn ejection_takes_one_epoch_during_a_scale_out_which_then_continues() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    let record = fleet.fixture.change(vec![add("d", 9001)], balance()).await.unwrap().plan.unwrap();
    fleet.fixture.begin(&record, 1).await;
    let before = fleet.probe(2, &["node-c"]).await;
    let after = fleet.probe(1, &["node-c"]).await;
    assert_eq!((after.epoch.0, after.table.count_of(&id("c"))), (before.epoch.0 + 1, 0));
    assert_eq!(after.active.as_ref(), Some(&record.plan.id));

    // Only the moves from the dead node are skipped.
    let rollout = after.active_plan().unwrap().rollout.as_ref().unwrap();
    assert_eq!(after.active_plan().unwrap().state(), PlanState::Running(Activity::Moving));
    for action in &record.plan.body.actions {
        assert_eq!(rollout.is_obsolete(action.id), action.kind.source() == Some(&id("c")), "{}", action.id);
    }
    while fleet.fixture.step_rollout().await.unwrap() {}
    assert_eq!(fleet.fixture.cluster().plans[&record.plan.id].state(), PlanState::Running(Activity::Verifying));
}

#[tokio::test]
async fn ejection_leaves_a_paused_rollout_paused() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    let record = fleet.fixture.change(vec![add("d", 9001)], balance()).await.unwrap().plan.unwrap();
    fleet.fixture.begin(&record, 1).await;
    let pause = Op::Steer { cluster: main(), plan: record.plan.id.clone(), verb: SteerVerb::Pause, acks: [].into() };
    fleet.fixture.submit(pause).await.unwrap();
    let after = fleet.probe(3, &["node-c"]).await;
    assert_eq!(after.table.count_of(&id("c")), 0);
    assert_eq!(after.active_plan().unwrap().state(), PlanState::Stopped(StopReason::Paused));
}

#[tokio::test]
async fn loss_that_nobody_has_approved_stops_nothing() {
    let mut fleet = Fleet::new(HealingMode::Propose).await;
    let record = fleet.fixture.change(vec![add("d", 9001)], balance()).await.unwrap().plan.unwrap();
    fleet.fixture.begin(&record, 1).await;
    let lost = vec![Change::DrainNode { node: id("node-b"), lost: true }];
    assert!(fleet.fixture.change(lost, balance()).await.unwrap().plan.unwrap().is_urgent);
    assert!(fleet.probe(3, &["node-c"]).await.open_failover().is_some());
    while fleet.fixture.step_rollout().await.unwrap() {}
    assert_eq!(fleet.fixture.cluster().table.counts(), [4096; 4]);
}

#[tokio::test]
async fn rollback_keeps_its_new_node_for_the_overlap_after_an_ejection() {
    let mut fleet = Fleet::new(HealingMode::Automatic).await;
    let mut policy = fleet.fixture.cluster().policy.clone();
    policy.limits.overlap_ms = 3_600_000;
    let configure = Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy: Some(policy) };
    fleet.fixture.submit(configure).await.unwrap();
    let record = fleet.fixture.change(vec![add("d", 9001)], balance()).await.unwrap().plan.unwrap();
    fleet.fixture.begin(&record, 1).await;
    fleet.fixture.step_rollout().await.unwrap();
    let plan = record.plan.id.clone();
    let roll_back = Op::Steer { cluster: main(), plan, verb: SteerVerb::RollBack, acks: [].into() };
    fleet.fixture.submit(roll_back).await.unwrap();
    fleet.fixture.step_rollout().await.unwrap();
    let source = record.plan.body.actions[0].kind.source().unwrap();
    let bystander = if *source == id("c") { "node-a" } else { "node-c" };
    let after = fleet.probe(3, &[bystander]).await;
    assert!(after.is_lost(&id(bystander)));
    assert!(after.shards.contains_key(&id("d")), "clients still read from that shard");
    assert_eq!(after.table.count_of(&id("d")), 0);
}
