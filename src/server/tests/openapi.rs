//! The `OpenAPI` document and the metrics endpoint.

use std::collections::{BTreeMap, BTreeSet};

use super::fixture::Server;
use crate::server::openapi;
use crate::server::routes::ROUTES;

fn operations() -> Vec<(String, String, serde_json::Value)> {
    let document = openapi();
    let mut operations = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            operations.push((method.to_uppercase(), path.clone(), operation.clone()));
        }
    }
    operations
}

#[test]
fn every_listed_route_is_documented() {
    let documented: BTreeSet<(String, String)> = operations().into_iter().map(|(m, p, _)| (m, p)).collect();
    let listed: BTreeSet<(String, String)> = ROUTES
        .iter()
        .filter(|route| !route.path.starts_with("/docs"))
        .map(|route| (route.method.to_owned(), route.path.to_owned()))
        .collect();
    assert_eq!(listed, documented);
    assert_eq!(listed.len() + 3, ROUTES.len(), "a route is listed twice");
}

#[test]
fn every_operation_documents_its_responses() {
    let mut ids = BTreeSet::new();
    for (method, path, operation) in operations() {
        let context = format!("{method} {path}");
        assert!(ids.insert(operation["operationId"].as_str().unwrap().to_owned()), "{context}: duplicate operation ID");
        assert!(!operation["summary"].as_str().unwrap().is_empty(), "{context}");
        let responses = operation["responses"].as_object().unwrap();
        assert!(responses.keys().any(|status| status.starts_with('2')), "{context}");
        for status in ["400", "500", "503"] {
            assert!(responses.contains_key(status), "{context}: {status}");
        }
        if operation.get("requestBody").is_some() {
            for status in ["408", "409", "413", "415", "422"] {
                assert!(responses.contains_key(status), "{context}: {status}");
            }
        }
        let is_conditional = serde_json::to_string(&operation["parameters"]).unwrap().contains("If-Match");
        assert_eq!(is_conditional, responses.contains_key("412"), "{context}");
        for (status, response) in responses.iter().filter(|(status, _)| status.as_str() >= "400") {
            let schema = &response["content"]["application/problem+json"]["schema"]["$ref"];
            assert_eq!("#/components/schemas/Problem", schema, "{context}: {status}");
        }
    }
}

#[test]
fn every_schema_reference_resolves() {
    fn references(value: &serde_json::Value, found: &mut BTreeSet<String>) {
        match value {
            serde_json::Value::Object(map) => {
                found.extend(map.get("$ref").and_then(|r| r.as_str()).map(str::to_owned));
                map.values().for_each(|value| references(value, found));
            }
            serde_json::Value::Array(list) => list.iter().for_each(|value| references(value, found)),
            _ => {}
        }
    }
    let document = openapi();
    let mut found = BTreeSet::new();
    references(&document, &mut found);
    assert!(found.len() > 40);
    for reference in found {
        let pointer = reference.strip_prefix('#').expect("a local reference");
        assert!(document.pointer(pointer).is_some(), "{reference}");
    }
}

/// Describes the type of a schema, whether or not it allows `null`.
fn describe_type(document: &serde_json::Value, schema: &serde_json::Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        let target = document.pointer(&reference[1..]).unwrap();
        return if target["type"] == "object" { reference.to_owned() } else { describe_type(document, target) };
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        return choices.iter().map(|choice| describe_type(document, choice)).collect();
    }
    match schema["type"].get(0).unwrap_or(&schema["type"]).as_str().expect("the schema has a type") {
        "null" => String::new(),
        "array" => format!("[{}]", describe_type(document, &schema["items"])),
        name => name.to_owned(),
    }
}

#[test]
fn views_of_one_resource_give_a_field_one_type() {
    let document = openapi();
    for views in [
        &["PlanItem", "PlanView"][..],
        &["RolloutBrief", "RolloutView"],
        &["NodeView", "NodeAddress", "TopologyNodeBody", "NodeSpec", "NodeAdd", "NodePatch"],
        &["ShardView", "ShardChangeView", "BoundsPatch"],
    ] {
        let mut types = BTreeMap::new();
        for view in views {
            for (field, schema) in document["components"]["schemas"][view]["properties"].as_object().unwrap() {
                let found = describe_type(&document, schema);
                assert_eq!(*types.entry(field).or_insert_with(|| found.clone()), found, "{view}.{field}");
            }
        }
    }
}

#[tokio::test]
async fn openapi_document_and_swagger_ui_are_embedded() {
    let server = Server::start().await;
    let document = server.get("/openapi.json").await;
    assert_eq!((200, Some("application/json")), (document.status, document.header("content-type")));
    assert_eq!(openapi(), document.json());
    let page = server.get("/docs/").await;
    assert_eq!(200, page.status);
    let page = String::from_utf8(page.body).unwrap();
    assert!(page.contains("swagger-ui-bundle.js") && !page.contains("https://"), "{page}");
    let script = server.get("/docs/swagger-ui-bundle.js").await;
    assert!(script.status == 200 && script.body.len() > 100_000);
    let initializer = String::from_utf8(server.get("/docs/swagger-initializer.js").await.body).unwrap();
    assert!(initializer.contains("/openapi.json"), "{initializer}");
    let index = server.get("/").await.json();
    assert_eq!("/docs", index["docs"]);
}

#[tokio::test]
async fn metrics_cover_requests_clusters_raft_and_process() {
    let server = Server::start().await;
    server.import_two().await;
    server.get("/v1/clusters/default").await;
    assert!(server.get("/metrics").await.header("content-type").unwrap().starts_with("text/plain; version=0.0.4"));
    let accept = ["accept: application/openmetrics-text"];
    let response = server.send(slotkeeper_core::domain::Role::Viewer, "GET", "/metrics", &accept, b"").await;
    assert!(response.header("content-type").unwrap().starts_with("application/openmetrics-text"));
    let text = String::from_utf8(response.body).unwrap();
    for line in [
        "slotkeeper_http_requests_total{method=\"GET\",route=\"/v1/clusters/{cluster}\",status=\"200\"} 1\n",
        "slotkeeper_http_panics_total 0\n",
        "slotkeeper_topology_waiters 0\n",
        "slotkeeper_raft_term 1\n",
        "slotkeeper_raft_role{role=\"leader\"} 1\n",
        "slotkeeper_cluster_shards{cluster=\"default\"} 2\n",
        "slotkeeper_store_commit_duration_seconds_bucket{le=\"+Inf\"} 0\n",
        "slotkeeper_raft_leader_id 1\n",
        "slotkeeper_raft_has_leader 1\n",
        "\nslotkeeper_raft_staleness_seconds 0",
        #[cfg(target_os = "linux")]
        "\nprocess_open_fds ",
        "# EOF\n",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
}
