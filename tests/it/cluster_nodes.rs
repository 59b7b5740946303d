//! Parses `CLUSTER NODES` output captured from Redis 7.0.15. The expected values were derived manually.

use slotkeeper_cluster_nodes::{ImportedCluster, ParseError, adopt};
use slotkeeper_core::domain::{Host, NodeState};

macro_rules! fixture {
    ($name:literal) => {
        include_bytes!(concat!("../fixtures/redis/", $name, ".nodes.txt")).as_slice()
    };
}

/// Formats each shard as `ID prefix@address | replicas | ranges`.
fn summarize(imported: &ImportedCluster) -> Vec<String> {
    let short = |id: &str| id[..4].to_owned();
    imported
        .shards
        .iter()
        .map(|shard| {
            assert_eq!(shard.id.as_str(), shard.primary.as_str());
            let primary = imported.nodes.iter().find(|node| node.id == shard.primary).expect("every primary is a node");
            let replicas: Vec<String> = shard.replicas.iter().map(|id| short(id.as_str())).collect();
            let ranges: Vec<String> = imported.table.ranges_of(&shard.id).iter().map(ToString::to_string).collect();
            format!("{}@{primary} | {} | {}", short(shard.id.as_str()), replicas.join(" "), ranges.join(" "))
        })
        .collect()
}

fn parse_valid(text: &[u8]) -> ImportedCluster {
    adopt(text, None).expect("the fixture should be valid")
}

const HEALTHY: [&str; 3] = [
    "256f@127.0.0.1:21000 | 58f6 | 0-5460",
    "3ff9@127.0.0.1:21002 | 80ad | 10923-16383",
    "d4a4@127.0.0.1:21001 | ef0e | 5461-10922",
];

#[test]
fn parses_three_primaries_with_replicas() {
    let cluster = parse_valid(fixture!("01-3m3r"));
    assert_eq!(summarize(&cluster), HEALTHY);
    assert_eq!(cluster.notes, [""; 0]);
    let nodes: Vec<String> = cluster.nodes.iter().map(|node| format!("{:.4} {node}", node.id.as_str())).collect();
    assert_eq!(
        nodes,
        [
            "256f 127.0.0.1:21000",
            "3ff9 127.0.0.1:21002",
            "58f6 127.0.0.1:21010",
            "80ad 127.0.0.1:21012",
            "d4a4 127.0.0.1:21001",
            "ef0e 127.0.0.1:21011",
        ]
    );
    assert!(cluster.nodes.iter().all(|node| node.state == NodeState::Active && node.zone.is_none()));
    assert!(cluster.shards.iter().all(|shard| shard.weight.get() == 1 && shard.max_slots.is_none()));
    assert_eq!(cluster.table.counts(), [5461, 5461, 5462]);
}

#[test]
fn open_slot_appears_only_in_the_source_view() {
    assert_eq!(
        adopt(fixture!("02-midmigration-source"), None),
        Err(ParseError::OpenSlot {
            line: 5,
            slot: 5,
            reason: "migrating to d4a413bf29e5bc388a6be4178f7bdc23d3cf0836".to_owned()
        })
    );
    assert_eq!(summarize(&parse_valid(fixture!("02-midmigration-bystander"))), HEALTHY);
    assert_eq!(summarize(&parse_valid(fixture!("02-midmigration-source-replica"))), HEALTHY);
}

#[test]
fn suspected_primary_is_capped_at_its_slot_count() {
    let cluster = parse_valid(fixture!("03a-pfail"));
    assert_eq!(
        summarize(&cluster),
        [
            "256f@127.0.0.1:21000 | 58f6 | 0-4 6 8 11-5460",
            "3ff9@127.0.0.1:21002 | 80ad | 10923-15999 16001-16383",
            "ef0e@127.0.0.1:21011 | d4a4 | 5 7 9-10 5461-10922 16000",
        ]
    );
    let bounds: Vec<_> = cluster.shards.iter().map(|shard| shard.max_slots).collect();
    assert_eq!(bounds, [None, None, Some(5467)]);
    let lost: Vec<_> = cluster.nodes.iter().filter(|node| node.state == NodeState::Lost).map(|n| n.port).collect();
    assert_eq!(lost, [21012], "the replica that is marked fail");
    assert_eq!(cluster.notes.len(), 2);
    assert!(cluster.notes[0].starts_with("replica 80ad6197a3463699a3e5cf35e01b589d759c2136"), "{:?}", cluster.notes);
    assert!(cluster.notes[1].contains("ef0e60029fbfd6d7a27351c62bbed89acad2267e is marked fail? and owns 5467 slots"));
}

#[test]
fn failed_over_primary_is_skipped() {
    let cluster = parse_valid(fixture!("03b-failed-master-replica-promoted"));
    assert_eq!(
        summarize(&cluster),
        [
            "256f@127.0.0.1:21000 | 58f6 | 0-4 6 8 11-5460",
            "3ff9@127.0.0.1:21002 | 80ad | 10923-15999 16001-16383",
            "d4a4@127.0.0.1:21001 |  | 5 7 9-10 5461-10922 16000",
        ]
    );
    assert!(cluster.nodes.iter().all(|node| node.port != 21011));
    assert!(cluster.notes[1].contains("ef0e60029fbfd6d7a27351c62bbed89acad2267e is marked fail and owns no slots"));
    assert_eq!(cluster.notes.len(), 2);
}

#[test]
fn ip_address_is_preferred_to_the_host_name() {
    let expected = [
        "2edd@127.0.0.1:21032 |  | 10923-16383",
        "5829@127.0.0.1:21031 |  | 5461-10922",
        "d4e2@127.0.0.1:21030 |  | 0-5460",
    ];
    assert_eq!(summarize(&parse_valid(fixture!("04a-hostname-set-pref-ip"))), expected);
    assert_eq!(summarize(&parse_valid(fixture!("04b-hostname-preferred-one-missing"))), expected);
}

#[test]
fn empty_host_falls_back_to_the_default_host() {
    let default_host = Host::new("10.9.8.7").unwrap();
    for (text, notes) in [(fixture!("05-fresh-single-node-empty-ip"), 1), (fixture!("06-handshake"), 2)] {
        let cluster = adopt(text, Some(&default_host)).unwrap();
        assert_eq!(summarize(&cluster), ["d51b@10.9.8.7:21020 |  | 100"]);
        assert_eq!(cluster.notes.len(), notes);
        assert_eq!(
            cluster.notes.last().unwrap(),
            "16383 slots are unassigned: 0-99,101-16383",
            "everything but slot 100"
        );
    }
    let handshake = adopt(fixture!("06-handshake"), Some(&default_host)).unwrap();
    assert!(handshake.notes[0].contains("e2017880d403a891f83353187ff85488e03f42d1 is in handshake"));
    let error = adopt(fixture!("06-handshake"), None).unwrap_err().to_string();
    assert!(error.starts_with("line 2: ") && error.contains("specify a default host"), "{error}");
}

#[test]
fn parses_tls_and_ipv6_addresses() {
    assert_eq!(
        summarize(&parse_valid(fixture!("09a-tls-cluster-asked-plaintext"))),
        [
            "0e25@127.0.0.1:21042 |  | 10923-16383",
            "990e@127.0.0.1:21041 |  | 5461-10922",
            "bce5@127.0.0.1:21040 |  | 0-5460",
        ]
    );
    assert_eq!(
        summarize(&parse_valid(fixture!("10-ipv6"))),
        ["4414@[::1]:21061 |  | 5461-10922", "74f5@[::1]:21060 |  | 0-5460", "7fb1@[::1]:21062 |  | 10923-16383",]
    );
}
