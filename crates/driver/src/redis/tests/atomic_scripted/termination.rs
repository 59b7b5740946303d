//! Migrations that cannot complete: retries are bounded, and abandoned tasks do not remain on the servers.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{ActionKind, Continuation, Remedy, ShardId};
use tokio::time::{sleep, timeout};

use super::super::fenced::driver_with_lease_expiring_at;
use super::super::fixture::{TIMEOUT, abort, assert_unmoved, driver};
use super::{SOURCE, Shared, TARGET, job, migrate_atomically, start, task};
use crate::redis::protocol::atomic::Dialect;
use crate::redis::{ActionTimeouts, ConnectionPool, MethodSetting, Redis, RedisSettings, hints};
use crate::{Driver as _, DriverError, Job, Reason};

const DIALECTS: [Dialect; 2] = [Dialect::Valkey, Dialect::Redis];

/// Servers keep tasks only in memory, so a server that crashes on every attempt never lists a failed task. The driver
/// must count the missing tasks as failures, or it would retry forever.
#[tokio::test(flavor = "multi_thread")]
async fn disappearing_tasks_count_as_failed_attempts() {
    for dialect in DIALECTS {
        let fake = start(Some(dialect), |tasks, _, _| tasks.clear());
        let DriverError::Failed(reason) = migrate_atomically(&fake).await.unwrap_err() else {
            panic!("expected Failed")
        };
        assert!(reason.message.starts_with("atomic migration failed 5 times: the task has disappeared: "), "{reason}");
        assert_eq!(fake.lock().unwrap().commands.len(), 5);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ending_rollout_starts_no_task() {
    for dialect in DIALECTS {
        let fake = start(Some(dialect), |_, _, _| {});
        let job = abort(&job(&fake));
        driver(RedisSettings::default()).execute(&job).await.unwrap();
        assert_unmoved(&job, "0-3,5-9");
        assert_eq!(fake.lock().unwrap().commands, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_lease_starts_no_task() {
    for dialect in DIALECTS {
        let fake = start(Some(dialect), |_, _, _| {});
        let (driver, lease) = driver_with_lease_expiring_at("before-ask");
        let job = Job { lease, ..job(&fake) };
        let lease_expired = async {
            while job.lease.holds() {
                sleep(Duration::from_millis(10)).await;
            }
            sleep(Duration::from_millis(200)).await;
        };
        tokio::select! {
            result = driver.execute(&job) => panic!("{result:?}"),
            () = lease_expired => {}
        }
        assert_eq!(fake.lock().unwrap().commands, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_another_snapshot_is_reported() {
    let assert_reported = async |dialect: Dialect, state: &'static str| {
        let fake = start(Some(dialect), move |tasks, _, _| {
            for task in tasks {
                task.state = state;
            }
        });
        let (job, driver) = (job(&fake), driver(RedisSettings::default()));
        let first = async {
            tokio::select! {
                result = driver.execute(&job) => panic!("{result:?}"),
                () = job.progress.changed() => job.progress.first_waiting().unwrap().1,
            }
        };
        let message = timeout(TIMEOUT, first).await.unwrap();
        assert!(message.contains(&format!("the task is not progressing: {state}; hint: ")), "{message}");
    };
    tokio::join!(
        assert_reported(Dialect::Valkey, "waiting-to-snapshot"),
        assert_reported(Dialect::Redis, "init-rdbchannel")
    );
}

/// A healthy task can keep these states for long, but not forever.
#[tokio::test(flavor = "multi_thread")]
async fn endless_transfer_ends_the_attempt() {
    for (dialect, state) in [(Dialect::Valkey, "snapshotting"), (Dialect::Redis, "init-rdbchannel")] {
        let fake = start(Some(dialect), move |tasks, _, _| tasks.iter_mut().for_each(|task| task.state = state));
        let action_timeouts = ActionTimeouts { transfer: Duration::from_millis(300), ..ActionTimeouts::default() };
        let settings =
            RedisSettings { action_timeouts, migration_method: MethodSetting::Atomic, ..RedisSettings::default() };
        let driver = Redis::new(Arc::new(ConnectionPool::new(settings)));
        let result = timeout(TIMEOUT, driver.execute(&job(&fake))).await.unwrap();
        assert!(matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains(state)), "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_child_process_justifies_waiting_for_a_snapshot() {
    let fake = start(Some(Dialect::Valkey), |tasks, _, _| {
        for task in tasks {
            task.state = "waiting-to-snapshot";
        }
    });
    fake.lock().unwrap().has_child = true;
    let action_timeouts = ActionTimeouts { fork: Duration::from_millis(300), ..ActionTimeouts::default() };
    let settings =
        RedisSettings { action_timeouts, migration_method: MethodSetting::Atomic, ..RedisSettings::default() };
    let (job, driver) = (job(&fake), Redis::new(Arc::new(ConnectionPool::new(settings))));
    let mut attempt = driver.execute(&job);
    assert!(timeout(Duration::from_secs(2), &mut attempt).await.is_err(), "the source is saving");
    fake.lock().unwrap().has_child = false;
    let result = timeout(TIMEOUT, attempt).await.unwrap();
    assert!(
        matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("not progressing")),
        "{result:?}"
    );
}

/// Valkey 9.1 leaves the child of an export that fails during its snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn child_of_a_failed_export_is_reported_as_a_stall() {
    let fake = start(Some(Dialect::Valkey), |tasks, _, _| {
        for task in tasks {
            task.state = "waiting-to-snapshot";
        }
    });
    fake.lock().unwrap().has_child = true;
    fake.lock().unwrap().is_migration_child = true;
    let action_timeouts = ActionTimeouts { fork: Duration::from_millis(300), ..ActionTimeouts::default() };
    let settings =
        RedisSettings { action_timeouts, migration_method: MethodSetting::Atomic, ..RedisSettings::default() };
    let driver = Redis::new(Arc::new(ConnectionPool::new(settings)));
    let result = timeout(TIMEOUT, driver.execute(&job(&fake))).await.unwrap();
    assert!(matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("kill -USR1")), "{result:?}");
}

fn job_with_ranges(fake: &Shared, ranges: &[&str]) -> Job {
    let mut job = job(fake);
    let (from, to) = (ShardId::new(SOURCE).unwrap(), ShardId::new(TARGET).unwrap());
    let ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
    job.action.kind = ActionKind::MoveSlots { from, to, ranges };
    job
}

/// The action has to wait because Redis runs one task at a time.
#[tokio::test(flavor = "multi_thread")]
async fn queued_action_does_not_busy_poll_and_stops_on_abort() {
    let fake = start(Some(Dialect::Redis), |tasks, moved, _| {
        moved.insert(0);
        for task in tasks {
            task.state = "accumulate-buffer";
        }
    });
    let driver = Arc::new(driver(RedisSettings::default()));
    let (shared_driver, other) = (Arc::clone(&driver), job_with_ranges(&fake, &["1-3"]));
    let other = tokio::spawn(async move { shared_driver.execute(&other).await });
    while fake.lock().unwrap().commands.is_empty() {
        sleep(Duration::from_millis(10)).await;
    }
    let (job, before) = (job_with_ranges(&fake, &["0", "10"]), fake.lock().unwrap().polls);
    assert!(timeout(Duration::from_secs(1), driver.execute(&job)).await.is_err(), "the job must stay queued");
    let polls = fake.lock().unwrap().polls - before;
    assert!(polls < 100, "{polls} polls in one second");
    timeout(TIMEOUT, driver.execute(&abort(&job))).await.unwrap().unwrap();
    assert_unmoved(&job, "10");
    other.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_action_reports_no_problem() {
    let fake = start(Some(Dialect::Redis), |tasks, _, _| {
        for task in tasks {
            task.state = "accumulate-buffer";
        }
    });
    let driver = Arc::new(driver(RedisSettings::default()));
    let (shared_driver, other) = (Arc::clone(&driver), job_with_ranges(&fake, &["1-3"]));
    let other = tokio::spawn(async move { shared_driver.execute(&other).await });
    while fake.lock().unwrap().commands.is_empty() {
        sleep(Duration::from_millis(10)).await;
    }
    let job = job_with_ranges(&fake, &["10"]);
    let queued = async {
        tokio::select! {
            result = driver.execute(&job) => panic!("the job must stay queued: {result:?}"),
            () = sleep(2 * crate::redis::hints::REPORT_AFTER) => job.progress.first_waiting(),
        }
    };
    assert_eq!(queued.await, None);
    other.abort();
}

/// A new leader knows neither the target's capabilities nor the tasks that its predecessor started.
#[tokio::test(flavor = "multi_thread")]
async fn inherited_task_with_unreachable_target_is_cancelled_or_reported() {
    let run = async |dialect: Dialect| {
        let fake = start(Some(dialect), |_, _, _| {});
        fake.lock().unwrap().tasks.push(task(7, "0-3 5-9", "snapshotting"));
        let mut job = job(&fake);
        let shards = &mut Arc::make_mut(&mut job.topology).shards;
        // Nothing listens on this port.
        shards.iter_mut().find(|shard| shard.id.as_str() == TARGET).unwrap().primary.port = 1;
        let result = driver(RedisSettings::default()).execute(&job).await;
        let commands = fake.lock().unwrap().commands.clone();
        (result, commands)
    };
    let (valkey, redis) = tokio::join!(run(Dialect::Valkey), run(Dialect::Redis));
    assert!(matches!(valkey.0, Err(DriverError::Failed(_))), "{valkey:?}");
    assert_eq!(valkey.1, ["source: CLUSTER CANCELSLOTMIGRATIONS"]);
    // On Redis only the target can cancel the task.
    let expected = "is still migrating the slots: ";
    assert!(matches!(&redis.0, Err(DriverError::Incomplete(reason)) if reason.contains(expected)), "{redis:?}");
    assert_eq!(redis.1, [""; 0]);
}

/// A remedy must not suggest an immediate `rollout resume` while the rollout is running, aborting or rolling back,
/// because the command would be rejected.
#[tokio::test(flavor = "multi_thread")]
async fn remedy_matches_the_rollout_state() {
    let job = job(&start(None, |_, _, _| {}));
    let remedy = |error: DriverError| hints::add_continuation(&job, error).reason().remedy.clone();
    let full = || Reason::new("target is full", Remedy::FreeMemory);
    let big = || Reason::new("key is too large", hints::big_key());
    let free_memory = |continuation| Some(Remedy::FreeMemory.then(continuation));
    let shrink_key = |continuation| Some(Remedy::ShrinkKey.then(continuation).or(Remedy::AcceptBigKey));
    assert_eq!(remedy(DriverError::Incomplete(full())), free_memory(Continuation::RolloutContinues));
    assert_eq!(remedy(DriverError::Pause(big())), shrink_key(Continuation::Resume));
    assert_eq!(remedy(DriverError::Failed(full())), free_memory(Continuation::ResumeLater));
    assert_eq!(remedy(DriverError::Failed(big())), shrink_key(Continuation::ResumeLater));

    // The rollout is aborted while the action runs.
    job.progress.mark_ending();
    assert_eq!(remedy(DriverError::Incomplete(full())), free_memory(Continuation::RolloutEnds));
    assert_eq!(hints::add_continuation(&job, DriverError::Failed(full())), DriverError::Failed(full()));
    assert_eq!(remedy(DriverError::Incomplete(big())), shrink_key(Continuation::RolloutEnds));
    assert_eq!(remedy(DriverError::Failed(big())), None);
}

/// The source has resumed writes after its task failed, and the target takes the slots all the same.
#[tokio::test(flavor = "multi_thread")]
async fn hand_over_after_the_source_gave_up_is_reported() {
    for (state, expected) in [("canceled", Some("5-9".to_owned())), ("completed", None)] {
        let fake = start(Some(Dialect::Redis), |_, moved, _| moved.extend(super::job_slots()));
        fake.lock().unwrap().exports = vec![task(1, "0-3 5-9", state), task(2, "0-3", "completed")];
        let job = job(&fake);
        driver(RedisSettings::default()).execute(&job).await.unwrap();
        assert_eq!(job.progress.pending_data_loss().map(|report| report.slots.to_string()), expected);
    }
}
