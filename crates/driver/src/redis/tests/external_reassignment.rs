//! Slots and nodes that an operator or another tool changes outside a rollout.

use std::sync::Arc;

use redis::cmd;
use slotkeeper_core::domain::{ActionKind, NodeId, Remedy, RemedyStep, Slot, SlotRange, SlotSet};

use super::fixture::{Cluster, driver, key_in};
use crate::redis::RedisSettings;
use crate::{Direction, Driver as _, DriverError, Job};

const SLOT: u16 = 700;
const OTHER: u16 = 701;

fn set_slot(cluster: &Cluster, index: usize, state: &str, node: &NodeId) {
    cluster.servers[index].call(&["CLUSTER", "SETSLOT", &SLOT.to_string(), state, node.as_str()]);
}

/// Starts a cluster in which server 3 owns `SLOT` with one key.
async fn cluster_with_key_on_server_3() -> Cluster {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    cluster.execute(&cluster.job(&Arc::new(cluster.topology()), 0, 3, &[(SLOT, SLOT)])).await.unwrap();
    cluster.assert_owned(SLOT, 3);
    cluster
}

fn slots() -> SlotSet {
    SlotSet::from_iter([SLOT, OTHER].map(|slot| Slot::new(slot).unwrap()))
}

#[tokio::test(flavor = "multi_thread")]
async fn slot_reassigned_to_third_node_is_reported_and_left_for_repair() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let job = cluster.job(&topology, 0, 3, &[(SLOT, OTHER)]);
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..10 {
        cmd("SET").arg(key_in(OTHER, number)).arg(number).exec(&mut connection).unwrap();
    }
    let (source, third) = (cluster.servers[0].id(), cluster.servers[1].id());
    // After the migration starts, an operator assigns the slot to a third node on every server.
    set_slot(&cluster, 3, "IMPORTING", &source);
    set_slot(&cluster, 0, "MIGRATING", &cluster.servers[3].id());
    for index in [1, 0, 2, 3] {
        set_slot(&cluster, index, "NODE", &third);
    }
    let verification = driver(RedisSettings::default()).verify_slots_closed(&topology, &slots()).await;
    let message = verification.unwrap_err().to_string();
    assert!(message.contains(&format!("slots {SLOT} of the plan open")) && !message.contains("redis-cli"), "{message}");
    let Err(DriverError::Incomplete(reason)) = cluster.execute(&job).await else { panic!("expected Incomplete") };
    let (reason, remedy) = (reason.message, reason.remedy);
    let address = |server: usize| format!("127.0.0.1:{}", cluster.servers[server].port);
    assert!(
        reason.contains(&format!("slot {SLOT}: ")) && reason.contains(&format!("{} owns the slot", address(1))),
        "{reason}"
    );
    assert_eq!(remedy, Some(Remedy::AbortAndCheck));

    // After an abort both slots are closed. The third node keeps `SLOT` and the source keeps `OTHER`.
    let ending = Job { ending: true, ..job };
    let Err(DriverError::Failed(reason)) = cluster.execute(&ending).await else { panic!("expected Failed") };
    assert_eq!(reason.remedy, Some(Remedy::Check));
    cluster.assert_owned(SLOT, 1);
    cluster.assert_owned(OTHER, 0);
    assert_eq!(cluster.servers[0].keys_in(OTHER), 10);
    driver(RedisSettings::default()).verify_slots_closed(&topology, &slots()).await.unwrap();
    cluster.assert_healthy();
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    let repair = cluster.job_for(&topology, repair);
    cluster.execute(&repair).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    // The repair did not change the slot table, so its rollback has nothing to do.
    cluster.execute(&Job { direction: Direction::Back, ..repair }).await.unwrap();
    cluster.assert_owned(SLOT, 0);
}

/// Another tool is migrating the slot. The driver must neither run nor suggest `SETSLOT STABLE` on the source, which
/// would make the migrated keys unreachable.
#[tokio::test(flavor = "multi_thread")]
async fn external_migration_is_left_open_without_stable_hint() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..4 {
        cmd("SET").arg(key_in(SLOT, number)).arg(number).exec(&mut connection).unwrap();
    }
    set_slot(&cluster, 1, "IMPORTING", &cluster.servers[0].id());
    set_slot(&cluster, 0, "MIGRATING", &cluster.servers[1].id());
    let untouched =
        driver(RedisSettings::default()).verify_slots_closed(&topology, &slots()).await.unwrap_err().to_string();
    assert!(untouched.contains("slots 700 of the plan open") && !untouched.contains("STABLE"), "{untouched}");
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(cluster.servers[1].port).arg("").arg(0).arg(500).arg("KEYS").arg(key_in(SLOT, 1));
    migrate.exec(&mut connection).unwrap();
    let split =
        driver(RedisSettings::default()).verify_slots_closed(&topology, &slots()).await.unwrap_err().to_string();
    assert!(split.contains("slots 700 of the plan open") && !split.contains("STABLE"), "{split}");
    for ending in [false, true] {
        let job = Job { ending, ..cluster.job(&topology, 0, 3, &[(SLOT, SLOT)]) };
        let Err(DriverError::Incomplete(reason)) = cluster.execute(&job).await else { panic!("expected Incomplete") };
        assert!(reason.contains("is migrating the slot to") && !reason.contains("STABLE"), "{reason}");
        assert_eq!([0, 1, 3].map(|index: usize| cluster.servers[index].keys_in(SLOT)), [3, 1, 0]);
    }
    cluster.skip_final_check("another tool is moving a slot");
}

#[tokio::test(flavor = "multi_thread")]
async fn hinted_repair_recovers_imported_keys_of_reassigned_slot() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let job = Job { ending: true, ..cluster.job(&topology, 0, 3, &[(SLOT, SLOT)]) };
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    let (source, third) = (cluster.servers[0].id(), cluster.servers[1].id());
    set_slot(&cluster, 3, "IMPORTING", &source);
    set_slot(&cluster, 0, "MIGRATING", &cluster.servers[3].id());
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(cluster.servers[3].port).arg("").arg(0).arg(500).arg("KEYS").arg(key_in(SLOT, 1));
    migrate.exec(&mut connection).unwrap();
    for index in [1, 0, 2] {
        set_slot(&cluster, index, "NODE", &third);
    }
    let Err(DriverError::Incomplete(reason)) = cluster.execute(&job).await else { panic!("expected Incomplete") };
    assert_eq!(cluster.servers[3].keys_in(SLOT), 1);
    assert_eq!(reason.remedy.as_ref().unwrap().steps().last(), Some(&RemedyStep::Repair), "{reason}");
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    cluster.execute(&cluster.job_for(&topology, repair)).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    let value: String = cluster.on_owner(&key_in(SLOT, 1), cmd("GET").arg(key_in(SLOT, 1)));
    assert_eq!(value, "kept");
}

/// The slot's owner is not in the topology. It would delete its keys if the repair assigned the slot to another node.
#[tokio::test(flavor = "multi_thread")]
async fn repair_takes_no_slot_from_unknown_node() {
    let cluster = cluster_with_key_on_server_3().await;
    let mut topology = cluster.topology();
    let unknown = cluster.shard(3);
    topology.shards.retain(|shard| shard.id != unknown);
    let topology = Arc::new(topology);
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    let result = cluster.execute(&cluster.job_for(&topology, repair)).await;
    let Err(DriverError::Pause(reason)) = result else { panic!("{result:?}") };
    assert!(reason.contains("is not in the topology") && reason.contains("its keys would be lost"), "{reason}");
    cluster.assert_owned(SLOT, 3);
    assert_eq!(cluster.servers[3].keys_in(SLOT), 1);
    // The repair also refuses a slot that is migrating to the node outside the topology.
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", &OTHER.to_string(), "MIGRATING", cluster.servers[3].id().as_str()]);
    let repair = ActionKind::RepairSlot { slot: Slot::new(OTHER).unwrap(), owner: cluster.shard(0) };
    let result = cluster.execute(&cluster.job_for(&topology, repair)).await;
    assert!(
        matches!(&result, Err(DriverError::Pause(reason)) if reason.contains("its keys would be lost")),
        "{result:?}"
    );
    cluster.servers[0].call(&["CLUSTER", "SETSLOT", &OTHER.to_string(), "STABLE"]);
}

/// The slot's owner is down but has the key on disk. If the repair assigned the slot to another node, the owner would
/// delete the key after its restart.
#[tokio::test(flavor = "multi_thread")]
async fn repair_takes_no_slot_from_unreachable_unknown_node() {
    let mut cluster = cluster_with_key_on_server_3().await;
    let mut topology = cluster.topology();
    let (owner, unknown) = (cluster.shard(0), cluster.shard(3));
    topology.shards.retain(|shard| shard.id != unknown);
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner };
    let job = cluster.job_for(&Arc::new(topology), repair);
    cluster.servers[3].call(&["SAVE"]);
    cluster.servers[3].kill_9();
    cluster.wait("the node is marked as failed", || {
        cluster.servers[..3].iter().all(|server| server.text(&["CLUSTER", "NODES"]).contains("master,fail -"))
    });
    let result = cluster.execute(&job).await;
    cluster.servers[3].restart();
    cluster.assert_owned(SLOT, 3);
    assert_eq!(cluster.servers[3].keys_in(SLOT), 1);
    let Err(DriverError::Pause(reason)) = result else { panic!("{result:?}") };
    assert!(
        reason.contains("is not in the topology and is down") && reason.contains("its keys would be lost"),
        "{reason}"
    );
}

/// The topology lists the slot's owner as a replica. The owner would delete its keys if the repair assigned the slot
/// to another node without migrating them first.
#[tokio::test(flavor = "multi_thread")]
async fn repair_migrates_keys_from_primary_listed_as_replica() {
    let cluster = cluster_with_key_on_server_3().await;
    let mut topology = cluster.topology();
    let (owner, misplaced) = (cluster.shard(0), cluster.shard(3));
    let index = topology.shards.iter().position(|shard| shard.id == misplaced).unwrap();
    let misplaced = topology.shards.remove(index).primary;
    topology.shards.iter_mut().find(|shard| shard.id == owner).unwrap().replicas.push(misplaced);
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner };
    cluster.execute(&cluster.job_for(&Arc::new(topology), repair)).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!(cluster.servers[0].keys_in(SLOT), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn unassigned_slot_is_assigned_only_to_node_with_its_keys() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    for server in &cluster.servers {
        server.call(&["CLUSTER", "DELSLOTS", &SLOT.to_string(), &OTHER.to_string()]);
    }
    let assign = |slot: u16, to: usize| {
        let ranges = vec![SlotRange::single(Slot::new(slot).unwrap())];
        cluster.job_for(&topology, ActionKind::AssignSlots { from: None, to: cluster.shard(to), ranges })
    };
    let result = cluster.execute(&assign(SLOT, 3)).await;
    assert!(
        matches!(&result, Err(DriverError::Pause(reason)) if reason.contains("has keys in slot 700")),
        "{result:?}"
    );
    cluster.execute(&assign(OTHER, 3)).await.unwrap();
    cluster.execute(&assign(SLOT, 0)).await.unwrap();
    let value: String = cluster.on_owner(&key_in(SLOT, 1), cmd("GET").arg(key_in(SLOT, 1)));
    assert_eq!(value, "kept");
}

/// A plan can name a removed source if the controller is restored from a backup taken before that node was drained and
/// removed.
#[tokio::test(flavor = "multi_thread")]
async fn abort_ends_migration_from_removed_stopped_node() {
    let mut cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let job = Job { ending: true, ..cluster.job(&topology, 3, 0, &[(SLOT, SLOT)]) };
    let removed_id = cluster.servers[3].id();
    cluster.servers[3].kill_9();
    for server in &cluster.servers[..3] {
        server.call(&["CLUSTER", "FORGET", removed_id.as_str()]);
    }
    let result = cluster.execute(&job).await;
    assert!(matches!(result, Err(DriverError::Failed(_))), "{result:?}");
    cluster.assert_owned(SLOT, 0);
}

/// A removed node that still runs rejects commands that name other nodes. Removal by slotkeeper changes its id (hard
/// reset); removal by redis-cli does not (soft reset).
#[tokio::test(flavor = "multi_thread")]
async fn abort_ends_migration_from_removed_running_node() {
    let mut cluster = Cluster::start(3, 2, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let job = |index, slot| Job { ending: true, ..cluster.job(&topology, index, 0, &[(slot, slot)]) };
    let (soft_reset, hard_reset) = (job(3, SLOT), job(4, OTHER));
    for (index, mode) in [(3, "SOFT"), (4, "HARD")] {
        let removed_id = cluster.servers[index].id();
        cluster.servers[index].call(&["CLUSTER", "RESET", mode]);
        for server in &cluster.servers[..3] {
            server.call(&["CLUSTER", "FORGET", removed_id.as_str()]);
        }
    }
    let (soft_reset, hard_reset) = futures::join!(cluster.execute(&soft_reset), cluster.execute(&hard_reset));
    for (result, expected) in [(soft_reset, "do not know each other"), (hard_reset, "unexpected node id")] {
        assert!(
            matches!(&result, Err(DriverError::Failed(reason)) if reason.contains(expected)),
            "{expected}: {result:?}"
        );
    }
    // The reset nodes report every slot as unassigned, which would fail the assertions below.
    for server in &mut cluster.servers[3..] {
        server.kill_9();
    }
    cluster.assert_owned(SLOT, 0);
    cluster.assert_owned(OTHER, 0);
}
