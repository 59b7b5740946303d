//! Replica placement across zones, from planning to the published topology.

use super::*;

/// Three hosts in three zones, with two nodes each. Both nodes of the first shard share a host, and so do the other two
/// primaries. Fixing this takes two shard changes and one failover.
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
async fn placement_spreads_replicas_by_zone_and_primaries_by_host() {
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

    let create = ["plan", "create", "--replicas", "1", "--spread", "zone"];
    let rejected = m.cli(&["plan", "create", "--replicas", "3"]);
    assert_eq!(rejected.status.code(), Some(2));
    let rejected = String::from_utf8(rejected.stderr).unwrap();
    assert!(rejected.contains("4 nodes per shard require as many hosts, but the active nodes are on 3"), "{rejected}");
    let plan = cli_json(m, &create)["plan"].clone();
    let placement = &plan["placement"];
    assert_eq!((&placement["changes"], &placement["failovers"]), (&json!(2), &json!(1)), "{placement}");
    assert_eq!(plan["summary"]["slots"], 0);
    let plan_id = plan["id"].as_str().unwrap();
    let stdout = m.cli_ok(&["plan", "show", plan_id]);
    assert!(stdout.contains("2 nodes change shard, 1 failover: 1 replica per shard, spread by zone"), "{stdout}");

    // The HTTP API and the CLI give the same explanation.
    let shard = id("a1");
    let path = format!("{CLUSTER}/plans/{plan_id}/explain?shard={shard}");
    let explanation = m.get(&path).await.expect(200)["explanation"].clone();
    let explanation: Vec<&str> = explanation.as_array().unwrap().iter().map(|line| line.as_str().unwrap()).collect();
    let bound = "2 nodes change shard and 1 shard fails over in total; no placement of 1 replica spread by zone \
                 changes fewer than 2 nodes";
    assert!(explanation.contains(&bound), "{explanation:#?}");
    assert!(
        explanation.iter().any(|line| line.contains("becomes a replica of") && line.contains(&shard)),
        "{explanation:#?}"
    );
    let stdout = m.cli_ok(&["plan", "show", plan_id, "--shard", &shard]);
    assert!(stdout.contains("2 nodes change shard and 1 shard fails over in total"), "{stdout}");

    approve_and_execute(m, &plan);
    let topology = topology(m).await;
    let mut hosts = Vec::new();
    for shard in topology["shards"].as_array().unwrap() {
        let replicas = shard["replicas"].as_array().unwrap();
        assert_eq!(replicas.len(), 1, "{shard}");
        assert_ne!(shard["primary"]["zone"], replicas[0]["zone"], "{shard}");
        hosts.push(shard["primary"]["host"].as_str().unwrap());
    }
    hosts.sort_unstable();
    assert_eq!(hosts, ["10.0.0.1", "10.0.0.2", "10.0.0.3"], "a primary on each host");
    assert_eq!(slot_counts(m).await, before, "no slot moved");
    let again = m.cli_ok(&[&create[..], &["--detailed-exitcode"]].concat());
    assert!(again.contains("replica placement already meets the goal"), "{again}");
}
