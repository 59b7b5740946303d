//! Plans of the driver `none`, which run in one log entry, and lists of workers.

use std::time::Duration;

use slotkeeper_core::domain::{
    HealingMode, HealthPolicy, HealthStatus, Limits, Pace, PlanState, ProbeKind, ShortfallCode, WaitKind,
};
use slotkeeper_driver::health::{NetworkProber, Prober};
use slotkeeper_driver::redis::RedisSettings;
use tokio::net::TcpListener;

use super::*;

const HOUR_MS: u64 = 3_600_000;
/// `START_MS` is a Thursday at 00:00, so this window opens after 48 hours. A plan's TTL is 24 hours.
const WEEKEND: &str = "sat 00:00-02:00";

impl Fixture {
    pub(super) async fn configure(&self, change: impl FnOnce(&mut Policy)) -> Result<CommandReceipt, ControlError> {
        let mut policy = self.cluster().policy.clone();
        change(&mut policy);
        self.submit(Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy: Some(policy) }).await
    }

    async fn approve_plan(&self, record: &PlanRecord) {
        let plan = record.plan.id.clone();
        self.submit(Op::Approve { cluster: main(), plan, digest: record.digest, acks: [].into() }).await.unwrap();
    }

    /// Runs the leader's background tasks until the request of `record` has ended, and returns its state.
    async fn await_outcome(&self, record: &PlanRecord) -> PlanState {
        let (_stop, stopped) = watch::channel(false);
        let _background = self.controller.spawn_background(stopped);
        for _ in 0..2000 {
            let cluster = self.cluster();
            let state = cluster.find_latest(&record.plan.id).unwrap().state();
            if state.is_final() {
                return state;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the request of plan {} has not ended", record.plan.id);
    }
}

async fn create_table() -> Fixture {
    let fixture = Fixture::of(DriverKind::None, &THIRDS).await;
    fixture.configure(|policy| policy.approvals = 0).await.unwrap();
    fixture
}

fn started(submission: Submission) -> Submission {
    Submission { start: StartMode::OnApproval, ..submission }
}

#[tokio::test]
async fn plan_without_review_takes_one_entry_and_one_epoch() {
    let fixture = create_table().await;
    let replica = Change::AddNode { node: node("r", 9002), place: Place::ReplicaOf { shard: id("a") } };
    for (change, counts) in [
        (add("d", 9001), [4096; 4]),
        (replica, [4096; 4]),
        (Change::DrainNode { node: id("node-a"), lost: false }, [4096; 4]),
        (Change::DrainShard { shard: id("b") }, [5462, 0, 5461, 5461]),
    ] {
        let (index, epoch) = (*fixture.controller.applied().borrow(), fixture.cluster().epoch);
        let record = fixture.change(vec![change], started(balance())).await.unwrap().plan.unwrap();
        let after = fixture.cluster();
        assert_eq!((*fixture.controller.applied().borrow(), after.epoch.0), (index + 1, epoch.0 + 1));
        assert_eq!(record.state(), PlanState::Done);
        assert_eq!(after.table.counts(), counts);
    }
    assert_eq!(fixture.cluster().shards[&id::<ShardId>("a")].value.primary.as_str(), "r");
}

#[tokio::test]
async fn plan_changes_nothing_until_it_is_approved_and_started() {
    let fixture = Fixture::of(DriverKind::None, &THIRDS).await;
    let before = fixture.cluster().topology();
    let reviewed = fixture.change(vec![add("d", 9001)], started(balance())).await.unwrap().plan.unwrap();
    assert_eq!((reviewed.state(), &fixture.cluster().topology()), (PlanState::Proposed, &before));
    fixture.approve_plan(&reviewed).await;
    assert_eq!(fixture.await_outcome(&reviewed).await, PlanState::Done);
    assert_eq!(fixture.cluster().epoch.0, before.version.epoch.0 + 1);

    fixture.configure(|policy| policy.approvals = 0).await.unwrap();
    let unstarted = fixture.change(vec![add("e", 9002)], balance()).await.unwrap().plan.unwrap();
    assert_eq!((unstarted.state(), fixture.cluster().table.counts()), (PlanState::Approved, vec![4096; 4]));
}

#[tokio::test]
async fn plan_waits_for_its_window_beyond_its_ttl() {
    let fixture = create_table().await;
    fixture.configure(|policy| policy.limits.windows = vec![id(WEEKEND)]).await.unwrap();
    let before = fixture.cluster().topology();
    let record = fixture.change(vec![add("d", 9001)], started(balance())).await.unwrap().plan.unwrap();
    fixture.advance_ms(47 * HOUR_MS);
    fixture.controller.submit(&Caller::system("expiry"), Op::Expire).await.unwrap();
    fixture.submit(Op::Start { cluster: main(), plan: record.plan.id.clone() }).await.unwrap();
    let waiting = fixture.cluster();
    let wait = waiting.find_wait(&waiting.plans[&record.plan.id], fixture.controller.now());
    assert_eq!((wait.map(|wait| wait.kind), waiting.topology()), (Some(WaitKind::Window), before));

    // No log entry tells the leader that the window has opened.
    let open_window = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        fixture.advance_ms(HOUR_MS);
    };
    assert_eq!(tokio::join!(fixture.await_outcome(&record), open_window).0, PlanState::Done);
    assert_eq!(fixture.cluster().table.counts(), [4096; 4]);
}

#[tokio::test]
async fn plan_that_ends_an_outage_does_not_wait_for_its_window() {
    let fixture = create_table().await;
    fixture.configure(|policy| policy.limits.windows = vec![id(WEEKEND)]).await.unwrap();
    let changes = vec![Change::DrainNode { node: id("node-a"), lost: true }];
    fixture.change(changes, started(balance())).await.unwrap();
    assert_eq!(fixture.cluster().table.counts(), [0, 8192, 8192]);
}

#[tokio::test]
async fn limits_of_a_rollout_are_refused() {
    let fixture = create_table().await;
    let default = DriverKind::None.default_limits();
    for (name, limits) in [
        ("slots_per_second", Limits { slots_per_second: Some(100), ..default.clone() }),
        ("bytes_per_second", Limits { bytes_per_second: Some(100), ..default.clone() }),
        ("moves_per_source", Limits { moves_per_source: 1, ..default.clone() }),
        ("moves_per_target", Limits { moves_per_target: 1, ..default.clone() }),
        ("slots_per_move", Limits { slots_per_move: 1, ..default.clone() }),
        ("overlap", Limits { overlap_ms: 1000, ..default.clone() }),
        ("pace", Limits { pace: Pace::Gentle, ..default.clone() }),
    ] {
        let mut submission = balance();
        submission.request.limits = Some(limits.clone().into());
        let in_request = fixture.change(vec![add("d", 9001)], submission).await.unwrap_err();
        let in_policy = fixture.configure(|policy| policy.limits = limits).await.unwrap_err();
        for (error, expected) in [(in_request, format!("limits.{name}")), (in_policy, format!("policy.limits.{name}"))]
        {
            assert!(matches!(error, ControlError::Rejected(Rejection::Invalid { field, .. }) if field == expected));
        }
    }
}

/// A cluster of workers with a TCP probe. A worker passes it while its listener exists.
struct Workers {
    fixture: Fixture,
    checker: HealthChecker,
    addresses: Vec<Address>,
    listeners: Vec<Option<TcpListener>>,
}

impl Workers {
    /// Starts `count` workers, and adds the first two.
    async fn start(count: usize) -> Self {
        let fixture = Fixture::empty();
        let driver = DriverKind::None;
        let health = HealthPolicy { probe: ProbeKind::Tcp, timeout_ms: 10_000, ..HealthPolicy::default() };
        let healing = HealingMode::Automatic;
        let policy = Policy { approvals: 0, author_may_approve: true, healing, health, ..Policy::default_for(driver) };
        let create = Op::CreateCluster { name: main(), id: fixture.controller.random().cluster_id(), driver, policy };
        fixture.submit(create).await.unwrap();
        let prober: Arc<dyn Prober> = Arc::new(NetworkProber::new(RedisSettings::default()));
        fixture.controller.nodes().set_prober(Arc::clone(&prober));
        let term = fixture.controller.leading().borrow().unwrap();
        let checker = HealthChecker::new(fixture.controller.clone(), prober, main(), term);
        let mut workers = Self { fixture, checker, addresses: Vec::new(), listeners: Vec::new() };
        for index in 0..count {
            workers.addresses.push(id(&format!("127.0.0.1:{}", slotkeeper_test_support::free_port())));
            workers.listeners.push(None);
            workers.revive(index).await;
        }
        workers.list(&[0, 1]).await.unwrap();
        workers
    }

    async fn revive(&mut self, worker: usize) {
        self.listeners[worker] = Some(TcpListener::bind(self.addresses[worker].to_string()).await.unwrap());
    }

    fn kill(&mut self, worker: usize) {
        self.listeners[worker] = None;
    }

    async fn list(&self, workers: &[usize]) -> Result<ChangeResult, ControlError> {
        let nodes = workers.iter().map(|worker| self.addresses[*worker].clone()).collect();
        self.list_members(DesiredNodes::Pool { nodes, replicas: 0 }).await
    }

    async fn list_one_shard(&self, workers: &[usize]) {
        let nodes = workers.iter().map(|worker| self.addresses[*worker].clone()).collect();
        self.list_members(DesiredNodes::Shards(vec![RequestedShard { nodes, weight: None }])).await.unwrap();
    }

    async fn list_members(&self, members: DesiredNodes) -> Result<ChangeResult, ControlError> {
        let patch = Patch { layout: Some(Layout { members, zones: [].into(), prune: true }), ..Patch::default() };
        self.request(RequestKind::Rebalance { patch, goal: Goal::EXACT_BALANCE, statistics_sha256: None }).await
    }

    async fn request(&self, kind: RequestKind) -> Result<ChangeResult, ControlError> {
        self.fixture.controller.requests().plan(&admin(), &main(), &started(submit(kind)), false).await
    }

    fn shard_of(&self, worker: usize) -> ShardId {
        let cluster = self.fixture.cluster();
        cluster.shards.containing(cluster.find_at(&self.addresses[worker]).unwrap()).unwrap().clone()
    }

    /// Lets the leader probe the workers `rounds` times, one second apart.
    async fn probe(&mut self, rounds: u32) {
        for _ in 0..rounds {
            self.fixture.advance_ms(1000);
            let results = self.checker.probe_nodes(&self.fixture.cluster(), [].into()).await;
            self.checker.handle_round(results, self.fixture.controller.now().0).await.unwrap();
        }
    }

    /// Returns the slot count of each worker, or `None` for one that is not in the cluster.
    fn count_slots(&self) -> Vec<Option<u32>> {
        let cluster = self.fixture.cluster();
        let count = |address| Some(cluster.table.count_of(cluster.shards.containing(cluster.find_at(address)?)?));
        self.addresses.iter().map(count).collect()
    }

    fn status_of(&self, worker: usize) -> HealthStatus {
        let cluster = self.fixture.cluster();
        cluster.health_status(cluster.find_at(&self.addresses[worker]).unwrap())
    }
}

#[tokio::test]
async fn new_worker_that_fails_gets_its_slots_when_it_passes() {
    let mut workers = Workers::start(4).await;
    workers.kill(3);
    let result = workers.list(&[1, 2, 3]).await.unwrap();
    assert_eq!(workers.count_slots(), [None, Some(8192), Some(8192), Some(0)]);
    assert_eq!([workers.status_of(2), workers.status_of(3)], [HealthStatus::Healthy, HealthStatus::Unhealthy]);
    let shortfalls = &result.plan.unwrap().shortfalls;
    assert_eq!(shortfalls.iter().map(|shortfall| shortfall.code).collect::<Vec<_>>(), [ShortfallCode::NodeDown]);

    let repeated = workers.list(&[1, 2, 3]).await.unwrap();
    assert!(repeated.receipt.is_none() && repeated.shortfalls.len() == 1);
    workers.revive(3).await;
    workers.probe(1).await;
    assert_eq!(workers.count_slots()[3], Some(5461));
}

#[tokio::test]
async fn retry_of_a_list_without_a_plan_reports_what_still_fails() {
    let mut workers = Workers::start(3).await;
    let members = DesiredNodes::Pool { nodes: workers.addresses.clone(), replicas: 0 };
    let patch = Patch { layout: Some(Layout { members, zones: [].into(), prune: true }), ..Patch::default() };
    let kind = RequestKind::Rebalance { patch, goal: Goal::EXACT_BALANCE, statistics_sha256: None };
    let request = crate::controller::UnresolvedRequest { kind, limits: None };
    let submission =
        Submission { request, reason: String::new(), start: StartMode::OnApproval, previous: None, statistics: None };
    let caller = super::immediate::with_key("k");

    let calls = [
        (vec![2], ShortfallCode::NodeDown),
        (vec![], ShortfallCode::NodeDown),
        (vec![0, 1], ShortfallCode::Unverified),
    ];
    let entries = workers.fixture.group.log().len();
    for (dying, expected) in calls {
        for worker in dying {
            workers.kill(worker);
        }
        let requests = workers.fixture.controller.requests();
        let result = requests.submit(&caller, &main(), submission.clone(), false).await.unwrap();
        assert!(result.plan.is_none() && result.no_plan_reason.is_some());
        assert_eq!(result.shortfalls.iter().map(|shortfall| shortfall.code).collect::<Vec<_>>(), [expected]);
        assert_eq!(workers.fixture.group.log().len(), entries + 1);
    }
}

#[tokio::test]
async fn list_without_a_healthy_worker_changes_nothing() {
    let mut workers = Workers::start(3).await;
    workers.kill(1);
    workers.kill(2);
    let before = workers.fixture.cluster();
    assert!(matches!(workers.list(&[1, 2]).await, Err(ControlError::NodeUnreachable(_))));
    assert_eq!(workers.fixture.cluster(), before);
}

#[tokio::test]
async fn worker_that_has_begun_to_fail_keeps_its_slots_and_gets_no_more() {
    let mut workers = Workers::start(3).await;
    workers.list(&[0, 1, 2]).await.unwrap();
    let kept = workers.count_slots()[1].unwrap();
    workers.kill(1);
    assert!(workers.list(&[0, 1, 2]).await.unwrap().plan.is_none());
    workers.list(&[1, 2]).await.unwrap();
    assert_eq!(workers.count_slots(), [None, Some(kept), Some(16_384 - kept)]);
}

#[tokio::test]
async fn list_ejects_unhealthy_workers_while_failover_is_suspended() {
    let mut workers = Workers::start(3).await;
    workers.list(&[0, 1, 2]).await.unwrap();
    workers.kill(0);
    workers.kill(1);
    workers.probe(3).await;
    assert!(workers.fixture.cluster().is_failover_suspended());
    workers.list(&[0, 1, 2]).await.unwrap();
    assert_eq!(workers.count_slots(), [Some(0), Some(0), Some(16_384)]);
    workers.revive(0).await;
    workers.probe(11).await;
    assert_eq!(workers.count_slots(), [Some(8192), Some(0), Some(8192)]);
}

#[tokio::test]
async fn recovering_worker_gets_slots_only_if_no_other_passes() {
    let mut workers = Workers::start(2).await;
    workers.kill(0);
    workers.probe(3).await;
    workers.revive(0).await;
    workers.probe(1).await;
    workers.list(&[0, 1]).await.unwrap();
    assert_eq!((workers.status_of(0), workers.count_slots()), (HealthStatus::Recovering, vec![Some(0), Some(16_384)]));
    workers.kill(1);
    workers.probe(3).await;
    workers.list(&[0, 1]).await.unwrap();
    assert_eq!(workers.count_slots(), [Some(16_384), Some(0)]);
}

/// The leader returns an ejected worker without a review, so recording one must not avoid the review of its addition.
#[tokio::test]
async fn new_worker_that_fails_does_not_avoid_a_required_review() {
    // With an uneven slot, the list has a plan of one move, which would be small without the new worker.
    for uneven_slots in [0, 1] {
        let mut workers = Workers::start(4).await;
        if uneven_slots > 0 {
            let owner = workers.fixture.cluster().table.owner(Slot::new(0).unwrap()).unwrap().clone();
            let to = workers.shard_of(usize::from(owner == workers.shard_of(0))).into();
            let kind = RequestKind::MoveSlots { patch: Patch::default(), ranges: vec![id("0")], to };
            workers.request(kind).await.unwrap();
        }
        let policy = |policy: &mut Policy| (policy.approvals, policy.auto_approve_max_slots) = (1, Some(1));
        workers.fixture.configure(policy).await.unwrap();
        workers.kill(3);
        let result = workers.list(&[0, 1, 3]).await.unwrap();
        let proposed = result.plan.unwrap();
        assert_eq!((proposed.state(), proposed.plan.body.touched()), (PlanState::Proposed, uneven_slots));
        workers.revive(3).await;
        workers.probe(3).await;
        assert_eq!(workers.count_slots()[3], None);
        workers.fixture.approve_plan(&proposed).await;
        workers.fixture.await_outcome(&proposed).await;
        workers.probe(12).await;
        assert_eq!(workers.count_slots()[3], Some(5461));
    }
}

#[tokio::test]
async fn weight_that_changes_during_an_outage_does_not_avoid_a_required_review() {
    for (weight, unreviewed_slots) in [(1, 8192), (3, 0)] {
        let mut workers = Workers::start(2).await;
        workers.fixture.configure(|policy| policy.approvals = 1).await.unwrap();
        workers.kill(1);
        workers.probe(3).await;
        let weights = [(workers.shard_of(1), Weight::try_from(weight).unwrap())].into();
        let kind = RequestKind::Change(Patch { weights, ..Patch::default() });
        assert!(workers.request(kind).await.unwrap().plan.is_none());
        workers.revive(1).await;
        workers.probe(11).await;
        assert_eq!(workers.count_slots()[1], Some(unreviewed_slots));
    }
}

/// Returns two workers and a closed window, for which the return of the first worker waits.
async fn start_with_waiting_return() -> Workers {
    let mut workers = Workers::start(2).await;
    workers.fixture.configure(|policy| policy.limits.windows = vec![id(WEEKEND)]).await.unwrap();
    workers.kill(0);
    workers.probe(3).await;
    workers.revive(0).await;
    workers.probe(11).await;
    assert_eq!(workers.count_slots(), [Some(0), Some(16_384)]);
    workers
}

#[tokio::test]
async fn return_does_not_wait_for_its_window_if_a_failover_needs_it() {
    let mut workers = start_with_waiting_return().await;
    let waiting = Arc::clone(workers.fixture.cluster().open_failover().unwrap());
    workers.kill(1);
    workers.probe(3).await;
    workers.fixture.await_outcome(&waiting).await;
    workers.probe(3).await;
    assert_eq!(workers.count_slots(), [Some(16_384), Some(0)]);
}

#[tokio::test]
async fn return_is_withdrawn_when_a_list_has_done_it() {
    let mut workers = start_with_waiting_return().await;
    // The return would go first if it were still queued.
    let plan = workers.fixture.cluster().open_failover().unwrap().plan.id.clone();
    let cancel = Op::ScheduleStart { cluster: main(), plan, failure: Some("the worker has failed a probe".to_owned()) };
    workers.fixture.submit(cancel).await.unwrap();
    workers.fixture.configure(|policy| policy.limits.windows.clear()).await.unwrap();
    workers.list(&[0, 1]).await.unwrap();
    workers.probe(1).await;
    assert_eq!((workers.count_slots(), workers.fixture.cluster().is_idle()), (vec![Some(8192); 2], true));
}

#[tokio::test]
async fn list_promotes_the_replica_that_passes_its_probe() {
    let mut workers = Workers::start(3).await;
    workers.list(&[0]).await.unwrap();
    workers.list_one_shard(&[0, 1]).await;
    workers.probe(1).await;
    workers.kill(1);
    workers.list_one_shard(&[1, 2]).await;
    let cluster = workers.fixture.cluster();
    assert!(cluster.is_primary(cluster.find_at(&workers.addresses[2]).unwrap()));
}

#[tokio::test]
async fn worker_that_dies_during_the_review_gets_no_slots() {
    let mut workers = Workers::start(4).await;
    workers.fixture.configure(|policy| policy.approvals = 1).await.unwrap();
    let reviewed = workers.list(&[0, 1, 2, 3]).await.unwrap().plan.unwrap();
    workers.kill(3);
    workers.fixture.approve_plan(&reviewed).await;
    let approve_successor = async {
        while workers.fixture.cluster().plans[&reviewed.plan.id].is_open() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let successor = Arc::clone(workers.fixture.cluster().find_latest(&reviewed.plan.id).unwrap());
        assert_eq!(successor.state(), PlanState::Proposed);
        workers.fixture.approve_plan(&successor).await;
    };
    assert_eq!(
        tokio::join!(workers.fixture.await_outcome(&reviewed), approve_successor).0,
        PlanState::Failed(ShortfallCode::NodeDown)
    );
    assert_eq!(workers.count_slots()[2..], [Some(5461), Some(0)]);
}

#[tokio::test]
async fn plan_that_waits_for_a_worker_does_not_hold_up_the_list() {
    let mut workers = Workers::start(4).await;
    let Address { host, port } = workers.addresses[3].clone();
    let place = Place::NewShard { shard: id("late"), weight: Weight::ONE };
    let addition = Change::AddNode { node: Node { host, ..node("late", port) }, place };
    workers.fixture.configure(|policy| policy.approvals = 1).await.unwrap();
    let waiting = workers.fixture.change(vec![addition], started(balance())).await.unwrap().plan.unwrap();
    workers.kill(3);
    workers.fixture.approve_plan(&waiting).await;
    workers.fixture.advance_ms(1000);
    let listed = workers.list(&[1, 2]).await.unwrap().plan.unwrap();
    workers.fixture.approve_plan(&listed).await;
    assert_eq!(workers.fixture.await_outcome(&listed).await, PlanState::Done);
}
