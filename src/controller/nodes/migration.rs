//! Checks with the data nodes that the migrations of a plan, or of its rollback, can run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{
    ActionKind, ActionState, Address, Condition, FindingCode, NodeFacts, NodeId, NodeRepair, PlanBody, PlanId,
    Rollback, RolloutState, Route, RouteError, ShardId, Slot, SlotSet, Timing,
};
use slotkeeper_driver::NodeAdmin;
use slotkeeper_driver::nodes::Survey;
use slotkeeper_planner::{Facts, ReplicaReads};
use tokio::time::timeout;

use crate::controller::{Cluster, Controller, Nodes};

/// How long a rollback request waits for the nodes. A rollback is often requested because one of them hangs.
const ROLLBACK_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most lists of clients that are read at a time. One can have several megabytes.
const CLIENT_LISTS_MAX: usize = 16;

impl Nodes<'_> {
    /// Returns a replica of one of the first sources of `body` from which a client reads keys.
    pub async fn find_read_replica(self, cluster: &Cluster, body: &PlanBody) -> Option<Address> {
        let inspector = &self.inspector(cluster.driver)?;
        let sources: BTreeSet<ShardId> = body.routes().into_iter().map(|(from, _)| from).collect();
        let mut queries = stream::FuturesUnordered::new();
        for id in sources
            .iter()
            .filter_map(|id| cluster.shards.get(id))
            .flat_map(|shard| &shard.value.replicas)
            .take(CLIENT_LISTS_MAX)
        {
            let address = Address::from(&cluster.nodes[id].value);
            queries.push(async move { inspector.nodes().has_readers(&address).await?.then_some(address) });
        }
        loop {
            if let Some(address) = queries.next().await? {
                return Some(address);
            }
        }
    }
}

/// Returns why the slots that the rollout of `plan` has moved cannot move back.
pub(in crate::controller) async fn rollback_error(
    controller: &Controller,
    cluster: &Cluster,
    plan: &PlanId,
) -> Option<RouteError> {
    let inspector = controller.nodes().inspector(cluster.driver)?;
    let record = cluster.plans.get(plan)?;
    let rollout = record.rollout.as_ref()?;
    // While the rollout is running, count unstarted actions too: they can start before the rollback is committed.
    let is_running = rollout.state == RolloutState::Running;
    let mut routes = BTreeSet::new();
    for action in &record.plan.body.actions {
        let may_have_moved = rollout
            .state_of(action.id)
            .map_or(is_running, |state| state.is_in_flight() || rollout.is_revertible(action.id));
        if may_have_moved && let ActionKind::MoveSlots { from, to, .. } = &action.kind {
            routes.insert((to.clone(), from.clone()));
        }
    }
    let methods =
        timeout(ROLLBACK_PROBE_TIMEOUT, inspector.nodes().select_methods(&cluster.planned_topology(), &routes)).await;
    let timed_out = || RouteError::ProbeFailed(format!("a node did not reply within {ROLLBACK_PROBE_TIMEOUT:?}"));
    let errors: Vec<RouteError> =
        methods.map_or_else(|_| vec![timed_out()], |methods| methods.into_values().filter_map(Result::err).collect());
    // A migration that is known to be unsupported always prevents the rollback. A failure to query the nodes
    // prevents it only if the plan already warned that it cannot be rolled back.
    let one_way = record.plan.rollback() == Rollback::Refused;
    errors.into_iter().find(|error| one_way || matches!(error, RouteError::Unsupported(_)))
}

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
        kinds.retain(|kind| !matches!(kind, ActionKind::Join { node, .. } if facts.returning.contains(node)));
        let errors = nodes.check_membership(&cluster.topology(), &cluster.planned_topology(), survey, &kinds).await;
        facts.membership_errors = errors.iter().map(ToString::to_string).collect();
    }
    let reachable = reachable_shards(cluster, facts);
    let mut routes = BTreeSet::new();
    for (from, to) in body.routes() {
        if reachable.contains(&from) && reachable.contains(&to) {
            routes.extend([(to.clone(), from.clone()), (from, to)]);
        }
    }
    facts.methods = nodes.select_methods(&cluster.planned_topology(), &routes).await;
    facts.aborted_slots = aborted_slots(cluster);
    let mut repairs = BTreeMap::new();
    for action in &body.actions {
        if let ActionKind::RepairSlot { slot, owner } = &action.kind {
            repairs.insert(*slot, owner.clone());
        }
    }
    probe_repairs(nodes, cluster, body, &repairs, facts).await;
    // A primary that lacks replicas refuses the probe.
    let waiting = facts.nodes.iter().filter(|(_, node)| {
        node.min_replicas > 0
            && node.diagnosis.as_ref().is_some_and(|found| found.condition == Condition::RefusingWrites)
    });
    let waiting: Vec<_> = waiting.filter(|(id, _)| cluster.is_primary(id) && !facts.repair_errors.is_empty()).collect();
    let reattached = body.node_repairs().filter(|(repair, _)| *repair == NodeRepair::Reattach);
    let restored: Vec<_> = reattached.map(|(_, node)| cluster.shards.containing(node)).collect();
    if let Some((_, node)) = waiting.iter().find(|(id, _)| !restored.contains(&cluster.shards.containing(id))) {
        facts.repair_errors.push(format!("give {} a replica, or lower its min-replicas-to-write", node.address));
    } else if !waiting.is_empty() {
        facts.repair_errors.clear();
    }
}

/// Measures the round trips to the plan's sources and targets.
pub(super) async fn measure_timing(nodes: &dyn NodeAdmin, cluster: &Cluster, body: &PlanBody, facts: &Facts) -> Timing {
    let shards: BTreeSet<ShardId> = body.routes().into_iter().flat_map(|(from, to)| [from, to]).collect();
    nodes.measure_timing(&cluster.planned_topology(), &(&shards & &reachable_shards(cluster, facts))).await
}

/// Finds the servers that can answer nil for existing keys during a plan, and whether clients would read from them.
pub(super) async fn find_replica_reads(
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    body: &PlanBody,
    facts: &Facts,
) -> ReplicaReads {
    let available = |id: &NodeId| facts.nodes.get(id).filter(|node| node.outage().is_none());
    let address = |id: &NodeId| Address::from(&cluster.nodes[id].value);
    let replicates_open_slots = |id: &NodeId| {
        let version = available(id).and_then(NodeFacts::release);
        version.is_some_and(|version| version.is_valkey && version.number.0 >= 8)
    };
    let mut found = ReplicaReads::default();
    // After an atomic migration, even a replica of Valkey can delete the keys before it hears of the new owner.
    for route in &body.routes() {
        let shard = &cluster.shards[&route.0].value;
        let redirects =
            |id: &NodeId| facts.is_classic(route) && replicates_open_slots(&shard.primary) && replicates_open_slots(id);
        found.sources.extend(shard.replicas.iter().filter(|id| available(id).is_some() && !redirects(id)).cloned());
    }
    let emptied = body.shards.iter().filter(|change| change.before > 0 && change.after == 0);
    let emptied = emptied.filter_map(|change| cluster.shards.get(&change.id)).flat_map(|shard| shard.value.nodes());
    let mut is_denied = false;
    for id in emptied.collect::<Vec<_>>() {
        if available(id).is_some_and(|node| node.replica_migration != Some(false)) {
            let permission = nodes.can_suspend_replica_migration(&address(id)).await;
            is_denied |= permission == Some(false);
            found.emptied.extend((permission != Some(true)).then(|| id.clone()));
        }
    }
    if found.sources.is_empty() && found.emptied.is_empty() {
        return found;
    }

    // A client that reads from one replica reads from the others as soon as it has found them.
    let replicas = cluster.shards.values().flat_map(|shard| &shard.value.replicas);
    let replicas: Vec<&NodeId> = replicas.filter(|id| available(id).is_some()).take(CLIENT_LISTS_MAX).collect();
    // Without a replica, such a client looks like any other.
    let is_hidden = replicas.is_empty() && is_denied;
    let witnesses: BTreeSet<&NodeId> = found.sources.iter().chain(&found.emptied).chain(replicas).collect();
    let mut queries = Vec::new();
    for id in witnesses {
        let address = address(id);
        queries.push(async move { nodes.has_readers(&address).await });
    }
    let answers: Vec<Option<bool>> = stream::iter(queries).buffer_unordered(CLIENT_LISTS_MAX).collect().await;
    let has_readers = answers.contains(&Some(true));
    found.has_readers = (has_readers || !is_hidden && !answers.contains(&None)).then_some(has_readers);
    found
}

/// Tries the path from each source of an approved plan to its targets. Returns one message per failure.
pub(super) async fn rehearse(nodes: &dyn NodeAdmin, cluster: &Cluster, body: &PlanBody, facts: &Facts) -> Vec<String> {
    let failures = nodes.rehearse(&cluster.planned_topology(), &body.routes(), &facts.sample).await;
    failures.iter().map(|failure| format!("{}: {failure}", FindingCode::MigrationMethod)).collect()
}

/// Checks that the keys of each slot in `repairs` can be migrated to the shard that should own the slot. Stores any
/// errors in `facts.repair_errors`.
async fn probe_repairs(
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    body: &PlanBody,
    repairs: &BTreeMap<Slot, ShardId>,
    facts: &mut Facts,
) {
    if repairs.is_empty() {
        return;
    }
    // A repair moves keys to the slot's owner from each node that claims the slot or is migrating or importing it.
    let mut routes: BTreeSet<Route> = BTreeSet::new();
    for drift in facts.drift.iter().filter(|drift| drift.code() != FindingCode::Disagreement) {
        let mut shards = cluster.shards.values().map(|shard| &shard.value);
        let Some(source) = shards.find(|shard| drift.node.as_ref() == Some(&shard.primary)) else { continue };
        let is_collected = body.node_repairs().any(|repair| repair == (NodeRepair::CollectKeys, &source.primary));
        // Any keys in a slot that only this node has open are stray keys.
        let is_elsewhere = |slot: Slot| {
            let mut others =
                facts.drift.iter().filter(|other| other.node != drift.node && other.code().affects_ownership());
            others.any(|other| other.slots.contains(slot))
        };
        let has_keys = |slot: &Slot| drift.code() != FindingCode::OpenSlot || is_collected || is_elsewhere(*slot);
        let owners = drift.slots.iter().filter(has_keys).filter_map(|slot| repairs.get(&slot));
        let owners = owners.filter(|owner| **owner != source.id);
        routes.extend(owners.map(|owner| (source.id.clone(), owner.clone())));
    }
    facts.repair_errors = nodes.check_repair(&cluster.topology(), &reachable_shards(cluster, facts), &routes).await;
}

/// Returns the shards whose primary replied when `facts` was collected. Unreachable primaries are reported separately,
/// by the `reachable` preflight check.
fn reachable_shards(cluster: &Cluster, facts: &Facts) -> BTreeSet<ShardId> {
    let shards = cluster.shards.values().map(|shard| &shard.value);
    shards
        .filter(|shard| facts.nodes.get(&shard.primary).is_some_and(|node| node.outage().is_none()))
        .map(|shard| shard.id.clone())
        .collect()
}

/// Returns the slots whose most recent move was abandoned, according to the retained plans.
fn aborted_slots(cluster: &Cluster) -> SlotSet {
    let mut rollouts: Vec<_> =
        cluster.plans.values().filter_map(|record| Some((record.rollout.as_ref()?, &record.plan.body))).collect();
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
            if let Some(part) = rollout.completed_part(action) {
                for slot in part.kind.ranges().iter().flat_map(|range| range.slots()) {
                    slots.remove(slot);
                }
            }
        }
    }
    slots
}
