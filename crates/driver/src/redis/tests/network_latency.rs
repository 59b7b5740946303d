//! Latency between the controller and the nodes, and latency or partitions on the cluster bus.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use futures::future::join_all;
use redis::cmd;
use slotkeeper_core::domain::{ActionKind, FindingCode, Slot, Topology};
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, abort_hiding_keys, driver, key_in};
use crate::drift::{ExpectedChanges, drift, repairs};
use crate::nodes::Depth;
use crate::redis::{Failpoints, MethodSetting, RedisSettings};
use crate::{Driver as _, DriverError, Job};

/// One-way latency of a proxy.
const LATENCY: Duration = Duration::from_millis(25);
const SLOT: u16 = 700;
const KEYS: usize = 600;

/// Forwards bytes after [`LATENCY`], and buffers them while `partitioned` is set.
fn forward_with_delay(mut from: TcpStream, mut to: TcpStream, partitioned: Arc<AtomicBool>) {
    let (sender, receiver) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (received_at, bytes) in receiver {
            thread::sleep((received_at + LATENCY).saturating_duration_since(Instant::now()));
            while partitioned.load(Ordering::Relaxed) {
                thread::sleep(Duration::from_millis(1));
            }
            if to.write_all(&bytes).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        let mut bytes = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut bytes) {
            if sender.send((Instant::now(), bytes[..count].to_vec())).is_err() {
                return;
            }
        }
    });
}

/// Starts a proxy that delays traffic to and from `port`. Returns the proxy's port.
fn start_delay_proxy(port: u16, partitioned: &Arc<AtomicBool>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (proxy_port, partitioned) = (listener.local_addr().unwrap().port(), Arc::clone(partitioned));
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { return };
            forward_with_delay(client.try_clone().unwrap(), server.try_clone().unwrap(), Arc::clone(&partitioned));
            forward_with_delay(server, client, Arc::clone(&partitioned));
        }
    });
    proxy_port
}

/// Routes the cluster bus through delay proxies. Setting the returned flag isolates every node.
fn delay_cluster_bus(cluster: &Cluster) -> Arc<AtomicBool> {
    let partitioned = Arc::new(AtomicBool::new(false));
    for server in &cluster.servers {
        let bus = start_delay_proxy(server.port + 10_000, &partitioned).to_string();
        server.call(&["CONFIG", "SET", "cluster-announce-bus-port", &bus]);
        let known = format!("@{bus} ");
        cluster.wait("all nodes know the proxy's port", || {
            cluster.servers.iter().all(|other| other.text(&["CLUSTER", "NODES"]).contains(&known))
        });
    }
    cluster.settle();
    partitioned
}

/// Network latency does not block the source, so it must not count towards `max_block_time`.
#[tokio::test(flavor = "multi_thread")]
async fn controller_latency_does_not_shrink_batches() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..KEYS {
        cmd("SET").arg(key_in(SLOT, number)).arg(number).exec(&mut connection).unwrap();
    }
    let mut topology = cluster.topology();
    let (source, port) = (cluster.shard(0), cluster.servers[0].port);
    let shard = topology.shards.iter_mut().find(|shard| shard.id == source).unwrap();
    shard.primary.port = start_delay_proxy(port, &Arc::default());
    // Allow for scheduling delays on a loaded machine.
    let driver = driver(RedisSettings { max_block_time: Duration::from_millis(5), ..RedisSettings::default() });
    driver.execute(&cluster.job(&Arc::new(topology), 0, 2, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!(usize::try_from(cluster.servers[2].keys_in(SLOT)), Ok(KEYS));
    let stats = cluster.servers[0].text(&["INFO", "commandstats"]);
    let calls = stats.lines().find_map(|line| line.strip_prefix("cmdstat_migrate:calls=")?.split(',').next());
    let calls: usize = calls.unwrap().parse().unwrap();
    assert!(calls <= KEYS / 10, "{calls} batches for {KEYS} keys");
}

/// A delayed gossip message must not override a newer slot assignment.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_migrations_keep_keys_despite_delayed_gossip() {
    const SLOTS: std::ops::RangeInclusive<u16> = 700..=703;
    let cluster = Cluster::start(2, 1, 0, &[]);
    delay_cluster_bus(&cluster);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for slot in SLOTS {
        cmd("SET").arg(key_in(slot, 0)).arg("kept").exec(&mut connection).unwrap();
    }
    let key_count = |index: usize| SLOTS.map(|slot| cluster.servers[index].keys_in(slot)).sum::<i64>();
    for round in 0..24 {
        for (from, to) in if round % 2 == 0 { vec![(0, 2), (2, 0)] } else { vec![(0, 2), (2, 1), (1, 0)] } {
            cluster.execute(&cluster.job(&topology, from, to, &[(*SLOTS.start(), *SLOTS.end())])).await.unwrap();
            assert_eq!(key_count(to), 4, "{round}: {from} to {to}");
        }
        thread::sleep(4 * LATENCY);
        assert_eq!(key_count(0), 4, "round {round}: keys lost after gossip arrived");
    }
}

/// The server with the highest config epoch.
const NEWEST: usize = 2;

/// Gives [`NEWEST`] the highest config epoch, then isolates every node until the returned flag is cleared.
fn partition_cluster_bus(cluster: &Cluster) -> Arc<AtomicBool> {
    let partitioned = delay_cluster_bus(cluster);
    let newest = &cluster.servers[NEWEST];
    newest.call(&["CLUSTER", "BUMPEPOCH"]);
    let (id, epoch) = (newest.id(), newest.view().myself().unwrap().config_epoch);
    cluster.wait("all nodes know the new epoch", || {
        cluster.servers.iter().all(|server| server.view().node(&id).is_some_and(|entry| entry.config_epoch == epoch))
    });
    for server in &cluster.servers {
        // Prevent failure detection during the partition.
        server.call(&["CONFIG", "SET", "cluster-node-timeout", "60000"]);
    }
    partitioned.store(true, Ordering::Relaxed);
    partitioned
}

/// Returns settings that heal the partition after the first batch of keys, and then wait until all nodes know that
/// [`NEWEST`] has claimed `slot`.
fn heal_after_first_batch(cluster: &Arc<Cluster>, partitioned: &Arc<AtomicBool>, slot: u16) -> RedisSettings {
    let (shared, partitioned) = (Arc::clone(cluster), Arc::clone(partitioned));
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "in-drain" && partitioned.swap(false, Ordering::Relaxed) {
            shared.assert_owned(slot, NEWEST);
        }
        Box::pin(std::future::ready(()))
    });
    RedisSettings { failpoints, ..RedisSettings::default() }
}

/// Returns one key name in `slot` for each of `numbers`. The names match those that [`key_in`] generates.
pub(super) fn names(slot: u16, numbers: Range<usize>) -> Vec<Vec<u8>> {
    let mut tag = key_in(slot, 0);
    tag.pop();
    numbers.map(|number| [tag.as_slice(), number.to_string().as_bytes()].concat()).collect()
}

/// Makes a server claim the slot regardless of its current owner, and writes keys to it.
fn claim(cluster: &Cluster, index: usize, slot: u16, numbers: Range<usize>) {
    let server = &cluster.servers[index];
    server.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "NODE", server.id().as_str()]);
    let mut connection = server.connect().unwrap();
    for (name, number) in names(slot, numbers.clone()).into_iter().zip(numbers) {
        cmd("SET").arg(name).arg(number).exec(&mut connection).unwrap();
    }
}

/// Asserts that server `index` owns the slot and has the only copy of each key.
pub(super) fn assert_slot_intact(cluster: &Cluster, slot: u16, index: usize, keys: usize) {
    cluster.assert_owned(slot, index);
    let names = names(slot, 0..keys);
    let values: Vec<usize> = cluster.on_owner(&names[0], cmd("MGET").arg(&names));
    assert!(values.into_iter().eq(0..keys), "slot {slot}");
    let all: i64 = cluster.servers.iter().map(|server| server.keys_in(slot)).sum();
    assert_eq!(usize::try_from(all), Ok(keys), "slot {slot}");
}

pub(super) fn repair(cluster: &Cluster, topology: &Arc<Topology>, slot: u16, owner: usize) -> Job {
    let kind = ActionKind::RepairSlot { slot: Slot::new(slot).unwrap(), owner: cluster.shard(owner) };
    cluster.job_for(topology, kind)
}

/// Two partitioned nodes claim the same slot and accept writes. The partition heals during the repair, at which point
/// Redis deletes the slot's keys on a node that still claims it with the lower config epoch. The test runs once with
/// each node as the owner in the slot table.
#[tokio::test(flavor = "multi_thread")]
async fn repair_merges_keys_of_two_owners() {
    let cluster = Arc::new(Cluster::start(3, 0, 0, &[]));
    let partitioned = partition_cluster_bus(&cluster);
    for (slot, owner, marker_slot) in [(16000, NEWEST, 701), (SLOT, 0, 702)] {
        let topology = Arc::new(cluster.topology());
        partitioned.store(true, Ordering::Relaxed);
        // Two keys exist on both nodes.
        claim(&cluster, 0, slot, 0..KEYS);
        claim(&cluster, NEWEST, slot, KEYS - 2..KEYS + 8);
        let survey = driver(RedisSettings::default()).nodes().unwrap().survey(&topology, Depth::Views).await;
        let found = drift(&topology, &survey, &ExpectedChanges::default());
        assert_eq!(found.iter().filter(|drift| drift.code() == FindingCode::TwoOwners).count(), 1, "{found:?}");
        let expected = BTreeMap::from([(Slot::new(slot).unwrap(), cluster.shard(owner))]);
        assert_eq!(repairs(&topology, &survey, &ExpectedChanges::default()), expected);

        claim(&cluster, NEWEST, marker_slot, 0..0);
        let job = repair(&cluster, &topology, slot, owner);
        driver(heal_after_first_batch(&cluster, &partitioned, marker_slot)).execute(&job).await.unwrap();
        assert!(!partitioned.load(Ordering::Relaxed), "the partition was never healed");
        assert_slot_intact(&cluster, slot, owner, KEYS + 8);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_merges_keys_of_three_owners() {
    let cluster = Arc::new(Cluster::start(3, 0, 0, &[]));
    let mut topology = cluster.topology();
    // Order the shards so that the owner with the highest epoch is not probed first.
    let order = [1, NEWEST, 0].map(|index| cluster.shard(index));
    topology.shards.sort_by_key(|shard| order.iter().position(|id| *id == shard.id));
    let partitioned = partition_cluster_bus(&cluster);
    for (index, numbers) in [(0, 0..10), (1, 10..KEYS), (NEWEST, KEYS..KEYS + 10)] {
        claim(&cluster, index, SLOT, numbers);
    }
    claim(&cluster, NEWEST, 701, 0..0);
    let job = repair(&cluster, &Arc::new(topology), SLOT, 0);
    driver(heal_after_first_batch(&cluster, &partitioned, 701)).execute(&job).await.unwrap();
    assert_slot_intact(&cluster, SLOT, 0, KEYS + 10);
}

/// Two nodes hold different values for one key. Only an operator can choose between them, so both values must survive
/// after the partition heals.
#[tokio::test(flavor = "multi_thread")]
async fn repair_keeps_conflicting_values_until_resolved() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let partitioned = partition_cluster_bus(&cluster);
    let (job, key) = (repair(&cluster, &Arc::new(cluster.topology()), SLOT, 0), key_in(SLOT, 1));
    for index in [0, NEWEST] {
        claim(&cluster, index, SLOT, 0..0);
        cmd("SET").arg(&key).arg(index).exec(&mut cluster.servers[index].connect().unwrap()).unwrap();
    }
    claim(&cluster, NEWEST, 701, 0..0);
    let result = cluster.execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Pause(reason)) if reason.contains("different values")), "{result:?}");
    partitioned.store(false, Ordering::Relaxed);
    cluster.assert_owned(701, NEWEST);
    let value = |index: usize| -> Option<usize> {
        let mut connection = cluster.servers[index].connect().unwrap();
        cmd("ASKING").exec(&mut connection).unwrap();
        cmd("GET").arg(&key).query(&mut connection).unwrap()
    };
    assert_eq!([0, NEWEST].map(value), [Some(0), Some(NEWEST)]);

    cmd("DEL").arg(&key).exec(&mut cluster.servers[NEWEST].connect().unwrap()).unwrap();
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!(value(0), Some(0));
}

/// By default, a primary that loses its last slot becomes a replica of the new owner and drops its keys.
#[tokio::test(flavor = "multi_thread")]
async fn repair_keeps_keys_of_node_whose_slots_are_all_contested() {
    const ALL: [u16; 2] = [SLOT, SLOT + 1];
    let cluster = Arc::new(Cluster::start(3, 1, 0, &["--cluster-allow-replica-migration", "yes"]));
    cluster.execute(&cluster.job(&Arc::new(cluster.topology()), 0, 3, &[(ALL[0], ALL[1])])).await.unwrap();
    let topology = Arc::new(cluster.topology());
    let partitioned = partition_cluster_bus(&cluster);
    for slot in ALL {
        claim(&cluster, 3, slot, 0..10);
        claim(&cluster, NEWEST, slot, 10..20);
    }
    let (shared, blocked) = (Arc::clone(&cluster), Arc::clone(&partitioned));
    let failpoints = Failpoints::new(move |failpoint| {
        let (shared, blocked) = (Arc::clone(&shared), Arc::clone(&blocked));
        Box::pin(async move {
            // Heal the partition once the node has released both slots. It cannot reclaim them while isolated.
            let owns = || shared.servers[3].view().myself().is_some_and(|me| !me.ranges.is_empty());
            while failpoint == "in-drain" && blocked.load(Ordering::Relaxed) {
                if !owns() {
                    blocked.store(false, Ordering::Relaxed);
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
    });
    let driver = driver(RedisSettings { failpoints, ..RedisSettings::default() });
    let [first, last] = ALL.map(|slot| repair(&cluster, &topology, slot, 3));
    futures::try_join!(driver.execute(&first), driver.execute(&last)).unwrap();
    assert!(!partitioned.load(Ordering::Relaxed), "the partition was never healed");
    for slot in ALL {
        assert_slot_intact(&cluster, slot, 3, 20);
    }
}

/// An isolated primary may already have been replaced by its replica. If it claimed a slot, it could override the new
/// primary's slot ownership.
#[tokio::test(flavor = "multi_thread")]
async fn isolated_node_claims_no_slot_during_repair() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let job = repair(&cluster, &Arc::new(cluster.topology()), SLOT, 1);
    let partitioned = partition_cluster_bus(&cluster);
    cluster.wait("the node has two pending pings", || {
        cluster.servers[1].view().nodes.iter().filter(|node| node.ping_sent_ms > 0).count() == 2
    });
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let result = tokio::time::timeout(Duration::from_secs(3), cluster.execute(&job)).await;
    assert!(result.is_err(), "{result:?}");
    let owner = cluster.servers[1].view().owner(Slot::new(SLOT).unwrap()).unwrap().id.clone();
    assert_eq!(owner, cluster.servers[0].id());
    partitioned.store(false, Ordering::Relaxed);
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
}

/// Every node both gains and loses slots. A node that gains a slot announces all its slots again, including those that
/// have moved to another node without its knowledge.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_repairs_in_a_cycle_keep_keys() {
    const EACH: u16 = 6;
    let cluster = Cluster::start(3, 0, 0, &[]);
    delay_cluster_bus(&cluster);
    let topology = Arc::new(cluster.topology());
    let owners = [(0, SLOT), (1, 6000), (2, 12000)];
    let all: Vec<(usize, u16)> =
        owners.into_iter().flat_map(|(owner, first)| (first..first + EACH).map(move |slot| (owner, slot))).collect();
    for (owner, slot) in &all {
        claim(&cluster, *owner, *slot, 0..20);
    }
    for (owner, first) in owners {
        let displace = cluster.job(&topology, owner, (owner + 1) % 3, &[(first, first + EACH - 1)]);
        cluster.execute(&displace).await.unwrap();
    }
    let jobs: Vec<Job> = all.iter().map(|(owner, slot)| repair(&cluster, &topology, *slot, *owner)).collect();
    let driver = driver(RedisSettings::default());
    for result in join_all(jobs.iter().map(|job| driver.execute(job))).await {
        result.unwrap();
    }
    for (owner, slot) in all {
        assert_slot_intact(&cluster, slot, owner, 20);
    }
}

test_on!(aborted_slots_keep_their_keys_when_moved_again: valkey; matrix: redis8);
/// This scenario loses keys on the Redis releases affected by redis#12564. On those releases, a preflight check
/// requires the operator to acknowledge the risk.
async fn aborted_slots_keep_their_keys_when_moved_again(flavor: Flavor) {
    // More slots than one SETSLOT batch holds.
    const LAST: u16 = SLOT + 150;
    let classic = RedisSettings { migration_method: MethodSetting::Classic, ..RedisSettings::default() };
    let cluster = Arc::new(Cluster::start_with(&flavor.binary(), (3, 0, 0), &[]));
    delay_cluster_bus(&cluster);
    let topology = Arc::new(cluster.topology());
    let [source, target] = [0, 1].map(|index: usize| &cluster.servers[index]);
    let mut source_client = source.connect().unwrap();
    cmd("SET").arg(key_in(LAST, 0)).arg("kept").exec(&mut source_client).unwrap();
    // The first slot is half migrated and blocked by an oversized key.
    cmd("SET").arg(key_in(SLOT, 0)).arg("x".repeat(200_000)).exec(&mut source_client).unwrap();
    target.call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "IMPORTING", source.id().as_str()]);
    source.call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "MIGRATING", target.id().as_str()]);
    let mut target_client = target.connect().unwrap();
    cmd("ASKING").exec(&mut target_client).unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut target_client).unwrap();
    let job = abort_hiding_keys(cluster.job(&topology, 0, 1, &[(SLOT, LAST)]));
    let result = driver(RedisSettings { big_key_bytes: 100_000, ..classic.clone() }).execute(&job).await;
    assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
    cluster.assert_owned(LAST, 0);

    // Migrate again. The source announces its slots just before the handover, and that message arrives late.
    let (shared, once) = (Arc::clone(&cluster), std::sync::Once::new());
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-own" {
            once.call_once(|| {
                // Claiming an empty slot makes the source announce its slots. The test gives that slot back later.
                let (source, third) = (&shared.servers[0], shared.servers[2].id());
                source.call(&["CLUSTER", "SETSLOT", "16000", "IMPORTING", third.as_str()]);
                source.call(&["CLUSTER", "SETSLOT", "16000", "NODE", source.id().as_str()]);
            });
        }
        Box::pin(std::future::ready(()))
    });
    let again = cluster.job(&topology, 0, 1, &[(SLOT + 1, LAST)]);
    driver(RedisSettings { failpoints, ..classic }).execute(&again).await.unwrap();
    thread::sleep(4 * LATENCY);
    assert_eq!((source.keys_in(LAST), target.keys_in(LAST)), (0, 1));
    cluster.assert_owned(LAST, 1);
    cluster.execute(&cluster.job(&topology, 0, 2, &[(16000, 16000)])).await.unwrap();
}
