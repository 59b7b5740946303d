//! Observed failovers, drift reports, repair plans and preflight checks.

use serde_json::json;

use super::{CLUSTER, Fixture, check};
use crate::support::harness::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn observed_failover_increments_epoch_once() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 1).await;
    let epoch = fixture.topology().await["epoch"].as_u64().unwrap();
    let (old, new) = (fixture.cluster.servers[1].id(), fixture.cluster.servers[4].id());
    fixture.cluster.servers[4].query(&["CLUSTER", "FAILOVER"]);
    let topology = eventually("the failover is observed", || async {
        let topology = fixture.topology().await;
        (topology["epoch"].as_u64().unwrap() > epoch).then_some(topology)
    })
    .await;
    assert_eq!(topology["epoch"], epoch + 1);
    let shard = topology["shards"].as_array().unwrap().iter().find(|shard| shard["id"] == old).unwrap();
    assert_eq!((&shard["primary"]["id"], &shard["replicas"][0]["id"]), (&json!(new), &json!(old)));
    fixture.cluster.wait_for_agreement();
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<serde_json::Value>::new());
    let audit = fixture.member.get("/v1/audit?limit=100").await.expect(200);
    let records = audit["items"].as_array().unwrap();
    let observed: Vec<_> = records.iter().filter(|record| record["action"] == "cluster.observe").collect();
    assert_eq!(observed.len(), 1, "{audit}");
    let summary = observed[0]["summary"].as_str().unwrap();
    let [from, to] = [1, 4].map(|index| format!("127.0.0.1:{}", fixture.cluster.servers[index].port));
    assert!(summary.starts_with(&format!("failover from {from} to {to}; moved ")), "{summary}");
    assert!(fixture.member.cli_ok(&["audit", "list", "-o", "wide"]).contains(summary));
    let history = fixture.member.cli_ok(&["slot", "show", "8000"]);
    assert!(history.contains(&format!("failover  {from} -> {to}\n")), "{history}");
    assert!(history.contains(&format!("adoption  (unassigned) -> {from}\n")), "{history}");
}

#[tokio::test(flavor = "multi_thread")]
async fn open_and_uncovered_slots_are_reported_and_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let servers = &fixture.cluster.servers;
    let ids: Vec<String> = servers.iter().map(crate::redis::server::Server::id).collect();
    // Leave slot 866 open after migrating its key "hello", and unassign three other slots on every node.
    servers[0].query(&["SET", "hello", "world"]);
    servers[1].query(&["CLUSTER", "SETSLOT", "866", "IMPORTING", &ids[0]]);
    servers[0].query(&["CLUSTER", "SETSLOT", "866", "MIGRATING", &ids[1]]);
    servers[0].query(&["MIGRATE", "127.0.0.1", &servers[1].port.to_string(), "", "0", "5000", "KEYS", "hello"]);
    for server in servers {
        server.query(&["CLUSTER", "DELSLOTS", "16000", "16001", "16002"]);
    }
    let drift = fixture.wait_for_drift(&["uncovered", "open-slot", "open-slot"]).await;
    assert_eq!(drift[0]["ranges"], json!([[16000, 16002]]));
    assert_eq!((&drift[0]["shard"], &drift[1]["ranges"]), (&json!(ids[2]), &json!([[866, 866]])));
    let shown = fixture.member.cli_ok(&["slot", "show", "hello"]);
    assert!(shown.contains("the servers differ from this: slot 866"), "{shown}");
    let result = fixture.member.cli(&["check"]);
    let output = String::from_utf8_lossy(&result.stdout).into_owned();
    assert_eq!(result.status.code(), Some(3), "{output}");
    assert!(output.contains("open-slot: slot 866") && output.contains("plan create --repair"), "{output}");
    eventually("the leader's metrics", || async {
        let metrics = fixture.member.get("/metrics").await.body.to_string();
        metrics.contains(r#"slotkeeper_cluster_drift{cluster=\"default\",kind=\"open-slot\"} 2"#).then_some(())
    })
    .await;
    // Any plan other than a repair fails preflight.
    let weight = format!("{}=2", ids[0]);
    let create = ["plan", "create", "--weight", &weight, "--dry-run"];
    for args in [&create[..], &[&create[..], &["-o", "json"]].concat(), &["shard", "set", &ids[0], "--weight", "3"]] {
        let result = fixture.member.cli(args);
        let (stdout, stderr) = (String::from_utf8_lossy(&result.stdout), String::from_utf8_lossy(&result.stderr));
        assert_eq!(result.status.code(), Some(3), "{args:?}: {stderr}");
        assert!(stdout.contains("drift") && stderr.contains("cannot be approved"), "{stdout}{stderr}");
    }
    let reweight = json!({"reweight": {(ids[0].clone()): 2}});
    let plan = fixture.propose(reweight).await;
    let failing = check(&plan, "drift");
    assert_eq!(failing["level"], "fail", "{failing}");
    fixture
        .member
        .post(&format!("{CLUSTER}/plans/{}/withdrawal", plan["id"].as_str().unwrap()), json!({}))
        .await
        .expect(200);
    let plan = fixture.propose(json!({"repair": true})).await;
    let actions = plan["actions"].as_array().unwrap();
    assert_eq!(actions.len(), 4, "{plan}");
    assert_eq!(actions[0]["kind"], "repair_slot");
    assert_eq!(check(&plan, "drift")["level"], "ok");
    let shown = fixture.member.cli_ok(&["plan", "show", plan["id"].as_str().unwrap()]);
    assert!(
        shown.contains("\"repair 4 slots\"")
            && shown.contains("repair slot 866 at")
            && shown.contains("repair slots 16000-16002 at"),
        "{shown}"
    );
    fixture.execute(&plan).await;
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<serde_json::Value>::new());
    assert_eq!(servers[0].query(&["GET", "hello"]).text(), "world");
    let nothing = fixture.member.post(&format!("{CLUSTER}/plans"), json!({"repair": true})).await.expect(200);
    assert!(nothing["no_plan_reason"].as_str().unwrap().contains("no slot is open"), "{nothing}");
    let both = fixture.member.post(&format!("{CLUSTER}/plans"), json!({"repair": true, "drain": [ids[0]]})).await;
    assert_eq!(both.expect(422)["field"], "repair");
}

#[tokio::test(flavor = "multi_thread")]
async fn preflight_runs_at_plan_creation_and_rollout_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let ids: Vec<String> = fixture.cluster.servers.iter().map(crate::redis::server::Server::id).collect();
    // Write a big key to slot 0.
    fixture.cluster.servers[0].query(&["SETRANGE", "{06S}big", "70000000", "x"]);
    let plan = fixture.propose(json!({"reweight": {(ids[0].clone()): 0}})).await;
    let big = check(&plan, "big-key");
    assert_eq!((&big["level"], &big["needs_ack"]), (&json!("warn"), &json!(true)), "{plan}");
    assert!(big["message"].as_str().unwrap().contains("{06S}big"), "{big}");
    assert_eq!(check(&plan, "reachable")["level"], "ok");
    assert_eq!(plan["summary"]["keys_est"], 1, "{plan}");
    // If the request has no statistics, the controller collects them from the nodes.
    let by_memory = json!({"rebalance": {"by": "memory"}, "reason": "one key"});
    let response = fixture.member.post(&format!("{CLUSTER}/plans?dry_run=true"), by_memory).await.expect(200);
    assert!(response["plan"].is_object() || response["no_plan_reason"].is_string(), "{response}");
    let by_ops = json!({"rebalance": {"by": "ops"}});
    let refused = fixture.member.post(&format!("{CLUSTER}/plans?dry_run=true"), by_ops).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains("the servers report no CPU time"), "{refused}");
    fixture.approve(&plan).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    fixture.cluster.servers[2].kill_9();
    let refused = fixture.member.post(&path, json!({})).await.expect(409);
    assert_eq!(refused["code"], "checks-failed", "{refused}");
    let address = fixture.cluster.servers[2].address().to_string();
    assert!(refused["detail"].as_str().unwrap().contains(&address), "{refused}");
    let drift = fixture.wait_for_drift(&["unreachable"]).await;
    assert!(drift[0]["message"].as_str().unwrap().contains(&address), "{drift:?}");
    fixture.cluster.servers[2].restart();
    fixture.cluster.wait_for_agreement();
    for target in [1, 2] {
        fixture.cluster.servers[target].query(&["CONFIG", "SET", "maxmemory", "20mb"]);
    }
    let refused = fixture.member.post(&path, json!({})).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains("memory: "), "{refused}");
    // Revoke permissions that the migration needs.
    fixture.cluster.servers[1].query(&["CONFIG", "SET", "maxmemory", "0"]);
    fixture.cluster.servers[2].query(&["CONFIG", "SET", "maxmemory", "0"]);
    fixture.cluster.servers[1].query(&["ACL", "SETUSER", "default", "-restore-asking", "-dump"]);
    let refused = fixture.member.post(&path, json!({})).await.expect(409);
    let detail = refused["detail"].as_str().unwrap();
    assert!(detail.contains("default may not run RESTORE-ASKING, DUMP"), "{refused}");
    fixture.cluster.servers[1].query(&["ACL", "SETUSER", "default", "+@all"]);
    fixture.member.post(&path, json!({})).await.expect(201);
    // The big key migrates too, because its warning was acknowledged.
    fixture.wait_for_success(&path).await;
    assert_eq!(fixture.cluster.view(0).iter().find(|line| line.id == ids[0]).unwrap().slots.len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_while_cluster_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let stopped = &fixture.cluster.servers[2];
    stopped.signal("STOP");
    let info_contains = |field: &str| fixture.cluster.servers[0].query(&["CLUSTER", "INFO"]).text().contains(field);
    eventually("the cluster is down", || async { info_contains("cluster_state:fail").then_some(()) }).await;
    stopped.signal("CONT");
    let kinds = eventually("the node is reachable again", || async {
        let drift = fixture.drift().await;
        let kinds: Vec<String> = drift.iter().map(|item| item["code"].as_str().unwrap().to_owned()).collect();
        (!kinds.iter().any(|kind| kind == "unreachable")).then_some(kinds)
    })
    .await;
    assert_eq!(kinds, ["cluster-down", "marked-failed"]);
    let result = fixture.member.cli(&["check"]);
    let output = String::from_utf8_lossy(&result.stdout).into_owned();
    assert_eq!(result.status.code(), Some(3), "{output}");
    assert!(output.contains("CLUSTERDOWN") && output.contains(&stopped.address().to_string()), "{output}");
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<serde_json::Value>::new());
    assert!(info_contains("cluster_state:ok"), "drift clears only once the cluster is up");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_number_of_unreachable_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    fixture.cluster.skip_final_check("two of its servers are dead");
    for dead in [1, 2] {
        fixture.cluster.servers[dead].kill_9();
    }
    let cause = "2 of 3 nodes are not healthy: 2 unreachable";
    eventually("the status reports the outage", || async {
        let status = fixture.member.get("/v1/status").await.expect(200);
        status["nodes"][0]["message"].as_str().is_some_and(|text| text.starts_with(cause)).then_some(())
    })
    .await;
    for command in [&["status"][..], &["cluster", "list"]] {
        let output = fixture.member.cli_ok(command);
        assert!(output.contains(&format!("default: {cause}")) && output.contains(" check` for details"), "{output}");
    }
}
