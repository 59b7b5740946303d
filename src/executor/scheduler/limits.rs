//! Concurrency limits and ordering constraints that decide whether another action may begin.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Action, ActionKind, ActionState, Limits, NodeId, NodeRepair, ShardId};

use super::Scheduler;
use super::roles::RoleOrder;

/// Maximum concurrent actions that query every primary.
pub(super) const SURVEYS_MAX: usize = 64;
/// Maximum concurrent joins. Each polls every node, and a new replica makes its primary write a snapshot.
const JOINS_MAX: usize = 8;
/// Approximate memory budget for all actions that query every primary, in lines of `CLUSTER NODES` output. Each primary
/// returns one line per node.
const LINES_MAX: usize = 2_000_000;

/// Returns how many actions that query every primary may be in flight in a cluster of this size.
pub fn surveys_max(primaries: usize, nodes: usize) -> usize {
    (LINES_MAX / (primaries * nodes).max(1)).clamp(1, SURVEYS_MAX)
}

/// Returns whether the action queries every primary, to find a slot's owner or to confirm a failover.
const fn needs_survey(kind: &ActionKind) -> bool {
    matches!(kind, ActionKind::RepairSlot { .. } | ActionKind::AssignSlots { .. } | ActionKind::Promote { .. })
        || matches!(kind, ActionKind::RepairNode { repair: NodeRepair::Forget, .. })
        || kind.changes_membership()
}

const fn is_meet(kind: &ActionKind) -> bool {
    matches!(kind, ActionKind::RepairNode { repair: NodeRepair::Meet, .. })
}

/// The order in a plan with repairs. The servers migrate no key until every slot has a running owner, and only a closed
/// slot can move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Owners,
    Slots,
    Keys,
    Replicas,
    Members,
    Moves,
}

impl Stage {
    fn of(kind: &ActionKind, holders: &BTreeSet<&NodeId>) -> Option<Self> {
        match kind {
            ActionKind::Promote { .. } | ActionKind::AssignSlots { .. } => Some(Self::Owners),
            ActionKind::RepairSlot { .. } => Some(Self::Slots),
            ActionKind::RepairNode { node, repair } => match repair {
                NodeRepair::Meet => None,
                NodeRepair::CollectKeys | NodeRepair::DiscardKeys => Some(Self::Keys),
                NodeRepair::Reattach if holders.contains(node) => Some(Self::Replicas),
                // With `min-replicas-to-write`, a primary accepts no key until it has its replica.
                NodeRepair::Reattach => Some(Self::Slots),
                NodeRepair::Forget => Some(Self::Members),
            },
            ActionKind::MoveSlots { .. } => Some(Self::Moves),
            _ => None,
        }
    }

    /// Returns the first stage with an unfinished action, or `None` if the plan needs no such order.
    fn find_current(Scheduler { body, rollout, .. }: &Scheduler<'_>, holders: &BTreeSet<&NodeId>) -> Option<Self> {
        if !body.has_repairs() {
            return None;
        }
        let unfinished = body.actions.iter().filter(|action| rollout.state_of(action.id) != Some(ActionState::Done));
        unfinished.filter_map(|action| Self::of(&action.kind, holders)).min()
    }
}

/// Counts the actions in flight per shard and tracks the dependencies between actions.
pub(super) struct ConcurrencyLimits<'a> {
    limits: &'a Limits,
    has_live_nodes: bool,
    outgoing: BTreeMap<&'a ShardId, u32>,
    incoming: BTreeMap<&'a ShardId, u32>,
    /// The number of actions in flight that query every primary.
    surveying: usize,
    surveys_max: usize,
    /// Whether a promotion is in flight.
    electing: bool,
    /// Shards whose moves must wait for a promotion.
    promoting: BTreeSet<&'a ShardId>,
    /// Shards with slot moves that a rollback must revert before it reverts the shard's promotion.
    moved: BTreeSet<&'a ShardId>,
    roles: RoleOrder<'a>,
    /// Whether a `CLUSTER MEET` repair is unfinished. Other actions wait for it, because they need a connected cluster.
    meeting: bool,
    stage: Option<Stage>,
    /// The nodes whose stray keys the plan collects or deletes.
    holders: BTreeSet<&'a NodeId>,
}

impl<'a> ConcurrencyLimits<'a> {
    pub(super) fn of(scheduler: &Scheduler<'a>) -> Self {
        let outgoing = BTreeMap::new();
        let incoming = BTreeMap::new();
        let promoting = BTreeSet::new();
        let moved = BTreeSet::new();
        // Most plans only move slots. Skip the dependency scan over their thousands of actions.
        let roles_change = scheduler.body.actions.iter().any(|action| !action.kind.nodes().is_empty());
        let roles = if roles_change { RoleOrder::of(scheduler.body, scheduler.rollout) } else { RoleOrder::default() };
        let mut meets = scheduler.body.actions.iter().take_while(|action| is_meet(&action.kind));
        let meeting = meets.any(|action| scheduler.rollout.state_of(action.id) != Some(ActionState::Done));
        let holders =
            scheduler.body.node_repairs().filter(|(repair, _)| repair.clears_keys()).map(|(_, node)| node).collect();
        let mut usage = Self {
            limits: scheduler.limits,
            has_live_nodes: scheduler.has_live_nodes,
            outgoing,
            incoming,
            surveying: 0,
            surveys_max: scheduler.surveys_max,
            electing: false,
            promoting,
            moved,
            roles,
            meeting,
            stage: Stage::find_current(scheduler, &holders),
            holders,
        };
        for id in scheduler.rollout.jobs() {
            let kind = &scheduler.body.action(id).expect("the action is in the plan").kind;
            usage.occupy(kind, scheduler.rollout.state_of(id) == Some(ActionState::Reverting));
        }
        for action in scheduler.body.actions.iter().filter(|_| roles_change) {
            match (&action.kind, scheduler.rollout.state_of(action.id)) {
                (ActionKind::Promote { shard, .. }, None | Some(ActionState::Begun | ActionState::Failed)) => {
                    usage.promoting.insert(shard);
                }
                (ActionKind::Promote { .. }, _) => {}
                (kind, Some(state)) if state.is_in_flight() || scheduler.rollout.is_revertible(action.id) => {
                    usage.moved.extend(kind.source().into_iter().chain(kind.target()));
                }
                _ => {}
            }
        }
        usage
    }

    fn occupy(&mut self, kind: &'a ActionKind, reverting: bool) {
        self.surveying += usize::from(needs_survey(kind));
        self.electing |= matches!(kind, ActionKind::Promote { .. });
        let (from, to) = if reverting { (kind.target(), kind.source()) } else { (kind.source(), kind.target()) };
        if let Some(from) = from {
            *self.outgoing.entry(from).or_default() += 1;
        }
        if let Some(to) = to {
            *self.incoming.entry(to).or_default() += 1;
        }
    }

    /// Returns whether the action may begin, and counts it as in flight if so.
    pub(super) fn admit(&mut self, action: &'a Action, reverting: bool) -> bool {
        let kind = &action.kind;
        if self.roles.must_wait(kind, reverting) || self.meeting && !reverting && !is_meet(kind) {
            return false;
        }
        if !reverting && self.stage.is_some() && Stage::of(kind, &self.holders) > self.stage {
            return false;
        }
        if kind.changes_membership() {
            // Servers leave one at a time, because each must reach all remaining members.
            let max = if reverting { 1 } else { self.surveys_max.min(JOINS_MAX) };
            let allowed = self.surveying < max;
            self.surveying += usize::from(allowed);
            return allowed;
        }
        if self.has_live_nodes && needs_survey(kind) && self.surveying >= self.surveys_max {
            return false;
        }
        if let ActionKind::Promote { shard, .. } = kind {
            // An election fails if another election or a slot's new owner takes its epoch.
            let shares_epoch = self.has_live_nodes && (self.electing || !self.incoming.is_empty());
            if shares_epoch || reverting && self.moved.contains(shard) {
                return false;
            }
            self.occupy(kind, reverting);
            return true;
        }
        let (from, to) = if reverting { (kind.target(), kind.source()) } else { (kind.source(), kind.target()) };
        if self.has_live_nodes && self.electing && to.is_some() {
            return false;
        }
        let must_wait = |shard: &ShardId| !reverting && self.promoting.contains(shard);
        let full = |counts: &BTreeMap<&ShardId, u32>, shard: Option<&ShardId>, max: u32| {
            shard.is_some_and(|shard| counts.get(shard).is_some_and(|count| *count >= max))
        };
        // A server must not export and import slots at the same time. Each import bumps its config epoch, so its
        // outdated claim on a slot that it has just exported could override the claim of the new owner.
        let opposite_direction = self.has_live_nodes
            && (from.is_some_and(|from| self.incoming.contains_key(from))
                || to.is_some_and(|to| self.outgoing.contains_key(to)));
        if opposite_direction
            || from.is_some_and(must_wait)
            || to.is_some_and(must_wait)
            || full(&self.outgoing, from, self.limits.moves_per_source)
            || full(&self.incoming, to, self.limits.moves_per_target)
        {
            return false;
        }
        self.occupy(kind, reverting);
        true
    }
}
