//! Fixed slots: keys hash to slots, a table maps slots to shards, and the planner updates it with the fewest moves.
//!
//! The simulation has no replicas in its shards: each node of the comparison (a `Member`) becomes one shard of the same
//! name. Its id is the small number by which the comparison refers to it.

use std::collections::{BTreeMap, BTreeSet};

use md5::{Digest as _, Md5};
use slotkeeper_core::domain::{
    DriverKind, Goal, NodeId, SLOT_COUNT, Shard, ShardId, ShardState, Slot, SlotTable, Tolerance, Weight, hex,
};
use slotkeeper_planner::{Input, plan};

use crate::error::HashingError;
use crate::key::Key;
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, bytes_of};

#[derive(Clone, Debug)]
pub struct Slots {
    table: SlotTable,
    /// The member id of each slot's owner. This is all that a client needs for a lookup.
    owners: Vec<u16>,
    /// Ids of the members that own slots, sorted.
    active: Vec<u16>,
    /// The slots that the last change of the members has moved, in the order of the plan.
    moved: Vec<u16>,
}

impl Slots {
    /// Creates a placement from `table`, whose shard IDs must be the names of `members`. Without a table, plans a
    /// balanced one.
    pub fn new(members: &[ComparedNode], table: Option<&SlotTable>) -> Result<Self, HashingError> {
        match table {
            None => Self::rebalance(&SlotTable::new(), members),
            Some(table) => Ok(Self::of(table.clone(), members, Vec::new())),
        }
    }

    /// Has the planner balance `table` over `members`, and returns the placement after all moves of that plan.
    fn rebalance(table: &SlotTable, members: &[ComparedNode]) -> Result<Self, HashingError> {
        let mut after = table.clone();
        let mut shards = Vec::new();
        for member in members {
            let id = shard_id(member);
            after.insert_shard(id.clone());
            let primary = NodeId::new(id.as_str())?;
            shards.push(Shard::new(id, primary, Weight::new(member.node.weight)?));
        }
        let staying: BTreeSet<ShardId> = members.iter().map(shard_id).collect();
        // A node that has left still owns slots. The planner empties its shard if that is draining.
        for id in table.shards().iter().filter(|id| !staying.contains(*id)) {
            let mut shard = Shard::new(id.clone(), NodeId::new(id.as_str())?, Weight::ONE);
            shard.state = ShardState::Draining;
            shards.push(shard);
        }
        shards.sort_unstable_by(|a, b| a.id.cmp(&b.id));
        // No shard is dead: even one that leaves hands over its slots.
        let lost = BTreeSet::new();
        let input = Input { table: &after, shards: &shards, lost: &lost, statistics: None, assigns_at_once: false };
        let body = plan(&input, Goal::Balance { tolerance: Tolerance(0) }, &DriverKind::Cache.default_limits())?;
        let mut moved = Vec::new();
        let mut applied = after.clone();
        for action in &body.actions {
            for &range in action.kind.ranges() {
                applied.assign(range, action.kind.target()).expect("every target shard is in the slot table");
                // An action without a source assigns slots that had no owner, so nothing moves.
                if action.kind.source().is_some() {
                    moved.extend(range.slots().map(Slot::get));
                }
            }
        }
        for shard in shards.iter().filter(|shard| shard.state == ShardState::Draining) {
            applied.remove_shard(&shard.id)?;
        }
        Ok(Self::of(applied, members, moved))
    }

    fn of(table: SlotTable, members: &[ComparedNode], moved: Vec<u16>) -> Self {
        let owners = owner_ids(&table, members);
        let mut active = owners.clone();
        active.sort_unstable();
        active.dedup();
        Self { table, owners, active, moved }
    }
}

/// Returns the name of `member`, or its hash if it is an address, which no shard ID can hold.
fn shard_id(member: &ComparedNode) -> ShardId {
    let name = member.name();
    ShardId::new(name).or_else(|_| ShardId::new(&hex(&Md5::digest(name)))).expect("32 hex digits are a valid ID")
}

/// Returns the member id of each slot's owner.
fn owner_ids(table: &SlotTable, members: &[ComparedNode]) -> Vec<u16> {
    let numbers: BTreeMap<ShardId, u16> = members.iter().map(|member| (shard_id(member), member.id)).collect();
    let by_index: Vec<u16> = table.shards().iter().map(|id| numbers[id]).collect();
    table.owners().iter().map(|&owner| by_index[usize::from(owner)]).collect()
}

impl KeyMapping for Slots {
    fn owner(&self, key: &Key) -> u16 {
        self.owners[usize::from(key.slot)]
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(Self::rebalance(&self.table, members)?))
    }

    /// Lists the nodes on which to store copies of the key, until `visit` returns false: the owner, and then the other
    /// members in id order, wrapping around. All keys of a shard get the same order, because replication is per shard
    /// rather than per slot.
    fn walk(&self, key: &Key, visit: &mut dyn FnMut(u16) -> bool) {
        let owner = self.owner(key);
        let first = self.active.partition_point(|&id| id < owner);
        let (before, from) = self.active.split_at(first);
        let _ = from.iter().chain(before).copied().all(visit);
    }

    fn moved_slots(&self) -> &[u16] {
        &self.moved
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        Some(KeySpaceOwners::Table(self.owners.clone()))
    }

    fn memory_bytes(&self) -> u64 {
        bytes_of(&self.owners)
    }

    /// Returns the size of the slot table. Each slot range takes three 16-bit values: first slot, last slot and owner.
    fn metadata_bytes(&self) -> u64 {
        6 * u64::try_from(self.table.range_count()).expect("a table has at most 16384 slot ranges")
    }
}

const _: () = assert!(SLOT_COUNT == 1 << 14, "`Key::rehash` assumes 14-bit slot numbers");
