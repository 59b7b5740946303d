//! Answers what a plan does, such as whether it is a repair and which slots it moves.

use std::collections::BTreeMap;

use crate::domain::{
    Action, ActionId, ActionKind, CheckLevel, FindingCode, Goal, NodeId, NodeRepair, Plan, PlanBody, ShardId, Slot,
    SlotSet,
};

impl Plan {
    /// Whether the plan is meant to bring the shards to their desired state. That is false for a plan that only repairs
    /// drift, only removes nodes, or only has switchovers.
    #[must_use]
    pub fn implements_desired_state(&self) -> bool {
        !self.body.is_repair() && !self.body.is_removal() && !self.intent.switchover
    }

    /// Returns the goal that the user has requested. Returns `None` if they only named changes, such as a new shard,
    /// and the plan moves just the slots that those need.
    #[must_use]
    pub fn requested_goal(&self) -> Option<Goal> {
        // `goal` always has a value. `scope` lists the shards to resize, and is set only if the user gave no goal.
        self.intent.scope.is_none().then_some(self.intent.goal)
    }

    /// Returns the nodes that are no longer in the topology once the plan has succeeded.
    pub fn list_removals(&self) -> impl Iterator<Item = &NodeId> {
        self.body.removed_nodes().chain(&self.intent.remove)
    }

    /// Whether every slot that changes its owner takes its keys along.
    #[must_use]
    pub fn migrates_keys(&self) -> bool {
        let can_migrate = self.driver.capabilities().moves_data || self.moves_cache_values();
        can_migrate && !self.body.abandons_keys()
    }

    /// Whether the controller moves the values of a cache after their slots. The check `cache-values` passes if so.
    fn moves_cache_values(&self) -> bool {
        self.checks.iter().any(|check| check.name == FindingCode::CacheValues && check.level == CheckLevel::Ok)
    }
}

impl PlanBody {
    /// Whether the plan reaches its goal with a move count that is proven to be the minimum.
    #[must_use]
    pub fn is_minimal(&self) -> bool {
        let misses_load_goal = self.figures.load.as_ref().is_some_and(|load| load.unreached.is_some());
        self.summary.slots == self.summary.lower_bound && !misses_load_goal
    }

    /// Whether the plan repairs drift instead of implementing the desired state.
    #[must_use]
    pub fn is_repair(&self) -> bool {
        self.has_repairs() && self.actions.iter().all(|action| action.kind.is_repair())
    }

    /// Whether any action repairs drift. Unlike `is_repair`, this allows other actions too. For example, a plan that
    /// replaces a dead primary also closes the slots that its crash has left open.
    #[must_use]
    pub fn has_repairs(&self) -> bool {
        self.actions.iter().any(|action| action.kind.is_repair())
    }

    /// Whether any action moves slots between two shards that are in service.
    #[must_use]
    pub fn has_moves(&self) -> bool {
        self.actions.iter().any(|action| matches!(action.kind, ActionKind::MoveSlots { .. }))
    }

    /// Whether any action gives an owner to slots that no node serves.
    #[must_use]
    pub fn has_assignments(&self) -> bool {
        self.actions.iter().any(|action| matches!(action.kind, ActionKind::AssignSlots { .. }))
    }

    /// Whether any action takes slots from a lost shard, and so gives up their keys.
    fn abandons_keys(&self) -> bool {
        self.actions.iter().any(|action| matches!(action.kind, ActionKind::AssignSlots { from: Some(_), .. }))
    }

    /// Returns the `RepairNode` actions.
    pub fn node_repairs(&self) -> impl Iterator<Item = (NodeRepair, &NodeId)> {
        self.actions.iter().filter_map(|action| match &action.kind {
            ActionKind::RepairNode { node, repair } => Some((*repair, node)),
            _ => None,
        })
    }

    /// Returns the slots that are taken from lost shards, each with its new owner.
    #[must_use]
    pub fn reassigned_slots(&self) -> BTreeMap<Slot, &ShardId> {
        let mut owners = BTreeMap::new();
        for action in &self.actions {
            if let ActionKind::AssignSlots { from: Some(_), to, ranges } = &action.kind {
                owners.extend(ranges.iter().flat_map(|range| range.slots()).map(|slot| (slot, to)));
            }
        }
        owners
    }

    /// Returns the nodes that the plan removes, in order.
    pub fn removed_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.actions.iter().filter_map(|action| match &action.kind {
            ActionKind::Remove { node } => Some(node),
            _ => None,
        })
    }

    /// Whether the plan only removes nodes. Other plans can end with the removal of the nodes that they drain.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        !self.actions.is_empty() && self.removed_nodes().count() == self.actions.len()
    }

    /// Whether the plan only makes servers join or leave. Such a plan does not depend on the slots, so it can run in a
    /// cluster that has drift.
    #[must_use]
    pub fn changes_only_membership(&self) -> bool {
        !self.actions.is_empty() && self.actions.iter().all(|action| action.kind.changes_membership())
    }

    /// The action with this id.
    #[must_use]
    pub fn action(&self, id: ActionId) -> Option<&Action> {
        // IDs count from 1, in the order of `actions`.
        self.actions.get(usize::try_from(id.0).ok()?.checked_sub(1)?).filter(|action| action.id == id)
    }

    /// Returns the number of slots that the plan moves, assigns or repairs. Promotions count as zero.
    #[must_use]
    pub fn touched(&self) -> usize {
        self.actions.iter().map(|action| action.kind.touched()).sum()
    }

    /// Returns the slots of all `RepairSlot` actions.
    #[must_use]
    pub fn repaired_slots(&self) -> SlotSet {
        let repaired = |action: &Action| match action.kind {
            ActionKind::RepairSlot { slot, .. } => Some(slot),
            _ => None,
        };
        self.actions.iter().filter_map(repaired).collect()
    }

    /// The slots whose owner changes.
    #[must_use]
    pub fn moved_slots(&self) -> SlotSet {
        let mut moved = SlotSet::new();
        for range in self.actions.iter().flat_map(|action| action.kind.ranges()) {
            moved.insert_range(*range);
        }
        moved
    }

    /// Groups the moves by source and target. Sorted by descending slot count, then by source and target.
    #[must_use]
    pub fn moves(&self) -> Vec<PairMove> {
        let mut pairs: BTreeMap<(Option<&ShardId>, &ShardId), SlotSet> = BTreeMap::new();
        for action in &self.actions {
            if let Some(to) = action.kind.target() {
                let slots = pairs.entry((action.kind.source(), to)).or_default();
                action.kind.ranges().iter().for_each(|range| slots.insert_range(*range));
            }
        }
        let mut moves: Vec<PairMove> = pairs
            .into_iter()
            .map(|((from, to), slots)| PairMove { from: from.cloned(), to: to.clone(), slots })
            .collect();
        moves.sort_by_cached_key(|pair| std::cmp::Reverse(pair.slots.len()));
        moves
    }
}

/// All slots that a plan moves from one shard to another, combined across its actions for display to reviewers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PairMove {
    /// The source shard, or `None` for unassigned slots.
    pub from: Option<ShardId>,
    /// The target shard.
    pub to: ShardId,
    /// The slots that move from `from` to `to`.
    pub slots: SlotSet,
}
