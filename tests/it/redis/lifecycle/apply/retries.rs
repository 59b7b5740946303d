//! A killed command that is repeated with an empty state directory, as on another CI runner.

use super::*;

impl User {
    #[track_caller]
    pub(super) fn kill_and_lose_state(&self, line: &str, failpoint: &str) {
        self.run_until_killed(line, failpoint);
        std::fs::remove_dir_all(self.state_dir()).unwrap();
    }

    /// Waits until no peer mistakes the reset server at `index` for the node that it was.
    fn wait_for_reset_to_show(&self, index: usize) {
        let address = format!("{}@", self.address(index));
        let lists_it = |server: &Server| server.query(&["CLUSTER", "NODES"]).text().contains(&address);
        until("the peers notice the reset", || (!self.cluster.servers[..index].iter().any(lists_it)).then_some(()));
    }
}

#[test]
fn add_is_finished_after_a_kill_in_each_phase() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (seed, primary, replica) = (user.address(0), user.add_server(), user.add_server());
    let add = format!("apply --seed {seed} --add {primary} {replica},replica-of={primary}");
    for failpoint in ["before-meet:2", "before-replicate", "after-drain:3"] {
        user.kill_and_lose_state(&format!("{add} --yes"), failpoint);
    }
    assert_contains(&user.run(&format!("{add} --dry-run"), 0), "a repair comes first");
    user.run(&add, 8);
    assert!(!user.cluster.open_slots().is_empty());
    user.run(&format!("{add} --yes"), 0);
    assert_eq!(user.layout(0), [(4096, 0), (4096, 0), (4096, 0), (4096, 1)]);
    user.assert_intact();
}

#[test]
fn file_fills_the_shard_that_a_killed_run_has_added() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let exported = user.run(&format!("cluster export -q --seed {}", user.address(0)), 0);
    let new = user.add_server();
    user.write_file(&format!("{exported}\n[[shard]]\nnodes = ['{new}']\n"));
    // Three sources move at once, so only a later turn proves that the new shard has received slots.
    user.kill_and_lose_state("apply -f cluster.toml --yes", "after-drain:12");
    assert_contains(&user.run("apply -f cluster.toml --yes", 0), "continues the moves");
    assert_eq!(user.layout(0), [(4096, 0); 4]);
    user.assert_intact();
}

async fn replacement_is_finished_after_a_kill_in_the_join_and_the_removal(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &options(flavor));
    let (seed, old, new) = (user.address(0), user.address(2), user.add_server());
    let replace = |seed| format!("apply --seed {seed} --add {new},replica-of={old} --drain {old} --yes");
    user.kill_and_lose_state(&replace(&old), "before-replicate");
    user.kill_and_lose_state(&replace(&old), "before-forget");
    user.wait_for_reset_to_show(2);
    assert_contains(&user.run(&replace(&old), 3), "a remaining node as --seed");
    user.run(&replace(&seed), 0);
    user.run(&format!("check --seed {seed}"), 0);
    assert_eq!(user.layout(0), [(5461, 0), (5461, 0), (5462, 0)]);
    assert_removed(&user.cluster.servers[2]);
    user.assert_intact();
}
test_on!(replacement_is_finished_after_a_kill_in_the_join_and_the_removal: redis7, valkey; matrix: redis8);

#[test]
fn removal_is_finished_although_a_peer_is_late_to_notice_the_reset() {
    let mut options = Options { node_timeout_ms: 15_000, ..options(Flavor::Redis7) };
    options.extra_args.extend(["--enable-debug-command", "yes"].map(str::to_owned));
    let user = User::with_cluster(3, 1, &options);
    let drain = format!("apply --seed {} --yes --drain {} --ack single-node-shard", user.address(0), user.address(5));
    let drop_packets = |kind| user.cluster.servers[4].query(&["DEBUG", "DROP-CLUSTER-PACKET-FILTER", kind]);
    // A node learns of a new ID from a `PONG`, whose type is 1.
    drop_packets("1");
    user.kill_and_lose_state(&drain, "before-forget");
    let has_noticed = |index| user.cluster.view(index).iter().any(|line| line.flags.contains(&"noaddr".to_owned()));
    until("the primaries notice the reset", || (0..3).all(has_noticed));
    let run = user.start(&drain);
    run.wait_for("note: ");
    drop_packets("-1");
    run.finish(0);
    assert!((0..5).all(|index| user.cluster.view(index).len() == 5));
}

#[test]
fn retry_does_not_forget_a_failed_node_that_nobody_named() {
    let mut user = User::with_cluster(3, 1, &Options { node_timeout_ms: 2000, ..options(Flavor::Redis7) });
    let (apply, spare) = (format!("apply --seed {} --yes", user.address(0)), user.add_server());
    user.run(&format!("{apply} --add {spare},weight=0"), 0);
    let id = user.cluster.servers[6].id();
    user.kill_and_wait_for_failure(6);
    let drain = format!("{apply} --drain {} --ack single-node-shard", user.address(5));
    user.kill_and_lose_state(&drain, "before-forget:2");
    user.wait_for_reset_to_show(5);
    user.run(&drain, 0);
    for view in (0..5).map(|index| user.cluster.view(index)) {
        assert!(view.len() == 6 && view.iter().any(|line| line.id == id));
    }
}

/// The named primary is in no shard after its failover, but its successor still has the slots.
#[test]
fn dead_former_primary_is_not_drained_and_is_pruned_only_as_lost() {
    let mut user = User::with_cluster(4, 1, &options(Flavor::Redis7));
    let apply = format!("apply --seed {} --yes", user.address(0));
    let drain = format!("{apply} --drain-shard {}", user.address(3));
    user.run_until_killed(&drain, "after-drain");
    user.run(&format!("{apply} --abort"), 0);
    user.cluster.wait_for_replication(3);
    user.kill_and_wait_for_failure(3);
    let is_up = |index: usize| user.cluster.servers[index].query(&["CLUSTER", "INFO"]).text().contains("state:ok");
    until("the replica takes over", || [0, 1, 2, 4, 5, 6, 7].into_iter().all(is_up).then_some(()));
    user.run(&drain, 5);

    user.write_file(&user.run(&format!("cluster export -q --seed {}", user.address(0)), 0));
    assert_contains(&user.run("apply -f cluster.toml --yes --prune", 3), "unknown-node");
    user.run("apply -f cluster.toml --yes --prune --lost", 0);
    for index in [0, 1, 2, 4, 5, 6, 7] {
        assert_eq!(user.cluster.view(index).len(), 7);
    }
}

/// A removal ends with a pause of its server, which outlasts a killed run.
#[test]
fn retry_waits_for_a_removed_server_that_is_still_paused() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let removed = user.add_server();
    let drain = format!("apply --seed {} --yes --drain {removed}", user.address(0));
    user.cluster.servers[3].query(&["CLIENT", "PAUSE", "6000"]);
    user.run(&drain, 0);
    user.cluster.servers[3].kill_9();
    user.run(&drain, 5);
}

#[test]
fn retry_does_not_refill_a_shard_whose_named_node_has_left() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let (apply, rest, gone) = (format!("apply --seed {} --yes", user.address(0)), user.add_server(), user.add_server());
    user.run(&format!("{apply} --add {rest},weight=0 --state-dir elsewhere"), 0);
    assert_contains(&user.run(&format!("{apply} --drain-shard {gone}"), 3), &format!("`--drain-shard {rest}`"));
    user.run(&format!("{apply} --drain-shard {rest}"), 0);
    assert_removed(&user.cluster.servers[3]);
}

#[test]
fn roll_without_its_state_stops_no_primary_whose_replica_is_down() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let flags = format!("--seed {} --wait 2s", user.address(0));
    let (stopped, _) = user.roll(&flags, 3, Server::kill_9);
    std::fs::remove_dir_all(user.state_dir()).unwrap();
    let (again, output) = user.roll(&flags, 3, |_| {});
    assert!(stopped.len() == 1 && again.iter().all(|index| stopped.contains(index)), "{again:?}\n{output}");
}

#[test]
fn corrected_drain_does_not_continue_the_mistyped_one() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let [seed, mistyped, meant] = [0, 1, 2].map(|index| user.address(index));
    user.run_until_killed(&format!("apply --seed {seed} --drain {mistyped} --yes"), "after-drain:3");
    let corrected = format!("apply --seed {seed} --drain {meant} --yes");
    assert_contains(&user.run(&corrected, 3), &format!("unfinished: drain {mistyped}"));
    user.run(&format!("apply --seed {seed} --rollback --yes"), 0);
    assert_eq!(user.layout(0), [(5461, 0), (5461, 0), (5462, 0)]);
    user.assert_intact();
}

#[test]
fn file_finds_its_cluster_while_the_seed_has_yet_to_rejoin() {
    let mut user = User::with_cluster(1, 0, &options(Flavor::Redis7));
    let (primary, seed) = (user.address(0), user.add_server());
    user.write_file(&format!("nodes = ['{seed}', '{primary}']\nreplicas = 1\n"));
    user.run(&format!("apply -f cluster.toml --prune --seed {seed} --yes"), 0);
    assert_eq!(user.layout(0), [(16384, 1)]);
    user.assert_intact();
}
