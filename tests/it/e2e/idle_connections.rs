//! Unauthenticated connections must not use up a member's file descriptors.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use super::bootstrap::{ADMIN_TOKEN, generate_certificates, start_member, write_secret};
use super::*;
use crate::support::harness::{TIMEOUT, free_port};

/// Restarts the member under `ulimit -n 256`.
async fn limit_descriptors(member: &mut Member) {
    member.ready().await;
    member.terminate();
    member.open_files_max = Some(256);
    member.start();
    member.ready().await;
}

/// Opens 300 connections to each port, sends `bytes` on them, and checks that the member still serves requests.
async fn assert_survives_flood(member: &Member, peer: &str, bytes: &[u8]) {
    let api = member.url.split_once("://").unwrap().1;
    let connect = |address: &&str| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(bytes).unwrap();
        stream
    };
    let _idle: Vec<TcpStream> = [api, peer].iter().cycle().take(600).map(connect).collect();
    member.get("/livez").await.expect(200);
    member.get("/v1/whoami").await.expect(200);
    assert!(!member.log_text().contains("failed to accept"), "the member ran out of file descriptors");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_block_probes_or_operators() {
    let dir = tempfile::tempdir().unwrap();
    let (token_file, peer) = (dir.path().join("admin.token"), format!("127.0.0.1:{}", free_port()));
    write_secret(&token_file, ADMIN_TOKEN);
    let args = ["--peer-listen", &peer, "--initial-admin-token-file", token_file.to_str().unwrap()];
    let mut member = Member::serve_with(dir.path(), "data", &args);
    ADMIN_TOKEN.clone_into(&mut member.token);
    limit_descriptors(&mut member).await;

    // This is the oldest connection. Its long poll must survive, because it has authenticated.
    let topology = topology(&member).await;
    let mut poll = TcpStream::connect(member.argument("--listen")).unwrap();
    poll.set_read_timeout(Some(TIMEOUT)).unwrap();
    let path = format!("{CLUSTER}/topology?after={}.{}&wait=55", topology["generation"], topology["epoch"]);
    write!(poll, "GET {path} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {ADMIN_TOKEN}\r\n\r\n").unwrap();
    eventually("the long poll is pending", || async {
        member.get("/metrics").await.body.as_str()?.contains("topology_waiters 1").then_some(())
    })
    .await;

    assert_survives_flood(&member, &peer, b"").await;
    assert_survives_flood(&member, &peer, b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await;
    import(&member, "01-3m3r.nodes.txt").await;
    assert_eq!(BufReader::new(poll).lines().next().unwrap().unwrap(), "HTTP/1.1 200 OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_do_not_block_probes_or_operators() {
    let dir = tempfile::tempdir().unwrap();
    generate_certificates(&dir.path().join("tls"), &[]);
    let peer = format!("127.0.0.1:{}", free_port());
    let mut member = start_member(dir.path(), "data", &[("SLOTKEEPER_PEER_LISTEN", &peer)]);
    limit_descriptors(&mut member).await;
    assert_survives_flood(&member, &peer, &[22, 3, 1]).await;
}
