//! Wall clock skew and jumps, injected by the `LD_PRELOAD` library `clock_shim.c`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use slotkeeper_core::wire::Timestamp;
use slotkeeper_test_support::http_client;

use super::*;
use crate::e2e::faults::registers::Registers;
use crate::e2e::{
    CLUSTER, approve_and_start, finish_slow_rollout, import, propose, rollout, set_limits, start_slow_rollout,
    wait_for_progress, wait_for_slots_done,
};

const DAY_S: i64 = 24 * 3600;
const DAY_MS: u64 = 24 * 3600 * 1000;
/// A jump that passes every expiry time, and ends within the window of `Deadlines::create`.
const JUMP_S: i64 = 400 * DAY_S + 6 * 3600;
/// Long enough for every member to compare the clocks, and for the leader to check for expired records.
const REACTION_TIME: Duration = Duration::from_millis(2500);

/// Compiles `clock_shim.c` and returns the path of the library.
fn build_shim(temp_dir: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/e2e/faults/clock_shim.c");
    let library = temp_dir.join("clock_shim.so");
    let output = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    library
}

/// Offsets a member's wall clock from real time.
fn set_clock_offset(testbed: &Testbed, clocks: &Path, index: usize, seconds: i64) {
    testbed.note(format!("clock offset of member {} is {seconds} s", index + 1));
    let new = clocks.join("new");
    std::fs::write(&new, seconds.to_string()).unwrap();
    std::fs::rename(&new, clocks.join((index + 1).to_string())).unwrap();
}

fn millis(record: &Value) -> u64 {
    record["at"].as_str().unwrap().parse::<Timestamp>().unwrap().0.0
}

fn real_time_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

/// Starts `count` members. The returned directory holds their clock offsets.
async fn start_with_clocks(count: usize) -> (Testbed, TempDir) {
    let clocks = tempfile::tempdir().unwrap();
    let file = clocks.path().join("{id}").display().to_string();
    let preload = build_shim(clocks.path()).display().to_string();
    let env = vec![("LD_PRELOAD".to_owned(), preload), ("CLOCK_SHIM_FILE".to_owned(), file)];
    (Testbed::with(count, None, env).await, clocks)
}

async fn wait_for_log(member: &Member, text: &str) {
    eventually(&format!("the log contains {text:?}"), || async { member.log_text().contains(text).then_some(()) })
        .await;
}

/// A token that is valid for 30 days, and an open plan that is valid for one day. Its window opens in 4 to 5 hours.
struct Deadlines {
    token: String,
    plan: Value,
}

impl Deadlines {
    async fn create(member: &Member) -> Self {
        import(member, "01-3m3r.nodes.txt").await;
        let hour = real_time_ms() / 3_600_000;
        let window = format!("mon-sun {:02}:00-{:02}:00", (hour + 5) % 24, (hour + 8) % 24);
        set_limits(member, json!({"windows": [window]})).await;
        let etag = member.get(CLUSTER).await.headers["etag"].to_str().unwrap().to_owned();
        let policy = json!({"policy": {"author_may_approve": true}});
        member.request_with(Method::PATCH, CLUSTER, Some(policy), &[("if-match", &etag)]).await.unwrap().expect(200);
        let plan = propose(member, json!({"add": [{"name": "new-1", "host": "127.0.0.1", "port": 21003}]})).await;
        Self { token: create_token(member, 30 * DAY_MS).await, plan }
    }

    async fn token_status(&self, member: &Member) -> u16 {
        let request = http_client().build().unwrap().get(format!("{}{CLUSTER}", member.url));
        request.bearer_auth(&self.token).send().await.unwrap().status().as_u16()
    }

    /// Asserts that the token and the plan are valid, and that a write through each running member has the real time.
    async fn assert_valid(&self, testbed: &Testbed) {
        for index in testbed.running() {
            let member = testbed.member(index);
            assert_eq!(self.token_status(member).await, 200, "member {}", index + 1);
            create_token(member, 3_600_000).await;
            let written = millis(verify_audit_log(member).await.last().unwrap());
            assert!(written.abs_diff(real_time_ms()) < 60_000, "member {} wrote at {written}", index + 1);
            let path = format!("{CLUSTER}/plans/{}", self.plan["id"].as_str().unwrap());
            assert_eq!(member.get(&path).await.expect(200)["state"], "proposed");
        }
    }

    /// Starts the plan and asserts that it waits for its window.
    async fn assert_window_is_closed(&self, member: &Member) {
        approve_and_start(member, member, &self.plan).await;
        tokio::time::sleep(REACTION_TIME).await;
        let rollout = rollout(member, &self.plan).await;
        assert_eq!((&rollout["state"], &rollout["progress"]["slots_done"]), (&json!("running"), &json!(0)));
    }
}

/// Creates a token that expires `valid_ms` after the real time, and returns its secret.
async fn create_token(member: &Member, valid_ms: u64) -> String {
    let end = Timestamp(slotkeeper_core::domain::Instant(real_time_ms() + valid_ms));
    let created = member.post("/v1/tokens", json!({"name": "app", "role": "viewer", "expires_at": end})).await;
    created.expect(201)["secret"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_clock_on_one_member_is_logged_and_ignored() {
    let (mut testbed, clocks) = start_with_clocks(3).await;
    let (leader, _) = testbed.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let deadlines = Deadlines::create(testbed.member(leader)).await;

    set_clock_offset(&testbed, clocks.path(), leader, JUMP_S);
    deadlines.assert_valid(&testbed).await;
    wait_for_log(testbed.member(leader), "ahead of the group time").await;
    tokio::time::sleep(REACTION_TIME).await;
    deadlines.assert_valid(&testbed).await;
    set_clock_offset(&testbed, clocks.path(), leader, 0);
    wait_for_log(testbed.member(leader), "agrees with the group time again").await;

    set_clock_offset(&testbed, clocks.path(), follower, -JUMP_S);
    wait_for_log(testbed.member(follower), "behind the group time").await;
    deadlines.assert_valid(&testbed).await;

    // A member starts with a wrong clock while only one other member is there to contradict it.
    testbed.kill(follower);
    testbed.kill(other);
    set_clock_offset(&testbed, clocks.path(), follower, JUMP_S);
    testbed.restart(follower);
    testbed.member(follower).ready().await;
    deadlines.assert_valid(&testbed).await;
    testbed.restart(other);
    testbed.member(other).ready().await;

    set_clock_offset(&testbed, clocks.path(), follower, 0);
    let (leader, _) = testbed.leader().await;
    tokio::time::sleep(REACTION_TIME).await;
    set_clock_offset(&testbed, clocks.path(), leader, JUMP_S);
    deadlines.assert_window_is_closed(testbed.member(leader)).await;

    // The window does open when a second member confirms the jump.
    set_clock_offset(&testbed, clocks.path(), (leader + 1) % 3, JUMP_S);
    wait_for_log(testbed.member(leader), "the group time jumped").await;
    let path = format!("{CLUSTER}/plans/{}/rollout", deadlines.plan["id"].as_str().unwrap());
    // Wake the executor, which would otherwise check the window only after 30 s.
    for verb in ["pause", "resume"] {
        testbed.member(leader).post(&format!("{path}/{verb}"), json!({})).await.expect(200);
    }
    wait_for_slots_done(testbed.member(leader), &deadlines.plan, 1).await;
}

/// Moves all clocks ahead, writes, and corrects the clocks, with or without a restart.
async fn assert_recovery_after_correction(count: usize, restart: bool) {
    let (mut testbed, clocks) = start_with_clocks(count).await;
    let deadlines = Deadlines::create(testbed.member(0)).await;
    (0..count).for_each(|index| set_clock_offset(&testbed, clocks.path(), index, JUMP_S));
    for member in &testbed.group.members {
        wait_for_log(member, "the group time jumped").await;
    }
    testbed.create(0, "ahead").await.0.expect(201);
    assert_eq!(deadlines.token_status(testbed.member(0)).await, 401);
    tokio::time::sleep(REACTION_TIME).await;

    if restart {
        (0..count).for_each(|index| testbed.kill(index));
    }
    (0..count).for_each(|index| set_clock_offset(&testbed, clocks.path(), index, 0));
    if restart {
        (0..count).for_each(|index| testbed.restart(index));
    }
    for member in &testbed.group.members {
        member.ready().await;
        eventually("the token works", || async { (deadlines.token_status(member).await == 200).then_some(()) }).await;
    }
    deadlines.assert_valid(&testbed).await;
    deadlines.assert_window_is_closed(testbed.member(0)).await;
    let (audit, _) = testbed.wait_for_convergence().await;
    assert_eq!(audit.iter().filter(|record| record["action"] == "group.set_time").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn single_member_recovers_after_its_clock_is_corrected() {
    assert_recovery_after_correction(1, false).await;
    assert_recovery_after_correction(1, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_recovers_after_all_clocks_are_corrected() {
    assert_recovery_after_correction(3, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn opposite_clock_jumps_disturb_neither_writes_nor_rollouts() {
    let (mut testbed, clocks) = start_with_clocks(3).await;
    let registers = Registers::start(&testbed, 3).await;
    let before = testbed.leader().await;
    let (leader, follower, other) = (before.0, (before.0 + 1) % 3, (before.0 + 2) % 3);
    let plan = start_slow_rollout(testbed.member(other), "300ms").await;

    for (leader_offset, follower_offset) in [(DAY_S, -DAY_S), (-DAY_S, DAY_S)] {
        // Reset one clock first, so that the two never agree.
        set_clock_offset(&testbed, clocks.path(), follower, 0);
        set_clock_offset(&testbed, clocks.path(), leader, leader_offset);
        set_clock_offset(&testbed, clocks.path(), follower, follower_offset);
        registers.wait_for_writes(&testbed, 15).await;
    }
    let before = testbed.assert_stable_leader(before, 1, "four clock jumps").await;
    let others: Vec<usize> = (0..3).filter(|&index| index != before.0).collect();
    wait_for_progress(testbed.member(other), &plan).await;
    testbed.kill(before.0);
    testbed.wait_for_new_leader(&others, before).await;
    registers.wait_for_writes(&testbed, 15).await;
    testbed.restart(before.0);
    testbed.member(before.0).ready().await;
    finish_slow_rollout(testbed.member(other), &plan).await;

    let (audit, _) = registers.finish(&testbed).await;
    let times: Vec<u64> = audit.iter().map(millis).collect();
    assert!(times.is_sorted(), "audit timestamps decreased: {times:?}");
    let now = real_time_ms();
    assert!(times.iter().all(|time| time.abs_diff(now) < DAY_MS / 2), "a wrong clock took effect: {times:?}");
    wait_for_log(testbed.member(follower), "the group time; ignoring it").await;
}
