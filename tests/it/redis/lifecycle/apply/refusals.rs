//! Broken or busy clusters, and when `apply` must change nothing.

use super::*;
use crate::redis::lifecycle::proposals::Recorder;

#[test]
fn dry_run_check_and_missing_confirmation_change_nothing() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (seed, new, drained) = (user.address(0), user.add_server(), user.address(2));
    let recorders: Vec<Recorder<'_>> = user.cluster.servers.iter().map(Recorder::start).collect();
    let change = format!("apply --seed {seed} --add {new} --drain {drained}");
    assert_contains(&user.run(&format!("{change} --dry-run"), 0), &format!("reset and remove {drained}"));
    user.run(&format!("{change} --dry-run --detailed-exitcode"), 10);
    let json: serde_json::Value =
        serde_json::from_str(&user.run(&format!("{change} --dry-run -q -o json"), 0)).unwrap();
    assert_eq!((&json["changed"], &json["plan"]["summary"]["slots"]), (&true.into(), &5461.into()));
    user.run(&format!("check --seed {seed}"), 0);
    assert!(!user.state_dir().exists());
    assert_contains(&user.run(&change, 8), "pass --yes");

    assert_contains(&user.run(&format!("apply --seed {seed} --drain 127.0.0.1:1 --yes"), 5), "127.0.0.1:1");
    assert_contains(&user.run(&format!("apply --seed {seed} --drain {new} --yes"), 0), "is not in the cluster");
    assert_contains(&user.run(&format!("apply --seed {new} --yes"), 3), "belongs to no cluster");
    assert_contains(&user.run(&format!("apply --seed {seed} --drain {drained} --lost --yes"), 3), "is running");
    assert_eq!(recorders.into_iter().flat_map(Recorder::finish).collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn lost_keys_need_their_acknowledgement_by_name() {
    let mut user = User::with_cluster(3, 0, &Options { node_timeout_ms: 2000, ..options(Flavor::Redis7) });
    let drain = format!("apply --seed {} --drain {} --yes", user.address(0), user.address(2));
    user.kill_and_wait_for_failure(2);
    assert_contains(&user.run(&drain, 3), "the option `lost`");
    assert_contains(&user.run(&format!("{drain} --lost"), 8), "--ack data-loss");
    assert_eq!(user.layout(0).len(), 3);
    user.run(&format!("{drain} --lost --ack data-loss"), 0);
    assert_eq!(user.layout(0), [(8192, 0); 2]);
}

#[test]
fn repair_assigns_the_slots_of_a_forgotten_node() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let id = user.cluster.servers[2].id();
    user.cluster.servers[2].kill_9();
    user.cluster.servers[..2].iter().for_each(|server| drop(server.query(&["CLUSTER", "FORGET", &id])));
    user.run(&format!("apply --seed {} --repair --yes --ack unknown-owner", user.address(0)), 0);
    assert_eq!(user.layout(0), [(8192, 0); 2]);
}

#[test]
fn migration_by_redis_cli_is_not_taken_over() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (seed, from, to) = (user.address(0), user.cluster.servers[1].id(), user.cluster.servers[2].id());
    // Move slots back and forth, so that the migration outlasts the test.
    let reshard = |from: &str, to: &str| {
        format!("redis-cli --cluster reshard {seed} --cluster-from {from} --cluster-to {to} --cluster-slots 5000")
    };
    let (there, back) = (reshard(&from, &to), reshard(&to, &from));
    let script = format!("while [ ! -e stop ]; do {there} --cluster-yes; {back} --cluster-yes; done");
    let other = user.spawn(user.command_of("sh", "-c").arg(script));
    other.wait_for("Moving slot");
    // At most moments, the other tool has a slot open.
    until("a repair is refused", || {
        let output = user.command(&format!("apply --seed {seed} --repair --yes")).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!text.contains("done, "), "{text}");
        if output.status.code() == Some(3) && text.contains("a client at 127.0.0.1:") { Ok(()) } else { Err(text) }
    });
    std::fs::write(user.home.path().join("stop"), "").unwrap();
    other.finish(0);
    user.assert_intact();
}

async fn migration_by_another_slotkeeper_is_not_taken_over(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &options(flavor));
    let (seed, new) = (user.address(0), user.add_server());
    let other = user.start(&format!("apply --seed {seed} --add {new} --yes --slots-per-second 20 --slots-per-move 8"));
    until("slots have moved", || (!user.cluster.primaries()[3].1.slots.is_empty()).then_some(()));
    assert_contains(&user.run(&format!("apply --seed {seed} --yes --state-dir elsewhere"), 3), "other-migration");
    other.signal("INT");
    other.finish(130);
    user.assert_intact();
}
test_on!(migration_by_another_slotkeeper_is_not_taken_over: redis7, valkey);

async fn atomic_migration_by_another_tool_is_not_taken_over(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &options(flavor));
    let (seed, new) = (user.address(0), user.add_server());
    let (source, target) = (&user.cluster.servers[0], &user.cluster.servers[1]);
    source.query(&["CONFIG", "SET", "rdb-key-save-delay", "200000"]);
    if matches!(flavor, Flavor::Valkey) {
        source.query(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "999", "NODE", &target.id()]);
    } else {
        target.query(&["CLUSTER", "MIGRATION", "IMPORT", "0", "999"]);
    }
    let add = format!("apply --seed {seed} --add {new} --yes");
    assert_contains(&user.run(&format!("{add} --dry-run"), 3), "an atomic migration of slots 0-999");
    // The servers do not show who has started the task, so it may be that of a killed run.
    let run = user.start(&add);
    run.wait_for("waiting for an atomic migration of slots 0-999");
    assert_removed(&user.cluster.servers[3]);
    source.query(&["CONFIG", "SET", "rdb-key-save-delay", "0"]);
    run.finish(0);
    assert_eq!(user.layout(3), [(4096, 0); 4]);
    user.assert_intact();
}
test_on!(atomic_migration_by_another_tool_is_not_taken_over: valkey; matrix: redis8);
