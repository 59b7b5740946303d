//! Clients find every key of a half-moved slot, on real servers.

use std::sync::Arc;

use redis::{Cmd, Value, cmd};
use slotkeeper_cluster_nodes::{Flag, LineRole};
use slotkeeper_core::domain::{Ack, CauseCode, FindingCode, LossKind, Remedy, RemedyStep, Slot};
use slotkeeper_test_support::{Flavor, eventually, test_on};

use super::confirmation::fill;
use super::fixture::{Cluster, Server, abort_hiding_keys, driver, execute_with_retries, key_in};
use super::hand_over::follow_redirects;
use super::network_latency::repair;
use crate::drift::{ExpectedChanges, drift};
use crate::nodes::Depth;
use crate::redis::{Failpoints, MethodSetting, RedisSettings};
use crate::{Driver as _, DriverError, Job};

const SOURCE: usize = 0;
const TARGET: usize = 1;
const SLOT: u16 = 100;
const KEYS: i64 = 3000;
const MOVED_KEYS: usize = 10;

fn set_slot(server: &Server, state: &str, other: &Server) {
    server.call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), state, other.id().as_str()]);
}

fn half_move(source: &Server, target: &Server) {
    fill(source, SLOT, KEYS);
    set_slot(target, "IMPORTING", source);
    set_slot(source, "MIGRATING", target);
    let keys: Vec<_> = (0..MOVED_KEYS).map(|number| key_in(SLOT, number)).collect();
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(target.port).arg("").arg(0).arg(10_000).arg("KEYS").arg(keys);
    migrate.exec(&mut source.connect().unwrap()).unwrap();
}

fn send_asking(server: &Server, command: &Cmd) {
    let mut connection = server.connect().unwrap();
    cmd("ASKING").exec(&mut connection).unwrap();
    command.exec(&mut connection).unwrap();
}

fn assert_readable(cluster: &Cluster) {
    for number in [1, 2999] {
        let value = follow_redirects(cluster, &cluster.servers[SOURCE], &key_in(SLOT, number));
        assert_eq!(value, Value::BulkString(number.to_string().into_bytes()));
    }
}

/// The migration itself stands still, as it does in a timeout or under a rate limit.
async fn promoted_source_redirects_clients_while_the_action_waits(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 0, 1), &[]);
    let [source, target, heir] = [SOURCE, TARGET, 3].map(|index| &cluster.servers[index]);
    fill(source, SLOT, KEYS);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    let failpoints =
        Failpoints::new(|name| if name == "in-drain" { Box::pin(std::future::pending()) } else { Box::pin(async {}) });
    let stuck =
        driver(RedisSettings { failpoints, migration_method: MethodSetting::Classic, ..RedisSettings::default() });
    let failing_over = async {
        eventually("keys have moved", || async { (target.keys_in(SLOT) > 0).then_some(()) }).await;
        heir.call(&["CLUSTER", "FAILOVER"]);
        let redirect = Flag::Migrating(target.id());
        let redirects = || heir.view().flag(Slot::at(SLOT.into())) == Some(&redirect);
        eventually("the new source redirects", || async { redirects().then_some(()) }).await;
    };
    tokio::select! {
        result = stuck.execute(&job) => panic!("{result:?}"),
        () = failing_over => {}
    }
    assert!(job.progress.pending_warning().is_some());
    cluster.execute(&Job { resumed: true, ..job }).await.unwrap();
    assert_eq!(target.keys_in(SLOT), KEYS);
}
test_on!(promoted_source_redirects_clients_while_the_action_waits: redis7; matrix: redis8);

#[tokio::test(flavor = "multi_thread")]
async fn abort_hides_no_keys_without_an_acknowledgement() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let [source, target] = [SOURCE, TARGET].map(|index| &cluster.servers[index]);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    half_move(source, target);
    target.call(&["CONFIG", "SET", "maxmemory", "1"]);
    let result = cluster.execute(&Job { ending: true, ..job.clone() }).await;
    let Err(DriverError::Incomplete(reason)) = result else { panic!("{result:?}") };
    assert_eq!(reason.remedy.unwrap().steps(), [RemedyStep::Resume { ack: Some(Ack::HiddenKeys) }]);
    assert_readable(&cluster);

    let result = cluster.execute(&abort_hiding_keys(job)).await;
    assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
    assert_eq!(source.keys_in(SLOT), KEYS);
}

/// The source names a third node, as after an interrupted `MIGRATE`. The receiver has no slot and, after a failover, no
/// flag.
async fn misdirected_slot_cannot_be_discarded_and_moves_forward(flavor: Flavor) {
    const RECEIVER: usize = 3;
    let args = ["--cluster-allow-replica-migration", "yes"];
    let cluster = Arc::new(Cluster::start_with(&flavor.binary(), (3, 1, 0), &args));
    let [source, third, receiver] = [SOURCE, 2, RECEIVER].map(|index| &cluster.servers[index]);
    let topology = Arc::new(cluster.topology());
    for has_flag in [true, false] {
        half_move(source, receiver);
        set_slot(source, "MIGRATING", third);
        if !has_flag {
            receiver.call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "STABLE"]);
        }
        let shared = Arc::clone(&cluster);
        let failpoints = Failpoints::new(move |name| {
            if name == "in-drain" {
                assert_readable(&shared);
            }
            Box::pin(async {})
        });
        let driver = driver(RedisSettings { failpoints, ..RedisSettings::default() });
        let survey = driver.nodes().unwrap().survey(&topology, Depth::Keys).await;
        let found = drift(&topology, &survey, &ExpectedChanges::default());
        assert!(found.iter().all(|finding| finding.remedy == Remedy::Repair), "{found:?}");
        assert!(!survey.report(&receiver.id()).unwrap().facts.foreign_slots.contains(Slot::at(SLOT.into())));
        // Redis 8 does not tell in which closed slot the keys are.
        let is_unplaced = !has_flag && matches!(flavor, Flavor::Redis8);
        assert_eq!(found.iter().any(|finding| finding.code() == FindingCode::StrayKeys), is_unplaced);

        let job = repair(&cluster, &topology, SLOT, SOURCE);
        driver.execute(&job).await.unwrap();
        assert_eq!(job.progress.total().keys, 2990 + 3000);
        assert_eq!((source.keys_in(SLOT), job.progress.pending_data_loss()), (KEYS, None));
        assert!(receiver.is_primary());
        cluster.assert_owned(SLOT, SOURCE);
    }
}
test_on!(misdirected_slot_cannot_be_discarded_and_moves_forward: redis7, redis8; matrix: valkey);

/// No slotkeeper ran during the failover, and the next one has no record of the move.
#[tokio::test(flavor = "multi_thread")]
async fn moved_keys_are_no_stray_keys_after_a_failover_of_their_source() {
    const HEIR: usize = 3;
    let cluster = Cluster::start(3, 0, 1, &[]);
    let [source, target, heir] = [SOURCE, TARGET, HEIR].map(|index| &cluster.servers[index]);
    let mut topology = cluster.topology();
    half_move(source, target);
    heir.call(&["CLUSTER", "FAILOVER"]);
    let role = LineRole::ReplicaOf(heir.id());
    let has_heard = |server: &Server| server.view().node(&source.id()).unwrap().role == role;
    cluster.wait("the failover has ended", || cluster.servers.iter().all(has_heard));
    let shard = topology.shards.iter_mut().find(|shard| shard.primary.id == source.id()).unwrap();
    std::mem::swap(&mut shard.primary, &mut shard.replicas[0]);

    let driver = driver(RedisSettings::default());
    let survey = driver.nodes().unwrap().survey(&topology, Depth::Keys).await;
    assert_eq!(survey.report(&target.id()).unwrap().facts.stray_keys.found(), 0);
    let job = repair(&cluster, &Arc::new(topology), SLOT, SOURCE);
    driver.execute(&job).await.unwrap();
    assert_eq!((heir.keys_in(SLOT), job.progress.total().keys), (KEYS, 2990 + 3000));
    assert!(job.progress.pending_warning().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_keys_whose_values_differ_are_reported_as_discarded() {
    let cluster = Cluster::start(2, 0, 0, &["--enable-debug-command", "no"]);
    let [source, target] = [SOURCE, TARGET].map(|index| &cluster.servers[index]);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    set_slot(target, "IMPORTING", source);
    // Each server dumps so many entries in an order of its own.
    let words: Vec<String> = (0..2000).map(|number| format!("w{number}")).collect();
    for server in [source, target] {
        send_asking(server, cmd("SADD").arg(key_in(SLOT, 1)).arg(&words));
        send_asking(server, cmd("HSET").arg(key_in(SLOT, 2)).arg(&words));
        send_asking(server, cmd("HSET").arg(key_in(SLOT, 3)).arg(&words).arg("port").arg(server.port));
    }
    let result = cluster.execute(&job).await;
    assert!(result.unwrap_err().reason().to_cause(CauseCode::ActionIncomplete).needs_decision);

    let job = Job { acks: Arc::new([Ack::DiscardValues(target.id())].into()), resumed: true, ..job };
    cluster.execute(&job).await.unwrap();
    let loss = job.progress.pending_data_loss().expect("the loss is reported");
    let name = format!("{:?}", String::from_utf8(key_in(SLOT, 3)).unwrap());
    assert_eq!((loss.evidence.code, loss.kind, loss.keys), (CauseCode::DataLoss, LossKind::Chosen, vec![name]));
}

#[tokio::test(flavor = "multi_thread")]
async fn second_value_that_vanishes_before_the_comparison_is_reported() {
    let cluster = Arc::new(Cluster::start(2, 0, 0, &[]));
    let [source, target] = [SOURCE, TARGET].map(|index| &cluster.servers[index]);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    set_slot(target, "IMPORTING", source);
    for server in [source, target] {
        send_asking(server, cmd("SET").arg(key_in(SLOT, 1)).arg(server.port));
    }
    let shared = Arc::clone(&cluster);
    let failpoints = Failpoints::new(move |name| {
        if name == "before-compare" {
            send_asking(&shared.servers[SOURCE], cmd("DEL").arg(key_in(SLOT, 1)));
        }
        Box::pin(async {})
    });
    driver(RedisSettings { failpoints, ..RedisSettings::default() }).execute(&job).await.unwrap();
    assert_one_conflict(&job);
}

fn assert_one_conflict(job: &Job) {
    let slots: Vec<Slot> = job.progress.conflicts().iter().flat_map(|report| report.slots.iter()).collect();
    assert_eq!(slots, [Slot::at(SLOT.into())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_left_on_the_source_are_reported_before_they_vanish() {
    let cluster = Cluster::start(2, 0, 0, &[]);
    let [source, target] = [SOURCE, TARGET].map(|index| &cluster.servers[index]);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    cluster.execute(&job).await.unwrap();
    set_slot(source, "IMPORTING", target);
    send_asking(source, cmd("SET").arg(key_in(SLOT, 1)).arg("only copy"));
    source.call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), "STABLE"]);
    let job = Job { resumed: true, ..job };
    cluster.execute(&job).await.unwrap_err();
    source.call(&["FLUSHALL"]);
    cluster.execute(&job).await.unwrap();
    assert_one_conflict(&job);
}

/// The target has refused `SETSLOT NODE` for the new source, and has accepted `SETSLOT IMPORTING` a moment later.
#[tokio::test(flavor = "multi_thread")]
async fn target_that_names_the_failed_source_as_owner_is_corrected() {
    let mut cluster = Cluster::start(3, 0, 1, &[]);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, TARGET, &[(SLOT, SLOT)]);
    half_move(&cluster.servers[SOURCE], &cluster.servers[TARGET]);
    cluster.settle_replicas(SOURCE);
    let heir = cluster.fail_over(SOURCE);
    let target = &cluster.servers[TARGET];
    set_slot(target, "IMPORTING", &cluster.servers[heir]);
    cluster.wait("the target is down", || target.text(&["CLUSTER", "INFO"]).contains("cluster_state:fail"));
    execute_with_retries(&driver(RedisSettings::default()), &Job { resumed: true, ..job }).await.unwrap();
    assert_eq!(target.keys_in(SLOT), KEYS);
}
