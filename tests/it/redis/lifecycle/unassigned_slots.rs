//! Slots that the table gives to nobody, in a cluster that was adopted before all had an owner; and a server that comes back as
//! another one. Whatever the nodes made of it, a plan leads out.

use serde_json::{Value, json};

use super::{CLUSTER, Stage, check, controller};
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server, until};

/// Three servers that let go of slots 0 to 9, adopted by what one of them prints.
async fn stage(folder: &std::path::Path) -> Stage {
    let cluster = Cluster::start(folder, 3, 0, &Options::default());
    // The owner first, or the others hear of it again.
    for server in &cluster.servers {
        server.ask(&["CLUSTER", "DELSLOTSRANGE", "0", "9"]);
    }
    until("nobody owns them", || {
        let told: Vec<String> = cluster.servers.iter().map(|server| server.ask(&["CLUSTER", "INFO"]).text()).collect();
        let gone = told.iter().all(|info| info.contains("cluster_slots_assigned:16374"));
        if gone { Ok(()) } else { Err(told.concat()) }
    });
    let member = controller(folder, "").await;
    member.cli_ok(&["cluster", "configure", "default", "--driver", "redis", "--reason", "they are redis servers"]);
    let text = cluster.servers[0].ask(&["CLUSTER", "NODES"]).text();
    let import = json!({"nodes_text": text, "dialled": "127.0.0.1"});
    let adopted = member.post(&format!("{CLUSTER}/import"), import).await.expect(200);
    assert_eq!(adopted["cluster"]["unassigned"], 10, "{adopted}");
    Stage { member, cluster }
}

/// The shard of a slot by the table.
fn owner(topology: &Value, slot: u64) -> Option<&str> {
    let has = |shard: &&Value| {
        let mut ranges = shard["ranges"].as_array().unwrap().iter();
        ranges.any(|range| (range[0].as_u64().unwrap()..=range[1].as_u64().unwrap()).contains(&slot))
    };
    topology["shards"].as_array().unwrap().iter().find(has).map(|shard| shard["id"].as_str().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_of_nobody_that_a_node_was_given_are_taken_into_the_table_with_their_keys() {
    let folder = tempfile::tempdir().unwrap();
    let stage = stage(folder.path()).await;
    let ids: Vec<String> = stage.cluster.servers.iter().map(Server::id).collect();
    // As `redis-cli --cluster fix` does it. Slot 0 holds {06S}.
    let keeper = &stage.cluster.servers[1];
    keeper.ask(&["CLUSTER", "ADDSLOTSRANGE", "0", "9"]);
    stage.cluster.until_agreed();
    keeper.ask(&["SET", "{06S}key", "kept"]);
    let drift = stage.until_drift(&["foreign-claim"]).await;
    assert_eq!((&drift[0]["ranges"], &drift[0]["shard"]), (&json!([[0, 9]]), &Value::Null), "{drift:?}");
    assert!(drift[0]["advice"].as_str().unwrap().contains("plan create --repair"), "{drift:?}");
    // Any other plan waits for the repair, also one that would give the slots to somebody.
    let path = format!("{CLUSTER}/plans?dry_run=true");
    let weigh = stage.member.post(&path, json!({"reweight": {(ids[0].clone()): 2}})).await.expect(200);
    assert_eq!(check(&weigh["plan"], "nodes-disagree")["level"], "fail");

    let plan = stage.propose(json!({"repair": true})).await;
    assert_eq!(check(&plan, "nodes-agree")["level"], "ok", "{}", plan["checks"]);
    assert_eq!((&plan["summary"]["slots"], &plan["summary"]["assigned"]), (&json!(0), &json!(10)));
    let said = check(&plan, "repair")["text"].as_str().unwrap().to_owned();
    assert!(said.contains("10 that the table gives to nobody"), "{said}");
    let said = stage.checked(folder.path(), &plan).await;
    assert!(said.contains("(10 previously unassigned)"), "{said}");
    assert_eq!(owner(&stage.topology().await, 0), None, "nobody wins before it is reviewed");
    stage.carry_out(&plan).await;
    let topology = stage.topology().await;
    assert!((0..10).all(|slot| owner(&topology, slot) == Some(&ids[1])), "{topology}");
    assert_eq!(keeper.ask(&["GET", "{06S}key"]).text(), "kept");
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());

    let weigh = stage.propose(json!({"reweight": {(ids[0].clone()): 2}})).await;
    assert_eq!(check(&weigh, "nodes-agree")["level"], "ok", "{}", weigh["checks"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_down_for_want_of_owners_is_given_them_by_a_plan() {
    let folder = tempfile::tempdir().unwrap();
    let stage = stage(folder.path()).await;
    let drift = stage.until_drift(&["cluster-down"]).await;
    assert_eq!(drift[0]["ranges"], json!([[0, 9]]), "{drift:?}");
    assert!(drift[0]["advice"].as_str().unwrap().starts_with("plan create"), "{drift:?}");
    let plan = stage.propose(json!({})).await;
    assert_eq!(check(&plan, "nodes-agree")["level"], "ok", "{}", plan["checks"]);
    stage.carry_out(&plan).await;
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
}

/// As after its machine was set up anew.
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_server_at_the_address_of_a_lost_one_does_not_stand_in_the_way() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::new(folder.path(), 3, 0).await;
    let server = &mut stage.cluster.servers[2];
    let lost = server.id();
    server.kill_9();
    std::fs::remove_file(server.folder.join("nodes.conf")).unwrap();
    std::fs::remove_dir_all(server.folder.join("appendonlydir")).unwrap();
    server.restart();
    assert_ne!(server.id(), lost);
    let drift = stage.until_drift(&["other-node"]).await;
    assert!(drift[0]["advice"].as_str().unwrap().contains("node drain --lost"), "{drift:?}");
    stage.member.cli_ok(&["node", "drain", &lost, "--lost", "--reason", "its disk is gone", "--yes"]);
    let drift = stage.until_drift(&["unreachable"]).await;
    assert!(drift[0]["advice"].as_str().unwrap().starts_with("plan create"), "{drift:?}");
    let plan = stage.propose(json!({})).await;
    assert_eq!(check(&plan, "nodes-agree")["level"], "ok", "{}", plan["checks"]);
    stage.carry_out(&plan).await;
    stage.member.cli_ok(&["node", "remove", &lost, "--reason", "it is gone", "--yes"]);
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
}
