//! Import and planning for each captured `CLUSTER NODES` reply.

use serde_json::json;

use super::*;

/// Fixture name and the minimum number of slots to move when adding a fourth shard (16384 / 4).
const PLANNED: [(&str, u64); 9] = [
    ("01-3m3r.nodes.txt", 4096),
    ("02-midmigration-bystander.nodes.txt", 4096),
    ("02-midmigration-source-replica.nodes.txt", 4096),
    ("03a-pfail.nodes.txt", 4096),
    ("03b-failed-master-replica-promoted.nodes.txt", 4096),
    ("04a-hostname-set-pref-ip.nodes.txt", 4096),
    ("04b-hostname-preferred-one-missing.nodes.txt", 4096),
    ("09a-tls-cluster-asked-plaintext.nodes.txt", 4096),
    ("10-ipv6.nodes.txt", 4096),
];

#[tokio::test(flavor = "multi_thread")]
async fn captured_cluster_nodes_are_imported_or_rejected_with_a_reason() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    for (index, (name, min_moves)) in PLANNED.iter().enumerate() {
        let cluster = format!("/v1/clusters/f{index}");
        member.post("/v1/clusters", super::unprobed_cache(&format!("f{index}"))).await.expect(201);
        let imported = member.post(&format!("{cluster}/adopt"), Value::String(fixture(name))).await;
        assert_eq!(imported.status, 200, "{name}: {}", imported.body);
        assert_eq!(imported.body["cluster"]["unassigned"], 0, "{name}");
        let request = json!({"add": [{"name": "new-1", "host": "127.0.0.9", "port": 7000}]});
        let plan = member.propose(&cluster, request).await;
        assert_eq!(plan["summary"]["slots"], *min_moves, "{name}");
        assert_eq!(plan["summary"]["lower_bound"], *min_moves, "{name}");
    }

    member.post("/v1/clusters", super::unprobed_cache("open")).await.expect(201);
    let text = Value::String(fixture("02-midmigration-source.nodes.txt"));
    let rejected = member.post("/v1/clusters/open/adopt", text).await;
    assert_eq!(rejected.status, 409, "slot 5 is open: {}", rejected.body);
    assert!(rejected.body["detail"].as_str().unwrap().contains("slot 5"), "{}", rejected.body);

    let text = Value::String(fixture("05-fresh-single-node-empty-ip.nodes.txt"));
    let rejected = member.post("/v1/clusters/open/adopt", text).await;
    assert_eq!(rejected.status, 422, "the node has no host: {}", rejected.body);
    let body = json!({"nodes_text": fixture("06-handshake.nodes.txt"), "default_host": "127.0.0.1"});
    let imported = member.post("/v1/clusters/open/adopt", body).await.expect(200);
    assert_eq!((&imported["cluster"]["nodes"], &imported["cluster"]["unassigned"]), (&json!(1), &json!(16383)));
    // The only primary owns just slot 100. The plan assigns the other slots so that both shards own half.
    let request = json!({"add": [{"name": "new-1", "host": "127.0.0.9", "port": 7000}]});
    let plan = member.propose("/v1/clusters/open", request).await;
    assert_eq!((&plan["summary"]["slots"], &plan["summary"]["assigned"]), (&json!(0), &json!(16383)));
    assert!(target_counts(&plan).values().all(|&after| after == 8192), "{:?}", target_counts(&plan));
}
