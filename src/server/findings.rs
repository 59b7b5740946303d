//! Converts findings to the JSON form in which the API shows them.
//!
//! A finding is either a `Check` from the review of a plan, such as "the target shard has no replica", or `Drift`, such
//! as a slot that was left `MIGRATING`. It can have a `Remedy`, such as a repair.
//!
//! The conversion adds what depends on the cluster's present state: the IDs of the nodes that a finding names by
//! address or by shard, and whether a rollout must end before the remedy can be used.

use slotkeeper_core::domain::{Address, Check, CheckLevel, Drift, Plan, Remedy, Rollout, Shortfall};
use slotkeeper_core::wire::{FailureView, FindingView, NodeNames, RemedyView};

use crate::controller::Cluster;

/// Converts the findings of one cluster.
pub struct Findings<'a> {
    cluster: &'a Cluster,
    names: NodeNames,
}

impl<'a> Findings<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        let mut names = NodeNames::default();
        for node in cluster.nodes.values() {
            names.add_node(&node.value.id, &Address::from(&node.value));
        }
        for shard in cluster.shards.values() {
            names.add_shard(&shard.value.id, &shard.value.primary);
        }
        Self { cluster, names }
    }

    /// Converts the checks of `plan`. An address stands for the node that had it when the plan was proposed.
    pub fn view_plan(cluster: &'a Cluster, plan: &Plan) -> Vec<FindingView> {
        let mut findings = Self { cluster, names: NodeNames::default() };
        // Collecting the names visits every node, and few checks need them.
        if plan.checks.iter().any(|check| !check.nodes.is_empty()) {
            findings = Self::new(cluster);
            findings.names.add_plan(plan);
        }
        plan.checks.iter().map(|check| findings.view_check(check)).collect()
    }

    pub fn view_failure(&self, shortfall: &Shortfall) -> FailureView {
        let remedy = shortfall.remedy.as_deref().and_then(|remedy| self.view_remedy(remedy));
        FailureView { remedy, ..shortfall.into() }
    }

    pub fn view_check(&self, check: &Check) -> FindingView {
        let remedy = check.remedy.as_deref().and_then(|remedy| self.view_remedy(remedy));
        FindingView { remedy, ..FindingView::of_check(check, &self.names) }
    }

    /// Converts drift, which always has the level `Fail`. The node on which it was seen comes first in `nodes`,
    /// followed by the other nodes that are involved.
    pub fn view_drift(&self, drift: &Drift) -> FindingView {
        let mut nodes: Vec<String> = drift.node.iter().map(ToString::to_string).collect();
        nodes.extend(drift.finding.nodes());
        FindingView {
            nodes: self.names.resolve(&nodes),
            remedy: self.view_remedy(&drift.remedy),
            shard: drift.shard.clone(),
            ranges: drift.slots.ranges(),
            ..FindingView::new(drift.code(), CheckLevel::Fail, drift.to_string())
        }
    }

    /// Returns `None` if the cause is unknown, so that the remedy has nothing to say.
    fn view_remedy(&self, remedy: &Remedy) -> Option<RemedyView> {
        // If a rollout is in the way, the remedy's text (`hint`) tells the operator to end it first.
        let obstacle = self.find_obstacle(remedy);
        let view =
            RemedyView::new(remedy, &self.cluster.name, obstacle.map(|rollout| (&rollout.plan, rollout.direction)));
        if view.hint.is_empty() { None } else { Some(view) }
    }

    /// Returns the rollout that must end before `remedy` can be used. Most rollouts need not: a repair plan interrupts
    /// them, and other plans wait behind them.
    fn find_obstacle(&self, remedy: &Remedy) -> Option<&'a Rollout> {
        let record = self.cluster.first_rollout()?;
        let first = record.rollout.as_ref()?;
        if record.state().is_blocked() || first.is_aborting() {
            return Some(first);
        }
        match remedy {
            // An import replaces the topology for which the rollout was planned.
            Remedy::Import(_) => Some(first),
            // A request to remove a node is refused while a rollout is going to remove it. One that does nothing else
            // is the remedy already.
            Remedy::Remove(addresses) if !record.plan.body.is_removal() => {
                let mut nodes = addresses.iter().filter_map(|address| self.cluster.find_at(address));
                nodes.find_map(|node| self.cluster.find_rollout_that_removes(node))
            }
            _ => None,
        }
    }
}
