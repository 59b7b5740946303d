//! Claims to slots: the newest wins, by a number that every server raises above those it has heard of.

use std::sync::Arc;

use redis::cmd;

use super::fixture::{Cluster, Server, driver, key_in};
use crate::domain::{Moving, Serving, Slot, SlotRange, Topology};
use crate::driver::redis::Settings;
use crate::driver::redis::hints::for_open_slot;
use crate::driver::{Driver as _, DriverError, Job};

const SLOT: u16 = 700;

fn epoch(server: &Server) -> u64 {
    server.view().myself().unwrap().config_epoch
}

/// Older or as old, what the source said before would win against it wherever it arrives later.
#[tokio::test(flavor = "multi_thread")]
async fn the_new_owners_claim_is_newer_than_one_that_it_had_not_heard_of() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    for (from, to) in [(0, 1), (1, 0)] {
        let before = epoch(&cluster.servers[from]);
        cluster.servers[from].ask(&["CLUSTER", "BUMPEPOCH"]);
        let claimed = epoch(&cluster.servers[from]);
        cluster.execute(&cluster.job(&topology, from, to, &[(SLOT, SLOT)])).await.unwrap();
        assert!(epoch(&cluster.servers[to]) > claimed, "{claimed} after {before}");
    }
    cluster.assert_owned(SLOT, 0);
}

/// With each slot that it takes it claims anew what it is giving back: that could win, and the owner before drop the slot with its keys.
#[tokio::test(flavor = "multi_thread")]
async fn a_target_gives_nothing_back_while_it_takes_slots_of_others() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let [source, target, third] = [0, 1, 2].map(|at| &cluster.servers[at]);
    let open = |slot: &str, from: &Server| {
        target.ask(&["CLUSTER", "SETSLOT", slot, "IMPORTING", from.id().as_str()]);
        from.ask(&["CLUSTER", "SETSLOT", slot, "MIGRATING", target.id().as_str()]);
    };
    // One slot has a key that may not go, so that the other, which arrives, is taken back with it.
    let mut connection = source.connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg(vec![7_u8; 3 << 20]).exec(&mut connection).unwrap();
    cmd("SET").arg(key_in(SLOT + 1, 1)).arg("kept").exec(&mut connection).unwrap();
    open("700", source);
    open("16000", third);
    let mut job = cluster.job(&topology, 0, 1, &[(SLOT, SLOT + 1)]);
    job.ending = true;
    let driver = driver(Settings { big_key_bytes: 1 << 20, ..Settings::default() });
    let mut run = driver.execute(&job);
    let told = tokio::select! {
        done = &mut run => panic!("{done:?}"),
        () = job.progress.changed() => job.progress.first_waiting().unwrap().1,
    };
    assert!(told.contains("slot 701: ") && told.contains("has slot 16000 open"), "{told}");
    let closed = format!("redis-cli -h 127.0.0.1 -p {} CLUSTER SETSLOT 16000 STABLE", target.port);
    assert!(told.contains(&closed), "{told}");
    let owner = target.view().owner(Slot::new(SLOT + 1).unwrap()).map(|owner| owner.id.clone());
    assert_eq!(owner, Some(target.id()));
    for server in [target, third] {
        server.ask(&["CLUSTER", "SETSLOT", "16000", "STABLE"]);
    }
    let done = run.await;
    assert!(matches!(&done, Err(DriverError::Failed(why)) if why.contains("more than")), "{done:?}");
    for slot in [SLOT, SLOT + 1] {
        cluster.assert_owned(slot, 0);
        assert_eq!((source.keys_in(slot), target.keys_in(slot)), (1, 0), "slot {slot}");
    }
    // What another action moves is not to be closed by hand.
    let other = Slot::new(16000).unwrap();
    let (from, to) = (cluster.shard(2), cluster.shard(1));
    let moving = vec![Moving { range: SlotRange::single(other), from, to, serving: Serving::From }];
    let job = Job { topology: Arc::new(Topology { moving, ..(*topology).clone() }), ..job };
    let advice = for_open_slot(&job, &topology.shards[0].primary, other).to_string();
    assert!(advice.contains("rollout show") && !advice.contains("STABLE"), "{advice}");
}
