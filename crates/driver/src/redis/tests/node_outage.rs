//! Outages that outlast the driver's timeout, and a source that joins another shard once it is empty.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redis::{Client, cmd};

use super::fixture::{Cluster, driver, key_in};
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, DriverError, Job};

const SLOTS: [u16; 3] = [700, 701, 702];

fn fill(cluster: &Cluster) {
    let mut connection = cluster.servers[0].connect().unwrap();
    for slot in SLOTS {
        for number in 0..20 {
            cmd("SET").arg(key_in(slot, number)).arg(number).exec(&mut connection).unwrap();
        }
    }
}

/// Shuts down the server the first time that the driver reaches the failpoint `trigger`.
fn shutdown_at(port: u16, trigger: &'static str) -> Failpoints {
    let fired = Arc::new(AtomicBool::new(false));
    Failpoints::new(move |failpoint| {
        let first = failpoint == trigger && !fired.swap(true, Ordering::Relaxed);
        Box::pin(async move {
            if first {
                let client = Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
                let mut connection = client.get_connection().unwrap();
                // `SHUTDOWN` closes the connection without a reply.
                drop(cmd("SHUTDOWN").arg("NOSAVE").exec(&mut connection));
            }
        })
    })
}

/// Asserts that an outage with open slots is reported as incomplete, and that the job succeeds once the node is back.
async fn assert_recovers_from_outage(victim: usize, trigger: &'static str) {
    let mut cluster = Cluster::start(2, 1, 0, &["--appendonly", "yes", "--appendfsync", "always"]);
    let topology = Arc::new(cluster.topology());
    fill(&cluster);
    let job = cluster.job(&topology, 0, 2, &[(700, 702)]);
    let failpoints = shutdown_at(cluster.servers[victim].port, trigger);
    let result = driver(RedisSettings { failpoints, ..RedisSettings::default() }).execute(&job).await;
    let Err(DriverError::Incomplete(reason)) = result else { panic!("expected Incomplete, got {result:?}") };
    assert!(reason.contains("700-702"), "{reason}");
    cluster.servers[victim].kill_9();
    cluster.servers[victim].restart();
    cluster.settle();
    if victim == 0 {
        cluster.execute(&job).await.unwrap();
        for slot in SLOTS {
            cluster.assert_owned(slot, 2);
        }
    } else {
        // An abort rolls back only migrations that cannot complete.
        cluster.execute(&Job { ending: true, ..job }).await.unwrap();
    }
    let keys: i64 = SLOTS.iter().flat_map(|slot| cluster.primaries().map(|server| server.keys_in(*slot))).sum();
    assert_eq!(keys, 60);
}

#[tokio::test(flavor = "multi_thread")]
async fn source_outage_leaves_action_incomplete() {
    assert_recovers_from_outage(0, "after-migrate").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn target_outage_leaves_action_incomplete() {
    assert_recovers_from_outage(2, "before-drain").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn later_jobs_fail_fast_for_unreachable_node() {
    let mut cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let jobs = SLOTS.map(|slot| cluster.job(&topology, 0, 2, &[(slot, slot)]));
    cluster.servers[2].kill_9();
    let driver = driver(RedisSettings::default());
    let mut durations = Vec::new();
    for job in jobs {
        let started = std::time::Instant::now();
        let result = driver.execute(&job).await;
        assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
        durations.push(started.elapsed());
    }
    assert!(durations[1..].iter().all(|later| *later < durations[0] / 4), "{durations:?}");
    // The same driver uses the node again after it restarts.
    cluster.servers[2].restart();
    cluster.settle();
    driver.execute(&cluster.job(&topology, 0, 2, &[(700, 702)])).await.unwrap();
    cluster.assert_owned(701, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_succeeds_after_emptied_source_joins_another_shard() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    fill(&cluster);
    cluster.execute(&cluster.job(&topology, 0, 2, &[(700, 702)])).await.unwrap();
    let back = cluster.job(&topology, 2, 0, &[(700, 702)]);
    cluster.execute(&back).await.unwrap();
    let (owner, emptied) = (cluster.servers[0].id(), cluster.servers[2].id());
    cluster.servers[2].call(&["CLUSTER", "REPLICATE", owner.as_str()]);
    cluster.wait("the emptied source is listed as a replica", || {
        let text = cluster.servers[0].text(&["CLUSTER", "NODES"]);
        text.lines().any(|line| line.starts_with(emptied.as_str()) && line.contains("slave"))
    });
    cluster.execute(&back).await.unwrap();
    for slot in SLOTS {
        cluster.assert_owned(slot, 0);
    }
}
