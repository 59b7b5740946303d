//! Compares slotkeeper with etcd, using real processes and disks on loopback.
//!
//! Install etcd (Debian: `etcd-server`) or set `ETCD=/path/to/etcd`; otherwise the comparisons are skipped.
//! Run `make bench-etcd` or `cargo bench --bench etcd -- [OPTIONS]`:
//!
//! - `--quick`: use shorter rounds and fewer kills.
//! - `--writes`, `--reads`, `--failover`: select parts.
//! - `--only "64 writers"`: select a workload.
//! - `--one`, `--three`: select the group size.
//! - `--recovery`: measure recovery times. Part of `--failover`; does not need etcd.
//! - `--breakdown`: break down the latency of one writer. Part of `--writes`; does not need etcd.
//!
//! In slotkeeper, a write creates or revokes a token and a change patches one of 64 shards. Both are authorized,
//! validated and audited, and use JSON over HTTP/1.1. In etcd, both are a 64-byte `Put` over gRPC. Reads are
//! linearizable and fetch one slot or key. Writers connect to the leader and readers to all members.

mod etcd;
mod failover;
mod controller;
mod load;
mod process;
mod recovery;
mod rollouts;
mod breakdown;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use self::load::{Kind, Workload};

/// Flags that select parts of the benchmark.
const PARTS: [&str; 5] = ["--writes", "--reads", "--failover", "--recovery", "--breakdown"];
/// The workload that `--breakdown` analyzes.
const ONE_WRITER: &str = "1 writer";

struct Settings {
    duration: Duration,
    rounds: usize,
    kills: usize,
}

fn etcd_binary() -> Option<PathBuf> {
    let path = std::env::var_os("ETCD").map_or_else(|| PathBuf::from("etcd"), PathBuf::from);
    let version = Command::new(&path).arg("--version").output().ok().filter(|output| output.status.success())?;
    println!("{}", String::from_utf8_lossy(&version.stdout).lines().next().unwrap_or_default());
    Some(path)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Runs each workload alternately on both systems and prints a table row for it.
async fn compare(
    settings: &Settings,
    data_dir: &Path,
    etcd: &Path,
    members: usize,
    workloads: &[(&str, Workload, &str)],
) {
    if workloads.is_empty() {
        return;
    }
    let mut ours = controller::Group::start(&data_dir.join(format!("keeper-{members}")), members, &[]).await;
    let mut other = etcd::Group::start(&data_dir.join(format!("etcd-{members}")), etcd, members).await;
    for (name, workload, target) in workloads {
        let (mut our_rates, mut etcd_rates, mut samples) = (Vec::new(), Vec::new(), [(); 4].map(|()| Vec::new()));
        for round in 0..=settings.rounds {
            let ours = load::run(&mut ours, workload, settings.duration).await;
            let other = load::run(&mut other, workload, settings.duration).await;
            // Discard the warm-up round.
            if round > 0 {
                our_rates.push(ours.per_second);
                etcd_rates.push(other.per_second);
                let values = [ours.median_us, other.median_us, ours.cpu_us, other.cpu_us];
                samples.iter_mut().zip(values).for_each(|(all, value)| all.push(value));
            }
        }
        let ratio = median(our_rates.iter().zip(&etcd_rates).map(|(ours, etcd)| ours / etcd).collect());
        let [us, other_us, cpu_us, other_cpu_us] = samples.map(median);
        println!(
            "| {name}, {members} member{} | {:.0} | {:.0} | {ratio:.2} | {target} | {us:.0} | {other_us:.0} | {cpu_us:.0} | {other_cpu_us:.0} |",
            if members == 1 { "" } else { "s" },
            median(our_rates),
            median(etcd_rates),
        );
    }
}

struct Args(Vec<String>);

impl Args {
    fn has(&self, flag: &str) -> bool {
        self.0.iter().any(|arg| arg == flag)
    }

    /// Whether any of `parts` is selected. All parts are selected by default.
    fn selects_part(&self, parts: &[&str]) -> bool {
        !PARTS.iter().any(|part| self.has(part)) || parts.iter().any(|part| self.has(part))
    }

    fn selects_workload(&self, load: &str) -> bool {
        self.0.iter().skip_while(|arg| *arg != "--only").nth(1).is_none_or(|only| only == load)
    }
}

async fn compare_with_etcd(settings: &Settings, data_dir: &Path, etcd: &Path, args: &Args) {
    let write = |clients| Workload { kind: Kind::Write, clients };
    let change = |clients| Workload { kind: Kind::Change, clients };
    let read = |clients| Workload { kind: Kind::Read, clients };
    println!(
        "| | slotkeeper /s | etcd /s | ratio | target | slotkeeper, median µs | etcd, median µs | slotkeeper, CPU µs each | etcd, CPU µs each |\n|---|---|---|---|---|---|---|---|---|"
    );
    let writes = [
        (ONE_WRITER, write(1), ""),
        ("64 writers", write(64), ""),
        ("1 writer of shards", change(1), ""),
        ("64 writers of shards", change(64), ""),
    ];
    let is_selected = |part: &str, name: &str| args.selects_part(&[part]) && args.selects_workload(name);
    let writes: Vec<_> = writes.into_iter().filter(|(name, ..)| is_selected("--writes", name)).collect();
    let reads = [("64 linearizable readers", read(64), "2.0")];
    let reads = reads.into_iter().filter(|(name, ..)| is_selected("--reads", name));
    if !args.has("--three") {
        compare(settings, data_dir, etcd, 1, &writes).await;
    }
    if !args.has("--one") {
        compare(settings, data_dir, etcd, 3, &writes.into_iter().chain(reads).collect::<Vec<_>>()).await;
    }
    if args.selects_part(&["--failover"]) {
        println!(
            "\n| kill -9 of the leader of three → next acknowledged write, ms | median | max | of etcd's median | target |\n|---|---|---|---|---|"
        );
        let other = etcd::Group::start(&data_dir.join("etcd-kill"), etcd, 3).await;
        let theirs = failover::measure("etcd", other, settings.kills, None, "").await;
        for (name, flags, target) in
            [("slotkeeper", &[][..], "0.85"), ("slotkeeper --fast-lan", &["--fast-lan"], "0.5")]
        {
            let ours = controller::Group::start(&data_dir.join(name.replace(' ', "")), 3, flags).await;
            failover::measure(name, ours, settings.kills, Some(theirs), target).await;
        }
    }
}

#[tokio::main]
async fn main() {
    let args = Args(std::env::args().collect());
    // `cargo test --benches` also runs this binary; skip the measurements then.
    if !args.has("--bench") {
        return;
    }
    let settings = if args.has("--quick") {
        Settings { duration: Duration::from_secs(1), rounds: 3, kills: 4 }
    } else {
        Settings { duration: Duration::from_secs(3), rounds: 5, kills: 12 }
    };
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory on a real disk");
    if args.selects_part(&["--writes", "--reads", "--failover"]) {
        match etcd_binary() {
            Some(etcd) => compare_with_etcd(&settings, dir.path(), &etcd, &args).await,
            None => println!("etcd is not installed: nothing to compare with"),
        }
    }
    if args.selects_part(&["--writes", "--breakdown"]) && args.selects_workload(ONE_WRITER) && !args.has("--one") {
        breakdown::measure(dir.path(), settings.duration).await;
    }
    if args.selects_part(&["--failover", "--recovery"]) {
        recovery::measure(dir.path(), settings.rounds).await;
    }
}
