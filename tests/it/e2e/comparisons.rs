//! `slotkeeper compare --current` with a running controller.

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
async fn comparison_uses_the_current_shards() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    let m = &member;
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
    m.cli_ok(&["cluster", "set", "--approvals", "0"]);
    m.cli_ok(&["plan", "create", "--add", "10.0.0.9:7000,weight=0"]);
    let spare = cli_json(m, &["node", "show", "10.0.0.9:7000"])["shard"].clone();
    m.cli_ok(&["plan", "create", "--drain-shard", spare.as_str().unwrap(), "--keep"]);
    topology(m).await;
    let with_spare = cli_json(m, &["compare", "--current", "--drain", "256f8fad", "--sample", "2000"]);
    assert_eq!(with_spare["before"], current["before"]);
}
