//! Breaks down the latency of one writer on three members, using client timings and server metrics.

use std::path::Path;
use std::time::Duration;

use super::controller::Group;
use super::load::{self, Kind, Workload};
use super::process::System;

/// Total seconds and count of token requests, then of store commits.
const METRICS: [&str; 4] = [
    "slotkeeper_http_request_duration_seconds_sum{route=\"/v1/tokens",
    "slotkeeper_http_request_duration_seconds_count{route=\"/v1/tokens",
    "slotkeeper_store_commit_duration_seconds_sum",
    "slotkeeper_store_commit_duration_seconds_count",
];

/// Runs one writer and prints the mean time per stage.
pub async fn measure(data_dir: &Path, duration: Duration) {
    let mut group = Group::start(&data_dir.join("breakdown"), 3, &[]).await;
    let writer = Workload { kind: Kind::Write, clients: 1 };
    load::run(&mut group, &writer, duration).await;
    let (leader, before) = (group.leader().await, scrape(&group).await);
    let latency = 1e6 / load::run(&mut group, &writer, duration).await.per_second;
    let after = scrape(&group).await;
    let mean = |member: usize, sum: usize| {
        let delta = |field: usize| after[member][field] - before[member][field];
        delta(sum) * 1e6 / delta(sum + 1)
    };
    let (handler, leader_commit) = (mean(leader, 0), mean(leader, 2));
    let followers: Vec<f64> = (0..3).filter(|member| *member != leader).map(|member| mean(member, 2)).collect();
    let follower_commit = f64::midpoint(followers[0], followers[1]);
    println!("\n| latency breakdown, 1 writer, 3 members | µs, mean |\n|---|---|");
    println!("| total client latency | {latency:.0} |");
    println!("| loopback and HTTP, on both sides | {:.0} |", latency - handler);
    println!("| a follower's commit to its disk | {follower_commit:.0} |");
    println!("| everything else in the leader's handler | {:.0} |", handler - follower_commit);
    println!("| the leader's own commit, at the same time as the followers' | {leader_commit:.0} |");
}

/// Returns the values of [`METRICS`] for each member.
async fn scrape(group: &Group) -> Vec<[f64; 4]> {
    let mut all = Vec::new();
    for member in 0..group.members() {
        let mut client = group.connect(member, 0).await.expect("connect");
        let text = client.metrics().await.expect("fetch metrics");
        let value = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok();
        all.push(METRICS.map(|prefix| text.lines().filter(|line| line.starts_with(prefix)).filter_map(value).sum()));
    }
    all
}
