//! Executor tests with an in-memory Raft group and a scripted driver. Timing assertions also hold on slow machines.

mod causes;
mod data_loss;
mod eta;
mod failures;
mod outages;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use slotkeeper_core::domain::{
    ActionId, ActionState, Activity, Actor, Cause, CauseCode, Continuation, DriverKind, Limits, Plan, PlanId,
    PlanState, Remedy, Role, Serving, ShardId, Slot, StopReason,
};
use slotkeeper_driver::{ClaimLog as _, Direction, DriverError, Job, Manual, Scripted, TableOnly};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::*;
use crate::controller::{Caller, Change, Cluster, Group as _, InMemoryGroup, Op, SteerVerb};
use crate::state::fixture::{actor, create, id, import, plan};

const DEADLINE: Duration = Duration::from_secs(20);

/// Unwraps `Op::InTerm`.
fn inner_op(op: Op) -> Op {
    if let Op::InTerm { what, .. } = op { *what } else { op }
}

struct Fixture {
    group: InMemoryGroup,
    controller: Controller,
    _stop: watch::Sender<bool>,
    _executor: JoinHandle<()>,
}

/// Returns a controller whose time starts at a fixed date and follows tokio's clock, which the tests pause.
fn controller_on_tokio_clock(group: InMemoryGroup) -> Controller {
    const START: slotkeeper_core::domain::Instant = slotkeeper_core::domain::Instant(1_700_000_000_000);
    let started = Instant::now();
    let now = move || START.plus_ms(u64::try_from(started.elapsed().as_millis()).unwrap());
    Controller::with_sources(group, now, rand::random)
}

fn main_cluster() -> ClusterName {
    id("main")
}

fn admin() -> Caller {
    Caller { actor: actor("root", Role::Admin), reason: None, idempotency: None, precondition: None }
}

/// Returns ten moves of `slots` slots each to shard `c`, alternating between the sources `a` and `b`.
fn moves(slots: usize) -> Vec<(&'static str, &'static str, String)> {
    let range = |first: usize| format!("{first}-{}", first + slots - 1);
    (0..10).map(|n| if n % 2 == 0 { ("a", "c", range(n * 100)) } else { ("b", "c", range(8192 + n * 100)) }).collect()
}

impl Fixture {
    /// Creates a cluster with the shards `a`, `b` and the empty `c`, and starts a plan with the given limits.
    async fn start(driver: Arc<dyn Driver>, slots: usize, limits: impl FnOnce(&mut Limits)) -> Self {
        Self::start_with_checks(driver, slots, limits, Vec::new()).await
    }

    async fn start_with_checks(
        driver: Arc<dyn Driver>,
        slots: usize,
        limits: impl FnOnce(&mut Limits),
        checks: Vec<slotkeeper_core::domain::Check>,
    ) -> Self {
        let group = InMemoryGroup::new();
        let controller = controller_on_tokio_clock(group.clone());
        let Op::CreateCluster { name, id: identity, driver: kind, mut policy } = create("main", driver.kind()) else {
            unreachable!()
        };
        policy.limits.slots_per_second = None;
        limits(&mut policy.limits);
        let fixture = Self::with_group(group, controller, [driver]);
        fixture.submit(Op::CreateCluster { name, id: identity, driver: kind, policy }).await;
        fixture.submit(import("main", &[("a", "0-8191"), ("b", "8192-16383"), ("c", "")])).await;
        let moves = moves(slots);
        let moves: Vec<_> = moves.iter().map(|(from, to, range)| (*from, *to, range.as_str())).collect();
        let now = fixture.controller.now();
        let plan = Plan {
            checks,
            created_at: now,
            expires_at: now.plus_ms(60_000),
            ..plan(&fixture.cluster(), "p-1", &moves)
        };
        let changes: Vec<Change> = Vec::new();
        fixture.submit(Op::propose(main_cluster(), changes, Arc::new(plan))).await;
        fixture.submit(Op::Start { cluster: main_cluster(), plan: id("p-1") }).await;
        fixture
    }

    fn with_group(group: InMemoryGroup, controller: Controller, by: [Arc<dyn Driver>; 1]) -> Self {
        let (stop, stopped) = watch::channel(false);
        let executor = spawn(controller.clone(), drivers(by), stopped);
        Self { group, controller, _stop: stop, _executor: executor }
    }

    async fn submit(&self, op: Op) {
        self.controller.submit(&admin(), op).await.unwrap();
    }

    async fn steer(&self, verb: SteerVerb, acks: &[&str]) {
        let acks = acks.iter().copied().map(id).collect();
        self.submit(Op::Steer { cluster: main_cluster(), plan: id("p-1"), verb, acks }).await;
    }

    fn cluster(&self) -> Arc<Cluster> {
        self.controller.cluster(&main_cluster()).unwrap()
    }

    fn rollout(&self) -> slotkeeper_core::domain::Rollout {
        self.cluster().plans[&id::<PlanId>("p-1")].rollout.clone().unwrap()
    }

    fn state(&self) -> PlanState {
        self.cluster().plans[&id::<PlanId>("p-1")].state()
    }

    fn owner(&self, slot: usize) -> ShardId {
        self.cluster().table.owner(Slot::at(slot)).unwrap().clone()
    }

    async fn until(&self, what: &str, expected: impl Fn(&Cluster) -> bool) {
        let mut applied = self.controller.applied();
        let wait = async {
            while !expected(&self.cluster()) {
                applied.changed().await.unwrap();
            }
        };
        let reached = timeout(DEADLINE, wait).await.is_ok();
        assert!(reached, "timed out waiting for {what:?}: {:?}", self.rollout());
    }

    async fn until_rollout(&self, expected: PlanState) {
        let plan: PlanId = id("p-1");
        let is = |cluster: &Cluster| cluster.plans[&plan].state() == expected;
        self.until(&expected.to_string(), is).await;
    }

    /// Returns the time and the actions of each committed `Begin`, or of each `Finish` if `begin` is false.
    fn committed(&self, begin: bool) -> Vec<(u64, Vec<ActionId>)> {
        self.group
            .log()
            .into_iter()
            .filter_map(|command| match inner_op(command.op) {
                Op::Begin { actions, .. } if begin => Some((command.at.0, actions)),
                Op::Finish { actions, .. } if !begin => Some((command.at.0, actions)),
                _ => None,
            })
            .collect()
    }
}

/// Returns a predicate that checks the rollout's state, the reason that the operator gave, and the text of its cause.
fn has_status(
    state: PlanState,
    reason: Option<&'static str>,
    cause: Option<&'static str>,
) -> impl Fn(&Cluster) -> bool {
    move |cluster| {
        let record = &cluster.plans[&id::<PlanId>("p-1")];
        let rollout = record.rollout.as_ref().unwrap();
        let text = rollout.cause.as_ref().map(ToString::to_string);
        (record.state(), rollout.reason.as_deref(), text.as_deref()) == (state, reason, cause)
    }
}

/// Returns a scripted driver of kind `redis`.
fn scripted_redis(
    script: impl Fn(&Job, usize) -> BoxFuture<'static, Result<(), DriverError>> + Send + Sync + 'static,
) -> Scripted {
    Scripted::new(DriverKind::Redis, script)
}

/// Returns a scripted driver of kind `manual`. Unlike with the real `manual` driver, the executor runs its actions.
fn scripted(
    script: impl Fn(&Job, usize) -> BoxFuture<'static, Result<(), DriverError>> + Send + Sync + 'static,
) -> Scripted {
    Scripted::new(DriverKind::Manual, script)
}

fn ready(result: Result<(), DriverError>) -> BoxFuture<'static, Result<(), DriverError>> {
    Box::pin(std::future::ready(result))
}

/// Returns a driver and a semaphore. Each driver call waits until the test adds a permit to the semaphore.
fn gated() -> (Scripted, Arc<Semaphore>) {
    let gate = Arc::new(Semaphore::new(0));
    let driver = scripted({
        let gate = Arc::clone(&gate);
        move |_, _| {
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                gate.acquire().await.unwrap().forget();
                Ok(())
            })
        }
    });
    (driver, gate)
}

#[tokio::test(start_paused = true)]
async fn cache_begins_all_moves_in_one_entry() {
    let fixture = Fixture::start(Arc::new(TableOnly), 16, |_| {}).await;
    fixture.until_rollout(PlanState::Done).await;
    let cluster = fixture.cluster();
    assert_eq!(cluster.table.count_of(&id("c")), 160);
    assert_eq!(cluster.plans[&id::<PlanId>("p-1")].state(), PlanState::Done);
    assert_eq!((cluster.active.clone(), cluster.moving.len()), (None, 0));
    let begun = fixture.committed(true);
    // Each entry publishes a topology.
    assert_eq!(begun.iter().map(|(_, actions)| actions.len()).collect::<Vec<_>>(), [10]);
    assert_eq!(fixture.committed(false), []);
}

#[tokio::test(start_paused = true)]
async fn rate_limit_is_never_exceeded() {
    let (slots, rate) = (4, 80);
    let fixture = Fixture::start(Arc::new(TableOnly), slots, |limits| limits.slots_per_second = Some(rate)).await;
    let started = fixture.rollout().started_at.0;
    fixture.until_rollout(PlanState::Done).await;
    let mut total = 0;
    for (at, actions) in fixture.committed(true) {
        total += actions.len() * slots;
        let elapsed_ms = at - started + 5; // Allow 5 ms for rounding differences between the two clocks.
        assert!(total as u64 * 1000 <= u64::from(rate) * elapsed_ms, "{total} slots after {elapsed_ms} ms");
    }
    assert_eq!(total, 40);
    let eta = fixture.rollout().ended_at.unwrap().0 - started;
    assert!(eta >= 40 * 1000 / u64::from(rate) - 5, "{eta} ms");
}

#[tokio::test(start_paused = true)]
async fn cache_lists_slots_as_moving_during_the_overlap() {
    let overlap_ms = 120;
    let fixture = Fixture::start(Arc::new(TableOnly), 8, |limits| limits.overlap_ms = overlap_ms).await;
    fixture.until("moving", |cluster| !cluster.moving.is_empty()).await;
    let cluster = fixture.cluster();
    assert!(cluster.moving.iter().all(|moving| moving.serving == Serving::To));
    let moving = &cluster.moving[0];
    assert_eq!(cluster.table.owner(moving.range.first()), Some(&moving.to), "the target serves at once");
    fixture.until_rollout(PlanState::Done).await;
    assert_eq!(fixture.cluster().moving, []);
    let finished = fixture.committed(false);
    for (begun_at, actions) in fixture.committed(true) {
        for action in actions {
            let (at, _) = finished.iter().find(|(_, ids)| ids.contains(&action)).unwrap();
            assert!(at - begun_at + 2 >= overlap_ms, "{action}: {} ms", at - begun_at);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn limits_hold_per_source_and_target() {
    let (driver, gate) = gated();
    let driver = Arc::new(driver);
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |limits| {
        (limits.moves_per_source, limits.moves_per_target) = (2, 3);
    })
    .await;
    for left in (0..10).rev() {
        // Expect three actions in flight, or all remaining ones if fewer are left. The concurrency limits allow two
        // from one source shard and one from the other.
        let max = (left + 1).min(3);
        let in_flight =
            |cluster: &Cluster| cluster.active_plan().unwrap().rollout.as_ref().unwrap().in_flight().count();
        fixture.until("full", |cluster| in_flight(cluster) == max).await;
        gate.add_permits(1);
        fixture.until("one less", |cluster| cluster.active.is_none() || done_count(cluster) == 10 - left).await;
    }
    fixture.until_rollout(PlanState::Done).await;
    assert_eq!(driver.calls().len(), 10, "each action once");
}

/// Yields until the executor is idle. The runtime has one thread, so each yield runs every ready task.
async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

fn done_count(cluster: &Cluster) -> usize {
    let rollout = cluster.plans[&id::<PlanId>("p-1")].rollout.as_ref().unwrap();
    rollout.in_state(&[ActionState::Done]).count()
}

#[tokio::test(start_paused = true)]
async fn new_leader_continues_from_the_replicated_record() {
    let (driver, gate) = gated();
    let driver = Arc::new(driver);
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |_| {}).await;
    gate.add_permits(3);
    fixture.until("three done", |cluster| done_count(cluster) == 3).await;
    let in_flight: Vec<_> = fixture.rollout().in_flight().collect();
    assert!(!in_flight.is_empty());

    fixture.group.set_leading(None);
    let (log, calls) = (fixture.group.log().len(), driver.calls().len());
    gate.add_permits(100);
    settle().await;
    assert_eq!((fixture.group.log().len(), driver.calls().len()), (log, calls), "a follower does nothing");

    fixture.group.set_leading(Some(2));
    fixture.until_rollout(PlanState::Done).await;
    let again = driver.calls();
    for id in in_flight {
        let times = again.iter().filter(|call| **call == (id, Direction::Forward)).count();
        assert_eq!(times, 2, "{id} was in flight and is executed again");
    }
    assert_eq!(fixture.cluster().table.count_of(&id("c")), 40);
}

#[tokio::test(start_paused = true)]
async fn driver_can_block_the_rollout_until_it_is_resumed() {
    let driver = Arc::new(scripted(|job, earlier| {
        ready(match (job.action.id, earlier) {
            (ActionId(3), 0) => Err(DriverError::Pause("node-a: disk full".into())),
            (ActionId(5), 0) => Err(DriverError::Retry("node-a: busy".into())),
            _ => Ok(()),
        })
    }));
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |limits| limits.moves_per_source = 1).await;
    fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
    let rollout = fixture.rollout();
    assert_eq!(rollout.cause, Some(Cause::new(CauseCode::ActionFailed, "node-a: disk full").for_action(ActionId(3))));
    assert_eq!(rollout.state_of(ActionId(3)), Some(ActionState::Failed));
    assert_eq!(fixture.owner(200).as_str(), "a", "the source keeps the slots");
    fixture.until("no slots moving", |cluster| cluster.moving.is_empty()).await;
    fixture.steer(SteerVerb::Resume, &[]).await;
    fixture.until_rollout(PlanState::Done).await;
    let fifth = driver.calls().iter().filter(|(id, _)| *id == ActionId(5)).count();
    assert_eq!(fifth, 2, "a transient error is retried");
}

#[tokio::test(start_paused = true)]
async fn pause_finishes_in_flight_actions_and_begins_no_more() {
    let (driver, gate) = gated();
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    fixture.until("two begun", |cluster| cluster.moving.len() == 2).await;
    fixture.steer(SteerVerb::Pause, &[]).await;
    gate.add_permits(100);
    fixture.until("no slots moving", |cluster| cluster.moving.is_empty()).await;
    settle().await;
    assert_eq!((fixture.committed(true).len(), done_count(&fixture.cluster())), (1, 2));
    assert_eq!(fixture.state(), PlanState::Stopped(StopReason::Paused));
    fixture.steer(SteerVerb::Resume, &[]).await;
    fixture.until_rollout(PlanState::Done).await;
}

#[tokio::test(start_paused = true)]
async fn abort_keeps_moved_slots_and_leaves_none_open() {
    let (driver, gate) = gated();
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    fixture.until("two begun", |cluster| cluster.moving.len() == 2).await;
    fixture.steer(SteerVerb::Abort, &[]).await;
    assert_eq!(fixture.state(), PlanState::Running(Activity::Aborting));
    gate.add_permits(100);
    fixture.until_rollout(PlanState::Aborted).await;
    let cluster = fixture.cluster();
    assert_eq!((cluster.table.count_of(&id("c")), cluster.moving.len(), cluster.active.clone()), (8, 0, None));
}

#[tokio::test(start_paused = true)]
async fn driver_can_abort_the_rollout() {
    let abort = || Err(DriverError::Abort("node-c belongs to another cluster".into()));
    let driver = scripted(move |job, _| ready(if job.action.id == ActionId(1) { abort() } else { Ok(()) }));
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    fixture.until_rollout(PlanState::Aborted).await;
    assert_eq!(fixture.rollout().reason.as_deref(), Some("action a-1: node-c belongs to another cluster"));
    assert_eq!(fixture.cluster().moving, []);
}

#[tokio::test(start_paused = true)]
async fn rollback_restores_the_table_in_reverse_order() {
    let (driver, gate) = gated();
    let driver = Arc::new(driver);
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |_| {}).await;
    let before = {
        let mut table = fixture.cluster().table.clone();
        for (from, _, range) in moves(4) {
            table.assign(id(&range), Some(&id(from))).unwrap();
        }
        table
    };
    gate.add_permits(5);
    fixture.until("five done", |cluster| done_count(cluster) == 5).await;
    fixture.steer(SteerVerb::RollBack, &[]).await;
    gate.add_permits(100);
    fixture.until_rollout(PlanState::RolledBack).await;
    let cluster = fixture.cluster();
    assert_eq!((cluster.table == before, cluster.moving.len()), (true, 0));
    let back: Vec<_> =
        driver.calls().into_iter().filter(|(_, direction)| *direction == Direction::Back).map(|(id, _)| id.0).collect();
    let first = back[0];
    assert!(first >= 5, "the latest actions are reverted first: {back:?}");
    assert_eq!(*back.iter().min().unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn abort_does_not_wait_for_the_overlap_of_a_cache_move() {
    let fixture = Fixture::start(Arc::new(TableOnly), 8, |limits| limits.overlap_ms = 3_600_000).await;
    fixture.until("all moved", |cluster| cluster.table.count_of(&id("c")) == 80).await;
    let overlaps = fixture.cluster().topology().moving;
    fixture.steer(SteerVerb::Abort, &[]).await;
    fixture.until_rollout(PlanState::Aborted).await;
    assert_eq!((overlaps.len(), fixture.cluster().topology().moving), (10, overlaps));
}

#[tokio::test(start_paused = true)]
async fn cache_rolls_back() {
    let fixture = Fixture::start(Arc::new(TableOnly), 8, |limits| limits.slots_per_second = Some(80)).await;
    fixture.until("two done", |cluster| done_count(cluster) >= 2).await;
    fixture.steer(SteerVerb::RollBack, &[]).await;
    fixture.until_rollout(PlanState::RolledBack).await;
    assert_eq!(fixture.cluster().table.count_of(&id("c")), 0);
}

#[tokio::test(start_paused = true)]
async fn failed_revert_is_retried_after_a_delay() {
    let driver = Arc::new(scripted(|job, earlier| {
        let hard = job.direction == Direction::Back && job.action.id == ActionId(1) && earlier == 0;
        ready(if hard { Err(DriverError::Pause("node-a is unreachable".into())) } else { Ok(()) })
    }));
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |limits| limits.slots_per_second = Some(40)).await;
    fixture.until("two done", |cluster| done_count(cluster) >= 2).await;
    fixture.steer(SteerVerb::RollBack, &[]).await;
    let before = Instant::now();
    fixture.until_rollout(PlanState::RolledBack).await;
    assert!(before.elapsed() >= Duration::from_millis(900), "the retry is delayed");
    assert_eq!(fixture.rollout().cause, None, "the cause is cleared");
}

#[tokio::test(start_paused = true)]
async fn executor_only_completes_an_external_movers_rollout() {
    let fixture = Fixture::start(Arc::new(Manual), 4, |limits| limits.moves_per_source = 5).await;
    let mover = Caller { actor: actor("mover", Role::Mover), ..admin() };
    let (cluster, plan) = (main_cluster(), id::<PlanId>("p-1"));
    for batch in [[1, 2], [3, 4], [5, 6], [7, 8], [9, 10]] {
        let actions: Vec<_> = batch.into_iter().map(ActionId).collect();
        let begin = Op::Begin { cluster: cluster.clone(), plan: plan.clone(), actions: actions.clone() };
        fixture.controller.submit(&mover, begin).await.unwrap();
        tokio::task::yield_now().await;
        assert_eq!(fixture.state(), PlanState::Running(Activity::Moving));
        let finish =
            Op::Finish { cluster: cluster.clone(), plan: plan.clone(), actions, undone: None, arrivals: Vec::new() };
        fixture.controller.submit(&mover, finish).await.unwrap();
    }
    fixture.until_rollout(PlanState::Done).await;
    let by = |name: &str| fixture.group.log().iter().filter(|command| command.by.principal.to_string() == name).count();
    assert_eq!((by("system:executor"), by("mover")), (2, 10), "the executor commits only Lead and Complete");
}

#[tokio::test(start_paused = true)]
async fn failed_final_verification_blocks_the_rollout() {
    let driver = Arc::new(scripted(|_, _| ready(Ok(()))));
    driver.set_verify_result(Err(DriverError::Pause("node-b still claims slot 9092".into())));
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |_| {}).await;
    fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
    let cause = fixture.rollout().cause.unwrap();
    let message = "final verification failed: node-b still claims slot 9092";
    let remedy = Remedy::FixFindings.then(Continuation::RolloutContinues);
    assert_eq!(cause, Cause::new(CauseCode::VerificationFailed, message).with_remedy(remedy));
    driver.set_verify_result(Ok(()));
    fixture.until_rollout(PlanState::Done).await;
}

#[tokio::test(start_paused = true)]
async fn missing_driver_blocks_the_rollout() {
    let fixture = Fixture::start(Arc::new(Scripted::new(DriverKind::Manual, |_, _| ready(Ok(())))), 4, |_| {}).await;
    fixture.until_rollout(PlanState::Done).await;
    let group = InMemoryGroup::new();
    let controller = controller_on_tokio_clock(group.clone());
    for command in fixture.group.log().into_iter().filter(|command| command.by != Actor::system("executor")) {
        group.submit(command).await.unwrap();
    }
    let other = Fixture::with_group(group, controller, [Arc::new(TableOnly)]);
    other.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
    let cause = Cause::new(CauseCode::DriverUnavailable, "the manual driver is not available on the leader");
    assert_eq!(other.rollout().cause, Some(cause));
}

#[tokio::test(start_paused = true)]
async fn commands_from_a_deposed_leader_are_rejected() {
    let (driver, gate) = gated();
    let driver = Arc::new(driver);
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |_| {}).await;
    fixture.until("something is in flight", |_| fixture.rollout().in_flight().next().is_some()).await;
    let late = fixture.rollout().in_flight().next().unwrap();
    fixture.group.set_leading(Some(7));
    fixture
        .until("the new leader has fenced", |_| fixture.group.log().iter().any(|c| c.op == Op::Lead { term: 7 }))
        .await;
    let finish = Op::Finish {
        cluster: main_cluster(),
        plan: id("p-1"),
        actions: vec![late],
        undone: None,
        arrivals: Vec::new(),
    };
    let late = Op::InTerm { term: 1, what: Box::new(finish) };
    let refused = fixture.controller.submit(&Caller::system("executor"), late).await.unwrap_err();
    assert!(refused.to_string().contains("term 1 is fenced"), "{refused}");
    gate.add_permits(100);
    fixture.until_rollout(PlanState::Done).await;
    let terms = fixture
        .group
        .log()
        .into_iter()
        .filter_map(|c| if let Op::InTerm { term, .. } = c.op { Some(term) } else { None });
    assert!(terms.clone().any(|term| term == 1) && terms.clone().any(|term| term == 7));
}

#[tokio::test(start_paused = true)]
async fn rejected_claim_does_not_count_as_committed() {
    let (driver, _gate) = gated();
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    fixture.until("something is in flight", |_| fixture.rollout().in_flight().next().is_some()).await;
    let in_flight = fixture.rollout().in_flight().next().unwrap();
    let controller = fixture.controller.clone();
    let log = claims::ReplicatedClaims { controller, cluster: main_cluster(), plan: id("p-1"), term: 1 };
    assert!(log.commit(in_flight, None).await.is_ok());
    assert!(log.commit(ActionId(10), None).await.is_err(), "the action has not begun");
    fixture.controller.submit(&Caller::system("executor"), Op::Lead { term: 7 }).await.unwrap();
    assert!(log.commit(in_flight, None).await.is_err(), "the term is fenced");
}
