//! A rollout that cannot proceed reports a cause and a hint, and can be aborted or resumed.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{CLUSTER, Fixture};
use crate::plan_state::has_succeeded;
use crate::redis::client::slot_of;
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;
use crate::support::harness::{Member, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn foreign_claim_blocks_rollout_but_not_abort() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, hold) = start_with_failpoint(dir.path(), "after-migrate").await;
    let ids: Vec<String> = fixture.cluster.servers.iter().map(crate::redis::server::Server::id).collect();
    let request = json!({"reweight": {(ids[0].clone()): 0}, "rebalance": {"max_moves": 1}});
    let path = start(&fixture, request).await;
    eventually("slots are open", || async { hold.exists().then_some(()) }).await;
    let view = fixture.cluster.view(0);
    let open = view.iter().find(|line| !line.open.is_empty()).expect("a node with an open slot").open[0].clone();
    let (slot, target) = open.trim_matches(['[', ']']).split_once("->-").expect("a migrating flag");
    let third = (1..3).find(|index| ids[*index] != target).expect("two others");
    for server in [third, 0, 1, 2] {
        fixture.cluster.servers[server].query(&["CLUSTER", "SETSLOT", slot, "NODE", &ids[third]]);
    }
    std::fs::remove_file(&hold).unwrap();

    let claimant = fixture.cluster.servers[third].address().to_string();
    let blocked = fixture.wait_for_state(&path, "blocked").await;
    let drift = fixture.wait_for_drift(&["foreign-claim"]).await;
    let number: u64 = slot.parse().unwrap();
    assert_eq!(drift[0]["ranges"], json!([[number, number]]));
    let way_out = "run `rollout abort`, then run `plan create --repair`";
    let printed = way_out.replace("run `", &format!("run `slotkeeper --endpoint {} ", fixture.member.url));
    assert!(
        drift[0]["remedy"]["hint"].as_str().unwrap().ends_with("abort the rollout, then propose a repair"),
        "{drift:?}"
    );
    let result = fixture.member.cli(&["check"]);
    let output = String::from_utf8_lossy(&result.stdout).into_owned();
    assert_eq!(result.status.code(), Some(3), "{output}");
    assert!(output.contains(&claimant) && output.contains(&printed), "{output}");
    let cause = blocked["cause"]["message"].as_str().unwrap();
    assert!(
        cause.contains(&format!("slot {slot}: ")) && cause.contains(&format!("{claimant} owns the slot")),
        "{blocked}"
    );
    let way_out = "abort the rollout, then check the cluster";
    let command = format!("slotkeeper --endpoint {}", fixture.member.url);
    let printed = format!("run `{command} rollout abort`, then run `{command} check`");
    assert!(blocked["cause"]["hint"].as_str().unwrap().starts_with(way_out), "{blocked}");
    let shown = fixture.member.cli_ok(&["rollout", "show"]);
    assert!(shown.contains(&format!("\n      hint: {printed}")), "{shown}");

    fixture.member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    let ended = eventually("aborted", || async {
        let rollout = fixture.member.get(&path).await.expect(200);
        (rollout["state"] == "aborted").then_some(rollout)
    })
    .await;
    // A finished rollout must not suggest commands that apply only to an active one.
    let errors = ended["actions"].as_array().unwrap().iter().map(|action| &action["error"]);
    let mut hints = errors.chain([&ended["cause"]]).filter_map(|cause| cause["hint"].as_str());
    assert!(hints.all(|hint| !hint.contains("rollout")), "{ended}");
    assert_eq!(fixture.cluster.open_slots(), Vec::<String>::new());
    // The abort does not override the foreign claim. That requires a reviewed repair plan.
    fixture.wait_for_drift(&["foreign-claim"]).await;
    let plan = fixture.propose(json!({"repair": true})).await;
    assert_eq!(plan["actions"].as_array().unwrap().len(), 1, "{plan}");
    let one_way = super::check(&plan, "one-way");
    assert!(one_way["message"].as_str().unwrap().contains("rollback does not undo"), "{one_way}");
    assert_eq!((&one_way["level"], &plan["rollback"]), (&json!("ok"), &json!("ineffective")));
    fixture.execute(&plan).await;
    let rollout =
        fixture.member.get(&format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap())).await.expect(200);
    assert_eq!((&rollout["progress"]["slots_done"], &rollout["progress"]["slots_total"]), (&json!(1), &json!(1)));
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn running_rollout_reports_unreachable_source() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, hold) = start_with_failpoint(dir.path(), "before-migrate").await;
    let id = fixture.cluster.servers[0].id();
    let path = start(&fixture, json!({"reweight": {id: 0}, "rebalance": {"max_moves": 16}})).await;
    eventually("the controller reaches the failpoint", || async { hold.exists().then_some(()) }).await;
    fixture.cluster.servers[0].kill_9();
    std::fs::remove_file(&hold).unwrap();
    let address = fixture.cluster.servers[0].address().to_string();
    let waiting = eventually("the cause names the source", || async {
        let rollout = fixture.member.get(&path).await.expect(200);
        rollout["cause"]["message"].as_str().is_some_and(|cause| cause.contains(&address)).then_some(rollout)
    })
    .await;
    assert_eq!(waiting["state_reason"], "moving", "{waiting}");
    assert!(waiting["cause"]["hint"].as_str().unwrap().starts_with("start the node"), "{waiting}");
    fixture.cluster.servers[0].restart();
    eventually("the rollout succeeds", || async {
        let rollout = fixture.member.get(&path).await.expect(200);
        if rollout["state_reason"] == "blocked" {
            drop(fixture.member.post(&format!("{path}/resume"), json!({})).await);
        }
        has_succeeded(&rollout).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_rollout_names_the_dead_node_instead_of_a_symptom() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, hold) = start_with_failpoint(dir.path(), "before-migrate").await;
    fixture.cluster.skip_final_check("a primary is dead");
    // The keys are in slots 0 and 5461, so the moved slot has one whichever end of the range it is.
    for slot in [0, 5461] {
        let key = (0..u32::MAX).map(|n| n.to_string()).find(|key| slot_of(key.as_bytes()) == slot).unwrap();
        fixture.cluster.servers[0].query(&["SET", &key, "value"]);
    }
    let id = fixture.cluster.servers[0].id();
    let path = start(&fixture, json!({"reweight": {id: 0}, "rebalance": {"max_moves": 1}})).await;
    eventually("the migration is about to start", || async { hold.exists().then_some(()) }).await;
    let rollout = fixture.member.get(&path).await.expect(200);
    let bystander = 3 - fixture.cluster.index_of(rollout["actions"][0]["to"].as_str().unwrap());
    fixture.cluster.servers[bystander].kill_9();
    let is_down = || fixture.cluster.servers[0].query(&["CLUSTER", "INFO"]).text().contains("cluster_state:fail");
    eventually("the cluster is down", || async { is_down().then_some(()) }).await;
    std::fs::remove_file(&hold).unwrap();
    eventually("blocked", || async {
        (fixture.member.get(&path).await.expect(200)["state_reason"] == "blocked").then_some(())
    })
    .await;
    let shown = fixture.member.cli_ok(&["rollout", "show"]);
    let lines: Vec<&str> = shown.lines().collect();
    let expected = format!("{} cannot be reached", fixture.cluster.servers[bystander].address());
    assert!(lines[0].contains(&expected) && lines[1].contains("hint: start the node"), "{shown}");
}

/// Imports three primaries into a controller that waits at the failpoint until the returned hold file is removed.
async fn start_with_failpoint(dir: &Path, failpoint: &str) -> (Fixture, PathBuf) {
    let cluster = Cluster::start(dir, 3, 0, &Options::default());
    let hold = dir.join("hold");
    let env = vec![("SLOTKEEPER_FAILPOINT".to_owned(), format!("{failpoint}:hold={}", hold.display()))];
    let member = Member::serve(&dir.join("member"), &[], env);
    member.ready().await;
    let fixture = Fixture { member, cluster };
    fixture.import(0).await;
    (fixture, hold)
}

/// Proposes, approves and starts a plan. Returns the URL path of its rollout.
async fn start(fixture: &Fixture, request: Value) -> String {
    let plan = fixture.propose(request).await;
    fixture.approve(&plan).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    fixture.member.post(&path, json!({})).await.expect(201);
    path
}
