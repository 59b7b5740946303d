//! What the operator and the faults share during one request.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use slotkeeper_test_support::TIMEOUT;

use super::Run;
use super::advice::find_discard_ack;
use crate::losses::Report;
use crate::memory::Shortage;
use crate::process::retry;
use crate::replica_reader;

/// The pause before each further attempt.
const RETRY_PAUSES_SECONDS: [u64; 6] = [1, 2, 4, 8, 16, 32];
/// A command prints the end of its rollout a little after it has released the cluster.
const MAX_OUTPUT_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Submission {
    pub(super) slots_per_second: Option<usize>,
    pub shortage: Shortage,
    has_discarded_values: AtomicBool,
    has_replica_warning: AtomicBool,
    /// The process group of the running `apply`.
    pub(super) process_group: Mutex<Option<Pid>>,
    pub(super) reports: Mutex<Vec<Report>>,
    pub(super) rollouts: Mutex<Vec<Range<Instant>>>,
    /// Whether a fault has given a reason for further attempts. It is locked while that fault lasts.
    is_disturbed: Mutex<bool>,
}

impl Submission {
    pub fn new(slots_per_second: Option<usize>, shortage: Shortage) -> Self {
        Self { slots_per_second, shortage, ..Self::default() }
    }

    /// Runs a fault after which the operator may try again.
    pub fn disturb<T>(&self, fault: impl FnOnce() -> T) -> T {
        let mut is_disturbed = self.is_disturbed.lock().unwrap();
        *is_disturbed = true;
        fault()
    }

    /// Sends SIGKILL to `apply`. Returns whether it was running.
    pub fn kill(&self) -> bool {
        self.process_group.lock().unwrap().is_some_and(|group| kill_process_group(group, Signal::KILL).is_ok())
    }

    /// Sends SIGINT to `apply`, and waits until it has ended.
    pub(super) fn interrupt(&self) -> Result<()> {
        // The leader of the group is timeout(1), which passes the signal on. A second signal would skip the pause.
        let leader = self.process_group.lock().unwrap().context("`apply` is not running")?;
        kill_process(leader, Signal::INT)?;
        retry(TIMEOUT, || {
            ensure!(self.process_group.lock().unwrap().is_none(), "`apply` still runs after SIGINT");
            Ok(())
        })
    }

    /// Waits for the end of the fault, and counts a retry. Fails if none is allowed.
    pub(super) fn wait_to_retry(&self, retries: &mut usize) -> Result<()> {
        ensure!(*self.is_disturbed.lock().unwrap(), "no fault explains that");
        ensure!(*retries < RETRY_PAUSES_SECONDS.len(), "gave up after {retries} retries");
        thread::sleep(Duration::from_secs(RETRY_PAUSES_SECONDS[*retries]));
        *retries += 1;
        Ok(())
    }

    /// Returns whether a rollout of the request and one of `rival` ran at the same time.
    pub fn overlaps(&self, rival: &Run) -> bool {
        let overlap =
            |a: &Range<Instant>, b: &Range<Instant>| a.start.max(b.start) + MAX_OUTPUT_DELAY < a.end.min(b.end);
        self.rollouts.lock().unwrap().iter().any(|own| rival.rollouts.iter().any(|other| overlap(own, other)))
    }

    /// Takes the first choice between two values that `text` offers, and returns its acknowledgement.
    pub(super) fn choose_values(&self, text: &str) -> Option<String> {
        find_discard_ack(text).inspect(|_| self.has_discarded_values.store(true, Ordering::Relaxed))
    }

    pub fn has_discarded_values(&self) -> bool {
        self.has_discarded_values.load(Ordering::Relaxed)
    }

    /// Notes the warnings in the text or the JSON of a plan or a rollout.
    pub fn read_warnings(&self, text: &str) {
        self.has_replica_warning.fetch_or(text.contains(replica_reader::WARNING), Ordering::Relaxed);
    }

    pub fn has_replica_warning(&self) -> bool {
        self.has_replica_warning.load(Ordering::Relaxed)
    }

    pub fn into_reports(self) -> Vec<Report> {
        self.reports.into_inner().unwrap()
    }
}
