//! Atomic migration: data integrity, scheduling, fencing and fallback to classic migration.

use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use slotkeeper_test_support::{Flavor, test_on};
use tokio::time::timeout;

use super::super::binaries::dialect_of;
use super::super::fixture::{Cluster, driver, key_in};
use super::super::moves::fill_with_every_type;
use super::{assert_keys_on, cluster, fill, requested_tasks};
use crate::redis::protocol::atomic::{self, Dialect};
use crate::redis::{Credentials, Failpoints, RedisSettings, Secret};
use crate::{Driver as _, Job, Lease};

/// Returns the slot ranges of each successful task, newest first.
fn completed_ranges(cluster: &Cluster, dialect: Dialect, pair: (usize, usize)) -> Vec<String> {
    let (slots, state) = match dialect {
        Dialect::Valkey => ("slot_ranges", "success"),
        Dialect::Redis => ("slots", "completed"),
    };
    let listed = requested_tasks(cluster, dialect, pair).into_iter();
    listed.filter(|task| task["state"] == state).map(|task| task[slots].clone()).collect()
}

async fn atomic_migration_preserves_all_key_types(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 1);
    let mut connection = cluster.servers[0].connect().unwrap();
    let slots = || (100..=163_u16).chain(200..=200);
    for slot in slots() {
        fill_with_every_type(&mut connection, slot);
    }
    // Classic migration would require the `big-key` acknowledgement for this key.
    for field in 0..100 {
        cmd("HSET").arg(key_in(200, 300)).arg(field).arg(vec![7_u8; 20_000]).exec(&mut connection).unwrap();
    }
    let digest = |server: usize, key: &[u8]| {
        let mut command = cmd("DEBUG");
        command.arg("DIGEST-VALUE").arg(key);
        command.query::<Vec<String>>(&mut cluster.servers[server].connect().unwrap()).unwrap()
    };
    let before = digest(0, &key_in(200, 300));
    let job = cluster.job(&topology, 0, 3, &[(100, 163), (200, 200)]);
    let settings = RedisSettings { big_key_bytes: 1 << 20, ..RedisSettings::default() };
    driver(settings).execute(&job).await.unwrap();
    for slot in slots() {
        let expected = if slot == 200 { 27 } else { 26 };
        cluster.assert_owned(slot, 3);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[3].keys_in(slot)), (0, expected), "{slot}");
    }
    assert_eq!(digest(3, &key_in(200, 300)), before);
    let mut connection = cluster.servers[3].connect().unwrap();
    let mut key = key_in(130, 7);
    key.extend(b" \x00\\\xff{}\r\n");
    assert_eq!(cmd("GET").arg(&key).query::<String>(&mut connection).unwrap(), "130-7");
    assert_eq!(cmd("HGET").arg(key_in(100, 100)).arg("b").query::<String>(&mut connection).unwrap(), "2");
    let ttl_ms: i64 = cmd("PTTL").arg(key_in(163, 105)).query(&mut connection).unwrap();
    assert!((500_000..=600_000).contains(&ttl_ms), "{ttl_ms}");
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)), ["100-163 200-200"]);
    // Repeating the job starts no new task.
    cluster.execute(&job).await.unwrap();
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)).len(), 1);
}
test_on!(atomic_migration_preserves_all_key_types: valkey; matrix: redis8);

async fn slots_migrate_back_and_forth(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 300..=303);
    // The finished task of the first migration must not be mistaken for the third.
    for (from, to) in [(0, 3), (3, 0), (0, 3)] {
        let job = cluster.job(&topology, from, to, &[(300, 301), (303, 303)]);
        cluster.execute(&job).await.unwrap();
        assert_keys_on(&cluster, [300, 301, 303].into_iter(), to);
    }
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)), ["300-301 303-303", "300-301 303-303"]);
    cluster.assert_owned(302, 0);
}
test_on!(slots_migrate_back_and_forth: redis8; matrix: valkey);

/// An unreachable source must not cause a fallback to classic migration.
async fn migration_waits_for_restarting_source(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (mut cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 300..=303);
    let driver = Arc::new(driver(RedisSettings::default()));
    driver.execute(&cluster.job(&topology, 0, 3, &[(300, 301)])).await.unwrap();
    let (shared_driver, job) = (Arc::clone(&driver), cluster.job(&topology, 0, 3, &[(302, 303)]));
    cluster.servers[0].kill_9();
    let moving = tokio::spawn(async move { shared_driver.execute(&job).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!moving.is_finished());
    cluster.servers[0].restart();
    moving.await.unwrap().unwrap();
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)).first().unwrap(), "302-303", "expected atomic migration");
    cluster.settle();
    assert_keys_on(&cluster, 300..=303, 3);
}
test_on!(migration_waits_for_restarting_source: valkey; matrix: redis8);

/// A new leader must wait for the source too, although it does not know yet whether the source supports atomic
/// migration.
async fn new_leader_waits_for_restarting_source(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (mut cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 300..=301);
    let job = cluster.job(&topology, 0, 3, &[(300, 301)]);
    cluster.servers[0].kill_9();
    let moving = tokio::spawn(async move { driver(RedisSettings::default()).execute(&job).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!moving.is_finished());
    cluster.servers[0].restart();
    moving.await.unwrap().unwrap();
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)), ["300-301"], "expected atomic migration");
    cluster.settle();
    assert_keys_on(&cluster, 300..=301, 3);
}
test_on!(new_leader_waits_for_restarting_source: redis8; matrix: valkey);

/// A paused server executes buffered commands when it resumes, possibly after the rollout has ended. A start command
/// that arrives so late must be rejected.
async fn request_to_paused_server_expires(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    let cluster = Arc::new(cluster);
    fill(&cluster.servers[0], 300..=301);
    let job = cluster.job(&topology, 0, 3, &[(300, 301)]);
    let (shared, index) = (Arc::clone(&cluster), if dialect == Dialect::Valkey { 0 } else { 3 });
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-ask" {
            shared.servers[index].signal("STOP");
        }
        Box::pin(std::future::ready(()))
    });
    let driver = driver(RedisSettings { failpoints, ..RedisSettings::default() });
    let result = timeout(Duration::from_millis(1500), driver.execute(&job)).await;
    assert!(result.is_err(), "{result:?}");
    cluster.servers[index].signal("CONT");
    cluster.settle();
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(requested_tasks(&cluster, dialect, (0, 3)).len(), 0);
    cluster.execute(&job).await.unwrap();
    assert_keys_on(&cluster, 300..=301, 3);
}
test_on!(request_to_paused_server_expires: valkey; matrix: redis8);

async fn concurrent_jobs_share_source_and_target(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 400..=415);
    fill(&cluster.servers[1], 6000..=6003);
    let driver = driver(RedisSettings::default());
    let ranges = [(0, 3, 400), (0, 3, 404), (0, 1, 408), (0, 2, 412), (1, 3, 6000)];
    let jobs: Vec<_> =
        ranges.iter().map(|(from, to, first)| cluster.job(&topology, *from, *to, &[(*first, *first + 3)])).collect();
    for result in futures::future::join_all(jobs.iter().map(|job| driver.execute(job))).await {
        result.unwrap();
    }
    for (_, to, first) in ranges {
        assert_keys_on(&cluster, first..=first + 3, to);
    }
    // Valkey lists the exports of server 0; Redis lists the imports of server 3.
    let expected = if dialect == Dialect::Valkey { 4 } else { 3 };
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)).len(), expected);
    // A retry on Redis would show that a task was requested while the server was busy.
    let retries = |task: &std::collections::BTreeMap<String, String>| task.get("retries").cloned();
    let retry_counts: Vec<_> = requested_tasks(&cluster, dialect, (0, 3)).iter().filter_map(retries).collect();
    assert!(retry_counts.iter().all(|retries| retries == "0"), "{retry_counts:?}");
}
test_on!(concurrent_jobs_share_source_and_target: redis8; matrix: valkey);

async fn byte_rate_limit_delays_task_starts(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    let mut connection = cluster.servers[0].connect().unwrap();
    // About 450 KB per slot, in enough keys that the driver has to sample them.
    for slot in 400..=405 {
        for number in 0..450 {
            cmd("SET").arg(key_in(slot, number)).arg(vec![7_u8; 1000]).exec(&mut connection).unwrap();
        }
    }
    let driver = driver(RedisSettings::default());
    let jobs: Vec<_> = [400, 402, 404]
        .iter()
        .map(|first| {
            let mut job = cluster.job(&topology, 0, 3, &[(*first, *first + 1)]);
            job.limits.bytes_per_second = Some(900_000);
            job
        })
        .collect();
    let started = std::time::Instant::now();
    for result in futures::future::join_all(jobs.iter().map(|job| driver.execute(job))).await {
        result.unwrap();
    }
    // The third task starts after at least two seconds, because the rate limit allows the data of one task per second.
    assert!(started.elapsed() >= std::time::Duration::from_secs(2), "{:?}", started.elapsed());
    for slot in 400..=405 {
        cluster.assert_owned(slot, 3);
    }
    if dialect == Dialect::Valkey {
        assert_eq!(completed_ranges(&cluster, dialect, (0, 3)).len(), 3, "expected one task per job");
    }
}
test_on!(byte_rate_limit_delays_task_starts: redis8; matrix: valkey);

async fn open_slots_force_classic_migration(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 500..=503);
    // An unrelated open slot on the source prevents atomic migration.
    let to = cluster.servers[1].id();
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", "510", "MIGRATING", to.as_str()]);
    if dialect == Dialect::Valkey {
        let (node, command) =
            (cluster.servers[3].id(), ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "500", "501", "NODE"]);
        let error = cluster.servers[0].try_call(&[&command[..], &[node.as_str()]].concat()).unwrap_err();
        assert!(is_open_slot_error(&error.to_string()), "{error}");
    }
    cluster.execute(&cluster.job(&topology, 0, 3, &[(500, 501)])).await.unwrap();
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)), [""; 0]);
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", "510", "STABLE"]);
    // A slot of the job itself is already open.
    let (source, target) = (cluster.servers[0].id(), cluster.servers[3].id());
    cluster.servers[3].call(&["CLUSTER", "SETSLOT", "502", "IMPORTING", source.as_str()]);
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", "502", "MIGRATING", target.as_str()]);
    cluster.execute(&cluster.job(&topology, 0, 3, &[(502, 503)])).await.unwrap();
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)), [""; 0]);
    assert_keys_on(&cluster, 500..=503, 3);
}
test_on!(open_slots_force_classic_migration: valkey; matrix: redis8);

/// Redis does not replicate `MIGRATING` and `IMPORTING` flags. After the source and the target both fail over, an
/// atomic import would delete the keys that had already moved to the target.
async fn migrated_keys_survive_loss_of_open_slot_state(flavor: Flavor) {
    let binary = flavor.binary();
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 500..=500);
    let (source, target) = (&cluster.servers[0], &cluster.servers[3]);
    target.call(&["CLUSTER", "SETSLOT", "500", "IMPORTING", source.id().as_str()]);
    source.call(&["CLUSTER", "SETSLOT", "500", "MIGRATING", target.id().as_str()]);
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(target.port).arg("").arg(0).arg(5000).arg("KEYS");
    for number in 0..5 {
        migrate.arg(key_in(500, number));
    }
    migrate.exec(&mut source.connect().unwrap()).unwrap();
    // Count the keys now, because Redis reports 0 once the slot is no longer `IMPORTING`.
    assert_eq!(target.keys_in(500), 5);
    for server in [target, source] {
        server.call(&["CLUSTER", "SETSLOT", "500", "STABLE"]);
    }
    // The driver looks for already migrated keys on the target only if the job records a failover.
    let failed_over = [0, 3].map(|index| cluster.shard(index)).into();
    let job = Job { failed_over, ..cluster.job(&topology, 0, 3, &[(500, 500)]) };
    cluster.execute(&job).await.unwrap();
    assert_keys_on(&cluster, 500..=500, 3);
}
test_on!(migrated_keys_survive_loss_of_open_slot_state: redis8; matrix: valkey);

fn is_open_slot_error(text: &str) -> bool {
    text.contains("being manually")
}

async fn fenced_leader_cannot_start_a_task(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    for server in &cluster.servers {
        server.call(&["ACL", "SETUSER", "admin", "on", ">canary", "~*", "&*", "+@all"]);
    }
    fill(&cluster.servers[0], 600..=602);
    let admin = Credentials { username: Some("admin".to_owned()), password: Secret::new("canary") };
    let settings = RedisSettings { credentials: Some(admin), ..RedisSettings::default() };
    let (old, new) = (driver(settings.clone()), driver(settings));
    let lease = |term| Lease::new(term, || true);
    let job = |slot| cluster.job(&topology, 0, 3, &[(slot, slot)]);
    old.fence(&cluster.name, &topology, &lease(4)).await.unwrap();
    old.execute(&job(600)).await.unwrap();
    new.fence(&cluster.name, &topology, &lease(5)).await.unwrap();
    let result = old.execute(&job(602)).await;
    assert!(result.is_err(), "{result:?}");
    new.execute(&job(601)).await.unwrap();
    assert_eq!(completed_ranges(&cluster, dialect, (0, 3)), ["601-601", "600-600"]);
    assert_keys_on(&cluster, 600..=601, 3);
    cluster.assert_owned(602, 0);
}
test_on!(fenced_leader_cannot_start_a_task: valkey; matrix: redis8);

async fn migration_succeeds_when_emptied_source_becomes_replica(flavor: Flavor) {
    let binary = flavor.binary();
    let extra_args = ["--cluster-allow-replica-migration", "yes"];
    let cluster = Cluster::start_with(&binary, (3, 0, 0), &extra_args);
    let topology = Arc::new(cluster.topology());
    fill(&cluster.servers[0], 700..=701);
    // The driver would otherwise turn replica migration off.
    cluster.servers[0].call(&["ACL", "SETUSER", "default", "-config|set"]);
    cluster.execute(&cluster.job(&topology, 0, 1, &[(0, 5460)])).await.unwrap();
    assert_keys_on(&cluster, 700..=701, 1);
}
test_on!(migration_succeeds_when_emptied_source_becomes_replica: redis8; matrix: valkey);

#[test]
fn task_slot_ranges_are_parsed() {
    assert_eq!(atomic::slots("100-163 200-200").unwrap().len(), 65);
}

async fn transfer_waits_for_a_target_that_is_out_of_memory(flavor: Flavor) {
    let (cluster, topology) = cluster(&flavor.binary(), 0);
    fill(&cluster.servers[0], 0..3);
    cluster.servers[1].call(&["CONFIG", "SET", "maxmemory", "1"]);
    let job = cluster.job(&topology, 0, 1, &[(0, 2)]);
    let reason = cluster.wait_reason(&job).await;
    assert!(reason.contains("reached its maxmemory") && reason.contains("raise its maxmemory"), "{reason}");
    cluster.assert_owned(0, 0);
    cluster.servers[1].call(&["CONFIG", "SET", "maxmemory", "0"]);
    cluster.execute(&job).await.unwrap();
    assert_keys_on(&cluster, 0..3, 1);
}
test_on!(transfer_waits_for_a_target_that_is_out_of_memory: valkey; matrix: redis8);
