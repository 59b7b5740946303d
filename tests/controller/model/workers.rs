//! The workers of a cluster with the driver `none`. They follow `worker-protocol.md`, each with the habit of its
//! number.

use std::collections::BTreeMap;
use std::time::Duration;

use slotkeeper_core::domain::{SlotSet, Version};
use slotkeeper_core::wire::WorkerReport;
use tokio::time::Instant;

use super::{ServerNumber, find_number};
use crate::api::Topology;

/// A worker that starts takes this long after its first probe to get a topology.
const START_TIME: Duration = Duration::from_secs(2);
const LAG: Duration = Duration::from_millis(1500);
const SLOW_JOB_TIME: Duration = Duration::from_secs(4);
/// Longer than the default of `release_timeout`.
const HUNG_JOB_TIME: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Habit {
    Prompt,
    /// Hears of a topology late, and skips those that follow it meanwhile.
    Lags,
    HasSlowJob,
    HasHungJob,
    /// Was written for 0.3.0.
    SendsNoReport,
}

impl Habit {
    const fn of(number: ServerNumber) -> Self {
        match number % 6 {
            1 => Self::HasSlowJob,
            2 => Self::Lags,
            4 => Self::SendsNoReport,
            5 => Self::HasHungJob,
            _ => Self::Prompt,
        }
    }
}

#[derive(Default)]
struct Worker {
    /// When it begins to follow the topology.
    ready_at: Option<Instant>,
    version: Option<Version>,
    /// Since when it has lacked the newest topology.
    behind_since: Option<Instant>,
    wanted: SlotSet,
    served: SlotSet,
    /// The slots whose job is still running, each with the time at which the worker has stopped serving it.
    busy: Vec<(SlotSet, Instant)>,
    is_stopping: bool,
}

impl Worker {
    fn list_working(&self) -> SlotSet {
        let mut working = self.served.clone();
        self.busy.iter().for_each(|(slots, _)| working.insert_all(slots));
        working
    }
}

/// A worker has started on slots on which another still worked.
#[derive(Debug)]
pub struct Collision {
    pub new: ServerNumber,
    pub old: ServerNumber,
    pub slots: SlotSet,
    /// For how long the old worker had been waiting for its job, or `None` if it was still serving the slots.
    pub waited: Option<Duration>,
}

#[derive(Default)]
pub struct Workers {
    /// The running workers that the controller has probed.
    running: BTreeMap<ServerNumber, Worker>,
    topology: Option<Topology>,
    pub collisions: Vec<Collision>,
    /// The servers that have ever said that they are stopping.
    pub have_stopped: Vec<ServerNumber>,
}

impl Workers {
    /// Offers the workers the newest topology.
    pub fn publish(&mut self, topology: &Topology) {
        if self.topology.as_ref() != Some(topology) {
            self.topology = Some(topology.clone());
        }
        self.advance();
    }

    pub fn begin_stop(&mut self, number: ServerNumber) {
        if Habit::of(number) != Habit::SendsNoReport {
            self.running.entry(number).or_default().is_stopping = true;
            self.have_stopped.push(number);
        }
    }

    pub fn is_stopping(&self, number: ServerNumber) -> bool {
        self.running.get(&number).is_some_and(|worker| worker.is_stopping)
    }

    pub fn exit(&mut self, number: ServerNumber) {
        self.running.remove(&number);
    }

    /// Returns the report of a running worker.
    pub fn report(&mut self, number: ServerNumber) -> Option<WorkerReport> {
        self.running.entry(number).or_default().ready_at.get_or_insert_with(|| Instant::now() + START_TIME);
        self.advance();
        let worker = &self.running[&number];
        let Worker { version, is_stopping: stopping, .. } = *worker;
        let report = WorkerReport { error: None, version, working: worker.list_working(), stopping };
        (Habit::of(number) != Habit::SendsNoReport).then_some(report)
    }

    fn advance(&mut self) {
        let Some(topology) = &self.topology else { return };
        let now = Instant::now();
        let mut due = Vec::new();
        // A worker without a report waits for nobody, and nobody waits for it.
        for (number, worker) in
            self.running.iter_mut().filter(|(number, _)| Habit::of(**number) != Habit::SendsNoReport)
        {
            let habit = Habit::of(*number);
            let job_time = if habit == Habit::HasHungJob { HUNG_JOB_TIME } else { SLOW_JOB_TIME };
            let busy_count = worker.busy.len();
            worker.busy.retain(|(_, since)| now < *since + job_time);
            let is_behind = worker.version != Some(topology.version()) && worker.ready_at.is_some_and(|at| at <= now);
            let hears = is_behind && (habit != Habit::Lags || now >= *worker.behind_since.get_or_insert(now) + LAG);
            if hears {
                worker.version = Some(topology.version());
                worker.behind_since = None;
                worker.wanted = list_wanted(topology, *number);
                let mut lost = worker.served.clone();
                lost.remove_all(&worker.wanted);
                worker.served.remove_all(&lost);
                if let (Habit::HasSlowJob | Habit::HasHungJob, Some(slot)) = (habit, lost.iter().next()) {
                    worker.busy.push(([slot].into_iter().collect(), now));
                }
            }
            if hears || worker.busy.len() < busy_count {
                due.push(*number);
            }
        }
        for number in due {
            self.acquire(number);
        }
    }

    fn acquire(&mut self, new: ServerNumber) {
        let mut gained = self.running[&new].wanted.clone();
        gained.remove_all(&self.running[&new].list_working());
        for (old, other) in &self.running {
            let jobs = other.busy.iter().map(|(slots, since)| (slots, Some(since.elapsed())));
            for (slots, waited) in jobs.chain([(&other.served, None)]) {
                let slots = slots.intersection(&gained);
                if !slots.is_empty() {
                    self.collisions.push(Collision { new, old: *old, slots, waited });
                }
            }
        }
        self.running.get_mut(&new).expect("the worker runs").served.insert_all(&gained);
    }
}

fn list_wanted(topology: &Topology, number: ServerNumber) -> SlotSet {
    let own = topology.shards.iter().find(|shard| find_number(&shard.primary.host) == Some(number));
    let mut wanted = own.map(|shard| shard.ranges.clone()).unwrap_or_default();
    topology.releasing.iter().for_each(|entry| wanted.remove_all(&entry.ranges));
    wanted
}
