//! Finds the slots that are *in doubt*: a `MIGRATE` had an unknown outcome, and the driver has therefore set the slot
//! to `MIGRATING` to a third primary, which has no part in the move.
//!
//! Another tool that migrates the slot to a third node leaves the same flag on the owner. But that node then has a flag
//! or keys too.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{NodeId, Slot};

use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::migration_state::{InDoubtSlot, InDoubtSlots};
use crate::redis::probe::{NodeProbe, members};

/// Returns those of `slots` that are in doubt on `owner`. `other` is the second primary of the move, and `shards` has
/// the node IDs of their two shards, in any order.
pub(crate) async fn find_in_doubt(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    owner: &NodeProbe,
    other: &NodeProbe,
    shards: [&[NodeId]; 2],
    slots: &[Slot],
) -> BTreeSet<Slot> {
    let is_in_owner_shard = |id: &NodeId| shards.iter().any(|shard| shard.contains(&owner.id) && shard.contains(id));
    let mut in_doubt = BTreeSet::new();
    for (third_id, slots) in group_by_third_node(owner, shards, slots) {
        // A slot with a matching record needs no further evidence.
        let is_current = |record: InDoubtSlot| record.node == owner.id && record.redirect == *third_id;
        let is_recorded = |slot: &Slot| records.get(job, *slot).is_some_and(is_current);
        let (recorded, unrecorded): (Vec<Slot>, Vec<Slot>) = slots.into_iter().partition(is_recorded);
        in_doubt.extend(recorded);
        if unrecorded.is_empty() {
            continue;
        }
        let third = probe_node(pool, job, third_id, &unrecorded).await;
        for slot in unrecorded {
            let is_in_doubt = match &third {
                Some(third) => third.flag(slot).is_none() && third.slot_state(slot).keys == 0,
                // The third node is unreachable, so go by whether the slot is part of the move between the two shards.
                None => matches!(other.flag(slot), Some(Flag::Importing(from)) if is_in_owner_shard(from)),
            };
            if is_in_doubt {
                in_doubt.insert(slot);
            }
        }
    }
    in_doubt
}

/// Returns the slots that `owner` has `MIGRATING` to a node outside both `shards`, grouped by that node.
fn group_by_third_node<'a>(
    owner: &'a NodeProbe,
    shards: [&[NodeId]; 2],
    slots: &[Slot],
) -> BTreeMap<&'a NodeId, Vec<Slot>> {
    let mut groups: BTreeMap<&NodeId, Vec<Slot>> = BTreeMap::new();
    for &slot in slots {
        if let Some(Flag::Migrating(to)) = owner.flag(slot)
            && !shards.iter().any(|shard| shard.contains(to))
        {
            groups.entry(to).or_default().push(slot);
        }
    }
    groups
}

/// Reads the state of `slots` on the node `id`. Returns `None` if the node is unknown or does not reply.
async fn probe_node(pool: &ConnectionPool, job: &Job, id: &NodeId, slots: &[Slot]) -> Option<NodeProbe> {
    let node = job.topology.shards.iter().flat_map(members).find(|node| node.id == *id)?;
    let conn = pool.shared(&job.cluster, node).await.ok()?;
    NodeProbe::fetch(&conn, node, slots).await.ok()
}
