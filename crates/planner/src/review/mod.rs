//! The checks that are attached to a plan for the operator to review before approval.
//!
//! A separate verifier proves that a plan is correct. This module tells the reviewer what running it means. Each
//! submodule returns the findings about one topic, and [`checks`] adds a text and a level to them: passed, warning or
//! failure.
//!
//! A *copy* is a node that has a shard's keys: its primary or a replica. The *layout* of a cluster lists the copies of
//! each shard. A *standing risk* is one that the cluster has without any plan, such as a shard without a replica.

mod balance;
mod cache;
mod data_loss;
mod driver;
mod layout;
mod result;
mod shard_risks;
mod slots;
pub(crate) mod standing;
mod statistics;

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    Address, Check, DriverKind, Finding, FindingCode, Goal, Limits, Name, Node, NodeId, PlanBody, ProbeKind, ShardId,
    ValueHandling, is_generated_id,
};

pub(crate) use self::balance::find_imbalance;
use self::balance::minimal;
use super::Input;
use super::redis::facts::Facts;
use crate::redis::migration_time::check_crowded_slots;
use crate::schedule::eta::{EtaInput, check_distance};

/// A plan and the context needed to review it.
#[derive(Clone, Copy, Debug)]
pub struct ReviewInput<'a> {
    /// The planner's input.
    pub input: Input<'a>,
    /// The nodes of the shards. A node that is missing here is treated as active.
    pub nodes: &'a BTreeMap<&'a NodeId, &'a Node>,
    /// The number of slot ranges that an earlier rollout is still migrating.
    pub moving: usize,
    /// Warnings from parsing the cluster's topology. Each becomes a warning check.
    pub notes: &'a [String],
    /// The driver that will execute the plan.
    pub driver: DriverKind,
    /// The plan.
    pub body: &'a PlanBody,
    /// The plan's goal.
    pub goal: Goal,
    /// The rate and concurrency limits.
    pub limits: &'a Limits,
    /// Whether the plan reverts another plan.
    pub reverts: bool,
    /// Whether the clients of a cache cluster store keys without ownership numbers, the prefixes that rise with each
    /// new owner of a slot and so hide outdated values.
    pub plain_keys: bool,
    /// The kind of health check. For a cache, it also tells the controller which protocol the servers speak, and so
    /// whether it can copy their values.
    pub probe: ProbeKind,
    /// Cache nodes that were marked as lost and now return to service without being flushed, so they may hold stale
    /// values.
    pub returning: &'a [NodeId],
    /// The live state of the nodes, if they were queried.
    pub facts: Option<&'a Facts>,
}

impl ReviewInput<'_> {
    /// Returns what becomes of the values of the slots that move, or `None` if the cluster is no cache.
    fn value_handling(&self) -> Option<ValueHandling> {
        let is_cache = self.driver.capabilities().caches_values;
        is_cache.then(|| ValueHandling::of(self.plain_keys, self.probe, self.limits.overlap_ms))
    }

    /// Names a node by its address, unless people have chosen its ID.
    fn name_node(&self, id: &NodeId) -> Name {
        self.name(id.as_str(), Some(id))
    }

    /// Names a shard by the address of its primary, unless people have chosen its ID.
    fn name_shard(&self, id: &ShardId) -> Name {
        let shard = self.input.shards.iter().find(|shard| shard.id == *id);
        self.name(id.as_str(), shard.map(|shard| &shard.primary))
    }

    /// Returns the address of `node` if `id` is generated, and otherwise `id`.
    fn name(&self, id: &str, node: Option<&NodeId>) -> Name {
        match node.and_then(|node| self.nodes.get(node)) {
            Some(node) if is_generated_id(id) => Address::from(*node).to_string(),
            _ => id.to_owned(),
        }
    }
}

/// Runs all checks. Returns failures, then warnings, then passed checks.
#[must_use]
pub fn checks(review: &ReviewInput<'_>) -> Vec<Check> {
    let ReviewInput { body, limits, driver, input, facts, .. } = *review;
    let eta = EtaInput { body, limits, driver, shards: input.shards, facts };
    let mut findings = vec![minimal(review)];
    if body.has_moves() {
        findings.extend(review.value_handling().map(Finding::CacheValues));
    }
    findings.extend(cache::describe_new_replicas(review));
    findings.extend(cache::find_unfilled_promotions(review));
    findings.push(driver::check_support(review));
    findings.extend(data_loss::find_abandoned_keys(review));
    findings.extend(data_loss::find_lost_moved_keys(review));
    findings.extend(data_loss::find_unknown_owners(review));
    findings.extend(balance::find_emptied_shards(review));
    findings.extend(balance::find_unfinished_drains(review));
    findings.extend(statistics::missing_load(review));
    findings.extend(statistics::missing_slots(review));
    findings.extend(data_loss::find_replica_gaps(review));
    findings.extend(cache::find_stale_values(review));
    findings.extend(driver::find_unenforced_limits(review));
    findings.push(slots::check_coverage(review));
    findings.extend(if_any(limits.windows.clone(), Finding::TimeWindows));
    findings.extend(balance::find_uneven_counts(review));
    findings.extend(balance::find_missed_tolerance(review));
    findings.extend(result::find_new_risks(review));
    findings.extend(check_open_slots(review));
    findings.extend(slots::count_repairs(review));
    findings.extend(data_loss::find_irreversible_actions(review));
    findings.extend(data_loss::find_uncopied_keys(review));
    findings.extend(check_distance(&eta));
    findings.extend(check_crowded_slots(&eta));
    if let Some(facts) = facts {
        findings.extend(super::redis::preflight::findings(body, input.shards, facts));
    }
    findings.extend(review.notes.iter().cloned().map(Finding::InputNote));
    let mut checks = Check::list(&findings);
    checks.sort_by_key(|check| std::cmp::Reverse(check.level));
    checks
}

/// Reports whether an earlier rollout is still migrating slots.
fn check_open_slots(review: &ReviewInput<'_>) -> Option<Finding> {
    let mut drift = review.facts.iter().flat_map(|facts| &facts.drift);
    match review.moving {
        // The preflight checks report the slots that the nodes mark as migrating or importing.
        0 if drift.any(|drift| drift.code() == FindingCode::OpenSlot) => None,
        0 => Some(Finding::NoOpenSlots),
        ranges => Some(Finding::StillMigrating { ranges }),
    }
}

/// Returns the finding about `subjects`, unless there are none.
pub(crate) fn if_any<T>(
    subjects: impl IntoIterator<Item = T>,
    finding: impl FnOnce(Vec<T>) -> Finding,
) -> Option<Finding> {
    let subjects = Vec::from_iter(subjects);
    (!subjects.is_empty()).then(|| finding(subjects))
}
