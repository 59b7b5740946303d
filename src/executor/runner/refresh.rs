//! Brings the runner's knowledge up to date before each step of a rollout.
//!
//! The runner has three sources: the replicated state, the reports of the running driver calls (`self.progress`), and
//! its own notes (`LocalProgress`), from which the scheduler chooses the next step.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{Migrated, NodeId, Rollout};
use slotkeeper_driver::{Driver, ProgressReporter};
use tracing::info;

use super::state::{REJOIN_MS, RolloutRunner};
use crate::controller::{Cluster, PlanRecord};
use crate::executor::backoff::AutomaticBackoff;
use crate::executor::claims::ReplicatedClaims;
use crate::executor::movers::IdleTimer;
use crate::executor::readers::ReaderWatch;
use crate::executor::scheduler::{LocalProgress, request_stops, surveys_max};
use crate::executor::values;

impl RolloutRunner {
    /// Forgets what the runner knows about the previous rollout. Returns the initial progress of the new one.
    pub(super) fn switch_to(&mut self, record: &PlanRecord) -> LocalProgress {
        info!(cluster = %self.cluster, plan = %record.plan.id, term = self.term, "executing rollout");
        self.plan = Some(record.plan.id.clone());
        self.idle = IdleTimer::default();
        self.progress = self.create_reporter(record);
        self.readers = ReaderWatch::default();
        let mut local = LocalProgress::new(self.now_ms());
        local.automatic_backoff = self.load_limits.map(AutomaticBackoff::new);
        local
    }

    /// Creates the object through which the driver's calls report their progress, starting from the committed count.
    fn create_reporter(&self, record: &PlanRecord) -> ProgressReporter {
        let mut migrated = record.rollout.as_ref().map(Rollout::total_migrated).unwrap_or_default();
        // The byte count can be missing although keys have moved, if a leader has failed before it committed its count.
        // The bytes of uncounted keys are estimated from the mean size of the counted ones. Keys without any bytes
        // would distort that mean, so the count then starts from zero.
        if migrated.bytes == 0 {
            migrated = Migrated::default();
        }
        // Through `claims`, the driver commits which slots a target is about to take. A failover of the source can take
        // such slots back, and the target then deletes their keys. The servers keep no trace of that, so only this
        // record lets a leader notice the loss.
        let claims = ReplicatedClaims {
            controller: self.controller.clone(),
            cluster: self.cluster.clone(),
            plan: record.plan.id.clone(),
            term: self.term,
        };
        ProgressReporter::new(self.controller.counters().migration(&self.cluster), migrated, Box::new(claims))
    }

    /// Passes the node addresses to the driver. A node whose address has changed needs time to find its peers again, so
    /// for the next `REJOIN_MS`, failures do not count against the retry limits.
    pub(super) fn update_addresses(&mut self, cluster: &Arc<Cluster>, driver: &dyn Driver, local: &mut LocalProgress) {
        // `is_same` compares pointers, so this is cheap in the usual case that no node has changed.
        if self.addresses.as_ref().is_some_and(|previous| previous.nodes.is_same(&cluster.nodes)) {
            return;
        }
        driver.set_addresses(&self.cluster, &cluster.planned_topology());
        // The first call has no earlier addresses to compare with.
        let Some(previous) = self.addresses.replace(Arc::clone(cluster)) else { return };
        let mut remaining_nodes =
            previous.nodes.values().map(|old| &old.value).filter(|old| cluster.nodes.contains_key(&old.id));
        // A node that still exists has moved if it is no longer the one at its former address.
        let has_address_changed = remaining_nodes.any(|old| cluster.nodes.at(&old.host, old.port) != Some(&old.id));
        if has_address_changed {
            self.rejoin_until_ms = self.now_ms() + REJOIN_MS;
            // The earlier attempts may have failed because of the old address, so retry them at once.
            local.retries.clear();
            local.incomplete.clear();
        }
    }

    /// Passes the replicated state to `local` and to the running actions, and their reports to `local`.
    pub(super) fn update_progress(&self, cluster: &Cluster, record: &PlanRecord, local: &mut LocalProgress) {
        local.windows = cluster.find_windows(record);
        local.must_yield = cluster.must_yield();
        local.yields_to_repair = cluster.yields_to_repair();
        let yields_to_outage = cluster.yields_to_outage();
        // An action that waits for its retry can make way only in its next attempt.
        if yields_to_outage && !local.yields_to_outage {
            local.retries.clear();
        }
        local.yields_to_outage = yields_to_outage;
        if let Some(rollout) = &record.rollout {
            self.follow_rollout(record, rollout, local);
        }
        // A running call may be waiting for an acknowledgement, such as that of the loss of a node.
        self.progress.set_acks(&cluster.list_acks(record));
        // The reports are read after the results were recorded and before the next step is chosen, so that the
        // scheduler never sees an action's result without its reports.
        local.action_wait = self.progress.wait_cause();
        local.warning = self.progress.pending_warning();
        local.data_loss = self.progress.pending_data_loss();
        local.surveys_max = surveys_max(cluster.shards.len(), cluster.nodes.len());
        local.followed_primaries = list_followed_primaries(cluster, record);
        if cluster.driver.capabilities().caches_values {
            // Make promotions and the end of the rollout wait for the jobs that copy values. This must follow the
            // assignment of `local.action_wait` above, because it adds its own reason only if the driver has none.
            values::hold_for_values(cluster, record, local);
        }
    }

    /// Adapts `local` and the running driver calls to the replicated `rollout`.
    fn follow_rollout(&self, record: &PlanRecord, rollout: &Rollout, local: &mut LocalProgress) {
        // This drops outdated timers, which `request_stops` reads, so it comes first.
        local.observe(record.state(), rollout, self.now_ms(), self.controller.now());
        request_stops(record, rollout, local, self.now_ms(), self.controller.now());
        if !rollout.is_ending() {
            return;
        }
        // Tell the driver calls that began before the abort or the rollback.
        self.progress.mark_ending();
        // During an abort or a rollback, the scheduler clears only the cause in `last_block`. One that a former leader
        // or `fence` has committed would stay forever, so treat it as this runner's own. While commits fail, the cause
        // may be `CommitRejected`, which the operator must keep seeing.
        let are_commits_failing = self.commit_failures > 0;
        if local.last_block.is_none() && !are_commits_failing {
            local.last_block.clone_from(&rollout.cause);
        }
    }
}

/// Returns the nodes that the plan removes, but that are now primaries with replicas, for example after a failover. A
/// primary cannot leave before its replicas, so the scheduler removes these nodes last.
fn list_followed_primaries(cluster: &Cluster, record: &PlanRecord) -> BTreeSet<NodeId> {
    let has_replicas = |node: &&NodeId| {
        cluster.shard_of(node).is_some_and(|shard| shard.value.primary == **node && !shard.value.replicas.is_empty())
    };
    record.plan.body.removed_nodes().filter(has_replicas).cloned().collect()
}
