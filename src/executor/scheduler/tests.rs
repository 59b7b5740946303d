//! Scheduler tests with simulated time.

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionKind, ActionProgress, ActionState, Activity, Cause, CauseCode, ClusterName, DataLossReport, Plan, PlanState,
    Remedy, Role, RolloutDirection, SlotSet, StopReason,
};
use slotkeeper_driver::StopMode;

use super::*;
use crate::controller::{Cluster, Patch, Request, RequestKind};
use crate::state::fixture::{actor, command, create, id, import, plan};
use crate::state::{COMMAND_VERSION, State};

fn ids(numbers: impl IntoIterator<Item = u32>) -> Vec<ActionId> {
    numbers.into_iter().map(ActionId).collect()
}

fn failure(action: u32, message: &str) -> Cause {
    Cause::new(CauseCode::ActionFailed, message).for_action(ActionId(action))
}

fn waiting(action: u32) -> Cause {
    Cause::new(CauseCode::ActionWaiting, "starts in 20 s").for_action(ActionId(action))
}

/// Builds a running rollout with one wave per action.
fn record(kinds: Vec<ActionKind>, limits: impl FnOnce(&mut Limits)) -> PlanRecord {
    let mut state = State::default();
    for op in [create("main", DriverKind::Manual), import("main", &[("a", "0-8191"), ("b", "8192-16383"), ("c", "")])] {
        state.apply(&command(0, op)).outcome.unwrap();
    }
    let cluster = &state.clusters[&id::<ClusterName>("main")];
    let mut plan = plan(cluster, "p-1", &[]);
    plan.body.actions = (1..).zip(kinds).map(|(number, kind)| Action { id: ActionId(number), kind }).collect();
    plan.body.waves = plan.body.actions.iter().map(|action| vec![action.id]).collect();
    limits(&mut plan.limits);
    running(cluster, plan)
}

fn running(cluster: &Cluster, plan: Plan) -> PlanRecord {
    let rollout = Rollout::new(plan.id.clone(), actor("root", Role::Admin).principal, plan.created_at);
    let request = Arc::new(Request { kind: RequestKind::Change(Patch::default()), limits: None });
    let mut record = PlanRecord::new(cluster, cluster, Arc::new(plan), request, Arc::default(), COMMAND_VERSION);
    record.is_urgent = false;
    record.rollout = Some(rollout);
    record.force_state(PlanState::Running(Activity::Moving));
    record
}

fn move_slots(from: &str, to: &str, range: &str) -> ActionKind {
    ActionKind::MoveSlots { from: id(from), to: id(to), ranges: vec![id(range)] }
}

fn promote(shard: &str) -> ActionKind {
    ActionKind::Promote { shard: id(shard), from: id("old"), to: id("new") }
}

/// Sets the state of the actions, as of time 0.
fn set_actions(record: &mut PlanRecord, state: ActionState, actions: impl IntoIterator<Item = u32>) {
    let since = record.plan.created_at;
    let error = (state == ActionState::Failed).then(|| Cause::new(CauseCode::ActionFailed, "node-a: busy"));
    let rollout = record.rollout.as_mut().unwrap();
    for action in ids(actions) {
        let progress = ActionProgress {
            moved: SlotSet::new(),
            state,
            since,
            attempts: 1,
            error: error.clone(),
            came_from: None,
            merged_into: None,
            fence: None,
            by: None,
        };
        rollout.actions.insert(action, progress);
    }
}

fn with_windows(record: &PlanRecord) -> LocalProgress {
    let mut local = LocalProgress::new(0);
    local.windows = record.plan.limits.windows.as_slice().into();
    local
}

fn set_state(record: &mut PlanRecord, state: PlanState) {
    record.force_state(state);
    record.rollout.as_mut().unwrap().direction = match state {
        PlanState::Running(Activity::Aborting) | PlanState::Aborted => RolloutDirection::Abort,
        PlanState::Running(Activity::RollingBack) | PlanState::RolledBack => RolloutDirection::Rollback,
        _ => RolloutDirection::Forward,
    };
}

/// Updates `local` from the replicated record, then returns the scheduler's next step at `now_ms`.
fn step(record: &PlanRecord, local: &mut LocalProgress, now_ms: u64) -> RunnerStep {
    local.observe(record.state(), record.rollout.as_ref().unwrap(), now_ms, record.plan.created_at.plus_ms(now_ms));
    next_step(record, DriverKind::Manual, true, local, now_ms, Instant(0))
}

#[test]
fn batch_has_at_most_64_slots_unless_one_action_is_larger() {
    let five =
        |size: usize| (0..5).map(|n| move_slots("a", "c", &format!("{}-{}", n * 1000, n * 1000 + size - 1))).collect();
    let wide = |limits: &mut Limits| (limits.moves_per_source, limits.moves_per_target) = (99, 99);
    for (size, batch) in [(64, 1), (30, 2), (21, 3), (13, 4), (12, 5), (500, 1)] {
        let mut record = record(five(size), wide);
        assert_eq!(
            step(&record, &mut LocalProgress::new(0), 0),
            RunnerStep::Begin(ids(1..=batch)),
            "{size} slots per action"
        );
        set_actions(&mut record, ActionState::Begun, 1..=5);
        let mut local = LocalProgress::new(0);
        local.executed = ids(1..=5).into_iter().map(|id| (id, 0)).collect();
        assert_eq!(step(&record, &mut local, 0), RunnerStep::Finish(ids(1..=batch)));
    }
}

#[test]
fn actions_overtake_a_busy_shard_but_not_the_rate_limit() {
    let kinds = || vec![move_slots("a", "c", "0-3"), move_slots("a", "c", "4-7"), move_slots("b", "c", "9000-9003")];
    let tight = record(kinds(), |limits| (limits.moves_per_source, limits.moves_per_target) = (1, 2));
    assert_eq!(step(&tight, &mut LocalProgress::new(0), 0), RunnerStep::Begin(ids([1, 3])));
    let paced = record(kinds(), |limits| (limits.moves_per_source, limits.slots_per_second) = (9, Some(8)));
    let mut local = LocalProgress::new(0);
    assert_eq!(step(&paced, &mut local, 0), RunnerStep::Wait(Some(500)), "4 slots at 8 a second");
    assert_eq!(step(&paced, &mut local, 500), RunnerStep::Begin(ids([1])));
    let mut throttled = paced;
    throttled.rollout.as_mut().unwrap().slots_per_second = Some(2);
    assert_eq!(step(&throttled, &mut LocalProgress::new(0), 0), RunnerStep::Wait(Some(2000)));
}

#[test]
fn redis_shard_never_imports_and_exports_concurrently() {
    let kinds = vec![move_slots("a", "c", "0-3"), move_slots("c", "b", "9000-9003"), move_slots("b", "a", "8192-8195")];
    let mut record = record(kinds, |_| {});
    let step = |record: &PlanRecord, driver| next_step(record, driver, true, &mut LocalProgress::new(0), 0, Instant(0));
    assert_eq!(step(&record, DriverKind::Cache), RunnerStep::Begin(ids([1, 2, 3])));
    assert_eq!(step(&record, DriverKind::Redis), RunnerStep::Begin(ids([1])));
    set_actions(&mut record, ActionState::Done, [1]);
    assert_eq!(step(&record, DriverKind::Redis), RunnerStep::Begin(ids([2])));
    set_actions(&mut record, ActionState::Done, [2]);
    assert_eq!(step(&record, DriverKind::Redis), RunnerStep::Begin(ids([3])));
}

#[test]
fn promotion_precedes_moves_and_reverts_after_them() {
    let wide = |limits: &mut Limits| limits.moves_per_source = 9;
    let mut record = record(vec![promote("a"), move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], wide);
    assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Begin(ids([1, 3])));
    set_actions(&mut record, ActionState::Done, [1]);
    assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Begin(ids([2, 3])));
    set_actions(&mut record, ActionState::Done, [2]);
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Begin(ids([2])));
    set_actions(&mut record, ActionState::Reverted, [2]);
    assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Begin(ids([1])));
}

#[test]
fn election_shares_its_epoch_with_no_other_action() {
    let mut record = record(vec![promote("a"), promote("d"), move_slots("b", "c", "9000-9003")], |_| {});
    let next = |record: &PlanRecord| {
        let mut local = LocalProgress::new(0);
        local.executing.extend(record.rollout.as_ref().unwrap().in_flight());
        next_step(record, DriverKind::Redis, true, &mut local, 0, Instant(0))
    };
    assert_eq!(next(&record), RunnerStep::Begin(ids([1])));
    set_actions(&mut record, ActionState::Begun, [1]);
    assert_eq!(next(&record), RunnerStep::Wait(None));
    set_actions(&mut record, ActionState::Done, [1]);
    assert_eq!(next(&record), RunnerStep::Begin(ids([2])));
    set_actions(&mut record, ActionState::Begun, [3]);
    assert_eq!(next(&record), RunnerStep::Wait(None));
}

#[test]
fn rollback_reverses_the_waves_and_respects_limits() {
    let kinds = vec![
        move_slots("a", "c", "0-3"),
        move_slots("a", "c", "4-7"),
        move_slots("a", "c", "8-11"),
        move_slots("b", "c", "9000-9003"),
    ];
    let mut record = record(kinds, |limits| (limits.moves_per_source, limits.moves_per_target) = (2, 1));
    set_actions(&mut record, ActionState::Done, [1, 2]);
    set_actions(&mut record, ActionState::Begun, [3]);
    set_actions(&mut record, ActionState::Failed, [4]);
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    let mut local = LocalProgress::new(0);
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Execute(ids([3])), "actions in flight finish first");
    local.executing.extend(ids([3]));
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Begin(ids([2])), "shard a accepts one move at a time");
}

#[test]
fn restored_rollout_waits_for_an_operator() {
    let mut record = record(vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], |_| {});
    set_actions(&mut record, ActionState::Begun, [1]);
    for state in [
        PlanState::Stopped(StopReason::Paused),
        PlanState::Stopped(StopReason::Blocked),
        PlanState::Running(Activity::Aborting),
        PlanState::Running(Activity::RollingBack),
    ] {
        set_state(&mut record, state);
        record.force_state(PlanState::Stopped(StopReason::Restored));
        assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Wait(None), "{state:?}");
        record.force_state(state);
        assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Execute(ids([1])), "{state:?}");
    }
}

#[test]
fn transient_error_gets_five_attempts_with_backoff() {
    let mut record = record(vec![move_slots("a", "c", "0-3")], |_| {});
    set_actions(&mut record, ActionState::Begun, [1]);
    let (mut local, mut now, mut pauses) = (LocalProgress::new(0), 0, Vec::new());
    loop {
        match step(&record, &mut local, now) {
            RunnerStep::Execute(_) => local.retry_later(ActionId(1), failure(1, "node-a: busy"), now),
            RunnerStep::Wait(Some(ms)) => {
                pauses.push(ms);
                now += ms;
            }
            other => {
                let cause = Cause { may_pass: true, ..failure(1, "node-a: busy (5 attempts)") };
                assert_eq!(other, RunnerStep::Fail(ActionId(1), cause));
                break;
            }
        }
    }
    assert_eq!(pauses, [250, 500, 1000, 2000]);
    set_actions(&mut record, ActionState::Failed, [1]);
    let RunnerStep::Block(cause) = step(&record, &mut local, now) else { panic!("not blocked") };
    assert_eq!(cause, failure(1, "move a -> c failed: node-a: busy"));
}

#[test]
fn blocked_only_when_nothing_else_can_proceed() {
    let mut record = record(vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], |_| {});
    set_actions(&mut record, ActionState::Failed, [1]);
    assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Begin(ids([2])));
    set_actions(&mut record, ActionState::Begun, [2]);
    let mut local = LocalProgress::new(0);
    local.executing.extend(ids([2]));
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Wait(None));
    set_actions(&mut record, ActionState::Done, [2]);
    assert!(matches!(step(&record, &mut local, 0), RunnerStep::Block(_)));
}

/// While a rejected promotion is retried, actions that do not depend on it proceed. The rollout blocks when the retries
/// are exhausted.
#[test]
fn rejected_action_delays_only_its_dependents() {
    let rejection = failure(1, "the primary changed").with_remedy(Remedy::AbortAndProposeRest);
    let kinds = vec![promote("a"), move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")];
    let mut record = record(kinds, |_| {});
    let (mut local, mut now) = (LocalProgress::new(0), 0);
    assert_eq!(step(&record, &mut local, now), RunnerStep::Begin(ids([1, 3])));
    local.defer(ActionId(1), rejection.clone(), now);
    assert_eq!(step(&record, &mut local, now), RunnerStep::Begin(ids([3])));
    set_actions(&mut record, ActionState::Done, [3]);
    let mut tries = 1;
    let cause = loop {
        match step(&record, &mut local, now) {
            RunnerStep::Wait(Some(wait_ms)) => now += wait_ms,
            RunnerStep::Begin(actions) => {
                assert_eq!(actions, ids([1]));
                tries += 1;
                local.defer(ActionId(1), rejection.clone(), now);
            }
            RunnerStep::Block(cause) => break cause,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((tries, now), (ATTEMPTS_MAX, 15_000));
    assert_eq!(cause, failure(1, "cannot begin: the primary changed").with_remedy(Remedy::AbortAndProposeRest));
    // Resuming retries the action.
    set_state(&mut record, PlanState::Stopped(StopReason::Paused));
    step(&record, &mut local, now);
    set_state(&mut record, PlanState::Running(Activity::Moving));
    assert_eq!(step(&record, &mut local, now), RunnerStep::Begin(ids([1])));
}

#[test]
fn driver_abort_does_not_interrupt_a_later_rollback() {
    let mut record = record(vec![move_slots("a", "c", "0-3")], |_| {});
    set_actions(&mut record, ActionState::Done, [1]);
    let mut local = LocalProgress::new(0);
    let cause = Cause::new(CauseCode::UnsafeToContinue, "the lost node restarted");
    local.abort_request = Some(cause.clone());
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Abort(cause.clone()));
    set_state(&mut record, PlanState::Running(Activity::Aborting));
    step(&record, &mut local, 0);
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Begin(ids([1])));
    // An abort request that arrives during the rollback, from an action that was already in flight, is ignored too.
    local.abort_request = Some(cause);
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Begin(ids([1])));
}

#[test]
fn failed_promotion_blocks_despite_pending_dependents() {
    let mut record = record(vec![promote("a"), move_slots("a", "c", "0-3")], |_| {});
    set_actions(&mut record, ActionState::Failed, [1]);
    let RunnerStep::Block(cause) = step(&record, &mut LocalProgress::new(0), 0) else { panic!("not blocked") };
    assert_eq!(cause, failure(1, "promotion of new in a failed: node-a: busy"));
}

#[test]
fn failure_does_not_block_while_actions_are_rate_limited() {
    let kinds = vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")];
    let mut record = record(kinds, |limits| limits.slots_per_second = Some(1));
    set_actions(&mut record, ActionState::Failed, [1]);
    assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Wait(Some(4000)));
}

#[test]
fn overlap_survives_leader_changes_and_clock_jumps() {
    let mut record = record(vec![move_slots("a", "c", "0-3")], |limits| limits.overlap_ms = 1000);
    set_actions(&mut record, ActionState::Begun, [1]);
    let begun = record.plan.created_at;
    let decide = |record: &PlanRecord, local: &mut LocalProgress, now_ms, now| {
        local.observe(record.state(), record.rollout.as_ref().unwrap(), now_ms, now);
        local.executed.insert(ActionId(1), now_ms);
        next_step(record, DriverKind::Cache, true, local, now_ms, Instant(0))
    };
    let mut local = LocalProgress::new(0);
    assert_eq!(
        decide(&record, &mut local, 5_000, begun.plus_ms(400)),
        RunnerStep::Wait(Some(600)),
        "an earlier leader began it"
    );
    // The wall clock jumps back a day and then forward. Only the monotonic clock counts.
    assert_eq!(decide(&record, &mut local, 5_300, Instant(begun.0 - 86_400_000)), RunnerStep::Wait(Some(300)));
    assert_eq!(decide(&record, &mut local, 5_600, begun), RunnerStep::Finish(ids([1])));
    assert_eq!(
        decide(&record, &mut LocalProgress::new(0), 0, begun.plus_ms(700)),
        RunnerStep::Wait(Some(300)),
        "a new leader"
    );
}

#[test]
fn external_mover_rollout_ends_after_its_last_action() {
    let mut record = record(vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], |_| {});
    let decide =
        |record: &PlanRecord| next_step(record, DriverKind::Manual, false, &mut LocalProgress::new(0), 0, Instant(0));
    assert_eq!(decide(&record), RunnerStep::Wait(None));
    set_actions(&mut record, ActionState::Begun, [1, 2]);
    assert_eq!(decide(&record), RunnerStep::Wait(None));
    set_actions(&mut record, ActionState::Failed, [1]);
    set_actions(&mut record, ActionState::Done, [2]);
    assert_eq!(decide(&record), RunnerStep::Block(failure(1, "move a -> c failed: node-a: busy")));
    set_actions(&mut record, ActionState::Done, [1]);
    assert_eq!(decide(&record), RunnerStep::Complete);
    set_state(&mut record, PlanState::Stopped(StopReason::Paused));
    assert_eq!(decide(&record), RunnerStep::Wait(None));
}

#[test]
fn paused_blocked_and_aborting_begin_nothing() {
    for state in [
        PlanState::Stopped(StopReason::Paused),
        PlanState::Stopped(StopReason::Blocked),
        PlanState::Running(Activity::Aborting),
    ] {
        let mut record = record(vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], |_| {});
        set_state(&mut record, state);
        assert_eq!(step(&record, &mut LocalProgress::new(0), 0), RunnerStep::Wait(None));
        set_actions(&mut record, ActionState::Begun, [1]);
        assert_eq!(
            step(&record, &mut LocalProgress::new(0), 0),
            RunnerStep::Execute(ids([1])),
            "actions in flight finish"
        );
    }
}

#[test]
fn time_windows_restrict_new_actions_but_not_rollbacks() {
    // 1970-01-01 was a Thursday.
    let window = || vec!["thu 10:00-11:00".parse().unwrap()];
    let mut record =
        record(vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], |l| l.windows = window());
    let at = |hour: u64, minute: u64| Instant((hour * 60 + minute) * 60_000);
    let decide =
        |record: &PlanRecord, now| next_step(record, DriverKind::Manual, true, &mut with_windows(record), 0, now);
    assert_eq!(decide(&record, at(9, 0)), RunnerStep::Wait(Some(WINDOW_POLL_MS)), "the wall clock may be adjusted");
    assert_eq!(decide(&record, Instant(at(9, 59).0 + 55_000)), RunnerStep::Wait(Some(5_000)));
    assert_eq!(decide(&record, at(10, 0)), RunnerStep::Begin(ids([1, 2])));
    assert_eq!(decide(&record, at(11, 0)), RunnerStep::Wait(Some(WINDOW_POLL_MS)));
    set_actions(&mut record, ActionState::Begun, [1]);
    assert_eq!(decide(&record, at(11, 0)), RunnerStep::Execute(ids([1])), "actions in flight continue");
    set_actions(&mut record, ActionState::Done, [1]);
    set_actions(&mut record, ActionState::Failed, [2]);
    assert!(matches!(decide(&record, at(11, 0)), RunnerStep::Block(_)), "nothing waits for the window");
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    assert_eq!(decide(&record, at(11, 0)), RunnerStep::Begin(ids([1])));
}

#[test]
fn ending_rollout_reports_one_cause_at_a_time() {
    let kinds = || vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")];
    let mut record = record(kinds(), |_| {});
    set_actions(&mut record, ActionState::Done, [1]);
    set_actions(&mut record, ActionState::Reverting, [2]);
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    let mut local = LocalProgress::new(0);
    local.observe(record.state(), record.rollout.as_ref().unwrap(), 0, record.plan.created_at);
    local.executing.insert(ActionId(2));
    local.defer(ActionId(1), failure(1, "shard is down"), 0);
    local.action_wait = Some(waiting(2));
    let RunnerStep::Block(reported) = step(&record, &mut local, 1) else { panic!("no cause was reported") };
    assert_eq!(reported, failure(1, "shard is down"));
    local.last_block = Some(reported);
    assert!(matches!(step(&record, &mut local, 2), RunnerStep::Wait(_)));
    // An abort reverts nothing, so the failed revert no longer matters.
    set_state(&mut record, PlanState::Running(Activity::Aborting));
    assert_eq!(step(&record, &mut local, 3), RunnerStep::Block(waiting(2)));
}

#[test]
fn resume_discards_earlier_causes() {
    let mut record = record(vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], |_| {});
    set_state(&mut record, PlanState::Stopped(StopReason::Blocked));
    let mut local = LocalProgress::new(0);
    step(&record, &mut local, 0);
    local.block_request = Some(failure(2, "disk full"));
    local.last_block = Some(Cause::new(CauseCode::VerificationFailed, "a slot is open"));
    set_state(&mut record, PlanState::Running(Activity::Moving));
    assert!(matches!(step(&record, &mut local, 1), RunnerStep::Begin(_)));
    assert_eq!(local.last_block, None, "the cause can be reported again");
}

#[test]
fn at_most_64_slots_are_repaired_at_a_time() {
    let repair = |slot| ActionKind::RepairSlot { slot: slotkeeper_core::domain::Slot::at(slot), owner: id("a") };
    let step = |record: &PlanRecord, local: &mut LocalProgress| {
        next_step(record, DriverKind::Redis, true, local, 0, Instant(0))
    };
    let mut record = record((0..100).map(repair).collect(), |_| {});
    assert_eq!(step(&record, &mut LocalProgress::new(0)), RunnerStep::Begin(ids(1..=64)));
    set_actions(&mut record, ActionState::Begun, 1..=64);
    set_actions(&mut record, ActionState::Done, 1..=3);
    let mut local = LocalProgress::new(0);
    local.executing.extend(ids(4..=64));
    assert_eq!(step(&record, &mut local), RunnerStep::Begin(ids(65..=67)));
    // The concurrency limit is lower in large clusters, where querying every primary needs more memory.
    assert_eq!(
        [(3, 6), (100, 200), (500, 1000), (4000, 8000)].map(|(all, nodes)| surveys_max(all, nodes)),
        [64, 64, 4, 1]
    );
    local.surveys_max = 62;
    assert_eq!(step(&record, &mut local), RunnerStep::Begin(ids([65])));
}

#[test]
fn assignments_precede_repairs_and_repairs_precede_moves() {
    let assign = ActionKind::AssignSlots { from: Some(id("a")), to: id("c"), ranges: vec![id("0-3")] };
    let repair = ActionKind::RepairSlot { slot: slotkeeper_core::domain::Slot::at(9000), owner: id("b") };
    let mut record = record(vec![move_slots("b", "c", "9000-9003"), assign, repair], |_| {});
    for next in [2, 3, 1] {
        let step = next_step(&record, DriverKind::Redis, true, &mut LocalProgress::new(0), 0, Instant(0));
        assert_eq!(step, RunnerStep::Begin(ids([next])));
        set_actions(&mut record, ActionState::Done, [next]);
    }
}

#[test]
fn repairs_respect_the_rate_limit() {
    let repair = |slot| ActionKind::RepairSlot { slot: slotkeeper_core::domain::Slot::at(slot), owner: id("a") };
    let record = record((0..100).map(repair).collect(), |limits| limits.slots_per_second = Some(8));
    let step =
        |local: &mut LocalProgress, now_ms| next_step(&record, DriverKind::Redis, true, local, now_ms, Instant(0));
    let mut local = LocalProgress::new(0);
    assert_eq!(step(&mut local, 0), RunnerStep::Wait(Some(125)), "one slot at 8 a second");
    assert_eq!(step(&mut local, 500), RunnerStep::Begin(ids(1..=4)));
}

/// Retrying the revert cannot succeed, and each attempt would add two audit records.
#[test]
fn failed_revert_of_an_assignment_is_not_retried() {
    let assign = ActionKind::AssignSlots { from: None, to: id("a"), ranges: vec![id("0-3")] };
    let mut record = record(vec![assign, move_slots("b", "c", "9000-9003")], |_| {});
    set_actions(&mut record, ActionState::Done, [1, 2]);
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    let (mut local, day_ms) = (LocalProgress::new(0), 24 * 3600 * 1000);
    let step =
        |local: &mut LocalProgress, now_ms| next_step(&record, DriverKind::Redis, true, local, now_ms, Instant(0));
    assert_eq!(step(&mut local, 0), RunnerStep::Begin(ids([2, 1])));
    for id in ids([1, 2]) {
        local.defer(id, failure(id.0, "cannot revert"), 0);
    }
    local.last_block = Some(failure(1, "cannot revert"));
    assert_eq!(step(&mut local, day_ms), RunnerStep::Begin(ids([2])), "only the move is retried");
}

/// The data loss report arrives while the `Begin` of action 2 is being committed.
#[test]
fn data_loss_cancels_begun_actions_that_were_not_dispatched() {
    let mut record = record(vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], |_| {});
    set_actions(&mut record, ActionState::Begun, [1, 2]);
    let slots = [slotkeeper_core::domain::Slot::at(0)].into_iter().collect();
    let report = DataLossReport::new(slots, Cause::new(CauseCode::DataLoss, "a key is missing"));
    let mut local = LocalProgress::new(0);
    local.executed.insert(ActionId(1), 0);
    local.undispatched.insert(ActionId(2));
    local.data_loss = Some(report.clone());
    assert_eq!(step(&record, &mut local, 0), RunnerStep::ReportDataLoss(report));
    record.rollout.as_mut().unwrap().data_loss.reports.extend(local.data_loss.take());
    set_state(&mut record, PlanState::Stopped(StopReason::Blocked));
    assert!(matches!(step(&record, &mut local, 0), RunnerStep::Fail(ActionId(2), _)));
    set_actions(&mut record, ActionState::Failed, [2]);
    local.abort_request = Some(Cause::new(CauseCode::UnsafeToContinue, "the lost node restarted"));
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Finish(ids([1])), "the driver cannot abort the rollout");
}

/// The runner asks the servers about an outage before it commits a failure. An operator can resume in that time.
#[test]
fn resume_covers_a_failure_that_is_committed_after_it() {
    for was_dispatched in [false, true] {
        let mut record = record(vec![move_slots("a", "c", "0-3")], |_| {});
        set_actions(&mut record, ActionState::Begun, [1]);
        let slots = [slotkeeper_core::domain::Slot::at(0)].into_iter().collect();
        let report = DataLossReport::new(slots, Cause::new(CauseCode::DataLoss, "a key is missing"));
        record.rollout.as_mut().unwrap().data_loss.reports.push(report);
        set_state(&mut record, PlanState::Stopped(StopReason::Blocked));
        let mut local = LocalProgress::new(0);
        if was_dispatched {
            local.failed.insert(ActionId(1), Cause::new(CauseCode::ActionFailed, "the target has restarted"));
        } else {
            local.undispatched.insert(ActionId(1));
        }
        assert!(matches!(step(&record, &mut local, 0), RunnerStep::Fail(ActionId(1), _)));

        record.rollout.as_mut().unwrap().data_loss.acknowledged = 1;
        set_state(&mut record, PlanState::Running(Activity::Moving));
        set_actions(&mut record, ActionState::Failed, [1]);
        local.undispatched.clear();
        assert_eq!(step(&record, &mut local, 0), RunnerStep::Retry);
        record.rollout.as_mut().unwrap().actions.forget_failed();
        assert_eq!(step(&record, &mut local, 0), RunnerStep::Begin(ids([1])));

        set_actions(&mut record, ActionState::Failed, [1]);
        assert!(matches!(step(&record, &mut local, 0), RunnerStep::Block(_)), "a later failure needs another resume");
    }
}

#[test]
fn paused_rollout_reports_an_incomplete_action() {
    let mut record = record(vec![move_slots("a", "c", "0-3"), move_slots("b", "c", "9000-9003")], |_| {});
    set_actions(&mut record, ActionState::Begun, [1, 2]);
    set_state(&mut record, PlanState::Stopped(StopReason::Paused));
    record.rollout.as_mut().unwrap().reason = Some("lunch".to_owned());
    let mut local = LocalProgress::new(0);
    local.executing.extend(ids([1, 2]));
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Wait(None));
    let cause = failure(2, "slot 9000 is open");
    local.incomplete.insert(ActionId(2), cause.clone());
    assert_eq!(step(&record, &mut local, 0), RunnerStep::SetCause(Some(cause.clone())));
    record.rollout.as_mut().unwrap().cause = Some(cause);
    local.action_wait = Some(waiting(1));
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Wait(None), "only one cause is reported");
    (local.action_wait, local.incomplete) = (None, BTreeMap::new());
    assert_eq!(step(&record, &mut local, 0), RunnerStep::SetCause(None));
}

#[test]
fn many_failing_reverts_do_not_flood_the_audit_log() {
    let kinds = (0..50).map(|n| move_slots("a", "c", &format!("{n}-{n}"))).collect();
    let mut record = record(kinds, |_| {});
    set_actions(&mut record, ActionState::Done, 1..=50);
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    let (mut local, mut now_ms, mut records) = (LocalProgress::new(0), 0, 0);
    while now_ms < 24 * 3600 * 1000 {
        match step(&record, &mut local, now_ms) {
            RunnerStep::Begin(actions) => {
                records += 1 + actions.len();
                for id in actions {
                    local.defer(id, failure(id.0, "shard is down"), now_ms);
                }
            }
            RunnerStep::Block(cause) => local.last_block = Some(cause),
            RunnerStep::Wait(Some(wait_ms)) => now_ms += wait_ms.max(1),
            other => panic!("{other:?}"),
        }
    }
    assert!(records < 65_536 / 3, "{records} audit records in one day; the log keeps 65,536");
}

#[test]
fn successful_revert_resets_the_backoff_of_the_others() {
    let kinds = (0..50).map(|n| move_slots("a", "c", &format!("{n}-{n}"))).collect();
    let mut record = record(kinds, |_| {});
    set_actions(&mut record, ActionState::Done, 1..=50);
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    let mut local = LocalProgress::new(0);
    for _ in 0..10 {
        (1..=50).for_each(|id| local.defer(ActionId(id), failure(id, "shard is down"), 0));
    }
    local.last_block = Some(Cause::new(CauseCode::ActionFailed, "shard is down"));
    set_actions(&mut record, ActionState::Reverted, [7]);
    let tried = loop {
        match step(&record, &mut local, 0) {
            RunnerStep::Begin(actions) => break actions,
            RunnerStep::Block(cause) => local.last_block = Some(cause),
            other => panic!("{other:?}"),
        }
    };
    assert!(!tried.is_empty() && !tried.contains(&ActionId(7)), "{tried:?}");
}

/// During an abort or a rollback, the driver may revert a partly applied action, so it is retried without waiting for
/// the backoff.
#[test]
fn abort_or_rollback_retries_incomplete_actions_immediately() {
    for state in [PlanState::Running(Activity::Aborting), PlanState::Running(Activity::RollingBack)] {
        let mut record = record(vec![move_slots("a", "c", "0-3")], |_| {});
        set_actions(&mut record, ActionState::Begun, [1]);
        set_state(&mut record, PlanState::Stopped(StopReason::Blocked));
        let mut local = LocalProgress::new(0);
        assert_eq!(step(&record, &mut local, 0), RunnerStep::Execute(ids([1])));
        for _ in 0..6 {
            local.mark_incomplete(ActionId(1), failure(1, "slot 0 is open"), 0);
        }
        // The runner has reported the stall.
        local.has_new_incomplete_error = false;
        assert_eq!(step(&record, &mut local, 0), RunnerStep::Wait(Some(5_000)));
        set_state(&mut record, state);
        assert_eq!(step(&record, &mut local, 1), RunnerStep::Execute(ids([1])), "{state:?}");
    }
}

#[test]
fn rollback_clears_its_cause_when_the_wait_is_over() {
    let mut record = record(vec![move_slots("a", "c", "0-3")], |_| {});
    set_actions(&mut record, ActionState::Reverting, [1]);
    set_state(&mut record, PlanState::Running(Activity::RollingBack));
    let mut local = LocalProgress::new(0);
    local.executing.insert(ActionId(1));
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Wait(None));
    local.action_wait = Some(waiting(1));
    let RunnerStep::Block(reported) = step(&record, &mut local, 0) else { panic!("no cause was reported") };
    (local.last_block, local.action_wait) = (Some(reported), None);
    assert_eq!(step(&record, &mut local, 0), RunnerStep::SetCause(None));
    // Open slots stay reported until the next verification.
    local.last_block = Some(Cause::new(CauseCode::SlotsOpen, "a slot is open"));
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Wait(None));
}

#[test]
fn merged_moves_fit_the_duration_and_every_limit() {
    const MIB: u64 = 1 << 20;
    let moves = || (0..20).map(|n| move_slots("a", "c", &format!("{}-{}", n * 64, n * 64 + 63))).collect::<Vec<_>>();
    // Each action moves 64 MiB. The previous transfer also moved 64 MiB and took `ms` milliseconds.
    let merged = |record: &PlanRecord, ms: u64, known_slots: u16, max_bytes: u64| {
        let (rollout, mut local) = (record.rollout.as_ref().unwrap(), LocalProgress::new(0));
        local.rate_limiter.fill(1000, rollout.slots_per_second, 64);
        let duration = std::time::Duration::from_millis(ms);
        let transfer = slotkeeper_driver::Transfer { route: (id("a"), id("c")), bytes: 64 * MIB, duration };
        local.transfers.insert(transfer.route.clone(), transfer);
        let candidates = MergeCandidates::find(&record.plan, rollout, &mut local, ActionId(1)).unwrap();
        assert!(MergeCandidates::find(&record.plan, rollout, &mut local, ActionId(1)).is_none(), "no new transfer");
        candidates.select(&(0..known_slots).map(|slot| (slot, MIB)).collect(), max_bytes)
    };
    let mut plain = record(moves(), |_| {});
    assert_eq!(merged(&plain, 1, 2000, u64::MAX), ids(1..=16), "1024 slots");
    assert_eq!(merged(&plain, 1000, 2000, u64::MAX), ids(1..=5), "five seconds");
    assert_eq!(merged(&plain, 1, 2000, 200 * MIB), ids(1..=3), "the policy's size");
    assert_eq!(merged(&plain, 1, 191, u64::MAX), ids(1..=2), "slots of unknown size");
    plain.rollout.as_mut().unwrap().slots_per_second = Some(300);
    assert_eq!(merged(&plain, 1, 2000, u64::MAX), ids(1..=4), "one second of the throttle");
    let limited = record(moves(), |limits| limits.bytes_per_second = Some(400 * MIB));
    assert_eq!(merged(&limited, 1, 2000, u64::MAX), ids(1..=6), "one second of the byte rate");
    let mut mixed = moves();
    (mixed[1], mixed[3]) = (move_slots("b", "c", "9000"), move_slots("c", "b", "9001"));
    assert_eq!(merged(&record(mixed, |_| {}), 1, 2000, u64::MAX), ids([1, 3]), "the target exports first");
}

fn requested_stop(record: &PlanRecord, local: &mut LocalProgress, now: Instant) -> Option<StopMode> {
    let rollout = record.rollout.as_ref().unwrap();
    local.observe(record.state(), rollout, 0, now);
    request_stops(record, rollout, local, 0, now);
    local.stop_signals[&ActionId(1)].mode()
}

#[test]
fn move_in_flight_stops_when_it_could_not_begin() {
    use ActionState::{Begun, Reverting};
    use StopMode::{CancelTransfer, FinishTransfer, GiveUp};
    // The Unix epoch began on a Thursday.
    let open = Instant(3_599_999);
    let closed = Instant(3_600_000);
    for (state, action, now, expected) in [
        (PlanState::Running(Activity::Moving), Begun, open, None),
        (PlanState::Running(Activity::Moving), Begun, closed, Some(FinishTransfer)),
        (PlanState::Stopped(StopReason::Blocked), Begun, open, Some(FinishTransfer)),
        (PlanState::Running(Activity::Pausing), Begun, open, Some(CancelTransfer)),
        (PlanState::Running(Activity::Aborting), Begun, open, Some(GiveUp)),
        (PlanState::Running(Activity::Aborting), Reverting, open, Some(GiveUp)),
        (PlanState::Running(Activity::RollingBack), Begun, open, Some(CancelTransfer)),
        (PlanState::Running(Activity::RollingBack), Reverting, closed, None),
    ] {
        let mut record =
            record(vec![move_slots("a", "c", "0-63")], |limits| limits.windows = vec![id("thu 00:00-01:00")]);
        set_state(&mut record, state);
        set_actions(&mut record, action, [1]);
        assert_eq!(requested_stop(&record, &mut with_windows(&record), now), expected, "{state:?} {action:?}");
    }
}

#[test]
fn lower_rate_stops_a_move_and_delays_only_its_rest() {
    let mut record = record(vec![move_slots("a", "c", "0-63")], |_| {});
    set_actions(&mut record, ActionState::Begun, [1]);
    let mut local = LocalProgress::new(0);
    local.rate_limiter.refund(64);
    for (rate, expected) in [(10, None), (20, None), (2, Some(StopMode::FinishTransfer))] {
        record.rollout.as_mut().unwrap().slots_per_second = Some(rate);
        assert_eq!(requested_stop(&record, &mut local, Instant(0)), expected);
    }
    let actions = &mut record.rollout.as_mut().unwrap().actions;
    let moved = SlotSet::from_ranges([id("0-53")]).unwrap();
    let stopped = ActionProgress { state: ActionState::Stopped, moved, ..actions[&ActionId(1)].clone() };
    actions.insert(ActionId(1), stopped);
    assert_eq!(step(&record, &mut local, 0), RunnerStep::Wait(Some(5000)), "10 slots at 2 a second");
    assert_eq!(step(&record, &mut local, 5000), RunnerStep::Begin(ids([1])));
}
