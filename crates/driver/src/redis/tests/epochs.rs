//! Tests of config epochs. The node with the highest epoch wins a contested slot, but a node that raises its epoch can
//! exceed only the epochs that it has heard of.

use std::sync::Arc;

use redis::cmd;
use slotkeeper_core::domain::{Moving, Remedy, Serving, Slot, SlotRange, Topology};

use super::fixture::{Cluster, Server, driver, key_in};
use crate::redis::RedisSettings;
use crate::redis::hints::for_open_slot;
use crate::{Driver as _, DriverError, Job};

const SLOT: u16 = 700;

fn epoch(server: &Server) -> u64 {
    server.view().myself().unwrap().config_epoch
}

/// The target must claim the slot with a higher config epoch than the source's. Otherwise a delayed message from the
/// source could override the claim.
#[tokio::test(flavor = "multi_thread")]
async fn target_epoch_exceeds_unannounced_source_epoch() {
    let cluster = Cluster::start(2, 1, 0, &[]);
    let topology = Arc::new(cluster.topology());
    for (from, to) in [(0, 1), (1, 0)] {
        let before = epoch(&cluster.servers[from]);
        cluster.servers[from].call(&["CLUSTER", "BUMPEPOCH"]);
        let claimed = epoch(&cluster.servers[from]);
        cluster.execute(&cluster.job(&topology, from, to, &[(SLOT, SLOT)])).await.unwrap();
        assert!(epoch(&cluster.servers[to]) > claimed, "{claimed} after {before}");
    }
    cluster.assert_owned(SLOT, 0);
}

/// Each completed import raises the target's config epoch for all its slots, including one that a rollback is moving
/// back to the source. The target could then win that slot again, and the source would delete its keys.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_waits_while_target_imports_other_slots() {
    let cluster = Cluster::start(3, 0, 0, &[]);
    let topology = Arc::new(cluster.topology());
    let [source, target, third] = [0, 1, 2].map(|index| &cluster.servers[index]);
    let open = |slot: &str, from: &Server| {
        target.call(&["CLUSTER", "SETSLOT", slot, "IMPORTING", from.id().as_str()]);
        from.call(&["CLUSTER", "SETSLOT", slot, "MIGRATING", target.id().as_str()]);
    };
    // An oversized key blocks the first slot, so the second slot is migrated and then rolled back.
    let mut connection = source.connect().unwrap();
    cmd("SET").arg(key_in(SLOT, 1)).arg(vec![7_u8; 3 << 20]).exec(&mut connection).unwrap();
    cmd("SET").arg(key_in(SLOT + 1, 1)).arg("kept").exec(&mut connection).unwrap();
    open("700", source);
    open("701", source);
    open("16000", third);
    let mut job = cluster.job(&topology, 0, 1, &[(SLOT, SLOT + 1)]);
    job.ending = true;
    let driver = driver(RedisSettings { big_key_bytes: 1 << 20, ..RedisSettings::default() });
    let mut run = driver.execute(&job);
    let message = tokio::select! {
        result = &mut run => panic!("{result:?}"),
        () = job.progress.changed() => job.progress.first_waiting().unwrap().1,
    };
    assert!(message.contains("slot 701: ") && message.contains("has slot 16000 open"), "{message}");
    assert!(message.contains("propose a repair"), "{message}");
    let owner = target.view().owner(Slot::new(SLOT + 1).unwrap()).map(|owner| owner.id.clone());
    assert_eq!(owner, Some(target.id()));
    for server in [target, third] {
        server.call(&["CLUSTER", "SETSLOT", "16000", "STABLE"]);
    }
    let result = run.await;
    assert!(matches!(&result, Err(DriverError::Failed(reason)) if reason.contains("more than")), "{result:?}");
    for slot in [SLOT, SLOT + 1] {
        cluster.assert_owned(slot, 0);
        assert_eq!((source.keys_in(slot), target.keys_in(slot)), (1, 0), "slot {slot}");
    }
    // The remedy must not suggest closing a slot that another action is migrating.
    let other = Slot::new(16000).unwrap();
    let (from, to) = (cluster.shard(2), cluster.shard(1));
    let moving = vec![Moving { range: SlotRange::single(other), from, to, serving: Serving::From }];
    let job = Job { topology: Arc::new(Topology { moving, ..(*topology).clone() }), ..job };
    assert_eq!(for_open_slot(&job, other), Some(Remedy::InspectMove(other)));
}
