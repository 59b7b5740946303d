//! Reduces one look at a cluster to a [`Checkup`], which lists what is wrong now. Performs no I/O.
//!
//! A Redis cluster is judged by a survey. Caches and workers are judged by the recorded results of their probes.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Address, CauseCode, Check, Condition, Drift, Exposure, Finding, FindingCode, HealthStatus, Node, NodeState, Remedy,
    ShardId, ShardState, SlotSet, Topology, TopologyShard,
};
use slotkeeper_driver::nodes::Survey;
use slotkeeper_planner as planner;

use crate::controller::redis::expected_drift::is_progressing;
use crate::controller::redis::survey::list_standing_risks;
use crate::controller::{Cluster, ProblemSubject};

/// What is wrong with a cluster at one moment.
#[derive(Debug, Default)]
pub struct Checkup {
    /// The most urgent finding for each subject.
    pub findings: BTreeMap<ProblemSubject, Check>,
    /// The subjects of those findings that are normal for some minutes, such as the copy to one of several replicas.
    pub slow: BTreeSet<ProblemSubject>,
    /// Why the leader must not propose a plan now.
    pub restraint: Option<Restraint>,
}

/// A reason for the leader to leave the servers alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restraint {
    /// The leader does not reach most primaries. The fault may be in its own network.
    PartialView,
    /// Another tool has moved slots, and a repair would move them back.
    ForeignReshard,
    /// A repair would act on a node in maintenance.
    Maintenance,
}

impl Restraint {
    /// Says why the leader plans nothing.
    pub const fn describe(self) -> &'static str {
        match self {
            Self::PartialView => "it reaches at most half of the primaries, and may itself be cut off",
            Self::ForeignReshard => "a repair would move back the slots that another tool has moved",
            Self::Maintenance => "a repair would act on a node in maintenance",
        }
    }
}

impl Checkup {
    /// Judges a cluster by the results of its probes.
    pub fn of_probes(cluster: &Cluster) -> Self {
        let mut findings = BTreeMap::new();
        for (id, health) in &cluster.health {
            let node = &cluster.nodes[id].value;
            // A node that an operator has drained or given up is expected to stop, unless it still serves slots. One
            // that the leader has taken out of service (`ejected`) is expected to come back. `may_be_down` is true for
            // a node in maintenance that serves no slots.
            let is_wanted = node.state == NodeState::Active || health.ejected || cluster.serves_slots(id);
            if health.status.is_in_outage() && is_wanted && !cluster.may_be_down(id) {
                findings.insert(ProblemSubject::Node(id.clone()), describe_outage(cluster, node));
            }
        }
        Self { findings, ..Self::default() }
    }

    /// Judges a Redis cluster by a survey. `drift` includes the unhealthy nodes, and has the most urgent item first.
    pub fn of_survey(cluster: &Cluster, topology: &Topology, survey: &Survey, drift: &[Drift]) -> Self {
        let owners: Vec<&TopologyShard> =
            topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) > 0).collect();
        let mut primary_facts = BTreeMap::new();
        for shard in &topology.shards {
            if let Some(report) = survey.report(&shard.primary.id) {
                primary_facts.insert(shard.primary.id.clone(), report.facts.clone());
            }
        }

        let mut findings = BTreeMap::new();
        for item in drift.iter().filter(|item| is_problem(cluster, item)) {
            let subject = item.node.clone().map_or(ProblemSubject::Cluster, ProblemSubject::Node);
            // The first item of a subject is its most urgent one.
            findings.entry(subject).or_insert_with(|| describe_drift(item));
        }
        for node in topology.nodes().filter(|node| is_replaced(node) && !cluster.may_be_down(&node.id)) {
            if let Some(finding) = describe_replaced_node(cluster, node) {
                findings.entry(ProblemSubject::Node(node.id.clone())).or_insert(finding);
            }
        }
        let mut reported_full = BTreeSet::new();
        for problem in &cluster.problems {
            if let ProblemSubject::Memory(shard) = &problem.subject {
                reported_full.insert(shard.clone());
            }
        }
        for (shard, finding) in planner::find_full_shards(topology, &primary_facts, &reported_full) {
            findings.insert(ProblemSubject::Memory(shard), finding.into());
        }
        for shard in list_unreplicated(&owners) {
            let shards = vec![shard.primary.to_string()];
            // An abort can leave a shard draining, and such a shard takes no new replica.
            let remedy = if shard.state == ShardState::Draining && !cluster.has_rollout() {
                Remedy::Undrain(shard.primary.id.clone())
            } else {
                Remedy::AddReplicas(vec![Address::from(&shard.primary)])
            };
            let finding = Check {
                remedy: Some(Box::new(remedy)),
                ..Finding::Exposed { exposure: Exposure::NoReplica, shards, needs_ack: false }.into()
            };
            findings.insert(ProblemSubject::Redundancy(shard.id.clone()), finding);
        }
        let mut checkup = Self { findings, slow: BTreeSet::new(), restraint: find_restraint(cluster, drift) };
        for shard in &owners {
            checkup.add_copies(cluster, shard, survey);
        }
        checkup.add_risks(cluster, list_standing_risks(cluster, topology, survey));

        // A leader that reaches at most half of the primaries may itself be cut off. It reports only that, instead of
        // one finding for each node. The others still count towards their grace periods.
        let reached = owners.iter().filter(|shard| primary_facts.contains_key(&shard.primary.id)).count();
        let is_view_partial = !owners.is_empty() && 2 * reached <= owners.len();
        if is_view_partial && let Some(first) = drift.first() {
            let text = format!("the leader reaches only {reached} of {} primaries: {first}", owners.len());
            checkup.findings.insert(ProblemSubject::Cluster, Check { text, ..describe_drift(first) });
            checkup.restraint = Some(Restraint::PartialView);
        }
        checkup
    }

    /// Adds each of the standing `risks` that has a remedy.
    fn add_risks(&mut self, cluster: &Cluster, risks: Vec<Check>) {
        // A rollout or a maintenance passes through layouts that do not last, so no such problem begins during one.
        let is_changing = cluster.has_rollout() || !cluster.maintenance.is_empty();
        for risk in risks.into_iter().filter(|risk| risk.remedy.is_some()) {
            let subject = match risk.name {
                // Each shard or node has its own finding for the first two. The remedy of the third is a guess: the
                // server may be a backup tool, whose problem would never end.
                FindingCode::Memory | FindingCode::ReplicaLag | FindingCode::UnknownReplica => continue,
                code => ProblemSubject::Risk(code),
            };
            if !is_changing || cluster.problems.iter().any(|problem| problem.subject == subject) {
                self.findings.insert(subject, risk);
            }
        }
    }

    /// Adds the replicas of `shard` that are receiving a full copy. A copy that fails begins again at once, so only its
    /// duration shows a fault. Until it ends, the replica cannot take over.
    fn add_copies(&mut self, cluster: &Cluster, shard: &TopologyShard, survey: &Survey) {
        let mut reports = shard.replicas.iter().filter_map(|replica| survey.report(&replica.id));
        let has_linked_replica = reports.any(|report| report.facts.is_linked_replica());
        for replica in &shard.replicas {
            let is_copying =
                survey.nodes.get(&replica.id).is_some_and(|node| node.condition() == Condition::Synchronizing);
            // The first copy of a new replica is expected, for as long as its rollout sees progress.
            let join = cluster.active_plan().filter(|record| record.changes_node(&replica.id));
            let cause = join.and_then(|record| record.effective_cause());
            let is_new = join.is_some() && cause.is_none_or(|cause| cause.code != CauseCode::ActionStalled);
            let subject = ProblemSubject::Node(replica.id.clone());
            if !is_copying || is_new || cluster.may_be_down(&replica.id) || self.findings.contains_key(&subject) {
                continue;
            }
            if has_linked_replica {
                self.slow.insert(subject.clone());
            }
            self.findings.insert(subject, describe_drift(&describe_long_copy(replica, &shard.id)));
        }
    }
}

/// Describes a replica whose full copy has lasted long enough to be a problem.
pub fn describe_long_copy(replica: &Node, shard: &ShardId) -> Drift {
    let detail = "it has yet to finish a full copy of its primary's data, and cannot take over".to_owned();
    Drift {
        finding: Finding::Unhealthy { node: replica.to_string(), detail },
        node: Some(replica.id.clone()),
        shard: Some(shard.clone()),
        slots: SlotSet::new(),
        remedy: Remedy::InspectSync,
    }
}

/// Describes a node that is unhealthy or recovering. The problem lasts through the recovery, so that a node which keeps
/// failing is announced only once.
fn describe_outage(cluster: &Cluster, node: &Node) -> Check {
    let nodes = vec![node.id.to_string()];
    let health = &cluster.health[&node.id];
    if health.status == HealthStatus::Recovering {
        let text = format!("{node} has failed its health checks, and is recovering");
        return Check { nodes, ..Check::fail(FindingCode::Unreachable, text) };
    }
    let mut text = format!("{node} fails its health checks: {}", health.error.as_deref().unwrap_or("no reply"));
    if let Some(relief) = cluster.describe_waiting_relief(&node.id) {
        text = format!("{text}; {relief}");
    } else if cluster.is_failover_suspended() {
        text.push_str("; failover is suspended, because too many nodes are down at once");
    }
    let remedy = Some(Box::new(Remedy::Treat(Condition::Unreachable)));
    Check { nodes, remedy, ..Check::fail(FindingCode::Unreachable, text) }
}

/// Returns why the leader must not propose a repair by itself, if there is a reason. A repair ends all drift at once
/// and cannot leave out an item, so one such item is enough.
pub fn find_restraint(cluster: &Cluster, drift: &[Drift]) -> Option<Restraint> {
    for item in drift {
        // A node claims slots that the topology gives to another shard, as after `redis-cli --cluster reshard`.
        if matches!(item.finding, Finding::ForeignClaim { .. }) {
            return Some(Restraint::ForeignReshard);
        }
        // `is_reserved` means that the node is in maintenance.
        if item.remedy.is_repair() && item.node.as_ref().is_some_and(|node| cluster.is_reserved(node)) {
            return Some(Restraint::Maintenance);
        }
    }
    None
}

/// Returns whether `item` needs attention if it lasts.
fn is_problem(cluster: &Cluster, item: &Drift) -> bool {
    // While a rollout moves slots, some node has always not yet heard of the latest new owner.
    if item.code() == FindingCode::Disagreement && is_progressing(cluster) {
        return false;
    }
    // A full shard is reported under the subject `Memory`, and not a second time for its node.
    if item.remedy == Remedy::Treat(Condition::OutOfMemory) {
        return false;
    }
    // A node in maintenance is expected to be down.
    item.node.as_ref().is_none_or(|node| !cluster.may_be_down(node))
}

fn describe_drift(item: &Drift) -> Check {
    Check { remedy: Some(Box::new(item.remedy.clone())), ..item.finding.clone().into() }
}

/// Returns whether a repair has given the address of `node` to another node.
///
/// A Redis server that restarts without its `nodes.conf` has a new node ID. The repair records it as a new node at the
/// same address. The old node is marked as lost, and has a placeholder address (`is_former`) until it is removed.
pub(super) fn is_replaced(node: &Node) -> bool {
    Address::from(node).is_former()
}

/// Returns the finding for a node that a repair has replaced. Such a node is lost and therefore shows no drift, but its
/// problem must last until the node has been removed.
///
/// While a running plan is still changing the node, this repeats the recorded finding, or returns `None` if there is
/// none. If the node is still there afterwards, it asks for another repair.
fn describe_replaced_node(cluster: &Cluster, node: &Node) -> Option<Check> {
    let subject = ProblemSubject::Node(node.id.clone());
    let recorded = cluster.problems.iter().find(|problem| problem.subject == subject);
    let is_being_replaced = cluster.list_rollouts().any(|record| record.changes_node(&node.id));
    // The problem keeps its finding while the rollout that replaces the node is still at work.
    if is_being_replaced {
        return recorded.map(|problem| problem.finding.clone());
    }
    let text = format!("{node} has yet to be removed, which is possible once all other nodes reply");
    Some(Check { remedy: Some(Box::new(Remedy::Repair)), ..Check::fail(FindingCode::Membership, text) })
}

/// Returns the shards without a replica, unless no shard has one, which is taken as intended. A replica that is down or
/// replaced still counts here, because its node has a finding of its own. Any other lost replica does not.
fn list_unreplicated<'a>(owners: &[&'a TopologyShard]) -> Vec<&'a TopologyShard> {
    let mut unreplicated = Vec::new();
    for &shard in owners {
        let has_replica = shard.replicas.iter().any(|replica| replica.state != NodeState::Lost || is_replaced(replica));
        if !has_replica {
            unreplicated.push(shard);
        }
    }
    if unreplicated.len() == owners.len() { Vec::new() } else { unreplicated }
}
