//! Promotions, switchovers and the balance of the primaries.

use serde_json::json;

use super::*;
use crate::e2e::cli_json;
use crate::redis::counters::Counters;
use crate::redis::lifecycle::{CLUSTER, check, controller};
use crate::support::harness::Member;

/// Starts a controller that needs no approvals, and imports the cluster.
async fn import(user: &User) -> Member {
    let member = controller(user.home.path(), "").await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    member.cli_ok(&["cluster", "set", "--approvals", "0"]);
    member
}

/// Runs a command that proposes a plan, and then the plan, which it returns.
fn execute(member: &Member, command: &[&str]) -> serde_json::Value {
    let plan = cli_json(member, command)["plan"].take();
    member.cli_ok(&["plan", "start", plan["id"].as_str().unwrap(), "--yes", "--watch"]);
    plan
}

async fn one_plan_replaces_and_removes_every_primary(flavor: Flavor) {
    let user = User::with_cluster(3, 1, &options(flavor));
    let counters = Counters::start(&user.cluster);
    let primaries = [0, 1, 2].map(|index| user.address(index)).join(" ");
    user.run(&format!("apply --seed {} --drain {primaries} --yes --ack single-node-shard", user.address(3)), 0);
    assert_eq!(counters.stop().lost, 0);
    user.assert_no_failed_election();
    user.cluster.servers[..3].iter().for_each(assert_removed);
    user.assert_intact();
}
test_on!(one_plan_replaces_and_removes_every_primary: valkey; matrix: redis7, redis8);

async fn repeated_switchover_is_final_when_it_succeeds(flavor: Flavor) {
    let user = User::with_cluster(3, 1, &options(flavor));
    let member = import(&user).await;
    let counters = Counters::start(&user.cluster);
    for expected in [[1, 2, 3], [0, 1, 2], [1, 2, 3]] {
        execute(&member, &["shard", "switchover", &user.address(0)]);
        assert_eq!(user.primaries(), expected);
    }
    let repeated = member.cli_ok(&["shard", "switchover", &user.address(0), "--to", &user.address(3)]);
    assert_contains(&repeated, "already the primary");
    assert_eq!(counters.stop().lost, 0);
    user.assert_intact();
    assert_eq!(user.primaries(), [1, 2, 3]);
    user.assert_no_failed_election();
}
test_on!(repeated_switchover_is_final_when_it_succeeds: redis7; matrix: redis8, valkey);

/// Redis 7.0 does not announce that a node has become a replica, so its peers learn that only from its next ping.
#[tokio::test(flavor = "multi_thread")]
async fn removal_directly_after_a_promotion_waits_for_gossip() {
    let user = User::with_cluster(3, 2, &Options { node_timeout_ms: 15_000, ..options(Flavor::Redis7) });
    let member = import(&user).await;
    execute(&member, &["plan", "create", "--drain", &user.address(0), "--keep"]);
    execute(&member, &["node", "remove", &user.address(0), "--yes"]);
    assert_removed(&user.cluster.servers[0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn check_reports_primaries_in_one_zone_and_a_plan_spreads_them() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let member = import(&user).await;
    for (index, zone) in ["a", "a", "a", "b", "b", "c"].into_iter().enumerate() {
        member.cli_ok(&["node", "set", &user.address(index), "--zone", zone]);
    }
    let risk = "zone a has 3 of 3 primaries";
    assert_contains(&member.cli_ok(&["check"]), risk);
    assert_contains(&member.cli_ok(&["plan", "create"]), risk);

    // A change that awaits its own plan stays out of the switchovers, and outlasts them.
    let open = member.propose(CLUSTER, json!({"reweight": {user.address(0): 2}})).await;
    let plan = execute(&member, &["plan", "create", "--balance-primaries"]);
    assert_eq!(plan["actions"].as_array().unwrap().len(), 2);
    assert!(matches!(user.primaries()[..], [1, 3, 5] | [0, 4, 5]), "{:?}", user.primaries());
    let waiting = member.get(&format!("{CLUSTER}/plans/{}", open["id"].as_str().unwrap())).await.expect(200);
    assert_eq!(waiting["state"], open["state"]);
    assert!(!member.cli_ok(&["check"]).contains("primaries-concentrated"));
    assert_contains(&member.cli_ok(&["plan", "create", "--balance-primaries"]), "No plan is needed");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_plan_gives_the_slots_of_a_dead_shard_to_a_new_server() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let member = import(&user).await;
    let slots = user.cluster.primaries().swap_remove(2).1.slots;
    user.kill_and_wait_for_failure(2);
    let (dead, new) = (user.address(2), user.add_server());
    member.cli_ok(&["cluster", "set", "--approvals", "1", "--slots-per-move", "1024"]);
    let plan = cli_json(&member, &["plan", "create", "--add", &new, "--drain", &dead, "--lost"])["plan"].take();
    let (id, digest) = (plan["id"].as_str().unwrap(), plan["digest"].as_str().unwrap());
    member.cli_ok(&["plan", "approve", id, "--digest", digest, "--ack", "data-loss"]);
    member.cli_ok(&["plan", "start", id, "--yes", "--watch"]);
    assert_eq!(user.cluster.primaries().swap_remove(2).1.slots, slots);
    assert!(!member.cli_ok(&["node", "list"]).contains(&dead));
    // The removal of a node that has left succeeds, so that a request can be repeated.
    let path = format!("/v1/clusters/default/nodes/{dead}/drain");
    member.request(reqwest::Method::POST, &path, None).await.unwrap().expect(200);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires Redis 8"]
async fn plan_warns_if_the_old_primary_cannot_load_the_data_of_redis8() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let upgraded = &mut user.cluster.servers[3];
    upgraded.terminate();
    upgraded.set_binary(Flavor::Redis8.binary());
    upgraded.restart();
    user.cluster.wait_for_agreement();
    user.cluster.wait_for_replication(0);
    let member = import(&user).await;
    let plan = member.propose(CLUSTER, json!({"switchover": {"shard": user.address(0)}})).await;
    let expected = format!("{} (Redis 7.0.", user.address(0));
    assert_contains(check(&plan, "data-format")["message"].as_str().unwrap(), &expected);
    let plan = member.propose(CLUSTER, json!({"switchover": {"shard": user.address(1)}})).await;
    assert!(!plan["checks"].to_string().contains("data-format"));
}
