//! Wall clock skew and jumps, injected by the `LD_PRELOAD` library `clock_shim.c`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use slotkeeper_core::wire::Timestamp;

use super::pauses::start_rollout;
use super::*;
use crate::e2e::faults::registers::Registers;
use crate::e2e::{slot_counts, target_counts, wait_for_slots_done, wait_for_state};

const DAY_S: i64 = 24 * 3600;
const DAY_MS: u64 = 24 * 3600 * 1000;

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

#[tokio::test(flavor = "multi_thread")]
async fn wall_clock_jumps_affect_only_timestamps() {
    let clocks = tempfile::tempdir().unwrap();
    let file = clocks.path().join("{id}").display().to_string();
    let preload = build_shim(clocks.path()).display().to_string();
    let env = vec![("LD_PRELOAD".to_owned(), preload), ("CLOCK_SHIM_FILE".to_owned(), file)];
    let mut testbed = Testbed::with(3, None, env).await;
    let registers = Registers::start(&testbed, 3).await;
    let before = testbed.leader().await;
    let (leader, follower, other) = (before.0, (before.0 + 1) % 3, (before.0 + 2) % 3);
    let plan = start_rollout(testbed.member(other), json!({"slots_per_second": 400, "overlap": "300ms"})).await;

    for (leader_offset, follower_offset) in [(DAY_S, -DAY_S), (-DAY_S, DAY_S)] {
        set_clock_offset(&testbed, clocks.path(), leader, leader_offset);
        set_clock_offset(&testbed, clocks.path(), follower, follower_offset);
        registers.wait_for_writes(&testbed, 15).await;
    }
    let before = testbed.assert_stable_leader(before, 1, "four clock jumps").await;
    let others: Vec<usize> = (0..3).filter(|&index| index != before.0).collect();
    let done = crate::e2e::rollout(testbed.member(other), &plan).await["progress"]["slots_done"].as_u64().unwrap();
    wait_for_slots_done(testbed.member(other), &plan, done + 100).await;
    testbed.kill(before.0);
    testbed.wait_for_new_leader(&others, before).await;
    registers.wait_for_writes(&testbed, 15).await;
    testbed.restart(before.0);
    testbed.member(before.0).ready().await;
    wait_for_state(testbed.member(other), &plan, "succeeded").await;
    assert_eq!(slot_counts(testbed.member(other)).await, target_counts(&plan));

    let (audit, _) = registers.finish(&testbed).await;
    let times: Vec<u64> = audit.iter().map(millis).collect();
    assert!(times.is_sorted(), "audit timestamps decreased: {times:?}");
    let now = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
    assert!(times[0] < now && *times.last().unwrap() > now + DAY_MS / 2, "no clock was ahead: {times:?}");
}
