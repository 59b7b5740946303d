//! Applies a plan's actions to a copy of the slot table, and reports the invalid ones.
//!
//! The verifier runs this first. Its other checks use the resulting table and counts instead of trusting the plan's own
//! figures.

use slotkeeper_core::domain::{Action, ActionKind, Limits, PlanBody, ShardId, Slot, SlotRange, SlotSet, SlotTable};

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
    /// Whether each shard is the target of an action.
    is_target: Vec<bool>,
}

/// Whether the slot is pinned to its owner. Pins on lost shards, which were declared dead, are ignored.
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
            is_target: vec![false; input.shards.len()],
        };
        let mut transferred = SlotSet::new();
        for (number, action) in (1..).zip(&body.actions) {
            // Action IDs must be consecutive from 1. Other checks rely on that order.
            violations.compare("action id", action.id.0, number);
            replay.apply_repair(action, violations);
            replay.apply_transfer(input, limits, action, &mut transferred, violations);
        }
        replay.count_after = replay.after.counts();
        replay
    }

    /// Returns the shards that both give and receive slots. That wastes moves if only the slot counts matter.
    pub fn list_giving_targets<'a>(&self, input: &Input<'a>) -> Vec<&'a ShardId> {
        let mut ids = Vec::new();
        for (index, shard) in input.shards.iter().enumerate() {
            if self.is_target[index] && self.gave[index] > 0 {
                ids.push(&shard.id);
            }
        }
        ids
    }

    /// Applies `action` if it is a `RepairSlot`. That changes the table only if the slot is unassigned there.
    fn apply_repair(&mut self, action: &Action, violations: &mut Violations) {
        let ActionKind::RepairSlot { slot, owner } = &action.kind else { return };
        if self.after.owner(*slot).is_some() {
            return;
        }
        self.adopted += 1;
        if let Err(reason) = self.after.assign(SlotRange::single(*slot), Some(owner)) {
            violations.add(format_args!("{}: {reason}", action.id));
        }
    }

    /// Applies `action` if it has a target: `MoveSlots`, which migrates slots with their keys, or `AssignSlots`, which
    /// gives an owner to unassigned slots or those of a lost shard. `transferred` has the slots of earlier actions.
    fn apply_transfer(
        &mut self,
        input: &Input<'_>,
        limits: &Limits,
        action: &Action,
        transferred: &mut SlotSet,
        violations: &mut Violations,
    ) {
        let id = action.id;
        let Some(to) = action.kind.target() else { return };
        let Some(target) = input.table.index_of(to) else {
            violations.add(format_args!("{id} moves slots to {to}, which is not in the cluster"));
            return;
        };
        self.is_target[usize::from(target)] = true;
        let slots = action.kind.slots();
        let ranges = action.kind.ranges();
        let is_limited = !input.assigns_at_once || matches!(action.kind, ActionKind::MoveSlots { .. });
        if slots == 0 || (is_limited && slots > limits.slots_per_move as usize) {
            violations.add(format_args!("{id} moves {slots} slots; 1..={} are allowed", limits.slots_per_move));
        }
        if !ranges.is_sorted_by(|a, b| a.last() < b.first()) {
            violations.add(format_args!("{id}: its ranges are not ascending and disjoint"));
        }
        for range in ranges {
            for slot in range.slots() {
                if !transferred.insert(slot) {
                    violations.add(format_args!("slot {slot} changes its owner twice, again in {id}"));
                } else if let Err(reason) = self.count_transfer(input, &action.kind, slot) {
                    violations.add(format_args!("{id}: slot {slot} {reason}"));
                }
            }
            self.after.assign(*range, Some(to)).expect("the target shard is in the table");
        }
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
        if Some(from) == kind.target() {
            return Err(format!("stays with {from}"));
        }
        if pinned(input, slot) {
            return Err(format!("is pinned to {from}"));
        }
        let is_source_lost = input.lost.contains(from);
        match kind {
            ActionKind::MoveSlots { .. } if is_source_lost => Err(format!("is read from {from}, which is lost")),
            ActionKind::AssignSlots { .. } if !is_source_lost => {
                Err(format!("is reassigned without its keys from {from}, which is not lost"))
            }
            _ => Ok(()),
        }
    }
}
