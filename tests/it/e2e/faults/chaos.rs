//! Random faults, one or two per round. `SLOTKEEPER_SEED` reproduces the faults but not process scheduling.
//! `SLOTKEEPER_CHAOS_ROUNDS` sets the number of rounds.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::e2e::faults::registers::Registers;
use crate::e2e::membership::assert_actions_ran_once;
use crate::e2e::{Watcher, slot_counts, start_slow_rollout, target_counts, throttle, wait_for_state};

const ROUNDS: usize = 6;

#[tokio::test(flavor = "multi_thread")]
async fn history_is_linearizable_under_random_faults() {
    let mut testbed = Testbed::behind_proxies(3).await;
    let rounds = std::env::var("SLOTKEEPER_CHAOS_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(ROUNDS);
    let mut rng = StdRng::seed_from_u64(testbed.seed);
    let registers = Registers::start(&testbed, 4).await;
    registers.wait_for_writes(&testbed, 5).await;
    let plan = start_slow_rollout(testbed.member(0), "50ms").await;
    // At this rate, a fault is likely to meet an action in flight.
    throttle(testbed.member(0), &plan, 150).await;
    let watcher = Watcher::start(vec![testbed.member(0).url.clone()], testbed.member(0).token.clone());
    for round in 0..rounds {
        testbed.note(format!("round {}", round + 1));
        let mut stopped = Vec::new();
        for _ in 0..rng.random_range(1..=2) {
            inject_fault(&mut testbed, &mut rng, &mut stopped);
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..800))).await;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(200..1500))).await;
        for index in stopped {
            if testbed.member(index).is_running() {
                testbed.signal("CONT", index);
            }
        }
        for index in 0..3 {
            if !testbed.member(index).is_running() {
                testbed.restart(index);
            }
        }
        testbed.note("healed");
        testbed.network().heal();
        registers.wait_for_writes(&testbed, 5).await;
    }
    // The rollout must complete and execute each action exactly once.
    wait_for_state(testbed.member(0), &plan, "done").await;
    assert_eq!(slot_counts(testbed.member(0)).await, target_counts(&plan));
    assert_actions_ran_once(testbed.member(0), &plan).await;
    watcher.finish();
    let (audit, _) = registers.finish(&testbed).await;
    assert_eq!(audit.iter().filter(|record| record["action"] == "rollout.complete").count(), 1);
}

fn inject_fault(testbed: &mut Testbed, rng: &mut StdRng, stopped: &mut Vec<usize>) {
    let victim = rng.random_range(0..3);
    let other = (victim + rng.random_range(1..3)) % 3;
    match rng.random_range(0..7) {
        0 if testbed.member(victim).is_running() => testbed.kill(victim),
        1 => {
            for index in testbed.running() {
                testbed.kill(index);
            }
        }
        2 | 3 if testbed.member(victim).is_running() && !stopped.contains(&victim) => {
            testbed.signal("STOP", victim);
            stopped.push(victim);
        }
        4 => {
            testbed.note(format!("member {} is isolated", victim + 1));
            testbed.network().isolate(victim, (0..3).filter(|&index| index != victim));
        }
        5 => {
            testbed.note(format!("link {} -> {} is cut", victim + 1, other + 1));
            testbed.network().cut(victim, other);
        }
        _ => {
            testbed.note(format!("link {} -> {} is delayed", victim + 1, other + 1));
            testbed.network().delay(victim, other, Duration::from_millis(rng.random_range(5..150)));
        }
    }
}
