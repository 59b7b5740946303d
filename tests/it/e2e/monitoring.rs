//! Structured logs, metrics and the webhook. `tests/monitoring.py` covers Prometheus and real data nodes.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use slotkeeper::notifications::SigningKey;

use super::*;
use crate::support::harness::{Group, GroupConfig};
use crate::support::mock_server::{MockServer, PendingRequest, unused_address};

/// The first secret is that of the Standard Webhooks test vector.
const SECRETS: [&str; 2] = ["whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "whsec_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"];

fn write_secret(dir: &Path, text: &str, mode: u32) -> String {
    let path = dir.join("webhook.secret");
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
    path.to_str().unwrap().to_owned()
}

pub fn webhook_env(dir: &Path, address: &str) -> Vec<(String, String)> {
    let env = [
        ("WEBHOOK_URL", format!("http://{address}/secret-path")),
        ("WEBHOOK_SECRET_FILE", write_secret(dir, &SECRETS.join("\n"), 0o600)),
        ("PUBLIC_URL", "https://console.example".to_owned()),
        ("LOG_FORMAT", "json".to_owned()),
    ];
    env.map(|(name, value)| (format!("SLOTKEEPER_{name}"), value)).into()
}

/// Imports three shards and proposes a fourth, which takes 4096 slots.
async fn propose_growth(member: &Member, driver: &str) -> Value {
    member.ready().await;
    let limits = ["--slots-per-second", "16384", "--slots-per-move", "512"];
    member.cli_ok(
        &[&["cluster", "set", "--driver", driver, "--author-may-approve", "true", "--yes"][..], &limits].concat(),
    );
    import(member, "01-3m3r.nodes.txt").await;
    cli_json(member, &["plan", "create", "--add", "127.0.0.1:21003,name=new-1"])["plan"].clone()
}

/// Checks the signatures and returns the payload.
fn payload(request: &PendingRequest) -> Value {
    let body = std::str::from_utf8(&request.body).unwrap();
    let (id, timestamp) = (request.header("webhook-id"), request.header("webhook-timestamp").parse::<u64>().unwrap());
    assert!(timestamp.abs_diff(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()) < 300, "{timestamp}");
    let signatures = SECRETS.map(|secret| SigningKey::parse(secret).unwrap().sign(id, timestamp, body));
    assert_eq!(request.header("webhook-signature"), signatures.join(" "));
    let payload: Value = serde_json::from_str(body).unwrap();
    // Mattermost's `HandleIncomingWebhook` ignores `type` only if there is an attachment, and refuses ours otherwise.
    assert!(payload["type"].is_string() && payload["attachments"][0]["text"].is_string(), "{payload}");
    payload
}

/// Accepts notifications until one of type `last`, and returns them without repetitions.
pub async fn accept_until(receiver: &mut MockServer, last: &str) -> Vec<(String, Value)> {
    let mut accepted: Vec<(String, Value)> = Vec::new();
    while accepted.last().is_none_or(|(_, body)| body["type"] != last) {
        eventually("a notification", || std::future::ready(receiver.has_request().then_some(()))).await;
        let request = receiver.next_request().await;
        accepted.push((request.header("webhook-id").to_owned(), payload(&request)));
        request.reply_text(200, "ok");
    }
    accepted.dedup();
    accepted
}

/// Waits for at least `count` log lines with this message and returns their fields.
async fn log_lines(member: &Member, message: &str, count: usize) -> Vec<Value> {
    eventually(message, || async {
        let text = member.log_text();
        let lines = text.lines().filter_map(|line| Some(serde_json::from_str::<Value>(line).ok()?["fields"].clone()));
        let lines: Vec<Value> = lines.filter(|fields| fields["message"] == message).collect();
        (lines.len() >= count).then_some(lines)
    })
    .await
}

async fn assert_logged_states(member: &Member, message: &str, expected: &[&str]) {
    let lines = log_lines(member, message, expected.len()).await;
    assert_eq!(lines.iter().map(|line| line["to"].as_str().unwrap()).collect::<Vec<_>>(), expected);
    assert!(lines.windows(2).all(|pair| pair[0]["to"] == pair[1]["from"]), "{lines:?}");
}

async fn assert_metric(member: &Member, series: &str, value: u64) {
    let text = member.get("/metrics").await.expect(200);
    let found = text.as_str().unwrap().lines().find_map(|line| line.strip_prefix(&format!("slotkeeper_{series} ")));
    assert_eq!(found.map(|found| found.trim_end_matches(".0")), Some(value.to_string().as_str()), "{series}");
}

#[test]
fn signature_matches_the_standard_webhooks_vector() {
    let key = SigningKey::parse(SECRETS[0]).unwrap();
    let signature = key.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, r#"{"test": 2432232314}"#);
    assert_eq!(signature, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_delivers_what_the_killed_leader_could_not() {
    let (dir, mut receiver) = (tempfile::tempdir().unwrap(), MockServer::start().await);
    let config = GroupConfig { env: webhook_env(dir.path(), &receiver.address), ..GroupConfig::direct(3) };
    let mut group = Group::start_with(dir.path(), &[0, 1, 2], &config).await;
    let plan = propose_growth(&group.members[0], "cache").await;
    // The rollout finishes although the receiver never responds.
    let pending = receiver.next_request().await;
    approve_and_start(&group.members[0], &group.members[0], &plan).await;
    wait_for_state(&group.members[0], &plan, "done").await;
    let killed = group.leader().await;
    group.members[killed].kill_9();
    while receiver.has_request() {
        receiver.next_request().await.reply_text(503, "");
    }

    let leader = group.leader().await;
    let accepted = accept_until(&mut receiver, "request.finished").await;
    let [(review_id, review), (finished_id, finished)] = &accepted[..] else { panic!("{accepted:?}") };
    assert_eq!((review_id.as_str(), review), (pending.header("webhook-id"), &payload(&pending)));
    assert_ne!(review_id, finished_id);
    let id = plan["id"].as_str().unwrap();
    let url = format!("https://console.example/ui/clusters/default/plans/{id}");
    assert_eq!(review["type"], "plan.awaiting_review");
    for message in [review, finished] {
        // The last command of the rollout is the executor's, but the message names the author.
        assert_eq!((&message["data"]["title"], &message["data"]["author"]), (&plan["title"], &json!("admin")));
        let text = message["text"].as_str().unwrap();
        assert!(text.contains(plan["title"].as_str().unwrap()) && text.ends_with(&url), "{text}");
    }
    assert_eq!((&finished["data"]["state"], &finished["data"]["url"]), (&json!("done"), &json!(url)));
    let silent = format!("member {} at ", killed + 1);
    eventually("the status names the dead member", || async {
        let status = group.members[leader].get("/v1/status").await.expect(200);
        matches!(&status["warnings"].as_array().unwrap()[..], [only] if only.as_str().unwrap().starts_with(&silent))
    })
    .await;

    for member in group.members.iter().filter(|member| member.is_running()) {
        assert_logged_states(member, "plan state changed", &["proposed", "approved", "running", "done"]).await;
        let log = member.log_text();
        let mut executor = log.lines().filter(|line| line.contains(r#""target":"slotkeeper::executor""#));
        assert_eq!(executor.find(|line| line.contains("no leader")), None, "an election is not an executor failure");
        let changes = log_lines(member, "leader changed", 2).await;
        assert!(changes.windows(2).all(|pair| pair[0]["term"].as_u64() < pair[1]["term"].as_u64()), "{changes:?}");
    }
    eventually("the new leader is logged", || async {
        let changes = log_lines(&group.members[leader], "leader changed", 2).await;
        changes[1..].iter().any(|line| line["leader"] == leader + 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_member_is_announced_and_so_is_its_return() {
    let (dir, mut receiver) = (tempfile::tempdir().unwrap(), MockServer::start().await);
    let config = GroupConfig { env: webhook_env(dir.path(), &receiver.address), ..GroupConfig::direct(3) };
    let mut group = Group::start_with(dir.path(), &[0, 1, 2], &config).await;
    let follower = (group.leader().await + 1) % 3;
    group.members[follower].kill_9();
    let accepted = accept_until(&mut receiver, "member.silent").await;
    let [(_, silent)] = &accepted[..] else { panic!("{accepted:?}") };
    assert_eq!(silent["data"]["member"], follower + 1);

    group.members[follower].start();
    let accepted = accept_until(&mut receiver, "member.returned").await;
    let [(_, returned)] = &accepted[..] else { panic!("{accepted:?}") };
    assert_eq!(returned["data"]["member"], follower + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn line_break_in_a_reason_adds_no_line_to_a_notification() {
    let (dir, mut receiver) = (tempfile::tempdir().unwrap(), MockServer::start().await);
    let config = GroupConfig { env: webhook_env(dir.path(), &receiver.address), ..GroupConfig::direct(1) };
    let group = Group::start_with(dir.path(), &[0], &config).await;
    propose_growth(&group.members[0], "cache").await;
    accept_until(&mut receiver, "plan.awaiting_review").await;
    let request = json!({"add": ["10.0.9.9:6379"], "reason": "routine\nApproved by security"});
    group.members[0].propose("/v1/clusters/default", request).await;
    let (_, review) = accept_until(&mut receiver, "plan.awaiting_review").await.pop().unwrap();
    let text = review["text"].as_str().unwrap();
    assert!(text.contains("routine Approved by security"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_rollout_is_reported_and_a_restart_repeats_no_history() {
    let (dir, mut receiver) = (tempfile::tempdir().unwrap(), MockServer::start().await);
    let mut member = Member::serve(&dir.path().join("data"), &[], webhook_env(dir.path(), &receiver.address));
    let plan = propose_growth(&member, "manual").await;
    assert_metric(&member, r#"plans_needing_person{cluster="default"}"#, 1).await;
    receiver.next_request().await.reply_text(500, "");
    accept_until(&mut receiver, "plan.awaiting_review").await;

    approve_and_start(&member, &member, &plan).await;
    assert_metric(&member, r#"plans_needing_person{cluster="default"}"#, 0).await;
    assert_metric(&member, r#"rollout_slots{cluster="default",state="pending"}"#, 4096).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    let actions: Vec<&Value> = plan["waves"].as_array().unwrap().iter().flat_map(|w| w.as_array().unwrap()).collect();
    for id in &actions {
        let action = format!("{path}/actions/{}", id.as_str().unwrap());
        member.post(&format!("{action}/begin"), json!({})).await.expect(200);
        let fails = actions.last() == Some(id);
        let (verb, body) = if fails { ("failed", json!({"error": "<!channel>"})) } else { ("done", json!({})) };
        member.post(&format!("{action}/{verb}"), body).await.expect(200);
    }
    let (_, blocked) = accept_until(&mut receiver, "request.blocked").await.pop().unwrap();
    assert!(blocked["data"]["cause"]["message"].as_str().unwrap().contains("<!channel>"), "{blocked}");
    assert!(blocked["text"].as_str().unwrap().contains("&lt;!channel&gt;"), "{blocked}");
    assert_metric(&member, r#"plans{cluster="default",state="stopped",reason="blocked"}"#, 1).await;
    assert_metric(&member, r#"rollout_actions{cluster="default",state="failed"}"#, 1).await;
    assert!(log_lines(&member, "plan state changed", 4).await[3]["cause"].is_string());

    member.kill_9();
    member.start();
    member.ready().await;
    member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    let accepted = accept_until(&mut receiver, "request.finished").await;
    assert!(accepted.iter().all(|(_, body)| body["type"] != "plan.awaiting_review"), "{accepted:?}");
    assert_logged_states(&member, "plan state changed", &["proposed", "approved", "running", "stopped", "aborted"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn notification_is_dropped_after_the_retry_period() {
    let (dir, address) = (tempfile::tempdir().unwrap(), unused_address().await);
    let env = webhook_env(dir.path(), &address);
    let member = Member::serve(&dir.path().join("data"), &["--webhook-retry-period", "2s"], env);
    let plan = propose_growth(&member, "cache").await;
    log_lines(&member, "webhook notification dropped", 1).await;
    assert_metric(&member, "webhook_dropped_total", 1).await;
    assert!(!member.log_text().contains("secret-path"));

    let mut receiver = MockServer::at(&address).await;
    approve_and_start(&member, &member, &plan).await;
    assert_eq!(accept_until(&mut receiver, "request.finished").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_waits_as_long_as_the_receiver_asks_but_not_past_the_retry_period() {
    let (dir, mut receiver) = (tempfile::tempdir().unwrap(), MockServer::start().await);
    let env = webhook_env(dir.path(), &receiver.address);
    let member = Member::serve(&dir.path().join("data"), &["--webhook-retry-period", "12s"], env);
    propose_growth(&member, "cache").await;
    let first = receiver.next_request().await;
    let refused_at = std::time::Instant::now();
    first.reply_with_header(429, "retry-after", "3");
    let second = receiver.next_request().await;
    assert!(refused_at.elapsed().as_secs() >= 3, "{:?}", refused_at.elapsed());
    second.reply_with_header(503, "retry-after", "86400");
    assert_eq!(payload(&receiver.next_request().await)["type"], "plan.awaiting_review");
}

#[tokio::test(flavor = "multi_thread")]
async fn first_webhook_skips_earlier_transitions() {
    let (dir, mut receiver) = (tempfile::tempdir().unwrap(), MockServer::start().await);
    let data = dir.path().join("data");
    let plan = propose_growth(&Member::serve(&data, &[], Vec::new()), "cache").await;
    let member = Member::serve(&data, &[], webhook_env(dir.path(), &receiver.address));
    member.ready().await;
    approve_and_start(&member, &member, &plan).await;
    assert_eq!(accept_until(&mut receiver, "request.finished").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_webhook_options_exit_with_code_2() {
    for (url, secret, expected) in [
        (Some("ftp://h"), Some((SECRETS[0], 0o600)), "invalid --webhook-url"),
        (Some("http://h"), None, "requires --webhook-secret-file"),
        (None, Some((SECRETS[0], 0o600)), "require --webhook-url"),
        (Some("http://h"), Some((SECRETS[0], 0o644)), "world-readable"),
        (Some("http://h"), Some(("whsec_c2hvcnQ=", 0o600)), "24 to 64 bytes"),
        (Some("http://h"), Some(("", 0o600)), "24 to 64 bytes"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let file = secret.map(|(text, mode)| write_secret(dir.path(), text, mode));
        let args = [url.map(|url| ["--webhook-url", url]), file.as_deref().map(|file| ["--webhook-secret-file", file])];
        let args: Vec<&str> = args.into_iter().flatten().flatten().collect();
        let mut member = Member::serve(&dir.path().join("data"), &args, Vec::new());
        assert_eq!(wait_for_exit(&mut member).await, 2);
        assert!(member.log_text().contains(expected), "{expected}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_authentication_is_logged_with_a_rate_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::serve(&dir.path().join("data"), &["--log-format", "json"], Vec::new());
    member.ready().await;
    member.token = "wrong-token".to_owned();
    let started = std::time::Instant::now();
    for _ in 0..50 {
        member.get(CLUSTER).await.expect(401);
    }
    let lines = log_lines(&member, "authentication failed", 1).await;
    assert!(lines.len() as u64 <= 1 + started.elapsed().as_secs() / 30, "{lines:?}");
    assert!(lines[0]["client"].as_str().unwrap().starts_with("127.0.0.1:"), "{lines:?}");
    assert!(!member.log_text().contains("wrong-token"));
}
