//! Tests the next step for each task state.

use super::*;

const TARGET: &str = "00000000000000000000000000000000000000aa";
/// Another node of the target shard.
const FORMER_PRIMARY: &str = "00000000000000000000000000000000000000bb";

fn set(text: &str) -> SlotSet {
    slots(text).unwrap()
}

fn task(id: &str, text: &str, state: &str, message: &str) -> MigrationTask {
    let (source, target) = ("00".repeat(20), TARGET.to_owned());
    MigrationTask {
        id: id.to_owned(),
        slots: set(text),
        source,
        target,
        state: state.to_owned(),
        message: message.to_owned(),
        retries: 0,
    }
}

fn next_step(
    dialect: Dialect,
    remaining: &str,
    tasks: &[MigrationTask],
    failures: &mut Failures,
) -> Result<Next, String> {
    next_step_with(dialect, (remaining, ""), tasks, failures)
}

fn next_step_with(
    dialect: Dialect,
    (remaining, unconfirmed): (&str, &str),
    tasks: &[MigrationTask],
    failures: &mut Failures,
) -> Result<Next, String> {
    let (slots, members) = (set("0-9"), [TARGET, FORMER_PRIMARY].map(|id| NodeId::new(id).unwrap()));
    let request =
        MigrationRequest { dialect, slots: &slots, target: &members[0], members: &members, failures_max: FAILURES_MAX };
    request.next(&PendingSlots { remaining: set(remaining), unconfirmed: set(unconfirmed) }, tasks, failures)
}

#[test]
fn only_ownership_completes_a_migration() {
    for (dialect, busy, ended) in
        [(Dialect::Valkey, "snapshotting", "success"), (Dialect::Redis, "streaming-buffer", "completed")]
    {
        let mut failures = Failures::default();
        assert_eq!(next_step(dialect, "0-9", &[], &mut failures), Ok(Next::Start));
        let tasks = [task("t", "0-9", busy, "")];
        assert_eq!(next_step(dialect, "0-9", &tasks, &mut failures), Ok(Next::Wait(busy.to_owned())));
        let tasks = [task("t", "0-9", ended, "")];
        assert_eq!(next_step_with(dialect, ("", "3"), &tasks, &mut failures), Ok(Next::Settle), "only one node agrees");
        assert_eq!(next_step_with(dialect, ("4", "3"), &[], &mut failures), Ok(Next::Settle), "no task is listed");
        assert_eq!(next_step(dialect, "0-9", &tasks, &mut failures), Ok(Next::Start), "the slots moved back");
        assert_eq!(next_step(dialect, "", &tasks, &mut failures), Ok(Next::Done));
        assert_eq!(next_step(dialect, "", &[], &mut failures), Ok(Next::Done), "tasks are forgotten at a restart");
    }
}

#[test]
fn unrelated_tasks_are_ignored() {
    let mut failures = Failures::default();
    let elsewhere = MigrationTask { target: "00".repeat(20), ..task("t", "0-9", "snapshotting", "") };
    let tasks = [task("t", "10-19", "failed", "x"), elsewhere];
    assert_eq!(next_step(Dialect::Valkey, "0-9", &tasks, &mut failures), Ok(Next::Start));
}

#[test]
fn task_to_former_primary_is_cancelled_without_failure() {
    let mut failures = Failures::default();
    let before = |text, state| [MigrationTask { target: FORMER_PRIMARY.to_owned(), ..task("t", text, state, "") }];
    let mut next = |text, state| next_step(Dialect::Valkey, "0-9", &before(text, state), &mut failures);
    assert_eq!(next("5-19", "snapshotting"), Ok(Next::Redirect));
    assert_eq!(next("5-19", "cancelled"), Ok(Next::Start));
    assert_eq!(next("10-19", "snapshotting"), Ok(Next::Start), "other slots");
    assert_eq!(failures, Failures::default());
}

#[test]
fn active_task_takes_precedence_then_newest() {
    let mut failures = Failures::default();
    // Servers list the newest task first.
    let named = |id: &str, state: &str| task(id, "0-9", state, id);
    let active = [named("c", "replicating"), named("b", "failed"), named("a", "success")];
    assert_eq!(next_step(Dialect::Valkey, "0-9", &active, &mut failures), Ok(Next::Wait("replicating: c".to_owned())));
    assert_eq!(failures, Failures::default());
    assert_eq!(next_step(Dialect::Valkey, "0-9", &active[1..], &mut failures), Ok(Next::Start));
    assert_eq!((failures.count, failures.message.as_str()), (1, "b"));
    let both_failed = [named("d", "failed"), named("b", "failed")];
    assert_eq!(next_step(Dialect::Valkey, "0-9", &both_failed, &mut failures), Ok(Next::Start));
    assert_eq!((failures.count, failures.message.as_str()), (2, "d"));
}

#[test]
fn repeatedly_missing_task_fails_the_action() {
    let mut failures = Failures::default();
    for n in 1..=5 {
        for _ in 0..2 {
            assert_eq!(next_step(Dialect::Redis, "0-9", &[], &mut failures), Ok(Next::Start), "no task was started");
            assert_eq!(failures.count, n - 1);
        }
        failures.requested = true;
        let active = [task("t", "0-9", "accumulate-buffer", "")];
        assert!(matches!(next_step(Dialect::Redis, "0-9", &active, &mut failures), Ok(Next::Wait(_))));
        let result = next_step(Dialect::Redis, "0-9", &[], &mut failures);
        if n < 5 {
            assert_eq!(result, Ok(Next::Start));
        } else {
            let reason = result.unwrap_err();
            assert!(reason.starts_with("atomic migration failed 5 times: the task has disappeared: "), "{reason}");
        }
    }
}

#[test]
fn snapshot_wait_may_last_but_is_not_progress() {
    for (dialect, state, sends, may_last) in [
        (Dialect::Valkey, "waiting-to-snapshot", false, true),
        (Dialect::Valkey, "snapshotting", true, true),
        (Dialect::Valkey, "waiting-to-pause", false, false),
        (Dialect::Redis, "init-rdbchannel", false, true),
        (Dialect::Redis, "accumulate-buffer", true, true),
        (Dialect::Redis, "failed", false, false),
    ] {
        assert_eq!((dialect.sends(state), dialect.may_last(state)), (sends, may_last), "{state}");
    }
}

#[test]
fn repeated_failure_reports_the_server_error() {
    let mut failures = Failures::default();
    for n in 1..=5 {
        let tasks = [task(&"t".repeat(n), "0-9", "failed", "Target node timed out")];
        let result = next_step(Dialect::Valkey, "0-9", &tasks, &mut failures);
        assert_eq!(next_step(Dialect::Valkey, "0-9", &tasks, &mut failures), result, "one task counts once");
        if n < 5 {
            assert_eq!(result, Ok(Next::Start));
        } else {
            assert_eq!(result.unwrap_err(), "atomic migration failed 5 times: failed: Target node timed out");
        }
    }
    let tasks = [task("tttttt", "0-9", "cancelled", "another reason")];
    assert_eq!(
        next_step(Dialect::Valkey, "0-9", &tasks, &mut failures),
        Err("atomic migration failed 6 times: cancelled: another reason".to_owned()),
        "alternating errors must not cause endless retries"
    );
}

#[test]
fn redis_retries_are_cancelled_at_the_failure_limit() {
    let mut failures = Failures::default();
    let retried = |retries, state| {
        let message = format!("Unable to connect (state: {state}, rdb_channel_state: none)");
        [MigrationTask { retries, ..task("t", "0-9", "failed", &message) }]
    };
    // The target retried ten times while the source was down.
    for retries in 10..14 {
        for _ in 0..2 {
            let Ok(Next::Wait(status)) = next_step(Dialect::Redis, "0-9", &retried(retries, retries), &mut failures)
            else {
                panic!("{retries}: {failures:?}")
            };
            assert!(status.starts_with("failed: Unable to connect"), "{status}");
        }
    }
    let reason = "the import failed 5 times: failed: Unable to connect (state: 14, rdb_channel_state: none)";
    let expected = Next::Cancel("t".to_owned(), reason.to_owned());
    assert_eq!(next_step(Dialect::Redis, "0-9", &retried(14, 14), &mut failures), Ok(expected));
    let canceled = [task("t", "0-9", "canceled", "")];
    let ended = Err("atomic migration failed 6 times: canceled".to_owned());
    assert_eq!(next_step(Dialect::Redis, "0-9", &canceled, &mut failures), ended);
}

#[test]
fn busy_redis_source_is_not_a_failure() {
    let mut failures = Failures::default();
    // Recorded from Redis 8.8.
    let message = "Main channel - Failed to sync with source node: Error reply to CLUSTER SYNCSLOTS SYNC from the source: \
                   -ERR Another ASM task is already in progress (state: syncslots-reply, rdb_channel_state: none)";
    for retries in 0..20 {
        let tasks = [MigrationTask { retries, ..task("t", "0-9", "failed", message) }];
        assert_eq!(
            next_step(Dialect::Redis, "0-9", &tasks, &mut failures),
            Ok(Next::Wait(format!("failed: {message}")))
        );
    }
    assert_eq!(failures, Failures::default());
}

#[test]
fn hand_over_states_are_recognized() {
    let tasks = |state| [task("t", "0-9", "success", ""), task("u", "90-99", state, "")];
    for (dialect, state, expected) in [
        (Dialect::Valkey, "waiting-to-pause", false),
        (Dialect::Valkey, "failover-paused", true),
        (Dialect::Valkey, "failover-granted", true),
        (Dialect::Redis, "failover-granted", false),
        (Dialect::Redis, "accumulate-buffer", false),
        (Dialect::Redis, "streaming-buffer", true),
        (Dialect::Redis, "wait-stream-eof", true),
        (Dialect::Redis, "takeover", true),
    ] {
        assert_eq!(dialect.hands_over(&tasks(state)), expected, "{state}");
    }
}

#[test]
fn slot_ranges_are_parsed_and_formatted() {
    assert_eq!(pairs(&set("0-5 7-7 16383")), [(0, 5), (7, 7), (16383, 16383)]);
    assert_eq!(pairs(&set("")), []);
    for wrong in ["5-1", "16384", "a", "1-", "-1", "1-2-3"] {
        assert!(slots(wrong).is_err(), "{wrong}");
    }
}
