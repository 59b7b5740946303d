//! TLS on the API port, mutual TLS between members, and certificate rotation.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};
use slotkeeper::state::BASE_VERSION;
use slotkeeper_test_support::http_client;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::bootstrap::{ADMIN_TOKEN, generate_certificates, start_member, wait_for_log, write_secret};
use super::*;
use crate::support::harness::{BINARY, Group, TIMEOUT, free_port};

const PEER: &[ExtendedKeyUsagePurpose] = &[ServerAuth, ClientAuth];
/// `date -u -d 2100-01-01 +%s`
const YEAR_2100: u64 = 4_102_444_800;

fn read(dir: &Path, name: &str) -> String {
    std::fs::read_to_string(dir.join(name)).unwrap()
}

/// Returns a certificate from the CA in `ca_dir` and its key. It expires at the start of `year`.
fn issue(ca_dir: &Path, host: &str, usages: &[ExtendedKeyUsagePurpose], year: i32) -> [String; 2] {
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(DnType::CommonName, "slotkeeper trial CA");
    let issuer = Issuer::new(ca, KeyPair::from_pem(&read(ca_dir, "ca.key")).unwrap());
    let mut leaf = CertificateParams::new([host.to_owned()]).unwrap();
    (leaf.extended_key_usages, leaf.not_after) = (usages.to_vec(), date_time_ymd(year, 1, 1));
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    [leaf.signed_by(&key, &issuer).unwrap().pem(), key.serialize_pem()]
}

fn install(dir: &Path, name: &str, [certificate, key]: &[String; 2]) {
    write_secret(&dir.join(format!("{name}.key")), key);
    write_secret(&dir.join(format!("{name}.pem")), certificate);
}

async fn expiry(member: &Member, listener: &str) -> u64 {
    let series = format!("slotkeeper_tls_certificate_expiry_timestamp_seconds{{listener=\"{listener}\"}} ");
    let metrics = member.get("/metrics").await.expect(200);
    metrics.as_str().unwrap().lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse().unwrap()
}

fn client(authorities: &str, identity: Option<[String; 2]>) -> reqwest::Client {
    let roots = reqwest::Certificate::from_pem_bundle(authorities.as_bytes()).unwrap();
    let mut builder = http_client().tls_certs_only(roots).timeout(TIMEOUT);
    if let Some(identity) = identity {
        builder = builder.identity(reqwest::Identity::from_pem(identity.concat().as_bytes()).unwrap());
    }
    builder.build().unwrap()
}

/// Returns whether a request reaches the peer API, which responds to it with 403 because it has no group ID.
async fn reaches_peer_api(client: &reqwest::Client, address: &str) -> bool {
    const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
    let url = format!("https://{address}/raft/v{BASE_VERSION}/1/identity");
    for _ in 0..3 {
        match client.post(&url).timeout(ATTEMPT_TIMEOUT).send().await {
            Ok(response) => {
                assert_eq!(response.text().await.unwrap(), "missing group ID");
                return true;
            }
            // After a refused certificate, the HTTP client sometimes keeps waiting although its socket is closed.
            Err(error) if error.is_timeout() => {}
            Err(_) => return false,
        }
    }
    panic!("{address} neither answers nor refuses the request");
}

async fn start_group(dir: &Path) -> (Group, [String; 3]) {
    let peers = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let list = format!("1={},2={},3={}", peers[0], peers[1], peers[2]);
    let start = |(ordinal, peer): (usize, &String)| {
        let pod = format!("slotkeeper-{ordinal}");
        let variables =
            [("SLOTKEEPER_MEMBER_ID", &*pod), ("SLOTKEEPER_PEER_LISTEN", peer), ("SLOTKEEPER_INITIAL_MEMBERS", &list)];
        start_member(dir, &pod, &variables)
    };
    let group = Group { members: peers.iter().enumerate().map(start).collect() };
    for member in &group.members {
        member.ready().await;
    }
    (group, peers)
}

/// Starts a rollout of 4096 slots that cannot finish within the test unless its rate limit is raised.
async fn start_reviewed_rollout(member: &mut Member) -> Value {
    import(member, "01-3m3r.nodes.txt").await;
    let request = json!({"add": [{"name": "new", "host": "127.0.0.1", "port": 21003}]});
    set_limits(member, json!({"slots_per_second": 1000, "slots_per_move": 32})).await;
    let plan = propose(member, request).await;
    let path = format!("{CLUSTER}/plans/{}", plan["id"].as_str().unwrap());
    member.token = group::token(member, "alice", "approver").await;
    let approval = json!({"digest": plan["digest"], "acks": group::acks(&plan)});
    member.post(&format!("{path}/approvals"), approval).await.expect(200);
    ADMIN_TOKEN.clone_into(&mut member.token);
    member.post(&format!("{path}/rollout"), json!({})).await.expect(201);
    member.post(&format!("{path}/rollout/throttle"), json!({"slots_per_second": 16})).await.expect(200);
    wait_for_slots_done(member, &plan, 1).await;
    plan
}

/// Follows "Replace the CA" in `docs/how-to/tls.md`.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_rotate_during_a_rollout_and_only_peers_connect() {
    let dir = tempfile::tempdir().unwrap();
    let (tls, next) = (dir.path().join("tls"), dir.path().join("next"));
    generate_certificates(&tls, &[]);
    generate_certificates(&next, &[]);
    let both = read(&tls, "ca.pem") + &read(&next, "ca.pem");
    let peer_of = |ca_dir: &Path| client(&both, Some(issue(ca_dir, "127.0.0.1", PEER, 2100)));
    let (old_peer, new_peer) = (peer_of(&tls), peer_of(&next));
    let (mut group, peers) = start_group(dir.path()).await;
    let plan = start_reviewed_rollout(&mut group.members[0]).await;

    for peer in &peers {
        assert!(reaches_peer_api(&old_peer, peer).await);
        assert!(!reaches_peer_api(&new_peer, peer).await, "another CA");
        assert!(!reaches_peer_api(&client(&both, None), peer).await, "no certificate");
        for usages in [&[ClientAuth][..], &[ServerAuth], &[]] {
            let identity = issue(&tls, "127.0.0.1", usages, 2100);
            assert!(!reaches_peer_api(&client(&both, Some(identity)), peer).await, "{usages:?}");
        }
        let api_identity = [read(&tls, "server.pem"), read(&tls, "server.key")];
        assert!(!reaches_peer_api(&client(&both, Some(api_identity)), peer).await, "the API's certificate");
        assert!(!reaches_peer_api(&client(&both, Some(issue(&tls, "127.0.0.1", PEER, 2001))), peer).await, "expired");
        let plaintext = old_peer.post(format!("http://{peer}/raft/v{BASE_VERSION}/1/identity")).send().await.unwrap();
        assert_eq!(plaintext.status(), 400);
        assert!(plaintext.text().await.unwrap().contains("this port requires TLS"));
    }

    write_secret(&tls.join("ca.pem"), &both);
    for peer in &peers {
        eventually("the new CA is trusted", || async { reaches_peer_api(&new_peer, peer).await.then_some(()) }).await;
    }
    install(&tls, "server", &issue(&next, "127.0.0.1", &[ServerAuth], 2100));
    install(&tls, "peer", &issue(&next, "127.0.0.1", PEER, 2100));
    for member in &group.members {
        for listener in ["api", "peer"] {
            eventually("the reload", || async { (expiry(member, listener).await == YEAR_2100).then_some(()) }).await;
        }
    }
    // The first request closes the connection from before the reload. The second opens one that stays in use.
    for peer in peers.iter().chain(&peers) {
        eventually("the old CA is trusted", || async { reaches_peer_api(&old_peer, peer).await.then_some(()) }).await;
    }
    write_secret(&tls.join("ca.pem"), &read(&next, "ca.pem"));
    for peer in &peers {
        eventually("the old CA is refused", || async { (!reaches_peer_api(&old_peer, peer).await).then_some(()) })
            .await;
    }

    let member = &group.members[0];
    wait_for_state(member, &plan, "running").await;
    let throttle = format!("{CLUSTER}/plans/{}/rollout/throttle", plan["id"].as_str().unwrap());
    member.post(&throttle, json!({"slots_per_second": 1000})).await.expect(200);
    for member in &group.members {
        wait_for_state(member, &plan, "done").await;
    }
    assert_eq!(slot_counts(member).await.into_values().collect::<Vec<_>>(), [4096; 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_replacement_is_logged_and_the_old_certificate_stays() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    generate_certificates(&tls, &[]);
    install(&tls, "server", &issue(&tls, "127.0.0.1", &[ServerAuth], 2100));
    let member = start_member(dir.path(), "data", &[]);
    member.ready().await;
    assert_eq!(member.get("/v1/status").await.expect(200)["warnings"].as_array().map_or(0, Vec::len), 0);
    let certificate = |year| issue(&tls, "127.0.0.1", &[ServerAuth], year)[0].clone();
    for (replacement, error) in [
        (certificate(2200), "server.key: the key does not match"),
        (certificate(2001), "expired on"),
        ("garbage".to_owned(), "server.pem: expected certificates"),
    ] {
        write_secret(&tls.join("server.pem"), &replacement);
        wait_for_log(&member, error).await;
        assert_eq!(expiry(&member, "api").await, YEAR_2100);
    }
    std::fs::set_permissions(tls.join("server.key"), std::fs::Permissions::from_mode(0o644)).unwrap();
    wait_for_log(&member, "server.key: file is world-readable").await;
    std::fs::remove_file(tls.join("server.key")).unwrap();
    let ca = read(&tls, "ca.pem");
    generate_certificates(&tls, &["--expires-in", "2d"]);
    assert_eq!(read(&tls, "ca.pem"), ca, "renewal keeps the CA");
    let in_two_days = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 2 * 86_400;
    eventually("the reload", || async { (expiry(&member, "api").await.abs_diff(in_two_days) < 600).then_some(()) })
        .await;
    let status = member.get("/v1/status").await.expect(200);
    let warning = status["warnings"][0].as_str().expect("the certificate expires within 14 days");
    let output = member.cli(&["status"]);
    assert!(String::from_utf8_lossy(&output.stdout).contains(warning), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn console_over_tls_refuses_forms_from_http() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    generate_certificates(&tls, &[]);
    let member = start_member(dir.path(), "data", &[]);
    member.ready().await;
    for (scheme, is_refused) in [("http", true), ("https", false)] {
        let request = client(&read(&tls, "ca.pem"), None).post(format!("{}/ui/sign-in", member.url));
        let request = request.header("origin", member.url.replace("https", scheme));
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let status = request.body(format!("token={ADMIN_TOKEN}")).send().await.unwrap().status();
        assert_eq!(status == 403, is_refused, "{scheme}: {status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_files_exit_with_code_2_and_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let (tls, other) = (dir.path().join("tls"), dir.path().join("other"));
    generate_certificates(&tls, &[]);
    generate_certificates(&other, &[]);
    let mismatched = [read(&tls, "peer.pem"), read(&other, "peer.key")];
    let expired = issue(&tls, "localhost", PEER, 2001);
    for (name, files, error) in [
        ("server", mismatched.clone(), "server.key: the key does not match"),
        ("peer", mismatched, "peer.key: the key does not match"),
        ("server", expired.clone(), "server.pem: the certificate \"CN=rcgen self signed cert\" expired"),
        ("peer", expired, "peer.pem: the certificate \"CN=rcgen self signed cert\" expired"),
        ("server", [read(&tls, "server.pem"), String::new()], "server.key: expected an unencrypted private key"),
        ("server", issue(&tls, "localhost", &[ClientAuth], 2100), "server.pem: not a server certificate"),
        ("peer", issue(&tls, "localhost", &[ClientAuth], 2100), "peer.pem: not a peer certificate"),
        ("peer", issue(&other, "localhost", PEER, 2100), "peer.pem: verification against the CAs"),
    ] {
        generate_certificates(&tls, &[]);
        install(&tls, name, &files);
        let mut member = start_member(dir.path(), "data", &[("SLOTKEEPER_PEER_LISTEN", "127.0.0.1:0")]);
        assert_eq!(wait_for_exit(&mut member).await, 2, "{error}");
        assert!(member.log_text().contains(error) && !dir.path().join("data").exists(), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_joins_over_tls_and_other_names_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    generate_certificates(&tls, &[]);
    let [peer, joining_peer] = [(); 2].map(|()| format!("localhost:{}", free_port()));
    let variables = [("SLOTKEEPER_PEER_LISTEN", &*peer), ("SLOTKEEPER_PEER_TLS_ALLOWED_NAMES", "a.test,localhost")];
    let first = start_member(dir.path(), "first", &variables);
    first.ready().await;
    for (host, is_allowed) in [("a.test", true), ("b.test", false)] {
        let client = client(&read(&tls, "ca.pem"), Some(issue(&tls, host, PEER, 2100)));
        assert_eq!(reaches_peer_api(&client, &peer).await, is_allowed, "{host}");
    }

    let added = first.post("/v1/members", json!({"peer_address": joining_peer})).await.expect(201);
    let (token_file, ca_file) = (dir.path().join("join.token"), tls.join("ca.pem"));
    write_secret(&token_file, added["token"].as_str().unwrap());
    let variables = [
        ("SLOTKEEPER_PEER_LISTEN", &*joining_peer),
        ("SLOTKEEPER_JOIN", &first.url),
        ("SLOTKEEPER_JOIN_TOKEN_FILE", token_file.to_str().unwrap()),
        ("SLOTKEEPER_JOIN_CA_FILE", ca_file.to_str().unwrap()),
    ];
    let second = start_member(dir.path(), "second", &variables);
    second.ready().await;
    let sdk = slotkeeper_client::Client::builder([&second.url]).token(ADMIN_TOKEN).timeout(TIMEOUT);
    let members = sdk.authorities(read(&tls, "ca.pem")).build().unwrap().members().await.unwrap();
    assert_eq!(members.into_iter().map(|member| member.peer_address).collect::<Vec<_>>(), [peer, joining_peer]);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_refuses_a_peer_whose_certificate_names_another_host() {
    let dir = tempfile::tempdir().unwrap();
    generate_certificates(&dir.path().join("tls"), &[]);
    let (own, other) = (format!("127.0.0.1:{}", free_port()), format!("127.0.0.2:{}", free_port()));
    let server = start_member(dir.path(), "server", &[("SLOTKEEPER_PEER_LISTEN", &other)]);
    server.ready().await;
    let list = format!("1={own},2={other}");
    let variables =
        [("SLOTKEEPER_MEMBER_ID", "1"), ("SLOTKEEPER_PEER_LISTEN", &own), ("SLOTKEEPER_INITIAL_MEMBERS", &list)];
    let _member = start_member(dir.path(), "member", &variables);
    wait_for_log(&server, "BadCertificate").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshake_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    generate_certificates(&dir.path().join("tls"), &[]);
    let member = start_member(dir.path(), "data", &[("SLOTKEEPER_LOG_LEVEL", "debug")]);
    member.ready().await;
    let mut stream = tokio::net::TcpStream::connect(member.url.trim_start_matches("https://")).await.unwrap();
    stream.write_all(&[22, 3, 1]).await.unwrap();
    assert_eq!(tokio::time::timeout(TIMEOUT, stream.read(&mut [0])).await.unwrap().unwrap(), 0);
    wait_for_log(&member, "error=timed out").await;
}

#[test]
fn renewal_changes_nothing_on_bad_input() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("server.key"), "from another CA").unwrap();
    for (flag, error) in
        [("--host=a:7373", "without a port"), ("--expires-in=3651d", "3650d"), ("--host=a", "another --dir")]
    {
        let output =
            Command::new(BINARY).args(["init", "--certs-only", flag, "--dir"]).arg(dir.path()).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && stderr.contains(error), "{flag}: {stderr}");
    }
    assert_eq!((dir.path().read_dir().unwrap().count(), &*read(dir.path(), "server.key")), (1, "from another CA"));
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_that_omits_the_peer_address_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    generate_certificates(&tls, &[]);
    install(&tls, "peer", &issue(&tls, "127.0.0.2", PEER, 2100));
    let peer = format!("127.0.0.2:{}", free_port());
    let member = start_member(dir.path(), "data", &[("SLOTKEEPER_PEER_LISTEN", &peer)]);
    member.ready().await;
    generate_certificates(&tls, &[]);
    wait_for_log(&member, "issue a certificate for 127.0.0.2").await;
    let client = client(&read(&tls, "ca.pem"), Some(issue(&tls, "localhost", PEER, 2100)));
    assert!(reaches_peer_api(&client, &peer).await);

    generate_certificates(&tls, &["--host", "127.0.0.2"]);
    eventually("the reload", || async { (expiry(&member, "peer").await < YEAR_2100).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_expiry_is_exported_and_an_expired_ca_is_not_trusted() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    generate_certificates(&tls, &[]);
    let old = dir.path().join("old");
    generate_certificates(&old, &[]);
    let ca = |ca_dir: &Path, year: i32| {
        let mut ca = CertificateParams::default();
        ca.distinguished_name.push(DnType::CommonName, "slotkeeper trial CA");
        ca.not_after = date_time_ymd(year, 1, 1);
        ca.self_signed(&KeyPair::from_pem(&read(ca_dir, "ca.key")).unwrap()).unwrap().pem()
    };
    write_secret(&tls.join("ca.pem"), &ca(&tls, 2001));
    let peer = format!("127.0.0.1:{}", free_port());
    let mut member = start_member(dir.path(), "data", &[("SLOTKEEPER_PEER_LISTEN", &peer)]);
    assert_eq!(wait_for_exit(&mut member).await, 2);
    assert!(member.log_text().contains("ca.pem: every CA certificate has expired"));

    let bundle = [ca(&tls, 2200), ca(&tls, 2100), ca(&old, 2001)].concat();
    write_secret(&tls.join("ca.pem"), &bundle);
    member.start();
    member.ready().await;
    assert_eq!(expiry(&member, "peer-ca").await, YEAR_2100);
    for (ca_dir, is_trusted) in [(&tls, true), (&old, false)] {
        let client = client(&bundle, Some(issue(ca_dir, "localhost", PEER, 2100)));
        assert_eq!(reaches_peer_api(&client, &peer).await, is_trusted);
    }
}
