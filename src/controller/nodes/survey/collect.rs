//! Surveys the nodes once, and turns their replies into the [`Observations`] from which a plan is made.
//!
//! A rollout may be at work meanwhile. The differences that it causes on purpose are [`ExpectedChanges`], and do not
//! count as drift.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use slotkeeper_core::domain::{
    ActionKind, Drift, FindingCode, NodeId, NodeState, PlanBody, PlanState, Sample, Slot, SlotSet, StopReason, Topology,
};
use slotkeeper_driver::drift::{self, ExpectedChanges};
use slotkeeper_driver::nodes::{Depth, NodeSurvey, Survey};
use slotkeeper_planner::Facts;
use tokio::time::{self, sleep};

use super::facts::collect_node_facts;
use super::{NodeInspector, compare_off_thread};
use crate::controller::expected::{expected_changes, expected_changes_between};
use crate::controller::planning::inputs::{Observations, lost_shards};
use crate::controller::planning::recovery::{NodeFindings, has_lost_primary};
use crate::controller::planning::roles::will_join;
use crate::controller::{Cluster, Controller};

/// How long to keep querying the nodes while the drift found could be caused by gossip delay. This is a time limit
/// rather than a retry count, because unreachable nodes make each survey slow.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(2);
const GOSSIP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// What to observe on the nodes for one plan or maintenance.
pub(super) struct SurveyScope {
    /// The slots whose keys are sampled.
    pub slots: SlotSet,
    /// Whether to determine which slots and nodes need repair.
    pub repairs: bool,
    pub depth: Depth,
}

impl SurveyScope {
    /// Returns what the checks of a plan need. Stray keys matter if the plan repairs, moves slots or promotes.
    pub(super) fn of(body: Option<&PlanBody>, repairs: bool) -> Self {
        let slots = body.map(PlanBody::moved_slots).unwrap_or_default();
        let mut actions = body.iter().flat_map(|body| &body.actions);
        let promotes = actions.any(|action| matches!(action.kind, ActionKind::Promote { .. }));
        let depth = if repairs || promotes || !slots.is_empty() { Depth::Keys } else { Depth::Full };
        Self { slots, repairs, depth }
    }
}

/// Surveys the nodes and samples the slots of `scope`. Returns what the planner needs, and the survey itself. What
/// `rollout` does in the meantime does not count as drift.
pub(super) async fn collect_observations(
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
pub(super) async fn survey_until_gossip_ends(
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

/// Returns whether only its peers say that a lost node runs. Redis shows a link as connected while it dials a dead node.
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
pub(super) struct RunningRollout<'a> {
    controller: &'a Controller,
    /// The cluster before the observation.
    before: &'a Cluster,
}

impl<'a> RunningRollout<'a> {
    /// Returns `None` if `before` has no unfinished rollout.
    pub(super) fn of(controller: &'a Controller, before: &'a Cluster) -> Option<Self> {
        before.has_rollout().then_some(Self { controller, before })
    }

    /// Returns whether keys may be on their way between two nodes.
    fn is_moving(self) -> bool {
        let Some(record) = self.before.active_plan() else { return false };
        !matches!(record.state, PlanState::Stopped(StopReason::Paused | StopReason::Restored))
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
