//! `apply` with a controller group, and with its own console.

use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;
use slotkeeper_test_support::http_client;

use super::*;
use crate::redis::lifecycle::{CLUSTER, controller};
use crate::support::console::sign_in_to_console;

/// Returns the word that follows `label` in `text`.
pub(super) fn word_after(text: &str, label: &str) -> String {
    text.split_once(label).unwrap().1.split_whitespace().next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn group_reviews_the_plan_and_a_repeated_command_keeps_its_approvals() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (seed, new, drained) = (user.address(0), user.add_server(), user.address(2));
    let member = controller(user.home.path(), "").await;
    let apply = format!("apply --endpoint {} --seed {seed} --add {new} --drain {drained} --yes", member.url);
    assert_contains(&user.run(&apply, 5), "cluster adopt --seed");
    member.cli_ok(&["cluster", "adopt", "--seed", &seed]);
    member.cli_ok(&["cluster", "set", "--author-may-approve", "true", "--approvals", "2"]);
    let start = || {
        let run = user.start(&apply);
        let link = word_after(&run.wait_for("waiting for the approval"), "Review: ");
        assert!(link.starts_with(&format!("{}/ui/", member.url)), "{link}");
        (run, format!("{CLUSTER}/plans/{}", link.rsplit('/').next().unwrap()))
    };

    let (run, rejected) = start();
    member.post(&format!("{rejected}/rejection"), json!({"reason": "not today"})).await.expect(200);
    assert_contains(&run.finish(3), "was closed (rejected) by dev: not today");

    let (run, path) = start();
    let plan = member.get(&path).await.expect(200);
    let approval = json!({"digest": plan["digest"], "acks": []});
    member.post(&format!("{path}/approvals"), approval.clone()).await.expect(200);
    drop(run);
    let (run, repeated) = start();
    assert_eq!(repeated, path);
    assert_removed(&user.cluster.servers[3]);
    let other = format!("apply --endpoint {} --drain {} --dry-run", member.url, user.address(1));
    assert_contains(&user.run(&other, 0), "stays open");
    assert!(!user.run(&format!("{apply} --dry-run"), 0).contains("stays open"));

    let token = member.post("/v1/tokens", json!({"name": "alice", "role": "approver"})).await.expect(201);
    let request = http_client().build().unwrap().post(format!("{}{path}/approvals", member.url));
    let response = request.bearer_auth(token["secret"].as_str().unwrap()).json(&approval).send().await.unwrap();
    assert_eq!(response.status(), 200);
    assert_contains(&run.finish(0), "Done.");
    assert_removed(&user.cluster.servers[2]);
    user.assert_intact();
    assert!(!user.state_dir().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawn_removal_of_a_replica_leaves_it_active_and_a_refresh_keeps_the_removal() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    let plan = member.propose(CLUSTER, json!({"drain": [user.address(3)]})).await;
    member.cli_ok(&["plan", "withdraw", plan["id"].as_str().unwrap()]);
    let node = member.get(&format!("{CLUSTER}/nodes/{}", user.cluster.servers[3].id())).await.expect(200);
    assert_eq!(node["state"], "active");

    let plan = member.propose(CLUSTER, json!({"drain_shards": [user.address(3)]})).await;
    let refresh = format!("{CLUSTER}/plans/{}/refresh", plan["id"].as_str().unwrap());
    let refreshed = member.post(&refresh, json!({})).await.expect(201);
    let refreshed = member.get(refreshed["plan"]["href"].as_str().unwrap()).await.expect(200);
    assert_eq!(refreshed["actions"], plan["actions"]);
    let last = plan["actions"].as_array().unwrap().last().unwrap();
    assert_eq!((&last["kind"], &last["node"]), (&json!("remove"), &json!(user.cluster.servers[0].id())));
}

#[tokio::test(flavor = "multi_thread")]
async fn console_needs_the_token_of_this_run() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let add =
        format!("apply --seed {} --add {} --yes --console --slots-per-second 20", user.address(0), user.add_server());
    let get = async |url: &str, token: &str| {
        let cookie = sign_in_to_console(url.strip_suffix("/ui").unwrap(), token).await?;
        let request = http_client().build().unwrap().get(format!("{url}/clusters/default"));
        Some(request.header("cookie", cookie).send().await.unwrap().text().await.unwrap())
    };
    let mut earlier = "sk_none_0".to_owned();
    for _ in 0..2 {
        let run = user.start(&add);
        let output = run.wait_for("running, ");
        let (url, file) = (word_after(&output, "Console: "), word_after(&output, "with the token in "));
        let token = std::fs::read_to_string(&file).unwrap().trim().to_owned();
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(get(&url, &token).await.unwrap().contains(&user.address(1)));
        assert_eq!(get(&url, &earlier).await, None);
        let api = url.replace("/ui", CLUSTER);
        assert_eq!(http_client().build().unwrap().get(api).send().await.unwrap().status(), 401);
        run.signal("INT");
        assert!(!run.finish(130).contains(&token));
        assert!(!std::fs::exists(file).unwrap());
        earlier = token;
    }
}

/// `--seed` alone takes precedence over the configured endpoint, as the first and the last export show.
#[tokio::test(flavor = "multi_thread")]
async fn named_cluster_is_never_reached_without_its_controller() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (seed, other) = (user.address(0), user.address(1));
    let member = controller(user.home.path(), "").await;
    let endpoints = format!("endpoints = ['{}']\n", member.url);
    std::fs::write(user.home.path().join("unnamed.toml"), &endpoints).unwrap();
    std::fs::write(user.home.path().join("named.toml"), endpoints + "cluster = 'shop'").unwrap();
    let export = format!("cluster export --seed {seed} --client-config unnamed.toml");
    // A slow export also prints its progress.
    let read_export = || user.run(&export, 0).replace("reading the cluster...\n", "");
    let before = read_export();
    for line in [
        format!("apply --drain {other}"),
        format!("maintenance begin --node {other}"),
        "maintenance list".to_owned(),
        "check".to_owned(),
        "cluster export".to_owned(),
    ] {
        let command = |config| user.command(&format!("{line} --seed {seed} --yes --client-config {config}"));
        for (source, run) in [
            ("--cluster", user.spawn(command("unnamed.toml").args(["--cluster", "shop"]))),
            ("SLOTKEEPER_CLUSTER", user.spawn(command("unnamed.toml").env("SLOTKEEPER_CLUSTER", "shop"))),
            ("named.toml", user.spawn(&mut command("named.toml"))),
        ] {
            let output = run.finish(5);
            assert_contains(&output, &format!("because {source} names the cluster shop"));
            assert_contains(&output, &format!("is not a node of cluster shop at {}", member.url));
        }
    }
    assert_contains(&user.run(&format!("{export} shop"), 5), "is not a node of cluster shop");
    assert_eq!(read_export(), before);
    assert!(!user.state_dir().exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_that_removes_a_server_is_as_large_as_its_shard() {
    let user = User::with_cluster(2, 2, &options(Flavor::Redis7));
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    // Servers 0 and 1 are the primaries, and each has 8192 slots.
    for (limit, drained, approvals) in [("0", &[0][..], 1), ("8191", &[2], 1), ("8192", &[0, 1], 1), ("8192", &[1], 0)]
    {
        member.cli_ok(&["cluster", "set", "--approvals", "1", "--auto-approve-max-slots", limit]);
        let addresses: Vec<String> = drained.iter().map(|index| user.address(*index)).collect();
        let plan = member.propose(CLUSTER, json!({"drain": addresses})).await;
        assert_eq!(plan["required_acks"], json!([]));
        assert_eq!(plan["approvals_required"], approvals, "{limit}, {drained:?}: {plan}");
    }
}
