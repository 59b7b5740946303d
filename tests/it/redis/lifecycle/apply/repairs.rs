//! Repairs that decide about keys: stray keys, keys with two values, and servers that have dropped out with their data.

use std::collections::BTreeSet;

use serde_json::json;

use super::recovery::quick_failures;
use super::*;
use crate::redis::lifecycle::{CLUSTER, Fixture, controller};
use crate::redis::resp::Reply;

const LARGE_SLOT_KEYS: usize = 4000;

impl User {
    #[track_caller]
    fn repair(&self, flags: &str, code: i32) -> String {
        self.run(&format!("apply --seed {} --repair --yes {flags}", self.address(0)), code)
    }

    #[track_caller]
    fn check_seed(&self, code: i32) -> String {
        self.run(&format!("check --seed {}", self.address(0)), code)
    }

    fn list_keys_of(&self, index: usize) -> BTreeSet<String> {
        self.cluster.servers[index].query(&["KEYS", "*"]).array().into_iter().map(Reply::text).collect()
    }

    /// Moves `count` keys from the first server to the second, closes their slots on `closed`, and returns the keys.
    fn strand_keys(&self, count: usize, closed: &[usize]) -> BTreeSet<String> {
        let before = self.list_keys_of(0);
        self.begin_moves(0, 1, count);
        let moved = &before - &self.list_keys_of(0);
        for (key, server) in moved.iter().flat_map(|key| closed.iter().map(move |at| (key, &self.cluster.servers[*at])))
        {
            let slot = server.query(&["CLUSTER", "KEYSLOT", key]).number().to_string();
            server.query(&["CLUSTER", "SETSLOT", &slot, "STABLE"]);
        }
        moved
    }

    /// Writes keys of 1 kB to slot 3300 of the first server, and moves `moved` of them to the server at `to`.
    fn half_move_large_slot(&self, to: usize, moved: usize) {
        let (source, target) = (&self.cluster.servers[0], &self.cluster.servers[to]);
        let script = "for number = 1, ARGV[1] do redis.call('SET', '{b}' .. number, string.rep('x', 1000)) end";
        source.query(&["EVAL", script, "1", "{b}", &LARGE_SLOT_KEYS.to_string()]);
        target.query(&["CLUSTER", "SETSLOT", "3300", "IMPORTING", &source.id()]);
        source.query(&["CLUSTER", "SETSLOT", "3300", "MIGRATING", &target.id()]);
        let port = target.port.to_string();
        let keys: Vec<String> = (1..=moved).map(|number| format!("{{b}}{number}")).collect();
        let migrate = ["MIGRATE", "127.0.0.1", &port, "", "0", "10000", "KEYS"];
        source.query(&migrate.into_iter().chain(keys.iter().map(String::as_str)).collect::<Vec<_>>());
    }

    fn count_large_slot(&self, index: usize) -> usize {
        self.list_keys_of(index).iter().filter(|key| key.starts_with("{b}")).count()
    }

    /// Leaves a server 1 MB of memory before it evicts keys.
    fn limit_memory(&self, index: usize) {
        let server = &self.cluster.servers[index];
        let info = server.query(&["INFO", "memory"]).text();
        let used_bytes: u64 = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap();
        let max_bytes = (used_bytes + 1_000_000).to_string();
        server.query(&["CONFIG", "SET", "maxmemory", &max_bytes, "maxmemory-policy", "allkeys-lru"]);
    }

    /// Restarts a server with its keys and without its `nodes.conf`, and waits until its peers have noticed.
    fn lose_configuration(&mut self, index: usize) {
        let server = &mut self.cluster.servers[index];
        server.query(&["SAVE"]);
        server.kill_9();
        std::fs::remove_file(server.dir.join("nodes.conf")).unwrap();
        server.restart();
        let has_noticed = |other| self.cluster.view(other).iter().any(|line| line.flags.contains(&"noaddr".to_owned()));
        until("the peers notice the new ID", || (0..index).all(has_noticed).then_some(()));
    }
}

async fn stray_keys_return_or_are_deleted_only_on_request(flavor: Flavor) {
    let user = User::with_cluster(3, 0, &options(flavor));
    user.strand_keys(20, &[0, 1]);
    assert_contains(&user.check_seed(3), &format!("stray-keys: {} holds 20 keys", user.address(1)));
    let drain = format!("apply --seed {0} --drain {0} --yes", user.address(0));
    assert_contains(&user.run(&drain, 3), "holds 20 keys");
    user.repair("", 8);
    user.repair("--ack stray-keys", 0);
    user.assert_intact();

    let all = user.list_stored_keys();
    let unwanted = &user.strand_keys(5, &[0, 1]) | &user.strand_keys(5, &[0]);
    // Clients are redirected to these keys, so they are no stray keys.
    user.begin_moves(2, 1, 5);
    user.repair("--discard-stray-keys --ack stray-keys", 8);
    user.repair("--discard-stray-keys --ack discard-keys", 0);
    user.assert_serves(&(&all - &unwanted));
    user.check_seed(0);
}
test_on!(stray_keys_return_or_are_deleted_only_on_request: redis7; matrix: redis8, valkey);

/// A server that has paused its writes holds back the script that counts them.
#[test]
fn stray_keys_that_cannot_be_counted_refuse_a_move() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    user.strand_keys(20, &[0, 1]);
    user.cluster.servers[1].query(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    let output = user.run(&format!("apply --seed {0} --drain {0} --dry-run", user.address(0)), 3);
    assert_contains(&output, "FAIL stray-keys");
}

#[test]
fn user_chooses_between_two_values() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let servers = &user.cluster.servers;
    for (closed, loser) in [(&[0, 1][..], 0), (&[0], 0), (&[0], 1)] {
        let key = user.strand_keys(1, closed).pop_first().unwrap();
        servers[0].query(&["SET", &key, "rewritten"]);
        let ack = format!("--ack discard-values:{}", servers[loser].id());
        assert_contains(&user.repair("--ack stray-keys", 7), &ack);
        assert_eq!(servers[0].query(&["GET", &key]).text(), "rewritten");
        let output = user.command(&format!("apply --seed {} --yes {ack} -o json", user.address(0))).output().unwrap();
        let rollout = &serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["rollout"];
        assert_eq!((output.status.code(), &rollout["state_reason"]), (Some(7), &json!("data-loss")));
        assert_eq!(rollout["data_loss"][0]["keys"], json!([format!("{key:?}")]));
        let expected = if loser == 0 { key.strip_prefix("key:").unwrap() } else { "rewritten" };
        assert_eq!(servers[0].query(&["GET", &key]).text(), expected);
        user.check_seed(0);
    }
}

/// A client deletes the new value while the rollout is blocked, so the old value returns.
#[test]
fn two_values_stay_reported_after_one_is_deleted() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    for (flags, reports) in [("", "/rollout/data_loss/0"), ("--repair --ack stray-keys", "/earlier_data_loss/0")] {
        let key = user.strand_keys(1, &[0, 1]).pop_first().unwrap();
        user.cluster.servers[0].query(&["SET", &key, "rewritten"]);
        user.repair("--ack stray-keys", 7);
        user.cluster.servers[0].query(&["DEL", &key]);
        let output = user.command(&format!("apply --seed {} --yes -o json {flags}", user.address(0))).output().unwrap();
        assert_eq!(output.status.code(), Some(7), "{output:?}");
        let outcome: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let report = outcome.pointer(reports).unwrap();
        assert_eq!(report["evidence"]["code"], "possible-data-loss");
        assert_eq!(report["keys"], json!([format!("{key:?}")]));
        user.check_seed(0);
    }
}

#[test]
fn repair_ends_an_interrupted_rollout_that_cannot_finish() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    user.run_until_killed(
        &format!("apply --seed {} --drain {} --yes", user.address(0), user.address(2)),
        "after-import",
    );
    user.cluster.servers[2].query(&["ACL", "SETUSER", "default", "-migrate"]);
    user.repair("", 0);
    assert_eq!(user.layout(0).len(), 3);
    user.assert_intact();
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_replaces_the_blocked_rollout_of_a_group() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    let key = user.strand_keys(1, &[0, 1]).pop_first().unwrap();
    user.cluster.servers[0].query(&["SET", &key, "rewritten"]);
    // The first repair blocks on the two values. The second exits with 7 only because of the first one's report.
    for flags in ["", "--discard-stray-keys"] {
        let run = user.start(&format!("apply --endpoint {} --repair --yes {flags}", member.url));
        let link = super::group::word_after(&run.wait_for("waiting for the approval"), "Review: ");
        let path = format!("{CLUSTER}/plans/{}", link.rsplit('/').next().unwrap());
        let plan = member.get(&path).await.expect(200);
        let approval = json!({"digest": plan["digest"], "acks": plan["required_acks"]});
        member.post(&format!("{path}/approvals"), approval).await.expect(200);
        run.finish(7);
    }
    assert_eq!(user.cluster.servers[0].query(&["GET", &key]).text(), "rewritten");
    user.check_seed(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn running_replica_is_not_lost_at_the_proposal_or_the_start() {
    let mut user = User::with_cluster(3, 1, &quick_failures(Flavor::Redis7));
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    let request = json!({"drain": [user.address(5)], "lost": true});
    let plan = member.propose(CLUSTER, request.clone()).await;
    assert_eq!(crate::redis::lifecycle::check(&plan, "lost-node-running")["level"], "fail");
    let without_plan = json!({"drain": [user.address(5)], "lost": true, "keep": true});
    assert_contains(
        &member.post(&format!("{CLUSTER}/plans"), without_plan).await.expect(409).to_string(),
        "lost-node-running",
    );

    user.kill_and_wait_for_failure(5);
    let plan = member.propose(CLUSTER, request).await;
    let mut fixture = Fixture { member, cluster: user.cluster };
    fixture.approve(&plan).await;
    fixture.cluster.servers[5].restart();
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    assert_contains(&fixture.member.post(&path, json!({})).await.expect(409).to_string(), "lost-node-running");
}

async fn primary_without_its_configuration_takes_its_slots_back(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &quick_failures(flavor));
    let before = user.layout(0);
    user.lose_configuration(2);
    assert_contains(&user.check_seed(3), "--repair --add HOST:PORT");
    user.repair(&format!("--add {} --ack new-identity --ack stale-replica", user.address(2)), 0);
    user.assert_intact();
    assert_eq!(user.layout(0), before);
}
test_on!(primary_without_its_configuration_takes_its_slots_back: valkey; matrix: redis7, redis8);

#[tokio::test(flavor = "multi_thread")]
async fn group_finds_a_replica_without_its_configuration() {
    let mut user = User::with_cluster(3, 1, &quick_failures(Flavor::Redis7));
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    user.cluster.wait_for_replication(2);
    user.lose_configuration(5);
    let fixture = Fixture { member, cluster: user.cluster };
    let before = fixture.topology().await;
    let plan = fixture.propose(json!({"repair": true})).await;
    fixture.member.cli_ok(&["plan", "withdraw", plan["id"].as_str().unwrap(), "--yes"]);
    assert_eq!(fixture.topology().await["shards"], before["shards"]);

    let plan = fixture.propose(json!({"repair": true})).await;
    let path = format!("{CLUSTER}/plans/{}/refresh", plan["id"].as_str().unwrap());
    let refreshed = fixture.member.post(&path, json!({})).await.expect(201);
    let refreshed = fixture.member.get(refreshed["plan"]["href"].as_str().unwrap()).await.expect(200);
    assert_eq!(refreshed["actions"], plan["actions"]);
    fixture.execute(&refreshed).await;
    fixture.wait_for_drift(&[]).await;
    let user = User { cluster: fixture.cluster, home: user.home };
    user.assert_intact();
    until("every primary has a replica", || user.layout(0).iter().all(|shard| shard.1 == 1).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_survivor_takes_all_slots_although_it_is_limited_or_draining() {
    for is_limited in [true, false] {
        let mut user = User::with_cluster(3, 0, &quick_failures(Flavor::Redis7));
        let member = controller(user.home.path(), "").await;
        member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
        if is_limited {
            let limit = json!({"bounds": {user.address(0): {"max_slots": 6000}}});
            member.post(&format!("{CLUSTER}/plans"), limit).await.expect(200);
        } else {
            let drain = ["plan", "create", "--drain", &user.address(0), "--keep", "--max-moves", "1"];
            crate::e2e::approve_and_execute(&member, &crate::e2e::cli_json(&member, &drain)["plan"]);
        }
        let surviving = user.list_keys_of(0);
        let (first, second) = (user.address(1), user.address(2));
        user.cluster.servers[1].kill_9();
        user.cluster.servers[2].kill_9();
        let fixture = Fixture { member, cluster: user.cluster };
        fixture.apply(&["plan", "create", "--repair", "--lost", "--drain", &first, "--drain", &second, "--yes"]).await;
        let user = User { cluster: fixture.cluster, home: user.home };
        user.assert_serves(&surviving);
        assert_eq!(user.layout(0), [(16384, 0)]);
    }
}

#[test]
fn replica_that_was_reset_is_reported_and_attached() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let before = user.layout(0);
    user.cluster.servers[4].query(&["CLUSTER", "RESET", "SOFT"]);
    until("the seed sees an empty primary", || (user.layout(0).len() == 4).then_some(()));
    user.check_seed(3);
    user.repair("", 0);
    until("the seed sees the replica", || (user.layout(0) == before).then_some(()));
    user.assert_intact();
}

#[test]
fn forgotten_primary_keeps_its_slots() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let forgotten = user.cluster.servers[2].id();
    for server in &user.cluster.servers[..2] {
        server.query(&["CLUSTER", "FORGET", &forgotten]);
    }
    assert_contains(&user.repair("", 8), "--ack unknown-owner");
    user.repair(&format!("--add {}", user.address(2)), 0);
    user.assert_intact();
}

#[test]
fn replica_that_all_peers_have_forgotten_is_found_through_its_primary() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    user.cluster.wait_for_replication(2);
    let forgotten = user.cluster.servers[5].id();
    for server in &user.cluster.servers[..5] {
        server.query(&["CLUSTER", "FORGET", &forgotten]);
    }
    let report = user.run(&format!("check --seed {}", user.address(0)), 3);
    assert_contains(&report, &format!("does not know {}", user.address(5)));
    user.repair("", 0);
    assert!((0..6).all(|index| user.cluster.view(index).len() == 6));
    user.assert_intact();
}

#[test]
fn check_reports_a_forgotten_replica_that_it_cannot_reach() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let replica = &user.cluster.servers[5];
    // As behind NAT, the primary reports an address that does not lead to the replica.
    replica.query(&["CONFIG", "SET", "replica-announce-port", "1"]);
    replica.query(&["CLIENT", "KILL", "TYPE", "master"]);
    let read_replication = || user.cluster.servers[2].query(&["INFO", "replication"]).text();
    until("the replica reconnects", || read_replication().contains("port=1,state=online"));
    assert!(!user.check_seed(0).contains("unknown-replica"));
    for server in &user.cluster.servers[..5] {
        server.query(&["CLUSTER", "FORGET", &replica.id()]);
    }
    let warning = format!("{} has 0 replicas in the cluster, but replicates to 127.0.0.1:1", user.address(2));
    let report = user.check_seed(3);
    assert_contains(&report, &warning);
    assert_contains(&report, "--repair --add HOST:PORT");
    user.repair(&format!("--add {} --ack new-identity", user.address(5)), 0);
    assert!(!user.check_seed(0).contains("unknown-replica"));
    user.assert_intact();
}

#[test]
fn replica_that_returns_empty_needs_no_acknowledgement() {
    let mut user = User::with_cluster(3, 1, &quick_failures(Flavor::Redis7));
    let before = user.layout(0);
    let server = &mut user.cluster.servers[5];
    server.kill_9();
    std::fs::remove_file(server.dir.join("nodes.conf")).unwrap();
    // Replication has written this file.
    std::fs::remove_file(server.dir.join("dump.rdb")).unwrap();
    server.restart();
    assert_eq!(server.query(&["DBSIZE"]).number(), 0);
    let has_noticed = |other| user.cluster.view(other).iter().any(|line| line.flags.contains(&"noaddr".to_owned()));
    until("the peers notice the new ID", || (0..5).all(has_noticed).then_some(()));
    let output = user.repair(&format!("--add {}", user.address(5)), 0);
    assert!(!output.contains("new-identity") && !output.contains("one-way"), "{output}");
    user.assert_intact();
    assert_eq!(user.layout(0), before);
}

#[test]
fn drain_of_a_kept_replica_is_a_change() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let drain = format!("apply --seed {} --drain {} --keep --detailed-exitcode", user.address(0), user.address(4));
    user.run(&format!("{drain} --dry-run"), 10);
    user.run(&drain, 8);
    let output = user.run(&format!("{drain} --yes"), 10);
    assert_contains(&output, &format!("drain node {}", user.address(4)));
    assert!(!output.contains("No changes"), "{output}");
    assert_contains(&user.run(&drain, 0), "No changes");
}

#[test]
fn drained_primary_stays_drained_until_its_return_is_confirmed() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let apply = |flags: &str, code| user.run(&format!("apply --seed {} {flags}", user.address(0)), code);
    let add = format!("--add {} --detailed-exitcode", user.address(2));
    apply(&format!("--drain {} --keep --yes", user.address(2)), 0);
    apply(&format!("{add} --dry-run"), 10);
    apply(&add, 8);
    apply("--rebalance --dry-run --detailed-exitcode", 0);
    apply(&format!("{add} --yes"), 10);
    apply(&format!("{add} --dry-run"), 0);
}

#[test]
fn drained_replica_that_is_kept_does_not_alarm_later_plans() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let apply = |flags: &str| user.run(&format!("apply --seed {} --yes {flags}", user.address(0)), 0);
    apply(&format!("--drain {} --keep", user.address(4)));
    let output = apply(&format!("--move-slots 0 --to {}", user.address(1)));
    assert!(!output.contains("single-node-shard"), "{output}");
    let removal = user.run(&format!("apply --seed {} --drain {} --dry-run", user.address(0), user.address(4)), 0);
    assert_contains(&removal, "single-node-shard");
}

#[test]
fn repair_does_not_take_in_another_cluster() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let other = user.add_server();
    user.cluster.servers[3].query(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    assert_contains(&user.repair(&format!("--add {other}"), 3), "serves or knows another cluster");
    assert_eq!(user.layout(3), [(16384, 0)]);
    user.cluster.servers[3].kill_9();
}

#[test]
fn client_finds_every_key_of_a_half_moved_slot_during_its_repair() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (source, target) = (&user.cluster.servers[0], &user.cluster.servers[1]);
    // The slot moves forward although its target is less durable.
    source.query(&["CONFIG", "SET", "save", "3600 1"]);
    // The tag `b` has slot 3300.
    target.query(&["CLUSTER", "SETSLOT", "3300", "IMPORTING", &source.id()]);
    source.query(&["CLUSTER", "SETSLOT", "3300", "MIGRATING", &target.id()]);
    let keys: Vec<String> = (0..3000).map(|number| format!("{{b}}{number}")).collect();
    let mut client = user.client();
    for key in &keys {
        client.read(key.as_bytes(), &["SET", key, "1"]);
    }
    let mut run = user.start(&format!("apply --seed {} --repair --yes", user.address(0)));
    for key in keys.iter().cycle().take_while(|_| run.child.try_wait().unwrap().is_none()) {
        assert_eq!(client.read(key.as_bytes(), &["EXISTS", key]).number(), 1, "{key}");
    }
    run.finish(0);
    assert_eq!(source.query(&["KEYS", "{b}*"]).array().len(), keys.len());
}

#[test]
fn half_moved_slot_that_cannot_move_forward_returns_only_with_an_ack() {
    for keeps_state in [true, false] {
        let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
        user.half_move_large_slot(1, 10);
        user.limit_memory(1);
        let keys = user.list_stored_keys();
        assert_contains(&user.repair("", 7), "--ack hidden-keys");
        assert_eq!(user.client().read(b"{b}1", &["EXISTS", "{b}1"]).number(), 1);
        if !keeps_state {
            std::fs::remove_dir_all(user.state_dir()).unwrap();
        }
        user.repair("--ack hidden-keys", 0);
        assert_eq!(user.list_stored_keys(), keys);
        assert_eq!(user.count_large_slot(0), LARGE_SLOT_KEYS);
        let commands = user.cluster.servers[1].query(&["INFO", "commandstats"]).text();
        assert_contains(&commands, "cmdstat_restore-asking:calls=10,");
    }
}

#[test]
fn stray_keys_that_could_evict_others_need_an_ack() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    user.half_move_large_slot(1, 3500);
    for server in &user.cluster.servers[..2] {
        server.query(&["CLUSTER", "SETSLOT", "3300", "STABLE"]);
    }
    user.limit_memory(0);
    assert_contains(&user.repair("--ack stray-keys", 8), &format!("may not fit into {}", user.address(0)));
    user.cluster.servers[0].query(&["CONFIG", "SET", "maxmemory", "100mb"]);
    user.repair("--ack stray-keys", 0);
    assert_eq!(user.count_large_slot(0), LARGE_SLOT_KEYS);
}

#[test]
fn returning_slot_that_could_evict_keys_needs_an_ack() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    user.half_move_large_slot(1, LARGE_SLOT_KEYS - 1);
    user.limit_memory(0);
    assert_contains(&user.repair("", 8), &format!("may not fit into {}", user.address(0)));
    user.cluster.servers[0].query(&["CONFIG", "SET", "maxmemory", "100mb"]);
    user.repair("", 0);
    assert_eq!(user.count_large_slot(0), LARGE_SLOT_KEYS);
}

async fn promotion_that_deletes_stray_keys_needs_an_ack(flavor: Flavor) {
    let mut options = quick_failures(flavor);
    options.extra_args.extend(["--cluster-replica-no-failover", "yes"].map(str::to_owned));
    let mut user = User::with_cluster(3, 1, &options);
    user.half_move_large_slot(2, 20);
    for index in [0, 2] {
        user.cluster.servers[index].query(&["CLUSTER", "SETSLOT", "3300", "STABLE"]);
        user.cluster.wait_for_replication(index);
    }
    user.kill_and_wait_for_failure(2);
    let give_up = format!("--lost --drain {} --ack stale-replica", user.address(2));
    assert_contains(&user.repair(&give_up, 8), &format!("takes over: 20 keys on {}", user.address(5)));
    user.repair(&format!("{give_up} --ack discard-keys"), 0);
    assert_eq!(user.count_large_slot(5), 0);
    assert_eq!(user.count_large_slot(0), LARGE_SLOT_KEYS - 20);
}
test_on!(promotion_that_deletes_stray_keys_needs_an_ack: valkey);

/// Valkey 9.1 replicates a `CLUSTER FAILOVER TAKEOVER` that deletes stray keys, and the other replicas crash on it.
async fn takeover_that_deletes_stray_keys_keeps_the_other_replica(flavor: Flavor) {
    let mut user = User::with_cluster(2, 2, &quick_failures(flavor));
    user.half_move_large_slot(1, 20);
    for index in [0, 1] {
        user.cluster.servers[index].query(&["CLUSTER", "SETSLOT", "3300", "STABLE"]);
        user.cluster.wait_for_replication(index);
    }
    let lost = user.cluster.servers[1].id();
    let follows_lost = |index: &usize| {
        let nodes = user.cluster.servers[*index].query(&["CLUSTER", "NODES"]).text();
        nodes.contains(&format!("myself,slave {lost}"))
    };
    let replicas: Vec<usize> = (2..6).filter(follows_lost).collect();
    let keys = user.list_keys_of(1);
    assert_eq!((replicas.len(), user.count_large_slot(1)), (2, 20));
    user.cluster.servers[1].kill_9();
    let suspects = |index: usize| user.cluster.servers[index].query(&["CLUSTER", "NODES"]).text().contains("fail");
    until("the survivors suspect the primary", || [0, 2, 3, 4, 5].into_iter().all(suspects).then_some(()));

    let acks = "--ack stale-replica --ack takeover --ack discard-keys";
    let give_up = format!("--lost --drain {} {acks}", user.address(1));
    let set_permission = |rule: &str| {
        for index in &replicas {
            user.cluster.servers[*index].query(&["ACL", "SETUSER", "default", rule]);
        }
    };
    set_permission("-eval");
    user.repair(&give_up, 7);
    assert_eq!(user.primaries(), [0]);

    set_permission("+eval");
    user.repair(&give_up, 0);
    assert_eq!(user.layout(0), [(8192, 1), (8192, 2)]);
    let owned: BTreeSet<String> = keys.into_iter().filter(|key| !key.starts_with("{b}")).collect();
    for index in replicas {
        until("the node has only the keys of its slots", || (user.list_keys_of(index) == owned).then_some(()));
    }
}
test_on!(takeover_that_deletes_stray_keys_keeps_the_other_replica: valkey);

async fn switchover_and_maintenance_do_not_delete_stray_keys_unasked(flavor: Flavor) {
    let user = User::with_cluster(3, 1, &options(flavor));
    user.half_move_large_slot(2, 20);
    for index in [0, 2] {
        user.cluster.servers[index].query(&["CLUSTER", "SETSLOT", "3300", "STABLE"]);
        user.cluster.wait_for_replication(index);
    }
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    let refused = member.cli(&["maintenance", "begin", "--node", &user.address(2)]);
    assert!(!refused.status.success());
    assert_contains(&String::from_utf8_lossy(&refused.stderr), "holds 20 keys that clients cannot read");

    let drain = format!("apply --seed {} --drain {} --yes --ack single-node-shard", user.address(0), user.address(2));
    let output = user.run(&drain, 8);
    assert_contains(&output, &format!("takes over: 20 keys on {}", user.address(5)));
    assert_contains(&output, "run a repair first");
    assert_eq!(user.count_large_slot(5), 20);
    // The acknowledgement tells the truth.
    user.run(&format!("{drain} --ack discard-keys"), 0);
    assert_eq!(user.count_large_slot(5), 0);
}
test_on!(switchover_and_maintenance_do_not_delete_stray_keys_unasked: valkey);

/// Returns a Redis 7 cluster with an empty primary that runs a newer server, at index 3.
fn add_newer_primary(flavor: Flavor) -> User {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    user.cluster.servers.push(Server::start(user.home.path(), &options(flavor)));
    user.cluster.meet_last();
    user
}

async fn move_that_cannot_return_is_finished(flavor: Flavor) {
    let user = add_newer_primary(flavor);
    user.half_move_large_slot(3, 10);
    // Nothing has moved in this slot, so it stays.
    user.cluster.servers[3].query(&["CLUSTER", "SETSLOT", "0", "IMPORTING", &user.cluster.servers[0].id()]);
    let keys = user.list_stored_keys();
    assert_contains(&user.check_seed(3), "--repair");
    user.repair("", 0);
    user.check_seed(0);
    assert_eq!(user.list_stored_keys(), keys);
    assert_eq!(user.count_large_slot(3), LARGE_SLOT_KEYS);
    assert_eq!(user.layout(0)[0], (1, 0));
}
test_on!(move_that_cannot_return_is_finished: redis8; matrix: valkey);

async fn group_finishes_a_move_that_cannot_return_after_an_import(flavor: Flavor) {
    let user = add_newer_primary(flavor);
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    user.half_move_large_slot(3, 10);
    let refused = member.cli(&["plan", "create", "--repair"]);
    assert_contains(&String::from_utf8_lossy(&refused.stdout), "adopting");
    let seed = user.address(0);
    let import = ["cluster", "adopt", "--replace", "--yes", "--seed", &seed];
    // The refused repair is in the way, and the error has the command that withdraws it.
    let conflict = String::from_utf8(member.cli(&import).stderr).unwrap();
    let plan = conflict.split_once("plan withdraw ").unwrap().1.split_once('`').unwrap().0;
    member.cli_ok(&["plan", "withdraw", plan, "--yes"]);
    member.cli_ok(&import);
    let fixture = Fixture { member, cluster: user.cluster };
    fixture.execute(&fixture.propose(json!({"repair": true})).await).await;
    fixture.wait_for_drift(&[]).await;
    assert_eq!(User { cluster: fixture.cluster, home: user.home }.count_large_slot(3), LARGE_SLOT_KEYS);
}
test_on!(group_finishes_a_move_that_cannot_return_after_an_import: redis8; matrix: valkey);

#[test]
fn interrupted_collection_does_not_continue_as_a_discard() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let stranded = user.strand_keys(50, &[0, 1]);
    user.run_until_killed(&format!("apply --seed {} --repair --yes --ack stray-keys", user.address(0)), "in-drain:1");
    let unwanted = &stranded - &user.list_keys_of(0);
    assert!(!unwanted.is_empty());
    let expected = &user.list_stored_keys() - &unwanted;
    user.repair("--discard-stray-keys --ack discard-keys", 0);
    user.assert_serves(&expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn discard_does_not_start_with_more_keys_than_were_approved() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    user.strand_keys(1, &[0, 1]);
    let drift = member.get(&format!("{CLUSTER}/drift")).await.expect(200);
    let plan = member.propose(CLUSTER, drift["drift"][0]["remedy"]["choices"][1]["requests"][0]["body"].clone()).await;
    assert_eq!(drift["drift"][0]["code"], "stray-keys");
    assert_eq!(plan["actions"][0]["repair"], "discard_keys");
    user.strand_keys(1, &[0, 1]);
    let fixture = Fixture { member, cluster: user.cluster };
    fixture.approve(&plan).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    assert_contains(&fixture.member.post(&path, json!({})).await.expect(409).to_string(), "deletes 2 keys");
}

#[tokio::test(flavor = "multi_thread")]
async fn group_recovers_the_keys_of_a_taken_slot_from_a_replica() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    user.cluster.wait_for_replication(0);
    let key = user.list_keys_of(0).pop_first().unwrap();
    let taker = &user.cluster.servers[1];
    let slot = taker.query(&["CLUSTER", "KEYSLOT", &key]).number().to_string();
    taker.query(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &user.cluster.servers[0].id()]);
    taker.query(&["CLUSTER", "SETSLOT", &slot, "NODE", &taker.id()]);
    user.cluster.wait_for_agreement();
    assert_eq!([0, 3].map(|index| user.list_keys_of(index).contains(&key)), [false, true]);

    let fixture = Fixture { member, cluster: user.cluster };
    let refused = fixture.propose(json!({"repair": true})).await;
    assert_contains(&refused["checks"].to_string(), "may hide keys that only this replica has");
    fixture.member.cli_ok(&["plan", "withdraw", refused["id"].as_str().unwrap(), "--yes"]);
    let drift = fixture.member.get(&format!("{CLUSTER}/drift")).await.expect(200);
    let import = &drift["drift"][0]["remedy"]["choices"][0]["requests"][0];
    fixture.member.post(import["path"].as_str().unwrap(), import["body"].clone()).await.expect(200);
    fixture.execute(&fixture.propose(json!({"repair": true})).await).await;
    fixture.wait_for_drift(&[]).await;
    User { cluster: fixture.cluster, home: user.home }.assert_intact();
}
