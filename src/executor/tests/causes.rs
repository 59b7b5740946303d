//! Tests the system's cause and the operator's reason that are shown for a paused, aborted or rolled back rollout.

use slotkeeper_core::domain::{Activity, PlanState};
use slotkeeper_driver::Reason;

use super::failures::FencingDriver;
use super::*;

#[tokio::test(start_paused = true)]
async fn aborted_rollout_keeps_its_reason_and_clears_its_cause() {
    let gate = Arc::new(Semaphore::new(0));
    let driver = scripted({
        let gate = Arc::clone(&gate);
        move |job, _| {
            if job.action.id == ActionId(1) {
                return ready(Err(DriverError::Abort("node-c belongs to another cluster".into())));
            }
            job.progress.set_waiting(job.action.id, Some("node-b is unreachable".into()));
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                gate.acquire().await.unwrap().forget();
                Ok(())
            })
        }
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    let reason = Some("action a-1: node-c belongs to another cluster");
    fixture
        .until(
            "cause reported",
            has_status(PlanState::Running(Activity::Aborting), reason, Some("action a-2: node-b is unreachable")),
        )
        .await;
    gate.add_permits(100);
    fixture.until("ended", has_status(PlanState::Aborted, reason, None)).await;
}

#[tokio::test(start_paused = true)]
async fn abort_resets_the_verification_retry_count() {
    let transient = |message: &str| Err(DriverError::Retry(message.into()));
    let driver = scripted_redis(|_, _| ready(Ok(())));
    driver.set_verify_result(transient("node-a has a stale view"));
    driver.set_closed(transient("node-c has slot 0 open"));
    let fixture = Fixture::start(Arc::new(driver.clone()), 4, |_| {}).await;
    fixture.until("all done", |cluster| done_count(cluster) == 10).await;
    // Let the final verification fail more often than the retry limit of an abort. The abort must start a new count.
    sleep(Duration::from_secs(1)).await;
    fixture.steer(SteerVerb::Abort, &[]).await;
    // Let at least one of the abort's own verifications fail.
    sleep(Duration::from_millis(500)).await;
    driver.set_closed(Ok(()));
    fixture.until_rollout(PlanState::Aborted).await;
    let reported = fixture.group.log().into_iter().any(|command| matches!(inner_op(command.op), Op::Block { .. }));
    assert!(!reported, "retries were not exhausted");
}

#[tokio::test(start_paused = true)]
async fn blocked_rollout_reports_each_new_obstacle_once() {
    let has_conflict = Arc::new(AtomicBool::new(false));
    let driver = scripted({
        let has_conflict = Arc::clone(&has_conflict);
        move |_, _| {
            let is_decision = has_conflict.load(Ordering::Relaxed);
            let remedy = if is_decision { Remedy::AbortAndCheck } else { Remedy::StartOrFailOver };
            ready(Err(DriverError::Incomplete(Reason::new("slot 0 is open", remedy))))
        }
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    for (needs_decision, blocks) in [(false, 1), (true, 2)] {
        has_conflict.store(needs_decision, Ordering::Relaxed);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(fixture.rollout().effective_cause(fixture.state()).unwrap().needs_decision, needs_decision);
        let ops = fixture.group.log().into_iter().map(|command| inner_op(command.op));
        assert_eq!(ops.filter(|op| matches!(op, Op::Block { .. })).count(), blocks);
    }
}

#[tokio::test(start_paused = true)]
async fn wait_shows_its_progress_and_a_stall_comes_first() {
    let driver = scripted_redis(|job, _| {
        let (progress, id) = (job.progress.clone(), job.action.id);
        Box::pin(async move {
            for done in 0..if id == ActionId(2) { 60 } else { 600 } {
                progress.set_waiting_since(id, done.to_string().into(), tokio::time::Instant::now());
                sleep(Duration::from_secs(1)).await;
            }
            std::future::pending().await
        })
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |_| {}).await;
    sleep(Duration::from_secs(60)).await;
    let cause = fixture.rollout().cause.unwrap();
    assert_eq!(cause.code, CauseCode::ActionWaiting);
    assert!(cause.message.parse::<u32>().unwrap() >= 45, "{cause}");
    let ops = fixture.group.log().into_iter().map(|command| inner_op(command.op));
    assert!(ops.filter(|op| matches!(op, Op::SetCause { .. })).count() <= 8);
    sleep(Duration::from_secs(35)).await;
    let cause = fixture.rollout().cause.unwrap();
    assert_eq!((cause.code, cause.action), (CauseCode::ActionStalled, Some(ActionId(2))));
}

/// Applies `verb` with the reason "lunch" to a rollout that has actions in flight, and then changes the leader. The new
/// leader's fencing fails until the returned flag is set.
async fn steer_then_change_leader(verb: SteerVerb) -> (Fixture, Arc<AtomicBool>) {
    let (inner, _gate) = gated();
    let can_fence = Arc::new(AtomicBool::new(false));
    let fails = {
        let can_fence = Arc::clone(&can_fence);
        move |_: usize, term: u64| term > 1 && !can_fence.load(Ordering::Relaxed)
    };
    let fixture = Fixture::start(FencingDriver::failing_when(fails, inner), 4, |_| {}).await;
    fixture.until("something is in flight", |_| fixture.rollout().in_flight().next().is_some()).await;
    let op = Op::Steer { cluster: main_cluster(), plan: id("p-1"), verb, acks: [].into() };
    fixture.controller.submit(&Caller { reason: Some("lunch".to_owned()), ..admin() }, op).await.unwrap();
    fixture.group.set_leading(Some(2));
    (fixture, can_fence)
}

#[tokio::test(start_paused = true)]
async fn paused_rollout_reports_a_fencing_failure_once() {
    let (fixture, can_fence) = steer_then_change_leader(SteerVerb::Pause).await;
    let cause = "action a-1: cannot fence former leaders: node-a is unreachable";
    fixture
        .until("cause reported", has_status(PlanState::Running(Activity::Pausing), Some("lunch"), Some(cause)))
        .await;
    sleep(Duration::from_secs(30)).await;
    let reported =
        fixture.group.log().into_iter().filter(|command| matches!(inner_op(command.op.clone()), Op::SetCause { .. }));
    assert_eq!(reported.count(), 1, "once");
    can_fence.store(true, Ordering::Relaxed);
    fixture.until("cause cleared", has_status(PlanState::Running(Activity::Pausing), Some("lunch"), None)).await;
}

#[tokio::test(start_paused = true)]
async fn rollback_clears_its_cause_when_fencing_succeeds() {
    let (fixture, can_fence) = steer_then_change_leader(SteerVerb::RollBack).await;
    let cause = "cannot fence former leaders: node-a is unreachable";
    fixture
        .until("cause reported", has_status(PlanState::Running(Activity::RollingBack), Some("lunch"), Some(cause)))
        .await;
    can_fence.store(true, Ordering::Relaxed);
    fixture.until("cause cleared", has_status(PlanState::Running(Activity::RollingBack), Some("lunch"), None)).await;
}
