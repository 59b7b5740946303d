//! Signals, crashes, and what the next run does.

use std::io::Write as _;

use super::*;

/// Starts a slow scale-out of a cluster of three, and returns its command line once slots are moving.
fn start_slow_add(user: &mut User) -> (String, Run) {
    let add = format!("apply --seed {} --add {}", user.address(0), user.add_server());
    let run = user.start(&format!("{add} --yes --slots-per-second 300 --slots-per-move 32"));
    wait_for_slots(user, 3, 100);
    (add, run)
}

fn wait_for_slots(user: &User, index: usize, count: usize) {
    let owned = || user.cluster.primaries().swap_remove(index).1.slots.len();
    until("the new server owns slots", || (owned() >= count).then_some(()));
}

/// Starts slotkeeper on a pseudo-terminal.
fn start_on_terminal(user: &User, line: &str) -> Run {
    let mut command = user.command_of("script", "--quiet --return --flush /dev/null --command");
    user.spawn(command.arg(format!("exec {BINARY} {line}")).env("TERM", "xterm").stdin(Stdio::piped()))
}

fn answer(run: &mut Run, question: &str, answer: &str) {
    run.wait_for(question);
    run.child.stdin.as_mut().unwrap().write_all(answer.as_bytes()).unwrap();
}

#[test]
fn ctrl_c_pauses_with_no_open_slot_and_a_rollback_undoes_everything() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let before = user.layout(0);
    let (add, run) = start_slow_add(&mut user);
    assert_contains(&user.run(&format!("apply --seed {} --yes", user.address(2)), 3), "another slotkeeper is working");
    let sockets = user.command_of("ss", "--listening --processes --tcp --udp --unix").output().unwrap().stdout;
    let sockets = String::from_utf8(sockets).unwrap();
    assert!(sockets.contains("redis-server") && !sockets.contains(&format!("pid={},", run.child.id())), "{sockets}");

    run.signal("INT");
    assert_contains(&run.finish(130), "interrupted: stopped (paused)");
    assert_eq!(user.cluster.open_slots(), Vec::<String>::new());
    user.assert_intact();
    let paused = user.layout(3);
    assert!(paused[0].0 < 4096, "{paused:?}");

    assert_contains(&user.run(&add, 8), "A rollout is unfinished");
    user.run(&format!("{add} --dry-run"), 3);
    assert_eq!(user.layout(3), paused);
    assert_contains(&user.run(&format!("{add} --rollback --yes"), 0), "rolled back");
    assert_eq!(user.layout(0), before);
    assert_removed(&user.cluster.servers[3]);
    user.assert_intact();
    user.run(&format!("{add} --abort --yes"), 5);
}

#[test]
fn terminal_asks_and_a_lost_connection_pauses() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let add = format!("apply --seed {} --add {}", user.address(0), user.add_server());
    let mut run = start_on_terminal(&user, &add);
    answer(&mut run, "Apply this plan?", "n\n");
    run.finish(8);
    assert_removed(&user.cluster.servers[3]);

    let mut run = start_on_terminal(&user, &format!("{add} --slots-per-second 300 --slots-per-move 32"));
    answer(&mut run, "Apply this plan?", "y\n");
    wait_for_slots(&user, 3, 100);
    run.wait_for("/4096 slots");
    // This closes the terminal, as sshd does when the connection is lost.
    drop(run);
    until("the command has ended", || {
        let run = user.command(&add).output().unwrap();
        if run.status.code() == Some(8) { Ok(()) } else { Err(format!("{run:?}")) }
    });
    assert_eq!(user.cluster.open_slots(), Vec::<String>::new());

    let mut run = start_on_terminal(&user, &add);
    answer(&mut run, "roll back?", "a\n");
    assert_contains(&run.finish(7), "the rollout was aborted");
    assert!(user.layout(3)[0].0 < 4096);
    user.assert_intact();

    let mut run = start_on_terminal(&user, &add);
    answer(&mut run, "Apply this plan?", "y\n");
    run.finish(0);
    assert_eq!(user.layout(3), [(4096, 0); 4]);
    user.assert_intact();
}

#[test]
fn changes_by_others_are_picked_up() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (add, run) = start_slow_add(&mut user);
    run.signal("TERM");
    run.finish(130);
    user.cluster.wait_for_agreement();
    let (seed, from, to) = (user.address(0), user.cluster.servers[1].id(), user.cluster.servers[2].id());
    let reshard = format!("--cluster reshard {seed} --cluster-from {from} --cluster-to {to} --cluster-slots 50");
    assert!(user.command_of("redis-cli", &format!("{reshard} --cluster-yes")).output().unwrap().status.success());

    assert_contains(&user.run(&format!("{add} --yes"), 0), "A new plan replaces the rest of this rollout");
    assert_eq!(user.layout(3), [(4096, 0); 4]);
    user.assert_intact();
}

#[test]
fn drain_continues_after_a_failover_and_a_crash_during_the_removal() {
    let user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let drain = format!("apply --seed {} --drain {} {} --yes", user.address(0), user.address(2), user.address(5));
    user.run_until_killed(&drain, mid_move(Flavor::Redis7));
    user.cluster.servers[4].query(&["CLUSTER", "FAILOVER"]);
    until("the replica is promoted", || user.cluster.primaries().iter().any(|(index, _)| *index == 4).then_some(()));
    user.cluster.wait_for_agreement();

    user.run_until_killed(&drain, "before-forget:2");
    assert_contains(&user.run(&format!("{drain} --rollback"), 3), "has begun to remove the drained nodes");
    user.run(&drain, 0);
    assert_eq!(user.layout(0), [(8192, 1); 2]);
    assert_removed(&user.cluster.servers[2]);
    assert_removed(&user.cluster.servers[5]);
    user.assert_intact();
}

#[test]
fn drain_that_is_repeated_without_its_state_removes_no_other_shard() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    // The documented ACL user cannot keep an emptied primary from becoming a replica either.
    user.cluster.servers[2].query(&["ACL", "SETUSER", "default", "-config|set"]);
    let (apply, drained) = (format!("apply --seed {} --yes", user.address(0)), user.address(2));
    let drain = format!("{apply} --drain-shard {drained}");
    user.run_until_killed(&drain, "before-reset");
    until("the emptied primary is a replica", || {
        (0..3).all(|index| user.layout(index) == [(8192, 0), (8192, 1)]).then_some(())
    });
    std::fs::remove_dir_all(user.state_dir()).unwrap();

    assert_contains(&user.run(&drain, 3), &format!("To finish that drain, use `--drain {drained}`"));
    user.run(&format!("{apply} --drain {drained}"), 0);
    assert_eq!(user.layout(0), [(8192, 0); 2]);
    assert_removed(&user.cluster.servers[2]);
    user.assert_intact();
}

#[test]
fn outage_without_open_slots_blocks_the_rollout_until_the_next_run() {
    let mut user = User::with_cluster(3, 0, &Options { durable: true, ..options(Flavor::Redis7) });
    let (add, run) = start_slow_add(&mut user);
    run.signal("INT");
    run.finish(130);
    user.cluster.servers[3].kill_9();
    let output = user.run(&format!("{add} --yes"), 7);
    assert_contains(&output, "the rollout is stopped (blocked)");
    assert!(!output.contains("slotkeeper rollout"), "a hint needs a controller: {output}");
    user.cluster.servers[3].restart();
    user.cluster.wait_for_agreement();
    user.run(&format!("{add} --yes"), 0);
    assert_eq!(user.layout(3), [(4096, 0); 4]);
    user.assert_intact();
}

/// Kills the new server of a scale-out while a slot is half-moved, and returns the command once it has begun to wait.
fn kill_target_of_open_slot(user: &mut User) -> (String, Run) {
    let add = format!("apply --seed {} --add {} --yes", user.address(0), user.add_server());
    user.run_until_killed(&add, "after-drain:12");
    user.cluster.servers[3].kill_9();
    let run = user.start(&add);
    run.wait_for("no reachable primary");
    run.wait_for("stopped (blocked), ");
    assert_contains(&run.wait_for("Ctrl-C"), &format!("is migrating to {}", user.address(3)));
    (add, run)
}

#[test]
fn command_outlasts_an_outage_while_a_slot_is_open() {
    let mut user = User::with_cluster(3, 0, &Options { durable: true, ..options(Flavor::Redis7) });
    let (_, run) = kill_target_of_open_slot(&mut user);
    user.cluster.servers[3].restart();
    run.finish(0);
    assert_eq!(user.layout(3), [(4096, 0); 4]);
    user.assert_intact();
}

#[test]
fn stopped_command_names_the_open_slots_and_the_next_one_counts_all_keys() {
    let mut user = User::with_cluster(3, 0, &Options { durable: true, ..options(Flavor::Redis7) });
    let (add, run) = kill_target_of_open_slot(&mut user);
    let shown = run.text().len();
    run.signal("INT");
    assert_contains(&run.finish(130)[shown..], &format!("is migrating to {}", user.address(3)));
    user.cluster.servers[3].restart();
    // A move that had sent no key yet leaves such a mark. Whether there was one depends on the moment of the kill.
    let migrating = user.cluster.servers.iter().find_map(|server| {
        let nodes = server.query(&["CLUSTER", "NODES"]).text();
        Some((nodes.split_once("->-")?.0.rsplit_once('[')?.1.parse::<u16>().ok()?, server.id()))
    });
    let (open, source) = migrating.unwrap();
    // Each source sends one range of 1365 slots, from its start.
    user.cluster.servers[3].query(&["CLUSTER", "SETSLOT", &(open + 500).to_string(), "IMPORTING", &source]);
    let output = user.command(&format!("{add} -o json")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let outcome: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(outcome["rollout"]["progress"]["keys_moved"], user.cluster.servers[3].query(&["DBSIZE"]).number());
    user.assert_intact();
}

#[test]
fn setting_of_a_killed_drain_is_found_and_restored() {
    const SETTING: &str = "cluster-allow-replica-migration";
    for recovery in ["--rollback", "--repair --state-dir elsewhere"] {
        let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
        let (seed, drained) = (user.address(0), user.add_server());
        user.run(&format!("apply --seed {seed} --add {drained},weight=0 --yes --state-dir setup"), 0);
        let servers = &user.cluster.servers;
        let reshard =
            format!("--cluster reshard {seed} --cluster-slots 2 --cluster-yes --cluster-from {}", servers[0].id());
        let resharded = user.command_of("redis-cli", &format!("{reshard} --cluster-to {}", servers[3].id())).output();
        assert!(resharded.unwrap().status.success());
        user.cluster.wait_for_agreement();
        // This value is the operator's own.
        servers[1].query(&["CONFIG", "SET", SETTING, "no"]);
        let read_settings =
            || [1, 3].map(|index| servers[index].query(&["CONFIG", "GET", SETTING]).array().remove(1).text());

        user.run_until_killed(&format!("apply --seed {seed} --drain {drained} --yes"), "before-import");
        assert_eq!(read_settings(), ["no", "no"]);
        assert_contains(&user.run(&format!("check --seed {seed}"), 0), &format!("{SETTING} off on {drained}"));
        user.run(&format!("apply --seed {seed} --yes {recovery}"), 0);
        assert_eq!(read_settings(), ["no", "yes"]);
        assert!(!user.run(&format!("check --seed {seed}"), 0).contains(SETTING));
    }
}

#[test]
fn lost_target_ends_the_rollout_that_waits_for_it() {
    let mut user = User::with_cluster(3, 0, &Options { node_timeout_ms: 2000, ..options(Flavor::Redis7) });
    let (_, run) = start_slow_add(&mut user);
    // The output is a file, as with `apply > log` in an SSH session.
    run.signal("HUP");
    run.finish(130);
    assert_eq!(user.cluster.open_slots(), Vec::<String>::new());
    user.cluster.wait_for_agreement();
    user.kill_and_wait_for_failure(3);

    let drain = format!("apply --seed {} --lost --drain {} --yes --ack data-loss", user.address(0), user.address(3));
    user.run(&drain, 0);
    assert_eq!(user.layout(0), [(5461, 0), (5461, 0), (5462, 0)]);
    // Nothing is left to abort.
    user.run(&format!("apply --seed {} --abort --yes", user.address(0)), 5);
}

#[test]
fn continued_removal_of_a_lost_node_succeeds() {
    let mut user = User::with_cluster(3, 1, &Options { node_timeout_ms: 2000, ..options(Flavor::Redis7) });
    user.kill_and_wait_for_failure(5);
    let drain = format!("apply --seed {} --lost --drain {} --yes --ack less-durable", user.address(0), user.address(5));
    user.run_until_killed(&drain, "before-forget:1");
    assert_contains(&user.run(&drain, 0), "Done. The cluster has 3 shards and 5 nodes.");
}

#[test]
fn lost_node_that_returns_during_its_removal_is_not_reset() {
    let mut user = User::with_cluster(3, 1, &Options { node_timeout_ms: 2000, ..options(Flavor::Redis7) });
    let id = user.cluster.servers[5].id();
    user.kill_and_wait_for_failure(5);
    let apply = format!("apply --seed {} --yes", user.address(0));
    let drain = format!("{apply} --lost --drain {}", user.address(5));
    user.run_until_killed(&drain, "before-forget:1");
    user.cluster.servers[5].restart();
    user.cluster.wait_for_replication(2);
    user.run(&drain, 7);
    user.run(&format!("{apply} --repair"), 0);
    assert_eq!(user.cluster.servers[5].id(), id);
    assert_eq!(user.layout(0), [(5461, 1), (5461, 1), (5462, 1)]);
}

#[test]
fn nohup_keeps_the_rollout_running() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let add = format!("apply --seed {} --add {} --yes --slots-per-second 1000", user.address(0), user.add_server());
    let run = user.spawn(&mut user.command_of("nohup", &format!("{BINARY} {add}")));
    wait_for_slots(&user, 3, 100);
    run.signal("HUP");
    run.finish(0);
}

#[test]
fn urgent_request_runs_beside_an_unfinished_rollout_which_it_offers_to_continue() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (_, run) = start_slow_add(&mut user);
    // The next run finds moves in flight.
    drop(run);
    let seed = user.address(0);
    let add_replica = |user: &mut User, primary: usize| {
        format!("apply --seed {seed} --add {},replica-of={}", user.add_server(), user.address(primary))
    };
    let first = add_replica(&mut user, 0);
    user.run(&format!("{first} --yes"), 0);
    let layout = user.layout(3);
    assert!(layout[0].0 < 4096 && layout.iter().any(|(_, replicas)| *replicas == 1), "{layout:?}");
    assert_eq!(user.cluster.open_slots(), Vec::<String>::new());

    let second = add_replica(&mut user, 1);
    let mut run = start_on_terminal(&user, &second);
    answer(&mut run, "Apply this plan?", "y\n");
    answer(&mut run, "Continue the unfinished rollout now?", "y\n");
    run.finish(0);
    assert_eq!(user.layout(0), [(4096, 0), (4096, 0), (4096, 1), (4096, 1)]);
    user.assert_intact();
}

async fn signal_does_not_discard_the_copy_of_unconfirmed_keys(flavor: Flavor) {
    let (target, heir) = (1, 4);
    let mut user = User::with_cluster(3, 1, &options(flavor));
    user.cluster.wait_for_replication(0);
    user.cluster.wait_for_replication(target);
    let held = user.home.path().join("held");
    let failpoint = if flavor == Flavor::Redis7 { "before-drain" } else { "before-ask" };
    let line = format!("apply --seed {} --move-slots 0-63 --to {} --yes", user.address(0), user.address(target));
    let run =
        user.spawn(user.command(&line).env("SLOTKEEPER_FAILPOINT", format!("{failpoint}:hold={}", held.display())));
    until("the move is about to send keys", || held.exists());
    let replica = &user.cluster.servers[heir];
    replica.query(&["CONFIG", "SET", "masteruser", "none", "masterauth", "wrong"]);
    replica.query(&["CLIENT", "KILL", "TYPE", "master"]);
    std::fs::remove_file(held).unwrap();
    run.wait_for("has not confirmed the writes");
    run.signal("TERM");
    run.wait_for("the command keeps their copy");
    user.cluster.servers[target].kill_9();
    assert!(!run.finish(130).contains("data loss"));
    user.cluster.servers[target].restart();
    user.cluster.wait_for_agreement();
    user.assert_intact();
}
test_on!(signal_does_not_discard_the_copy_of_unconfirmed_keys: redis7, redis8);
