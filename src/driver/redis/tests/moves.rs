//! Moves in which nobody dies.

use std::sync::Arc;

use redis::cmd;

use super::fixture::{Cluster, driver, key_in};
use crate::domain::Host;
use crate::driver::Driver as _;
use crate::driver::redis::{Credentials, Networks, Secret, Settings};
use crate::test_support::{Flavor, test_on};

/// Writes 26 keys of every type into a slot: twenty strings with names that need care, and one with an end.
pub(super) fn fill_with_every_type(connection: &mut redis::Connection, slot: u16) {
    for number in 0..20 {
        let mut key = key_in(slot, number);
        key.extend(b" \x00\\\xff{}\r\n");
        cmd("SET").arg(&key).arg(format!("{slot}-{number}")).exec(connection).unwrap();
    }
    let key = |number| key_in(slot, number);
    cmd("HSET").arg(key(100)).arg("a").arg(1).arg("b").arg(2).exec(connection).unwrap();
    cmd("RPUSH").arg(key(101)).arg("a").arg("b").exec(connection).unwrap();
    cmd("SADD").arg(key(102)).arg("a").arg(7).exec(connection).unwrap();
    cmd("ZADD").arg(key(103)).arg(1.5).arg("a").exec(connection).unwrap();
    cmd("XADD").arg(key(104)).arg("*").arg("f").arg("v").exec(connection).unwrap();
    cmd("SET").arg(key(105)).arg("soon").arg("PX").arg(600_000).exec(connection).unwrap();
}

async fn slots_move_with_their_keys_whatever_they_are(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (2, 1, 0), &[]);
    let topology = Arc::new(cluster.topology());
    let slots = 100..=163_u16;
    let mut connection = cluster.servers[0].connect().unwrap();
    for slot in slots.clone() {
        fill_with_every_type(&mut connection, slot);
    }
    let job = cluster.job(&topology, 0, 2, &[(100, 163)]);
    cluster.execute(&job).await.unwrap();
    for slot in slots {
        assert_eq!((cluster.servers[0].keys_in(slot), cluster.servers[2].keys_in(slot)), (0, 26), "{slot}");
    }
    let mut connection = cluster.servers[2].connect().unwrap();
    let mut key = key_in(130, 7);
    key.extend(b" \x00\\\xff{}\r\n");
    assert_eq!(cmd("GET").arg(&key).query::<String>(&mut connection).unwrap(), "130-7");
    assert_eq!(cmd("HGET").arg(key_in(100, 100)).arg("b").query::<String>(&mut connection).unwrap(), "2");
    let left: i64 = cmd("PTTL").arg(key_in(163, 105)).query(&mut connection).unwrap();
    assert!((500_000..=600_000).contains(&left), "{left}");
    for slot in [100, 131, 163] {
        cluster.assert_owned(slot, 2);
    }
    // Once more is as good as once.
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(100, 2);
}
test_on!(slots_move_with_their_keys_whatever_they_are: redis7, redis8, valkey);

/// A server that takes slots one by one tells every node of each, and each of those writes its `nodes.conf` and waits for the disk.
async fn a_target_tells_the_cluster_once_of_many_slots(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (2, 1, 0), &[]);
    let told = || {
        let info = cluster.servers[2].text(&["CLUSTER", "INFO"]);
        let count = info.lines().find_map(|line| line.strip_prefix("cluster_stats_messages_pong_sent:"));
        count.map_or(0, |count| count.trim().parse::<u64>().unwrap())
    };
    let (topology, before) = (Arc::new(cluster.topology()), told());
    cluster.execute(&cluster.job(&topology, 0, 2, &[(100, 299)])).await.unwrap();
    // Two others, and what they ask meanwhile.
    let messages = told() - before;
    assert!(messages < 100, "{messages} for 200 slots");
    for slot in [100, 180, 298, 299] {
        cluster.assert_owned(slot, 2);
    }
}
test_on!(a_target_tells_the_cluster_once_of_many_slots: redis7, redis8, valkey);

async fn who_may_run_no_script_moves_slots_as_well(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (2, 0, 0), &[]);
    let mut connection = cluster.servers[0].connect().unwrap();
    fill_with_every_type(&mut connection, 101);
    for server in &cluster.servers {
        server.ask(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all", "-eval", "-acl"]);
    }
    let mover = Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") };
    let settings = Settings { credentials: Some(mover), ..Settings::default() };
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(100, 119)]);
    driver(settings).execute(&job).await.unwrap();
    assert_eq!((cluster.servers[0].keys_in(101), cluster.servers[1].keys_in(101)), (0, 26));
    for slot in 100..120 {
        cluster.assert_owned(slot, 1);
    }
}
test_on!(who_may_run_no_script_moves_slots_as_well: redis7, redis8, valkey);

async fn a_source_that_gives_everything_to_a_new_server_stays_a_master_where_it_is_told_to(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (3, 1, 0), &["--cluster-allow-replica-migration", "no"]);
    let topology = Arc::new(cluster.topology());
    let last: Vec<(u16, u16)> = cluster.servers[2]
        .view()
        .myself()
        .unwrap()
        .ranges
        .iter()
        .map(|range| (range.first().get(), range.last().get()))
        .collect();
    let (first, end) = (last[0].0, last[0].1);
    // All but a few go elsewhere first: what is left fits into one portion.
    cluster.execute(&cluster.job(&topology, 2, 0, &[(first, end - 40)])).await.unwrap();
    cluster.execute(&cluster.job(&topology, 2, 3, &[(end - 39, end)])).await.unwrap();
    for slot in [end - 39, end - 20, end] {
        cluster.assert_owned(slot, 3);
    }
    assert!(cluster.servers[2].is_master());
}
test_on!(a_source_that_gives_everything_to_a_new_server_stays_a_master_where_it_is_told_to: redis7, redis8, valkey);

/// It would look the name up by itself, and might find another server than the one that was checked.
async fn a_source_is_told_the_address_of_a_target_with_a_name(flavor: Flavor) {
    let cluster = Cluster::start_of(&flavor.binary(), (2, 0, 0), &[]);
    let (mut topology, target) = (cluster.topology(), cluster.shard(1));
    let shard = topology.shards.iter_mut().find(|shard| shard.id == target).unwrap();
    shard.primary.host = Host::new("localhost").unwrap();
    let source = &cluster.servers[0];
    source.ask(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100000"]);
    cmd("SET").arg(key_in(100, 1)).arg("value").exec(&mut source.connect().unwrap()).unwrap();
    // Opened by hand it moves key by key, also where servers could move it by themselves.
    let (from, to) = (source.id(), cluster.servers[1].id());
    cluster.servers[1].ask(&["CLUSTER", "SETSLOT", "100", "IMPORTING", from.as_str()]);
    source.ask(&["CLUSTER", "SETSLOT", "100", "MIGRATING", to.as_str()]);
    // The servers do not listen at the other address of the name.
    let networks = Networks { allowed: vec!["127.0.0.0/8".parse().unwrap()], own: Vec::new() };
    let job = cluster.job(&Arc::new(topology), 0, 1, &[(100, 100)]);
    driver(Settings { networks, ..Settings::default() }).execute(&job).await.unwrap();
    assert_eq!((source.keys_in(100), cluster.servers[1].keys_in(100)), (0, 1));
    let log = format!("{:?}", source.ask(&["SLOWLOG", "GET", "-1"]));
    assert!(log.contains("\"MIGRATE\"") && !log.contains("localhost"), "{log}");
}
test_on!(a_source_is_told_the_address_of_a_target_with_a_name: redis7, redis8, valkey);
