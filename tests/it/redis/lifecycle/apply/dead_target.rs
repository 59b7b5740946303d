//! A new shard's primary dies before it owns a slot, while its replica lags. Redis elects no successor.

use super::*;
use crate::redis::client::slot_of;
use crate::support::harness::Member;

const TARGET: usize = 6;
const HEIR: usize = 7;
/// More keys than one round of a move lists.
const TAGGED_KEYS: usize = 1500;

fn list_tagged_keys() -> impl Iterator<Item = String> {
    (0..TAGGED_KEYS).map(|number| format!("{{key:0}}{number}"))
}

/// Starts three shards with keys, and a fourth without slots.
fn start_with_empty_shard() -> User {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let mut client = user.client();
    for key in list_tagged_keys() {
        client.read(key.as_bytes(), &["SET", &key, &key]);
    }
    for _ in [TARGET, HEIR] {
        user.add_server();
        user.cluster.meet_last();
        user.cluster.wait_for_agreement();
    }
    user.cluster.servers[HEIR].query(&["CLUSTER", "REPLICATE", &user.cluster.servers[TARGET].id()]);
    user.cluster.wait_for_agreement();
    user.cluster.wait_for_replication(TARGET);
    user
}

fn format_move(user: &User, connection: &str) -> String {
    format!("apply {connection} --move-slots {} --to {} --yes", slot_of(b"key:0"), user.address(TARGET))
}

fn format_failpoint(user: &User) -> String {
    format!("in-drain:hold={}", user.home.path().join("held").display())
}

/// Kills the target once its replica has some of the moved keys and lacks others.
fn kill_target(user: &mut User, run: &Run) {
    let held = user.home.path().join("held");
    until("the first keys have moved", || held.exists());
    let replica = &user.cluster.servers[HEIR];
    replica.query(&["CONFIG", "SET", "masteruser", "none", "masterauth", "wrong"]);
    replica.query(&["CLIENT", "KILL", "TYPE", "master"]);
    std::fs::remove_file(held).unwrap();
    run.wait_for("has not confirmed the writes");
    let [moved, replicated] = [TARGET, HEIR].map(|index| user.cluster.servers[index].query(&["DBSIZE"]).number());
    assert!(0 < replicated && replicated < moved, "{replicated} of {moved}");
    user.cluster.servers[TARGET].kill_9();
}

fn give_up_target(user: &User, connection: &str) -> Run {
    user.start(&format!("apply {connection} --drain {} --lost --ack stale-replica --yes", user.address(TARGET)))
}

/// A plan that waits for the stuck move would never end.
fn finish_in_time(run: Run) {
    assert!(!run.wait_for("Done.").contains("NEW"), "{}", run.text());
    run.finish(0);
}

fn assert_no_key_is_lost(user: &User) {
    let mut client = user.client();
    for key in list_tagged_keys() {
        assert_eq!(client.read(key.as_bytes(), &["GETDEL", &key]).text(), key);
    }
    user.assert_intact();
}

#[test]
fn exit_of_apply_loses_no_key() {
    let mut user = start_with_empty_shard();
    let seed = format!("--seed {}", user.address(0));
    let run = user.spawn(user.command(&format_move(&user, &seed)).env("SLOTKEEPER_FAILPOINT", format_failpoint(&user)));
    kill_target(&mut user, &run);
    run.wait_for("press Ctrl-C first");
    run.signal("INT");
    assert_contains(&run.finish(130), "that its replicas lack went back to");
    finish_in_time(give_up_target(&user, &seed));
    assert_no_key_is_lost(&user);
}

async fn start_group(user: &User) -> (Member, String) {
    let env = vec![("SLOTKEEPER_FAILPOINT".to_owned(), format_failpoint(user))];
    let member = Member::serve(&user.home.path().join("member"), &[], env);
    member.ready().await;
    member.cli_ok(&["cluster", "adopt", "--seed", &user.address(0)]);
    member.cli_ok(&["cluster", "set", "--approvals", "0"]);
    let endpoint = format!("--endpoint {}", member.url);
    (member, endpoint)
}

#[tokio::test(flavor = "multi_thread")]
async fn group_that_gives_up_the_target_loses_no_key() {
    let mut user = start_with_empty_shard();
    let (_member, endpoint) = start_group(&user).await;
    let run = user.start(&format_move(&user, &endpoint));
    kill_target(&mut user, &run);
    finish_in_time(give_up_target(&user, &endpoint));
    assert_no_key_is_lost(&user);
}

#[tokio::test(flavor = "multi_thread")]
async fn target_can_be_given_up_before_the_move_has_noticed_its_death() {
    let mut user = start_with_empty_shard();
    let (_member, endpoint) = start_group(&user).await;
    let _run = user.start(&format_move(&user, &endpoint));
    let held = user.home.path().join("held");
    until("the first keys have moved", || held.exists());
    user.cluster.servers[TARGET].kill_9();
    let giving_up = give_up_target(&user, &endpoint);
    assert_contains(&giving_up.wait_for("Review: "), "repair 1 slot");
    std::fs::remove_file(held).unwrap();
    finish_in_time(giving_up);
    assert_no_key_is_lost(&user);
}
