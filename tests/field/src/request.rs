//! Turns a drawn change into a request that names hosts, and into the goal that must hold afterwards. This module is
//! pure.

use crate::draw::Change;
use crate::layout::{Layout, SLOTS, Shard, list_hosts};
use crate::network::Host;

/// A request, independent of the surface through which the operator makes it.
#[derive(Default)]
pub struct Request {
    pub additions: Vec<Addition>,
    pub drain: Option<Drain>,
    /// A shard's primary and its new weight.
    pub reweight: Option<(Host, usize)>,
    /// The servers that leave the cluster.
    pub removals: Vec<Host>,
    /// The warnings that the request itself calls for. If a plan needs any other acknowledgement, the seed fails.
    pub acks: Vec<&'static str>,
    pub goal: Goal,
}

pub struct Addition {
    pub host: Host,
    pub replica_of: Option<Host>,
}

#[derive(Clone, Copy)]
pub enum Drain {
    Node(Host),
    /// The shard of this primary.
    Shard(Host),
}

/// What must hold after a request.
#[derive(Default)]
pub struct Goal {
    /// The hosts and the weight of each shard. Any of its hosts may be the primary.
    pub shards: Vec<Shard>,
    /// Whether slotkeeper may group the hosts differently, into shards of the same size.
    pub may_regroup: bool,
    /// Whether slots may move between any shards, until each has its share.
    pub is_rebalanced: bool,
    /// Whether every server must have restarted. Otherwise, none may.
    pub is_restarted: bool,
}

impl Goal {
    /// Returns the goal that asks only for these shards.
    pub fn keep(shards: Vec<Shard>) -> Self {
        Self { shards, ..Self::default() }
    }

    /// Returns about how many slots must move to reach the goal.
    pub fn estimate_moves(&self, before: &Layout) -> usize {
        if self.may_regroup {
            return before.shards.iter().map(|shard| shard.slots.len()).min().unwrap_or_default();
        }
        let total_weight: usize = self.shards.iter().map(|shard| shard.weight).sum();
        let share = |shard: &Shard| SLOTS * shard.weight / total_weight;
        if self.is_rebalanced {
            return self.shards.iter().map(|shard| share(shard).saturating_sub(shard.slots.len())).sum();
        }
        let is_unchanged =
            |shard: &Shard| before.shards.iter().any(|old| old.slots == shard.slots && old.weight == shard.weight);
        let changed = self.shards.iter().filter(|shard| !is_unchanged(shard));
        let drained = SLOTS - self.shards.iter().map(|shard| shard.slots.len()).sum::<usize>();
        if drained > 0 && total_weight <= before.shards.iter().map(|shard| shard.weight).sum() {
            return drained;
        }
        drained.max(changed.map(|shard| share(shard).abs_diff(shard.slots.len())).sum())
    }
}

impl Request {
    pub fn new(change: Change, layout: &Layout, mut new_host: impl FnMut() -> Host) -> Self {
        let shards = &layout.shards;
        let mut request = Self { goal: Goal::keep(shards.clone()), ..Self::default() };
        match change {
            Change::AddShard { replicas } => request.add_shard(replicas, new_host),
            Change::DrainShard { shard } => request.drain_shard(shard),
            Change::ReplaceShard { shard } => {
                request.add_shard(shards[shard].replicas().len(), new_host);
                request.drain_shard(shard);
            }
            Change::AddReplica { shard } => request.add_replica(shard, new_host()),
            Change::DrainReplica { shard } => request.drain_node(shard, shards[shard].replicas()[0]),
            Change::ReplaceReplica { shard } => {
                request.add_replica(shard, new_host());
                request.drain_node(shard, shards[shard].replicas()[0]);
            }
            Change::DrainPrimary { shard } => request.drain_node(shard, shards[shard].primary()),
            Change::ReplacePrimary { shard } => {
                request.add_replica(shard, new_host());
                request.drain_node(shard, shards[shard].primary());
            }
            Change::Reweight { shard, weight } => {
                request.reweight = Some((shards[shard].primary(), weight));
                request.goal.shards[shard].weight = weight;
            }
            Change::DropLastHosts => request.drop_last_hosts(),
            Change::Rebalance => request.goal.is_rebalanced = true,
            Change::Roll => request.goal.is_restarted = true,
        }
        let is_alone = |shard: &Shard| shard.replicas().is_empty();
        let after = &request.goal.shards;
        if after.iter().any(is_alone) && !shards.iter().chain(after).all(is_alone) {
            // Slots can move from a shard with a replica to one without.
            request.acks.push("less-durable");
        }
        if after.iter().any(is_alone) && !shards.iter().all(is_alone) {
            request.acks.push("single-node-shard");
        }
        request
    }

    fn add_shard(&mut self, replicas: usize, mut new_host: impl FnMut() -> Host) {
        let host = new_host();
        let shard = self.goal.shards.len();
        self.additions.push(Addition { host, replica_of: None });
        self.goal.shards.push(Shard::new(vec![host]));
        for _ in 0..replicas {
            self.add_replica(shard, new_host());
        }
    }

    fn add_replica(&mut self, shard: usize, host: Host) {
        let shard = &mut self.goal.shards[shard];
        self.additions.push(Addition { host, replica_of: Some(shard.primary()) });
        shard.hosts.push(host);
    }

    fn drain_shard(&mut self, shard: usize) {
        let shard = self.goal.shards.remove(shard);
        let drain = if shard.replicas().is_empty() { Drain::Node } else { Drain::Shard };
        self.drain = Some(drain(shard.primary()));
        self.removals.extend(shard.hosts.iter().rev());
    }

    fn drain_node(&mut self, shard: usize, host: Host) {
        self.drain = Some(Drain::Node(host));
        self.removals.push(host);
        self.goal.shards[shard].hosts.retain(|&other| other != host);
    }

    fn drop_last_hosts(&mut self) {
        let shard_size = self.goal.shards[0].hosts.len();
        let mut hosts = list_hosts(&self.goal.shards);
        self.removals = hosts.split_off(hosts.len() - shard_size);
        self.goal.shards = hosts.chunks(shard_size).map(|hosts| Shard::new(hosts.to_vec())).collect();
        self.goal.may_regroup = true;
    }
}
