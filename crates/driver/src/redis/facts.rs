//! Parses [`NodeFacts`] from `INFO` and `CONFIG GET` replies.
//!
//! The facts describe one server: its version, role, memory, persistence and so on. Status reports, plan checks and
//! actions all use them. A fact that the server does not reveal, for example because the command is denied, stays
//! unknown. This file also lists which settings to read and which permissions to test.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{NodeFacts, ReplicaFacts, ReplicationRole};

use super::info::{Info, count_keys, durability, link_lost_ms, modules};
use super::memory::parse_memory_facts;

/// The server settings that are read with `CONFIG GET`.
pub(super) const SETTINGS: [&str; 6] = [
    "appendfsync",
    "save",
    "cluster-allow-replica-migration",
    "cluster-node-timeout",
    "proto-max-bulk-len",
    "notify-keyspace-events",
];

/// The commands needed to migrate slots and change roles, with sample arguments for `ACL DRYRUN`. Includes those that
/// `MIGRATE` runs on the target. Commands that a server does not support are ignored.
pub(super) const REQUIRED_COMMANDS: [&str; 24] = [
    "CLUSTER NODES",
    "CLUSTER SETSLOT 0 STABLE",
    "CLUSTER GETKEYSINSLOT 0 1",
    "CLUSTER COUNTKEYSINSLOT 0",
    "CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE k",
    "CLUSTER GETSLOTMIGRATIONS",
    "CLUSTER MIGRATION STATUS ALL",
    "MIGRATE 127.0.0.1 6379 k 0 1",
    "RESTORE-ASKING k 0 v",
    "DUMP k",
    "MEMORY USAGE k",
    "ASKING",
    "CLUSTER FAILOVER",
    "CLUSTER REPLICATE k",
    "EVAL return 0",
    "TIME",
    "UNLINK k",
    "CLIENT SETNAME k",
    "CLIENT LIST",
    "CLIENT KILL ID 0",
    "SELECT 0",
    "ROLE",
    "CLUSTER CANCELSLOTMIGRATIONS",
    "PTTL k",
];

/// Redis 8 lists this data type as a module. No operator loads it, and the checks of the data format cover it.
const BUILT_IN_MODULE: &str = "vectorset";

/// Returns the name, with its subcommand, of an entry of `REQUIRED_COMMANDS`.
pub(super) fn command_of(words: &str) -> String {
    let has_subcommand = ["CLUSTER", "MEMORY", "CLIENT"].iter().any(|name| words.starts_with(name));
    let length = if has_subcommand { 2 } else { 1 };
    words.split(' ').take(length).collect::<Vec<_>>().join(" ")
}

/// Builds `NodeFacts` from a server's `INFO` output and its `CONFIG GET` values.
pub(super) fn of(fields: &Info<'_>, settings: &BTreeMap<&'static str, String>) -> NodeFacts {
    let number = |name: &str| fields.number(name);
    let flag = |name: &str| fields.get(name) == Some("1");
    let setting = |name: &str| settings.get(name).map(String::as_str);
    let role = parse_role(fields);
    let is_replica = matches!(role, ReplicationRole::Replica(_));
    let (server, version) = fields.product();
    // On a replica, read `slave_repl_offset`, which shows how much of the replication stream it has applied.
    let offset = if is_replica { number("slave_repl_offset") } else { number("master_repl_offset") };
    let keys = fields.numbered("db").filter_map(count_keys).fold(0, u64::saturating_add);
    let list_modules = || modules(fields.text).into_keys().filter(|name| name != BUILT_IN_MODULE).collect();
    NodeFacts {
        run_id: fields.get("run_id").map(str::to_owned),
        uptime_s: fields.number("uptime_in_seconds"),
        server: server.to_owned(),
        version: version.unwrap_or_default().to_owned(),
        cluster: fields.get("cluster_enabled").map(|value| value == "1"),
        // An empty server has the section but no line in it. Without the section, the count is unknown.
        keys: (keys > 0 || fields.text.contains("# Keyspace")).then_some(keys),
        ops_per_second: number("instantaneous_ops_per_sec").unwrap_or(0),
        subscriptions: number("pubsub_channels").unwrap_or(0).saturating_add(number("pubsub_patterns").unwrap_or(0)),
        sharded_channels: number("pubsubshard_channels").unwrap_or(0),
        tracking_clients: number("tracking_clients").unwrap_or(0),
        keyspace_events: settings.get("notify-keyspace-events").cloned(),
        memory: parse_memory_facts(fields),
        bulk_max_bytes: setting("proto-max-bulk-len").and_then(|value| value.parse().ok()),
        modules: fields.text.contains("# Modules").then(list_modules),
        replication_id: fields.get("master_replid").map(str::to_owned),
        offset,
        syncing_replicas: fields.numbered("slave").filter(|replica| !replica.contains("state=online")).count(),
        role,
        downstream: fields.downstream(),
        durability: durability(flag("aof_enabled"), setting("appendfsync"), setting("save")),
        has_disk_error: ["rdb_last_bgsave_status", "aof_last_write_status"]
            .map(|name| fields.get(name))
            .contains(&Some("err")),
        replica_migration: settings.get("cluster-allow-replica-migration").map(|value| value == "yes"),
        node_timeout_ms: settings.get("cluster-node-timeout").and_then(|value| value.parse().ok()),
        ..NodeFacts::default()
    }
}

fn parse_role(fields: &Info<'_>) -> ReplicationRole {
    match fields.get("role") {
        Some("master") => ReplicationRole::Primary,
        Some("slave") => ReplicationRole::Replica(ReplicaFacts {
            is_linked: fields.get("master_link_status") == Some("up"),
            upstream: fields.upstream(),
            // The lag needs the primary's offset, which this reply does not have.
            lag_bytes: None,
            link_lost_ms: fields.get("master_link_down_since_seconds").and_then(|_| link_lost_ms(fields.text)),
        }),
        _ => ReplicationRole::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{Durability, MemoryFacts};

    use super::*;

    fn of(info: &str, settings: &BTreeMap<&'static str, String>) -> NodeFacts {
        super::of(&Info::parse(info), settings)
    }

    const PRIMARY: &str = "# Server\r\nredis_version:7.0.15\r\nrun_id:abc\r\n# Memory\r\nused_memory:1048576\r\n\
        maxmemory:0\r\n# Persistence\r\nloading:0\r\naof_enabled:1\r\n# Replication\r\nrole:master\r\n\
        master_repl_offset:77\r\n# Cluster\r\ncluster_enabled:1\r\n# Keyspace\r\ndb0:keys=5,expires=1,avg_ttl=0\r\n";

    fn settings(pairs: &[(&'static str, &str)]) -> BTreeMap<&'static str, String> {
        pairs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
    }

    #[test]
    fn parses_primary_and_replica_info() {
        let facts = of(PRIMARY, &settings(&[("appendfsync", "always"), ("cluster-node-timeout", "15000")]));
        let expected = NodeFacts {
            run_id: Some("abc".to_owned()),
            server: "redis".to_owned(),
            version: "7.0.15".to_owned(),
            cluster: Some(true),
            keys: Some(5),
            memory: Some(MemoryFacts {
                used_bytes: 1 << 20,
                data_bytes: 1 << 20,
                expiring_keys: 1,
                ..MemoryFacts::default()
            }),
            offset: Some(77),
            role: ReplicationRole::Primary,
            durability: Durability::Always,
            node_timeout_ms: Some(15000),
            ..NodeFacts::default()
        };
        assert_eq!(facts, expected);
        let unknown = "cluster-allow-replica-migration, proto-max-bulk-len, notify-keyspace-events, ACL users, modules";
        assert_eq!(facts.list_unknown().join(", "), unknown);
        let replica = "valkey_version:8.1.0\r\nredis_version:7.2.4\r\nrole:slave\r\nmaster_link_status:down\r\n\
            slave_repl_offset:70\r\nmaster_repl_offset:77\r\ndb0:keys=2\r\ndb3:keys=4,expires=0\r\n";
        let facts = of(replica, &settings(&[("cluster-allow-replica-migration", "no")]));
        assert_eq!((facts.server.as_str(), facts.version.as_str()), ("valkey", "8.1.0"));
        assert_eq!((facts.is_unlinked_replica(), facts.offset, facts.keys), (true, Some(70), Some(6)));
        let lost = |since: &str| {
            link_lost_ms(&format!("server_time_usec:1700000000123456\r\nmaster_link_down_since_seconds:{since}\r\n"))
        };
        assert_eq!((lost("33"), lost("-1"), link_lost_ms(PRIMARY)), (Some(1_699_999_967_123), Some(0), None));
        assert_eq!(facts.replica_migration, Some(false));
    }

    #[test]
    fn built_in_modules_are_left_out() {
        let info = "# Modules\r\nmodule:name=vectorset,ver=1,api=1\r\nmodule:name=lua,ver=1,api=1\r\n\
            module:name=bf,ver=80000,api=1\r\n";
        assert_eq!(of(info, &BTreeMap::new()).modules, Some(["bf".to_owned()].into()));
    }

    #[test]
    fn durability_follows_persistence_settings() {
        for (aof_enabled, pairs, expected) in [
            (true, vec![("appendfsync", "always")], Durability::Always),
            (true, vec![("appendfsync", "everysec")], Durability::EverySecond),
            (true, vec![("appendfsync", "no")], Durability::System),
            (true, vec![], Durability::Unknown),
            (false, vec![("appendfsync", "always"), ("save", "3600 1")], Durability::Snapshots),
            (false, vec![("save", "")], Durability::None),
            (false, vec![], Durability::Unknown),
        ] {
            let info = format!("aof_enabled:{}", u8::from(aof_enabled));
            assert_eq!(of(&info, &settings(&pairs)).durability, expected, "{aof_enabled} {pairs:?}");
        }
    }

    #[test]
    fn handles_empty_info_and_extracts_command_names() {
        let facts = of("", &BTreeMap::new());
        assert_eq!((facts.cluster, facts.keys, &facts.role), (None, None, &ReplicationRole::Unknown));
        assert!(!facts.is_empty() && facts.may_hold_keys(), "an unknown number of keys is not zero");
        assert_eq!(command_of(REQUIRED_COMMANDS[1]), "CLUSTER SETSLOT");
        assert_eq!(command_of(REQUIRED_COMMANDS[7]), "MIGRATE");
    }
}
