//! Runs one job that copies values between the servers of a cache.
//!
//! A task on the leader (`supervisor`) spawns one `JobRunner` for each move or fill, and commits its result. The
//! `cache` module of the driver crate does the copying, and this file surrounds each attempt with these steps:
//!
//! 1. Wait until all clients know the current topology.
//! 2. Wait for a permit, which limits the number of concurrent jobs.
//! 3. Check that the source replies, and belongs to no other cluster.
//! 4. Copy the values. If a server is unavailable, try again until no value has moved for `OUTAGE_MAX`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use slotkeeper_core::domain::{Address, Node, SlotSet};
use slotkeeper_driver::cache::{Remainder, ValueError, ValueJob, ValueMover};
use slotkeeper_driver::health::{ProbeError, Prober, contains_server};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::controller::{Cluster, Controller, STALL_MS_MAX, record_processes};

/// A client learns a new topology within this time, even if its controller is cut off from the leader. Until then, it
/// can write to the old server only, which would leave the job's copy outdated. See "Staleness" in
/// `docs/reference/cache-protocol.md`.
pub(super) const LEARNING_TIME: Duration = Duration::from_secs(12);
/// A job gives up if no value has moved in this time since its first failure. It outlasts the stall of a source whose
/// overlap goes on.
const OUTAGE_MAX: Duration = Duration::from_millis(STALL_MS_MAX + 10_000);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One job with all that it needs.
pub(super) struct JobRunner {
    pub controller: Controller,
    pub prober: Arc<dyn Prober>,
    /// The Raft term of this leader.
    pub term: u64,
    /// The cluster when the job was started.
    pub cluster: Arc<Cluster>,
    /// What the driver needs: the current slot owners (`routes`), the stop signal, the byte limit and the counters.
    pub job: ValueJob,
    /// Limits the concurrent jobs, and thereby the leader's memory and the load on the targets.
    pub permits: Arc<Semaphore>,
    /// The time of the first failure in the present series, and the number of values that had moved by then.
    pub outage: Option<(Instant, u64)>,
}

impl JobRunner {
    /// Moves the values of `slots` from `source`. First waits for `delay`, in which the clients learn the new owners.
    /// Returns the slots whose values may still be on the source, grouped by the error that left them there.
    pub async fn move_values(mut self, source: Node, slots: SlotSet, delay: Duration) -> Vec<Remainder> {
        let remainders = self.move_with_retries(&source, slots.clone(), delay).await;
        if !self.job.stop.is_requested() {
            self.notice_restarts(&source, &slots).await;
        }
        remainders
    }

    /// Records the processes of the source and the targets. The rollout warns of a restart only until the move has
    /// ended, and the next health check may come after that.
    async fn notice_restarts(&self, source: &Node, slots: &SlotSet) {
        let routes = Arc::clone(&self.job.routes.borrow());
        let mut servers = BTreeMap::from([(&source.id, source)]);
        for owner in slots.iter().filter_map(|slot| routes.node(slot)) {
            servers.insert(&owner.id, owner.as_ref());
        }
        let servers = servers.into_values().cloned().collect();
        // After a failure, the health checks still record the restart.
        _ = record_processes(&self.controller, self.prober.as_ref(), &self.cluster.name, self.term, servers).await;
    }

    /// Repeats the move for the slots whose server was unavailable. Returns the slots that it has given up, and why.
    /// Each attempt returns *remainders*: the slots that it could not complete, grouped by error.
    async fn move_with_retries(&mut self, source: &Node, mut slots: SlotSet, mut delay: Duration) -> Vec<Remainder> {
        let mut given_up = Vec::new();
        while !slots.is_empty() {
            let began_at = Instant::now();
            let remainders = self.try_move(source, &slots, delay).await;
            let may_retry = self.may_retry(began_at);
            slots = SlotSet::new();
            for remainder in remainders {
                if may_retry && matches!(remainder.error, ValueError::Unavailable(_)) {
                    slots = slots.iter().chain(remainder.slots.iter()).collect();
                } else {
                    given_up.push(remainder);
                }
            }
            delay = RETRY_INTERVAL;
        }
        given_up
    }

    /// Makes one attempt after `delay`. If it fails before the copying begins, all `slots` remain.
    async fn try_move(&self, source: &Node, slots: &SlotSet, delay: Duration) -> Vec<Remainder> {
        let attempt = async {
            self.sleep(delay).await?;
            let _permit = self.permits.acquire().await;
            let access = self.find_access(source).await?;
            // This ends the overlap of a source that has restarted, for which the driver would only fail again.
            self.notice_restarts(source, &SlotSet::new()).await;
            Ok(access.move_values(&self.job, &Address::from(source), slots).await)
        };
        attempt.await.unwrap_or_else(|error| vec![Remainder { slots: slots.clone(), error }])
    }

    /// Fills `replica`. Returns a description of the few values that it had to leave out.
    pub async fn fill(mut self, primary: Node, replica: Node) -> Result<Option<String>, ValueError> {
        loop {
            let began_at = Instant::now();
            match self.try_fill(&primary, &replica).await {
                Err(ValueError::Unavailable(_)) if self.may_retry(began_at) => {}
                result => return result,
            }
        }
    }

    async fn try_fill(&self, primary: &Node, replica: &Node) -> Result<Option<String>, ValueError> {
        // Clients must know the replica before the copying begins, so that they write to it too.
        //
        // A retry waits just as long, for another reason. The driver first stores each value with a short TTL, and then
        // checks it against the primary. A failed attempt leaves unchecked values behind, which must have expired.
        self.sleep(LEARNING_TIME).await?;
        let _permit = self.permits.acquire().await;
        let access = self.find_access(primary).await?;
        access.fill_replica(&self.job, &Address::from(primary), &Address::from(replica)).await
    }

    /// Sleeps, but fails as soon as the job is asked to stop.
    async fn sleep(&self, duration: Duration) -> Result<(), ValueError> {
        match timeout(duration, self.job.stop.wait()).await {
            Ok(()) => Err(ValueError::Stopped),
            Err(_) => Ok(()),
        }
    }

    /// Notes a failed attempt, and returns whether another one is worthwhile.
    fn may_retry(&mut self, attempt_began_at: Instant) -> bool {
        let moved = self.job.counters.keys.load(Ordering::Relaxed);
        // If values have moved since the failures began, this failure begins a new outage.
        self.outage.take_if(|(_, moved_before)| *moved_before < moved);
        let (since, _) = self.outage.get_or_insert_with(|| (Instant::now(), moved));
        attempt_began_at.saturating_duration_since(*since) < OUTAGE_MAX
    }

    /// Returns how to reach the servers, if the job may read the values on `source`.
    async fn find_access(&self, source: &Node) -> Result<Box<dyn ValueMover>, ValueError> {
        let policy = &self.cluster.policy.health;
        // Callers retry only `Unavailable`. An inconclusive probe means a wrong setting, such as a password, which a
        // retry does not fix.
        let describe = |error: ProbeError| match error {
            ProbeError::Inconclusive(reason) => ValueError::Refused(format!("{source} cannot be used: {reason}")),
            failure => ValueError::Unavailable(format!("{source} fails its probe: {failure}")),
        };
        // Clients store the key `user` as `7:user`, where 7 is a number that rises when the slot gets a new owner. A
        // scan has only that prefix to recognize the keys of its cluster. Two clusters can use the same numbers, so on
        // a shared server it could take the other one's values.
        let mut clusters = self.controller.clusters();
        clusters.retain(|other| other.id != self.cluster.id && other.driver.capabilities().caches_values);
        let others: Vec<&Node> =
            clusters.iter().flat_map(|other| other.nodes.values()).map(|node| &node.value).collect();
        if !others.is_empty()
            && contains_server(policy, &others, source.host.as_str(), source.port).await.map_err(describe)?
        {
            return Err(ValueError::Refused(format!("{source} also belongs to another cluster")));
        }
        self.prober.find_access(policy, source).await.map_err(describe)
    }
}
