//! Decides whether a node is fit to be a primary, to take over from one, or to count as back in service.
//!
//! Each function returns a reason in words if it finds a problem. Without facts about the nodes, the servers are
//! assumed to be healthy.

use slotkeeper_core::domain::{Condition, Drift, FindingCode, Node, NodeFacts, NodeState, TopologyShard};

use super::Roles;
use crate::review::preflight::LAG_MAX_BYTES;

impl<'a> Roles<'a> {
    /// Returns why `node` is not back in service, as a sentence about it.
    #[must_use]
    pub fn find_unready(&self, node: &Node) -> Option<String> {
        let is_primary = self.topology.shards.iter().any(|shard| shard.primary.id == node.id);
        let problem = if is_primary { self.find_outage(node) } else { self.find_sync_problem(node) };
        if problem.is_some() {
            return problem;
        }
        // The node itself is fine, but its peers may not have recognized it again yet.
        let is_disputed = |drift: &&Drift| {
            use FindingCode::{MarkedFailed, MissingNode, OtherNode, StaleAddress};
            drift.node.as_ref() == Some(&node.id)
                && matches!(drift.code(), MarkedFailed | MissingNode | OtherNode | StaleAddress)
        };
        self.facts?.drift.iter().find(is_disputed).map(ToString::to_string)
    }

    /// Returns the replicas that can take over, or why there are none. A draining replica is the last resort.
    pub(super) fn find_successors(&self, shard: &'a TopologyShard) -> Result<Vec<&'a Node>, String> {
        let mut ready = Vec::new();
        let mut problems = Vec::new();
        for replica in &shard.replicas {
            match self.find_replica_problem(shard, replica) {
                None => ready.push(replica),
                Some(problem) => problems.push(problem),
            }
        }
        if ready.iter().any(|node| node.state == NodeState::Active) {
            ready.retain(|node| node.state == NodeState::Active);
        }
        if !ready.is_empty() {
            return Ok(ready);
        }
        if shard.replicas.is_empty() {
            return Err("it has no replica".to_owned());
        }
        Err(problems.join("; "))
    }

    /// Returns why the replica `node` cannot take over from the primary of `shard`.
    pub(super) fn find_replica_problem(&self, shard: &TopologyShard, node: &Node) -> Option<String> {
        if self.reserved.contains(&node.id) {
            return Some(format!("{node} is in maintenance"));
        }
        if node.state == NodeState::Lost {
            return Some(format!("{node} is marked as lost"));
        }
        if let Some(problem) = self.find_sync_problem(node) {
            return Some(problem);
        }
        // A replica ignores its `maxmemory` until it is promoted, so it may hold more data than it could keep
        // afterwards.
        let shortage = self.facts_of(node)?.find_memory_shortage(self.facts_of(&shard.primary)?)?;
        Some(shortage.to_string())
    }

    /// Returns why the replica `node` is not known to be in sync with its primary.
    pub(super) fn find_sync_problem(&self, node: &Node) -> Option<String> {
        let facts = self.facts?.nodes.get(&node.id);
        if let Some(diagnosis) = facts.and_then(|facts| facts.diagnosis.as_ref()) {
            return Some(format!("{node} is not synchronized ({diagnosis})"));
        }
        match facts.and_then(|facts| facts.replica()?.lag_bytes) {
            None => Some(format!("the replication lag of {node} is unknown")),
            Some(lag_bytes) => (lag_bytes > LAG_MAX_BYTES).then(|| format!("{node} lags behind its primary")),
        }
    }

    /// Returns why `node` does not run the controller's commands, or that another server answers at its address.
    pub(super) fn find_outage(&self, node: &Node) -> Option<String> {
        let Some(facts) = self.facts?.nodes.get(&node.id) else { return Some(format!("{node} was not queried")) };
        let other_server = facts.diagnosis.as_ref().filter(|known| known.condition == Condition::WrongIdentity);
        facts.outage().or(other_server).map(|diagnosis| format!("{node} is unavailable ({diagnosis})"))
    }

    pub(super) fn find_primary_problem(&self, node: &Node) -> Option<String> {
        let is_replica = self.facts_of(node).is_some_and(NodeFacts::is_replica);
        self.find_outage(node).or_else(|| is_replica.then(|| format!("{node} has become a replica")))
    }

    pub(super) fn facts_of(&self, node: &Node) -> Option<&'a NodeFacts> {
        self.facts?.nodes.get(&node.id)
    }
}
