//! Slots of a running action that somebody gives to a node that takes no part in it.

use std::sync::Arc;

use redis::cmd;

use super::fixture::{Cluster, driver, key_in};
use crate::domain::{ActionKind, NodeId, Slot, SlotRange, SlotSet};
use crate::driver::redis::Settings;
use crate::driver::{Direction, Driver as _, DriverError, Job};

const SLOT: u16 = 700;
const OTHER: u16 = 701;

fn set(cluster: &Cluster, at: usize, what: &str, node: &NodeId) {
    cluster.servers[at].ask(&["CLUSTER", "SETSLOT", &SLOT.to_string(), what, node.as_str()]);
}

/// The fourth server has the slot, with a key in it.
async fn with_a_key_at_the_fourth() -> Cluster {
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
async fn a_slot_that_a_third_node_got_is_named_and_left_to_a_repair_when_the_rollout_ends() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let job = cluster.job(&topology, 0, 3, &[(SLOT, OTHER)]);
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..10 {
        cmd("SET").arg(key_in(OTHER, number)).arg(number).exec(&mut connection).unwrap();
    }
    let (source, third) = (cluster.servers[0].id(), cluster.servers[1].id());
    // Begun, and then given to a third node at every server, as a person with a loop in the shell does.
    set(&cluster, 3, "IMPORTING", &source);
    set(&cluster, 0, "MIGRATING", &cluster.servers[3].id());
    for at in [1, 0, 2, 3] {
        set(&cluster, at, "NODE", &third);
    }
    let doubt = driver(Settings::default()).verify_slots_closed(&topology, &slots()).await;
    let told = doubt.unwrap_err().to_string();
    assert!(told.contains(&format!("slots {SLOT} of the plan open")) && told.contains("STABLE"), "{told}");
    let Err(DriverError::Incomplete(why)) = cluster.execute(&job).await else { panic!("it is open") };
    let (why, advice) = (why.message, why.hint.to_string());
    let at = |server: usize| format!("127.0.0.1:{}", cluster.servers[server].port);
    assert!(why.contains(&format!("slot {SLOT}: ")) && why.contains(&format!("{} owns the slot", at(1))), "{why}");
    let back =
        format!("redis-cli --cluster call {} CLUSTER SETSLOT {SLOT} NODE {source} --cluster-only-masters", at(0));
    assert!(advice.starts_with(&back) && advice.ends_with("rollout abort, then plan create --repair"), "{advice}");

    // Aborted: the rest is at home, and this one with whoever has it, closed everywhere.
    let ending = Job { ending: true, ..job };
    let ended = cluster.execute(&ending).await;
    assert!(
        matches!(&ended, Err(DriverError::Failed(why)) if why.hint.to_string() == "plan create --repair"),
        "{ended:?}"
    );
    cluster.assert_owned(SLOT, 1);
    cluster.assert_owned(OTHER, 0);
    assert_eq!(cluster.servers[0].keys_in(OTHER), 10);
    driver(Settings::default()).verify_slots_closed(&topology, &slots()).await.unwrap();
    cluster.assert_sound();
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    let repair = cluster.job_of(&topology, repair);
    cluster.execute(&repair).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    // The table had this owner before: a rollback has nothing to bring back, and ends.
    cluster.execute(&Job { direction: Direction::Back, ..repair }).await.unwrap();
    cluster.assert_owned(SLOT, 0);
}

/// Closed where they come from, the keys that have gone could be reached by nobody.
#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_another_tool_has_half_moved_is_left_to_it_and_never_advised_to_be_closed() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    for number in 0..4 {
        cmd("SET").arg(key_in(SLOT, number)).arg(number).exec(&mut connection).unwrap();
    }
    set(&cluster, 1, "IMPORTING", &cluster.servers[0].id());
    set(&cluster, 0, "MIGRATING", &cluster.servers[1].id());
    let untouched = driver(Settings::default()).verify_slots_closed(&topology, &slots()).await.unwrap_err().to_string();
    assert!(untouched.contains("SETSLOT 700 STABLE"), "{untouched}");
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(cluster.servers[1].port).arg("").arg(0).arg(500).arg("KEYS").arg(key_in(SLOT, 1));
    migrate.exec(&mut connection).unwrap();
    let parted = driver(Settings::default()).verify_slots_closed(&topology, &slots()).await.unwrap_err().to_string();
    assert!(parted.contains("--cluster fix") && !parted.contains("STABLE"), "{parted}");
    for ending in [false, true] {
        let job = Job { ending, ..cluster.job(&topology, 0, 3, &[(SLOT, SLOT)]) };
        let Err(DriverError::Incomplete(why)) = cluster.execute(&job).await else { panic!("it was taken over") };
        assert!(why.contains("is migrating the slot to") && !why.contains("STABLE"), "{why}");
        assert_eq!([0, 1, 3].map(|at: usize| cluster.servers[at].keys_in(SLOT)), [3, 1, 0]);
    }
    cluster.ends_damaged("another tool is moving a slot");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_the_target_imported_are_not_closed_in_there_and_the_command_given_brings_the_slot_home() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let job = Job { ending: true, ..cluster.job(&topology, 0, 3, &[(SLOT, SLOT)]) };
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    let (source, third) = (cluster.servers[0].id(), cluster.servers[1].id());
    set(&cluster, 3, "IMPORTING", &source);
    set(&cluster, 0, "MIGRATING", &cluster.servers[3].id());
    let mut migrate = cmd("MIGRATE");
    migrate.arg("127.0.0.1").arg(cluster.servers[3].port).arg("").arg(0).arg(500).arg("KEYS").arg(key_in(SLOT, 1));
    migrate.exec(&mut connection).unwrap();
    for at in [1, 0, 2] {
        set(&cluster, at, "NODE", &third);
    }
    let Err(DriverError::Incomplete(why)) = cluster.execute(&job).await else { panic!("the key could not be reached") };
    assert_eq!(cluster.servers[3].keys_in(SLOT), 1);
    let advice = why.hint.to_string();
    let words: Vec<&str> = advice.split(',').next().unwrap().split_whitespace().collect();
    let given = std::process::Command::new(words[0]).args(&words[1..]).output().unwrap();
    assert!(given.status.success(), "{words:?}: {}", String::from_utf8_lossy(&given.stdout));
    let ended = cluster.execute(&job).await;
    assert!(ended.is_ok() || matches!(ended, Err(DriverError::Failed(_))), "{ended:?}");
    let owner = if cluster.servers[3].keys_in(SLOT) == 1 { 3 } else { 0 };
    assert_eq!(owner == 3, ended.is_ok(), "it has arrived, or is at home");
    cluster.assert_owned(SLOT, owner);
    let value: String = cluster.on_owner(&key_in(SLOT, 1), cmd("GET").arg(key_in(SLOT, 1)));
    assert_eq!(value, "kept");
}

/// The repair claims the slot; its owner hears of it and deletes the keys.
#[tokio::test(flavor = "multi_thread")]
async fn a_repair_takes_no_slot_from_a_node_that_is_not_in_the_table() {
    let cluster = with_a_key_at_the_fourth().await;
    let mut topology = cluster.topology();
    let stranger = cluster.shard(3);
    topology.shards.retain(|shard| shard.id != stranger);
    let topology = Arc::new(topology);
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner: cluster.shard(0) };
    let refused = cluster.execute(&cluster.job_of(&topology, repair)).await;
    let Err(DriverError::Pause(why)) = refused else { panic!("{refused:?}") };
    assert!(why.contains("is not in the topology") && why.contains("reshard"), "{why}");
    cluster.assert_owned(SLOT, 3);
    assert_eq!(cluster.servers[3].keys_in(SLOT), 1);
    // On its way there the slot is as much its own.
    cluster.servers[0].ask(&["CLUSTER", "SETSLOT", &OTHER.to_string(), "MIGRATING", cluster.servers[3].id().as_str()]);
    let repair = ActionKind::RepairSlot { slot: Slot::new(OTHER).unwrap(), owner: cluster.shard(0) };
    let refused = cluster.execute(&cluster.job_of(&topology, repair)).await;
    assert!(matches!(&refused, Err(DriverError::Pause(why)) if why.contains("--cluster fix")), "{refused:?}");
    cluster.servers[0].ask(&["CLUSTER", "SETSLOT", &OTHER.to_string(), "STABLE"]);
}

/// It has the key on its disk, and would delete it as soon as it starts and hears of the claim.
#[tokio::test(flavor = "multi_thread")]
async fn a_repair_takes_no_slot_from_a_node_that_is_down_and_not_in_the_table() {
    let mut cluster = with_a_key_at_the_fourth().await;
    let mut topology = cluster.topology();
    let (owner, stranger) = (cluster.shard(0), cluster.shard(3));
    topology.shards.retain(|shard| shard.id != stranger);
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner };
    let job = cluster.job_of(&Arc::new(topology), repair);
    cluster.servers[3].ask(&["SAVE"]);
    cluster.servers[3].kill();
    cluster.wait("it is known to be dead", || {
        cluster.servers[..3].iter().all(|server| server.text(&["CLUSTER", "NODES"]).contains("master,fail -"))
    });
    let refused = cluster.execute(&job).await;
    cluster.servers[3].run();
    cluster.assert_owned(SLOT, 3);
    assert_eq!(cluster.servers[3].keys_in(SLOT), 1);
    let Err(DriverError::Pause(why)) = refused else { panic!("{refused:?}") };
    assert!(why.contains("is not in the topology and is down") && why.contains("unreachable-masters"), "{why}");
}

/// By the table it copies the owner, so that it is not asked: it would hear of the claim and delete the keys.
#[tokio::test(flavor = "multi_thread")]
async fn a_repair_takes_no_slot_from_a_master_that_the_table_has_for_a_replica() {
    let cluster = with_a_key_at_the_fourth().await;
    let mut topology = cluster.topology();
    let (owner, astray) = (cluster.shard(0), cluster.shard(3));
    let at = topology.shards.iter().position(|shard| shard.id == astray).unwrap();
    let astray = topology.shards.remove(at).primary;
    topology.shards.iter_mut().find(|shard| shard.id == owner).unwrap().replicas.push(astray);
    let repair = ActionKind::RepairSlot { slot: Slot::new(SLOT).unwrap(), owner };
    let why = cluster.waits(&cluster.job_of(&Arc::new(topology), repair)).await;
    assert!(why.contains("is not the primary of its shard"), "{why}");
    cluster.assert_owned(SLOT, 3);
    assert_eq!(cluster.servers[3].keys_in(SLOT), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_of_nobody_are_not_given_away_from_the_keys_that_are_in_them() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let mut connection = cluster.servers[0].connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg("kept").exec(&mut connection).unwrap();
    for server in &cluster.servers {
        server.ask(&["CLUSTER", "DELSLOTS", &SLOT.to_string(), &OTHER.to_string()]);
    }
    let assign = |slot: u16, to: usize| {
        let ranges = vec![SlotRange::single(Slot::new(slot).unwrap())];
        cluster.job_of(&topology, ActionKind::AssignSlots { from: None, to: cluster.shard(to), ranges })
    };
    let refused = cluster.execute(&assign(SLOT, 3)).await;
    assert!(matches!(&refused, Err(DriverError::Pause(why)) if why.contains("has keys in slot 700")), "{refused:?}");
    cluster.execute(&assign(OTHER, 3)).await.unwrap();
    cluster.execute(&assign(SLOT, 0)).await.unwrap();
    let value: String = cluster.on_owner(&key_in(SLOT, 1), cmd("GET").arg(key_in(SLOT, 1)));
    assert_eq!(value, "kept");
}

/// As after a restore from before it was drained and removed.
#[tokio::test(flavor = "multi_thread")]
async fn a_move_from_a_server_that_was_removed_since_ends() {
    let mut cluster = Cluster::start(3, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let job = Job { ending: true, ..cluster.job(&topology, 3, 0, &[(SLOT, SLOT)]) };
    let gone = cluster.servers[3].id();
    cluster.servers[3].kill();
    for server in &cluster.servers[..3] {
        server.ask(&["CLUSTER", "FORGET", gone.as_str()]);
    }
    let ended = cluster.execute(&job).await;
    assert!(matches!(ended, Err(DriverError::Failed(_))), "{ended:?}");
    cluster.assert_owned(SLOT, 0);
}

/// The same where their processes run on: they know nobody, and take no command that names another. Who was removed by this program has
/// another id since, and who was by redis-cli the one it had.
#[tokio::test(flavor = "multi_thread")]
async fn moves_from_servers_that_were_removed_since_and_run_end() {
    let mut cluster = Cluster::start(3, 2, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let job = |at, slot| Job { ending: true, ..cluster.job(&topology, at, 0, &[(slot, slot)]) };
    let (by_hand, removed) = (job(3, SLOT), job(4, OTHER));
    for (at, how) in [(3, "SOFT"), (4, "HARD")] {
        let gone = cluster.servers[at].id();
        cluster.servers[at].ask(&["CLUSTER", "RESET", how]);
        for server in &cluster.servers[..3] {
            server.ask(&["CLUSTER", "FORGET", gone.as_str()]);
        }
    }
    let (by_hand, removed) = futures::join!(cluster.execute(&by_hand), cluster.execute(&removed));
    for (ended, told) in [(by_hand, "do not know each other"), (removed, "unexpected node id")] {
        assert!(matches!(&ended, Err(DriverError::Failed(why)) if why.contains(told)), "{told}: {ended:?}");
    }
    // They say of themselves that nobody owns anything.
    for server in &mut cluster.servers[3..] {
        server.kill();
    }
    cluster.assert_owned(SLOT, 0);
    cluster.assert_owned(OTHER, 0);
}
