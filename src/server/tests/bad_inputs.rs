//! Error responses for invalid requests and unavailable members.

use serde_json::Value;
use slotkeeper_core::domain::Role;

use super::fixture::Server;
use crate::controller::LEADER_SILENCE_MAX_MS;
use crate::server::listener;

const JSON: &str = "content-type: application/json";

#[tokio::test]
async fn malformed_bodies_return_400() {
    let server = Server::start().await;
    let deep = format!(r#"{{"host":{}"#, "[".repeat(100_000));
    for body in [&b""[..], b"{", b"{\"host\":NaN}", b"{} x", b"{\"host\":\"\xff\"}", deep.as_bytes()] {
        let response = server.send(Role::Admin, "POST", "/v1/clusters/default/nodes", &[JSON], body).await;
        assert_eq!("malformed", response.problem(400), "{}", String::from_utf8_lossy(&body[..body.len().min(40)]));
    }
}

#[tokio::test]
async fn invalid_values_return_422_with_the_field() {
    let server = Server::start().await;
    server.import_two().await;
    let zero_weights = format!(r#"{{"reweight":{{"{}":0,"{}":0}}}}"#, "a".repeat(40), "b".repeat(40));
    let too_many = format!(r#"{{"add":[{}"h:1"]}}"#, r#""h:1","#.repeat(8192));
    let oversized_move = r#"{"add":[{"host":"h","port":1}],"limits":{"slots_per_move":16384}}"#;
    for (method, path, body, field) in [
        ("POST", "/v1/clusters", r#"{"name":"a b","driver":"cache"}"#, "name"),
        ("POST", "/v1/clusters", r#"{"name":"a","driver":"cache","policy":{"approvals":3}}"#, "policy.approvals"),
        ("POST", "/v1/clusters/default/nodes", r#"{"host":"h","port":1,"prt":2}"#, "prt"),
        ("POST", "/v1/clusters/default/nodes", r#"{"host":"h","port":1,"port":1}"#, "port"),
        ("POST", "/v1/clusters/default/nodes", r#"{"host":"h h","port":1}"#, "host"),
        ("POST", "/v1/clusters/default/nodes", r#"{"host":"h","port":1,"shard":"s","replica_of":"t"}"#, "replica_of"),
        ("POST", "/v1/clusters/default/nodes", "{\"host\":\"h\",\"port\":1,\"reason\":\"a\u{202e}b\"}", "reason"),
        ("POST", "/v1/clusters/default/plans", r#"{"reweight":{"x":1,"x":2}}"#, "reweight.x"),
        ("POST", "/v1/clusters/default/plans", r#"{"drain":["x","x"]}"#, "drain"),
        ("POST", "/v1/clusters/default/plans", r#"{"rebalance":{"tolerance_ppm":1000001}}"#, "rebalance.tolerance_ppm"),
        ("POST", "/v1/clusters/default/plans", r#"{"limits":{"slots_per_move":0}}"#, "limits.slots_per_move"),
        ("POST", "/v1/clusters/default/plans", &zero_weights, "reweight"),
        ("POST", "/v1/clusters/default/plans", &too_many, "add"),
        ("POST", "/v1/clusters/default/plans", oversized_move, "limits.slots_per_move"),
        ("POST", "/v1/clusters/default/plans", r#"{"reweight":{"x":1e999}}"#, "reweight.x"),
        ("POST", "/v1/clusters/default/plans", r#"{"reweight":{"x":-1}}"#, "reweight.x"),
        ("GET", "/v1/clusters/default/slots/16384", "", "slot"),
        ("GET", "/v1/clusters/default/slots/-1", "", "slot"),
        ("GET", "/v1/clusters/default/slots/+1", "", "slot"),
        ("GET", "/v1/clusters/default/slots/007", "", "slot"),
        ("GET", "/v1/clusters/default/slots/1.0", "", "slot"),
        ("GET", "/v1/clusters/a%20b", "", "cluster"),
        ("GET", "/v1/clusters/default/plans/%F0%9F%98%80", "", "plan"),
    ] {
        let response = server.send(Role::Admin, method, path, &[JSON], body.as_bytes()).await;
        assert_eq!("invalid-argument", response.problem(422), "{path} {body}");
        let actual_field = response.json()["field"].as_str().unwrap().to_owned();
        assert_eq!(field, actual_field, "{path} {body}: {}", response.json());
    }
}

#[tokio::test]
async fn invalid_bounds_return_422_with_the_field() {
    let server = Server::start().await;
    server.import_two().await;
    let shard = "a".repeat(40);
    for (bounds, field) in [
        (r#"{"pinned":[[0,5],[5,9]]}"#, "pinned"),
        (r#"{"pinned":[[9,5]]}"#, "pinned[0]"),
        (r#"{"pinned":[[1,2,3]]}"#, "pinned[0]"),
        (r#"{"pinned":[[0,16384]]}"#, "pinned[0][1]"),
        (r#"{"max_slots":1.0}"#, "max_slots"),
        (r#"{"min_slots":9,"max_slots":3}"#, "min_slots"),
    ] {
        let body = format!(r#"{{"bounds":{{"{shard}":{bounds}}}}}"#);
        let response = server.post("/v1/clusters/default/plans", &body).await;
        assert_eq!("invalid-argument", response.problem(422), "{bounds}");
        assert_eq!(response.json()["field"], format!("bounds.{shard}.{field}"), "{bounds}");
    }
}

#[tokio::test]
async fn unsupported_types_and_encodings_return_415() {
    let server = Server::start().await;
    let body = br#"{"name":"x","driver":"cache"}"#;
    for headers in [
        &["content-type: text/plain"][..],
        &["content-type: application/xml"],
        &["content-type: application/json; charset=latin1"],
        &[],
        &[JSON, "content-encoding: gzip"],
    ] {
        let response = server.send(Role::Admin, "POST", "/v1/clusters", headers, body).await;
        assert_eq!("unsupported-media-type", response.problem(415), "{headers:?}");
    }
    let charset = ["content-type: application/json; charset=utf-8"];
    assert_eq!(201, server.send(Role::Admin, "POST", "/v1/clusters", &charset, body).await.status);
}

#[tokio::test]
async fn unknown_paths_return_404_and_wrong_methods_405() {
    let server = Server::start().await;
    for path in [
        "/nothing",
        "/v1/clusters/nope",
        "/v1/clusters/nope/topology",
        "/v1/clusters/default/nodes/nope",
        "/v1/clusters/default/shards/nope",
        "/v1/clusters/default/plans/p-nope",
        "/v1/clusters/default/plans/p-nope/rollout",
        "/v1/clusters/default/",
        "/V1/clusters",
    ] {
        assert_eq!("not-found", server.get(path).await.problem(404), "{path}");
    }
    let response = server.send(Role::Admin, "PUT", "/v1/clusters/default", &[], b"").await;
    assert_eq!("method-not-allowed", response.problem(405));
    let allow: std::collections::BTreeSet<&str> = response.header("allow").unwrap().split(',').collect();
    assert_eq!(std::collections::BTreeSet::from(["GET", "HEAD", "PATCH", "DELETE"]), allow);
    let head = server.send(Role::Admin, "HEAD", "/v1/clusters/default", &[], b"").await;
    assert_eq!((200, 0), (head.status, head.body.len()));
    let head = server.send(Role::Admin, "HEAD", "/v1/clusters/nope", &[], b"").await;
    assert_eq!((404, 0), (head.status, head.body.len()));
}

#[tokio::test]
async fn unmet_if_match_is_never_ignored() {
    let server = Server::start().await;
    server.import_two().await;
    let node = format!("/v1/clusters/default/nodes/{}", "a".repeat(40));
    let drain = format!("{node}/drain");
    let (headers, body) = ([JSON, "if-match: \"r9\""], br#"{"name":"x","driver":"cache"}"#);
    let response = server.send(Role::Admin, "POST", "/v1/clusters", &headers, body).await;
    assert_eq!("malformed", response.problem(400));
    assert_eq!("If-Match", response.json()["field"]);
    assert_eq!(412, server.send(Role::Admin, "POST", &drain, &headers, b"").await.status);
    let undrain = br#"{"undrain":["10.0.0.1:7000"]}"#;
    assert_eq!(412, server.send(Role::Admin, "POST", "/v1/clusters/default/plans", &headers, undrain).await.status);
    assert_eq!("active", server.get(&node).await.json()["state"]);
}

#[tokio::test]
async fn replay_does_not_restore_a_deleted_resource() {
    let server = Server::start().await;
    server.import_two().await;
    server.require_approvals(0).await;
    let key = [JSON, "idempotency-key: k1"];
    let body = br#"{"host":"h","port":1,"weight":0}"#;
    let add = || server.send(Role::Admin, "POST", "/v1/clusters/default/nodes", &key, body);
    let added = add().await;
    let node = "/v1/clusters/default/nodes/h:1";
    let removed = server.post(&format!("{node}/drain"), "{}").await;
    assert_eq!(200, removed.status, "{}", removed.json());
    let replay = add().await;
    assert_eq!((200, &added.json()["epoch"]), (replay.status, &replay.json()["epoch"]));
    server.get(node).await.problem(404);

    let key = [JSON, "idempotency-key: k2"];
    let create = || server.send(Role::Admin, "POST", "/v1/clusters", &key, br#"{"name":"x","driver":"cache"}"#);
    let revision = format!("if-match: {}", create().await.header("etag").unwrap());
    assert_eq!(200, server.send(Role::Admin, "DELETE", "/v1/clusters/x", &[&revision], b"").await.status);
    let replay = create().await;
    assert_eq!(("conflict", "Idempotency-Key"), (&*replay.problem(409), replay.json()["field"].as_str().unwrap()));
}

#[tokio::test]
async fn revisions_are_compared_if_present() {
    let server = Server::start().await;
    let path = "/v1/clusters/default";
    let body = br#"{"policy":{"approvals":0}}"#;
    let change = |headers: &'static [&'static str]| server.send(Role::Admin, "PATCH", path, headers, body);
    let mismatch = change(&[JSON, "if-match: \"r9\""]).await;
    assert_eq!("revision-mismatch", mismatch.problem(412));
    assert_eq!("r1", mismatch.json()["revision"]);
    let twice = change(&[JSON, "if-match: \"r1\"", "if-match: \"r1\""]).await;
    assert_eq!(("malformed", "If-Match"), (twice.problem(400).as_str(), twice.json()["field"].as_str().unwrap()));
    for bad in [
        &[JSON, "if-match: r1"],
        &[JSON, "if-match: *, *"],
        &[JSON, "if-match: W/\"r1\""],
        &[JSON, "if-match: \"r01\""],
        &[JSON, "if-match: \"r+1\""],
        &[JSON, "if-match: \"r1\", \"r2\""],
    ] {
        assert_eq!("malformed", change(bad).await.problem(400), "{bad:?}");
    }
    assert_eq!(Some("\"r1\""), server.get(path).await.header("etag"));
    let patched = change(&[JSON, "if-match: \"r1\""]).await;
    assert_eq!((200, Some("\"r2\"")), (patched.status, patched.header("etag")));
    assert_eq!(0, patched.json()["policy"]["approvals"]);
    let deleted = server.send(Role::Admin, "DELETE", path, &["if-match: \"r1\""], b"").await;
    assert_eq!("revision-mismatch", deleted.problem(412));
    let deleted = server.send(Role::Admin, "DELETE", path, &["if-match: \"r2\""], b"").await;
    assert_eq!(200, deleted.status);
    assert!(deleted.json()["generation"].as_u64().unwrap() > 0);
    assert_eq!("not-found", server.get(path).await.problem(404));
}

#[tokio::test]
async fn saved_node_dump_is_adopted_and_a_marked_token_is_named() {
    let server = Server::start().await;
    let path = "/v1/clusters/default/adopt";
    let plain = ["content-type: text/plain"];
    let huge = format!(r#"{{"unassigned":[{}[1,1]]}}"#, "[1,1],".repeat(16_384));
    assert_eq!("too-large", server.send(Role::Admin, "POST", path, &plain, huge.as_bytes()).await.problem(413));
    let text = format!("\u{feff}  {}", include_str!("two.nodes.txt").replace('\n', "\r\n  "));
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(200, server.send(Role::Admin, "POST", path, &plain, &utf16).await.status);

    let token = server.token(Role::Admin);
    let request = format!(
        "GET /v1/whoami HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer \u{feff}{token}\r\n\r\n"
    );
    let response = server.raw(request.as_bytes()).await;
    assert_eq!("unauthenticated", response.problem(401));
    assert!(response.json()["detail"].as_str().unwrap().contains("byte order mark"));
}

#[tokio::test]
async fn oversized_requests_are_rejected() {
    let server = Server::start().await;
    let large = vec![b' '; 3 << 20];
    let response = server.send(Role::Admin, "POST", "/v1/clusters", &[JSON], &large).await;
    assert_eq!("too-large", response.problem(413));
    // The server rejects an oversized `Content-Length` before any of the body arrives.
    let announced = format!(
        "POST /v1/clusters HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{JSON}\r\nauthorization: Bearer {}\r\n\
         content-length: 3145728\r\n\r\n",
        server.token(Role::Admin)
    );
    let response = tokio::time::timeout(std::time::Duration::from_secs(5), server.exchange(announced.as_bytes())).await;
    assert_eq!(
        "too-large",
        super::fixture::TestResponse::parse(&response.expect("an immediate response")).problem(413)
    );
    let chunked = format!(
        "POST /v1/clusters HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{JSON}\r\nauthorization: Bearer {}\r\n\
         transfer-encoding: chunked\r\n\r\n60000\r\n{}\r\n0\r\n\r\n",
        server.token(Role::Admin),
        " ".repeat(0x60000)
    );
    assert_eq!("too-large", server.raw(chunked.as_bytes()).await.problem(413));
    // Plan requests have a higher size limit, so this body is parsed instead of being rejected as too large.
    let plan = server.send(Role::Admin, "POST", "/v1/clusters/default/plans", &[JSON], &large).await;
    assert_eq!("malformed", plan.problem(400));
    assert_eq!("uri-too-long", server.get(&format!("/v1/clusters?x={}", "y".repeat(9000))).await.problem(414));
    let long = format!("x-long: {}", "y".repeat(17_000));
    let response = server.send(Role::Admin, "GET", "/v1/clusters", &[&long], b"").await;
    assert_eq!(("headers-too-large".to_owned(), Some("1")), (response.problem(431), response.header("retry-after")));
    // hyper refuses the following requests by itself, without a body.
    assert_eq!(414, server.get(&format!("/v1/{}", "y".repeat(70_000))).await.status);
    let long = format!("x-long: {}", "y".repeat(600_000));
    let response = server.send(Role::Admin, "GET", "/v1/clusters", &[&long], b"").await;
    assert_eq!(431, response.status);
    let many: Vec<String> = (0..200).map(|n| format!("x-{n}: y")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_eq!(431, server.send(Role::Admin, "GET", "/v1/clusters", &many, b"").await.status);
}

#[tokio::test]
async fn ambiguous_framing_returns_400_and_closes() {
    let server = Server::start().await;
    let next = "GET /livez HTTP/1.1\r\nhost: x\r\n\r\n";
    let token = server.token(Role::Admin);
    for head in [
        "content-length: 3\r\ncontent-length: 4\r\n",
        "content-length: 3\r\nx: y\r\nContent-Length: 4\r\n",
        "content-length: 3, 3\r\n",
        "transfer-encoding: gzip\r\n",
        "transfer-encoding: gzip, chunked\r\n",
        "transfer-encoding: gzip\r\ntransfer-encoding: chunked\r\n",
        "transfer-encoding: chunked\r\ntransfer-encoding: chunked\r\n",
        "transfer-encoding: chunked, chunked\r\n",
        "transfer-encoding: chunked;q=1\r\n",
        "content-length: x\r\n",
    ] {
        let request = format!(
            "POST /v1/clusters HTTP/1.1\r\nhost: x\r\n{JSON}\r\nauthorization: Bearer {token}\r\n{head}\r\n0\r\n\r\n{next}"
        );
        let received = server.exchange(request.as_bytes()).await;
        let text = String::from_utf8_lossy(&received);
        assert_eq!(400, super::fixture::TestResponse::parse(&received).status, "{head}: {text}");
        assert_eq!(1, text.matches("HTTP/1.1 ").count(), "{head}: the pipelined request must not be served: {text}");
    }
    for request in [
        format!("GET /livez HTTP/1.1\r\n\r\n{next}"),
        format!("GET /livez HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n{next}"),
        format!("GET /livez HTTP/1.1\r\nhost: a b\r\n\r\n{next}"),
    ] {
        let received = server.exchange(request.as_bytes()).await;
        let text = String::from_utf8_lossy(&received);
        assert_eq!(1, text.matches("HTTP/1.1 ").count(), "{request}: {text}");
        assert_eq!("malformed", super::fixture::TestResponse::parse(&received).problem(400), "{request}");
    }
}

/// A proxy that trusts `Content-Length` takes the second request for a part of the first one's body. The server must
/// therefore close the connection after the first request (RFC 9112, section 6.1).
#[tokio::test]
async fn request_with_both_length_headers_cannot_smuggle_another() {
    let server = Server::start().await;
    let token = server.token(Role::Admin);
    let json = r#"{"name":"reader","role":"viewer"}"#;
    let next = "GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    let chunks = format!("{:x}\r\n{json}\r\n0\r\n\r\n", json.len());
    let chunked = "transfer-encoding: chunked\r\n";
    let length = format!("content-length: {}\r\n", chunks.len() + next.len());
    for (head, body, responses) in [
        (format!("{length}{chunked}"), chunks.as_str(), 1),
        (format!("{chunked}{length}"), &chunks, 1),
        (format!("{length}{chunked}connection: keep-alive\r\n"), &chunks, 1),
        (format!("x: {}y\r\n{length}{chunked}", " ".repeat(30_000)), &chunks, 1),
        // After a request with an unambiguous length, the server does serve the next one.
        (chunked.to_owned(), &chunks, 2),
        (format!("content-length: {}\r\n", json.len()).repeat(2), json, 2),
    ] {
        let request = format!(
            "POST /v1/tokens HTTP/1.1\r\nhost: x\r\n{JSON}\r\nauthorization: Bearer {token}\r\n{head}\r\n{body}{next}"
        );
        let received = server.exchange(request.as_bytes()).await;
        let text = String::from_utf8_lossy(&received);
        assert!(text.starts_with("HTTP/1.1 201 "), "{head}: {text}");
        assert_eq!(responses, text.matches("HTTP/1.1 ").count(), "{head}: {text}");
    }
}

#[tokio::test]
async fn invalid_queries_return_400() {
    let server = Server::start().await;
    for path in [
        "/v1/clusters?limit=0",
        "/v1/clusters?limit=1001",
        "/v1/clusters?limit=x",
        "/v1/clusters?limit=1&limit=2",
        "/v1/clusters?cursor=zz",
        "/v1/clusters?unknown=1",
        "/v1/clusters?consistency=perhaps",
        "/v1/clusters/default?x=1",
        "/v1/whoami?x=1",
        "/livez?x=1",
        "/v1/clusters/default/topology?wait=abc",
        "/v1/clusters/default/topology?after=1",
        "/v1/clusters/default/topology?after=1.18446744073709551616",
        "/v1/clusters/default/topology?delta=true",
        "/v1/clusters/default/keyslot",
    ] {
        assert_eq!("malformed", server.get(path).await.problem(400), "{path}");
    }
    // RFC 7240: an invalid preference is ignored, so the response is immediate.
    let (g, e) = server.import_published().await;
    let path = format!("/v1/clusters/default/topology?after={g}.{e}");
    for preference in ["prefer: wait=abc", "prefer: wait=-1", "prefer: wait", "prefer: wait=0"] {
        assert_eq!(204, server.send(Role::Admin, "GET", &path, &[preference], b"").await.status, "{preference}");
    }
    let response = server.send(Role::Admin, "GET", "/v1/clusters", &["accept: text/html"], b"").await;
    assert_eq!("not-acceptable", response.problem(406));
}

/// Such a client has seen a restored group, so this member belongs to the abandoned one.
#[tokio::test]
async fn client_with_a_newer_generation_is_refused() {
    let server = Server::start().await;
    let (generation, epoch) = server.import_published().await;
    let path = "/v1/clusters/default/topology";
    let newer = format!("{}.0", generation + 1);
    let stream = "accept: text/event-stream";
    let poll = format!("{path}?after={newer}&wait=1s");
    let events = format!("{path}/events?after={newer}");
    let resumed_events = format!("{path}/events");
    let resumed_headers = [stream, &format!("last-event-id: {newer}")];
    let stream_headers = [stream];
    let responses = tokio::join!(
        server.get(&poll),
        server.send(Role::Admin, "GET", &events, &stream_headers, b""),
        server.send(Role::Admin, "GET", &resumed_events, &resumed_headers, b""),
    );
    for response in [responses.0, responses.1, responses.2] {
        assert_eq!("behind", response.problem(503));
    }
    // A newer epoch only shows that this member lags.
    assert_eq!(204, server.get(&format!("{path}?after={generation}.{}", epoch + 1)).await.status);
}

#[tokio::test]
async fn only_local_reads_succeed_without_a_leader() {
    let server = Server::start().await;
    server.group.set_leading(None);
    for (method, path, body) in [
        ("GET", "/v1/clusters", ""),
        ("GET", "/v1/clusters/default/topology?consistency=linearizable", ""),
        ("POST", "/v1/clusters", r#"{"name":"x","driver":"cache"}"#),
        ("POST", "/v1/clusters/default/plans", "{}"),
        ("GET", "/readyz", ""),
    ] {
        let response = server.as_role(Role::Admin, method, path, body).await;
        assert_eq!("unavailable", response.problem(503), "{method} {path}");
        assert_eq!(Some("1"), response.header("retry-after"));
    }
    assert_eq!("stale-member", server.get("/v1/clusters/default/topology?max_stale=5ms").await.problem(503));
    assert_eq!(200, server.get("/v1/clusters?consistency=local").await.status);
    assert_eq!(200, server.get("/v1/clusters/default/topology").await.status);
}

#[tokio::test]
async fn query_errors_name_the_parameter() {
    let server = Server::start().await;
    for (query, field) in [
        ("limit=x", "limit"),
        ("consistency=local&limit=70000", "limit"),
        ("limit=1&limit=2", "limit"),
        ("limit=%2B5", "limit"),
        ("limit=+5", "limit"),
        ("limit=05", "limit"),
        ("limit=5.0", "limit"),
        ("limit=", "limit"),
        ("consistency=perhaps", "consistency"),
        ("limit=1&unknown=1", "unknown"),
    ] {
        let response = server.get(&format!("/v1/clusters?{query}")).await;
        assert_eq!("malformed", response.problem(400), "{query}");
        assert_eq!(field, response.json()["field"], "{query}: {}", response.json());
    }
    let topology = "/v1/clusters/default/topology";
    for (path, field) in [
        (format!("{topology}?max_stale=05"), "max_stale"),
        (format!("{topology}?max_stale=%2B5"), "max_stale"),
        (format!("{topology}?wait=%2B5s"), "wait"),
        (format!("{topology}?wait=05"), "wait"),
        (format!("{topology}?after=1.1&delta=2"), "delta"),
        (format!("{topology}?delta=true"), "delta"),
        (format!("{topology}?after=01.1"), "after"),
        (format!("{topology}?min_version=1.%2B1"), "min_version"),
        ("/v1/audit?after=%2B1".to_owned(), "after"),
        ("/v1/audit?after=01".to_owned(), "after"),
        ("/v1/audit?limit=01".to_owned(), "limit"),
        // Cursors are hex-encoded. These are not canonical: two decode to `+1` and `01`, and one has an uppercase
        // digit.
        ("/v1/audit?cursor=2b31".to_owned(), "cursor"),
        ("/v1/audit?cursor=3031".to_owned(), "cursor"),
        ("/v1/clusters?cursor=6A".to_owned(), "cursor"),
        ("/v1/members/2?force=1".to_owned(), "force"),
    ] {
        let method = if path.contains("force") { "DELETE" } else { "GET" };
        let response = server.as_role(Role::Admin, method, &path, "").await;
        assert_eq!("malformed", response.problem(400), "{path}");
        assert_eq!(field, response.json()["field"], "{path}: {}", response.json());
    }
    let response = server.get("/v1/clusters/default/keyslot?key=a&kez=b").await;
    assert_eq!("kez", response.json()["field"], "{}", response.json());
}

#[tokio::test]
async fn health_checks_answer_options_as_they_answer_get() {
    let server = Server::start().await;
    let check = async |path: &str| {
        let received = server.exchange(format!("OPTIONS {path} HTTP/1.0\r\n\r\n").as_bytes()).await;
        super::fixture::TestResponse::parse(&received).status
    };
    assert_eq!((200, 200, 200), (check("/livez").await, check("/readyz/read").await, check("/readyz").await));
    assert_eq!(405, check("/v1/clusters").await);
    server.group.set_leading(None);
    assert_eq!((200, 200, 503), (check("/livez").await, check("/readyz/read").await, check("/readyz").await));
}

#[tokio::test]
async fn leader_is_unknown_after_the_contact_timeout() {
    let server = Server::start().await;
    server.import_published().await;
    let topology = "/v1/clusters/default/topology";
    let status = server.get("/v1/status").await.json();
    assert_eq!((&Value::from(1), &Value::from(true)), (&status["leader"], &status["ready"]));
    server.group.set_stale_ms(LEADER_SILENCE_MAX_MS);
    assert_eq!(200, server.get("/readyz").await.status, "the contact timeout is not exceeded yet");
    server.group.set_stale_ms(LEADER_SILENCE_MAX_MS + 1);
    let ready = server.get("/readyz?verbose").await;
    assert_eq!("unavailable", ready.problem(503));
    assert!(ready.json()["detail"].as_str().unwrap().contains("leader: no leader for 2001 ms"));
    assert_eq!(200, server.get("/livez").await.status);
    let status = server.get("/v1/status").await.json();
    assert_eq!((&Value::Null, &Value::from(false)), (&status["leader"], &status["ready"]));
    assert_eq!(Value::from(false), server.get("/v1/members").await.json()["items"][0]["leader"]);
    let response = server.get(topology).await;
    assert_eq!((200, None), (response.status, response.header("slotkeeper-leader")));
    assert_eq!(Some("2001"), response.header("slotkeeper-stale-ms"));
    server.group.set_stale_ms(0);
    assert_eq!(Some("1"), server.get(topology).await.header("slotkeeper-leader"));
    assert_eq!(200, server.get("/readyz").await.status);
}

#[tokio::test]
async fn only_valid_request_ids_are_echoed() {
    let server = Server::start().await;
    let id = |response: &super::fixture::TestResponse| response.header("x-request-id").unwrap().to_owned();
    let response = server.send(Role::Admin, "GET", "/livez", &["x-request-id: abc-1"], b"").await;
    assert_eq!("abc-1", id(&response));
    let response = server.send(Role::Admin, "GET", "/livez", &["x-request-id: <script>"], b"").await;
    assert_eq!(16, id(&response).len());
}

#[tokio::test]
async fn connection_over_the_limit_receives_503() {
    use tokio::io::AsyncReadExt;
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let limits = listener::ListenerLimits { connections_max: 0, ..listener::ListenerLimits::default() };
    let serving = tokio::spawn(listener::serve(socket, axum::Router::new(), limits, std::future::pending()));
    let mut received = Vec::new();
    tokio::net::TcpStream::connect(address).await.unwrap().read_to_end(&mut received).await.unwrap();
    let response = super::fixture::TestResponse::parse(&received);
    assert_eq!("unavailable", response.problem(503));
    assert_eq!((Some("1"), Some("close")), (response.header("retry-after"), response.header("connection")));
    assert_eq!(16, response.header("x-request-id").unwrap().len());
    serving.abort();
}
