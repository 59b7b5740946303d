//! Polls the nodes of a Redis cluster from the Raft leader, to notice what changes without slotkeeper.
//!
//! A background task on the leader calls [`Observer::observe`] periodically, which takes these steps:
//!
//! 1. If the cluster has been quiet, make a cheap *poll* of each node's status, and stop if nothing has changed.
//! 2. Otherwise, make a survey, which also reads each node's view. Only the views show drift.
//! 3. Compare the survey with the topology, and log the drift that lasts. Keep the list of all faults as a `Checkup`,
//!    from which the module `healing` proposes repair plans.
//! 4. Commit what Redis has changed by itself: failovers, lasting moves of replicas to other shards, and new addresses.
//!
//! All other drift is only reported, and ending it needs a repair plan. The results are kept in [`Observed`].
//!
//! Step 1 needs a *quiet* cluster: its last survey found the same drift as the one before, and no failover or new
//! address to record. The leader also records the key counts of the polls, from which it later detects a loss of data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use slotkeeper_core::domain::{
    ClusterName, Drift, FindingCode, Instant, Node, NodeFacts, NodeId, Rejection, ShardId, Topology, TopologyShard,
    Version,
};
use slotkeeper_driver::nodes::{Depth, Survey};
use slotkeeper_driver::{LeaseGuard, NodeAdmin, drift};
use tracing::{info, warn};

use super::status::{ClusterStatus, PollChange, StatusTracker, TimedLoad};
use super::survey::NodeInspector;
use crate::controller::events::DriftCounts;
use crate::controller::healing::checkup::Checkup;
use crate::controller::look::Look;
use crate::controller::redis::expected_drift::{expected_changes_between, is_progressing, remove_planned_drift};
use crate::controller::{Caller, Cluster, ControlError, Controller, Failover, Observer, Op, ReplicaMigration};
use crate::raft::off_thread;
use crate::state::{KeyCount, ObservedAddress};

/// While nothing changes, only one in `nodes / NODES_PER_SKIPPED_POLL` polls is a survey, because the total size of the
/// views grows quadratically. That is every poll below 16 nodes, and every tenth poll with 80 nodes.
const NODES_PER_SKIPPED_POLL: usize = 8;

/// Even in a large and quiet cluster, at least one in this many polls is a survey.
const POLLS_PER_SURVEY_MAX: usize = 15;

/// Drift counts as lasting once this many consecutive surveys have found it.
const SURVEYS_TO_CONFIRM: u64 = 2;

/// One poll discards at most this many surveys, so that a leader which stalls all the time still sees an outage.
const PAUSED_SURVEYS_MAX: usize = 3;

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
        let inspector = if polled.shards.is_empty() { None } else { self.controller.nodes().find_inspector(&before) };
        let Some(inspector) = inspector else {
            // Clear drift from before the cluster was emptied or changed its driver.
            self.observed.retain(|known| known != cluster);
            return Ok(());
        };
        let is_quiet = self.observed.begin_poll(&before);
        if is_quiet {
            let poll = survey_awake(inspector.nodes(), &polled, Depth::Status).await;
            // A rollout changes the views all the time. Then only a new condition or role of a node calls for a survey.
            let tolerated = if is_progressing(&before) { PollChange::View } else { PollChange::Nothing };
            let needs_survey = self.record_statuses(cluster, &polled, &poll) > tolerated;
            if !needs_survey {
                return self.record_key_counts(term, &before, &polled, &poll).await;
            }
        }
        let survey = survey_awake(inspector.nodes(), &polled, Depth::Views).await;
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
            let is_at_rest = !current.has_rollout() && !current.plans.values().any(|record| record.awaits_verdict());
            let migrations = drift::replica_migrations(&topology, &survey, &expected_changes, is_at_rest);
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
            && let Err(error) = reconnect_during_rollout(self.controller, term, &inspector, &after, &survey).await
        {
            warn!(%cluster, %error, "could not reconnect the nodes; retrying");
        }
        follow_addresses(self.controller, term, inspector.nodes(), &before, survey).await
    }

    async fn record_key_counts(
        self,
        term: u64,
        cluster: &Cluster,
        polled: &Topology,
        poll: &Survey,
    ) -> Result<(), ControlError> {
        let counts = list_changes(cluster, polled, poll);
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
    /// moves that no repair can undo.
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

/// Surveys the nodes, and does so again if a pause of this process may be why one of them has not replied.
async fn survey_awake(nodes: &dyn NodeAdmin, topology: &Topology, depth: Depth) -> Survey {
    for _ in 0..PAUSED_SURVEYS_MAX {
        let (look, survey) = Look::take(nodes.survey(topology, depth)).await;
        if !look.was_paused || survey.unreachable().is_empty() {
            return survey;
        }
    }
    nodes.survey(topology, depth).await
}

/// What this member has observed in each cluster as the leader. It is kept only in memory, and decides how much the
/// next poll must read.
#[derive(Debug, Default)]
pub struct Observed(Mutex<BTreeMap<ClusterName, ClusterTracker>>);

impl Observed {
    /// Returns the node statuses of a cluster, and the drift that two consecutive surveys have found.
    #[must_use]
    pub fn status(&self, cluster: &ClusterName) -> ClusterStatus {
        match self.0.lock().get(cluster) {
            Some(tracker) => tracker.statuses.status(tracker.drift_counts()),
            None => StatusTracker::default().status(BTreeMap::new()),
        }
    }

    pub(super) fn history(&self, cluster: &ClusterName, node: Option<&NodeId>) -> Vec<TimedLoad> {
        self.0.lock().get(cluster).map(|tracker| tracker.statuses.history(node)).unwrap_or_default()
    }

    /// Returns what the last survey has found, or `None` if this leader has made none.
    pub(in crate::controller) fn checkup(&self, cluster: &ClusterName) -> Option<Arc<Checkup>> {
        self.0.lock().get(cluster)?.checkup.clone()
    }

    /// Counts a poll, and returns whether it may read only the statuses and leave out the views.
    fn begin_poll(&self, cluster: &Cluster) -> bool {
        let mut observed = self.0.lock();
        let tracker = observed.entry(cluster.name.clone()).or_default();
        tracker.polls_since_survey += 1;
        let polls_per_survey = (cluster.nodes.len() / NODES_PER_SKIPPED_POLL).min(POLLS_PER_SURVEY_MAX);
        // A new topology version calls for a survey. The exception is a rollout that runs without an obstacle: it makes
        // new versions all the time, and checks the views itself.
        let is_quiet =
            tracker.quiet_version.is_some_and(|version| version == cluster.version() || is_progressing(cluster));
        is_quiet && tracker.polls_since_survey < polls_per_survey
    }

    /// Discards what is known about every cluster for which `keep` returns false.
    pub fn retain(&self, keep: impl Fn(&ClusterName) -> bool) {
        self.0.lock().retain(|cluster, _| keep(cluster));
    }

    /// Stores the result of a survey of `polled`, and decides whether the next polls may leave out the views.
    fn record_survey(&self, polled: &Cluster, drift: &[Drift], checkup: Checkup) {
        let mut observed = self.0.lock();
        let tracker = observed.entry(polled.name.clone()).or_default();
        let current: BTreeSet<DriftKey> = drift.iter().map(drift_key).collect();
        tracker.log_drift_changes(&polled.name, drift, &current);

        // The leader ends these kinds of drift itself, and needs the views for that.
        let needs_leader =
            drift.iter().any(|drift| matches!(drift.code(), FindingCode::Failover | FindingCode::StaleAddress));
        // While a rollout moves slots, disagreements about their owners come and go, and do not count as a change.
        let mut differences = tracker.last_drift.symmetric_difference(&current);
        let is_unchanged = differences.all(|(code, ..)| *code == FindingCode::Disagreement && is_progressing(polled));
        let is_quiet = tracker.surveys > 0 && is_unchanged && !needs_leader;

        tracker.quiet_version = if is_quiet { Some(polled.version()) } else { None };
        tracker.polls_since_survey = 0;
        tracker.last_drift = current;
        tracker.surveys += 1;
        tracker.checkup = Some(Arc::new(checkup));
    }

    /// Stores each node's status, and returns the most significant change since the last poll.
    fn record_statuses(&self, current: &Cluster, topology: &Topology, poll: &Survey, now: Instant) -> PollChange {
        self.0.lock().entry(current.name.clone()).or_default().statuses.record(current, topology, poll, now)
    }
}

/// Tracks one cluster across polls.
#[derive(Debug, Default)]
struct ClusterTracker {
    /// How many surveys this leader has made in its current Raft term.
    surveys: u64,
    /// The drift found by the last survey. Drift is reported only if the next survey finds it too, because it may just
    /// be gossip delay.
    last_drift: BTreeSet<DriftKey>,
    /// The drift that two consecutive surveys found and that has been logged, with its latest message.
    reported: BTreeMap<DriftKey, String>,
    /// The topology version of the last survey, if the cluster was quiet then. While it is `None`, every poll is a
    /// survey.
    quiet_version: Option<Version>,
    polls_since_survey: usize,
    statuses: StatusTracker,
    /// The faults that the last survey has found, for the module `healing`.
    checkup: Option<Arc<Checkup>>,
}

impl ClusterTracker {
    fn drift_counts(&self) -> BTreeMap<FindingCode, u64> {
        let mut counts = BTreeMap::new();
        for (kind, ..) in self.reported.keys() {
            *counts.entry(*kind).or_default() += 1;
        }
        counts
    }

    /// Logs the drift that has ended, and the drift that a second survey has now confirmed. `current` has the keys of
    /// `drift`.
    fn log_drift_changes(&mut self, cluster: &ClusterName, drift: &[Drift], current: &BTreeSet<DriftKey>) {
        self.reported.retain(|key, message| {
            let persists = current.contains(key);
            if !persists {
                info!(%cluster, kind = key.0.as_str(), was = message, "topology drift resolved");
            }
            persists
        });
        for item in drift {
            let key = drift_key(item);
            if !self.last_drift.contains(&key) {
                continue;
            }
            let is_new = self.reported.insert(key, item.to_string()).is_none();
            if is_new {
                let kind = item.code();
                warn!(%cluster, kind = kind.as_str(), detail = item.to_string(), hint = %item.remedy, "topology drift detected");
            }
        }
    }
}

/// Identifies a drift item across surveys, even if its message changes.
type DriftKey = (FindingCode, Option<ShardId>, Option<NodeId>);

fn drift_key(drift: &Drift) -> DriftKey {
    (drift.code(), drift.shard.clone(), drift.node.clone())
}

/// Counts the lasting drift of every cluster. Omits clusters that this leader has not surveyed twice yet, so that a
/// leader change does not look like the end of their drift.
pub(super) fn drift_counts(controller: &Controller) -> DriftCounts {
    let mut counts = DriftCounts::new();
    // A cluster that is never surveyed has no drift.
    for cluster in controller.clusters() {
        // `unjoined` nodes are recorded, but join only when their plan runs, so they are not polled.
        let has_joined_nodes = cluster.nodes.len() != cluster.unjoined.len();
        if controller.nodes().find_inspector(&cluster).is_none() || !has_joined_nodes {
            counts.insert(cluster.name.clone(), BTreeMap::new());
        }
    }
    let observed = controller.observer().observed().0.lock();
    let surveyed = observed.iter().filter(|(_, tracker)| tracker.surveys >= SURVEYS_TO_CONFIRM);
    counts.extend(surveyed.map(|(cluster, tracker)| (cluster.clone(), tracker.drift_counts())));
    counts
}

/// Returns the counts of `poll`, a poll of `topology`, that differ enough from those that `cluster` has.
///
/// A primary without persistence can restart before a failover, and its replicas then copy its empty data set. The
/// cluster looks healthy afterwards, so only the earlier count shows the loss.
fn list_changes(cluster: &Cluster, topology: &Topology, poll: &Survey) -> Vec<(ShardId, KeyCount)> {
    let mut changes = Vec::new();
    for shard in &topology.shards {
        let Some(primary) = poll.report(&shard.primary.id).map(|report| &report.facts) else { continue };
        let (Some(run_id), Some(keys)) = (primary.run_id.clone(), primary.keys) else { continue };
        // A server that is loading has not counted all its keys, and another member can have taken the address.
        let is_other_node =
            primary.id.as_ref().is_some_and(|id| *id != shard.primary.id && cluster.nodes.contains_key(id));
        if primary.outage().is_some() || primary.is_replica() || is_other_node {
            continue;
        }
        let count = KeyCount { run_id, keys };
        let is_due = match cluster.key_counts.get(&shard.id) {
            None => keys > 0,
            Some(recorded) if recorded.is_lost_in(&count) => !may_be_rescued(shard, primary, poll, recorded),
            Some(recorded) => recorded.is_outdated_by(&count),
        };
        if is_due {
            changes.push((shard.id.clone(), count));
        }
    }
    changes
}

/// Returns whether a replica still has the keys that the server at the primary's address lacks, and can take over.
fn may_be_rescued(shard: &TopologyShard, primary: &NodeFacts, poll: &Survey, recorded: &KeyCount) -> bool {
    // A primary that has kept its ID also keeps its slots, unless a failover was first.
    let has_kept_id = primary.id.as_ref() == Some(&shard.primary.id);
    for replica in shard.replicas.iter().filter_map(|node| poll.report(&node.id)) {
        let has_keys = replica.facts.keys.is_some_and(|keys| !recorded.are_missing_among(keys));
        if has_keys && !(has_kept_id && replica.facts.is_replica()) {
            return true;
        }
    }
    false
}

/// Commits the new address of each node that has moved according to `survey`, for example after its pod has restarted.
/// Queries each such node at its new address first, to confirm the move.
async fn follow_addresses(
    controller: &Controller,
    term: u64,
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    survey: Survey,
) -> Result<(), ControlError> {
    let topology = Arc::new(cluster.topology());
    let recorded = Arc::clone(&topology);
    let compared = off_thread(move || (drift::relocate(&recorded, &survey), survey));
    // `off_thread` fails only if its task is cancelled at shutdown, so the error can be ignored.
    let Ok((relocated, mut survey)) = compared.await else { return Ok(()) };
    // `relocated` is the topology with the addresses at which the peers now see the missing nodes. Only a node that
    // replies there with its own ID gets an update.
    if let Some(mut relocated) = relocated {
        controller.nodes().undo_untrusted_moves(cluster, &mut relocated);
        survey = nodes.survey(&relocated, Depth::Views).await;
    }
    let updates = off_thread(move || drift::address_updates(&topology, &survey)).await.unwrap_or_default();
    if updates.is_empty() {
        return Ok(());
    }
    let observed = |node: &Node| ObservedAddress {
        node: node.id.clone(),
        // The command is rejected if the node has changed since the survey, so it cannot overwrite an operator's edit.
        revision: cluster.nodes[&node.id].revision,
        address: node.into(),
        announced: node.announced.clone(),
    };
    let op = Op::ObserveAddresses { cluster: cluster.name.clone(), addresses: updates.iter().map(observed).collect() };
    controller.submit_in(term, &Caller::system("observer"), Op::InTerm { term, what: Box::new(op) }).await?;
    for node in updates {
        let published = node.client_address();
        info!(cluster = %cluster.name, node = %node.id, address = %node, %published, "recorded address change");
    }
    Ok(())
}

/// During a rollout, reconnects each node to the peers that no longer know its address. A repair plan normally does
/// this, but no plan can start during a rollout, and the rollout cannot end while its nodes are disconnected.
///
/// # Errors
/// Fails if a replica would then copy a primary that has lost all its keys. Only a reviewed repair may decide that.
async fn reconnect_during_rollout(
    controller: &Controller,
    term: u64,
    inspector: &NodeInspector,
    cluster: &Cluster,
    survey: &Survey,
) -> Result<(), ControlError> {
    // A rollout that was restored from a backup must not act until an operator resumes it.
    if cluster.active_plan().is_none_or(|record| record.state().is_restored()) {
        return Ok(());
    }
    let topology = cluster.topology();
    if let Some(replica) = drift::find_last_copy(&topology, survey) {
        let reason = format!("the primary of {replica} is empty, so that replica would delete any keys that it has");
        return Err(Rejection::conflict(reason).into());
    }
    // These commands change servers. Confirm that this member still leads, and cut off the connections of former
    // leaders.
    let guard = LeaseGuard { cluster: cluster.name.clone(), lease: controller.rollouts().lease(term) };
    guard.confirm().await?;
    inspector
        .driver()
        .fence(&cluster.name, &topology, &guard.lease)
        .await
        .map_err(|error| ControlError::NodeUnreachable(error.to_string()))?;
    for (node, peers) in drift::misaddressed(&topology, survey) {
        inspector.nodes().introduce(&guard, survey, node, &peers).await?;
        info!(cluster = %cluster.name, %node, peers = peers.len(), "sent a node's current address to its peers");
    }
    Ok(())
}
