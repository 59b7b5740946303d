//! A target that does not answer in the middle of a `MIGRATE`, and clients that delete meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redis::{Cmd, ErrorKind, FromRedisValue, RedisError, ServerErrorKind, cmd};

use super::fixture::{Cluster, PATIENCE, driver, key_in};
use crate::driver::redis::{Credentials, Failpoints, Secret, Settings};
use crate::driver::{Driver as _, DriverError};

const SLOT: u16 = 700;
const KEYS: usize = 40;
const ALL: i64 = 40;

/// A command at the first server or where it sends to, as clients do it, until it is taken.
fn follow<T: FromRedisValue>(cluster: &Cluster, command: &Cmd) -> T {
    let deadline = Instant::now() + PATIENCE;
    let mut next = (cluster.servers[0].port, false);
    loop {
        assert!(Instant::now() < deadline, "nobody takes it");
        let at = cluster.servers.iter().find(|server| server.port == next.0).unwrap();
        let mut connection = at.connect().unwrap();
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

/// How many `MIGRATE` a server has given up.
fn failed(cluster: &Cluster) -> u64 {
    let stats = cluster.servers[0].text(&["INFO", "commandstats"]);
    let migrate = stats.lines().find_map(|line| line.strip_prefix("cmdstat_migrate:"));
    let failed = migrate.and_then(|line| line.trim().rsplit("failed_calls=").next()?.parse().ok());
    failed.unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_clients_delete_while_the_target_does_not_answer_stays_deleted() {
    stays_deleted(false).await;
}

/// That user may do what a move takes, and nothing else.
#[tokio::test(flavor = "multi_thread")]
async fn the_user_of_a_term_may_do_what_keeps_deleted_keys_away() {
    stays_deleted(true).await;
}

async fn stays_deleted(fenced: bool) {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..KEYS {
        cmd("RPUSH").arg(key_in(SLOT, number)).arg("task").exec(&mut connection).unwrap();
    }
    // What clients were answered while the target stood still, and what they did when it went on.
    let (there, popped) = (Arc::clone(&cluster), Arc::new(Mutex::new(Vec::new())));
    let (client, seen) = (Mutex::new(None), Arc::clone(&popped));
    let client = Arc::new(client);
    let thread = Arc::clone(&client);
    let once = std::sync::Once::new();
    let failpoints = Failpoints::new(move |place| {
        if place == "before-drain" {
            once.call_once(|| {
                there.servers[1].signal("STOP");
                let (there, seen) = (Arc::clone(&there), Arc::clone(&seen));
                *thread.lock().unwrap() = Some(std::thread::spawn(move || {
                    there.wait("a portion is given up", || failed(&there) > 0);
                    let mut source = there.servers[0].connect().unwrap();
                    for number in 0..KEYS {
                        let task: Option<String> = cmd("LPOP").arg(key_in(SLOT, number)).query(&mut source).unwrap();
                        seen.lock().unwrap().push(task);
                    }
                    there.servers[1].signal("CONT");
                    for number in 0..KEYS {
                        let task: Option<String> = follow(&there, cmd("LPOP").arg(key_in(SLOT, number)));
                        assert_eq!(task, None, "{number}: done twice");
                    }
                    // The same once more is something new.
                    let _: u64 = follow(&there, cmd("RPUSH").arg(key_in(SLOT, 1)).arg("task"));
                }));
            });
        }
        Box::pin(std::future::ready(()))
    });
    let mut settings = Settings { failpoints, fence_with_acl: fenced, ..Settings::default() };
    if fenced {
        for server in &cluster.servers {
            server.ask(&["ACL", "SETUSER", "admin", "on", ">canary", "~*", "&*", "+@all"]);
            server.ask(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100000"]);
        }
        let (username, password) = (Some("admin".to_owned()), Secret::new("canary"));
        settings.credentials = Some(Credentials { username, password });
    }
    let (driver, job) = (driver(settings), cluster.job(&topology, 0, 1, &[(SLOT, SLOT)]));
    driver.fence(&cluster.name, &topology, &job.lease).await.unwrap();
    driver.execute(&job).await.unwrap();
    if fenced {
        let log = format!("{:?}", cluster.servers[0].ask(&["SLOWLOG", "GET", "-1"]));
        // The password of a term has 64 digits; ids have 40.
        let digits = log.split(|letter: char| !letter.is_ascii_hexdigit()).map(str::len).max();
        assert!(log.contains("local now") && digits < Some(64), "scripts are logged, and no password with them");
    }
    client.lock().unwrap().take().unwrap().join().unwrap();
    assert_eq!(*popped.lock().unwrap(), vec![Some("task".to_owned()); KEYS]);
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 1));
    cluster.assert_owned(SLOT, 1);
}

/// The source's connection was let in before: what comes behind the password that is refused now is carried out, and the source keeps its keys.
#[tokio::test(flavor = "multi_thread")]
async fn what_clients_delete_while_the_target_refuses_the_password_stays_deleted() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT + 1, 0)).arg("moved before").exec(&mut connection).unwrap();
    for number in 0..KEYS {
        cmd("RPUSH").arg(key_in(SLOT, number)).arg("task").exec(&mut connection).unwrap();
    }
    for server in &cluster.servers {
        server.ask(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all"]);
    }
    let (changes, client) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(None)));
    let (there, now, thread) = (Arc::clone(&cluster), Arc::clone(&changes), Arc::clone(&client));
    let failpoints = Failpoints::new(move |place| {
        if place == "before-drain" && now.swap(false, Ordering::Relaxed) {
            there.servers[1].ask(&["ACL", "SETUSER", "mover", "resetpass", ">another"]);
            let there = Arc::clone(&there);
            *thread.lock().unwrap() = Some(std::thread::spawn(move || {
                there.wait("a portion is refused", || failed(&there) > 0);
                let mut source = there.servers[0].connect().unwrap();
                for number in 0..KEYS {
                    let task: Option<String> = cmd("LPOP").arg(key_in(SLOT, number)).query(&mut source).unwrap();
                    assert_eq!(task.as_deref(), Some("task"));
                }
                there.servers[1].ask(&["ACL", "SETUSER", "mover", "resetpass", ">canary"]);
                for number in 0..KEYS {
                    let task: Option<String> = follow(&there, cmd("LPOP").arg(key_in(SLOT, number)));
                    assert_eq!(task, None, "{number}: done twice");
                }
            }));
        }
        Box::pin(std::future::ready(()))
    });
    let credentials = Some(Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") });
    let driver = driver(Settings { credentials, failpoints, ..Settings::default() });
    driver.execute(&cluster.job(&topology, 0, 1, &[(SLOT + 1, SLOT + 1)])).await.unwrap();
    changes.store(true, Ordering::Relaxed);
    let job = cluster.job(&topology, 0, 1, &[(SLOT, SLOT)]);
    let refused = driver.execute(&job).await;
    assert!(matches!(&refused, Err(DriverError::Incomplete(why)) if why.contains("WRONGPASS")), "{refused:?}");
    client.lock().unwrap().take().unwrap().join().unwrap();
    driver.execute(&job).await.unwrap();
    assert_eq!((cluster.servers[0].keys_in(SLOT), cluster.servers[1].keys_in(SLOT)), (0, 0));
    cluster.assert_owned(SLOT, 1);
}

/// The target is well, and has them; only new connections of the controller are refused there, and of the source in its name.
#[tokio::test(flavor = "multi_thread")]
async fn keys_that_have_moved_are_served_and_come_home_though_the_target_goes_on_refusing_the_password() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let mut home = cluster.servers[0].connect().unwrap();
    // More than are listed at a time: 500 have moved when the password is changed.
    let keys: Vec<Vec<u8>> = (0..520).map(|number| key_in(SLOT, number)).collect();
    for key in &keys {
        cmd("SET").arg(key).arg("kept").exec(&mut home).unwrap();
    }
    for server in &cluster.servers {
        server.ask(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all"]);
    }
    let (there, once) = (Arc::clone(&cluster), std::sync::Once::new());
    let failpoints = Failpoints::new(move |place| {
        if place == "in-drain" {
            once.call_once(|| {
                there.servers[1].ask(&["ACL", "SETUSER", "mover", "resetpass", ">another"]);
            });
        }
        Box::pin(std::future::ready(()))
    });
    let credentials = Some(Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") });
    let driver = driver(Settings { credentials, failpoints, ..Settings::default() });
    let mut job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    let refused = driver.execute(&job).await;
    assert!(matches!(&refused, Err(DriverError::Incomplete(why)) if why.contains("WRONGPASS")), "{refused:?}");
    let counts = || [0, 1].map(|at: usize| cluster.servers[at].keys_in(SLOT));
    assert_eq!(counts(), [20, 500], "the target has no copy of those that it refused");
    // Who deletes one of those is sent to the target for it from then on; the others are there already.
    let deleted = keys.iter().find(|key| cmd("DEL").arg(key).exec(&mut home).is_ok()).unwrap();
    for key in &keys {
        let value: Option<String> = follow(&cluster, cmd("GET").arg(key));
        assert_eq!(value.as_deref(), (key != deleted).then_some("kept"));
    }
    job.ending = true;
    let ended = driver.execute(&job).await;
    assert!(matches!(&ended, Err(DriverError::Failed(why)) if why.contains("WRONGPASS")), "{ended:?}");
    cluster.assert_owned(SLOT, 0);
    assert_eq!(counts(), [519, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_one_leader_held_is_taken_up_by_the_next() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..KEYS {
        cmd("SET").arg(key_in(SLOT, number)).arg(number).exec(&mut connection).unwrap();
    }
    let set = |at: usize, what: &str, node: usize| {
        cluster.servers[at].ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), what, cluster.servers[node].id().as_str()]);
    };
    // The third node cannot be asked where the table does not have it.
    let mut without = (*topology).clone();
    without.shards.retain(|shard| shard.primary.id != cluster.servers[2].id());
    for (ending, topology) in [(true, Arc::clone(&topology)), (false, Arc::clone(&topology)), (true, Arc::new(without))]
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
    // Another tool moves it: the third node has opened it as well.
    set(1, "IMPORTING", 0);
    set(2, "IMPORTING", 0);
    set(0, "MIGRATING", 2);
    let mut third = cluster.servers[2].connect().unwrap();
    cmd("ASKING").exec(&mut third).unwrap();
    cmd("SET").arg(key_in(SLOT, KEYS)).arg("has gone there").exec(&mut third).unwrap();
    for failed_over in [false, true] {
        if failed_over {
            // A replica that takes over has the keys and not the flag.
            cluster.servers[2].ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "STABLE"]);
        }
        let refused = cluster.execute(&cluster.job(&topology, 0, 1, &[(SLOT, SLOT)])).await.unwrap_err().to_string();
        assert!(refused.contains("is migrating the slot to"), "{refused}");
        assert_eq!(cluster.servers[0].keys_in(SLOT), ALL);
    }
    cluster.ends_damaged("another tool is moving a slot");
}

/// The move goes on all the same: held for ever, the slot would be out of reach.
#[tokio::test(flavor = "multi_thread")]
async fn what_may_still_arrive_is_told_where_the_target_cannot_be_kept_from_reading_it() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let ids = [0, 2].map(|at: usize| cluster.servers[at].id());
    cluster.servers[1].ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "IMPORTING", ids[0].as_str()]);
    cluster.servers[0].ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "MIGRATING", ids[1].as_str()]);
    for server in &cluster.servers {
        server.ask(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all", "-client|list"]);
    }
    let mover = Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") };
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    driver(Settings { credentials: Some(mover), ..Settings::default() }).execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 1);
    let warning = job.progress.warning().expect("it is told");
    let told = format!("action a-1: slot 700: keys sent to 127.0.0.1:{} earlier", cluster.servers[1].port);
    assert!(warning.starts_with(&told) && warning.contains("NOPERM"), "{warning}");
}

/// Nothing arrives any more: the target has answered.
#[tokio::test(flavor = "multi_thread")]
async fn copies_that_may_not_be_deleted_at_the_target_are_told() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    cmd("SET").arg(key_in(SLOT, 0)).arg("kept").exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
    for server in &cluster.servers {
        server.ask(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all", "-unlink"]);
    }
    let there = Arc::clone(&cluster);
    let failpoints = Failpoints::new(move |place| {
        if place == "before-drain" {
            there.servers[1].ask(&["ACL", "SETUSER", "mover", "resetpass", ">another"]);
        }
        Box::pin(std::future::ready(()))
    });
    let credentials = Some(Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") });
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(SLOT, SLOT)]);
    let ended = driver(Settings { credentials, failpoints, ..Settings::default() }).execute(&job).await;
    assert!(matches!(&ended, Err(DriverError::Incomplete(why)) if why.contains("WRONGPASS")), "{ended:?}");
    let warning = job.progress.warning().expect("it is told");
    let told = format!("action a-1: slot 700: cannot remove stale copies from 127.0.0.1:{},", cluster.servers[1].port);
    assert!(warning.starts_with(&told) && warning.contains("NOPERM"), "{warning}");
    cluster.ends_damaged("the copy is still there");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_does_not_answer_keeps_the_source_from_its_clients_once_and_not_for_every_slot() {
    let cluster = Arc::new(Cluster::start(2, 1, 0, &[]));
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    let slots = SLOT..SLOT + 30;
    for slot in slots.clone() {
        cmd("SET").arg(key_in(slot, 0)).arg("x").exec(&mut connection).unwrap();
    }
    // The longest wait of a client, and all the long ones together.
    let (there, longest) = (Arc::clone(&cluster), Arc::new(Mutex::new((Duration::ZERO, Duration::ZERO))));
    let (once, waited) = (std::sync::Once::new(), Arc::clone(&longest));
    let failpoints = Failpoints::new(move |place| {
        if place == "before-drain" {
            once.call_once(|| {
                // Connected before: who comes while the source waits for the target would wait unseen.
                let mut client = there.servers[0].connect().unwrap();
                there.servers[1].signal("STOP");
                let (there, waited) = (Arc::clone(&there), Arc::clone(&waited));
                std::thread::spawn(move || {
                    let begun = Instant::now();
                    while begun.elapsed() < Duration::from_secs(3) {
                        let asked = Instant::now();
                        cmd("PING").exec(&mut client).unwrap();
                        let (took, mut waited) = (asked.elapsed(), waited.lock().unwrap());
                        waited.0 = waited.0.max(took);
                        waited.1 += if took > Duration::from_millis(100) { took } else { Duration::ZERO };
                    }
                    there.servers[1].signal("CONT");
                });
            });
        }
        Box::pin(std::future::ready(()))
    });
    let job = cluster.job(&topology, 0, 1, &[(slots.start, slots.end - 1)]);
    driver(Settings { failpoints, ..Settings::default() }).execute(&job).await.unwrap();
    for slot in slots {
        cluster.assert_owned(slot, 1);
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (0, 1), "{slot}");
    }
    // One `MIGRATE` waits for half a second; all of them would for as long as the target is stopped.
    let (longest, all) = *longest.lock().unwrap();
    assert!((Duration::from_millis(400)..Duration::from_millis(1400)).contains(&longest), "{longest:?}");
    assert!(all < Duration::from_millis(2200), "{all:?}");
}
