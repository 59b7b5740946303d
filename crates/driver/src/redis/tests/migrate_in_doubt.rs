//! `MIGRATE` calls with an unknown outcome. Keys that clients delete in the meantime must not reappear.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redis::{Cmd, ErrorKind, FromRedisValue, RedisError, ServerErrorKind, cmd};

use super::fixture::{Cluster, TIMEOUT, abort_hiding_keys, driver, key_in};
use crate::redis::{Credentials, Failpoints, RedisSettings, Secret};
use crate::{Driver as _, DriverError};

const SLOT: u16 = 700;
const KEYS: usize = 40;
const ALL: i64 = 40;

/// Sends the command to server 0 and follows `MOVED` and `ASK` redirects.
fn query_with_redirects<T: FromRedisValue>(cluster: &Cluster, command: &Cmd) -> T {
    let deadline = Instant::now() + TIMEOUT;
    let mut next = (cluster.servers[0].port, false);
    loop {
        assert!(Instant::now() < deadline, "timed out following redirects");
        let server = cluster.servers.iter().find(|server| server.port == next.0).unwrap();
        let mut connection = server.connect().unwrap();
        if next.1 {
            cmd("ASKING").exec(&mut connection).unwrap();
        }
        let error: RedisError = match command.query(&mut connection) {
            Ok(value) => return value,
            Err(error) => error,
        };
        let (to, _) = error.redirect_node().unwrap_or_else(|| panic!("{error}"));
        next =
            (to.rsplit(':').next().unwrap().parse().unwrap(), error.kind() == ErrorKind::Server(ServerErrorKind::Ask));
    }
}

/// Returns the number of failed `MIGRATE` calls on server 0.
fn failed_migrates(cluster: &Cluster) -> u64 {
    let stats = cluster.servers[0].text(&["INFO", "commandstats"]);
    let migrate = stats.lines().find_map(|line| line.strip_prefix("cmdstat_migrate:"));
    let count = migrate.and_then(|line| line.trim().rsplit("failed_calls=").next()?.parse().ok());
    count.unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_deleted_during_target_stall_stay_deleted() {
    assert_deletes_persist(false).await;
}

/// Repeats the test with a password, which must not appear in the slow log.
#[tokio::test(flavor = "multi_thread")]
async fn keys_deleted_during_target_stall_stay_deleted_with_a_password() {
    assert_deletes_persist(true).await;
}

async fn assert_deletes_persist(has_password: bool) {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..KEYS {
        cmd("RPUSH").arg(key_in(SLOT, number)).arg("task").exec(&mut connection).unwrap();
    }
    // A client empties every list while the target is paused, and pops again after it resumes.
    let (shared, popped) = (Arc::clone(&cluster), Arc::new(Mutex::new(Vec::new())));
    let (client, replies) = (Mutex::new(None), Arc::clone(&popped));
    let client = Arc::new(client);
    let thread = Arc::clone(&client);
    let once = std::sync::Once::new();
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-drain" {
            once.call_once(|| {
                shared.servers[1].signal("STOP");
                let (shared, replies) = (Arc::clone(&shared), Arc::clone(&replies));
                *thread.lock().unwrap() = Some(std::thread::spawn(move || {
                    shared.wait("a MIGRATE times out", || failed_migrates(&shared) > 0);
                    let mut source = shared.servers[0].connect().unwrap();
                    for number in 0..KEYS {
                        let task: Option<String> = cmd("LPOP").arg(key_in(SLOT, number)).query(&mut source).unwrap();
                        replies.lock().unwrap().push(task);
                    }
                    shared.servers[1].signal("CONT");
                    for number in 0..KEYS {
                        let task: Option<String> = query_with_redirects(&shared, cmd("LPOP").arg(key_in(SLOT, number)));
                        assert_eq!(task, None, "deleted key {number} reappeared");
                    }
                    // A key recreated with the same value must not be mistaken for a stale copy.
                    let _: u64 = query_with_redirects(&shared, cmd("RPUSH").arg(key_in(SLOT, 1)).arg("task"));
                }));
            });
        }
        Box::pin(std::future::ready(()))
    });
    let mut settings = RedisSettings { failpoints, ..RedisSettings::default() };
    if has_password {
        for server in &cluster.servers {
            server.call(&["ACL", "SETUSER", "admin", "on", ">canary", "~*", "&*", "+@all"]);
            server.call(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100000"]);
        }
        let (username, password) = (Some("admin".to_owned()), Secret::new("canary"));
        settings.credentials = Some(Credentials { username, password });
    }
    let (driver, job) = (driver(settings), cluster.job(&topology, 0, 1, &[(SLOT, SLOT)]));
    driver.fence(&cluster.name, &topology, &job.lease).await.unwrap();
    driver.execute(&job).await.unwrap();
    if has_password {
        let log = format!("{:?}", cluster.servers[0].call(&["SLOWLOG", "GET", "-1"]));
        let scripts = log.split("EVAL").skip(1);
        assert!(log.contains("local now"), "the slow log must show scripts");
        assert!(scripts.into_iter().all(|entry| !entry.contains("canary")), "the slow log must show no password");
    }
    client.lock().unwrap().take().unwrap().join().unwrap();
    assert_eq!(*popped.lock().unwrap(), vec![Some("task".to_owned()); KEYS]);
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 1));
    cluster.assert_owned(SLOT, 1);
}

/// `MIGRATE` reuses a connection that authenticated before the password changed. The target rejects the new `AUTH` but
/// still executes the `RESTORE` commands after it. The source sees an error and keeps its keys, so both nodes have
/// them.
#[tokio::test(flavor = "multi_thread")]
async fn keys_deleted_during_auth_failure_stay_deleted() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT + 1, 0)).arg("moved before").exec(&mut connection).unwrap();
    for number in 0..KEYS {
        cmd("RPUSH").arg(key_in(SLOT, number)).arg("task").exec(&mut connection).unwrap();
    }
    for server in &cluster.servers {
        server.call(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all"]);
    }
    let (change_password, client) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(None)));
    let (shared, armed, thread) = (Arc::clone(&cluster), Arc::clone(&change_password), Arc::clone(&client));
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-drain" && armed.swap(false, Ordering::Relaxed) {
            shared.servers[1].call(&["ACL", "SETUSER", "mover", "resetpass", ">another"]);
            let shared = Arc::clone(&shared);
            *thread.lock().unwrap() = Some(std::thread::spawn(move || {
                shared.wait("a MIGRATE is rejected", || failed_migrates(&shared) > 0);
                let mut source = shared.servers[0].connect().unwrap();
                for number in 0..KEYS {
                    let task: Option<String> = cmd("LPOP").arg(key_in(SLOT, number)).query(&mut source).unwrap();
                    assert_eq!(task.as_deref(), Some("task"));
                }
                shared.servers[1].call(&["ACL", "SETUSER", "mover", "resetpass", ">canary"]);
                for number in 0..KEYS {
                    let task: Option<String> = query_with_redirects(&shared, cmd("LPOP").arg(key_in(SLOT, number)));
                    assert_eq!(task, None, "deleted key {number} reappeared");
                }
            }));
        }
        Box::pin(std::future::ready(()))
    });
    let credentials = Some(Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") });
    let driver = driver(RedisSettings { credentials, failpoints, ..RedisSettings::default() });
    driver.execute(&cluster.job(&topology, 0, 1, &[(SLOT + 1, SLOT + 1)])).await.unwrap();
    change_password.store(true, Ordering::Relaxed);
    let job = cluster.job(&topology, 0, 1, &[(SLOT, SLOT)]);
    let result = driver.execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("WRONGPASS")), "{result:?}");
    client.lock().unwrap().take().unwrap().join().unwrap();
    driver.execute(&job).await.unwrap();
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 0));
    cluster.assert_owned(SLOT, 1);
}

/// The target stays healthy. It rejects only new authentication attempts by the controller and by `MIGRATE`.
#[tokio::test(flavor = "multi_thread")]
async fn migrated_keys_are_served_and_rolled_back_despite_auth_failure() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let mut source = cluster.servers[0].connect().unwrap();
    // The driver lists at most 500 keys at a time, so 500 of these 520 keys have moved when the password changes.
    let keys: Vec<Vec<u8>> = (0..520).map(|number| key_in(SLOT, number)).collect();
    for key in &keys {
        cmd("SET").arg(key).arg("kept").exec(&mut source).unwrap();
    }
    for server in &cluster.servers {
        server.call(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all"]);
    }
    let (shared, once) = (Arc::clone(&cluster), std::sync::Once::new());
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "in-drain" {
            once.call_once(|| {
                shared.servers[1].call(&["ACL", "SETUSER", "mover", "resetpass", ">another"]);
            });
        }
        Box::pin(std::future::ready(()))
    });
    let credentials = Some(Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") });
    let driver = driver(RedisSettings { credentials, failpoints, ..RedisSettings::default() });
    let mut job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    let result = driver.execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("WRONGPASS")), "{result:?}");
    let counts = || [0, 1].map(|index: usize| cluster.servers[index].keys_in(SLOT));
    assert_eq!(counts(), [20, 500], "the target must have no copies from the failed batch");
    // Delete a key that is still on the source. Reads of it are then redirected to the target.
    let deleted = keys.iter().find(|key| cmd("DEL").arg(key).exec(&mut source).is_ok()).unwrap();
    for key in &keys {
        let value: Option<String> = query_with_redirects(&cluster, cmd("GET").arg(key));
        assert_eq!(value.as_deref(), (key != deleted).then_some("kept"));
    }
    job = abort_hiding_keys(job);
    let result = driver.execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("WRONGPASS")), "{result:?}");
    cluster.assert_owned(SLOT, 0);
    assert_eq!(counts(), [519, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_resumes_in_doubt_slot() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..KEYS {
        cmd("SET").arg(key_in(SLOT, number)).arg(number).exec(&mut connection).unwrap();
    }
    let set = |index: usize, state: &str, node: usize| {
        cluster.servers[index].call(&[
            "CLUSTER",
            "SETSLOT",
            &SLOT.to_string(),
            state,
            cluster.servers[node].id().as_str(),
        ]);
    };
    // Also test a topology without the third primary to which the slot is redirected, so that the driver cannot query
    // that node.
    let mut partial = (*topology).clone();
    partial.shards.retain(|shard| shard.primary.id != cluster.servers[2].id());
    for (ending, topology) in [(true, Arc::clone(&topology)), (false, Arc::clone(&topology)), (true, Arc::new(partial))]
    {
        set(1, "IMPORTING", 0);
        set(0, "MIGRATING", 2);
        let mut job = cluster.job(&topology, 0, 1, &[(SLOT, SLOT)]);
        job.ending = ending;
        cluster.execute(&job).await.unwrap();
        let warning = job.progress.warning().expect("the new leader does not know which keys were in doubt");
        assert!(warning.contains(&format!("slots {SLOT}:")) && warning.contains("may reappear"), "{warning}");
        cluster.assert_owned(SLOT, 1);
        assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, ALL));
        cluster.execute(&cluster.job(&topology, 1, 0, &[(SLOT, SLOT)])).await.unwrap();
    }
    // If the third node is importing the slot too, another tool is migrating it.
    set(1, "IMPORTING", 0);
    set(2, "IMPORTING", 0);
    set(0, "MIGRATING", 2);
    let mut third = cluster.servers[2].connect().unwrap();
    cmd("ASKING").exec(&mut third).unwrap();
    cmd("SET").arg(key_in(SLOT, KEYS)).arg("migrated").exec(&mut third).unwrap();
    for failed_over in [false, true] {
        if failed_over {
            // A promoted replica has the keys but not the `IMPORTING` state.
            cluster.servers[2].call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "STABLE"]);
        }
        let error = cluster.execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap_err().to_string();
        assert!(error.contains("is migrating the slot to"), "{error}");
        assert_eq!(cluster.servers[0].keys_in(SLOT), ALL);
    }
    cluster.skip_final_check("another tool is moving a slot");
}

/// If the driver cannot stop the keys of an interrupted `MIGRATE` from arriving later, it warns and continues. Stopping
/// would leave the slot unavailable indefinitely.
#[tokio::test(flavor = "multi_thread")]
async fn warns_if_in_flight_keys_cannot_be_discarded() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let ids = [0, 2].map(|index: usize| cluster.servers[index].id());
    cluster.servers[1].call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "IMPORTING", ids[0].as_str()]);
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "MIGRATING", ids[1].as_str()]);
    for server in &cluster.servers {
        server.call(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all", "-client|list"]);
    }
    let mover = Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") };
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    driver(RedisSettings { credentials: Some(mover), ..RedisSettings::default() }).execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
    let warning = job.progress.warning().expect("a warning is reported");
    let expected = format!("action a-1: slot 700: keys sent to 127.0.0.1:{} earlier", cluster.servers[1].port);
    assert!(warning.starts_with(&expected) && warning.contains("NOPERM"), "{warning}");
}

/// The target has replied to the failed `MIGRATE`, so no more keys can arrive. The warning is only about the copies
/// that it already has.
#[tokio::test(flavor = "multi_thread")]
async fn warns_if_stale_copies_cannot_be_deleted() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    cmd("SET").arg(key_in(SLOT, 0)).arg("kept").exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
    for server in &cluster.servers {
        server.call(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all", "-unlink"]);
    }
    let shared = Arc::clone(&cluster);
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-drain" {
            shared.servers[1].call(&["ACL", "SETUSER", "mover", "resetpass", ">another"]);
        }
        Box::pin(std::future::ready(()))
    });
    let credentials = Some(Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") });
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    let result = driver(RedisSettings { credentials, failpoints, ..RedisSettings::default() }).execute(&job).await;
    assert!(matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("WRONGPASS")), "{result:?}");
    let warning = job.progress.warning().expect("a warning is reported");
    let expected =
        format!("action a-1: slot 700: cannot remove stale copies from 127.0.0.1:{},", cluster.servers[1].port);
    assert!(warning.starts_with(&expected) && warning.contains("NOPERM"), "{warning}");
    cluster.skip_final_check("the target still has a stale copy");
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_target_blocks_source_once_for_all_slots() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    let slots = SLOT..SLOT + 30;
    for slot in slots.clone() {
        cmd("SET").arg(key_in(slot, 0)).arg("x").exec(&mut connection).unwrap();
    }
    // The maximum client latency, and the sum of all latencies above 100 ms.
    let (shared, longest) = (Arc::clone(&cluster), Arc::new(Mutex::new((Duration::ZERO, Duration::ZERO))));
    let (once, waited) = (std::sync::Once::new(), Arc::clone(&longest));
    let failpoints = Failpoints::new(move |failpoint| {
        if failpoint == "before-drain" {
            once.call_once(|| {
                // Connect first, because time spent connecting to the blocked source would not be measured.
                let mut client = shared.servers[0].connect().unwrap();
                shared.servers[1].signal("STOP");
                let (shared, waited) = (Arc::clone(&shared), Arc::clone(&waited));
                std::thread::spawn(move || {
                    let started = Instant::now();
                    while started.elapsed() < Duration::from_secs(3) {
                        let sent_at = Instant::now();
                        cmd("PING").exec(&mut client).unwrap();
                        let (latency, mut waited) = (sent_at.elapsed(), waited.lock().unwrap());
                        waited.0 = waited.0.max(latency);
                        waited.1 += if latency > Duration::from_millis(100) { latency } else { Duration::ZERO };
                    }
                    shared.servers[1].signal("CONT");
                });
            });
        }
        Box::pin(std::future::ready(()))
    });
    let job = cluster.job(&topology, 0, 1, &[(slots.start, slots.end - 1)]);
    driver(RedisSettings { failpoints, ..RedisSettings::default() }).execute(&job).await.unwrap();
    for slot in slots {
        cluster.assert_owned(slot, 1);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (0, 1), "{slot}");
    }
    // One `MIGRATE` to the paused target blocks the source for 500 ms. Sending one for each slot would block the source
    // for the entire pause.
    let (longest, all) = *longest.lock().unwrap();
    assert!((Duration::from_millis(400)..Duration::from_millis(1400)).contains(&longest), "{longest:?}");
    assert!(all < Duration::from_millis(2200), "{all:?}");
}
