//! Runs the conformance vectors of `docs/reference/client-protocol.md`. `keyslot.rs` runs the key hash vectors.

use std::future::ready;

use serde_json::{Value, json};
use slotkeeper_client::{CacheOptions, Client, Location, Routes, ServerKind, TopologyCache, read_topology_file};
use slotkeeper_core::domain::{ClusterName, Slot, Topology};
use slotkeeper_core::wire::{TopologyBody, TopologyDelta};

use crate::support::harness::eventually;
use crate::support::mock_server::MockServer;

fn vectors() -> Value {
    serde_json::from_str(include_str!("../../../clients/conformance/topology.json")).unwrap()
}

async fn check_update(base: &Value, case: &Value, expected: &Value) {
    let mut server = MockServer::start().await;
    let client = Client::new([&server.address]).unwrap();
    let cache = TopologyCache::start(&client, &ClusterName::new("default").unwrap(), CacheOptions::default());
    server.next_request().await.reply(200, &base["response"]);
    server.next_request().await.reply(200, &case["response"]);
    eventually("the response is processed", || {
        ready((server.has_request() || cache.status().failures > 0).then_some(()))
    })
    .await;
    let routes = cache.routes().unwrap();
    assert_eq!(expected["version"], routes.version().to_string(), "{}", case["name"]);
    for route in expected["routes"].as_array().unwrap() {
        let slot = Slot::at(usize::try_from(route[0].as_u64().unwrap()).unwrap());
        let [owner, previous] =
            [routes.node(slot), routes.previous_node(slot)].map(|node| node.map(ToString::to_string));
        assert_eq!(*route, json!([slot.get(), owner, previous]), "{}", case["name"]);
    }
}

#[tokio::test]
async fn accepted_responses_change_the_routes() {
    let vectors = vectors();
    for case in vectors["accepted"].as_array().unwrap() {
        check_update(&vectors["base"], case, &case["expect"]).await;
    }
}

#[tokio::test]
async fn rejected_responses_change_nothing() {
    let vectors = vectors();
    for case in vectors["rejected"].as_array().unwrap() {
        check_update(&vectors["base"], case, &vectors["base"]["expect"]).await;
    }
}

#[test]
fn only_intact_files_are_read() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for case in vectors()["files"].as_array().unwrap() {
        std::fs::write(file.path(), case["text"].as_str().unwrap()).unwrap();
        let version = read_topology_file(file.path()).ok().map(|topology| topology.version.to_string());
        assert_eq!(case["version"].as_str(), version.as_deref(), "{}", case["name"]);
    }
}

/// Returns each case of a list in `placement.json` with its routes and server kind.
fn placement_cases(list: &str) -> Vec<(Value, Routes, ServerKind)> {
    let vectors: Value = serde_json::from_str(include_str!("../../../clients/conformance/placement.json")).unwrap();
    let prepare = |case: &Value| {
        let body = vectors["topologies"][case["topology"].as_str().unwrap()].clone();
        let mut topology = Topology::try_from(serde_json::from_value::<TopologyBody>(body).unwrap()).unwrap();
        if let Some(delta) = case.get("delta") {
            topology = serde_json::from_value::<TopologyDelta>(delta.clone()).unwrap().apply(&topology).unwrap();
        }
        let kind = if case["server"] == "redis" { ServerKind::Redis } else { ServerKind::Memcached };
        (case.clone(), Routes::new(topology), kind)
    };
    vectors[list].as_array().unwrap().iter().map(prepare).collect()
}

fn to_json(locations: &[Location]) -> Value {
    locations.iter().map(|location| json!([location.address, String::from_utf8_lossy(&location.key)])).collect()
}

#[test]
fn keys_are_placed_as_specified() {
    for (case, routes, kind) in placement_cases("placements") {
        let adopted = case.get("adopted").map(|pair| Location {
            address: pair[0].as_str().unwrap().parse().unwrap(),
            key: pair[1].as_str().unwrap().into(),
        });
        let placement = routes.locate(case["key"].as_str().unwrap().as_bytes(), kind, adopted).unwrap();
        let lock = placement.lock.map(|lock| String::from_utf8(lock).unwrap());
        let actual = [&to_json(&placement.copies), &to_json(&placement.sources), &json!(lock)];
        assert_eq!(actual, [&case["copies"], &case["sources"], &case["lock"]], "{}", case["name"]);
    }
}

#[test]
fn hot_keys_follow_the_specified_tree() {
    for (case, routes, kind) in placement_cases("hot") {
        let (ttl, leaf) = serde_json::from_value(json!([case["ttl"], case["leaf"]])).unwrap();
        let path = routes.locate_hot_copies(case["key"].as_str().unwrap().as_bytes(), kind, ttl, leaf).unwrap();
        assert_eq!(to_json(&path.copies), case["path"], "{case}");
    }
}

#[test]
fn examples_of_the_specification_are_valid() {
    let page = include_str!("../../../docs/reference/client-protocol.md");
    let mut examples = page.split("```json").skip(1).map(|block| block.split_once("```").unwrap().0);
    let body: TopologyBody = serde_json::from_str(examples.next().unwrap()).unwrap();
    let delta: TopologyDelta = serde_json::from_str(examples.next().unwrap()).unwrap();
    let topology = delta.apply(&Topology::try_from(body).unwrap()).unwrap();
    assert_eq!(topology.table.counts(), [8160, 8192, 32]);
}

#[test]
fn endpoint_without_a_scheme_uses_https_unless_it_is_loopback() {
    let cases: Vec<Value> = serde_json::from_str(include_str!("../../../clients/conformance/endpoints.json")).unwrap();
    for case in cases {
        let builder = Client::builder([case["endpoint"].as_str().unwrap()]);
        assert_eq!(builder.clone().build().unwrap().endpoints()[0], case["url"]);
        if let Some(expected) = case.get("url_with_tls_options") {
            let client = builder.authorities(include_str!("../../fixtures/tls/ca.pem")).build().unwrap();
            assert_eq!(client.endpoints()[0], *expected);
        }
    }
}
