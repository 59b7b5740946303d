//! Finds the nodes that cannot get to their desired shard directly, and must leave the cluster and *rejoin* it.
//!
//! For example, a request turns the shards `[A]` and `[B]` into `[A, B]`. No action can move the primary B to another
//! shard. This plan therefore drains and removes B, and its follow-up finds B as a new server and adds it to A's shard.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Address, Rejection, Shard, ShardId};

use super::{Comparison, Group};
use crate::controller::FollowUp;
use crate::controller::planning::task::Difference;

impl<'a> Comparison<'a> {
    /// Takes the nodes that must rejoin out of their groups, and lists them in `result`. Returns the existing shards
    /// that this leaves incomplete.
    pub(super) fn take_out_rejoining(
        &self,
        groups: &mut [Group<'a>],
        kept: &BTreeSet<&ShardId>,
        result: &mut Difference,
    ) -> Result<Vec<&'a Shard>, Rejection> {
        let mut incomplete = Vec::new();
        for group in groups {
            let rejoining = self.find_rejoining(group, kept)?;
            if !rejoining.is_empty() {
                group.shard.nodes.retain(|address| !rejoining.contains(address));
                incomplete.extend(group.existing);
                result.rejoining.extend(rejoining);
                result.follow_up = Some(FollowUp::Remainder);
            }
        }
        Ok(incomplete)
    }

    /// Returns the nodes of `group` that must rejoin. `kept` has the shards that any group describes.
    ///
    /// Only a replica can move to another shard directly. It needs a primary to follow there, and the shard that it
    /// leaves must stay in the cluster. Fails if a node must rejoin and the request does not allow that.
    fn find_rejoining(&self, group: &Group<'_>, kept: &BTreeSet<&ShardId>) -> Result<Vec<Address>, Rejection> {
        // The primary of a new shard must be a new server.
        let has_new_server = group.shard.nodes.iter().any(|address| self.shard_at(address).is_none());
        let has_primary = group.existing.is_some() || has_new_server;
        let mut rejoining = Vec::new();
        for address in &group.shard.nodes {
            // A new server simply joins, and a node that is already in this shard stays.
            let Some(current) = self.shard_at(address) else { continue };
            if group.existing.is_some_and(|existing| existing.id == current.id) {
                continue;
            }
            let obstacle = if self.is_primary(address) {
                "cannot change its shard, because it is a primary"
            } else if !has_primary {
                "cannot start a shard, because it is a replica"
            } else if self.patch.prunes() && !kept.contains(&current.id) {
                "cannot leave its shard, because no other node stays in it"
            } else {
                continue;
            };
            self.check_rejoin_is_allowed(&format!("{address} {obstacle}"))?;
            rejoining.push(address.clone());
        }
        Ok(rejoining)
    }

    /// Fails with `obstacle` unless nodes may rejoin. That needs `prune`, so that a mistake in a list cannot drain a
    /// shard.
    pub(super) fn check_rejoin_is_allowed(&self, obstacle: &str) -> Result<(), Rejection> {
        // Only Redis Cluster lets nodes rejoin. With another driver, the user must send two requests.
        let advice = if !self.cluster.driver.capabilities().changes_membership {
            "drain and remove the nodes that change their shard first"
        } else if self.patch.prunes() {
            return Ok(());
        } else {
            "drain and remove the nodes that change their shard first, or list the whole cluster with `prune`"
        };
        Err(Rejection::conflict(format!("{obstacle}: {advice}")))
    }
}
