//! Measures slotkeeper's recovery times after crashes and shutdowns. Does not need etcd.

use std::path::Path;
use std::time::{Duration, Instant};

use slotkeeper_client::Client as Sdk;
use slotkeeper_core::domain::{ClusterScope, PrincipalName, Role};
use slotkeeper_core::wire::TokenCreate;
use tokio::time::sleep;

use super::controller::{self, Group};
use super::failover::{SETTLE_TIME, restore};
use super::load::Kind;
use super::process::{Client as _, System, eventually};
use super::{median, rollouts};

/// Number of clients that write during the leader's shutdown.
const WRITERS: usize = 8;
const LOAD: Duration = Duration::from_secs(4);
const SDK_RETRIES: &str = "the SDK retries until a leader is elected";

/// Prints one table row per scenario.
pub async fn measure(data_dir: &Path, rounds: usize) {
    println!("\n| scenario, {rounds} rounds | median, ms | worst, ms | target, ms |\n|---|---|---|---|");
    let mut group = Group::start(&data_dir.join("recovery"), 3, &[]).await;
    let resume_times = rollouts::resume_times(&mut group, rounds).await;
    print_row("kill -9 of the leader → rollout resumes", &resume_times, "5000");
    let [write, read, healed] = measure_quorum_loss(&mut group, rounds).await;
    print_row("kill -9 of two of three → 503 to a write at the third", &write, "2000");
    print_row("… → 503 to a linearizable read there", &read, "2000");
    print_row("both restarted → every member accepts writes", &healed, "10000");
    let [new_leader, exited, waited] = measure_shutdown(&mut group, rounds).await;
    print_row("SIGTERM to the leader, 8 writers → new leader", &new_leader, "");
    print_row("… → process exits", &exited, "2000");
    print_row("… slowest SDK write", &waited, "");
    let stall_report_times = rollouts::stall_report_times(data_dir, rounds).await;
    print_row("Redis server hangs → rollout reports the cause", &stall_report_times, "30000");
}

fn print_row(label: &str, latencies: &[Duration], target: &str) {
    if latencies.is_empty() {
        return println!("| {label} | not measured | | {target} |");
    }
    let latencies: Vec<f64> = latencies.iter().map(|sample| sample.as_secs_f64() * 1e3).collect();
    let worst = latencies.iter().copied().fold(0.0, f64::max);
    println!("| {label} | {:.0} | {worst:.0} | {target} |", median(latencies));
}

/// Kills two of three members. Returns the times until the survivor rejects a write and a read, and the time from
/// restarting the two until every member acknowledges a write.
async fn measure_quorum_loss(group: &mut Group, rounds: usize) -> [Vec<Duration>; 3] {
    let mut latencies = [(); 3].map(|()| Vec::new());
    for round in 0..rounds {
        // The survivor is the leader in the first round and a follower in the next two.
        let survivor = (group.leader().await + round) % group.members();
        let victims: Vec<usize> = (0..group.members()).filter(|member| *member != survivor).collect();
        let writer = group.connect(survivor, 0).await.expect("connect");
        let reader = group.connect(survivor, 1).await.expect("connect");
        for member in &victims {
            group.processes()[*member].kill_9();
        }
        let killed = Instant::now();
        let (write, read) =
            tokio::join!(time_to_503(writer, Kind::Write, killed), time_to_503(reader, Kind::Read, killed));
        let started = Instant::now();
        for member in &victims {
            group.processes()[*member].restart();
        }
        for member in 0..group.members() {
            eventually("acknowledged write", async || {
                let mut client = group.connect(member, 0).await.ok()?;
                client.write().await.ok()?;
                client.clean_up().await.ok()
            })
            .await;
        }
        latencies.iter_mut().zip([write, read, started.elapsed()]).for_each(|(all, sample)| all.push(sample));
        sleep(SETTLE_TIME).await;
    }
    latencies
}

/// Sends a request, requires a 503 with `Retry-After`, and returns the time elapsed from `since`.
async fn time_to_503(mut client: controller::Client, kind: Kind, since: Instant) -> Duration {
    let response = match kind {
        Kind::Read => client.read().await,
        Kind::Write | Kind::Change => client.write().await,
    };
    let elapsed = since.elapsed();
    assert!(response.is_err() && client.is_retryable_503(), "expected 503 with Retry-After, got {response:?}");
    elapsed
}

/// Sends SIGTERM to the leader under load. Returns the times to a new leader and to exit, and the slowest write.
async fn measure_shutdown(group: &mut Group, rounds: usize) -> [Vec<Duration>; 3] {
    let mut latencies = [(); 3].map(|()| Vec::new());
    for _ in 0..rounds {
        let leader = group.leader().await;
        let end = Instant::now() + LOAD;
        let writers: Vec<_> = (0..WRITERS).map(|_| tokio::spawn(write(group.sdk(leader), end))).collect();
        sleep(SETTLE_TIME).await;
        let signalled = Instant::now();
        let process = group.processes()[leader].terminate();
        let new_leader = async {
            while group.leader().await == leader {
                sleep(Duration::from_millis(5)).await;
            }
            signalled.elapsed()
        };
        let exited = async {
            let status = process.await.expect("join the wait task").expect("child process exists");
            assert!(status.success(), "{status}");
            signalled.elapsed()
        };
        let (new_leader, exited) = tokio::join!(new_leader, exited);
        let mut longest = Duration::ZERO;
        for writer in writers {
            longest = longest.max(writer.await.expect("no write fails"));
        }
        latencies.iter_mut().zip([new_leader, exited, longest]).for_each(|(all, sample)| all.push(sample));
        restore(group, leader).await;
    }
    latencies
}

/// Creates and revokes tokens until `end`. Returns the highest latency, including retries.
async fn write(client: Sdk, end: Instant) -> Duration {
    let name = PrincipalName::new("bench").expect("a name");
    let token = TokenCreate { name, role: Role::Viewer, clusters: ClusterScope::ALL, expires_at: None, reason: None };
    let (mut created, mut longest) = (None, Duration::ZERO);
    while created.is_some() || Instant::now() < end {
        let started = Instant::now();
        created = match created {
            Some(id) => {
                client.revoke_token(&id).await.expect(SDK_RETRIES);
                None
            }
            None => Some(client.create_token(&token).await.expect(SDK_RETRIES).token.id),
        };
        longest = longest.max(started.elapsed());
    }
    longest
}
