//! Draining one node of a shard that has another: a promotion, and no slot moves; as soon as the other is in sync.

use serde_json::json;

use super::{CLUSTER, Stage, check, controller};
use crate::e2e::{review_and_carry_out, told};
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_with_a_replica_is_drained_by_a_promotion_and_no_slot_moves() {
    let folder = tempfile::tempdir().unwrap();
    let stage = Stage::new(folder.path(), 3, 1).await;
    let (member, servers) = (&stage.member, &stage.cluster.servers);
    let (primary, replica) = (servers[1].id(), servers[4].id());
    // Slot 7365, which the second has.
    servers[1].ask(&["SET", "c", "kept"]);
    let before = stage.topology().await;

    let drained = told(member, &["node", "drain", &primary, "--reason", "the host retires", "--yes"]);
    assert_eq!(drained["node"]["state"], "draining", "{drained}");
    let plan = told(member, &["plan", "show", drained["plan"]["id"].as_str().unwrap()]);
    assert_eq!(plan["summary"]["slots"], 0, "{}", plan["summary"]);
    let actions = plan["actions"].as_array().unwrap();
    assert_eq!(actions.len(), 1, "{actions:?}");
    let promotion = (&actions[0]["kind"], &actions[0]["from"], &actions[0]["to"]);
    assert_eq!(promotion, (&json!("promote"), &json!(primary), &json!(replica)));
    let said = member.cli_ok(&["plan", "show", plan["id"].as_str().unwrap(), "--shard", &primary, "-o", "wide"]);
    assert!(said.contains("becomes the primary of") && said.contains("no slot moves for that"), "{said}");

    review_and_carry_out(member, &plan);
    stage.cluster.until_agreed();
    let line = |of: &str| stage.cluster.view(0).into_iter().find(|line| line.id == of).unwrap();
    assert_eq!(line(&primary).primary.as_deref(), Some(replica.as_str()), "the old primary follows the new one");
    assert_eq!(line(&replica).primary, None);
    assert_eq!(line(&replica).slots.len(), 5461, "all of its slots, at once");
    assert_eq!(servers[4].ask(&["GET", "c"]).text(), "kept");
    let after = stage.topology().await;
    for (shard, was) in after["shards"].as_array().unwrap().iter().zip(before["shards"].as_array().unwrap()) {
        assert_eq!((&shard["id"], &shard["ranges"]), (&was["id"], &was["ranges"]), "no slot moved");
        let promoted = shard["id"] == json!(primary);
        let expected = if promoted { json!(replica) } else { was["primary"]["id"].clone() };
        assert_eq!(shard["primary"]["id"], expected);
    }
    stage.until_drift(&[]).await;
    stage.cluster.assert_clean();

    // Now it owns nothing and can go.
    member.cli_ok(&["node", "remove", &primary, "--reason", "it is empty", "--yes"]);
    let gone = member.get(&format!("{CLUSTER}/nodes/{primary}")).await;
    assert_eq!(gone.status, 404);
    until("everybody has forgotten it", || {
        let view = stage.cluster.view(0);
        if view.iter().all(|line| line.id != primary) { Ok(()) } else { Err(format!("{view:?}")) }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_waits_for_a_replica_in_step_and_is_one_plan_however_often_it_is_asked_for() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::new(folder.path(), 3, 1).await;
    let primary = stage.cluster.servers[1].id();
    stage.cluster.servers[4].kill_9();
    let drain = |stage: &Stage| {
        let drained = told(&stage.member, &["node", "drain", &primary, "--yes"]);
        told(&stage.member, &["plan", "show", drained["plan"]["id"].as_str().unwrap()])
    };
    let refused = drain(&stage);
    let why = check(&refused, "replica-out-of-step");
    assert_eq!(why["level"], "fail", "{why}");
    let (dead, text) = (stage.cluster.servers[4].address().to_string(), why["text"].as_str().unwrap());
    assert!(text.starts_with(&dead) && text.contains("does not answer"), "{text}");
    assert_eq!(drain(&stage)["id"], refused["id"], "it is no better");
    let said = stage.member.cli_ok(&["node", "drain", &primary, "--yes", "-o", "wide"]);
    assert!(said.contains("the plan cannot be approved:\n") && said.contains("  replica-out-of-step: "), "{said}");
    let path = format!("{CLUSTER}/plans/{}/approvals", refused["id"].as_str().unwrap());
    let answer = stage.member.post(&path, json!({"digest": refused["digest"]})).await.expect(409);
    assert_eq!(answer["code"], "checks-failed", "{answer}");

    stage.cluster.servers[4].restart();
    stage.cluster.until_agreed();
    until("replication", || {
        let told = stage.cluster.servers[4].ask(&["INFO", "replication"]).text();
        if told.contains("master_link_status:up") { Ok(()) } else { Err(told) }
    });
    let plan = drain(&stage);
    assert_ne!(plan["id"], refused["id"]);
    assert!(plan["checks"].as_array().unwrap().iter().all(|check| check["level"] != "fail"), "{}", plan["checks"]);
    assert_eq!(drain(&stage)["id"], plan["id"]);
    review_and_carry_out(&stage.member, &plan);
}

/// The server would become the primary whatever it lacks: so the plan asks first, and is approved by the code of that check.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_fell_behind_takes_over_from_a_lost_primary_where_the_loss_is_acknowledged() {
    let folder = tempfile::tempdir().unwrap();
    let more = ["--cluster-replica-no-failover", "yes"].map(str::to_owned).into();
    let cluster = Cluster::start(folder.path(), 3, 1, &Options { more, ..Options::default() });
    let mut stage = Stage { member: controller(folder.path(), "").await, cluster };
    stage.adopt(0).await;
    let servers = &mut stage.cluster.servers;
    let (primary, replica) = (servers[1].id(), servers[4].id());
    servers[4].ask(&["CONFIG", "SET", "masteruser", "nobody"]);
    servers[4].ask(&["CONFIG", "SET", "masterauth", "wrong"]);
    servers[1].ask(&["CLIENT", "KILL", "TYPE", "replica"]);
    until("the link has been down for some seconds", || {
        let said = servers[4].ask(&["INFO", "replication"]).text();
        let since = said.lines().find_map(|line| line.strip_prefix("master_link_down_since_seconds:"));
        let is_long = since.and_then(|since| since.parse::<u64>().ok()).is_some_and(|since| since > 5);
        if is_long { Ok(()) } else { Err(said) }
    });
    servers[1].kill_9();
    until("the others know that it is dead", || {
        let said = [0, 2].map(|other: usize| servers[other].ask(&["CLUSTER", "NODES"]).text());
        if said.iter().all(|nodes| nodes.contains("master,fail,")) { Ok(()) } else { Err(said.concat()) }
    });

    let drained = told(&stage.member, &["node", "drain", &primary, "--lost", "--yes"]);
    let plan = told(&stage.member, &["plan", "show", drained["plan"]["id"].as_str().unwrap()]);
    assert_eq!(check(&plan, "stale-replica")["needs_ack"], true, "{}", plan["checks"]);
    review_and_carry_out(&stage.member, &plan);
    let topology = stage.topology().await;
    let shard = topology["shards"].as_array().unwrap().iter().find(|shard| shard["id"] == primary).unwrap();
    assert_eq!(shard["primary"]["id"], replica);
}
