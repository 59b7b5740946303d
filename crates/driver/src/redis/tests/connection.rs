//! Connections: TLS, authentication, timeouts and leader step-down.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use redis::cmd;
use slotkeeper_core::domain::{ClusterName, Host, Node, NodeId, NodeState};

use super::fixture::Server;
use crate::redis::{ConnectionError, ConnectionPool, Credentials, Networks, RedisSettings, RedisTls, Secret, Trust};

fn pem(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/tls").join(name).to_str().unwrap().to_owned()
}

pub(super) fn node(port: u16) -> Node {
    let host = Host::new("127.0.0.1").unwrap();
    Node { id: NodeId::new("n").unwrap(), host, port, zone: None, state: NodeState::Active, announced: None }
}

/// Sends `PING` over a new connection.
pub(super) async fn ping(settings: RedisSettings, port: u16) -> Result<redis::Value, ConnectionError> {
    let pool = ConnectionPool::new(settings);
    let connection = pool.shared(&ClusterName::new("c").unwrap(), &node(port)).await?;
    connection.call(&cmd("PING")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_and_passwords_are_verified_without_leaking_secrets() {
    let plain = Server::start(&["--requirepass", "canary"]);
    let credentials = |password: &str| Some(Credentials { username: None, password: Secret::new(password) });
    assert!(
        ping(RedisSettings { credentials: credentials("canary"), ..RedisSettings::default() }, plain.port)
            .await
            .is_ok()
    );
    let wrong =
        ping(RedisSettings { credentials: credentials("canary2"), ..RedisSettings::default() }, plain.port).await;
    assert!(
        matches!(wrong, Err(ConnectionError::Denied { .. })) && !format!("{wrong:?}").contains("canary"),
        "{wrong:?}"
    );
    let none = ping(RedisSettings::default(), plain.port).await;
    assert!(matches!(none, Err(ConnectionError::Denied { .. })), "{none:?}");

    let (cert, key, ca) = (pem("server.pem"), pem("server.key"), pem("ca.pem"));
    let port = super::fixture::free_port();
    let tls_port = port.to_string();
    let _server = Server::start(&[
        "--tls-port",
        &tls_port,
        "--tls-cert-file",
        &cert,
        "--tls-key-file",
        &key,
        "--tls-ca-cert-file",
        &ca,
    ]);
    let read = |name: &str| std::fs::read(pem(name)).unwrap();
    let identity = || Some((read("client.pem"), Secret::new(&String::from_utf8(read("client.key")).unwrap())));
    let settings = |tls| RedisSettings { tls: Some(tls), ..RedisSettings::default() };
    let tls = RedisTls { trust: Trust::Ca(read("ca.pem")), identity: identity(), server_name: None };
    ping(settings(tls.clone()), port).await.unwrap();
    ping(settings(RedisTls { server_name: Some("localhost".to_owned()), ..tls.clone() }), port).await.unwrap();
    for (wrong, case) in [
        (RedisTls { server_name: Some("elsewhere".to_owned()), ..tls.clone() }, "wrong server name"),
        (RedisTls { identity: None, ..tls.clone() }, "no client certificate"),
        (RedisTls { trust: Trust::Ca(read("server.pem")), ..tls.clone() }, "wrong CA"),
        (RedisTls { trust: Trust::CaForAnyName(read("server.pem")), ..tls.clone() }, "wrong CA for any name"),
        (RedisTls { trust: Trust::SystemRoots, ..tls.clone() }, "not a public CA"),
    ] {
        assert!(ping(settings(wrong), port).await.is_err(), "{case}");
    }
    for trust in [Trust::CaForAnyName(read("ca.pem")), Trust::Any] {
        ping(settings(RedisTls { trust, server_name: Some("elsewhere".to_owned()), ..tls.clone() }), port)
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_replaces_broken_connections_and_closes_all_on_step_down() {
    let mut server = Server::start(&[]);
    let (pool, cluster) = (Arc::new(ConnectionPool::new(RedisSettings::default())), ClusterName::new("c").unwrap());
    let server_node = node(server.port);
    // An error reply does not affect later commands in the pipeline.
    let connection = pool.shared(&cluster, &server_node).await.unwrap();
    let replies =
        connection.pipeline(vec![cmd("PING"), cmd("NONSENSE"), cmd("PING")], connection.timeout()).await.unwrap();
    assert!(replies[0].is_ok() && replies[2].is_ok());
    assert!(replies[1].as_ref().is_err_and(|error| error.text().contains("unknown command")), "{replies:?}");
    let (pooled, exclusive) =
        (pool.exclusive(&cluster, &server_node).await.unwrap(), pool.exclusive(&cluster, &server_node).await.unwrap());
    pooled.call(&cmd("PING")).await.unwrap();
    drop(pooled);

    server.signal("STOP");
    let late = connection.request(&cmd("PING"), Duration::from_millis(50)).await;
    assert!(matches!(&late, Err(ConnectionError::Timeout { .. })) && connection.is_broken(), "{late:?}");
    server.signal("CONT");
    let replacement = pool.shared(&cluster, &server_node).await.unwrap();
    replacement.call(&cmd("PING")).await.unwrap();
    server.kill_9();
    assert!(replacement.call(&cmd("PING")).await.is_err_and(|error| error.is_transient()));
    let unreachable = pool.shared(&cluster, &server_node).await;
    assert!(matches!(&unreachable, Err(ConnectionError::Unreachable { .. })), "{unreachable:?}");
    server.restart();

    // The restart has closed the idle connection.
    pool.exclusive(&cluster, &server_node).await.unwrap().call(&cmd("PING")).await.unwrap();

    // Stepping down interrupts a pending call.
    let mut blocked = pool.exclusive(&cluster, &server_node).await.unwrap();
    // Discard pooled connections from before the restart.
    while blocked.call(&cmd("PING")).await.is_err() {
        blocked = pool.exclusive(&cluster, &server_node).await.unwrap();
    }
    server.signal("STOP");
    let call = tokio::spawn(async move { blocked.request(&cmd("PING"), Duration::from_secs(60)).await });
    while !call.is_finished() {
        pool.step_down();
        tokio::task::yield_now().await;
    }
    assert_eq!(call.await.unwrap(), Err(ConnectionError::SteppedDown));
    server.signal("CONT");
    assert_eq!(exclusive.call(&cmd("PING")).await, Err(ConnectionError::SteppedDown));
    pool.shared(&cluster, &server_node).await.unwrap().call(&cmd("PING")).await.unwrap();

    let networks = Networks { allowed: vec!["10.0.0.0/8".parse().unwrap()], own: Vec::new() };
    let result = ping(RedisSettings { networks, ..RedisSettings::default() }, server.port).await;
    assert!(matches!(&result, Err(error @ ConnectionError::Address { .. }) if !error.is_transient()), "{result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_finds_nodes_by_id_and_rejects_other_servers() {
    let cluster = super::fixture::Cluster::start(3, 0, 0, &[]);
    let (pool, name) = (Arc::new(ConnectionPool::new(RedisSettings::default())), ClusterName::new("c").unwrap());
    let mut topology = cluster.topology();
    let (first, second) = (topology.shards[0].primary.clone(), topology.shards[1].primary.clone());
    let outdated = Node { port: second.port, ..first.clone() };
    pool.set_addresses(&name, &topology);
    assert_eq!(pool.shared(&name, &outdated).await.unwrap().address(), first.to_string());
    // A pooled connection whose node ID was checked for `second` must be rejected when `first` is given the same
    // address.
    pool.shared(&name, &second).await.unwrap();
    topology.shards[0].primary = outdated;
    pool.set_addresses(&name, &topology);
    for error in [pool.shared(&name, &first).await.unwrap_err(), pool.exclusive(&name, &first).await.unwrap_err()] {
        assert!(matches!(&error, ConnectionError::OtherNode { found, .. } if *found == second.id), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_connection_that_a_restart_closed_is_not_reused() {
    let mut server = Server::start(&[]);
    let pool = ConnectionPool::new(RedisSettings::default());
    let cluster = ClusterName::new("c").unwrap();
    let closed = pool.shared(&cluster, &node(server.port)).await.unwrap();
    closed.call(&cmd("PING")).await.unwrap();
    server.kill_9();
    server.restart();
    slotkeeper_test_support::until("the connection has ended", || (!closed.is_reusable()).then_some(()));
    pool.shared(&cluster, &node(server.port)).await.unwrap().call(&cmd("PING")).await.unwrap();
}
