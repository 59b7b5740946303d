//! Per-slot statistics collected from the servers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use slotkeeper_test_support::{Flavor, test_on};

use super::{CLUSTER, Fixture, controller};
use crate::redis::client::{Client, slot_of};
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;

/// Checks the CSV header and returns the rows by slot.
fn rows(csv: &str, header: &str) -> BTreeMap<u16, Vec<u64>> {
    let mut lines = csv.lines();
    assert!(lines.next().unwrap().starts_with("# taken_at: 20"), "{csv:.80}");
    assert_eq!(lines.next().unwrap(), header);
    let row = |line: &str| {
        let mut values: Vec<u64> = line.split(',').map(|value| value.parse().unwrap()).collect();
        (u16::try_from(values.remove(0)).unwrap(), values)
    };
    lines.map(row).collect()
}

fn fill(cluster: &Cluster) {
    let mut client = Client::new(cluster.addresses(), &cluster.options.access);
    for number in 0..300 {
        let key = format!("{{tag-{}}}:{number}", number % 3);
        client.call(key.as_bytes(), &["SET", &key, "a value"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stats_report_keys_and_bytes_per_slot() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    fill(&fixture.cluster);
    let csv = fixture.member.cli_ok(&["cluster", "stats"]);
    let rows = rows(&csv, "slot,keys,bytes");
    assert_eq!(rows.len(), 16384);
    for (slot, values) in &rows {
        let expected = if (0..3).any(|n| slot_of(format!("tag-{n}").as_bytes()) == *slot) { 100 } else { 0 };
        assert_eq!(values[0], expected, "{slot}");
        assert_eq!(values[1] > 0, expected > 0, "{slot}");
    }
    // The planner accepts the output as input.
    let file = dir.path().join("slots.csv");
    std::fs::write(&file, &csv).unwrap();
    let nodes = dir.path().join("nodes.txt");
    std::fs::write(&nodes, fixture.member.cli_ok(&["cluster", "export", "--cluster-nodes"])).unwrap();
    let (nodes, file) = (nodes.to_str().unwrap(), file.to_str().unwrap());
    let plan = ["plan", "create", "--offline", nodes, "--rebalance=keys", "--tolerance", "50", "--stats", file];
    let output = fixture.member.cli(&plan);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{text}");
    // Redis 7.0 has no per-slot load counters.
    let refused = fixture.member.cli(&["cluster", "stats", "--duration", "1s"]);
    assert_eq!(refused.status.code(), Some(3));
    let reason = String::from_utf8_lossy(&refused.stderr);
    assert!(reason.contains("no CPU statistics for slots 0-16383"), "{reason}");
    let refused = fixture.member.cli(&["plan", "create", "--rebalance=ops"]);
    let reason = String::from_utf8_lossy(&refused.stderr);
    assert!(reason.contains("no CPU time for slots 0-16383; set cluster-slot-stats-enabled"), "{reason}");
    // If one server rejects the controller, the command must fail instead of printing partial statistics.
    let mut connection = fixture.cluster.servers[2].connect().unwrap();
    let lockout: [&[&[u8]]; 2] =
        [&[b"CONFIG", b"SET", b"requirepass", b"canary"], &[b"CLIENT", b"KILL", b"TYPE", b"normal"]];
    connection.send(&lockout).unwrap();
    assert!(lockout.iter().all(|_| connection.receive().is_ok()));
    for _ in 0..3 {
        let refused = fixture.member.cli(&["cluster", "stats"]);
        assert!(!refused.status.success() && refused.stdout.is_empty(), "{refused:?}");
    }
    let request = json!({"rebalance": {"by": "memory"}});
    let problem = fixture.member.post(&format!("{CLUSTER}/plans"), request).await.expect(409);
    assert!(problem.to_string().contains(&fixture.cluster.servers[2].address().to_string()), "{problem}");
    fixture.cluster.skip_final_check("a server now requires a password");
}

async fn stats_report_load_during_the_sampling_interval(flavor: Flavor) {
    let binary = flavor.binary();
    let dir = tempfile::tempdir().unwrap();
    let extra_args = ["--cluster-slot-stats-enabled", "yes"].map(str::to_owned).to_vec();
    let cluster = Cluster::start(dir.path(), 3, 0, &Options { binary, extra_args, ..Options::default() });
    let fixture = Fixture { member: controller(dir.path(), "").await, cluster };
    fixture.import(0).await;
    fill(&fixture.cluster);
    let (stop, addresses, access) =
        (Arc::new(AtomicBool::new(false)), fixture.cluster.addresses(), fixture.cluster.options.access.clone());
    let load = std::thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            let mut client = Client::new(addresses, &access);
            while !stop.load(Ordering::Relaxed) {
                client.call(b"{tag-1}:1", &["GET", "{tag-1}:1"]);
            }
        }
    });
    let csv = fixture.member.cli_ok(&["cluster", "stats", "--duration", "1s"]);
    let request = json!({"rebalance": {"by": "ops", "tolerance_ppm": 50_000}});
    let proposed = fixture.member.post(&format!("{}/plans?dry_run=true", super::CLUSTER), request).await.expect(200);
    let page = fixture.member.get("/ui/clusters/default/hot-slots").await.expect(200);
    stop.store(true, Ordering::Relaxed);
    load.join().unwrap();
    // One slot has all the load, so no plan can spread it.
    assert!(proposed.to_string().contains(&format!("slot {}", slot_of(b"tag-1"))), "{proposed:.2000}");
    let listed: Vec<&str> = page.as_str().unwrap().split("<tr><td><b>").skip(1).collect();
    assert!(listed.len() == 1 && listed[0].starts_with(&format!("{}<", slot_of(b"tag-1"))), "{listed:?}");
    let rows = rows(&csv, "slot,keys,bytes,ops");
    assert_eq!(rows.len(), 16384);
    let (hot, quiet) = (slot_of(b"tag-1"), slot_of(b"tag-2"));
    // Earlier writes are not counted. Sampling key sizes adds a little load to the quiet slot.
    assert_eq!((rows[&hot][0], rows[&quiet][0]), (100, 100));
    assert!(rows[&hot][2] > 1000 && rows[&hot][2] > 10 * rows[&quiet][2], "{:?} {:?}", rows[&hot], rows[&quiet]);
}
test_on!(stats_report_load_during_the_sampling_interval: valkey; matrix: redis8);
