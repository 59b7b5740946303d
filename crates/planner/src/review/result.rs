//! Judges a plan by the cluster that it leaves behind.
//!
//! A shard can be at risk because of the nodes that form it, for example if all of them are in one zone (see
//! `shard_risks`). The review of a plan should show only the risks that the plan introduces. This module therefore
//! derives the layout before and after the plan, applies the same rules to both, and reports the difference.
//!
//! For example, a plan that removes the only replica of one shard gets a finding for that shard, but none for another
//! shard that never had a replica. Some findings need an acknowledgement before the plan can run.
//!
//! `RiskRules::has` says whether a shard has a risk. `RiskRules::reports` is stricter. It omits, for example, "all
//! nodes are on one host" for a shard that has only one node, or in a cluster that has only one host.
//!
//! `review.facts` is what the controller has read from the servers for this plan. It is `None` if the plan was made
//! without contacting them. The checks in `redis::preflight` separately judge each action by these facts.
//!
//! A concentration, such as 2 of 3 primaries in one zone, is *avoidable* if an even spread over the same zones or hosts
//! would have none.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{DriverKind, Finding, Node, NodeId, ShardId};

use super::ReviewInput;
use super::layout::{Layout, describe_start, predict_result};
use super::shard_risks::{RiskRules, ShardLayout, ShardRisk};
use crate::failure_domain::{Concentration, find_concentrations};

/// Returns the standing risks that the cluster has only after the plan.
pub(super) fn find_new_risks(review: &ReviewInput<'_>) -> Vec<Finding> {
    let before = &describe_start(review);
    let after = &predict_result(review);
    let no_facts = BTreeMap::new();
    let facts = review.facts.map_or(&no_facts, |facts| &facts.nodes);
    let rules = RiskRules::new(review.nodes, facts, before.values().chain(after.values()));
    let is_unchanged = |former: &ShardLayout<'_>, shard: &ShardLayout<'_>| {
        former.primary == shard.primary && former.copies == shard.copies
    };
    let mut changed: Vec<_> = after.iter().map(|(id, shard)| (*id, before.get(id), shard)).collect();
    changed.retain(|(_, former, shard)| !former.is_some_and(|former| is_unchanged(former, shard)));
    let comparison = Comparison { review, rules, before, after, changed };
    let mut findings: Vec<Finding> = ShardRisk::ALL.into_iter().flat_map(|risk| comparison.find_new(risk)).collect();
    findings.extend(comparison.find_new_concentration());
    findings
}

/// The layouts before and after a plan, with the rules that apply to both.
struct Comparison<'a> {
    review: &'a ReviewInput<'a>,
    rules: RiskRules<'a>,
    before: &'a Layout<'a>,
    after: &'a Layout<'a>,
    /// The shards that get their first slots or other nodes, before and after. Only these can have a new risk.
    changed: Vec<(&'a ShardId, Option<&'a ShardLayout<'a>>, &'a ShardLayout<'a>)>,
}

impl<'a> Comparison<'a> {
    /// Reports the shards that have `risk` only after the plan.
    fn find_new(&self, risk: ShardRisk) -> Vec<Finding> {
        let Self { review, rules, before, after, changed } = self;
        // Only a driver that copies keys (`moves_data`) has data that a missing replica puts at risk. A cache does not.
        if risk == ShardRisk::NoReplica && !review.driver.capabilities().moves_data {
            return Vec::new();
        }
        // A new cluster has no existing shards, so its own show what the operator has chosen.
        let usual_layout = if before.is_empty() { after } else { before };
        let is_usual = self.is_by_design(risk, usual_layout.values());
        let mut affected = BTreeMap::new();
        for &(id, former, shard) in changed {
            // A shard that gets its first slots has no former state. Its risk is not new if all existing shards have
            // it.
            let is_known = former.map_or(is_usual, |former| rules.has(risk, former));
            if !is_known && rules.reports(risk, shard) && !self.is_left_to_preflight(risk, former, shard) {
                affected.insert(id, shard);
            }
        }
        if affected.is_empty() {
            return Vec::new();
        }
        // No acknowledgement is needed if the affected shards only become like all others. In a cluster without
        // replicas, for example, a shard has one only while its node is being replaced.
        let others = before.iter().filter(|(id, _)| !affected.contains_key(*id));
        let others: Vec<_> = others.map(|(_, shard)| shard).collect();
        // If several shards lose their last replica, each of them has another with a replica beside it.
        let is_exception = risk != ShardRisk::NoReplica || affected.len() == 1;
        let is_like_others = is_exception && !others.is_empty() && self.is_by_design(risk, others);
        // A repair needs no acknowledgement either, because it only restores what was there. Without facts, the risk is
        // reported but needs none.
        let needs_ack = review.facts.is_some() && !review.body.has_repairs() && !is_like_others;
        rules.describe(risk, &affected.into_values().collect::<Vec<_>>(), needs_ack)
    }

    /// Returns whether all `shards` have `risk`, and an operator can have chosen that for the whole cluster, such as a
    /// cluster without replicas.
    ///
    /// Two risks always count as mistakes. `OneHost` means that a replica shares the host of its primary. `Lockout`
    /// means that after a failover, the replica would refuse logins that its primary accepts.
    fn is_by_design(&self, risk: ShardRisk, shards: impl IntoIterator<Item = &'a ShardLayout<'a>>) -> bool {
        let is_mistake = matches!(risk, ShardRisk::OneHost | ShardRisk::Lockout);
        !is_mistake && shards.into_iter().all(|shard| self.rules.has(risk, shard))
    }

    /// Returns whether a preflight check already covers the risk, so that this module must not report it. Such a check
    /// runs again when the plan starts, and the driver looks for its acknowledgement.
    ///
    /// `former` is the shard before the plan, or `None` if it had no slots.
    fn is_left_to_preflight(&self, risk: ShardRisk, former: Option<&ShardLayout<'_>>, shard: &ShardLayout<'_>) -> bool {
        let Some(facts) = self.review.facts else { return false };
        match (risk, former) {
            // The shard gets its first slots. A preflight check compares its replicas and its persistence with those of
            // the shards that give up the slots.
            (ShardRisk::NoReplica | ShardRisk::NoPersistence, None) => true,
            // The settings of a failed primary are unknown, and its replacement cannot wait.
            (ShardRisk::NoPersistence, Some(former)) => {
                facts.nodes.get(former.primary).is_none_or(|node| node.outage().is_some())
            }
            // The preflight checks test the logins on each replica that the plan promotes.
            (ShardRisk::Lockout, Some(former)) => former.primary != shard.primary,
            _ => false,
        }
    }

    /// Reports a zone or host that gets so many primaries that its failure would leave no majority to elect their
    /// replicas.
    fn find_new_concentration(&self) -> Option<Finding> {
        let has_replicas = self.after.values().any(|shard| shard.copies.len() > 1);
        if self.review.driver != DriverKind::Redis || !has_replicas {
            return None;
        }
        // The first pair is about zones, and the second about hosts.
        for (old, new) in self.list_concentrations(self.before).into_iter().zip(self.list_concentrations(self.after)) {
            let Some(new) = new else { continue };
            let has_replica_outside = self.after.values().any(|shard| self.can_leave(&new, shard));
            let is_new = match old {
                // The cluster already had a concentration. It is news only if the plan makes it possible to end it.
                Some(old) => new.is_avoidable && !old.is_avoidable,
                // The plan creates the concentration. A new cluster that lies in one zone, or on one host, is not meant
                // to survive its loss.
                None => new.is_avoidable || has_replica_outside || !self.before.is_empty(),
            };
            if is_new {
                return Some(new.describe(new.is_avoidable && has_replica_outside));
            }
        }
        None
    }

    /// Returns `[zone, host]`. Each is `None` if no zone or no host has too many primaries.
    fn list_concentrations(&self, layout: &Layout<'_>) -> [Option<Concentration<'a>>; 2] {
        let primaries: Vec<&Node> = layout.values().filter_map(|shard| self.find_node(shard.primary)).collect();
        let copies = layout.values().flat_map(|shard| &shard.copies);
        let nodes: Vec<&Node> = copies.filter_map(|id| self.find_node(id)).collect();
        find_concentrations(&primaries, &nodes)
    }

    /// Returns whether a switchover of `shard` would take a primary out of the crowded domain.
    fn can_leave(&self, concentration: &Concentration<'_>, shard: &ShardLayout<'_>) -> bool {
        let is_inside = |id: &NodeId| self.find_node(id).is_some_and(|node| concentration.contains(node));
        is_inside(shard.primary) && !shard.copies.iter().all(|id| is_inside(id))
    }

    fn find_node(&self, id: &NodeId) -> Option<&'a Node> {
        self.review.nodes.get(id).copied()
    }
}
