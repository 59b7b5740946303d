//! Plain lists of servers on several hosts.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use super::*;

impl User {
    /// Starts two servers on each host, and forms `shards` of them. Returns the output of `apply` too.
    fn with_hosts(shards: &[[usize; 2]], flags: &str) -> (Self, String) {
        let mut options = options(Flavor::Redis7);
        options.extra_args.extend(["--protected-mode", "no"].map(str::to_owned));
        let mut user = Self::with_empty_servers(2 * shards.len(), &options);
        for (index, server) in (0..).zip(&mut user.cluster.servers) {
            server.kill_9();
            server.ip = Ipv4Addr::new(127, 0, 0, 1 + index / 2);
            server.restart();
        }
        let entry = |shard: &[usize; 2]| format!("[[shard]]\nnodes = {:?}\n", shard.map(|index| user.address(index)));
        user.write_file(&shards.iter().map(entry).collect::<String>());
        let output = user.run(&format!("apply -f cluster.toml --yes {flags}"), 0);
        user.write_keys();
        (user, output)
    }
}

#[test]
fn list_separates_copies_and_primaries_that_share_a_host() {
    let (user, created) = User::with_hosts(&[[0, 1], [2, 4], [3, 5]], "--ack host-single");
    assert_contains(&created, "primaries-concentrated");
    let nodes: Vec<String> = (0..6).map(|index| user.address(index)).collect();
    user.write_file(&format!("nodes = {nodes:?}\nreplicas = 1\n"));
    assert_contains(&user.run("apply -f cluster.toml --yes", 0), "temporarily-unreplicated");
    let mut primary_hosts = Vec::new();
    for server in &user.cluster.servers {
        let info = server.query(&["INFO", "replication"]).text();
        assert!(!info.contains(&format!("master_host:{}", server.ip)), "{info}");
        if info.contains("role:master") {
            primary_hosts.push(server.ip.octets()[3]);
        }
    }
    assert_eq!(primary_hosts, [1, 2, 3]);
    user.assert_intact();
    user.run("apply -f cluster.toml --dry-run --detailed-exitcode", 0);
}

#[test]
fn new_cluster_that_cannot_survive_a_zone_gets_a_warning() {
    let user = User::with_empty_servers(6, &options(Flavor::Redis7));
    user.cluster.skip_final_check("dry runs create no cluster");
    let names: Vec<String> = (0..6).map(|index| user.address(index)).collect();
    let mut file = String::new();
    for shard in names.chunks(2) {
        writeln!(file, "[[shard]]\nnodes = {shard:?}").unwrap();
    }
    // Each text has the zone of each server.
    for (zones, is_concentrated, is_single) in
        [("abbcca", false, false), ("abbaab", true, false), ("aabaca", false, true)]
    {
        let mut text = format!("{file}[zones]\n");
        for zone in ['a', 'b', 'c'].into_iter().filter(|zone| zones.contains(*zone)) {
            let members: Vec<_> = zones.match_indices(zone).map(|(index, _)| &names[index]).collect();
            writeln!(text, "{zone} = {members:?}").unwrap();
        }
        user.write_file(&text);
        let output = user.run("apply -f cluster.toml --dry-run", 0);
        let found = (output.contains("primaries-concentrated"), output.contains("zone-single"));
        assert_eq!(found, (is_concentrated, is_single), "{zones}: {output}");
    }
}
