//! Measures the longest write pause of any shard while all six servers of three shards restart, one after another.
//!
//! `cargo bench --bench maintenance -- [SERVER]`, where `SERVER` is the executable, by default `redis-server`.
//!
//! The servers have their default node timeout and an append-only file. The plain restarts send SIGTERM, replicas
//! first, and wait for a healthy cluster between two servers.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use slotkeeper_test_support::redis::cluster::Cluster;
use slotkeeper_test_support::redis::counters::Counters;
use slotkeeper_test_support::redis::restarts;
use slotkeeper_test_support::redis::server::{Options, Server, require_redis};
use slotkeeper_test_support::until;

const SHARDS: usize = 3;
/// How long a server stays down: not at all, and for longer than the servers take to elect a replica.
const DOWNTIMES: [Duration; 2] = [Duration::ZERO, Duration::from_secs(25)];

fn main() {
    require_redis();
    let binary = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let extra_args = ["--appendonly", "yes"].map(str::to_owned).to_vec();
    let binary = PathBuf::from(binary.unwrap_or_else(|| "redis-server".to_owned()));
    let options = Options { binary, durable: false, node_timeout_ms: 15_000, extra_args, ..Options::default() };
    println!("| Downtime per server | Method | Longest pause | Lost writes | Total time |\n|---|---|---|---|---|");
    for downtime in DOWNTIMES {
        let plain = measure("plain restarts", &options, downtime, restart_plainly);
        let rolled = measure("`maintenance roll`", &options, downtime, roll);
        println!("| | ratio | {:.3} | | |", rolled.as_secs_f64() / plain.as_secs_f64());
    }
}

/// Prints one row, and returns the longest pause.
fn measure(name: &str, options: &Options, downtime: Duration, method: fn(&mut Cluster, Duration)) -> Duration {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), SHARDS, 1, options);
    let counters = Counters::start(&cluster);
    let started = Instant::now();
    method(&mut cluster, downtime);
    let total_s = started.elapsed().as_secs();
    let tally = counters.stop();
    let (downtime_s, pause_s) = (downtime.as_secs(), tally.longest_pause.as_secs_f64());
    println!("| {downtime_s} s | {name} | {pause_s:.2} s | {} of {} | {total_s} s |", tally.lost, tally.acknowledged);
    tally.longest_pause
}

fn restart(server: &mut Server, downtime: Duration) {
    server.terminate();
    std::thread::sleep(downtime);
    server.restart();
}

fn restart_plainly(cluster: &mut Cluster, downtime: Duration) {
    for index in (0..cluster.servers.len()).rev() {
        restart(&mut cluster.servers[index], downtime);
        cluster.wait_for_agreement();
        let is_linked = |server: &Server| !server.query(&["INFO", "replication"]).text().contains("link_status:down");
        until("every replica is synchronized", || cluster.servers.iter().all(is_linked));
    }
}

fn roll(cluster: &mut Cluster, downtime: Duration) {
    let dir = tempfile::tempdir().unwrap();
    let seed = cluster.servers[0].address().to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_slotkeeper"));
    command.args(["maintenance", "roll", "--seed", &seed, "--exec", restarts::COMMAND, "--yes", "--quiet"]);
    command.args(["--state-dir", "state"]).current_dir(dir.path()).stdout(Stdio::null());
    let mut child = command.spawn().unwrap();
    restarts::serve(cluster, dir.path(), &mut child, |server| restart(server, downtime));
    assert!(child.wait().unwrap().success(), "the roll failed");
}
