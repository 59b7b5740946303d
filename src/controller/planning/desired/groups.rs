//! Sorts the servers of a request into groups, one per desired shard, and matches each group with the existing shard
//! that it describes. A plain list of servers is grouped by `pool` instead.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Preparation, Rejection, Remedy, ShardId, ShardRef};

use super::{Comparison, Group};
use crate::controller::RequestedShard;
use crate::controller::planning::task::Difference;

impl<'a> Comparison<'a> {
    /// Returns a group for each of `shards`, with the existing shard that it describes.
    ///
    /// An entry that lists a present primary describes that primary's shard, or the first one's if it lists several.
    /// Each remaining entry gets the shard of one of its replicas, unless another entry has taken that shard. Without
    /// such a match, the entry is a new shard.
    pub(super) fn match_shards(&self, shards: &[RequestedShard]) -> Vec<Group<'a>> {
        let mut groups = Vec::new();
        for shard in shards {
            let primary = shard.nodes.iter().find(|address| self.is_primary(address));
            groups.push(Group { shard: shard.clone(), existing: primary.and_then(|address| self.shard_at(address)) });
        }
        let mut taken: BTreeSet<&ShardId> = groups.iter().filter_map(|group| Some(&group.existing?.id)).collect();
        for group in groups.iter_mut().filter(|group| group.existing.is_none()) {
            for candidate in group.shard.nodes.iter().filter_map(|address| self.shard_at(address)) {
                if taken.insert(&candidate.id) {
                    group.existing = Some(candidate);
                    break;
                }
            }
        }
        groups
    }

    /// Returns a group for each addition that starts a shard. If the server is a member already, the group describes
    /// its shard, even if it is a replica there: the request may be a repetition, with a failover since the first time.
    pub(super) fn group_new_primaries(&self, result: &mut Difference) -> Result<Vec<Group<'a>>, Rejection> {
        let mut groups = Vec::new();
        for addition in self.patch.add.iter().filter(|addition| addition.replica_of.is_none()) {
            let address = &addition.address;
            let existing = self.shard_at(address);
            if let Some(existing) = existing {
                if addition.shard.as_ref().is_some_and(|named| *named != existing.id) {
                    return Err(Rejection::Exists { what: "address".to_owned(), id: address.to_string() });
                }
                if addition.weight.is_some() && self.patch.weights.iter().any(|(shard, _)| *shard == existing.id) {
                    return Err(Rejection::invalid(
                        "reweight",
                        &format!("the addition of {address} also sets that weight"),
                    ));
                }
                if !self.is_primary(address) {
                    let primary = &self.cluster.nodes[&existing.primary].value;
                    result.notes.push(format!("{address} is already a node, and stays in the shard of {primary}"));
                }
            }
            let shard = RequestedShard { nodes: vec![address.clone()], weight: addition.weight };
            groups.push(Group { shard, existing });
        }
        Ok(groups)
    }

    /// Puts each addition with `replica_of` into the group of that shard.
    pub(super) fn group_new_replicas(
        &self,
        groups: &mut Vec<Group<'a>>,
        result: &mut Difference,
    ) -> Result<(), Rejection> {
        for addition in &self.patch.add {
            let Some(named) = &addition.replica_of else { continue };
            if self.is_primary(&addition.address) {
                let address = &addition.address;
                result
                    .notes
                    .push(format!("{address} is the primary of that shard; only a switchover changes its role"));
                result.remedies.push(Remedy::Suggest(Preparation::SwitchOver));
            }
            // The shard has a group already if the same request creates it, or has added another replica to it.
            if let Some(group) = groups.iter_mut().find(|group| self.is_named(group, named)) {
                group.shard.nodes.push(addition.address.clone());
                continue;
            }
            // When the request arrived, the address of an existing shard was replaced with its ID. An address that is
            // left must be a server of one of the groups, and the search above has not found it.
            let existing = match named {
                ShardRef::Id(id) => self.cluster.shards.get(id),
                ShardRef::Address(_) => None,
            };
            let existing = existing.ok_or_else(|| Rejection::not_found("shard", named))?;
            let shard = RequestedShard { nodes: vec![addition.address.clone()], weight: None };
            groups.push(Group { shard, existing: Some(&existing.value) });
        }
        Ok(())
    }

    /// Returns whether `named` refers to the shard of `group`, which may not exist yet.
    fn is_named(&self, group: &Group<'_>, named: &ShardRef) -> bool {
        match (named, group.existing) {
            (ShardRef::Address(address), _) => group.shard.nodes.contains(address),
            (ShardRef::Id(id), Some(existing)) => existing.id == *id,
            (ShardRef::Id(id), None) => self.name_new_shard(&group.shard.nodes[0]) == *id,
        }
    }
}
