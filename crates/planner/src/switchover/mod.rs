//! Plans *switchovers*, which promote a synchronized replica in place of a running primary and move no slots.
//!
//! [`Roles`] lists the nodes that could be the primary of each shard, and `spread` chooses among them. Only shards that
//! own slots count. A shard without slots has no data to protect, and cannot hold an election.

mod health;
mod maintenance;
mod spread;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ActionKind, Finding, Node, NodeId, NodeState, ShardId, Topology, TopologyShard};

use crate::Facts;
use crate::failure_domain::find_concentrations;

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
        spread::promote(&self.shards().map(|shard| (shard, options(shard))).collect::<Vec<_>>())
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
        Ok(spread::promote(&choices.collect::<Result<Vec<_>, _>>()?))
    }
}

fn members(shard: &TopologyShard) -> impl Iterator<Item = &Node> {
    std::iter::once(&shard.primary).chain(&shard.replicas)
}
