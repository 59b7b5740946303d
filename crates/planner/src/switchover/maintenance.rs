//! Decides whether nodes may be stopped for a maintenance, and which switchovers must come first.
//!
//! A node is *reserved* while it is in a maintenance, and may then be stopped at any time.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ActionKind, Node, NodeFacts, NodeId, Operation, TopologyShard};

use super::{Refusal, Roles, members};

impl<'a> Roles<'a> {
    /// Returns the promotions after which `nodes` may be stopped. They must be among [`Self::reserved`].
    ///
    /// # Errors
    /// Fails unless a majority of the primaries is up, the nodes agree with the topology, and every shard keeps a
    /// synchronized copy outside all maintenance.
    pub fn evacuate(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<ActionKind>, Refusal> {
        self.check_majority()?;
        let options = |shard: &'a TopologyShard| self.list_evacuation_options(shard, nodes);
        let promotions = self.promote("would have no synchronized copy outside maintenance", options)?;
        self.check_agreement()?;
        self.shards().try_for_each(|shard| self.check_writable(shard, nodes))?;
        Ok(promotions)
    }

    /// Returns the nodes that may be the primary of `shard` while `nodes` are stopped, or why there are none.
    fn list_evacuation_options(
        &self,
        shard: &'a TopologyShard,
        nodes: &BTreeSet<NodeId>,
    ) -> Result<Vec<&'a Node>, String> {
        let primary = &shard.primary;
        if let Some(problem) = self.find_primary_problem(primary) {
            return Err(format!("its primary {problem}"));
        }
        if nodes.contains(&primary.id) {
            return self.find_successors(shard);
        }
        let is_in_other_maintenance = self.reserved.contains(&primary.id);
        if is_in_other_maintenance {
            if members(shard).any(|node| nodes.contains(&node.id)) {
                return Err(format!("its primary {primary} is in another maintenance"));
            }
            // That maintenance switches the primary over itself before it is granted. Only check that it still can.
            self.find_successors(shard)?;
        }
        Ok(vec![primary])
    }

    /// Refuses unless more than half of the primaries are up, which Redis Cluster needs to elect a replica.
    fn check_majority(&self) -> Result<(), Refusal> {
        let total = self.shards().count();
        let down: Vec<&TopologyShard> =
            self.shards().filter(|shard| self.find_outage(&shard.primary).is_some()).collect();
        if 2 * down.len() < total {
            return Ok(());
        }
        // No primary is down only if the cluster has no shard with slots.
        let Some(first) = down.first() else { return Ok(()) };
        let up = total - down.len();
        let outage = self.find_outage(&first.primary).unwrap_or_default();
        let reason = format!("only {up} of {total} primaries are up, which is no majority: {outage}");
        Err(Refusal { shard: Some(first.id.clone()), reason })
    }

    /// Refuses while the slots may not be where the topology has them.
    fn check_agreement(&self) -> Result<(), Refusal> {
        let Some(facts) = self.facts else { return Ok(()) };
        if let Some(drift) = facts.drift.iter().find(|drift| drift.blocks(Operation::Maintenance(self.topology))) {
            return Err(Refusal { shard: drift.shard.clone(), reason: drift.to_string() });
        }
        if let Some(evidence) = facts.other_migrations.first() {
            return Err(Refusal { shard: None, reason: evidence.clone() });
        }
        // A switchover or a restart can delete keys in slots that a node does not own, so those must have been counted.
        for shard in &self.topology.shards {
            if let Some(finding) = self.facts_of(&shard.primary).and_then(NodeFacts::find_uncounted_keys) {
                return Err(Refusal { shard: None, reason: finding.to_string() });
            }
        }
        Ok(())
    }

    /// Refuses if stopping `nodes` would leave fewer replicas than `min-replicas-to-write` requires.
    fn check_writable(&self, shard: &'a TopologyShard, nodes: &BTreeSet<NodeId>) -> Result<(), Refusal> {
        let is_up = |node: &&Node| {
            !self.reserved.contains(&node.id) && (node.id == shard.primary.id || self.find_sync_problem(node).is_none())
        };
        let staying: Vec<&Node> = members(shard).filter(is_up).collect();
        // Any of the staying nodes may become the primary, so the strictest setting counts. The others are its
        // replicas.
        let required = staying.iter().filter_map(|node| Some(self.facts_of(node)?.min_replicas)).max().unwrap_or(0);
        let replicas = staying.len().saturating_sub(1) as u64;
        // A shard that has none of `nodes` is not affected by this maintenance.
        if replicas >= required || members(shard).all(|node| !nodes.contains(&node.id)) {
            return Ok(());
        }
        let reason = format!(
            "the shard of {} would reject writes: min-replicas-to-write is {required}, and {replicas} would be left",
            shard.primary
        );
        Err(Refusal { shard: Some(shard.id.clone()), reason })
    }
}
