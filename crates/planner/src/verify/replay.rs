//! Applies a plan's actions to a copy of the slot table, and reports the invalid ones.
//!
//! This is part of the verifier, which checks each plan without calling planner code. It runs first, and the other
//! checks use the resulting table and counts instead of trusting the plan's own figures. A slot may change its owner
//! only once, and not at all if it is *pinned*. A *lost* shard has been declared dead, so its slots must be assigned
//! without their keys, and all others must be moved with them.
//!
//! Three actions can give a slot an owner:
//!
//! - `MoveSlots` migrates slots with their keys.
//! - `AssignSlots` sets the owner and copies no keys. Its source is the lost shard that owned the slots, or `None` if
//!   they were unassigned. Slots from a lost shard count as `moved`, and the others as `assigned`.
//! - `RepairSlot` clears a slot's `MIGRATING` or `IMPORTING` state and makes all nodes agree on its owner. It changes
//!   the table only if the slot is unassigned there. The owner that the action names then *adopts* the slot.

use slotkeeper_core::domain::{ActionKind, Limits, PlanBody, ShardId, Slot, SlotRange, SlotSet, SlotTable};

use super::{Input, Violations};

/// The effect of a plan's actions. Vectors of counts are indexed by shard.
pub(super) struct Replay {
    pub after: SlotTable,
    pub count_before: Vec<u32>,
    pub count_after: Vec<u32>,
    /// The number of slots that leave each shard.
    pub gave: Vec<u32>,
    /// The number of slots that change owner.
    pub moved: u32,
    /// The number of unassigned slots that `AssignSlots` gives an owner.
    pub assigned: u32,
    /// The number of unassigned slots that `RepairSlot` gives an owner. The plan's summary adds them to `assigned`.
    pub adopted: u32,
    /// Shards that both give and receive slots. That wastes moves if only the slot counts matter, so only a plan that
    /// must move particular slots, such as one that balances load or reverts another plan, may have any.
    pub both: Vec<ShardId>,
}

/// Whether the slot is pinned to its owner. Pins on lost shards are ignored.
pub(super) fn pinned(input: &Input<'_>, slot: Slot) -> bool {
    // The owner index of an unassigned slot is past the last shard.
    let Some(shard) = input.shards.get(usize::from(input.table.owners()[slot.index()])) else { return false };
    shard.pinned.contains(slot) && !input.lost.contains(&shard.id)
}

impl Replay {
    pub fn of(input: &Input<'_>, limits: &Limits, body: &PlanBody, violations: &mut Violations) -> Self {
        let mut replay = Self {
            after: input.table.clone(),
            count_before: input.table.counts(),
            count_after: Vec::new(),
            gave: vec![0; input.shards.len()],
            moved: 0,
            assigned: 0,
            adopted: 0,
            both: Vec::new(),
        };
        let mut visited = SlotSet::new();
        let mut received = vec![false; input.shards.len()];
        for (number, action) in (1..).zip(&body.actions) {
            let id = action.id;
            // Action IDs must be consecutive from 1. Other checks rely on that order.
            violations.compare("action id", id.0, number);
            if let ActionKind::RepairSlot { slot, owner } = &action.kind
                && replay.after.owner(*slot).is_none()
            {
                replay.adopted += 1;
                if let Err(reason) = replay.after.assign(SlotRange::single(*slot), Some(owner)) {
                    violations.add(format_args!("{id}: {reason}"));
                }
            }
            // Only `MoveSlots` and `AssignSlots` have a target. The other actions transfer no ranges.
            let Some(to) = action.kind.target() else { continue };
            let Some(target) = input.table.index_of(to) else {
                violations.add(format_args!("{id} moves slots to {to}, which is not in the cluster"));
                continue;
            };
            received[usize::from(target)] = true;
            let slots = action.kind.slots();
            let ranges = action.kind.ranges();
            if slots == 0 || slots > limits.slots_per_move as usize {
                violations.add(format_args!("{id} moves {slots} slots; 1..={} are allowed", limits.slots_per_move));
            }
            if !ranges.is_sorted_by(|a, b| a.last() < b.first()) {
                violations.add(format_args!("{id}: its ranges are not ascending and disjoint"));
            }
            for range in ranges {
                for slot in range.slots() {
                    if !visited.insert(slot) {
                        violations.add(format_args!("slot {slot} changes its owner twice, again in {id}"));
                    } else if let Err(reason) = replay.count_transfer(input, &action.kind, slot) {
                        violations.add(format_args!("{id}: slot {slot} {reason}"));
                    }
                }
                replay.after.assign(*range, Some(to)).expect("the target shard is in the table");
            }
        }
        replay.count_after = replay.after.counts();
        let both =
            input.shards.iter().zip(received).zip(&replay.gave).filter(|((_, received), gave)| *received && **gave > 0);
        replay.both = both.map(|((shard, _), _)| shard.id.clone()).collect();
        replay
    }

    /// Counts the change of owner that the action `kind` makes to `slot`. Returns why it is not allowed, if so.
    fn count_transfer(&mut self, input: &Input<'_>, kind: &ActionKind, slot: Slot) -> Result<(), String> {
        let owner = input.table.owner(slot);
        if owner != kind.source() {
            let name = |shard: Option<&ShardId>| shard.map_or("(unassigned)".to_owned(), ToString::to_string);
            return Err(format!("has owner {}, but the action's source is {}", name(owner), name(kind.source())));
        }
        let Some(from) = owner else {
            self.assigned += 1;
            return Ok(());
        };
        self.moved += 1;
        self.gave[usize::from(input.table.index_of(from).expect("the table lists every owner"))] += 1;
        match kind {
            _ if Some(from) == kind.target() => Err(format!("stays with {from}")),
            _ if pinned(input, slot) => Err(format!("is pinned to {from}")),
            ActionKind::MoveSlots { .. } if input.lost.contains(from) => {
                Err(format!("is read from {from}, which is lost"))
            }
            ActionKind::AssignSlots { .. } if !input.lost.contains(from) => {
                Err(format!("is reassigned without its keys from {from}, which is not lost"))
            }
            _ => Ok(()),
        }
    }
}
