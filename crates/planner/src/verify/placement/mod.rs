//! Verifies replica placement: the effect of the actions, host and zone anti-affinity, and optimality.
//!
//! To check optimality, the placement is modelled as a flow from shards to hosts. A flow has minimum cost exactly when
//! its residual network has no negative cycle (Klein, 1967). The network here has one arc per shard and host, so it
//! does not depend on the planner's shortcut of grouping hosts by zone.

use std::collections::{BTreeMap, BTreeSet};

use residual::Residual;
use slotkeeper_core::domain::{
    ActionKind, Host, Node, NodeId, NodeState, PlacedHost, PlacedShard, Placement, PlacementGoal, PlanBody, Shard,
    ShardId, ShardState, Spread, Zone,
};

use super::Violations;
use crate::PlacementInput;

mod residual;

type Location<'a> = (Option<&'a Zone>, &'a Host);

/// Verifies that a plan's actions produce its placement, that the placement meets `goal`, and that it minimizes node
/// changes and then failovers.
///
/// # Errors
/// Returns one message per violation.
pub fn check_placement(input: &PlacementInput<'_>, goal: PlacementGoal, body: &PlanBody) -> Result<(), Vec<String>> {
    let mut violations = Violations::default();
    match &body.placement {
        None => violations.add("the plan has no `placement` section, which assigns nodes to shards"),
        Some(placement) => {
            if placement.goal != goal {
                violations.add("the placement is for another goal");
            }
            check_all(input, goal, placement, body, &mut violations);
        }
    }
    violations.into_result()
}

fn check_all(
    input: &PlacementInput<'_>,
    goal: PlacementGoal,
    placement: &Placement,
    body: &PlanBody,
    violations: &mut Violations,
) {
    let shards: Vec<&Shard> = input.shards.iter().filter(|shard| shard.state == ShardState::Active).collect();
    if !placement.shards.iter().map(|placed| &placed.shard).eq(shards.iter().map(|shard| &shard.id)) {
        return violations.add("the placement does not list every active shard once, ascending by id");
    }
    let roles = Roles::after(input, body, violations);
    violations.compare("placement: changes", placement.changes, roles.moved);
    violations.compare("placement: failovers", placement.failovers, roles.promoted);
    violations.compare("placement: lower_bound", placement.lower_bound, placement.changes);
    violations.compare("placement: failovers_lower_bound", placement.failovers_lower_bound, placement.failovers);
    let is_out = |id: &&NodeId| input.nodes.get(*id).is_none_or(|node| node.state != NodeState::Active);
    let out: BTreeSet<&NodeId> = shards.iter().flat_map(|shard| shard.nodes()).filter(is_out).collect();
    if !placement.left_out.iter().eq(out) {
        violations.add("placement: the nodes left out of the plan (`left_out`) are not the draining and lost nodes");
    }
    let Some(model) = HostModel::new(input, goal, &shards, &placement.shards, violations) else { return };
    violations.compare("placement: per_zone", placement.per_zone, model.per_zone);
    for (index, placed) in placement.shards.iter().enumerate() {
        roles.check_members(placed, violations);
        model.check_spread(index, placed, violations);
    }
    model.hosts(placement, violations);
    if violations.0.is_empty() {
        model.fewest_changes(placement, violations);
        model.fewest_failovers(&shards, placement, violations);
    }
}

/// Shard membership and primaries after replaying the role changes.
struct Roles<'a> {
    primary: BTreeMap<&'a ShardId, &'a NodeId>,
    shard_of: BTreeMap<&'a NodeId, &'a ShardId>,
    moved: u32,
    promoted: u32,
}

impl<'a> Roles<'a> {
    fn after(input: &PlacementInput<'a>, body: &'a PlanBody, violations: &mut Violations) -> Self {
        let mut roles = Self { primary: BTreeMap::new(), shard_of: BTreeMap::new(), moved: 0, promoted: 0 };
        let active = input.shards.iter().filter(|shard| shard.state == ShardState::Active);
        let active: BTreeSet<&ShardId> = active.map(|shard| &shard.id).collect();
        for shard in input.shards {
            roles.primary.insert(&shard.id, &shard.primary);
            roles.shard_of.extend(shard.nodes().map(|node| (node, &shard.id)));
        }
        for action in &body.actions {
            let id = action.id;
            match &action.kind {
                ActionKind::Promote { shard, from, to } => {
                    // Count only failovers in active shards, because `placement.failovers` excludes draining shards.
                    roles.promoted += u32::from(active.contains(&shard));
                    if roles.shard_of.get(to) != Some(&shard) || roles.primary.get(shard) != Some(&from) {
                        violations.add(format_args!("{id}: {to} is not a replica of {from} in {shard} at this point"));
                    }
                    roles.primary.insert(shard, to);
                }
                ActionKind::SetReplicaOf { node, shard } => {
                    roles.moved += 1;
                    let serves = roles.shard_of.get(node).is_some_and(|of| roles.primary.get(of) == Some(&node));
                    if serves || roles.shard_of.get(node).is_none_or(|of| *of == shard) {
                        violations.add(format_args!("{id}: {node} is unknown, a primary, or already in {shard}"));
                    }
                    roles.shard_of.insert(node, shard);
                }
                _ => {}
            }
        }
        roles
    }

    fn check_members(&self, placed: &PlacedShard, violations: &mut Violations) {
        let shard = &placed.shard;
        if self.primary.get(shard) != Some(&&placed.primary) {
            violations.add(format_args!("{shard}: the actions do not make {} its primary", placed.primary));
        }
        for node in placed.nodes().filter(|node| self.shard_of.get(node) != Some(&shard)) {
            violations.add(format_args!("{shard}: the actions do not add node {node}"));
        }
    }
}

/// The active nodes, grouped by host and zone.
struct HostModel<'a> {
    copies: u32,
    per_zone: u32,
    /// Entries are (location, zone index, active node count).
    hosts: Vec<(Location<'a>, usize, u32)>,
    zones: usize,
    host_of: BTreeMap<&'a NodeId, usize>,
    /// Each shard's primary, or its first active replica if the primary is inactive.
    serving: Vec<&'a NodeId>,
    /// The hosts of each shard's current replicas.
    existing: Vec<BTreeSet<usize>>,
    members: Vec<BTreeSet<&'a NodeId>>,
}

impl<'a> HostModel<'a> {
    fn new(
        input: &PlacementInput<'a>,
        goal: PlacementGoal,
        shards: &[&'a Shard],
        placed: &[PlacedShard],
        violations: &mut Violations,
    ) -> Option<Self> {
        let is_active = |id: &NodeId| input.nodes.get(id).is_some_and(|node| node.state == NodeState::Active);
        let place = |id: &NodeId| -> Location<'a> {
            let node: &'a Node = input.nodes[id];
            (node.zone.as_ref(), &node.host)
        };
        let active = || shards.iter().flat_map(|shard| shard.nodes()).filter(|id| is_active(id));
        let mut counts: BTreeMap<Location<'a>, u32> = BTreeMap::new();
        active().for_each(|id| *counts.entry(place(id)).or_default() += 1);
        let addresses: BTreeSet<&Host> = counts.keys().map(|(_, host)| *host).collect();
        if addresses.len() < counts.len() {
            violations.add("the nodes of one host have different zones");
            return None;
        }
        let names: BTreeSet<_> = counts.keys().map(|(zone, _)| *zone).collect();
        let by_zone = goal.spread == Spread::Zone;
        if by_zone && names.contains(&None) {
            violations.add("cannot spread by zone: a node has no zone");
            return None;
        }
        let zones = if by_zone { names.len() } else { 1 };
        let number = |zone: Option<&Zone>| if by_zone { names.iter().position(|name| *name == zone) } else { Some(0) };
        let hosts: Vec<_> =
            counts.into_iter().map(|(place, count)| (place, number(place.0).unwrap_or(0), count)).collect();
        let index: BTreeMap<Location<'a>, usize> = hosts.iter().enumerate().map(|(i, host)| (host.0, i)).collect();
        let host_of: BTreeMap<&NodeId, usize> = active().map(|id| (id, index[&place(id)])).collect();
        for node in placed.iter().flat_map(PlacedShard::nodes).filter(|node| !host_of.contains_key(node)) {
            violations.add(format_args!("node {node} is not an active node of an active shard"));
        }
        let serving: Vec<&NodeId> =
            shards.iter().filter_map(|shard| shard.nodes().find(|id| host_of.contains_key(id))).collect();
        let known = placed.iter().flat_map(PlacedShard::nodes).all(|node| host_of.contains_key(node));
        if !known || serving.len() != shards.len() {
            return None;
        }
        let members: Vec<BTreeSet<&NodeId>> =
            shards.iter().map(|shard| shard.nodes().filter(|id| host_of.contains_key(id)).collect()).collect();
        let existing = members.iter().zip(&serving).map(|(members, serving)| {
            members.iter().filter(|node| *node != serving).map(|node| host_of[*node]).collect()
        });
        let existing = existing.collect();
        let copies = u32::from(goal.replicas) + 1;
        let per_zone = copies.div_ceil(u32::try_from(zones).expect("the zone count fits in u32").max(1));
        Some(Self { copies, per_zone, hosts, zones, host_of, serving, existing, members })
    }

    /// Verifies a shard's replication factor and its host and zone anti-affinity.
    fn check_spread(&self, index: usize, placed: &PlacedShard, violations: &mut Violations) {
        let shard = &placed.shard;
        violations.compare(format_args!("{shard}: replication factor"), placed.nodes().count(), self.copies as usize);
        if !placed.nodes().any(|node| node == self.serving[index]) {
            violations.add(format_args!("{shard}: the placement removes serving node {}", self.serving[index]));
        }
        let hosts: BTreeSet<usize> = placed.nodes().map(|node| self.host_of[node]).collect();
        if hosts.len() < placed.nodes().count() {
            violations.add(format_args!("{shard}: two nodes share a host"));
        }
        let mut zones = vec![0; self.zones];
        for &host in &hosts {
            zones[self.hosts[host].1] += 1;
        }
        if let Some(most) = zones.into_iter().max().filter(|most| *most > self.per_zone) {
            violations.add(format_args!("{shard}: {most} nodes share a zone; the limit is {}", self.per_zone));
        }
    }

    fn hosts(&self, placement: &Placement, violations: &mut Violations) {
        let mut hosts: Vec<PlacedHost> = Vec::new();
        let mut copies = vec![0_u32; self.hosts.len()];
        let mut primaries = vec![0; self.hosts.len()];
        for placed in &placement.shards {
            placed.nodes().for_each(|node| copies[self.host_of[node]] += 1);
            primaries[self.host_of[&placed.primary]] += 1;
        }
        for (i, ((zone, host), _, _)) in self.hosts.iter().enumerate().filter(|(i, _)| copies[*i] > 0) {
            let lo = copies[i] / self.copies;
            let hi = copies[i].div_ceil(self.copies);
            let zone = zone.cloned();
            let host = Host::clone(host);
            hosts.push(PlacedHost { zone, host, copies: copies[i], primaries: primaries[i], lo, hi });
        }
        if hosts != placement.hosts {
            violations.add("placement: the host summary does not match the placed nodes");
        }
    }

    /// Verifies that no other placement reassigns fewer nodes.
    fn fewest_changes(&self, placement: &Placement, violations: &mut Violations) {
        let shards = placement.shards.len();
        let zones = self.zones;
        let (of_zone, of_host) =
            (|shard: usize, zone| shards + shard * zones + zone, |host| shards * (1 + zones) + host);
        let sink = of_host(self.hosts.len());
        let mut residual = Residual::new(sink + 1);
        let mut capacity: Vec<u32> = self.hosts.iter().map(|host| host.2).collect();
        let mut used = vec![0_u32; self.hosts.len()];
        let mut new = 0;
        self.serving.iter().for_each(|node| capacity[self.host_of[*node]] -= 1);
        for (shard, placed) in placement.shards.iter().enumerate() {
            let primary_host = self.host_of[self.serving[shard]];
            let replica_hosts: BTreeSet<usize> =
                placed.nodes().map(|node| self.host_of[node]).filter(|host| *host != primary_host).collect();
            let mut in_zone = vec![0_u32; zones];
            for &host in &replica_hosts {
                in_zone[self.hosts[host].1] += 1;
            }
            for (zone, &count) in in_zone.iter().enumerate() {
                let most = self.per_zone - u32::from(self.hosts[primary_host].1 == zone);
                residual.arc(shard, of_zone(shard, zone), count, most, 0);
            }
            for host in (0..self.hosts.len()).filter(|host| *host != primary_host) {
                let existing = self.existing[shard].contains(&host);
                let has = replica_hosts.contains(&host);
                new += u32::from(has && !existing);
                used[host] += u32::from(has);
                let zone = of_zone(shard, self.hosts[host].1);
                residual.arc(zone, of_host(host), u32::from(has), 1, i64::from(!existing));
            }
        }
        violations.compare("placement: reassigned nodes", placement.changes, new);
        for (host, (&used, &capacity)) in used.iter().zip(&capacity).enumerate() {
            if used > capacity {
                violations.add(format_args!("host {} has {capacity} nodes for {used} replicas", self.hosts[host].0.1));
            }
            residual.arc(of_host(host), sink, used, capacity.max(used), 0);
        }
        if residual.has_negative_cycle() {
            violations.add("placement: another placement reassigns fewer nodes");
        }
    }

    /// Verifies that the choice of primaries is optimal. The priorities are, in order: an even spread over hosts, the
    /// fewest failovers, and the fewest promotions of newly added replicas.
    fn fewest_failovers(&self, before: &[&Shard], placement: &Placement, violations: &mut Violations) {
        let shards = placement.shards.len();
        let failover = i64::try_from(shards).expect("the shard count is at most 4096") + 1;
        let of_host = |host| shards + host;
        let imbalance = failover * (failover + 1);
        let sink = of_host(self.hosts.len());
        let mut residual = Residual::new(sink + 1);
        for (shard, placed) in placement.shards.iter().enumerate() {
            let keeps = *self.serving[shard] == before[shard].primary;
            for node in placed.nodes() {
                let was_there = self.members[shard].contains(node);
                if !keeps && !was_there {
                    if *node == placed.primary {
                        violations.add(format_args!("{}: its new primary {node} has no data yet", placed.shard));
                    }
                    continue;
                }
                let stays = keeps && *node == before[shard].primary;
                let cost = if stays || !keeps { 0 } else { failover + i64::from(!was_there) };
                residual.arc(shard, of_host(self.host_of[node]), u32::from(*node == placed.primary), 1, cost);
            }
        }
        for host in &placement.hosts {
            let index = self
                .hosts
                .iter()
                .position(|of| of.0 == (host.zone.as_ref(), &host.host))
                .expect("the host list was verified");
            let all = u32::try_from(shards).expect("the shard count is at most 4096");
            let lo = host.lo;
            let hi = host.hi;
            for (from, to, cost) in [(0, lo, 0), (lo, hi, imbalance), (hi, hi + all, 2 * imbalance)] {
                residual.arc(of_host(index), sink, host.primaries.clamp(from, to) - from, to - from, cost);
            }
        }
        if residual.has_negative_cycle() {
            violations.add("placement: primaries could be spread more evenly, or with fewer failovers");
        }
    }
}
