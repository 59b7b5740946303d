//! The tests of the simulation. `make simulate` passes its arguments to the first one, as `SIMULATION_…` variables.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use parking_lot::Mutex;

use crate::clock::DAY_S;
use crate::coverage::{self, RARE_EXEMPTIONS};
use crate::faults::{FIXED_FAULTS, OPEN_FAULTS, is_open};
use crate::generator::Generator;
use crate::recorded_log::check_logs;
use crate::rules::Violation;
use crate::run::{Report, replay, run_seed};
use crate::shrink::shrink;
use crate::timeline::{DriverName, Timeline, name_of};

/// `make test` runs this many seeds, which take about a minute.
const FIXED_SEEDS: u64 = 24;
/// A series of this many seeds must reach everything in `coverage`, and need each exemption.
const COVERING_SEEDS: u64 = 1000;
const SEEDS_PER_PROGRESS_LINE: u64 = 100;
/// The futures of an unoptimized build are large.
const STACK_BYTES: usize = 64 << 20;

#[test]
fn seeds_show_only_open_faults() {
    if let Some(path) = read_variable("TIMELINE") {
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("cannot read {path}: {error}"));
        return explain(|| replay(text.parse().unwrap_or_else(|error| panic!("{path}: {error:#}")), None));
    }
    if let Some(seed) = read_number("SEED") {
        return explain(|| run_seed(seed, read_variable("VIOLATION").as_deref()));
    }
    let first = read_number("FIRST").unwrap_or(0);
    let count = read_number("SEEDS").unwrap_or(FIXED_SEEDS);
    let series = Series::run(first, count);
    print!("{}", series.describe());
    let new: Vec<_> = series.violations.iter().filter(|(name, _)| !is_open(name)).collect();
    let commands: Vec<_> = new.iter().map(|(name, runs)| format!("{name}: make simulate SEED={}", runs[0].0)).collect();
    assert!(commands.is_empty(), "the seeds show new violations:\n{}", commands.join("\n"));
    if count >= COVERING_SEEDS {
        let mut missed = coverage::list_expected();
        missed.extend(list_exemptions_without_timeline());
        missed.retain(|name| !series.coverage.contains_key(name));
        assert!(missed.is_empty(), "no seed has reached {missed:?}");
    }
}

/// Returns the exemptions that no written timeline needs.
fn list_exemptions_without_timeline() -> Vec<String> {
    let mut timelines: Vec<&str> = FIXED_FAULTS.iter().map(|fault| fault.timeline).collect();
    timelines.extend(RARE_EXEMPTIONS.iter().map(|(_, timeline)| timeline));
    let reached = map_in_parallel(&timelines, |timeline| replay(timeline.parse().unwrap(), None).coverage);
    let mut names = coverage::list_exemptions();
    names.retain(|name| reached.iter().all(|coverage| !coverage.contains(name)));
    names
}

#[test]
fn rare_exemptions_are_needed_by_their_timelines() {
    let reports = map_in_parallel(RARE_EXEMPTIONS, |(_, timeline)| replay(timeline.parse().unwrap(), None));
    for ((exemption, timeline), report) in RARE_EXEMPTIONS.iter().zip(reports) {
        assert!(report.coverage.contains(&format!("exemption {}", name_of(exemption))), "{exemption:?}{timeline}");
        assert_eq!(report.violations.iter().find(|violation| !is_open(&violation.name)), None, "{timeline}");
    }
}

#[test]
fn faults_occur_until_they_are_fixed() {
    let reports = map_in_parallel(OPEN_FAULTS, |fault| replay(fault.timeline.parse().unwrap(), Some(fault.violation)));
    let mut gone = Vec::new();
    for (fault, report) in OPEN_FAULTS.iter().zip(reports) {
        if report.find(fault.violation).is_none() {
            gone.push(format!("{}{}", fault.violation, fault.timeline));
        }
    }
    assert!(gone.is_empty(), "these timelines no longer show their violation:\n{}", gone.join("\n"));

    let reports = map_in_parallel(FIXED_FAULTS, |fault| replay(fault.timeline.parse().unwrap(), None));
    let mut wrong = Vec::new();
    for (fault, report) in FIXED_FAULTS.iter().zip(reports) {
        let is_wrong = |violation: &&Violation| violation.name == fault.violation || !is_open(&violation.name);
        for Violation { name, detail, .. } in report.violations.iter().filter(is_wrong) {
            wrong.push(format!("{name}: {detail}{}", fault.timeline));
        }
    }
    assert!(wrong.is_empty(), "these timelines show a violation:\n{}", wrong.join("\n"));
}

/// The runs share a process and have different threads, so this also finds a dependence on either.
#[test]
fn seed_and_its_printed_timeline_give_the_same_run() {
    let drivers = [DriverName::Redis, DriverName::Cache, DriverName::Manual, DriverName::None];
    let originals = map_in_parallel(&drivers, |driver| {
        run_seed((0..FIXED_SEEDS).find(|seed| Generator::new(*seed).setup.driver == *driver).unwrap(), None)
    });
    let replays = map_in_parallel(&originals, |original| replay(original.timeline.to_string().parse().unwrap(), None));
    for (original, replayed) in originals.iter().zip(replays) {
        assert_eq!(replayed.timeline, original.timeline);
        assert_eq!(replayed.log, original.log);
        assert_eq!(replayed.state_hash, original.state_hash);
    }
}

#[test]
fn recorded_runs_give_the_same_states() {
    const HASH_INTERVAL: usize = 50;
    check_logs("simulation", HASH_INTERVAL, || {
        let seeds: Vec<u64> = (0..FIXED_SEEDS).collect();
        map_in_parallel(&seeds, |seed| (format!("seed {seed}"), run_seed(*seed, None).commands))
    });
}

#[test]
fn timeline_that_the_model_would_misread_is_refused() {
    let setup = "approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=3";
    assert!(format!("{setup}\n00:01:00 fill server=24").parse::<Timeline>().is_ok());
    assert!(setup.replace("shards=3", "shards=0").parse::<Timeline>().is_err());
    for steps in [
        "00:01:00 fill server=25",
        "00:01:99 wait",
        "00:02:00 wait\n00:01:00 wait",
        "00:01:00 steer request=r1 verb=abort",
        "00:01:00 stop for_s=5 power=running returns=empty server=1",
        r#"00:01:00 policy patch={"approvals":0}"#,
        r#"00:01:00 policy patch={"limits":{"windows":["mon 02:30-04:00"]}}"#,
    ] {
        assert!(format!("{setup}\n{steps}").parse::<Timeline>().is_err(), "{steps}");
    }
}

fn read_variable(name: &str) -> Option<String> {
    std::env::var(format!("SIMULATION_{name}")).ok().filter(|text| !text.is_empty())
}

fn read_number(name: &str) -> Option<u64> {
    let text = read_variable(name)?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, but is `{text}`")))
}

/// Prints one run. Then shrinks the violation that `VIOLATION` names, or else each new one, unless it is `none`.
/// Fails if a violation is new.
fn explain(run: impl Fn() -> Report + Sync) {
    let report = map_in_parallel(&[()], |()| run()).remove(0);
    println!("The timeline:\n{}\nThe log:\n{}", report.timeline, report.log.join("\n"));
    let mut names: Vec<String> = report.violations.iter().map(|violation| violation.name.clone()).collect();
    println!("\nThe violations: {names:?}");
    let exemptions: Vec<&str> = report.coverage.iter().filter_map(|name| name.strip_prefix("exemption ")).collect();
    println!("The exemptions: {exemptions:?}");
    let has_new = names.iter().any(|name| !is_open(name));
    match read_variable("VIOLATION") {
        Some(name) if name == "none" => names.clear(),
        Some(name) if names.contains(&name) => names = vec![name],
        Some(name) => panic!("the run does not show {name}"),
        None => names.retain(|name| !is_open(name)),
    }
    map_in_parallel(&names, |name| {
        println!("\nShrinking {name}, which takes about a minute");
        let timeline: Timeline = shrink(report.timeline.clone(), name);
        let log = replay(timeline.clone(), Some(name)).log.join("\n");
        println!("\nThe log of the shortest timeline:\n{log}\n\nThe shortest timeline for {name}:\n{timeline}");
    });
    assert!(!has_new, "the run shows a violation that is not in faults.rs");
}

/// The results of many seeds.
#[derive(Default)]
struct Series {
    /// The seeds that have shown each violation, in ascending order.
    violations: BTreeMap<String, Vec<(u64, Violation)>>,
    /// The seeds that have reached each kind of request, state and wait.
    coverage: BTreeMap<String, Vec<u64>>,
    summary: String,
}

impl Series {
    fn run(first: u64, count: u64) -> Self {
        let started = Instant::now();
        let seeds: Vec<u64> = (first..first + count).collect();
        let reports = map_in_parallel(&seeds, |seed| {
            if *seed > first && (seed - first).is_multiple_of(SEEDS_PER_PROGRESS_LINE) {
                println!("{} of {count} seeds after {} s", seed - first, started.elapsed().as_secs());
            }
            Report { log: Vec::new(), commands: Vec::new(), ..run_seed(*seed, None) }
        });
        let events: usize = reports.iter().map(|report| report.timeline.steps.len()).sum();
        let days = reports.iter().map(|report| report.simulated_s).sum::<u64>() / DAY_S;
        let elapsed_s = started.elapsed().as_secs();
        let summary = format!("{count} seeds, {events} events and {days} simulated days in {elapsed_s} s");
        let mut series = Self { summary, ..Self::default() };
        for (seed, report) in seeds.into_iter().zip(reports) {
            for violation in report.violations {
                series.violations.entry(violation.name.clone()).or_default().push((seed, violation));
            }
            for name in report.coverage {
                series.coverage.entry(name).or_default().push(seed);
            }
        }
        series
    }

    fn describe(&self) -> String {
        let mut text = String::from("\nSeeds that have reached each kind of request, state and wait:\n");
        for name in coverage::list_expected() {
            _ = writeln!(text, "{:6}  {name}", self.coverage.get(&name).map_or(0, Vec::len));
        }
        text.push_str("\nSeeds that have needed each exemption from a rule:\n");
        for name in coverage::list_exemptions() {
            let seeds = self.coverage.get(&name).map_or(&[][..], Vec::as_slice);
            _ = writeln!(text, "{:6}  {name}, first in {:?}", seeds.len(), &seeds[..seeds.len().min(4)]);
        }
        text.push_str("\nSeeds that have shown each violation:\n");
        for (name, runs) in &self.violations {
            let label = if is_open(name) { "open" } else { "NEW" };
            let seeds: Vec<u64> = runs.iter().take(4).map(|(seed, _)| *seed).collect();
            _ = writeln!(text, "{:6}  {label:4}  rule {:2}  {name}, first in {seeds:?}", runs.len(), runs[0].1.rule);
        }
        format!("{text}\n{}\n", self.summary)
    }
}

/// Calls `work` for each input, on all cores, and returns the results in order.
pub fn map_in_parallel<T: Sync, R: Send>(inputs: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(BTreeMap::new());
    let take_inputs = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(input) = inputs.get(index) else { return };
            let result = work(input);
            results.lock().insert(index, result);
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, take_inputs).unwrap();
        }
    });
    results.into_inner().into_values().collect()
}
