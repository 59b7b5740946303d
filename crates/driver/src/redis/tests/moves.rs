//! Migrations without injected faults.

use std::sync::Arc;

use redis::cmd;
use slotkeeper_core::domain::Host;
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, driver, key_in};
use crate::Driver as _;
use crate::redis::{Credentials, Networks, RedisSettings, Secret, ServerAccess};

/// Writes 26 keys to a slot: 20 strings with binary names, one key of each collection type, and one with a TTL.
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

async fn migration_preserves_all_key_types(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 1, 0), &[]);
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
    let ttl_ms: i64 = cmd("PTTL").arg(key_in(163, 105)).query(&mut connection).unwrap();
    assert!((500_000..=600_000).contains(&ttl_ms), "{ttl_ms}");
    for slot in [100, 131, 163] {
        cluster.assert_owned(slot, 2);
    }
    // The job is idempotent.
    cluster.execute(&job).await.unwrap();
    cluster.assert_owned(100, 2);
}
test_on!(migration_preserves_all_key_types: redis7, valkey; matrix: redis8);

/// Every broadcast makes all other nodes write and sync `nodes.conf`, so one broadcast per slot is expensive.
async fn target_batches_ownership_broadcasts(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 1, 0), &[]);
    let pongs_sent = || {
        let info = cluster.servers[2].text(&["CLUSTER", "INFO"]);
        let count = info.lines().find_map(|line| line.strip_prefix("cluster_stats_messages_pong_sent:"));
        count.map_or(0, |count| count.trim().parse::<u64>().unwrap())
    };
    let (topology, before) = (Arc::new(cluster.topology()), pongs_sent());
    cluster.execute(&cluster.job(&topology, 0, 2, &[(100, 299)])).await.unwrap();
    // Expect far fewer `PONG` messages than slots. The limit of 100 allows for a few broadcasts to two peers and for
    // replies to their pings.
    let messages = pongs_sent() - before;
    assert!(messages < 100, "{messages} for 200 slots");
    for slot in [100, 180, 298, 299] {
        cluster.assert_owned(slot, 2);
    }
}
test_on!(target_batches_ownership_broadcasts: redis7, redis8; matrix: valkey);

async fn migration_works_without_eval_permission(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let mut connection = cluster.servers[0].connect().unwrap();
    fill_with_every_type(&mut connection, 101);
    for server in &cluster.servers {
        server.call(&["ACL", "SETUSER", "mover", "on", ">canary", "~*", "&*", "+@all", "-eval", "-acl"]);
    }
    let mover = Credentials { username: Some("mover".to_owned()), password: Secret::new("canary") };
    let settings = RedisSettings { credentials: Some(mover), ..RedisSettings::default() };
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(100, 119)]);
    driver(settings).execute(&job).await.unwrap();
    assert_eq!((cluster.servers[0].keys_in(101), cluster.servers[1].keys_in(101)), (0, 26));
    for slot in 100..120 {
        cluster.assert_owned(slot, 1);
    }
}
test_on!(migration_works_without_eval_permission: redis7, valkey; matrix: redis8);

async fn emptied_source_stays_primary_without_replica_migration(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (3, 1, 0), &["--cluster-allow-replica-migration", "no"]);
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
    // Move most slots elsewhere first, so that the rest fit in one batch.
    cluster.execute(&cluster.job(&topology, 2, 0, &[(first, end - 40)])).await.unwrap();
    cluster.execute(&cluster.job(&topology, 2, 3, &[(end - 39, end)])).await.unwrap();
    for slot in [end - 39, end - 20, end] {
        cluster.assert_owned(slot, 3);
    }
    assert!(cluster.servers[2].is_primary());
}
test_on!(emptied_source_stays_primary_without_replica_migration: redis7, redis8; matrix: valkey);

/// If the source resolved the hostname itself, it could reach a different server from the one that was validated.
async fn migrate_uses_resolved_target_address(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let (mut topology, target) = (cluster.topology(), cluster.shard(1));
    let shard = topology.shards.iter_mut().find(|shard| shard.id == target).unwrap();
    shard.primary.host = Host::new("localhost").unwrap();
    let source = &cluster.servers[0];
    source.call(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100000"]);
    cmd("SET").arg(key_in(100, 1)).arg("value").exec(&mut source.connect().unwrap()).unwrap();
    // An open slot forces classic migration on every server version.
    let (from, to) = (source.id(), cluster.servers[1].id());
    cluster.servers[1].call(&["CLUSTER", "SETSLOT", "100", "IMPORTING", from.as_str()]);
    source.call(&["CLUSTER", "SETSLOT", "100", "MIGRATING", to.as_str()]);
    // Exclude `::1`, on which the servers do not listen.
    let networks = Networks { allowed: vec!["127.0.0.0/8".parse().unwrap()], own: Vec::new() };
    let job = cluster.job(&Arc::new(topology), 0, 1, &[(100, 100)]);
    driver(RedisSettings { networks, ..RedisSettings::default() }).execute(&job).await.unwrap();
    assert_eq!((source.keys_in(100), cluster.servers[1].keys_in(100)), (0, 1));
    let log = format!("{:?}", source.call(&["SLOWLOG", "GET", "-1"]));
    assert!(log.contains("\"MIGRATE\"") && !log.contains("localhost"), "{log}");
}
test_on!(migrate_uses_resolved_target_address: redis7; matrix: redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn migrate_uses_the_peer_address_only_where_the_password_may_go() {
    let (recorded, peer) = ("127.0.0.9", "127.0.0.1");
    let cluster = Cluster::start(2, 0, 0, &["--bind", peer, recorded]);
    let mut topology = cluster.topology();
    topology.shards.iter_mut().for_each(|shard| shard.primary.host = Host::new(recorded).unwrap());
    let topology = Arc::new(topology);
    let source = &cluster.servers[0];
    source.call(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100000"]);
    let networks = Networks { allowed: vec![recorded.parse().unwrap()], own: Vec::new() };
    let credentials = Some(Credentials { username: Some("default".to_owned()), password: Secret::new("any") });
    let access = ServerAccess {
        clusters: Vec::new(),
        servers: vec![recorded.parse().unwrap()],
        credentials: credentials.clone(),
        tls: None,
    };
    for (slot, settings, expected) in [
        (100, RedisSettings { credentials, ..RedisSettings::default() }, peer),
        (101, RedisSettings { networks, ..RedisSettings::default() }, recorded),
        (102, RedisSettings { overrides: vec![access], ..RedisSettings::default() }, recorded),
    ] {
        cmd("SET").arg(key_in(slot, 1)).arg(1).exec(&mut source.connect().unwrap()).unwrap();
        source.call(&["SLOWLOG", "RESET"]);
        driver(settings).execute(&cluster.job(&topology, 0, 1, &[(slot, slot)])).await.unwrap();
        let log: Vec<(u64, u64, u64, Vec<String>, String, String)> =
            cmd("SLOWLOG").arg("GET").arg(-1).query(&mut source.connect().unwrap()).unwrap();
        let migrations = log.iter().map(|entry| &entry.3).filter(|words| words[0] == "MIGRATE");
        assert_eq!(migrations.map(|words| &words[1]).collect::<Vec<_>>(), [expected], "slot {slot}");
    }
}
