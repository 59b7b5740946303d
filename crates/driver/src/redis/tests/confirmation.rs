//! The window of unconfirmed keys, confirmed ownership, stray keys and the evidence of finished moves, on real servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redis::{cmd, pipe};
use slotkeeper_core::domain::{Action, ActionId, CauseCode, DataLossReport, Evidence, Pace, Slot};
use slotkeeper_test_support::{Flavor, eventually, test_on};

use super::fixture::{Cluster, Server, driver, execute_with_retries, key_in};
use crate::redis::{Failpoints, MethodSetting, RedisSettings};
use crate::{Driver as _, DriverError, Job, ProgressReporter, ShardQuery, ShardReport};

pub(super) const SOURCE: usize = 0;
pub(super) const TARGET: usize = 1;
pub(super) const REPLICA: usize = 4;
const SLOT: u16 = 100;
const KEYS: i64 = 3000;
/// The documented limit.
const WINDOW_KEYS: i64 = 2000;

/// Starts three shards with one replica each, and fills `SLOT` and the slot after it.
fn start(flavor: Flavor) -> (Arc<Cluster>, Job) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &["--cluster-replica-validity-factor", "0"]);
    fill(&cluster.servers[SOURCE], SLOT, KEYS);
    fill(&cluster.servers[SOURCE], SLOT + 1, KEYS);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    (Arc::new(cluster), job)
}

pub(super) fn fill(server: &Server, slot: u16, keys: i64) {
    let mut writes = pipe();
    for number in 0..usize::try_from(keys).unwrap() {
        writes.cmd("SET").arg(key_in(slot, number)).arg(number);
    }
    writes.exec(&mut server.connect().unwrap()).unwrap();
}

/// Gives every `step`th key of `SLOT` a TTL.
fn expire(server: &Server, step: usize, ttl: Duration) {
    let mut writes = pipe();
    for number in (0..usize::try_from(KEYS).unwrap()).step_by(step) {
        writes.cmd("PEXPIRE").arg(key_in(SLOT, number)).arg(u64::try_from(ttl.as_millis()).unwrap());
    }
    writes.exec(&mut server.connect().unwrap()).unwrap();
}

/// Cuts the replication link of the target. The replica stays in the cluster and can be promoted.
pub(super) fn stop_replication(cluster: &Cluster) {
    cluster.servers[REPLICA].call(&["CONFIG", "SET", "masteruser", "none", "masterauth", "wrong"]);
    cluster.servers[REPLICA].call(&["CLIENT", "KILL", "TYPE", "master"]);
}

pub(super) fn resume_replication(cluster: &Cluster) {
    cluster.servers[REPLICA].call(&["CONFIG", "SET", "masteruser", "", "masterauth", ""]);
}

fn promote_replica(cluster: &Cluster, option: &[&str]) {
    cluster.servers[REPLICA].call(&[&["CLUSTER", "FAILOVER"], option].concat());
    cluster.wait("the target is a replica", || !cluster.servers[TARGET].is_primary());
}

/// Returns settings that run `action` when the driver first reaches `failpoint`.
pub(super) fn once_at(
    cluster: &Arc<Cluster>,
    migration_method: MethodSetting,
    failpoint: &'static str,
    action: fn(&Cluster),
) -> RedisSettings {
    let cluster = Mutex::new(Some(Arc::clone(cluster)));
    let failpoints = Failpoints::new(move |reached| {
        let cluster = cluster.lock().unwrap().take_if(|_| reached == failpoint);
        cluster.inspect(|cluster| action(cluster));
        Box::pin(async {})
    });
    RedisSettings { migration_method, failpoints, ..RedisSettings::default() }
}

pub(super) async fn wait_reason(job: &Job) -> String {
    eventually("the job waits", || async { job.progress.first_waiting().map(|(_, reason)| reason.to_string()) }).await
}

/// Counts commands, because Redis 8 does not count keys in a slot that the replica's primary does not own yet.
fn count_unconfirmed(cluster: &Cluster) -> i64 {
    let restored = |index: usize| -> i64 {
        let stats = cluster.servers[index].text(&["INFO", "commandstats"]);
        let calls = stats.split_once("cmdstat_restore-asking:calls=").unwrap().1;
        calls.split(',').next().unwrap().parse().unwrap()
    };
    restored(TARGET) - restored(REPLICA)
}

async fn concurrent_moves_share_the_window_and_continue(flavor: Flavor) {
    let (cluster, job) = start(flavor);
    let other = cluster.job(&job.topology, SOURCE, TARGET, &[(SLOT + 1, SLOT + 1)]);
    let other = Job { action: Action { id: ActionId(2), ..other.action }, ..other };
    let driver = driver(once_at(&cluster, MethodSetting::Classic, "in-drain", stop_replication));
    let observe = async {
        let reason = wait_reason(&job).await;
        assert!(reason.contains("has not confirmed the writes") && reason.contains("`lost-node:"), "{reason}");
        assert!((1..=WINDOW_KEYS).contains(&count_unconfirmed(&cluster)), "{}", count_unconfirmed(&cluster));
        resume_replication(&cluster);
    };
    let (first, second, ()) = tokio::join!(driver.execute(&job), driver.execute(&other), observe);
    assert_eq!((first, second), (Ok(()), Ok(())));
    assert_eq!(cluster.servers[REPLICA].number(&["DBSIZE"]), 2 * KEYS);
    let owner = cluster.servers[REPLICA].view().owner(Slot::new(SLOT).unwrap()).unwrap().id.clone();
    assert_eq!(owner, cluster.servers[TARGET].id(), "the replica knows the owner when the action ends");
}
test_on!(concurrent_moves_share_the_window_and_continue: redis7; matrix: redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn fast_pace_leaves_at_most_2000_keys_unconfirmed() {
    let (cluster, mut job) = start(Flavor::Redis7);
    job.limits.pace = Pace::Fast;
    let driver = driver(once_at(&cluster, MethodSetting::Classic, "before-drain", stop_replication));
    let observe = async {
        wait_reason(&job).await;
        let unconfirmed = cluster.servers[TARGET].keys_in(SLOT);
        assert!((1000..=2000).contains(&unconfirmed), "{unconfirmed}");
        resume_replication(&cluster);
    };
    tokio::join!(driver.execute(&job), observe).0.unwrap();
    assert_eq!(cluster.servers[REPLICA].number(&["DBSIZE"]), KEYS);
}

#[tokio::test(flavor = "multi_thread")]
async fn target_without_slots_has_two_unconfirmed_batches() {
    let cluster = Arc::new(Cluster::start(1, 2, 1, &[]));
    fill(&cluster.servers[SOURCE], SLOT, KEYS);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let driver = driver(once_at(&cluster, MethodSetting::Classic, "in-drain", stop_replication));
    let observe = async {
        wait_reason(&job).await;
        assert!((1..=200).contains(&count_unconfirmed(&cluster)), "{}", count_unconfirmed(&cluster));
        resume_replication(&cluster);
    };
    tokio::join!(driver.execute(&job), observe).0.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_outside_the_topology_must_confirm() {
    let (cluster, job) = start(Flavor::Redis7);
    let mut topology = cluster.topology();
    topology.shards.iter_mut().for_each(|shard| shard.replicas.clear());
    let job = Job { topology: Arc::new(topology), ..job };
    let driver = driver(once_at(&cluster, MethodSetting::Classic, "in-drain", stop_replication));
    let mut moving = driver.execute(&job);
    let reason = tokio::select! {
        result = &mut moving => panic!("{result:?} with {} unconfirmed keys", count_unconfirmed(&cluster)),
        reason = wait_reason(&job) => reason,
    };
    assert!(reason.contains("is not in the topology"), "{reason}");
    assert!((1..=WINDOW_KEYS).contains(&count_unconfirmed(&cluster)), "{}", count_unconfirmed(&cluster));
    resume_replication(&cluster);
    moving.await.unwrap();
    assert_eq!(cluster.servers[REPLICA].number(&["DBSIZE"]), KEYS);
}

async fn fast_pace_loses_at_most_the_window_and_names_it(flavor: Flavor) {
    let (cluster, mut job) = start(flavor);
    job.limits.pace = Pace::Fast;
    // A key with a TTL counts as lost until that has run out.
    expire(&cluster.servers[SOURCE], 2, Duration::from_secs(3600));
    let driver = driver(once_at(&cluster, MethodSetting::Classic, "before-drain", stop_replication));
    let fail_over = async {
        wait_reason(&job).await;
        promote_replica(&cluster, &["TAKEOVER"]);
    };
    let (result, ()) = tokio::join!(driver.execute(&job), fail_over);
    result.unwrap();
    let lost = KEYS - cluster.servers[REPLICA].keys_in(SLOT);
    assert!((1..=WINDOW_KEYS).contains(&lost), "{lost}");
    let report = job.progress.pending_data_loss().expect("the loss is reported");
    assert_eq!(report.slots.to_string(), SLOT.to_string());
    assert!(report.evidence.message.contains(&format!("and {lost} keys")), "{}", report.evidence);
}
test_on!(fast_pace_loses_at_most_the_window_and_names_it: redis7; matrix: redis8, valkey);

async fn lossless_failover_causes_no_report(flavor: Flavor) {
    let (cluster, job) = start(flavor);
    let settings = once_at(&cluster, MethodSetting::Classic, "in-drain", |cluster| promote_replica(cluster, &[]));
    execute_with_retries(&driver(settings), &job).await.unwrap();
    assert_eq!(cluster.servers[REPLICA].keys_in(SLOT), KEYS);
    assert_eq!((job.progress.pending_data_loss(), job.progress.warning()), (None, None));
}
test_on!(lossless_failover_causes_no_report: redis7; matrix: redis8, valkey);

async fn keys_that_expired_before_their_move_are_not_reported(flavor: Flavor) {
    let (cluster, job) = start(flavor);
    // The source lists an expired key until it reclaims it.
    cluster.servers[SOURCE].call(&["DEBUG", "SET-ACTIVE-EXPIRE", "0"]);
    expire(&cluster.servers[SOURCE], 2, Duration::from_millis(1));
    let settings = once_at(&cluster, MethodSetting::Classic, "in-drain", |cluster| promote_replica(cluster, &[]));
    execute_with_retries(&driver(settings), &job).await.unwrap();
    assert_eq!((cluster.servers[REPLICA].keys_in(SLOT), job.progress.pending_data_loss()), (KEYS / 2, None));
}
test_on!(keys_that_expired_before_their_move_are_not_reported: redis7; matrix: redis8, valkey);

async fn keys_that_expire_during_a_failover_are_not_reported(flavor: Flavor) {
    let (cluster, job) = start(flavor);
    expire(&cluster.servers[SOURCE], 2, Duration::from_secs(3));
    let settings = once_at(&cluster, MethodSetting::Classic, "in-drain", |cluster| {
        let target = &cluster.servers[TARGET];
        cluster.wait("the moved keys have expired", || target.text(&["INFO", "keyspace"]).contains("expires=0"));
        promote_replica(cluster, &[]);
    });
    execute_with_retries(&driver(settings), &job).await.unwrap();
    assert!(cluster.servers[REPLICA].is_primary());
    assert_eq!(job.progress.pending_data_loss(), None);
}
test_on!(keys_that_expire_during_a_failover_are_not_reported: redis7; matrix: redis8, valkey);

async fn move_starts_only_with_synchronized_replicas(flavor: Flavor) {
    let (cluster, job) = start(flavor);
    stop_replication(&cluster);
    fill(&cluster.servers[TARGET], 6000, 1);
    let reason = cluster.wait_reason(&job).await;
    assert!(reason.contains("has not confirmed the writes"), "{reason}");
    assert_eq!(cluster.servers[SOURCE].keys_in(SLOT), KEYS);
    cluster.assert_owned(SLOT, SOURCE);

    let ack = format!("lost-node:{}", cluster.servers[REPLICA].id()).parse().unwrap();
    cluster.execute(&Job { acks: Arc::new([ack].into()), ..job }).await.unwrap();
    cluster.assert_owned(SLOT, TARGET);
}
test_on!(move_starts_only_with_synchronized_replicas: redis7, redis8; matrix: valkey);

async fn transfer_is_cancelled_when_a_replica_falls_behind(flavor: Flavor) {
    let (cluster, job) = start(flavor);
    // The snapshot would take 30 s.
    cluster.servers[SOURCE].call(&["CONFIG", "SET", "rdb-key-save-delay", "10000"]);
    let driver = driver(once_at(&cluster, MethodSetting::Auto, "in-task", |cluster| {
        stop_replication(cluster);
        fill(&cluster.servers[TARGET], 6000, 1);
    }));
    let observe = async {
        let reason = wait_reason(&job).await;
        assert!(reason.contains("has not confirmed the writes"), "{reason}");
        let source = &cluster.servers[SOURCE];
        cluster.wait("the snapshot has ended", || source.text(&["INFO"]).contains("rdb_bgsave_in_progress:0"));
        cluster.assert_owned(SLOT, SOURCE);
        source.call(&["CONFIG", "SET", "rdb-key-save-delay", "0"]);
        resume_replication(&cluster);
    };
    let (result, ()) = tokio::join!(driver.execute(&job), observe);
    result.unwrap();
    assert_eq!((cluster.servers[REPLICA].keys_in(SLOT), job.progress.pending_data_loss()), (KEYS, None));
}
test_on!(transfer_is_cancelled_when_a_replica_falls_behind: redis8; matrix: valkey);

/// The replica has the keys, but drops the cluster bus messages that announce the new owner.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires Redis 8"]
async fn action_waits_until_the_replica_knows_the_owner_on_redis8() {
    let args = ["--cluster-node-timeout", "20000"];
    let cluster = Arc::new(Cluster::start_with(&Flavor::Redis8.binary(), (3, 0, 1), &args));
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let driver = driver(once_at(&cluster, MethodSetting::Classic, "before-own", |cluster| {
        // Packet type 1 is `PONG`, and the filter holds one type.
        cluster.servers[REPLICA].call(&["DEBUG", "DROP-CLUSTER-PACKET-FILTER", "1"]);
    }));
    let is_finished = AtomicBool::new(false);
    let execute = async {
        execute_with_retries(&driver, &job).await.unwrap();
        is_finished.store(true, Ordering::Relaxed);
    };
    let observe = async {
        loop {
            let was_finished = is_finished.load(Ordering::Relaxed);
            let view = cluster.servers[REPLICA].view();
            if view.owner(Slot::new(SLOT).unwrap()).unwrap().id == cluster.servers[TARGET].id() {
                break;
            }
            assert!(!was_finished, "the action ended before the replica knew the owner");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::join!(execute, observe);
    cluster.servers[REPLICA].call(&["DEBUG", "DROP-CLUSTER-PACKET-FILTER", "-1"]);
}

async fn stray_keys_on_the_target_stay_hidden(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let topology = Arc::new(cluster.topology());
    let target = &cluster.servers[TARGET];
    for (slot, migration_method) in [(SLOT, MethodSetting::Classic), (SLOT + 1, MethodSetting::Auto)] {
        let key = key_in(slot, 0);
        target.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "IMPORTING", cluster.servers[SOURCE].id().as_str()]);
        pipe().cmd("ASKING").cmd("SET").arg(&key).arg("old").exec(&mut target.connect().unwrap()).unwrap();
        target.call(&["CLUSTER", "SETSLOT", &slot.to_string(), "STABLE"]);
        let job = cluster.job(&topology, SOURCE, TARGET, &[(slot, slot)]);
        let result = driver(RedisSettings { migration_method, ..RedisSettings::default() }).execute(&job).await;
        if flavor == Flavor::Redis8 && migration_method == MethodSetting::Auto {
            // The import deletes the key.
            result.unwrap();
        } else {
            let is_refused = matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("holds 1 key in"));
            assert!(is_refused, "{result:?}");
            cluster.assert_owned(slot, SOURCE);
        }
        assert_eq!(cluster.on_owner::<Option<String>>(&key, cmd("GET").arg(&key)), None);
    }
}
test_on!(stray_keys_on_the_target_stay_hidden: redis7, redis8; matrix: valkey);

/// Checks the arrival of a finished job with a new driver, as a new leader would.
async fn check_arrival(cluster: &Cluster, job: &Job, evidence: &Evidence) -> (ShardReport, Option<DataLossReport>) {
    let progress = ProgressReporter::default();
    let slots = [Slot::new(SLOT).unwrap()].into_iter().collect();
    let query = ShardQuery {
        reported: slotkeeper_core::domain::SlotSet::new(),
        topology: &job.topology,
        evidence,
        finished: BTreeMap::from([(cluster.shard(TARGET), slots)]),
        sources: BTreeSet::new(),
        targets: BTreeSet::new(),
        progress: &progress,
    };
    (driver(RedisSettings::default()).check_shards(&query).await, progress.pending_data_loss())
}

async fn move_with_evidence(cluster: &Cluster, job: &Job) -> Evidence {
    cluster.execute(job).await.unwrap();
    let mut evidence = Evidence::default();
    evidence.add_arrival(&job.action, Some(&job.progress.take_arrival(job.action.id).unwrap()));
    evidence
}

async fn failover_after_the_action_is_proven_lossless_despite_deletes(flavor: Flavor) {
    let (cluster, job) = start(flavor);
    let evidence = move_with_evidence(&cluster, &job).await;
    cmd("DEL").arg(key_in(SLOT, 0)).exec(&mut cluster.servers[TARGET].connect().unwrap()).unwrap();
    promote_replica(&cluster, &[]);
    let (report, loss) = check_arrival(&cluster, &job, &evidence).await;
    assert_eq!((report.outage, loss, report.checkpoints.len()), (None, None, 1));
}
test_on!(failover_after_the_action_is_proven_lossless_despite_deletes: redis7, redis8; matrix: valkey);

async fn moved_slot_without_an_owner_is_reported_if_its_keys_are_gone(flavor: Flavor) {
    for (has_lost_keys, expected) in [(false, None), (true, Some(CauseCode::PossibleDataLoss))] {
        let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
        fill(&cluster.servers[SOURCE], SLOT, 10);
        let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
        let evidence = move_with_evidence(&cluster, &job).await;
        let mut target = cluster.servers[TARGET].connect().unwrap();
        if has_lost_keys {
            let keys: Vec<Vec<u8>> = (1..10).map(|number| key_in(SLOT, number)).collect();
            cmd("DEL").arg(keys).exec(&mut target).unwrap();
        }
        cmd("CLUSTER").arg("DELSLOTS").arg(SLOT).exec(&mut target).unwrap();
        cluster.skip_final_check("the test leaves a slot without an owner");
        assert_eq!(check_arrival(&cluster, &job, &evidence).await.1.map(|loss| loss.evidence.code), expected);
    }
}
test_on!(moved_slot_without_an_owner_is_reported_if_its_keys_are_gone: redis7);

async fn new_keys_do_not_hide_a_restart(flavor: Flavor) {
    let mut cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    fill(&cluster.servers[SOURCE], SLOT, 10);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let evidence = move_with_evidence(&cluster, &job).await;
    cluster.servers[TARGET].kill_9();
    cluster.servers[TARGET].restart();
    cluster.settle();
    for (new_keys, code) in [(0, CauseCode::DataLoss), (50, CauseCode::PossibleDataLoss)] {
        if new_keys > 0 {
            fill(&cluster.servers[TARGET], SLOT, new_keys);
        }
        let loss = check_arrival(&cluster, &job, &evidence).await.1.expect("the loss is reported");
        assert_eq!((loss.slots.to_string(), loss.evidence.code), (SLOT.to_string(), code));
    }
}
test_on!(new_keys_do_not_hide_a_restart: redis7, valkey; matrix: redis8);

/// The settings promise that a restart loses nothing, but the append-only file is gone.
async fn restart_without_the_files_is_reported(flavor: Flavor) {
    let args = ["--appendonly", "yes", "--appendfsync", "always"];
    let mut cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &args);
    fill(&cluster.servers[SOURCE], SLOT, 10);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let evidence = move_with_evidence(&cluster, &job).await;
    cmd("DEL").arg(key_in(SLOT, 0)).exec(&mut cluster.servers[TARGET].connect().unwrap()).unwrap();
    for (loses_files, expected) in [(false, None), (true, Some(CauseCode::DataLoss))] {
        restart(&mut cluster, loses_files);
        assert_eq!(check_arrival(&cluster, &job, &evidence).await.1.map(|loss| loss.evidence.code), expected);
    }
}
test_on!(restart_without_the_files_is_reported: redis7, redis8; matrix: valkey);

/// A new leader knows no key names, and `appendfsync everysec` proves nothing about a recent action.
#[tokio::test(flavor = "multi_thread")]
async fn restart_after_the_action_is_reported_only_if_the_counts_differ() {
    let mut cluster = Cluster::start(2, 0, 0, &["--appendonly", "yes", "--appendfsync", "everysec"]);
    fill(&cluster.servers[SOURCE], SLOT, 100);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let evidence = move_with_evidence(&cluster, &job).await;
    for (lost_bytes, expected) in [(0, None), (500, Some(CauseCode::PossibleDataLoss))] {
        super::hand_over::restart_without_tail(&mut cluster.servers[TARGET], lost_bytes);
        cluster.settle();
        assert_eq!(check_arrival(&cluster, &job, &evidence).await.1.map(|loss| loss.evidence.code), expected);
    }
}

fn restart(cluster: &mut Cluster, loses_files: bool) {
    let target = &mut cluster.servers[TARGET];
    target.kill_9();
    if loses_files {
        std::fs::remove_dir_all(target.dir.join("appendonlydir")).unwrap();
    }
    target.restart();
    cluster.settle();
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_without_the_files_during_an_action_is_reported() {
    let cluster = Cluster::start(2, 0, 0, &["--appendonly", "yes", "--appendfsync", "always"]);
    fill(&cluster.servers[SOURCE], SLOT, 600);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let cluster = Mutex::new(Some(cluster));
    let restarted = Mutex::new(None);
    let failpoints = Failpoints::new(move |reached| {
        if let Some(mut cluster) = cluster.lock().unwrap().take_if(|_| reached == "in-drain") {
            restart(&mut cluster, true);
            *restarted.lock().unwrap() = Some(cluster);
        }
        Box::pin(async {})
    });
    driver(RedisSettings { failpoints, ..RedisSettings::default() }).execute(&job).await.unwrap();
    assert_eq!(job.progress.pending_data_loss().expect("the loss is reported").slots.to_string(), "100");
}

async fn action_stays_in_flight_while_a_replica_hangs(flavor: Flavor) {
    let (cluster, job) = start(flavor);
    cluster.servers[REPLICA].signal("STOP");
    let result = cluster.execute(&job).await;
    cluster.servers[REPLICA].signal("CONT");
    assert!(matches!(&result, Err(DriverError::Incomplete(reason)) if reason.contains("lost-node:")), "{result:?}");
    cluster.execute(&job).await.unwrap();
}
test_on!(action_stays_in_flight_while_a_replica_hangs: redis7, redis8);

#[tokio::test(flavor = "multi_thread")]
async fn unserved_slot_of_a_finished_action_is_an_outage() {
    let cluster = Cluster::start(2, 0, 0, &[]);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let evidence = move_with_evidence(&cluster, &job).await;
    cluster.execute(&cluster.job(&job.topology, TARGET, SOURCE, &[(SLOT, SLOT)])).await.unwrap();
    let (report, loss) = check_arrival(&cluster, &job, &evidence).await;
    assert_eq!(loss.expect("a slot that another shard owns is reported").slots.to_string(), "100");
    assert!(report.outage.unwrap().contains("does not serve the moved slot 100"));
    assert_eq!(report.unchecked.to_string(), "100");
}
