//! Whether a plan runs, waits or closes.

use slotkeeper_core::domain::{
    Cause, CauseCode, Closure, PlanState, RequestedLimits, ShardRef, SlotRange, WaitKind, Window,
};

use super::requests::{add_replica, scheduled};
use super::*;

const HOUR_MS: u64 = 3_600_000;
/// `START_MS` is a Thursday at 00:00, so these windows open after 48 and 72 hours. A plan's TTL is 24 hours.
const SATURDAY: &str = "sat 00:00-02:00";
const SUNDAY: &str = "sun 00:00-02:00";

impl Fixture {
    async fn set_windows(&self, windows: &[&str]) {
        self.configure(|policy| policy.limits.windows = windows.iter().copied().map(id).collect()).await.unwrap();
    }

    fn wait_kind(&self, plan: &PlanId) -> Option<WaitKind> {
        self.cluster().find_wait(&self.latest(plan), self.controller.now()).map(|wait| wait.kind)
    }

    /// Returns whether the state machine lets the next action begin, and finishes it if so.
    async fn moves(&self) -> bool {
        self.step_rollout().await.unwrap_or(false) && self.step_rollout().await.unwrap()
    }

    async fn finish_all(&self) {
        self.run_queue().await;
        while self.step_rollout().await.unwrap() {
            if self.cluster().active.is_none() {
                self.run_queue().await;
            }
        }
    }
}

fn within(window: &str, mut submission: Submission) -> Submission {
    let windows: Option<Vec<Window>> = Some(vec![id(window)]);
    submission.request.limits = Some(RequestedLimits { windows, ..RequestedLimits::default() });
    submission
}

#[tokio::test(start_paused = true)]
async fn operator_gets_a_whole_ttl_after_a_refused_start() {
    let fixture = Fixture::of(DriverKind::None, &THIRDS).await;
    fixture.set_windows(&[SATURDAY]).await;
    let plan = fixture.ask_and_approve("ann", scheduled(add("d", 7300))).await;
    fixture.advance_ms(48 * HOUR_MS);
    let failure = Some("the server is down".to_owned());
    fixture.submit_as_leader(Op::ScheduleStart { cluster: main(), plan: plan.clone(), failure }).await;

    fixture.advance_ms(24 * HOUR_MS - 1);
    fixture.submit_as_leader(Op::Expire).await;
    assert_eq!((fixture.state(&plan), fixture.need(&plan)), (PlanState::Approved, Some(WaitKind::Operator)));
    fixture.advance_ms(1);
    fixture.submit_as_leader(Op::Expire).await;
    assert_eq!(fixture.state(&plan), PlanState::Closed(Closure::Expired));
}

#[tokio::test(start_paused = true)]
async fn rollout_follows_each_change_of_the_policys_windows() {
    let fixture = Fixture::replicated().await;
    let plan = fixture.ask("ann", scheduled(add("d", 7300))).await;
    fixture.set_windows(&[SATURDAY]).await;
    fixture.approve(&admin(), &fixture.latest(&plan)).await.unwrap();
    fixture.run_queue().await;
    assert_eq!(fixture.cluster().active, Some(plan.clone()), "a new window does not make the plan stale");
    for windows in [&[SATURDAY][..], &[], &[SATURDAY], &[SUNDAY], &[], &[SUNDAY]] {
        fixture.set_windows(windows).await;
        let wait = (!windows.is_empty()).then_some(WaitKind::Window);
        assert_eq!((fixture.wait_kind(&plan), fixture.moves().await), (wait, windows.is_empty()), "{windows:?}");
    }
    fixture.advance_ms(72 * HOUR_MS);
    assert!(fixture.moves().await);
}

#[tokio::test(start_paused = true)]
async fn refresh_keeps_its_approval_when_the_policy_drops_its_windows() {
    let fixture = Fixture::replicated().await;
    fixture.set_windows(&[SATURDAY]).await;
    let plan = fixture.ask_and_approve("ann", ask_for(&[add("d", 7300)])).await;
    fixture.set_windows(&[]).await;
    fixture.fail_over("a").await;
    assert_eq!(fixture.refresh(&plan).await.state(), PlanState::Approved);
}

#[tokio::test(start_paused = true)]
async fn request_keeps_to_its_own_windows_and_to_the_policys() {
    let fixture = Fixture::replicated().await;
    let plan = fixture.ask_and_approve("ann", within("sat-sun 00:00-02:00", scheduled(add("d", 7300)))).await;
    fixture.set_windows(&["sun 01:00-09:00"]).await;
    fixture.fail_over("a").await;
    fixture.run_queue().await;
    assert_eq!(fixture.latest(&plan).plan.supersedes, Some(plan.clone()));
    // Saturday at 00:00, and Sunday at 01:00 and 02:00.
    for (hours, moves) in [(48, false), (25, true), (1, false)] {
        fixture.advance_ms(hours * HOUR_MS);
        fixture.run_queue().await;
        assert_eq!(fixture.moves().await, moves);
    }
    assert_eq!((fixture.wait_kind(&plan), fixture.need(&plan)), (Some(WaitKind::Window), None));
    fixture.set_windows(&["mon 00:00-24:00"]).await;
    assert_eq!(fixture.need(&plan), Some(WaitKind::Operator));
    let transitions = fixture.controller.rollouts().transitions();
    let last = transitions.next_after(transitions.seq_before(fixture.controller.now())).unwrap();
    assert!(matches!(last.change, StateChange::EndBlocked { .. }), "{last:?}");
}

#[tokio::test(start_paused = true)]
async fn rate_that_a_plan_would_not_keep_to_is_refused() {
    let slots = RequestedLimits { slots_per_second: Some(Some(30)), ..RequestedLimits::default() };
    let bytes = RequestedLimits { bytes_per_second: Some(Some(1_000_000)), ..RequestedLimits::default() };
    let drain = |lost| Change::DrainNode { node: id("node-b"), lost };
    for (driver, change, limits, refused_field) in [
        (DriverKind::Manual, drain(false), &slots, Some("limits.slots_per_second")),
        (DriverKind::Manual, drain(false), &bytes, Some("limits.bytes_per_second")),
        (DriverKind::Redis, drain(true), &slots, Some("limits.slots_per_second")),
        (DriverKind::Cache, drain(true), &slots, Some("limits.slots_per_second")),
        (DriverKind::Redis, drain(false), &slots, None),
        (DriverKind::Redis, drain(false), &bytes, None),
        (DriverKind::Cache, drain(false), &slots, None),
    ] {
        let fixture = Fixture::of(driver, &THIRDS).await;
        let mut submission = ask_for(&[change]);
        submission.request.limits = Some(limits.clone());
        let error = fixture.controller.requests().plan(&admin(), &main(), &submission, true).await.err();
        let message = error.map(|error| error.to_string());
        assert_eq!(message.is_some(), refused_field.is_some(), "{driver:?}: {message:?}");
        if let (Some(message), Some(field)) = (message, refused_field) {
            assert!(message.contains(field) && message.contains("cannot be kept"), "{message}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_would_be_urgent_waits_for_the_windows_of_its_request() {
    let fixture = Fixture::replicated().await;
    let long = fixture.ask_and_approve("ann", scheduled(add("d", 7300))).await;
    fixture.run_queue().await;
    let replica = fixture.ask_and_approve("bob", within(SATURDAY, scheduled(add_replica("spare", 7400, "b")))).await;
    assert_eq!((fixture.wait_kind(&long), fixture.wait_kind(&replica)), (None, Some(WaitKind::Window)));
    while fixture.step_rollout().await.unwrap() {}
    fixture.run_queue().await;
    let later = fixture.ask_and_approve("cy", scheduled(add("e", 7301))).await;
    fixture.finish_all().await;
    assert_eq!((fixture.state(&later), fixture.wait_kind(&replica)), (PlanState::Done, Some(WaitKind::Window)));
    fixture.advance_ms(48 * HOUR_MS);
    fixture.finish_all().await;
    assert_eq!(fixture.state(&replica), PlanState::Done);
}

#[tokio::test(start_paused = true)]
async fn slots_of_a_lost_node_wait_for_the_windows_of_the_request() {
    for driver in [DriverKind::None, DriverKind::Cache] {
        let fixture = Fixture::of(driver, &THIRDS).await;
        let loss = scheduled(Change::DrainNode { node: id("node-b"), lost: true });
        let plan = fixture.ask_and_approve("ann", within(SATURDAY, loss)).await;
        fixture.run_queue().await;
        assert_eq!(fixture.wait_kind(&plan), Some(WaitKind::Window));
        assert_eq!(fixture.cluster().table.count_of(&id("b")), 5462);
        fixture.advance_ms(48 * HOUR_MS);
        fixture.finish_all().await;
        assert_eq!((fixture.state(&plan), fixture.cluster().table.count_of(&id("b"))), (PlanState::Done, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_need_a_removed_shard_close_and_say_why() {
    let fixture = Fixture::replicated().await;
    let weights = vec![(id("c"), Weight::new(2).unwrap())];
    let ranges = vec![id::<SlotRange>("0-9")];
    let mut plans = Vec::new();
    for (author, start) in [("ann", StartMode::Manual), ("bob", StartMode::OnApproval)] {
        for request in [
            submit(RequestKind::Change(Patch { weights: weights.clone(), ..Patch::default() })),
            submit(RequestKind::MoveSlots {
                patch: Patch::default(),
                ranges: ranges.clone(),
                to: ShardRef::Id(id("c")),
            }),
            ask_for(&[add_replica("spare", 7400, "c")]),
        ] {
            plans.push(fixture.ask(author, Submission { start, ..request }).await);
        }
    }
    fixture.approve(&admin(), &fixture.latest(&plans[0])).await.unwrap();
    let twin = fixture.ask("ann", scheduled(Change::DrainShard { shard: id("c") })).await;
    let drain = fixture.ask_and_approve("cal", scheduled(Change::DrainShard { shard: id("c") })).await;
    fixture.run_queue().await;
    assert!(plans.iter().all(|plan| fixture.state(plan).is_open()), "the drain can still be aborted");

    fixture.finish_all().await;
    assert_eq!((fixture.state(&drain), fixture.state(&twin)), (PlanState::Done, PlanState::Done));
    for plan in &plans {
        let record = fixture.latest(plan);
        let reason = record.ended.as_ref().and_then(|closure| closure.reason.clone()).unwrap_or_default();
        assert_eq!(record.state(), PlanState::Closed(Closure::Withdrawn), "{:?}", record.request);
        assert_eq!(reason, "the request no longer applies: shard 127.0.0.1:7002 has left the cluster");
    }
}

#[tokio::test(start_paused = true)]
async fn drain_of_what_has_become_the_last_shard_closes() {
    let fixture = Fixture::of(DriverKind::None, &[("a", "0-8191"), ("b", "8192-16383")]).await;
    let first = fixture.ask_and_approve("ann", scheduled(Change::DrainShard { shard: id("a") })).await;
    let second = fixture.ask_and_approve("bob", scheduled(Change::DrainShard { shard: id("b") })).await;
    fixture.run_queue().await;
    assert_eq!(
        (fixture.state(&first), fixture.state(&second)),
        (PlanState::Done, PlanState::Closed(Closure::Withdrawn))
    );
}

#[tokio::test(start_paused = true)]
async fn blocked_rollout_needs_a_person_unless_it_resumes_by_itself() {
    let cause = |code| Cause::new(code, "it has failed");
    for (cause, kind) in [
        (cause(CauseCode::Outage), WaitKind::Server),
        (cause(CauseCode::FencingFailed), WaitKind::Server),
        (Cause { may_pass: true, ..cause(CauseCode::ActionFailed) }, WaitKind::Server),
        (cause(CauseCode::ActionFailed), WaitKind::Operator),
        (cause(CauseCode::TargetFull), WaitKind::Operator),
        (Cause { needs_decision: true, ..cause(CauseCode::ActionIncomplete) }, WaitKind::Operator),
    ] {
        let fixture = Fixture::replicated().await;
        let plan = fixture.ask_and_approve("ann", scheduled(add("d", 7300))).await;
        fixture.run_queue().await;
        fixture.submit_as_leader(Op::Block { cluster: main(), plan: plan.clone(), cause: cause.clone() }).await;
        let need = (kind == WaitKind::Operator).then_some(kind);
        assert_eq!((fixture.wait_kind(&plan), fixture.need(&plan)), (Some(kind), need), "{cause:?}");
    }
}
