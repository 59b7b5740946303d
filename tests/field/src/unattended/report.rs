//! Carries each seed's result to the runner, which prints it and the totals.

use std::fmt;
use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::Incident;
use super::draw::{Role, Scenario};
use crate::Args;
use crate::process::measure_cpu_seconds;
use crate::runner::{TRANSCRIPT_FILE, for_each_seed, run_isolated};

const REPORT_FILE: &str = "report.json";

/// Saves the report of a seed. An approval counts for the last fault that has begun before it.
pub(super) fn save(
    result: &Result<String>,
    incidents: &[Incident],
    approvals: &[Instant],
    duration: Duration,
) -> Result<()> {
    let mut counts = vec![0; incidents.len()];
    for &time in approvals {
        if let Some(index) = incidents.iter().rposition(|incident| incident.started_at <= time) {
            counts[index] += 1;
        }
    }
    let mut faults = Vec::new();
    for (incident, approvals) in incidents.iter().zip(counts) {
        let is_replica = incident.fault.outage.is_some_and(|outage| outage.role == Role::Replica);
        let replica_sync_time = if is_replica { incident.sync_time } else { None };
        faults.push(json!({
            "text": describe(incident, approvals),
            "is_healed": incident.is_healed,
            "approvals": approvals,
            "replica_sync_seconds": replica_sync_time.map(|time| time.as_secs()),
        }));
    }
    let outcome = match result {
        Ok(summary) => summary.clone(),
        Err(error) => format!("{error:#}"),
    };
    let cost = format!("{} s, {} s of CPU", duration.as_secs(), measure_cpu_seconds()?);
    Ok(fs::write(REPORT_FILE, json!({"outcome": outcome, "cost": cost, "faults": faults}).to_string())?)
}

fn describe(incident: &Incident, approvals: usize) -> String {
    let mut parts = vec![format!("{approvals} approvals")];
    if let Some(time) = incident.sync_time {
        parts.push(format!("synchronized after {} s", time.as_secs()));
    }
    if let Some(time) = incident.healing_time {
        parts.push(format!("whole after {} s", time.as_secs()));
    }
    if !incident.is_healed {
        parts.push("NOT HEALED".to_owned());
    }
    format!("{}: {}", incident.fault, parts.join(", "))
}

/// Runs all seeds, and fails if one of them does.
pub fn run_all(args: &Args) -> Result<()> {
    let faults = Mutex::new(Vec::new());
    let failures = Mutex::new(Vec::new());
    for_each_seed(args, |seed| {
        let scenario = Scenario::draw(seed);
        println!("started {scenario}");
        match run_seed(args, seed, &faults) {
            Ok(text) => println!("passed {scenario}\n  {text}"),
            Err(error) => {
                let logs = args.logs.join(format!("seed-{seed}"));
                let variables = format!("ONLY={seed} MINUTES={} BINARY={}", args.minutes, args.binary.display());
                let repeat = format!("make test-field UNATTENDED=1 {variables}");
                println!("FAILED {scenario}\n  {error:#}\n  Logs: {}\n  Repeat: {repeat}", logs.display());
                failures.lock().unwrap().push(seed);
            }
        }
    });
    let mut failures = failures.into_inner()?;
    failures.sort_unstable();
    println!("{} of {} seeds passed", args.seeds.len() - failures.len(), args.seeds.len());
    println!("{}", Tally::count(&faults.into_inner()?));
    ensure!(failures.is_empty(), "these seeds failed: {failures:?}");
    Ok(())
}

/// Adds the faults of a seed to `all_faults`, and returns its report as text. If the seed fails, that is the error.
fn run_seed(args: &Args, seed: u64, all_faults: &Mutex<Vec<Value>>) -> Result<String> {
    let (dir, status) = run_isolated(args, seed)?;
    let report = read_report(&dir)?;
    let faults = report["faults"].as_array().context("the report has no faults")?;
    all_faults.lock().unwrap().extend(faults.iter().cloned());
    let mut lines = Vec::new();
    for field in ["outcome", "cost"] {
        lines.push(report[field].as_str().unwrap_or_default().to_owned());
    }
    lines.push(Tally::count(faults).to_string());
    for (fault, number) in faults.iter().zip(1..) {
        lines.push(format!("{number:4}. {}", fault["text"].as_str().unwrap_or_default()));
    }
    let text = lines.join("\n  ");
    ensure!(status.success(), text);
    Ok(text)
}

fn read_report(dir: &Path) -> Result<Value> {
    // A seed whose setup has failed leaves only its transcript.
    let report = fs::read(dir.join(REPORT_FILE)).with_context(|| {
        let transcript = fs::read_to_string(dir.join(TRANSCRIPT_FILE)).unwrap_or_default();
        transcript.lines().last().unwrap_or_default().to_owned()
    })?;
    Ok(serde_json::from_slice(&report)?)
}

/// The faults, by the help that they have needed.
#[derive(Default)]
struct Tally {
    no_person: usize,
    one_approval: usize,
    more_approvals: usize,
    not_healed: usize,
    replica_sync_seconds: Vec<u64>,
}

impl Tally {
    fn count(faults: &[Value]) -> Self {
        let mut tally = Self::default();
        for fault in faults {
            match fault["approvals"].as_u64() {
                _ if fault["is_healed"] != true => tally.not_healed += 1,
                Some(0) => tally.no_person += 1,
                Some(1) => tally.one_approval += 1,
                _ => tally.more_approvals += 1,
            }
            tally.replica_sync_seconds.extend(fault["replica_sync_seconds"].as_u64());
        }
        tally.replica_sync_seconds.sort_unstable();
        tally
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { no_person, one_approval, more_approvals, not_healed, replica_sync_seconds } = self;
        let total = no_person + one_approval + more_approvals + not_healed;
        write!(
            f,
            "{total} faults: {no_person} needed no person, {one_approval} one approval, {more_approvals} more, "
        )?;
        write!(f, "and {not_healed} did not heal")?;
        if !replica_sync_seconds.is_empty() {
            write!(f, "; empty replicas synchronized after {replica_sync_seconds:?} s")?;
        }
        Ok(())
    }
}
