//! Polls the nodes of a Redis cluster from the Raft leader, to notice what changes without slotkeeper.
//!
//! A background task on the leader calls [`Observer::observe`] periodically, which takes these steps:
//!
//! 1. If the cluster has been quiet, make a cheap *poll* of each node's status, and stop if nothing has changed.
//! 2. Otherwise, make a *survey*, which also reads each node's *view* of the cluster from `CLUSTER NODES`.
//! 3. Compare the survey with the topology, and log the drift that lasts. Keep the list of all faults as a `Checkup`,
//!    from which the module `healing` proposes repair plans.
//! 4. Commit what Redis has changed by itself: failovers, lasting moves of replicas to other shards, and new addresses.
//!
//! All other drift is only reported, and ending it needs a repair plan. The results are kept in [`Observed`].

use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, FindingCode, Topology};
use slotkeeper_driver::drift;
use slotkeeper_driver::nodes::{Depth, Survey};
use tracing::{info, warn};

use super::observed::Observed;
use super::status::PollChange;
use super::{key_counts, relocation};
use crate::controller::expected::{expected_changes_between, is_progressing, remove_planned_drift};
use crate::controller::healing::checkup::Checkup;
use crate::controller::{Caller, Cluster, ControlError, Failover, Observer, Op, ReplicaMigration};
use crate::raft::off_thread;

impl<'a> Observer<'a> {
    /// Returns what this member has observed as the leader.
    #[must_use]
    pub const fn observed(self) -> &'a Observed {
        self.observed
    }

    /// Polls all nodes of a cluster once, logs any drift, and commits the failovers and address changes that it
    /// finds. Commits succeed only while this member is the leader in `term`.
    ///
    /// # Errors
    /// Fails if a change cannot be committed because the group is unavailable.
    pub async fn observe(self, term: u64, cluster: &ClusterName) -> Result<(), ControlError> {
        let Ok(before) = self.controller.cluster(cluster) else { return Ok(()) };
        let polled = before.topology();
        let inspector = if polled.shards.is_empty() { None } else { self.controller.nodes().inspector(before.driver) };
        let Some(inspector) = inspector else {
            // Clear drift from before the cluster was emptied or changed its driver.
            self.observed.retain(|known| known != cluster);
            return Ok(());
        };
        let is_quiet = self.observed.begin_poll(&before);
        if is_quiet {
            let poll = inspector.nodes().survey(&polled, Depth::Status).await;
            // A rollout changes the views all the time. Then only a new condition or role of a node calls for a survey.
            let tolerated = if is_progressing(&before) { PollChange::View } else { PollChange::Nothing };
            let needs_survey = self.record_statuses(cluster, &polled, &poll) > tolerated;
            if !needs_survey {
                return self.record_key_counts(term, &before, &polled, &poll).await;
            }
        }
        let survey = inspector.nodes().survey(&polled, Depth::Views).await;
        self.record_statuses(cluster, &polled, &survey);
        self.record_key_counts(term, &before, &polled, &survey).await?;

        // A rollout may have changed the topology during the survey, and that must not count as drift.
        let Ok(after) = self.controller.cluster(cluster) else { return Ok(()) };
        let topology = after.topology();
        // These are the slots and nodes that a rollout is changing, or has changed between `before` and `after`.
        let expected_changes = expected_changes_between(&before, &after);
        let current = Arc::clone(&after);
        let compared = off_thread(move || {
            // `drift` has the differences from the topology, and `problems` also has the unhealthy nodes.
            let mut drift = drift::drift(&topology, &survey, &expected_changes);
            let mut problems = drift.clone();
            problems.extend(drift::unhealthy_nodes(&topology, &survey, &expected_changes, &drift));
            // Whether a replica is spare depends on the health of the others, which only `problems` shows.
            remove_planned_drift(&current, &mut problems);
            drift.retain(|item| problems.contains(item));
            let checkup = Checkup::of_survey(&current, &topology, &survey, &problems);
            let failovers = drift::failovers(&topology, &survey, &expected_changes);
            let migrations = drift::replica_migrations(&topology, &survey, &expected_changes);
            (drift, checkup, failovers, migrations, survey)
        });
        // `off_thread` fails only if its task is cancelled at shutdown, so the error can be ignored.
        let Ok((drift, checkup, failovers, migrations, survey)) = compared.await else { return Ok(()) };
        self.observed.record_survey(&before, &drift, checkup);

        self.record_failovers(term, cluster, failovers).await?;
        self.record_migrations(term, cluster, migrations).await?;
        // A stale address means that some peers still look for a node at an address that it has left. A repair plan
        // normally ends that, but it cannot start during a rollout, so the leader then reconnects the nodes itself.
        if drift.iter().any(|drift| drift.code() == FindingCode::StaleAddress)
            && let Err(error) =
                relocation::reconnect_during_rollout(self.controller, term, &inspector, &after, &survey).await
        {
            warn!(%cluster, %error, "could not reconnect the nodes; retrying");
        }
        relocation::follow_addresses(self.controller, term, inspector.nodes(), &before, survey).await
    }

    async fn record_key_counts(
        self,
        term: u64,
        cluster: &Cluster,
        polled: &Topology,
        poll: &Survey,
    ) -> Result<(), ControlError> {
        let counts = key_counts::list_changes(cluster, polled, poll);
        if counts.is_empty() {
            return Ok(());
        }
        self.submit(term, Op::ObserveKeys { cluster: cluster.name.clone(), counts }).await
    }

    /// Commits each failover separately. One may be rejected because it conflicts with a running rollout action, and
    /// that must not delay the others.
    async fn record_failovers(
        self,
        term: u64,
        cluster: &ClusterName,
        failovers: Vec<drift::ObservedFailover>,
    ) -> Result<(), ControlError> {
        for drift::ObservedFailover { shard, from, to } in failovers {
            let failover = Failover { shard: shard.clone(), from: from.clone(), to: to.clone() };
            match self.submit(term, Op::Observe { cluster: cluster.clone(), failovers: vec![failover] }).await {
                Ok(()) => info!(%cluster, %shard, %from, %to, "recorded failover"),
                Err(ControlError::Rejected(reason)) => {
                    warn!(%cluster, %shard, %reason, "could not record failover; retrying");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Commits that Redis has moved replicas to other shards (`cluster-allow-replica-migration`). `found` has only the
    /// moves that no repair can undo: the replica was promoted in its new shard, or replicas have swapped shards.
    async fn record_migrations(
        self,
        term: u64,
        cluster: &ClusterName,
        found: Vec<drift::ObservedMigration>,
    ) -> Result<(), ControlError> {
        if found.is_empty() {
            return Ok(());
        }
        let mut migrations = Vec::new();
        for drift::ObservedMigration { node, from, to } in found {
            migrations.push(ReplicaMigration { node, from, to });
        }
        let replicas = migrations.len();
        match self.submit(term, Op::ObserveMigrations { cluster: cluster.clone(), migrations }).await {
            Ok(()) => info!(%cluster, replicas, "recorded replica migration"),
            Err(ControlError::Rejected(reason)) => {
                warn!(%cluster, %reason, "could not record replica migration; retrying");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Commits `op`, unless `term` has ended.
    async fn submit(self, term: u64, op: Op) -> Result<(), ControlError> {
        let op = Op::InTerm { term, what: Box::new(op) };
        self.controller.submit_in(term, &Caller::system("observer"), op).await.map(drop)
    }

    /// Stores each node's status from a poll or a survey, and returns the most significant change since the last one.
    fn record_statuses(self, cluster: &ClusterName, topology: &Topology, poll: &Survey) -> PollChange {
        let now = self.controller.now();
        let Ok(current) = self.controller.cluster(cluster) else { return PollChange::Nothing };
        self.observed.record_statuses(&current, topology, poll, now)
    }
}
