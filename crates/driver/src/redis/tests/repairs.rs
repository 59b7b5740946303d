//! Repairs of slots that another tool has partly migrated. A repair returns the slot and all its keys to the owner that
//! the slot table names.

use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use slotkeeper_core::domain::{Ack, ActionKind, Slot, SlotRange};
use slotkeeper_test_support::{Flavor, test_on};
use tokio::time::sleep;

use super::fixture::{Cluster, abort_hiding_keys, driver, key_in};
use super::network_latency::{assert_slot_intact, names, repair};
use crate::redis::{Failpoints, RedisSettings};
use crate::{Driver as _, DriverError};

const SLOT: u16 = 700;
const OTHER: u16 = 701;

fn set_slot(cluster: &Cluster, index: usize, slot: u16, state: &str, other: usize) {
    let other = cluster.servers[other].id();
    cluster.servers[index].call(&["CLUSTER", "SETSLOT", &slot.to_string(), state, other.as_str()]);
}

/// Makes server `index` import a slot from server 0, and writes `keys` keys to it.
fn import(cluster: &Cluster, index: usize, slot: u16, keys: usize) {
    set_slot(cluster, index, slot, "IMPORTING", 0);
    let mut connection = cluster.servers[index].connect().unwrap();
    for (number, name) in names(slot, 0..keys).into_iter().enumerate() {
        cmd("ASKING").exec(&mut connection).unwrap();
        cmd("SET").arg(name).arg(number).exec(&mut connection).unwrap();
    }
}

/// By default, a primary that loses its last slot becomes a replica of the new owner and drops its keys.
#[tokio::test(flavor = "multi_thread")]
async fn repair_keeps_imported_keys_of_node_losing_its_last_slot() {
    const KEYS: usize = 600;
    let cluster = Arc::new(Cluster::start(3, 1, 0, &["--cluster-allow-replica-migration", "yes"]));
    let topology = Arc::new(cluster.topology());
    cluster.execute(&cluster.job(&topology, 0, 3, &[(SLOT, SLOT)])).await.unwrap();
    import(&cluster, 3, OTHER, KEYS);
    set_slot(&cluster, 0, OTHER, "MIGRATING", 3);
    let (shared, owner) = (Arc::clone(&cluster), cluster.servers[0].id());
    let failpoints = Failpoints::new(move |failpoint| {
        let (shared, owner) = (Arc::clone(&shared), owner.clone());
        Box::pin(async move {
            // After the first batch of keys, pause the repair until server 3 has lost `SLOT`, its last slot.
            let owns = || shared.servers[3].view().owner(Slot::at(SLOT.into())).is_none_or(|node| node.id != owner);
            while failpoint == "in-drain" && owns() {
                sleep(Duration::from_millis(20)).await;
            }
        })
    });
    let driver = driver(RedisSettings { failpoints, ..RedisSettings::default() });
    let [last, half] = [SLOT, OTHER].map(|slot| repair(&cluster, &topology, slot, 0));
    futures::try_join!(driver.execute(&last), driver.execute(&half)).unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_slot_intact(&cluster, OTHER, 0, KEYS);
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_opens_no_slot_while_it_waits_for_a_replica() {
    let mut cluster = Cluster::start(3, 0, 1, &[]);
    let job = repair(&cluster, &Arc::new(cluster.topology()), SLOT, 0);
    import(&cluster, 1, SLOT, 20);
    for index in [1, 0, 2] {
        set_slot(&cluster, index, SLOT, "NODE", 1);
    }
    cluster.servers[3].kill_9();
    cluster.skip_final_check("the replica stays down");
    let result = tokio::time::timeout(Duration::from_secs(5), cluster.execute(&job)).await;
    assert!(!matches!(result, Ok(Ok(()))), "the repair must wait for the replica");
    for server in &cluster.servers[..3] {
        let nodes = server.text(&["CLUSTER", "NODES"]);
        assert!(!nodes.contains('['), "{nodes}");
    }
}

/// Keys left on the importing node would be unreachable once the owner closes the slot.
#[tokio::test(flavor = "multi_thread")]
async fn repair_returns_oversized_keys() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    import(&cluster, 1, SLOT, 1);
    set_slot(&cluster, 0, SLOT, "MIGRATING", 1);
    let mut importer = cluster.servers[1].connect().unwrap();
    cmd("ASKING").exec(&mut importer).unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg(vec![7_u8; 3 << 20]).exec(&mut importer).unwrap();
    let job = repair(&cluster, &Arc::new(cluster.topology()), SLOT, 0);
    let driver = driver(RedisSettings { big_key_bytes: 1 << 20, ..RedisSettings::default() });
    assert!(matches!(driver.execute(&job).await, Err(DriverError::Pause(_))));
    job.progress.set_acks(&[Ack::HiddenKeys].into());
    driver.execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!([0, 1].map(|index: usize| cluster.servers[index].keys_in(SLOT)), [2, 0]);
}

/// The owner clears the slot's `MIGRATING` state to take the keys back. A blocked repair must restore that state, or
/// clients would not find the keys that are still on the importing node.
#[tokio::test(flavor = "multi_thread")]
async fn blocked_repair_keeps_remaining_keys_readable() {
    const KEYS: usize = 20;
    let cluster = Cluster::start(3, 0, 0, &[]);
    let job = repair(&cluster, &Arc::new(cluster.topology()), SLOT, 0);
    import(&cluster, 1, SLOT, KEYS);
    set_slot(&cluster, 0, SLOT, "MIGRATING", 1);
    // Make the owner reject every key with `OOM`.
    cluster.servers[0].call(&["CONFIG", "SET", "maxmemory", "1"]);
    let result = cluster.execute(&abort_hiding_keys(job.clone())).await;
    assert!(matches!(&result, Err(error) if error.to_string().contains("OOM")), "{result:?}");
    let [mut owner, mut importer] = [0, 1].map(|index: usize| cluster.servers[index].connect().unwrap());
    for (number, name) in names(SLOT, 0..KEYS).iter().enumerate() {
        let mut get = cmd("GET");
        get.arg(name);
        let error = get.query::<Option<usize>>(&mut owner).expect_err("the owner redirects clients");
        assert_eq!(error.code(), Some("ASK"), "{error}");
        cmd("ASKING").exec(&mut importer).unwrap();
        assert_eq!(get.query::<Option<usize>>(&mut importer).unwrap(), Some(number));
    }
    cluster.servers[0].call(&["CONFIG", "SET", "maxmemory", "0"]);
    cluster.execute(&job).await.unwrap();
    assert_slot_intact(&cluster, SLOT, 0, KEYS);
}

/// Redis 8.4 and later report 0 keys for a slot that the node neither owns nor imports, even if it has some.
async fn repair_finds_leftover_keys_in_closed_slot(flavor: Flavor) {
    let binary = flavor.binary();
    let cluster = Cluster::start_with(&binary, (3, 0, 0), &[]);
    let topology = Arc::new(cluster.topology());
    for slot in [SLOT, OTHER] {
        import(&cluster, 1, slot, 10);
        cluster.servers[1].call(&["CLUSTER", "SETSLOT", &slot.to_string(), "STABLE"]);
    }
    set_slot(&cluster, 0, SLOT, "MIGRATING", 1);
    cluster.execute(&repair(&cluster, &topology, SLOT, 0)).await.unwrap();
    assert_slot_intact(&cluster, SLOT, 0, 10);

    for server in &cluster.servers {
        server.call(&["CLUSTER", "DELSLOTS", &OTHER.to_string()]);
    }
    let ranges = vec![SlotRange::single(Slot::at(OTHER.into()))];
    let assign = ActionKind::AssignSlots { from: None, to: cluster.shard(0), ranges };
    let result = cluster.execute(&cluster.job_for(&topology, assign)).await;
    assert!(
        matches!(&result, Err(DriverError::Pause(reason)) if reason.contains("has keys in slot 701")),
        "{result:?}"
    );
    // No node claims the slot, and its owner in the slot table has none of its keys.
    cluster.execute(&repair(&cluster, &topology, OTHER, 0)).await.unwrap();
    assert_slot_intact(&cluster, OTHER, 0, 10);
}
test_on!(repair_finds_leftover_keys_in_closed_slot: redis7; matrix: redis8);

#[tokio::test(flavor = "multi_thread")]
async fn repairs_in_opposite_directions_do_not_block_each_other() {
    const KEYS: usize = 3000;
    let cluster = Cluster::start(2, 0, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let moves = [(SLOT, 0, 1), (16_000, 1, 0)];
    for (slot, from, _) in moves {
        let mut set = cmd("MSET");
        for (number, name) in names(slot, 0..KEYS).into_iter().enumerate() {
            set.arg(name).arg(number);
        }
        set.exec(&mut cluster.servers[from].connect().unwrap()).unwrap();
    }
    let driver = driver(RedisSettings::default());
    let [there, back] = moves.map(|(slot, _, to)| repair(&cluster, &topology, slot, to));
    futures::try_join!(driver.execute(&there), driver.execute(&back)).unwrap();
    for (slot, _, to) in moves {
        assert_slot_intact(&cluster, slot, to, KEYS);
        let errors = cluster.servers[to].text(&["INFO", "errorstats"]);
        assert!(!errors.contains("IOERR"), "{errors}");
    }
}
