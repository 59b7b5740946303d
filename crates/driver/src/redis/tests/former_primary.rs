//! Recovery after a target saves its new slots to `nodes.conf`, fails before it tells other nodes, and restarts after
//! its replica was promoted.

use std::path::Path;
use std::sync::Arc;

use redis::cmd;
use slotkeeper_core::domain::{ActionKind, NodeId, Slot, Topology};
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, Server, driver, key_in};
use crate::drift::{self, ExpectedChanges};
use crate::nodes::Depth;
use crate::redis::RedisSettings;
use crate::{Direction, Driver as _, DriverError, Job};

const SOURCE: usize = 0;
const FORMER: usize = 2;
const PROMOTED: usize = 5;
const SLOTS: [u16; 3] = [0, 1, 2];
const KEYS: usize = 12;

fn keys() -> impl Iterator<Item = Vec<u8>> {
    SLOTS.into_iter().flat_map(|slot| (0..KEYS).map(move |number| key_in(slot, number)))
}

fn set_slots(server: &Server, state: &[&str]) {
    for slot in SLOTS {
        server.call(&[&["CLUSTER", "SETSLOT", &slot.to_string()], state].concat());
    }
}

/// Runs `command` for every test key, with the key's name as both arguments. The server does not own the slots, so they
/// are set to `IMPORTING` first.
fn write_as_importer(server: &Server, owner: &NodeId, command: &str) {
    set_slots(server, &["IMPORTING", owner.as_str()]);
    let mut connection = server.connect().unwrap();
    for key in keys() {
        cmd("ASKING").exec(&mut connection).unwrap();
        cmd(command).arg(&key).arg(&key).exec(&mut connection).unwrap();
    }
    set_slots(server, &["STABLE"]);
}

/// Returns a cluster in which the former primary has the only copy of the slots, and the interrupted job. A real crash
/// would have to hit a window of microseconds, so this function adds the slots to the node's `nodes.conf` instead.
fn split_target_shard(flavor: Flavor) -> (Cluster, Job) {
    split_target_shard_with(flavor, |config| {
        config.replace(" 0-5460", " 3-5460").replace(" 10922-16383", " 0-2 10922-16383")
    })
}

fn split_target_shard_with(flavor: Flavor, add_slots: fn(&str) -> String) -> (Cluster, Job) {
    let mut cluster =
        Cluster::start_with(&flavor.binary(), (3, 0, 1), &["--appendonly", "yes", "--appendfsync", "always"]);
    let job = cluster.job(&Arc::new(cluster.topology()), SOURCE, FORMER, &[(0, 2)]);
    let source = cluster.servers[SOURCE].id();
    write_as_importer(&cluster.servers[FORMER], &source, "SET");
    cluster.settle_replicas(FORMER);
    let (_, dir): (String, String) =
        redis::from_redis_value(cluster.servers[FORMER].call(&["CONFIG", "GET", "dir"])).unwrap();
    assert_eq!(cluster.fail_over(FORMER), PROMOTED);
    cluster.settle();
    write_as_importer(&cluster.servers[PROMOTED], &source, "DEL");

    let path = Path::new(&dir).join("nodes.conf");
    let config = std::fs::read_to_string(&path).unwrap();
    std::fs::write(path, add_slots(&config)).unwrap();
    restart_former_primary(&mut cluster);
    cluster.assert_owned(0, FORMER);
    assert_keys_readable(&cluster);
    (cluster, job)
}

fn restart_former_primary(cluster: &mut Cluster) {
    cluster.servers[FORMER].restart();
    let last_slot = || cluster.servers[FORMER].view().myself().unwrap().ranges.last().unwrap().last().get();
    cluster.wait("the former primary owns only the new slots", || last_slot() < 10922);
    cluster.settle();
}

fn assert_keys_readable(cluster: &Cluster) {
    for key in keys() {
        assert_eq!(cluster.on_owner::<Option<Vec<u8>>>(&key, cmd("GET").arg(&key)), Some(key));
    }
}

async fn move_recovers_slots_and_reattaches_node(flavor: Flavor) {
    let (cluster, job) = split_target_shard(flavor);
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(0, PROMOTED);
    assert_keys_readable(&cluster);
    assert!(!cluster.servers[FORMER].is_primary());
    assert_eq!(job.progress.pending_data_loss(), None);
}
test_on!(move_recovers_slots_and_reattaches_node: redis7, valkey; matrix: redis8);

/// The replica had confirmed the keys, but had not learned of the slots.
async fn move_recovers_slots_whose_keys_were_replicated(flavor: Flavor) {
    let (cluster, job) = split_target_shard(flavor);
    write_as_importer(&cluster.servers[PROMOTED], &cluster.servers[FORMER].id(), "SET");
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(0, PROMOTED);
    assert_keys_readable(&cluster);
    assert_eq!(job.progress.pending_data_loss(), None);
    assert_eq!(cluster.servers[FORMER].view().myself().unwrap().open, []);
}
test_on!(move_recovers_slots_whose_keys_were_replicated: redis7, redis8; matrix: valkey);

/// A new shard has few slots, so the actions in flight can have given the former primary more than its successor has.
async fn move_recovers_slots_from_node_with_most_slots(flavor: Flavor) {
    let (cluster, job) = split_target_shard_with(flavor, |config| {
        let config = config.replace(" 0-5460", " 3001-5460").replace(" 5461-10921", " 9001-10921");
        config.replace(" 10922-16383", " 0-3000 5461-9000 10922-16383")
    });
    let survey = driver(RedisSettings::default()).nodes().unwrap().survey(&job.topology, Depth::Views).await;
    let failovers = drift::failovers(&job.topology, &survey, &ExpectedChanges::default());
    assert_eq!(failovers.iter().map(|failover| &failover.to).collect::<Vec<_>>(), [&cluster.servers[PROMOTED].id()]);
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(0, PROMOTED);
    assert_keys_readable(&cluster);
}
test_on!(move_recovers_slots_from_node_with_most_slots: redis7, valkey; matrix: redis8);

/// A second action was moving a slot to the former primary when it failed.
async fn move_recovers_slots_from_node_with_open_import(flavor: Flavor) {
    let (cluster, job) = split_target_shard(flavor);
    let former = &cluster.servers[FORMER];
    former.call(&["CLUSTER", "SETSLOT", "100", "IMPORTING", cluster.servers[SOURCE].id().as_str()]);
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(2, PROMOTED);
    assert_keys_readable(&cluster);
    assert!(!former.is_primary());
    assert_eq!(former.view().myself().unwrap().open, []);
}
test_on!(move_recovers_slots_from_node_with_open_import: redis7, valkey; matrix: redis8);

/// The former primary has a key of the second action that its replica had not confirmed. Only an operator can tell
/// whether it is needed, so the node is not reattached.
#[tokio::test(flavor = "multi_thread")]
async fn move_recovers_slots_and_keeps_imported_keys() {
    let (cluster, job) = split_target_shard(Flavor::Redis7);
    let former = &cluster.servers[FORMER];
    former.call(&["CLUSTER", "SETSLOT", "100", "IMPORTING", cluster.servers[SOURCE].id().as_str()]);
    let mut connection = former.connect().unwrap();
    cmd("ASKING").exec(&mut connection).unwrap();
    cmd("SET").arg(key_in(100, 0)).arg("unconfirmed").exec(&mut connection).unwrap();
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(2, PROMOTED);
    assert_keys_readable(&cluster);
    assert_eq!(former.keys_in(100), 1);
}

async fn rollback_recovers_slots(flavor: Flavor) {
    let (cluster, job) = split_target_shard(flavor);
    cluster.execute(&Job { direction: Direction::Back, ending: true, ..job }).await.unwrap();
    cluster.assert_owned(0, SOURCE);
    assert_keys_readable(&cluster);
}
test_on!(rollback_recovers_slots: redis7, valkey; matrix: redis8);

async fn repair_resolves_two_primaries(flavor: Flavor) {
    let (cluster, job) = split_target_shard(flavor);
    // The slots belong to the shard, as after a finished action.
    let mut topology = Topology::clone(&job.topology);
    topology.table.assign("0-2".parse().unwrap(), Some(&job.action.kind.target().unwrap().clone())).unwrap();
    let driver = driver(RedisSettings::default());
    let expected = ExpectedChanges::default();
    let survey = driver.nodes().unwrap().survey(&topology, Depth::Views).await;
    let failovers = drift::failovers(&topology, &survey, &expected);
    assert_eq!(failovers.iter().map(|failover| &failover.to).collect::<Vec<_>>(), [&cluster.servers[PROMOTED].id()]);
    let shard = topology.shards.iter_mut().find(|shard| shard.id == failovers[0].shard).unwrap();
    std::mem::swap(&mut shard.primary, &mut shard.replicas[0]);
    assert!(driver.verify(&topology).await.is_err(), "a rollout must not succeed with two primaries");

    let topology = Arc::new(topology);
    for (slot, owner) in drift::repairs(&topology, &survey, &expected) {
        driver.execute(&cluster.job_for(&topology, ActionKind::RepairSlot { slot, owner })).await.unwrap();
    }
    cluster.assert_owned(2, PROMOTED);
    assert_keys_readable(&cluster);
    assert!(!cluster.servers[FORMER].is_primary());
}
test_on!(repair_resolves_two_primaries: redis7; matrix: redis8, valkey);

async fn assert_blocked(cluster: &Cluster, job: &Job) {
    let result = cluster.execute(job).await;
    assert!(matches!(&result, Err(DriverError::Incomplete(cause)) if cause.contains("lost-node:")), "{result:?}");
}

async fn move_waits_for_unreachable_owner(flavor: Flavor) {
    let (mut cluster, job) = split_target_shard(flavor);
    cluster.servers[FORMER].kill_9();
    assert_blocked(&cluster, &job).await;
    restart_former_primary(&mut cluster);
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(0, PROMOTED);
    assert_keys_readable(&cluster);
}
test_on!(move_waits_for_unreachable_owner: redis7; matrix: redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_owner_loses_slots_only_when_acknowledged() {
    let (mut cluster, job) = split_target_shard(Flavor::Redis7);
    let former = cluster.servers[FORMER].id();
    let repair = ActionKind::RepairSlot { slot: Slot::at(0), owner: cluster.shard(SOURCE) };
    cluster.servers[FORMER].kill_9();
    assert_blocked(&cluster, &cluster.job_for(&job.topology, repair)).await;
    cluster
        .execute(&Job { acks: Arc::new([format!("lost-node:{former}").parse().unwrap()].into()), ..job.clone() })
        .await
        .unwrap();
    assert_eq!(job.progress.pending_data_loss().unwrap().slots.to_string(), "0-2");
    cluster.assert_owned(0, PROMOTED);
}
