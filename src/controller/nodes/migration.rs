//! Asks the Redis servers whether the actions of a plan, or of its rollback, can run. The answers go into the [`Facts`]
//! from which the plan's checks decide whether to warn or to refuse.
//!
//! A *route* is a pair of a source shard and a target shard.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::{
    ActionKind, ActionState, Activity, FindingCode, NodeFacts, NodeId, PlanBody, PlanId, PlanState, Rollback,
    RouteError, ShardId, SlotSet, Timing,
};
use slotkeeper_driver::NodeAdmin;
use slotkeeper_driver::nodes::Survey;
use slotkeeper_planner::Facts;
use tokio::time::timeout;

use super::repair_probe::probe_repairs;
use crate::controller::{Cluster, Controller};

/// How long a rollback request waits for the nodes. A rollback is often requested because one of them hangs.
const ROLLBACK_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the nodes whether the plan's joins, removals, slot moves (in both directions) and slot repairs can run. Stores
/// the answers in `facts` for the preflight checks.
pub(super) async fn probe_plan(
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    body: &PlanBody,
    survey: &Survey,
    facts: &mut Facts,
) {
    if body.actions.iter().any(|action| action.kind.changes_membership()) {
        let mut kinds: Vec<ActionKind> = body.actions.iter().map(|action| action.kind.clone()).collect();
        // `returning` has the servers that were in the cluster before, under another node ID. They join with their
        // keys, which the check for a new server would refuse.
        kinds.retain(|kind| !matches!(kind, ActionKind::Join { node, .. } if facts.returning.contains(node)));
        let (topology, planned) = (cluster.topology(), cluster.planned_topology());
        let mut errors = nodes.check_membership(&topology, &planned, survey, &kinds).await;
        for node in &facts.returning {
            errors.extend(nodes.check_returning(&topology, &planned, survey, node).await.err());
        }
        facts.membership_errors = errors.iter().map(ToString::to_string).collect();
    }

    let reachable = reachable_shards(cluster, facts);
    let mut routes = BTreeSet::new();
    for (from, to) in body.routes() {
        if reachable.contains(&from) && reachable.contains(&to) {
            // A rollback needs the opposite direction.
            routes.extend([(to.clone(), from.clone()), (from, to)]);
        }
    }
    facts.methods = nodes.select_methods(&cluster.planned_topology(), &routes).await;
    facts.aborted_slots = aborted_slots(cluster);

    probe_repairs(nodes, cluster, body, &reachable, facts).await;
}

/// Measures the round trips to the plan's sources and targets.
pub(super) async fn measure_timing(nodes: &dyn NodeAdmin, cluster: &Cluster, body: &PlanBody, facts: &Facts) -> Timing {
    let shards: BTreeSet<ShardId> = body.routes().into_iter().flat_map(|(from, to)| [from, to]).collect();
    let reachable = &shards & &reachable_shards(cluster, facts);
    nodes.measure_timing(&cluster.planned_topology(), &reachable).await
}

/// Tries the path from each source of an approved plan to its targets. Returns one message per failure.
pub(super) async fn rehearse(nodes: &dyn NodeAdmin, cluster: &Cluster, body: &PlanBody, facts: &Facts) -> Vec<String> {
    let failures = nodes.rehearse(&cluster.planned_topology(), &body.routes(), &facts.sample).await;
    failures.iter().map(|failure| format!("{}: {failure}", FindingCode::MigrationMethod)).collect()
}

/// Returns the shards whose primary replied when `facts` was collected. Unreachable primaries are reported separately,
/// by the `reachable` preflight check.
fn reachable_shards(cluster: &Cluster, facts: &Facts) -> BTreeSet<ShardId> {
    let shards = cluster.shards.values().map(|shard| &shard.value);
    shards.filter(|shard| available_node(facts, &shard.primary).is_some()).map(|shard| shard.id.clone()).collect()
}

/// Returns the slots whose most recent move was abandoned, according to the retained plans. A check warns if a plan
/// moves them again on server versions that can then lose them.
fn aborted_slots(cluster: &Cluster) -> SlotSet {
    let mut rollouts: Vec<_> =
        cluster.plans.values().filter_map(|record| Some((record.rollout.as_ref()?, &record.plan.body))).collect();
    // Replay the rollouts from the oldest, so that a later move that succeeded clears an earlier failure.
    rollouts.sort_by_key(|(rollout, _)| rollout.started_at);
    let mut slots = SlotSet::default();
    for (rollout, body) in rollouts {
        for action in &body.actions {
            let ActionKind::MoveSlots { ranges, .. } = &action.kind else { continue };
            if rollout.state_of(action.id) == Some(ActionState::Failed) {
                for range in ranges {
                    slots.insert_range(*range);
                }
            }
            // `completed_part` has the slots that did move, which even a failed action can have.
            if let Some(part) = rollout.completed_part(action) {
                for slot in part.kind.ranges().iter().flat_map(|range| range.slots()) {
                    slots.remove(slot);
                }
            }
        }
    }
    slots
}

/// Returns the facts of a node, if it runs the controller's commands.
pub(super) fn available_node<'a>(facts: &'a Facts, id: &NodeId) -> Option<&'a NodeFacts> {
    facts.nodes.get(id).filter(|node| node.outage().is_none())
}

/// Returns why the slots that the rollout of `plan` has moved cannot move back, or `None` if the rollback may begin.
pub(in crate::controller) async fn rollback_error(
    controller: &Controller,
    cluster: &Cluster,
    plan: &PlanId,
) -> Option<RouteError> {
    let inspector = controller.nodes().inspector(cluster.driver)?;
    let record = cluster.plans.get(plan)?;
    let rollout = record.rollout.as_ref()?;
    // While the rollout is running, count unstarted actions too: they can start before the rollback is committed.
    let is_running = record.state_without_interruption() == PlanState::Running(Activity::Moving);
    let mut routes = BTreeSet::new();
    for action in &record.plan.body.actions {
        // An action without a state has not begun. `is_revertible` means that it has left moved slots behind.
        let may_have_moved = match rollout.state_of(action.id) {
            Some(state) => state.is_in_flight() || rollout.is_revertible(action.id),
            None => is_running,
        };
        if may_have_moved && let ActionKind::MoveSlots { from, to, .. } = &action.kind {
            routes.insert((to.clone(), from.clone()));
        }
    }
    let methods =
        timeout(ROLLBACK_PROBE_TIMEOUT, inspector.nodes().select_methods(&cluster.planned_topology(), &routes)).await;
    let errors: Vec<RouteError> = match methods {
        Ok(methods) => methods.into_values().filter_map(Result::err).collect(),
        Err(_) => vec![RouteError::ProbeFailed(format!("a node did not reply within {ROLLBACK_PROBE_TIMEOUT:?}"))],
    };
    // A migration that is known to be unsupported always prevents the rollback. A failure to query the nodes
    // prevents it only if the plan already warned that it cannot be rolled back.
    let one_way = record.plan.rollback() == Rollback::Refused;
    errors.into_iter().find(|error| one_way || matches!(error, RouteError::Unsupported(_)))
}
