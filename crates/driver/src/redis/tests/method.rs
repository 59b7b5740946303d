//! Migration method selection on real servers.

use std::sync::Arc;

use redis::cmd;
use slotkeeper_core::domain::{ActionKind, Slot};
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, driver, key_in};
use crate::redis::{Credentials, MethodSetting, Redis, RedisSettings, Secret};
use crate::{Driver as _, DriverError};

/// Writes a key to `slot`, migrates the slot from server 0 to server 1, and returns whether it moved key by key.
async fn migrate(cluster: &Cluster, driver: &Redis, slot: u16) -> Result<bool, DriverError> {
    let (source, target) = (&cluster.servers[0], &cluster.servers[1]);
    let restores = || {
        let stats = target.text(&["INFO", "commandstats"]);
        stats
            .lines()
            .find_map(|line| line.strip_prefix("cmdstat_restore-asking:calls=")?.split(',').next()?.parse().ok())
            .unwrap_or(0_u64)
    };
    cmd("HSET").arg(key_in(slot, 0)).arg("field").arg("value").exec(&mut source.connect().unwrap()).unwrap();
    let before = restores();
    driver.execute(&cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(slot, slot)])).await?;
    assert_eq!(target.keys_in(slot), 1, "the key was lost");
    Ok(restores() > before)
}

fn driver_with(migration_method: MethodSetting) -> Redis {
    driver(RedisSettings { migration_method, ..RedisSettings::default() })
}

test_on!(setting_selects_the_method: redis8; matrix: valkey);
async fn setting_selects_the_method(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &["--rename-command", "FLUSHALL", "hidden"]);
    for (slot, setting) in (1..).zip([MethodSetting::Auto, MethodSetting::Atomic, MethodSetting::Classic]) {
        assert_eq!(migrate(&cluster, &driver_with(setting), slot).await, Ok(setting == MethodSetting::Classic));
    }
}

test_on!(documented_acl_permits_atomic_migration: valkey; matrix: redis8);
async fn documented_acl_permits_atomic_migration(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/how-to/adopt.md")).unwrap();
    let acl = page.lines().map(str::trim).find(|line| line.starts_with("ACL SETUSER slotkeeper ")).unwrap();
    for server in &cluster.servers {
        server.call(&acl.split(' ').collect::<Vec<_>>());
    }
    let credentials = Some(Credentials { username: Some("slotkeeper".to_owned()), password: Secret::new("PASSWORD") });
    assert_eq!(
        migrate(&cluster, &driver(RedisSettings { credentials, ..RedisSettings::default() }), 1).await,
        Ok(false)
    );
}

test_on!(min_replicas_is_checked_before_every_action: redis8);
async fn min_replicas_is_checked_before_every_action(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 1), &[]);
    let (auto, target) = (driver_with(MethodSetting::Auto), &cluster.servers[1]);
    assert_eq!(migrate(&cluster, &auto, 1).await, Ok(false));
    target.call(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    cluster.wait("the replica is in sync", || target.text(&["INFO"]).contains("min_slaves_good_slaves:1"));
    assert_eq!(migrate(&cluster, &auto, 2).await, Ok(true));
    target.call(&["CONFIG", "SET", "min-replicas-to-write", "2"]);
    let error = migrate(&cluster, &driver_with(MethodSetting::Atomic), 3).await.unwrap_err();
    assert!(error.to_string().contains("min-replicas-to-write"), "{error}");
    assert_eq!(cluster.servers[0].keys_in(3), 1);
}

test_on!(disabled_or_unknown_commands_select_classic: redis8; matrix: valkey);
async fn disabled_or_unknown_commands_select_classic(flavor: Flavor) {
    let snapshot_command = if flavor == Flavor::Valkey { "HMSET" } else { "RESTORE" };
    for (name, new_name) in [(snapshot_command, ""), ("INCR", "hidden"), ("COMMAND", "")] {
        let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &["--rename-command", name, new_name]);
        assert_eq!(migrate(&cluster, &driver_with(MethodSetting::Auto), 1).await, Ok(true), "{name}");
    }
}

test_on!(unusable_replication_user_falls_back_to_classic: valkey);
async fn unusable_replication_user_falls_back_to_classic(flavor: Flavor) {
    let cluster =
        Cluster::start_with(&flavor.binary(), (2, 0, 0), &["--primaryuser", "sync", "--primaryauth", "secret"]);
    let (auto, target) = (|| driver_with(MethodSetting::Auto), &cluster.servers[1]);
    assert_eq!(migrate(&cluster, &auto(), 1).await, Ok(true), "the user does not exist");
    target.call(&["ACL", "SETUSER", "sync", "on", ">secret", "+cluster|syncslots", "+select"]);
    assert_eq!(migrate(&cluster, &auto(), 2).await, Ok(true), "the user cannot write");
    target.call(&["ACL", "SETUSER", "sync", "~*", "+@write"]);
    assert_eq!(migrate(&cluster, &auto(), 3).await, Ok(false));
}

test_on!(databases_are_detected_without_config: valkey);
async fn databases_are_detected_without_config(flavor: Flavor) {
    let options = ["--cluster-databases", "5", "--rename-command", "CONFIG", ""];
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &options);
    let (auto, topology) = (driver_with(MethodSetting::Auto), Arc::new(cluster.topology()));
    assert_eq!(migrate(&cluster, &auto, 1).await, Ok(false));

    let (slot, importer) = (Slot::at(2), &cluster.servers[1]);
    importer.call(&["CLUSTER", "SETSLOT", "2", "IMPORTING", cluster.servers[0].id().as_str()]);
    let repair = cluster.job_for(&topology, ActionKind::RepairSlot { slot, owner: cluster.shard(0) });
    let error = auto.execute(&repair).await.unwrap_err().to_string();
    assert!(error.contains("5 databases") && !error.contains("STABLE"), "{error}");
    let error = auto.verify_slots_closed(&topology, &[slot].into_iter().collect()).await.unwrap_err().to_string();
    assert!(error.contains("every database") && !error.contains("STABLE"), "{error}");
    importer.call(&["CLUSTER", "SETSLOT", "2", "STABLE"]);
}

/// The target closes the connection, which the source reports like a network error.
#[tokio::test(flavor = "multi_thread")]
async fn key_that_the_target_rejects_is_named() {
    let cluster = Cluster::start(3, 0, 0, &["--proto-max-bulk-len", "1mb", "--rdbcompression", "no"]);
    let key = key_in(1, 0);
    let elements = vec!["x".repeat(500_000); 4];
    cmd("RPUSH").arg(&key).arg(elements).exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(1, 1)]);
    let driver = driver(RedisSettings::default());
    let error = driver.execute(&job).await.unwrap_err().to_string();
    assert!(error.contains(std::str::from_utf8(&key).unwrap()) && !error.contains("reach each other"), "{error}");
    cluster.servers[1].call(&["CONFIG", "SET", "proto-max-bulk-len", "8mb"]);
    driver.execute(&job).await.unwrap();
    assert_eq!(cluster.servers[1].keys_in(1), 1);
}
