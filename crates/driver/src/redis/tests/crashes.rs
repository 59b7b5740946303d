//! Crash recovery after each step of classic migration.
//!
//! Each test stops the migrations of several slots, each after a different step. It then injects a fault and runs the
//! job again. Afterwards every key must exist exactly once and no slot may be open.

use std::sync::Arc;

use redis::cmd;
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, Server, key_in};
use crate::Job;
use crate::redis::{ConnectionPool, RedisSettings, probe_primary};

const KEYS: usize = 12;
/// `AT_STEP[n]` is the slot whose migration stops after step `n`.
const AT_STEP: [u16; 7] = [600, 601, 602, 603, 604, 605, 606];

fn set_slot(server: &Server, slot: u16, state: &[&str]) {
    server.call(&[&["CLUSTER", "SETSLOT", &slot.to_string()], state].concat());
}

/// Moves the first keys of a slot as the driver would.
fn migrate(source: &Server, target: &Server, slot: u16, keys: usize) {
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(target.port).arg("").arg(0).arg(500).arg("KEYS");
    for number in 0..keys {
        migrate.arg(key_in(slot, number));
    }
    migrate.exec(&mut source.connect().unwrap()).unwrap();
}

/// Fills a slot and performs its migration up to and including `step`.
fn advance_to_step(cluster: &Cluster, (from, to): (usize, usize), slot: u16, step: usize) {
    let (source, target) = (&cluster.servers[from], &cluster.servers[to]);
    let mut connection = source.connect().unwrap();
    for number in 0..KEYS {
        cmd("SET").arg(key_in(slot, number)).arg(number).exec(&mut connection).unwrap();
    }
    let (source_id, target_id) = (source.id(), target.id());
    for current in 1..=step {
        match current {
            1 => set_slot(target, slot, &["IMPORTING", source_id.as_str()]),
            2 => set_slot(source, slot, &["MIGRATING", target_id.as_str()]),
            3 => migrate(source, target, slot, KEYS / 2),
            4 => migrate(source, target, slot, KEYS),
            5 => set_slot(target, slot, &["NODE", target_id.as_str()]),
            _ => set_slot(source, slot, &["NODE", target_id.as_str()]),
        }
    }
}

fn prepare_all_steps(cluster: &Cluster, from: usize, to: usize) {
    for (step, slot) in AT_STEP.into_iter().enumerate() {
        advance_to_step(cluster, (from, to), slot, step);
    }
    // Wait for replication, because any failover loses unreplicated writes.
    for server in [from, to] {
        cluster.settle_replicas(server);
    }
}

fn assert_moved(cluster: &Cluster, to: usize) {
    for slot in AT_STEP {
        cluster.assert_owned(slot, to);
        let keys: Vec<i64> = cluster.primaries().map(|server| server.keys_in(slot)).collect();
        assert_eq!(keys.iter().sum::<i64>(), i64::try_from(KEYS).unwrap(), "slot {slot}: key counts are {keys:?}");
        for number in 0..KEYS {
            let value: Option<usize> = cluster.on_owner(&key_in(slot, number), cmd("GET").arg(key_in(slot, number)));
            assert_eq!(value, Some(number), "slot {slot}");
        }
    }
    cluster.assert_healthy();
}

async fn new_leader_resumes_after_each_step(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 1, 0), &[]);
    let topology = Arc::new(cluster.topology());
    for (step, slot) in AT_STEP.into_iter().enumerate() {
        advance_to_step(&cluster, (0, 2), slot, step);
    }
    cluster.execute(&cluster.job(&topology, 0, 2, &[(600, 606)])).await.unwrap();
    assert_moved(&cluster, 2);
}
test_on!(new_leader_resumes_after_each_step: redis7, valkey; matrix: redis8);

async fn source_failover_after_each_step_keeps_keys(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &[]);
    let topology = Arc::new(cluster.topology());
    let job = cluster.job(&topology, 0, 2, &[(600, 606)]);
    prepare_all_steps(&cluster, 0, 2);
    let promoted = cluster.fail_over(0);
    assert!(cluster.servers[promoted].keys_in(600) > 0);
    // Valkey replicates the `MIGRATING` state; Redis does not.
    let redirects = cluster.servers[promoted].text(&["CLUSTER", "NODES"]).contains("[603->-");
    cluster.execute(&job).await.unwrap();
    let warning = job.progress.warning().unwrap_or_default();
    assert_eq!(warning.contains("slots 603-604:") && warning.contains("read as missing"), !redirects, "{warning}");
    assert_moved(&cluster, 2);
}
test_on!(source_failover_after_each_step_keeps_keys: redis7, valkey; matrix: redis8);

async fn target_failover_after_each_step_keeps_keys(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &[]);
    let topology = Arc::new(cluster.topology());
    let job = cluster.job(&topology, 0, 2, &[(600, 606)]);
    let target = topology.shards.iter().find(|shard| shard.id == cluster.shard(2)).unwrap();
    let pool = ConnectionPool::new(RedisSettings::default());
    let checkpoint =
        probe_primary(&pool, (&*job.topology).into(), target, &target.primary.id, &[]).await.unwrap().checkpoint;
    let job = Job { resumed: true, checkpoint: Some(checkpoint), ..job };
    prepare_all_steps(&cluster, 0, 2);
    let promoted = cluster.fail_over(2);
    cluster.execute(&job).await.unwrap();
    // Another leader moved the keys, so this one cannot tell whether the replica had them all.
    let report = job.progress.pending_data_loss().expect("the possible loss is reported");
    let [before, after] = [2, promoted].map(|index: usize| cluster.servers[index].port);
    let failover = format!("127.0.0.1:{before} failed over to 127.0.0.1:{after}");
    assert!(report.evidence.message.starts_with(&failover), "{}", report.evidence);
    assert_eq!(report.slots.to_string(), "602-606");
    assert_moved(&cluster, promoted);
}
test_on!(target_failover_after_each_step_keeps_keys: redis7, redis8; matrix: valkey);

async fn restart_with_aof_after_each_step_keeps_keys(flavor: Flavor) {
    let mut cluster =
        Cluster::start_with(&flavor.binary(), (3, 0, 0), &["--appendonly", "yes", "--appendfsync", "always"]);
    let topology = Arc::new(cluster.topology());
    let job = cluster.job(&topology, 0, 2, &[(600, 606)]);
    for (step, slot) in AT_STEP.into_iter().enumerate() {
        advance_to_step(&cluster, (0, 2), slot, step);
    }
    cluster.servers[2].kill_9();
    cluster.servers[0].kill_9();
    let restart = std::thread::spawn(move || {
        cluster.servers[2].restart();
        cluster.servers[0].restart();
        cluster
    });
    let (new_driver, settings) = (super::fixture::driver, RedisSettings::default());
    let result = crate::Driver::execute(&new_driver(settings), &job).await;
    let cluster = restart.join().unwrap();
    result.unwrap();
    assert_moved(&cluster, 2);
}
test_on!(restart_with_aof_after_each_step_keeps_keys: redis7, valkey; matrix: redis8);
