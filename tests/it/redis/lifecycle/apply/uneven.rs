//! Requests on a cluster that is uneven on purpose.

use super::*;

#[test]
fn uneven_cluster_keeps_its_slots_until_a_rebalance() {
    let mut user = User::with_empty_servers(3, &options(Flavor::Redis7));
    let [seed, small, third] = [0, 1, 2].map(|index| user.address(index));
    let table = |address, weight| format!("[[shard]]\nnodes = ['{address}']\nweight = {weight}\n");
    user.write_file(&[table(&seed, 12), table(&small, 10), table(&third, 10)].concat());
    user.run("apply -f cluster.toml --yes --state-dir elsewhere", 0);
    user.write_keys();

    user.write_file(&user.run(&format!("cluster export -q --seed {seed}"), 0));
    assert_contains(&user.run("apply -f cluster.toml --yes --detailed-exitcode", 0), "682 slots above its share");
    let replica = user.add_server();
    let add = format!("apply --seed {seed} --add {replica},replica-of={small} --yes --detailed-exitcode");
    let output = user.run(&add, 10);
    assert!(!output.contains("off-balance"), "the plan moves no slot:\n{output}");
    user.run(&format!("{add} --state-dir empty"), 0);
    user.run(&format!("apply --seed {seed} --add {third} --yes --detailed-exitcode --state-dir unused"), 0);
    assert_eq!(user.layout(0), [(5120, 0), (5120, 1), (6144, 0)]);

    let new = user.add_server();
    for rest in ["--rebalance=keys".to_owned(), format!("--rebalance=memory --add {new}")] {
        user.run(&format!("apply --seed {seed} {rest} --dry-run --detailed-exitcode"), 10);
    }
    user.run("apply -f cluster.toml --rebalance --yes", 0);
    assert_eq!(user.layout(0), [(5461, 0), (5461, 1), (5462, 0)]);
    user.assert_intact();
}

#[test]
fn retry_without_state_fills_only_the_shard_that_was_being_added() {
    let mut user = User::with_empty_servers(3, &options(Flavor::Redis7));
    let [seed, small, third] = [0, 1, 2].map(|index| user.address(index));
    let table = |address, weight| format!("[[shard]]\nnodes = ['{address}']\nweight = {weight}\n");
    user.write_file(&[table(&seed, 15), table(&small, 2), table(&third, 15)].concat());
    user.run("apply -f cluster.toml --yes --state-dir elsewhere", 0);
    user.write_keys();

    let new = user.add_server();
    user.write_file(&[&seed, &small, &third, &new].map(|address| table(address, 1)).concat());
    user.kill_and_lose_state("apply -f cluster.toml --yes", "after-drain:3");
    // A restart has this effect too.
    user.cluster.servers[3].query(&["SCRIPT", "FLUSH"]);
    user.run("apply -f cluster.toml --yes", 0);
    assert_eq!(user.layout(0), [(1024, 0), (4096, 0), (5632, 0), (5632, 0)]);
    user.run("apply -f cluster.toml --yes --detailed-exitcode --state-dir empty", 0);
    user.assert_intact();
}

#[test]
fn replacement_takes_only_the_drained_slots_although_it_loses_its_state() {
    let mut user = User::with_empty_servers(3, &options(Flavor::Redis7));
    let [seed, small, old] = [0, 1, 2].map(|index| user.address(index));
    let table = |address, weight| format!("[[shard]]\nnodes = ['{address}']\nweight = {weight}\n");
    user.write_file(&[table(&seed, 27), table(&small, 1), table(&old, 4)].concat());
    user.run("apply -f cluster.toml --yes --state-dir elsewhere", 0);
    user.write_keys();

    let new = user.add_server();
    let replace = format!("apply --seed {seed} --add {new} --drain {old} --yes");
    for failpoint in ["after-drain:12", "before-forget"] {
        user.kill_and_lose_state(&replace, failpoint);
    }
    user.run(&replace, 0);
    assert_eq!(user.layout(0), [(512, 0), (2048, 0), (13824, 0)]);
    user.assert_intact();
}

#[test]
fn named_slots_get_a_shard_of_their_own() {
    let mut user = User::with_cluster(2, 0, &options(Flavor::Redis7));
    let (seed, new) = (user.address(0), user.add_server());
    let apply = format!("apply --seed {seed} --yes --detailed-exitcode");
    let isolate = format!("{apply} --add {new} --move-slots 866,9000-9009 --to {new}");
    user.run_until_killed(&isolate, "after-drain");
    user.run(&format!("{apply} --add {new} --move-slots 867 --to {new}"), 3);
    user.run(&isolate, 10);
    user.run(&isolate, 0);
    user.run(&format!("{isolate} --state-dir empty"), 0);
    user.run(&format!("{apply} --add {new}"), 0);
    assert_eq!(user.layout(0), [(11, 0), (8182, 0), (8191, 0)]);

    user.run(&format!("{apply} --move-slots 16384 --to {seed}"), 2);
    user.run(&format!("{apply} --move-slots 9000-9009 --to {seed}"), 10);
    let nodes = user.cluster.servers[2].query(&["CLUSTER", "NODES"]).text();
    assert!(nodes.lines().any(|line| line.contains("myself") && line.ends_with("connected 866")), "{nodes}");
    user.assert_intact();
}
