//! Recovery from error replies during a classic migration.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redis::cmd;
use tokio::time::timeout;

use super::fixture::{Cluster, TIMEOUT, abort_hiding_keys, driver, key_in, topology_from};
use crate::redis::{Credentials, Failpoints, RedisSettings, Secret};
use crate::{Driver as _, DriverError};

const SLOT: u16 = 700;

fn fill(cluster: &Cluster) {
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..20 {
        cmd("SET").arg(key_in(SLOT, number)).arg(vec![7_u8; 1000]).exec(&mut connection).unwrap();
    }
}

fn assert_moved(cluster: &Cluster) {
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 20));
    cluster.assert_owned(SLOT, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn target_oom_is_reported_and_retried() {
    let cluster = Cluster::start(2, 0, 0, &[]);
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    fill(&cluster);
    cluster.servers[1].call(&["CONFIG", "SET", "maxmemory", "1"]);
    let message = async {
        job.progress.changed().await;
        let (_, message) = job.progress.first_waiting().unwrap();
        cluster.servers[1].call(&["CONFIG", "SET", "maxmemory", "0"]);
        message
    };
    let (result, message) = timeout(TIMEOUT, async { tokio::join!(cluster.execute(&job), message) }).await.unwrap();
    result.unwrap();
    assert!(message.contains("OOM") && message.contains("free memory on the target"), "{message}");
    assert_moved(&cluster);
}

/// Client deletes lower the source's key count. The driver must not mistake that for migration progress.
#[tokio::test(flavor = "multi_thread")]
async fn blocked_slot_is_reported_despite_client_deletes() {
    let cluster = Arc::new(Cluster::start(2, 0, 0, &[]));
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..6_000 {
        cmd("SET").arg(key_in(SLOT, number)).arg(1).exec(&mut connection).unwrap();
    }
    cluster.servers[1].call(&["CONFIG", "SET", "maxmemory", "1"]);
    let reported = Arc::new(AtomicBool::new(false));
    let stop = Arc::clone(&reported);
    let client = std::thread::spawn(move || {
        let deleted = (0..6_000).take_while(|number| {
            std::thread::sleep(std::time::Duration::from_millis(4));
            let _: u64 = cmd("DEL").arg(key_in(SLOT, *number)).query(&mut connection).unwrap();
            !stop.load(Ordering::Relaxed)
        });
        deleted.count()
    });
    let message = async {
        job.progress.changed().await;
        cluster.servers[1].call(&["CONFIG", "SET", "maxmemory", "0"]);
        reported.store(true, Ordering::Relaxed);
        job.progress.first_waiting().unwrap().1
    };
    let (result, message) = timeout(TIMEOUT, async { tokio::join!(cluster.execute(&job), message) }).await.unwrap();
    result.unwrap();
    assert!(message.contains("OOM"), "{message}");
    assert!(client.join().unwrap() < 6_000, "the stall was reported only after the deletes stopped");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_restore_permission_blocks_slot_until_granted() {
    let cluster = Cluster::start(2, 0, 0, &[]);
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    fill(&cluster);
    for server in &cluster.servers {
        server.call(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all"]);
    }
    cluster.servers[1].call(&["ACL", "SETUSER", "mover", "-restore-asking"]);
    let mover = Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") };
    let driver = driver(RedisSettings { credentials: Some(mover), ..RedisSettings::default() });
    let result = driver.execute(&job).await;
    let Err(DriverError::Incomplete(reason)) = result else { panic!("{result:?}") };
    assert!(reason.contains("NOPERM") && reason.contains("on both servers") && !reason.contains("canary"), "{reason}");
    assert_eq!(cluster.servers[0].keys_in(SLOT), 20, "no key may have moved");
    cluster.servers[1].call(&["ACL", "SETUSER", "mover", "+restore-asking"]);
    driver.execute(&job).await.unwrap();
    assert_moved(&cluster);
}

/// Starts a proxy that replies with `error_reply` to the first command containing `pattern`. Returns its port and a
/// flag that is set once it has done so.
fn start_rejecting_proxy(to: u16, pattern: &'static str, error_reply: &'static str) -> (u16, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (port, fired) = (listener.local_addr().unwrap().port(), Arc::new(AtomicBool::new(false)));
    let rejected = Arc::clone(&fired);
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(("127.0.0.1", to)) else { continue };
            let (mut replies, mut to_client) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            std::thread::spawn(move || drop(std::io::copy(&mut replies, &mut to_client)));
            let fired = Arc::clone(&fired);
            std::thread::spawn(move || relay((client, server), pattern, error_reply, &fired));
        }
    });
    (port, rejected)
}

/// Forwards the client's commands to the server, but answers the first one that contains `pattern` with `error_reply`.
/// Assumes that each command arrives in a single read.
fn relay((mut client, mut server): (TcpStream, TcpStream), pattern: &str, error_reply: &str, fired: &AtomicBool) {
    let mut chunk = vec![0; 64 * 1024];
    while let Ok(count @ 1..) = client.read(&mut chunk) {
        let text = String::from_utf8_lossy(&chunk[..count]).replace("\r\n", " ");
        let plain: Vec<&str> = text.split(' ').filter(|word| !word.starts_with(['$', '*'])).collect();
        let sent = if plain.join(" ").contains(pattern) && !fired.swap(true, Ordering::Relaxed) {
            client.write_all(format!("-{error_reply}\r\n").as_bytes())
        } else {
            server.write_all(&chunk[..count])
        };
        if sent.is_err() {
            break;
        }
    }
    drop(server.shutdown(std::net::Shutdown::Both));
}

/// A rollback must return oversized keys, because the operator cannot acknowledge `big-key` after an abort. One such
/// key is in a fully migrated slot, and one is in a partly migrated slot.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_returns_oversized_keys() {
    const HALF: u16 = SLOT + 1;
    let cluster = Cluster::start(2, 1, 0, &[]);
    let job = abort_hiding_keys(cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, HALF)]));
    let [source, target] = [0, 1].map(|index: usize| &cluster.servers[index]);
    let large = vec![7_u8; 3 << 20];
    // This key blocks the migration of `HALF`.
    cmd("SET").arg(key_in(HALF, 0)).arg(&large).exec(&mut source.connect().unwrap()).unwrap();
    let mut target_client = target.connect().unwrap();
    for slot in [SLOT, HALF] {
        target.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", source.id().as_str()]);
        source.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "MIGRATING", target.id().as_str()]);
        cmd("ASKING").exec(&mut target_client).unwrap();
        cmd("SET").arg(key_in(slot, 1)).arg(&large).exec(&mut target_client).unwrap();
    }
    let result = driver(RedisSettings { big_key_bytes: 1 << 20, ..RedisSettings::default() }).execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("more than")), "{result:?}");
    for (slot, keys) in [(SLOT, 1), (HALF, 2)] {
        cluster.assert_owned(slot, 0);
        assert_eq!((source.keys_in(slot), target.keys_in(slot)), (keys, 0), "slot {slot}");
    }
}

/// An error reply to the source's final `SETSLOT NODE` is not fatal, because the target already owns the slot.
#[tokio::test(flavor = "multi_thread")]
async fn migration_survives_rejected_release_on_source() {
    for error_reply in [
        "NOREPLICAS Not enough good replicas to write.",
        "UNBLOCKED force unblock",
        "LOADING Redis is loading the dataset",
    ] {
        let cluster = Cluster::start(2, 0, 0, &[]);
        fill(&cluster);
        let owner: &'static str = cluster.servers[1].id().to_string().leak();
        let pattern: &'static str = format!("SETSLOT {SLOT} NODE {owner}").leak();
        let (port, rejected) = start_rejecting_proxy(cluster.servers[0].port, pattern, error_reply);
        let text = cluster.servers[1].text(&["CLUSTER", "NODES"]);
        let text = text.replace(&format!("127.0.0.1:{}@", cluster.servers[0].port), &format!("127.0.0.1:{port}@"));
        let job = cluster.job(&Arc::new(topology_from(&text)), 0, 1, &[(SLOT, SLOT)]);
        cluster.execute(&job).await.unwrap();
        assert!(rejected.load(Ordering::Relaxed), "{error_reply}: the error was never injected");
        assert_moved(&cluster);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn source_that_became_replica_counts_as_released() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    // Give the source a single slot.
    cluster.execute(&cluster.job(&topology, 0, 2, &[(SLOT, SLOT)])).await.unwrap();
    let (shared, once) = (Arc::clone(&cluster), Arc::new(std::sync::Once::new()));
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-release" {
            once.call_once(|| {
                let (source, target) = (&shared.servers[2], shared.servers[1].id());
                shared.wait("the source knows the new owner", || {
                    source.view().myself().is_some_and(|me| me.ranges.is_empty())
                });
                source.call(&["CLUSTER", "REPLICATE", target.as_str()]);
            });
        }
        Box::pin(std::future::ready(()))
    });
    let job = cluster.job(&topology, 2, 1, &[(SLOT, SLOT)]);
    driver(RedisSettings { failpoints, ..RedisSettings::default() }).execute(&job).await.unwrap();
    assert!(!cluster.servers[2].is_primary());
    cluster.assert_owned(SLOT, 1);
}

/// A promoted replica can still have keys that its primary had already migrated, so its copies may be outdated.
#[tokio::test(flavor = "multi_thread")]
async fn promoted_source_drops_equal_copies_and_reports_conflicts() {
    for aof_args in [&[][..], &["--appendonly", "yes", "--appendfsync", "always"]] {
        assert_duplicates_after_failover(aof_args).await;
    }
}

async fn assert_duplicates_after_failover(aof_args: &[&str]) {
    let mut cluster = Cluster::start(3, 0, 1, aof_args);
    let topology = Arc::new(cluster.topology());
    let mut job = cluster.job(&topology, 0, 2, &[(SLOT, SLOT)]);
    let source_shard = cluster.shard(0);
    fill(&cluster);
    let (source, target) = (cluster.servers[0].id(), cluster.servers[2].id());
    cluster.servers[2].call(&["CLUSTER", "SETSLOT", "700", "IMPORTING", source.as_str()]);
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", "700", "MIGRATING", target.as_str()]);
    cluster.settle_replicas(0);
    let write_to_target = |number: usize, value: &[u8]| {
        let mut connection = cluster.servers[2].connect().unwrap();
        cmd("ASKING").exec(&mut connection).unwrap();
        cmd("SET").arg(key_in(SLOT, number)).arg(value).exec(&mut connection).unwrap();
    };
    write_to_target(3, &[7_u8; 1000]);
    write_to_target(4, b"written after migration");
    let promoted = cluster.fail_over(0);
    let result = cluster.execute(&job).await;
    let Err(DriverError::Incomplete(reason)) = result else { panic!("{result:?}") };
    let key = String::from_utf8(key_in(SLOT, 4)).unwrap();
    assert!(reason.contains(&key) && reason.contains("different values"), "{reason}");
    assert!(!reason.contains(&String::from_utf8(key_in(SLOT, 3)).unwrap()), "{reason}");
    // Keys in the same batch as the conflicting key may remain on the source.
    assert!(
        (1..20).contains(&cluster.servers[promoted].keys_in(SLOT)),
        "some keys must have moved, and the conflicting key must remain"
    );
    // Retry after the topology has recorded the failover.
    let mut updated = (*topology).clone();
    let shard = updated.shards.iter_mut().find(|shard| shard.id == source_shard).unwrap();
    std::mem::swap(&mut shard.primary, &mut shard.replicas[0]);
    job.topology = Arc::new(updated);
    for restarted in [false, true] {
        if restarted && aof_args.is_empty() {
            break;
        }
        if restarted {
            // After a restart the node shows no sign of its promotion, so the driver relies on `failed_over`.
            cluster.servers[promoted].kill_9();
            cluster.servers[promoted].restart();
            cluster.settle();
            job.failed_over.insert(source_shard.clone());
        }
        let result = cluster.execute(&job).await;
        assert!(
            matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("different values")),
            "{result:?}"
        );
        let mut target = cluster.servers[2].connect().unwrap();
        cmd("ASKING").exec(&mut target).unwrap();
        let kept: String = cmd("GET").arg(key_in(SLOT, 4)).query(&mut target).unwrap();
        assert_eq!(kept, "written after migration");
    }
    cmd("DEL").arg(key_in(SLOT, 4)).exec(&mut cluster.servers[promoted].connect().unwrap()).unwrap();
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 2);
    assert_eq!(cluster.servers[2].keys_in(SLOT), 20);
}
