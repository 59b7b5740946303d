//! Replica placement across zones, from planning to the published topology.

use super::*;

/// Three hosts in three zones, with two nodes each. Both nodes of the first shard share a host.
const NODES: [(&str, u8, &str); 6] = [
    ("a1", 1, "master - 0 0 1 connected 0-5460"),
    ("a2", 1, "slave a1 0 0 1 connected"),
    ("b1", 2, "master - 0 0 2 connected 5461-10922"),
    ("b2", 3, "slave b1 0 0 2 connected"),
    ("c1", 2, "master - 0 0 3 connected 10923-16383"),
    ("c2", 3, "slave c1 0 0 3 connected"),
];

/// Expands two characters to a 40-character Redis node ID.
fn id(short: &str) -> String {
    short.repeat(20)
}

fn nodes_text() -> String {
    let line = |(port, (name, host, rest)): (usize, &(&str, u8, &str))| {
        let is_node = |word: &&str| NODES.iter().any(|(name, ..)| name == word);
        let rest = rest.split(' ').map(|word| if is_node(&word) { id(word) } else { word.to_owned() });
        let (port, rest) = (7000 + port, rest.collect::<Vec<_>>().join(" "));
        let myself = if *name == "a1" { "myself," } else { "" };
        format!("{} 10.0.0.{host}:{port}@{} {myself}{rest}\n", id(name), port + 10_000)
    };
    NODES.iter().enumerate().map(line).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn list_spreads_replicas_over_the_recorded_zones() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    super::turn_off_probe(&member).await;
    let m = &member;
    let (nodes, zones) = (temp_dir.path().join("nodes.txt"), temp_dir.path().join("zones.csv"));
    std::fs::write(&nodes, nodes_text()).unwrap();
    std::fs::write(&zones, "host,zone\n10.0.0.1,east\n10.0.0.2,west\n10.0.0.3,north\n").unwrap();
    m.cli_ok(&["cluster", "adopt", "--nodes", nodes.to_str().unwrap(), "--zones", zones.to_str().unwrap()]);
    let before = slot_counts(m).await;

    let listed: Vec<String> = (7000..).zip(NODES).map(|(port, (_, host, _))| format!("10.0.0.{host}:{port}")).collect();
    let request = json!({"desired": {"nodes": listed, "replicas": 1}});
    let plans = format!("{CLUSTER}/plans");
    let plan = m.post(&plans, request.clone()).await.expect(201)["plan"].clone();
    assert_eq!(plan["summary"]["slots"], 0);
    let plan_id = plan["id"].as_str().unwrap();
    assert_eq!(cli_json(m, &["plan", "show", plan_id])["actions"].as_array().unwrap().len(), 2);

    // The HTTP API and the CLI give the same explanation.
    let shard = id("a1");
    let path = format!("{CLUSTER}/explain?plan={plan_id}&shard={shard}");
    let explanation = m.get(&path).await.expect(200)["explanation"].clone();
    let explanation: Vec<&str> = explanation.as_array().unwrap().iter().map(|line| line.as_str().unwrap()).collect();
    assert!(
        explanation.iter().any(|line| line.contains("10.0.0.3:7003 becomes a replica of 10.0.0.1:7000")),
        "{explanation:#?}"
    );
    let stdout = m.cli_ok(&["plan", "show", plan_id, "--shard", &shard]);
    assert!(stdout.contains("becomes a replica of"), "{stdout}");

    approve_and_execute(m, &plan);
    let topology = topology(m).await;
    for shard in topology["shards"].as_array().unwrap() {
        let replicas = shard["replicas"].as_array().unwrap();
        assert_eq!(replicas.len(), 1, "{shard}");
        assert_ne!(shard["primary"]["zone"], replicas[0]["zone"], "{shard}");
    }
    assert_eq!(slot_counts(m).await, before, "no slot moved");
    assert!(m.post(&plans, request).await.expect(200)["plan"].is_null());
}
