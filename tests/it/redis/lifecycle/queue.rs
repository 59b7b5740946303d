//! Urgent requests during a rollout, and starts that must wait for a server.

use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};

use super::{CLUSTER, Fixture};
use crate::plan_state::is_in_progress;
use crate::redis::client::slot_of;
use crate::support::harness::{TIMEOUT, eventually};

const SLOTS: u16 = 16;
const KEYS_PER_SLOT: i64 = 200;
/// A slot takes about a second at this rate, so one is nearly always half moved.
const BYTES_PER_SECOND: u64 = 12_000;
const SOURCE: usize = 0;
const TARGET: usize = 1;
const BYSTANDER: usize = 2;
const TARGET_REPLICA: usize = 4;

impl Fixture {
    fn address(&self, index: usize) -> String {
        self.cluster.servers[index].address().to_string()
    }

    fn count_keys(&self, index: usize) -> i64 {
        self.cluster.servers[index].query(&["DBSIZE"]).number()
    }

    /// Starts a cluster of three shards and a slow move. Returns its plan once the first key has moved.
    async fn with_slow_move(dir: &Path, replicas: usize) -> (Self, Value) {
        let fixture = Self::new(dir, 3, replicas).await;
        let script = format!("for n = 1, {KEYS_PER_SLOT} do redis.call('SET', KEYS[1] .. n, 'v') end");
        for slot in 0..SLOTS {
            let mut tags = (0..u32::MAX).map(|number| format!("{{{number}}}"));
            let tag = tags.find(|tag| slot_of(tag.as_bytes()) == slot).unwrap();
            fixture.cluster.servers[SOURCE].query(&["EVAL", &script, "1", &tag]);
        }
        let move_slots = json!({"ranges": [[0, SLOTS - 1]], "to": fixture.address(TARGET)});
        let limits = json!({"bytes_per_second": BYTES_PER_SECOND});
        let plan = fixture.propose(json!({"move_slots": move_slots, "limits": limits, "start": true})).await;
        fixture.approve(&plan).await;
        eventually("a key moves", || async { fixture.count_keys(TARGET) > 0 }).await;
        (fixture, plan)
    }

    /// Kills a server, and waits until the source of the move has marked it as failed.
    async fn kill(&mut self, index: usize) {
        self.cluster.servers[index].kill_9();
        let has_failed = || self.cluster.view(SOURCE).iter().any(|line| line.flags.contains(&"fail".to_owned()));
        eventually("the server is marked as failed", || async { has_failed() }).await;
    }

    async fn wait_for_outcome(&self, plan: &Value, condition: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let path = format!("{}/outcome", plan["href"].as_str().unwrap());
        eventually(condition, || async {
            let outcome = self.member.get(&path).await.expect(200);
            if holds(&outcome) { Ok(outcome) } else { Err(outcome.to_string()) }
        })
        .await
    }

    async fn wait_until_done(&self, plan: &Value) -> Value {
        self.wait_for_outcome(plan, "the request is done", |outcome| outcome["state"] == "done").await
    }

    /// Proposes an urgent request, approves it once, and waits until it is done.
    async fn run_urgent(&self, mut request: Value) {
        request["start"] = true.into();
        let plan = self.propose(request).await;
        assert_eq!(plan["urgent"], true, "{plan}");
        self.approve(&plan).await;
        // A stuck action is given up only at the end of an attempt, which can last almost as long as one wait.
        let path = format!("{}/outcome?wait=5s", plan["href"].as_str().unwrap());
        let started = Instant::now();
        while started.elapsed() < 2 * TIMEOUT && is_in_progress(&self.member.get(&path).await.expect(200)) {}
        self.wait_until_done(&plan).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn move_that_waits_for_a_dead_replica_yields_to_its_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, long) = Fixture::with_slow_move(dir.path(), 1).await;
    fixture.kill(TARGET_REPLICA).await;
    fixture.wait_for_outcome(&long, "the move waits", |outcome| outcome["waiting_for"]["code"] == "server").await;
    assert!(!fixture.cluster.view(SOURCE).iter().all(|line| line.open.is_empty()), "a slot must be half moved");

    let spare = fixture.cluster.add_server();
    let add = json!([{"address": fixture.address(spare), "replica_of": fixture.address(TARGET)}]);
    fixture.run_urgent(json!({"add": add, "drain": [fixture.address(TARGET_REPLICA)], "lost": true})).await;
    let outcome = fixture.wait_until_done(&long).await;
    assert_eq!(outcome["plan"]["id"], long["id"]);
    fixture.cluster.wait_for_replication(TARGET);
    let keys = i64::from(SLOTS) * KEYS_PER_SLOT;
    assert_eq!([SOURCE, TARGET, spare].map(|index| fixture.count_keys(index)), [0, keys, keys]);
}

#[tokio::test(flavor = "multi_thread")]
async fn stuck_move_yields_to_the_replacement_of_a_dead_primary_and_then_continues() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, long) = Fixture::with_slow_move(dir.path(), 0).await;
    fixture.kill(BYSTANDER).await;
    fixture.wait_for_outcome(&long, "the move waits", |outcome| outcome["waiting_for"]["code"] == "server").await;

    let spare = fixture.cluster.add_server();
    fixture
        .run_urgent(json!({"add": [fixture.address(spare)], "drain": [fixture.address(BYSTANDER)], "lost": true}))
        .await;
    let outcome = fixture.wait_until_done(&long).await;
    assert_eq!(outcome["plan"]["id"], long["id"]);
    assert_eq!([SOURCE, TARGET].map(|index| fixture.count_keys(index)), [0, i64::from(SLOTS) * KEYS_PER_SLOT]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_target_is_given_up_while_a_slot_is_half_moved() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, long) = Fixture::with_slow_move(dir.path(), 0).await;
    fixture.kill(TARGET).await;
    fixture.wait_for_outcome(&long, "the move waits", |outcome| outcome["waiting_for"]["code"] == "server").await;

    fixture.run_urgent(json!({"drain": [fixture.address(TARGET)], "lost": true})).await;
    // The slots cannot reach the shard that the request names.
    fixture.wait_for_outcome(&long, "the request fails", |outcome| outcome["state"] == "failed").await;
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn switchovers_of_the_target_lose_no_evidence_and_a_later_request_waits_in_the_queue() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, long) = Fixture::with_slow_move(dir.path(), 1).await;
    let move_back = json!({"ranges": [[0, 0]], "to": fixture.address(SOURCE)});
    let later = fixture.propose(json!({"move_slots": move_back})).await;
    assert_eq!((&later["slots"], &later["summary"]["keys_est"].is_u64()), (&json!(1), &true), "{later}");
    fixture.approve(&later).await;
    let start = fixture.member.post(&format!("{}/rollout", later["href"].as_str().unwrap()), json!({})).await;
    assert_eq!(start.status, 202);
    fixture.wait_for_outcome(&later, "it waits", |outcome| outcome["waiting_for"]["plan"] == long["id"]).await;
    assert_eq!(fixture.member.get(CLUSTER).await.expect(200)["queue"], json!([long["id"], later["id"]]));

    let target = fixture.address(TARGET);
    fixture.member.cli_ok(&["cluster", "set", "--approvals", "0"]);
    fixture.member.cli_ok(&["maintenance", "begin", "--node", &target]);
    fixture.wait_for_outcome(&long, "it waits", |outcome| outcome["waiting_for"]["code"] == "maintenance").await;
    fixture.cluster.servers[TARGET].terminate();
    fixture.cluster.servers[TARGET].restart();
    fixture.member.kill_9();
    fixture.member.start();
    fixture.member.ready().await;
    fixture.member.cli_ok(&["maintenance", "end", "--node", &target, "--restore"]);

    fixture.wait_until_done(&long).await;
    fixture.wait_until_done(&later).await;
    let moved = i64::from(SLOTS - 1) * KEYS_PER_SLOT;
    assert_eq!([SOURCE, TARGET].map(|index| fixture.count_keys(index)), [KEYS_PER_SLOT, moved]);
}

/// Redis does this by itself when another primary loses its replicas. A request to remove the node would be refused.
#[tokio::test(flavor = "multi_thread")]
async fn replica_that_leaves_a_draining_shard_is_a_fault_only_if_it_was_the_last() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 2).await;
    let limits = json!({"slots_per_second": 1});
    let drain = fixture.propose(json!({"drain_shards": [fixture.address(SOURCE)], "limits": limits})).await;
    let rollout = fixture.start(&drain).await;
    let target = fixture.cluster.servers[TARGET].id();
    let mut replicas = Vec::new();
    for server in &fixture.cluster.servers {
        let source_port = format!("master_port:{}\r", fixture.cluster.servers[SOURCE].address().port());
        if server.query(&["INFO", "replication"]).text().contains(&source_port) {
            replicas.push(server);
        }
    }
    let [spare, last] = replicas[..] else { panic!("the source must have two replicas") };

    spare.query(&["CLUSTER", "REPLICATE", &target]);
    fixture.wait_for_drift(&[]).await;

    last.query(&["CLUSTER", "REPLICATE", &target]);
    for item in fixture.wait_for_drift(&["replica-elsewhere"; 2]).await {
        let requests = &item["remedy"]["choices"][0]["requests"];
        assert_eq!(requests[0]["path"], format!("{rollout}/abort"), "{item}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn approved_start_waits_for_a_stalled_server() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let move_slots = json!({"ranges": [[0, 9]], "to": fixture.address(TARGET)});
    let plan = fixture.propose(json!({"move_slots": move_slots, "start": true})).await;
    fixture.cluster.servers[BYSTANDER].signal("STOP");
    fixture.approve(&plan).await;
    let waiting =
        fixture.wait_for_outcome(&plan, "it waits", |outcome| outcome["waiting_for"]["code"] == "server").await;
    assert!(is_in_progress(&waiting), "{waiting}");
    fixture.cluster.servers[BYSTANDER].signal("CONT");
    fixture.wait_until_done(&plan).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn join_of_a_replica_yields_to_the_removal_of_its_dead_primary() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    // The delay stands in for the sync of a large shard.
    fixture.cluster.servers[TARGET].query(&["CONFIG", "SET", "repl-diskless-sync-delay", "600"]);
    let spare = fixture.cluster.add_server();
    let add = json!([{"address": fixture.address(spare), "replica_of": fixture.address(TARGET)}]);
    let join = fixture.propose(json!({"add": add, "start": true})).await;
    fixture.approve(&join).await;
    let is_replica = || fixture.cluster.view(spare).iter().any(|line| line.flags.contains(&"slave".to_owned()));
    eventually("the sync begins", || async { is_replica() }).await;
    fixture.kill(TARGET).await;
    fixture.wait_for_outcome(&join, "the join stalls", |outcome| outcome["state_reason"] == "blocked").await;

    fixture.run_urgent(json!({"drain": [fixture.address(TARGET)], "lost": true})).await;
    fixture.wait_for_outcome(&join, "the request fails", |outcome| outcome["state"] == "failed").await;
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_does_not_wait_for_the_first_copy_of_another_shard() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let mut tags = (0..u32::MAX).map(|number| format!("{{{number}}}"));
    let tag = tags.find(|tag| slot_of(tag.as_bytes()) == 0).unwrap();
    let script = format!("for n = 1, {KEYS_PER_SLOT} do redis.call('SET', KEYS[1] .. n, 'v') end");
    fixture.cluster.servers[SOURCE].query(&["EVAL", &script, "1", &tag]);
    // This stands in for a large shard: the copy takes 50 s.
    fixture.cluster.servers[SOURCE].query(&["CONFIG", "SET", "rdb-key-save-delay", "250000"]);
    let spare = fixture.cluster.add_server();
    let add = json!([{"address": fixture.address(spare), "replica_of": fixture.address(SOURCE)}]);
    let replica = fixture.propose(json!({"add": add, "start": true})).await;
    fixture.approve(&replica).await;
    fixture.wait_for_outcome(&replica, "the copy runs", |outcome| outcome["waiting_for"]["code"] == "server").await;

    fixture.kill(BYSTANDER).await;
    fixture.run_urgent(json!({"drain": [fixture.address(BYSTANDER)], "lost": true})).await;
    assert_eq!(fixture.count_keys(spare), 0, "the outage must have ended before the copy");
    let outcome = fixture.wait_until_done(&replica).await;
    assert_eq!(outcome["plan"]["id"], replica["id"], "{outcome}");
    assert_eq!(fixture.count_keys(spare), KEYS_PER_SLOT);
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_removes_the_shard_that_it_added_after_a_switchover_and_a_new_replica() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    let added = [(); 3].map(|()| fixture.cluster.add_server());
    let [primary, replica, later] = added.map(|index| fixture.address(index));
    let add = json!([primary, {"address": replica, "replica_of": primary}]);
    let limits = json!({"slots_per_second": 16, "slots_per_move": 16});
    let long = fixture.propose(json!({"add": add, "limits": limits, "start": true})).await;
    fixture.approve(&long).await;
    let rollout = format!("{}/rollout", long["href"].as_str().unwrap());
    eventually("slots move", || async {
        let reply = fixture.member.get(&rollout).await;
        reply.status == 200 && reply.expect(200)["progress"]["slots_done"] != 0
    })
    .await;
    fixture.member.post(&format!("{rollout}/pause"), json!({})).await.expect(200);

    fixture.run_urgent(json!({"switchover": {"shard": primary}})).await;
    fixture.run_urgent(json!({"add": [{"address": later, "replica_of": replica}]})).await;
    fixture.member.post(&format!("{rollout}/rollback"), json!({})).await.expect(200);
    fixture.wait_for_outcome(&long, "the rollback ends", |outcome| outcome["state"] == "rolled_back").await;
    assert_eq!(fixture.cluster.view(SOURCE).len(), 6);
    assert_eq!(added.map(|index| fixture.cluster.view(index).len()), [1; 3]);
    assert_eq!(fixture.member.get(&format!("{CLUSTER}/nodes")).await.expect(200)["items"].as_array().unwrap().len(), 6);
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_of_what_has_become_the_last_replica_needs_an_acknowledgement() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    let leaving = BYSTANDER + 3;
    let other = fixture.cluster.add_server();
    let add = json!([{"address": fixture.address(other), "replica_of": fixture.address(BYSTANDER)}]);
    fixture.run_urgent(json!({"add": add})).await;
    let bounds = json!({fixture.address(SOURCE): {"max_slots": 5400}});
    let limits = json!({"slots_per_second": 4, "slots_per_move": 4});
    let drain = [fixture.address(leaving)];
    let long = fixture.propose(json!({"bounds": bounds, "drain": drain, "limits": limits, "start": true})).await;
    fixture.approve(&long).await;
    fixture.wait_for_outcome(&long, "it runs", |outcome| outcome["state"] == "running").await;

    fixture.kill(other).await;
    fixture.run_urgent(json!({"drain": [fixture.address(other)], "lost": true})).await;
    fixture.wait_for_outcome(&long, "it stops", |outcome| outcome["state_reason"] == "blocked").await;
    let rollout = format!("{}/rollout", long["href"].as_str().unwrap());
    let resume = format!("{rollout}/resume");
    fixture.member.post(&resume, json!({})).await.expect(200);
    assert_eq!(fixture.member.get(&rollout).await.expect(200)["cause"]["code"], "new-risk");
    assert_eq!(fixture.cluster.view(leaving).len(), 6);

    fixture.member.post(&resume, json!({"acks": ["single-node-shard"]})).await.expect(200);
    fixture.wait_until_done(&long).await;
    assert_eq!(fixture.cluster.view(leaving).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_continues_by_itself_when_an_uninvolved_replica_is_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    // No slot goes to the bystander, so only the removal needs its replica.
    let bounds = json!({fixture.address(SOURCE): {"max_slots": 5445}, fixture.address(BYSTANDER): {"max_slots": 5461}});
    let limits = json!({"slots_per_second": 4, "slots_per_move": 4});
    let drain = [fixture.address(SOURCE + 3)];
    let plan = fixture.propose(json!({"bounds": bounds, "drain": drain, "limits": limits, "start": true})).await;
    fixture.approve(&plan).await;
    fixture.wait_for_outcome(&plan, "it runs", |outcome| outcome["state"] == "running").await;

    fixture.cluster.servers[BYSTANDER + 3].terminate();
    fixture.wait_for_outcome(&plan, "the removal fails", |outcome| outcome["state_reason"] == "blocked").await;
    fixture.cluster.servers[BYSTANDER + 3].restart();
    fixture.wait_until_done(&plan).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_synchronized_replica_stays_until_the_other_has_its_copy() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, long) = Fixture::with_slow_move(dir.path(), 1).await;
    fixture.member.post(&format!("{}/rollout/rollback", long["href"].as_str().unwrap()), json!({})).await.expect(200);
    fixture.wait_for_outcome(&long, "the rollback ends", |outcome| outcome["state"] == "rolled_back").await;
    let (leaving, staying) = (SOURCE + 3, fixture.cluster.add_server());
    let add = json!([{"address": fixture.address(staying), "replica_of": fixture.address(SOURCE)}]);
    fixture.run_urgent(json!({"add": add})).await;

    // This stands in for a large shard: the copy takes 16 s.
    fixture.cluster.servers[SOURCE].query(&["CONFIG", "SET", "rdb-key-save-delay", "5000"]);
    fixture.cluster.servers[staying].kill_9();
    std::fs::remove_file(fixture.cluster.servers[staying].dir.join("dump.rdb")).unwrap();
    fixture.cluster.servers[staying].restart();
    let drain = fixture.propose(json!({"drain": [fixture.address(leaving)], "start": true})).await;
    fixture.approve(&drain).await;
    let keys = i64::from(SLOTS) * KEYS_PER_SLOT;
    eventually("the replica is erased", || async { fixture.count_keys(leaving) == 0 }).await;
    let replication = fixture.cluster.servers[staying].query(&["INFO", "replication"]).text();
    assert!(replication.contains("master_link_status:up"), "{replication}");
    assert_eq!(fixture.count_keys(staying), keys);
    fixture.wait_until_done(&drain).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_a_replica_that_was_reset_advises_a_repair() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    let (leaving, staying) = (BYSTANDER + 3, fixture.cluster.add_server());
    let add = json!([{"address": fixture.address(staying), "replica_of": fixture.address(BYSTANDER)}]);
    fixture.run_urgent(json!({"add": add})).await;
    let bounds = json!({fixture.address(SOURCE): {"max_slots": 5445}, fixture.address(BYSTANDER): {"max_slots": 5461}});
    let limits = json!({"slots_per_second": 4, "slots_per_move": 4});
    let drain = [fixture.address(leaving)];
    let plan = fixture.propose(json!({"bounds": bounds, "drain": drain, "limits": limits, "start": true})).await;
    fixture.approve(&plan).await;
    fixture.wait_for_outcome(&plan, "it runs", |outcome| outcome["state"] == "running").await;

    fixture.cluster.servers[staying].query(&["CLUSTER", "RESET", "SOFT"]);
    let rollout = format!("{}/rollout", plan["href"].as_str().unwrap());
    eventually("the wait names its cause", || async {
        let status = fixture.member.get(&rollout).await.expect(200);
        // On a slow machine, the leader has recorded the absence before the removal begins.
        if status["cause"]["code"] == "new-risk" {
            fixture.member.post(&format!("{rollout}/resume"), json!({"acks": ["single-node-shard"]})).await;
        }
        let cause = status["cause"].to_string();
        cause.contains("runs as a primary, and receives no copy") && cause.contains("repair")
    })
    .await;
    assert!(fixture.cluster.servers[leaving].query(&["INFO", "replication"]).text().contains("master_link_status:up"));

    fixture.run_urgent(json!({"repair": true})).await;
    fixture.wait_until_done(&plan).await;
    assert_eq!(fixture.cluster.view(leaving).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_of_what_has_become_the_last_replica_needs_an_acknowledgement() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    let (former, added) = (BYSTANDER + 3, fixture.cluster.add_server());
    let add = json!([{"address": fixture.address(added), "replica_of": fixture.address(BYSTANDER)}]);
    let bounds = json!({fixture.address(SOURCE): {"max_slots": 5000}, fixture.address(BYSTANDER): {"max_slots": 5461}});
    let limits = json!({"slots_per_second": 4, "slots_per_move": 4});
    let long = fixture.propose(json!({"add": add, "bounds": bounds, "limits": limits, "start": true})).await;
    fixture.approve(&long).await;
    let rollout = format!("{}/rollout", long["href"].as_str().unwrap());
    eventually("the replica has joined", || async {
        let nodes = fixture.member.get(&format!("{CLUSTER}/nodes")).await.expect(200);
        let has_joined = |node: &Value| node["address"] == fixture.address(added) && node["unjoined"] != true;
        nodes["items"].as_array().unwrap().iter().any(has_joined)
    })
    .await;
    fixture.kill(former).await;
    fixture.run_urgent(json!({"drain": [fixture.address(former)], "lost": true})).await;

    let rollback = format!("{rollout}/rollback");
    let refusal = fixture.member.post(&rollback, json!({})).await.expect(409);
    assert_eq!(refusal["missing"], json!(["single-node-shard"]), "{refusal}");
    fixture.member.post(&rollback, json!({"acks": ["single-node-shard"]})).await.expect(200);
    fixture.wait_for_outcome(&long, "the rollback ends", |outcome| outcome["state"] == "rolled_back").await;
    assert_eq!(fixture.cluster.view(added).len(), 1);
}
