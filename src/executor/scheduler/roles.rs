//! Orders the actions that change the roles of nodes. `SetReplicaOf` makes a node join another shard as a replica.
//! `Promote` makes `to` the primary of its shard, and demotes `from`.
//!
//! For example, a plan gives shard S the new primary N, and sends its old primary P to shard T:
//!
//! | Action | Begins after | A rollback reverts it after |
//! |---|---|---|
//! | 1. N joins S | | 2 is reverted |
//! | 2. N is promoted, and P demoted | 1 is done | 3 is reverted |
//! | 3. P joins T | 2 is done | |
//!
//! Joins also run one wave at a time, because the planner orders the waves so that each shard keeps a synchronized
//! replica.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionId, ActionKind, ActionState, NodeId, PlanBody, Rollout, ShardId};

/// The progress of a plan's role changes.
#[derive(Default)]
pub(super) struct RoleOrder<'a> {
    /// For each node that joins a shard, the index of the plan's wave in which it does.
    join_waves: BTreeMap<&'a NodeId, usize>,

    // What has yet to be done, and so holds up other actions.
    //
    /// Nodes that have not finished joining their new shard.
    unfinished_joins: BTreeSet<&'a NodeId>,
    first_unfinished_wave: Option<usize>,
    /// Primaries that have not been demoted yet.
    unfinished_demotions: BTreeSet<&'a NodeId>,
    /// Shards that will promote one of their existing replicas. New replicas wait for that.
    shards_awaiting_promotion: BTreeSet<&'a ShardId>,

    // What has begun and is not reverted, and so holds up other reverts.
    //
    joins_to_revert: BTreeSet<&'a NodeId>,
    last_wave_to_revert: Option<usize>,
    promotions_to_revert: BTreeSet<&'a NodeId>,
}

impl<'a> RoleOrder<'a> {
    /// Reads from `rollout` how far each role change of the plan has come.
    pub fn of(body: &'a PlanBody, rollout: &Rollout) -> Self {
        let mut roles = Self::default();
        let waves = leading_waves(body);
        for action in &body.actions {
            let state = rollout.state_of(action.id);
            let is_unfinished = state != Some(ActionState::Done);
            let needs_revert = matches!(state, Some(ActionState::Begun | ActionState::Done | ActionState::Reverting));
            match &action.kind {
                ActionKind::SetReplicaOf { node, .. } => {
                    roles.join_waves.insert(node, waves.get(&action.id).copied().unwrap_or_default());
                    if is_unfinished {
                        roles.unfinished_joins.insert(node);
                    }
                    if needs_revert {
                        roles.joins_to_revert.insert(node);
                    }
                }
                ActionKind::Promote { from, to, .. } => {
                    if is_unfinished {
                        roles.unfinished_demotions.insert(from);
                    }
                    if needs_revert {
                        roles.promotions_to_revert.insert(to);
                    }
                }
                _ => {}
            }
        }
        for action in &body.actions {
            let ActionKind::Promote { shard, from, to } = &action.kind else { continue };
            // If `to` must join first, the shard's joins cannot wait for its promotion, or neither would ever begin.
            let is_existing_replica = !roles.join_waves.contains_key(to);
            if is_existing_replica && roles.unfinished_demotions.contains(from) {
                roles.shards_awaiting_promotion.insert(shard);
            }
        }
        roles.first_unfinished_wave = roles.unfinished_joins.iter().filter_map(|node| roles.wave_of(node)).min();
        roles.last_wave_to_revert = roles.joins_to_revert.iter().filter_map(|node| roles.wave_of(node)).max();
        roles
    }

    /// Returns whether the action depends on an unfinished role change. `reverting` is true if a rollback is about to
    /// undo the action.
    pub fn must_wait(&self, kind: &ActionKind, reverting: bool) -> bool {
        if reverting { self.must_wait_to_revert(kind) } else { self.must_wait_to_begin(kind) }
    }

    fn must_wait_to_begin(&self, kind: &ActionKind) -> bool {
        match kind {
            ActionKind::Promote { to, .. } => self.unfinished_joins.contains(to),
            ActionKind::SetReplicaOf { node, shard } => {
                let awaits_earlier_wave =
                    self.first_unfinished_wave.is_some_and(|first| self.wave_of(node).is_some_and(|own| first < own));
                let is_still_primary = self.unfinished_demotions.contains(node);
                awaits_earlier_wave || is_still_primary || self.shards_awaiting_promotion.contains(shard)
            }
            _ => false,
        }
    }

    fn must_wait_to_revert(&self, kind: &ActionKind) -> bool {
        match kind {
            // The former primary has gone on to another shard, and must be back before it gets its role again.
            ActionKind::Promote { from, .. } => self.joins_to_revert.contains(from),
            // A node that was promoted in its new shard must be a replica again before it returns.
            ActionKind::SetReplicaOf { node, .. } => {
                let awaits_later_wave =
                    self.last_wave_to_revert.is_some_and(|last| self.wave_of(node).is_some_and(|own| own < last));
                awaits_later_wave || self.promotions_to_revert.contains(node)
            }
            _ => false,
        }
    }

    fn wave_of(&self, node: &NodeId) -> Option<usize> {
        self.join_waves.get(node).copied()
    }
}

/// Maps each action before the plan's first slot move to the index of its wave. These actions include all promotions
/// and replica moves.
fn leading_waves(body: &PlanBody) -> BTreeMap<ActionId, usize> {
    let moves_slots = |id: &ActionId| body.action(*id).is_some_and(|action| action.kind.slots() > 0);
    let leading = body.waves.iter().take_while(|wave| !wave.first().is_some_and(moves_slots));
    leading.enumerate().flat_map(|(number, wave)| wave.iter().map(move |id| (*id, number))).collect()
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{Action, ActionProgress, Instant};

    use super::*;
    use crate::state::fixture::{actor, id};

    /// Returns which actions may begin and which may be reverted, given their states.
    fn allowed(kinds: &[ActionKind], states: &[Option<ActionState>]) -> (Vec<bool>, Vec<bool>) {
        allowed_in_waves(&[], kinds, states)
    }

    /// Like `allowed`, but groups the actions into waves. Each element of `waves` lists the action IDs of one wave.
    fn allowed_in_waves(
        waves: &[&[u32]],
        kinds: &[ActionKind],
        states: &[Option<ActionState>],
    ) -> (Vec<bool>, Vec<bool>) {
        let cluster = {
            let mut state = crate::state::State::default();
            let create = crate::state::fixture::create("main", slotkeeper_core::domain::DriverKind::Manual);
            state.apply(&crate::state::fixture::command(0, create)).outcome.unwrap();
            state.clusters[&id::<slotkeeper_core::domain::ClusterName>("main")].clone()
        };
        let mut plan = crate::state::fixture::plan(&cluster, "p-1", &[]);
        plan.body.actions =
            (1..).zip(kinds).map(|(number, kind)| Action { id: ActionId(number), kind: kind.clone() }).collect();
        plan.body.waves = waves.iter().map(|wave| wave.iter().copied().map(ActionId).collect()).collect();
        let progress = |state| ActionProgress {
            moved: slotkeeper_core::domain::SlotSet::new(),
            state,
            since: Instant(0),
            attempts: 1,
            error: None,
            came_from: None,
            merged_into: None,
            fence: None,
            by: None,
        };
        let actions = (1..).zip(states).filter_map(|(number, state)| Some((ActionId(number), progress((*state)?))));
        let mut rollout =
            Rollout::new(plan.id.clone(), actor("root", slotkeeper_core::domain::Role::Admin).principal, Instant(0));
        rollout.actions = actions.collect();
        let roles = RoleOrder::of(&plan.body, &rollout);
        let can_begin = |reverting| kinds.iter().map(|kind| !roles.must_wait(kind, reverting)).collect();
        (can_begin(false), can_begin(true))
    }

    fn join(node: &str, shard: &str) -> ActionKind {
        ActionKind::SetReplicaOf { node: id(node), shard: id(shard) }
    }

    fn promote(shard: &str, from: &str, to: &str) -> ActionKind {
        ActionKind::Promote { shard: id(shard), from: id(from), to: id(to) }
    }

    #[test]
    fn join_precedes_promotion_and_reverts_after_it() {
        use ActionState as S;
        let kinds = [join("n", "s"), promote("s", "p", "n")];
        assert_eq!(vec![true, false], allowed(&kinds, &[None, None]).0);
        assert_eq!(vec![true, false], allowed(&kinds, &[Some(S::Begun), None]).0);
        assert!(allowed(&kinds, &[Some(S::Done), None]).0[1]);
        assert_eq!(vec![false, true], allowed(&kinds, &[Some(S::Done), Some(S::Done)]).1);
        assert_eq!(vec![false, true], allowed(&kinds, &[Some(S::Done), Some(S::Reverting)]).1);
        assert!(allowed(&kinds, &[Some(S::Done), Some(S::Reverted)]).1[0]);
    }

    #[test]
    fn dead_primary_is_replaced_before_replicas_join() {
        use ActionState as S;
        let kinds = [promote("s", "dead", "heir"), join("n", "s"), join("m", "t")];
        assert_eq!(vec![true, false, true], allowed(&kinds, &[None, None, None]).0);
        assert_eq!(vec![true, true], allowed(&kinds, &[Some(S::Done), None, None]).0[1..].to_vec());
    }

    #[test]
    fn demotion_precedes_leaving_and_reverts_after_it() {
        use ActionState as S;
        let kinds = [promote("s", "n", "p"), join("n", "t")];
        assert_eq!(vec![true, false], allowed(&kinds, &[None, None]).0);
        assert!(allowed(&kinds, &[Some(S::Done), None]).0[1]);
        assert_eq!(vec![false, true], allowed(&kinds, &[Some(S::Done), Some(S::Done)]).1);
        assert!(allowed(&kinds, &[Some(S::Done), Some(S::Reverted)]).1[0]);
    }

    #[test]
    fn replica_moves_run_and_revert_wave_by_wave() {
        use ActionState as S;
        // Node `n` joins shard `s`. Then `old`, the only previous replica of `s`, moves to shard `t`. Node `m` is
        // unrelated and moves in the same wave as `n`.
        let waves: [&[u32]; 2] = [&[1, 2], &[3]];
        let kinds = [join("n", "s"), join("m", "u"), join("old", "t")];
        let allowed = |states: [Option<S>; 3]| allowed_in_waves(&waves, &kinds, &states);
        assert_eq!(vec![true, true, false], allowed([None, None, None]).0);
        for unfinished in [S::Begun, S::Failed] {
            assert!(!allowed([Some(unfinished), Some(S::Done), None]).0[2], "{unfinished:?}");
        }
        assert!(allowed([Some(S::Done), Some(S::Done), None]).0[2]);
        assert_eq!(vec![false, false, true], allowed([Some(S::Done); 3]).1);
        assert_eq!(vec![false, false], allowed([Some(S::Done), Some(S::Done), Some(S::Reverting)]).1[..2].to_vec());
        assert_eq!(vec![true, true], allowed([Some(S::Done), Some(S::Done), Some(S::Reverted)]).1[..2].to_vec());
        // The second wave never began.
        assert_eq!(vec![true, true], allowed([Some(S::Done), Some(S::Done), None]).1[..2].to_vec());
    }
}
