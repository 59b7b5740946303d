//! A rollout continues by itself after an outage, unless an operator has paused it.

use std::sync::OnceLock;

use slotkeeper_core::domain::{Activity, PlanState, StopReason};

use super::*;

/// Starts a rollout that runs one action at a time. An outage begins in the first attempt of the first action.
async fn start_with_outage() -> (Fixture, Scripted) {
    let shared: Arc<OnceLock<Scripted>> = Arc::default();
    let driver = scripted_redis({
        let shared = Arc::clone(&shared);
        move |job, earlier| {
            if (job.action.id, earlier) != (ActionId(1), 0) {
                return ready(Ok(()));
            }
            shared.get().unwrap().set_outage(Some("node-c is down".into()));
            ready(Err(DriverError::Failed("node-c is unreachable".into())))
        }
    });
    shared.get_or_init(|| driver.clone());
    let fixture = Fixture::start(Arc::new(driver.clone()), 4, |limits| limits.moves_per_target = 1).await;
    fixture
        .until("the outage is reported", has_status(PlanState::Running(Activity::Moving), None, Some("node-c is down")))
        .await;
    (fixture, driver)
}

#[tokio::test(start_paused = true)]
async fn long_outage_blocks_the_rollout_until_it_is_over() {
    let (fixture, driver) = start_with_outage().await;
    sleep(Duration::from_secs(60)).await;
    let rollout = fixture.rollout();
    assert_eq!(
        (fixture.state(), rollout.cause.unwrap().code),
        (PlanState::Stopped(StopReason::Blocked), CauseCode::Outage)
    );
    assert_eq!(driver.calls().len(), 1, "no action begins during the outage");
    fixture.group.set_leading(Some(2));
    driver.set_outage(None);
    fixture.until_rollout(PlanState::Done).await;
}

#[tokio::test(start_paused = true)]
async fn action_that_failed_in_a_short_outage_is_retried_without_blocking() {
    let (fixture, driver) = start_with_outage().await;
    driver.set_outage(None);
    fixture.until_rollout(PlanState::Done).await;
    assert!(fixture.group.log().into_iter().all(|command| !matches!(inner_op(command.op), Op::Block { .. })));
}

#[tokio::test(start_paused = true)]
async fn paused_rollout_stays_paused_after_an_outage() {
    let (fixture, driver) = start_with_outage().await;
    fixture.steer(SteerVerb::Pause, &[]).await;
    driver.set_outage(None);
    sleep(Duration::from_secs(60)).await;
    assert_eq!((fixture.state(), driver.calls().len()), (PlanState::Stopped(StopReason::Paused), 1));
}

#[tokio::test(start_paused = true)]
async fn abort_during_an_outage_ends_with_a_warning() {
    let (fixture, _) = start_with_outage().await;
    fixture.steer(SteerVerb::Abort, &[]).await;
    fixture.until_rollout(PlanState::Aborted).await;
    assert!(fixture.rollout().warnings[0].message.contains("could not be checked"));
}

#[tokio::test(start_paused = true)]
async fn failure_without_an_outage_waits_for_an_operator() {
    let failure = || Err(DriverError::Failed("a key is too large".into()));
    let driver = scripted_redis(move |job, _| ready(if job.action.id == ActionId(1) { failure() } else { Ok(()) }));
    let fixture = Fixture::start(Arc::new(driver.clone()), 4, |_| {}).await;
    fixture.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!((fixture.state(), driver.calls().len()), (PlanState::Stopped(StopReason::Blocked), 10));
}
