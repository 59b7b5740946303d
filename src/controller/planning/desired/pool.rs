//! Forms shards from a *pool*: a plain list of servers with a replica count, for which the user chooses no roles. Six
//! servers with one replica each become three shards, for example.
//!
//! 1. `group_pool` lets the planner sort the servers into groups, one per desired shard, so that the cluster survives
//!    the loss of a host or a zone.
//! 2. `rejoin` takes the nodes out of their groups that can only arrive in the next plan. That leaves their shards
//!    incomplete.
//! 3. `defer_replica_moves` postpones the moves that would take replicas away from an incomplete shard.
//! 4. `request_primaries` asks for the promotions that the planner has chosen, or for a follow-up plan if they are not
//!    possible yet.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Address, DriverKind, NodeId, NodeState, Rejection, Shard, ShardId, ShardState, plural};
use slotkeeper_planner::{self as planner, PlacementInput, Server, ShardRank};

use super::{Comparison, Difference, Group};
use crate::controller::{FollowUp, RequestedShard};
use crate::raft::run_blocking;

impl<'a> Comparison<'a> {
    /// Groups `nodes` into shards of `size` nodes, each with its primary first.
    pub(super) fn group_pool(&self, nodes: &[Address], size: usize) -> Result<Vec<Group<'a>>, Rejection> {
        // The shards that have a listed server, sorted by ID. The planner refers to shards and servers by index.
        let existing: BTreeMap<&ShardId, &Shard> =
            nodes.iter().filter_map(|address| self.shard_at(address)).map(|shard| (&shard.id, shard)).collect();
        let existing: Vec<&Shard> = existing.into_values().collect();
        let count = nodes.len() / size;
        // Some shards must be dissolved, so their primaries have to rejoin in other shards. That needs the request's
        // `prune` option, so that a mistake in the list cannot drain a shard.
        if existing.len() > count {
            self.check_rejoin_is_allowed(&format!(
                "the listed nodes are in {}, but {} with {} each form only {count}",
                plural(existing.len(), "shard"),
                plural(nodes.len(), "node"),
                plural(size - 1, "replica"),
            ))?;
        }
        let servers: Vec<Server<'_>> = nodes.iter().map(|address| self.describe_server(address, &existing)).collect();
        let ranks: Vec<ShardRank> = existing.iter().map(|shard| self.rank_shard(shard)).collect();
        let input = PlacementInput {
            servers: &servers,
            shards: &ranks,
            shard_size: size,
            has_elections: self.has_elections(),
            may_rearrange: self.may_rearrange(),
        };
        let mut groups = Vec::new();
        for placed in run_blocking(|| planner::place(&input)) {
            let nodes = placed.servers.iter().map(|&server| nodes[server].clone()).collect();
            let existing = placed.existing.map(|shard| existing[shard]);
            groups.push(Group { shard: RequestedShard { nodes, weight: None }, existing });
        }
        Ok(groups)
    }

    /// Describes a server for the planner. It uses the host from the list and not the recorded one, because a node can
    /// be on record under its IP address while a new server on the same host has a name.
    fn describe_server<'s>(&'s self, address: &'s Address, existing: &[&Shard]) -> Server<'s> {
        let recorded = self.cluster.nodes.get(&self.ids[address]).and_then(|node| node.value.zone.as_ref());
        let shard = self.shard_at(address);
        Server {
            host: &address.host,
            zone: self.zone_at(address).or(recorded),
            shard: shard.and_then(|shard| existing.binary_search_by(|other| other.id.cmp(&shard.id)).ok()),
            is_primary: self.is_primary(address),
        }
    }

    /// Returns the facts by which the planner decides which of the existing shards to keep.
    fn rank_shard(&self, shard: &Shard) -> ShardRank {
        ShardRank {
            // Pinned slots are those that an operator has tied to this shard.
            has_pins: !shard.pinned.is_empty(),
            slots: self.cluster.table.count_of(&shard.id),
            is_active: shard.state == ShardState::Active,
        }
    }

    /// Returns whether the primaries vote on failovers, in which case it matters on which hosts they run.
    fn has_elections(&self) -> bool {
        self.cluster.driver == DriverKind::Redis
    }

    /// Returns whether the planner may choose other roles for existing nodes. The list must describe the whole cluster,
    /// and each of its servers must be able to take any role.
    fn may_rearrange(&self) -> bool {
        let is_whole = self.cluster.nodes.keys().all(|id| self.listed.contains_key(id) || self.is_leaving(id));
        let is_available = self.listed.keys().all(|id| !self.is_lost(id) && !self.cluster.is_reserved(id));
        is_whole && is_available && !self.replaces_lost_primary()
    }

    /// Returns whether a listed server is in a shard whose primary is lost. The replica with the most writes must then
    /// take over, wherever it runs, so the planner cannot choose the roles yet.
    fn replaces_lost_primary(&self) -> bool {
        self.listed.values().filter_map(|address| self.shard_at(address)).any(|shard| self.is_lost(&shard.primary))
    }

    /// Returns whether the request takes the node out of the cluster: by name, or by omitting it from a list with
    /// `prune`.
    fn is_leaving(&self, id: &NodeId) -> bool {
        let is_pruned = self.patch.prunes() && !self.listed.contains_key(id);
        is_pruned || self.patch.drain.contains(id)
    }

    /// Returns whether the node is marked as lost, or the request marks it so.
    fn is_lost(&self, id: &NodeId) -> bool {
        let is_marked = self.cluster.nodes.get(id).is_some_and(|node| node.value.state == NodeState::Lost);
        is_marked || (self.patch.lost && self.is_leaving(id))
    }

    /// Leaves the replicas of the `incomplete` shards in place until their successors have rejoined. The shards that
    /// wait for those replicas are then incomplete too.
    ///
    /// Suppose that shard A gives a replica to shard B, and gets a rejoining node in its place. That node arrives only
    /// in the next plan, so the replica stays in A until then. B now lacks a replica, so it must keep those that it was
    /// to give away, and so on.
    pub(super) fn defer_replica_moves(&self, groups: &mut [Group<'a>], incomplete: &mut Vec<&'a Shard>) {
        let mut pending = incomplete.clone();
        while let Some(source) = pending.pop() {
            // The listed nodes that are in `source` now. Take them out of the groups of all other existing shards.
            let members: Vec<&Address> = source.nodes().filter_map(|id| self.listed.get(id)).collect();
            for group in groups.iter_mut() {
                let Some(target) = group.existing.filter(|target| target.id != source.id) else { continue };
                if group.shard.nodes.iter().any(|address| members.contains(&address)) {
                    group.shard.nodes.retain(|address| !members.contains(&address));
                    incomplete.push(target);
                    pending.push(target);
                }
            }
        }
    }

    /// Adds to `result` the promotions that make `primaries[i]` the primary of `groups[i]`. The primaries are passed
    /// separately, because steps 2 and 3 may have taken them out of their groups.
    pub(super) fn request_primaries(&self, groups: &[Group<'_>], primaries: &[Address], result: &mut Difference) {
        if !self.has_elections() {
            return;
        }
        // The roles stay as they are. If only a lost primary is in the way, this plan replaces it, and the next one can
        // choose the roles.
        if !self.may_rearrange() {
            if self.replaces_lost_primary() {
                result.follow_up = Some(FollowUp::Remainder);
            }
            return;
        }
        for (group, address) in groups.iter().zip(primaries) {
            let node = &self.ids[address];
            match group.existing {
                // A new server starts its shard as the primary.
                None if self.shard_at(address).is_none() => {}
                // The node is the primary already.
                Some(shard) if shard.primary == *node => {}
                Some(shard) if group.shard.nodes.contains(address) && self.cluster.table.count_of(&shard.id) > 0 => {
                    result.node_actions.primaries.push((node.clone(), shard.id.clone()));
                }
                // The promotion is left to the next plan, because the node is not in the shard yet, or because the
                // shard cannot hold an election before it has slots.
                _ => result.follow_up = Some(FollowUp::Remainder),
            }
        }
    }
}
