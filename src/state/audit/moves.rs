//! Records which slots a command has taken from one server to another, and why.
//!
//! No handler reports a move. It follows from the difference between the cluster before and after the command, so none
//! can be missed. The record has all that `slot show` tells, because the plan and its nodes are soon forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    ActionId, ActionKind, Address, ClusterId, Node, NodeId, NodeState, PlanId, Principal, Rollout, ShardId, Slot,
    SlotRange, SlotSet,
};

use super::{AuditEvent, AuditRecord};
use crate::state::{Cluster, Edit, PlanRecord};

/// The slots that one command has moved for one plan, or without any.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    /// Tells the cluster from a deleted one of the same name.
    pub cluster_id: ClusterId,
    /// `None` if no plan has made the moves, as in a failover of Redis.
    pub plan: Option<MovingPlan>,
    /// The slots, by their servers.
    pub routes: Vec<MovedSlots>,
}

/// The plan that has moved slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovingPlan {
    /// Its ID.
    pub id: PlanId,
    /// Who has requested it.
    pub author: Principal,
    /// Who has approved it. Empty if it needed no review.
    pub approvers: Vec<Principal>,
    /// The reason for the plan, or for its rollback if that has moved the slots.
    pub reason: String,
}

/// Slots that have moved between the same two servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedSlots {
    /// The primary that served them, or `None` if they were unassigned.
    pub from: Option<Address>,
    /// The primary that serves them now, or `None` if they are unassigned.
    pub to: Option<Address>,
    /// Why they have moved.
    pub cause: MoveCause,
    /// Ascending and disjoint.
    pub ranges: Vec<SlotRange>,
}

/// Why slots have moved. `docs/troubleshooting.md` describes each cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the user docs have the table")]
pub enum MoveCause {
    Assignment,
    Adoption,
    Addition,
    Drain,
    Rebalance,
    Move,
    Failover,
    Switchover,
    Readdress,
    Repair,
    Rollback,
    Revert,
}

impl MoveCause {
    /// Returns the name that users see.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Assignment => "assignment",
            Self::Adoption => "adoption",
            Self::Addition => "addition",
            Self::Drain => "drain",
            Self::Rebalance => "rebalance",
            Self::Move => "move",
            Self::Failover => "failover",
            Self::Switchover => "switchover",
            Self::Readdress => "readdress",
            Self::Repair => "repair",
            Self::Rollback => "rollback",
            Self::Revert => "revert",
        }
    }
}

impl AuditRecord {
    /// The action of the record that says who has asked for a rollback.
    pub const ROLLBACK: &str = "rollout.roll_back";

    /// Returns whether this record asks for the rollback of `plan`.
    #[must_use]
    pub fn rolls_back(&self, plan: &PlanId) -> bool {
        self.action == Self::ROLLBACK && self.subject.as_deref() == Some(plan.as_str())
    }

    /// Returns whether this record has a move of `slot`, or has asked for the rollback in one of the `later` records.
    #[must_use]
    pub fn is_in_history(&self, cluster: &ClusterId, slot: Slot, later: &[Self]) -> bool {
        let mut later_plans = later.iter().filter_map(|record| record.find_move(cluster, slot)?.1);
        self.find_move(cluster, slot).is_some()
            || (self.action == Self::ROLLBACK && later_plans.any(|plan| self.rolls_back(&plan.id)))
    }

    /// Returns the move of `slot` in this record, with the plan that has made it.
    #[must_use]
    pub fn find_move(&self, cluster: &ClusterId, slot: Slot) -> Option<(&MovedSlots, Option<&MovingPlan>)> {
        self.events.iter().rev().find_map(|event| match event {
            AuditEvent::SlotsMoved(moves) if moves.cluster_id == *cluster => {
                let route = moves.routes.iter().find(|route| route.ranges.iter().any(|range| range.contains(slot)))?;
                Some((route, moves.plan.as_ref()))
            }
            _ => None,
        })
    }
}

/// A shard with its primary.
#[derive(Clone, Copy)]
struct Owner<'a> {
    shard: &'a ShardId,
    primary: &'a Node,
}

/// A range whose owner is the same throughout, both before and after the command.
struct Handover<'a> {
    range: SlotRange,
    from: Option<Owner<'a>>,
    to: Option<Owner<'a>>,
}

impl Handover<'_> {
    /// Returns the former and the present primary if the slots have stayed in their shard.
    fn find_primaries_of_one_shard(&self) -> Option<(&NodeId, &NodeId)> {
        let (from, to) = self.from.zip(self.to)?;
        (from.shard == to.shard).then_some((&from.primary.id, &to.primary.id))
    }
}

/// What the actions of one plan can have changed in a command.
struct Work<'a> {
    record: &'a PlanRecord,
    slots: SlotSet,
    /// The former and the new primary of each promotion, and the reverse for its rollback.
    promotions: BTreeSet<(&'a NodeId, &'a NodeId)>,
    /// The nodes that the plan has declared lost. It can remove them in the same command.
    lost: BTreeSet<&'a NodeId>,
    /// The nodes that the plan has returned to service.
    returned: BTreeSet<&'a NodeId>,
}

impl Work<'_> {
    fn includes(&self, handover: &Handover<'_>) -> bool {
        match handover.find_primaries_of_one_shard() {
            Some(primaries) => self.promotions.contains(&primaries),
            None => self.slots.overlaps(handover.range),
        }
    }

    fn is_rollback(&self) -> bool {
        self.record.rollout.as_ref().is_some_and(Rollout::is_rolling_back)
    }

    fn find_cause(&self, handover: &Handover<'_>) -> MoveCause {
        let intent = &self.record.plan.intent;
        let is_added = |to: Owner<'_>| {
            self.returned.contains(&to.primary.id)
                || intent.add.binary_search_by(|(shard, _)| shard.cmp(to.shard)).is_ok()
        };
        match handover.from {
            _ if self.is_rollback() => MoveCause::Rollback,
            _ if self.record.plan.reverts.is_some() => MoveCause::Revert,
            Some(from) if from.primary.state == NodeState::Lost || self.lost.contains(&from.primary.id) => {
                MoveCause::Failover
            }
            _ if self.record.request.is_repair() => MoveCause::Repair,
            None => MoveCause::Assignment,
            _ if handover.find_primaries_of_one_shard().is_some() => MoveCause::Switchover,
            _ if intent.move_slots.is_some() => MoveCause::Move,
            Some(from) if intent.drain.binary_search(from.shard).is_ok() => MoveCause::Drain,
            _ if handover.to.is_some_and(is_added) => MoveCause::Addition,
            _ => MoveCause::Rebalance,
        }
    }

    fn describe_plan(&self) -> MovingPlan {
        let PlanRecord { plan, approvals, rollout, .. } = self.record;
        let reason = match rollout {
            Some(rollout) if self.is_rollback() => rollout.reason.clone().unwrap_or_default(),
            _ => plan.intent.reason.clone(),
        };
        let approvers = approvals.iter().map(|approval| approval.by.clone()).collect();
        MovingPlan { id: plan.id.clone(), author: plan.author.clone(), approvers, reason }
    }
}

fn find_cause_without_plan(handover: &Handover<'_>) -> MoveCause {
    match handover.find_primaries_of_one_shard() {
        Some((from, to)) if from == to => MoveCause::Readdress,
        Some(_) => MoveCause::Failover,
        None => MoveCause::Adoption,
    }
}

impl Cluster {
    /// Returns the events for the slots that another server had in `before`.
    pub(in crate::state) fn list_moves_since(&self, before: &Self) -> Vec<AuditEvent> {
        let handovers = self.list_handovers(before);
        if handovers.is_empty() {
            return Vec::new();
        }
        let works = self.list_work(before);
        let mut by_work: BTreeMap<Option<usize>, BTreeMap<_, Vec<SlotRange>>> = BTreeMap::new();
        for handover in &handovers {
            // If two plans have moved a slot in one command, clients see only where the later one has put it.
            let index = works.iter().rposition(|work| work.includes(handover));
            let cause = match index {
                Some(index) => works[index].find_cause(handover),
                None => find_cause_without_plan(handover),
            };
            let [from, to] = [handover.from, handover.to].map(|owner| owner.map(|owner| Address::from(owner.primary)));
            by_work.entry(index).or_default().entry((from, to, cause)).or_default().push(handover.range);
        }
        let mut events = Vec::new();
        for (index, routes) in by_work {
            let routes = routes.into_iter().map(|((from, to, cause), ranges)| MovedSlots { from, to, cause, ranges });
            let plan = index.map(|index| works[index].describe_plan());
            events.push(AuditEvent::SlotsMoved(Moves { cluster_id: self.id.clone(), plan, routes: routes.collect() }));
        }
        events
    }

    fn find_owner(&self, shard: &ShardId) -> Option<Owner<'_>> {
        let shard = &self.shards.get(shard)?.value;
        Some(Owner { shard: &shard.id, primary: &self.nodes[&shard.primary].value })
    }

    /// Lists the ranges whose primary has another address than in `before`, in ascending order.
    fn list_handovers<'a>(&'a self, before: &'a Self) -> Vec<Handover<'a>> {
        let address = |owner: Option<Owner<'_>>| owner.map(|owner| Address::from(owner.primary));
        let mut slots = self.table.changed_since(&before.table);
        // A shard keeps its slots in a failover, and when its primary gets another address.
        let changed_shards = self.shards.differences(&before.shards, Arc::ptr_eq).map(|(id, ..)| id);
        let changed_nodes = self.nodes.differences(&before.nodes, Arc::ptr_eq);
        for shard in changed_shards.chain(changed_nodes.filter_map(|(id, ..)| Some(&self.shard_of(id)?.value.id))) {
            let former = before.find_owner(shard);
            if former.is_some() && address(former) != address(self.find_owner(shard)) {
                before.table.ranges_of(shard).into_iter().for_each(|range| slots.insert_range(range));
            }
        }
        let mut handovers = Vec::new();
        for (to, part) in slots.ranges().into_iter().flat_map(|range| self.table.runs_in(range)) {
            let to = to.and_then(|shard| self.find_owner(shard));
            for (from, range) in before.table.runs_in(part) {
                let from = from.and_then(|shard| before.find_owner(shard));
                if address(from) != address(to) {
                    handovers.push(Handover { range, from, to });
                }
            }
        }
        handovers
    }

    /// Lists the rollouts that can have acted since `before`, the oldest plan first.
    fn list_work<'a>(&'a self, before: &'a Self) -> Vec<Work<'a>> {
        let changed = self.plans.differences(&before.plans, Arc::ptr_eq).map(|(id, ..)| id);
        let ids: BTreeSet<&PlanId> = changed.chain(&before.active).collect();
        let mut works = Vec::new();
        for record in ids.into_iter().filter_map(|id| self.plans.get(id)) {
            let Some(rollout) = &record.rollout else { continue };
            let former = before.plans.get(&record.plan.id).and_then(|record| record.rollout.as_ref());
            // The leader can observe the result of a promotion before its action ends.
            let actions: Vec<ActionId> = match former {
                Some(former) => {
                    let changed = rollout.actions.differences(&former.actions, PartialEq::eq).map(|(id, ..)| *id);
                    changed.chain(rollout.in_flight()).collect()
                }
                None => rollout.actions.keys().copied().collect(),
            };
            let mut work = Work {
                record,
                slots: SlotSet::new(),
                promotions: BTreeSet::new(),
                lost: BTreeSet::new(),
                returned: BTreeSet::new(),
            };
            for action in actions.into_iter().filter_map(|id| record.plan.body.action(id)) {
                match &action.kind {
                    ActionKind::Promote { from, to, .. } => work.promotions.extend([(from, to), (to, from)]),
                    ActionKind::RepairSlot { slot, .. } => _ = work.slots.insert(*slot),
                    kind => kind.ranges().iter().for_each(|range| work.slots.insert_range(*range)),
                }
            }
            for edit in record.edits.iter() {
                match edit {
                    Edit::SetState { node, to: NodeState::Lost, .. } => _ = work.lost.insert(node),
                    Edit::SetState { node, to: NodeState::Active, .. } => _ = work.returned.insert(node),
                    _ => {}
                }
            }
            works.push(work);
        }
        works.sort_by_key(|work| work.record.sequence);
        works
    }
}
