//! A controller that is far away from the servers, and servers that are far away from each other.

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

use super::fixture::{Cluster, driver, key_in};
use crate::domain::{ActionKind, Slot, Topology};
use crate::driver::drift::{DriftKind, ExpectedChanges, drift, repairs};
use crate::driver::nodes::Depth;
use crate::driver::redis::{Failpoints, MethodSetting, Settings};
use crate::driver::{Driver as _, DriverError, Job};
use crate::test_support::{Flavor, test_on};

/// One way to the server.
const WAY: Duration = Duration::from_millis(25);
const SLOT: u16 = 700;
const KEYS: usize = 600;

/// Passes on what comes, later, and not while it is held back.
fn pass(mut from: TcpStream, mut to: TcpStream, held: Arc<AtomicBool>) {
    let (sender, receiver) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (came, bytes) in receiver {
            thread::sleep((came + WAY).saturating_duration_since(Instant::now()));
            while held.load(Ordering::Relaxed) {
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

/// A port from which the server is far away.
fn far(port: u16, held: &Arc<AtomicBool>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (there, held) = (listener.local_addr().unwrap().port(), Arc::clone(held));
    thread::spawn(move || {
        for near in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { return };
            pass(near.try_clone().unwrap(), server.try_clone().unwrap(), Arc::clone(&held));
            pass(server, near, Arc::clone(&held));
        }
    });
    there
}

/// Has the servers hear each other over a long way, and not at all while that is held back.
fn apart(cluster: &Cluster) -> Arc<AtomicBool> {
    let held = Arc::new(AtomicBool::new(false));
    for server in &cluster.servers {
        let bus = far(server.port + 10_000, &held).to_string();
        server.ask(&["CONFIG", "SET", "cluster-announce-bus-port", &bus]);
        let known = format!("@{bus} ");
        cluster.wait("the others know the way", || {
            cluster.servers.iter().all(|other| other.text(&["CLUSTER", "NODES"]).contains(&known))
        });
    }
    cluster.settle();
    held
}

/// What the way takes does not keep the source from its clients: it says nothing against larger portions.
#[tokio::test(flavor = "multi_thread")]
async fn a_controller_far_away_sends_many_keys_at_a_time() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..KEYS {
        cmd("SET").arg(key_in(SLOT, number)).arg(number).exec(&mut connection).unwrap();
    }
    let mut topology = cluster.topology();
    let (source, port) = (cluster.shard(0), cluster.servers[0].port);
    let shard = topology.shards.iter_mut().find(|shard| shard.id == source).unwrap();
    shard.primary.port = far(port, &Arc::default());
    // Enough time for a server that waits for a processor: this is about the way.
    let driver = driver(Settings { max_block_time: Duration::from_millis(5), ..Settings::default() });
    driver.execute(&cluster.job(&Arc::new(topology), 0, 2, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!(usize::try_from(cluster.servers[2].keys_in(SLOT)), Ok(KEYS));
    let stats = cluster.servers[0].text(&["INFO", "commandstats"]);
    let calls = stats.lines().find_map(|line| line.strip_prefix("cmdstat_migrate:calls=")?.split(',').next());
    let calls: usize = calls.unwrap().parse().unwrap();
    assert!(calls <= KEYS / 10, "{calls} portions of {KEYS} keys");
}

/// Nodes hear of each other's slots late, after they were told or have got them back: what is said last counts, not what comes last.
#[tokio::test(flavor = "multi_thread")]
async fn slots_that_come_and_go_between_nodes_far_apart_keep_their_keys() {
    const SLOTS: std::ops::RangeInclusive<u16> = 700..=703;
    let cluster = Cluster::start(2, 1, 0, &[]);
    apart(&cluster);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for slot in SLOTS {
        cmd("SET").arg(key_in(slot, 0)).arg("kept").exec(&mut connection).unwrap();
    }
    let kept = |at: usize| SLOTS.map(|slot| cluster.servers[at].keys_in(slot)).sum::<i64>();
    for time in 0..24 {
        for (from, to) in if time % 2 == 0 { vec![(0, 2), (2, 0)] } else { vec![(0, 2), (2, 1), (1, 0)] } {
            cluster.execute(&cluster.job(&topology, from, to, &[(*SLOTS.start(), *SLOTS.end())])).await.unwrap();
            assert_eq!(kept(to), 4, "{time}: {from} to {to}");
        }
        thread::sleep(4 * WAY);
        assert_eq!(kept(0), 4, "{time}, some time after");
    }
}

/// Whose claims are the newest.
const NEWEST: usize = 2;

/// Nobody hears what that one claims from then on, while it is held back.
fn parted(cluster: &Cluster) -> Arc<AtomicBool> {
    let held = apart(cluster);
    let newest = &cluster.servers[NEWEST];
    newest.ask(&["CLUSTER", "BUMPEPOCH"]);
    let (id, epoch) = (newest.id(), newest.view().myself().unwrap().config_epoch);
    cluster.wait("all know how new its claims are", || {
        cluster.servers.iter().all(|server| server.view().node(&id).is_some_and(|seen| seen.config_epoch == epoch))
    });
    for server in &cluster.servers {
        // Nobody is taken for dead meanwhile.
        server.ask(&["CONFIG", "SET", "cluster-node-timeout", "60000"]);
    }
    held.store(true, Ordering::Relaxed);
    held
}

/// Has the servers hear each other again after the first portion of keys. This slot tells: the newest has claimed it as well.
fn heard_in_the_middle(cluster: &Arc<Cluster>, held: &Arc<AtomicBool>, slot: u16) -> Settings {
    let (there, held) = (Arc::clone(cluster), Arc::clone(held));
    let failpoints = Failpoints::new(move |place| {
        if place == "in-drain" && held.swap(false, Ordering::Relaxed) {
            there.assert_owned(slot, NEWEST);
        }
        Box::pin(std::future::ready(()))
    });
    Settings { failpoints, ..Settings::default() }
}

/// As [`key_in`], of many.
pub(super) fn names(slot: u16, numbers: Range<usize>) -> Vec<Vec<u8>> {
    let mut tag = key_in(slot, 0);
    tag.pop();
    numbers.map(|number| [tag.as_slice(), number.to_string().as_bytes()].concat()).collect()
}

/// Has a server take a slot for its own, whoever has it, and write keys.
fn claim(cluster: &Cluster, at: usize, slot: u16, numbers: Range<usize>) {
    let server = &cluster.servers[at];
    server.ask(&["CLUSTER", "SETSLOT", &slot.to_string(), "NODE", server.id().as_str()]);
    let mut connection = server.connect().unwrap();
    for (name, number) in names(slot, numbers.clone()).into_iter().zip(numbers) {
        cmd("SET").arg(name).arg(number).exec(&mut connection).unwrap();
    }
}

/// One server has all of these keys of the slot, and nobody else has any.
pub(super) fn assert_whole(cluster: &Cluster, slot: u16, at: usize, keys: usize) {
    cluster.assert_owned(slot, at);
    let names = names(slot, 0..keys);
    let values: Vec<usize> = cluster.on_owner(&names[0], cmd("MGET").arg(&names));
    assert!(values.into_iter().eq(0..keys), "slot {slot}");
    let all: i64 = cluster.servers.iter().map(|server| server.keys_in(slot)).sum();
    assert_eq!(usize::try_from(all), Ok(keys), "slot {slot}");
}

pub(super) fn repair(cluster: &Cluster, topology: &Arc<Topology>, slot: u16, owner: usize) -> Job {
    let kind = ActionKind::RepairSlot { slot: Slot::new(slot).unwrap(), owner: cluster.shard(owner) };
    cluster.job_of(topology, kind)
}

/// Each takes writes, and hears of the other's claim in the middle of the repair. The older claim loses then, and with it all that its server
/// has of a slot that it takes for its own. That one is the table's owner, or the other.
#[tokio::test(flavor = "multi_thread")]
async fn slots_that_two_servers_own_are_repaired_with_the_keys_of_both() {
    let cluster = Arc::new(Cluster::start(3, 0, 0, &[]));
    let held = parted(&cluster);
    for (slot, owner, heard) in [(16000, NEWEST, 701), (SLOT, 0, 702)] {
        let topology = Arc::new(cluster.topology());
        held.store(true, Ordering::Relaxed);
        // Two keys are at both.
        claim(&cluster, 0, slot, 0..KEYS);
        claim(&cluster, NEWEST, slot, KEYS - 2..KEYS + 8);
        let survey = driver(Settings::default()).nodes().unwrap().survey(&topology, Depth::Views).await;
        let found = drift(&topology, &survey, &ExpectedChanges::default());
        assert_eq!(found.iter().filter(|drift| drift.kind == DriftKind::TwoOwners).count(), 1, "{found:?}");
        let home = BTreeMap::from([(Slot::new(slot).unwrap(), cluster.shard(owner))]);
        assert_eq!(repairs(&topology, &survey, &ExpectedChanges::default()), home);

        claim(&cluster, NEWEST, heard, 0..0);
        let job = repair(&cluster, &topology, slot, owner);
        driver(heard_in_the_middle(&cluster, &held, heard)).execute(&job).await.unwrap();
        assert!(!held.load(Ordering::Relaxed), "they have not heard each other");
        assert_whole(&cluster, slot, owner, KEYS + 8);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_three_servers_own_is_repaired_with_the_keys_of_all() {
    let cluster = Arc::new(Cluster::start(3, 0, 0, &[]));
    let mut topology = cluster.topology();
    // Who claimed it last is not the first that is asked.
    let order = [1, NEWEST, 0].map(|at| cluster.shard(at));
    topology.shards.sort_by_key(|shard| order.iter().position(|id| *id == shard.id));
    let held = parted(&cluster);
    for (at, numbers) in [(0, 0..10), (1, 10..KEYS), (NEWEST, KEYS..KEYS + 10)] {
        claim(&cluster, at, SLOT, numbers);
    }
    claim(&cluster, NEWEST, 701, 0..0);
    let job = repair(&cluster, &Arc::new(topology), SLOT, 0);
    driver(heard_in_the_middle(&cluster, &held, 701)).execute(&job).await.unwrap();
    assert_whole(&cluster, SLOT, 0, KEYS + 10);
}

/// Which one counts only a person can say, and that may take a while.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_two_owners_have_written_keeps_both_values_until_somebody_has_looked() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let held = parted(&cluster);
    let (job, key) = (repair(&cluster, &Arc::new(cluster.topology()), SLOT, 0), key_in(SLOT, 1));
    for at in [0, NEWEST] {
        claim(&cluster, at, SLOT, 0..0);
        cmd("SET").arg(&key).arg(at).exec(&mut cluster.servers[at].connect().unwrap()).unwrap();
    }
    claim(&cluster, NEWEST, 701, 0..0);
    let refused = cluster.execute(&job).await;
    assert!(matches!(&refused, Err(DriverError::Pause(why)) if why.contains("different values")), "{refused:?}");
    held.store(false, Ordering::Relaxed);
    cluster.assert_owned(701, NEWEST);
    let value = |at: usize| -> Option<usize> {
        let mut connection = cluster.servers[at].connect().unwrap();
        cmd("ASKING").exec(&mut connection).unwrap();
        cmd("GET").arg(&key).query(&mut connection).unwrap()
    };
    assert_eq!([0, NEWEST].map(value), [Some(0), Some(NEWEST)]);

    cmd("DEL").arg(&key).exec(&mut cluster.servers[NEWEST].connect().unwrap()).unwrap();
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!(value(0), Some(0));
}

/// With Redis' own settings a server makes itself a replica of whom it gives its last slot to, and drops its keys.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_every_slot_another_has_claimed_gets_them_back_with_its_keys() {
    const ALL: [u16; 2] = [SLOT, SLOT + 1];
    let cluster = Arc::new(Cluster::start(3, 1, 0, &["--cluster-allow-replica-migration", "yes"]));
    cluster.execute(&cluster.job(&Arc::new(cluster.topology()), 0, 3, &[(ALL[0], ALL[1])])).await.unwrap();
    let topology = Arc::new(cluster.topology());
    let held = parted(&cluster);
    for slot in ALL {
        claim(&cluster, 3, slot, 0..10);
        claim(&cluster, NEWEST, slot, 10..20);
    }
    let (there, back) = (Arc::clone(&cluster), Arc::clone(&held));
    let failpoints = Failpoints::new(move |place| {
        let (there, back) = (Arc::clone(&there), Arc::clone(&back));
        Box::pin(async move {
            // It hears of the claims once it has let both slots go, and claims nothing before it hears the others.
            let owns = || there.servers[3].view().myself().is_some_and(|me| !me.ranges.is_empty());
            while place == "in-drain" && back.load(Ordering::Relaxed) {
                if !owns() {
                    back.store(false, Ordering::Relaxed);
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
    });
    let driver = driver(Settings { failpoints, ..Settings::default() });
    let [first, last] = ALL.map(|slot| repair(&cluster, &topology, slot, 3));
    futures::try_join!(driver.execute(&first), driver.execute(&last)).unwrap();
    assert!(!held.load(Ordering::Relaxed), "they have not heard each other");
    for slot in ALL {
        assert_whole(&cluster, slot, 3, 20);
    }
}

/// Somebody may have taken over from it by then, and what it claims until it hears of that may win.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_hears_no_other_claims_no_slot_in_a_repair() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let job = repair(&cluster, &Arc::new(cluster.topology()), SLOT, 1);
    let held = parted(&cluster);
    cluster.wait("it waits for their answers", || {
        cluster.servers[1].view().nodes.iter().filter(|node| node.ping_sent_ms > 0).count() == 2
    });
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let ended = tokio::time::timeout(Duration::from_secs(3), cluster.execute(&job)).await;
    assert!(ended.is_err(), "{ended:?}");
    let owner = cluster.servers[1].view().owner(Slot::new(SLOT).unwrap()).unwrap().id.clone();
    assert_eq!(owner, cluster.servers[0].id());
    held.store(false, Ordering::Relaxed);
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
}

/// Each gets slots back and gives some, and with each that it gets it claims all that it has: also what it does not know to have given.
#[tokio::test(flavor = "multi_thread")]
async fn slots_that_go_home_in_a_ring_all_at_once_keep_their_keys() {
    const EACH: u16 = 6;
    let cluster = Cluster::start(3, 0, 0, &[]);
    apart(&cluster);
    let topology = Arc::new(cluster.topology());
    let homes = [(0, SLOT), (1, 6000), (2, 12000)];
    let all: Vec<(usize, u16)> =
        homes.into_iter().flat_map(|(home, first)| (first..first + EACH).map(move |slot| (home, slot))).collect();
    for (home, slot) in &all {
        claim(&cluster, *home, *slot, 0..20);
    }
    for (home, first) in homes {
        let away = cluster.job(&topology, home, (home + 1) % 3, &[(first, first + EACH - 1)]);
        cluster.execute(&away).await.unwrap();
    }
    let jobs: Vec<Job> = all.iter().map(|(home, slot)| repair(&cluster, &topology, *slot, *home)).collect();
    let driver = driver(Settings::default());
    for done in join_all(jobs.iter().map(|job| driver.execute(job))).await {
        done.unwrap();
    }
    for (home, slot) in all {
        assert_whole(&cluster, slot, home, 20);
    }
}

test_on!(aborted_slots_keep_their_keys_when_moved_again: redis8, valkey);
/// Loses keys on the Redis releases affected by redis#12564, where preflight requires an acknowledgement instead.
async fn aborted_slots_keep_their_keys_when_moved_again(flavor: Flavor) {
    // More slots than one SETSLOT batch holds.
    const LAST: u16 = SLOT + 150;
    let classic = Settings { migration_method: MethodSetting::Classic, ..Settings::default() };
    let cluster = Arc::new(Cluster::start_of(&flavor.binary(), (3, 0, 0), &[]));
    apart(&cluster);
    let topology = Arc::new(cluster.topology());
    let [source, target] = [0, 1].map(|at: usize| &cluster.servers[at]);
    let mut home = source.connect().unwrap();
    cmd("SET").arg(key_in(LAST, 0)).arg("kept").exec(&mut home).unwrap();
    // The first slot is half migrated and blocked by an oversized key.
    cmd("SET").arg(key_in(SLOT, 0)).arg("x".repeat(200_000)).exec(&mut home).unwrap();
    target.ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "IMPORTING", source.id().as_str()]);
    source.ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "MIGRATING", target.id().as_str()]);
    let mut there = target.connect().unwrap();
    cmd("ASKING").exec(&mut there).unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut there).unwrap();
    let job = Job { ending: true, ..cluster.job(&topology, 0, 1, &[(SLOT, LAST)]) };
    let ended = driver(Settings { big_key_bytes: 100_000, ..classic.clone() }).execute(&job).await;
    assert!(matches!(ended, Err(DriverError::Failed(_))), "{ended:?}");
    cluster.assert_owned(LAST, 0);

    // Migrate again. The source announces its slots just before the handover, and that message arrives late.
    let (all, once) = (Arc::clone(&cluster), std::sync::Once::new());
    let failpoints = Failpoints::new(move |place| {
        if place == "before-own" {
            once.call_once(|| {
                // Taking an empty slot triggers the announcement. The slot is returned below.
                let (source, third) = (&all.servers[0], all.servers[2].id());
                source.ask(&["CLUSTER", "SETSLOT", "16000", "IMPORTING", third.as_str()]);
                source.ask(&["CLUSTER", "SETSLOT", "16000", "NODE", source.id().as_str()]);
            });
        }
        Box::pin(std::future::ready(()))
    });
    let again = cluster.job(&topology, 0, 1, &[(SLOT + 1, LAST)]);
    driver(Settings { failpoints, ..classic }).execute(&again).await.unwrap();
    thread::sleep(4 * WAY);
    assert_eq!((source.keys_in(LAST), target.keys_in(LAST)), (0, 1));
    cluster.assert_owned(LAST, 1);
    cluster.execute(&cluster.job(&topology, 0, 2, &[(16000, 16000)])).await.unwrap();
}
