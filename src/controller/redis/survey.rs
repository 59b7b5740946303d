//! Reads the live state of a Redis cluster's nodes for a request. Nothing here commits a command.
//!
//! The `Depth` of a survey says how much it reads, from the cheapest:
//!
//! - `Views`: each node's status and its `CLUSTER NODES`.
//! - `Full`: all facts, except for the stray keys.
//! - `ChangedKeys`: like `Keys`, but reuses the last count of a server on which it cannot have changed.
//! - `Keys`: also counts the stray keys, which costs each server thousands of commands.
//!
//! Besides some smaller queries, there are two kinds of survey:
//!
//! - For a plan, before it is proposed and again before it starts. The replies become the [`Observations`] from which
//!   the plan is made, with the facts that the planner's checks read.
//! - For a [`DriftReport`], when a user checks the cluster and after a rollout.
//!
//! A rollout may be at work meanwhile. The differences that it causes on purpose are [`ExpectedChanges`], and do not
//! count as drift.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    ActionKind, CauseCode, Check, ClusterName, Condition, Drift, DriverKind, Finding, FindingCode, Goal, Instant,
    LoadMetric, NodeFacts, NodeId, NodeState, PlanBody, PlanState, Rejection, Remedy, Sample, Slot, SlotSet,
    Statistics, StopReason, Topology, Version,
};
use slotkeeper_driver::drift::{self, ExpectedChanges};
use slotkeeper_driver::nodes::{Depth, NodeSurvey, Survey, missed_s};
use slotkeeper_driver::{Driver, NodeAdmin};
use slotkeeper_planner as planner;
use slotkeeper_planner::Facts;
use tokio::time::{self, sleep};

use super::slot_stats;
use crate::controller::healing::checkup::describe_long_copy;
use crate::controller::planning::draft;
use crate::controller::planning::inputs::{Observations, lost_shards};
use crate::controller::planning::roles::will_join;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::redis::expected_drift::{expected_changes, expected_changes_between, remove_planned_drift};
use crate::controller::redis::hold::{Lingering, take_hold};
use crate::controller::redis::preflight::{self, find_replica_reads};
use crate::controller::redis::repair_actions::{NodeFindings, has_lost_primary};
use crate::controller::rollouts::StartFailure;
use crate::controller::{Caller, Change, Cluster, ControlError, Controller, NodeQueries, PlanRecord, ProblemSubject};
use crate::raft::off_thread;

/// How long to keep querying the nodes while the drift found could be caused by gossip delay. This is a time limit
/// rather than a retry count, because unreachable nodes make each survey slow.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(2);

const GOSSIP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// A replica tries to connect once per second, so it briefly has no link after a join or a failover.
const RECONNECT_DELAY: Duration = Duration::from_millis(1_200);

/// The drivers of this controller by kind.
pub type Drivers = BTreeMap<DriverKind, Arc<dyn Driver>>;

/// A driver that is known to be able to query its nodes.
pub(in crate::controller) struct NodeInspector(pub(in crate::controller) Arc<dyn Driver>);

impl NodeInspector {
    pub fn driver(&self) -> &dyn Driver {
        &*self.0
    }

    pub fn nodes(&self) -> &dyn NodeAdmin {
        self.0.nodes().expect("a `NodeInspector` only wraps drivers that can query nodes")
    }
}

impl NodeQueries<'_> {
    /// Queries the state of every node that has joined.
    pub(in crate::controller) async fn observe_nodes(
        self,
        cluster: &Cluster,
        depth: Depth,
    ) -> Result<Observations, ControlError> {
        let scope = SurveyScope { slots: SlotSet::new(), repairs: false, depth };
        let rollout = RunningRollout::of(self.controller, cluster);
        let inspector = self.require_inspector(cluster)?;
        let (observations, _) = collect_observations(&inspector, cluster, scope, rollout).await;
        Ok(observations)
    }

    /// Refuses `changes` that mark a running node as lost. Call this for changes that apply without a plan. A plan has
    /// its own check for such nodes.
    pub(in crate::controller) async fn refuse_running_lost_nodes(
        self,
        cluster: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        let Some(inspector) = self.find_inspector(cluster) else { return Ok(()) };
        if !changes.iter().any(|change| matches!(change, Change::DrainNode { lost: true, .. })) {
            return Ok(());
        }
        let cluster = &cluster.with_changes(changes)?;
        let topology = Arc::new(cluster.topology());
        let mut lost: Vec<_> = topology.nodes().collect();
        lost.retain(|node| changes.contains(&Change::DrainNode { node: node.id.clone(), lost: true }));
        if lost.is_empty() {
            return Ok(());
        }
        let (survey, ..) = survey_until_gossip_ends(&inspector, cluster, &topology, Depth::Views, None).await;
        let runs = drift::runs(&topology, &survey);
        let running: Vec<String> = lost.iter().filter(|node| runs(&node.id)).map(ToString::to_string).collect();
        if running.is_empty() {
            return Ok(());
        }
        Err(Rejection::conflict(format!("{}: {}", FindingCode::LostNodeRunning, Finding::LostNodesRunning(running)))
            .into())
    }

    /// Reads the statistics for a rebalance by `metric`. Returns `None` if the driver does not query nodes.
    pub(in crate::controller) async fn read_statistics(
        self,
        cluster: &Cluster,
        metric: LoadMetric,
    ) -> Result<Option<Arc<Statistics>>, ControlError> {
        let Some(inspector) = self.find_inspector(cluster) else { return Ok(None) };
        let needs_ops = metric == LoadMetric::Ops;
        let sample = slot_stats::sample_all(inspector.nodes(), cluster, needs_ops).await;
        slot_stats::require_sizes(&sample)?;
        if needs_ops {
            slot_stats::require_busy_times(&sample)?;
        }
        Ok(convert_to_statistics(&sample, needs_ops, self.controller.now()).map(Arc::new))
    }
}

/// Runs `compare` on a blocking thread, because comparing the nodes' replies with the topology can be slow: 1,000 nodes
/// return a million `CLUSTER NODES` lines.
async fn compare_off_thread<T: Send + 'static>(compare: impl FnOnce() -> T + Send + 'static) -> T {
    off_thread(compare).await.expect("the drift comparison task runs to completion")
}

/// Converts a sample to per-slot statistics. Returns `None` if any server could not be sampled.
fn convert_to_statistics(sample: &Sample, with_ops: bool, now: Instant) -> Option<Statistics> {
    if !sample.errors.is_empty() {
        return None;
    }
    let metrics: &[LoadMetric] = if with_ops {
        &[LoadMetric::Keys, LoadMetric::Bytes, LoadMetric::Ops]
    } else {
        &[LoadMetric::Keys, LoadMetric::Bytes]
    };
    let mut statistics = Statistics::new(metrics, Some(now)).ok()?;
    for (number, keys) in &sample.keys {
        // The values are in the order of `metrics`. The last one, the CPU time, stands for the operations, and is cut
        // off without `with_ops`.
        let values = [*keys, *sample.slot_bytes.get(number)?, sample.slot_busy_us.get(number).copied().unwrap_or(0)];
        statistics.add(Slot::at(usize::from(*number)), &values[..metrics.len()]).ok()?;
    }
    (!statistics.listed().is_empty()).then_some(statistics)
}

/// What to observe on the nodes for one plan or maintenance.
struct SurveyScope {
    /// The slots whose keys are sampled.
    pub slots: SlotSet,
    /// Whether to determine which slots and nodes need repair.
    pub repairs: bool,
    pub depth: Depth,
}

impl SurveyScope {
    /// Returns what the checks of a plan need. Stray keys matter if the plan repairs, moves slots or promotes.
    fn of(body: Option<&PlanBody>, repairs: bool) -> Self {
        let slots = body.map(PlanBody::moved_slots).unwrap_or_default();
        let mut actions = body.iter().flat_map(|body| &body.actions);
        let promotes = actions.any(|action| matches!(action.kind, ActionKind::Promote { .. }));
        let depth = if repairs || promotes || !slots.is_empty() { Depth::Keys } else { Depth::Full };
        Self { slots, repairs, depth }
    }
}

/// Surveys the nodes and samples the slots of `scope`. Returns what the planner needs, and the survey itself. What
/// `rollout` does in the meantime does not count as drift.
async fn collect_observations(
    inspector: &NodeInspector,
    cluster: &Cluster,
    scope: SurveyScope,
    rollout: Option<RunningRollout<'_>>,
) -> (Observations, Arc<Survey>) {
    let SurveyScope { slots, repairs, mut depth } = scope;
    let is_moving = rollout.is_some_and(RunningRollout::is_moving);
    if is_moving {
        // A running move leaves keys outside their slots for a moment, so do not count stray keys now. The checks at
        // the start of the plan look for them.
        depth = Depth::Full;
    }
    let topology = Arc::new(cluster.topology());
    // The slots of a lost shard have no server that could be sampled.
    let lost = lost_shards(cluster);
    let can_sample = |slot: &Slot| cluster.table.owner(*slot).is_none_or(|owner| !lost.contains(owner));
    let slots: &SlotSet = &slots.iter().filter(can_sample).collect();
    let sampled =
        async { if slots.is_empty() { Sample::default() } else { inspector.nodes().sample(&topology, slots).await } };
    // Send these queries concurrently, because each may wait for unreachable nodes.
    let surveyed = survey_until_gossip_ends(inspector, cluster, &topology, depth, rollout);
    let ((survey, drift, expected_changes), sample, other_migrations) =
        join3(surveyed, sampled, inspector.nodes().find_other_migrations(&topology)).await;
    let unjoined = survey_unjoined(inspector, cluster).await;
    // The commands of a running rollout would look like those of another tool that migrates slots.
    let other_migrations = if is_moving { Vec::new() } else { other_migrations.into_obstacles(&survey) };
    let big_key_bytes = inspector.nodes().big_key_bytes();

    let cluster = cluster.clone();
    let survey = Arc::new(survey);
    // The comparison runs on another thread and must own its inputs, so the caller gets a second reference.
    let replies = Arc::clone(&survey);
    let observations = compare_off_thread(move || {
        let nodes = collect_node_facts(&cluster, survey.nodes.iter().chain(&unjoined), drift::runs(&topology, &survey));
        let mut facts = Facts { nodes, drift, sample, big_key_bytes, other_migrations, ..Facts::default() };
        if has_lost_primary(&cluster) {
            // A primary may have died during a move. Find the slots that it was sending or receiving, because a running
            // node may have some of their keys.
            let moves = drift::find_lost_moves(&topology, &survey);
            facts.leaving_lost_shards = moves.leaving;
            facts.entering_lost_shards = moves.entering;
        }
        if !repairs {
            return Observations { facts, ..Observations::default() };
        }
        facts.forgotten = drift::find_forgotten(&topology, &survey);
        Observations {
            facts,
            repairs: drift::repairs(&topology, &survey, &expected_changes),
            nodes: NodeFindings {
                repairs: drift::node_repairs(&topology, &survey),
                // These nodes need a `CLUSTER MEET`: a peer has forgotten them, or they have forgotten their peers.
                unmet: drift::find_unmet(&topology, &survey).into_keys().cloned().collect(),
                replaced: drift::find_replaced_nodes(&survey),
            },
        }
    });
    (observations.await, replies)
}

/// Queries all nodes and returns their replies, the drift, and the changes that did not count as drift. Retries for up
/// to [`GOSSIP_TIMEOUT`] while any of the drift might be only gossip delay.
async fn survey_until_gossip_ends(
    inspector: &NodeInspector,
    cluster: &Cluster,
    topology: &Arc<Topology>,
    depth: Depth,
    rollout: Option<RunningRollout<'_>>,
) -> (Survey, Vec<Drift>, ExpectedChanges) {
    let started = time::Instant::now();
    loop {
        let survey = inspector.nodes().survey(topology, depth).await;
        let topology = Arc::clone(topology);
        let mut expected = expected_changes(cluster);
        if let Some(rollout) = rollout {
            rollout.add_changes(&mut expected);
        }
        let (survey, drift, expected, may_change) = compare_off_thread(move || {
            let drift = drift::drift(&topology, &survey, &expected);
            let may_change =
                drift.iter().any(|drift| may_be_gossip_delay(drift.code())) || has_doubtful_loss(&topology, &survey);
            (survey, drift, expected, may_change)
        })
        .await;
        if started.elapsed() >= GOSSIP_TIMEOUT || !may_change {
            return (survey, drift, expected);
        }
        sleep(GOSSIP_RETRY_DELAY).await;
    }
}

/// Returns whether only its peers say that a lost node runs. Redis shows a link as connected while it dials a dead
/// node.
fn has_doubtful_loss(topology: &Topology, survey: &Survey) -> bool {
    let mut lost = topology.nodes().filter(|node| node.state == NodeState::Lost).peekable();
    if lost.peek().is_none() {
        return false;
    }
    let runs = drift::runs(topology, survey);
    lost.any(|node| survey.report(&node.id).is_none() && runs(&node.id))
}

/// Returns whether drift of this kind can mean that a node has not yet heard of a recent change from its peers.
const fn may_be_gossip_delay(kind: FindingCode) -> bool {
    matches!(
        kind,
        FindingCode::Disagreement | FindingCode::Failover | FindingCode::ClusterDown | FindingCode::MarkedFailed
    )
}

/// Queries the new servers that the next plan joins.
async fn survey_unjoined(inspector: &NodeInspector, cluster: &Cluster) -> BTreeMap<NodeId, NodeSurvey> {
    if cluster.unjoined.is_empty() {
        return BTreeMap::new();
    }
    // The condition of a replica depends on its primary, so query the primaries too, and drop their replies below.
    let primaries = cluster.unjoined.keys().filter_map(|node| cluster.shard_of(node)).map(|shard| &shard.value.primary);
    let queried = cluster.unjoined.keys().chain(primaries).cloned().collect();
    let mut nodes = inspector.nodes().survey_some(&cluster.planned_topology(), &queried).await.nodes;
    nodes.retain(|node, _| !cluster.has_joined(node) && will_join(cluster, node));
    nodes
}

/// A rollout that can change the nodes while they are observed.
#[derive(Clone, Copy)]
struct RunningRollout<'a> {
    controller: &'a Controller,
    /// The cluster before the observation.
    before: &'a Cluster,
}

impl<'a> RunningRollout<'a> {
    /// Returns `None` if `before` has no unfinished rollout.
    fn of(controller: &'a Controller, before: &'a Cluster) -> Option<Self> {
        before.has_rollout().then_some(Self { controller, before })
    }

    /// Returns whether keys may be on their way between two nodes.
    fn is_moving(self) -> bool {
        let Some(record) = self.before.active_plan() else { return false };
        !matches!(record.state(), PlanState::Stopped(StopReason::Paused | StopReason::Restored))
    }

    /// Adds what the rollout has been doing since the observation began.
    fn add_changes(self, expected: &mut ExpectedChanges) {
        let Ok(now) = self.controller.cluster(&self.before.name) else { return };
        let changes = expected_changes_between(self.before, &now);
        // These are the slots in flight, and the nodes whose role changes, that join or leave, or whose stray keys are
        // being collected. The other fields do not depend on the actions, and `expected` has them already.
        expected.busy.extend(changes.busy);
        expected.roles.extend(changes.roles);
        expected.membership.extend(changes.membership);
        expected.collected.extend(changes.collected);
    }
}

/// Converts the replies of nodes to facts. `runs` tells whether a node that is marked as lost is in fact running.
fn collect_node_facts<'a>(
    cluster: &Cluster,
    replies: impl IntoIterator<Item = (&'a NodeId, &'a NodeSurvey)>,
    runs: impl Fn(&NodeId) -> bool,
) -> BTreeMap<NodeId, NodeFacts> {
    replies.into_iter().map(|(id, node)| (id.clone(), node_facts(cluster, id, node, &runs))).collect()
}

/// Adds to the reply of node `id` what only the controller's records show. A node that has not replied gets only the
/// reason.
fn node_facts(cluster: &Cluster, id: &NodeId, node: &NodeSurvey, runs: impl Fn(&NodeId) -> bool) -> NodeFacts {
    let lost = cluster.nodes.get(id).is_some_and(|node| node.value.state == NodeState::Lost);
    // `alive` is set only for a node that is wrongly marked as lost, which a check then refuses.
    let alive = lost && runs(id);
    let address = node.address.to_string();
    let reading = match &node.report {
        Ok(reading) => reading,
        Err(reason) => {
            return NodeFacts { address, diagnosis: Some(reason.diagnosis()), lost, alive, ..NodeFacts::default() };
        }
    };
    let facts = &reading.facts;
    // For a replica, `missed_s` says for how many seconds it may have missed the writes of its recorded primary.
    let replicated_shard = cluster.shard_of(id).map(|shard| &shard.value).filter(|shard| shard.primary != *id);
    NodeFacts {
        address,
        lost,
        alive,
        missed_s: replicated_shard.and_then(|shard| missed_s(reading, &shard.primary, facts.replica()?.link_lost_ms)),
        ..facts.clone()
    }
}

impl NodeQueries<'_> {
    /// Collects the node data for a new plan. Returns `None` if the driver does not query nodes.
    ///
    /// What to read depends on the plan: only the slots that it moves are sampled. But the final plan depends on what
    /// is read. This function therefore makes a trial plan first. It returns no planning error: the caller plans again
    /// with the collected data, and reports the error then.
    pub(in crate::controller) async fn observe_for_plan(
        self,
        caller: &Caller,
        current: &Cluster,
        task: &Task,
    ) -> Option<Observations> {
        let inspector = self.find_inspector(current)?;
        // Plans are made for the cluster that they will find at their start. But the servers are compared with
        // `requested`, which has the slots where they are now.
        let at_start = current.at_plan_start(task.follows_rollout).with_changes(&task.difference.changes).ok()?;
        let requested = current.with_changes(&task.difference.changes).ok()?;
        let random = || self.controller.random().bits();
        let try_plan = |observations: Option<&Observations>| {
            draft::draft(&at_start, task, caller, self.controller.now(), &random, observations).ok()?.plan
        };

        // Survey the nodes, and sample the slots that the trial plan moves.
        let first_trial = try_plan(None);
        // Any plan that gives up a primary also repairs the slots which that primary was sending or receiving.
        let repairs = task.strategy.repairs() || has_lost_primary(&requested);
        let scope = SurveyScope::of(first_trial.as_ref().map(|plan| &plan.body), repairs);
        // The slots that a rollout is moving normally do not count as drift. But if its move is stuck, for example
        // because the target has died, the rollout leaves the open slots to a repair. The repair must then see them, so
        // the nodes are observed as if there were no rollout.
        let repairs_stuck_move = repairs && is_stuck(current, &requested);
        let rollout = if repairs_stuck_move { None } else { RunningRollout::of(self.controller, current) };
        let (mut observations, survey) = collect_observations(&inspector, &requested, scope, rollout).await;
        if matches!(task.strategy, Strategy::Rebalance(Goal::BalanceLoad { metric: LoadMetric::Bytes, .. })) {
            add_unexplained_memory(inspector.nodes(), &requested, &mut observations.facts.sample).await;
        }
        add_returning(&requested, &task.difference.node_actions.returning, &mut observations.facts);
        let awaited = requested.unjoined.keys().filter(|id| at_start.has_joined(id));
        observations.facts.awaited = awaited.cloned().collect();

        // Only the observations show which repairs the plan has, so a repair needs a second trial.
        let trial = if repairs { try_plan(Some(&observations)) } else { first_trial };
        if let Some(plan) = &trial {
            let facts = &mut observations.facts;
            preflight::probe_plan(inspector.nodes(), &requested, &plan.body, &survey, facts).await;
            facts.replica_reads = find_replica_reads(inspector.nodes(), &requested, &plan.body, facts).await;
            facts.timing = preflight::measure_timing(inspector.nodes(), &requested, &plan.body, facts).await;
        }
        Some(observations)
    }

    /// Takes the hold, and then checks an approved plan against the live nodes.
    ///
    /// The caller must keep the returned value until it has committed the start of the plan. The hold lasts for another
    /// second after the value is dropped, in which the background task `keep_holds` takes it over for the rollout.
    pub(in crate::controller) async fn repeat_preflight(
        self,
        cluster: &Cluster,
        record: &PlanRecord,
    ) -> Result<Lingering, StartFailure> {
        let inspector = self.require_inspector(cluster)?;
        // The checks need the cluster as the start will make it, with the nodes that the plan adds and drains.
        let cluster = &cluster.with_plan(record).map_err(ControlError::from)?;
        // `may_pass` tells the caller that a later start can succeed. These checks passed when the plan was proposed,
        // so the failure may be temporary, such as a server that stalls.
        let refuse = |failed| {
            let error = Rejection::ChecksFailed { plan: record.plan.id.to_string(), failed }.into();
            StartFailure { error, may_pass: true }
        };
        let hold = take_hold(self.controller, cluster, Some(&record.plan.id)).await;
        let hold = hold.map_err(|holder| refuse(vec![format!("{}: {holder}", FindingCode::OtherMigration)]))?;
        let body = &record.plan.body;
        let scope = SurveyScope::of(Some(body), body.has_repairs());
        let (mut observations, survey) = collect_observations(&inspector, cluster, scope, None).await;
        add_returning(cluster, record.plan.list_returning_servers(), &mut observations.facts);
        preflight::probe_plan(inspector.nodes(), cluster, body, &survey, &mut observations.facts).await;
        let shards: Vec<_> = cluster.shards.values().map(|shard| shard.value.clone()).collect();
        // The start is refused if a check fails, or has found a risk that the approvers have not acknowledged.
        let mut failed = planner::obstacles(body, &shards, &observations.facts);
        failed.extend(planner::unacknowledged(body, &shards, &observations.facts, &record.plan.checks, &record.acks));
        if record.is_approved_by_leader() {
            failed.extend(planner::new_harms(body, &shards, &observations.facts, &record.plan.checks));
        }
        // A rehearsal sends a real key from each source to its targets, so it runs only if nothing else is wrong.
        if failed.is_empty() {
            failed = preflight::rehearse(inspector.nodes(), cluster, body, &observations.facts).await;
        }
        if failed.is_empty() {
            return Ok(hold);
        }
        Err(refuse(failed))
    }
}

/// Returns whether the active rollout of `current` cannot finish its moves by itself. `requested` is that cluster with
/// the changes of the new plan.
///
/// That is so if the leader has recorded a cause for which the rollout waits, such as a node that is down. `BackingOff`
/// does not count, because it ends when the load on the servers falls. It is also so if the new plan gives up a
/// primary that a running move needs, because its replica may never be elected.
fn is_stuck(current: &Cluster, requested: &Cluster) -> bool {
    let cause = current.active_plan().and_then(|record| record.rollout.as_ref()?.cause.as_ref());
    if cause.is_some_and(|cause| cause.code != CauseCode::BackingOff) {
        return true;
    }
    let is_lost = |id| requested.shards.get(id).is_some_and(|shard| requested.is_lost(&shard.value.primary));
    current.moving.iter().any(|moving| is_lost(&moving.from) || is_lost(&moving.to))
}

/// Adds the servers that report more memory than their sampled keys explain, of which a check warns. `sample` has
/// covered only the slots that move, but a rebalance by memory also depends on those that stay.
async fn add_unexplained_memory(nodes: &dyn NodeAdmin, cluster: &Cluster, sample: &mut Sample) {
    let all_slots = slot_stats::sample_all(nodes, cluster, false).await;
    for (address, mut memory) in all_slots.unexplained {
        // `shares` refers to the slots of the second sample, whose sizes are not kept. So keep only the server's total.
        memory.shares.clear();
        sample.unexplained.entry(address).or_insert(memory);
    }
}

/// Notes in `facts` that `servers` are returning, unless they have joined already.
///
/// A repair joins such a server as a new node, which owns no slots. If it runs as a primary, all of its keys are
/// therefore stray, in whichever slot they are.
fn add_returning<'a>(cluster: &Cluster, servers: impl IntoIterator<Item = &'a NodeId>, facts: &mut Facts) {
    for id in servers.into_iter().filter(|id| cluster.unjoined.contains_key(*id)) {
        facts.returning.insert(id.clone());
        if let Some(node) = facts.nodes.get_mut(id).filter(|node| !node.is_replica()) {
            node.stray_keys = node.keys.into();
            node.foreign_slots = Slot::all().collect();
        }
    }
}

/// The drift of a cluster, and its lasting risks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DriftReport {
    /// The version of the table that the nodes were compared with.
    pub version: Version,
    /// The number of nodes queried, and the number that responded.
    pub nodes: (usize, usize),
    /// The differences and the unhealthy nodes, the most urgent first.
    pub drift: Vec<Drift>,
    /// The condition of each node.
    pub conditions: BTreeMap<NodeId, Condition>,
    /// The risks that are not failures.
    pub warnings: Vec<Check>,
    /// The longest `cluster-node-timeout` of the nodes, if any has reported one.
    pub node_timeout_ms: Option<u64>,
}

impl NodeQueries<'_> {
    /// Surveys every node of a cluster and compares the replies with the slot table.
    ///
    /// # Errors
    /// Fails if the cluster does not exist or its driver does not query nodes.
    pub async fn drift(self, cluster: &ClusterName) -> Result<DriftReport, ControlError> {
        let mut report = self.read_drift(cluster, Depth::ChangedKeys).await?;
        // One look cannot tell a copy that never ends from one that has just begun, but the leader's problems can.
        let cluster = self.controller.cluster(cluster)?;
        for problem in &cluster.problems {
            if let ProblemSubject::Node(id) = &problem.subject
                && report.conditions.get(id) == Some(&Condition::Synchronizing)
                && problem.finding.remedy.as_deref() == Some(&Remedy::InspectSync)
                && let Some(shard) = cluster.shards.containing(id)
            {
                report.drift.push(describe_long_copy(&cluster.nodes[id].value, shard));
            }
        }
        Ok(report)
    }

    /// Like [`Self::drift`], with a choice of how much is read.
    pub(in crate::controller) async fn read_drift(
        self,
        cluster: &ClusterName,
        depth: Depth,
    ) -> Result<DriftReport, ControlError> {
        let before = self.controller.cluster(cluster)?;
        let inspector = self.require_inspector(&before)?;
        // A running move leaves keys outside their slots for a moment, so use a depth that does not count stray keys.
        let depth = if before.active.is_some() { Depth::Full } else { depth };
        let mut survey = inspector.nodes().survey(&before.topology(), depth).await;
        let has_broken_link = survey.nodes.values().any(|node| node.condition() == Condition::ReplicationDown);
        if has_broken_link && survey.unreachable().is_empty() {
            // All nodes are running, so the replica may only be waiting for its next attempt to connect.
            sleep(RECONNECT_DELAY).await;
            survey = inspector.nodes().survey(&before.topology(), depth).await;
        }
        // A rollout may have changed the topology during the survey. Each reply can show any state between `before` and
        // `after`, so none of those counts as drift.
        let after = self.controller.cluster(cluster)?;
        let topology = after.topology();
        let expected_changes = expected_changes_between(&before, &after);
        let nodes = (survey.nodes.len(), survey.reports().count());
        let conditions = survey.nodes.iter().map(|(id, node)| (id.clone(), node.condition())).collect();
        let version = after.version();

        // Find out whether another slotkeeper has the hold. It shows on the servers as named connections.
        let holder = match choose_node_to_ask(&survey) {
            Some(node) => inspector.nodes().find_holder(Some(&after.id), &node.address).await,
            None => None,
        };
        // A rollout changes some server settings while it runs. They are left over only if no slotkeeper is at work.
        let is_idle = holder.is_none() && !after.has_rollout();
        let leftover_settings =
            if is_idle { inspector.nodes().list_changed_settings(&topology, &survey).await } else { Vec::new() };

        let wrong_ports = inspector.nodes().list_wrong_ports(&survey).await;

        let report = compare_off_thread(move || {
            let mut drift = drift::drift(&topology, &survey, &expected_changes);
            drift.extend(drift::unhealthy_nodes(&topology, &survey, &expected_changes, &drift));
            remove_planned_drift(&after, &mut drift);
            let mut warnings = list_standing_risks(&after, &topology, &survey);
            warnings.extend(holder.map(|holder| Finding::HeldByOther(holder.to_string()).into()));
            warnings.extend(leftover_settings.into_iter().map(|change| Finding::LeftoverSetting(change).into()));
            warnings.extend(wrong_ports.into_iter().map(|fault| Finding::WrongPort(fault).into()));
            let node_timeout_ms = survey.reports().filter_map(|(_, report)| report.facts.node_timeout_ms).max();
            DriftReport { version, nodes, drift, conditions, warnings, node_timeout_ms }
        });
        Ok(report.await)
    }
}

/// Returns the risks that last, such as a shard whose nodes share a host.
pub(in crate::controller) fn list_standing_risks(
    cluster: &Cluster,
    topology: &Topology,
    survey: &Survey,
) -> Vec<Check> {
    // None of them depends on whether a lost node is in fact running, so `|_| false` skips that question.
    let facts = Facts { nodes: collect_node_facts(cluster, &survey.nodes, |_| false), ..Facts::default() };
    planner::standing_warnings(topology, &facts, &cluster.reserved_nodes())
}

/// Returns the node to ask who has the hold: one that has replied, and preferably knows peers. A server without peers
/// may have been reset, and is no member of the cluster then.
fn choose_node_to_ask(survey: &Survey) -> Option<&NodeSurvey> {
    let replied = survey.nodes.values().filter(|node| node.report.is_ok());
    replied.max_by_key(|node| node.report.as_ref().is_ok_and(|report| report.node_count() > 1))
}
