//! Parsing and validation of full topologies and deltas.

use serde_json::{Value, json};

use super::*;
use crate::domain::{ShardId, Slot, Topology};

fn body() -> Value {
    json!({
        "kind": "full", "cluster_id": "c-1", "generation": 7, "epoch": 41, "version": "7.41", "slots": 16384,
        "key_hash": "crc16-xmodem", "hash_tag": "{}",
        "shards": [
            {"id": "a", "weight": 1, "state": "active",
             "primary": {"id": "n1", "host": "10.0.0.1", "port": 6379, "zone": "z1"},
             "replicas": [{"id": "n2", "host": "::1", "port": 6380, "zone": null}],
             "ranges": [[0, 99], [200, 200]]},
            {"id": "b", "weight": 3, "state": "draining",
             "primary": {"id": "n3", "host": "cache.example.test", "port": 1, "zone": null},
             "replicas": [], "ranges": [[100, 199], [201, 16000]]},
        ],
        "unassigned": [[16001, 16383]],
        "moving": [{"range": [0, 9], "from": "a", "to": "b", "serving": "from"},
                   {"range": [100, 109], "from": "a", "to": "b", "serving": "to"}],
    })
}

fn read(value: Value) -> Result<Topology, String> {
    let body: TopologyBody = serde_json::from_value(value).map_err(|error| error.to_string())?;
    Topology::try_from(body).map_err(|error| error.to_string())
}

/// Replaces the value at a JSON pointer in a valid body and returns the parse error.
fn parse_error(pointer: &str, value: Value) -> String {
    let mut changed = body();
    *changed.pointer_mut(pointer).expect("the JSON pointer exists") = value;
    read(changed).expect_err("the body should be rejected")
}

#[test]
fn topology_round_trips_through_json() {
    let topology = read(body()).unwrap();
    assert_eq!(topology.version.to_string(), "7.41");
    assert_eq!(topology.table.counts(), [101, 15900]);
    assert_eq!(topology.table.owner(Slot::at(200)).unwrap().as_str(), "a");
    assert_eq!(topology.table.owner(Slot::at(16001)), None);
    assert_eq!(serde_json::to_value(TopologyBody::from(&topology)).unwrap(), body());
}

#[test]
fn unknown_topology_fields_are_ignored() {
    let mut newer = body();
    newer["colour"] = json!("blue");
    newer["shards"][0]["primary"]["rack"] = json!(4);
    assert_eq!(read(newer), read(body()));
}

#[test]
fn shard_order_does_not_matter() {
    let mut other = body();
    other["shards"].as_array_mut().unwrap().reverse();
    assert_eq!(read(other), read(body()));
}

#[test]
fn inconsistent_topologies_are_rejected() {
    for (pointer, value, expected) in [
        ("/slots", json!(4096), "slots: unsupported value 4096: expected 16384"),
        ("/key_hash", json!("md5"), "key_hash: unsupported value \"md5\""),
        ("/hash_tag", json!("<>"), "hash_tag: unsupported value \"<>\""),
        ("/kind", json!("delta"), "unknown variant `delta`"),
        ("/shards/0/ranges", json!([[0, 100], [200, 200]]), "slot 100 is listed twice (again in 100-199)"),
        ("/shards/0/ranges", json!([[0, 99]]), "slot 200 (and 0 others) is listed neither"),
        ("/unassigned", json!([[16001, 16384]]), "slot: 16384 is not in 0..=16383"),
        ("/unassigned", json!([[16383, 16001]]), "16383-16001 starts after it ends"),
        ("/unassigned", json!([]), "slot 16001 (and 382 others) is listed neither"),
        ("/unassigned", json!([[16001, 16383], [0, 0]]), "slot 0 is listed twice"),
        ("/shards/1/id", json!("a"), "shard: a is listed twice"),
        ("/shards/1/id", json!("a b"), "shard id: \"a b\""),
        ("/shards/1/weight", json!(10001), "weight: 10001"),
        ("/shards/1/state", json!("gone"), "unknown variant `gone`"),
        ("/shards/1/primary/id", json!("n2"), "node: n2 is listed twice"),
        ("/shards/1/primary/port", json!(0), "port: node \"n3\" has port 0"),
        ("/shards/1/primary/host", json!("no/host"), "host: \"no/host\""),
        ("/shards/1/primary/zone", json!(""), "zone: \"\" is empty"),
        ("/cluster_id", json!(""), "cluster id: \"\" is empty"),
        ("/moving/0/to", json!("c"), "moving: 0-9: unknown shard c"),
        ("/moving/0/to", json!("a"), "moving: 0-9 is not owned by"),
        ("/moving/0/serving", json!("to"), "moving: 0-9 is not owned by"),
        ("/moving/0/range", json!([5, 105]), "moving: 5-105 is not owned by"),
        (
            "/moving/1",
            json!({"range": [9, 9], "from": "a", "to": "b", "serving": "from"}),
            "must be sorted and disjoint",
        ),
        ("/epoch", json!(-1), "invalid value"),
    ] {
        let error = parse_error(pointer, value);
        assert!(error.contains(expected), "{pointer}: {error}");
    }
}

fn delta() -> Value {
    json!({
        "kind": "delta", "cluster_id": "c-1", "generation": 7, "from": 41, "to": 43,
        "shards": [{"id": "c", "weight": 1, "state": "active",
                    "primary": {"id": "n4", "host": "10.0.0.4", "port": 6379, "zone": null}, "replicas": []}],
        "removed": ["a"],
        "ranges": [{"range": [0, 109], "shard": "c"}, {"range": [200, 200], "shard": "b"}, {"range": [300, 399], "shard": null}],
        "moving": [{"range": [100, 109], "from": "b", "to": "c", "serving": "to"}],
    })
}

fn apply_delta(value: Value) -> Result<Topology, String> {
    let delta: TopologyDelta = serde_json::from_value(value).map_err(|error| error.to_string())?;
    delta.apply(&read(body()).unwrap()).map_err(|error| error.to_string())
}

#[test]
fn delta_produces_the_newer_topology() {
    let newer = apply_delta(delta()).unwrap();
    assert_eq!(newer.version.to_string(), "7.43");
    let owner = |slot| newer.table.owner(Slot::at(slot)).map(ShardId::as_str);
    assert_eq!(
        [0, 109, 110, 200, 299, 300, 399, 400].map(owner),
        [Some("c"), Some("c"), Some("b"), Some("b"), Some("b"), None, None, Some("b"),]
    );
    assert_eq!(newer.shards.iter().map(|shard| shard.id.as_str()).collect::<Vec<_>>(), ["b", "c"]);
    assert_eq!(newer.moving.len(), 1);
}

#[test]
fn delta_may_remove_unknown_shards() {
    let mut more = delta();
    more["removed"] = json!(["a", "x"]);
    assert_eq!(apply_delta(more), apply_delta(delta()));
}

#[test]
fn delta_that_does_not_match_its_base_is_rejected() {
    for (pointer, value, expected) in [
        ("/cluster_id", json!("c-2"), "is for cluster c-2, but the cached topology is for cluster c-1"),
        ("/generation", json!(8), "from 8.41 to 8.43 cannot be applied to version 7.41"),
        ("/from", json!(42), "from 7.42 to 7.43 cannot be applied to version 7.41"),
        ("/from", json!(40), "from 7.40 to 7.43 cannot be applied to version 7.41"),
        ("/to", json!(41), "from 7.41 to 7.41 cannot be applied to version 7.41"),
        ("/removed/0", json!("b"), "b still owns"),
        ("/ranges/0/shard", json!("x"), "x is not in the table"),
        ("/ranges/0/range", json!([9, 3]), "9"),
        ("/shards/0/primary/id", json!("n3"), "n3 is listed twice"),
        ("/moving/0/serving", json!("from"), "100-109 is not owned by the shard that serves it"),
    ] {
        let mut changed = delta();
        *changed.pointer_mut(pointer).expect("the JSON pointer exists") = value;
        let error = apply_delta(changed).expect_err(pointer);
        assert!(error.contains(expected), "{pointer}: {error}");
    }
}
