//! Measures the time from killing the leader to the first acknowledged write. A new write starts every 10 ms on
//! alternating survivors, without waiting for earlier writes.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::median;
use super::process::{Client, System, TIMEOUT, eventually};

const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// Time between kills during which all members run.
pub const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Kills the leader `kills` times, prints a table row and returns the median in milliseconds.
pub async fn measure<S: System>(name: &str, mut system: S, kills: usize, baseline: Option<f64>, target: &str) -> f64 {
    let mut latencies = Vec::new();
    for kill in 0..kills {
        let leader = system.leader().await;
        let survivors: Vec<usize> = (0..system.members()).filter(|member| *member != leader).collect();
        system.processes()[leader].kill_9();
        let killed = Instant::now();
        wait_for_write(&system, &survivors, kill * 1000).await;
        latencies.push(killed.elapsed().as_secs_f64() * 1e3);
        restore(&mut system, leader).await;
    }
    let max = latencies.iter().copied().fold(0.0, f64::max);
    let median = median(latencies);
    let ratio = baseline.map_or(String::new(), |baseline| format!("{:.2}", median / baseline));
    println!("| {name}, {kills} kills | {median:.0} | {max:.0} | {ratio} | {target} |");
    median
}

/// Restarts a member, waits until it serves reads and lets the group settle.
pub async fn restore<S: System>(system: &mut S, member: usize) {
    system.processes()[member].restart();
    eventually("restarted member", async || {
        let mut client = system.connect(member, 0).await.ok()?;
        client.read().await.ok()
    })
    .await;
    tokio::time::sleep(SETTLE_TIME).await;
}

async fn wait_for_write<S: System>(system: &S, members: &[usize], first: usize) {
    let deadline = Instant::now() + TIMEOUT;
    let attempt = |number: usize| {
        let member = members[number % members.len()];
        tokio::time::timeout(
            ATTEMPT_TIMEOUT,
            async move { system.connect(member, first + number).await?.change().await },
        )
    };
    let (mut attempts, mut number) = (FuturesUnordered::new(), 0);
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                assert!(Instant::now() < deadline, "no write within {TIMEOUT:?}");
                attempts.push(attempt(number));
                number += 1;
            }
            Some(Ok(Ok(()))) = attempts.next() => return,
        }
    }
}
