//! A request means the same on every surface, and succeeds only if its goal holds.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use slotkeeper_test_support::http_client;

use super::*;
use crate::plan_state::has_succeeded;
use crate::redis::lifecycle::{CLUSTER, controller};
use crate::support::harness::Member;

/// A request, with the addresses of its servers.
#[derive(Debug)]
struct Drawn {
    add: Option<String>,
    replica_of: Option<String>,
    drain: Option<String>,
    is_shard: bool,
    keep: bool,
}

impl Drawn {
    /// `nodes` has three primaries, and then their replicas.
    fn draw(random: &mut StdRng, nodes: &[String], new: &str) -> Self {
        let (parts, shard) = (random.random_range(1..4), random.random_range(0..3));
        let add = (parts != 1).then(|| new.to_owned());
        let replica_of = (add.is_some() && random.random()).then(|| nodes[(shard + 1) % 3].clone());
        let is_shard = random.random();
        let drain = (parts != 2).then(|| nodes[shard].clone());
        Self { keep: drain.is_some() && random.random(), add, replica_of, drain, is_shard }
    }

    fn to_flags(&self) -> Vec<String> {
        let role = self.replica_of.as_ref().map(|primary| format!(",replica-of={primary}")).unwrap_or_default();
        let add = self.add.iter().map(|new| format!("--add={new}{role}"));
        let drain =
            self.drain.iter().map(|node| format!("--drain{}={node}", if self.is_shard { "-shard" } else { "" }));
        add.chain(drain).chain(self.keep.then(|| "--keep".to_owned())).collect()
    }

    async fn send_to_routes(&self, member: &Member) {
        let node = self.add.as_ref().map(|new| json!({"address": new, "replica_of": self.replica_of}));
        if let (Some(node), Some(drained)) = (&node, &self.drain) {
            let field = if self.is_shard { "drain_shards" } else { "drain" };
            member.propose(CLUSTER, json!({"add": [node], field: [drained], "keep": self.keep})).await;
        } else if let Some(node) = node {
            member.post(&format!("{CLUSTER}/nodes"), node).await.expect(201);
        } else if let Some(node) = &self.drain {
            if self.is_shard {
                member.propose(CLUSTER, json!({"drain_shards": [node], "keep": self.keep})).await;
            } else {
                member.post(&format!("{CLUSTER}/nodes/{node}/drain"), json!({"keep": self.keep})).await.expect(201);
            }
        }
    }

    async fn submit_form(&self, member: &Member) {
        let [add, replica_of, node] = [&self.add, &self.replica_of, &self.drain].map(|at| at.as_deref().unwrap_or(""));
        let field = if self.is_shard { "drain_shards" } else { "drain" };
        let drained = if self.keep { "keep" } else { "remove" };
        let form = format!("op=propose&add={add}&replica_of={replica_of}&{field}={node}&drained={drained}");
        let request = http_client().build().unwrap().post(format!("{}/ui/clusters/default/new-plan", member.url));
        let request = request.header("origin", &member.url).header("content-type", "application/x-www-form-urlencoded");
        request.body(form).send().await.unwrap().error_for_status().unwrap();
    }
}

/// Withdraws the open plan and returns it.
async fn take_plan(member: &Member) -> Value {
    let newest = member.get(&format!("{CLUSTER}/plans?limit=1")).await.expect(200);
    let path = format!("{CLUSTER}/plans/{}", newest["items"][0]["id"].as_str().unwrap());
    member.post(&format!("{path}/withdrawal"), json!({})).await.expect(200);
    member.get(&path).await.expect(200)
}

async fn compare_surfaces(member: &Member, nodes: &[String], new: &str) {
    for seed in 0..16 {
        let request = Drawn::draw(&mut StdRng::seed_from_u64(seed), nodes, new);
        let flags = request.to_flags();
        let preview = |command: &str| {
            let words = command.split(' ').chain(flags.iter().map(String::as_str)).chain(["--dry-run", "-o", "json"]);
            serde_json::from_str::<Value>(&member.cli_ok(&words.collect::<Vec<_>>())).unwrap()["plan"].take()
        };
        let expected = preview("apply");
        assert!(expected["actions"].is_array(), "{request:?}");
        let created = preview("plan create");
        request.send_to_routes(member).await;
        let routes = take_plan(member).await;
        request.submit_form(member).await;
        for (surface, plan) in [("plan create", created), ("routes", routes), ("console", take_plan(member).await)] {
            assert_eq!(plan["actions"], expected["actions"], "{surface}: {request:?}");
            assert_eq!(plan["intent"]["remove"], expected["intent"]["remove"], "{surface}: {request:?}");
        }
    }
}

async fn adopt(user: &User) -> Member {
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    member
}

#[tokio::test(flavor = "multi_thread")]
async fn all_surfaces_give_the_same_actions() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let nodes: Vec<String> = (0..6).map(|index| user.address(index)).collect();
    // The group does not learn of this weight, so it finds an uneven cluster.
    user.run(&format!("apply --seed {0} --add {0},weight=2 --yes", nodes[0]), 0);
    let (new, member) = (user.add_server(), adopt(&user).await);
    compare_surfaces(&member, &nodes, &new).await;
    // Only the plans are compared. The default probe refuses these servers, because they run in cluster mode.
    member.cli_ok(&["cluster", "delete", "default", "--yes"]);
    member.cli_ok(&["cluster", "create", "default", "--driver", "cache", "--probe", "tcp"]);
    let nodes_text = user.cluster.servers[0].query(&["CLUSTER", "NODES"]).text();
    member.post(&format!("{CLUSTER}/adopt"), Value::String(nodes_text)).await.expect(200);
    compare_surfaces(&member, &nodes, &new).await;
}

/// Sends a request until it gets no plan, and returns the ID of the only plan that it got before.
async fn repeat_until_done(member: &Member, path: &str, body: &Value) -> String {
    let mut ids = Vec::new();
    loop {
        let response = member.post(&format!("{CLUSTER}/{path}"), body.clone()).await;
        assert!(response.body["epoch"].is_u64() && response.body["code"].is_null(), "{}", response.body);
        let Some(href) = response.body["plan"]["href"].as_str() else { break };
        ids.push(href.to_owned());
        let rollout = member.get(&format!("{href}/rollout?wait=200ms")).await.expect(200);
        assert!(rollout["state_reason"] == "moving" || has_succeeded(&rollout), "{rollout}");
    }
    ids.dedup();
    assert_eq!(ids.len(), 1, "{ids:?}");
    ids.remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn outcome_names_the_servers_that_must_be_stopped() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let member = adopt(&user).await;
    user.cluster.servers[3].query(&["ACL", "SETUSER", "default", "-shutdown"]);
    let drain = format!("{CLUSTER}/nodes/{}/drain", user.address(3));
    member.post(&drain, json!({"shutdown": true, "keep": true})).await.expect(422);
    let plan = member.post(&drain, json!({"shutdown": true, "start": true})).await.expect(201)["plan"].take();
    let href = plan["href"].as_str().unwrap();
    assert_eq!(member.get(href).await.expect(200)["intent"]["shutdown"], true);
    member
        .post(&format!("{href}/approvals"), json!({"digest": plan["digest"], "acks": ["single-node-shard"]}))
        .await
        .expect(200);
    let outcome = member.get(&format!("{href}/outcome?wait=55s")).await.expect(200);
    assert_eq!((&outcome["state"], &outcome["warnings"][0]["code"]), (&json!("done"), &json!("shutdown-failed")));
    assert_removed(&user.cluster.servers[3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn script_repeats_one_call_until_the_cluster_is_as_requested() {
    let mut user = User::with_cluster(4, 0, &options(Flavor::Redis7));
    let member = adopt(&user).await;
    member.cli_ok(&["cluster", "set", "--auto-approve-max-slots", "16384"]);
    user.add_server();
    for (path, body) in [
        ("nodes".to_owned(), json!({"host": "127.0.0.1", "port": user.cluster.servers[4].port, "start": true})),
        (format!("nodes/{}/drain", user.address(2)), json!({"start": true, "keep": true})),
        ("plans".to_owned(), json!({"drain_shards": [user.address(3)], "start": true})),
    ] {
        let plan = repeat_until_done(&member, &path, &body).await;
        // The last call has verified the cluster itself, and can be ahead of the plan's own verification.
        assert_eq!(member.get(&format!("{plan}/outcome?wait=55s")).await.expect(200)["state"], "done");
        member.cli_ok(&["check"]);
    }
    assert_removed(&user.cluster.servers[3]);
    assert_eq!(user.layout(0), [(0, 0), (5461, 0), (5461, 0), (5462, 0)]);
    user.assert_intact();

    user.cluster.servers[3].kill_9();
    let again = member.post(&format!("{CLUSTER}/nodes/{}/drain", user.address(3)), json!({})).await.expect(200);
    assert!(again["plan"].is_null());
    // This is what the kept server does by itself if slotkeeper may not change its settings.
    user.cluster.servers[2].query(&["CLUSTER", "REPLICATE", &user.cluster.servers[0].id()]);
    member.cli_ok(&["check"]);
}

#[test]
fn apply_fails_unless_its_goal_holds() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let other = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let apply = format!("apply --seed {} --yes", user.address(0));
    assert_contains(&user.run(&format!("{apply} --drain {}", other.address(0)), 3), "serves slots");
    assert_contains(&user.run(&format!("{apply} --drain {}", other.address(3)), 3), "is a replica");
    user.cluster.servers[5].kill_9();
    assert_contains(&user.run(&format!("{apply} --add {}", user.address(5)), 3), "that node is down");
    user.run(&format!("{apply} --add {}", user.address(0)), 0);
}
