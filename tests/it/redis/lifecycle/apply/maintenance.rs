//! `maintenance begin` and `maintenance end` with a controller group.

use serde_json::{Value, json};

use super::*;
use crate::e2e::cli_json;
use crate::redis::lifecycle::CLUSTER;
use crate::redis::restarts;
use crate::support::harness::{Group, eventually};

/// A group of three controllers that manages the user's cluster.
struct Team {
    group: Group,
    user: User,
}

impl Team {
    /// Imports three shards with one replica each, and creates the token files `robot` and `other` for maintainers,
    /// and `alice` and `bob` for operators.
    async fn start(policy: &[&str]) -> Self {
        let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
        let group = Group::start(user.home.path(), [0, 1, 2]).await;
        let admin = &group.members[0];
        admin.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
        admin.cli_ok(&[&["cluster", "set"], policy].concat());
        for (name, role) in
            [("robot", "maintainer"), ("other", "maintainer"), ("alice", "operator"), ("bob", "operator")]
        {
            let token = admin.post("/v1/tokens", json!({"name": name, "role": role})).await.expect(201);
            let path = user.home.path().join(name);
            std::fs::write(&path, token["secret"].as_str().unwrap()).unwrap();
            std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        }
        Self { group, user }
    }

    /// Starts a command with a token. It tries the member at `first` before the others.
    fn spawn(&self, token: &str, first: usize, line: &str) -> Run {
        let urls: Vec<&str> = (0..3).map(|offset| self.group.members[(first + offset) % 3].url.as_str()).collect();
        self.user.start(&format!("{line} --endpoint {} --token-file {token}", urls.join(",")))
    }

    /// Runs `maintenance VERB` for a server as `robot`.
    #[track_caller]
    fn run(&self, verb: &str, server: usize, code: i32) -> String {
        self.spawn("robot", 0, &format!("maintenance {verb} --node {}", self.user.address(server))).finish(code)
    }

    /// Runs a command that proposes a plan, and returns the plan's ID.
    #[track_caller]
    fn propose(&self, token: &str, line: &str) -> String {
        self.spawn(token, 0, line).finish(0);
        self.list_plans()[0]["id"].as_str().unwrap().to_owned()
    }

    /// Returns the plans, newest first.
    fn list_plans(&self) -> Vec<Value> {
        serde_json::from_value(cli_json(&self.group.members[0], &["plan", "list"])).unwrap()
    }

    fn show(&self, id: &str) -> Value {
        cli_json(&self.group.members[0], &["plan", "show", id])
    }

    fn approve(&self, id: &str) {
        self.group.members[0].cli_ok(&["plan", "approve", id, "--digest", self.show(id)["digest"].as_str().unwrap()]);
    }

    fn execute(&self, id: &str) {
        self.group.members[0].cli_ok(&["plan", "start", id, "--yes", "--watch"]);
    }

    async fn wait_for_metric(&self, prefix: &str, value: &str) {
        let has_value = |line: &str| line.starts_with(prefix) && line.ends_with(value);
        let request = || {
            slotkeeper_test_support::http_client().build().unwrap().get(self.group.members[0].url.clone() + "/metrics")
        };
        eventually(prefix, || async {
            let text = request().bearer_auth(&self.group.members[0].token).send().await.unwrap().text().await.unwrap();
            text.lines().any(has_value).then_some(())
        })
        .await;
    }
}

const WITHOUT_REVIEW: [&str; 2] = ["--auto-approve-max-slots", "0"];

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_racing_requests_is_granted() {
    let team = Team::start(&WITHOUT_REVIEW).await;
    for primary in 0..3 {
        let servers = [primary, primary + 3];
        let begin = |side: usize| format!("maintenance begin --node {}", team.user.address(servers[side]));
        let mut runs = [team.spawn("robot", 0, &begin(0)), team.spawn("other", 1, &begin(1))];
        let codes = runs.each_mut().map(|run| run.child.wait().unwrap().code().unwrap());
        assert!(matches!(codes, [0, 3] | [3, 0]), "{codes:?}\n{}\n{}", runs[0].text(), runs[1].text());
        let winner = servers[usize::from(codes[0] != 0)];
        assert!(!team.user.primaries().contains(&winner));
        assert_eq!(cli_json(&team.group.members[2], &["maintenance", "list"]).as_array().unwrap().len(), 1);
        // A maintainer ends only its own maintenance, and an admin that of anyone.
        let end = format!("maintenance end --node {}", team.user.address(winner));
        let loser = if codes[0] == 0 { "other" } else { "robot" };
        assert_contains(&team.spawn(loser, 0, &end).finish(0), "no maintenance");
        assert_contains(&team.group.members[0].cli_ok(&end.split(' ').collect::<Vec<_>>()), "has ended");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn begin_survives_the_leader() {
    let mut team = Team::start(&WITHOUT_REVIEW).await;
    // The replica has just been the primary, so its next election must wait.
    team.run("begin", 0, 0);
    team.run("end --restore", 0, 0);
    assert_eq!(team.user.primaries(), [0, 1, 2]);
    let leader = team.group.leader().await;
    let run = team.spawn("robot", leader, &format!("maintenance begin --node {}", team.user.address(0)));
    run.wait_for("must wait up to 20 s after its last election");
    team.group.members[leader].kill_9();
    team.group.leader().await;

    let conflicting = format!("maintenance begin --node {}", team.user.address(3));
    team.spawn("other", leader, &conflicting).finish(3);
    assert_contains(&run.finish(0), "You may stop");
    assert_eq!(team.user.primaries(), [1, 2, 3]);
    assert_contains(&team.spawn("other", leader, &conflicting).finish(3), "is in maintenance");
    team.user.assert_no_failed_election();
    team.user.assert_intact();
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_without_a_working_replica_is_refused_until_it_has_one() {
    let mut team = Team::start(&["--approvals", "0"]).await;
    let admin = &team.group.members[0];
    let (primary, replica) = (team.user.address(0), team.user.address(3));
    team.user.cluster.servers[1].query(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    assert_contains(&team.run("begin", 4, 3), "would reject writes");

    team.user.cluster.servers[3].kill_9();
    assert_contains(&team.run("begin", 0, 3), &format!("{replica} is not synchronized (unreachable"));
    let removal = cli_json(admin, &["node", "remove", &replica, "--yes"]);
    admin.cli_ok(&["plan", "start", removal["plan"]["id"].as_str().unwrap(), "--yes", "--watch"]);
    let request = json!({"target": {"node": primary}});
    let problem = admin.post(&format!("{CLUSTER}/maintenance/begin"), request).await.expect(409);
    let shard = team.user.cluster.servers[0].id();
    assert_eq!((&problem["code"], &problem["shard"]), (&json!("maintenance-refused"), &json!(shard)));
    assert_contains(problem["detail"].as_str().unwrap(), "it has no replica");
    let roll = team.spawn("robot", 0, "maintenance roll --yes --exec {port}").finish(3);
    assert_contains(&roll, &format!("the shard of {primary} cannot restart without an outage: it has no replica"));

    let waiting = team.spawn("robot", 0, &format!("maintenance begin --node {primary} --wait"));
    waiting.wait_for("it has no replica");
    let new = team.user.add_server();
    let join = cli_json(admin, &["plan", "create", "--add", &format!("{new},replica-of={primary}")]);
    admin.cli_ok(&["plan", "start", join["plan"]["id"].as_str().unwrap(), "--yes"]);
    waiting.finish(0);
    assert_eq!(team.user.primaries(), [1, 2, 6]);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_does_not_come_back_stays_in_maintenance_and_becomes_overdue() {
    let mut team = Team::start(&WITHOUT_REVIEW).await;
    let admin = &team.group.members[0];
    team.run("begin --duration 1s", 3, 0);
    team.user.kill_and_wait_for_failure(3);
    let id = cli_json(admin, &["node", "show", &team.user.address(3)])["id"].take();
    team.wait_for_metric(&format!("slotkeeper_node_maintenance{{cluster=\"default\",node={id}"), " 1").await;
    team.wait_for_metric("slotkeeper_maintenance_overdue{", " 1").await;
    assert_contains(&admin.cli_ok(&["check"]), "in maintenance");
    assert_contains(&team.run("end --wait 1s", 3, 3), "is not synchronized (unreachable");
    let drain = admin.cli(&["plan", "create", "--drain", &team.user.address(0)]);
    assert_contains(&String::from_utf8_lossy(&drain.stderr), "is in maintenance and cannot be promoted");
    assert_contains(&admin.cli_ok(&["maintenance", "list"]), "granted, overdue");

    team.run("end --force", 3, 0);
    team.wait_for_metric("slotkeeper_maintenance_overdue{", " 0").await;
    assert_eq!(admin.cli(&["check"]).status.code(), Some(3));
    team.user.cluster.servers[3].restart();
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_follows_the_review_policy_and_leaves_other_changes_alone() {
    let team = Team::start(&["--approvals", "1"]).await;
    let admin = &team.group.members[0];
    for line in ["plan create", &format!("plan create --drain {}", team.user.address(1)), "token list"] {
        team.spawn("robot", 0, line).finish(4);
    }
    let open = cli_json(admin, &["shard", "set", &team.user.address(1), "--weight", "2"])["plan"]["id"].take();
    assert_contains(&team.run("begin", 0, 3), "awaits approval");
    team.run("end", 0, 0);
    // A replica needs no plan.
    team.run("begin", 5, 0);

    let begin = format!("maintenance begin --node {} --wait", team.user.address(0));
    let propose = || {
        let run = team.spawn("robot", 0, &begin);
        run.wait_for("awaits approval");
        let id = cli_json(admin, &["maintenance", "list"])[1]["plan"].take();
        (run, cli_json(admin, &["plan", "show", id.as_str().unwrap()]))
    };
    let (run, plan) = propose();
    admin.cli_ok(&["plan", "reject", plan["id"].as_str().unwrap(), "--yes"]);
    assert_contains(&run.finish(3), "closed (rejected)");
    assert_eq!(cli_json(admin, &["maintenance", "list"]).as_array().unwrap().len(), 1);

    let (run, plan) = propose();
    assert_eq!(team.user.primaries(), [0, 1, 2]);
    admin.cli_ok(&["plan", "approve", plan["id"].as_str().unwrap(), "--digest", plan["digest"].as_str().unwrap()]);
    run.finish(0);
    assert_eq!(team.user.primaries(), [1, 2, 3]);
    team.user.wait_for_layout(0, &[(5461, 1), (5461, 1), (5462, 1)]);
    assert_eq!(team.show(open.as_str().unwrap())["state"], "proposed");
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_and_maintenance_run_beside_the_plans_of_others() {
    let mut team = Team::start(&["--approvals", "1"]).await;
    let new = team.user.add_server();
    let change = team.propose("alice", &format!("plan create --add {new} --drain-shard {}", team.user.address(0)));
    let changes = team.show(&change)["changes"].take();
    team.user.cluster.servers[6].kill_9();
    let switchover = team.propose("alice", &format!("shard switchover {}", team.user.address(1)));

    let servers = &team.user.cluster.servers;
    servers[1].query(&["CLUSTER", "SETSLOT", "7", "IMPORTING", &servers[0].id()]);
    servers[0].query(&["CLUSTER", "SETSLOT", "7", "MIGRATING", &servers[1].id()]);
    let [unreviewed, repair, repeated] = ["alice", "bob", "bob"].map(|name| team.propose(name, "plan create --repair"));
    assert_eq!(repeated, repair);
    assert!(!team.show(&repair)["checks"].to_string().contains("not-emptied"));
    team.approve(&repair);
    team.execute(&repair);
    assert!(!servers[0].query(&["CLUSTER", "NODES"]).text().contains("[7->-"));
    assert_eq!(team.show(&change)["freshness"]["fresh"], true);

    assert_contains(&team.run("begin", 0, 3), "awaits approval");
    team.approve(team.list_plans()[0]["id"].as_str().unwrap());
    team.run("begin", 0, 0);
    team.run("end", 0, 0);
    assert_eq!(servers[3].query(&["ROLE"]).array().remove(0).text(), "master");
    for waiting in [&change, &switchover, &unreviewed] {
        assert_eq!(team.show(waiting)["state"], "proposed");
    }

    assert_eq!(team.show(&change)["freshness"]["fresh"], false);
    team.user.cluster.servers[6].restart();
    let refreshed = team.show(&team.propose("alice", &format!("plan refresh {change}")));
    assert_eq!((&refreshed["changes"], &refreshed["author"]["name"]), (&changes, &json!("alice")));
}

#[tokio::test(flavor = "multi_thread")]
async fn roll_needs_one_approval_and_keeps_that_of_a_waiting_plan() {
    let mut team = Team::start(&["--approvals", "1"]).await;
    let new = team.user.add_server();
    let join = team.propose("alice", &format!("plan create --add {new},replica-of={}", team.user.address(0)));
    team.approve(&join);
    let roll = |team: &mut Team, wait: &str, code| {
        let user = &mut team.user;
        let line =
            format!("maintenance roll --yes --wait {wait} --token-file robot --endpoint {}", team.group.members[0].url);
        let mut run = user.spawn(user.command(&line).args(["--exec", restarts::COMMAND]));
        let order = restarts::serve(&mut user.cluster, user.home.path(), &mut run.child, |server| {
            server.terminate();
            server.restart();
        });
        (order.len(), run.finish(code))
    };
    let (restarted, output) = roll(&mut team, "15s", 3);
    assert_contains(&output, "awaits approval");
    assert_eq!(restarted, 3);
    let first = team.list_plans()[0]["id"].as_str().unwrap().to_owned();
    assert_contains(&team.group.members[0].cli_ok(&["plan", "show", &first]), "an approval covers the whole roll");
    team.approve(&first);
    assert_eq!(roll(&mut team, "60s", 0).0, 3);
    assert_eq!(team.list_plans().iter().filter(|plan| plan["state"] == "done").count(), 6);

    team.execute(&join);
    assert_eq!(team.user.primaries(), [0, 1, 2]);
    team.user.assert_intact();

    // The approval is used up.
    let request = json!({"target": {"node": team.user.address(1)}, "roll": team.show(&first)["intent"]["roll"]});
    let token = std::fs::read_to_string(team.user.home.path().join("robot")).unwrap();
    let url = format!("{}{CLUSTER}/maintenance/begin", team.group.members[0].url);
    let client = slotkeeper_test_support::http_client().build().unwrap();
    let response = client.post(url).bearer_auth(token).json(&request).send().await.unwrap();
    assert_contains(&response.text().await.unwrap(), "awaits approval");
}

#[tokio::test(flavor = "multi_thread")]
async fn roll_without_volumes_needs_one_approval() {
    let mut team = Team::start(&["--approvals", "1"]).await;
    let flags = format!("--token-file robot --endpoint {}", team.group.members[0].url);
    let restart = |server: &mut Server| roll::restart_empty(server, true);
    let (first, output) = team.user.roll(&format!("{flags} --wait 4s"), 3, restart);
    assert_contains(&output, "awaits approval");
    team.approve(team.list_plans()[0]["id"].as_str().unwrap());
    let mut order = [first, team.user.roll(&format!("{flags} --wait 60s"), 0, restart).0].concat();
    order.sort_unstable();
    assert_eq!(order, [0, 1, 2, 3, 4, 5]);
    assert_eq!(team.user.primaries(), [0, 1, 2]);
    team.user.wait_for_layout(0, &[(5461, 1), (5461, 1), (5462, 1)]);
    team.user.assert_intact();
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_ends_only_after_a_restart_and_deletes_no_keys() {
    let mut team = Team::start(&["--approvals", "0"]).await;
    let admin = &team.group.members[0];
    let target = json!({"node": team.user.address(3)});
    let replica = &mut team.user.cluster.servers[3];
    replica.signal("STOP");
    let grant = admin.post(&format!("{CLUSTER}/maintenance/begin"), json!({"target": target})).await.expect(200);
    replica.signal("CONT");
    assert_eq!(grant["run_ids"], json!([""]));
    let (end, request) = (format!("{CLUSTER}/maintenance/end"), json!({"target": target, "run_ids": grant["run_ids"]}));
    eventually("only the restart is missing", || async {
        let problem = admin.post(&end, request.clone()).await.expect(409);
        problem["detail"].as_str().unwrap().contains("has not restarted").then_some(())
    })
    .await;

    replica.query(&["SAVE"]);
    replica.kill_9();
    std::fs::remove_file(replica.dir.join("nodes.conf")).unwrap();
    replica.restart();
    eventually("the server with keys is refused", || async {
        (admin.post(&end, request.clone()).await.expect(409)["code"] == "maintenance-refused").then_some(())
    })
    .await;
    assert!(replica.query(&["DBSIZE"]).number() > 0);

    roll::restart_empty(replica, true);
    eventually("the maintenance ends", || async {
        (admin.post(&end, request.clone()).await.status == 200).then_some(())
    })
    .await;
    team.user.wait_for_layout(3, &[(5461, 1), (5461, 1), (5462, 1)]);
}

#[test]
fn replica_that_cannot_hold_the_data_is_not_promoted_and_other_differences_are_reported() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let (seed, primary) = (format!("--seed {}", user.address(1)), user.address(0));
    let replica = &user.cluster.servers[3];
    replica.query(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", "200kb"]);
    let begin = format!("maintenance begin {seed} --node {primary}");
    assert_contains(&user.run(&begin, 3), "would evict keys or reject writes at maxmemory 204800");
    assert_contains(&user.run(&format!("apply {seed} --drain {primary} --yes"), 3), "at maxmemory 204800");

    replica.query(&["CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", "0"]);
    user.cluster.servers[0].query(&["ACL", "SETUSER", "webshop"]);
    user.cluster.servers[0].query(&["CONFIG", "SET", "save", "3600 1"]);
    let warning = "lacks the ACL user \"webshop\", has no persistence instead of snapshots only";
    assert_contains(&user.run(&begin, 8), "accept it with --ack lockout");
    assert_eq!(user.primaries(), [0, 1, 2]);
    assert_contains(&user.run(&format!("{begin} --ack lockout"), 0), warning);
    user.assert_intact();
}

#[test]
fn plan_cannot_remove_the_replica_that_a_grant_relies_on() {
    let user = User::with_cluster(3, 2, &options(Flavor::Redis7));
    let primary = user.cluster.servers[0].id();
    let follows = |index: &usize| {
        let id = user.cluster.servers[*index].id();
        user.cluster.view(*index).iter().any(|line| line.id == id && line.primary.as_ref() == Some(&primary))
    };
    let replicas: Vec<String> = (3..9).filter(follows).map(|index| user.address(index)).collect();
    let seed = format!("--seed {}", user.address(0));
    user.run(&format!("maintenance begin {seed} --node {}", replicas[0]), 0);
    let refusal = user.run(&format!("apply {seed} --drain {} --yes", replicas[1]), 3);
    assert_contains(&refusal, &format!("cannot leave its shard while {} is in maintenance", replicas[0]));
    user.run(&format!("apply {seed} --drain {} --yes", replicas[0]), 0);
    assert_contains(&user.run(&format!("maintenance list {seed}"), 0), "No node is in maintenance");
}

#[test]
fn list_shows_no_grant_for_the_last_copy_without_a_group() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let seed = format!("--seed {}", user.address(1));
    user.run(&format!("maintenance begin {seed} --node {}", user.address(3)), 0);
    assert_contains(&user.run(&format!("maintenance list {seed}"), 0), "granted");
    user.cluster.servers[0].kill_9();
    assert_contains(&user.run(&format!("maintenance list {seed}"), 0), "requested");
}

#[test]
#[ignore = "needs Redis 6.2"]
fn switchover_leaves_no_client_paused_on_redis6() {
    let binary = std::env::var_os("SLOTKEEPER_TEST_REDIS6").expect("SLOTKEEPER_TEST_REDIS6 is set").into();
    let user = User::with_empty_servers(6, &Options { binary, default_bus_port: true, ..options(Flavor::Redis7) });
    let nodes: Vec<String> = (0..6).map(|index| user.address(index)).collect();
    user.write_file(&format!("nodes = {nodes:?}\nreplicas = 1\n"));
    user.run("apply -f cluster.toml --yes", 0);
    user.write_keys();
    assert!(user.primaries().contains(&0));
    user.run(&format!("maintenance begin --seed {} --node {}", user.address(1), user.address(0)), 0);
    let former = &user.cluster.servers[0];
    std::thread::scope(|scope| {
        // A pause of writes also holds up `PUBLISH`, which a replica does not redirect.
        let publisher = scope.spawn(|| former.query(&["PUBLISH", "channel", "message"]));
        while !publisher.is_finished() {
            assert_contains(&former.query(&["INFO", "clients"]).text(), "blocked_clients:0");
        }
    });
    user.assert_intact();
}
