//! Servers that need a replica to accept writes, or that the user reaches at another address than their peers do.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;

use slotkeeper_test_support::{Flavor, free_port, test_on};

use super::{User, assert_contains, options};
use crate::redis::resp::Reply;

const LIBRARY: &str = "#!lua name=greeting\nredis.register_function('greet', function() return 'hello' end)";

async fn shard_that_needs_a_replica_joins_with_it(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &options(flavor));
    for server in &user.cluster.servers {
        server.query(&["FUNCTION", "LOAD", LIBRARY]);
    }
    let (primary, replica) = (user.add_server(), user.add_server());
    let seed = user.address(0);
    let line = format!("apply --seed {seed} --add {primary},weight=1 --add {replica},replica-of={primary} --yes");
    user.cluster.servers[3].query(&["CONFIG", "SET", "min-replicas-to-write", "2"]);
    assert_contains(&user.run(&line, 3), "rejects writes");
    user.cluster.servers[3].query(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    user.run(&line, 0);
    user.assert_intact();
    assert!(user.cluster.servers[4].query(&["DBSIZE"]).number() > 0);
    assert_eq!(user.cluster.servers[3].query(&["FCALL", "greet", "0"]).text(), "hello");
}
test_on!(shard_that_needs_a_replica_joins_with_it: redis7, redis8; matrix: valkey);

#[test]
fn replica_is_drained_only_if_its_shard_still_accepts_writes() {
    // The slot of this key belongs to the first shard.
    const KEY: &str = "key:0";
    let user = User::with_cluster(3, 2, &options(Flavor::Redis7));
    let primary = &user.cluster.servers[0];
    let is_its_replica = |index: &usize| {
        let view = user.cluster.view(0);
        let id = user.cluster.servers[*index].id();
        view.iter().any(|line| line.id == id && line.primary == Some(primary.id()))
    };
    let replica = (3..9).find(is_its_replica).unwrap();
    let line = format!("apply --seed {} --drain {} --yes", user.address(0), user.address(replica));

    primary.query(&["CONFIG", "SET", "min-replicas-to-write", "2"]);
    assert_contains(&user.run(&line, 3), "would reject writes");
    assert_eq!(primary.query(&["SET", KEY, "0"]).text(), "OK");

    primary.query(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    user.run(&line, 0);
    assert_eq!(user.cluster.view(0).len(), 8);
    assert_eq!(primary.query(&["SET", KEY, "0"]).text(), "OK");
}

/// Forwards a port of `ip` to the client port of `server`, but not to its cluster bus.
fn publish(ip: IpAddr, server: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let published = listener.local_addr().unwrap();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(server) else { return };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                to.set_nodelay(true).unwrap();
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    published
}

#[test]
fn peers_use_the_address_that_a_server_announces() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    user.add_server();
    let (source, new) = (&user.cluster.servers[0], &user.cluster.servers[3]);
    new.query(&["CONFIG", "SET", "cluster-announce-ip", &new.ip.to_string()]);
    source.query(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "1000000"]);
    let published = publish(IpAddr::from([127, 0, 0, 77]), new.address());
    user.run(&format!("apply --seed {} --add {published},weight=1 --yes", user.address(0)), 0);
    user.assert_intact();
    let entries = source.query(&["SLOWLOG", "GET", "-1"]).array().into_iter();
    let commands = entries.map(|entry| entry.array().remove(3).array().into_iter().take(3).map(Reply::text));
    let mut destinations: Vec<Vec<String>> = commands.map(Iterator::collect).collect();
    // The probe for writes names port 0.
    destinations.retain(|words| words[0] == "MIGRATE" && words[2] != "0");
    destinations.dedup();
    assert_eq!(destinations, [["MIGRATE".to_owned(), new.ip.to_string(), new.port.to_string()]]);
}

/// Clients are redirected to the announced port, so a wrong one would make every moved slot unavailable.
async fn server_joins_only_if_its_announced_port_leads_to_it(flavor: Flavor) {
    let mut user = User::with_cluster(3, 0, &options(flavor));
    let address = user.add_server();
    let (member, new) = (&user.cluster.servers[0], &user.cluster.servers[3]);
    let announce = |port: u16| new.query(&["CONFIG", "SET", "cluster-announce-port", &port.to_string()]);
    let ip = new.address().ip();
    let seed = user.address(0);
    let add_shard = format!("apply --seed {seed} --add {address},weight=1 --yes");
    let add_replica = format!("apply --seed {seed} --add {address},replica-of={seed} --yes");

    let closed_port = free_port();
    let port_of_member = publish(ip, member.address()).port();
    for port in [closed_port, port_of_member] {
        announce(port);
        for line in [&add_shard, &add_replica] {
            assert_contains(&user.run(line, 3), &format!("{ip}:{port}"));
            assert_eq!(user.cluster.view(0).len(), 3, "the server must not have joined");
        }
    }

    announce(publish(ip, new.address()).port());
    user.run(&add_shard, 0);
    assert_eq!(user.layout(0), [(4096, 0); 4]);
    user.assert_intact();
}
test_on!(server_joins_only_if_its_announced_port_leads_to_it: redis7; matrix: redis8, valkey);
