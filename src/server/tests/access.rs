//! Authentication, and authorization of every route for every role.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterScope, DriverKind, Grant, Grants, Person, PrincipalName, Role};
use slotkeeper_test_support::use_idle_clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::fixture::{Server, TestResponse};
use crate::controller::{Caller, Controller, Credential, InMemoryGroup, Op, SessionKind, Source};
use crate::server::ServerConfig;
use crate::server::routes::{ROUTES, RouteAccess};
use crate::state::Command;
use crate::state::fixture::{command, id};

/// Substitutes a value for every parameter in a path template.
fn fill_path(path: &str) -> String {
    let parts: Vec<&str> = path
        .split('/')
        .map(|part| match part {
            "{cluster}" => "default",
            "events" => "events?timeout=0s",
            "{slot}" => "7",
            "{action}" => "a-1",
            "{*rest}" => "index.css",
            parameter if parameter.starts_with('{') => "unknown",
            other => other,
        })
        .collect();
    parts.join("/")
}

fn person_with(grants: Grants) -> Credential {
    let [issuer, subject, name] = ["https://id.example.org", "1", "Olga"].map(str::to_owned);
    Credential::Person { person: Arc::new(Person { name, email: None, issuer, subject }), grants }
}

/// Signs in a person with a role on each cluster, where `*` means all. Returns the secret.
async fn sign_in(server: &Server, roles: &[(Role, &str)]) -> String {
    let scope = |cluster| if cluster == "*" { ClusterScope::ALL } else { ClusterScope::only([id(cluster)]) };
    let grants = roles.iter().map(|&(role, cluster)| Grant { role, clusters: scope(cluster) }).collect();
    server
        .controller
        .tokens()
        .sign_in(person_with(grants), SessionKind::Api, Source::default(), Duration::from_secs(3600))
        .await
        .unwrap()
        .1
}

async fn send_as(server: &Server, secret: &str, method: &str, path: &str, header: &str, body: &str) -> TestResponse {
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer {secret}\r\n{header}\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    server.raw(request.as_bytes()).await
}

/// The expected values come from tokens with a single role, which the other tests check.
#[tokio::test]
async fn every_route_permits_a_person_what_either_of_two_roles_permits() {
    let server = Server::start().await;
    server.post("/v1/clusters", r#"{"name":"other","driver":"manual"}"#).await;
    let mut requests = BTreeSet::new();
    for route in ROUTES.iter().filter(|route| route.access != RouteAccess::Open) {
        for cluster in ["default", "other", "d%65fault"] {
            requests.insert((route.method, fill_path(&route.path.replace("{cluster}", cluster))));
        }
    }
    let list_permitted = async |secret: &str| {
        let mut permitted = BTreeSet::new();
        for (method, path) in &requests {
            // The invalid `If-Match` makes authorized writes fail validation, so that they change nothing.
            let status = send_as(&server, secret, method, path, "if-match: x", "").await.status;
            assert_ne!(401, status, "{method} {path}");
            if status != 403 {
                permitted.insert(format!("{method} {path}"));
            }
        }
        permitted
    };
    let list_for_token = async |role, clusters| {
        let created = server.controller.tokens().create(&Caller::system("test"), id("one"), role, clusters, None).await;
        list_permitted(&created.unwrap().1).await
    };
    for [first, second] in [
        [(Role::Engineer, "default"), (Role::Viewer, "other")],
        [(Role::Admin, "default"), (Role::Client, "other")],
        [(Role::Approver, "default"), (Role::Operator, "other")],
        [(Role::Mover, "default"), (Role::Maintainer, "other")],
        [(Role::Approver, "default"), (Role::Operator, "default")],
        [(Role::Admin, "other"), (Role::Viewer, "*")],
        [(Role::Viewer, "default"), (Role::Client, "*")],
    ] {
        let mut expected = BTreeSet::new();
        for (role, cluster) in [first, second] {
            let clusters = if cluster == "*" { ClusterScope::ALL } else { ClusterScope::only([id(cluster)]) };
            expected.extend(list_for_token(role, clusters).await);
        }
        assert!(!expected.is_empty() && expected.len() < requests.len());
        let permitted = list_permitted(&sign_in(&server, &[first, second]).await).await;
        assert_eq!(permitted, expected, "{first:?} {second:?}");
    }
}

#[tokio::test]
async fn role_on_one_cluster_neither_lists_nor_changes_another() {
    let server = Server::start().await;
    server.post("/v1/clusters", r#"{"name":"other","driver":"manual"}"#).await;
    let secret = sign_in(&server, &[(Role::Admin, "default"), (Role::Admin, "new"), (Role::Client, "*")]).await;
    let json = "content-type: application/json";
    for path in ["/v1/clusters", "/v1/audit", "/metrics"] {
        let body = String::from_utf8(send_as(&server, &secret, "GET", path, json, "").await.body).unwrap();
        assert!(body.contains("\"default\"") && !body.contains("\"other\""), "{path}: {body}");
    }
    // Only the state machine sees the name of a new cluster.
    for (name, expected) in [("third", 403), ("new", 201)] {
        let body = format!(r#"{{"name":"{name}","driver":"manual"}}"#);
        assert_eq!(send_as(&server, &secret, "POST", "/v1/clusters", json, &body).await.status, expected);
    }
}

/// With `flush_on_return`, only an admin of all clusters may choose the address of a serving node.
#[tokio::test]
async fn role_of_one_grant_does_not_get_the_clusters_of_another() {
    let server = Server::start_with(ServerConfig::default(), DriverKind::Cache).await;
    server.import_published().await;
    let json = "content-type: application/json";
    let policy = r#"{"policy":{"health":{"probe":"memcached","flush_on_return":true}}}"#;
    let configured = send_as(&server, server.token(Role::Admin), "PATCH", "/v1/clusters/default", json, policy).await;
    assert_eq!(configured.status, 200, "{}", configured.json());
    let nodes = server.get("/v1/clusters/default/nodes").await.json();
    let path = format!("/v1/clusters/default/nodes/{}", nodes["items"][0]["id"].as_str().unwrap());
    for (roles, expected) in [
        (&[(Role::Admin, "default")][..], 403),
        (&[(Role::Operator, "*")], 403),
        (&[(Role::Admin, "default"), (Role::Operator, "*")], 403),
        (&[(Role::Admin, "*")], 200),
    ] {
        let secret = sign_in(&server, roles).await;
        assert_eq!(
            send_as(&server, &secret, "PATCH", &path, json, r#"{"port":9}"#).await.status,
            expected,
            "{roles:?}"
        );
    }
}

#[tokio::test]
async fn command_uses_the_role_on_its_own_cluster() {
    let server = Server::start().await;
    server.import_published().await;
    let json = "content-type: application/json";
    let nodes = server.get("/v1/clusters/default/nodes").await.json();
    let path = format!("/v1/clusters/default/nodes/{}", nodes["items"][0]["id"].as_str().unwrap());
    // An operator may use this route, but only an admin may redirect the clients of a shard.
    for (admin_on, expected) in [("other", 403), ("default", 200)] {
        let secret = sign_in(&server, &[(Role::Admin, admin_on), (Role::Operator, "*")]).await;
        assert_eq!(send_as(&server, &secret, "PATCH", &path, json, r#"{"port":9}"#).await.status, expected);
    }
    let audit = server.get("/v1/audit").await.json();
    let record = audit["items"].as_array().unwrap().last().unwrap();
    let person =
        serde_json::json!({"kind": "person", "name": "Olga", "issuer": "https://id.example.org", "subject": "1"});
    assert_eq!((&record["by"], record["role"].as_str()), (&person, Some("admin")));
}

#[tokio::test]
async fn every_route_admits_exactly_the_permitted_roles() {
    let server = Server::start().await;
    for route in ROUTES {
        for role in Role::OF_TOKENS {
            // The invalid `If-Match` makes authorized writes fail validation, so that they change nothing.
            let response = server.send(role, route.method, &fill_path(route.path), &["if-match: x"], b"").await;
            let admitted = response.status != 403 && response.status != 401;
            let expected = match route.access {
                RouteAccess::Open => true,
                RouteAccess::Needs(permission) => role.may(permission),
            };
            let context = format!("{role} {} {}: {}", route.method, route.path, response.status);
            assert_eq!(expected, admitted, "{context}");
            assert_ne!(405, response.status, "{context}");
            if !admitted {
                assert_eq!("forbidden", response.problem(403), "{context}");
            }
        }
    }
}

#[tokio::test]
async fn every_route_treats_a_session_like_a_token_with_its_role_and_clusters() {
    let server = Server::start().await;
    let scopes = [ClusterScope::ALL, ClusterScope::only([id("default")]), ClusterScope::only([id("other")])];
    for (role, clusters) in Role::OF_TOKENS.into_iter().flat_map(|role| scopes.clone().map(|scope| (role, scope))) {
        let caller = Caller::system("test");
        let (receipt, token) =
            server.controller.tokens().create(&caller, id("olga"), role, clusters.clone(), None).await.unwrap();
        let person = person_with(Grants::one(role, clusters.clone()));
        let mut secrets = vec![token];
        for credential in [person, Credential::Token(receipt.token.unwrap())] {
            let session = server
                .controller
                .tokens()
                .sign_in(credential, SessionKind::Api, Source::default(), Duration::from_secs(3600))
                .await;
            secrets.push(session.unwrap().1);
        }
        for route in ROUTES.iter().filter(|route| route.access != RouteAccess::Open) {
            let mut refusals = Vec::new();
            for secret in &secrets {
                let request = format!(
                    "{} {} HTTP/1.1\r\nhost: x\r\nconnection: close\r\nif-match: x\r\nauthorization: Bearer {secret}\r\n\r\n",
                    route.method,
                    fill_path(route.path)
                );
                let response = server.raw(request.as_bytes()).await;
                assert_ne!(401, response.status, "{request}");
                assert!(matches!(response.header("cache-control"), Some("no-store" | "no-cache")), "{request}");
                refusals.push(response.status == 403);
            }
            assert_eq!(refusals, [refusals[0]; 3], "{role} on {clusters}: {} {}", route.method, route.path);
        }
    }
}

#[tokio::test]
async fn only_health_docs_and_sign_in_are_served_without_a_token() {
    let server = Server::start().await;
    let open: Vec<&str> =
        ROUTES.iter().filter(|route| route.access == RouteAccess::Open).map(|route| route.path).collect();
    let expected =
        "/livez /readyz /readyz/read /openapi.json /docs /docs/ /docs/{*rest} /v1/oidc/begin /v1/oidc/finish";
    assert_eq!(expected, open.join(" "));
    for route in ROUTES {
        let request = format!(
            "{} {} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n",
            route.method,
            fill_path(route.path)
        );
        let response = server.raw(request.as_bytes()).await;
        if route.path == "/docs" {
            assert_eq!((303, Some("/docs/")), (response.status, response.header("location")));
        } else if route.path == "/v1/oidc/begin" {
            assert_eq!("not-found", response.problem(404), "no provider is configured");
        } else if route.path == "/v1/oidc/finish" {
            assert_eq!("unsupported-media-type", response.problem(415));
        } else if route.access == RouteAccess::Open {
            assert_eq!(200, response.status, "{}", route.path);
        } else {
            assert_eq!("unauthenticated", response.problem(401), "{}", route.path);
            assert_eq!(Some("Bearer realm=\"slotkeeper\""), response.header("www-authenticate"));
        }
    }
}

/// A joining member has not replicated any tokens yet. It must respond with 503, because clients do not try another
/// member after a 401.
#[tokio::test]
async fn unknown_token_returns_503_while_catching_up() {
    let server = Server::start().await;
    let unknown = format!("{}x", server.token(Role::Viewer));
    let whoami = |token: &str| {
        format!("GET /v1/whoami HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer {token}\r\n\r\n")
    };
    server.group.set_recovered(false);
    assert_eq!("unavailable", server.raw(whoami(&unknown).as_bytes()).await.problem(503));
    assert_eq!("unauthenticated", server.raw(whoami("nonsense").as_bytes()).await.problem(401));
    assert_eq!(200, server.raw(whoami(server.token(Role::Viewer)).as_bytes()).await.status);
    server.group.set_recovered(true);
    assert_eq!("unauthenticated", server.raw(whoami(&unknown).as_bytes()).await.problem(401));
}

#[tokio::test]
async fn new_token_works_on_a_lagging_member() {
    use_idle_clock();
    let server = Server::start().await;
    let other_group = InMemoryGroup::new();
    let (caller, name) = (Caller::system("test"), PrincipalName::new("new").unwrap());
    let (_, secret) = Controller::new(other_group.clone())
        .tokens()
        .create(&caller, name, Role::Viewer, ClusterScope::ALL, None)
        .await
        .unwrap();
    let whoami =
        format!("GET /v1/whoami HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer {secret}\r\n\r\n");
    server.group.commit_without_applying(other_group.log().remove(0));
    server.group.set_leading(None);
    let started = tokio::time::Instant::now();
    // Without a leader, the member cannot tell whether the unknown token was just created. It responds with 503,
    // because a 401 would stop the client from trying other members.
    assert_eq!("unavailable", server.raw(whoami.as_bytes()).await.problem(503));
    assert!(started.elapsed() < Duration::from_secs(2), "must fail fast without a leader");
    server.group.set_leading(Some(1));
    let me = server.raw(whoami.as_bytes()).await;
    assert_eq!((200, "new"), (me.status, me.json()["principal"]["name"].as_str().unwrap()));
}

/// Returns a command that revokes the token of `role`.
fn revocation(server: &Server, role: Role) -> Command {
    let token = server.token(role).split('_').nth(1).unwrap();
    command(0, Op::RevokeToken { id: id(token), may_be_last: false })
}

#[tokio::test]
async fn read_fails_if_catch_up_revokes_its_token() {
    let server = Server::start().await;
    for (role, path) in [
        (Role::Viewer, "/v1/clusters"),
        (Role::Operator, "/v1/clusters?consistency=lease"),
        (Role::Mover, "/v1/clusters/default/keyslot?key=a"),
        (Role::Client, "/v1/clusters/default/topology?consistency=linearizable"),
    ] {
        server.group.commit_without_applying(revocation(&server, role));
        let before = server.send(role, "GET", "/v1/whoami", &[], b"").await;
        assert_eq!(200, before.status, "the revocation is not applied here yet");
        let response = server.send(role, "GET", path, &[], b"").await;
        assert_eq!("unauthenticated", response.problem(401), "{path}");
    }
    server.group.commit_without_applying(revocation(&server, Role::Admin));
    let snapshot = server.send(Role::Admin, "POST", "/v1/snapshots", &[], b"").await;
    assert_eq!("forbidden", snapshot.problem(403));
}

#[tokio::test]
async fn backup_skips_the_audit_only_without_a_leader() {
    let server = Server::start().await;
    let path = "/v1/snapshots/latest?consistency=local";
    server.group.set_leading(None);
    assert_eq!(200, server.get(path).await.status);
    server.group.set_leading(Some(1));
    server.group.inject_before_next(revocation(&server, Role::Admin));
    assert_eq!("forbidden", server.get(path).await.problem(403));
}

#[tokio::test]
async fn invalid_tokens_return_401() {
    let server = Server::start().await;
    let good = server.token(Role::Viewer).to_owned();
    for authorization in [
        "Bearer".to_owned(),
        "Bearer ".to_owned(),
        "Bearer nonsense".to_owned(),
        format!("Basic {good}"),
        format!("Bearer {good}x"),
        format!("Bearer {}", &good[..good.len() - 1]),
        format!("Bearer {good}\r\nauthorization: Bearer {good}"),
    ] {
        let request = format!(
            "GET /v1/whoami HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: {authorization}\r\n\r\n"
        );
        assert_eq!("unauthenticated", server.raw(request.as_bytes()).await.problem(401), "{authorization}");
    }
    let request =
        format!("GET /v1/whoami HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: bearer {good}\r\n\r\n");
    let me = server.raw(request.as_bytes()).await.json();
    assert_eq!("viewer", me["principal"]["name"]);
    assert_eq!(serde_json::json!([{"role": "viewer", "clusters": null}]), me["grants"]);
}

#[tokio::test]
async fn token_secret_is_shown_once_and_revocation_applies() {
    let server = Server::start().await;
    let created = server.post("/v1/tokens", r#"{"name":"ci","role":"viewer"}"#).await;
    assert_eq!(201, created.status);
    let created = created.json();
    let (id, secret) = (created["token"]["id"].as_str().unwrap(), created["secret"].as_str().unwrap());
    let whoami =
        format!("GET /v1/whoami HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer {secret}\r\n\r\n");
    assert_eq!(200, server.raw(whoami.as_bytes()).await.status);
    let listed = String::from_utf8(server.get("/v1/tokens").await.body).unwrap();
    let key = secret.rsplit('_').next().unwrap();
    assert!(listed.contains(id) && !listed.contains(key));
    let audit = String::from_utf8(server.get("/v1/audit").await.body).unwrap();
    assert!(audit.contains(id) && !audit.contains(key));
    let revoked = server.send(Role::Admin, "DELETE", &format!("/v1/tokens/{id}?reason=gone"), &[], b"").await;
    assert_eq!(id, revoked.json()["revoked"]);
    assert_eq!("unauthenticated", server.raw(whoami.as_bytes()).await.problem(401));
    let none = server.post("/v1/tokens", r#"{"name":"root","role":"system"}"#).await;
    assert_eq!("invalid-argument", none.problem(422));
    assert_eq!("role", none.json()["field"]);
}

#[tokio::test]
async fn insecure_dev_requires_loopback_host_and_origin() {
    let config = ServerConfig { insecure_dev: true, ..ServerConfig::default() };
    let server = Server::start_with(config, DriverKind::Cache).await;
    let whoami = |host: &'static str, more: &'static str| {
        format!("GET /v1/whoami HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n{more}\r\n")
    };
    let me = server.raw(whoami("localhost:1", "").as_bytes()).await;
    assert_eq!((200, "dev"), (me.status, me.json()["principal"]["name"].as_str().unwrap()));
    assert_eq!(200, server.raw(whoami("127.0.0.1", "origin: http://localhost:3\r\n").as_bytes()).await.status);
    for (host, more) in
        [("evil.example", ""), ("127.0.0.1", "origin: https://evil.example\r\n"), ("127.0.0.1", "origin: null\r\n")]
    {
        assert_eq!("host-refused", server.raw(whoami(host, more).as_bytes()).await.problem(403), "{host} {more}");
    }
    let bad = server.raw(whoami("localhost", "authorization: Bearer sk_x_y\r\n").as_bytes()).await;
    assert_eq!("unauthenticated", bad.problem(401), "a wrong token is never ignored");
}

#[tokio::test]
async fn long_poll_ends_when_its_token_is_revoked() {
    use_idle_clock();
    let server = Server::start().await;
    let (generation, epoch) = server.import_published().await;
    let path = format!("/v1/clusters/default/topology?after={generation}.{epoch}&wait=50s");
    let poll = server.request(Role::Client, "GET", &path, &[], b"");
    let id = server.token(Role::Client).split('_').nth(1).unwrap().to_owned();
    let revoking = async {
        server.wait_for_long_poll().await;
        let other = server.get("/v1/tokens").await.json()["items"].as_array().unwrap().len();
        let revoked = server.send(Role::Admin, "DELETE", &format!("/v1/tokens/{id}"), &[], b"").await;
        assert_eq!(200, revoked.status);
        other
    };
    let started = tokio::time::Instant::now();
    let (received, tokens) = tokio::join!(server.exchange(&poll), revoking);
    assert_eq!("unauthenticated", TestResponse::parse(&received).problem(401));
    assert!(started.elapsed() < Duration::from_secs(20), "an uninterrupted poll takes at least 46 s");
    assert_eq!(tokens - 1, server.get("/v1/tokens").await.json()["items"].as_array().unwrap().len());
}

#[tokio::test]
async fn long_poll_ends_when_its_token_expires() {
    let server = Server::start().await;
    let (generation, epoch) = server.import_published().await;
    let (caller, name) = (Caller::system("test"), PrincipalName::new("short").unwrap());
    let end = Some(server.controller.now().plus_ms(1500));
    let (_, secret) =
        server.controller.tokens().create(&caller, name, Role::Client, ClusterScope::ALL, end).await.unwrap();
    let poll = format!(
        "GET /v1/clusters/default/topology?after={generation}.{epoch}&wait=50s HTTP/1.1\r\nhost: {}\r\n\
         connection: close\r\nauthorization: Bearer {secret}\r\n\r\n",
        server.address
    );
    assert_eq!("unauthenticated", server.raw(poll.as_bytes()).await.problem(401));
}

#[tokio::test]
async fn last_admin_token_cannot_be_revoked() {
    let server = Server::start().await;
    let admins = server.get("/v1/tokens").await.json();
    let admins = admins["items"].as_array().unwrap().iter().filter(|token| token["grants"][0]["role"] == "admin");
    let admins: Vec<String> = admins.map(|token| token["id"].as_str().unwrap().to_owned()).collect();
    let own = server.token(Role::Admin).split('_').nth(1).unwrap();
    // Revoke all other admin tokens first.
    for id in admins.iter().filter(|id| *id != own) {
        assert_eq!(200, server.send(Role::Admin, "DELETE", &format!("/v1/tokens/{id}"), &[], b"").await.status);
    }
    let path = format!("/v1/tokens/{own}");
    let rejected = server.send(Role::Admin, "DELETE", &path, &[], b"").await;
    assert_eq!("last-admin-token", rejected.problem(409));
    let another = server.post("/v1/tokens", r#"{"name":"successor","role":"admin"}"#).await;
    assert_eq!(201, another.status);
    assert_eq!(200, server.send(Role::Admin, "DELETE", &path, &[], b"").await.status);
    assert_eq!("unauthenticated", server.get("/v1/tokens").await.problem(401));
}

#[tokio::test]
async fn insecure_dev_allows_revoking_the_last_token() {
    let config = ServerConfig { insecure_dev: true, ..ServerConfig::default() };
    let server = Server::start_with(config, DriverKind::Cache).await;
    let tokens = server.get("/v1/tokens").await.json();
    let head = format!("host: {}\r\nconnection: close\r\n\r\n", server.address);
    for token in tokens["items"].as_array().unwrap() {
        let request = format!("DELETE /v1/tokens/{} HTTP/1.1\r\n{head}", token["id"].as_str().unwrap());
        assert_eq!(200, server.raw(request.as_bytes()).await.status);
    }
    let left = server.raw(format!("GET /v1/tokens HTTP/1.1\r\n{head}").as_bytes()).await.json();
    assert_eq!(serde_json::json!([]), left["items"]);
}

/// Requests the topology on a keep-alive connection and returns the status.
async fn topology_status(stream: &mut TcpStream, bearer: &str) -> u16 {
    let head = "GET /v1/clusters/default/topology HTTP/1.1\r\nhost: localhost\r\n";
    stream.write_all(format!("{head}authorization: Bearer {bearer}\r\n\r\n").as_bytes()).await.unwrap();
    let mut received = Vec::new();
    loop {
        assert!(stream.read_buf(&mut received).await.unwrap() > 0, "the connection stays open");
        let Some(end) = received.windows(4).position(|window| window == b"\r\n\r\n") else { continue };
        let head = String::from_utf8(received[..end].to_vec()).unwrap();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
        if received.len() == end + 4 + length.parse::<usize>().unwrap() {
            return head[9..12].parse().unwrap();
        }
    }
}

#[tokio::test]
async fn token_is_revalidated_on_keep_alive_connections() {
    let server = Server::start().await;
    server.import_published().await;
    let caller = Caller::system("test");
    let name = PrincipalName::new("short").unwrap();
    let (receipt, bearer) =
        server.controller.tokens().create(&caller, name, Role::Client, ClusterScope::ALL, None).await.unwrap();
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    for expected in [200, 200] {
        assert_eq!(expected, topology_status(&mut stream, &bearer).await);
    }
    let forged = format!("{}{}", &bearer[..bearer.len() - 1], if bearer.ends_with('0') { '1' } else { '0' });
    assert_eq!(401, topology_status(&mut stream, &forged).await);
    assert_eq!(200, topology_status(&mut stream, &bearer).await);
    server
        .controller
        .submit(&caller, Op::RevokeToken { id: receipt.token.unwrap(), may_be_last: false })
        .await
        .unwrap();
    for token in [&bearer, &bearer] {
        assert_eq!(401, topology_status(&mut stream, token).await, "revoked");
    }
    assert_eq!(200, topology_status(&mut stream, server.token(Role::Client)).await);
}
