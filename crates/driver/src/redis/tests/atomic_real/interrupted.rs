//! Crashes, failovers and cancellations during an atomic migration.
//!
//! Valkey is paused with `DEBUG SLOTMIGRATION`. Redis has no such command, so its snapshot is slowed to about 10 s.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use slotkeeper_test_support::{Flavor, eventually_every, test_on};
use tokio::time::timeout;

use super::super::binaries::dialect_of;
use super::super::fixture::{Cluster, TIMEOUT, abort, assert_unmoved, atomic_driver, driver};
use super::{assert_keys_on, cluster, fill, requested_tasks, states, tasks};
use crate::redis::protocol::atomic::Dialect;
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, DriverError, Job, StopMode};

/// The phase in which a migration is stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StallPoint {
    /// The source is sending the snapshot or subsequent writes.
    Replicating,
    /// The source has paused writes and granted the handover. Valkey only.
    Granted,
}

impl StallPoint {
    const fn state(self, dialect: Dialect) -> &'static str {
        match (self, dialect) {
            (Self::Replicating, Dialect::Valkey) => "waiting-to-pause",
            (Self::Replicating, Dialect::Redis) => "accumulate-buffer",
            (Self::Granted, _) => "failover-granted",
        }
    }

    /// Makes every running server hold its migrations in this phase, or releases them. A Redis snapshot that has
    /// already started stays slow.
    fn set(self, cluster: &Cluster, dialect: Dialect, on: bool) {
        let command = match (self, dialect, on) {
            // Slow the snapshot by 200 ms per key. The setting is in microseconds.
            (_, Dialect::Redis, true) => ["CONFIG", "SET", "rdb-key-save-delay", "200000"],
            (_, Dialect::Redis, false) => ["CONFIG", "SET", "rdb-key-save-delay", "0"],
            (Self::Replicating, _, true) => ["DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", "1"],
            (Self::Replicating, _, false) => ["DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", "0"],
            (Self::Granted, _, true) => ["DEBUG", "SLOTMIGRATION", "PREVENT-FAILOVER", "1"],
            (Self::Granted, _, false) => ["DEBUG", "SLOTMIGRATION", "PREVENT-FAILOVER", "0"],
        };
        for server in &cluster.servers {
            // Ignore errors: a killed server is unreachable, and restarts without the setting anyway.
            drop(server.try_call(&command));
        }
    }
}

/// Cancels the migrations in progress from `source` to `target`.
fn cancel(cluster: &Cluster, dialect: Dialect, (source, target): (usize, usize)) {
    // Ignore the result, because the command fails if no migration is in progress.
    drop(match dialect {
        Dialect::Valkey => cluster.servers[source].try_call(&["CLUSTER", "CANCELSLOTMIGRATIONS"]),
        Dialect::Redis => cluster.servers[target].try_call(&["CLUSTER", "MIGRATION", "CANCEL", "ALL"]),
    });
}

/// Returns the state names of a successful task and of a cancelled task.
const fn final_states(dialect: Dialect) -> (&'static str, &'static str) {
    match dialect {
        Dialect::Valkey => ("success", "cancelled"),
        Dialect::Redis => ("completed", "canceled"),
    }
}

/// Spawns a migration from server 0 to server 3 and waits until it reaches `stall`.
async fn start_until_stalled<F: Future<Output = Result<(), DriverError>> + Send + 'static>(
    cluster: &Cluster,
    dialect: Dialect,
    stall: StallPoint,
    moving: F,
) -> tokio::task::JoinHandle<Result<(), DriverError>> {
    let moving = tokio::spawn(moving);
    eventually_every(10, "the migration stalls", || async {
        let states = states(cluster, dialect, (0, 3));
        if states.first().map(String::as_str) == Some(stall.state(dialect)) {
            Ok(())
        } else {
            Err(format!("{states:?}"))
        }
    })
    .await;
    moving
}

/// Executes the job with a new driver.
async fn execute(job: Job) -> Result<(), DriverError> {
    driver(RedisSettings::default()).execute(&job).await
}

async fn new_leader_adopts_running_task(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 100..=103);
    let job = cluster.job(&topology, 0, 3, &[(100, 103)]);
    StallPoint::Replicating.set(&cluster, dialect, true);
    let first = start_until_stalled(&cluster, dialect, StallPoint::Replicating, execute(job.clone())).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    let second = start_until_stalled(&cluster, dialect, StallPoint::Replicating, execute(job)).await;
    StallPoint::Replicating.set(&cluster, dialect, false);
    second.await.unwrap().unwrap();
    assert_eq!(states(&cluster, dialect, (0, 3)), [final_states(dialect).0], "the migration was requested again");
    assert_keys_on(&cluster, 100..=103, 3);
}
test_on!(new_leader_adopts_running_task: redis8; matrix: valkey);

/// Kills and restarts `victim` at `stall`, and asserts that the migration completes.
async fn assert_survives_crash((dialect, binary): (Dialect, &std::path::Path), victim: usize, stall: StallPoint) {
    let (mut cluster, topology) = cluster(binary, 0);
    fill(&cluster.servers[0], 200..=203);
    stall.set(&cluster, dialect, true);
    let job = cluster.job(&topology, 0, 3, &[(200, 203)]);
    let moving = start_until_stalled(&cluster, dialect, stall, execute(job)).await;
    cluster.servers[victim].kill_9();
    stall.set(&cluster, dialect, false);
    cluster.servers[victim].restart();
    moving.await.unwrap().unwrap();
    cluster.settle();
    assert_keys_on(&cluster, 200..=203, 3);
    println!("migration completed after server {victim} crashed at {stall:?}");
}

async fn stalled_task_survives_source_crash(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    assert_survives_crash((dialect, &binary), 0, StallPoint::Replicating).await;
    if dialect == Dialect::Valkey {
        assert_survives_crash((dialect, &binary), 0, StallPoint::Granted).await;
    }
}
test_on!(stalled_task_survives_source_crash: valkey; matrix: redis8);

async fn stalled_task_survives_target_crash(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    assert_survives_crash((dialect, &binary), 3, StallPoint::Replicating).await;
    if dialect == Dialect::Valkey {
        assert_survives_crash((dialect, &binary), 3, StallPoint::Granted).await;
    }
}
test_on!(stalled_task_survives_target_crash: redis8; matrix: valkey);

async fn stalled_task_survives_failover(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    for victim in [0, 3] {
        let (mut cluster, topology) = cluster(&binary, 1);
        fill(&cluster.servers[0], 300..=303);
        // Give the target a slot first, because a primary without slots does not fail over.
        cluster.execute(&cluster.job(&topology, 0, 3, &[(310, 310)])).await.unwrap();
        for index in [0, 3] {
            cluster.settle_replicas(index);
        }
        StallPoint::Replicating.set(&cluster, dialect, true);
        let moving = start_until_stalled(
            &cluster,
            dialect,
            StallPoint::Replicating,
            execute(cluster.job(&topology, 0, 3, &[(300, 303)])),
        )
        .await;
        let promoted = cluster.fail_over(victim);
        StallPoint::Replicating.set(&cluster, dialect, false);
        let result = moving.await.unwrap();
        // On a slow machine the failover can outlast the driver's timeout. Retry as the executor would.
        match result {
            Ok(()) => {}
            Err(DriverError::Incomplete(reason)) if reason.contains("no reachable primary") => {
                println!("retrying after: {reason}");
                cluster.execute(&cluster.job(&topology, 0, 3, &[(300, 303)])).await.unwrap();
            }
            Err(other) => panic!("{other:?}"),
        }
        assert_keys_on(&cluster, 300..=303, if victim == 3 { promoted } else { 3 });
    }
}
test_on!(stalled_task_survives_failover: valkey; matrix: redis8);

async fn cancelled_task_is_retried_up_to_five_attempts(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 400..=403);
    let job = cluster.job(&topology, 0, 3, &[(400, 401)]);
    StallPoint::Replicating.set(&cluster, dialect, true);
    let moving = start_until_stalled(&cluster, dialect, StallPoint::Replicating, execute(job)).await;
    cancel(&cluster, dialect, (0, 3));
    StallPoint::Replicating.set(&cluster, dialect, false);
    moving.await.unwrap().unwrap();
    let (succeeded, cancelled) = final_states(dialect);
    assert_eq!(states(&cluster, dialect, (0, 3)), [succeeded, cancelled]);
    assert_keys_on(&cluster, 400..=401, 3);

    StallPoint::Replicating.set(&cluster, dialect, true);
    let (job, stop) = (cluster.job(&topology, 0, 3, &[(402, 403)]), AtomicBool::new(false));
    let cancel_repeatedly = async {
        while !stop.load(Ordering::Relaxed) {
            cancel(&cluster, dialect, (0, 3));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let moving = async {
        let result = atomic_driver().execute(&job).await;
        stop.store(true, Ordering::Relaxed);
        result
    };
    let Err(DriverError::Failed(reason)) = tokio::join!(cancel_repeatedly, moving).1 else { panic!("expected Failed") };
    assert!(reason.message.starts_with(&format!("atomic migration failed 5 times: {cancelled}")), "{reason}");
    assert_eq!(states(&cluster, dialect, (0, 3)).len(), 2 + 5);
    assert_keys_on(&cluster, 402..=403, 0);
}
test_on!(cancelled_task_is_retried_up_to_five_attempts: redis8; matrix: valkey);

/// Redis runs one task at a time and rejects further requests. These rejections must not count as failed attempts.
async fn migration_waits_for_busy_server(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 700..=707);
    StallPoint::Replicating.set(&cluster, dialect, true);
    let first = start_until_stalled(
        &cluster,
        dialect,
        StallPoint::Replicating,
        execute(cluster.job(&topology, 0, 3, &[(700, 703)])),
    );
    let first = first.await;
    let other = tokio::spawn(execute(cluster.job(&topology, 0, 1, &[(704, 707)])));
    // Wait long enough that the action would have failed if rejections counted toward its limit of five attempts, one
    // second apart.
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert!(!first.is_finished() && !other.is_finished());
    StallPoint::Replicating.set(&cluster, dialect, false);
    first.await.unwrap().unwrap();
    other.await.unwrap().unwrap();
    assert_keys_on(&cluster, 700..=703, 3);
    assert_keys_on(&cluster, 704..=707, 1);
    assert_eq!(
        states(&cluster, dialect, (0, 1)).first().unwrap(),
        final_states(dialect).0,
        "expected atomic migration"
    );
}
test_on!(migration_waits_for_busy_server: valkey; matrix: redis8);

/// A Redis target retries an import indefinitely unless the driver cancels it.
async fn abandoned_task_does_not_resume_after_source_restart(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (mut cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 800..=803);
    let job = cluster.job(&topology, 0, 3, &[(800, 803)]);
    StallPoint::Replicating.set(&cluster, dialect, true);
    let moving = start_until_stalled(&cluster, dialect, StallPoint::Replicating, execute(job.clone())).await;
    cluster.servers[0].kill_9();
    StallPoint::Replicating.set(&cluster, dialect, false);
    let result = moving.await.unwrap();
    assert!(matches!(result, Err(DriverError::Incomplete(_))), "{result:?}");
    let result = execute(abort(&job)).await;
    assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
    cluster.servers[0].restart();
    cluster.settle();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_keys_on(&cluster, 800..=803, 0);
}
test_on!(abandoned_task_does_not_resume_after_source_restart: redis8; matrix: valkey);

/// A Redis source keeps the export after the target cancels it, and rejects `SETSLOT` for its slots.
async fn failed_export_does_not_block_classic_migration(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    // Redis only: Valkey does not keep a failed export active.
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 900..=903);
    let job = cluster.job(&topology, 0, 3, &[(900, 903)]);
    StallPoint::Replicating.set(&cluster, dialect, true);
    let moving = start_until_stalled(&cluster, dialect, StallPoint::Replicating, execute(job.clone())).await;
    moving.abort();
    assert!(moving.await.unwrap_err().is_cancelled());
    cancel(&cluster, dialect, (0, 3));
    StallPoint::Replicating.set(&cluster, dialect, false);
    cluster.wait("the export has failed", || tasks(&cluster.servers[0], dialect)[0]["state"] == "failed");
    let open = |index: usize, flag: &str, other: usize| {
        let other = cluster.servers[other].id();
        cluster.servers[index].try_call(&["CLUSTER", "SETSLOT", "900", flag, other.as_str()])
    };
    let error = open(0, "MIGRATING", 3).unwrap_err().to_string();
    assert!(error.contains("in an active atomic slot migration"), "{error}");
    // Retry `SETSLOT IMPORTING`, because the target rejects it while it deletes the keys of the cancelled import.
    cluster.wait("the target opens the slot", || open(3, "IMPORTING", 0).is_ok());
    cluster.execute(&job).await.unwrap();
    assert_keys_on(&cluster, 900..=903, 3);
}
test_on!(failed_export_does_not_block_classic_migration: redis8);

async fn abort_abandons_action_queued_behind_another_task(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    // Redis only: Valkey runs several tasks concurrently.
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 900..=903);
    StallPoint::Replicating.set(&cluster, dialect, true);
    let driver = Arc::new(driver(RedisSettings::default()));
    let (shared_driver, job) = (Arc::clone(&driver), cluster.job(&topology, 0, 3, &[(900, 903)]));
    let first =
        start_until_stalled(
            &cluster,
            dialect,
            StallPoint::Replicating,
            async move { shared_driver.execute(&job).await },
        )
        .await;
    let job = cluster.job(&topology, 1, 3, &[(6000, 6003)]);
    let stopping = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        job.stop.request(StopMode::CancelTransfer);
    };
    let both = async { tokio::join!(driver.execute(&job), stopping) };
    let (result, ()) = timeout(Duration::from_secs(5), both).await.expect("must not wait for the first task");
    result.unwrap();
    assert_unmoved(&job, "6000-6003");
    // A new leader must also abandon the action without waiting, although it learns of the first task only from the
    // servers.
    let job = abort(&cluster.job(&topology, 1, 3, &[(6000, 6003)]));
    let result = timeout(Duration::from_secs(4), execute(job.clone())).await.expect("must not wait for the first task");
    result.unwrap();
    assert_unmoved(&job, "6000-6003");
    first.await.unwrap().unwrap();
    assert_eq!(requested_tasks(&cluster, dialect, (0, 3)).len(), 1);
    assert_keys_on(&cluster, 900..=903, 3);
}
test_on!(abort_abandons_action_queued_behind_another_task: redis8);

async fn abort_cancels_slow_atomic_migration(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 500..=503);
    let job = cluster.job(&topology, 0, 3, &[(500, 503)]);
    StallPoint::Replicating.set(&cluster, dialect, true);
    start_until_stalled(&cluster, dialect, StallPoint::Replicating, execute(job.clone())).await.abort();
    execute(abort(&job)).await.unwrap();
    assert_unmoved(&job, "500-503");
    let cancelled = final_states(dialect).1;
    assert_eq!(states(&cluster, dialect, (0, 3)), [cancelled]);
    assert_keys_on(&cluster, 500..=503, 0);
}
test_on!(abort_cancels_slow_atomic_migration: valkey; matrix: redis8);

/// The driver must not cancel a task once the source has allowed the target to take the slots. A Valkey source would
/// accept writes again, and then discard them when it learns of the new owner.
async fn handover_granted_since_last_poll_is_not_cancelled(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    // Valkey only: Redis cannot be paused at the handover.
    let (cluster, topology) = cluster(&binary, 0);
    let cluster = Arc::new(cluster);
    fill(&cluster.servers[0], 500..=503);
    let job = cluster.job(&topology, 0, 3, &[(500, 503)]);
    StallPoint::Replicating.set(&cluster, dialect, true);
    start_until_stalled(&cluster, dialect, StallPoint::Replicating, execute(job.clone())).await.abort();
    let (shared, fired) = (Arc::clone(&cluster), AtomicBool::new(false));
    let failpoints = Failpoints::new(move |failpoint| {
        let first = failpoint == "in-task" && !fired.swap(true, Ordering::Relaxed);
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            if !first {
                return;
            }
            // Exceed the grace period after which an abort cancels the task.
            tokio::time::sleep(Duration::from_secs(1)).await;
            StallPoint::Granted.set(&shared, dialect, true);
            StallPoint::Replicating.set(&shared, dialect, false);
            shared.wait("the handover is granted", || states(&shared, dialect, (0, 3)) == ["failover-granted"]);
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(300));
                StallPoint::Granted.set(&shared, dialect, false);
            });
        })
    });
    let settings = RedisSettings { failpoints, ..RedisSettings::default() };
    driver(settings).execute(&abort(&job)).await.unwrap();
    assert_eq!(states(&cluster, dialect, (0, 3)), ["success"]);
    assert_keys_on(&cluster, 500..=503, 3);
}
test_on!(handover_granted_since_last_poll_is_not_cancelled: valkey);

async fn transfer_without_data_is_reported_as_stalled(flavor: Flavor) {
    let (cluster, topology) = cluster(&flavor.binary(), 0);
    fill(&cluster.servers[0], 500..=503);
    let job = cluster.job(&topology, 0, 3, &[(500, 503)]);
    cluster.servers[0].call(&["CONFIG", "SET", "rdb-key-save-delay", "45000000"]);
    let driver = driver(RedisSettings::default());
    tokio::select! {
        result = driver.execute(&job) => panic!("{result:?}"),
        result = timeout(2 * crate::progress::STALLED_AFTER, job.progress.changed()) => result.unwrap(),
    }
    let cause = job.progress.wait_cause().unwrap();
    assert_eq!(cause.code, slotkeeper_core::domain::CauseCode::ActionStalled, "{cause}");
    cancel(&cluster, dialect_of(flavor), (0, 3));
}
test_on!(transfer_without_data_is_reported_as_stalled: valkey; matrix: redis8);

async fn stalled_task_is_reported_and_cancelled_on_abort(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    // Valkey only: Redis cannot be stalled once it has nothing to send.
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 500..=503);
    let job = cluster.job(&topology, 0, 3, &[(500, 503)]);
    StallPoint::Replicating.set(&cluster, dialect, true);
    let message = async {
        job.progress.changed().await;
        (job.progress.first_waiting(), std::time::Instant::now())
    };
    let both =
        async { tokio::join!(message, async { (atomic_driver().execute(&job).await, std::time::Instant::now()) }) };
    let ((message, reported_at), (result, returned_at)) = timeout(TIMEOUT, both).await.expect("the stall is reported");
    let (_, message) = message.expect("a wait reason");
    assert!(
        message.contains("atomic migration of slots 500-503 ")
            && message.contains("the task is not progressing: waiting-to-pause"),
        "{message}"
    );
    assert!(reported_at < returned_at, "the stall must be reported before the action fails");
    let Err(DriverError::Incomplete(reason)) = result else { panic!("{result:?}") };
    assert!(
        reason.contains("atomic migration of slots 500-503 ")
            && reason.contains("the task is not progressing: waiting-to-pause; hint: "),
        "{reason}"
    );
    assert_eq!(states(&cluster, dialect, (0, 3)), ["waiting-to-pause"], "the task must keep running");
    // The rollout is aborted.
    cluster.execute(&abort(&job)).await.unwrap();
    assert_unmoved(&job, "500-503");
    assert_eq!(states(&cluster, dialect, (0, 3)), ["cancelled"]);
    assert_keys_on(&cluster, 500..=503, 0);
    // The cancelled task must not prevent a later attempt.
    StallPoint::Replicating.set(&cluster, dialect, false);
    cluster.execute(&job).await.unwrap();
    assert_keys_on(&cluster, 500..=503, 3);
}
test_on!(stalled_task_is_reported_and_cancelled_on_abort: valkey);

/// Valkey only, as above.
async fn stalled_task_falls_back_to_classic_migration(flavor: Flavor) {
    let dialect = dialect_of(flavor);
    let (cluster, topology) = cluster(&flavor.binary(), 1);
    fill(&cluster.servers[0], 500..=503);
    let job = cluster.job(&topology, 0, 3, &[(500, 503)]);
    StallPoint::Replicating.set(&cluster, dialect, true);
    cluster.execute(&job).await.unwrap();
    assert_eq!(states(&cluster, dialect, (0, 3)), ["cancelled"]);
    assert_keys_on(&cluster, 500..=503, 3);
    let warning = job.progress.warning().unwrap();
    assert!(warning.contains("by classic migration, because the task is not progressing"), "{warning}");
    assert_eq!(job.progress.pending_data_loss(), None);
}
test_on!(stalled_task_falls_back_to_classic_migration: valkey);

/// Each task is cancelled while the target holds the keys of its snapshot.
async fn failing_route_falls_back_to_classic_migration(flavor: Flavor) {
    let dialect = dialect_of(flavor);
    let (cluster, topology) = cluster(&flavor.binary(), 1);
    fill(&cluster.servers[0], 400..=403);
    StallPoint::Replicating.set(&cluster, dialect, true);
    let driver = driver(RedisSettings::default());
    let job = cluster.job(&topology, 0, 3, &[(400, 401)]);
    let cancel_repeatedly = async {
        loop {
            tokio::time::sleep(Duration::from_millis(400)).await;
            cancel(&cluster, dialect, (0, 3));
        }
    };
    tokio::select! {
        result = driver.execute(&job) => result.unwrap(),
        () = cancel_repeatedly => {}
    }
    let warning = job.progress.warning().unwrap();
    assert!(warning.contains("by classic migration, because atomic migration failed 5 times"), "{warning}");
    assert_eq!(job.progress.pending_data_loss(), None);

    driver.execute(&cluster.job(&topology, 0, 3, &[(402, 403)])).await.unwrap();
    assert_eq!(states(&cluster, dialect, (0, 3)).len(), 5, "the second action must start no task");
    assert_keys_on(&cluster, 400..=403, 3);
}
test_on!(failing_route_falls_back_to_classic_migration: redis8; matrix: valkey);
