//! Leases and fencing prevent a deposed leader from changing the servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use slotkeeper_core::domain::{Address, Node};
use slotkeeper_test_support::{Flavor, test_on};

use super::fixture::{Cluster, Server, driver};
use crate::nodes::{Candidate, LeaseGuard, NodesError};
use crate::redis::{ConnectionError, ConnectionPool, Credentials, Failpoints, Redis, RedisSettings, Secret};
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
    (driver(RedisSettings { failpoints, ..RedisSettings::default() }), lease)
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
        driver.servers.admit(&lease_guard(&cluster, lease), &topology, &topology, &candidate, None).await,
    );
    assert_eq!(
        (known_node_counts(&cluster.servers), known_node_counts(std::slice::from_ref(&new_node))),
        (vec![4; 4], vec![1])
    );

    let leaving = cluster.servers[3].id();
    let (driver, lease) = driver_with_lease_expiring_at("before-reset");
    assert_lease_expired(driver.servers.forget(&lease_guard(&cluster, lease), &topology, &leaving).await.map(drop));
    assert_eq!(known_node_counts(&cluster.servers), [4; 4]);
    let (driver, lease) = driver_with_lease_expiring_at("before-forget");
    assert_lease_expired(driver.servers.forget(&lease_guard(&cluster, lease), &topology, &leaving).await.map(drop));
    // The leaving node was reset, but the other nodes did not receive `CLUSTER FORGET`.
    assert_eq!(known_node_counts(&cluster.servers[..3]), [4; 3]);
    topology.shards.retain(|shard| shard.primary.id != leaving);

    let (driver, lease) = driver_with_lease_expiring_at("before-replicate");
    let shard = &topology.shards[0].primary.id;
    assert_lease_expired(
        driver.servers.admit(&lease_guard(&cluster, lease), &topology, &topology, &candidate, Some(shard)).await,
    );
    assert!(new_node.is_primary(), "the new node must not have received CLUSTER REPLICATE");
    // The next leader completes the operation.
    let driver = super::fixture::driver(RedisSettings::default());
    let lease_guard = lease_guard(&cluster, Lease::new(5, || true));
    driver.servers.admit(&lease_guard, &topology, &topology, &candidate, Some(shard)).await.unwrap();
    assert!(!new_node.is_primary());
    cluster.skip_final_check("a node was reset but not forgotten");
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_prevents_adding_and_removing_nodes() {
    let cluster = Cluster::start(3, 1, 0, &[]);
    let (topology, new_node) = (cluster.topology(), Server::start(&[]));
    let (old, new) = (driver(RedisSettings::default()), driver(RedisSettings::default()));
    // Both leases appear valid, so only the fence can stop the old leader.
    let (lease, next) = (Lease::new(4, || true), Lease::new(5, || true));
    old.fence(&cluster.name, &topology, &lease).await.unwrap();
    let candidate = old.nodes().unwrap().inspect(&topology, &address(&new_node), &[]).await.unwrap();
    let leaving = cluster.servers[3].id();
    new.fence(&cluster.name, &topology, &next).await.unwrap();

    let (old_guard, new_guard) = (lease_guard(&cluster, lease), lease_guard(&cluster, next));
    for _ in 0..2 {
        // The first iteration uses an existing connection, the second a new one.
        let admitted = old.servers.admit(&old_guard, &topology, &topology, &candidate, None).await;
        assert!(matches!(admitted, Err(NodesError::Unavailable(_))), "{admitted:?}");
        let forgotten = old.servers.forget(&old_guard, &topology, &leaving).await;
        assert!(matches!(forgotten, Err(NodesError::Unavailable(_))), "{forgotten:?}");
    }
    assert_eq!(
        (known_node_counts(&cluster.servers), known_node_counts(std::slice::from_ref(&new_node))),
        (vec![4; 4], vec![1])
    );

    new.servers.admit(&new_guard, &topology, &topology, &candidate, None).await.unwrap();
    cluster.wait("all nodes know the new node", || known_node_counts(&cluster.servers) == [5; 4]);
    new.servers.forget(&new_guard, &topology, &leaving).await.unwrap();
    cluster.wait("the removed node is forgotten", || known_node_counts(&cluster.servers[..3]) == [4; 3]);
    // Fencing again in the same term keeps that term's connections.
    let before = leader_connections(&cluster.servers[0]);
    new.fence(&cluster.name, &topology, &new_guard.lease).await.unwrap();
    assert_eq!(leader_connections(&cluster.servers[0]), before);
}

/// Returns the ID and the name of each named connection.
fn leader_connections(server: &Server) -> Vec<String> {
    let clients = server.text(&["CLIENT", "LIST"]);
    let is_identity = |word: &&str| word.starts_with("id=") || word.starts_with("name=");
    let named = clients.lines().filter(|line| line.contains("name=slotkeeper:"));
    named.map(|line| line.split(' ').filter(is_identity).collect::<Vec<_>>().join(" ")).collect()
}

/// The old leader has checked its lease and stalls before it sends a claim. The new leader may have ended meanwhile.
async fn stalled_command_does_not_reach_the_server(flavor: Flavor) {
    let cluster = Cluster::start_with(&flavor.binary(), (2, 0, 0), &[]);
    let topology = cluster.topology();
    let old = ConnectionPool::new(RedisSettings::default());
    let is_leader = Arc::new(AtomicBool::new(true));
    let lease = Lease::new(4, {
        let is_leader = Arc::clone(&is_leader);
        move || is_leader.load(Ordering::Relaxed)
    });
    old.fence(&cluster.name, &topology, &lease).await.unwrap();
    let target = topology.nodes().find(|node| node.port == cluster.servers[1].port).unwrap();
    let conn = old.shared(&cluster.name, target).await.unwrap();

    is_leader.store(false, Ordering::Relaxed);
    let new = driver(RedisSettings::default());
    new.fence(&cluster.name, &topology, &Lease::new(5, || true)).await.unwrap();
    drop(new);
    cluster.wait("the new leader has disconnected", || leader_connections(&cluster.servers[1]).is_empty());
    let claim = conn.call(redis::cmd("CLUSTER").arg(&["SETSLOT", "0", "NODE", target.id.as_str()])).await;
    assert!(matches!(claim, Err(ConnectionError::Lost { .. })), "{claim:?}");
    assert_eq!(old.shared(&cluster.name, target).await.unwrap_err(), ConnectionError::SteppedDown);
    cluster.assert_owned(0, 0);
}
test_on!(stalled_command_does_not_reach_the_server: redis7, redis8; matrix: valkey);

/// A server that cannot be fenced does not stop the others from being used, and receives no command itself.
#[tokio::test(flavor = "multi_thread")]
async fn unfenced_server_is_not_used() {
    let (cluster, other) = (Cluster::start(2, 0, 0, &[]), Server::start(&[]));
    other.call(&["ACL", "SETUSER", "default", "-client"]);
    let mut topology = cluster.topology();
    let node = Node { id: other.id(), port: other.port, ..topology.shards[0].primary.clone() };
    topology.shards[0].replicas.push(node.clone());
    let pool = ConnectionPool::new(RedisSettings::default());
    pool.fence(&cluster.name, &topology, &Lease::new(4, || true)).await.unwrap();
    let result = pool.shared(&cluster.name, &node).await;
    assert!(matches!(result, Err(ConnectionError::Denied { .. })), "{result:?}");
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

/// Checks both documented variants of the `ACL SETUSER` command.
#[tokio::test(flavor = "multi_thread")]
async fn documented_acl_permits_a_fenced_move() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/how-to/adopt.md")).unwrap();
    let commands = page.lines().map(str::trim_start).filter(|line| line.starts_with("ACL SETUSER slotkeeper "));
    let commands: Vec<Vec<&str>> = commands.map(|line| line.split(' ').collect()).collect();
    let [current, legacy] = commands.as_slice() else { panic!("{commands:?}") };
    let cluster = Cluster::start(2, 0, 1, &[]);
    for server in &cluster.servers {
        server.call(current);
    }
    cluster.servers[0].call(&["SET", "{06S}key", "value"]);
    let credentials = Credentials { username: Some("slotkeeper".to_owned()), password: Secret::new("PASSWORD") };
    let driver = driver(RedisSettings { credentials: Some(credentials), ..RedisSettings::default() });
    let job = cluster.job(&Arc::new(cluster.topology()), 0, 1, &[(0, 0)]);
    driver.fence(&cluster.name, &job.topology, &job.lease).await.unwrap();
    driver.execute(&job).await.unwrap();
    assert_eq!(cluster.servers[3].keys_in(0), 1);
    assert_eq!(redis_6_acl_error(&legacy[3..]), None);
    assert!(redis_6_acl_error(&current[3..]).is_some());
}
