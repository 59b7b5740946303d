//! Preflight checks, which compare a plan with the live state of the Redis nodes.
//!
//! The controller queries the nodes and passes what it has read as [`Facts`], so this module does no I/O. The checks
//! run for the review of a new plan. They run again when the plan starts, through [`obstacles`] and [`unacknowledged`],
//! because the nodes may have changed since the approval.
//!
//! Each check is a function in a submodule, and returns findings. Some of them need an acknowledgement before the plan
//! can start. The type `Check` is the form in which a plan stores findings for the reviewer. `Check::list` converts
//! them, and combines those that say the same about different nodes.
//!
//! A node is *unavailable*, or has an outage, if it does not run the controller's commands. In all functions, `body`
//! has the plan's actions, and `shards` has every shard of the cluster.

mod capacity;
mod migration;
mod promotions;
mod readiness;
mod repairs;
mod replica_migration;
mod replicas;
mod servers;
mod write_quorum;

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Ack, ActionKind, Check, CheckLevel, Condition, Finding, Named, NodeFacts, NodeId, PlanBody, Shard, ShardId,
};

pub(crate) use self::migration::list_slot_loss_nodes;
pub(crate) use self::promotions::{Succession, find_lockout};
pub(crate) use self::replicas::LAG_MAX_BYTES;
pub(crate) use self::servers::unknown_facts;
pub(crate) use self::write_quorum::find_missing_replicas;
use super::facts::Facts;

/// Returns one message per failed preflight check. The plan may start only if there are none.
#[must_use]
pub fn obstacles(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<String> {
    let checks = Check::list(&findings(body, shards, facts)).into_iter();
    let failing = checks.filter(|check| check.level == CheckLevel::Fail);
    failing.map(|check| format!("{}: {}", check.name, check.text)).collect()
}

/// Runs the checks again, and returns one message for each that has a risk which no reviewer has accepted. The plan may
/// start only if there are none.
///
/// `reviewed` has the results that the reviewers saw, and `acks` has the names that they accepted, such as `big-key`.
#[must_use]
pub fn unacknowledged(
    body: &PlanBody,
    shards: &[Shard],
    facts: &Facts,
    reviewed: &[Check],
    acks: &BTreeSet<Ack>,
) -> Vec<String> {
    let hint = "refresh the plan, and acknowledge this in its approval";
    let mut messages = Vec::new();
    for check in Check::list(&findings(body, shards, facts)) {
        if !check.needs_ack {
            continue;
        }
        // An acknowledgement covers only the risks that the reviewer saw. The same check may since have found another,
        // for example on a different node.
        let is_accepted =
            acks.contains(&check.name.into()) && check.risks.iter().all(|risk| risk.is_accepted(reviewed, acks));
        if !is_accepted {
            let Check { name, text, .. } = check;
            messages.push(format!("{name}: {text}: {hint} {name}"));
        }
    }
    messages
}

/// Runs the checks again, and returns one message for each harmful warning whose code the plan's `checks` do not warn
/// of. A plan that the leader has approved may start only if there are none.
#[must_use]
pub fn new_harms(body: &PlanBody, shards: &[Shard], facts: &Facts, checks: &[Check]) -> Vec<String> {
    let was_shown = |check: &Check| checks.iter().any(|shown| shown.name == check.name && shown.level == check.level);
    let mut found = Check::list(&findings(body, shards, facts));
    // `unacknowledged` reports those that need an acknowledgement.
    found.retain(|check| check.is_harmful_warning() && !check.needs_ack && !was_shown(check));
    found.iter().map(|check| format!("{}: {}: only a person may approve that", check.name, check.text)).collect()
}

/// Runs all preflight checks. The checks are independent, and their findings keep the order of the calls.
pub(crate) fn findings(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let participants = &Participants::of(body, shards, facts);
    let mut findings = servers::missing_modules(participants, body, facts);
    findings.extend(readiness::refused_replicas(participants, body, facts));
    findings.extend(readiness::running_lost_nodes(facts));
    findings.extend(write_quorum::findings(body, shards, facts));
    // A plan that only adds or removes nodes moves no slots, so it skips the checks of a migration.
    if body.changes_only_membership() {
        findings.extend(readiness::membership(body, facts));
        findings.extend(servers::different_settings(participants, body, facts));
        findings.extend(replica_migration::orphaned_primaries(body, shards, facts));
        return findings;
    }
    findings.push(readiness::reachable(participants, shards, facts));
    findings.push(readiness::agreement(body, shards, facts));
    findings.extend(readiness::permissions(participants));
    // If another tool migrates slots at the same time, neither it nor this rollout knows about the moves of the other.
    findings.extend(facts.other_migrations.first().cloned().map(Finding::OtherMigration));
    findings.extend(readiness::membership(body, facts));
    findings.extend(repairs::findings(body, shards, facts));
    findings.extend(readiness::uncounted_keys(participants, body, facts));
    findings.extend(readiness::writable(participants, body, facts));
    findings.extend(replicas::less_durable(participants, body, facts));
    findings.extend(servers::different_settings(participants, body, facts));
    findings.extend(promotions::findings(body, shards, facts));
    findings.extend(servers::versions(participants));
    findings.extend(servers::data_format(body, shards, facts));
    findings.extend(migration::findings(body, shards, facts));
    findings.extend(unknown_facts(&facts.nodes));
    findings.extend(replicas::lag(participants, body, facts));
    findings.extend(capacity::big_keys(participants, body, facts));
    findings.extend(capacity::memory(participants, body, facts));
    findings.extend(capacity::promotion_memory(body, facts));
    findings.extend(readiness::stray_keys(participants, facts));
    // Both findings warn that Redis reassigns replicas by itself, so one is enough.
    let orphans = replica_migration::orphaned_primaries(body, shards, facts);
    findings.extend(orphans.or_else(|| replica_migration::emptied_primaries(participants, body, facts)));
    if body.summary.slots > 0 {
        findings.extend(servers::node_timeout(participants));
    }
    findings.extend(capacity::unsampled(facts));
    if body.actions.iter().any(|action| matches!(action.kind, ActionKind::MoveSlots { .. })) {
        // Tell the reviewer what aborting the rollout would do.
        findings.push(Finding::AbortEffects);
    }
    findings
}

/// The shards that the plan's actions involve. A shard whose primary is unavailable is neither a source nor a target.
struct Participants<'a> {
    /// The primaries of the shards that give up slots.
    sources: BTreeMap<&'a ShardId, &'a NodeFacts>,
    /// The primaries of the shards that receive slots, or whose nodes the plan changes or repairs.
    targets: BTreeMap<&'a ShardId, &'a NodeFacts>,
    /// Every shard of the cluster.
    shards: BTreeMap<&'a ShardId, &'a Shard>,
}

impl<'a> Participants<'a> {
    fn of(body: &'a PlanBody, shards: &'a [Shard], facts: &'a Facts) -> Self {
        let shards: BTreeMap<&ShardId, &Shard> = shards.iter().map(|shard| (&shard.id, shard)).collect();
        let mut source_ids = BTreeSet::new();
        let mut target_ids = BTreeSet::new();
        for action in &body.actions {
            match &action.kind {
                ActionKind::MoveSlots { from, to, .. } => {
                    source_ids.insert(from);
                    target_ids.insert(to);
                }
                ActionKind::AssignSlots { to: shard, .. }
                | ActionKind::RepairSlot { owner: shard, .. }
                | ActionKind::Promote { shard, .. }
                | ActionKind::SetReplicaOf { shard, .. } => _ = target_ids.insert(shard),
                // The repair of a node can involve any shard. For example, the node may have keys in slots that it does
                // not own, and the repair sends each key to the owner of its slot.
                ActionKind::RepairNode { .. } => target_ids.extend(shards.keys().copied()),
                ActionKind::Join { .. } | ActionKind::Remove { .. } => {}
            }
        }
        let with_primary = |id: &'a ShardId| Some((id, facts.find_available(&shards.get(id)?.primary)?));
        let sources = source_ids.into_iter().filter_map(with_primary).collect();
        let targets = target_ids.into_iter().filter_map(with_primary).collect();
        Self { sources, targets, shards }
    }

    fn primary_of(&self, shard: &ShardId) -> Option<&'a NodeId> {
        self.shards.get(shard).copied().map(|shard| &shard.primary)
    }

    /// Returns the shard's replicas, including those that have yet to join.
    fn replicas_of(&self, shard: &ShardId) -> &'a [NodeId] {
        self.shards.get(shard).copied().map_or(&[], |shard| &shard.replicas)
    }

    fn nodes_of(&self, shard: &ShardId) -> Vec<&'a NodeId> {
        self.primary_of(shard).into_iter().chain(self.replicas_of(shard)).collect()
    }

    /// Returns the union of sources and targets.
    fn all(&self) -> BTreeMap<&'a ShardId, &'a NodeFacts> {
        self.sources.iter().chain(&self.targets).map(|(id, node)| (*id, *node)).collect()
    }
}

/// Returns the old and new primary of each promotion.
fn list_promotions(body: &PlanBody) -> impl Iterator<Item = (&NodeId, &NodeId)> {
    body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Promote { from, to, .. } => Some((from, to)),
        _ => None,
    })
}

fn list_joining_nodes(body: &PlanBody) -> BTreeSet<&NodeId> {
    let nodes = body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Join { node, .. } => Some(node),
        _ => None,
    });
    nodes.collect()
}

fn refuses_writes(node: &NodeFacts) -> bool {
    node.diagnosis.as_ref().is_some_and(|diagnosis| diagnosis.condition == Condition::RefusingWrites)
}

/// Pairs a shard or node ID with the address of `node`, which messages show in place of the ID.
fn name<Id: Clone>(id: &Id, node: &NodeFacts) -> Named<Id> {
    Named { id: id.clone(), name: node.address.clone() }
}
