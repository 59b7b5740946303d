//! What `MIGRATE` may answer, and what is right then.

use std::sync::{Arc, Mutex};

use redis::{Cmd, cmd};

use super::fixture::{Cluster, Server, driver, key_in};
use crate::domain::Slot;
use crate::driver::redis::{Failpoints, Settings};
use crate::driver::{Driver as _, DriverError, Job};

const SLOT: u16 = 700;

/// A command to a server that imports the slot.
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
    target.ask(&["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", source.id().as_str()]);
    source.ask(&["CLUSTER", "SETSLOT", &slot.to_string(), "MIGRATING", target.id().as_str()]);
}

/// Settings with something that happens once at a place.
fn at(place: &'static str, act: impl Fn() + Send + Sync + 'static) -> Settings {
    let (act, once) = (Arc::new(act), Arc::new(std::sync::Once::new()));
    let failpoints = Failpoints::new(move |reached| {
        let (act, once) = (Arc::clone(&act), Arc::clone(&once));
        Box::pin(async move {
            if reached == place {
                once.call_once(|| act());
            }
        })
    });
    Settings { failpoints, ..Settings::default() }
}

fn value(cluster: &Cluster, number: usize) -> Option<String> {
    cluster.on_owner(&key_in(SLOT, number), cmd("GET").arg(key_in(SLOT, number)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_on_both_ends_is_one_when_it_is_equal_and_a_persons_business_when_not() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    for slot in [SLOT, 701, 702] {
        fill(&cluster, slot, 10);
        open(&cluster, slot);
    }
    // As a batch leaves it that was cut off: copied, not deleted.
    asking(&cluster.servers[1], cmd("SET").arg(key_in(SLOT, 3)).arg(3));
    asking(&cluster.servers[1], cmd("SET").arg(key_in(701, 4)).arg("newer or older"));
    let job = cluster.job(&topology, 0, 1, &[(700, 702)]);
    // All keys of a slot go in one portion, however slow the servers are.
    let settings = Settings { max_block_time: std::time::Duration::from_millis(100), ..Settings::default() };
    let why = match driver(settings).execute(&job).await {
        Err(DriverError::Incomplete(why)) => why,
        other => panic!("{other:?}"),
    };
    let key = String::from_utf8(key_in(701, 4)).unwrap();
    assert!(why.contains(&key) && why.contains("slot 701") && why.contains("different values"), "{why}");
    assert!(!why.contains("slot 700") && !why.contains("slot 702"), "one bad slot does not stop the others: {why}");
    for slot in [SLOT, 702] {
        cluster.assert_owned(slot, 1);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (0, 10));
    }
    // Both copies are still there, and the person decides.
    assert_eq!((cluster.servers[0].keys_in(701), cluster.servers[1].keys_in(701)), (1, 10));
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("DEL").arg(key_in(701, 4)).exec(&mut connection).unwrap();
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(701, 1);
}

/// Redis 6 has no `PEXPIRETIME`.
#[tokio::test(flavor = "multi_thread")]
async fn equal_values_that_live_differently_long_are_different() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    for server in &cluster.servers {
        server.ask(&["ACL", "SETUSER", "default", "-pexpiretime"]);
    }
    fill(&cluster, SLOT, 2);
    open(&cluster, SLOT);
    asking(&cluster.servers[1], cmd("SET").arg(key_in(SLOT, 1)).arg(1));
    let expires = |at: usize| asking(&cluster.servers[at], cmd("EXPIRE").arg(key_in(SLOT, 1)).arg(100));
    expires(0);
    let refused = cluster.execute(&job).await;
    assert!(matches!(&refused, Err(DriverError::Incomplete(why)) if why.contains("different values")), "{refused:?}");
    for at in [0, 1] {
        expires(at);
    }
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_is_right_as_long_as_it_is_the_same_process() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 10);
    let there = Arc::clone(&cluster);
    let settings = at("after-migrate", move || asking(&there.servers[1], cmd("SET").arg(key_in(SLOT, 4)).arg("old")));
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!(value(&cluster, 4).as_deref(), Some("4"));
    cluster.assert_owned(SLOT, 1);
}

/// Its stream gets a new name then (`syncCommand` of Redis 7.0), and its data are what they were.
#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_gets_its_first_replica_in_the_middle_is_as_right_as_before() {
    let cluster = Arc::new(Cluster::start(2, 2, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 10);
    let there = Arc::clone(&cluster);
    let settings = at("after-migrate", move || {
        asking(&there.servers[1], cmd("SET").arg(key_in(SLOT, 4)).arg("old"));
        let source = &there.servers[0];
        there.servers[3].ask(&["CLUSTER", "REPLICATE", source.id().as_str()]);
        there.wait("it has a replica", || source.text(&["INFO", "replication"]).contains("connected_slaves:1"));
    });
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!(value(&cluster, 4).as_deref(), Some("4"));
    cluster.assert_owned(SLOT, 1);
    cluster.settle();
}

/// A key that is never moved without a person's word, and the settings for it. All keys of a slot go in one portion, however slow the
/// servers are.
fn stuck(cluster: &Cluster, slot: u16, settings: Settings) -> Settings {
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(slot, 99)).arg(vec![7_u8; 200_000]).exec(&mut connection).unwrap();
    Settings { big_key_bytes: 100_000, max_block_time: std::time::Duration::from_millis(100), ..settings }
}

/// The target gave it nothing but keys that it had.
#[tokio::test(flavor = "multi_thread")]
async fn on_the_way_back_the_target_is_right_that_had_every_key() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, 701)]);
    fill(&cluster, SLOT, 10);
    let there = Arc::clone(&cluster);
    let old = move || asking(&there.servers[0], cmd("SET").arg(key_in(SLOT, 4)).arg("old"));
    let settings = stuck(&cluster, 701, at("after-migrate", old));
    for slot in [SLOT, 701] {
        open(&cluster, slot);
    }
    let ended = driver(settings).execute(&Job { ending: true, ..job }).await;
    assert!(matches!(&ended, Err(DriverError::Failed(why)) if why.contains("big-key")), "{ended:?}");
    assert_eq!(value(&cluster, 4).as_deref(), Some("4"));
    for (slot, keys) in [(SLOT, 10), (701, 1)] {
        cluster.assert_owned(slot, 0);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (keys, 0), "{slot}");
    }
}

/// The owner of a slot that is taken back serves every key that it has.
#[tokio::test(flavor = "multi_thread")]
async fn what_clients_do_at_home_to_keys_at_both_ends_is_not_undone_when_a_slot_is_taken_back() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    fill(&cluster, SLOT, 2);
    let there = Arc::clone(&cluster);
    let clients = move || {
        let mut home = there.servers[0].connect().unwrap();
        cmd("INCR").arg(key_in(SLOT, 1)).exec(&mut home).unwrap();
        cmd("DEL").arg(key_in(SLOT, 0)).exec(&mut home).unwrap();
    };
    let settings = stuck(&cluster, SLOT, at("after-compare", clients));
    open(&cluster, SLOT);
    for number in 0..2 {
        asking(&cluster.servers[1], cmd("SET").arg(key_in(SLOT, number)).arg(number));
    }
    let ended = driver(settings).execute(&Job { ending: true, ..job }).await;
    assert!(matches!(&ended, Err(DriverError::Failed(why)) if why.contains("big-key")), "{ended:?}");
    cluster.assert_owned(SLOT, 0);
    assert_eq!([0, 1].map(|number| value(&cluster, number)), [None, Some("2".to_owned())]);
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (2, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_started_anew_is_right_only_when_it_writes_its_log_first() {
    for (fsync, right) in [("always", true), ("everysec", false)] {
        let mut cluster = Cluster::start(2, 1, 0, &["--appendonly", "yes", "--appendfsync", fsync]);
        let topology = Arc::new(cluster.topology());
        fill(&cluster, SLOT, 10);
        open(&cluster, SLOT);
        // It was copied, and the source came back from before it was deleted.
        asking(&cluster.servers[1], cmd("SET").arg(key_in(SLOT, 4)).arg("other"));
        cluster.wait("the log is written", || {
            cluster.servers[0].text(&["INFO", "persistence"]).contains("aof_pending_bio_fsync:0")
        });
        cluster.servers[0].kill();
        cluster.servers[0].run();
        cluster.settle();
        let done = cluster.execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await;
        if right {
            done.unwrap();
            assert_eq!(value(&cluster, 4).as_deref(), Some("4"));
            cluster.assert_owned(SLOT, 1);
        } else {
            assert!(
                matches!(&done, Err(DriverError::Incomplete(why)) if why.contains("restarted or was promoted")),
                "{done:?}"
            );
            cluster.ends_damaged("a person has to say which copy of a key is right");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_stops_for_a_moment_costs_nothing_but_time() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 50);
    let there = Arc::clone(&cluster);
    let settings = at("before-drain", move || {
        there.servers[1].signal("STOP");
        let there = Arc::clone(&there);
        std::thread::spawn(move || {
            std::thread::sleep(std::time::Duration::from_millis(900));
            there.servers[1].signal("CONT");
        });
    });
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 50));
    cluster.assert_owned(SLOT, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_are_gone_meanwhile_and_flags_that_are_gone_stop_nothing() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 3);
    let there = Arc::clone(&cluster);
    // Two of the keys that were listed are deleted; then the target loses what it had set.
    let settings = at("before-drain", move || {
        delete(&there, 2);
        there.servers[1].ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "STABLE"]);
    });
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 1));
    assert_eq!(value(&cluster, 2).as_deref(), Some("2"));
    cluster.assert_owned(SLOT, 1);
}

/// Of some the others have moved; here there is nothing to send, and the source says `NOKEY`.
#[tokio::test(flavor = "multi_thread")]
async fn a_slot_goes_on_whose_listed_keys_are_all_gone_meanwhile() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    fill(&cluster, SLOT, 3);
    let there = Arc::clone(&cluster);
    let settings = at("before-drain", move || {
        delete(&there, 3);
    });
    driver(settings).execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap();
    cluster.assert_owned(SLOT, 1);
    // `MIGRATE` was given and did not fail, and no key came of it: that is `NOKEY`.
    let [source, target] = [0, 1].map(|at: usize| cluster.servers[at].text(&["INFO", "commandstats"]));
    let given = source.lines().find(|line| line.starts_with("cmdstat_migrate:")).unwrap();
    assert!(given.trim_end().ends_with("failed_calls=0"), "{given}");
    assert!(!target.contains("cmdstat_restore"), "{target}");
}

/// Whoever is silent for as long as the node timeout is taken for dead: here two seconds.
#[tokio::test(flavor = "multi_thread")]
async fn a_key_whose_move_may_take_half_of_the_node_timeout_is_a_big_one() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg(vec![7_u8; 12_000_000]).exec(&mut connection).unwrap();
    let done = cluster.execute(&job).await;
    assert!(matches!(&done, Err(DriverError::Failed(why)) if why.contains("more than 10000000")), "{done:?}");
    cluster.assert_owned(SLOT, 0);
    for server in &cluster.servers {
        server.ask(&["CONFIG", "SET", "cluster-node-timeout", "15000"]);
    }
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
    assert_eq!(cluster.servers[1].keys_in(SLOT), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_big_key_is_moved_only_with_a_persons_word() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    for slot in [SLOT, 701] {
        fill(&cluster, slot, 10);
    }
    let mut connection = cluster.servers[0].connect().unwrap();
    let mut big = key_in(SLOT, 99);
    big.extend(b"\x00\"\xff");
    cmd("SET").arg(&big).arg(vec![7_u8; 3 << 20]).exec(&mut connection).unwrap();
    let driver = || driver(Settings { big_key_bytes: 1 << 20, ..Settings::default() });
    let mut job = cluster.job(&topology, 0, 1, &[(700, 701)]);
    let shown = format!("{}:99\\x00\\\"\\xff", String::from_utf8_lossy(&key_in(SLOT, 99)).split(':').next().unwrap());
    // Nothing was opened: it is as before, and the rest of the plan goes on.
    let done = driver().execute(&job).await;
    assert!(
        matches!(&done, Err(DriverError::Failed(why)) if why.contains(&shown) && why.contains("slot 700")),
        "{done:?}"
    );
    cluster.assert_owned(SLOT, 0);
    cluster.assert_owned(701, 0);
    // Found when the slot is open already: it stays so, or comes home when the rollout ends, with what has arrived.
    open(&cluster, SLOT);
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(cluster.servers[1].port).arg("").arg(0).arg(500).arg("KEYS").arg(key_in(SLOT, 1));
    migrate.exec(&mut connection).unwrap();
    let done = driver().execute(&job).await;
    assert!(matches!(&done, Err(DriverError::Incomplete(why)) if why.contains(&shown)), "{done:?}");
    cluster.assert_owned(701, 1);
    job.ending = true;
    let done = driver().execute(&job).await;
    assert!(matches!(&done, Err(DriverError::Failed(why)) if why.contains(&shown)), "{done:?}");
    for (slot, keys) in [(SLOT, 11), (701, 10)] {
        cluster.assert_owned(slot, 0);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (keys, 0));
    }
    cluster.assert_sound();
    job.ending = false;
    job.acks = Arc::new(["big-key".to_owned()].into());
    driver().execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
    assert_eq!(cluster.servers[1].keys_in(SLOT), 11);
}

/// A stop of one end for longer than a look holds, at a place, once.
fn stopping(cluster: &Arc<Cluster>, at_place: &'static str, which: usize) -> Settings {
    let there = Arc::clone(cluster);
    at(at_place, move || {
        there.servers[which].signal("STOP");
        let there = Arc::clone(&there);
        let longer = std::time::Duration::from_millis(1_600);
        std::thread::spawn(move || {
            std::thread::sleep(longer);
            there.servers[which].signal("CONT");
        });
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn an_end_that_stops_for_longer_than_a_look_holds_is_looked_at_again_before_anything_is_given_away() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    for (round, (place, which)) in
        [("before-own", 0), ("before-own", 1), ("before-drain", 0), ("after-own", 0), ("before-release", 1)]
            .into_iter()
            .enumerate()
    {
        let slot = SLOT + u16::try_from(round).unwrap();
        fill(&cluster, slot, 30);
        let settings = stopping(&cluster, place, which);
        driver(settings).execute(&cluster.job(&topology, 0, 1, &[(slot, slot)])).await.unwrap();
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (0, 30), "{place} {which}");
        cluster.assert_owned(slot, 1);
    }
    cluster.settle();
}

/// Redis' default: a server without slots makes itself a replica. Here it is the new one, when a move is taken back.
#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_gives_everything_back_keeps_what_it_imports_until_that_is_home() {
    let cluster = Cluster::start(2, 1, 0, &["--cluster-allow-replica-migration", "yes"]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for slot in [SLOT, 701] {
        fill(&cluster, slot, 3000);
    }
    // One arrives; of the other most keys have gone when a big one is found.
    let port = cluster.servers[0].port;
    let mut settings = at("before-migrate", move || {
        let mut connection =
            redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap().get_connection().unwrap();
        cmd("SET").arg(key_in(SLOT, 9999)).arg(vec![7_u8; 3 << 20]).exec(&mut connection).unwrap();
    });
    settings.big_key_bytes = 1 << 20;
    let mut job = cluster.job(&topology, 0, 2, &[(SLOT, 701)]);
    job.ending = true;
    let done = driver(settings).execute(&job).await;
    assert!(matches!(&done, Err(DriverError::Failed(why)) if why.contains("more than")), "{done:?}");
    for (slot, keys) in [(SLOT, 3001), (701, 3000)] {
        cluster.assert_owned(slot, 0);
        assert_eq!(cluster.servers[0].keys_in(slot), keys, "slot {slot}");
    }
    let kept: Option<u64> = cmd("GET").arg(key_in(SLOT, 7)).query(&mut connection).unwrap();
    assert_eq!(kept, Some(7));
}

/// A slot that is closed at the source while the target has keys of it misses those.
#[tokio::test(flavor = "multi_thread")]
async fn slots_are_taken_back_a_few_at_a_time_and_the_others_serve_every_key() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    let slots = SLOT..SLOT + 6;
    for slot in slots.clone() {
        // 100 keys have gone, 20 have not, and one may not.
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
    let (there, missed) = (Arc::clone(&cluster), Arc::new(Mutex::new(Vec::new())));
    let (seen, all) = (Arc::clone(&missed), slots.clone());
    let failpoints = Failpoints::new(move |place| {
        if place == "before-drain" {
            let view = there.servers[0].view();
            let closed = all.clone().filter(|slot| view.flag(Slot::new(*slot).unwrap()).is_none());
            let keys: i64 = closed.map(|slot| there.servers[1].keys_in(slot)).sum();
            seen.lock().unwrap().push(keys);
        }
        Box::pin(std::future::ready(()))
    });
    let settings = Settings { big_key_bytes: 1 << 20, failpoints, ..Settings::default() };
    let mut job = cluster.job(&topology, 0, 1, &[(slots.start, slots.end - 1)]);
    job.ending = true;
    let done = driver(settings).execute(&job).await;
    assert!(matches!(&done, Err(DriverError::Failed(why)) if why.contains("more than")), "{done:?}");
    for slot in slots {
        cluster.assert_owned(slot, 0);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (121, 0), "slot {slot}");
    }
    let missed = missed.lock().unwrap();
    let at_home: Vec<i64> = missed.iter().copied().filter(|keys| *keys > 0).collect();
    assert_eq!(at_home, [200, 200, 200], "{missed:?}");
}
