//! Servers that take the place of others.

use super::*;

#[test]
fn only_node_of_a_shard_is_replaced_and_does_not_return() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let old = user.address(2);
    let new = user.add_server();
    let replace = format!("apply --seed {} --add {new},replica-of={old} --drain {old} --yes", user.address(0));
    user.run_until_killed(&replace, "before-replicate:1");
    assert_contains(&user.run(&replace, 0), "3 shards and 3 nodes");
    assert_contains(&user.run(&format!("{replace} --detailed-exitcode"), 0), "No changes");
    assert_removed(&user.cluster.servers[2]);
    assert_eq!(user.layout(3), [(5461, 0), (5461, 0), (5462, 0)]);
    user.assert_intact();
}

#[test]
fn replacement_loses_no_published_message_and_stops_the_old_server() {
    // Spare replicas and a second replica in the shard make the plan depend on the news of roles.
    let mut user = User::with_cluster(3, 2, &Options { node_timeout_ms: 15_000, ..options(Flavor::Redis7) });
    let (old, new) = (user.address(0), user.add_server());
    let staying = &user.cluster.servers[1..9];
    let connect = || staying.iter().map(|server| server.connect().unwrap()).collect::<Vec<_>>();
    let (mut publishers, mut subscribers) = (connect(), connect());
    for subscriber in &mut subscribers {
        subscriber.call(&["SUBSCRIBE", "news"]).unwrap();
    }
    let replace = format!("apply --seed {} --add {new},replica-of={old} --drain {old} --yes", user.address(1));
    let stop = format!("{replace} --shutdown");
    assert_contains(&user.run(&format!("{stop} --dry-run"), 0), "reset, remove and stop");
    let mut run = user.spawn(user.command(&stop).env("SLOTKEEPER_FAILPOINT", "before-forget:1:die"));
    while run.child.try_wait().unwrap().is_none() {
        for publisher in &mut publishers {
            publisher.call(&["PUBLISH", "news", "x"]).unwrap();
            for subscriber in &mut subscribers {
                subscriber.receive().expect("every message arrives");
            }
        }
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    assert_removed(&user.cluster.servers[0]);
    user.run(&replace, 3);
    user.run(&stop, 0);
    assert!(user.cluster.servers[0].connect().is_err());
    user.cluster.servers[0].kill_9();
    user.run(&format!("{stop} --detailed-exitcode"), 0);
}

#[test]
fn shorter_list_turns_a_primary_into_a_replica() {
    // As after `redis-cli --cluster create`, the first four servers are the primaries.
    let user = User::with_cluster(4, 1, &options(Flavor::Redis7));
    let nodes: Vec<String> = (0..6).map(|index| user.address(index)).collect();
    user.write_file(&format!("nodes = {nodes:?}\nreplicas = 1\n"));
    assert_contains(&user.run("apply -f cluster.toml --yes", 3), "`prune`");
    let apply = "apply -f cluster.toml --prune --yes --detailed-exitcode";
    assert_contains(&user.run(&format!("{apply} --dry-run"), 10), "this takes two plans");
    assert_contains(&user.run(apply, 10), "3 shards and 6 nodes");
    assert_eq!(user.layout(0), [(5461, 1), (5461, 1), (5462, 1)]);
    user.cluster.servers[6..].iter().for_each(assert_removed);
    user.assert_intact();
    user.run(apply, 0);
}

#[test]
fn replica_that_moves_away_is_not_promoted() {
    let user = User::with_cluster(3, 2, &options(Flavor::Redis7));
    for (staying, moving) in [(3, 6), (6, 3)] {
        let shard = |members: &[usize]| {
            format!("[[shard]]\nnodes = {:?}\n", members.iter().map(|index| user.address(*index)).collect::<Vec<_>>())
        };
        user.write_file(&[shard(&[staying]), shard(&[1, 4, 7, moving]), shard(&[2, 5, 8])].concat());
        let plan = user.run("apply -f cluster.toml --prune --dry-run", 0);
        assert_contains(&plan, &format!("{} in place of {}", user.address(staying), user.address(0)));
    }
}

#[test]
fn primary_with_a_disk_error_hands_over_before_its_replacement_joins() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let (old, new) = (user.address(0), user.add_server());
    let sick = &user.cluster.servers[0];
    drop(std::fs::remove_file(sick.dir.join("dump.rdb")));
    std::fs::create_dir(sick.dir.join("dump.rdb")).unwrap();
    sick.query(&["CONFIG", "SET", "save", "100000 1"]);
    sick.query(&["BGSAVE"]);
    until("the save fails", || sick.query(&["INFO"]).text().contains("rdb_last_bgsave_status:err").then_some(()));
    let add = format!("apply --seed {} --add {new},replica-of={old} --yes", user.address(1));
    assert_contains(&user.run(&add, 3), "writable");

    let run = user.start(&format!("{add} --drain {old}"));
    // The first write that reaches the demoted server makes it exit. The key is in slot 2592.
    let successor = &user.cluster.servers[3];
    until("the replica takes over", || successor.query(&["INFO"]).text().contains("role:master").then_some(()));
    successor.query(&["SET", "key:0", "0"]);
    run.finish(0);
    user.cluster.servers[0].kill_9();
    assert_eq!(user.layout(3), [(5461, 1), (5461, 1), (5462, 1)]);
    user.assert_intact();
}
