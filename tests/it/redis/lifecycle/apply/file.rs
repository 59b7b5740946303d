//! `apply -f` and `cluster export`.

use super::*;

#[test]
fn exported_file_describes_the_cluster_whatever_its_roles() {
    let mut user = User::with_cluster(3, 1, &options(Flavor::Redis7));
    let export = format!("cluster export -q --seed {}", user.address(0));
    let exported = user.run(&export, 0);
    user.write_file(&exported);
    let apply = "apply -f cluster.toml --yes --detailed-exitcode";
    user.run(&format!("{apply} --prune"), 0);
    user.cluster.servers[3].query(&["CLUSTER", "FAILOVER"]);
    until("the replica is promoted", || user.cluster.primaries().iter().any(|(index, _)| *index == 3).then_some(()));
    user.cluster.wait_for_agreement();
    user.run(&format!("{apply} --prune"), 0);
    assert_eq!(user.run(&export, 0), exported);

    // The file names the servers differently than they name each other, and begins with one that is new.
    user.add_server();
    let names: Vec<String> = user.cluster.servers.iter().map(|server| format!("localhost:{}", server.port)).collect();
    let shard = |members: &[usize], rest: &str| {
        let nodes: Vec<&String> = members.iter().map(|index| &names[*index]).collect();
        format!("[[shard]]\nnodes = {nodes:?}\n{rest}\n")
    };
    let zones = format!("[zones]\neast = [{:?}]\n", names[0]);
    let file = shard(&[6, 0], "weight = 2") + &shard(&[1], "") + &shard(&[2, 5, 4], "") + &zones;

    user.write_file(&file.replace(&names[2], "no-such-host.invalid:6379"));
    assert_contains(&user.run(&format!("{apply} --prune"), 6), "cannot resolve no-such-host.invalid:6379");
    user.write_file(&file.replace("weight", "wieght"));
    assert_contains(&user.run(&format!("{apply} --prune"), 2), "cluster.toml:3: unknown field `wieght`");
    assert_eq!(user.run(&export, 0), exported);

    user.write_file(&file);
    let markdown = user.run("apply -f cluster.toml --dry-run -q -o markdown", 0);
    assert!(markdown.contains("\n| Shard | Weight |") && markdown.contains("only --prune"), "{markdown}");
    assert_contains(&user.run(apply, 8), "--ack single-node-shard");
    let output = user.run(&format!("{apply} --ack single-node-shard"), 10);
    assert_contains(&output, &format!("the file does not list {}", user.address(3)));
    user.cluster.wait_for_agreement();
    assert_eq!(user.layout(0), [(4096, 0), (4096, 2), (8192, 2)]);

    // The unlisted node is a primary, so a replica takes over.
    assert_contains(&user.run(&format!("{apply} --prune"), 10), &format!("in place of {}", user.address(3)));
    assert_removed(&user.cluster.servers[3]);
    until("the roles are known", || (user.layout(0) == [(4096, 0), (4096, 2), (8192, 1)]).then_some(()));
    user.run(&format!("{apply} --prune"), 0);
    user.assert_intact();

    // The state keeps what the servers do not know.
    user.run(&format!("apply --seed {} --detailed-exitcode", user.address(1)), 0);
    let exported = user.run(&export, 0);
    assert!(exported.contains("weight = 2") && exported.contains("\"east\" = ["), "{exported}");
}

#[test]
fn interrupted_creation_continues_and_reset_servers_form_a_new_cluster() {
    let user = User::with_empty_servers(3, &options(Flavor::Redis7));
    let nodes: Vec<String> = (0..3).map(|index| user.address(index)).collect();
    user.write_file(&format!("nodes = {nodes:?}\nreplicas = 0\n"));
    user.run_until_killed("apply -f cluster.toml --yes", "before-meet:2");
    assert_contains(&user.run("apply -f cluster.toml --yes", 0), "A rollout is unfinished");
    assert_eq!(user.layout(0), [(5461, 0), (5461, 0), (5462, 0)]);

    // A soft reset keeps the node IDs.
    until("the servers have forgotten each other", || {
        user.cluster.servers.iter().for_each(|server| drop(server.query(&["CLUSTER", "RESET", "SOFT"])));
        (0..3).all(|index| user.layout(index) == [(0, 0)]).then_some(())
    });
    user.run(&format!("apply --seed {} --add {} {} --yes", nodes[0], nodes[1], nodes[2]), 3);
    assert_eq!(user.layout(0), [(0, 0)], "only a file creates a cluster");
    user.run("apply -f cluster.toml --yes", 0);
    assert_eq!(user.layout(0), [(5461, 0), (5461, 0), (5462, 0)]);
}
