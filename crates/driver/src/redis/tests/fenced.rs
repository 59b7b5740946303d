//! Leases and per-term ACL users prevent a deposed leader from adding or removing nodes.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use slotkeeper_core::domain::{Address, ClusterName, Node, NodeState};

use super::fixture::{Cluster, Server, driver, topology_from};
use super::forbidden_commands::parse;
use crate::nodes::{Candidate, LeaseGuard, NodesError};
use crate::redis::{Credentials, Failpoints, Redis, Secret, Settings};
use crate::{Driver as _, Lease};

fn address(server: &Server) -> Address {
    format!("127.0.0.1:{}", server.port).parse().unwrap()
}

fn lease_guard(cluster: &Cluster, lease: Lease) -> LeaseGuard {
    LeaseGuard { cluster: cluster.name.clone(), lease }
}

/// How many nodes each server knows, itself included.
fn known_node_counts(servers: &[Server]) -> Vec<usize> {
    servers.iter().map(|server| server.text(&["CLUSTER", "NODES"]).lines().count()).collect()
}

/// Creates an admin user on the servers and returns settings that use it for ACL fencing.
fn fencing_settings<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Settings {
    for server in servers {
        server.call(&["ACL", "SETUSER", "admin", "on", ">canary", "~*", "&*", "+@all"]);
    }
    let admin = Credentials { username: Some("admin".to_owned()), password: Secret::new("canary") };
    Settings { credentials: Some(admin), fence_with_acl: true, ..Settings::default() }
}

/// Returns a driver and a lease that expires when the driver reaches `failpoint`.
pub(super) fn driver_with_lease_expiring_at(failpoint: &'static str) -> (Redis, Lease) {
    let valid = Arc::new(AtomicBool::new(true));
    let lease = Lease::new(4, {
        let valid = Arc::clone(&valid);
        move || valid.load(Ordering::Relaxed)
    });
    let failpoints = Failpoints::new(move |reached| {
        if reached == failpoint {
            valid.store(false, Ordering::Relaxed);
        }
        Box::pin(std::future::ready(()))
    });
    (driver(Settings { failpoints, ..Settings::default() }), lease)
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_lease_prevents_adding_and_removing_nodes() {
    // Server 3 owns no slots.
    let cluster = Cluster::start(3, 1, 0, &[]);
    let (mut topology, new_node) = (cluster.topology(), Server::start(&[]));
    let assert_lease_expired = |result: Result<(), NodesError>| {
        assert!(
            matches!(&result, Err(NodesError::Unavailable(reason)) if reason.contains("leader lease")),
            "{result:?}"
        );
    };
    let (driver, lease) = driver_with_lease_expiring_at("before-meet");
    let candidate: Candidate = driver.nodes().unwrap().inspect(&topology, &address(&new_node), &[]).await.unwrap();
    assert_lease_expired(
        driver.nodes().unwrap().admit(&lease_guard(&cluster, lease), &topology, &candidate, None).await,
    );
    assert_eq!(
        (known_node_counts(&cluster.servers), known_node_counts(std::slice::from_ref(&new_node))),
        (vec![4; 4], vec![1])
    );

    let leaving = cluster.servers[3].id();
    let (driver, lease) = driver_with_lease_expiring_at("before-reset");
    assert_lease_expired(
        driver.nodes().unwrap().forget(&lease_guard(&cluster, lease), &topology, &leaving).await.map(drop),
    );
    assert_eq!(known_node_counts(&cluster.servers), [4; 4]);
    let (driver, lease) = driver_with_lease_expiring_at("before-forget");
    assert_lease_expired(
        driver.nodes().unwrap().forget(&lease_guard(&cluster, lease), &topology, &leaving).await.map(drop),
    );
    // The leaving node was reset, but the other nodes did not receive `CLUSTER FORGET`.
    assert_eq!(known_node_counts(&cluster.servers[..3]), [4; 3]);
    topology.shards.retain(|shard| shard.primary.id != leaving);

    let (driver, lease) = driver_with_lease_expiring_at("before-replicate");
    let shard = &topology.shards[0].primary.id;
    assert_lease_expired(
        driver.nodes().unwrap().admit(&lease_guard(&cluster, lease), &topology, &candidate, Some(shard)).await,
    );
    assert!(new_node.is_primary(), "the new node must not have received CLUSTER REPLICATE");
    // The next leader completes the operation.
    let driver = super::fixture::driver(Settings::default());
    let lease_guard = lease_guard(&cluster, Lease::new(5, || true));
    driver.nodes().unwrap().admit(&lease_guard, &topology, &candidate, Some(shard)).await.unwrap();
    assert!(!new_node.is_primary());
    cluster.skip_final_check("a node was reset but not forgotten");
}

#[tokio::test(flavor = "multi_thread")]
async fn acl_fence_prevents_adding_and_removing_nodes() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let (topology, new_node) = (cluster.topology(), Server::start(&[]));
    let settings = fencing_settings(cluster.servers.iter().chain([&new_node]));
    let (old, new) = (driver(settings.clone()), driver(settings));
    // Both leases appear valid, so only the ACL fence can stop the old leader.
    let (lease, next) = (Lease::new(4, || true), Lease::new(5, || true));
    old.fence(&cluster.name, &topology, &lease).await.unwrap();
    let candidate = old.nodes().unwrap().inspect(&topology, &address(&new_node), &[]).await.unwrap();
    let leaving = cluster.servers[3].id();
    new.fence(&cluster.name, &topology, &next).await.unwrap();

    let (old_guard, new_guard) = (lease_guard(&cluster, lease), lease_guard(&cluster, next));
    for _ in 0..2 {
        // The first iteration uses an existing connection, the second a new one.
        let admitted = old.nodes().unwrap().admit(&old_guard, &topology, &candidate, None).await;
        assert!(matches!(admitted, Err(NodesError::Unavailable(_))), "{admitted:?}");
        let forgotten = old.nodes().unwrap().forget(&old_guard, &topology, &leaving).await;
        assert!(matches!(forgotten, Err(NodesError::Unavailable(_))), "{forgotten:?}");
    }
    assert_eq!(
        (known_node_counts(&cluster.servers), known_node_counts(std::slice::from_ref(&new_node))),
        (vec![4; 4], vec![1])
    );
    assert!(!format!("{:?}", new_node.call(&["ACL", "USERS"])).contains("-t4"));

    new.nodes().unwrap().admit(&new_guard, &topology, &candidate, None).await.unwrap();
    cluster.wait("all nodes know the new node", || known_node_counts(&cluster.servers) == [5; 4]);
    new.nodes().unwrap().forget(&new_guard, &topology, &leaving).await.unwrap();
    cluster.wait("the removed node is forgotten", || known_node_counts(&cluster.servers[..3]) == [4; 3]);
    // Fencing again in the same term must not change the user. Sort the reply, because servers list subcommands in hash
    // table order.
    let users = || {
        let user = format!("{:?}", cluster.servers[0].call(&["ACL", "GETUSER", "slotkeeper-live-t5"]));
        let words = user.split(|c: char| !c.is_alphanumeric() && !"|+-@~*&".contains(c)).map(str::to_owned);
        let mut words: Vec<String> = words.collect();
        words.sort();
        words
    };
    let first = users();
    new.fence(&cluster.name, &topology, &new_guard.lease).await.unwrap();
    assert_eq!(users(), first);
}

/// An unrelated server without the controller's ACL user now listens on a lost node's address. It must not make fencing
/// fail.
#[tokio::test(flavor = "multi_thread")]
async fn fencing_skips_lost_nodes() {
    let (cluster, new_node) = (Cluster::start(3, 0, 0, &[]), Server::start(&[]));
    let settings = fencing_settings(&cluster.servers);
    for (state, fenced) in [(NodeState::Active, false), (NodeState::Lost, true)] {
        let mut topology = cluster.topology();
        let shard = &mut topology.shards[0];
        let lost = Node { id: new_node.id(), port: new_node.port, state, ..shard.primary.clone() };
        shard.replicas.push(lost);
        let result = driver(settings.clone()).fence(&cluster.name, &topology, &Lease::new(4, || true)).await;
        assert_eq!(result.is_ok(), fenced, "{result:?}");
    }
}

/// Returns the error with which Redis 6.2 rejects ACL rules that name an unknown command, if any. It does not validate
/// subcommands (`ACLSetUser` in `acl.c`). The command list comes from its `server.c`.
fn redis_6_acl_error(rules: &[&str]) -> Option<String> {
    let known = include_str!("../../../../../tests/fixtures/redis/6.2.14.commands.txt");
    let is_known = |command: &str| known.split_whitespace().any(|name| name == command);
    let unknown = |right: &&&str| {
        let command = right.strip_prefix('+').and_then(|name| name.split('|').next());
        command.is_some_and(|command| !is_known(command))
    };
    let unknown = rules.iter().find(unknown)?;
    Some(format!("-ERR Error in ACL SETUSER modifier '{unknown}': Unknown command or category name in ACL\r\n"))
}

/// Starts a server that emulates `ACL SETUSER` of Redis 6.2. Returns its port and the names of the created users.
fn start_fake_redis_6() -> (u16, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (port, users) = (listener.local_addr().unwrap().port(), Arc::new(Mutex::new(Vec::new())));
    let created = Arc::clone(&users);
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let (mut bytes, mut chunk) = (Vec::new(), [0; 4096]);
            while let Ok(count @ 1..) = client.read(&mut chunk) {
                bytes.extend_from_slice(&chunk[..count]);
                while let Some((command, used)) = parse(&bytes) {
                    bytes.drain(..used);
                    let args: Vec<&str> = command.iter().map(|word| std::str::from_utf8(word).unwrap()).collect();
                    let reply = match args.as_slice() {
                        ["ACL", "USERS"] => "*1\r\n$7\r\ndefault\r\n".to_owned(),
                        ["ACL", "SETUSER", name, rules @ ..] => redis_6_acl_error(rules).unwrap_or_else(|| {
                            created.lock().unwrap().push((*name).to_owned());
                            "+OK\r\n".to_owned()
                        }),
                        _ => "+OK\r\n".to_owned(),
                    };
                    client.write_all(reply.as_bytes()).unwrap();
                }
            }
        }
    });
    (port, users)
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_6_accepts_the_term_user() {
    let (port, users) = start_fake_redis_6();
    let nodes = format!("{} 127.0.0.1:{port}@1 myself,master - 0 0 1 connected 0-16383\n", "a".repeat(40));
    let driver = driver(Settings { fence_with_acl: true, ..Settings::default() });
    let (cluster, lease) = (ClusterName::new("live").unwrap(), Lease::new(4, || true));
    driver.fence(&cluster, &topology_from(&nodes), &lease).await.unwrap();
    assert_eq!(*users.lock().unwrap(), ["slotkeeper-live-t4"]);
}

/// Checks both documented variants of the `ACL SETUSER` command.
#[test]
fn servers_accept_the_documented_acl() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/how-to/adopt.md")).unwrap();
    let commands = page.lines().map(str::trim_start).filter(|line| line.starts_with("ACL SETUSER slotkeeper "));
    let commands: Vec<Vec<&str>> = commands.map(|line| line.split(' ').collect()).collect();
    let [current, legacy] = commands.as_slice() else { panic!("{commands:?}") };
    Server::start(&[]).call(current);
    assert_eq!(redis_6_acl_error(&legacy[3..]), None);
    assert!(redis_6_acl_error(&current[3..]).is_some());
}
