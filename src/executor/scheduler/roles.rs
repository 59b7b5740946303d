//! Orders the actions that change the roles of nodes: promotions, and moves of a replica to another shard.
//!
//! The scheduler's concurrency limits ask `RoleOrder::must_wait` before such an action begins. The rules are:
//!
//! - A node must join a shard before it is promoted there, and must be demoted before it leaves its shard.
//! - If a shard promotes one of its existing replicas, its new replicas wait for that promotion.
//! - Replica moves run one wave (group of concurrent actions) at a time, because the planner orders the waves so that
//!   each shard keeps a synchronized replica.
//!
//! A rollback reverses the order.
//!
//! In this file, a node *joins* a shard through the action `SetReplicaOf`. A `Promote` makes `to` the primary, and
//! demotes `from`.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionId, ActionKind, ActionState, NodeId, PlanBody, Rollout, ShardId};

/// The progress of a plan's role changes.
#[derive(Default)]
pub(super) struct RoleOrder<'a> {
    /// Nodes that have not finished joining their new shard.
    join_pending: BTreeSet<&'a NodeId>,
    /// Nodes whose move to another shard has begun and has not been reverted.
    join_started: BTreeSet<&'a NodeId>,
    /// Primaries that have not been demoted yet.
    demotion_pending: BTreeSet<&'a NodeId>,
    /// Nodes whose promotion has begun and has not been reverted.
    promotion_started: BTreeSet<&'a NodeId>,
    /// Shards that will promote an existing replica. New replicas wait for that promotion.
    failover_pending: BTreeSet<&'a ShardId>,
    /// For each node that moves to another shard, the index of the plan wave that moves it.
    waves: BTreeMap<&'a NodeId, usize>,
    /// The first wave with a node in `join_pending`.
    first_pending_wave: Option<usize>,
    /// The last wave with a node in `join_started`.
    last_started_wave: Option<usize>,
}

impl<'a> RoleOrder<'a> {
    /// Reads from `rollout` how far each role change of the plan has come.
    pub fn of(body: &'a PlanBody, rollout: &Rollout) -> Self {
        let mut roles = Self::default();
        let mut joining = BTreeSet::new();
        let waves = leading_waves(body);
        for action in &body.actions {
            let state = rollout.state_of(action.id);
            let started = matches!(state, Some(ActionState::Begun | ActionState::Done | ActionState::Reverting));
            let done = state == Some(ActionState::Done);
            match &action.kind {
                ActionKind::SetReplicaOf { node, .. } => {
                    joining.insert(node);
                    roles.waves.insert(node, waves.get(&action.id).copied().unwrap_or_default());
                    if started {
                        roles.join_started.insert(node);
                    }
                    if !done {
                        roles.join_pending.insert(node);
                    }
                }
                ActionKind::Promote { from, to, .. } => {
                    if started {
                        roles.promotion_started.insert(to);
                    }
                    if !done {
                        roles.demotion_pending.insert(from);
                    }
                }
                _ => {}
            }
        }
        // A promotion of a node that must join first cannot make the shard's joins wait, or neither would ever begin.
        for action in &body.actions {
            if let ActionKind::Promote { shard, from, to } = &action.kind
                && roles.demotion_pending.contains(from)
                && !joining.contains(to)
            {
                roles.failover_pending.insert(shard);
            }
        }
        let wave_of = |node: &&NodeId| roles.waves.get(*node).copied();
        roles.first_pending_wave = roles.join_pending.iter().filter_map(wave_of).min();
        roles.last_started_wave = roles.join_started.iter().filter_map(wave_of).max();
        roles
    }

    /// Returns whether the action depends on an unfinished role change. `reverting` is true if a rollback is about to
    /// undo the action.
    pub fn must_wait(&self, kind: &ActionKind, reverting: bool) -> bool {
        match (kind, reverting) {
            (ActionKind::Promote { to, .. }, false) => self.join_pending.contains(to),
            // The former primary has gone on to another shard, and must be back before it gets its role again.
            (ActionKind::Promote { from, .. }, true) => self.join_started.contains(from),
            (ActionKind::SetReplicaOf { node, shard }, false) => {
                let is_in_later_wave =
                    self.first_pending_wave.is_some_and(|first| self.waves.get(node).is_some_and(|wave| *wave > first));
                is_in_later_wave || self.demotion_pending.contains(node) || self.failover_pending.contains(shard)
            }
            // A node that was promoted in its new shard must be a replica again before it returns.
            (ActionKind::SetReplicaOf { node, .. }, true) => {
                let is_in_earlier_wave =
                    self.last_started_wave.is_some_and(|last| self.waves.get(node).is_some_and(|wave| *wave < last));
                is_in_earlier_wave || self.promotion_started.contains(node)
            }
            _ => false,
        }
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
