//! Starts and stops the jobs that copy values between the servers of one cache, and commits their results.
//!
//! The leader runs one `Supervisor` for each cache that has such work. Every 100 ms, it compares its jobs with the work
//! that the replicated state asks for. A `Subject` identifies a piece of work, and is one of these:
//!
//! - A move sends the values of slots from their previous owner to the new one, during their overlap.
//! - For stranded slots, the only work is to commit a warning.
//! - A fill serves a replica that is new or has restarted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use slotkeeper_client::Routes;
use slotkeeper_core::domain::{ClusterId, ClusterName, Migrated, Rollout};
use slotkeeper_driver::StopMode;
use slotkeeper_driver::cache::{Remainder, ValueError, ValueJob};
use slotkeeper_driver::health::Prober;
use slotkeeper_driver::redis::ByteRateLimiter;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::handle::{JobHandle, JobResult, merge_move_ends};
use super::job::{JobRunner, LEARNING_TIME};
use super::work::{Subject, Work, describe_stranding, list_work};
use crate::controller::{Caller, Cluster, ControlError, Controller, Op};

const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two commits while jobs run. Each end of an overlap publishes a topology, so the jobs that end
/// within this time share one.
const COMMIT_INTERVAL: Duration = Duration::from_secs(2);
/// Limits the leader's memory and the load on the targets.
const CONCURRENT_JOBS_MAX: usize = 4;

/// Runs on the leader for as long as one cache has work.
pub(super) struct Supervisor {
    controller: Controller,
    prober: Arc<dyn Prober>,
    /// Where a job keeps the keys that its scan has found.
    directory: PathBuf,
    id: ClusterId,
    name: ClusterName,
    /// The Raft term of this leader. Its commits count only in that term.
    term: u64,
    /// The current owner of each slot. The running jobs follow its changes.
    routes: watch::Sender<Arc<Routes>>,
    /// The limit on bytes per second, which all jobs share.
    limiter: Arc<ByteRateLimiter>,
    /// One permit for each job that may copy values at a time.
    permits: Arc<Semaphore>,
    /// When `start_jobs` first postponed each move because more slots were about to leave the same server.
    postponed_since: BTreeMap<Subject, Instant>,
    jobs: BTreeMap<Subject, JobHandle>,
    tasks: JoinSet<(Subject, JobResult)>,
    /// When the counts and results of the jobs were last committed.
    committed_at: Instant,
}

impl Supervisor {
    pub fn new(
        controller: Controller,
        prober: Arc<dyn Prober>,
        directory: &Path,
        cluster: &Cluster,
        term: u64,
    ) -> Self {
        Self {
            controller,
            prober,
            directory: directory.to_owned(),
            id: cluster.id.clone(),
            name: cluster.name.clone(),
            term,
            routes: watch::Sender::new(Arc::new(Routes::new(cluster.topology()))),
            limiter: Arc::default(),
            permits: Arc::new(Semaphore::new(CONCURRENT_JOBS_MAX)),
            postponed_since: BTreeMap::new(),
            jobs: BTreeMap::new(),
            tasks: JoinSet::new(),
            committed_at: Instant::now(),
        }
    }

    /// Runs until the cluster has no work left, or the future is dropped.
    pub async fn run(mut self) {
        // A new leader may not have applied all that its predecessor has committed.
        if self.controller.linearize().await.is_err() {
            return;
        }
        while let Some(cluster) = self.controller.cluster(&self.name).ok().filter(|cluster| cluster.id == self.id) {
            let work = list_work(&cluster);
            if work.is_empty() && self.jobs.is_empty() {
                return;
            }
            if self.routes.borrow().version() != cluster.version() {
                self.routes.send_replace(Arc::new(Routes::new(cluster.topology())));
            }
            self.stop_jobs(&cluster, &work);
            self.start_jobs(&cluster, &work);
            if let Err(error) = self.commit_results().await {
                warn!(cluster = %self.name, %error, "could not record the progress of the cache's values; retrying");
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Asks the jobs to stop whose work is gone or paused, or has held up an abort for too long. Each still returns a
    /// result, which `commit_results` handles.
    fn stop_jobs(&mut self, cluster: &Cluster, work: &BTreeMap<Subject, Work>) {
        let now = self.controller.now();
        for (subject, job) in &mut self.jobs {
            let work = work.get(subject);
            if work.and_then(Work::rollout).is_some_and(Rollout::is_aborting) {
                job.aborting_since.get_or_insert_with(Instant::now);
            }
            let is_wanted = work.is_some_and(|work| !work.is_paused(cluster, now));
            if !is_wanted || job.is_abort_overdue() {
                job.stop.request(StopMode::CancelTransfer);
            }
        }
    }

    /// Starts a job for each piece of work that has none and is not paused.
    fn start_jobs(&mut self, cluster: &Arc<Cluster>, work: &BTreeMap<Subject, Work>) {
        self.postponed_since.retain(|subject, _| work.contains_key(subject));
        for (subject, work) in work {
            if self.jobs.contains_key(subject) || work.is_paused(cluster, self.controller.now()) {
                continue;
            }
            let limits = work.record.as_ref().map_or(&cluster.policy.limits, |record| &record.plan.limits);
            let overlap = Duration::from_millis(limits.overlap_ms);
            // If more slots are about to leave this server, wait for them, so that one scan covers all. The wait is
            // limited, because their moves may themselves be waiting for these, or for a time window.
            let waited = self.postponed_since.entry(subject.clone()).or_insert_with(Instant::now).elapsed();
            if work.will_grow && waited < overlap {
                continue;
            }
            self.postponed_since.remove(subject);
            // A client with an outdated slot table can change a value on the previous owner while the job copies it.
            // The job therefore waits `LEARNING_TIME`, within which clients learn of the new owners, but no longer than
            // the overlap.
            let delay = overlap.min(LEARNING_TIME);
            self.start_job(cluster, subject.clone(), work, limits.bytes_per_second, delay);
        }
    }

    /// Starts the job for `subject`. A move first waits for `delay`, so that clients can learn of the new owners.
    fn start_job(
        &mut self,
        cluster: &Arc<Cluster>,
        subject: Subject,
        work: &Work,
        bytes_per_second: Option<u64>,
        delay: Duration,
    ) {
        let mut handle = JobHandle::new(work);
        let job = ValueJob {
            routes: self.routes.subscribe(),
            // The lease expires when no quorum confirms this leader, so that a deposed leader stops writing.
            lease: self.controller.rollouts().lease(self.term),
            stop: handle.stop.clone(),
            limiter: Arc::clone(&self.limiter),
            bytes_per_second,
            counters: Arc::clone(&handle.counters),
            directory: self.directory.clone(),
        };
        let runner = JobRunner {
            controller: self.controller.clone(),
            prober: Arc::clone(&self.prober),
            term: self.term,
            cluster: Arc::clone(cluster),
            job,
            permits: Arc::clone(&self.permits),
            outage: None,
        };
        let (key, slots) = (subject.clone(), work.slots.clone());
        match &subject {
            Subject::Move { source, .. } => {
                let source = cluster.nodes[&cluster.shards[source].value.primary].value.clone();
                info!(cluster = %self.name, %source, slots = slots.len(), "moving values");
                self.tasks.spawn(async move { (key, JobResult::Move(runner.move_values(source, slots, delay).await)) });
            }
            // The overlap has ended, so these values cannot move. The job has its result at once.
            Subject::Stranded { .. } => {
                let error = ValueError::Refused(describe_stranding(work));
                handle.result = Some(JobResult::Move(vec![Remainder { slots, error }]));
            }
            Subject::Fill { replica, primary, .. } => {
                let [primary, replica] = [primary, replica].map(|id| cluster.nodes[id].value.clone());
                info!(cluster = %self.name, %primary, %replica, "filling replica");
                self.tasks.spawn(async move { (key, JobResult::Fill(runner.fill(primary, replica).await)) });
            }
        }
        self.jobs.insert(subject, handle);
    }

    /// Commits the counts and the results of the jobs, if they are due. After an error, a job keeps its handle and its
    /// result, so a later round tries again.
    async fn commit_results(&mut self) -> Result<(), ControlError> {
        while let Some(ended) = self.tasks.try_join_next() {
            let (subject, result) = ended.expect("a job does not panic");
            self.jobs.get_mut(&subject).expect("a job keeps its handle until it has ended").result = Some(result);
        }
        if !self.tasks.is_empty() && self.committed_at.elapsed() < COMMIT_INTERVAL {
            return Ok(());
        }
        self.committed_at = Instant::now();
        // The counts come first, because a result can end the rollout.
        let subjects: Vec<Subject> = self.jobs.keys().cloned().collect();
        for subject in &subjects {
            self.commit_count(subject).await?;
        }
        let routes = Arc::clone(&self.routes.borrow());
        let mut ops = Vec::new();
        for (subject, job) in &self.jobs {
            if job.result.is_some() {
                ops.extend(job.list_result_ops(subject, &self.name, &routes));
            }
        }
        for op in merge_move_ends(ops) {
            self.submit(op).await?;
        }
        self.jobs.retain(|_, job| job.result.is_none());
        Ok(())
    }

    /// Adds the values that a job has moved since the last call to its rollout's total and to the metrics.
    async fn commit_count(&mut self, subject: &Subject) -> Result<(), ControlError> {
        let job = &self.jobs[subject];
        let keys = job.counters.keys.load(Ordering::Relaxed);
        let bytes = job.counters.bytes.load(Ordering::Relaxed);
        let added = Migrated { keys: keys - job.committed.keys, bytes: bytes - job.committed.bytes };
        let cluster = self.controller.cluster(&self.name)?;
        let rollout = job.plan.as_ref().and_then(|plan| cluster.plans.get(plan)?.rollout.as_ref());
        if added.keys > 0
            && let Some(rollout) = rollout
        {
            let total =
                Migrated { keys: rollout.migrated.keys + added.keys, bytes: rollout.migrated.bytes + added.bytes };
            self.submit(Op::SetMigrated { cluster: self.name.clone(), plan: rollout.plan.clone(), total }).await?;
        }
        let metrics = self.controller.counters().migration(&self.name);
        metrics.keys.fetch_add(added.keys, Ordering::Relaxed);
        metrics.bytes.fetch_add(added.bytes, Ordering::Relaxed);
        self.jobs.get_mut(subject).expect("the job exists").committed = Migrated { keys, bytes };
        Ok(())
    }

    /// Commits `op` in this term. A rejection means that the rollout has ended, which leaves nothing to record.
    async fn submit(&self, op: Op) -> Result<(), ControlError> {
        let op = Op::InTerm { term: self.term, what: Box::new(op) };
        match self.controller.submit_in(self.term, &Caller::system("executor"), op).await {
            Ok(_) | Err(ControlError::Rejected(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
