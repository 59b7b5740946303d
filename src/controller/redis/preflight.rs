//! Asks the Redis servers whether the actions of a plan, or of its rollback, can run. The answers go into the [`Facts`]
//! from which the plan's checks decide whether to warn or to refuse.
//!
//! The questions concern joins, removals, slot moves and slot repairs, and whether clients read from replicas that can
//! answer nil for existing keys while slots move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{
    ActionKind, ActionState, Activity, Address, Condition, Drift, FindingCode, NodeFacts, NodeId, NodeRepair, PlanBody,
    PlanId, PlanState, Rollback, Route, RouteError, ShardId, Slot, SlotSet, Timing,
};
use slotkeeper_driver::NodeAdmin;
use slotkeeper_driver::nodes::Survey;
use slotkeeper_planner::{Facts, ReplicaReads};
use tokio::time::timeout;

use crate::controller::{Cluster, Controller, NodeQueries};

/// How long a rollback request waits for the nodes. A rollback is often requested because one of them hangs.
const ROLLBACK_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The most lists of clients that are read at a time. One can have several megabytes.
const CLIENT_LISTS_MAX: usize = 16;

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
        for (id, node) in facts.nodes.iter().filter(|(id, _)| facts.returning.contains(*id)) {
            if node.id.as_ref().is_some_and(|found| found != id) {
                facts.membership_errors.push(format!("{} has restarted with yet another node ID", node.address));
            }
        }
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
fn available_node<'a>(facts: &'a Facts, id: &NodeId) -> Option<&'a NodeFacts> {
    facts.nodes.get(id).filter(|node| node.outage().is_none())
}

/// Returns why the slots that the rollout of `plan` has moved cannot move back, or `None` if the rollback may begin.
pub(in crate::controller) async fn rollback_error(
    controller: &Controller,
    cluster: &Cluster,
    plan: &PlanId,
) -> Option<RouteError> {
    let inspector = controller.nodes().find_inspector(cluster)?;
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

/// Stores in `facts` why the slot repairs of `body` would fail. `reachable` has the shards whose primary has replied.
///
/// Such a repair sends all keys of a slot to its owner with `MIGRATE`.
async fn probe_repairs(
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    body: &PlanBody,
    reachable: &BTreeSet<ShardId>,
    facts: &mut Facts,
) {
    let mut repairs = BTreeMap::new();
    for action in &body.actions {
        if let ActionKind::RepairSlot { slot, owner } = &action.kind {
            repairs.insert(*slot, owner.clone());
        }
    }
    if !repairs.is_empty() {
        let routes = find_repair_routes(cluster, body, &repairs, &facts.drift);
        facts.repair_errors = nodes.check_repair(&cluster.topology(), reachable, &routes).await;
    }
    if !facts.repair_errors.is_empty() {
        correct_errors_of_min_replicas(cluster, body, facts);
    }
}

/// Returns the routes on which a repair moves keys. `repairs` has the shard that should own each repaired slot. The
/// keys go there from each other primary that claims the slot or has it open, according to `drift`.
fn find_repair_routes(
    cluster: &Cluster,
    body: &PlanBody,
    repairs: &BTreeMap<Slot, ShardId>,
    drift: &[Drift],
) -> BTreeSet<Route> {
    let mut routes = BTreeSet::new();
    // A disagreement is only a node's wrong opinion of who owns a slot, so that node has no keys to give.
    for item in drift.iter().filter(|item| item.code() != FindingCode::Disagreement) {
        let mut shards = cluster.shards.values().map(|shard| &shard.value);
        let Some(source) = shards.find(|shard| item.node.as_ref() == Some(&shard.primary)) else { continue };
        let collects_keys = body.node_repairs().any(|repair| repair == (NodeRepair::CollectKeys, &source.primary));
        for slot in item.slots.iter() {
            let Some(owner) = repairs.get(&slot).filter(|owner| **owner != source.id) else { continue };
            // If only this node has the slot open, no move was under way. Any keys that it has there are stray keys.
            // They move only if the plan has a `CollectKeys` repair, which sends them to the owner.
            let has_only_stray_keys = item.code() == FindingCode::OpenSlot && !involves_other_node(drift, item, slot);
            if collects_keys || !has_only_stray_keys {
                routes.insert((source.id.clone(), owner.clone()));
            }
        }
    }
    routes
}

/// Returns whether another node than that of `item` is also wrong about `slot`, for example by having it open too.
fn involves_other_node(drift: &[Drift], item: &Drift, slot: Slot) -> bool {
    drift.iter().any(|other| other.node != item.node && other.code().affects_ownership() && other.slots.contains(slot))
}

/// Corrects `facts.repair_errors` for primaries that refuse writes because of `min-replicas-to-write`.
///
/// Such a primary fails the check of a slot repair, because `MIGRATE` is a write. But the same plan may reattach a
/// replica to it. If it does that for every such primary, all errors are dropped. Otherwise, one more message tells the
/// user what to do.
fn correct_errors_of_min_replicas(cluster: &Cluster, body: &PlanBody, facts: &mut Facts) {
    let reattached = body.node_repairs().filter(|(repair, _)| *repair == NodeRepair::Reattach);
    let restored_shards: Vec<_> = reattached.map(|(_, node)| cluster.shards.containing(node)).collect();
    let mut has_refusing_primary = false;
    for (id, node) in &facts.nodes {
        let refuses_writes = node.diagnosis.as_ref().is_some_and(|found| found.condition == Condition::RefusingWrites);
        let lacks_replicas = node.min_replicas > 0 && refuses_writes;
        if !lacks_replicas || !cluster.is_primary(id) {
            continue;
        }
        if !restored_shards.contains(&cluster.shards.containing(id)) {
            facts.repair_errors.push(format!("give {} a replica, or lower its min-replicas-to-write", node.address));
            return;
        }
        has_refusing_primary = true;
    }
    if has_refusing_primary {
        facts.repair_errors.clear();
    }
}

/// Finds the servers that can answer nil for existing keys during a plan, and whether clients would read from them. The
/// result has two kinds:
///
/// - `sources`: replicas of a source shard, which lack a key as soon as it has moved.
/// - `emptied`: nodes of a shard that loses its last slot, which Redis may turn into replicas of another shard before
///   they have its data.
pub(super) async fn find_replica_reads(
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    body: &PlanBody,
    facts: &Facts,
) -> ReplicaReads {
    let mut found = ReplicaReads { sources: find_source_replicas(cluster, body, facts), ..ReplicaReads::default() };

    // Redis does that unless `cluster-allow-replica-migration` is `no`. The driver turns the setting off during the
    // rollout if it has the permission. A node counts as `emptied` unless that is certain to work.
    let mut is_suspension_denied = false;
    for id in list_emptied_nodes(cluster, body) {
        let may_migrate = available_node(facts, id).is_some_and(|node| node.replica_migration != Some(false));
        if !may_migrate {
            continue;
        }
        let can_suspend = nodes.can_suspend_replica_migration(&Address::from(&cluster.nodes[id].value)).await;
        if can_suspend != Some(true) {
            found.emptied.insert(id.clone());
        }
        if can_suspend == Some(false) {
            is_suspension_denied = true;
        }
    }
    if found.sources.is_empty() && found.emptied.is_empty() {
        return found;
    }

    // A client that reads from one replica reads from the others as soon as it has found them, so ask some of those
    // too.
    let replicas = cluster.shards.values().flat_map(|shard| &shard.value.replicas);
    let replicas: Vec<&NodeId> =
        replicas.filter(|id| available_node(facts, id).is_some()).take(CLIENT_LISTS_MAX).collect();
    // A reader shows as a `READONLY` connection in the `CLIENT LIST` of a replica. In a cluster without replicas, a
    // client that would read from one looks like any other. That matters if the driver may not turn the setting off,
    // because the emptied primaries then become the first replicas.
    let may_miss_readers = replicas.is_empty() && is_suspension_denied;
    let asked: BTreeSet<&NodeId> = found.sources.iter().chain(&found.emptied).chain(replicas).collect();
    let mut queries = Vec::new();
    for id in asked {
        let address = Address::from(&cluster.nodes[id].value);
        queries.push(async move { nodes.has_readers(&address).await });
    }
    let answers: Vec<Option<bool>> = stream::iter(queries).buffer_unordered(CLIENT_LISTS_MAX).collect().await;
    // `None` means unknown: a server could not be asked, or its readers could not be recognized.
    found.has_readers = if answers.contains(&Some(true)) {
        Some(true)
    } else if may_miss_readers || answers.contains(&None) {
        None
    } else {
        Some(false)
    };
    found
}

/// Returns the replicas of the plan's sources that answer nil for a key that has moved, instead of redirecting.
fn find_source_replicas(cluster: &Cluster, body: &PlanBody, facts: &Facts) -> BTreeSet<NodeId> {
    let mut replicas = BTreeSet::new();
    for route in &body.routes() {
        let (source, _) = route;
        let shard = &cluster.shards[source].value;
        for id in shard.replicas.iter().filter(|id| available_node(facts, id).is_some()) {
            // A replica redirects only if it knows that the slot is open. After an atomic migration, even a replica of
            // Valkey can delete the keys before it hears of the new owner.
            let redirects = facts.is_classic(route)
                && replicates_open_slots(facts, &shard.primary)
                && replicates_open_slots(facts, id);
            if !redirects {
                replicas.insert(id.clone());
            }
        }
    }
    replicas
}

/// Returns whether the server shares open slots between a primary and its replicas, as Valkey does since version 8.
fn replicates_open_slots(facts: &Facts, id: &NodeId) -> bool {
    let version = available_node(facts, id).and_then(NodeFacts::release);
    version.is_some_and(|version| version.is_valkey && version.number.0 >= 8)
}

/// Returns the nodes of the shards from which the plan takes all slots.
fn list_emptied_nodes<'a>(cluster: &'a Cluster, body: &PlanBody) -> Vec<&'a NodeId> {
    let emptied = body.shards.iter().filter(|change| change.before > 0 && change.after == 0);
    emptied.filter_map(|change| cluster.shards.get(&change.id)).flat_map(|shard| shard.value.nodes()).collect()
}

impl NodeQueries<'_> {
    /// Looks for a client that reads keys from a replica of a source shard of `body`, and returns that replica. Only
    /// the first `CLIENT_LISTS_MAX` replicas are asked, so `None` proves nothing. The executor calls this during a
    /// rollout.
    pub async fn find_read_replica(self, cluster: &Cluster, body: &PlanBody) -> Option<Address> {
        let inspector = &self.find_inspector(cluster)?;
        let sources: BTreeSet<ShardId> = body.routes().into_iter().map(|(from, _)| from).collect();
        let mut queries = stream::FuturesUnordered::new();
        let source_shards = sources.iter().filter_map(|id| cluster.shards.get(id));
        for id in source_shards.flat_map(|shard| &shard.value.replicas).take(CLIENT_LISTS_MAX) {
            let address = Address::from(&cluster.nodes[id].value);
            queries.push(async move { inspector.nodes().has_readers(&address).await?.then_some(address) });
        }
        while let Some(found) = queries.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    }
}
