//! Judges whether a request is fulfilled, and proposes the follow-up that it still needs.

use std::time::Duration;

use slotkeeper_core::domain::{
    ClusterName, Drift, Finding, FindingCode, HealthStatus, NodeId, Rejection, Remedy, Shortfall, ShortfallCode,
    WrongRole,
};
use slotkeeper_driver::nodes::Depth;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{Attempt, ChangeResult, Commit, Submission};
use crate::controller::healing::checkup::find_restraint;
use crate::controller::{Caller, Cluster, ControlError, Expectation, FollowUp, Op, PlanRecord, Previous, Requests};

/// How long a difference may last before a repair is planned, because gossip can still resolve it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for servers that have a long node timeout.
const NODE_TIMEOUT_WAIT_MAX: Duration = Duration::from_secs(120);
/// How long the first probes of a new cache node may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const FOLLOW_UPS_MAX: usize = 3;
const SHORTFALLS_MAX: usize = 16;

/// Which drift keeps a request from being fulfilled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// None: no plan has run, so only the state of the servers counts.
    Servers,
    /// The drift that is new and breaks the goal. For a repair, all drift.
    Request,
    /// Like `Request`, for a plan of the leader. The leader has not set out to end what needs a person.
    Remedy,
}

/// The result of one look at the cluster.
pub(super) struct Assessment {
    pub shortfalls: Vec<Shortfall>,
    /// Whether a repair would end a shortfall, without undoing the work of another tool.
    can_repair: bool,
    /// How long the shortfalls may last before they are final.
    timeout: Duration,
}

impl Requests<'_> {
    /// Observes the cluster after the rollout of `record`, and commits either a follow-up or the verdict.
    pub(super) async fn conclude(
        self,
        caller: &Caller,
        name: &ClusterName,
        record: &PlanRecord,
    ) -> Result<(), ControlError> {
        let expectation = record.derivation.expectation.as_ref();
        if record.request.is_repair()
            && self.controller.nodes().is_local()
            && !self.controller.cluster(name)?.has_rollout()
            && let Err(error) = Box::pin(self.read_servers_again(caller, name)).await
        {
            warn!(cluster = %name, %error, "could not read the servers again after the repair");
        }
        let scope = if record.plan.author.is_system() { Scope::Remedy } else { Scope::Request };
        let started = Instant::now();
        let mut has_tried_repair = false;
        loop {
            let Assessment { mut shortfalls, can_repair, timeout } =
                self.find_shortfalls(name, expectation, scope).await?;
            let is_late = started.elapsed() >= timeout;
            // A repair is tried early, and once more at the end, when a failover may have cleared its way.
            let is_repair_due = is_late || !has_tried_repair && started.elapsed() >= SETTLE_TIMEOUT;
            let needs_follow_up = match record.follow_up() {
                Some(FollowUp::Remainder) => true,
                Some(FollowUp::Repair) => is_repair_due && !shortfalls.is_empty(),
                None => is_repair_due && can_repair,
            };
            if needs_follow_up {
                has_tried_repair = true;
                match Box::pin(self.follow_up(caller, name, record)).await {
                    Ok(result) if result.plan.is_some() => return Ok(()),
                    // The plan that has run may have expected less than the whole request does.
                    Ok(result) if shortfalls.is_empty() => shortfalls = result.shortfalls,
                    Ok(_) => {}
                    Err(error) if error.is_transient() => return Err(error),
                    Err(error) => {
                        shortfalls.push(ShortfallCode::NoFollowUp.with(format!("the rest cannot be planned: {error}")));
                    }
                }
            }
            if is_late || shortfalls.is_empty() {
                let op = Op::Conclude { cluster: name.clone(), plan: record.plan.id.clone(), shortfalls };
                return self.controller.submit(caller, op).await.map(drop);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Proposes the next plan of a request, if it needs one.
    async fn follow_up(
        self,
        caller: &Caller,
        name: &ClusterName,
        record: &PlanRecord,
    ) -> Result<ChangeResult, ControlError> {
        let cluster = self.controller.cluster(name)?;
        let rollouts = record.earlier.iter().filter_map(|id| cluster.plans.get(id)?.rollout.as_ref()).count();
        if rollouts >= FOLLOW_UPS_MAX {
            return Err(Rejection::conflict(format!("the request has already had {FOLLOW_UPS_MAX} follow-ups")).into());
        }
        // The user of `apply` is waiting, and learns more from a plan with failed checks than from the verdict.
        let shows_failures = self.controller.nodes().is_local() && record.follow_up() == Some(FollowUp::Remainder);
        let commit = if shows_failures { Commit::Always } else { Commit::Passing };
        let submission = &Submission::repeat(record, Previous::Finished(record.plan.id.clone()));
        Attempt { controller: self.controller, caller, submission, commit }.run(&cluster).await
    }

    /// Observes the cluster once, and returns how it falls short.
    pub(super) async fn find_shortfalls(
        self,
        name: &ClusterName,
        expectation: Option<&Expectation>,
        scope: Scope,
    ) -> Result<Assessment, ControlError> {
        let expectation = expectation.cloned().unwrap_or_default();
        let is_repair = expectation.follow_up == Some(FollowUp::Repair);
        let mut drift = Vec::new();
        let mut node_timeout = Duration::ZERO;
        if self.controller.nodes().inspector(self.controller.cluster(name)?.driver).is_some() {
            let depth = if is_repair { Depth::Keys } else { Depth::Full };
            let report = self.controller.nodes().read_drift(name, depth).await?;
            drift = report.drift;
            node_timeout = Duration::from_millis(report.node_timeout_ms.unwrap_or(0));
        }
        let cluster = self.controller.cluster(name)?;
        let mut shortfalls = find_outages(&cluster, &expectation, &drift);
        // Drift does not show a node as down while it is in maintenance, or after its peers have forgotten it.
        let is_missing = |id: &NodeId| {
            drift.iter().any(|item| item.code() == FindingCode::MissingNode && item.node.as_ref() == Some(id))
        };
        for id in &expectation.nodes {
            if (cluster.is_reserved(id) || is_missing(id))
                && let Some(node) = cluster.nodes.get(id)
                && let Some(other) = self.controller.nodes().find_other_id(&cluster, &node.value).await
            {
                let message = format!("the request lists {}, but that server now has the node ID {other}", node.value);
                shortfalls.push(ShortfallCode::NodeDown.with(message));
            }
        }
        let mut can_repair = false;
        for item in &drift {
            let is_harmful = match scope {
                Scope::Remedy if is_repair => item.remedy.is_repair() || matches!(item.remedy, Remedy::Wait(_)),
                _ if is_repair => true,
                Scope::Request | Scope::Remedy => breaks_goal(&cluster, &expectation, item, &drift),
                Scope::Servers => false,
            };
            if is_harmful {
                shortfalls.push(ShortfallCode::Drift.with(item.to_string()));
            }
            let is_expected_node = item.node.as_ref().is_some_and(|node| expectation.nodes.contains(node));
            can_repair |= item.remedy == Remedy::Repair && (is_harmful || is_expected_node && !shortfalls.is_empty());
        }
        can_repair &= find_restraint(&cluster, &drift).is_none();
        shortfalls.truncate(SHORTFALLS_MAX);
        let timeout = choose_timeout(&shortfalls, node_timeout);
        Ok(Assessment { shortfalls, can_repair, timeout })
    }
}

/// Returns how long `shortfalls` can take to end by themselves.
fn choose_timeout(shortfalls: &[Shortfall], node_timeout: Duration) -> Duration {
    if shortfalls.iter().any(|shortfall| shortfall.code == ShortfallCode::Unverified) {
        return PROBE_TIMEOUT;
    }
    // The servers need twice their node timeout to elect a replica, and to trust a primary that has returned.
    node_timeout.saturating_mul(2).clamp(SETTLE_TIMEOUT, NODE_TIMEOUT_WAIT_MAX)
}

/// Reports slots that are not served, and requested nodes that are down.
fn find_outages(cluster: &Cluster, expectation: &Expectation, drift: &[Drift]) -> Vec<Shortfall> {
    use FindingCode::{ClusterDown, OtherNode, Uncovered, Unreachable};
    let is_down = |id: &&NodeId| {
        drift.iter().any(|item| item.node.as_ref() == Some(*id) && matches!(item.code(), Unreachable | OtherNode))
            || cluster.health_status(id) == HealthStatus::Unhealthy
    };
    let mut shortfalls = Vec::new();
    if cluster.table.unassigned_count() > 0
        || drift.iter().any(|item| matches!(item.code(), ClusterDown | Uncovered))
        || cluster.nodes.keys().filter(is_down).any(|id| cluster.serves_slots(id))
    {
        shortfalls.push(ShortfallCode::NotServing.with("the cluster does not serve all of its slots"));
    }
    for node in expectation.nodes.iter().filter(is_down).filter_map(|id| cluster.nodes.get(id)) {
        shortfalls
            .push(ShortfallCode::NodeDown.with(format!("the request lists {}, but that node is down", node.value)));
    }
    let departed = cluster.list_departed().find(|(_, node)| expectation.nodes.contains(&node.id));
    if let Some((_, node)) = departed.filter(|(_, node)| cluster.find_at(&node.address).is_none()) {
        let message = format!("the request lists {}, but that node has been removed", node.address);
        shortfalls.push(ShortfallCode::NodeDown.with(message));
    }
    let mut probed = cluster.nodes.values().filter(|_| cluster.policy.health.is_enabled());
    if let Some(node) = probed.find(|node| !cluster.health.contains_key(&node.value.id)) {
        let message = format!("cannot tell whether the cluster serves: {} has no probe result yet", node.value);
        shortfalls.push(ShortfallCode::Unverified.with(message));
    }
    shortfalls
}

/// Returns whether `item` is new, and changes who is a member, in which shard, or who owns a slot.
fn breaks_goal(cluster: &Cluster, expectation: &Expectation, item: &Drift, drift: &[Drift]) -> bool {
    let has_left = |id: &NodeId| {
        drift.iter().any(|other| other.code() == FindingCode::ReplicaElsewhere && other.node.as_ref() == Some(id))
    };
    // By default, the servers move spare replicas and the nodes of an emptied shard.
    let is_needed = |id: &NodeId| {
        let shard = cluster.shard_of(id).map(|shard| &shard.value);
        let shard = shard.filter(|shard| shard.primary != *id && cluster.table.count_of(&shard.id) > 0);
        shard.is_some_and(|shard| expectation.nodes.contains(id) || shard.replicas.iter().all(has_left))
    };
    let is_harmful = match item.code() {
        // A former primary that has returned without a role replicates no shard at all.
        _ if matches!(item.finding, Finding::WrongRole { role: WrongRole::Promoted, .. }) => item.remedy.is_repair(),
        FindingCode::ReplicaElsewhere => item.node.as_ref().is_some_and(is_needed),
        FindingCode::UnknownNode => expectation.removes_nodes && matches!(item.remedy, Remedy::Import(_)),
        kind => kind.affects_ownership() || kind == FindingCode::OtherNode,
    };
    is_harmful && !expectation.known_drift.contains(&(item.code(), item.node.clone()))
}
