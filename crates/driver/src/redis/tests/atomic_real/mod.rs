//! Atomic slot migration on Valkey 9 (`SLOTKEEPER_TEST_VALKEY`) and Redis 8.4 or later (`SLOTKEEPER_TEST_REDIS84`).

mod interrupted;
mod moves;

use std::collections::BTreeMap;
use std::sync::Arc;

use redis::cmd;
use slotkeeper_core::domain::Topology;

use super::fixture::{Cluster, Server, key_in};
use crate::redis::protocol::atomic::Dialect;

const KEYS: usize = 12;

/// One entry of a server's migration task list.
type TaskFields = BTreeMap<String, String>;

/// Returns the server's migration tasks, newest first.
fn tasks(server: &Server, dialect: Dialect) -> Vec<TaskFields> {
    let args: &[&str] = match dialect {
        Dialect::Valkey => &["CLUSTER", "GETSLOTMIGRATIONS"],
        Dialect::Redis => &["CLUSTER", "MIGRATION", "STATUS", "ALL"],
    };
    cmd(args[0]).arg(&args[1..]).query(&mut server.connect().unwrap()).unwrap()
}

/// Returns the tasks of the server that receives migration requests (Valkey: source, Redis: target), newest first.
fn requested_tasks(cluster: &Cluster, dialect: Dialect, (source, target): (usize, usize)) -> Vec<TaskFields> {
    let (index, side) = if dialect == Dialect::Valkey { (source, "EXPORT") } else { (target, "import") };
    tasks(&cluster.servers[index], dialect).into_iter().filter(|task| task["operation"] == side).collect()
}

/// Returns the state of each task in [`requested_tasks`].
fn states(cluster: &Cluster, dialect: Dialect, pair: (usize, usize)) -> Vec<String> {
    requested_tasks(cluster, dialect, pair).into_iter().map(|task| task["state"].clone()).collect()
}

/// Starts three primaries with slots and one without, each with `replicas` replicas and `appendfsync always`.
fn cluster(binary: &std::path::Path, replicas: usize) -> (Cluster, Arc<Topology>) {
    let cluster = Cluster::start_with(binary, (3, 1, replicas), &["--appendonly", "yes", "--appendfsync", "always"]);
    let topology = Arc::new(cluster.topology());
    (cluster, topology)
}

fn fill(server: &Server, slots: impl Iterator<Item = u16>) {
    let mut connection = server.connect().unwrap();
    for slot in slots {
        for number in 0..KEYS {
            cmd("SET").arg(key_in(slot, number)).arg(number).exec(&mut connection).unwrap();
        }
    }
}

/// Asserts that server `index` owns the slots and has the only copy of each key.
fn assert_keys_on(cluster: &Cluster, slots: impl Iterator<Item = u16>, index: usize) {
    for slot in slots {
        cluster.assert_owned(slot, index);
        // The target deletes the keys of a failed import asynchronously.
        cluster.wait(&format!("slot {slot} has one copy of each key"), || {
            cluster.primaries().map(|server| server.keys_in(slot)).sum::<i64>() == i64::try_from(KEYS).unwrap()
        });
        for number in 0..KEYS {
            let value: Option<usize> = cluster.on_owner(&key_in(slot, number), cmd("GET").arg(key_in(slot, number)));
            assert_eq!(value, Some(number), "slot {slot}");
        }
    }
    cluster.assert_healthy();
}
