//! The target fails while its replica lags, and the driver puts back the keys that the new primary lacks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use redis::{Pipeline, cmd, pipe};
use slotkeeper_test_support::redis::client::{Client, Outcome};
use slotkeeper_test_support::redis::resp::{Access, Reply};
use slotkeeper_test_support::{Flavor, eventually, test_on};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::confirmation::{REPLICA, SOURCE, TARGET, fill, stop_replication};
use super::fixture::{Cluster, Server, abort_hiding_keys, driver, execute_with_retries, key_in};
use crate::redis::keys::copies::compare::COPY_PREFIX;
use crate::redis::{Credentials, Failpoints, MethodSetting, RedisSettings, Secret};
use crate::{Driver as _, DriverError, Job};

const SLOTS: [u16; 4] = [100, 101, 102, 103];
const KEYS: usize = 400;
const SERVER_ARGS: [&str; 2] = ["--cluster-replica-validity-factor", "0"];

/// A move of `SLOTS` that stops at each failpoint until the test lets it go on.
struct Move {
    cluster: Cluster,
    job: Job,
    reached: mpsc::UnboundedReceiver<(&'static str, oneshot::Sender<()>)>,
    task: JoinHandle<Result<(), DriverError>>,
}

/// Starts three shards with replicas, and gives key N of each slot the value N.
fn start_cluster(flavor: Flavor, replicas: usize, args: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, replicas), &[&SERVER_ARGS, args].concat());
    for slot in SLOTS {
        fill(&cluster.servers[SOURCE], slot, i64::try_from(KEYS).unwrap());
    }
    cluster
}

fn settings(migration_method: MethodSetting) -> RedisSettings {
    RedisSettings { migration_method, ..RedisSettings::default() }
}

impl Move {
    fn start(cluster: Cluster, settings: RedisSettings) -> Self {
        cluster.settle_replicas(SOURCE);
        let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOTS[0], SLOTS[3])]);
        let (sender, reached) = mpsc::unbounded_channel();
        let failpoints = Failpoints::new(move |name| {
            let (resume, resumed) = oneshot::channel();
            drop(sender.send((name, resume)));
            Box::pin(async { resumed.await.unwrap_or_default() })
        });
        let (driver, own_job) = (driver(RedisSettings { failpoints, ..settings }), job.clone());
        let task = tokio::spawn(async move { execute_with_retries(&driver, &own_job).await });
        Self { cluster, job, reached, task }
    }

    /// Lets the move run to `failpoint`. It stays there until the result is dropped.
    async fn reach(&mut self, failpoint: &str) -> oneshot::Sender<()> {
        loop {
            let (name, resume) =
                self.reached.recv().await.unwrap_or_else(|| panic!("the move ended before {failpoint}"));
            if name == failpoint {
                return resume;
            }
        }
    }

    /// Lets the move run until it has sent keys that the replica cannot get, and holds it there.
    async fn outrun_replica(&mut self, method: MethodSetting) -> oneshot::Sender<()> {
        let (first, last) = if method == MethodSetting::Classic {
            ("before-drain", "after-drain")
        } else {
            ("before-ask", "after-task")
        };
        let held = self.reach(first).await;
        stop_replication(&self.cluster);
        drop(held);
        self.reach(last).await
    }

    /// Kills the target and waits for its successor, which has heard of the target's slots over the cluster bus.
    fn fail_over(&mut self, replica: usize) {
        let [target, replica] = [TARGET, replica].map(|index| &self.cluster.servers[index]);
        let slots = |server: &Server| server.view().node(&target.id()).unwrap().ranges.clone();
        self.cluster.wait("the replica knows the target's slots", || slots(replica) == slots(target));
        self.cluster.fail_over(TARGET);
    }

    async fn finish(self) -> (Cluster, Job) {
        drop(self.reached);
        self.task.await.unwrap().unwrap();
        (self.cluster, self.job)
    }
}

/// Returns the values of all keys of `SLOTS` on `server`, by slot and number.
fn read_all(server: &Server) -> Vec<((u16, usize), Option<usize>)> {
    let keys: Vec<(u16, usize)> =
        SLOTS.into_iter().flat_map(|slot| (0..KEYS).map(move |number| (slot, number))).collect();
    let mut reads = pipe();
    for (slot, number) in &keys {
        reads.cmd("GET").arg(key_in(*slot, *number));
    }
    keys.into_iter().zip(reads.query::<Vec<Option<usize>>>(&mut server.connect().unwrap()).unwrap()).collect()
}

/// Returns the keys that do not have their old values on `server`.
fn list_changed(server: &Server) -> Vec<((u16, usize), Option<usize>)> {
    read_all(server).into_iter().filter(|((_, number), value)| *value != Some(*number)).collect()
}

fn assert_restored(job: &Job) {
    let warning = job.progress.warning().unwrap_or_default();
    assert!(warning.contains("slots 100") && warning.contains("came back from slotkeeper's copy"), "{warning}");
}

/// What clients do with key N of each slot, by the remainder of N.
const ROLES: usize = 8;
const WRITTEN: usize = 1;
const DELETED: usize = 2;
const SHORT_LIVED: usize = 3;
const LONG_LIVED: usize = 4;

/// The last command for each key, if it was sent after the kill and acknowledged. `None` is a delete.
type Acknowledged = BTreeMap<(u16, usize), Option<usize>>;

/// Writes or deletes the keys of `role` in rounds, until `is_over`.
fn run_client(cluster: &Cluster, role: usize, flags: &Arc<[AtomicBool; 2]>) -> thread::JoinHandle<Acknowledged> {
    let mut client = Client::new(cluster.servers.iter().map(|server| server.address()).collect(), &Access::default());
    let flags = Arc::clone(flags);
    thread::spawn(move || {
        let [is_killed, is_over] = &*flags;
        let mut acknowledged = Acknowledged::new();
        let keys = (role..KEYS).step_by(ROLES).flat_map(|number| SLOTS.map(|slot| (slot, number)));
        for (value, (slot, number)) in (KEYS..).zip(keys.cycle()).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let key = key_in(slot, number);
            let (written, command) = match role {
                WRITTEN => (Some(value), vec![b"SET".to_vec(), key.clone(), value.to_string().into_bytes()]),
                _ => (None, vec![b"DEL".to_vec(), key.clone()]),
            };
            let must_stand = is_killed.load(Ordering::Relaxed);
            acknowledged.remove(&(slot, number));
            if matches!(client.call(&key, &command), Outcome::Done(Reply::Simple(_) | Reply::Number(_))) && must_stand {
                acknowledged.insert((slot, number), written);
            }
            thread::sleep(Duration::from_millis(2));
        }
        acknowledged
    })
}

/// Cuts the replication at the first failpoint of `steps` and kills the target at the last, while clients work. Returns
/// whether keys were restored.
async fn kill_target(flavor: Flavor, method: MethodSetting, steps: &[&str]) -> bool {
    let cluster = start_cluster(flavor, 1, &[]);
    let mut expiries = pipe();
    for (role, ttl_ms) in [(SHORT_LIVED, 1500), (LONG_LIVED, 3_600_000)] {
        for (slot, number) in (role..KEYS).step_by(ROLES).flat_map(|number| SLOTS.map(|slot| (slot, number))) {
            expiries.cmd("PEXPIRE").arg(key_in(slot, number)).arg(ttl_ms);
        }
    }
    expiries.exec(&mut cluster.servers[SOURCE].connect().unwrap()).unwrap();
    let flags = Arc::new([AtomicBool::new(false), AtomicBool::new(false)]);
    let clients = [WRITTEN, DELETED].map(|role| run_client(&cluster, role, &flags));
    let mut moving = Move::start(cluster, settings(method));
    // The turns of a classic migration overlap from the second hand-over on.
    if method == MethodSetting::Classic && steps[0] != "before-drain" && steps[0] != "after-import" {
        drop(moving.reach("after-release").await);
    }
    let mut held = moving.reach(steps[0]).await;
    stop_replication(&moving.cluster);
    for step in &steps[1..] {
        drop(held);
        held = moving.reach(step).await;
    }
    moving.fail_over(REPLICA);
    flags[0].store(true, Ordering::Relaxed);
    // The clients get ahead of the restore wherever they can.
    tokio::time::sleep(Duration::from_millis(300)).await;
    drop(held);
    let (cluster, job) = moving.finish().await;
    flags[1].store(true, Ordering::Relaxed);
    let acknowledged: Acknowledged = clients.into_iter().flat_map(|client| client.join().unwrap()).collect();

    let heir = &cluster.servers[REPLICA];
    let is_slot_closed = method == MethodSetting::Classic && flavor != Flavor::Valkey;
    for (key @ (_, number), value) in read_all(heir) {
        let is_right = match (number % ROLES, acknowledged.get(&key)) {
            (WRITTEN, Some(written)) => value == *written,
            (WRITTEN, None) => value.is_some(),
            (DELETED, Some(_)) if is_slot_closed => value.is_none(),
            (DELETED, _) => value.is_none_or(|value| value == number),
            (SHORT_LIVED, _) => value.is_none(),
            _ => value == Some(number),
        };
        assert!(is_right, "{steps:?}: key {key:?} is {value:?}, after {:?}", acknowledged.get(&key));
    }
    for slot in SLOTS {
        let ttl_s: i64 = cmd("TTL").arg(key_in(slot, LONG_LIVED)).query(&mut heir.connect().unwrap()).unwrap();
        assert!((3400..3600).contains(&ttl_s), "{steps:?}: {ttl_s}");
    }
    // Only keys that clients have written too early may be reported.
    if let Some(report) = job.progress.pending_data_loss() {
        let number = |name: &String| name.trim_end_matches('"').rsplit(':').next().unwrap().parse::<usize>().unwrap();
        let are_written = !report.keys.is_empty() && report.keys.iter().all(|name| number(name) % ROLES == WRITTEN);
        assert!(are_written && !is_slot_closed, "{steps:?}: {report:?}");
    }
    job.progress.warning().is_some_and(|warning| warning.contains("came back"))
}

async fn target_dies_at_each_step_before_the_hand_over(flavor: Flavor) {
    for (steps, must_restore) in [
        (&["after-import"][..], false),
        (&["after-migrate"], false),
        (&["before-drain", "in-drain"], true),
        (&["before-drain", "after-drain"], true),
    ] {
        assert!(kill_target(flavor, MethodSetting::Classic, steps).await || !must_restore, "{steps:?}");
    }
}
test_on!(target_dies_at_each_step_before_the_hand_over: redis7, valkey; matrix: redis8);

async fn target_dies_at_each_step_of_the_hand_over(flavor: Flavor) {
    for steps in [
        &["before-veto"][..],
        &["before-veto", "before-own"],
        &["before-own", "after-own"],
        &["before-own", "after-release"],
    ] {
        kill_target(flavor, MethodSetting::Classic, steps).await;
    }
}
test_on!(target_dies_at_each_step_of_the_hand_over: redis7; matrix: redis8, valkey);

async fn target_dies_at_each_step_of_a_transfer(flavor: Flavor) {
    for (steps, must_restore) in [
        (&["after-copy"][..], false),
        (&["before-ask"], false),
        (&["before-ask", "after-ask"], false),
        (&["before-ask", "after-task"], true),
    ] {
        assert!(kill_target(flavor, MethodSetting::Atomic, steps).await || !must_restore, "{steps:?}");
    }
}
test_on!(target_dies_at_each_step_of_a_transfer: redis8, valkey);

/// The first replica is cut off, so nothing is confirmed. The second has everything, and is promoted.
async fn replicated_delete_stands(flavor: Flavor, method: MethodSetting) {
    const SECOND_REPLICA: usize = REPLICA + 3;
    let mut moving = Move::start(start_cluster(flavor, 2, &[]), settings(method));
    drop(moving.outrun_replica(method).await);
    eventually("the move waits for the replica", || async { moving.job.progress.first_waiting() }).await;
    let servers = &moving.cluster.servers;
    let deleted: (bool, u8) = pipe()
        .cmd("ASKING")
        .cmd("DEL")
        .arg(key_in(SLOTS[0], 7))
        .query(&mut servers[TARGET].connect().unwrap())
        .unwrap();
    assert_eq!(deleted.1, 1);
    let offset = servers[TARGET].offset("master_repl_offset");
    moving.cluster.wait("the delete is replicated", || servers[SECOND_REPLICA].offset("slave_repl_offset") >= offset);
    servers[REPLICA].call(&["CONFIG", "SET", "cluster-replica-no-failover", "yes"]);
    moving.fail_over(SECOND_REPLICA);
    moving.cluster.servers[REPLICA].call(&["CONFIG", "SET", "masteruser", "", "masterauth", ""]);
    let (cluster, job) = moving.finish().await;
    assert_eq!(list_changed(&cluster.servers[SECOND_REPLICA]), [((SLOTS[0], 7), None)]);
    assert_eq!((job.progress.pending_data_loss(), job.progress.warning()), (None, None));
}

async fn replicated_delete_stands_after_a_batch(flavor: Flavor) {
    replicated_delete_stands(flavor, MethodSetting::Classic).await;
}
test_on!(replicated_delete_stands_after_a_batch: redis7; matrix: redis8, valkey);

async fn replicated_delete_stands_after_a_transfer(flavor: Flavor) {
    replicated_delete_stands(flavor, MethodSetting::Atomic).await;
}
test_on!(replicated_delete_stands_after_a_transfer: redis8; matrix: valkey);

/// Returns the names of the copies that are stored beside their keys.
fn list_stored_copies(server: &Server) -> Vec<Vec<u8>> {
    cmd("KEYS").arg(format!("{COPY_PREFIX}*")).query(&mut server.connect().unwrap()).unwrap()
}

async fn counter_that_restarted_on_the_new_primary_is_reported(flavor: Flavor) {
    let method = if flavor == Flavor::Valkey { MethodSetting::Classic } else { MethodSetting::Atomic };
    let mut moving = Move::start(start_cluster(flavor, 1, &[]), settings(method));
    let held = moving.outrun_replica(method).await;
    moving.fail_over(REPLICA);
    let key = key_in(SLOTS[0], 77);
    moving.cluster.servers[REPLICA].wait_until_healthy();
    let mut heir = moving.cluster.servers[REPLICA].connect().unwrap();
    pipe().cmd("ASKING").cmd("INCR").arg(&key).exec(&mut heir).unwrap();
    drop(held);
    let (cluster, job) = moving.finish().await;
    assert_eq!(list_changed(&cluster.servers[REPLICA]), [((SLOTS[0], 77), Some(1))]);
    assert_eq!(job.progress.pending_data_loss().unwrap().keys, [format!("\"{}\"", key.escape_ascii())]);
    let [copy] = &list_stored_copies(&cluster.servers[REPLICA])[..] else { panic!("one copy is stored") };
    cmd("RENAME").arg(copy).arg(&key).exec(&mut heir).unwrap();
    assert_eq!(list_changed(&cluster.servers[REPLICA]), []);
}
test_on!(counter_that_restarted_on_the_new_primary_is_reported: valkey; matrix: redis8);

/// Returns the commands with which a transfer sends the first `length` elements of a key of this `kind`.
fn build_key(kind: &str, key: &[u8], length: usize) -> Pipeline {
    let mut writes = pipe();
    for number in 1..=length {
        let element = format!("element-{number}");
        match kind {
            "string" => writes.cmd("SET").arg(key).arg("value"),
            "list" => writes.cmd("RPUSH").arg(key).arg(element),
            "set" => writes.cmd("SADD").arg(key).arg(element),
            "hash" => writes.cmd("HSET").arg(key).arg(element).arg(number),
            "zset" => writes.cmd("ZADD").arg(key).arg(number).arg(element),
            _ => writes.cmd("XADD").arg(key).arg(number).arg("field").arg(element),
        };
    }
    writes
}

/// The servers send a key as several commands. The test stands in for streams that end between two of them.
async fn key_that_arrived_in_part_is_completed_unless_a_client_has_changed_it(flavor: Flavor) {
    const FULL: usize = 700;
    // The type, its command for the length, the length on the new primary, a client's command there, and the result.
    let cases: [(&str, &str, usize, &[&str], usize); 12] = [
        ("string", "STRLEN", 1, &[], 5),
        ("list", "LLEN", 128, &[], FULL),
        ("set", "SCARD", 64, &[], FULL),
        ("hash", "HLEN", 640, &[], FULL),
        ("zset", "ZCARD", 192, &[], FULL),
        ("stream", "XLEN", 99, &[], FULL),
        ("hash", "HLEN", FULL, &[], FULL),
        ("string", "STRLEN", 1, &["SET", "new"], 3),
        ("list", "LLEN", FULL, &["RPUSH", "new"], FULL + 1),
        ("hash", "HLEN", 640, &["HSET", "element-9", "new"], 640),
        ("list", "LLEN", 128, &["RPUSH", "new"], 129),
        ("list", "LLEN", FULL, &["RPOP"], FULL - 1),
    ];
    let keys: Vec<Vec<u8>> = (0..cases.len()).map(|index| key_in(SLOTS[1], KEYS + index)).collect();
    let cluster = start_cluster(flavor, 1, &[]);
    let mut source = cluster.servers[SOURCE].connect().unwrap();
    for ((kind, ..), key) in cases.iter().zip(&keys) {
        build_key(kind, key, FULL).expire(key, 3600).exec(&mut source).unwrap();
    }
    let mut moving = Move::start(cluster, settings(MethodSetting::Atomic));
    let held = moving.outrun_replica(MethodSetting::Atomic).await;
    moving.fail_over(REPLICA);
    let heir = &moving.cluster.servers[REPLICA];
    heir.wait_until_healthy();
    for slot in &SLOTS[..3] {
        fill(heir, *slot, i64::try_from(KEYS).unwrap());
    }
    let mut heir = heir.connect().unwrap();
    for ((kind, _, length, client, _), key) in cases.iter().zip(&keys) {
        build_key(kind, key, *length).exec(&mut heir).unwrap();
        if let [name, arguments @ ..] = client {
            cmd(name).arg(key).arg(arguments).exec(&mut heir).unwrap();
        }
    }
    drop(held);
    let (cluster, job) = moving.finish().await;

    assert_eq!(list_changed(&cluster.servers[REPLICA]), []);
    for (case @ (_, count, _, client, expected), key) in cases.iter().zip(&keys) {
        let (length, ttl_s): (usize, i64) = pipe().cmd(count).arg(key).ttl(key).query(&mut heir).unwrap();
        assert_eq!((length, ttl_s > 3400), (*expected, client.is_empty()), "{case:?}");
    }
    let mut reported = job.progress.pending_data_loss().unwrap().keys;
    reported.sort();
    let changed: Vec<String> = keys[9..].iter().map(|key| format!("\"{}\"", key.escape_ascii())).collect();
    assert_eq!(reported, changed);
    let stored = list_stored_copies(&cluster.servers[REPLICA]);
    let hash = stored.iter().find(|name| name.ends_with(&keys[9])).unwrap();
    assert_eq!((stored.len(), cmd("HLEN").arg(hash).query(&mut heir)), (3, Ok(FULL)));
}
test_on!(key_that_arrived_in_part_is_completed_unless_a_client_has_changed_it: redis8, valkey);

/// The user has the commands of the guide for 0.3.0 that a move needs, without scripts and `READONLY`.
async fn restore_needs_no_script(flavor: Flavor) {
    let cluster = start_cluster(flavor, 1, &[]);
    for server in &cluster.servers {
        let rule = "ACL SETUSER mover on >canary ~* &* +@all -eval -readonly -restore -multi";
        server.call(&rule.split(' ').collect::<Vec<_>>());
    }
    let method = if flavor == Flavor::Redis7 { MethodSetting::Classic } else { MethodSetting::Atomic };
    let credentials = Some(Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") });
    let mut moving = Move::start(cluster, RedisSettings { credentials, ..settings(method) });
    let held = moving.outrun_replica(method).await;
    moving.fail_over(REPLICA);
    drop(held);
    let (cluster, job) = moving.finish().await;
    assert_eq!((list_changed(&cluster.servers[REPLICA]), job.progress.pending_data_loss()), (vec![], None));
    assert_restored(&job);
}
test_on!(restore_needs_no_script: redis7, redis8);

async fn transfer_is_copied_from_the_replica_with_all_databases(flavor: Flavor) {
    let cluster = start_cluster(flavor, 1, &["--cluster-databases", "3"]);
    let key = key_in(SLOTS[2], 0);
    pipe().cmd("SELECT").arg(2).set(&key, "other").exec(&mut cluster.servers[SOURCE].connect().unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let settings = RedisSettings { copy_directory: directory.path().to_owned(), ..settings(MethodSetting::Atomic) };
    let mut moving = Move::start(cluster, settings);
    let held = moving.outrun_replica(MethodSetting::Atomic).await;
    assert!(!moving.cluster.servers[SOURCE].text(&["INFO", "commandstats"]).contains("cmdstat_dump:calls=1601"));
    assert!(moving.cluster.servers[REPLICA - 1].text(&["INFO", "commandstats"]).contains("cmdstat_dump:calls=1601"));
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "the file has no name");
    moving.fail_over(REPLICA);
    drop(held);
    let (cluster, job) = moving.finish().await;
    assert_eq!((list_changed(&cluster.servers[REPLICA]), job.progress.pending_data_loss()), (vec![], None));
    let mut heir = cluster.servers[REPLICA].connect().unwrap();
    assert_eq!(pipe().cmd("SELECT").arg(2).ignore().get(&key).query(&mut heir), Ok(("other".to_owned(),)));
}
test_on!(transfer_is_copied_from_the_replica_with_all_databases: valkey);

async fn key_too_big_to_copy_is_reported(flavor: Flavor) {
    let cluster = start_cluster(flavor, 1, &[]);
    let key = key_in(SLOTS[0], KEYS);
    cmd("SET").arg(&key).arg(vec![b'x'; 20_000]).exec(&mut cluster.servers[SOURCE].connect().unwrap()).unwrap();
    let mut moving = Move::start(cluster, RedisSettings { big_key_bytes: 10_000, ..settings(MethodSetting::Atomic) });
    let held = moving.outrun_replica(MethodSetting::Atomic).await;
    moving.fail_over(REPLICA);
    drop(held);
    let (cluster, job) = moving.finish().await;
    assert_eq!(list_changed(&cluster.servers[REPLICA]), []);
    assert_eq!(job.progress.pending_data_loss().unwrap().keys, [format!("\"{}\"", key.escape_ascii())]);
}
test_on!(key_too_big_to_copy_is_reported: redis8);

async fn move_is_classic_if_the_disk_cannot_take_the_copy(flavor: Flavor) {
    let settings = RedisSettings { copy_directory: "/dev/null/copies".into(), ..RedisSettings::default() };
    let (cluster, job) = Move::start(start_cluster(flavor, 1, &[]), settings).finish().await;
    let warning = job.progress.warning().unwrap();
    assert!(warning.contains("by classic migration, because slotkeeper cannot keep a copy of the keys in /dev/null"));
    assert_eq!(list_changed(&cluster.servers[TARGET]), []);
}
test_on!(move_is_classic_if_the_disk_cannot_take_the_copy: redis8);

/// The new primary refuses writes for longer than the move waits with the slot closed.
#[tokio::test(flavor = "multi_thread")]
async fn restore_waits_for_a_primary_that_refuses_writes() {
    let mut moving = Move::start(start_cluster(Flavor::Redis7, 1, &[]), settings(MethodSetting::Classic));
    let held = moving.outrun_replica(MethodSetting::Classic).await;
    moving.cluster.servers[REPLICA].call(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    moving.fail_over(REPLICA);
    drop(held);
    drop(moving.reach("after-migrate").await);
    moving.cluster.servers[REPLICA].call(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    let (cluster, job) = moving.finish().await;
    assert_eq!((list_changed(&cluster.servers[REPLICA]), job.progress.pending_data_loss()), (vec![], None));
}

/// No replica takes over, and the source has closed the slot, as a rollback does first.
#[tokio::test(flavor = "multi_thread")]
async fn abort_without_a_target_returns_the_unconfirmed_keys_to_the_source() {
    let cluster = Arc::new(start_cluster(Flavor::Redis7, 1, &[]));
    cluster.skip_final_check("the target stays down");
    cluster.servers[REPLICA].call(&["CONFIG", "SET", "cluster-replica-no-failover", "yes"]);
    for server in &cluster.servers {
        server.call(&["CONFIG", "SET", "cluster-require-full-coverage", "no"]);
    }
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOTS[0], SLOTS[3])]);
    let steps = Mutex::new(vec!["after-drain", "before-drain"]);
    let own_cluster = Arc::clone(&cluster);
    let failpoints = Failpoints::new(move |name| {
        match steps.lock().unwrap().pop_if(|step| *step == name) {
            Some("before-drain") => stop_replication(&own_cluster),
            Some(_) => own_cluster.servers[TARGET].signal("KILL"),
            None => {}
        }
        Box::pin(async {})
    });
    let driver = driver(RedisSettings { failpoints, ..RedisSettings::default() });
    assert!(matches!(driver.execute(&job).await, Err(DriverError::Incomplete(_))));
    cluster.servers[SOURCE].call(&["CLUSTER", "SETSLOT", "100", "STABLE"]);
    let result = execute_with_retries(&driver, &abort_hiding_keys(Job { resumed: true, ..job.clone() })).await;
    assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
    assert_eq!((list_changed(&cluster.servers[SOURCE]), job.progress.pending_data_loss()), (vec![], None));
}
