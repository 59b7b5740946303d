//! Measures recovery times after crashes and shutdowns, with real processes and disks on loopback.
//!
//! `cargo bench --bench recovery`

mod group;
mod process;
mod rollouts;

use std::time::{Duration, Instant};

use reqwest::header::RETRY_AFTER;
use reqwest::{RequestBuilder, StatusCode};
use slotkeeper_client::Client as Sdk;
use slotkeeper_core::domain::{ClusterScope, PrincipalName, Role};
use slotkeeper_core::wire::TokenCreate;
use tokio::time::sleep;

use self::group::{Group, MEMBERS, SETTLE_TIME, succeeded};
use self::process::eventually;

const ROUNDS: usize = 5;
/// Number of clients that write during the leader's shutdown.
const WRITERS: usize = 8;
const LOAD: Duration = Duration::from_secs(4);
const SDK_RETRIES: &str = "the SDK retries until a leader is elected";

#[tokio::main]
async fn main() {
    // `cargo test --benches` also runs this binary; skip the measurements then.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory on a real disk");
    println!("| scenario, {ROUNDS} rounds | median, ms | worst, ms | target, ms |\n|---|---|---|---|");
    let mut group = Group::start(&dir.path().join("group")).await;
    let resume_times = rollouts::resume_times(&mut group, ROUNDS).await;
    print_row("kill -9 of the leader → rollout resumes", &resume_times, "5000");
    let [write, read, healed] = measure_quorum_loss(&mut group, ROUNDS).await;
    print_row("kill -9 of two of three → 503 to a write at the third", &write, "2000");
    print_row("… → 503 to a linearizable read there", &read, "2000");
    print_row("both restarted → every member accepts writes", &healed, "10000");
    let [new_leader, exited, waited] = measure_shutdown(&mut group, ROUNDS).await;
    print_row("SIGTERM to the leader, 8 writers → new leader", &new_leader, "");
    print_row("… → process exits", &exited, "2000");
    print_row("… slowest SDK write", &waited, "");
    let stall_report_times = rollouts::stall_report_times(dir.path(), ROUNDS).await;
    print_row("Redis server hangs → rollout reports the cause", &stall_report_times, "30000");
}

fn print_row(label: &str, latencies: &[Duration], target: &str) {
    if latencies.is_empty() {
        return println!("| {label} | not measured | | {target} |");
    }
    let mut sorted = latencies.to_vec();
    sorted.sort_unstable();
    let median = sorted[sorted.len() / 2].as_millis();
    let worst = sorted[sorted.len() - 1].as_millis();
    println!("| {label} | {median} | {worst} | {target} |");
}

/// Kills two of three members. Returns the times until the survivor rejects a write and a read, and the time from
/// restarting the two until every member acknowledges a write.
async fn measure_quorum_loss(group: &mut Group, rounds: usize) -> [Vec<Duration>; 3] {
    let mut latencies = [(); 3].map(|()| Vec::new());
    for round in 0..rounds {
        // The survivor is the leader in the first round and a follower in the next two.
        let survivor = (group.leader().await + round) % MEMBERS;
        let victims: Vec<usize> = (0..MEMBERS).filter(|member| *member != survivor).collect();
        for member in &victims {
            group.processes[*member].kill_9();
        }
        let killed = Instant::now();
        let (write, read) =
            tokio::join!(time_to_503(group.write(survivor), killed), time_to_503(group.read(survivor), killed));
        let started = Instant::now();
        for member in &victims {
            group.processes[*member].restart();
        }
        for member in 0..MEMBERS {
            eventually("acknowledged write", async || succeeded(group.write(member)).await).await;
        }
        latencies.iter_mut().zip([write, read, started.elapsed()]).for_each(|(all, sample)| all.push(sample));
        sleep(SETTLE_TIME).await;
    }
    latencies
}

/// Sends a request, requires a 503 with `Retry-After`, and returns the time elapsed from `since`.
async fn time_to_503(request: RequestBuilder, since: Instant) -> Duration {
    let response = request.send().await.expect("a response");
    let elapsed = since.elapsed();
    let is_retryable =
        response.status() == StatusCode::SERVICE_UNAVAILABLE && response.headers().contains_key(RETRY_AFTER);
    assert!(is_retryable, "expected 503 with Retry-After, got {response:?}");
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
        let process = group.processes[leader].terminate();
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
        group.restore(leader).await;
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
