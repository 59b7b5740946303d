//! Failed and incomplete actions, warnings, and fencing.

use slotkeeper_core::domain::{
    ActionKind, Activity, Check, Digest, FindingCode, Node, PlanState, StopReason, Topology,
};
use slotkeeper_driver::{Lease, Reason};

use super::*;
use crate::state::Failover;

/// Decides whether fencing fails, given the attempt number and the term.
type FailFence = dyn Fn(usize, u64) -> bool + Send + Sync;

/// A scripted driver whose fencing can fail.
pub(super) struct FencingDriver {
    inner: Scripted,
    fails: Box<FailFence>,
    fenced: Mutex<Vec<u64>>,
    stepped_down: Mutex<usize>,
}

impl FencingDriver {
    fn new(failures: usize, inner: Scripted) -> Arc<Self> {
        Self::failing_when(move |tries, _| tries <= failures, inner)
    }

    pub(super) fn failing_when(
        fails: impl Fn(usize, u64) -> bool + Send + Sync + 'static,
        inner: Scripted,
    ) -> Arc<Self> {
        let fails = Box::new(fails);
        Arc::new(Self { inner, fails, fenced: Mutex::default(), stepped_down: Mutex::default() })
    }
}

impl Driver for FencingDriver {
    fn kind(&self) -> DriverKind {
        self.inner.kind()
    }

    fn fence<'a>(
        &'a self,
        _cluster: &'a ClusterName,
        _topology: &'a Topology,
        lease: &'a Lease,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        let mut fenced = self.fenced.lock().unwrap();
        assert!(self.inner.calls().is_empty() || lease.term() > 1, "fencing must precede the first action");
        fenced.push(lease.term());
        let refused = (self.fails)(fenced.len(), lease.term());
        ready(if refused { Err(DriverError::Retry("node-a is unreachable".into())) } else { Ok(()) })
    }

    fn step_down(&self) {
        *self.stepped_down.lock().unwrap() += 1;
    }

    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        assert!(job.lease.holds());
        self.inner.execute(job)
    }

    fn verify<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        self.inner.verify(topology)
    }
}

#[tokio::test(start_paused = true)]
async fn failed_action_does_not_stop_the_others() {
    let halted = || Err(DriverError::Failed("slot 200: key \"x\" differs".into()));
    let driver = scripted(move |job, earlier| {
        ready(if (job.action.id, earlier) == (ActionId(3), 0) { halted() } else { Ok(()) })
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
    let rollout = fixture.rollout();
    assert_eq!(rollout.in_state(&[ActionState::Done]).count(), 9);
    assert_eq!(rollout.state_of(ActionId(3)), Some(ActionState::Failed));
    let cause = rollout.cause.unwrap();
    assert_eq!(cause.to_string(), "action a-3: move a -> c failed: slot 200: key \"x\" differs");
    assert_eq!(fixture.owner(200).as_str(), "a", "the source keeps the slots");
    fixture.steer(SteerVerb::Resume, &[]).await;
    fixture.until_rollout(PlanState::Done).await;
}

#[tokio::test(start_paused = true)]
async fn incomplete_action_blocks_the_rollout_until_a_retry_succeeds() {
    let driver = Arc::new(scripted(|job, earlier| {
        let open = || Err(DriverError::Incomplete("slot 0 is open: node-c is unreachable".into()));
        ready(if job.action.id == ActionId(1) && earlier < 2 { open() } else { Ok(()) })
    }));
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |limits| limits.moves_per_source = 1).await;
    fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
    let cause = fixture.rollout().cause.unwrap();
    assert_eq!(cause.code, CauseCode::ActionIncomplete);
    assert_eq!(cause.to_string(), "action a-1: slot 0 is open: node-c is unreachable");
    let in_flight =
        |cluster: &Cluster| cluster.plans[&id::<PlanId>("p-1")].rollout.as_ref().unwrap().in_flight().count();
    assert!(in_flight(&fixture.cluster()) >= 1, "the action stays in flight");
    assert_eq!(fixture.rollout().state_of(ActionId(1)), Some(ActionState::Begun));
    fixture.until("closed", |cluster| in_flight(cluster) == 0).await;
    assert_eq!(fixture.rollout().state_of(ActionId(1)), Some(ActionState::Done));
    assert_eq!(driver.calls().iter().filter(|(id, _)| *id == ActionId(1)).count(), 3);
    fixture.until_rollout(PlanState::Done).await;
}

#[tokio::test(start_paused = true)]
async fn abort_reverts_an_incomplete_action() {
    let (calls, back) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
    let driver = scripted({
        let (calls, gone) = (Arc::clone(&calls), Arc::clone(&back));
        move |job, _| {
            calls.lock().unwrap().push((job.action.id, job.ending));
            ready(match (job.action.id, job.ending) {
                (ActionId(1), false) => Err(DriverError::Incomplete("slot 0 is open".into())),
                (ActionId(1), true) if !gone.load(Ordering::Relaxed) => {
                    Err(DriverError::Incomplete("slot 0 cannot be rolled back".into()))
                }
                (ActionId(1), true) => Err(DriverError::Failed("slot 0 was rolled back".into())),
                _ => Ok(()),
            })
        }
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
    fixture.steer(SteerVerb::Abort, &[]).await;
    let cause = "action a-1: slot 0 cannot be rolled back";
    fixture.until("cause reported", has_status(PlanState::Running(Activity::Aborting), None, Some(cause))).await;
    back.store(true, Ordering::Relaxed);
    fixture.until_rollout(PlanState::Aborted).await;
    assert_eq!(fixture.rollout().state_of(ActionId(1)), Some(ActionState::Failed));
    assert_eq!(fixture.owner(0).as_str(), "a");
    assert!(fixture.cluster().moving.is_empty());
    let calls = calls.lock().unwrap();
    assert!(calls.contains(&(ActionId(1), false)) && calls.contains(&(ActionId(1), true)), "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn no_action_runs_before_fencing_succeeds() {
    let driver = FencingDriver::new(2, scripted(|_, _| ready(Ok(()))));
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |_| {}).await;
    fixture.until_rollout(PlanState::Done).await;
    assert_eq!(*driver.fenced.lock().unwrap(), [1, 1, 1], "fencing is retried until it succeeds");
}

#[tokio::test(start_paused = true)]
async fn persistent_fencing_failure_blocks_the_rollout() {
    let driver = FencingDriver::new(usize::MAX, scripted(|_, _| ready(Ok(()))));
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |_| {}).await;
    // The rollout blocks again after each resume.
    for _ in 0..3 {
        let began = Instant::now();
        fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
        assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
        let cause = fixture.rollout().cause.unwrap();
        assert_eq!(cause, Cause::new(CauseCode::FencingFailed, "cannot fence former leaders: node-a is unreachable"));
        assert_eq!(driver.inner.calls(), []);
        fixture.steer(SteerVerb::Resume, &[]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn aborting_rollout_reports_a_fencing_failure_once() {
    let (inner, _gate) = gated();
    let fixture = Fixture::start(FencingDriver::failing_when(|_, term| term > 1, inner), 4, |_| {}).await;
    fixture.until("something is in flight", |_| fixture.rollout().in_flight().next().is_some()).await;
    fixture.group.set_leading(Some(2));
    fixture.steer(SteerVerb::Abort, &[]).await;
    let reported = |_: &Cluster| {
        let rollout = fixture.rollout();
        fixture.state() == PlanState::Running(Activity::Aborting)
            && rollout.cause.is_some_and(|cause| cause.code == CauseCode::FencingFailed)
    };
    fixture.until("cause reported", reported).await;
    sleep(Duration::from_secs(30)).await;
    let blocks =
        fixture.group.log().into_iter().filter(|command| matches!(inner_op(command.op.clone()), Op::Block { .. }));
    assert_eq!(blocks.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn driver_fences_and_steps_down_in_each_term() {
    let (inner, gate) = gated();
    let driver = FencingDriver::new(0, inner);
    let fixture = Fixture::start(Arc::clone(&driver) as _, 4, |_| {}).await;
    fixture.until("something is in flight", |_| fixture.rollout().in_flight().next().is_some()).await;
    fixture.group.set_leading(Some(5));
    gate.add_permits(100);
    fixture.until_rollout(PlanState::Done).await;
    assert_eq!(*driver.fenced.lock().unwrap(), [1, 5]);
    assert!(*driver.stepped_down.lock().unwrap() >= 1);
}

#[tokio::test(start_paused = true)]
async fn open_slot_holds_up_a_rollback_and_is_reported_by_an_abort() {
    let failure = || Err(DriverError::Failed("slot 0: node-c is unreachable".into()));
    let driver = scripted_redis(move |job, _| ready(if job.action.id == ActionId(1) { failure() } else { Ok(()) }));
    let names_slots =
        |cause: &Cause| cause.code == CauseCode::SlotsOpen && cause.message.contains("node-c has slots 0-3");
    for end in [PlanState::RolledBack, PlanState::Aborted] {
        driver.set_closed(Err(DriverError::Retry("node-c has slots 0-3 of the plan open".into())));
        let fixture = Fixture::start(Arc::new(driver.clone()), 4, |_| {}).await;
        fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
        fixture.steer(SteerVerb::RollBack, &[]).await;
        fixture.until("cause reported", |_| fixture.rollout().cause.as_ref().is_some_and(names_slots)).await;
        let rollout = fixture.rollout();
        assert!(!rollout.has_ended() && rollout.in_flight().next().is_none(), "{rollout:?}");
        assert!(rollout.cause.unwrap().remedy.unwrap().to_string().starts_with("abort the rollout"));
        if end == PlanState::Aborted {
            fixture.steer(SteerVerb::Abort, &[]).await;
        } else {
            driver.set_closed(Ok(()));
        }
        fixture.until_rollout(end).await;
        assert_eq!(fixture.rollout().warnings.iter().any(names_slots), end == PlanState::Aborted);
        assert!(fixture.cluster().active_plan().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn abort_ends_within_a_minute_and_names_what_it_could_not_finish() {
    let driver = scripted_redis(|_, _| {
        Box::pin(async {
            sleep(Duration::from_secs(19)).await;
            Err(DriverError::Incomplete("node-c is unreachable".into()))
        })
    });
    driver.set_closed(Err(DriverError::Retry("node-a has slots open".into())));
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    sleep(Duration::from_secs(300)).await;
    assert_eq!(fixture.rollout().state_of(ActionId(1)), Some(ActionState::Begun), "only an abort gives up");
    fixture.steer(SteerVerb::Abort, &[]).await;
    sleep(Duration::from_secs(60)).await;
    let rollout = fixture.rollout();
    assert_eq!((fixture.state(), rollout.state_of(ActionId(1))), (PlanState::Aborted, Some(ActionState::Failed)));
    assert!(rollout.warnings.iter().any(|warning| warning.message.ends_with("lost in slots 0-3")), "{rollout:?}");
    assert_eq!(fixture.owner(0).as_str(), "a");
}

#[tokio::test(start_paused = true)]
async fn abort_of_a_one_way_plan_gives_up_only_during_an_outage() {
    let driver = scripted_redis(|_, _| ready(Err(DriverError::Incomplete("node-c is out of memory".into()))));
    let checks = vec![Check::warn(FindingCode::NoRollback, "")];
    let fixture = Fixture::start_with_checks(Arc::new(driver.clone()), 4, |_| {}, checks).await;
    fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
    fixture.steer(SteerVerb::Abort, &[]).await;
    sleep(Duration::from_secs(120)).await;
    assert_eq!(fixture.rollout().state_of(ActionId(1)), Some(ActionState::Begun));
    driver.set_outage(Some("node-c is unreachable".into()));
    fixture.until_rollout(PlanState::Aborted).await;
}

#[tokio::test(start_paused = true)]
async fn wait_is_reported_while_running_and_then_cleared() {
    let gate = Arc::new(Semaphore::new(0));
    let driver = scripted_redis({
        let gate = Arc::clone(&gate);
        move |job, _| {
            let (gate, progress, id) = (Arc::clone(&gate), job.progress.clone(), job.action.id);
            Box::pin(async move {
                if id == ActionId(1) {
                    progress
                        .set_waiting(id, Some(Reason::new("slot 0: node-c is unreachable", Remedy::StartOrFailOver)));
                    gate.acquire().await.unwrap().forget();
                    progress.set_waiting(id, None);
                }
                gate.acquire().await.unwrap().forget();
                Ok(())
            })
        }
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    let cause = |cluster: &Cluster| cluster.plans[&id::<PlanId>("p-1")].rollout.as_ref().unwrap().cause.clone();
    let waiting = Cause::new(CauseCode::ActionWaiting, "slot 0: node-c is unreachable");
    let waiting = Some(waiting.for_action(ActionId(1)).with_remedy(Remedy::StartOrFailOver));
    fixture.until("cause reported", |cluster| cause(cluster) == waiting).await;
    assert_eq!(fixture.state(), PlanState::Running(Activity::Moving), "waiting does not block the rollout");
    gate.add_permits(1);
    fixture.until("cause cleared", |cluster| cause(cluster).is_none()).await;
    assert_eq!(fixture.state(), PlanState::Running(Activity::Moving));
    gate.add_permits(100);
    fixture.until_rollout(PlanState::Done).await;
}

#[tokio::test(start_paused = true)]
async fn warnings_are_committed_before_the_outcome_and_audited() {
    for verb in [None, Some(SteerVerb::Abort)] {
        let gate = Arc::new(Semaphore::new(0));
        let driver = scripted_redis({
            let gate = Arc::clone(&gate);
            move |job, _| {
                let (gate, job) = (Arc::clone(&gate), job.clone());
                Box::pin(async move {
                    gate.acquire().await.unwrap().forget();
                    if job.action.id == ActionId(1) {
                        job.warn("a key is lost");
                        job.warn("a key is lost");
                        job.warn("a second key is lost");
                    }
                    Ok(())
                })
            }
        });
        let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
        fixture.until("begun", |cluster| !cluster.moving.is_empty()).await;
        if let Some(verb) = verb {
            fixture.steer(verb, &[]).await;
        }
        gate.add_permits(100);
        fixture.until_rollout(if verb.is_none() { PlanState::Done } else { PlanState::Aborted }).await;
        let warnings = ["a key is lost", "a second key is lost"]
            .map(|message| Cause::new(CauseCode::ActionWarning, message).for_action(ActionId(1)));
        let log: Vec<Op> = fixture.group.log().into_iter().map(|command| inner_op(command.op)).collect();
        let last_warning = log.iter().rposition(|op| matches!(op, Op::Warn { .. })).unwrap();
        let outcome =
            log.iter().position(|op| matches!(op, Op::Finish { actions, .. } if actions.contains(&ActionId(1))));
        assert!(last_warning < outcome.unwrap());
        assert_eq!(fixture.rollout().warnings, warnings);
        assert_eq!(fixture.rollout().cause, None, "a warning is not a cause");
        let audit = fixture.controller.storage().audit(0, 1000).await.unwrap();
        let reported = audit.iter().filter(|record| record.action == "rollout.warn");
        let reported: Vec<_> = reported.map(|record| (record.subject.as_deref(), record.summary())).collect();
        let summaries = warnings.map(|warning| format!("warning: {warning}"));
        assert_eq!(reported, [(Some("p-1"), summaries[0].clone()), (Some("p-1"), summaries[1].clone())]);
    }
}

#[tokio::test(start_paused = true)]
async fn driver_receives_acknowledgements() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let driver = scripted({
        let received = Arc::clone(&received);
        move |job, _| {
            received.lock().unwrap().push(job.acks.iter().map(ToString::to_string).collect::<Vec<_>>());
            ready(Ok(()))
        }
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    fixture.until_rollout(PlanState::Done).await;
    received.lock().unwrap().clear();

    let checks = vec![
        Check::ack(FindingCode::DataLoss, ""),
        Check::ack(FindingCode::BigKey, ""),
        Check::warn(FindingCode::Durability, ""),
    ];
    let (now, moves) = (fixture.controller.now(), [("a", "c", "8000-8003")]);
    let second = plan(&fixture.cluster(), "p-2", &moves);
    let second = Arc::new(Plan { checks, created_at: now, expires_at: now.plus_ms(60_000), ..second });
    let (cluster, plan, digest) = (main_cluster(), id::<PlanId>("p-2"), Digest::of_plan(&second));
    fixture.submit(Op::propose(cluster.clone(), Vec::new(), second)).await;
    let acks = ["data-loss", "big-key"].map(id).into();
    let reviewer = Caller { actor: actor("rev", Role::Admin), ..admin() };
    let approve = Op::Approve { cluster: cluster.clone(), plan: plan.clone(), digest, acks };
    fixture.controller.submit(&reviewer, approve).await.unwrap();
    fixture.submit(Op::Start { cluster, plan: plan.clone() }).await;
    fixture.until("done", |cluster| cluster.plans[&plan].state() == PlanState::Done).await;
    assert_eq!(*received.lock().unwrap(), [["big-key", "data-loss"]]);
}

/// The planned promotion is rejected, because a failover after planning has already promoted a different replica.
#[tokio::test(start_paused = true)]
async fn rejected_promotion_does_not_delay_other_shards() {
    let group = InMemoryGroup::new();
    let controller = controller_on_tokio_clock(group.clone());
    let Op::Change { cluster, mut changes, .. } = import("main", &[("a", "0-8191"), ("b", "8192-16383"), ("c", "")])
    else {
        unreachable!()
    };
    let Change::Import { nodes, shards, .. } = &mut changes[0] else { unreachable!() };
    for (name, port) in [("node-1", 7101), ("node-2", 7102)] {
        shards[0].replicas.push(id(name));
        nodes.push(Node { id: id(name), port, ..nodes[0].clone() });
    }
    let (from, promoted) = (id("node-a"), id("node-2"));
    let failover = Failover { shard: id("a"), from, to: promoted };
    let submit = async |op| controller.submit(&admin(), op).await.unwrap();
    submit(create("main", DriverKind::Redis)).await;
    submit(Op::Change { cluster, changes }).await;
    let (now, current) = (controller.now(), controller.cluster(&main_cluster()).unwrap());
    let moves = [("c", "a", "9000-9003"), ("a", "c", "0-3"), ("b", "c", "8192-8195")];
    let mut plan = Plan { created_at: now, expires_at: now.plus_ms(60_000), ..plan(&current, "p-1", &moves) };
    plan.body.actions[0].kind = ActionKind::Promote { shard: id("a"), from: id("node-a"), to: id("node-1") };
    plan.base.fingerprint = current.fingerprint(&plan.body.moved_slots());
    submit(Op::propose(main_cluster(), Vec::new(), Arc::new(plan))).await;
    submit(Op::Start { cluster: main_cluster(), plan: id("p-1") }).await;
    let followed = Op::Observe { cluster: main_cluster(), failovers: vec![failover] };
    controller.submit(&Caller::system("observer"), followed).await.unwrap();

    let fixture = Fixture::with_group(group, controller.clone(), [Arc::new(scripted_redis(|_, _| ready(Ok(()))))]);
    fixture.until("the slots of b moved", |cluster| done_count(cluster) == 1).await;
    assert_eq!((fixture.owner(8192), fixture.owner(0)), (id("c"), id("a")));
    assert_eq!(fixture.state(), PlanState::Running(Activity::Moving));
    fixture.steer(SteerVerb::Abort, &[]).await;
    fixture.until_rollout(PlanState::Aborted).await;
}

#[tokio::test(start_paused = true)]
async fn paused_rollout_keeps_its_reason_next_to_the_cause() {
    let (gate, closed) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicBool::new(false)));
    let driver = scripted({
        let (gate, closed) = (Arc::clone(&gate), Arc::clone(&closed));
        move |job, _| {
            let (gate, open) = (Arc::clone(&gate), job.action.id == ActionId(1) && !closed.load(Ordering::Relaxed));
            Box::pin(async move {
                drop(gate.acquire().await.unwrap());
                if open { Err(DriverError::Incomplete("slot 0 is open".into())) } else { Ok(()) }
            })
        }
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    fixture.until("two begun", |cluster| cluster.moving.len() == 2).await;
    let op = Op::Steer { cluster: main_cluster(), plan: id("p-1"), verb: SteerVerb::Pause, acks: [].into() };
    let caller = Caller { reason: Some("a quiet hour".to_owned()), ..admin() };
    fixture.controller.submit(&caller, op).await.unwrap();
    gate.add_permits(100);
    let paused = |state, cause| has_status(state, Some("a quiet hour"), cause);
    fixture
        .until("cause reported", paused(PlanState::Running(Activity::Pausing), Some("action a-1: slot 0 is open")))
        .await;
    closed.store(true, Ordering::Relaxed);
    fixture.until("cause cleared", paused(PlanState::Stopped(StopReason::Paused), None)).await;
    fixture.steer(SteerVerb::Resume, &[]).await;
    fixture.until_rollout(PlanState::Done).await;
}
