//! Moves in which nobody dies.

use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use tokio::time::timeout;

use super::super::binaries::dialect_of;
use super::super::fixture::{Cluster, driver, key_in};
use super::super::moves::fill_with_every_type;
use super::{asked, assert_there, cluster, fill};
use crate::driver::redis::actions::atomic::protocol::{self, Dialect};
use crate::driver::redis::{Credentials, Failpoints, Secret, Settings};
use crate::driver::{Driver as _, Job, Lease};
use crate::test_support::{Flavor, test_on};

/// The slots of each task that came to its end, the newest first.
fn done(cluster: &Cluster, dialect: Dialect, ends: (usize, usize)) -> Vec<String> {
    let (slots, word) = match dialect {
        Dialect::Valkey => ("slot_ranges", "success"),
        Dialect::Redis => ("slots", "completed"),
    };
    let listed = asked(cluster, dialect, ends).into_iter();
    listed.filter(|task| task["state"] == word).map(|task| task[slots].clone()).collect()
}

async fn slots_move_whole_with_all_that_they_hold(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 1);
    let mut connection = cluster.servers[0].connect().unwrap();
    let slots = || (100..=163_u16).chain(200..=200);
    for slot in slots() {
        fill_with_every_type(&mut connection, slot);
    }
    // A key that the classic way would not touch without a person's word.
    for field in 0..100 {
        cmd("HSET").arg(key_in(200, 300)).arg(field).arg(vec![7_u8; 20_000]).exec(&mut connection).unwrap();
    }
    let digest = |server: usize, key: &[u8]| {
        let mut asked = cmd("DEBUG");
        asked.arg("DIGEST-VALUE").arg(key);
        asked.query::<Vec<String>>(&mut cluster.servers[server].connect().unwrap()).unwrap()
    };
    let before = digest(0, &key_in(200, 300));
    let job = cluster.job(&topology, 0, 3, &[(100, 163), (200, 200)]);
    let settings = Settings { big_key_bytes: 1 << 20, ..Settings::default() };
    driver(settings).execute(&job).await.unwrap();
    for slot in slots() {
        let expected = if slot == 200 { 27 } else { 26 };
        cluster.assert_owned(slot, 3);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[3].keys_in(slot)), (0, expected), "{slot}");
    }
    assert_eq!(digest(3, &key_in(200, 300)), before);
    let mut connection = cluster.servers[3].connect().unwrap();
    let mut key = key_in(130, 7);
    key.extend(b" \x00\\\xff{}\r\n");
    assert_eq!(cmd("GET").arg(&key).query::<String>(&mut connection).unwrap(), "130-7");
    assert_eq!(cmd("HGET").arg(key_in(100, 100)).arg("b").query::<String>(&mut connection).unwrap(), "2");
    let left: i64 = cmd("PTTL").arg(key_in(163, 105)).query(&mut connection).unwrap();
    assert!((500_000..=600_000).contains(&left), "{left}");
    assert_eq!(done(&cluster, dialect, (0, 3)), ["100-163 200-200"]);
    // Once more is as good as once, and asks for nothing.
    cluster.execute(&job).await.unwrap();
    assert_eq!(done(&cluster, dialect, (0, 3)).len(), 1);
}
test_on!(slots_move_whole_with_all_that_they_hold: redis8, valkey);

async fn slots_go_there_and_back_and_there_again(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 300..=303);
    // What the servers remember of the first time says nothing of the third.
    for (from, to) in [(0, 3), (3, 0), (0, 3)] {
        let job = cluster.job(&topology, from, to, &[(300, 301), (303, 303)]);
        cluster.execute(&job).await.unwrap();
        assert_there(&cluster, [300, 301, 303].into_iter(), to);
    }
    assert_eq!(done(&cluster, dialect, (0, 3)), ["300-301 303-303", "300-301 303-303"]);
    cluster.assert_owned(302, 0);
}
test_on!(slots_go_there_and_back_and_there_again: redis8, valkey);

/// A source that does not answer when a job begins had moved slots by itself before: it is not taken for one that cannot.
async fn a_source_that_starts_anew_is_waited_for(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (mut cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 300..=303);
    let driver = Arc::new(driver(Settings::default()));
    driver.execute(&cluster.job(&topology, 0, 3, &[(300, 301)])).await.unwrap();
    let (carries, job) = (Arc::clone(&driver), cluster.job(&topology, 0, 3, &[(302, 303)]));
    cluster.servers[0].kill();
    let moving = tokio::spawn(async move { carries.execute(&job).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!moving.is_finished());
    cluster.servers[0].run();
    moving.await.unwrap().unwrap();
    assert_eq!(done(&cluster, dialect, (0, 3)).first().unwrap(), "302-303", "not key by key");
    cluster.settle();
    assert_there(&cluster, 300..=303, 3);
}
test_on!(a_source_that_starts_anew_is_waited_for: redis8, valkey);

/// A new leader has never heard of a source that starts anew at this moment, and waits for it as well.
async fn a_source_that_a_new_leader_has_never_heard_is_waited_for(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (mut cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 300..=301);
    let job = cluster.job(&topology, 0, 3, &[(300, 301)]);
    cluster.servers[0].kill();
    let moving = tokio::spawn(async move { driver(Settings::default()).execute(&job).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!moving.is_finished());
    cluster.servers[0].run();
    moving.await.unwrap().unwrap();
    assert_eq!(done(&cluster, dialect, (0, 3)), ["300-301"], "not key by key");
    cluster.settle();
    assert_there(&cluster, 300..=301, 3);
}
test_on!(a_source_that_a_new_leader_has_never_heard_is_waited_for: redis8, valkey);

/// What is sent to a server that stands still is read when it goes on: by then the rollout may have ended.
async fn what_is_asked_of_a_server_that_stands_still_is_void_when_it_goes_on(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    let cluster = Arc::new(cluster);
    fill(&cluster.servers[0], 300..=301);
    let job = cluster.job(&topology, 0, 3, &[(300, 301)]);
    let (there, at) = (Arc::clone(&cluster), if dialect == Dialect::Valkey { 0 } else { 3 });
    let failpoints = Failpoints::new(move |place| {
        if place == "before-ask" {
            there.servers[at].signal("STOP");
        }
        Box::pin(std::future::ready(()))
    });
    let driver = driver(Settings { failpoints, ..Settings::default() });
    let answer = timeout(Duration::from_millis(1500), driver.execute(&job)).await;
    assert!(answer.is_err(), "{answer:?}");
    cluster.servers[at].signal("CONT");
    cluster.settle();
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(asked(&cluster, dialect, (0, 3)).len(), 0);
    cluster.execute(&job).await.unwrap();
    assert_there(&cluster, 300..=301, 3);
}
test_on!(what_is_asked_of_a_server_that_stands_still_is_void_when_it_goes_on: redis8, valkey);

async fn many_jobs_of_one_source_and_of_one_target_at_once(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 400..=415);
    fill(&cluster.servers[1], 6000..=6003);
    let driver = driver(Settings::default());
    let ranges = [(0, 3, 400), (0, 3, 404), (0, 1, 408), (0, 2, 412), (1, 3, 6000)];
    let jobs: Vec<_> =
        ranges.iter().map(|(from, to, first)| cluster.job(&topology, *from, *to, &[(*first, *first + 3)])).collect();
    for answer in futures::future::join_all(jobs.iter().map(|job| driver.execute(job))).await {
        answer.unwrap();
    }
    for (_, to, first) in ranges {
        assert_there(&cluster, first..=first + 3, to);
    }
    // What the source of the first gave, or what the target of the first got.
    let each_once = if dialect == Dialect::Valkey { 4 } else { 3 };
    assert_eq!(done(&cluster, dialect, (0, 3)).len(), each_once);
    // No server was asked while it had another task: Redis would have tried that again.
    let retries = |task: &std::collections::BTreeMap<String, String>| task.get("retries").cloned();
    let tried: Vec<_> = asked(&cluster, dialect, (0, 3)).iter().filter_map(retries).collect();
    assert!(tried.iter().all(|retries| retries == "0"), "{tried:?}");
}
test_on!(many_jobs_of_one_source_and_of_one_target_at_once: redis8, valkey);

async fn tasks_start_as_far_apart_as_their_bytes_take(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    let mut connection = cluster.servers[0].connect().unwrap();
    // Of 450 keys only some are measured; each slot has about 450 KB.
    for slot in 400..=405 {
        for number in 0..450 {
            cmd("SET").arg(key_in(slot, number)).arg(vec![7_u8; 1000]).exec(&mut connection).unwrap();
        }
    }
    let driver = driver(Settings::default());
    let jobs: Vec<_> = [400, 402, 404]
        .iter()
        .map(|first| {
            let mut job = cluster.job(&topology, 0, 3, &[(*first, *first + 1)]);
            job.limits.bytes_per_second = Some(900_000);
            job
        })
        .collect();
    let begun = std::time::Instant::now();
    for answer in futures::future::join_all(jobs.iter().map(|job| driver.execute(job))).await {
        answer.unwrap();
    }
    // The third one has waited for the first two: each takes a second, without what a key takes beside its value.
    assert!(begun.elapsed() >= std::time::Duration::from_secs(2), "{:?}", begun.elapsed());
    for slot in 400..=405 {
        cluster.assert_owned(slot, 3);
    }
    if dialect == Dialect::Valkey {
        assert_eq!(done(&cluster, dialect, (0, 3)).len(), 3, "each once");
    }
}
test_on!(tasks_start_as_far_apart_as_their_bytes_take: redis8, valkey);

async fn what_was_opened_by_hand_is_ended_by_hand(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 500..=503);
    // Somebody else's slot is open at the source: the server moves nothing by itself.
    let to = cluster.servers[1].id();
    cluster.servers[0].ask(&["CLUSTER", "SETSLOT", "510", "MIGRATING", to.as_str()]);
    if dialect == Dialect::Valkey {
        let (node, command) =
            (cluster.servers[3].id(), ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "500", "501", "NODE"]);
        let refused = cluster.servers[0].try_ask(&[&command[..], &[node.as_str()]].concat()).unwrap_err();
        assert!(atomic_refuses(&refused.to_string()), "{refused}");
    }
    cluster.execute(&cluster.job(&topology, 0, 3, &[(500, 501)])).await.unwrap();
    assert_eq!(done(&cluster, dialect, (0, 3)), [""; 0]);
    cluster.servers[0].ask(&["CLUSTER", "SETSLOT", "510", "STABLE"]);
    // A slot of the batch is half moved already.
    let (source, target) = (cluster.servers[0].id(), cluster.servers[3].id());
    cluster.servers[3].ask(&["CLUSTER", "SETSLOT", "502", "IMPORTING", source.as_str()]);
    cluster.servers[0].ask(&["CLUSTER", "SETSLOT", "502", "MIGRATING", target.as_str()]);
    cluster.execute(&cluster.job(&topology, 0, 3, &[(502, 503)])).await.unwrap();
    assert_eq!(done(&cluster, dialect, (0, 3)), [""; 0]);
    assert_there(&cluster, 500..=503, 3);
}
test_on!(what_was_opened_by_hand_is_ended_by_hand: redis8, valkey);

/// Redis' replicas know nothing of open slots: after a failover of both ends the keys that had been moved look as if nobody needed them.
async fn keys_that_were_moved_by_hand_are_kept_though_the_slot_is_open_no_more(flavor: Flavor) {
    let binary = flavor.binary();
    let (cluster, topology) = cluster(&binary, 0);
    fill(&cluster.servers[0], 500..=500);
    let (source, target) = (&cluster.servers[0], &cluster.servers[3]);
    target.ask(&["CLUSTER", "SETSLOT", "500", "IMPORTING", source.id().as_str()]);
    source.ask(&["CLUSTER", "SETSLOT", "500", "MIGRATING", target.id().as_str()]);
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(target.port).arg("").arg(0).arg(5000).arg("KEYS");
    for number in 0..5 {
        migrate.arg(key_in(500, number));
    }
    migrate.exec(&mut source.connect().unwrap()).unwrap();
    // Redis counts them no more once the slot is closed.
    assert_eq!(target.keys_in(500), 5);
    for server in [target, source] {
        server.ask(&["CLUSTER", "SETSLOT", "500", "STABLE"]);
    }
    // The state notes failovers with the shards, and such keys are looked for only after one.
    let failed_over = [0, 3].map(|at| cluster.shard(at)).into();
    let job = Job { failed_over, ..cluster.job(&topology, 0, 3, &[(500, 500)]) };
    cluster.execute(&job).await.unwrap();
    assert_there(&cluster, 500..=500, 3);
}
test_on!(keys_that_were_moved_by_hand_are_kept_though_the_slot_is_open_no_more: redis8, valkey);

fn atomic_refuses(text: &str) -> bool {
    text.contains("being manually")
}

async fn a_deposed_leader_starts_nothing(flavor: Flavor) {
    let (dialect, binary) = (dialect_of(flavor), flavor.binary());
    let (cluster, topology) = cluster(&binary, 0);
    for server in &cluster.servers {
        server.ask(&["ACL", "SETUSER", "admin", "on", ">canary", "~*", "&*", "+@all"]);
    }
    fill(&cluster.servers[0], 600..=602);
    let admin = Credentials { username: Some("admin".to_owned()), password: Secret::new("canary") };
    let settings = Settings { credentials: Some(admin), fence_with_acl: true, ..Settings::default() };
    let (old, new) = (driver(settings.clone()), driver(settings));
    let lease = |term| Lease::new(term, || true);
    let job = |slot| cluster.job(&topology, 0, 3, &[(slot, slot)]);
    old.fence(&cluster.name, &topology, &lease(4)).await.unwrap();
    // The user of a term may ask for it.
    old.execute(&job(600)).await.unwrap();
    new.fence(&cluster.name, &topology, &lease(5)).await.unwrap();
    let refused = old.execute(&job(602)).await;
    assert!(refused.is_err(), "{refused:?}");
    new.execute(&job(601)).await.unwrap();
    assert_eq!(done(&cluster, dialect, (0, 3)), ["601-601", "600-600"]);
    assert_there(&cluster, 600..=601, 3);
    cluster.assert_owned(602, 0);
}
test_on!(a_deposed_leader_starts_nothing: redis8, valkey);

async fn an_emptied_source_may_become_a_replica(flavor: Flavor) {
    let binary = flavor.binary();
    let more = ["--cluster-allow-replica-migration", "yes"];
    let cluster = Cluster::start_of(&binary, (3, 0, 0), &more);
    let topology = Arc::new(cluster.topology());
    fill(&cluster.servers[0], 700..=701);
    cluster.execute(&cluster.job(&topology, 0, 1, &[(0, 5460)])).await.unwrap();
    assert_there(&cluster, 700..=701, 1);
}
test_on!(an_emptied_source_may_become_a_replica: redis8, valkey);

#[test]
fn slots_are_written_as_they_are_read() {
    assert_eq!(protocol::slots("100-163 200-200").unwrap().len(), 65);
}
