//! `maintenance roll`.

use super::*;
use crate::redis::counters::Counters;
use crate::redis::restarts;

impl User {
    /// The other nodes learn the new role of a former primary by gossip.
    pub(super) fn wait_for_layout(&self, index: usize, expected: &[(usize, usize)]) {
        until("gossip has spread the last switchover", || (self.layout(index) == expected).then_some(()));
    }

    /// Runs a roll in which `restart` stands for the user's command. Returns the servers in the order of their
    /// restarts, and the output.
    #[track_caller]
    pub(super) fn roll(&mut self, flags: &str, code: i32, restart: impl FnMut(&mut Server)) -> (Vec<usize>, String) {
        let line = format!("maintenance roll --yes {flags}");
        let mut run = self.spawn(self.command(&line).args(["--exec", restarts::COMMAND]));
        let order = restarts::serve(&mut self.cluster, self.home.path(), &mut run.child, restart);
        (order, run.finish(code))
    }

    /// Restarts all six servers under writes, and checks the order, the roles and the data.
    fn roll_under_writes(&mut self, mut restart: impl FnMut(&mut Server)) {
        let counters = Counters::start(&self.cluster);
        let (mut order, output) = self.roll(&format!("--seed {}", self.address(0)), 0, |server| {
            assert_eq!(server.query(&["ROLE"]).array().remove(0).text(), "slave");
            restart(server);
        });
        let tally = counters.stop();
        assert!(tally.lost == 0 && tally.acknowledged > 100, "{tally:?}\n{output}");
        assert!(!output.contains("data-format"), "a roll upgrades the former primary next:\n{output}");
        order.chunks_mut(3).for_each(<[usize]>::sort_unstable);
        assert_eq!(order, [3, 4, 5, 0, 1, 2]);
        assert_eq!(self.primaries(), [0, 1, 2]);
        self.assert_no_failed_election();
        self.assert_intact();
    }
}

#[test]
#[ignore = "requires Redis 8"]
fn roll_upgrades_redis7_to_redis8_under_writes() {
    let mut user = User::with_cluster(3, 1, &Options { durable: true, ..options(Flavor::Redis7) });
    user.roll_under_writes(|server| {
        server.terminate();
        server.set_binary(Flavor::Redis8.binary());
        server.restart();
    });
    let report = user.run(&format!("check --seed {}", user.address(0)), 0);
    assert_eq!(report.matches("redis 8.").count(), 6, "{report}");
}

pub(super) fn restart_empty(server: &mut Server, loses_id: bool) {
    server.kill_9();
    // A replica leaves the snapshot of its last full synchronization behind.
    drop(std::fs::remove_file(server.dir.join("dump.rdb")));
    if loses_id {
        std::fs::remove_file(server.dir.join("nodes.conf")).unwrap();
    }
    server.restart();
}

async fn roll_restarts_servers_without_persistence(flavor: Flavor) {
    let mut user = User::with_cluster(3, 1, &options(flavor));
    // The seed, its replica and one other primary have no volume.
    let without_volume = [0, 1, 3].map(|index| user.cluster.servers[index].address());
    user.roll_under_writes(|server| restart_empty(server, without_volume.contains(&server.address())));
    for index in 0..6 {
        user.wait_for_layout(index, &[(5461, 1), (5461, 1), (5462, 1)]);
    }
    let log = user.read_log("slotkeeper.log");
    for command in ["CLUSTER FAILOVER", "CLUSTER REPLICATE", "CLUSTER FORGET"] {
        assert!(log.lines().any(|line| line.contains(command) && line.contains("action{")), "{command}\n{log}");
    }
}
test_on!(roll_restarts_servers_without_persistence: redis7; matrix: redis8, valkey);

#[test]
fn maintenance_takes_back_a_server_that_loses_its_id_twice() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let seed = format!("--seed {}", user.address(0));
    let target = format!("{seed} --node {}", user.address(3));
    user.run(&format!("maintenance begin {target}"), 0);
    restart_empty(&mut user.cluster.servers[3], true);
    let add = format!("apply {seed} --yes --add {},replica-of={}", user.address(3), user.address(0));
    assert_contains(&user.run(&add, 3), "now has the node ID");
    // The delay keeps the first join unfinished.
    user.cluster.servers[0].query(&["CONFIG", "SET", "repl-diskless-sync-delay", "3600"]);
    assert_contains(&user.run(&format!("maintenance end {target} --wait 5s"), 3), "maintenance-pending");
    restart_empty(&mut user.cluster.servers[3], true);
    user.cluster.servers[0].query(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
    user.run(&format!("maintenance end {target} --wait 60s"), 0);
    user.wait_for_layout(0, &[(5461, 1), (5461, 1), (5462, 1)]);
    user.assert_intact();
}

#[test]
fn roll_stops_at_a_node_that_does_not_come_back_and_continues_later() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let restart = |server: &mut Server| {
        server.terminate();
        server.restart();
    };
    let seed = format!("--seed {}", user.address(0));
    assert_contains(&user.run(&format!("maintenance roll {seed} --yes --exec false"), 2), "names no node");
    assert_contains(&user.run(&format!("maintenance roll {seed} --yes --exec {{host}}"), 3), "are on one host");
    let failed = user.run(&format!("maintenance roll {seed} --yes --exec false;{{port}}"), 1);
    assert_contains(&failed, "the command failed");
    assert_contains(&failed, "/slotkeeper.log");
    let (delayed, output) = user.roll(&format!("{seed} --wait 1s"), 3, |_| {});
    assert_contains(&output, "has not restarted");
    // That restart can still come, so a second command must not run. Nor may a new roll adopt the maintenance.
    assert_eq!(user.roll(&format!("{seed} --wait 1s"), 3, restart).0, [0; 0]);
    let (none, output) = user.roll(&format!("{seed} --start-over"), 3, restart);
    assert_contains(&output, &format!("{} is in a maintenance of local", user.address(delayed[0])));
    assert_eq!(none, [0; 0]);
    restart(&mut user.cluster.servers[delayed[0]]);

    let mut restarts = 1;
    let (first, output) = user.roll(&format!("{seed} --wait 15s"), 3, |server| {
        restarts += 1;
        if restarts < 4 { restart(server) } else { server.kill_9() }
    });
    assert_contains(&output, "stays in maintenance");
    let (down, successor) = (first[2], first[2] + 3);
    let seed = format!("--seed {}", user.address(successor));
    assert_contains(&user.run(&format!("maintenance list {seed}"), 0), &user.address(down));
    let refusal = user.run(&format!("maintenance begin {seed} --node {}", user.address(successor)), 3);
    assert_contains(&refusal, &format!("{} is in maintenance", user.address(down)));

    user.cluster.servers[down].restart();
    let (rest, output) = user.roll(&seed, 0, restart);
    assert_contains(&output, "has restarted 3 nodes");
    let mut all = [delayed, first, rest].concat();
    all.sort_unstable();
    assert_eq!(all, [0, 1, 2, 3, 4, 5]);
    assert_eq!(user.primaries(), [0, 1, 2]);
    assert_contains(&user.run(&format!("maintenance list {seed}"), 0), "No node is in maintenance");
    user.assert_intact();
}

#[test]
fn roll_that_is_killed_does_not_run_its_command_again() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let seed = format!("--seed {}", user.address(0));
    user.run(&format!("maintenance roll {seed} --yes --exec false;{{port}}"), 1);
    let mut command = user.command(&format!("maintenance roll {seed} --yes"));
    let killed = user.spawn(command.args(["--exec", "kill -KILL $PPID # {port}"])).child.wait().unwrap();
    assert_eq!(killed.code(), None);
    let (restarted, output) = user.roll(&format!("{seed} --wait 1s"), 3, |_| {});
    assert_contains(&output, "has not restarted");
    assert_eq!(restarted, [0; 0]);
}

#[test]
fn roll_with_another_command_restarts_every_node() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let seed = format!("--seed {}", user.address(0));
    let restart = |server: &mut Server| {
        server.terminate();
        server.restart();
    };
    // The first roll finishes one node, and is killed after it has restarted the second.
    let exec = format!("{}; mkdir once || kill -KILL $PPID", restarts::COMMAND);
    let mut run = user.spawn(user.command(&format!("maintenance roll {seed} --yes")).args(["--exec", &exec]));
    assert_eq!(restarts::serve(&mut user.cluster, user.home.path(), &mut run.child, restart).len(), 2);

    let (mut order, output) = user.roll(&seed, 0, restart);
    order.sort_unstable();
    assert_eq!(order, [0, 1, 2, 3, 4, 5]);
    assert_contains(&output, "had another command");
    user.assert_intact();
}
