//! Parser tests with malformed, generated and mutated input.

use std::collections::BTreeSet;

use proptest::prelude::*;
use slotkeeper_core::domain::{
    ClusterId, KeyLayout, NodeId, NodeState, ShardId, ShardState, Slot, SlotRange, Topology, TopologyShard, Version,
    Weight,
};

use super::*;

const A: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
const B: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";
const C: &str = "cccccccccccccccccccccccccccccccccccccccc";

/// Builds a line with fixed ping, pong, epoch and link fields.
fn line(id: &str, address: &str, flags: &str, primary: &str, slots: &str) -> String {
    format!("{id} {address} {flags} {primary} 0 1796028923091 3 connected {slots}\n")
}

fn primary(id: &str, port: u16, slots: &str) -> String {
    line(id, &format!("10.0.0.1:{port}@1{port}"), "master", "-", slots)
}

fn parse_error(text: impl AsRef<[u8]>) -> String {
    adopt(text.as_ref(), None).expect_err("input should be invalid").to_string()
}

fn parse_valid(text: impl AsRef<[u8]>) -> ImportedCluster {
    adopt(text.as_ref(), None).expect("input should be valid")
}

#[test]
fn view_accepts_a_peer_whose_port_is_not_known_yet() {
    for flags in ["handshake", "master"] {
        let text = primary(A, 7000, "0-16383") + &line(B, "10.0.0.2:0@17001", flags, "-", "");
        assert_eq!(crate::view(text.as_bytes(), None).unwrap().nodes[1].port, 0);
    }
}

#[test]
fn malformed_input_is_rejected_with_its_line_number() {
    let two = |second: &str| primary(A, 7000, "0-16383") + second;
    for (text, expected) in [
        (String::new(), "the CLUSTER NODES output is empty"),
        ("\n\r\n".to_owned(), "the CLUSTER NODES output is empty"),
        ("\u{feff}".to_owned(), "the CLUSTER NODES output is empty"),
        (two("short line"), "line 2: 2 fields, expected at least 8: \"short line\""),
        (two(&format!("{B} 10.0.0.1:1@2 master - 0 0 3")), "line 2: 7 fields"),
        (two("\n\nvars currentEpoch 3 lastVoteEpoch 0"), "line 4: this is a nodes.conf file"),
        (two("(error) NOAUTH"), "line 2: 2 fields"),
        (two(&primary(B, 7001, "16384")), "line 2: slot: 16384 is not in 0..=16383"),
        (two(&primary(B, 7001, "99999999999")), "line 2: slot range: \"99999999999\""),
        (two(&primary(B, 7001, "5-1")), "line 2: slot range: 5-1 starts after it ends"),
        (two(&primary(B, 7001, "1-2-3")), "line 2: slot range: \"1-2-3\""),
        (two(&primary(B, 7001, "-1")), "line 2: slot range: \"-1\""),
        (two(&primary(B, 7001, "+1")), "line 2: slot range: \"+1\""),
        (two(&primary(B, 7001, "[7]")), "line 2: \"[7]\" is not an open slot"),
        (two(&primary(B, 7001, "[7->-b")), "line 2: \"[7->-b\" is not an open slot"),
        (two(&primary(B, 7001, "[16384->-b]")), "line 2: slot: 16384"),
        (two(&primary(B, 7001, "[1-2->-b]")), "line 2: \"[1-2->-b]\" is not an open slot"),
        (
            two(&primary(&B[1..], 7001, "")),
            "line 2: the node id bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb has 39 digits, not 40",
        ),
        (two(&primary("b/b", 7001, "")), "line 2: node id: \"b/b\" has the character '/'"),
        (two(&primary(A, 7001, "")), "line 2: node aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa is listed twice; line 1"),
        (two(&line(B, "10.0.0.1", "master", "-", "")), "line 2: \"10.0.0.1\" is not host:port"),
        (two(&line(B, "10.0.0.1:x@1", "master", "-", "")), "line 2: \"x\" is not a port"),
        (two(&line(B, "10.0.0.1:65536@1", "master", "-", "")), "line 2: \"65536\" is not a port"),
        (two(&line(B, "10.0.0.1:1@+1", "master", "-", "")), "line 2: \"+1\" is not a port"),
        (two(&line(B, "10.0.0.1:0@1", "master", "-", "")), "line 2: port 0"),
        (two(&line(B, "h\tt:1@1", "master", "-", "")), "line 2: host: \"h t\""),
        (two(&line(B, "h\u{202e}t:1@1", "master", "-", "")), "line 2: host: \"h\\u{202e}t\""),
        (two(&line(B, ":1@1", "master", "-", "")), "line 2: the node's host is empty (\":1@1\")"),
        (two(&line(B, "h:1@1", "master,odd", "-", "")), "line 2: unknown flag \"odd\""),
        (
            two(&line(B, "h:1@1", "master,slave", "-", "")),
            "line 2: the flags \"master,slave\" include both master and slave",
        ),
        (two(&line(B, "h:1@1", "", "-", "")), "line 2: 7 fields"),
        (two(&line(B, "h:1@1", "master", A, "")), "line 2: the node is flagged master but replicates \"aaaa"),
        (two(&line(B, "h:1@1", "slave", "-", "")), "line 2: the replica has no primary ID"),
        (
            two(&line(B, "h:1@1", "slave", A, "5")),
            "line 2: node bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb is not a primary but lists",
        ),
        (two(&line(B, "h:1@1", "handshake", "-", "5")), "line 2: node bbbb"),
        (two(&line(B, "10.0.0.1:7000@1", "master", "-", "")), "line 2: nodes aaaa"),
        (two(&format!("{B} h:1@1 master - x 0 3 connected")), "line 2: the ping field \"x\" is not a number"),
        (two(&format!("{B} h:1@1 master - 0 -1 3 connected")), "line 2: the pong field \"-1\" is not a number"),
        (two(&format!("{B} h:1@1 master - 0 0 99999999999999999999 connected")), "line 2: the epoch field"),
        (two(&format!("{B} h:1@1 master - 0 0 3 up")), "line 2: unknown link state \"up\""),
        (two("a\0b"), "line 2: unexpected NUL byte in \"a\\x00b\""),
        (line(A, "h:1@1", "handshake", "-", ""), "there is no primary"),
        (
            line(A, "h:1@1", "myself,master", "-", "") + &line(B, "h:2@1", "myself,master", "-", ""),
            "line 2: duplicate myself flag; line 1 is the first",
        ),
    ] {
        let parse_error = parse_error(&text);
        assert!(parse_error.starts_with(expected), "{text:?}: {parse_error}");
    }
    assert!(parse_error(b"\xff\xfe").starts_with("line 1: \"\\xff\\xfe\" is not UTF-8"));
}

#[test]
fn duplicate_slot_error_names_both_owners() {
    let two = primary(B, 7001, "0-100") + &primary(C, 7002, "200") + &primary(A, 7000, "50-60");
    let twice = primary(A, 7000, "0-9 9");
    for (text, expected) in [
        (two, format!("line 3: slot 50 is owned by two primaries: {B} (line 1) and {A}")),
        (twice, format!("line 1: slot 9 is listed twice by {A}")),
    ] {
        assert_eq!(view(text.as_bytes(), None).unwrap_err().to_string(), expected);
        assert_eq!(parse_error(text), expected);
    }
}

#[test]
fn replicas_must_refer_to_a_listed_primary() {
    let reason = parse_error(primary(A, 7000, "") + &line(B, "h:1@1", "slave", C, ""));
    assert_eq!(reason, format!("line 2: replica {B} refers to unknown primary {C}"));
    let chain = primary(A, 7000, "") + &line(B, "h:1@1", "slave", A, "") + &line(C, "h:2@1", "slave", B, "");
    assert_eq!(parse_error(&chain), format!("line 3: replica {C} replicates {B}, which is not a primary (line 2)"));
    // After a failover, a replica can briefly follow another replica. `view` accepts this, but an import does not.
    let parsed = view(chain.as_bytes(), None).unwrap();
    assert_eq!(parsed.node(&NodeId::new(C).unwrap()).unwrap().role, LineRole::ReplicaOf(NodeId::new(B).unwrap()));
}

#[test]
fn open_slot_has_a_distinct_error() {
    let open = |slots: &str| adopt((primary(A, 7000, "") + &primary(B, 7001, slots)).as_bytes(), None);
    for (slots, slot, reason) in [
        (format!("5-9 [5->-{A}]"), 5, format!("migrating to {A}")),
        (format!("[77-<-{A}] [78-<-{A}]"), 77, format!("importing from {A}")),
    ] {
        assert_eq!(open(&slots), Err(ParseError::OpenSlot { line: 2, slot, reason }));
    }
    let malformed = primary(A, 7000, &format!("1 [1->-{B}]")) + "short";
    assert!(parse_error(malformed).starts_with("line 2: 1 fields"), "syntax errors take precedence");
    // Valkey 8 can leave stale slot migration markers on replicas.
    let replica = line(B, "10.0.0.1:7001@17001", "myself,slave", A, &format!("[5->-{C}]"));
    assert_eq!(parse_valid(primary(A, 7000, "0-16383") + &replica).nodes.len(), 2);
}

#[test]
fn input_size_is_limited() {
    let mut text = primary(A, 7000, "0-16383").into_bytes();
    text.resize(TEXT_MAX_BYTES, b'\n');
    assert_eq!(parse_valid(&text).table.count_of(&ShardId::new(A).unwrap()), 16384);
    text.push(b'\n');
    assert_eq!(parse_error(&text), "the CLUSTER NODES output is longer than 8388608 bytes");
    let nodes = |count: u16, slots: &str| -> String {
        (1..=count).map(|n| line(&format!("n{n}"), &format!("h:{n}@1"), "master", "-", slots)).collect()
    };
    assert_eq!(parse_valid(nodes(16_384, "")).nodes.len(), 16_384);
    assert_eq!(parse_error(nodes(16_385, "")), "line 16385: more than 16384 nodes or 32768 slot ranges");
    assert_eq!(parse_error(nodes(9, &"1 ".repeat(20_000))), "line 2: more than 16384 nodes or 32768 slot ranges");
    assert_eq!(parse_error(nodes(1, &"1 ".repeat(40_000))), "line 1: more than 32768 slot ranges");
}

#[test]
fn layout_of_a_saved_text_is_ignored() {
    let text = primary(A, 7000, "0-5") + &line(B, "h.example.test:7001@17001", "slave,nofailover", A, "");
    let plain = parse_valid(&text);
    assert_eq!(parse_valid(format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"))), plain);
    assert_eq!(parse_valid(text.trim_end()), plain);
    for saved in [
        format!("  \n    {}", text.replace('\n', "\n\t")),
        text.replace(' ', "   "),
        text.replace(' ', "\t"),
        text.replace(' ', "\u{a0}"),
        text.replace('\n', "\n\u{feff}"),
    ] {
        assert_eq!(parse_valid(&saved), plain, "{saved:?}");
    }
}

#[test]
fn parses_all_address_forms() {
    let hosts = |address: &str, default_host: Option<&str>| {
        let default_host = default_host.map(|host| Host::new(host).unwrap());
        let text = line(A, address, "myself,master", "-", "");
        let node = adopt(text.as_bytes(), default_host.as_ref()).unwrap().nodes.remove(0);
        (node.host.to_string(), node.port)
    };
    let expect = |host: &str, port| (host.to_owned(), port);
    assert_eq!(hosts("10.0.0.1:6379@16379", Some("dialled")), expect("10.0.0.1", 6379));
    assert_eq!(hosts("10.0.0.1:6379", None), expect("10.0.0.1", 6379));
    assert_eq!(hosts("2001:db8::7:6379@16379", None), expect("2001:db8::7", 6379));
    assert_eq!(hosts("10.0.0.1:6379@16379,,shard-id=abc,colour=blue", None), expect("10.0.0.1", 6379));
    assert_eq!(hosts("10.0.0.1:6379@16379,shard-id=abc", None), expect("10.0.0.1", 6379));
    assert_eq!(hosts(":6379@16379,name.example.test,shard-id=abc", None), expect("name.example.test", 6379));
    assert_eq!(hosts(":6379@16379,name.example.test", Some("::1")), expect("::1", 6379));
    assert_eq!(hosts(":6379@16379", Some("dialled")), expect("dialled", 6379));
    let other = line(A, ":6379@16379", "master", "-", "");
    let default_host = Host::new("dialled").unwrap();
    assert!(adopt(other.as_bytes(), Some(&default_host)).is_err(), "the default host applies only to myself");
}

#[test]
fn unhealthy_nodes_cannot_become_targets() {
    let flagged = |flags: &str, slots: &str| line(B, "10.0.0.2:1@1", flags, "-", slots);
    for flags in ["master,fail", "master,fail?", "fail?,master,fail"] {
        let empty = parse_valid(primary(A, 7000, "") + &flagged(flags, "") + &line(C, "h:1@1", "slave", B, ""));
        assert_eq!(empty.shards.len(), 1, "{flags}");
        assert_eq!(empty.nodes.len(), 1, "the primary and its replica are skipped");
        assert_eq!(empty.notes.len(), 3, "{:?}", empty.notes);

        let owning = parse_valid(primary(A, 7000, "") + &flagged(flags, "0-99 200"));
        assert_eq!(owning.shards[1].max_slots, Some(101), "{flags}");
        assert_eq!(owning.nodes[1].state, NodeState::Active);

        let replica = flags.replace("master", "slave");
        let replica = parse_valid(primary(A, 7000, "") + &line(B, "10.0.0.2:1@1", &replica, A, ""));
        assert_eq!(replica.nodes[1].state, NodeState::Lost, "{flags}");
        assert_eq!(replica.shards[0].replicas, [NodeId::new(B).unwrap()]);
    }
    let addressless = line(B, ":0@0", "master,noaddr", "-", "") + &line(C, ":0@0", "slave,fail,noaddr", A, "");
    let rest = parse_valid(primary(A, 7000, "0-16383") + &addressless);
    assert_eq!((rest.nodes.len(), rest.shards[0].replicas.len(), rest.notes.len()), (1, 0, 2));
    let reason = parse_error(primary(A, 7000, "") + &line(B, ":0@0", "master,fail,noaddr", "-", "1-2"));
    assert_eq!(reason, format!("line 2: primary {B} has no address (noaddr) but owns 2 slots"));
}

#[test]
fn failed_replica_without_a_primary_is_skipped() {
    for flags in ["slave,fail", "slave,fail?"] {
        let text = primary(A, 7000, "0-16383") + &line(B, "10.0.0.2:1@1", flags, "-", "");
        let imported = parse_valid(&text);
        assert_eq!(
            (imported.nodes.len(), imported.shards[0].replicas.len(), imported.notes.len()),
            (1, 0, 1),
            "{flags}"
        );
        let parsed = view(text.as_bytes(), None).unwrap();
        assert_eq!(parsed.node(&NodeId::new(B).unwrap()).unwrap().role, LineRole::Unknown);
    }
}

/// A replica has no primary ID if it has just joined, or if its primary was forgotten.
#[test]
fn view_accepts_a_replica_without_a_primary() {
    let text = primary(A, 7000, "0-16383") + &line(B, "10.0.0.2:1@1", "slave", "-", "");
    let parsed = view(text.as_bytes(), None).unwrap();
    assert_eq!(parsed.node(&NodeId::new(B).unwrap()).unwrap().role, LineRole::Unknown);
    assert_eq!(parsed.owner(Slot::at(5)).unwrap().id, NodeId::new(A).unwrap());
}

#[test]
fn announced_host_name_is_preserved() {
    let text = line(A, "10.0.0.1:6379@16379,a.eu-1.example.com,shard-id=x", "myself,master", "-", "")
        + &line(B, "10.0.0.2:6379@16379", "master", "-", "");
    let imported = parse_valid(text);
    assert_eq!(imported.nodes[0].host.as_str(), "10.0.0.1");
    let names: Vec<_> = imported.names.iter().map(|(node, name)| (node.as_str(), name.as_str())).collect();
    assert_eq!(names, [(A, "a.eu-1.example.com")]);
}

/// Redis can announce an invalid host name, because it checks only which characters the name uses.
#[test]
fn invalid_announced_host_name_is_ignored() {
    for name in ["a-.example.com", "a..b", &"x".repeat(64)] {
        let text = line(A, &format!("10.0.0.1:6379@16379,{name},shard-id=x"), "myself,master", "-", "0-16383");
        let imported = parse_valid(&text);
        assert_eq!((imported.nodes[0].host.as_str(), imported.names.len()), ("10.0.0.1", 0), "{name}");
        assert!(view(text.as_bytes(), None).is_ok(), "{name}");
    }
}

#[test]
fn stale_entry_at_a_reused_address_is_skipped() {
    let text = primary(A, 7000, "") + &primary(B, 7001, "") + &line(C, "10.0.0.1:7001@17001", "slave,fail", A, "");
    let cluster = parse_valid(text);
    assert_eq!(cluster.nodes.len(), 2);
    assert_eq!(
        cluster.notes[0],
        format!("replica {C} is marked fail and its address belongs to another node: skipped")
    );
}

#[test]
fn peer_views_correct_a_stale_host() {
    let text = |me: &str, hosts: [&str; 3]| {
        let lines = [A, B, C].into_iter().zip(hosts).zip(["0-9", "10-19", "20-16383"]).map(|((id, host), slots)| {
            let flags = if id == me { "myself,master" } else { "master" };
            line(id, &format!("{host}:6379@16379"), flags, "-", slots)
        });
        lines.collect::<String>()
    };
    // All three nodes restarted on new hosts, the second on the former host of the first.
    let own = text(A, ["10.0.0.2", "10.0.0.2", "10.0.0.13"]);
    let second = text(B, ["10.0.0.11", "10.0.0.12", "10.0.0.13"]);
    let third = text(C, ["10.0.0.11", "10.0.0.2", "10.0.0.3"]);
    let views = [&own, &second, &third].map(|text| view(text.as_bytes(), None).unwrap());
    let imported = adopt_running(own.as_bytes(), None, &views.iter().collect::<Vec<_>>(), &[]).unwrap();
    let hosts: Vec<&str> = imported.nodes.iter().map(|node| node.host.as_str()).collect();
    assert_eq!(hosts, ["10.0.0.11", "10.0.0.2", "10.0.0.13"]);
    let expected = format!("node {A} reports host 10.0.0.2, but its peers report 10.0.0.11: using the latter");
    assert_eq!(imported.notes, [expected]);
    assert!(parse_error(&own).contains("have the same address"), "without peer views");
}

#[test]
fn failing_replica_stays_active_in_a_live_import() {
    for flags in ["slave,fail?", "slave,fail"] {
        let text = primary(A, 7000, "0-16383") + &line(B, "10.0.0.2:1@1", flags, A, "");
        let imported = adopt_running(text.as_bytes(), None, &[], &[]).unwrap();
        assert_eq!((imported.nodes[1].state, imported.notes.len()), (NodeState::Active, 1), "{:?}", imported.notes);
        assert_eq!(parse_valid(&text).nodes[1].state, NodeState::Lost);
    }
}

#[test]
fn unassigned_slots_produce_a_note() {
    let text = primary(A, 7000, "0-99 200-16383") + &line(B, "h:1@1", "noflags", "-", "");
    assert_eq!(
        parse_valid(text).notes,
        [format!("node {B} has no role yet: skipped"), "100 slots are unassigned: 100-199".to_owned()]
    );
}

/// Generates topologies that the format can represent: shards are named after their primary.
fn topologies() -> impl Strategy<Value = Topology> {
    let runs = proptest::collection::vec((0..16384_usize, 0..7_usize), 0..40);
    (1..6_usize, 0..3_usize, runs).prop_map(|(shard_count, replica_count, runs)| {
        let node = |n: usize, state| Node {
            id: NodeId::new(&format!("{n:040x}")).unwrap(),
            host: Host::new(["10.0.0.1", "::1", "n.example.test"][n % 3]).unwrap(),
            port: 60_000 + u16::try_from(n).unwrap(),
            zone: None,
            state,
            announced: None,
        };
        let shards: Vec<TopologyShard> = (0..shard_count)
            .map(|n| TopologyShard {
                id: ShardId::new(&format!("{:040x}", n * 10)).unwrap(),
                weight: Weight::ONE,
                state: ShardState::Active,
                primary: node(n * 10, NodeState::Active),
                replicas: (1..=replica_count)
                    .map(|r| node(n * 10 + r, if r == 2 { NodeState::Lost } else { NodeState::Active }))
                    .collect(),
            })
            .collect();
        let mut table = SlotTable::with_shards(shards.iter().map(|shard| shard.id.clone()).collect()).unwrap();
        for (start, owner) in runs {
            let range = SlotRange::new(Slot::at(start), Slot::at((start + 700).min(16383))).unwrap();
            table.assign(range, shards.get(owner).map(|shard| &shard.id)).unwrap();
        }
        let (cluster_id, moving) = (ClusterId::new("c").unwrap(), Vec::new());
        Topology {
            cluster_id,
            version: "7.41".parse::<Version>().unwrap(),
            shards,
            table,
            moving,
            releasing: Vec::new(),
            keys: KeyLayout::default(),
        }
    })
}

/// Real `CLUSTER NODES` outputs that the tests corrupt at random before parsing them.
const FIXTURES: [&[u8]; 4] = [
    include_bytes!("../../../tests/fixtures/redis/02-midmigration-source.nodes.txt"),
    include_bytes!("../../../tests/fixtures/redis/03b-failed-master-replica-promoted.nodes.txt"),
    include_bytes!("../../../tests/fixtures/redis/04a-hostname-set-pref-ip.nodes.txt"),
    include_bytes!("../../../tests/fixtures/redis/10-ipv6.nodes.txt"),
];

/// Asserts the invariants of [`ImportedCluster`].
fn check(imported: &ImportedCluster) {
    assert!(imported.nodes.is_sorted_by(|a, b| a.id < b.id));
    assert!(imported.shards.iter().map(|shard| &shard.id).eq(imported.table.shards()));
    let mut placed: Vec<&NodeId> = imported.shards.iter().flat_map(Shard::nodes).collect();
    placed.sort();
    assert!(placed.into_iter().eq(imported.nodes.iter().map(|node| &node.id)), "every node is in one shard");
}

proptest! {
    #[test]
    fn printed_topologies_round_trip(topology in topologies()) {
        let imported = parse_valid(print(&topology));
        check(&imported);
        let nodes: Vec<&Node> =
            topology.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas)).collect();
        prop_assert_eq!(imported.nodes.iter().collect::<Vec<_>>(), nodes);
        prop_assert_eq!(imported.table, topology.table);
        prop_assert!(imported.shards.iter().all(|shard| shard.max_slots.is_none()));
    }

    #[test]
    fn arbitrary_bytes_never_panic(text in proptest::collection::vec(any::<u8>(), 0..400)) {
        prop_assert!(adopt(&text, None).is_err(), "no random text is a cluster");
    }

    #[test]
    fn mutated_texts_never_panic(
        fixture in 0..FIXTURES.len(),
        edits in proptest::collection::vec((any::<proptest::sample::Index>(), 0..4_u8, "[ -~\n\r\\x00]|[0-9]"), 1..12),
    ) {
        let mut text = FIXTURES[fixture].to_vec();
        for (position, kind, bytes) in edits {
            let at = position.index(text.len());
            let bytes = bytes.into_bytes();
            match kind {
                0 => { text.splice(at..at, bytes); }
                1 => { text.splice(at..=at, bytes); }
                2 => { text.remove(at); }
                _ => text.truncate(at.max(1)),
            }
            if text.is_empty() { break; }
        }
        if let Ok(imported) = adopt(&text, None) {
            check(&imported);
        }
        if let Ok(view) = view(&text, None) {
            let owned: Vec<Slot> = view.nodes.iter().flat_map(|node| &node.ranges).flat_map(|range| range.slots()).collect();
            prop_assert_eq!(owned.iter().collect::<BTreeSet<_>>().len(), owned.len(), "no slot has two owners");
        }
    }
}

/// Redis prints `cluster-announce-ip` as it was set.
const INVALID_HOSTS: [&str; 6] =
    ["$(POD_IP)", "{{ pod_ip }}", "10.0.0.2 10.0.0.3 ", " 10.0.0.2", "10.0.0.2,10.0.0.3", "redis@10.0.0.2"];

#[test]
fn invalid_host_affects_only_its_own_entry() {
    for host in INVALID_HOSTS {
        let odd = line(B, &format!("{host}:7001@17001,,shard-id=abc"), "master", "-", "10-16383");
        let text = primary(A, 7000, "0-9") + &odd;
        let [first, second] = &view(text.as_bytes(), None).unwrap().nodes[..] else { panic!("{text}") };
        assert_eq!((first.host.as_ref().map(Host::as_str), &first.invalid_host), (Some("10.0.0.1"), &None));
        assert_eq!((&second.host, second.invalid_host.as_deref(), second.port), (&None, Some(host), 7001));
        assert_eq!((second.slot_count(), second.is_healthy()), (16374, true));
        if host.starts_with(' ') {
            assert_eq!(parse_valid(&text).nodes[1].host.as_str(), host.trim(), "in a file, the space aligns a column");
        } else {
            assert!(parse_error(&text).starts_with("line 2: host: "), "a file can be corrected");
        }
    }
}

#[test]
fn running_cluster_is_imported_despite_an_invalid_host() {
    let text = |me: &str| {
        let flags = |id: &str, role: &str| if id == me { format!("myself,{role}") } else { role.to_owned() };
        line(A, "10.0.0.1:7000@17000", &flags(A, "master"), "-", "0-16383")
            + &line(B, "$(POD_IP):7001@17001", &flags(B, "slave"), A, "")
    };
    let import = |seed: &str, host: &str| {
        let imported = adopt_running(text(seed).as_bytes(), Some(&Host::new(host).unwrap()), &[], &[]).unwrap();
        assert!(imported.notes.iter().any(|note| note.contains("announces \"$(POD_IP)\"")), "{:?}", imported.notes);
        imported.nodes.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(import(A, "10.0.0.1"), ["10.0.0.1:7000"]);
    assert_eq!(import(B, "10.0.0.2"), ["10.0.0.1:7000", "10.0.0.2:7001"]);
}
