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
fn shorter_list_turns_a_primary_into_a_replica() {
    // As after `redis-cli --cluster create`, the first four servers are the primaries.
    let user = User::with_cluster(4, 1, &options(Flavor::Redis7));
    let nodes: Vec<String> = (0..6).map(|index| user.address(index)).collect();
    user.write_file(&format!("nodes = {nodes:?}\nreplicas = 1\n"));
    assert_contains(&user.run("apply -f cluster.toml --yes", 3), "the option `prune`");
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
