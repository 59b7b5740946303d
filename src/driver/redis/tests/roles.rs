//! Actions other than moves, what is verified, and who is shut out.

use std::sync::Arc;

use redis::cmd;

use super::fixture::{Cluster, driver, key_in};
use crate::domain::{ActionKind, Slot, SlotRange};
use crate::driver::redis::{Credentials, Failpoints, Secret, Settings};
use crate::driver::{Direction, Driver as _, DriverError, Lease, Reason};
use crate::test_support::{Flavor, test_on};

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

fn ranges(first: u16, last: u16) -> Vec<SlotRange> {
    vec![SlotRange::new(slot(first), slot(last)).unwrap()]
}

async fn a_replica_is_promoted_and_follows_again(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (3, 0, 1), &[]);
    let topology = Arc::new(cluster.topology());
    let driver = driver(Settings::default());
    driver.verify(&topology).await.unwrap();
    let (primary, replica) = (cluster.servers[1].id(), cluster.servers[4].id());
    let promote = ActionKind::Promote { shard: cluster.shard(1), from: primary.clone(), to: replica.clone() };
    let mut job = cluster.job_of(&topology, promote);
    driver.execute(&job).await.unwrap();
    assert!(cluster.servers[4].is_master());
    driver.execute(&job).await.unwrap();
    driver.verify(&topology).await.unwrap();
    // A move finds the new primary by itself.
    cmd("SET").arg(key_in(6000, 1)).arg(1).exec(&mut cluster.servers[4].connect().unwrap()).unwrap();
    driver.execute(&cluster.job(&topology, 1, 2, &[(6000, 6000)])).await.unwrap();
    cluster.assert_owned(6000, 2);
    job.direction = Direction::Back;
    driver.execute(&job).await.unwrap();
    assert!(cluster.servers[1].is_master() && !cluster.servers[4].is_master());
    // Its replica goes to another shard.
    let follow = ActionKind::SetReplicaOf { node: replica, shard: cluster.shard(0) };
    driver.execute(&cluster.job_of(&topology, follow)).await.unwrap();
    assert!(
        cluster.servers[4].text(&["INFO", "replication"]).contains(&format!("master_port:{}", cluster.servers[0].port))
    );
    let follow = ActionKind::SetReplicaOf { node: primary, shard: cluster.shard(0) };
    let refused = driver.execute(&cluster.job_of(&topology, follow)).await;
    assert!(matches!(&refused, Err(DriverError::Failed(why)) if why.contains("owns slots")), "{refused:?}");
}
test_on!(a_replica_is_promoted_and_follows_again: redis7, redis8, valkey);

/// Redis promotes it by force whatever it has: so it did, and acknowledged keys were gone.
async fn a_replica_that_had_lost_its_primary_takes_over_by_force_only_where_that_is_acknowledged(flavor: Flavor) {
    let mut cluster = Cluster::start_of(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    let (primary, replica) = (cluster.servers[1].id(), cluster.servers[4].id());
    let promote = ActionKind::Promote { shard: cluster.shard(1), from: primary, to: replica };
    let mut job = cluster.job_of(&topology, promote);
    cluster.servers[4].ask(&["CONFIG", "SET", "masteruser", "nobody"]);
    cluster.servers[4].ask(&["CONFIG", "SET", "masterauth", "wrong"]);
    cluster.servers[1].ask(&["CLIENT", "KILL", "TYPE", "replica"]);
    cluster.wait("the link has been down for some seconds", || {
        let info = cluster.servers[4].text(&["INFO", "replication"]);
        ["6", "7", "8"].iter().any(|since| info.contains(&format!("master_link_down_since_seconds:{since}")))
    });
    cluster.servers[1].kill();
    cluster.wait("it is known to be dead", || {
        [0, 2].iter().all(|other: &usize| cluster.servers[*other].text(&["CLUSTER", "NODES"]).contains("master,fail,"))
    });
    // That slots of another shard are given up says nothing of this one.
    job.acks = Arc::new(["data-loss".to_owned()].into());
    let refused = driver(Settings::default()).execute(&job).await;
    let says = |why: &Reason| {
        why.contains("cannot force a failover")
            && why.contains("the replica missed the last ")
            && why.contains("; hint: restart ")
    };
    assert!(matches!(&refused, Err(DriverError::Failed(why)) if says(why)), "{refused:?}");
    assert!(!cluster.servers[4].is_master());
    job.acks = Arc::new(["stale-replica".to_owned()].into());
    driver(Settings::default()).execute(&job).await.unwrap();
    assert!(cluster.servers[4].is_master());
}
test_on!(a_replica_that_had_lost_its_primary_takes_over_by_force_only_where_that_is_acknowledged: redis7, redis8, valkey);

async fn slots_of_nobody_and_of_a_lost_shard_get_an_owner(flavor: Flavor) {
    let mut cluster = Cluster::start_of(&flavor.binary(), (4, 0, 0), &["--cluster-require-full-coverage", "no"]);
    let topology = Arc::new(cluster.topology());
    for server in &cluster.servers {
        server.ask(&["CLUSTER", "DELSLOTS", "5", "6"]);
    }
    let (lost, to) = (cluster.shard(3), cluster.shard(2));
    let assign = ActionKind::AssignSlots { from: None, to: to.clone(), ranges: ranges(5, 6) };
    driver(Settings::default()).execute(&cluster.job_of(&topology, assign)).await.unwrap();
    cluster.assert_owned(5, 2);
    let assign = ActionKind::AssignSlots { from: Some(lost), to, ranges: ranges(12288, 16383) };
    let job = cluster.job_of(&topology, assign);
    // It has come back since it was given up: what clients write there would go with its slots.
    let refused = driver(Settings::default()).execute(&job).await;
    assert!(matches!(&refused, Err(DriverError::Abort(why)) if why.contains("is running again")), "{refused:?}");
    cluster.assert_owned(12288, 3);
    cluster.servers[3].kill();
    cluster.wait("it is known to be dead", || {
        cluster.masters().all(|server| server.text(&["CLUSTER", "NODES"]).contains("fail -"))
    });
    driver(Settings::default()).execute(&job).await.unwrap();
    // It comes back after its slots were claimed: the table must not give them to it again.
    cluster.servers[3].run();
    driver(Settings::default()).execute(&job).await.unwrap();
    cluster.assert_owned(12288, 2);
    cluster.assert_owned(16383, 2);
}
test_on!(slots_of_nobody_and_of_a_lost_shard_get_an_owner: redis7, redis8, valkey);

/// It would copy the new owner of its slots, and drop what nobody else has.
async fn the_slots_of_a_lost_shard_are_not_given_away_once_its_replica_is_back(flavor: Flavor) {
    let mut cluster = Cluster::start_of(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    cmd("SET").arg(key_in(700, 1)).arg(1).exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
    cluster.settle_replicas(0);
    cluster.servers[3].ask(&["SAVE"]);
    let (from, to) = (Some(cluster.shard(0)), cluster.shard(1));
    let job = cluster.job_of(&topology, ActionKind::AssignSlots { from, to, ranges: ranges(0, 5460) });
    for at in [3, 0] {
        cluster.servers[at].kill();
    }
    cluster.wait("the primary is known to be dead", || {
        [1, 2].iter().all(|other: &usize| cluster.servers[*other].text(&["CLUSTER", "NODES"]).contains("master,fail,"))
    });
    cluster.servers[3].run();
    let refused = cluster.execute(&job).await;
    assert!(matches!(&refused, Err(DriverError::Abort(why)) if why.contains("is running again")), "{refused:?}");
    assert_eq!(cluster.servers[3].keys_in(700), 1);
    cluster.ends_damaged("a primary is dead, and nobody takes over");
}
test_on!(the_slots_of_a_lost_shard_are_not_given_away_once_its_replica_is_back: redis7, redis8, valkey);

/// It has dropped what it had of its old shard: where the table says afterwards that it copies that, it must.
async fn a_replica_that_cannot_copy_another_shard_goes_back_when_the_rollout_ends(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (3, 0, 1), &[]);
    let topology = Arc::new(cluster.topology());
    cluster.servers[0].ask(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    let follow = ActionKind::SetReplicaOf { node: cluster.servers[4].id(), shard: cluster.shard(0) };
    let mut job = cluster.job_of(&topology, follow);
    job.ending = true;
    let refused = driver(Settings::default()).execute(&job).await;
    assert!(
        matches!(&refused, Err(DriverError::Failed(why)) if why.contains("did not become a replica")),
        "{refused:?}"
    );
    let its_own = format!("master_port:{}", cluster.servers[1].port);
    assert!(cluster.servers[4].text(&["INFO", "replication"]).contains(&its_own));
    cluster.settle();
}
test_on!(a_replica_that_cannot_copy_another_shard_goes_back_when_the_rollout_ends: redis7, redis8, valkey);

/// Redis would let it go, and with it all that is left of its shard.
async fn a_replica_whose_primary_died_stays_and_takes_over_before_it_may_copy_another_shard(flavor: Flavor) {
    let mut cluster = Cluster::start_of(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    for number in 0..20 {
        cmd("SET").arg(key_in(6000, number)).arg(1).exec(&mut cluster.servers[1].connect().unwrap()).unwrap();
    }
    cluster.settle_replicas(1);
    cluster.servers[1].kill();
    let follow = ActionKind::SetReplicaOf { node: cluster.servers[4].id(), shard: cluster.shard(0) };
    let mut job = cluster.job_of(&topology, follow);
    job.ending = true;
    let stays = cluster.execute(&job).await;
    let is_told =
        |why: &Reason| why.contains("may have the last copy of its shard") && why.contains("; hint: start the node");
    assert!(matches!(&stays, Err(DriverError::Failed(why)) if is_told(why)), "{stays:?}");
    let (_, told) = job.progress.first_waiting().unwrap();
    assert!(is_told(&told), "{told}");
    cluster.servers[4].ask(&["CONFIG", "SET", "cluster-replica-no-failover", "no"]);
    cluster.wait("it takes over", || cluster.servers[4].is_master());
    let leads = cluster.execute(&job).await;
    assert!(matches!(&leads, Err(DriverError::Failed(why)) if why.contains("owns slots")), "{leads:?}");
    assert_eq!(cluster.servers[4].keys_in(6000), 20);
}
test_on!(a_replica_whose_primary_died_stays_and_takes_over_before_it_may_copy_another_shard: redis7, redis8, valkey);

/// Nothing is lost there with it: it has the data of its old shard still.
async fn a_replica_goes_home_from_a_dead_primary_that_it_never_came_to_copy(flavor: Flavor) {
    let mut cluster = Cluster::start_of(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    let home = ActionKind::SetReplicaOf { node: cluster.servers[4].id(), shard: cluster.shard(1) };
    cluster.servers[0].ask(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    cluster.servers[4].ask(&["CLUSTER", "REPLICATE", cluster.servers[0].id().as_str()]);
    cluster.servers[0].kill();
    cluster.execute(&cluster.job_of(&topology, home)).await.unwrap();
    let its_own = format!("master_port:{}", cluster.servers[1].port);
    assert!(cluster.servers[4].text(&["INFO", "replication"]).contains(&its_own));
    cluster.servers[0].run();
    cluster.settle();
}
test_on!(a_replica_goes_home_from_a_dead_primary_that_it_never_came_to_copy: redis7, redis8, valkey);

/// It would take over from the primary that it copies, which runs.
async fn a_replica_that_copies_another_shard_is_not_promoted_by_force(flavor: Flavor) {
    let mut cluster = Cluster::start_of(&flavor.binary(), (3, 0, 1), &["--cluster-replica-no-failover", "yes"]);
    let topology = Arc::new(cluster.topology());
    let (primary, replica) = (cluster.servers[1].id(), cluster.servers[4].id());
    let promote = ActionKind::Promote { shard: cluster.shard(1), from: primary, to: replica };
    let job = cluster.job_of(&topology, promote);
    cluster.servers[4].ask(&["CLUSTER", "REPLICATE", cluster.servers[0].id().as_str()]);
    cluster.settle();
    cluster.servers[1].kill();
    cluster.wait("it is known to be dead", || {
        [0, 2].iter().all(|other: &usize| cluster.servers[*other].text(&["CLUSTER", "NODES"]).contains("master,fail,"))
    });
    let told = tokio::select! {
        done = cluster.execute(&job) => panic!("{done:?}"),
        () = job.progress.changed() => job.progress.first_waiting().unwrap().1,
    };
    assert!(told.contains("the node is not a replica of "), "{told}");
    assert!(cluster.servers[0].is_master() && !cluster.servers[4].is_master());
    cluster.servers[1].run();
    cluster.settle();
}
test_on!(a_replica_that_copies_another_shard_is_not_promoted_by_force: redis7, redis8, valkey);

/// A table that calls it a replica does not make it one: clients would find none of the shard's keys.
async fn a_master_without_slots_is_no_new_primary(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (3, 1, 0), &[]);
    let mut topology = cluster.topology();
    let at = topology.shards.iter().position(|shard| shard.primary.id == cluster.servers[3].id()).unwrap();
    let empty = topology.shards.remove(at).primary;
    let shard = topology.shards.iter_mut().find(|shard| shard.primary.id == cluster.servers[1].id()).unwrap();
    shard.replicas.push(empty.clone());
    let promote = ActionKind::Promote { shard: shard.id.clone(), from: shard.primary.id.clone(), to: empty.id };
    let refused = driver(Settings::default()).execute(&cluster.job_of(&Arc::new(topology), promote)).await;
    assert!(matches!(&refused, Err(DriverError::Failed(why)) if why.contains("primary without slots")), "{refused:?}");
}
test_on!(a_master_without_slots_is_no_new_primary: redis7, redis8, valkey);

/// With Redis' own settings a server that has given away its last slot copies whoever got it: nobody is left to be asked.
async fn a_slot_is_repaired_though_an_empty_shard_has_become_a_replica(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (3, 1, 0), &[]);
    let topology = Arc::new(cluster.topology());
    let repair = ActionKind::RepairSlot { slot: slot(5), owner: cluster.shard(0) };
    let job = cluster.job_of(&topology, repair);
    let (owner, other) = (cluster.servers[0].id(), cluster.servers[1].id());
    cluster.servers[3].ask(&["CLUSTER", "REPLICATE", owner.as_str()]);
    cluster.wait("everybody knows whom it copies", || {
        let copies = format!("slave {owner}");
        cluster.servers.iter().all(|server| server.text(&["CLUSTER", "NODES"]).contains(&copies))
    });
    cluster.servers[0].ask(&["CLUSTER", "SETSLOT", "5", "MIGRATING", other.as_str()]);
    driver(Settings::default()).execute(&job).await.unwrap();
    assert!(cluster.servers[0].view().flag(slot(5)).is_none());
}
test_on!(a_slot_is_repaired_though_an_empty_shard_has_become_a_replica: redis7, redis8, valkey);

async fn a_slot_that_several_have_is_brought_to_one(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (3, 0, 0), &[]);
    let topology = Arc::new(cluster.topology());
    let [first, second, third] = [0, 1, 2].map(|at| &cluster.servers[at]);
    let set = |at: &super::fixture::Server, what: &[&str]| at.ask(&[&["CLUSTER", "SETSLOT", "800"], what].concat());
    cmd("SET").arg(key_in(800, 1)).arg("mine").exec(&mut first.connect().unwrap()).unwrap();
    // Open from the owner to one, and imported by another, which has a key.
    set(first, &["MIGRATING", second.id().as_str()]);
    set(third, &["IMPORTING", first.id().as_str()]);
    let mut connection = third.connect().unwrap();
    cmd("ASKING").exec(&mut connection).unwrap();
    cmd("SET").arg(key_in(800, 2)).arg("theirs").exec(&mut connection).unwrap();
    let driver = driver(Settings::default());
    let doubt = driver.verify(&topology).await;
    assert!(matches!(&doubt, Err(DriverError::Retry(why)) if why.contains("slot 800 open")), "{doubt:?}");
    for owner in [1, 0, 2] {
        let repair = ActionKind::RepairSlot { slot: slot(800), owner: cluster.shard(owner) };
        driver.execute(&cluster.job_of(&topology, repair)).await.unwrap();
        cluster.assert_owned(800, owner);
        assert_eq!(cluster.servers[owner].keys_in(800), 2);
        assert_eq!(cluster.servers.iter().map(|server| server.keys_in(800)).sum::<i64>(), 2);
    }
    let doubt = driver.verify(&topology).await;
    assert!(matches!(&doubt, Err(DriverError::Retry(why)) if why.contains("owns slot 800")), "{doubt:?}");
}
test_on!(a_slot_that_several_have_is_brought_to_one: redis7, redis8, valkey);

async fn a_deposed_leader_is_refused(flavor: Flavor) {
    let mut cluster = Cluster::start_of(&flavor.binary(), (2, 0, 0), &[]);
    for server in &cluster.servers {
        server.ask(&["ACL", "SETUSER", "admin", "on", ">canary", "~*", "&*", "+@all"]);
    }
    let topology = Arc::new(cluster.topology());
    let admin = Credentials { username: Some("admin".to_owned()), password: Secret::new("canary") };
    let settings = Settings { credentials: Some(admin), fence_with_acl: true, ..Settings::default() };
    let (old, new) = (driver(settings.clone()), driver(settings));
    let lease = |term| Lease::new(term, || true);
    old.fence(&cluster.name, &topology, &lease(4)).await.unwrap();
    for number in 0..20 {
        cmd("SET").arg(key_in(900, number)).arg(1).exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
    }
    let job = |first, last| cluster.job(&topology, 0, 1, &[(first, last)]);
    old.execute(&job(900, 900)).await.unwrap();
    assert_eq!(cluster.servers[1].keys_in(900), 20);
    let whose = cluster.servers[0].text(&["CLIENT", "LIST"]);
    assert!(whose.contains("user=slotkeeper-live-t4"), "{whose}");
    new.fence(&cluster.name, &topology, &lease(5)).await.unwrap();
    new.execute(&job(901, 901)).await.unwrap();
    // What the old leader still sends has no effect; nor does it let itself in again.
    let refused = old.execute(&job(902, 902)).await;
    assert!(refused.is_err(), "{refused:?}");
    cluster.assert_owned(902, 0);
    let refused = old.fence(&cluster.name, &topology, &lease(4)).await;
    assert!(matches!(refused, Err(DriverError::Retry(_))), "{refused:?}");
    let users = format!("{:?}", cluster.servers[0].ask(&["ACL", "USERS"]));
    assert!(!users.contains("t4"), "{users}");
    // A server that lost its users with a restart lets the leader in again.
    cluster.servers[1].kill();
    cluster.servers[1].run();
    cluster.servers[1].ask(&["ACL", "SETUSER", "admin", "on", ">canary", "~*", "&*", "+@all"]);
    cluster.settle();
    let job = cluster.job(&topology, 0, 1, &[(903, 903)]);
    new.execute(&job).await.unwrap();
    cluster.assert_owned(903, 1);
    new.step_down();
}
test_on!(a_deposed_leader_is_refused: redis7, redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn with_a_fence_an_end_that_dies_in_the_middle_lets_the_leader_in_again() {
    // The administrator stands in the configuration; the user of the term goes with the process.
    let all = "--appendonly yes --appendfsync always --user admin on >canary ~* &* +@all";
    let all: Vec<&str> = all.split(' ').collect();
    for which in [0, 1] {
        let mut cluster = Cluster::start(2, 0, 0, &all);
        let topology = Arc::new(cluster.topology());
        for slot in 100..110 {
            for number in 0..20 {
                let key = key_in(slot, number);
                cmd("SET").arg(key).arg(number).exec(&mut cluster.servers[0].connect().unwrap()).unwrap();
            }
        }
        let admin = Credentials { username: Some("admin".to_owned()), password: Secret::new("canary") };
        let (reached, place_reached) = std::sync::mpsc::channel::<()>();
        let (go, gone) = std::sync::mpsc::channel::<()>();
        let (once, gone) = (std::sync::Once::new(), std::sync::Mutex::new(gone));
        let failpoints = Failpoints::new(move |place| {
            if place == "before-drain" {
                once.call_once(|| {
                    reached.send(()).unwrap();
                    gone.lock().unwrap().recv().unwrap();
                });
            }
            Box::pin(std::future::ready(()))
        });
        let settings = Settings { credentials: Some(admin), fence_with_acl: true, failpoints, ..Settings::default() };
        let driver = driver(settings);
        driver.fence(&cluster.name, &topology, &Lease::new(7, || true)).await.unwrap();
        let mut job = cluster.job(&topology, 0, 1, &[(100, 109)]);
        job.lease = Lease::new(7, || true);
        let moving = tokio::spawn(async move { driver.execute(&job).await });
        let cluster = tokio::task::spawn_blocking(move || {
            place_reached.recv().unwrap();
            cluster.servers[which].kill();
            cluster.servers[which].run();
            go.send(()).unwrap();
            cluster
        })
        .await
        .unwrap();
        moving.await.unwrap().unwrap();
        for slot in 100..110 {
            cluster.assert_owned(slot, 1);
            assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[1].keys_in(slot)), (0, 20), "{which}");
        }
        let users = cluster.servers[which].ask(&["ACL", "USERS"]);
        assert!(format!("{users:?}").contains("slotkeeper-live-t7"), "{users:?}");
    }
}
