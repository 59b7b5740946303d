//! Graceful shutdown.

use std::time::Duration;

use slotkeeper_core::domain::Role;
use slotkeeper_test_support::use_idle_clock;
use tokio::time::Instant;

use super::fixture::{Server, TestResponse};

#[tokio::test]
async fn shutdown_completes_long_polls_within_two_seconds() {
    use_idle_clock();
    let server = Server::start().await;
    let (generation, epoch) = server.import_published().await;
    let path = format!("/v1/clusters/default/topology?after={generation}.{epoch}&wait=50s");
    let poll = server.request(Role::Client, "GET", &path, &[], b"");
    let stopping = async {
        server.wait_for_long_poll().await;
        let started = Instant::now();
        server.shut_down().await.unwrap();
        started.elapsed()
    };
    let (received, elapsed) = tokio::join!(server.exchange(&poll), stopping);
    assert_eq!(204, TestResponse::parse(&received).status);
    assert!(elapsed < Duration::from_secs(2), "{elapsed:?}");
}

#[tokio::test]
async fn idle_connections_do_not_block_shutdown() {
    use_idle_clock();
    let server = Server::start().await;
    let idle = tokio::net::TcpStream::connect(server.address).await.unwrap();
    let partial = tokio::net::TcpStream::connect(server.address).await.unwrap();
    partial.writable().await.unwrap();
    partial.try_write(b"GET /livez HTT").unwrap();
    assert_eq!(200, server.get("/livez").await.status);
    let started = Instant::now();
    server.shut_down().await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(4));
    drop((idle, partial));
}
