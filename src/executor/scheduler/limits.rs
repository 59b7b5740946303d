//! Decides whether one more action may begin, given the actions that are in flight.
//!
//! A *plan* lists actions, such as slot moves and promotions, and a *rollout* records how far they have come. Each time
//! the scheduler looks for actions to begin, it builds a `ConcurrencyLimits` from both, and offers it the queued
//! actions in plan order. `admit` refuses an action for one of three kinds of reason:
//!
//! - It depends on an unfinished action, as a slot move depends on the promotion of its shard's new primary.
//! - It is unsafe together with an action in flight, because both would change Redis config epochs.
//! - A limit is reached: the plan's moves per source and per target, or the number of concurrent *surveys*. A survey is
//!   a query of every primary, which some actions need.
//!
//! `reverting` is true during a rollback. A move then runs from its planned target to its planned source.
//!
//! `is_redis_cluster` is true for Redis Cluster. Other kinds of cluster have no config epochs, and `admit` limits their
//! surveys only for joins and removals.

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

/// Returns whether the action queries every primary, to find a slot's owner or to confirm a failover. Joins and
/// removals, for which `changes_membership` is true, do so too.
const fn needs_survey(kind: &ActionKind) -> bool {
    matches!(kind, ActionKind::RepairSlot { .. } | ActionKind::AssignSlots { .. } | ActionKind::Promote { .. })
        || matches!(kind, ActionKind::RepairNode { repair: NodeRepair::Forget, .. })
        || kind.changes_membership()
}

/// Returns whether the action reconnects a node with `CLUSTER MEET`.
const fn is_meet(kind: &ActionKind) -> bool {
    matches!(kind, ActionKind::RepairNode { repair: NodeRepair::Meet, .. })
}

/// The stages of a plan that repairs a damaged cluster. A stage begins when all actions of the earlier ones are done.
///
/// Owners come first, because the servers migrate no key until every slot has a running owner. Moves come last, because
/// a slot that is still marked `MIGRATING` or `IMPORTING` cannot move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Give each slot a running owner.
    Owners,
    /// Close the slots that an earlier migration has left open.
    Slots,
    /// Collect or delete stray keys, which are on a node that does not own their slot.
    Keys,
    /// Turn the nodes that had stray keys into replicas again.
    Replicas,
    /// Send `CLUSTER FORGET` for dead nodes that are not in the recorded topology.
    Members,
    /// Move slots.
    Moves,
}

impl Stage {
    /// Returns the stage of an action, or `None` if it may run in any. `holders` are the nodes with stray keys.
    fn of(kind: &ActionKind, holders: &BTreeSet<&NodeId>) -> Option<Self> {
        match kind {
            ActionKind::Promote { .. } | ActionKind::AssignSlots { .. } => Some(Self::Owners),
            ActionKind::RepairSlot { .. } => Some(Self::Slots),
            ActionKind::RepairNode { node, repair } => match repair {
                NodeRepair::Meet => None,
                NodeRepair::CollectKeys | NodeRepair::DiscardKeys => Some(Self::Keys),
                // `Reattach` makes a node a replica again. That would erase its stray keys, so they are dealt with
                // first.
                NodeRepair::Reattach if holders.contains(node) => Some(Self::Replicas),
                // This replica has no stray keys to lose, and may be needed early: with `min-replicas-to-write`, its
                // primary refuses the keys that a repair migrates to it until it has a replica.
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
    /// Whether the driver controls real servers.
    is_redis_cluster: bool,
    /// The number of actions in flight that take slots from each shard.
    outgoing: BTreeMap<&'a ShardId, u32>,
    /// The number of actions in flight that give slots to each shard.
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
    /// The order among promotions and moves of replicas.
    roles: RoleOrder<'a>,
    /// Whether a `CLUSTER MEET` repair is unfinished. Other actions wait for it, because they need a connected cluster.
    meeting: bool,
    /// The current stage of a plan with repairs. The actions of later stages wait.
    stage: Option<Stage>,
    /// The nodes whose stray keys the plan collects or deletes.
    holders: BTreeSet<&'a NodeId>,
}

impl<'a> ConcurrencyLimits<'a> {
    /// Counts the actions in flight, and finds the unfinished ones that others must wait for.
    pub(super) fn of(scheduler: &Scheduler<'a>) -> Self {
        // `nodes` lists the nodes whose role or membership an action changes. Most plans only move slots, so skip the
        // dependency scan over their thousands of actions.
        let roles_change = scheduler.body.actions.iter().any(|action| !action.kind.nodes().is_empty());
        let roles = if roles_change { RoleOrder::of(scheduler.body, scheduler.rollout) } else { RoleOrder::default() };
        // A plan lists its `CLUSTER MEET` repairs first, so the scan can stop at the first other action.
        let mut meets = scheduler.body.actions.iter().take_while(|action| is_meet(&action.kind));
        let meeting = meets.any(|action| scheduler.rollout.state_of(action.id) != Some(ActionState::Done));
        let holders =
            scheduler.body.node_repairs().filter(|(repair, _)| repair.clears_keys()).map(|(_, node)| node).collect();
        let mut usage = Self {
            limits: scheduler.limits,
            is_redis_cluster: scheduler.is_redis_cluster,
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            surveying: 0,
            surveys_max: scheduler.surveys_max,
            electing: false,
            promoting: BTreeSet::new(),
            moved: BTreeSet::new(),
            roles,
            meeting,
            stage: Stage::find_current(scheduler, &holders),
            holders,
        };
        // `jobs` lists the actions in flight. Moves that are merged into one transfer count once.
        for id in scheduler.rollout.jobs() {
            let kind = &scheduler.body.action(id).expect("the action is in the plan").kind;
            usage.occupy(kind, scheduler.rollout.state_of(id) == Some(ActionState::Reverting));
        }
        if roles_change {
            usage.track_promotions(scheduler);
        }
        usage
    }

    /// Finds the shards in which slot moves and a promotion must wait for each other.
    fn track_promotions(&mut self, scheduler: &Scheduler<'a>) {
        for action in &scheduler.body.actions {
            match (&action.kind, scheduler.rollout.state_of(action.id)) {
                // The promotion is pending, running or failed, so the shard's moves wait.
                (ActionKind::Promote { shard, .. }, None | Some(ActionState::Begun | ActionState::Failed)) => {
                    self.promoting.insert(shard);
                }
                (ActionKind::Promote { .. }, _) => {}
                // The action is running, or has an effect that a rollback has yet to undo.
                (kind, Some(state)) if state.is_in_flight() || scheduler.rollout.is_revertible(action.id) => {
                    self.moved.extend(kind.source().into_iter().chain(kind.target()));
                }
                _ => {}
            }
        }
    }

    /// Counts an action as in flight.
    fn occupy(&mut self, kind: &'a ActionKind, reverting: bool) {
        self.surveying += usize::from(needs_survey(kind));
        self.electing |= matches!(kind, ActionKind::Promote { .. });
        let (from, to) = source_and_target(kind, reverting);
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
        if self.roles.must_wait(kind, reverting) {
            return false;
        }
        if !reverting && self.waits_for_repair(kind) {
            return false;
        }
        if kind.changes_membership() {
            return self.admit_membership_change(reverting);
        }
        if self.is_redis_cluster && needs_survey(kind) && self.surveying >= self.surveys_max {
            return false;
        }
        let may_begin = match kind {
            ActionKind::Promote { shard, .. } => self.may_promote(shard, reverting),
            _ => self.may_change_owner(kind, reverting),
        };
        if may_begin {
            self.occupy(kind, reverting);
        }
        may_begin
    }

    /// Returns whether a repair that must precede this action is unfinished.
    fn waits_for_repair(&self, kind: &ActionKind) -> bool {
        if self.meeting && !is_meet(kind) {
            return true;
        }
        let Some(current) = self.stage else { return false };
        Stage::of(kind, &self.holders).is_some_and(|stage| stage > current)
    }

    /// Returns whether a join or a removal may begin, and counts it as a survey if so.
    fn admit_membership_change(&mut self, reverting: bool) -> bool {
        // A rollback makes the joined servers leave again, one at a time, because each must reach all remaining
        // members.
        let max = if reverting { 1 } else { self.surveys_max.min(JOINS_MAX) };
        if self.surveying >= max {
            return false;
        }
        self.surveying += 1;
        true
    }

    fn may_promote(&self, shard: &ShardId, reverting: bool) -> bool {
        // A replica asks for votes for the next epoch. Its election fails if that epoch is taken meanwhile, by another
        // election or by a primary that bumps its config epoch after it has imported a slot.
        if self.is_redis_cluster && (self.electing || !self.incoming.is_empty()) {
            return false;
        }
        // The promotion came before the shard's moves, so a rollback undoes it after them.
        !(reverting && self.moved.contains(shard))
    }

    /// Returns whether the shards that give up and receive the action's slots are free. An action without such shards
    /// always passes.
    fn may_change_owner(&self, kind: &ActionKind, reverting: bool) -> bool {
        let (from, to) = source_and_target(kind, reverting);
        // The new owner of a slot could take the epoch that the election needs.
        if self.is_redis_cluster && self.electing && to.is_some() {
            return false;
        }
        // A server must not export and import slots at the same time. Suppose that B has just taken slot 1 from A, and
        // A has not heard of that yet. If A now imports slot 2, it bumps its config epoch above that of B. Its outdated
        // claim on slot 1 then wins, and B deletes the keys of that slot.
        let source_imports = from.is_some_and(|from| self.incoming.contains_key(from));
        let target_exports = to.is_some_and(|to| self.outgoing.contains_key(to));
        if self.is_redis_cluster && (source_imports || target_exports) {
            return false;
        }
        let awaits_promotion = from.into_iter().chain(to).any(|shard| self.promoting.contains(shard));
        if !reverting && awaits_promotion {
            return false;
        }
        !is_at_limit(&self.outgoing, from, self.limits.moves_per_source)
            && !is_at_limit(&self.incoming, to, self.limits.moves_per_target)
    }
}

/// Returns the shards that give up and receive slots when the action runs in this direction.
fn source_and_target(kind: &ActionKind, reverting: bool) -> (Option<&ShardId>, Option<&ShardId>) {
    if reverting { (kind.target(), kind.source()) } else { (kind.source(), kind.target()) }
}

fn is_at_limit(counts: &BTreeMap<&ShardId, u32>, shard: Option<&ShardId>, max: u32) -> bool {
    let Some(shard) = shard else { return false };
    counts.get(shard).is_some_and(|count| *count >= max)
}
