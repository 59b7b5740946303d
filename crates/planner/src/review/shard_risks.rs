//! The risks that follow from which nodes form a shard, such as having no replica.
//!
//! The same rules judge a running cluster, and the cluster that a plan would leave.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Durability, Exposure, Finding, Name, Node, NodeFacts, NodeId, NodeState, TopologyShard};

use crate::redis::preflight::{Succession, find_lockout};

/// The nodes of a shard that owns slots, now or after a plan.
pub(super) struct ShardLayout<'a> {
    pub name: Name,
    pub primary: &'a NodeId,
    /// The nodes that have the shard's keys, including the primary.
    pub copies: Vec<&'a NodeId>,
}

impl<'a> ShardLayout<'a> {
    pub fn of(shard: &'a TopologyShard) -> Self {
        let copies = shard.nodes().filter(|node| node.state != NodeState::Lost).map(|node| &node.id);
        Self { name: shard.primary.to_string(), primary: &shard.primary.id, copies: copies.collect() }
    }
}

/// A risk that follows from which nodes form a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ShardRisk {
    NoReplica,
    OneZone,
    OneHost,
    /// After a failover, a replica would refuse logins that its primary accepts.
    Lockout,
    /// The primary writes nothing to disk.
    NoPersistence,
}

impl ShardRisk {
    pub const ALL: [Self; 5] = [Self::NoReplica, Self::OneZone, Self::OneHost, Self::Lockout, Self::NoPersistence];
}

/// Decides which [`ShardRisk`]s a shard has, and turns them into findings.
pub(super) struct RiskRules<'a> {
    nodes: &'a BTreeMap<&'a NodeId, &'a Node>,
    facts: &'a BTreeMap<NodeId, NodeFacts>,
    has_several_hosts: bool,
}

impl<'a> RiskRules<'a> {
    pub fn new(
        nodes: &'a BTreeMap<&'a NodeId, &'a Node>,
        facts: &'a BTreeMap<NodeId, NodeFacts>,
        shards: impl IntoIterator<Item = &'a ShardLayout<'a>>,
    ) -> Self {
        let copies = shards.into_iter().flat_map(|shard| &shard.copies);
        let has_several_hosts = !has_one_host(copies.filter_map(|id| nodes.get(id).copied()));
        Self { nodes, facts, has_several_hosts }
    }

    /// Returns whether `shard` has `risk`. A shard without a replica is also in one zone and on one host.
    pub fn has(&self, risk: ShardRisk, shard: &ShardLayout<'_>) -> bool {
        let nodes = shard.copies.iter().map(|id| self.nodes.get(id).copied());
        match risk {
            ShardRisk::NoReplica => shard.copies.len() <= 1,
            // `Exposure::of` is `Some` if there is only one copy, or all copies have the same zone. A node without a
            // zone could be anywhere, so it rules the second case out.
            ShardRisk::OneZone => Exposure::of(nodes.map(|node| node?.zone.as_ref())).is_some(),
            ShardRisk::OneHost => has_one_host(nodes.flatten()),
            ShardRisk::Lockout => !self.find_lockouts(shard).is_empty(),
            ShardRisk::NoPersistence => self.find_volatile_primary(shard).is_some(),
        }
    }

    /// Like [`Self::has`], but omits what another risk implies, and what a cluster on one host cannot avoid.
    pub fn reports(&self, risk: ShardRisk, shard: &ShardLayout<'_>) -> bool {
        match risk {
            ShardRisk::OneZone | ShardRisk::OneHost if self.has(ShardRisk::NoReplica, shard) => false,
            ShardRisk::OneHost if !self.has_several_hosts => false,
            _ => self.has(risk, shard),
        }
    }

    /// Returns the findings for `shards`, which have `risk`. With `needs_ack`, a reviewer must acknowledge the finding
    /// to approve a plan. That applies only to `NoReplica`, `OneZone` and `OneHost`.
    pub fn describe(&self, risk: ShardRisk, shards: &[&ShardLayout<'_>], needs_ack: bool) -> Vec<Finding> {
        if shards.is_empty() {
            return Vec::new();
        }
        let names = shards.iter().map(|shard| shard.name.clone()).collect();
        match risk {
            ShardRisk::NoReplica => vec![Finding::Exposed { exposure: Exposure::NoReplica, shards: names, needs_ack }],
            ShardRisk::OneZone => vec![Finding::Exposed { exposure: Exposure::OneZone, shards: names, needs_ack }],
            ShardRisk::OneHost => vec![Finding::OnOneHost { shards: names, needs_ack }],
            ShardRisk::Lockout => shards.iter().flat_map(|shard| self.find_lockouts(shard)).collect(),
            ShardRisk::NoPersistence => {
                let primaries = shards.iter().filter_map(|shard| self.find_volatile_primary(shard));
                vec![Finding::Volatile(primaries.map(|node| node.address.clone()).collect())]
            }
        }
    }

    /// Returns a finding for each replica that lacks ACL users of its primary, or would refuse the primary's login.
    fn find_lockouts(&self, shard: &ShardLayout<'_>) -> Vec<Finding> {
        let Some(primary) = self.facts.get(shard.primary) else { return Vec::new() };
        let replicas = shard.copies.iter().filter(|id| **id != shard.primary);
        replicas.filter_map(|id| find_lockout(primary, self.facts.get_key_value(*id)?, Succession::Failover)).collect()
    }

    /// Returns the shard's primary if it is running and known to write nothing to disk.
    fn find_volatile_primary(&self, shard: &ShardLayout<'_>) -> Option<&NodeFacts> {
        self.facts.get(shard.primary).filter(|node| node.outage().is_none() && node.durability == Durability::None)
    }
}

fn has_one_host<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> bool {
    nodes.into_iter().map(|node| &node.host).collect::<BTreeSet<_>>().len() <= 1
}
