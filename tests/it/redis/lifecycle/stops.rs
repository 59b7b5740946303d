//! A classic move that stops in the middle of its action.

use std::path::Path;

use serde_json::{Value, json};

use super::Fixture;
use crate::redis::client::slot_of;
use crate::redis::resp::Reply;
use crate::support::harness::eventually;

const SLOTS: u16 = 64;
/// With this many keys, each slot has a turn of its own.
const KEYS_PER_SLOT: i64 = 200;
/// A slot takes about a second at this rate, so that the action outlasts each test's steps.
const BYTES_PER_SECOND: u64 = 12_000;

/// A rollout of one action from server 0 to server 1.
struct SlowMove {
    fixture: Fixture,
    path: String,
}

impl SlowMove {
    /// Returns once the first key has moved. Only the first `filled_slots` slots have keys.
    async fn start(dir: &Path, filled_slots: u16) -> Self {
        let fixture = Fixture::new(dir, 2, 0).await;
        let servers = &fixture.cluster.servers;
        let script = format!("for n = 1, {KEYS_PER_SLOT} do redis.call('SET', KEYS[1] .. n, 'v') end");
        for slot in 0..filled_slots {
            let mut tags = (0..u32::MAX).map(|number| format!("{{{number}}}"));
            let tag = tags.find(|tag| slot_of(tag.as_bytes()) == slot).unwrap();
            servers[0].query(&["EVAL", &script, "1", &tag]);
        }
        let move_slots = json!({"ranges": [[0, SLOTS - 1]], "to": servers[1].address().to_string()});
        let plan =
            fixture.propose(json!({"move_slots": move_slots, "limits": {"bytes_per_second": BYTES_PER_SECOND}})).await;
        let path = fixture.start(&plan).await;
        let slow = Self { fixture, path };
        slow.wait_for_more_than(0).await;
        slow
    }

    fn count_keys(&self, server: usize) -> i64 {
        let Reply::Number(keys) = self.fixture.cluster.servers[server].query(&["DBSIZE"]) else { panic!("no number") };
        keys
    }

    async fn wait_for_more_than(&self, slots: i64) {
        eventually("a key moves", || async { self.count_keys(1) > slots * KEYS_PER_SLOT }).await;
    }

    async fn post(&self, verb: &str, body: Value) -> Value {
        self.fixture.member.post(&format!("{}/{verb}", self.path), body).await.expect(200)
    }

    /// Waits until `condition` holds, and checks that the servers then agree with the rollout. Returns the moved slots.
    async fn wait_for_stop(&self, condition: impl Fn(&Value) -> bool) -> i64 {
        let read = || async { Some(self.fixture.member.get(&self.path).await.expect(200)).filter(&condition) };
        let rollout = eventually("the move stops", read).await;
        let slots = rollout["progress"]["slots_done"].as_i64().unwrap();
        assert!((1..i64::from(SLOTS)).contains(&slots), "{rollout}");
        assert_eq!(self.count_keys(1), slots * KEYS_PER_SLOT);
        for (_, node) in self.fixture.cluster.primaries() {
            assert!(node.open.is_empty(), "{:?}", node.open);
        }
        self.fixture.wait_for_drift(&[]).await;
        slots
    }

    async fn pause(&self) -> i64 {
        self.post("pause", json!({})).await;
        self.wait_for_stop(|rollout| rollout["state_reason"] == "paused").await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_move_continues_under_a_new_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut slow = SlowMove::start(dir.path(), 12).await;
    slow.pause().await;
    slow.fixture.member.kill_9();
    slow.fixture.member.start();
    slow.fixture.member.ready().await;
    slow.post("resume", json!({})).await;
    slow.fixture.wait_for_success(&slow.path).await;
    assert_eq!([slow.count_keys(0), slow.count_keys(1)], [0, 12 * KEYS_PER_SLOT]);
}

#[tokio::test(flavor = "multi_thread")]
async fn backoff_and_throttle_stop_a_move_and_a_rollback_returns_its_parts() {
    let dir = tempfile::tempdir().unwrap();
    let slow = SlowMove::start(dir.path(), 32).await;
    let Fixture { cluster, member } = &slow.fixture;
    cluster.servers[1].query(&["CONFIG", "SET", "maxmemory", "64mb"]);
    member.cli_ok(&["cluster", "set", "--max-target-memory-percent", "1"]);
    let slots = slow.wait_for_stop(|rollout| rollout["cause"]["code"] == "backing-off").await;

    member.cli_ok(&["cluster", "set", "--max-target-memory-percent", "none"]);
    slow.wait_for_more_than(slots).await;
    slow.post("throttle", json!({"slots_per_second": 1})).await;
    slow.wait_for_stop(|rollout| rollout["progress"]["actions_in_flight"] == 0).await;

    slow.post("rollback", json!({})).await;
    slow.fixture.wait_for_state(&slow.path, "rolled_back").await;
    assert_eq!([slow.count_keys(0), slow.count_keys(1)], [32 * KEYS_PER_SLOT, 0]);
    slow.fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_keeps_part_of_a_move_and_a_revert_returns_it() {
    let dir = tempfile::tempdir().unwrap();
    let slow = SlowMove::start(dir.path(), 32).await;
    let rollout = slow.post("abort", json!({})).await;
    slow.wait_for_stop(|rollout| rollout["state"] == "aborted").await;
    slow.fixture.apply(&["plan", "create", "--revert", rollout["plan"].as_str().unwrap()]).await;
    assert_eq!([slow.count_keys(0), slow.count_keys(1)], [32 * KEYS_PER_SLOT, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_of_each_part_of_a_stopped_move_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut slow = SlowMove::start(dir.path(), 32).await;
    let first_part = slow.pause().await;
    slow.post("resume", json!({})).await;
    slow.wait_for_more_than(first_part).await;
    let slots = slow.pause().await;

    let target = &mut slow.fixture.cluster.servers[1];
    target.query(&["FLUSHALL"]);
    target.kill_9();
    target.restart();
    let rollout = slow.fixture.wait_for_state(&slow.path, "blocked").await;
    assert_eq!(rollout["data_loss"][0]["slots"], json!([[0, slots - 1]]), "{rollout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_move_can_be_paused_before_it_continues() {
    let dir = tempfile::tempdir().unwrap();
    let slow = SlowMove::start(dir.path(), 32).await;
    slow.wait_for_more_than(1).await;
    let target = &slow.fixture.cluster.servers[1];
    target.query(&["CONFIG", "SET", "maxmemory", "1"]);
    slow.fixture.wait_for_state(&slow.path, "blocked").await;
    assert_eq!(slow.post("pause", json!({})).await["state_reason"], "pausing");
    target.query(&["CONFIG", "SET", "maxmemory", "0"]);
    slow.wait_for_stop(|rollout| rollout["state_reason"] == "paused").await;
}
