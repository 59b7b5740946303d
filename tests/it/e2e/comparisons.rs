//! Hash family comparisons: parity between the HTTP API and the CLI, and request validation.

use super::*;

/// Removes the timing measurements, which vary between runs.
fn without_timings(mut comparison: Value) -> Value {
    for family in comparison["families"].as_array_mut().unwrap() {
        if let Some(metrics) = family.get_mut("metrics").and_then(Value::as_object_mut) {
            assert!(metrics.remove("lookup_ns").is_some());
        }
    }
    comparison
}

#[tokio::test(flavor = "multi_thread")]
async fn http_comparison_matches_cli_and_validates_fields() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    let m = &member;
    let grow = json!({"count": 4, "to": 5, "sample": 2000});
    let response = m.post("/v1/comparisons", grow).await.expect(200);
    assert_eq!((&response["keys"], &response["least_keys"]), (&json!(2000), &json!(400)));
    assert_eq!(response["families"].as_array().unwrap().len(), 11);
    let cli_grow = cli_json(m, &["compare", "--nodes", "4", "--to", "5", "--sample", "2000"]);
    assert_eq!(without_timings(response), without_timings(cli_grow));

    let families = "vnodes,bounded-load,multi-probe";
    let tuned = json!({"count": 4, "to": 5, "sample": 2000, "families": families.split(',').collect::<Vec<_>>(),
        "points": 20, "probes": 5, "epsilon_ppm": 100_000});
    let response = m.post("/v1/comparisons", tuned).await.expect(200);
    let args = ["compare", "--nodes", "4", "--to", "5", "--sample", "2000", "--family", families, "--points", "20"];
    let cli_tuned = cli_json(m, &[&args[..], &["--probes", "5", "--epsilon", "10"]].concat());
    assert_eq!(without_timings(response), without_timings(cli_tuned));

    let nodes =
        json!([{"name": "a", "weight": 2, "zone": "x"}, {"name": "b", "zone": "y"}, {"name": "c", "zone": "z"}]);
    let body =
        json!({"nodes": nodes, "drain": ["b"], "families": ["jump", "rendezvous", "slots"], "keys": ["k", "l", "k"]});
    let response = m.post("/v1/comparisons", body).await.expect(200);
    assert_eq!((&response["keys"], &response["requests"]), (&json!(2), &json!(3)));
    for family in response["families"].as_array().unwrap() {
        let rejected = family["family"] == "jump";
        assert_eq!((family["refused"].is_string(), family["metrics"].is_object()), (rejected, !rejected), "{family}");
    }

    // Compare using the shards of the current cluster, with one drained.
    import(m, "01-3m3r.nodes.txt").await;
    topology(m).await;
    let current = cli_json(
        m,
        &["compare", "--current", "--drain", "256f8fad71da49fc9bd8d75955ece32c6c0cd817", "--sample", "2000"],
    );
    assert_eq!((current["before"].as_array().unwrap().len(), current["after"].as_array().unwrap().len()), (3, 2));
    let by_prefix = cli_json(m, &["compare", "--current", "--drain", "256f8fad", "--sample", "2000"]);
    assert_eq!(without_timings(by_prefix), without_timings(current.clone()), "an ID prefix must select the same shard");
    // An empty, draining shard is not part of the initial node set.
    let spare = cli_json(m, &["node", "add", "10.0.0.9:7000", "--no-propose"])["node"]["shard"].clone();
    m.cli_ok(&["shard", "drain", spare.as_str().unwrap(), "--no-propose", "--yes"]);
    topology(m).await;
    let with_spare = cli_json(m, &["compare", "--current", "--drain", "256f8fad", "--sample", "2000"]);
    assert_eq!(with_spare["before"], current["before"]);

    for (body, status, field) in [
        (json!({"count": 3, "to": 3}), 422, "body"),
        (json!({"count": 3, "to": 4, "x": 1}), 422, "x"),
        (json!({"count": -1, "to": 4}), 422, "count"),
        (json!({"count": 3, "to": 4, "families": ["crc"]}), 422, "families[0]"),
        (json!({"nodes": [{"name": "a", "weight": 1.5}], "to": 2}), 422, "nodes[0].weight"),
        (json!({"count": 3, "to": 4, "sample": 5_000_000}), 422, "sample"),
        (json!([]), 422, "body"),
    ] {
        let rejected = m.post("/v1/comparisons", body.clone()).await.expect(status);
        assert_eq!(rejected["field"], field, "{body}: {rejected}");
    }
}
