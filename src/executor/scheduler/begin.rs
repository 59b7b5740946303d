//! Chooses the actions that begin next. In a rollback, to begin an action means to begin undoing it.
//!
//! The plan's waves order the actions. A plan that repairs a damaged Redis Cluster also runs in stages ([`Stage`]).

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Action, ActionId, ActionKind, ActionState, Activity, NodeId, NodeRepair, PlanState};

use super::limits::ConcurrencyLimits;
use super::{LocalProgress, NextWakeup, RunnerStep, Scheduler, slots_per_second};

impl Scheduler<'_> {
    /// Returns the step that begins as many actions as the limits allow and as fit in one Raft entry.
    ///
    /// An action may overtake one that is waiting for a concurrency limit, but not one that is rate limited.
    pub(super) fn begin_actions(&self, local: &mut LocalProgress, wakeup: &mut NextWakeup) -> Option<RunnerStep> {
        if !matches!(self.state, PlanState::Running(Activity::Moving | Activity::RollingBack)) {
            return None;
        }
        let per_second = slots_per_second(self.limits, self.rollout);
        let mut concurrency = ConcurrencyLimits::of(self);
        let mut chosen = Vec::new();
        let mut chosen_slots = 0;
        let mut paced_slots = 0;
        for id in self.list_candidates(local) {
            if !self.rollout.is_queued(id) {
                continue;
            }
            let action = self.action(id);
            if self.awaits_cache_values(action, local) {
                continue;
            }
            let is_first = chosen.is_empty();
            let action_slots = self.rollout.active_part(action).kind.touched();
            if !is_first && chosen_slots + action_slots > self.batch_slots_max {
                break;
            }
            if self.is_deferred(action, local, wakeup) {
                continue;
            }
            // If the action passes, this also counts it against the limits of the later candidates.
            if !concurrency.admit(action, self.is_rolling_back()) {
                continue;
            }
            // An assignment moves no keys, and clients wait for it.
            let is_paced = !matches!(action.kind, ActionKind::AssignSlots { .. });
            if is_paced {
                // The first action sets the capacity of the token bucket, so that it can begin even if it is larger
                // than the rate allows in one second.
                if paced_slots == 0 {
                    local.rate_limiter.fill(self.now_ms, per_second, action_slots);
                }
                paced_slots += action_slots;
                if local.rate_limiter.allowance(per_second) < paced_slots as u64 {
                    // A timer is needed only if nothing begins, because the runner asks again after a `Begin`.
                    if is_first {
                        wakeup.at(self.now_ms + local.rate_limiter.wait_ms(per_second, action_slots).max(1));
                    }
                    break;
                }
            }
            chosen.push(id);
            chosen_slots += action_slots;
        }
        if chosen.is_empty() { None } else { Some(RunnerStep::Begin(chosen)) }
    }

    /// Returns whether `action` must wait until the leader has copied values between the servers of a cache.
    ///
    /// Clients look for a value only on the owner and on one previous owner. A rollback therefore moves a slot again
    /// only after its values have arrived. A promotion waits while values are copied to or from its shard.
    fn awaits_cache_values(&self, action: &Action, local: &LocalProgress) -> bool {
        self.rollout.awaits_values(action) || local.held_promotions.contains(&action.id)
    }

    /// Returns whether `action` must be skipped, because it could not begin or be reverted earlier. Sets a timer for
    /// its next attempt, if there is to be one.
    fn is_deferred(&self, action: &Action, local: &LocalProgress, wakeup: &mut NextWakeup) -> bool {
        let Some(deferral) = local.deferred.get(&action.id) else { return false };
        // Assigned slots have no previous owner to return to.
        let can_never_succeed =
            self.is_rolling_back() && self.is_redis_cluster && matches!(action.kind, ActionKind::AssignSlots { .. });
        if can_never_succeed {
            return true;
        }
        if deferral.not_before_ms <= self.now_ms {
            return false;
        }
        // A rollback retries forever. A forward rollout sets no further timer, and blocks once no other one is set.
        if self.is_rolling_back() || !deferral.is_persistent() {
            wakeup.at(deferral.not_before_ms);
        }
        true
    }
}

impl Scheduler<'_> {
    /// Returns the actions of the waves that may begin now, in the order in which they should.
    ///
    /// An action need not wait for the earlier waves, except around a wave of joins or removals. With the waves
    /// `[join] [move 1] [move 2] [remove]`, the join runs alone, then both moves may begin, and the removal waits for
    /// both. A rollback goes through the waves from last to first.
    fn list_candidates(&self, local: &LocalProgress) -> Vec<ActionId> {
        // The plan removes replicas before their primary, but a failover can have swapped their roles. The removal of a
        // node that now has replicas therefore goes to the end.
        let removes_followed_primary = |id: &ActionId| match &self.action(*id).kind {
            ActionKind::Remove { node } => local.followed_primaries.contains(node),
            _ => false,
        };
        let (postponed, mut waves): (Vec<_>, Vec<_>) =
            self.body.waves.iter().partition(|wave| wave.first().is_some_and(removes_followed_primary));
        waves.extend(postponed);
        if self.is_rolling_back() {
            waves.reverse();
        }
        waves.truncate(self.count_open_waves(&waves));

        let mut candidates = Vec::new();
        for wave in waves {
            if self.is_rolling_back() {
                candidates.extend(wave.iter().rev());
            } else {
                candidates.extend(wave);
            }
        }
        candidates
    }

    /// Returns how many of `waves` may begin actions. A wave of joins or removals runs alone, because each action
    /// works with the members that the cluster had when it began.
    fn count_open_waves(&self, waves: &[&Vec<ActionId>]) -> usize {
        let mut has_unfinished = false;
        for (index, wave) in waves.iter().enumerate() {
            let runs_alone = wave.first().is_some_and(|id| self.action(*id).kind.changes_membership());
            if runs_alone && has_unfinished {
                // This wave waits for the earlier ones.
                return index;
            }
            has_unfinished = has_unfinished || !wave.iter().all(|id| self.is_finished(*id));
            if runs_alone && has_unfinished {
                // The later waves wait for this one.
                return index + 1;
            }
        }
        waves.len()
    }

    /// Returns whether the rollout, in its current direction, has nothing more to do for this action.
    fn is_finished(&self, id: ActionId) -> bool {
        let state = self.rollout.state_of(id);
        if self.state == PlanState::Running(Activity::Moving) {
            return state == Some(ActionState::Done);
        }
        !state.is_some_and(ActionState::is_in_flight) && !self.rollout.is_revertible(id)
    }
}

/// The stages of a plan that repairs a damaged cluster. A stage begins when all actions of the earlier ones are done.
///
/// Owners come first, because the servers migrate no key until every slot has a running owner. Moves come last, because
/// a slot that is still marked `MIGRATING` or `IMPORTING` cannot move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Give each slot a running owner.
    Owners,
    /// Close the slots that an earlier migration has left open.
    Slots,
    /// Collect or delete stray keys.
    Keys,
    /// Turn the nodes that had stray keys into replicas again.
    Replicas,
    /// Send `CLUSTER FORGET` for dead nodes that are not in the recorded topology.
    Members,
    /// Move slots.
    Moves,
}

impl Stage {
    /// Returns the stage of an action, or `None` if it may run in any.
    pub fn of(kind: &ActionKind, stray_key_nodes: &BTreeSet<&NodeId>) -> Option<Self> {
        match kind {
            ActionKind::Promote { .. } | ActionKind::AssignSlots { .. } => Some(Self::Owners),
            ActionKind::RepairSlot { .. } => Some(Self::Slots),
            ActionKind::RepairNode { node, repair } => match repair {
                NodeRepair::Meet => None,
                NodeRepair::CollectKeys | NodeRepair::DiscardKeys => Some(Self::Keys),
                // `Reattach` makes a node a replica again. That would erase its stray keys, so they are dealt with
                // first.
                NodeRepair::Reattach if stray_key_nodes.contains(node) => Some(Self::Replicas),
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
    pub fn find_current(
        Scheduler { body, rollout, .. }: &Scheduler<'_>,
        stray_key_nodes: &BTreeSet<&NodeId>,
    ) -> Option<Self> {
        if !body.has_repairs() {
            return None;
        }
        let unfinished = body.actions.iter().filter(|action| rollout.state_of(action.id) != Some(ActionState::Done));
        unfinished.filter_map(|action| Self::of(&action.kind, stray_key_nodes)).min()
    }
}
