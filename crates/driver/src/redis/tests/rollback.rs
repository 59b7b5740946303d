//! Rollbacks that take several attempts or are interrupted by node failures.

use std::sync::{Arc, Once};

use redis::{Cmd, FromRedisValue, Value, cmd};
use slotkeeper_cluster_nodes::LineRole;
use slotkeeper_core::domain::{ActionKind, Slot};

use super::fixture::{Cluster, Server, abort_hiding_keys, driver, key_in};
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, DriverError, Job};

const SLOT: u16 = 700;
const FSYNC_ALWAYS: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

/// Sends `ASKING` followed by the command.
fn asking<T: FromRedisValue>(server: &Server, command: &Cmd) -> T {
    let mut connection = server.connect().unwrap();
    cmd("ASKING").exec(&mut connection).unwrap();
    command.query(&mut connection).unwrap()
}

fn write(server: &Server, slot: u16, number: usize, value: &str) {
    let _: Value = asking(server, cmd("SET").arg(key_in(slot, number)).arg(value));
}

fn read(server: &Server, number: usize) -> Option<String> {
    asking(server, cmd("GET").arg(key_in(SLOT, number)))
}

fn delete(server: &Server, number: usize) {
    let _: Value = asking(server, cmd("DEL").arg(key_in(SLOT, number)));
}

fn import(source: &Server, target: &Server, slot: u16) {
    target.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", source.id().as_str()]);
}

fn migrate(source: &Server, target: &Server, slot: u16) {
    source.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "MIGRATING", target.id().as_str()]);
}

fn is_key_conflict(result: &Result<(), DriverError>) -> bool {
    matches!(result, Err(DriverError::Incomplete(reason)) if reason.contains("different values"))
}

/// A key conflict blocks one slot of the job. If every retry migrated the job's other slots and rolled them back again,
/// their keys would be briefly unreachable each time.
#[tokio::test(flavor = "multi_thread")]
async fn retry_does_not_migrate_rolled_back_slots_again() {
    const OTHER: u16 = SLOT + 1;
    let cluster = Cluster::start(2, 1, 0, &[]);
    let [source, target] = [0, 1].map(|index: usize| &cluster.servers[index]);
    let job = abort_hiding_keys(cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, OTHER)]));
    for slot in [SLOT, OTHER] {
        write(source, slot, 1, "here");
        import(source, target, slot);
        migrate(source, target, slot);
    }
    write(target, SLOT, 1, "there");
    let driver = driver(RedisSettings::default());
    let result = driver.execute(&job).await;
    assert!(is_key_conflict(&result), "{result:?}");
    cluster.assert_owned(OTHER, 0);
    // Any ownership change would bump a config epoch.
    let epochs = || [source, target].map(|server| server.view().myself().unwrap().config_epoch);
    let before = epochs();
    let result = driver.execute(&job).await;
    assert!(is_key_conflict(&result), "{result:?}");
    assert_eq!(epochs(), before, "the other slot has moved again");
    delete(target, 1);
    let result = driver.execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("different values")), "{result:?}");
    for slot in [SLOT, OTHER] {
        cluster.assert_owned(slot, 0);
        assert_eq!((source.keys_in(slot), target.keys_in(slot)), (1, 0), "{slot}");
    }
}

/// The source and the target each acknowledged a write to the same key. The driver must not overwrite the target's copy
/// with the source's, even with `appendfsync always`.
#[tokio::test(flavor = "multi_thread")]
async fn key_recreated_while_slot_was_closed_is_a_conflict() {
    for ending in [false, true] {
        let cluster = Cluster::start(2, 1, 0, &FSYNC_ALWAYS);
        let [source, target] = [0, 1].map(|index: usize| &cluster.servers[index]);
        let job = Job { ending, ..cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]) };
        import(source, target, SLOT);
        write(target, SLOT, 1, "100");
        write(source, SLOT, 1, "1");
        let driver = driver(RedisSettings::default());
        // The second attempt finds the slot left open by the first.
        for attempt in 0..2 {
            let result = driver.execute(&job).await;
            assert!(is_key_conflict(&result), "{attempt}: {result:?}");
            assert_eq!([source, target].map(|server| read(server, 1)), ["1", "100"].map(|text| Some(text.to_owned())));
        }
        cluster.skip_final_check("a key conflict is unresolved");
    }
}

/// A node ignores ownership updates for a slot that it imports. The target therefore still considers the dead primary
/// the owner and reports the cluster as down.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_recovers_target_importing_from_dead_primary() {
    let mut cluster = Cluster::start(3, 0, 1, &[]);
    let job = abort_hiding_keys(cluster.job(&Arc::new(cluster.topology()), 0, 2, &[(SLOT, SLOT)]));
    let [source, target] = [0, 2].map(|index: usize| &cluster.servers[index]);
    // This key blocks the migration.
    write(source, SLOT, 1, &"x".repeat(200_000));
    import(source, target, SLOT);
    migrate(source, target, SLOT);
    write(target, SLOT, 2, "kept");
    cluster.settle_replicas(0);
    let promoted = cluster.fail_over(0);
    cluster.wait("the target reports the cluster as down", || {
        cluster.servers[2].text(&["CLUSTER", "INFO"]).contains("cluster_state:fail")
    });
    let result = driver(RedisSettings { big_key_bytes: 100_000, ..RedisSettings::default() }).execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("big-key")), "{result:?}");
    cluster.assert_owned(SLOT, promoted);
    assert_eq!([promoted, 2].map(|index| cluster.servers[index].keys_in(SLOT)), [2, 0]);
    cluster.settle();
}

/// If the action reported a failure, the slot table would keep assigning the slot to the source, which no longer has
/// it.
#[tokio::test(flavor = "multi_thread")]
async fn action_succeeds_if_source_becomes_replica_during_rollback() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    // Give server 2, the source of the migration below, exactly one slot.
    cluster.execute(&cluster.job(&topology, 0, 2, &[(SLOT, SLOT)])).await.unwrap();
    cluster.assert_owned(SLOT, 2);
    let [source, target] = [2, 1].map(|index: usize| &cluster.servers[index]);
    write(source, SLOT, 1, &"x".repeat(200_000));
    import(source, target, SLOT);
    migrate(source, target, SLOT);
    let (shared, once) = (Arc::clone(&cluster), Once::new());
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-close-source" {
            once.call_once(|| finish_manually(&shared, 2, 1));
        }
        Box::pin(std::future::ready(()))
    });
    let job = abort_hiding_keys(cluster.job(&topology, 2, 1, &[(SLOT, SLOT)]));
    driver(RedisSettings { big_key_bytes: 100_000, failpoints, ..RedisSettings::default() })
        .execute(&job)
        .await
        .unwrap();
    assert!(!source.is_primary());
    cluster.assert_owned(SLOT, 1);
    assert_eq!(target.keys_in(SLOT), 1);
}

/// Completes the migration as an operator would, then makes the emptied source a replica of the target.
fn finish_manually(cluster: &Cluster, from: usize, to: usize) {
    let [source, target] = [from, to].map(|index| &cluster.servers[index]);
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(target.port).arg("").arg(0).arg(5000).arg("KEYS").arg(key_in(SLOT, 1));
    migrate.exec(&mut source.connect().unwrap()).unwrap();
    let (source_id, target_id) = (source.id(), target.id());
    for server in [target, source] {
        server.call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "NODE", target_id.as_str()]);
    }
    source.call(&["CLUSTER", "REPLICATE", target_id.as_str()]);
    cluster.wait("the target knows its replica", || {
        target.view().node(&source_id).is_some_and(|entry| entry.role != LineRole::Master)
    });
}

/// The rollout ends without waiting for the target, which may never return.
#[tokio::test(flavor = "multi_thread")]
async fn keys_on_unreachable_target_are_reported_and_repaired() {
    let mut cluster = Cluster::start(2, 1, 0, &FSYNC_ALWAYS);
    let topology = Arc::new(cluster.topology());
    let job = abort_hiding_keys(cluster.job(&topology, 0, 2, &[(SLOT, SLOT)]));
    import(&cluster.servers[0], &cluster.servers[2], SLOT);
    write(&cluster.servers[2], SLOT, 1, "kept");
    write(&cluster.servers[0], SLOT, 1, "recreated");
    let driver = driver(RedisSettings::default());
    let result = driver.execute(&job).await;
    assert!(is_key_conflict(&result), "{result:?}");
    delete(&cluster.servers[0], 1);
    cluster.servers[2].kill_9();
    let result = driver.execute(&job).await;
    assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
    let expected =
        format!("action a-1: slot 700: 127.0.0.1:{} is unreachable and may hold keys", cluster.servers[2].port);
    assert!(job.progress.warning().unwrap().contains("read as missing"));
    job.progress.pop_warning();
    assert!(job.progress.warning().unwrap().contains("while they returned"));
    job.progress.pop_warning();
    let warning = job.progress.warning().expect("a warning is reported");
    assert!(warning.starts_with(&expected) && warning.contains("with a repair"), "{warning}");

    cluster.servers[2].restart();
    cluster.settle();
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    driver.execute(&cluster.job_for(&topology, repair)).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!(read(&cluster.servers[0], 1).as_deref(), Some("kept"));
}
