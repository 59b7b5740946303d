//! Mixed-version groups and the snapshot chunk protocol. A higher feature level stands in for a future version.

use futures::StreamExt;
use serde_json::{Value, json};
use slotkeeper::raft::{GroupChange, MemberConfig, RaftError};
use slotkeeper::state::{Command, Op};
use slotkeeper_core::domain::Rejection;
use slotkeeper_test_support::http_client;

use super::*;

const NEXT: u16 = COMMAND_VERSION + 1;

/// A command of a future version.
fn newer(name: &str) -> Command {
    Command { version: NEXT, ..create(name) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_command_version_requires_all_members_to_upgrade() {
    let mut group = GroupConfig::new(fast_tuning()).await;
    for member in [0, 1] {
        group.configs[member].level = NEXT;
    }
    let mut members = group.start_all().await;
    must_submit(&members[0].raft, &create("a")).await;
    wait_for_same_state(&members).await;
    for member in &members {
        let rejected = member.raft.submit(newer("b")).await;
        assert!(
            matches!(rejected, Err(RaftError::UnsupportedLevel { needs: NEXT, group: COMMAND_VERSION })),
            "{rejected:?}"
        );
    }
    // Supported commands still work, and the rejected one was not appended.
    must_submit(&members[2].raft, &create("c")).await;
    wait_for_same_state(&members).await;
    assert_eq!(names(&members[2].raft), ["a", "c"]);

    // Upgrading the last member raises the group's level. The state machine's rejection shows that the command was
    // committed.
    members.pop().unwrap().stop().await;
    group.configs[2].level = NEXT;
    members.push(group.start(2).await);
    let upgraded = || async {
        match members[2].raft.submit(newer("b")).await {
            Ok(committed) => {
                assert_eq!(committed.applied.outcome, Err(Rejection::UnknownVersion { version: NEXT }));
                true
            }
            Err(_) => false,
        }
    };
    eventually("the group is at the next level", upgraded).await;
    wait_for_same_state(&members).await;
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absent_member_limits_the_level_except_in_a_new_group() {
    let mut group = GroupConfig::new(fast_tuning()).await;
    for config in &mut group.configs {
        config.level = NEXT;
    }
    let members = [group.start(0).await, group.start(1).await];
    let raft = &members[0].raft;
    eventually("the new group is at the next level", || async { raft.submit(newer("a")).await.is_ok() }).await;

    // This state machine has rejected that command. The next one makes it a group that the previous release created.
    must_submit(raft, &create("b")).await;
    eventually("the next level is refused", || async {
        let result = raft.submit(newer("c")).await;
        assert!(result.is_err(), "{result:?}");
        matches!(result, Err(RaftError::UnsupportedLevel { needs: NEXT, group: BASE_VERSION }))
    })
    .await;
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_command_that_the_leader_cannot_parse_asks_for_an_upgrade() {
    let peer = FakePeer::start().await;
    peer.member.raft.change_group(GroupChange::AddLearner { id: 2, address: "127.0.0.1:9".into() }).await.unwrap();
    let forward = async |version: u16| {
        let mut command = serde_json::to_value(Command { version, ..create("b") }).unwrap();
        command["op"] = json!({"op": "teleport"});
        peer.post("submit", command.to_string().into_bytes()).await
    };
    // The learner has never replied to the leader, so it counts as the oldest release.
    let expected = json!({"unsupported_level": {"needs": NEXT, "group": BASE_VERSION}});
    let (status, text) = forward(NEXT).await;
    assert_eq!((status, serde_json::from_str::<Value>(&text).unwrap()), (200, expected));
    // An upgrade does not help with a malformed command of a known version.
    assert_eq!(forward(BASE_VERSION).await.0, 400);
    assert_eq!(names(&peer.member.raft), ["a"]);
    peer.member.stop().await;
}

#[test]
fn command_that_does_not_read_back_never_enters_the_log() {
    // Without optimization, the parser needs more than a thread's default stack to reach its depth limit.
    std::thread::Builder::new().stack_size(16 << 20).spawn(submit_unreadable_command).unwrap().join().unwrap();
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn submit_unreadable_command() {
    let members = GroupConfig::new(fast_tuning()).await.start_all().await;
    must_submit(&members[0].raft, &create("a")).await;
    // This operation can be written, but exceeds the parser's depth limit.
    let op = (0..130).fold(Op::Expire, |op, _| Op::InTerm { term: 1, what: Box::new(op) });
    for member in &members {
        let rejected = member.raft.submit(Command { op: op.clone(), ..create("b") }).await;
        assert!(matches!(rejected, Err(RaftError::Unreadable { .. })), "{rejected:?}");
    }
    must_submit(&members[0].raft, &create("c")).await;
    wait_for_same_state(&members).await;
    assert_eq!(names(&members[1].raft), ["a", "c"]);
    for member in members {
        member.stop().await;
    }
}

/// Sends requests as member 2 to a single-member group.
struct FakePeer {
    member: Member,
    url: String,
    group: String,
    client: reqwest::Client,
    _dir: tempfile::TempDir,
}

impl FakePeer {
    async fn start() -> Self {
        let dir = tempfile::TempDir::new().unwrap();
        let address = free_addresses(1).await[0];
        let member = Member::start(MemberConfig { ..config(dir.path(), address) }).await;
        must_submit(&member.raft, &create("a")).await;
        let group = member.raft.status().group_id;
        let client = http_client().build().unwrap();
        Self { member, url: format!("http://{address}/raft/v{BASE_VERSION}/1"), group, client, _dir: dir }
    }

    async fn post(&self, verb: &str, body: Vec<u8>) -> (u16, String) {
        let request = self
            .client
            .post(format!("{}/{verb}", self.url))
            .header("x-slotkeeper-group", &self.group)
            .header("x-slotkeeper-member", "2")
            .header("x-slotkeeper-incarnation", "first")
            .header("x-slotkeeper-level", COMMAND_VERSION);
        let response = request.body(body).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }

    async fn chunk(&self, header: &Value, bytes: &[u8]) -> (u16, Value) {
        let body = [header.to_string().as_bytes(), b"\n", bytes].concat();
        let (status, text) = self.post("snapshot", body).await;
        (status, serde_json::from_str(&text).unwrap_or(Value::String(text)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_entries_are_rejected_without_stopping_the_member() {
    let peer = FakePeer::start().await;
    let id = json!({"term": 9, "index": 50});
    let command = |op: Value| json!({"version": NEXT, "at": 1, "by": {"principal": {"kind": "program", "name": "x"}, "role": "admin", "token": null}, "reason": null, "idempotency": null, "op": op});
    let known = json!({"op": "expire"});
    let unknown = json!({"op": "teleport", "slots": [1, 2]});
    for op in [known, unknown] {
        let body = json!({
            "vote": {"term": 9, "member": 2, "committed": true},
            "prev_log_id": null,
            "entries": [{"log_id": id, "payload": {"command": command(op)}}],
            "leader_commit": null,
        });
        let (status, text) = peer.post("append", body.to_string().into_bytes()).await;
        let expected = format!(
            "the leader sent an entry of version {NEXT}, but this member supports up to {COMMAND_VERSION}; upgrade it"
        );
        assert_eq!((status, text), (400, expected));
    }
    must_submit(&peer.member.raft, &create("b")).await;
    peer.member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_transfer_resumes_and_verifies_the_checksum() {
    let peer = FakePeer::start().await;
    let backup = peer.member.raft.backup().await.unwrap().into_stream();
    let chunks: Vec<_> = backup.map(Result::unwrap).collect().await;
    let bytes = chunks.concat();
    let sha256 = std::str::from_utf8(&bytes[bytes.len() - 67..bytes.len() - 3]).unwrap();
    // With an outdated vote, the snapshot is received but not applied.
    let header_of = |leader: u64, sha256: &str, offset: usize, install: bool| {
        let vote = json!({"term": 0, "member": leader, "committed": true});
        json!({"vote": vote, "sha256": sha256, "bytes": bytes.len(), "offset": offset, "install": install})
    };
    let header = |sha256: &str, offset: usize, install: bool| header_of(2, sha256, offset, install);
    let received = |count: usize| (200, json!({"bytes": count}));
    let half = bytes.len() / 2;
    assert_eq!(peer.chunk(&header(sha256, 0, false), b"").await, received(0));
    assert_eq!(peer.chunk(&header(sha256, 0, false), &bytes[..100]).await, received(100));
    // Duplicate and out-of-order chunks return the current offset.
    assert_eq!(peer.chunk(&header(sha256, 0, false), &bytes[..100]).await, received(100));
    assert_eq!(peer.chunk(&header(sha256, half, false), &bytes[half..]).await, received(100));
    assert_eq!(peer.chunk(&header(sha256, 100, true), b"").await, received(100));
    assert_eq!(peer.chunk(&header(sha256, 100, false), &bytes[100..half]).await, received(half));
    assert_eq!(peer.chunk(&header(sha256, half, false), &bytes[half..]).await, received(bytes.len()));
    let (status, response) = peer.chunk(&header(sha256, bytes.len(), true), b"").await;
    assert_eq!(status, 200, "{response}");
    assert!(response["installed"]["vote"]["term"].as_u64().unwrap() >= 1, "{response}");
    assert_eq!(peer.chunk(&header(sha256, bytes.len(), true), b"").await, (200, response), "the reply is repeated");

    // Another leader needs its own reply.
    let header = |sha256: &str, offset: usize, install: bool| header_of(3, sha256, offset, install);
    assert_eq!(peer.chunk(&header(sha256, bytes.len(), true), b"").await, received(0));

    // The content does not match the announced checksum.
    let wrong = "0".repeat(64);
    assert_eq!(peer.chunk(&header(&wrong, 0, false), &bytes).await, received(bytes.len()));
    let (status, reason) = peer.chunk(&header(&wrong, bytes.len(), true), b"").await;
    assert!(status == 422 && reason.as_str().unwrap().contains("unexpected snapshot checksum or group ID"), "{reason}");
    let mut corrupted = bytes.clone();
    corrupted[half] ^= 1;
    assert_eq!(peer.chunk(&header(sha256, 0, false), &corrupted).await, received(bytes.len()));
    let (status, reason) = peer.chunk(&header(sha256, bytes.len(), true), b"").await;
    assert!(status == 422 && reason.as_str().unwrap().contains("the file is truncated or modified"), "{reason}");
    must_submit(&peer.member.raft, &create("b")).await;
    peer.member.stop().await;
}
