//! Carries each seed's result to the runner, which prints it and the totals.

use std::fs;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::Tool;
use super::draw::Scenario;
use super::judge::Verdict;
use crate::Args;
use crate::runner::{TRANSCRIPT_FILE, for_each_seed, run_isolated};

const REPORT_FILE: &str = "report.json";

pub(super) fn save(verdict: &Verdict, commands: usize, duration: Duration) -> Result<()> {
    let report = json!({
        "healthy": verdict.problems.is_empty(),
        "serves_all_slots": verdict.serves_all_slots,
        "unreadable_keys": verdict.unreadable_keys,
        "commands": commands,
        "seconds": duration.as_secs(),
        "problems": verdict.problems.join("; "),
    });
    Ok(fs::write(REPORT_FILE, report.to_string())?)
}

/// Runs all seeds. Fails if one has no verdict, or if slotkeeper has not healed it.
pub fn run_all(args: &Args, tool: Tool) -> Result<()> {
    let reports = Mutex::new(Vec::new());
    for_each_seed(args, |seed| {
        let scenario = Scenario::draw(seed, &args.faults);
        match run_seed(args, seed) {
            Ok(report) => {
                println!("seed {seed}: {scenario}; {}", describe(&report));
                reports.lock().unwrap().push((seed, report));
            }
            Err(error) => println!("seed {seed}: {scenario}; NO VERDICT: {error}"),
        }
    });
    let reports = reports.into_inner()?;
    let count = |field: &str, value: Value| reports.iter().filter(|(_, report)| report[field] == value).count();
    println!(
        "Of {} seeds, {} are healthy, {} serve all slots, {} serve all surviving keys, and {} have no verdict",
        args.seeds.len(),
        count("healthy", true.into()),
        count("serves_all_slots", true.into()),
        count("unreadable_keys", 0.into()),
        args.seeds.len() - reports.len(),
    );
    println!("Transcripts: {}/seed-N/{TRANSCRIPT_FILE}", args.logs.display());
    let passes = |report: &Value| tool == Tool::RedisCli || report["healthy"] == true;
    let mut failures = args.seeds.clone();
    failures.retain(|seed| !reports.iter().any(|(own, report)| own == seed && passes(report)));
    ensure!(failures.is_empty(), "these seeds failed: {failures:?}");
    Ok(())
}

fn run_seed(args: &Args, seed: u64) -> Result<Value> {
    let (dir, _) = run_isolated(args, seed)?;
    let report = fs::read(dir.join(REPORT_FILE)).with_context(|| {
        let transcript = fs::read_to_string(dir.join(TRANSCRIPT_FILE)).unwrap_or_default();
        transcript.lines().last().unwrap_or_default().to_owned()
    })?;
    Ok(serde_json::from_slice(&report)?)
}

fn describe(report: &Value) -> String {
    let answer = |field: &str| if report[field] == true { "yes" } else { "NO" };
    let problems = report["problems"].as_str().filter(|text| !text.is_empty());
    format!(
        "healthy {}; all slots {}; {} keys unreadable; {} commands; {} s{}",
        answer("healthy"),
        answer("serves_all_slots"),
        report["unreadable_keys"],
        report["commands"],
        report["seconds"],
        problems.map(|text| format!("\n    {text:.400}")).unwrap_or_default(),
    )
}
