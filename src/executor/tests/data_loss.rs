//! A rollout whose driver reports lost keys.

use slotkeeper_core::domain::{PlanState, Rejection, ShortfallCode, SlotSet, StopReason};
use slotkeeper_driver::Loss;

use super::*;

fn report_loss(job: &Job) {
    let slots = SlotSet::from_ranges(job.action.kind.ranges().iter().copied()).unwrap();
    job.report_data_loss(Loss::Shown, &slots, "7 keys are missing");
}

/// Starts a rollout that runs one action at a time. For each `(action ID, direction)` in `lossy`, the driver reports
/// data loss and then succeeds.
async fn start_lossy(lossy: &'static [(u32, Direction)]) -> (Fixture, Scripted) {
    let driver = scripted_redis(move |job, _| {
        if lossy.contains(&(job.action.id.0, job.direction)) {
            report_loss(job);
        }
        ready(Ok(()))
    });
    let serial = |limits: &mut Limits| (limits.moves_per_source, limits.moves_per_target) = (1, 1);
    (Fixture::start(Arc::new(driver.clone()), 4, serial).await, driver)
}

impl Fixture {
    /// Asserts that data loss blocks the rollout, and that it is still blocked a minute later.
    async fn assert_blocked_by_loss(&self, slots: &str) {
        self.until_rollout(PlanState::Stopped(StopReason::Blocked)).await;
        sleep(Duration::from_secs(60)).await;
        let cause = self.rollout().effective_cause(self.state()).unwrap();
        assert_eq!((self.state(), cause.code), (PlanState::Stopped(StopReason::Blocked), CauseCode::DataLoss));
        assert_eq!(cause.message, format!("data loss detected in slots {slots}"));
    }

    async fn assert_needs_ack(&self, verb: SteerVerb, acks: &[&str], expected: &str) {
        let acks = acks.iter().copied().map(id).collect();
        let op = Op::Steer { cluster: main_cluster(), plan: id("p-1"), verb, acks };
        match self.controller.submit(&admin(), op).await {
            Err(ControlError::Rejected(Rejection::AcknowledgementMissing { missing, .. })) => {
                assert_eq!(missing, [id(expected)]);
            }
            other => panic!("expected a missing acknowledgement, got {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn loss_blocks_across_leader_changes_until_acknowledged() {
    let (fixture, driver) = start_lossy(&[(1, Direction::Forward)]).await;
    fixture.assert_blocked_by_loss("0-3").await;
    let log: Vec<Op> = fixture.group.log().into_iter().map(|command| inner_op(command.op)).collect();
    assert!(matches!(log[..], [.., Op::Begin { .. }, Op::ReportDataLoss { .. }, Op::Finish { .. }]), "{log:?}");
    fixture.group.set_leading(Some(2));
    fixture.assert_blocked_by_loss("0-3").await;
    assert_eq!(driver.calls(), [(ActionId(1), Direction::Forward)]);

    fixture.assert_needs_ack(SteerVerb::Resume, &["data-loss"], "keys-lost-1").await;
    fixture.steer(SteerVerb::Resume, &["keys-lost-1"]).await;
    fixture.until_rollout(PlanState::Failed(ShortfallCode::DataLoss)).await;
    assert_eq!(fixture.cluster().plans[&id::<PlanId>("p-1")].state(), PlanState::Failed(ShortfallCode::DataLoss));
    assert_eq!(fixture.rollout().data_loss.reports[0].evidence.to_string(), "action a-1: 7 keys are missing");
}

#[tokio::test(start_paused = true)]
async fn later_loss_in_the_last_action_needs_a_new_acknowledgement() {
    let (fixture, _) = start_lossy(&[(1, Direction::Forward), (10, Direction::Forward)]).await;
    fixture.assert_blocked_by_loss("0-3").await;
    fixture.steer(SteerVerb::Resume, &["keys-lost-1", "keys-lost-2"]).await;
    fixture.assert_blocked_by_loss("0-3,9092-9095").await;
    assert_eq!(done_count(&fixture.cluster()), 10);
    fixture.assert_needs_ack(SteerVerb::Resume, &["keys-lost-1"], "keys-lost-2").await;
    fixture.steer(SteerVerb::Resume, &["keys-lost-2"]).await;
    fixture.until_rollout(PlanState::Failed(ShortfallCode::DataLoss)).await;
}

#[tokio::test(start_paused = true)]
async fn loss_blocks_a_rollback_and_resume_continues_the_rollback() {
    let (fixture, driver) = start_lossy(&[(3, Direction::Forward), (3, Direction::Back)]).await;
    fixture.assert_blocked_by_loss("200-203").await;
    fixture.assert_needs_ack(SteerVerb::RollBack, &[], "keys-lost-1").await;
    fixture.steer(SteerVerb::RollBack, &["keys-lost-1"]).await;
    fixture.assert_blocked_by_loss("200-203").await;
    assert_eq!(driver.calls().last(), Some(&(ActionId(3), Direction::Back)));
    fixture.steer(SteerVerb::Resume, &["keys-lost-2"]).await;
    fixture.until_rollout(PlanState::RolledBack).await;
    assert_eq!(fixture.rollout().effective_cause(fixture.state()).unwrap().code, CauseCode::DataLoss);
}

#[tokio::test(start_paused = true)]
async fn reports_outlast_the_warning_cap_and_an_abort() {
    let driver = scripted_redis(|job, _| {
        for number in 0..20 {
            job.report_data_loss(Loss::Shown, &[Slot::at(number)].into_iter().collect(), "a key is missing");
            job.warn(&format!("warning {number}"));
        }
        ready(Ok(()))
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |limits| limits.moves_per_target = 1).await;
    fixture.assert_blocked_by_loss("0-19").await;
    fixture.steer(SteerVerb::Abort, &[]).await;
    fixture.until_rollout(PlanState::Aborted).await;
    assert_eq!((fixture.rollout().data_loss.reports.len(), fixture.rollout().warnings.len()), (20, 16));
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_forwards_an_uncommitted_report() {
    let (sender, mut jobs) = tokio::sync::mpsc::unbounded_channel();
    let driver = scripted_redis(move |job, _| {
        sender.send(job.clone()).unwrap();
        Box::pin(std::future::pending())
    });
    let fixture = Fixture::start(Arc::new(driver), 4, |limits| limits.moves_per_target = 1).await;
    report_loss(&jobs.recv().await.unwrap());
    fixture.group.set_leading(None);
    sleep(Duration::from_secs(1)).await;
    fixture.group.set_leading(Some(2));
    fixture.assert_blocked_by_loss("0-3").await;
}
