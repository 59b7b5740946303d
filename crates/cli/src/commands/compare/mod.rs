//! `slotkeeper compare`: simulates what adding, draining or reweighting nodes costs under different hash families.
//!
//! 1. Build the *scenario*: the nodes before and after the scaling event (`scenario`).
//! 2. Read or generate a sample of keys (`keys`).
//! 3. Let `slotkeeper_hashing` evaluate each family, in parallel.
//! 4. Print tables or JSON (`output`), or a chart.
//!
//! Only `--current`, which starts from a real cluster, needs a controller.

mod keys;
mod output;
mod scenario;

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use clap::Args;
use slotkeeper_hashing::{self as hashing, Comparison, Family, FamilyOutcome, KeySample, Scenario};

use crate::error::CliError;
use crate::settings::Settings;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = output::LEGEND)]
pub struct CompareArgs {
    /// Nodes before the event: a count, or NAME[=WEIGHT][@ZONE],...; a name can be HOST:PORT
    #[arg(long, value_name = "N|LIST", required_unless_present = "current", conflicts_with = "current")]
    pub nodes: Option<String>,
    /// Start from the cluster's current shards and slots; draining shards leave (needs a controller)
    #[arg(long)]
    pub current: bool,
    /// Node count after the event; nodes are added or removed at the end of the list
    #[arg(long, value_name = "M", conflicts_with_all = ["add", "drain", "weight"])]
    pub to: Option<usize>,
    /// Add a node NAME[=WEIGHT][@ZONE]
    #[arg(long, value_name = "NODE")]
    pub add: Vec<String>,
    /// Drain a node; with --current, a shard id or unique prefix
    #[arg(long, value_name = "NAME")]
    pub drain: Vec<String>,
    /// Change a node's weight, 0..=10000
    #[arg(long, value_name = "NAME=W")]
    pub weight: Vec<String>,
    /// Families to compare: modulo, ring, vnodes, ketama, rendezvous, jump, maglev, bounded-load, anchor,
    /// multi-probe, slots
    #[arg(long, value_name = "FAMILY", value_delimiter = ',')]
    pub family: Vec<String>,
    /// Write an SVG chart to this file; - prints it instead of the tables
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    #[command(flatten)]
    pub keys: CompareKeyArgs,
    #[command(flatten)]
    pub options: ModelArgs,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Keys")]
pub struct CompareKeyArgs {
    /// Read keys from a file (- for stdin), one per line; each occurrence counts as a request
    #[arg(long, value_name = "FILE", conflicts_with_all = ["sample", "seed", "zipf"])]
    pub keys: Option<String>,
    /// Keys in the file are terminated by NUL instead of newline
    #[arg(short = '0', long, requires = "keys")]
    pub null: bool,
    /// Number of keys to generate [default: 100000]
    #[arg(long, value_name = "N")]
    pub sample: Option<usize>,
    /// Seed for generated keys
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub seed: u64,
    /// Use a Zipf request distribution: the k-th key is requested in proportion to 1/k
    #[arg(long)]
    pub zipf: bool,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Model parameters")]
pub struct ModelArgs {
    /// Total request rate of all clients
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub requests_per_second: u64,
    /// Slot migration rate
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub slots_per_second: u64,
    /// Replicas of each key, besides the primary
    #[arg(long, value_name = "R", default_value_t = 2, value_parser = clap::value_parser!(u16).range(0..=15))]
    pub replicas: u16,
    /// Ring points per unit of weight (vnodes, bounded-load)
    #[arg(long, value_name = "N", default_value_t = 160)]
    pub points: u32,
}

pub fn run(args: &CompareArgs, settings: &Settings) -> Result<(), CliError> {
    let only_chart = args.svg.as_deref().is_some_and(|path| path.as_os_str() == "-");
    if only_chart && !settings.output.is_human_readable() {
        return Err(CliError::invalid("--svg - conflicts with JSON output on stdout; write the chart to a file"));
    }
    let scenario = scenario::build(args, settings)?;
    let sample = keys::sample(&args.keys)?;
    let comparison = settings.output.while_waiting("comparing the hash families", || compare(&scenario, &sample));
    if only_chart {
        return settings.output.text(&hashing::chart(&comparison));
    }
    if let Some(path) = &args.svg {
        let written = std::fs::write(path, hashing::chart(&comparison));
        written.map_err(|error| CliError::error(format!("{}: {error}", path.display())))?;
        settings.output.note(&format!("Wrote the chart to {}.", path.display()));
    }
    if settings.output.is_human_readable() {
        settings.output.text(&output::text(&comparison))
    } else {
        settings.output.json(&output::comparison(&comparison))
    }
}

/// Evaluates the scenario for each hash family, using one thread per CPU. The slowest families start first.
fn compare(scenario: &Scenario, sample: &KeySample) -> Comparison {
    let (mut families, fast): (Vec<Family>, Vec<Family>) = scenario
        .families()
        .iter()
        .partition(|family| matches!(family, Family::MultiProbe | Family::Rendezvous | Family::Anchor));
    families.extend(fast);
    let next = AtomicUsize::new(0);
    let started = Instant::now();
    let clock = || u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
    let work = || {
        let mut done = Vec::new();
        while let Some(&family) = families.get(next.fetch_add(1, Ordering::Relaxed)) {
            done.push(hashing::evaluate(scenario, sample, family, &clock));
        }
        done
    };
    let outcomes: Vec<FamilyOutcome> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..keys::processors()).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("evaluation thread panicked")).collect()
    });
    hashing::summarize(scenario, sample, outcomes)
}
