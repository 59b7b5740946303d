//! Finds the *standing risks* of a cluster: those that it has without any plan, such as a shard without a replica.
//!
//! The controller calls [`standing_warnings`] for `slotkeeper check` and the cluster page. Each risk becomes a
//! `Finding`, and a `Check` is the form in which users see it. The sibling module `result` reviews plans: it applies
//! the same [`RiskRules`] to the cluster before and after the plan, and shows only the risks that are new.
//!
//! Only shards that own slots count. A *copy* is a node that has a shard's keys, which is its primary or a replica. A
//! node is *reserved* while it is in maintenance, and may then be stopped at any time.
//!
//! The `Topology` is what the controller has recorded. The *facts* are what it has read from the nodes, for example
//! with `INFO`. A node has an *outage* if it does not run the controller's commands, and is *lost* if it has been
//! declared dead.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Check, Condition, Durability, Exposure, Finding, MemoryUsage, Name, Node, NodeFacts, NodeId, NodeState, ShardId,
    ShardState, Topology, TopologyShard,
};

use super::if_any;
use super::preflight::{LAG_MAX_BYTES, find_lockout, list_slot_loss_nodes, unknown_facts};
use crate::{Facts, Roles};

/// A rebalance is suggested for a full shard only if every shard could still grow by a tenth afterwards.
const HEADROOM_DIVISOR: u64 = 10;

/// Returns a warning for each risk of the shards that own slots. `reserved` has the nodes in maintenance.
#[must_use]
pub fn standing_warnings(topology: &Topology, facts: &Facts, reserved: &BTreeSet<NodeId>) -> Vec<Check> {
    let nodes = &facts.nodes;
    let shards: Vec<&TopologyShard> =
        topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) > 0).collect();

    let mut findings: Vec<Finding> = find_full_shards(topology, nodes).into_values().collect();
    findings.extend(find_shard_risks(topology, &shards, nodes, reserved));
    // One zone or host has so many primaries that the others could not elect their replicas.
    findings.extend(Roles { topology, facts: Some(facts), reserved }.check_concentration());
    for shard in &shards {
        findings.extend(unknown_replica(shard, nodes));
    }
    let in_maintenance = topology.nodes().filter(|node| reserved.contains(&node.id));
    // `if_any` makes one finding of a list, and none if the list is empty.
    findings.extend(if_any(in_maintenance.map(ToString::to_string), Finding::InMaintenance));
    for replica in topology.shards.iter().flat_map(|shard| &shard.replicas) {
        findings.extend(facts.find_available(&replica.id).and_then(lag));
    }
    // Some server releases can drop a slot that returns to them. Without a plan, no slots are `returning`.
    findings.extend(if_any(list_slot_loss_nodes(facts), |nodes| Finding::SlotLossBug { nodes, returning: Vec::new() }));
    // Settings and `INFO` fields that could not be read.
    findings.extend(unknown_facts(nodes));
    Check::list(&findings)
}

/// Reports each [`ShardRisk`] that any of `shards` has.
fn find_shard_risks(
    topology: &Topology,
    shards: &[&TopologyShard],
    nodes: &BTreeMap<NodeId, NodeFacts>,
    reserved: &BTreeSet<NodeId>,
) -> Vec<Finding> {
    let mut layouts = Vec::new();
    for shard in shards {
        let mut layout = ShardLayout::of(shard);
        // A dead replica cannot take over, so it is no copy. One in maintenance still counts, because the maintenance
        // has its own warning.
        layout.copies.retain(|id| **id == shard.primary.id || reserved.contains(*id) || !is_down(nodes, id));
        layouts.push(layout);
    }
    let nodes_by_id = topology.nodes().map(|node| (&node.id, node)).collect();
    let rules = RiskRules::new(&nodes_by_id, nodes, &layouts);
    let mut findings = Vec::new();
    for risk in ShardRisk::ALL {
        let affected: Vec<_> = layouts.iter().filter(|shard| rules.reports(risk, shard)).collect();
        // `needs_ack` is false, because there is no plan that a reviewer could approve.
        findings.extend(rules.describe(risk, &affected, false));
    }
    findings
}

fn is_down(nodes: &BTreeMap<NodeId, NodeFacts>, id: &NodeId) -> bool {
    nodes.get(id).is_some_and(|node| node.outage().is_some())
}

/// Returns a finding for each shard whose primary will soon refuse writes for lack of memory.
#[must_use]
pub fn find_full_shards(topology: &Topology, nodes: &BTreeMap<NodeId, NodeFacts>) -> BTreeMap<ShardId, Finding> {
    let mut findings = BTreeMap::new();
    for shard in &topology.shards {
        let Some(node) = nodes.get(&shard.primary.id) else { continue };
        let Some(memory) = &node.memory else { continue };
        // `counted_bytes` is the memory that counts against `maxmemory`. A server that can evict keys is never full.
        let is_full = memory.is_nearly_full_at(memory.counted_bytes(), node.keys.unwrap_or(0));
        if !is_full || topology.table.count_of(&shard.id) == 0 {
            continue;
        }
        let usage = MemoryUsage {
            node: shard.primary.to_string(),
            bytes: memory.counted_bytes(),
            capacity_bytes: memory.capacity_bytes(),
            is_host_memory: memory.max_bytes == 0,
        };
        let can_rebalance = has_room_after_rebalance(topology, nodes).unwrap_or(false);
        findings.insert(shard.id.clone(), Finding::NearlyFull { usage, can_rebalance });
    }
    findings
}

/// Returns whether every shard has room once it holds its weighted share of the data, or `None` if that is unknown.
fn has_room_after_rebalance(topology: &Topology, nodes: &BTreeMap<NodeId, NodeFacts>) -> Option<bool> {
    let mut total_bytes = 0_u128;
    let mut total_weight = 0_u128;
    let mut receivers = Vec::new();
    for shard in &topology.shards {
        let node = nodes.get(&shard.primary.id)?;
        let memory = node.memory.as_ref()?;
        if topology.table.count_of(&shard.id) > 0 {
            total_bytes += u128::from(memory.data_bytes);
        }
        if shard.state == ShardState::Active {
            total_weight += u128::from(shard.weight.get());
            receivers.push((shard.weight, memory, node.keys?));
        }
    }
    for (weight, memory, keys) in receivers {
        let share_bytes = u64::try_from((total_bytes * u128::from(weight.get())).checked_div(total_weight)?).ok()?;
        // The memory that is not data, such as buffers, stays on the server whatever slots it has.
        let overhead_bytes = memory.counted_bytes().saturating_sub(memory.data_bytes);
        let bytes = share_bytes.saturating_add(share_bytes / HEADROOM_DIVISOR).saturating_add(overhead_bytes);
        if memory.is_nearly_full_at(bytes, keys) {
            return Some(false);
        }
    }
    Some(true)
}

/// The nodes of a shard that owns slots, now or after a plan.
pub(super) struct ShardLayout<'a> {
    pub name: Name,
    pub primary: &'a NodeId,
    /// The nodes that have the shard's keys, including the primary.
    pub copies: Vec<&'a NodeId>,
}

impl<'a> ShardLayout<'a> {
    fn of(shard: &'a TopologyShard) -> Self {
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
        // The flags say that the old primary stays as a replica (`true`), and that no plan promotes this one (`false`).
        replicas.filter_map(|id| find_lockout(primary, self.facts.get_key_value(*id)?, true, false)).collect()
    }

    /// Returns the shard's primary if it is running and known to write nothing to disk.
    fn find_volatile_primary(&self, shard: &ShardLayout<'_>) -> Option<&NodeFacts> {
        self.facts.get(shard.primary).filter(|node| node.outage().is_none() && node.durability == Durability::None)
    }
}

fn has_one_host<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> bool {
    nodes.into_iter().map(|node| &node.host).collect::<BTreeSet<_>>().len() <= 1
}

/// Reports a primary that feeds more replicas than its shard has. Such a server may be a node that its peers have
/// forgotten and that slotkeeper cannot reach at the address that the primary sees. It may also be a backup tool.
fn unknown_replica(shard: &TopologyShard, nodes: &BTreeMap<NodeId, NodeFacts>) -> Option<Finding> {
    let replicas = shard.replicas.len();
    let primary = nodes.get(&shard.primary.id).filter(|node| node.downstream.len() > replicas)?;
    // `downstream` lists the replicas that are connected to the primary. Redis can turn the servers of an emptied shard
    // into replicas of this primary. They are known nodes, although they are recorded in another shard.
    let follows = |node: &NodeFacts| node.is_linked_replica() && node.replication_id == primary.replication_id;
    let is_from_other_shard = |id: &NodeId| shard.replicas.iter().all(|replica| replica.id != *id);
    let known_outsiders = nodes.iter().filter(|(id, node)| follows(node) && is_from_other_shard(id)).count();
    if primary.downstream.len() <= replicas + known_outsiders {
        return None;
    }
    Some(Finding::UnknownReplica { primary: primary.address.clone(), replicas, downstream: primary.downstream.clone() })
}

/// Reports a replica that is receiving a full copy, or is far behind its primary.
fn lag(replica: &NodeFacts) -> Option<Finding> {
    let node = replica.address.clone();
    if replica.diagnosis.as_ref().is_some_and(|diagnosis| diagnosis.condition == Condition::Synchronizing) {
        return Some(Finding::ReplicaSynchronizing(node));
    }
    let lag_bytes = replica.replica()?.lag_bytes.filter(|bytes| *bytes > LAG_MAX_BYTES)?;
    Some(Finding::ReplicaBehind { node, lag_bytes })
}
