//! Clusters that only slotkeeper's own commands bring back: after lost servers, new addresses and restored backups.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::*;
use crate::redis::resp::Reply;

pub(super) fn quick_failures(flavor: Flavor) -> Options {
    Options { node_timeout_ms: 3000, ..options(flavor) }
}

impl User {
    /// Returns the keys on the running primaries, including those that clients cannot reach.
    pub(super) fn list_stored_keys(&self) -> BTreeSet<String> {
        let replies = self.primaries().into_iter().map(|index| self.cluster.servers[index].query(&["KEYS", "*"]));
        replies.flat_map(Reply::array).map(Reply::text).collect()
    }

    /// Asserts that the cluster is healthy, and that it serves exactly `keys`.
    pub(super) fn assert_serves(&self, keys: &BTreeSet<String>) {
        self.cluster.assert_clean();
        let mut client = self.client();
        for key in keys {
            assert_eq!(format!("key:{}", client.read(key.as_bytes(), &["GET", key]).text()), *key);
        }
        assert_eq!(self.list_stored_keys(), *keys);
    }

    /// Migrates `count` keys between two servers, and leaves their slots open.
    pub(super) fn begin_moves(&self, from: usize, to: usize, count: usize) {
        let (source, target) = (&self.cluster.servers[from], &self.cluster.servers[to]);
        let (source_id, target_id) = (source.id(), target.id());
        for key in source.query(&["KEYS", "*"]).array().into_iter().take(count).map(Reply::text) {
            let slot = source.query(&["CLUSTER", "KEYSLOT", &key]).number().to_string();
            target.query(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source_id]);
            source.query(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target_id]);
            source.query(&["MIGRATE", "127.0.0.1", &target.port.to_string(), &key, "0", "10000"]);
        }
    }

    fn write_server_list(&self, replicas: usize) {
        let nodes: Vec<String> = self.cluster.addresses().iter().map(ToString::to_string).collect();
        self.write_file(&format!("nodes = {nodes:?}\nreplicas = {replicas}\n"));
    }
}

#[test]
fn target_that_dies_with_open_slots_is_given_up() {
    let mut user = User::with_cluster(3, 0, &quick_failures(Flavor::Redis7));
    let (seed, new) = (user.address(0), user.add_server());
    user.run_until_killed(&format!("apply --seed {seed} --add {new} --yes"), "after-drain:5");
    user.kill_and_wait_for_failure(3);
    assert_ne!(user.cluster.open_slots(), Vec::<String>::new());
    let surviving = user.list_stored_keys();
    assert!(surviving.len() < KEYS);

    let give_up = format!("apply --seed {seed} --lost --drain {new} --yes");
    let output = user.run(&give_up, 8);
    assert_contains(&output, "the abort left this action unfinished");
    assert_contains(&output, "the keys that had already moved to a lost node are lost");
    user.run(&format!("{give_up} --ack data-loss"), 0);
    user.assert_serves(&surviving);
    assert_eq!(user.layout(0).len(), 3);
}

#[test]
fn abort_that_leaves_open_slots_fails() {
    let mut user = User::with_cluster(3, 0, &quick_failures(Flavor::Redis7));
    let (seed, new) = (user.address(0), user.add_server());
    user.run_until_killed(&format!("apply --seed {seed} --add {new} --yes"), "after-drain:5");
    user.kill_and_wait_for_failure(3);
    user.run(&format!("apply --seed {seed} --abort --yes"), 7);
    assert_ne!(user.cluster.open_slots(), Vec::<String>::new());
    let surviving = user.list_stored_keys();
    user.run(&format!("apply --seed {seed} --lost --drain {new} --yes --ack data-loss"), 0);
    user.assert_serves(&surviving);
}

async fn keys_that_have_left_a_dead_source_are_kept(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &quick_failures(flavor));
    user.begin_moves(2, 1, 20);
    user.kill_and_wait_for_failure(2);
    let surviving = user.list_stored_keys();
    user.run(&format!("apply --seed {} --lost --drain {} --yes --ack data-loss", user.address(0), user.address(2)), 0);
    user.assert_serves(&surviving);
    assert_eq!(user.layout(0), [(8192, 0), (8192, 0)]);
}
test_on!(keys_that_have_left_a_dead_source_are_kept: redis7, redis8; matrix: valkey);

async fn replicas_take_over_from_a_lost_majority(flavor: Flavor) {
    let mut user = User::with_cluster(3, 1, &quick_failures(flavor));
    // More slots are open than a rollout repairs at a time.
    (1..3).for_each(|index| user.begin_moves(index, 0, 70));
    (1..3).for_each(|index| user.cluster.wait_for_replication(index));
    user.cluster.servers[1..3].iter_mut().for_each(Server::kill_9);
    until("the survivors suspect both", || {
        let count =
            |index: usize| user.cluster.servers[index].query(&["CLUSTER", "NODES"]).text().matches("fail").count();
        [0, 3, 4, 5].into_iter().all(|index| count(index) == 2).then_some(())
    });
    let report = user.run(&format!("check --seed {}", user.address(0)), 3);
    let advice = report.split('`').find(|part| part.contains("--lost")).unwrap().strip_prefix("slotkeeper ").unwrap();
    // The servers report the age of a broken link in whole seconds, so a replica can seem to have missed one.
    let give_up = format!("{advice} --yes --ack stale-replica");
    assert_contains(&user.run(&give_up, 8), "1 of 3 primaries are left, which is no majority");
    assert_eq!(user.primaries(), [0]);
    user.run(&format!("{give_up} --ack takeover"), 0);
    assert_eq!(user.primaries(), [0, 4, 5]);
    user.assert_intact();
}
test_on!(replicas_take_over_from_a_lost_majority: redis7; matrix: redis8, valkey);

async fn file_reconnects_nodes_that_all_have_new_addresses(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &Options { durable: true, ..quick_failures(flavor) });
    user.cluster.servers.iter_mut().for_each(Server::kill_9);
    for (host, server) in (2..).zip(&mut user.cluster.servers) {
        server.ip = Ipv4Addr::new(127, 0, 0, host);
        server.restart();
    }
    user.write_server_list(0);
    assert_contains(&user.run("apply -f cluster.toml --yes", 0), "the nodes are not connected");
    user.assert_intact();
}
test_on!(file_reconnects_nodes_that_all_have_new_addresses: redis7; matrix: redis8, valkey);

/// Restarts three shards with a replica each at new addresses. The second primary comes back empty.
fn move_all_and_empty_a_primary(flavor: Flavor) -> User {
    let extra_args = ["--protected-mode", "no"].map(str::to_owned).to_vec();
    let mut user = User::with_cluster(3, 1, &Options { extra_args, ..quick_failures(flavor) });
    (0..3).for_each(|index| user.cluster.wait_for_replication(index));
    for index in [0, 2, 3, 4, 5] {
        user.cluster.servers[index].query(&["SAVE"]);
    }
    user.cluster.servers.iter_mut().for_each(Server::kill_9);
    for (host, server) in (2..).zip(&mut user.cluster.servers) {
        server.ip = Ipv4Addr::new(127, 0, 0, host);
        server.restart();
    }
    user
}

async fn replica_with_the_last_copy_is_not_reconnected_unasked(flavor: Flavor) {
    let mut user = move_all_and_empty_a_primary(flavor);
    let keys = user.cluster.servers[4].query(&["DBSIZE"]).number();
    user.write_server_list(1);
    let output = user.run("apply -f cluster.toml --yes", 8);
    assert_contains(&output, &format!("{} has {keys} keys but its primary {} has 0", user.address(4), user.address(1)));

    user.cluster.servers[1].kill_9();
    let others = [2, 3, 4, 5].map(|index| format!("--add {}", user.address(index))).join(" ");
    let repair = format!("apply --seed {} --repair {others} --yes", user.address(0));
    // The other nodes know the stopped primary only by its old address.
    let give_up = format!("--lost --drain 127.0.0.1:{}", user.cluster.servers[1].port);
    assert_contains(&user.run(&repair, 3), &give_up);
    user.run(&format!("{repair} {give_up} --ack stale-replica"), 0);
    user.assert_intact();
}
test_on!(replica_with_the_last_copy_is_not_reconnected_unasked: redis7; matrix: redis8, valkey);

async fn file_forms_a_cluster_from_one_backup_per_shard(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &options(flavor));
    for server in &mut user.cluster.servers {
        server.query(&["SAVE"]);
        server.kill_9();
        std::fs::remove_file(server.dir.join("nodes.conf")).unwrap();
    }
    user.cluster.servers.iter_mut().for_each(Server::restart);
    user.write_server_list(0);
    user.run("apply -f cluster.toml --yes", 0);
    user.assert_intact();
}
test_on!(file_forms_a_cluster_from_one_backup_per_shard: redis7; matrix: redis8, valkey);

#[test]
fn overlapping_backups_are_refused_before_any_server_meets() {
    let user = User::with_empty_servers(3, &options(Flavor::Redis7));
    user.cluster.skip_final_check("the servers form no cluster");
    for (server, slot) in user.cluster.servers.iter().zip(["1", "2", "2"]) {
        server.query(&["CLUSTER", "ADDSLOTS", slot]);
    }
    user.write_server_list(0);
    assert_contains(&user.run("apply -f cluster.toml --yes", 3), "cannot form one cluster: both own slot 2");
    assert!((0..3).all(|index| user.cluster.view(index).len() == 1));
}

#[test]
fn replacement_of_a_dead_primary_continues_without_its_state() {
    let mut user = User::with_cluster(3, 0, &quick_failures(Flavor::Redis7));
    user.kill_and_wait_for_failure(2);
    let surviving = user.list_stored_keys();
    let (seed, old, new) = (user.address(0), user.address(2), user.add_server());
    let replace = format!("apply --seed {seed} --add {new} --lost --drain {old} --yes --ack data-loss");
    let first = user.start(&format!("{replace} --slots-per-second 32"));
    let owns_slots = || user.cluster.primaries().iter().any(|(index, line)| *index == 3 && !line.slots.is_empty());
    until("the new server has its first slots", || if owns_slots() { Ok(()) } else { Err(first.text()) });
    drop(first);
    std::fs::remove_dir_all(user.state_dir()).unwrap();
    user.run(&replace, 0);
    user.assert_serves(&surviving);
}

#[test]
fn repair_warns_of_the_copies_that_an_interrupted_migrate_may_have_left() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    user.begin_moves(0, 1, 1);
    let view = user.cluster.servers[0].query(&["CLUSTER", "NODES"]).text();
    let slot = view.split_once('[').unwrap().1.split_once('-').unwrap().0;
    // This is how the source marks a slot after a `MIGRATE` with an unknown outcome.
    user.cluster.servers[0].query(&["CLUSTER", "SETSLOT", slot, "MIGRATING", &user.cluster.servers[2].id()]);
    let repair = format!("apply --seed {} --repair --yes", user.address(0));
    let output = user.run(&repair, 0);
    assert_contains(&output, &format!("slots {slot}: a MIGRATE to {} was interrupted", user.address(1)));
    user.assert_intact();
}

#[test]
fn check_fails_for_a_dead_replica_until_it_is_given_up() {
    let mut user = User::with_cluster(3, 1, &quick_failures(Flavor::Redis7));
    user.kill_and_wait_for_failure(5);
    let check = format!("check --seed {}", user.address(0));
    let give_up = format!("apply --seed {} --repair --lost --drain {}", user.address(0), user.address(5));
    assert_contains(&user.run(&check, 3), &give_up);
    user.run(&format!("{give_up} --yes"), 0);
    user.run(&check, 0);
}

#[test]
fn primary_whose_replica_has_taken_over_is_removed() {
    let mut user = User::with_cluster(3, 1, &quick_failures(Flavor::Redis7));
    user.cluster.wait_for_replication(2);
    user.kill_and_wait_for_failure(2);
    until("all nodes know the new primary", || {
        [0, 1, 3, 4, 5].into_iter().all(|index| user.layout(index)[0] == (0, 0)).then_some(())
    });
    user.run(&format!("apply --seed {} --lost --drain {} --yes", user.address(0), user.address(2)), 0);
    assert_eq!(user.cluster.view(0).len(), 5);
    user.assert_intact();
}

/// The primary has the lower ID, so it is removed while the servers still list the dead replica as following it.
#[test]
fn dead_primary_is_removed_together_with_a_dead_replica() {
    let mut options = quick_failures(Flavor::Redis7);
    options.extra_args.extend(["--cluster-replica-no-failover", "yes"].map(str::to_owned));
    let mut user = User::with_cluster(3, 2, &options);
    user.cluster.wait_for_replication(2);
    user.cluster.servers[8].kill_9();
    user.kill_and_wait_for_failure(2);
    let dead = format!("{} {}", user.address(2), user.address(8));
    user.run(&format!("apply --seed {} --repair --lost --drain {dead} --yes --ack stale-replica", user.address(0)), 0);
    assert_eq!(user.cluster.view(0).len(), 7);
    user.assert_intact();
}

#[test]
fn roll_that_would_lock_someone_out_restarts_nothing() {
    let access = Access { password: Some(PASSWORD.to_owned()), ..Access::default() };
    let user = User::with_cluster(3, 1, &Options { access, ..options(Flavor::Redis7) });
    user.cluster.servers[0].query(&["ACL", "SETUSER", "shop", "on", ">secret"]);
    user.cluster.servers[1].query(&["CONFIG", "SET", "masterauth", ""]);
    let seed = user.address(0);
    let mut roll = user.command(&format!("maintenance roll --seed {seed} --yes --exec"));
    for output in [user.run(&format!("check --seed {seed}"), 0), user.spawn(roll.arg("false {port}")).finish(8)] {
        assert_contains(&output, &format!("{} would refuse the ACL user \"shop\"", user.address(3)));
        assert_contains(&output, &format!("{} would refuse its former primary", user.address(4)));
    }
}

#[test]
fn check_warns_of_a_shard_on_one_of_several_hosts() {
    let extra_args = ["--protected-mode", "no"].map(str::to_owned).to_vec();
    let mut user = User::with_empty_servers(4, &Options { extra_args, ..options(Flavor::Redis7) });
    let apart = &mut user.cluster.servers[3];
    apart.kill_9();
    apart.ip = Ipv4Addr::new(127, 0, 0, 2);
    apart.restart();
    let [first, second, near, far] = [0, 1, 2, 3].map(|index| user.address(index));
    user.write_file(&format!("[[shard]]\nnodes = {:?}\n[[shard]]\nnodes = {:?}\n", [&first, &near], [second, far]));
    user.run("apply -f cluster.toml --yes", 8);
    user.run("apply -f cluster.toml --yes --ack host-single", 0);
    let output = user.run(&format!("check --seed {first}"), 0);
    assert!(output.contains(&format!("host-single: no replica on another host could replace {first}\n")), "{output}");
}
