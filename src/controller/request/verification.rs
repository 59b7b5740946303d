//! Gives the verdict on a request.
//!
//! All actions of a plan can succeed while its request remains unfulfilled, for example because Redis has since moved a
//! new replica to another shard. After each successful rollout, the leader therefore repeats these steps:
//!
//! 1. Query the servers and list the *shortfalls*, which are the reasons why the request is not fulfilled: slots are
//!    unserved, a requested node is down, or drift undoes what the plan has achieved.
//! 2. If more work is known to remain, or a repair would help, propose a follow-up plan. The verdict then waits for the
//!    rollout of that plan.
//! 3. Otherwise, commit the verdict once there are no shortfalls, or they have had the time to end by themselves.
//!
//! The shortfalls are judged against the [`Expectation`], which is derived when the plan is made. It lists the nodes
//! that must be running in their shards, and the drift that was there before the plan.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::{
    Address, ClusterName, Drift, Finding, FindingCode, NodeId, PlanId, Rejection, Remedy, SHORTFALLS_MAX, ShardId,
    Shortfall, ShortfallCode, WrongRole,
};
use slotkeeper_driver::nodes::Depth;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{Attempt, ChangeResult, Commit, Submission};
use crate::controller::healing::checkup::find_restraint;
use crate::controller::look::Look;
use crate::controller::planning::task::Difference;
use crate::controller::{
    Caller, Change, Cluster, ControlError, Expectation, FollowUp, Op, PlanRecord, Previous, Requests,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A request fails if it needs more follow-up rollouts than this.
const FOLLOW_UPS_MAX: usize = 3;

/// How long a difference may last before a repair is planned, because gossip can still resolve it.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest wait for servers that have a long node timeout.
const NODE_TIMEOUT_WAIT_MAX: Duration = Duration::from_secs(120);

/// How long the first probes of a new cache node may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

impl Requests<'_> {
    /// Observes the cluster after the rollout of `record`, and commits either a follow-up or the verdict.
    pub(super) async fn conclude(
        self,
        caller: &Caller,
        name: &ClusterName,
        record: &PlanRecord,
    ) -> Result<(), ControlError> {
        let expectation = record.derivation.expectation.as_ref();
        // The controller of `apply --seed` has read its topology from the broken cluster, so that topology can lack the
        // nodes which the repair has reconnected. Import it again.
        if record.request.is_repair()
            && self.controller.nodes().is_local()
            && !self.controller.cluster(name)?.has_rollout()
            && let Err(error) = Box::pin(self.read_servers_again(caller, name)).await
        {
            warn!(cluster = %name, %error, "could not read the servers again after the repair");
        }
        let scope = if record.plan.author.is_system() { DriftScope::LeaderPlan } else { DriftScope::UserPlan };
        let shards = list_concerned_shards(record);
        let started = Instant::now();
        let mut has_tried_repair = false;
        let has_skipped = record.rollout.as_ref().is_some_and(|rollout| rollout.obsolete.values().any(|ran| !ran));
        loop {
            let (look, assessment) =
                Look::take(Box::pin(self.find_shortfalls(name, &[], expectation, scope, shards.as_ref()))).await;
            let Assessment { mut shortfalls, can_repair, timeout } = assessment?;
            let waited = look.proves_since(started);
            let has_timed_out = waited >= timeout;
            // A repair is tried early, and once more at the end, when a failover may have cleared its way.
            let is_repair_due = has_timed_out || (!has_tried_repair && waited >= GOSSIP_TIMEOUT);
            let needs_follow_up = match record.follow_up() {
                // The plan was known to do only a part of the request. For example, a server must leave the cluster
                // before it can join in another role.
                Some(FollowUp::Remainder) => true,
                // The plan was a repair, which can bring further faults to light, such as keys that a promoted replica
                // has in slots of other shards.
                Some(FollowUp::Repair) => {
                    (has_skipped && !has_tried_repair) || (is_repair_due && !shortfalls.is_empty())
                }
                // The plan should have been enough, so only a fault that a repair can end is worth another plan.
                None => is_repair_due && can_repair,
            };
            if needs_follow_up {
                has_tried_repair = true;
                match Box::pin(self.propose_follow_up(caller, name, record)).await {
                    Ok(result) if result.plan.is_some() => return Ok(()),
                    // The planner has found nothing more to do. It has checked the whole request against the cluster,
                    // which can reveal shortfalls that the expectation of the finished plan did not cover.
                    Ok(result) if shortfalls.is_empty() => shortfalls = result.shortfalls,
                    Ok(_) => {}
                    // The interrupted rollouts wait for this verdict, so it cannot wait for them.
                    Err(ControlError::Rejected(Rejection::RolloutActive { plan, .. }))
                        if self.controller.cluster(name)?.active.is_none() =>
                    {
                        if record.follow_up() == Some(FollowUp::Remainder) {
                            let reason = format!("the rest cannot be planned before the end of plan {plan}");
                            shortfalls.push(ShortfallCode::NoFollowUp.with(reason));
                        }
                    }
                    // The queue will call this function again.
                    Err(error) if error.is_transient() => return Err(error),
                    Err(error) => {
                        shortfalls.push(ShortfallCode::NoFollowUp.with(format!("the rest cannot be planned: {error}")));
                    }
                }
            }
            if has_timed_out || shortfalls.is_empty() {
                let op = Op::Conclude { cluster: name.clone(), plan: record.plan.id.clone(), shortfalls };
                return self.controller.submit(caller, op).await.map(drop);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Proposes the next plan of a request, if it needs one.
    async fn propose_follow_up(
        self,
        caller: &Caller,
        name: &ClusterName,
        record: &PlanRecord,
    ) -> Result<ChangeResult, ControlError> {
        let cluster = self.controller.cluster(name)?;
        // `earlier` has all previous plans of the request. Count only those that ran: the others became outdated and
        // were replaced before they started.
        let rollouts = record.earlier.iter().filter_map(|id| cluster.plans.get(id)?.rollout.as_ref()).count();
        if rollouts >= FOLLOW_UPS_MAX {
            return Err(Rejection::conflict(format!("the request has already had {FOLLOW_UPS_MAX} follow-ups")).into());
        }
        // The leader normally stores no plan that fails a safety check (`Commit::Passing`). But the user of `apply` is
        // waiting, and learns more from the plan's failed checks than from the verdict.
        let shows_failures = self.controller.nodes().is_local() && record.follow_up() == Some(FollowUp::Remainder);
        let commit = if shows_failures { Commit::Always } else { Commit::Passing };
        let submission = &Submission::repeat(record, Previous::Finished(record.plan.id.clone()));
        Attempt { controller: self.controller, caller, submission, commit }.run(&cluster).await
    }
}

/// Returns what the leader verifies after the rollout, or `None` if it has nothing to do then.
pub(super) fn derive_expectation(cluster: &Cluster, difference: &Difference) -> Option<Expectation> {
    if let Some(expectation) = &difference.unmet_expectation {
        // This is a repair after a rollout, so the original expectation applies. But a server that has restarted under
        // a new node ID is removed and added again, so expect the new IDs instead of the removed ones.
        let mut expectation = expectation.clone();
        expectation.nodes.retain(|node| !difference.node_actions.removals.contains(node));
        expectation.nodes.extend(difference.listed.iter().cloned());
        return Some(expectation);
    }
    // The expectation is also where a follow-up is recorded, so a plan with one needs it even if nothing can be
    // checked.
    let can_check_servers = cluster.driver.capabilities().observes_nodes || cluster.policy.health.is_enabled();
    if !can_check_servers && difference.follow_up.is_none() {
        return None;
    }
    Some(Expectation {
        nodes: difference.listed.clone(),
        needs_health: difference.lists_cluster,
        follow_up: difference.follow_up,
        removes_nodes: !difference.node_actions.removals.is_empty(),
        ..Expectation::default()
    })
}

/// Notes the `drift` that predates the plan, so that it does not count against the rollout. The exception is drift that
/// the plan is meant to repair.
pub(super) fn tolerate_drift(expectation: &mut Expectation, difference: &Difference, drift: &[Drift]) {
    for item in drift {
        let is_to_be_repaired = difference.is_follow_up_repair() && item.remedy.is_repair();
        if !is_to_be_repaired {
            expectation.known_drift.insert((item.code(), item.node.clone()));
        }
    }
}

/// Which drift keeps a request from being fulfilled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DriftScope {
    /// No drift as such, because no plan has run. Only unserved slots and nodes that are down count.
    Ignored,
    /// For a user's plan: the new drift that `breaks_goal` selects. If the user has asked for a repair, all drift.
    UserPlan,
    /// For a plan that the leader has proposed itself. Like `UserPlan`, except that a repair need not end the drift
    /// that only a person can resolve.
    LeaderPlan,
}

/// The result of one look at the cluster.
pub(super) struct Assessment {
    pub shortfalls: Vec<Shortfall>,
    /// Whether a repair would end a shortfall, without undoing the work of another tool.
    pub can_repair: bool,
    /// How long the shortfalls may last before they are final.
    pub timeout: Duration,
}

impl Requests<'_> {
    /// Observes the cluster once, and returns how it falls short. If the request is about some `shards` only, an outage
    /// of another does not count. The cluster is judged as if the `pending` changes were committed.
    pub(super) async fn find_shortfalls(
        self,
        name: &ClusterName,
        pending: &[Change],
        expectation: Option<&Expectation>,
        scope: DriftScope,
        shards: Option<&BTreeSet<ShardId>>,
    ) -> Result<Assessment, ControlError> {
        let expectation = expectation.cloned().unwrap_or_default();
        let is_repair = expectation.follow_up == Some(FollowUp::Repair);
        let mut drift = Vec::new();
        let mut node_timeout = Duration::ZERO;
        // Only a driver that queries its nodes, as that for Redis Cluster does, has an inspector and can find drift.
        if self.controller.nodes().find_inspector(&*self.controller.cluster(name)?).is_some() {
            // `Depth::Keys` also counts the keys that nodes have in slots that they do not own. That is expensive for
            // the servers, so only the verdict on a repair does it.
            let depth = if is_repair { Depth::Keys } else { Depth::Full };
            let report = self.controller.nodes().read_drift(name, depth).await?;
            drift = report.drift;
            node_timeout = Duration::from_millis(report.node_timeout_ms.unwrap_or(0));
        }
        let mut cluster = self.controller.cluster(name)?;
        if !pending.is_empty() {
            let changed = cluster.with_changes(pending)?;
            // The drift of a node says nothing about it at another address, or in another state.
            drift.retain(|item| item.node.as_ref().is_none_or(|id| changed.nodes.get(id) == cluster.nodes.get(id)));
            cluster = changed.into();
        }

        let mut shortfalls = find_outages(&cluster, &expectation, &drift, shards);
        shortfalls.extend(self.find_replaced_nodes(&cluster, &expectation, &drift).await);
        let mut can_repair = false;
        for item in drift.iter().filter(|item| !is_outage_elsewhere(&cluster, &expectation, item, shards)) {
            let is_harmful = match (scope, is_repair) {
                // The leader's own repair answers only for the drift that a repair or some more time can end.
                (DriftScope::LeaderPlan, true) => item.remedy.is_repair() || matches!(item.remedy, Remedy::Wait(_)),
                // A user who asks for a repair expects that no drift remains.
                (_, true) => true,
                (DriftScope::Ignored, false) => false,
                (_, false) => breaks_goal(&cluster, &expectation, item, &drift),
            };
            if is_harmful || (expectation.needs_health && spoils_list(&cluster, &expectation, item)) {
                shortfalls.push(ShortfallCode::Drift.with(item.to_string()).with_remedy_of(Some(item)));
            }
            // Drift of a requested node may be the cause of another shortfall, even if it is not one itself.
            let is_expected_node = item.node.as_ref().is_some_and(|node| expectation.nodes.contains(node));
            let may_cause_shortfall = is_expected_node && !shortfalls.is_empty();
            if item.remedy == Remedy::Repair && (is_harmful || may_cause_shortfall) {
                can_repair = true;
            }
        }
        // A repair ends all drift at once. None is proposed if it would move back slots that another tool has moved, or
        // act on a node in maintenance.
        if find_restraint(&cluster, &drift).is_some() {
            can_repair = false;
        }
        shortfalls.truncate(SHORTFALLS_MAX);
        let timeout = choose_timeout(&shortfalls, node_timeout);
        Ok(Assessment { shortfalls, can_repair, timeout })
    }

    /// Reports the requested nodes whose servers now have another node ID.
    ///
    /// Drift does not show that for a node in maintenance, or for one that its peers have forgotten, so this function
    /// asks those servers directly.
    async fn find_replaced_nodes(
        self,
        cluster: &Cluster,
        expectation: &Expectation,
        drift: &[Drift],
    ) -> Vec<Shortfall> {
        let mut shortfalls = Vec::new();
        for id in &expectation.nodes {
            let is_hidden_from_drift = cluster.is_reserved(id) || has_drift(drift, id, &[FindingCode::MissingNode]);
            if is_hidden_from_drift
                && let Some(node) = cluster.nodes.get(id)
                && let Some(other) = self.controller.nodes().find_other_id(cluster, &node.value).await
            {
                let message = format!("the request lists {}, but that server now has the node ID {other}", node.value);
                shortfalls.push(ShortfallCode::NodeDown.with(message));
            }
        }
        shortfalls
    }
}

/// Reports slots that are not served, and requested nodes that are down.
fn find_outages(
    cluster: &Cluster,
    expectation: &Expectation,
    drift: &[Drift],
    shards: Option<&BTreeSet<ShardId>>,
) -> Vec<Shortfall> {
    let mut shortfalls = Vec::new();
    let is_serving = match shards {
        Some(shards) => {
            let mut primaries = shards.iter().filter_map(|id| Some(&cluster.shards.get(id)?.value.primary));
            !primaries.any(|id| is_down(cluster, drift, id) && cluster.serves_slots(id))
        }
        None => serves_all_slots(cluster, drift),
    };
    if !is_serving {
        let shortfall = ShortfallCode::NotServing.with("the cluster does not serve all of its slots");
        shortfalls.push(shortfall.with_remedy_of(drift.first()));
    }
    for id in &expectation.nodes {
        if is_down(cluster, drift, id) {
            let cause = drift.iter().find(|item| item.node.as_ref() == Some(id));
            shortfalls.extend(cluster.describe_listed_outage(id).map(|shortfall| shortfall.with_remedy_of(cause)));
        }
    }
    // Another plan may have removed a requested node. That is no shortfall if a new node has its address.
    for (_, node) in cluster.list_departed() {
        if expectation.nodes.contains(&node.id) && cluster.find_at(&node.address).is_none() {
            let message = format!("the request lists {}, but that node has been removed", node.address);
            shortfalls.push(ShortfallCode::NodeDown.with(message));
            break;
        }
    }
    // A node that the health checks have not reached yet cannot be assumed to be up.
    if cluster.policy.health.is_enabled()
        && let Some(node) = cluster.nodes.values().find(|node| !cluster.health.contains_key(&node.value.id))
    {
        let message = format!("cannot tell whether the cluster serves: {} has no probe result yet", node.value);
        shortfalls.push(ShortfallCode::Unverified.with(message));
    }
    shortfalls
}

/// Returns whether `item` is about the failure of a server that is neither requested nor in one of `shards`.
fn is_outage_elsewhere(
    cluster: &Cluster,
    expectation: &Expectation,
    item: &Drift,
    shards: Option<&BTreeSet<ShardId>>,
) -> bool {
    let (Some(shards), Some(node)) = (shards, &item.node) else { return false };
    let is_concerned =
        expectation.nodes.contains(node) || cluster.shards.containing(node).is_some_and(|id| shards.contains(id));
    item.code() == FindingCode::OtherNode && !is_concerned
}

/// Returns the shards that the plan of `record` has changed, or `None` if its request is about the whole cluster.
fn list_concerned_shards(record: &PlanRecord) -> Option<BTreeSet<ShardId>> {
    if record.request.lists_cluster()
        || record.ends_outage
        || record.request.is_repair()
        || record.derivation.is_follow_up_repair
    {
        return None;
    }
    let mut shards = BTreeSet::new();
    let mut nodes = BTreeSet::new();
    for action in &record.plan.body.actions {
        shards.extend(action.kind.source().into_iter().chain(action.kind.target()).cloned());
        nodes.extend(action.kind.nodes());
    }
    for (shard, members) in &record.plan.nodes {
        if members.iter().any(|member| nodes.contains(&member.id)) {
            shards.insert(shard.clone());
        }
    }
    Some(shards)
}

fn serves_all_slots(cluster: &Cluster, drift: &[Drift]) -> bool {
    if cluster.table.unassigned_count() > 0 {
        return false;
    }
    if drift.iter().any(|item| matches!(item.code(), FindingCode::ClusterDown | FindingCode::Uncovered)) {
        return false;
    }
    !cluster.nodes.keys().any(|id| is_down(cluster, drift, id) && cluster.serves_slots(id))
}

/// Returns whether the node does not reply, another server replies at its address, or it fails its health checks.
fn is_down(cluster: &Cluster, drift: &[Drift], node: &NodeId) -> bool {
    has_drift(drift, node, &[FindingCode::Unreachable, FindingCode::OtherNode]) || cluster.has_failed(node)
}

/// Returns whether `drift` has an item about `node` with one of `codes`.
fn has_drift(drift: &[Drift], node: &NodeId, codes: &[FindingCode]) -> bool {
    drift.iter().any(|item| item.node.as_ref() == Some(node) && codes.contains(&item.code()))
}

/// Returns whether `item` keeps a listed server from working, even if it is older than the request. A node that is down
/// has a shortfall of its own.
fn spoils_list(cluster: &Cluster, expectation: &Expectation, item: &Drift) -> bool {
    let is_listed =
        item.node.as_ref().is_some_and(|node| expectation.nodes.contains(node) && !cluster.is_reserved(node));
    let is_down = matches!(item.code(), FindingCode::Unreachable | FindingCode::OtherNode);
    // Gossip ends some drift by itself, and a rollout causes some.
    let may_pass = matches!(item.remedy, Remedy::Wait(_)) || cluster.has_rollout();
    is_listed && !is_down && !may_pass
}

/// Returns whether `item` undoes what a plan achieves: it is new, and changes who is a member, in which shard, or who
/// owns a slot.
fn breaks_goal(cluster: &Cluster, expectation: &Expectation, item: &Drift, drift: &[Drift]) -> bool {
    let was_there_before = expectation.known_drift.contains(&(item.code(), item.node.clone()));
    if was_there_before {
        return false;
    }
    // A recorded replica runs as a primary. After an ordinary failover, the remedy is to wait until the leader has
    // recorded it, and no harm is done. If the remedy is a repair, the node is a former primary that has returned
    // without a role, and replicates no shard at all.
    if matches!(item.finding, Finding::WrongRole { role: WrongRole::Promoted, .. }) {
        return item.remedy.is_repair();
    }
    match item.code() {
        FindingCode::ReplicaElsewhere => {
            item.node.as_ref().is_some_and(|node| is_needed_in_shard(cluster, expectation, drift, node))
        }
        // A removed server that returns has a new ID, so it appears as an unknown node.
        FindingCode::UnknownNode => expectation.removes_nodes && matches!(item.remedy, Remedy::Import(_)),
        // A server with another node ID replies at the node's address.
        FindingCode::OtherNode => true,
        code => code.affects_ownership(),
    }
}

/// Returns whether the request needs `replica` in its recorded shard, although the server now follows another primary.
///
/// By default, Redis itself moves spare replicas and the nodes of an emptied shard. That matters only if the shard has
/// slots, and either the request lists the replica or the shard has no other one left.
fn is_needed_in_shard(cluster: &Cluster, expectation: &Expectation, drift: &[Drift], replica: &NodeId) -> bool {
    let Some(shard) = cluster.shard_of(replica).map(|shard| &shard.value) else { return false };
    if shard.primary == *replica || cluster.table.count_of(&shard.id) == 0 {
        return false;
    }
    expectation.nodes.contains(replica)
        || shard.replicas.iter().all(|id| has_drift(drift, id, &[FindingCode::ReplicaElsewhere]))
}

/// Returns how long `shortfalls` can take to end by themselves.
fn choose_timeout(shortfalls: &[Shortfall], node_timeout: Duration) -> Duration {
    if shortfalls.iter().any(|shortfall| shortfall.code == ShortfallCode::Unverified) {
        return PROBE_TIMEOUT;
    }
    // The servers need twice their node timeout to elect a replica, and to trust a primary that has returned.
    node_timeout.saturating_mul(2).clamp(GOSSIP_TIMEOUT, NODE_TIMEOUT_WAIT_MAX)
}

/// Refuses a follow-up of plan `finished` whose `changes` bring back a node that was given up during its rollout.
///
/// For example, a request lists server A, and A dies during the rollout. An urgent plan declares A dead and removes it.
/// The follow-up would find A missing and add it again. But the removal is newer than the request, so it stands.
pub(super) fn check_nothing_returns(cluster: &Cluster, finished: &PlanId, changes: &[Change]) -> Result<(), Rejection> {
    let Some(record) = cluster.plans.get(finished) else { return Ok(()) };
    // An urgent plan that gives up a node marks the rollout's actions on that node as obsolete. Without such a mark,
    // there is nothing to check.
    let has_obsolete_actions = record.rollout.as_ref().is_some_and(|rollout| !rollout.obsolete.is_empty());
    if !has_obsolete_actions {
        return Ok(());
    }
    for known in record.plan.nodes.values().flatten() {
        let returns = changes.iter().any(|change| match change {
            Change::AddNode { node, .. } => Address::from(node) == known.address,
            Change::UndrainNode { node } => *node == known.id && cluster.is_lost(node),
            _ => false,
        });
        // If the plan has removed the server itself, it did so to let the follow-up add it in another place.
        if returns && !record.plan.list_removals().any(|removed| *removed == known.id) {
            let reason = format!("the request needs {}, which was given up during its rollout", known.address);
            return Err(Rejection::conflict(reason));
        }
    }
    Ok(())
}
