//! Two slotkeepers on one cluster.

use serde_json::json;

use super::*;
use crate::e2e::cli_json;
use crate::redis::lifecycle::CLUSTER;
use crate::support::harness::Group;

impl User {
    fn count_slots(&self, index: usize) -> usize {
        self.cluster.primaries()[index].1.slots.len()
    }

    fn count_holds(&self) -> usize {
        self.cluster.servers[0].query(&["CLIENT", "LIST"]).text().matches("name=slotkeeper-hold:").count()
    }
}

#[test]
fn of_two_drains_that_start_together_one_is_refused() {
    let user = User::with_cluster(4, 0, &options(Flavor::Redis7));
    let apply = format!("apply --seed {} --yes --slots-per-second 20 --slots-per-move 8", user.address(0));
    let start = |index| user.start(&format!("{apply} --drain {} --state-dir state-{index}", user.address(index)));
    let mut runs = vec![start(2), start(3)];
    let first = until("one has exited", || runs.iter_mut().position(|run| run.child.try_wait().unwrap().is_some()));
    let refusal = runs.remove(first).finish(3);
    let winner = runs.remove(0);
    let holder = format!("/{}, from 127.0.0.1) holds the cluster for plan p-", winner.child.id());
    assert_contains(&refusal, &holder);
    let check = user.command(&format!("check --seed {}", user.address(1))).output().unwrap();
    assert_contains(&String::from_utf8_lossy(&[check.stdout, check.stderr].concat()), &holder);
    until("slots have moved", || (user.count_slots(3 - first) < 4096).then_some(()));
    winner.signal("INT");
    winner.finish(130);
    assert!(user.count_slots(2 + first) >= 4096);
    user.assert_intact();
}

#[test]
fn stopped_holder_is_replaced_and_does_not_go_on() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let apply = format!("apply --seed {} --yes", user.address(0));
    let stopped = user.start(&format!("{apply} --drain {} --slots-per-second 8 --slots-per-move 8", user.address(2)));
    until("slots have moved", || (user.count_slots(2) < 5440).then_some(()));
    stopped.signal("STOP");
    let repair = format!("{apply} --state-dir other --repair");
    until("the hold has ended", || user.command(&repair).output().unwrap().status.success().then_some(()));
    user.run(&format!("{apply} --state-dir other --add {},weight=2", user.address(2)), 0);
    assert_eq!(user.count_holds(), 0);

    stopped.signal("CONT");
    assert_contains(&stopped.finish(7), "the cluster changed while this rollout did not hold it");
    assert_eq!(user.count_slots(2), 8192);
    user.assert_intact();
}

#[test]
fn roll_holds_the_cluster_while_its_command_runs() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let seed = user.address(0);
    let rival = format!("{BINARY} apply --seed {seed} --drain {} --yes --state-dir {{port}}", user.address(5));
    let roll = user.spawn(user.command(&format!("maintenance roll --seed {seed} --yes --exec")).arg(rival));
    assert_contains(&roll.finish(1), "holds the cluster for maintenance");
    assert_eq!(user.layout(0), [(5461, 1), (5461, 1), (5462, 1)]);
}

/// A seed that has just restarted lists no holder. Denying `CLIENT LIST` makes that moment last.
#[test]
fn holder_is_found_although_the_seed_does_not_list_it() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let hide = "redis-cli -p {port} ACL SETUSER default '-client|list'";
    let rival = format!("{hide}; {BINARY} apply --seed {{address}} --yes --state-dir other; echo rival: $?; false");
    let mut roll = user.command(&format!("maintenance roll --seed {} --yes --exec", user.address(0)));
    let output = user.spawn(roll.arg(rival)).finish(1);
    assert_contains(&output, "holds the cluster for maintenance");
    assert_contains(&output, "rival: 3");
}

#[tokio::test(flavor = "multi_thread")]
async fn group_holds_a_paused_rollout_through_a_leader_change() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let mut group = Group::start(user.home.path(), [0, 1, 2]).await;
    let member = &group.members[0];
    member.post(&format!("{CLUSTER}/adopt"), json!({"seed": user.address(0)})).await.expect(200);
    member.cli_ok(&["cluster", "set", "--approvals", "0", "--slots-per-second", "8", "--slots-per-move", "8"]);
    let proposal = cli_json(member, &["plan", "create", "--drain", &user.address(2)]);
    let plan = proposal["plan"]["id"].as_str().unwrap();
    let rollout = format!("{CLUSTER}/plans/{plan}/rollout");
    member.post(&rollout, json!({})).await.expect(201);
    member.post(&format!("{rollout}/pause"), json!({})).await.expect(200);
    until("every member holds the cluster", || (user.count_holds() == 3).then_some(()));

    let leader = group.leader().await;
    group.members[leader].kill_9();
    let apply = format!("apply --seed {} --yes", user.address(0));
    assert_contains(&user.run(&apply, 3), &format!("group, from 127.0.0.1) holds the cluster for plan {plan}"));
    group.members[(leader + 1) % 3].post(&format!("{rollout}/abort"), json!({})).await.expect(200);
    until("the group has let go", || (user.count_holds() == 0).then_some(()));
    user.run(&apply, 0);
    user.assert_intact();
}

/// The command dies right after a hand-over, so only its state knows of the claim.
#[test]
fn claim_that_was_won_back_is_reported_after_a_crash() {
    let user = User::with_cluster(2, 0, &options(Flavor::Redis7));
    let limits = "--moves-per-target 1";
    let apply = format!("apply --seed {0} --add {0},weight=2 --yes {limits}", user.address(0));
    user.run_until_killed(&apply, "after-release:1");
    let [target, source] = [0, 1].map(|index| &user.cluster.servers[index]);
    let has_keys = |slot: &String| target.query(&["CLUSTER", "COUNTKEYSINSLOT", slot]).number() > 0;
    let slot = (8192..16384).map(|slot| slot.to_string()).find(has_keys).unwrap();
    source.query(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &target.id()]);
    source.query(&["CLUSTER", "SETSLOT", &slot, "NODE", &source.id()]);
    until("the target has deleted the keys", || (!has_keys(&slot)).then_some(()));
    assert_contains(&user.run(&apply, 7), &format!("data loss detected in slots {slot}"));
}
