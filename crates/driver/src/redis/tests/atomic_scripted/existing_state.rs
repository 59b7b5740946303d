//! Actions that start when the servers already have migrated slots, leftover keys or earlier tasks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use slotkeeper_core::domain::{Node, NodeId, ShardId, Slot};
use tokio::time::{sleep, timeout};

use super::super::fixture::{TIMEOUT, abort, assert_unmoved, driver};
use super::{SOURCE, Shared, TARGET, Task, commands_until_slot_opens, job, job_slots, migrate, start, task};
use crate::redis::actions::atomic::capability::DialectCache;
use crate::redis::protocol::atomic::Dialect;
use crate::redis::{ConnectionPool, RedisSettings};
use crate::{Driver as _, DriverError, Job, Reason, StopMode};

/// Starts fake nodes whose migration tasks succeed after a delay. The delay, `after`, starts when the driver first
/// polls a task.
fn start_succeeding(dialect: Dialect, after: Duration) -> Shared {
    let mut first_poll = None;
    start(Some(dialect), move |tasks, moved, _| {
        let Some(task) = tasks.iter_mut().find(|task| task.state == "connecting") else { return };
        if first_poll.get_or_insert_with(Instant::now).elapsed() >= after {
            task.state = if dialect == Dialect::Valkey { "success" } else { "completed" };
            moved.extend(job_slots());
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_keeps_the_slots_of_a_partial_migration() {
    let fake = start_succeeding(Dialect::Redis, Duration::ZERO);
    let job = abort(&job(&fake));
    fake.lock().unwrap().moved.insert(0);
    fake.lock().unwrap().tasks.push(task(7, "1-3 5-9", "canceled"));
    driver(RedisSettings::default()).execute(&job).await.unwrap();
    assert_unmoved(&job, "1-3,5-9");
    assert_eq!(fake.lock().unwrap().commands, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn backoff_lets_a_running_transfer_finish() {
    // The task takes longer than `cancel_grace`.
    let fake = start_succeeding(Dialect::Redis, Duration::from_millis(1500));
    let job = job(&fake);
    job.stop.request(StopMode::FinishTransfer);
    fake.lock().unwrap().tasks.push(task(7, "0-3 5-9", "connecting"));
    driver(RedisSettings::default()).execute(&job).await.unwrap();
    assert_eq!(job.progress.take_unmoved(job.action.id), None);
    assert_eq!(fake.lock().unwrap().commands, [""; 0]);
}

/// Returns a job whose target has failed over and may have lost its `IMPORTING` flags.
fn after_failover(fake: &Shared) -> Job {
    Job { failed_over: [ShardId::new(TARGET).unwrap()].into(), ..job(fake) }
}

/// Returns the expected `SETSLOT` command on the target for each slot.
fn setslot_commands(state: &str) -> Vec<String> {
    job_slots().into_iter().map(|slot| format!("target: CLUSTER SETSLOT {slot} {state}")).collect()
}

/// Keys left on the target may be the only copies, and an atomic import would delete them.
#[tokio::test(flavor = "multi_thread")]
async fn leftover_keys_on_target_force_classic_migration() {
    let fake = start_succeeding(Dialect::Redis, Duration::ZERO);
    fake.lock().unwrap().leftover_keys = 3;
    let (job, driver) = (after_failover(&fake), driver(RedisSettings::default()));
    let next_command = async {
        while fake.lock().unwrap().commands.len() <= job_slots().len() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        result = driver.execute(&job) => panic!("{result:?}"),
        received = timeout(TIMEOUT, next_command) => received.unwrap(),
    }
    let commands = fake.lock().unwrap().commands.clone();
    assert_eq!(commands[..job_slots().len()], setslot_commands(&format!("IMPORTING {SOURCE}")));
    assert!(!commands.iter().any(|line| line.contains(" MIGRATION ") || line.ends_with(" STABLE")), "{commands:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_over_target_without_keys_uses_atomic_migration() {
    let fake = start_succeeding(Dialect::Redis, Duration::ZERO);
    driver(RedisSettings::default()).execute(&after_failover(&fake)).await.unwrap();
    let import = vec!["target: CLUSTER MIGRATION IMPORT 0 3 5 9".to_owned()];
    let expected = [setslot_commands(&format!("IMPORTING {SOURCE}")), setslot_commands("STABLE"), import].concat();
    assert_eq!(fake.lock().unwrap().commands, expected);
}

/// Redis rejects `SETSLOT` while it trims a slot, that is, deletes the leftover keys of a slot that it does not own.
#[tokio::test(flavor = "multi_thread")]
async fn keys_pending_trim_do_not_force_classic_migration() {
    let fake = start_succeeding(Dialect::Redis, Duration::ZERO);
    fake.lock().unwrap().leftover_keys = 3;
    fake.lock().unwrap().error_reply = Some("ERR There is a pending trim job for slot 0.");
    let (job, driver) = (after_failover(&fake), driver(RedisSettings::default()));
    let import = "target: CLUSTER MIGRATION IMPORT 0 3 5 9".to_owned();
    let removed = async {
        while !fake.lock().unwrap().commands.contains(&import) {
            sleep(Duration::from_millis(10)).await;
        }
        fake.lock().unwrap().error_reply = None;
    };
    let both = async { tokio::join!(driver.execute(&job), removed).0 };
    timeout(TIMEOUT, both).await.unwrap().unwrap();
    assert_eq!(fake.lock().unwrap().commands.last(), Some(&import));
}

/// Redis rejects `SETSLOT` for the slots of a failed export.
#[tokio::test(flavor = "multi_thread")]
async fn failed_export_is_cancelled_before_classic_migration() {
    let fake = start(Some(Dialect::Redis), |_, _, _| {});
    fake.lock().unwrap().exports = vec![task(8, "10-19", "failed"), task(7, "9", "failed")];
    fake.lock().unwrap().error_reply = Some("ERR all slot states must be STABLE to start a slot migration task.");
    let commands = commands_until_slot_opens(&fake).await;
    let cancel = format!("source: CLUSTER MIGRATION CANCEL ID {:040x}", 7);
    assert_eq!(commands[..2], ["target: CLUSTER MIGRATION IMPORT 0 3 5 9", &cancel]);
    assert!(commands[2].contains(" SETSLOT "), "{commands:?}");
}

/// If the target's host dies, the source keeps the export for a minute and rejects new exports of the same slots.
#[tokio::test(flavor = "multi_thread")]
async fn export_to_former_primary_is_cancelled_and_restarted() {
    const FORMER_PRIMARY: &str = "00000000000000000000000000000000000000cc";
    let fake = start_succeeding(Dialect::Valkey, Duration::ZERO);
    fake.lock().unwrap().tasks.push(Task { to: FORMER_PRIMARY, ..task(7, "0-3 5-9", "replicating") });
    let mut job = job(&fake);
    let shards = &mut Arc::make_mut(&mut job.topology).shards;
    let shard = shards.iter_mut().find(|shard| shard.id.as_str() == TARGET).unwrap();
    // Nothing listens on this port.
    let dead = Node { id: NodeId::new(FORMER_PRIMARY).unwrap(), port: 1, ..shard.primary.clone() };
    shard.replicas.push(std::mem::replace(&mut shard.primary, dead));
    driver(RedisSettings::default()).execute(&job).await.unwrap();
    let request = format!("source: CLUSTER MIGRATESLOTS SLOTSRANGE 0 3 5 9 NODE {TARGET}");
    assert_eq!(fake.lock().unwrap().commands, ["source: CLUSTER CANCELSLOTMIGRATIONS", &request]);
}

#[tokio::test(flavor = "multi_thread")]
async fn already_migrating_reply_does_not_count_as_failure() {
    let fake = start_succeeding(Dialect::Valkey, Duration::ZERO);
    fake.lock().unwrap().error_reply = Some("ERR I am already migrating slot 0.");
    let moving = tokio::spawn({
        let fake = Arc::clone(&fake);
        async move { migrate(&fake).await }
    });
    // Wait for eight attempts. If this error reply counted as a failure, the action would end after five.
    while fake.lock().unwrap().commands.len() < 8 {
        assert!(!moving.is_finished());
        sleep(Duration::from_millis(10)).await;
    }
    fake.lock().unwrap().error_reply = None;
    moving.await.unwrap().unwrap();
}

async fn cancel_tasks(fake: &Shared) -> Result<(), String> {
    let (job, pool) = (job(fake), Arc::new(ConnectionPool::new(RedisSettings::default())));
    let shard = |id: &str| job.topology.shards.iter().find(|shard| shard.id.as_str() == id).unwrap();
    let slots: Vec<Slot> = job_slots().into_iter().map(|slot| Slot::new(slot).unwrap()).collect();
    DialectCache::default().cancel_tasks(&pool, &job, (shard(SOURCE), shard(TARGET)), &slots).await
}

#[tokio::test(flavor = "multi_thread")]
async fn cancellation_reaches_target_and_source() {
    let fake = start(Some(Dialect::Redis), |_, _, _| {});
    fake.lock().unwrap().tasks.push(task(7, "0-3 5-9", "accumulate-buffer"));
    fake.lock().unwrap().exports.push(task(7, "0-3 5-9", "failed"));
    cancel_tasks(&fake).await.unwrap();
    let cancel = format!("CLUSTER MIGRATION CANCEL ID {:040x}", 7);
    assert_eq!(fake.lock().unwrap().commands, [format!("target: {cancel}"), format!("source: {cancel}")]);
}

/// A failed export that remains on the source would block later `SETSLOT` commands.
#[tokio::test(flavor = "multi_thread")]
async fn unconfirmed_cancellation_leaves_action_incomplete() {
    let fake = start(Some(Dialect::Redis), |_, _, _| {});
    // The invalid slot range makes the source's task list unparsable.
    fake.lock().unwrap().exports.push(task(7, "none", "failed"));
    let result = driver(RedisSettings::default()).execute(&abort(&job(&fake))).await;
    let is_expected =
        |reason: &Reason| reason.message.starts_with("cannot stop the move: cannot determine whether 127.0.0.1:");
    assert!(matches!(&result, Err(DriverError::Incomplete(reason)) if is_expected(reason)), "{result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancellation_fails_during_or_after_handover() {
    for state in ["wait-stream-eof", "takeover"] {
        let fake = start(Some(Dialect::Redis), |_, _, _| {});
        fake.lock().unwrap().tasks.push(task(7, "0-3 5-9", state));
        let reason = cancel_tasks(&fake).await.unwrap_err();
        assert!(reason.ends_with(&format!(" is taking over the slots: {state}")), "{reason}");
        assert_eq!(fake.lock().unwrap().commands, [""; 0], "a task must not be cancelled during handover");
    }
    let fake = start(Some(Dialect::Redis), |_, _, _| {});
    fake.lock().unwrap().tasks.push(task(7, "0-3 5-9", "accumulate-buffer"));
    fake.lock().unwrap().cancel_too_late = true;
    let reason = cancel_tasks(&fake).await.unwrap_err();
    assert!(reason.ends_with(" ended before it could be cancelled"), "{reason}");
}

/// The target has not heard of the source's election. It counts no keys in a slot that it has refused to import.
#[tokio::test(flavor = "multi_thread")]
async fn no_import_starts_while_the_target_cannot_count_its_keys() {
    let fake = start_succeeding(Dialect::Redis, Duration::ZERO);
    fake.lock().unwrap().leftover_keys = 3;
    fake.lock().unwrap().error_reply = Some("ERR Target node is not a master");
    driver(RedisSettings::default()).execute(&after_failover(&fake)).await.unwrap_err();
    let commands = fake.lock().unwrap().commands.clone();
    assert!(!commands.is_empty() && commands.iter().all(|line| line.contains(" SETSLOT ")), "{commands:?}");
}
