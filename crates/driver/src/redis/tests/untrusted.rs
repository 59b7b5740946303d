//! Malicious or misconfigured servers: reply sizes are bounded, and errors name the cause.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use redis::cmd;
use slotkeeper_core::domain::ClusterName;

use super::connection::{node, ping};
use super::fixture::{Server, free_port};
use crate::redis::{
    ConnectionError, ConnectionPool, Credentials, NodeError, RedisSettings, RedisTls, Secret, ServerAccess,
};

/// Starts a server that replies with `prefix` and then repeats `chunk` forever. Returns its port and a count of the
/// bytes sent.
fn start_endless_server(prefix: &'static [u8], chunk: &'static [u8]) -> (u16, Arc<AtomicU64>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let sent = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&sent);
    let serve = move |mut stream: TcpStream| {
        if stream.read(&mut [0; 512]).is_err() || stream.write_all(prefix).is_err() {
            return;
        }
        let block: Vec<u8> = chunk.iter().copied().cycle().take(64 * 1024 / chunk.len() * chunk.len()).collect();
        while stream.write_all(&block).is_ok() {
            counted.fetch_add(block.len() as u64, Ordering::Relaxed);
        }
    };
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let serve = serve.clone();
            std::thread::spawn(move || serve(stream));
        }
    });
    (port, sent)
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_reply_is_rejected_at_the_size_limit() {
    const REPLY_LIMIT: u64 = 1 << 20;
    // Allowance for the kernel's send and receive buffers.
    const SOCKET_BUFFERS: u64 = 64 << 20;
    for (prefix, chunk) in [
        (&b"$999999999999\r\n"[..], &b"x"[..]),
        (b"*1000000000\r\n", b"$1\r\nx\r\n"),
        (b"+", b"x"),
        (b"*1\r\n*1\r\n*500000000\r\n", b":1\r\n"),
    ] {
        let (port, sent) = start_endless_server(prefix, chunk);
        let result = ping(RedisSettings { reply_bytes: REPLY_LIMIT, ..RedisSettings::default() }, port).await;
        let Err(ConnectionError::Lost { reason, address }) = result else { panic!("{result:?}") };
        assert!(reason.contains("more than 1048576 bytes") && address.ends_with(&port.to_string()), "{reason}");
        assert!(
            sent.load(Ordering::Relaxed) < REPLY_LIMIT + SOCKET_BUFFERS,
            "the client accepted {} bytes",
            sent.load(Ordering::Relaxed)
        );
    }
    // The limit also applies during authentication.
    let (port, _) = start_endless_server(b"$999999999999\r\n", b"x");
    let credentials = Some(Credentials { username: None, password: Secret::new("canary") });
    let result = ping(RedisSettings { reply_bytes: REPLY_LIMIT, credentials, ..RedisSettings::default() }, port).await;
    assert!(
        matches!(&result, Err(ConnectionError::Unreachable { reason, .. }) if reason.contains("more than")),
        "{result:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_limit_is_not_cumulative() {
    let server = Server::start(&[]);
    let pool = ConnectionPool::new(RedisSettings { reply_bytes: 1 << 20, ..RedisSettings::default() });
    let name = ClusterName::new("c").unwrap();
    server.call(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    server.wait_until_healthy();
    server.call(&["SET", "{06S}value", &"x".repeat(700_000)]);
    let connection = pool.shared(&name, &node(server.port)).await.unwrap();
    for _ in 0..5 {
        let value = connection.call(cmd("GET").arg("{06S}value")).await.unwrap();
        assert!(matches!(value, redis::Value::BulkString(bytes) if bytes.len() == 700_000));
    }
    connection.raise_reply_limit(4 << 20);
    let twice = vec![cmd("GET").arg("{06S}value").clone(), cmd("GET").arg("{06S}value").clone()];
    assert_eq!(connection.pipeline(twice, connection.timeout()).await.unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_mismatch_and_auth_errors_name_the_cause() {
    let pem = |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/tls").join(name);
    let tls_port = free_port();
    let (cert, key, ca) = (pem("server.pem"), pem("server.key"), pem("ca.pem"));
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    let server = Server::start(&[
        "--tls-port",
        &tls_port.to_string(),
        "--tls-cert-file",
        &text(&cert),
        "--tls-key-file",
        &text(&key),
        "--tls-ca-cert-file",
        &text(&ca),
        "--tls-auth-clients",
        "no",
    ]);
    let tls = Some(RedisTls {
        trust: crate::redis::Trust::Ca(std::fs::read(&ca).unwrap()),
        identity: None,
        server_name: None,
    });
    ping(RedisSettings { tls: tls.clone(), ..RedisSettings::default() }, tls_port).await.unwrap();
    let plain = ping(RedisSettings { tls, ..RedisSettings::default() }, server.port).await.unwrap_err().to_string();
    assert!(plain.contains("the server does not use TLS"), "{plain}");
    let error = ping(RedisSettings::default(), tls_port).await.unwrap_err().to_string();
    assert!(error.contains("the server requires TLS: set tls in [redis]"), "{error}");
    let with_override = |servers: &str, credentials: Option<Credentials>| RedisSettings {
        overrides: vec![ServerAccess {
            servers: vec![servers.parse().unwrap()],
            credentials,
            ..ServerAccess::default()
        }],
        ..RedisSettings::default()
    };
    let error = ping(with_override("127.0.0.0/8", None), tls_port).await.unwrap_err().to_string();
    assert!(error.contains("the server requires TLS: set tls in [[redis.access]] of 127.0.0.0/8"), "{error}");
    let error = ping(with_override("10.0.0.0/8", None), tls_port).await.unwrap_err().to_string();
    assert!(error.contains("the server requires TLS: set tls in [redis]"), "{error}");
    let credentials = |user: Option<&str>| RedisSettings {
        credentials: Some(Credentials { username: user.map(str::to_owned), password: Secret::new("canary") }),
        ..RedisSettings::default()
    };
    let error = ping(credentials(Some("mover")), tls_port).await.unwrap_err().to_string();
    assert!(error.contains("the server requires TLS"), "{error}");
    server.call(&["CONFIG", "SET", "requirepass", "another"]);
    for (user, expected) in [(Some("mover"), "user \"mover\""), (None, "user \"default\"")] {
        let denied = ping(credentials(user), server.port).await;
        let Err(denied @ ConnectionError::Denied { .. }) = denied else { panic!("{denied:?}") };
        assert!(denied.to_string().contains(expected) && !denied.to_string().contains("canary"), "{denied}");
        assert!(
            NodeError::from(denied.clone()).reason().contains("check the credentials in [redis] and"),
            "{denied:?}"
        );
    }
    let denied = ping(with_override("127.0.0.1", credentials(None).credentials), server.port).await.unwrap_err();
    let error = NodeError::from(denied);
    assert!(error.reason().contains("check the credentials in [[redis.access]] of 127.0.0.1 and"), "{error:?}");
}
