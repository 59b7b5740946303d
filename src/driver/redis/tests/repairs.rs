//! Slots that another tool has moved half way come home with all their keys.

use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use tokio::time::sleep;

use super::fixture::{Cluster, driver, key_in};
use super::network_latency::{assert_whole, names, repair};
use crate::domain::{ActionKind, Slot, SlotRange};
use crate::driver::redis::{Failpoints, Settings};
use crate::driver::{Driver as _, DriverError, Job};
use crate::test_support::{Flavor, test_on};

const SLOT: u16 = 700;
const OTHER: u16 = 701;

fn set(cluster: &Cluster, at: usize, slot: u16, what: &str, other: usize) {
    let other = cluster.servers[other].id();
    cluster.servers[at].ask(&["CLUSTER", "SETSLOT", &slot.to_string(), what, other.as_str()]);
}

/// Has a server import a slot of the first one, with so many keys.
fn import(cluster: &Cluster, at: usize, slot: u16, keys: usize) {
    set(cluster, at, slot, "IMPORTING", 0);
    let mut connection = cluster.servers[at].connect().unwrap();
    for (number, name) in names(slot, 0..keys).into_iter().enumerate() {
        cmd("ASKING").exec(&mut connection).unwrap();
        cmd("SET").arg(name).arg(number).exec(&mut connection).unwrap();
    }
}

/// Redis' default: a server that hears that its last slot is another's makes itself a replica of that one, and its keys are gone.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_last_slot_goes_home_keeps_what_it_imports_until_that_is_home() {
    const KEYS: usize = 600;
    let cluster = Arc::new(Cluster::start(3, 1, 0, &["--cluster-allow-replica-migration", "yes"]));
    let topology = Arc::new(cluster.topology());
    cluster.execute(&cluster.job(&topology, 0, 3, &[(SLOT, SLOT)])).await.unwrap();
    import(&cluster, 3, OTHER, KEYS);
    set(&cluster, 0, OTHER, "MIGRATING", 3);
    let (there, home) = (Arc::clone(&cluster), cluster.servers[0].id());
    let failpoints = Failpoints::new(move |place| {
        let (there, home) = (Arc::clone(&there), home.clone());
        Box::pin(async move {
            // Some of the keys have come. Its last slot, which has none, goes before the others do.
            let owns = || there.servers[3].view().owner(Slot::at(SLOT.into())).is_none_or(|owner| owner.id != home);
            while place == "in-drain" && owns() {
                sleep(Duration::from_millis(20)).await;
            }
        })
    });
    let driver = driver(Settings { failpoints, ..Settings::default() });
    let [last, half] = [SLOT, OTHER].map(|slot| repair(&cluster, &topology, slot, 0));
    futures::try_join!(driver.execute(&last), driver.execute(&half)).unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_whole(&cluster, OTHER, 0, KEYS);
}

/// Its owner serves none of them any more once it has closed the slot.
#[tokio::test(flavor = "multi_thread")]
async fn keys_above_the_limit_that_another_tool_has_moved_come_home_with_the_repair() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    import(&cluster, 1, SLOT, 1);
    set(&cluster, 0, SLOT, "MIGRATING", 1);
    let mut there = cluster.servers[1].connect().unwrap();
    cmd("ASKING").exec(&mut there).unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg(vec![7_u8; 3 << 20]).exec(&mut there).unwrap();
    let job = repair(&cluster, &Arc::new(cluster.topology()), SLOT, 0);
    driver(Settings { big_key_bytes: 1 << 20, ..Settings::default() }).execute(&job).await.unwrap();
    cluster.assert_owned(SLOT, 0);
    assert_eq!([0, 1].map(|at: usize| cluster.servers[at].keys_in(SLOT)), [2, 0]);
}

/// Its owner closes the slot to fetch them, and would say that they are not there for as long as nobody has looked.
#[tokio::test(flavor = "multi_thread")]
async fn keys_that_a_stuck_repair_has_not_brought_home_are_served() {
    const KEYS: usize = 20;
    let cluster = Cluster::start(3, 0, 0, &[]);
    let job = repair(&cluster, &Arc::new(cluster.topology()), SLOT, 0);
    import(&cluster, 1, SLOT, KEYS);
    set(&cluster, 0, SLOT, "MIGRATING", 1);
    // It takes no key for want of memory.
    cluster.servers[0].ask(&["CONFIG", "SET", "maxmemory", "1"]);
    let stuck = cluster.execute(&Job { ending: true, ..job.clone() }).await;
    assert!(matches!(&stuck, Err(error) if error.to_string().contains("OOM")), "{stuck:?}");
    let [mut home, mut there] = [0, 1].map(|at: usize| cluster.servers[at].connect().unwrap());
    for (number, name) in names(SLOT, 0..KEYS).iter().enumerate() {
        let mut get = cmd("GET");
        get.arg(name);
        let error = get.query::<Option<usize>>(&mut home).expect_err("it sends clients on");
        assert_eq!(error.code(), Some("ASK"), "{error}");
        cmd("ASKING").exec(&mut there).unwrap();
        assert_eq!(get.query::<Option<usize>>(&mut there).unwrap(), Some(number));
    }
    cluster.servers[0].ask(&["CONFIG", "SET", "maxmemory", "0"]);
    cluster.execute(&job).await.unwrap();
    assert_whole(&cluster, SLOT, 0, KEYS);
}

/// From Redis 8.4 on a server calls a slot empty that it neither owns nor imports, whatever it has of it.
async fn keys_of_a_slot_that_was_closed_before_they_were_home_are_found(flavor: Flavor) {
    let binary = flavor.binary();
    let cluster = Cluster::start_of(&binary, (3, 0, 0), &[]);
    let topology = Arc::new(cluster.topology());
    for slot in [SLOT, OTHER] {
        import(&cluster, 1, slot, 10);
        cluster.servers[1].ask(&["CLUSTER", "SETSLOT", &slot.to_string(), "STABLE"]);
    }
    set(&cluster, 0, SLOT, "MIGRATING", 1);
    cluster.execute(&repair(&cluster, &topology, SLOT, 0)).await.unwrap();
    assert_whole(&cluster, SLOT, 0, 10);

    for server in &cluster.servers {
        server.ask(&["CLUSTER", "DELSLOTS", &OTHER.to_string()]);
    }
    let ranges = vec![SlotRange::single(Slot::at(OTHER.into()))];
    let assign = ActionKind::AssignSlots { from: None, to: cluster.shard(0), ranges };
    let refused = cluster.execute(&cluster.job_of(&topology, assign)).await;
    assert!(matches!(&refused, Err(DriverError::Pause(why)) if why.contains("has keys in slot 701")), "{refused:?}");
    // Nobody owns it, and the table's owner has none of its keys.
    cluster.execute(&repair(&cluster, &topology, OTHER, 0)).await.unwrap();
    assert_whole(&cluster, OTHER, 0, 10);
}
test_on!(keys_of_a_slot_that_was_closed_before_they_were_home_are_found: redis7, redis8);
