//! Hand-overs that meet a failover of the source, and claims that are undone, on real servers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use redis::{Value, cmd};
use slotkeeper_core::domain::{CauseCode, NodeId, Slot};
use slotkeeper_test_support::{Flavor, eventually, test_on};
use tokio::sync::Notify;

use super::confirmation::{fill, once_at};
use super::fixture::{Cluster, Server, driver, execute_with_retries, key_in};
use crate::redis::{Failpoints, MethodSetting, RedisSettings};
use crate::{Driver as _, DriverError, Job};

const SOURCE: usize = 0;
const TARGET: usize = 1;
const VOTER: usize = 2;
const REPLICA: usize = 3;
const SLOT: u16 = 100;
const KEYS: i64 = 300;
/// `CLUSTERMSG_TYPE_PONG`, with which a node broadcasts a claim.
const PONG: &str = "1";
const NO_PACKET: &str = "-1";

/// Starts three shards with a replica each. Returns the move of `SLOT` and the slot after it, which both have keys.
fn start(flavor: Flavor, args: &[&str]) -> (Arc<Cluster>, Job) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), args);
    fill(&cluster.servers[SOURCE], SLOT, KEYS);
    fill(&cluster.servers[SOURCE], SLOT + 1, KEYS);
    cluster.settle_replicas(SOURCE);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT + 1)]);
    (Arc::new(cluster), job)
}

fn classic() -> RedisSettings {
    RedisSettings { migration_method: MethodSetting::Classic, ..RedisSettings::default() }
}

fn owner(server: &Server, slot: u16) -> Option<NodeId> {
    server.view().owner(Slot::new(slot).unwrap()).map(|owner| owner.id.clone())
}

fn count_messages(server: &Server, name: &str) -> u64 {
    let info = server.text(&["CLUSTER", "INFO"]);
    let count = info.lines().find_map(|line| line.strip_prefix(&format!("cluster_stats_messages_{name}:")));
    count.map_or(0, |count| count.parse().unwrap())
}

fn drop_packets(cluster: &Cluster, kind: &str) {
    for index in [SOURCE, VOTER, REPLICA] {
        cluster.servers[index].call(&["DEBUG", "DROP-CLUSTER-PACKET-FILTER", kind]);
    }
}

/// Runs the job until `failpoint`, as a controller that dies there.
async fn run_until(job: &Job, failpoint: &'static str) {
    let reached = Arc::new(Notify::new());
    let notify = Arc::clone(&reached);
    let failpoints = Failpoints::new(move |name| {
        if name != failpoint {
            return Box::pin(async {});
        }
        notify.notify_one();
        Box::pin(std::future::pending())
    });
    let driver = driver(RedisSettings { failpoints, ..classic() });
    tokio::select! {
        result = driver.execute(job) => panic!("{result:?}"),
        () = reached.notified() => {}
    }
}

/// Reads a key as a cluster client that starts at `server`.
pub(super) fn follow_redirects<'a>(cluster: &'a Cluster, mut server: &'a Server, key: &[u8]) -> Value {
    let mut is_asking = false;
    for _ in 0..4 {
        let mut connection = server.connect().unwrap();
        if is_asking {
            cmd("ASKING").exec(&mut connection).unwrap();
        }
        let error = match cmd("GET").arg(key).query(&mut connection) {
            Ok(value) => return value,
            Err(error) => error,
        };
        let (address, _) = error.redirect_node().unwrap_or_else(|| panic!("{error}"));
        server = cluster.servers.iter().find(|server| server.address().to_string() == address).unwrap();
        is_asking = error.code() == Some("ASK");
    }
    panic!("the redirects do not end");
}

/// Nobody hears the broadcast of the claim, and the replica of the source stands for election.
async fn replica_that_missed_the_claim_cannot_win_the_slots_back(flavor: Flavor) {
    /// With so few keys, both slots of a move are in one claim.
    const KEYS: i64 = 100;
    let (cluster, job) = start(flavor, &["--cluster-node-timeout", "15000"]);
    // From its second move on, a target claims without raising its epoch.
    driver(classic()).execute(&job).await.unwrap();
    let has_stood = Arc::new(AtomicBool::new(false));
    let (shared, stood, pings) = (Arc::clone(&cluster), Arc::clone(&has_stood), AtomicU64::new(0));
    let failpoints = Failpoints::new(move |name| {
        let [target, voter, replica] = [TARGET, VOTER, REPLICA].map(|index| &shared.servers[index]);
        if name == "before-veto" {
            drop_packets(&shared, PONG);
            pings.store(count_messages(target, "ping_sent"), Ordering::Relaxed);
        } else if name == "after-own" {
            // A ping of the target would have ended the veto or spread the claim. The next move then tries again.
            if count_messages(target, "ping_sent") == pings.load(Ordering::Relaxed) {
                replica.call(&["CLUSTER", "FAILOVER", "FORCE"]);
                shared.wait("the voter is asked", || count_messages(voter, "auth-req_received") > 0);
                stood.store(true, Ordering::Relaxed);
            }
            drop_packets(&shared, NO_PACKET);
        }
        Box::pin(async {})
    });
    let driver = driver(RedisSettings { failpoints, ..classic() });
    for slot in (200..240).step_by(2).take_while(|_| !has_stood.load(Ordering::Relaxed)) {
        fill(&cluster.servers[SOURCE], slot, KEYS);
        let job = cluster.job(&job.topology, SOURCE, TARGET, &[(slot, slot + 1)]);
        execute_with_retries(&driver, &job).await.unwrap();
        cluster.assert_owned(slot, TARGET);
        assert_eq!((cluster.servers[TARGET].keys_in(slot), job.progress.pending_data_loss()), (KEYS, None));
    }
    assert!(has_stood.load(Ordering::Relaxed));
}
test_on!(replica_that_missed_the_claim_cannot_win_the_slots_back: redis7; matrix: redis8, valkey);

/// The new primary serves the slots until the driver has opened them there, and its writes must move too.
#[tokio::test(flavor = "multi_thread")]
async fn election_before_the_veto_postpones_the_claim() {
    let (cluster, job) = start(Flavor::Redis7, &[]);
    let fail_over = |cluster: &Cluster| {
        cluster.servers[REPLICA].call(&["CLUSTER", "FAILOVER"]);
        cluster.wait("the replica is promoted", || cluster.servers[REPLICA].is_primary());
        cmd("SET").arg(key_in(SLOT, 9999)).arg("new").exec(&mut cluster.servers[REPLICA].connect().unwrap()).unwrap();
    };
    driver(once_at(&cluster, MethodSetting::Classic, "before-veto", fail_over)).execute(&job).await.unwrap();
    assert_eq!((cluster.servers[TARGET].keys_in(SLOT), job.progress.pending_data_loss()), (KEYS + 1, None));
}

async fn veto_of_a_dead_controller_stops_neither_clients_nor_an_election(flavor: Flavor) {
    let (cluster, job) = start(flavor, &[]);
    let mut cluster = Arc::into_inner(cluster).unwrap();
    run_until(&job, "before-own").await;
    let pings = count_messages(&cluster.servers[VOTER], "ping_received");
    cluster.wait("the voter has heard from everybody", || {
        for server in &cluster.servers {
            assert_eq!(follow_redirects(&cluster, server, &key_in(SLOT + 1, 7)), Value::BulkString(b"7".to_vec()));
        }
        count_messages(&cluster.servers[VOTER], "ping_received") > pings + 15
    });

    run_until(&Job { resumed: true, ..job.clone() }, "before-own").await;
    cluster.fail_over(SOURCE);
    driver(classic()).execute(&Job { resumed: true, ..job.clone() }).await.unwrap();
    assert_eq!((cluster.servers[TARGET].keys_in(SLOT + 1), job.progress.pending_data_loss()), (KEYS, None));
}
test_on!(veto_of_a_dead_controller_stops_neither_clients_nor_an_election: redis7; matrix: redis8, valkey);

/// If the target and the controller died now, a voter with a veto would take the slot for unserved.
#[tokio::test(flavor = "multi_thread")]
async fn veto_is_lifted_while_the_target_holds_the_claim_back() {
    let (cluster, job) = start(Flavor::Redis7, &["--cluster-node-timeout", "15000"]);
    let [source, target, voter] = [SOURCE, TARGET, VOTER].map(|index| &cluster.servers[index]);
    let pause = |cluster: &Cluster| _ = cluster.servers[TARGET].call(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    let driver = driver(once_at(&cluster, MethodSetting::Classic, "before-own", pause));
    // A ping of the target can end the veto too, so count the commands.
    let lifted = eventually("the veto is placed and lifted", || async {
        voter.text(&["INFO", "commandstats"]).contains("cluster|setslot:calls=2,").then_some(())
    });
    let unpausing = async {
        lifted.await;
        assert_eq!(owner(voter, SLOT), Some(source.id()));
        // The driver closes the connection if it gives up on the reply.
        assert!(target.text(&["INFO", "clients"]).contains("blocked_clients:1"));
        target.call(&["CLIENT", "UNPAUSE"]);
    };
    tokio::join!(execute_with_retries(&driver, &job), unpausing).0.unwrap();
    assert_eq!((target.keys_in(SLOT), job.progress.pending_data_loss()), (KEYS, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn target_that_has_paused_writes_gets_no_veto() {
    let (cluster, job) = start(Flavor::Redis7, &["--cluster-node-timeout", "15000"]);
    let [target, voter] = [TARGET, VOTER].map(|index| &cluster.servers[index]);
    run_until(&job, "before-veto").await;
    target.call(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    let unpausing = async {
        let is_blocked = || target.text(&["INFO", "clients"]).contains("blocked_clients:1");
        eventually("the driver waits for the target", || async { is_blocked().then_some(()) }).await;
        assert!(!voter.text(&["INFO", "commandstats"]).contains("cluster|setslot"));
        target.call(&["CLIENT", "UNPAUSE"]);
    };
    let driver = driver(classic());
    let job = Job { resumed: true, ..job };
    tokio::join!(execute_with_retries(&driver, &job), unpausing).0.unwrap();
    assert_eq!(target.keys_in(SLOT), KEYS);
}

/// Gives the source the highest epoch, and moves the slots. A `MEET` would close a link and drop published messages.
async fn move_from_newer_source(cluster: &Cluster, job: &Job) {
    let [source, target] = [SOURCE, TARGET].map(|index| &cluster.servers[index]);
    source.call(&["CLUSTER", "BUMPEPOCH"]);
    let meets = count_messages(target, "meet_sent");
    execute_with_retries(&driver(classic()), job).await.unwrap();
    assert_eq!((target.keys_in(SLOT), count_messages(target, "meet_sent")), (KEYS, meets));
}

#[tokio::test(flavor = "multi_thread")]
async fn target_publishes_its_epoch() {
    let (cluster, job) = start(Flavor::Redis7, &[]);
    move_from_newer_source(&cluster, &job).await;
    assert!(count_messages(&cluster.servers[VOTER], "publish_received") > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn pattern_subscriber_receives_no_message_about_the_epoch() {
    let (cluster, job) = start(Flavor::Redis7, &[]);
    let mut connection = cluster.servers[REPLICA].connect().unwrap();
    let mut subscriber = connection.as_pubsub();
    subscriber.psubscribe("*").unwrap();
    move_from_newer_source(&cluster, &job).await;
    cluster.servers[TARGET].call(&["PUBLISH", "news", "end"]);
    assert_eq!(subscriber.get_message().unwrap().get_channel_name(), "news");
}

/// Makes the source the owner again with a higher epoch, as a replica that is promoted without votes would be.
fn win_back(cluster: &Cluster) {
    let [source, target] = [SOURCE, TARGET].map(|index| &cluster.servers[index]);
    cluster.wait("the source has heard of the claim", || owner(source, SLOT) == Some(target.id()));
    let script = "redis.call('CLUSTER', 'BUMPEPOCH') return redis.call('CLUSTER', 'SETSLOT', ARGV[1], 'NODE', ARGV[2])";
    source.call(&["EVAL", script, "0", &SLOT.to_string(), source.id().as_str()]);
    cluster.wait("the target has lost the slot", || owner(target, SLOT) == Some(source.id()));
}

/// The new driver has no key counts from before the move. On Redis 8, it retries by atomic migration.
async fn claim_that_is_won_back_is_reported_by_the_next_leader(flavor: Flavor) {
    let (cluster, job) = start(flavor, &[]);
    run_until(&job, "after-release").await;
    win_back(&cluster);
    cluster.execute(&Job { resumed: true, ..job.clone() }).await.unwrap();
    let loss = job.progress.pending_data_loss().expect("the loss is reported");
    assert_eq!((loss.slots.to_string(), loss.evidence.code), (SLOT.to_string(), CauseCode::DataLoss));
    assert!(loss.evidence.message.contains("300 keys"), "{}", loss.evidence);
}
test_on!(claim_that_is_won_back_is_reported_by_the_next_leader: redis7; matrix: redis8);

#[tokio::test(flavor = "multi_thread")]
async fn claim_that_was_rolled_back_is_no_loss() {
    let (cluster, job) = start(Flavor::Redis7, &[]);
    let [source, target] = [SOURCE, TARGET].map(|index| &cluster.servers[index]);
    // An oversized key blocks the first slot, so the second is handed over and then returned.
    cmd("SET").arg(key_in(SLOT, 1)).arg(vec![7_u8; 3 << 20]).exec(&mut source.connect().unwrap()).unwrap();
    target.call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "IMPORTING", source.id().as_str()]);
    let ending = Job { ending: true, ..job.clone() };
    let result = driver(RedisSettings { big_key_bytes: 1 << 20, ..classic() }).execute(&ending).await;
    assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
    cluster.assert_owned(SLOT + 1, SOURCE);
    cluster.execute(&Job { resumed: true, ..job.clone() }).await.unwrap();
    assert_eq!((target.keys_in(SLOT + 1), job.progress.pending_data_loss()), (KEYS, None));
}

/// The source misses the claim and takes writes again. An open slot makes the retry use classic migration.
async fn late_atomic_hand_over_is_reported_by_a_classic_retry(flavor: Flavor) {
    let args = ["--cluster-slot-migration-write-pause-timeout", "100", "--cluster-node-timeout", "15000"];
    let cluster = Cluster::start_with(&flavor.binary(), (4, 0, 0), &args);
    let [source, target] = [SOURCE, TARGET].map(|index| &cluster.servers[index]);
    let topology = Arc::new(cluster.topology());
    // A ping can bring the news in time, so try until none has.
    let slot = (SLOT..SLOT + 20).find(|&slot| {
        drop_packets(&cluster, PONG);
        target.call(&["CLUSTER", "MIGRATION", "IMPORT", &slot.to_string(), &slot.to_string()]);
        cluster.wait("the source has heard of the claim", || owner(source, slot) == Some(target.id()));
        drop_packets(&cluster, NO_PACKET);
        source.log_text().contains("Write pause timeout")
    });
    let slot = slot.expect("a hand-over was late");
    target.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "MIGRATING", source.id().as_str()]);
    let job = Job { resumed: true, ..cluster.job(&topology, SOURCE, TARGET, &[(slot, slot)]) };
    execute_with_retries(&driver(RedisSettings::default()), &job).await.unwrap();
    assert_eq!(job.progress.pending_data_loss().expect("the loss is reported").slots.to_string(), slot.to_string());
}
test_on!(late_atomic_hand_over_is_reported_by_a_classic_retry: redis8);

/// With `appendfsync everysec`, the settings prove nothing about the last second.
async fn restart_during_a_move_is_reported_only_if_keys_are_gone(flavor: Flavor) {
    for lost_bytes in [0, 500] {
        let cluster =
            Cluster::start_with(&flavor.binary(), (2, 0, 0), &["--appendonly", "yes", "--appendfsync", "everysec"]);
        fill(&cluster.servers[SOURCE], SLOT, KEYS);
        let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
        let cluster = Arc::new(Mutex::new(cluster));
        let shared = Arc::clone(&cluster);
        let failpoints = Failpoints::new(move |name| {
            if name == "after-drain" {
                restart_without_tail(&mut shared.lock().unwrap().servers[TARGET], lost_bytes);
            }
            Box::pin(async {})
        });
        driver(RedisSettings { failpoints, ..classic() }).execute(&job).await.unwrap();
        let has_lost = cluster.lock().unwrap().servers[TARGET].keys_in(SLOT) < KEYS;
        assert_eq!((has_lost, job.progress.pending_data_loss().is_some()), (lost_bytes > 0, lost_bytes > 0));
    }
}
test_on!(restart_during_a_move_is_reported_only_if_keys_are_gone: redis7; matrix: redis8, valkey);

/// The snapshot dates from when the server last owned the slot, so it has every name with an old value.
#[tokio::test(flavor = "multi_thread")]
async fn restart_from_an_old_snapshot_is_reported() {
    let cluster = Cluster::start(2, 0, 0, &[]);
    let topology = Arc::new(cluster.topology());
    fill(&cluster.servers[SOURCE], SLOT, KEYS);
    cluster.servers[SOURCE].call(&["SAVE"]);
    cluster.execute(&cluster.job(&topology, SOURCE, TARGET, &[(SLOT, SLOT)])).await.unwrap();
    let job = cluster.job(&topology, TARGET, SOURCE, &[(SLOT, SLOT)]);
    let cluster = Mutex::new(cluster);
    let failpoints = Failpoints::new(move |name| {
        if name == "after-drain" {
            cluster.lock().unwrap().servers[SOURCE].kill_9();
            cluster.lock().unwrap().servers[SOURCE].restart();
        }
        Box::pin(async {})
    });
    driver(RedisSettings { failpoints, ..classic() }).execute(&job).await.unwrap();
    assert_eq!(job.progress.pending_data_loss().expect("the loss is reported").slots.to_string(), SLOT.to_string());
}

/// Restarts a server as after a power failure that cost the end of its append-only file.
pub(super) fn restart_without_tail(server: &mut Server, lost_bytes: u64) {
    server.terminate();
    let path = server.dir.join("appendonlydir/appendonly.aof.1.incr.aof");
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() - lost_bytes).unwrap();
    server.restart();
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_missed_the_claim_does_not_inherit_the_slots() {
    let (cluster, job) = start(Flavor::Redis7, &["--cluster-node-timeout", "15000"]);
    let replica = &cluster.servers[REPLICA];
    replica.call(&["DEBUG", "DROP-CLUSTER-PACKET-FILTER", PONG]);
    let has_forgotten = || replica.text(&["INFO", "commandstats"]).contains("cluster|delslots");
    // A ping can bring the news in time, so try until none has.
    for slot in (SLOT..SLOT + 20).take_while(|_| !has_forgotten()) {
        let job = cluster.job(&job.topology, SOURCE, TARGET, &[(slot, slot)]);
        execute_with_retries(&driver(RedisSettings::default()), &job).await.unwrap();
        assert_eq!(owner(replica, slot), Some(cluster.servers[TARGET].id()));
    }
    replica.call(&["DEBUG", "DROP-CLUSTER-PACKET-FILTER", NO_PACKET]);
    assert!(has_forgotten());
}
