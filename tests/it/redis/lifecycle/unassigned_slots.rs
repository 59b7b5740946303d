//! Recovery from unassigned slots and from a server that restarts with a new node id.

use serde_json::{Value, json};
use slotkeeper_test_support::until;

use super::{CLUSTER, Fixture, check, controller};
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};

/// Starts three servers, unassigns slots 0 to 9, and imports the cluster from `CLUSTER NODES` output.
async fn start_with_unassigned_slots(dir: &std::path::Path) -> Fixture {
    let cluster = Cluster::start(dir, 3, 0, &Options::default());
    // Start with the owner, or it would announce the slots to the others again.
    for server in &cluster.servers {
        server.query(&["CLUSTER", "DELSLOTSRANGE", "0", "9"]);
    }
    until("the slots are unassigned", || {
        let info: Vec<String> =
            cluster.servers.iter().map(|server| server.query(&["CLUSTER", "INFO"]).text()).collect();
        let gone = info.iter().all(|info| info.contains("cluster_slots_assigned:16374"));
        if gone { Ok(()) } else { Err(info.concat()) }
    });
    let member = controller(dir, "").await;
    member.cli_ok(&["cluster", "set", "default", "--driver", "redis", "--reason", "they are redis servers", "--yes"]);
    let text = cluster.servers[0].query(&["CLUSTER", "NODES"]).text();
    let import = json!({"nodes_text": text, "default_host": "127.0.0.1"});
    let imported = member.post(&format!("{CLUSTER}/adopt"), import).await.expect(200);
    assert_eq!(imported["cluster"]["unassigned"], 10, "{imported}");
    Fixture { member, cluster }
}

/// Returns the id of the shard that owns the slot.
fn owner(topology: &Value, slot: u64) -> Option<&str> {
    let has = |shard: &&Value| {
        let mut ranges = shard["ranges"].as_array().unwrap().iter();
        ranges.any(|range| (range[0].as_u64().unwrap()..=range[1].as_u64().unwrap()).contains(&slot))
    };
    topology["shards"].as_array().unwrap().iter().find(has).map(|shard| shard["id"].as_str().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_keeps_keys_of_externally_assigned_slots() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start_with_unassigned_slots(dir.path()).await;
    let ids: Vec<String> = fixture.cluster.servers.iter().map(Server::id).collect();
    // Assign the slots as `redis-cli --cluster fix` does. The tag {06S} hashes to slot 0.
    let claimant = &fixture.cluster.servers[1];
    claimant.query(&["CLUSTER", "ADDSLOTSRANGE", "0", "9"]);
    fixture.cluster.wait_for_agreement();
    claimant.query(&["SET", "{06S}key", "kept"]);
    let drift = fixture.wait_for_drift(&["foreign-claim"]).await;
    assert_eq!((&drift[0]["ranges"], &drift[0]["shard"]), (&json!([[0, 9]]), &Value::Null), "{drift:?}");
    assert!(drift[0]["remedy"]["hint"].as_str().unwrap().contains("propose a repair"), "{drift:?}");
    // Any plan other than a repair fails preflight, even one that would assign these slots.
    let path = format!("{CLUSTER}/plans?dry_run=true");
    let reweight = fixture.member.post(&path, json!({"reweight": {(ids[0].clone()): 2}})).await.expect(200);
    assert_eq!(check(&reweight["plan"], "drift")["level"], "fail");

    let plan = fixture.propose(json!({"repair": true})).await;
    assert_eq!(check(&plan, "drift")["level"], "ok", "{}", plan["checks"]);
    assert_eq!((&plan["summary"]["slots"], &plan["summary"]["assigned"]), (&json!(0), &json!(10)));
    let output = check(&plan, "repair")["message"].as_str().unwrap().to_owned();
    assert!(output.contains("10 unassigned slots"), "{output}");
    assert_eq!(owner(&fixture.topology().await, 0), None, "the slot stays unassigned until the repair runs");
    fixture.execute(&plan).await;
    let topology = fixture.topology().await;
    assert!((0..10).all(|slot| owner(&topology, slot) == Some(&ids[1])), "{topology}");
    assert_eq!(claimant.query(&["GET", "{06S}key"]).text(), "kept");
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());

    let reweight = fixture.propose(json!({"reweight": {(ids[0].clone()): 2}})).await;
    assert_eq!(check(&reweight, "drift")["level"], "ok", "{}", reweight["checks"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_assigns_uncovered_slots_while_cluster_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start_with_unassigned_slots(dir.path()).await;
    let drift = fixture.wait_for_drift(&["cluster-down"]).await;
    assert_eq!(drift[0]["ranges"], json!([[0, 9]]), "{drift:?}");
    assert_eq!(drift[0]["remedy"]["kind"], "cover", "{drift:?}");
    let plan = fixture.propose(json!({})).await;
    assert_eq!(check(&plan, "drift")["level"], "ok", "{}", plan["checks"]);
    fixture.execute(&plan).await;
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
}

/// Simulates a reinstalled host.
#[tokio::test(flavor = "multi_thread")]
async fn lost_node_is_drained_despite_new_server_at_its_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let server = &mut fixture.cluster.servers[2];
    let lost = server.id();
    server.kill_9();
    std::fs::remove_file(server.dir.join("nodes.conf")).unwrap();
    std::fs::remove_dir_all(server.dir.join("appendonlydir")).unwrap();
    server.restart();
    assert_ne!(server.id(), lost);
    crate::support::harness::eventually("the peers notice the new ID", || async {
        (fixture.wait_for_drift(&["other-node"]).await[0]["remedy"]["kind"] == "repair").then_some(())
    })
    .await;
    let plan = fixture.propose(json!({"drain": [lost], "lost": true, "reason": "its disk is gone"})).await;
    assert_eq!(check(&plan, "drift")["level"], "ok", "{}", plan["checks"]);
    fixture.execute(&plan).await;
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
}
