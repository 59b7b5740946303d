//! Preflight checks, which compare a plan with the live state of the nodes. They run again when the plan starts.

mod capacity;
mod migration;
mod promotions;
mod readiness;
mod repairs;
mod replicas;
mod servers;

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Ack, ActionKind, Check, CheckLevel, Finding, Named, NodeFacts, NodeId, PlanBody, Shard, ShardId,
};

pub(super) use self::migration::list_slot_loss_nodes;
pub(super) use self::promotions::find_lockout;
pub(crate) use self::replicas::LAG_MAX_BYTES;
pub(super) use self::servers::unknown_facts;
use super::facts::Facts;

/// Returns one message per failed preflight check. The plan may start only if there are none.
#[must_use]
pub fn obstacles(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<String> {
    let checks = Check::list(&findings(body, shards, facts)).into_iter();
    let failing = checks.filter(|check| check.level == CheckLevel::Fail);
    failing.map(|check| format!("{}: {}", check.name, check.text)).collect()
}

/// Returns one message per preflight check with a risk that `acks` for the `reviewed` checks do not cover.
#[must_use]
pub fn unacknowledged(
    body: &PlanBody,
    shards: &[Shard],
    facts: &Facts,
    reviewed: &[Check],
    acks: &BTreeSet<Ack>,
) -> Vec<String> {
    let required = Check::list(&findings(body, shards, facts)).into_iter().filter(|check| check.needs_ack);
    let hint = "refresh the plan, and acknowledge this in its approval";
    let missing = required.filter(|check| {
        !acks.contains(&check.name.into()) || check.risks.iter().any(|risk| !risk.is_accepted(reviewed, acks))
    });
    missing.map(|Check { name, text, .. }| format!("{name}: {text}: {hint} {name}")).collect()
}

/// Runs all preflight checks.
pub(crate) fn findings(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let participants = &Participants::of(body, shards, facts);
    let mut findings = servers::missing_modules(participants, body, facts);
    findings.extend(readiness::refused_replicas(participants, body, facts));
    findings.extend(readiness::running_lost_nodes(facts));
    if body.changes_only_membership() {
        findings.extend(readiness::membership(body, facts));
        findings.extend(replicas::orphaned_primaries(body, shards, facts));
        return findings;
    }
    findings.push(readiness::reachable(participants, shards, facts));
    findings.push(readiness::agreement(body, shards, facts));
    findings.extend(readiness::permissions(participants));
    // Neither side would know about the moves of the other.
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
    findings.extend(replicas::lag(participants, facts));
    findings.extend(capacity::big_keys(participants, body, facts));
    findings.extend(capacity::memory(participants, body, facts));
    findings.extend(capacity::promotion_memory(body, facts));
    findings.extend(readiness::stray_keys(participants, facts));
    let orphans = replicas::orphaned_primaries(body, shards, facts);
    findings.extend(orphans.or_else(|| replicas::emptied_primaries(participants, body, facts)));
    if body.summary.slots > 0 {
        findings.extend(servers::node_timeout(participants));
    }
    findings.extend(capacity::unsampled(facts));
    if body.actions.iter().any(|action| matches!(action.kind, ActionKind::MoveSlots { .. })) {
        findings.push(Finding::AbortEffects);
    }
    findings
}

/// The reachable primaries that the plan's actions involve.
struct Participants<'a> {
    sources: BTreeMap<&'a ShardId, &'a NodeFacts>,
    targets: BTreeMap<&'a ShardId, &'a NodeFacts>,
    shards: BTreeMap<&'a ShardId, &'a Shard>,
}

impl<'a> Participants<'a> {
    fn of(body: &'a PlanBody, shards: &'a [Shard], facts: &'a Facts) -> Self {
        let shards: BTreeMap<&ShardId, &Shard> = shards.iter().map(|shard| (&shard.id, shard)).collect();
        let primary = |id: &ShardId| {
            let node = facts.nodes.get(&shards.get(id)?.primary)?;
            node.outage().is_none().then_some(node)
        };
        let mut sources = BTreeMap::new();
        let mut targets = BTreeMap::new();
        for action in &body.actions {
            let (from, to) = match &action.kind {
                ActionKind::MoveSlots { from, to, .. } => (Some(from), Some(to)),
                ActionKind::AssignSlots { to, .. } => (None, Some(to)),
                ActionKind::RepairNode { .. } => {
                    targets.extend(shards.keys().filter_map(|&id| Some((id, primary(id)?))));
                    continue;
                }
                ActionKind::Join { .. } | ActionKind::Remove { .. } => continue,
                ActionKind::RepairSlot { owner, .. } => (None, Some(owner)),
                ActionKind::Promote { shard, .. } | ActionKind::SetReplicaOf { shard, .. } => (None, Some(shard)),
            };
            sources.extend(from.and_then(|from| Some((from, primary(from)?))));
            targets.extend(to.and_then(|to| Some((to, primary(to)?))));
        }
        Self { sources, targets, shards }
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

/// Names `id` by the address of `node`.
fn name<Id: Clone>(id: &Id, node: &NodeFacts) -> Named<Id> {
    Named { id: id.clone(), name: node.address.clone() }
}
