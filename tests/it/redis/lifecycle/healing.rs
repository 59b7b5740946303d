//! The leader announces lasting problems and proposes their remedies. Most of these tests wait for the grace period.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use super::outcomes::{start_with_webhook, wait_for_outcome};
use super::{CLUSTER, Fixture, check};
use crate::e2e::monitoring::accept_until;
use crate::plan_state::has_succeeded;
use crate::redis::client::slot_of;
use crate::redis::server::Server;
use crate::support::harness::eventually;
use crate::support::mock_server::MockServer;

const PRIMARY: usize = 0;
const REPLICA: usize = 3;
const OTHER_REPLICA: usize = 4;
/// The slot of this key belongs to `PRIMARY`.
const KEY: &str = "hello";
/// Longer than the wait after which the leader repeats an attempt.
const QUIET_TIME: Duration = Duration::from_secs(20);

/// Starts three shards with a replica each, and writes `KEY`.
async fn start(dir: &Path, policy: Value) -> (Fixture, MockServer) {
    let (fixture, receiver) = start_with_webhook(dir, 3, 1).await;
    fixture.member.patch(CLUSTER, json!({"policy": policy})).await.expect(200);
    fixture.cluster.servers[PRIMARY].query(&["SET", KEY, "world"]);
    eventually("the replica has the key", || async { count_keys(&fixture, REPLICA) == 1 }).await;
    (fixture, receiver)
}

fn count_keys(fixture: &Fixture, index: usize) -> i64 {
    fixture.cluster.servers[index].query(&["DBSIZE"]).number()
}

/// Restarts a server without any of its files, as a pod without a volume returns.
fn restart_empty(fixture: &mut Fixture, index: usize) {
    let server = &mut fixture.cluster.servers[index];
    if server.is_running() {
        server.kill_9();
    }
    std::fs::remove_file(server.dir.join("nodes.conf")).unwrap();
    restart_without_keys(server);
}

fn restart_without_keys(server: &mut Server) {
    std::fs::remove_dir_all(server.dir.join("appendonlydir")).unwrap();
    _ = std::fs::remove_file(server.dir.join("dump.rdb"));
    server.restart();
}

/// Returns the next notification of type `kind`. Fails if one of another type comes first.
async fn expect_next(receiver: &mut MockServer, kind: &str) -> Value {
    let mut accepted = accept_until(receiver, kind).await;
    assert_eq!(accepted.len(), 1, "{accepted:?}");
    let (_, body) = accepted.remove(0);
    assert!(!body["text"].as_str().unwrap().contains(".invalid"), "{body}");
    body["data"].clone()
}

async fn list_plans(fixture: &Fixture) -> Vec<Value> {
    fixture.member.get(&format!("{CLUSTER}/plans")).await.expect(200)["items"].as_array().unwrap().clone()
}

async fn read_plan(fixture: &Fixture, notification: &Value) -> Value {
    fixture.member.get(&format!("{CLUSTER}/plans/{}", notification["plan"].as_str().unwrap())).await.expect(200)
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_replica_gets_a_plan_that_needs_an_approval_even_if_the_policy_asks_for_none() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"approvals": 0})).await;
    restart_empty(&mut fixture, REPLICA);

    let began = expect_next(&mut receiver, "problem.began").await;
    let review = expect_next(&mut receiver, "plan.awaiting_review").await;
    assert_eq!((&review["author"], &review["reason"]), (&json!("system:healing"), &began["message"]));
    let plan = read_plan(&fixture, &review).await;
    assert_eq!((&plan["state"], &plan["starts_on_approval"]), (&json!("proposed"), &json!(true)));
    assert_eq!(check(&plan, "fault")["nodes"], json!([fixture.cluster.servers[REPLICA].id()]));
    let text = fixture.member.cli_ok(&["plan", "show", plan["id"].as_str().unwrap(), "--full"]);
    assert!(!text.contains(".invalid"), "{text}");
    assert!(!plan.to_string().contains(".invalid"), "{plan}");
    assert_eq!(count_keys(&fixture, REPLICA), 0);

    fixture.approve(&plan).await;
    let mut rest = accept_until(&mut receiver, "problem.ended").await;
    if rest.len() == 1 {
        rest.extend(accept_until(&mut receiver, "request.finished").await);
    }
    rest.sort_by_key(|(_, body)| body["type"].to_string());
    let [(_, ended), (_, finished)] = &rest[..] else { panic!("{rest:?}") };
    assert_eq!(ended["data"]["problem"], began["problem"]);
    assert_eq!((&finished["data"]["state"], &finished["data"]["request"]), (&json!("done"), &plan["id"]));
    assert_eq!(count_keys(&fixture, REPLICA), 1);
    let rollout = fixture.member.get(&format!("{}/rollout", plan["href"].as_str().unwrap())).await.expect(200);
    assert!(rollout["warnings"].as_array().is_none_or(Vec::is_empty), "{rollout}");
    assert!(!fixture.member.log_text().contains(".invalid"));
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_primary_that_returns_empty_is_healed_without_a_person() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    let [from, to] = [PRIMARY, REPLICA].map(|index| fixture.cluster.servers[index].address());
    fixture.cluster.servers[PRIMARY].kill_9();
    let failover = expect_next(&mut receiver, "failover").await;
    assert_eq!((&failover["from"], &failover["to"]), (&json!(from), &json!(to)));
    restart_empty(&mut fixture, PRIMARY);

    expect_next(&mut receiver, "problem.began").await;
    assert_eq!(accept_unattended_end(&mut receiver).await, "done");
    assert_eq!(count_keys(&fixture, PRIMARY), 1);
    fixture.wait_for_drift(&[]).await;
}

/// The servers do not replicate ACL users, so one that was created at run time is gone after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn replica_without_the_user_of_the_application_is_left_to_a_person() {
    const CREATE_USER: &[&str] = &["ACL", "SETUSER", "shop", "on", ">secret", "~*", "+@all"];
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    for server in &fixture.cluster.servers {
        server.query(CREATE_USER);
    }
    restart_empty(&mut fixture, REPLICA);

    expect_next(&mut receiver, "problem.began").await;
    eventually("the leader has a plan", || async { !list_plans(&fixture).await.is_empty() }).await;
    let plan = read_plan(&fixture, &json!({"plan": list_plans(&fixture).await[0]["id"]})).await;
    assert_eq!((&plan["state"], &plan["approvals"]), (&json!("proposed"), &json!([])));
    let reason = "because only a person may accept the warning server-settings";
    assert_eq!(plan["waiting_for"]["message"], format!("1 approval, {reason}"));
    let (_, review) = accept_until(&mut receiver, "plan.awaiting_review").await.pop().unwrap();
    let text = review["text"].as_str().unwrap();
    assert!(text.contains(reason) && text.contains("lacks the ACL user \"shop\""), "{text}");
    let id = plan["id"].as_str().unwrap();
    let shown = fixture.member.cli_ok(&["plan", "show", id]);
    assert!(shown.contains(reason), "{shown}");
    assert_eq!(count_keys(&fixture, REPLICA), 0);

    // The leader judges each refresh again.
    fixture.member.cli_ok(&["plan", "refresh", id]);
    assert!(list_plans(&fixture).await.iter().all(|plan| plan["state"] == "proposed" || plan["state"] == "closed"));
    fixture.cluster.servers[REPLICA].query(CREATE_USER);
    let plans = list_plans(&fixture).await;
    let open = plans.iter().find(|plan| plan["state"] == "proposed").unwrap();
    fixture.member.cli_ok(&["plan", "refresh", open["id"].as_str().unwrap()]);
    assert_eq!(accept_unattended_end(&mut receiver).await, "done");
    assert_eq!(count_keys(&fixture, REPLICA), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_about_a_plan_that_the_leader_approves_carry_its_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    fixture.cluster.skip_final_check("a replica stays down");
    let dead = fixture.cluster.servers[OTHER_REPLICA].address().to_string();
    fixture.cluster.servers[OTHER_REPLICA].kill_9();
    restart_empty(&mut fixture, REPLICA);

    let (_, finished) = accept_until(&mut receiver, "request.finished").await.pop().unwrap();
    assert_eq!(finished["data"]["state"], "done");
    let warnings = finished["data"]["warnings"].as_array().unwrap();
    let warning = warnings.iter().find(|warning| warning["code"] == "reachable").unwrap();
    assert!(warning["message"].as_str().unwrap().contains(&dead), "{warning}");
    assert!(finished["text"].as_str().unwrap().contains("Warning: reachable: "), "{finished}");
    let log = fixture.member.log_text();
    let mut lines = log.lines().filter(|line| line.contains("plan state changed"));
    assert!(lines.next().is_some_and(|line| line.contains("reachable: ") && line.contains(&dead)), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn request_repairs_a_replica_that_has_lost_its_role_during_the_rollout() {
    const OTHER_PRIMARY: usize = 2;
    let dir = tempfile::tempdir().unwrap();
    let (fixture, _receiver) = start(dir.path(), json!({"healing": "report"})).await;
    let servers = &fixture.cluster.servers;
    let move_slots = json!({"ranges": [[6000, 6005]], "to": servers[OTHER_PRIMARY].id()});
    let limits = json!({"slots_per_second": 1, "slots_per_move": 1});
    let plan = fixture.propose(json!({"move_slots": move_slots, "limits": limits})).await;
    let rollout = fixture.start(&plan).await;
    fixture.member.post(&format!("{rollout}/pause"), json!({})).await.expect(200);
    fixture.wait_for_state(&rollout, "paused").await;

    // The server is now an empty primary without slots, like a former primary that has returned without a role.
    let primary = &servers[PRIMARY];
    servers[REPLICA].query(&["CLUSTER", "RESET"]);
    servers[REPLICA].query(&["CLUSTER", "MEET", "127.0.0.1", &primary.port.to_string(), &primary.bus_port.to_string()]);
    fixture.cluster.wait_for_agreement();
    let drift = fixture.drift().await;
    let requests = drift[0]["remedy"]["choices"][0]["requests"].as_array().unwrap();
    assert_eq!(requests.len(), 1, "a sound rollout need not be aborted for a repair: {drift:?}");
    fixture.member.post(&format!("{rollout}/resume"), json!({})).await.expect(200);

    let outcome = wait_for_outcome(&fixture, &plan).await;
    assert_eq!(outcome["state"], "done", "{outcome}");
    assert_ne!(outcome["plan"]["id"], plan["id"]);
    assert_eq!(count_keys(&fixture, REPLICA), 1);
    fixture.wait_for_drift(&[]).await;
}

/// Returns the IDs of the nodes of the shard that has the server `index`, with the primary first.
async fn list_shard_of(fixture: &Fixture, index: usize) -> Vec<String> {
    let id = fixture.cluster.servers[index].id();
    for shard in fixture.topology().await["shards"].as_array().unwrap() {
        let nodes = std::iter::once(&shard["primary"]).chain(shard["replicas"].as_array().unwrap());
        let ids: Vec<String> = nodes.map(|node| node["id"].as_str().unwrap().to_owned()).collect();
        if ids.contains(&id) {
            return ids;
        }
    }
    Vec::new()
}

#[tokio::test(flavor = "multi_thread")]
async fn swap_of_replicas_and_a_promotion_in_another_shard_are_recorded() {
    const OTHER_PRIMARY: usize = 1;
    const THIRD_PRIMARY: usize = 2;
    let dir = tempfile::tempdir().unwrap();
    let (fixture, mut receiver) = start(dir.path(), json!({"healing": "report"})).await;
    let servers = &fixture.cluster.servers;
    let ids: Vec<String> = servers.iter().map(Server::id).collect();

    servers[REPLICA].query(&["CLUSTER", "REPLICATE", &ids[OTHER_PRIMARY]]);
    servers[OTHER_REPLICA].query(&["CLUSTER", "REPLICATE", &ids[PRIMARY]]);
    eventually("the swap is recorded", || async {
        list_shard_of(&fixture, PRIMARY).await == [ids[PRIMARY].clone(), ids[OTHER_REPLICA].clone()]
    })
    .await;
    assert_eq!(list_shard_of(&fixture, REPLICA).await, [ids[OTHER_PRIMARY].clone(), ids[REPLICA].clone()]);
    fixture.wait_for_drift(&[]).await;

    // The servers would otherwise give the shard that this replica leaves another one.
    for server in servers {
        server.query(&["CONFIG", "SET", "cluster-migration-barrier", "9"]);
    }
    servers[REPLICA].query(&["CLUSTER", "REPLICATE", &ids[THIRD_PRIMARY]]);
    eventually("the replica has synchronized", || async {
        servers[REPLICA].query(&["INFO", "replication"]).text().contains("master_link_status:up")
    })
    .await;
    servers[REPLICA].query(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let (_, failover) = accept_until(&mut receiver, "failover").await.pop().unwrap();
    assert_eq!(failover["data"]["to"], json!(servers[REPLICA].address()));
    assert_eq!(list_shard_of(&fixture, THIRD_PRIMARY).await[0], ids[REPLICA]);
    fixture.wait_for_drift(&[]).await;
}

/// Pauses a drain of the shard of `PRIMARY`, and empties its replica. Returns the plan and the path of its rollout when
/// the leader has joined the replica again.
async fn heal_during_drain(fixture: &mut Fixture, receiver: &mut MockServer) -> (Value, String) {
    let shard = fixture.cluster.servers[PRIMARY].address();
    let plan = fixture.propose(json!({"drain_shards": [shard], "limits": {"slots_per_second": 500}})).await;
    let rollout = fixture.start(&plan).await;
    fixture.member.post(&format!("{rollout}/pause"), json!({})).await.expect(200);
    fixture.wait_for_state(&rollout, "paused").await;
    accept_until(receiver, "plan.awaiting_review").await;

    restart_empty(fixture, REPLICA);
    assert_eq!(accept_unattended_end(receiver).await, "done");
    assert_eq!(fixture.cluster.servers[REPLICA].query(&["ROLE"]).array().remove(0).text(), "slave");
    assert_eq!(count_keys(fixture, REPLICA), count_keys(fixture, PRIMARY));
    assert_eq!(list_shard_of(fixture, REPLICA).await.len(), 2);
    (plan, rollout)
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_replica_of_a_draining_shard_is_healed_and_leaves_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    let (plan, rollout) = heal_during_drain(&mut fixture, &mut receiver).await;

    fixture.member.post(&format!("{rollout}/resume"), json!({})).await.expect(200);
    fixture.wait_for_success(&rollout).await;
    // The approval of the drain does not cover the removal of a node that did not exist then.
    let (_, review) = accept_until(&mut receiver, "plan.awaiting_review").await.pop().unwrap();
    fixture.execute(&read_plan(&fixture, &review["data"]).await).await;
    let outcome = wait_for_outcome(&fixture, &plan).await;
    assert_eq!(outcome["state"], "done", "{outcome}");
    assert_eq!(fixture.cluster.view(OTHER_REPLICA).len(), 4);
    assert_eq!(fixture.topology().await["shards"].as_array().unwrap().len(), 2);
    fixture.cluster.skip_final_check("the drained servers have left the cluster");
}

#[tokio::test(flavor = "multi_thread")]
async fn healed_replica_of_a_draining_shard_stays_if_the_drain_is_aborted() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    let (_, rollout) = heal_during_drain(&mut fixture, &mut receiver).await;

    fixture.member.post(&format!("{rollout}/abort"), json!({})).await.expect(200);
    fixture.wait_for_state(&rollout, "aborted").await;
    let nodes = fixture.member.get(&format!("{CLUSTER}/nodes")).await.expect(200);
    let states: Vec<&Value> = nodes["items"].as_array().unwrap().iter().map(|node| &node["state"]).collect();
    assert_eq!(states, [&json!("active"); 6]);
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_primary_that_returns_empty_gets_a_repair_and_its_drain_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start_with_webhook(dir.path(), 3, 0).await;
    fixture.cluster.skip_final_check("the drained server has left the cluster");
    let shard = fixture.cluster.servers[PRIMARY].address();
    let plan = fixture.propose(json!({"drain_shards": [shard], "limits": {"slots_per_second": 500}})).await;
    let rollout = fixture.start(&plan).await;
    accept_until(&mut receiver, "plan.awaiting_review").await;
    eventually("slots have moved", || async {
        fixture.member.get(&rollout).await.expect(200)["progress"]["slots_done"] != 0
    })
    .await;
    restart_empty(&mut fixture, PRIMARY);

    accept_until(&mut receiver, "problem.began").await;
    let (_, review) = accept_until(&mut receiver, "plan.awaiting_review").await.pop().unwrap();
    assert_eq!(review["data"]["author"], "system:healing");
    fixture.approve(&read_plan(&fixture, &review["data"]).await).await;
    assert_eq!(accept_unattended_end(&mut receiver).await, "done");
    // The approval of the drain does not cover the removal of a node that did not exist then.
    let (_, review) = accept_until(&mut receiver, "plan.awaiting_review").await.pop().unwrap();
    fixture.execute(&read_plan(&fixture, &review["data"]).await).await;
    fixture.wait_for_drift(&[]).await;
    assert_eq!(fixture.cluster.view(1).len(), 2);
    assert!(fixture.cluster.servers[1].query(&["CLUSTER", "INFO"]).text().contains("cluster_slots_ok:16384"));
}

#[tokio::test(flavor = "multi_thread")]
async fn primaries_that_a_failover_has_crowded_into_one_zone_are_spread_after_a_review() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    let servers = &fixture.cluster.servers;
    for (server, zone) in servers.iter().zip(["a", "b", "c", "b", "c", "a"]) {
        fixture.member.patch(&format!("{CLUSTER}/nodes/{}", server.id()), json!({"zone": zone})).await.expect(200);
    }
    servers[REPLICA].query(&["CLUSTER", "FAILOVER"]);
    expect_next(&mut receiver, "failover").await;

    let began = expect_next(&mut receiver, "problem.began").await;
    assert_eq!(began["code"], "primaries-concentrated");
    let plan = read_plan(&fixture, &expect_next(&mut receiver, "plan.awaiting_review").await).await;
    let read_role = || servers[PRIMARY].query(&["ROLE"]).array().remove(0).text();
    assert_eq!(read_role(), "slave");
    fixture.approve(&plan).await;
    let (_, ended) = accept_until(&mut receiver, "problem.ended").await.pop().unwrap();
    assert_eq!(ended["data"]["problem"], began["problem"]);
    assert_eq!(read_role(), "master");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_announces_no_address_is_the_only_problem() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    let replica = &fixture.cluster.servers[REPLICA];
    replica.query(&["CONFIG", "SET", "cluster-announce-ip", "$(POD_IP)"]);

    let began = expect_next(&mut receiver, "problem.began").await;
    assert!(began["message"].as_str().unwrap().contains("announces \"$(POD_IP)\""), "{began}");
    assert!(fixture.cluster.servers[PRIMARY].query(&["CLUSTER", "NODES"]).text().contains("$(POD_IP)"));
    assert_eq!(fixture.wait_for_drift(&["unhealthy-node"]).await[0]["nodes"], json!([replica.id()]));
    replica.query(&["CONFIG", "SET", "cluster-announce-ip", "127.0.0.1"]);
    expect_next(&mut receiver, "problem.ended").await;
    assert_eq!(list_plans(&fixture).await, [] as [Value; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_plan_is_not_proposed_again() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({})).await;
    fixture.cluster.skip_final_check("the replica stays outside the cluster");
    restart_empty(&mut fixture, REPLICA);
    expect_next(&mut receiver, "problem.began").await;
    let plan = read_plan(&fixture, &expect_next(&mut receiver, "plan.awaiting_review").await).await;
    fixture.member.post(&format!("{}/rejection", plan["href"].as_str().unwrap()), json!({})).await.expect(200);
    assert_eq!(expect_next(&mut receiver, "request.finished").await["state_reason"], "rejected");

    // A new leader has no memory of the attempt, and has to wait for the grace period again.
    fixture.member.kill_9();
    fixture.member.start();
    fixture.member.ready().await;
    sleep(2 * QUIET_TIME).await;
    assert_eq!(list_plans(&fixture).await.len(), 1);
    assert_eq!(fixture.member.get(CLUSTER).await.expect(200)["problems"].as_array().unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_that_includes_a_rejected_one_needs_a_person() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({})).await;
    fixture.cluster.skip_final_check("the replicas stay outside the cluster");
    restart_empty(&mut fixture, REPLICA);
    expect_next(&mut receiver, "problem.began").await;
    let plan = read_plan(&fixture, &expect_next(&mut receiver, "plan.awaiting_review").await).await;
    fixture.member.post(&format!("{}/rejection", plan["href"].as_str().unwrap()), json!({})).await.expect(200);
    expect_next(&mut receiver, "request.finished").await;

    fixture.member.patch(CLUSTER, json!({"policy": {"healing": "automatic"}})).await.expect(200);
    restart_empty(&mut fixture, OTHER_REPLICA);
    expect_next(&mut receiver, "problem.began").await;
    expect_next(&mut receiver, "plan.awaiting_review").await;
    assert_eq!(count_keys(&fixture, REPLICA), 0);
}

/// Returns the state in which the next request ends. Fails if a plan asks for a review before that.
async fn accept_unattended_end(receiver: &mut MockServer) -> Value {
    let mut accepted = accept_until(receiver, "request.finished").await;
    assert!(accepted.iter().all(|(_, body)| body["type"] != "plan.awaiting_review"), "{accepted:?}");
    accepted.pop().unwrap().1["data"]["state"].take()
}

/// Empties the replica again while its repair waits for the sync. The peers may meet the new server meanwhile.
async fn heal_after_second_loss(meets_peers: bool) {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    // The delay keeps the first join unfinished.
    fixture.cluster.servers[PRIMARY].query(&["CONFIG", "SET", "repl-diskless-sync-delay", "3600"]);
    restart_empty(&mut fixture, REPLICA);
    expect_next(&mut receiver, "problem.began").await;
    let read_role = || fixture.cluster.servers[REPLICA].query(&["ROLE"]).array().remove(0).text();
    eventually("the repair joins the server", || async { read_role() == "slave" }).await;
    for path in ["topology", "nodes", "shards", "plans", "drift"] {
        let body = fixture.member.get(&format!("{CLUSTER}/{path}")).await.expect(200);
        assert!(!body.to_string().contains(".invalid"), "{body}");
    }
    restart_empty(&mut fixture, REPLICA);
    let (primary, replica) = (&fixture.cluster.servers[PRIMARY], &fixture.cluster.servers[REPLICA]);
    primary.query(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
    if meets_peers {
        primary.query(&["CLUSTER", "MEET", "127.0.0.1", &replica.port.to_string(), &replica.bus_port.to_string()]);
    }

    accept_until(&mut receiver, "request.blocked").await;
    let accepted = accept_until(&mut receiver, "request.finished").await;
    assert!(accepted.iter().all(|(_, body)| body["type"] != "problem.ended"), "{accepted:?}");
    assert_eq!(accepted.last().unwrap().1["data"]["state"], "aborted");
    assert_eq!(accept_unattended_end(&mut receiver).await, "done");
    assert_eq!(count_keys(&fixture, REPLICA), 1);
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_returns_empty_again_during_its_repair_is_healed() {
    heal_after_second_loss(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_returns_empty_again_is_healed_after_its_peers_have_met_it() {
    heal_after_second_loss(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_replica_is_healed_beside_a_dead_one_and_its_former_node_is_removed_later() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    fixture.cluster.servers[OTHER_REPLICA].kill_9();
    restart_empty(&mut fixture, REPLICA);
    assert_eq!(accept_unattended_end(&mut receiver).await, "done");
    assert_eq!(count_keys(&fixture, REPLICA), 1);

    // The address now has a replaced node, and a second one that must be replaced.
    restart_empty(&mut fixture, REPLICA);
    fixture.cluster.servers[OTHER_REPLICA].restart();
    assert_eq!(accept_unattended_end(&mut receiver).await, "done");
    assert_eq!(count_keys(&fixture, REPLICA), 1);
    assert_eq!(fixture.cluster.view(PRIMARY).len(), 6);
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_with_a_risk_awaits_a_person_and_is_withdrawn_when_its_problem_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    let replica = &mut fixture.cluster.servers[REPLICA];
    let [identity, backup] = ["nodes.conf", "nodes.backup"].map(|name| replica.dir.join(name));
    // The server keeps its key, which the repair would erase.
    replica.terminate();
    std::fs::rename(&identity, &backup).unwrap();
    replica.restart();

    expect_next(&mut receiver, "problem.began").await;
    let review = expect_next(&mut receiver, "plan.awaiting_review").await;
    assert!(review["required_acks"].as_array().unwrap().contains(&json!("new-identity")), "{review}");

    let replica = &mut fixture.cluster.servers[REPLICA];
    replica.terminate();
    std::fs::rename(&backup, &identity).unwrap();
    replica.restart();
    let (_, finished) = accept_until(&mut receiver, "request.finished").await.pop().unwrap();
    assert_eq!(finished["data"]["state_reason"], "withdrawn");
    assert_eq!(list_plans(&fixture).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_replica_is_never_given_up_and_one_request_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    fixture.cluster.servers[REPLICA].kill_9();
    assert_eq!(expect_next(&mut receiver, "problem.began").await["code"], "unreachable");
    sleep(QUIET_TIME).await;
    assert_eq!(list_plans(&fixture).await, [] as [Value; 0]);
    let report = fixture.member.get(&format!("{CLUSTER}/drift")).await.expect(200);
    assert!(report["warnings"].as_array().unwrap().iter().any(|item| item["code"] == "single-node-shard"), "{report}");

    let remedy = &report["drift"][0]["remedy"];
    assert_eq!((&remedy["kind"], &remedy["choices"][0]["kind"]), (&json!("replace"), &json!("replace")));
    let [request] = &remedy["choices"][0]["requests"].as_array().unwrap()[..] else { panic!("{remedy}") };
    let new = fixture.cluster.add_server();
    let body = request["body"].to_string().replace("HOST:PORT", &fixture.cluster.servers[new].address().to_string());
    let plan = fixture.propose(serde_json::from_str(&body).unwrap()).await;
    fixture.execute(&plan).await;
    assert_eq!(wait_for_outcome(&fixture, &plan).await["state"], "done");
    assert_eq!(count_keys(&fixture, new), 1);
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reshard_of_another_tool_is_announced_and_never_undone() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    let servers = &fixture.cluster.servers;
    let (from, to) = (servers[PRIMARY].id(), servers[1].id());
    let seed = servers[PRIMARY].address().to_string();
    let reshard = ["--cluster-from", &from, "--cluster-to", &to, "--cluster-slots", "1", "--cluster-yes"];
    let output = fixture.cluster.redis_cli(&[&["--cluster", "reshard", &seed][..], &reshard].concat());
    assert!(output.status.success(), "{output:?}");

    assert_eq!(expect_next(&mut receiver, "problem.began").await["code"], "foreign-claim");
    sleep(QUIET_TIME).await;
    assert_eq!(list_plans(&fixture).await, [] as [Value; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_in_maintenance_raises_no_problem_and_gets_no_plan() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    fixture.cluster.skip_final_check("the replica stays outside the cluster");
    let address = fixture.cluster.servers[REPLICA].address().to_string();
    fixture.member.cli_ok(&["maintenance", "begin", "--node", &address]);
    restart_empty(&mut fixture, REPLICA);
    sleep(2 * QUIET_TIME).await;
    assert!(!receiver.has_request());
    assert_eq!(list_plans(&fixture).await, [] as [Value; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn nearly_full_shard_gets_a_rebalance_and_a_full_cache_raises_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, mut receiver) = start(dir.path(), json!({})).await;
    let servers = &fixture.cluster.servers;
    let keys = (0..u32::MAX).map(|number| number.to_string()).filter(|key| slot_of(key.as_bytes()) < 5000);
    for key in keys.take(200) {
        servers[PRIMARY].query(&["SETRANGE", &key, "100000", "x"]);
    }
    let info = servers[PRIMARY].query(&["INFO", "memory"]).text();
    let used_bytes: u64 = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap();
    let max_bytes = (used_bytes * 102 / 100).to_string();
    for server in servers {
        server.query(&["CONFIG", "SET", "maxmemory", &max_bytes]);
    }
    let find_warning = || async {
        let report = fixture.member.get(&format!("{CLUSTER}/drift")).await.expect(200);
        report["warnings"].as_array().unwrap().iter().find(|warning| warning["code"] == "memory").cloned()
    };
    servers[PRIMARY].query(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    assert_eq!(find_warning().await, None);
    // No key has an expiry, so this policy can evict nothing.
    servers[PRIMARY].query(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    assert!(find_warning().await.is_some());
    servers[PRIMARY].query(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    let warning = find_warning().await.unwrap();
    assert_eq!(warning["nodes"], json!([servers[PRIMARY].id()]));
    assert_eq!(warning["remedy"]["choices"][0]["requests"][0]["body"], json!({"rebalance": {"by": "memory"}}));

    assert_eq!(expect_next(&mut receiver, "problem.began").await["code"], "memory");
    let metrics = fixture.member.get("/metrics").await.expect(200);
    assert!(metrics.as_str().unwrap().contains(r#"cluster_problems{cluster="default",kind="memory"} 1"#));
    let plan = read_plan(&fixture, &expect_next(&mut receiver, "plan.awaiting_review").await).await;
    fixture.approve(&plan).await;
    accept_until(&mut receiver, "problem.ended").await;
    // Thousands of slots move, which takes minutes on a busy machine.
    fixture.wait_for_success(&format!("{}/rollout", plan["href"].as_str().unwrap())).await;
    assert_eq!(wait_for_outcome(&fixture, &plan).await["state"], "done");
    assert_eq!(find_warning().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn approved_removal_does_not_start_once_the_shard_needs_the_replica_for_writes() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, _receiver) = start(dir.path(), json!({})).await;
    let servers = &fixture.cluster.servers;
    let plan = fixture.propose(json!({"drain": [servers[REPLICA].address()]})).await;
    fixture.approve(&plan).await;
    servers[PRIMARY].query(&["CONFIG", "SET", "min-replicas-to-write", "1"]);

    let output = fixture.member.cli(&["plan", "start", plan["id"].as_str().unwrap(), "--yes"]);
    assert!(!output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("min-replicas-to-write"), "{output:?}");
    assert_eq!(servers[PRIMARY].query(&["SET", KEY, "again"]).text(), "OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_server_of_a_removal_is_no_drift_and_its_shard_lacks_a_replica_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, mut receiver) = start(dir.path(), json!({})).await;
    let replica = &fixture.cluster.servers[REPLICA];
    // The removal pauses a server only if an application stays connected.
    let _application = std::net::TcpStream::connect(replica.address()).unwrap();
    let plan = fixture.propose(json!({"drain": [replica.address()]})).await;
    let rollout = fixture.start(&plan).await;
    let deadline = Instant::now() + Duration::from_secs(90);
    while !has_succeeded(&fixture.member.get(&rollout).await.expect(200)) {
        let drift = fixture.drift().await;
        assert!(drift.iter().all(|item| item["code"] != "unreachable"), "{drift:?}");
        assert!(Instant::now() < deadline, "the removal does not end");
    }
    assert!(!fixture.member.log_text().contains("node is not healthy"));

    let (_, began) = accept_until(&mut receiver, "problem.began").await.pop().unwrap();
    assert_eq!(began["data"]["code"], "single-node-shard");
}

#[tokio::test(flavor = "multi_thread")]
async fn primary_that_returns_without_its_keys_is_announced_as_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "report"})).await;
    // Without failovers, the primary keeps its slots however long its restart takes.
    fixture.cluster.servers[REPLICA].query(&["CONFIG", "SET", "cluster-replica-no-failover", "yes"]);
    let id = fixture.cluster.servers[PRIMARY].id();
    eventually("the leader has counted the key", || async {
        fixture.member.get(&format!("{CLUSTER}/shards/{id}")).await.expect(200)["status"]["load"]["keys"] == 1
    })
    .await;
    let primary = &mut fixture.cluster.servers[PRIMARY];
    primary.kill_9();
    restart_without_keys(primary);

    let loss = expect_next(&mut receiver, "keys.lost").await;
    assert_eq!(loss["primary"], json!(fixture.cluster.servers[PRIMARY].address()));
    let metrics = fixture.member.get("/metrics").await.expect(200);
    assert!(metrics.as_str().unwrap().contains(r#"cluster_key_losses{cluster="default"} 1"#));
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_replica_whose_copy_does_not_end_is_a_problem() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    fixture.cluster.servers[PRIMARY].query(&["CONFIG", "SET", "repl-diskless-sync-delay", "3600"]);
    let replica = &mut fixture.cluster.servers[REPLICA];
    replica.kill_9();
    restart_without_keys(replica);

    assert_eq!(expect_next(&mut receiver, "problem.began").await["code"], "unhealthy-node");
    assert!(!fixture.member.cli(&["check"]).status.success());
    fixture.cluster.servers[PRIMARY].query(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
    expect_next(&mut receiver, "problem.ended").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_a_person_has_removed_is_joined_only_after_a_review() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, mut receiver) = start(dir.path(), json!({"healing": "automatic"})).await;
    fixture.cluster.skip_final_check("the replica stays outside the cluster");
    let servers = &fixture.cluster.servers;
    let (seed, id) = (servers[PRIMARY].address().to_string(), servers[REPLICA].id());
    let output = fixture.cluster.redis_cli(&["--cluster", "del-node", &seed, &id]);
    assert!(output.status.success(), "{output:?}");

    expect_next(&mut receiver, "problem.began").await;
    let plan = read_plan(&fixture, &expect_next(&mut receiver, "plan.awaiting_review").await).await;
    assert_eq!(check(&plan, "missing-node")["level"], "warn");
    assert_eq!(fixture.cluster.view(REPLICA).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_of_a_primary_that_already_has_a_problem_is_announced() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start_with_webhook(dir.path(), 3, 0).await;
    fixture.cluster.skip_final_check("the primary stays down");
    fixture.cluster.servers[PRIMARY].query(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    let began = expect_next(&mut receiver, "problem.began").await;
    fixture.cluster.servers[PRIMARY].kill_9();
    let worsened = expect_next(&mut receiver, "problem.worsened").await;
    assert_eq!((&worsened["problem"], &worsened["code"]), (&began["problem"], &json!("unreachable")));
}
