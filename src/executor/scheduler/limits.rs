//! Decides whether one more action may begin, given the actions that are in flight.
//!
//! Each time the scheduler looks for actions to begin, it builds a `ConcurrencyLimits`, and offers it the queued
//! actions in plan order. `admit` refuses an action for one of three kinds of reason:
//!
//! - It depends on an unfinished action, as a slot move depends on the promotion of its shard's new primary.
//! - It is unsafe together with an action in flight, because both would change Redis config epochs.
//! - A limit is reached: the plan's moves per source and per target, or the number of concurrent actions that query
//!   every primary (`surveys_max`).
//!
//! `reverting` is true during a rollback. A move then runs from its planned target to its planned source.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Action, ActionKind, ActionState, Limits, NodeId, NodeRepair, ShardId};

use super::Scheduler;
use super::begin::Stage;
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

/// Counts the actions in flight per shard and tracks the dependencies between actions.
pub(super) struct ConcurrencyLimits<'a> {
    limits: &'a Limits,
    /// Only Redis Cluster has config epochs, and only there do all actions that query every primary count against
    /// `surveys_max`.
    is_redis_cluster: bool,
    /// The number of actions in flight that take slots from each shard.
    outgoing: BTreeMap<&'a ShardId, u32>,
    /// The number of actions in flight that give slots to each shard.
    incoming: BTreeMap<&'a ShardId, u32>,
    /// The number of actions in flight that query every primary.
    surveys_in_flight: usize,
    surveys_max: usize,
    is_promotion_in_flight: bool,
    /// The moves of these shards wait.
    shards_awaiting_promotion: BTreeSet<&'a ShardId>,
    /// A rollback reverts the promotion of these shards only after their moves.
    shards_with_moves_to_revert: BTreeSet<&'a ShardId>,
    /// The order among promotions and moves of replicas.
    roles: RoleOrder<'a>,
    /// Whether a `CLUSTER MEET` repair is unfinished. Other actions wait for it, because they need a connected cluster.
    has_unfinished_meet: bool,
    /// The current stage of a plan with repairs. The actions of later stages wait.
    stage: Option<Stage>,
    /// The nodes whose stray keys the plan collects or deletes.
    stray_key_nodes: BTreeSet<&'a NodeId>,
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
        let has_unfinished_meet = meets.any(|action| scheduler.rollout.state_of(action.id) != Some(ActionState::Done));
        let stray_key_nodes =
            scheduler.body.node_repairs().filter(|(repair, _)| repair.clears_keys()).map(|(_, node)| node).collect();
        let mut concurrency = Self {
            limits: scheduler.limits,
            is_redis_cluster: scheduler.is_redis_cluster,
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            surveys_in_flight: 0,
            surveys_max: scheduler.surveys_max,
            is_promotion_in_flight: false,
            shards_awaiting_promotion: BTreeSet::new(),
            shards_with_moves_to_revert: BTreeSet::new(),
            roles,
            has_unfinished_meet,
            stage: Stage::find_current(scheduler, &stray_key_nodes),
            stray_key_nodes,
        };
        // `jobs` lists the actions in flight. Moves that are merged into one transfer count once.
        for id in scheduler.rollout.jobs() {
            let kind = &scheduler.body.action(id).expect("the action is in the plan").kind;
            concurrency.occupy(kind, scheduler.rollout.state_of(id) == Some(ActionState::Reverting));
        }
        if roles_change {
            concurrency.track_promotions(scheduler);
        }
        concurrency
    }

    /// Finds the shards in which slot moves and a promotion must wait for each other.
    fn track_promotions(&mut self, scheduler: &Scheduler<'a>) {
        for action in &scheduler.body.actions {
            match (&action.kind, scheduler.rollout.state_of(action.id)) {
                // The promotion is pending, running or failed, so the shard's moves wait.
                (ActionKind::Promote { shard, .. }, None | Some(ActionState::Begun | ActionState::Failed)) => {
                    self.shards_awaiting_promotion.insert(shard);
                }
                (ActionKind::Promote { .. }, _) => {}
                // The action is running, or has an effect that a rollback has yet to undo.
                (kind, Some(state)) if state.is_in_flight() || scheduler.rollout.is_revertible(action.id) => {
                    self.shards_with_moves_to_revert.extend(kind.source().into_iter().chain(kind.target()));
                }
                _ => {}
            }
        }
    }

    /// Counts an action as in flight.
    fn occupy(&mut self, kind: &'a ActionKind, reverting: bool) {
        self.surveys_in_flight += usize::from(needs_survey(kind));
        self.is_promotion_in_flight |= matches!(kind, ActionKind::Promote { .. });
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
        if self.is_redis_cluster && needs_survey(kind) && self.surveys_in_flight >= self.surveys_max {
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
        if self.has_unfinished_meet && !is_meet(kind) {
            return true;
        }
        let Some(current) = self.stage else { return false };
        Stage::of(kind, &self.stray_key_nodes).is_some_and(|stage| stage > current)
    }

    /// Returns whether a join or a removal may begin, and counts it against `surveys_max` if so.
    fn admit_membership_change(&mut self, reverting: bool) -> bool {
        // A rollback makes the joined servers leave again, one at a time, because each must reach all remaining
        // members.
        let max = if reverting { 1 } else { self.surveys_max.min(JOINS_MAX) };
        if self.surveys_in_flight >= max {
            return false;
        }
        self.surveys_in_flight += 1;
        true
    }

    fn may_promote(&self, shard: &ShardId, reverting: bool) -> bool {
        // A replica asks for votes for the next epoch. Its election fails if that epoch is taken meanwhile, by another
        // election or by a primary that bumps its config epoch after it has imported a slot.
        if self.is_redis_cluster && (self.is_promotion_in_flight || !self.incoming.is_empty()) {
            return false;
        }
        // The promotion came before the shard's moves, so a rollback undoes it after them.
        !(reverting && self.shards_with_moves_to_revert.contains(shard))
    }

    /// Returns whether the shards that give up and receive the action's slots are free. An action without such shards
    /// always passes.
    fn may_change_owner(&self, kind: &ActionKind, reverting: bool) -> bool {
        let (from, to) = source_and_target(kind, reverting);
        // The new owner of a slot could take the epoch that the election needs.
        if self.is_redis_cluster && self.is_promotion_in_flight && to.is_some() {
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
        let awaits_promotion = from.into_iter().chain(to).any(|shard| self.shards_awaiting_promotion.contains(shard));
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
