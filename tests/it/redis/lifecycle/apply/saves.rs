//! The moved keys are on the targets' disks before a source is erased or a plan ends.

use super::*;

const SNAPSHOTS: &str = "--save 3600 1";

fn options_with(flavor: Flavor, arguments: &str) -> Options {
    let mut options = options(flavor);
    // `''` stands for an empty argument.
    options.extra_args.extend(arguments.split_whitespace().map(|word| word.replace("''", "")));
    options
}

/// Starts three shards whose servers have all keys in their snapshots.
fn start_saved(flavor: Flavor, replicas: usize, arguments: &str) -> User {
    let user = User::with_cluster(3, replicas, &options_with(flavor, &format!("{SNAPSHOTS} {arguments}")));
    for server in &user.cluster.servers {
        server.query(&["SAVE"]);
    }
    user
}

fn drain_last_shard(user: &User) -> String {
    format!("apply --seed {} --drain-shard {} --yes", user.address(0), user.address(2))
}

/// Asserts that no key is lost if all servers die at once.
fn assert_on_disk(user: &mut User) {
    user.cluster.servers.iter_mut().filter(|server| server.is_running()).for_each(Server::kill_9);
    user.cluster.servers.iter_mut().for_each(Server::restart);
    user.assert_intact();
}

fn assert_not_reset(server: &Server) {
    assert!(server.query(&["CLUSTER", "NODES"]).text().lines().count() > 1, "the source was reset");
}

fn count_in_logs(servers: &[Server], line: &str) -> Vec<usize> {
    servers.iter().map(|server| server.log_text().matches(line).count()).collect()
}

fn count_snapshots(servers: &[Server]) -> Vec<usize> {
    count_in_logs(servers, "Background saving started")
}

/// Makes the server's snapshots fail, until the returned directory is removed.
fn spoil_snapshots(server: &Server) -> PathBuf {
    let path = server.dir.join("dump.rdb");
    std::fs::remove_file(&path).unwrap();
    std::fs::create_dir(&path).unwrap();
    path
}

/// A background save that does not end before this is dropped.
struct StoppedSave {
    pid: String,
}

impl StoppedSave {
    fn start(server: &Server) -> Self {
        server.query(&["CONFIG", "SET", "rdb-key-save-delay", "5000"]);
        server.query(&["BGSAVE"]);
        server.query(&["CONFIG", "SET", "rdb-key-save-delay", "0"]);
        let pid = group::word_after(&server.log_text(), "Background saving started by pid ");
        assert!(Command::new("kill").args(["-s", "STOP", &pid]).status().unwrap().success());
        Self { pid }
    }
}

impl Drop for StoppedSave {
    fn drop(&mut self) {
        drop(Command::new("kill").args(["-s", "CONT", &self.pid]).status());
    }
}

fn drain_and_add(mut user: User) {
    user.run(&drain_last_shard(&user), 0);
    // An emptied source can become a replica, for which Redis 6.2 writes a snapshot too.
    let for_replicas = count_in_logs(&user.cluster.servers[..2], "Starting BGSAVE for SYNC with target: disk");
    assert_eq!(count_snapshots(&user.cluster.servers[..2]), [1 + for_replicas[0], 1 + for_replicas[1]]);
    assert_on_disk(&mut user);

    let before = count_snapshots(&user.cluster.servers[..2]);
    let new = user.add_server();
    user.run(&format!("apply --seed {} --add {new} --yes", user.address(0)), 0);
    assert_eq!(count_snapshots(&user.cluster.servers[..2]), before, "the sources are left alone");
    assert_eq!(count_snapshots(&user.cluster.servers[3..]), [1]);
    // The next snapshot of a source no longer has the moved keys.
    for source in &user.cluster.servers[..2] {
        source.query(&["SAVE"]);
    }
    assert_on_disk(&mut user);
}

async fn each_target_writes_one_snapshot(flavor: Flavor) {
    drain_and_add(start_saved(flavor, 0, ""));
}
test_on!(each_target_writes_one_snapshot: redis7, valkey; matrix: redis8);

#[test]
#[ignore = "needs Redis 6.2"]
fn each_target_writes_one_snapshot_on_redis6() {
    let binary = std::env::var_os("SLOTKEEPER_TEST_REDIS6").expect("SLOTKEEPER_TEST_REDIS6 is set").into();
    let options = Options { binary, default_bus_port: true, ..options_with(Flavor::Redis7, SNAPSHOTS) };
    let user = User::with_empty_servers(3, &options);
    user.write_file(&format!("nodes = {:?}\nreplicas = 0\n", [0, 1, 2].map(|index| user.address(index))));
    user.run("apply -f cluster.toml --yes", 0);
    user.write_keys();
    drain_and_add(user);
}

async fn only_a_log_without_fsync_is_rewritten(flavor: Flavor) {
    for (appendfsync, rewrites) in [("always", 0), ("everysec", 0), ("no", 1)] {
        let arguments = format!("{SNAPSHOTS} --appendonly yes --appendfsync {appendfsync}");
        let mut user = User::with_cluster(3, 0, &options_with(flavor, &arguments));
        user.run(&drain_last_shard(&user), 0);
        let targets = &user.cluster.servers[..2];
        assert_eq!(count_in_logs(targets, "Background AOF rewrite finished successfully"), [rewrites; 2]);
        assert_eq!(count_snapshots(targets), [0, 0], "{appendfsync}");
        assert_on_disk(&mut user);
    }
}
test_on!(only_a_log_without_fsync_is_rewritten: redis7; matrix: redis8, valkey);

async fn only_servers_with_persistence_write_a_file(flavor: Flavor) {
    for arguments in ["", "--rename-command CONFIG ''"] {
        let user = User::with_cluster(3, 1, &options_with(flavor, arguments));
        let servers = &user.cluster.servers;
        let is_hidden = !arguments.is_empty();
        if !is_hidden {
            servers[3].query(&["CONFIG", "SET", "save", "3600 1"]);
        }
        let output = user.run(&drain_last_shard(&user), 0);
        assert_eq!(output.contains("hides whether it has persistence"), is_hidden, "{output}");
        assert!(servers[..2].iter().all(|target| !target.dir.join("dump.rdb").exists()));
        assert_eq!(count_snapshots(&servers[3..5]), [usize::from(!is_hidden), 0]);
    }
}
test_on!(only_servers_with_persistence_write_a_file: redis7; matrix: redis8, valkey);

#[test]
fn targets_save_without_config_and_bgsave() {
    let mut user = start_saved(Flavor::Redis7, 0, "--rename-command CONFIG '' --rename-command BGSAVE ''");
    user.run(&drain_last_shard(&user), 0);
    assert_on_disk(&mut user);
}

/// The second run is a new leader, which has not seen when the snapshot began.
async fn snapshot_from_before_the_last_key_does_not_count(flavor: Flavor) {
    let mut user = start_saved(flavor, 0, "");
    let outdated = StoppedSave::start(&user.cluster.servers[0]);
    let waiting = format!("{} is writing its keys to disk", user.address(0));
    user.start(&drain_last_shard(&user)).wait_for(&waiting);
    let run = user.start(&drain_last_shard(&user));
    until("the second run waits too", || run.text().matches(&waiting).count() > 1);
    assert_not_reset(&user.cluster.servers[2]);
    drop(outdated);
    run.finish(0);
    assert_eq!(count_snapshots(&user.cluster.servers[..2]), [2, 1]);
    assert_on_disk(&mut user);
}
test_on!(snapshot_from_before_the_last_key_does_not_count: redis7; matrix: redis8, valkey);

#[test]
fn failing_save_keeps_the_source_until_the_disk_works() {
    let mut user = start_saved(Flavor::Redis7, 0, "");
    let obstacle = spoil_snapshots(&user.cluster.servers[1]);
    let run = user.start(&drain_last_shard(&user));
    run.wait_for(&format!("{} fails to write its keys to disk", user.address(1)));
    assert_not_reset(&user.cluster.servers[2]);
    std::fs::remove_dir(obstacle).unwrap();
    run.finish(0);
    assert_on_disk(&mut user);
}

#[test]
fn abort_gives_up_a_failing_save_and_the_drain_can_be_repeated() {
    let user = start_saved(Flavor::Redis7, 0, "--stop-writes-on-bgsave-error no");
    spoil_snapshots(&user.cluster.servers[1]);
    let drain = drain_last_shard(&user);
    let run = user.start(&drain);
    run.wait_for("fails to write its keys to disk");
    run.signal("INT");
    run.finish(130);
    assert_contains(&user.run(&format!("{drain} --abort"), 0), "a restart may lose keys");
    assert_not_reset(&user.cluster.servers[2]);

    // This plan moves no key, and so does not know the targets.
    let before = count_snapshots(&user.cluster.servers[..1])[0];
    assert_contains(&user.run(&drain, 0), "a restart may lose keys");
    assert_eq!(count_snapshots(&user.cluster.servers[..1]), [before + 1]);
    assert_removed(&user.cluster.servers[2]);
    user.assert_intact();
}

/// Release 0.3.0 documented a user that may run `SAVE`, but not `BGSAVE`.
#[test]
fn user_without_bgsave_blocks_only_a_small_target() {
    let mut user = start_saved(Flavor::Redis7, 0, "");
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/how-to/adopt.md")).unwrap();
    let rule = page.lines().find(|line| line.starts_with("ACL SETUSER slotkeeper ")).unwrap();
    for server in &user.cluster.servers {
        server.query(&rule.split(' ').chain(["-bgsave"]).collect::<Vec<_>>());
    }
    // The key is in slot 3300.
    let large = &user.cluster.servers[0];
    large.query(&["SETRANGE", "b", "70000000", "x"]);
    let run = user.start(&format!("{} --user slotkeeper -a PASSWORD", drain_last_shard(&user)));
    run.wait_for(&format!("{} has keys that are not on disk, and refuses BGSAVE", user.address(0)));
    until("the small target saves", || count_in_logs(&user.cluster.servers[..2], "DB saved on disk") == [1, 2]);
    assert_not_reset(&user.cluster.servers[2]);
    large.query(&["DEL", "b"]);
    large.query(&["BGSAVE", "SCHEDULE"]);
    run.finish(0);
    assert_on_disk(&mut user);
}

#[test]
fn target_that_has_failed_over_saves_on_its_new_primary() {
    let user = start_saved(Flavor::Redis7, 1, "--stop-writes-on-bgsave-error no");
    let servers = &user.cluster.servers;
    let obstacle = spoil_snapshots(&servers[1]);
    let run = user.start(&drain_last_shard(&user));
    run.wait_for("fails to write its keys to disk");
    until("the other target has saved", || count_in_logs(&servers[..1], "Background saving terminated") == [1]);
    servers[3].query(&["CLUSTER", "FAILOVER"]);
    until("the new primary saves", || count_snapshots(&servers[3..4]) == [1]);
    std::fs::remove_dir(obstacle).unwrap();
    run.finish(0);
    user.assert_intact();
}

async fn rollback_saves_before_the_new_server_is_reset(flavor: Flavor) {
    let mut user = start_saved(flavor, 0, "");
    let add = format!("apply --seed {} --add {} --yes", user.address(0), user.add_server());
    let run = user.start(&format!("{add} --slots-per-second 300 --slots-per-move 32"));
    until("keys have moved", || user.cluster.servers[3].query(&["DBSIZE"]).number() > 30);
    run.signal("INT");
    run.finish(130);
    for server in &user.cluster.servers {
        server.query(&["SAVE"]);
    }
    user.run(&format!("{add} --rollback"), 0);
    assert_removed(&user.cluster.servers[3]);
    assert_on_disk(&mut user);
}
test_on!(rollback_saves_before_the_new_server_is_reset: redis7; matrix: redis8, valkey);

#[test]
fn repair_saves_the_keys_that_it_has_moved() {
    // A half-moved slot gets an arrival, and stray keys get none.
    for is_half_moved in [true, false] {
        let mut user = start_saved(Flavor::Redis7, 0, "");
        let [owner, other, _] = user.cluster.servers.as_slice() else { unreachable!() };
        // `key:0` is in this slot.
        other.query(&["CLUSTER", "SETSLOT", "2592", "IMPORTING", &owner.id()]);
        owner.query(&["CLUSTER", "SETSLOT", "2592", "MIGRATING", &other.id()]);
        owner.query(&["MIGRATE", "127.0.0.1", &other.port.to_string(), "key:0", "0", "5000"]);
        for server in [owner, other] {
            if !is_half_moved {
                server.query(&["CLUSTER", "SETSLOT", "2592", "STABLE"]);
            }
            server.query(&["SAVE"]);
        }
        user.run(&format!("apply --seed {} --repair --yes --ack stray-keys", user.address(0)), 0);
        other.query(&["SAVE"]);
        assert_on_disk(&mut user);
    }
}

#[test]
fn promoted_replica_saves_before_its_former_primary_is_erased() {
    for is_one_plan in [true, false] {
        let mut user = User::with_cluster(3, 1, &options_with(Flavor::Redis7, SNAPSHOTS));
        // The files of the replicas are from their first synchronization, and have no keys.
        for primary in &user.cluster.servers[..3] {
            primary.query(&["SAVE"]);
        }
        let (seed, former) = (user.address(0), user.address(2));
        let drain = format!("apply --seed {seed} --drain {former} --yes --ack single-node-shard");
        if !is_one_plan {
            user.run(&format!("{drain} --keep"), 0);
        }
        user.run(&drain, 0);
        assert_on_disk(&mut user);
    }
}
