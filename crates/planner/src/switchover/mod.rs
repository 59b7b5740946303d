//! Plans switchovers, which move no slots. They spread the primaries evenly, or let nodes be stopped for a maintenance.
//!
//! [`Roles`] lists the nodes that could be the primary of each shard, and `promote` chooses among them. Only shards
//! that own slots count. A shard without slots has no data to protect, and cannot hold an election.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Condition, Drift, Finding, FindingCode, Node, NodeFacts, NodeId, NodeState, Operation, ShardId,
    Topology, TopologyShard,
};

use crate::Facts;
use crate::failure_domain::{Domain, find_concentrations};
use crate::min_cost_flow::Network;
use crate::redis::preflight::{LAG_MAX_BYTES, find_missing_replicas};

const SOURCE: usize = 0;

const SINK: usize = 1;

const FIRST_SHARD: usize = 2;

/// The nodes of a cluster and what is known about them.
#[derive(Clone, Copy, Debug)]
pub struct Roles<'a> {
    /// The shards and their nodes.
    pub topology: &'a Topology,
    /// The live state of the nodes. Without it, every replica counts as synchronized.
    pub facts: Option<&'a Facts>,
    /// The nodes in maintenance.
    pub reserved: &'a BTreeSet<NodeId>,
}

/// Why a switchover or a maintenance is not possible now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The shard that it concerns, if any.
    pub shard: Option<ShardId>,
    /// A message that names nodes by address.
    pub reason: String,
}

impl<'a> Roles<'a> {
    /// Returns the fewest promotions that spread the primaries as evenly as possible over zones, and then over hosts.
    #[must_use]
    pub fn balance(&self) -> Vec<ActionKind> {
        let options = |shard: &'a TopologyShard| {
            let replicas = self.find_successors(shard).unwrap_or_default();
            let active = replicas.into_iter().filter(|node| node.state == NodeState::Active);
            std::iter::once(&shard.primary).chain(active).collect()
        };
        promote(&self.shards().map(|shard| (shard, options(shard))).collect::<Vec<_>>())
    }

    /// Returns the promotions that give each of the `requested` shards a new primary: the given node, or else the
    /// replica that spreads the primaries best. A shard whose primary is the given node needs none.
    ///
    /// # Errors
    /// Fails if a shard is unknown or owns no slots, or if no such replica is synchronized and outside maintenance.
    pub fn switch(&self, requested: &[(ShardId, Option<NodeId>)]) -> Result<Vec<ActionKind>, Refusal> {
        if let Some((id, _)) = requested.iter().find(|(id, _)| self.shards().all(|shard| shard.id != *id)) {
            let reason = format!("shard {id} cannot switch over: it owns no slots");
            return Err(Refusal { shard: Some(id.clone()), reason });
        }
        // A shard that is not requested has its present primary as its only option.
        let options = |shard: &'a TopologyShard| match requested.iter().find(|(id, _)| *id == shard.id) {
            None => Ok(vec![&shard.primary]),
            Some((_, None)) => self.find_successors(shard),
            Some((_, Some(to))) if *to == shard.primary.id => Ok(vec![&shard.primary]),
            Some((_, Some(to))) => {
                let node = shard.replicas.iter().find(|node| node.id == *to);
                let node = node.ok_or_else(|| format!("node {to} is not one of its replicas"))?;
                match self.find_replica_problem(shard, node) {
                    Some(problem) => Err(problem),
                    None => Ok(vec![node]),
                }
            }
        };
        self.promote("cannot switch over", options)
    }

    /// Warns if one zone or host has so many primaries that the others could not elect their replicas. That is not
    /// reported if no layout on the same zones or hosts avoids it, as with two zones, or four primaries in three.
    #[must_use]
    pub fn check_concentration(&self) -> Option<Finding> {
        let primaries: Vec<&Node> = self.shards().map(|shard| &shard.primary).collect();
        let nodes: Vec<&Node> = self.shards().flat_map(members).collect();
        let found = find_concentrations(&primaries, &nodes).into_iter().flatten().find(|found| found.is_avoidable)?;
        Some(found.describe(!self.balance().is_empty()))
    }

    /// Returns the shards that own slots.
    fn shards(&self) -> impl Iterator<Item = &'a TopologyShard> + use<'a> {
        let topology = self.topology;
        let counts = topology.shards.iter().zip(topology.table.counts());
        counts.filter(|(_, slots)| *slots > 0).map(|(shard, _)| shard)
    }

    /// Chooses each shard's primary among its `options`. If a shard has none, the error reads "the shard of X
    /// `failure`: why".
    fn promote(
        &self,
        failure: &str,
        options: impl Fn(&'a TopologyShard) -> Result<Vec<&'a Node>, String>,
    ) -> Result<Vec<ActionKind>, Refusal> {
        let refuse = |shard: &TopologyShard, why| Refusal {
            shard: Some(shard.id.clone()),
            reason: format!("the shard of {} {failure}: {why}", shard.primary),
        };
        let choices = self.shards().map(|shard| Ok((shard, options(shard).map_err(|why| refuse(shard, why))?)));
        Ok(promote(&choices.collect::<Result<Vec<_>, _>>()?))
    }
}

fn members(shard: &TopologyShard) -> impl Iterator<Item = &Node> {
    std::iter::once(&shard.primary).chain(&shard.replicas)
}

/// Whether a node is fit to be a primary, to take over from one, or to count as back in service.
///
/// Each function returns a reason in words if it finds a problem. Without facts about the nodes, the servers are
/// assumed to be healthy.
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
    fn find_successors(&self, shard: &'a TopologyShard) -> Result<Vec<&'a Node>, String> {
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
    fn find_replica_problem(&self, shard: &TopologyShard, node: &Node) -> Option<String> {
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
    fn find_sync_problem(&self, node: &Node) -> Option<String> {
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
    fn find_outage(&self, node: &Node) -> Option<String> {
        let Some(facts) = self.facts?.nodes.get(&node.id) else { return Some(format!("{node} was not queried")) };
        let other_server = facts.diagnosis.as_ref().filter(|known| known.condition == Condition::WrongIdentity);
        facts.outage().or(other_server).map(|diagnosis| format!("{node} is unavailable ({diagnosis})"))
    }

    fn find_primary_problem(&self, node: &Node) -> Option<String> {
        let is_replica = self.facts_of(node).is_some_and(NodeFacts::is_replica);
        self.find_outage(node).or_else(|| is_replica.then(|| format!("{node} has become a replica")))
    }

    fn facts_of(&self, node: &Node) -> Option<&'a NodeFacts> {
        self.facts?.nodes.get(&node.id)
    }
}

/// Whether nodes may be stopped for a maintenance, and which switchovers must come first.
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
        // A shard that has none of `nodes` is not affected by this maintenance.
        let is_affected = members(shard).any(|node| nodes.contains(&node.id));
        let staying = members(shard).filter(is_up).map(|node| self.facts_of(node));
        let Some(shortage) = find_missing_replicas(staying).filter(|_| is_affected) else { return Ok(()) };
        let primary = shard.primary.to_string();
        let finding = Finding::TooFewReplicas { primary, shortage, is_temporary: false, is_planned: true };
        Err(Refusal { shard: Some(shard.id.clone()), reason: finding.to_string() })
    }
}

/// A host or a zone in the network.
struct Group {
    vertex: usize,
    /// The number of its nodes that can become primaries.
    candidates: i64,
}

/// Chooses one of the listed nodes, of which there is at least one, as the primary of each shard. Returns the
/// promotions that this takes.
///
/// The primaries are spread evenly over zones and hosts, with few promotions. The choice is a minimum-cost flow, in
/// which each shard sends one unit along the path of its chosen node:
///
/// ```text
/// source -> shard -> host -> zone -> sink
/// ```
///
/// It minimizes, in this order, the sum of the squared numbers of primaries per zone, the same sum for hosts, and the
/// number of promotions. The `k`th primary of a zone or host adds `2k − 1` to its sum, so each gets one arc per
/// primary, with rising costs (Ahuja, Magnanti and Orlin, "Network Flows", section 14.3).
fn promote(choices: &[(&TopologyShard, Vec<&Node>)]) -> Vec<ActionKind> {
    let mut vertices = FIRST_SHARD + choices.len();
    let mut add_group = || {
        vertices += 1;
        Group { vertex: vertices - 1, candidates: 0 }
    };
    let mut zones = BTreeMap::new();
    let mut hosts = BTreeMap::new();
    for node in choices.iter().flat_map(|(_, nodes)| nodes) {
        zones.entry(Domain::zone_of(node)).or_insert_with(&mut add_group).candidates += 1;
        hosts.entry((Domain::zone_of(node), &node.host)).or_insert_with(&mut add_group).candidates += 1;
    }
    let demand = u32::try_from(choices.len()).expect("a cluster has at most 4096 shards");
    let shards = i64::from(demand);
    // A promotion costs 1. Each weight exceeds the largest possible sum of the lesser costs.
    let host_weight = shards + 1;
    let zone_weight = host_weight * (shards * shards + 1);
    let mut network = Network::new(vertices);
    let mut add_rising_cost_arcs = |group: &Group, to: usize, weight: i64| {
        for primaries in 1..=group.candidates.min(shards) {
            network.arc(group.vertex, to, 1, (2 * primaries - 1) * weight);
        }
    };
    for zone in zones.values() {
        add_rising_cost_arcs(zone, SINK, zone_weight);
    }
    for ((zone, _), host) in &hosts {
        add_rising_cost_arcs(host, zones[zone].vertex, host_weight);
    }
    let mut possible_promotions = Vec::new();
    for (vertex, (shard, nodes)) in (FIRST_SHARD..).zip(choices) {
        network.arc(SOURCE, vertex, 1, 0);
        for node in nodes {
            let is_promotion = node.id != shard.primary.id;
            let host = &hosts[&(Domain::zone_of(node), &node.host)];
            let arc = network.arc(vertex, host.vertex, 1, i64::from(is_promotion));
            if is_promotion {
                possible_promotions.push((arc, shard, node));
            }
        }
    }
    let sent = network.send(SOURCE, SINK, demand);
    assert_eq!(sent, demand, "a shard has no node that can become its primary");
    let chosen = possible_promotions.into_iter().filter(|(arc, ..)| network.flow(*arc) > 0);
    chosen
        .map(|(_, shard, node)| ActionKind::Promote {
            shard: shard.id.clone(),
            from: shard.primary.id.clone(),
            to: node.id.clone(),
        })
        .collect()
}

#[cfg(test)]
mod tests;
