//! The check for lost keys after each action, on real servers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use redis::{Connection, cmd};
use slotkeeper_core::domain::{Cause, CauseCode, DataLossReport};
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, driver, key_in};
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, Job, ProgressReporter};

const SOURCE: usize = 0;
const TARGET: usize = 1;
const KEYS: usize = 20;

/// The failpoints at the start (`BEFORE`) and end (`AFTER`) of a migration, each as `[classic, atomic]`.
const BEFORE: [&str; 2] = ["before-import", "before-ask"];
const AFTER: [&str; 2] = ["after-release", "after-task"];

fn run(connection: &mut Connection, line: &str) {
    let args: Vec<&str> = line.split(' ').collect();
    cmd(args[0]).arg(&args[1..]).exec(connection).unwrap();
}

fn fill(cluster: &Cluster, slot: u16, options: &[&str]) {
    let mut connection = cluster.servers[SOURCE].connect().unwrap();
    for number in 0..KEYS {
        cmd("SET").arg(key_in(slot, number)).arg(number).arg(options).exec(&mut connection).unwrap();
    }
}

/// Migrates `slot` and `slot + 1`, and runs `interfere` on `server` at the first of `failpoints` that is reached.
async fn migrate_with(
    cluster: &Cluster,
    slot: u16,
    failpoints: [&'static str; 2],
    server: usize,
    interfere: impl FnOnce(&mut Connection) + Send + 'static,
) -> Job {
    let pending = Arc::new(Mutex::new(Some((cluster.servers[server].connect().unwrap(), interfere))));
    let hook = Arc::clone(&pending);
    let failpoints = Failpoints::new(move |name| {
        if let Some((mut connection, interfere)) = hook.lock().unwrap().take_if(|_| failpoints.contains(&name)) {
            interfere(&mut connection);
        }
        Box::pin(async {})
    });
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(slot, slot + 1)]);
    driver(RedisSettings { failpoints, ..RedisSettings::default() }).execute(&job).await.unwrap();
    assert!(pending.lock().unwrap().is_none(), "no failpoint was reached");
    job
}

/// The test reloads an old snapshot to simulate a key loss that no server statistic records.
async fn unexplained_loss_names_the_slots(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    cluster.servers[TARGET].call(&["SAVE"]);
    fill(&cluster, 100, &[]);
    let job = migrate_with(&cluster, 100, AFTER, TARGET, |target| {
        run(target, "DEBUG RELOAD NOSAVE");
        // The check must not attribute the missing keys to reads, or to writes that cannot delete keys.
        run(target, "SET a 1");
        run(target, "GET a");
    })
    .await;
    let DataLossReport { slots, evidence: Cause { message, .. }, .. } =
        job.progress.pending_data_loss().expect("the loss is reported");
    assert_eq!(slots.to_string(), "100");
    assert!(message.contains("20 fewer keys"), "{message}");
}
test_on!(unexplained_loss_names_the_slots: redis7, redis8; matrix: valkey);

async fn deletes_expiry_and_eviction_are_not_loss(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let assert_quiet = |job: Job| {
        assert_eq!(job.progress.pending_data_loss(), None);
        assert_eq!(job.progress.warning(), None);
    };
    for (slot, failpoints, server) in [(100, BEFORE, SOURCE), (200, AFTER, TARGET)] {
        fill(&cluster, slot, &[]);
        let delete = move |connection: &mut Connection| {
            let keys: Vec<_> = (0..KEYS).map(|number| key_in(slot, number)).collect();
            cmd("EVAL").arg("return redis.call('DEL', unpack(KEYS))").arg(KEYS).arg(keys).exec(connection).unwrap();
        };
        assert_quiet(migrate_with(&cluster, slot, failpoints, server, delete).await);

        fill(&cluster, slot + 2, &[]);
        let evict = |connection: &mut Connection| {
            run(connection, "CONFIG SET maxmemory-policy allkeys-random maxmemory 1");
            while cmd("DBSIZE").query::<u64>(connection).unwrap() > 0 {
                std::thread::sleep(Duration::from_millis(10));
            }
            run(connection, "CONFIG SET maxmemory-policy noeviction maxmemory 0");
        };
        assert_quiet(migrate_with(&cluster, slot + 2, failpoints, server, evict).await);

        fill(&cluster, slot + 4, &["PX", "700"]);
        let expire = |_: &mut Connection| std::thread::sleep(Duration::from_millis(1200));
        assert_quiet(migrate_with(&cluster, slot + 4, failpoints, server, expire).await);
    }
    // Keys that have already expired but are still in the initial key count must not be reported as lost.
    cluster.servers[SOURCE].call(&["DEBUG", "SET-ACTIVE-EXPIRE", "0"]);
    fill(&cluster, 300, &["PX", "50"]);
    assert_quiet(migrate_with(&cluster, 300, BEFORE, SOURCE, |_| std::thread::sleep(Duration::from_millis(100))).await);
}
test_on!(deletes_expiry_and_eviction_are_not_loss: redis7, valkey; matrix: redis8);

/// Without its counters, the check can neither show nor exclude that missing keys were deleted by clients.
#[tokio::test(flavor = "multi_thread")]
async fn missing_keys_with_reset_statistics_are_possible_loss() {
    let cluster = Cluster::start_with(&Flavor::Redis7.binary(), (2, 0, 0), &[]);
    for (slot, failpoints, server, deleted) in
        [(100, BEFORE, SOURCE, 15), (200, AFTER, TARGET, 15), (300, BEFORE, SOURCE, 0), (400, AFTER, TARGET, 0)]
    {
        fill(&cluster, slot, &[]);
        let job = migrate_with(&cluster, slot, failpoints, server, move |connection| {
            for number in 0..deleted {
                cmd("DEL").arg(key_in(slot, number)).exec(connection).unwrap();
            }
            run(connection, "CONFIG RESETSTAT");
        })
        .await;
        let report = job.progress.pending_data_loss().map(|report| (report.slots.to_string(), report.evidence.code));
        assert_eq!(report, (deleted > 0).then(|| (slot.to_string(), CauseCode::PossibleDataLoss)));
        assert_eq!(job.progress.warning(), None);
    }
}

/// The target starts to reject writes after the driver has chosen atomic migration, so only the key loss check after
/// the migration can notice it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires Redis 8"]
async fn rejected_import_is_reported_on_redis8() {
    let cluster = Cluster::start_with(&Flavor::Redis8.binary(), (2, 0, 0), &[]);
    fill(&cluster, 100, &[]);
    let job =
        migrate_with(&cluster, 100, BEFORE, TARGET, |target| run(target, "CONFIG SET min-replicas-to-write 1")).await;
    assert_eq!(cluster.servers[TARGET].keys_in(100), 0);
    let DataLossReport { slots, evidence: Cause { message, .. }, .. } =
        job.progress.pending_data_loss().expect("the loss is reported");
    assert_eq!(slots.to_string(), "100-101");
    assert!(message.contains("unexpected_error_replies"), "{message}");
}

/// The target rejects an import while there is no leader, so the next leader has no key counts from before it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires Redis 8"]
async fn resumed_action_reports_rejected_imports_on_redis8() {
    let cluster = Cluster::start_with(&Flavor::Redis8.binary(), (2, 0, 0), &[]);
    fill(&cluster, 100, &[]);
    let job =
        migrate_with(&cluster, 100, BEFORE, TARGET, |target| run(target, "CONFIG SET min-replicas-to-write 1")).await;
    cluster.servers[TARGET].call(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    let job = Job { resumed: true, progress: ProgressReporter::default(), ..job };
    cluster.execute(&job).await.unwrap();
    let report = job.progress.pending_data_loss().expect("the possible loss is reported");
    assert_eq!((report.slots.to_string().as_str(), report.evidence.code), ("100-101", CauseCode::PossibleDataLoss));
}
