//! Moves that are held in the middle, and what dies or is ended there. Valkey waits until `DEBUG SLOTMIGRATION` lets it go on;
//! Redis can only be made slow: what it is to move by then takes ten seconds.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use super::super::binaries::dialect_of;
use super::super::fixture::{Cluster, PATIENCE, driver};
use super::{asked, assert_there, cluster, fill, states, tasks};
use crate::driver::redis::actions::atomic::protocol::Dialect;
use crate::driver::redis::{Failpoints, Settings};
use crate::driver::{Driver as _, DriverError, Job};
use crate::test_support::{Flavor, test_on};

/// Where servers are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hold {
    /// Keys are sent, and changes follow.
    Replicating,
    /// The source has stopped writes and granted the hand-over. Valkey only.
    Granted,
}

impl Hold {
    const fn state(self, dialect: Dialect) -> &'static str {
        match (self, dialect) {
            (Self::Replicating, Dialect::Valkey) => "waiting-to-pause",
            (Self::Replicating, Dialect::Redis) => "accumulate-buffer",
            (Self::Granted, _) => "failover-granted",
        }
    }

    /// Switches it on or off at every server that runs. What Redis has begun stays slow.
    fn set(self, cluster: &Cluster, dialect: Dialect, on: bool) {
        let command = match (self, dialect, on) {
            // Microseconds for each key.
            (_, Dialect::Redis, true) => ["CONFIG", "SET", "rdb-key-save-delay", "200000"],
            (_, Dialect::Redis, false) => ["CONFIG", "SET", "rdb-key-save-delay", "0"],
            (Self::Replicating, _, true) => ["DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", "1"],
            (Self::Replicating, _, false) => ["DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", "0"],
            (Self::Granted, _, true) => ["DEBUG", "SLOTMIGRATION", "PREVENT-FAILOVER", "1"],
            (Self::Granted, _, false) => ["DEBUG", "SLOTMIGRATION", "PREVENT-FAILOVER", "0"],
        };
        for server in &cluster.servers {
            // A server that was killed has forgotten it.
            drop(server.try_ask(&command));
        }
    }
}

/// Ends what is under way from one server to another.
fn cancel(cluster: &Cluster, dialect: Dialect, (source, target): (usize, usize)) {
    // Refused while nothing is under way.
    drop(match dialect {
        Dialect::Valkey => cluster.servers[source].try_ask(&["CLUSTER", "CANCELSLOTMIGRATIONS"]),
        Dialect::Redis => cluster.servers[target].try_ask(&["CLUSTER", "MIGRATION", "CANCEL", "ALL"]),
    });
}

/// The words for a task that came to its end, and for one that was ended.
const fn ends(dialect: Dialect) -> (&'static str, &'static str) {
    match dialect {
        Dialect::Valkey => ("success", "cancelled"),
        Dialect::Redis => ("completed", "canceled"),
    }
}

/// Begins a move from the first server to the fourth, and comes back when it is held there.
async fn begun<F: Future<Output = Result<(), DriverError>> + Send + 'static>(
    cluster: &Cluster,
    dialect: Dialect,
    hold: Hold,
    moving: F,
) -> tokio::task::JoinHandle<Result<(), DriverError>> {
    let moving = tokio::spawn(moving);
    let deadline = tokio::time::Instant::now() + PATIENCE;
    while states(cluster, dialect, (0, 3)).first().map(String::as_str) != Some(hold.state(dialect)) {
        assert!(tokio::time::Instant::now() < deadline, "{:?}", asked(cluster, dialect, (0, 3)));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    moving
}

/// A driver of its own carries the job out.
async fn execute(job: Job) -> Result<(), DriverError> {
    driver(Settings::default()).execute(&job).await
}

async fn another_controller_takes_over_what_is_under_way(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 100..=103);
    let job = cluster.job(&topology, 0, 3, &[(100, 103)]);
    Hold::Replicating.set(&cluster, dialect, true);
    let first = begun(&cluster, dialect, Hold::Replicating, execute(job.clone())).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    let second = begun(&cluster, dialect, Hold::Replicating, execute(job)).await;
    Hold::Replicating.set(&cluster, dialect, false);
    second.await.unwrap().unwrap();
    assert_eq!(states(&cluster, dialect, (0, 3)), [ends(dialect).0], "it was not asked for again");
    assert_there(&cluster, 100..=103, 3);
}
test_on!(another_controller_takes_over_what_is_under_way: redis8, valkey);

/// One end is killed in the middle, and comes back; the move comes about all the same.
async fn dies((dialect, binary): (Dialect, &std::path::Path), who: usize, hold: Hold) {
    let (mut cluster, topology) = cluster(binary, 0);
    fill(&cluster.servers[0], 200..=203);
    hold.set(&cluster, dialect, true);
    let job = cluster.job(&topology, 0, 3, &[(200, 203)]);
    let moving = begun(&cluster, dialect, hold, execute(job)).await;
    cluster.servers[who].kill();
    hold.set(&cluster, dialect, false);
    cluster.servers[who].run();
    moving.await.unwrap().unwrap();
    cluster.settle();
    assert_there(&cluster, 200..=203, 3);
    println!("{who} died while {hold:?}: the slots have moved");
}

async fn the_source_is_killed_in_the_middle(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    dies((dialect, &binary), 0, Hold::Replicating).await;
    if dialect == Dialect::Valkey {
        dies((dialect, &binary), 0, Hold::Granted).await;
    }
}
test_on!(the_source_is_killed_in_the_middle: redis8, valkey);

async fn the_target_is_killed_in_the_middle(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    dies((dialect, &binary), 3, Hold::Replicating).await;
    if dialect == Dialect::Valkey {
        dies((dialect, &binary), 3, Hold::Granted).await;
    }
}
test_on!(the_target_is_killed_in_the_middle: redis8, valkey);

async fn a_replica_takes_over_in_the_middle(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    for who in [0, 3] {
        let (mut cluster, topology) = cluster(&binary, 1);
        fill(&cluster.servers[0], 300..=303);
        // No replica takes over from a server without slots.
        cluster.execute(&cluster.job(&topology, 0, 3, &[(310, 310)])).await.unwrap();
        for at in [0, 3] {
            cluster.settle_replicas(at);
        }
        Hold::Replicating.set(&cluster, dialect, true);
        let moving =
            begun(&cluster, dialect, Hold::Replicating, execute(cluster.job(&topology, 0, 3, &[(300, 303)]))).await;
        let now = cluster.fail_over(who);
        Hold::Replicating.set(&cluster, dialect, false);
        let moved = moving.await.unwrap();
        // Longer than the driver of the tests waits, on a slow machine: then it is told and tried again.
        match moved {
            Ok(()) => {}
            Err(DriverError::Incomplete(why)) if why.contains("no reachable primary") => {
                println!("told: {why}");
                cluster.execute(&cluster.job(&topology, 0, 3, &[(300, 303)])).await.unwrap();
            }
            Err(other) => panic!("{other:?}"),
        }
        assert_there(&cluster, 300..=303, if who == 3 { now } else { 3 });
    }
}
test_on!(a_replica_takes_over_in_the_middle: redis8, valkey);

async fn what_is_cancelled_once_is_asked_for_again_and_given_up_when_it_always_is(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 400..=403);
    let job = cluster.job(&topology, 0, 3, &[(400, 401)]);
    Hold::Replicating.set(&cluster, dialect, true);
    let moving = begun(&cluster, dialect, Hold::Replicating, execute(job)).await;
    cancel(&cluster, dialect, (0, 3));
    Hold::Replicating.set(&cluster, dialect, false);
    moving.await.unwrap().unwrap();
    let (succeeded, cancelled) = ends(dialect);
    assert_eq!(states(&cluster, dialect, (0, 3)), [succeeded, cancelled]);
    assert_there(&cluster, 400..=401, 3);

    Hold::Replicating.set(&cluster, dialect, true);
    let (job, stop) = (cluster.job(&topology, 0, 3, &[(402, 403)]), AtomicBool::new(false));
    let spoiling = async {
        while !stop.load(Ordering::Relaxed) {
            cancel(&cluster, dialect, (0, 3));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let moving = async {
        let answer = cluster.execute(&job).await;
        stop.store(true, Ordering::Relaxed);
        answer
    };
    let Err(DriverError::Failed(why)) = tokio::join!(spoiling, moving).1 else { panic!("it is given up") };
    assert!(why.message.starts_with(&format!("atomic migration failed 5 times: {cancelled}")), "{why}");
    assert_eq!(states(&cluster, dialect, (0, 3)).len(), 2 + 5);
    assert_there(&cluster, 402..=403, 0);
}
test_on!(what_is_cancelled_once_is_asked_for_again_and_given_up_when_it_always_is: redis8, valkey);

/// Redis has one task at a time, however long it takes, and refuses another; nobody gives up for that.
async fn a_server_that_is_busy_for_long_is_waited_for(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 700..=707);
    Hold::Replicating.set(&cluster, dialect, true);
    let first = begun(&cluster, dialect, Hold::Replicating, execute(cluster.job(&topology, 0, 3, &[(700, 703)])));
    let first = first.await;
    let other = tokio::spawn(execute(cluster.job(&topology, 0, 1, &[(704, 707)])));
    // Longer than five tries take, a second apart.
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert!(!first.is_finished() && !other.is_finished());
    Hold::Replicating.set(&cluster, dialect, false);
    first.await.unwrap().unwrap();
    other.await.unwrap().unwrap();
    assert_there(&cluster, 700..=703, 3);
    assert_there(&cluster, 704..=707, 1);
    assert_eq!(states(&cluster, dialect, (0, 1)).first().unwrap(), ends(dialect).0, "not key by key");
}
test_on!(a_server_that_is_busy_for_long_is_waited_for: redis8, valkey);

/// Redis' target tries an import again for ever; what was given up must stay where it is.
async fn what_was_given_up_stays_though_its_source_comes_back(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (mut cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 800..=803);
    let job = cluster.job(&topology, 0, 3, &[(800, 803)]);
    Hold::Replicating.set(&cluster, dialect, true);
    let moving = begun(&cluster, dialect, Hold::Replicating, execute(job.clone())).await;
    cluster.servers[0].kill();
    Hold::Replicating.set(&cluster, dialect, false);
    let answer = moving.await.unwrap();
    assert!(matches!(answer, Err(DriverError::Incomplete(_))), "{answer:?}");
    let answer = execute(Job { ending: true, ..job }).await;
    assert!(matches!(answer, Err(DriverError::Failed(_))), "{answer:?}");
    cluster.servers[0].run();
    cluster.settle();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_there(&cluster, 800..=803, 0);
}
test_on!(what_was_given_up_stays_though_its_source_comes_back: redis8, valkey);

/// A source of Redis keeps an export that its target has given up, and refuses to open those slots by hand.
async fn an_export_that_failed_is_not_in_the_way_of_moving_by_hand(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    // Redis only: Valkey does not keep a failed export active.
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 900..=903);
    let job = cluster.job(&topology, 0, 3, &[(900, 903)]);
    Hold::Replicating.set(&cluster, dialect, true);
    let moving = begun(&cluster, dialect, Hold::Replicating, execute(job.clone())).await;
    moving.abort();
    assert!(moving.await.unwrap_err().is_cancelled());
    cancel(&cluster, dialect, (0, 3));
    Hold::Replicating.set(&cluster, dialect, false);
    cluster.wait("the source hears of it", || tasks(&cluster.servers[0], dialect)[0]["state"] == "failed");
    let open = |at: usize, flag: &str, other: usize| {
        let other = cluster.servers[other].id();
        cluster.servers[at].try_ask(&["CLUSTER", "SETSLOT", "900", flag, other.as_str()])
    };
    let refused = open(0, "MIGRATING", 3).unwrap_err().to_string();
    assert!(refused.contains("in an active atomic slot migration"), "{refused}");
    // It may still remove what it had got.
    cluster.wait("the target opens the slot", || open(3, "IMPORTING", 0).is_ok());
    cluster.execute(&job).await.unwrap();
    assert_there(&cluster, 900..=903, 3);
}
test_on!(an_export_that_failed_is_not_in_the_way_of_moving_by_hand: redis8);

/// An action that waits for a server of Redis to be done with another one begins nothing more when the rollout ends.
async fn what_has_not_had_its_turn_is_given_up_with_the_rollout(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    // Redis only: Valkey runs several tasks concurrently.
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 900..=903);
    Hold::Replicating.set(&cluster, dialect, true);
    let driver = Arc::new(driver(Settings::default()));
    let (carries, job) = (Arc::clone(&driver), cluster.job(&topology, 0, 3, &[(900, 903)]));
    let first = begun(&cluster, dialect, Hold::Replicating, async move { carries.execute(&job).await }).await;
    let job = cluster.job(&topology, 1, 3, &[(6000, 6003)]);
    let ends = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        job.progress.mark_ending();
    };
    let both = async { tokio::join!(driver.execute(&job), ends) };
    let (answer, ()) = timeout(Duration::from_secs(5), both).await.expect("long before the first has ended");
    assert_eq!(answer, Err(DriverError::Failed("the rollout ended before the migration started".into())));
    // Nor does a controller that knows of the first by the servers alone.
    let job = Job { ending: true, ..cluster.job(&topology, 1, 3, &[(6000, 6003)]) };
    let answer = timeout(Duration::from_secs(4), execute(job)).await.expect("long before the first has ended");
    assert_eq!(answer, Err(DriverError::Failed("the rollout ended before the migration started".into())));
    first.await.unwrap().unwrap();
    assert_eq!(asked(&cluster, dialect, (0, 3)).len(), 1);
    assert_there(&cluster, 900..=903, 3);
}
test_on!(what_has_not_had_its_turn_is_given_up_with_the_rollout: redis8);

async fn abort_cancels_slow_atomic_migration(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 500..=503);
    let job = cluster.job(&topology, 0, 3, &[(500, 503)]);
    Hold::Replicating.set(&cluster, dialect, true);
    begun(&cluster, dialect, Hold::Replicating, execute(job.clone())).await.abort();
    let Err(DriverError::Failed(why)) = execute(Job { ending: true, ..job }).await else { panic!("it is ended") };
    let cancelled = ends(dialect).1;
    assert!(why.message.starts_with(&format!("atomic migration failed once: {cancelled}")), "{why}");
    assert_eq!(states(&cluster, dialect, (0, 3)), [cancelled]);
    assert_there(&cluster, 500..=503, 0);
}
test_on!(abort_cancels_slow_atomic_migration: redis8, valkey);

/// Valkey would end it all the same, and take writes that are gone as soon as it hears of the new owner.
async fn a_hand_over_that_was_granted_since_the_last_look_is_not_cancelled(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    // Valkey only: Redis cannot be paused at the handover.
    let (cluster, topology) = cluster(&binary, 0);
    let cluster = Arc::new(cluster);
    fill(&cluster.servers[0], 500..=503);
    let job = cluster.job(&topology, 0, 3, &[(500, 503)]);
    Hold::Replicating.set(&cluster, dialect, true);
    begun(&cluster, dialect, Hold::Replicating, execute(job.clone())).await.abort();
    let (there, done) = (Arc::clone(&cluster), AtomicBool::new(false));
    let failpoints = Failpoints::new(move |place| {
        let first = place == "in-task" && !done.swap(true, Ordering::Relaxed);
        let there = Arc::clone(&there);
        Box::pin(async move {
            if !first {
                return;
            }
            // By then it has taken long enough to be ended.
            tokio::time::sleep(Duration::from_secs(1)).await;
            Hold::Granted.set(&there, dialect, true);
            Hold::Replicating.set(&there, dialect, false);
            there.wait("the hand-over is granted", || states(&there, dialect, (0, 3)) == ["failover-granted"]);
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(300));
                Hold::Granted.set(&there, dialect, false);
            });
        })
    });
    let settings = Settings { failpoints, ..Settings::default() };
    driver(settings).execute(&Job { ending: true, ..job }).await.unwrap();
    assert_eq!(states(&cluster, dialect, (0, 3)), ["success"]);
    assert_there(&cluster, 500..=503, 3);
}
test_on!(a_hand_over_that_was_granted_since_the_last_look_is_not_cancelled: valkey);

async fn what_does_not_come_on_is_told_and_ended_with_the_rollout(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    // Valkey only: Redis cannot be stalled once it has nothing to send.
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 500..=503);
    let job = cluster.job(&topology, 0, 3, &[(500, 503)]);
    Hold::Replicating.set(&cluster, dialect, true);
    let told = async {
        job.progress.changed().await;
        (job.progress.first_waiting(), std::time::Instant::now())
    };
    let both = async { tokio::join!(told, async { (cluster.execute(&job).await, std::time::Instant::now()) }) };
    let ((told, told_at), (answer, answered_at)) = timeout(PATIENCE, both).await.expect("it is told");
    let (_, told) = told.expect("what it waits for");
    assert!(
        told.contains("atomic migration of slots 500-503 ")
            && told.contains("the task is not progressing: waiting-to-pause"),
        "{told}"
    );
    assert!(told_at < answered_at, "long before it is given up");
    let Err(DriverError::Incomplete(why)) = answer else { panic!("{answer:?}") };
    assert!(
        why.contains("atomic migration of slots 500-503 ")
            && why.contains("the task is not progressing: waiting-to-pause; hint: "),
        "{why}"
    );
    assert_eq!(states(&cluster, dialect, (0, 3)), ["waiting-to-pause"], "it stays in flight");
    // The rollout is aborted.
    let answer = cluster.execute(&Job { ending: true, ..job.clone() }).await;
    assert_eq!(answer, Err(DriverError::Failed("atomic migration failed once: cancelled".into())));
    assert_eq!(states(&cluster, dialect, (0, 3)), ["cancelled"]);
    assert_there(&cluster, 500..=503, 0);
    // It is nobody's fault that it was ended.
    Hold::Replicating.set(&cluster, dialect, false);
    cluster.execute(&job).await.unwrap();
    assert_there(&cluster, 500..=503, 3);
}
test_on!(what_does_not_come_on_is_told_and_ended_with_the_rollout: valkey);
