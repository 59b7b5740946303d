//! Selects crash test cases and appends one line per case to the file named by `SLOTKEEPER_PROOF_REPORT`.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::{Duration, Instant};

use super::load::DataSize;

#[derive(Debug, Default)]
pub struct CaseStats {
    /// Slots that moved.
    pub slots: u64,
    /// Total duration of the rollouts.
    pub rollouts: Duration,
    /// Acknowledged writes.
    pub acked: u64,
    /// Number of attempts to resume a blocked rollout.
    pub resumed: usize,
}

/// A running case. It is reported on drop, as failed unless [`Self::pass`] was called.
pub struct Case {
    name: String,
    size: DataSize,
    started: Instant,
    stats: Option<CaseStats>,
}

impl Case {
    pub fn new(name: String, size: DataSize, number: usize, total: usize) -> Self {
        println!("case {number} of {total}: {name}, {} keys …", size.keys);
        Self { name, size, started: Instant::now(), stats: None }
    }

    pub fn pass(mut self, stats: CaseStats) {
        self.stats = Some(stats);
    }
}

impl Drop for Case {
    fn drop(&mut self) {
        let (verdict, stats) = match self.stats.take() {
            Some(stats) => ("passed", stats),
            None => ("FAILED", CaseStats::default()),
        };
        let line = format!(
            "{verdict:<7} {:<58} {:>7} keys {:>3} MB  {:>5} slots in {:>5.1} s  {:>8} writes  resumed {}  {:>6.1} s",
            self.name,
            self.size.keys,
            self.size.big_mb,
            stats.slots,
            stats.rollouts.as_secs_f64(),
            stats.acked,
            stats.resumed,
            self.started.elapsed().as_secs_f64(),
        );
        println!("{line}");
        if let Some(path) = std::env::var_os("SLOTKEEPER_PROOF_REPORT") {
            let mut file = OpenOptions::new().create(true).append(true).open(path).expect("the report can be written");
            writeln!(file, "{line}").expect("the report can be written");
        }
    }
}

/// Returns the total count and the numbered cases to run. `SLOTKEEPER_PROOF_PART=K/N` selects every Nth from the Kth.
pub fn select_cases<T>(cases: Vec<T>) -> (usize, Vec<(usize, T)>) {
    let total = cases.len();
    let text = std::env::var("SLOTKEEPER_PROOF_PART").unwrap_or_else(|_| "1/1".to_owned());
    let parts = text.split_once('/').and_then(|(k, n)| Some((k.parse::<usize>().ok()?, n.parse::<usize>().ok()?)));
    let (k, n) = parts
        .filter(|(k, n)| (1..=*n).contains(k))
        .unwrap_or_else(|| panic!("invalid part {text}: expected K/N, such as 2/6"));
    (total, (1..).zip(cases).filter(|(number, _)| number % n == k % n).collect())
}
