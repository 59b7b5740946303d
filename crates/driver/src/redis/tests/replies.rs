//! `MIGRATE` outcomes: duplicate keys, deleted keys, oversized keys and timeouts.

use std::sync::{Arc, Mutex};

use redis::{Cmd, cmd};
use slotkeeper_core::domain::Slot;

use super::fixture::{Cluster, Server, abort_hiding_keys, driver, key_in};
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, DriverError};

const SLOT: u16 = 700;

/// Sends `ASKING` followed by the command.
fn asking(server: &Server, command: &Cmd) {
    let mut connection = server.connect().unwrap();
    cmd("ASKING").exec(&mut connection).unwrap();
    command.exec(&mut connection).unwrap();
}

fn fill(cluster: &Cluster, slot: u16, keys: usize) {
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..keys {
        cmd("SET").arg(key_in(slot, number)).arg(number).exec(&mut connection).unwrap();
    }
}

/// Deletes the first keys that [`fill`] has written.
fn delete(cluster: &Cluster, keys: usize) {
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..keys {
        cmd("DEL").arg(key_in(SLOT, number)).exec(&mut connection).unwrap();
    }
}

fn open(cluster: &Cluster, slot: u16) {
    let (source, target) = (&cluster.servers[0], &cluster.servers[1]);
    target.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", source.id().as_str()]);
    source.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "MIGRATING", target.id().as_str()]);
}

/// Returns settings that run `action` the first time that the driver reaches `failpoint`.
fn once_at(failpoint: &'static str, action: impl Fn() + Send + Sync + 'static) -> RedisSettings {
    let (action, once) = (Arc::new(action), Arc::new(std::sync::Once::new()));
    let failpoints = Failpoints::new(move |reached| {
        let (action, once) = (Arc::clone(&action), Arc::clone(&once));
        Box::pin(async move {
            if reached == failpoint {
                once.call_once(|| action());
            }
        })
    });
    RedisSettings { failpoints, ..RedisSettings::default() }
}

fn value(cluster: &Cluster, number: usize) -> Option<String> {
    cluster.on_owner(&key_in(SLOT, number), cmd("GET").arg(key_in(SLOT, number)))
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_duplicates_are_merged_and_conflicts_are_reported() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    for slot in [SLOT, 701, 702] {
        fill(&cluster, slot, 10);
        open(&cluster, slot);
    }
    // Simulate an interrupted batch: the keys were copied but not deleted from the source.
    asking(&cluster.servers[1], cmd("SET").arg(key_in(SLOT, 3)).arg(3));
    asking(&cluster.servers[1], cmd("SET").arg(key_in(701, 4)).arg("newer or older"));
    let job = cluster.job(&topology, 0, 1, &[(700, 702)]);
    // Keep each slot in one batch, even on a slow machine.
    let settings = RedisSettings { max_block_time: std::time::Duration::from_millis(100), ..RedisSettings::default() };
    let reason = match driver(settings).execute(&job).await {
        Err(DriverError::Incomplete(reason)) => reason,
        other => panic!("{other:?}"),
    };
    let key = String::from_utf8(key_in(701, 4)).unwrap();
    assert!(reason.contains(&key) && reason.contains("slot 701") && reason.contains("different values"), "{reason}");
    assert!(!reason.contains("slot 700") && !reason.contains("slot 702"), "only slot 701 may be blocked: {reason}");
    for slot in [SLOT, 702] {
        cluster.assert_owned(slot, 1);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (0, 10));
    }
    // Both copies remain until the operator deletes one.
    assert_eq!((cluster.servers[0].keys_in(701), cluster.servers[1].keys_in(701)), (1, 10));
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("DEL").arg(key_in(701, 4)).exec(&mut connection).unwrap();
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(701, 1);
}

/// The driver must compare the TTLs of the two copies with `PTTL`, because Redis 6 has no `PEXPIRETIME`.
#[tokio::test(flavor = "multi_thread")]
async fn equal_values_with_different_ttls_conflict() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    for server in &cluster.servers {
        server.call(&["ACL", "SETUSER", "default", "-pexpiretime"]);
    }
    fill(&cluster, SLOT, 2);
    open(&cluster, SLOT);
    asking(&cluster.servers[1], cmd("SET").arg(key_in(SLOT, 1)).arg(1));
    let expires = |index: usize| asking(&cluster.servers[index], cmd("EXPIRE").arg(key_in(SLOT, 1)).arg(100));
    expires(0);
    let result = cluster.execute(&job).await;
    assert!(
        matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("different values")),
        "{result:?}"
    );
    for index in [0, 1] {
        expires(index);
    }
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn source_copy_wins_if_source_has_not_restarted() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 10);
    let shared = Arc::clone(&cluster);
    let settings =
        once_at("after-migrate", move || asking(&shared.servers[1], cmd("SET").arg(key_in(SLOT, 4)).arg("old")));
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!(value(&cluster, 4).as_deref(), Some("4"));
    cluster.assert_owned(SLOT, 1);
}

/// Attaching the first replica changes the replication id (`syncCommand` in Redis 7.0) but not the data.
#[tokio::test(flavor = "multi_thread")]
async fn source_copy_wins_after_first_replica_attaches() {
    let cluster = Arc::new(Cluster::start(2, 2, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 10);
    let shared = Arc::clone(&cluster);
    let settings = once_at("after-migrate", move || {
        asking(&shared.servers[1], cmd("SET").arg(key_in(SLOT, 4)).arg("old"));
        let source = &shared.servers[0];
        shared.servers[3].call(&["CLUSTER", "REPLICATE", source.id().as_str()]);
        shared
            .wait("the source has a replica", || source.text(&["INFO", "replication"]).contains("connected_slaves:1"));
    });
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!(value(&cluster, 4).as_deref(), Some("4"));
    cluster.assert_owned(SLOT, 1);
    cluster.settle();
}

/// Writes a big key to the slot. Returns settings under which that key blocks the migration and each slot fits in one
/// batch, even on a slow machine.
fn block_with_big_key(cluster: &Cluster, slot: u16, settings: RedisSettings) -> RedisSettings {
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(slot, 99)).arg(vec![7_u8; 200_000]).exec(&mut connection).unwrap();
    RedisSettings { big_key_bytes: 100_000, max_block_time: std::time::Duration::from_millis(100), ..settings }
}

/// The target owned the entire slot, so any duplicate on the original source is stale.
#[tokio::test(flavor = "multi_thread")]
async fn target_copy_wins_when_completed_slot_is_rolled_back() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, 701)]);
    fill(&cluster, SLOT, 10);
    let shared = Arc::clone(&cluster);
    let old = move || asking(&shared.servers[0], cmd("SET").arg(key_in(SLOT, 4)).arg("old"));
    let settings = block_with_big_key(&cluster, 701, once_at("after-migrate", old));
    for slot in [SLOT, 701] {
        open(&cluster, slot);
    }
    let result = driver(settings).execute(&abort_hiding_keys(job)).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("big-key")), "{result:?}");
    assert_eq!(value(&cluster, 4).as_deref(), Some("4"));
    for (slot, keys) in [(SLOT, 10), (701, 1)] {
        cluster.assert_owned(slot, 0);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (keys, 0), "{slot}");
    }
}

/// During a rollback the source serves every key that it has, including duplicates.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_preserves_client_writes_to_duplicate_keys() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    fill(&cluster, SLOT, 2);
    let shared = Arc::clone(&cluster);
    let clients = move || {
        let mut source = shared.servers[0].connect().unwrap();
        cmd("INCR").arg(key_in(SLOT, 1)).exec(&mut source).unwrap();
        cmd("DEL").arg(key_in(SLOT, 0)).exec(&mut source).unwrap();
    };
    let settings = block_with_big_key(&cluster, SLOT, once_at("after-compare", clients));
    open(&cluster, SLOT);
    for number in 0..2 {
        asking(&cluster.servers[1], cmd("SET").arg(key_in(SLOT, number)).arg(number));
    }
    let result = driver(settings).execute(&abort_hiding_keys(job)).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("big-key")), "{result:?}");
    cluster.assert_owned(SLOT, 0);
    assert_eq!([0, 1].map(|number| value(&cluster, number)), [None, Some("2".to_owned())]);
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (2, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_source_wins_only_with_appendfsync_always() {
    for (fsync, source_wins) in [("always", true), ("everysec", false)] {
        let mut cluster = Cluster::start(2, 1, 0, &["--appendonly", "yes", "--appendfsync", fsync]);
        let topology = Arc::new(cluster.topology());
        fill(&cluster, SLOT, 10);
        open(&cluster, SLOT);
        // Simulate a key that was migrated, but whose deletion the source lost in the restart.
        asking(&cluster.servers[1], cmd("SET").arg(key_in(SLOT, 4)).arg("other"));
        cluster.wait("the AOF is synced", || {
            cluster.servers[0].text(&["INFO", "persistence"]).contains("aof_pending_bio_fsync:0")
        });
        cluster.servers[0].kill_9();
        cluster.servers[0].restart();
        cluster.settle();
        let result = cluster.execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await;
        if source_wins {
            result.unwrap();
            assert_eq!(value(&cluster, 4).as_deref(), Some("4"));
            cluster.assert_owned(SLOT, 1);
        } else {
            assert!(
                matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("restarted or was promoted")),
                "{result:?}"
            );
            cluster.skip_final_check("a key conflict is unresolved");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_survives_brief_target_pause() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 50);
    let shared = Arc::clone(&cluster);
    let settings = once_at("before-drain", move || {
        shared.servers[1].signal("STOP");
        let shared = Arc::clone(&shared);
        std::thread::spawn(move || {
            std::thread::sleep(std::time::Duration::from_millis(900));
            shared.servers[1].signal("CONT");
        });
    });
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 50));
    cluster.assert_owned(SLOT, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_survives_deleted_keys_and_lost_importing_state() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 3);
    let shared = Arc::clone(&cluster);
    // Delete two of the listed keys and clear the target's `IMPORTING` state.
    let settings = once_at("before-drain", move || {
        delete(&shared, 2);
        shared.servers[1].call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "STABLE"]);
    });
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 1));
    assert_eq!(value(&cluster, 2).as_deref(), Some("2"));
    cluster.assert_owned(SLOT, 1);
}

/// The source replies `NOKEY` only if none of the keys in a batch exists.
#[tokio::test(flavor = "multi_thread")]
async fn migration_continues_after_nokey() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 3);
    let shared = Arc::clone(&cluster);
    let settings = once_at("before-drain", move || {
        delete(&shared, 3);
    });
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    cluster.assert_owned(SLOT, 1);
    // A successful `MIGRATE` without any `RESTORE` on the target implies `NOKEY`.
    let [source, target] = [0, 1].map(|index: usize| cluster.servers[index].text(&["INFO", "commandstats"]));
    let stats = source.lines().find(|line| line.starts_with("cmdstat_migrate:")).unwrap();
    assert!(stats.trim_end().ends_with("failed_calls=0"), "{stats}");
    assert!(!target.contains("cmdstat_restore"), "{target}");
}

/// A node that blocks for `cluster-node-timeout` (2 s here) is marked as failed, so migrating one key may take at most
/// half of that time.
#[tokio::test(flavor = "multi_thread")]
async fn node_timeout_lowers_the_big_key_limit() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg(vec![7_u8; 12_000_000]).exec(&mut connection).unwrap();
    let result = cluster.execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("more than 10000000")), "{result:?}");
    cluster.assert_owned(SLOT, 0);
    for server in &cluster.servers {
        server.call(&["CONFIG", "SET", "cluster-node-timeout", "15000"]);
    }
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
    assert_eq!(cluster.servers[1].keys_in(SLOT), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn big_key_requires_acknowledgement() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    for slot in [SLOT, 701] {
        fill(&cluster, slot, 10);
    }
    let mut connection = cluster.servers[0].connect().unwrap();
    let mut big = key_in(SLOT, 99);
    big.extend(b"\x00\"\xff");
    cmd("SET").arg(&big).arg(vec![7_u8; 3 << 20]).exec(&mut connection).unwrap();
    let driver = || driver(RedisSettings { big_key_bytes: 1 << 20, ..RedisSettings::default() });
    let mut job = cluster.job(&topology, 0, 1, &[(700, 701)]);
    let escaped = format!("{}:99\\x00\\\"\\xff", String::from_utf8_lossy(&key_in(SLOT, 99)).split(':').next().unwrap());
    // No slot was opened, so the action fails cleanly.
    let result = driver().execute(&job).await;
    assert!(
        matches!(&result, Err(DriverError::Failed(reason)) if reason.contains(&escaped) && reason.contains("slot 700")),
        "{result:?}"
    );
    cluster.assert_owned(SLOT, 0);
    cluster.assert_owned(701, 0);
    // A slot that is already open stays open. An abort then rolls back the keys and slots that have moved.
    open(&cluster, SLOT);
    open(&cluster, 701);
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(cluster.servers[1].port).arg("").arg(0).arg(500).arg("KEYS").arg(key_in(SLOT, 1));
    migrate.exec(&mut connection).unwrap();
    let result = driver().execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains(&escaped)), "{result:?}");
    cluster.assert_owned(701, 1);
    job = abort_hiding_keys(job);
    let result = driver().execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains(&escaped)), "{result:?}");
    for (slot, keys) in [(SLOT, 11), (701, 10)] {
        cluster.assert_owned(slot, 0);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (keys, 0));
    }
    cluster.assert_healthy();
    job.ending = false;
    job.acks = Arc::new(["big-key".parse().unwrap()].into());
    driver().execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
    assert_eq!(cluster.servers[1].keys_in(SLOT), 11);
}

/// Returns settings that suspend server `victim` once at `failpoint`, until the driver's last probe of it has expired.
fn pause_at(cluster: &Arc<Cluster>, failpoint: &'static str, victim: usize) -> RedisSettings {
    let shared = Arc::clone(cluster);
    once_at(failpoint, move || {
        shared.servers[victim].signal("STOP");
        let shared = Arc::clone(&shared);
        let pause = std::time::Duration::from_millis(1_600);
        std::thread::spawn(move || {
            std::thread::sleep(pause);
            shared.servers[victim].signal("CONT");
        });
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_survives_paused_source_or_target() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    for (round, (failpoint, victim)) in
        [("before-own", 0), ("before-own", 1), ("before-drain", 0), ("after-own", 0), ("before-release", 1)]
            .into_iter()
            .enumerate()
    {
        let slot = SLOT + u16::try_from(round).unwrap();
        fill(&cluster, slot, 30);
        let settings = pause_at(&cluster, failpoint, victim);
        driver(settings).execute(&cluster.job(&topology, 0, 1, &[(slot, slot)])).await.unwrap();
        assert_eq!(
            (cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)),
            (0, 30),
            "{failpoint} {victim}"
        );
        cluster.assert_owned(slot, 1);
    }
    cluster.settle();
}

/// By default, a primary that loses its last slot becomes a replica and drops its keys.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_keeps_imported_keys_of_target_losing_its_last_slot() {
    let cluster = Cluster::start(2, 1, 0, &["--cluster-allow-replica-migration", "yes"]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for slot in [SLOT, 701] {
        fill(&cluster, slot, 3000);
    }
    // One slot completes. The other is partly migrated when the driver finds the big key.
    let port = cluster.servers[0].port;
    let mut settings = once_at("before-migrate", move || {
        let mut connection =
            redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap().get_connection().unwrap();
        cmd("SET").arg(key_in(SLOT, 9999)).arg(vec![7_u8; 3 << 20]).exec(&mut connection).unwrap();
    });
    settings.big_key_bytes = 1 << 20;
    let mut job = cluster.job(&topology, 0, 2, &[(SLOT, 701)]);
    job = abort_hiding_keys(job);
    let result = driver(settings).execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("more than")), "{result:?}");
    for (slot, keys) in [(SLOT, 3001), (701, 3000)] {
        cluster.assert_owned(slot, 0);
        assert_eq!(cluster.servers[0].keys_in(slot), keys, "slot {slot}");
    }
    let kept: Option<u64> = cmd("GET").arg(key_in(SLOT, 7)).query(&mut connection).unwrap();
    assert_eq!(kept, Some(7));
}

/// Once a rollback clears a slot's `MIGRATING` state on the source, clients cannot reach the keys on the target until
/// they have moved back.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_closes_only_a_few_slots_at_a_time() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    let slots = SLOT..SLOT + 6;
    for slot in slots.clone() {
        // 100 keys are migrated; 20 ordinary keys and one oversized key remain.
        fill(&cluster, slot, 120);
        cmd("SET").arg(key_in(slot, 999)).arg(vec![7_u8; 3 << 20]).exec(&mut connection).unwrap();
        open(&cluster, slot);
        let mut migrate = cmd("MIGRATE");
        migrate.arg("127.0.0.1").arg(cluster.servers[1].port).arg("").arg(0).arg(500).arg("KEYS");
        for number in 0..100 {
            migrate.arg(key_in(slot, number));
        }
        migrate.exec(&mut connection).unwrap();
    }
    let (shared, unreachable) = (Arc::clone(&cluster), Arc::new(Mutex::new(Vec::new())));
    let (samples, all) = (Arc::clone(&unreachable), slots.clone());
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-drain" {
            let view = shared.servers[0].view();
            let closed = all.clone().filter(|slot| view.flag(Slot::new(*slot).unwrap()).is_none());
            let keys: i64 = closed.map(|slot| shared.servers[1].keys_in(slot)).sum();
            samples.lock().unwrap().push(keys);
        }
        Box::pin(std::future::ready(()))
    });
    let settings = RedisSettings { big_key_bytes: 1 << 20, failpoints, ..RedisSettings::default() };
    let mut job = cluster.job(&topology, 0, 1, &[(slots.start, slots.end - 1)]);
    job = abort_hiding_keys(job);
    let result = driver(settings).execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("more than")), "{result:?}");
    for slot in slots {
        cluster.assert_owned(slot, 0);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (121, 0), "slot {slot}");
    }
    let unreachable = unreachable.lock().unwrap();
    let nonzero: Vec<i64> = unreachable.iter().copied().filter(|keys| *keys > 0).collect();
    assert_eq!(nonzero, [200, 200, 200], "{unreachable:?}");
}
