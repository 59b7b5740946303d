//! Combines slot moves and promotions of replicas into one verified plan.
//!
//! The controller and the CLI's offline plans both call [`assemble`]. It picks the planner function for the kind of
//! request, puts the promotions before the slot moves, and has the independent verifier check the result. There are
//! three kinds of request:
//!
//! - Move these slots to that shard (`move_slots`).
//! - Rebalance the whole cluster (`goal`).
//! - Add, drain or reweight some shards, and move only the slots that this needs (`scope`).

use slotkeeper_core::domain::{ActionKind, Goal, Limits, PlanBody, Resizes, SlotMove};

use crate::{
    Input, OwnerHistory, PlanError, check, check_scoped, check_slot_move, plan_scoped, plan_with_history, slot_move,
    with_leading_waves,
};

/// A cluster and the goals to plan for.
#[derive(Clone, Copy, Debug)]
pub struct AssemblyInput<'a> {
    /// The slot table and the shards.
    pub input: Input<'a>,
    /// What a rebalance should reach, such as every shard within 2 % of its share of the slots. With `None`, `scope`
    /// decides what moves.
    pub goal: Option<Goal>,
    /// The shards that the request grows or shrinks, such as a new one. Used only without a `goal`. Draining shards are
    /// emptied without being listed here. See [`plan_scoped`].
    pub scope: &'a Resizes,
    /// The slots to move, if the request names them. `goal` and `scope` are then ignored.
    pub move_slots: Option<&'a SlotMove>,
    /// The rate and concurrency limits.
    pub limits: &'a Limits,
    /// The shards that owned the slots before earlier plans moved them. Among plans with equally few moves, the planner
    /// prefers one that returns slots to them, so a shard that was drained gets its old slots back.
    pub history: &'a OwnerHistory,
    /// The promotions that replace draining or lost primaries.
    pub promotions: &'a [ActionKind],
}

/// The reason why [`assemble`] returned no plan.
#[derive(Debug, thiserror::Error)]
pub enum AssemblyError {
    /// The planner cannot reach a goal.
    #[error(transparent)]
    Planning(#[from] PlanError),
    /// The verifier rejected the planner's output with these violations. This is a bug.
    #[error("internal error: the plan failed verification: {}", .0.join("; "))]
    Defect(Vec<String>),
}

/// Plans the role changes, followed by the slot moves, and verifies the result.
///
/// # Errors
/// Returns the errors of [`plan_with_history`], and the violations that the verifier finds.
pub fn assemble(assembly: &AssemblyInput<'_>) -> Result<PlanBody, AssemblyError> {
    let AssemblyInput { input, goal, scope, move_slots, limits, history, promotions } = *assembly;
    let body = match (move_slots, goal) {
        (Some(named), _) => slot_move::plan(&input, named, limits)?,
        (None, Some(goal)) => plan_with_history(&input, goal, limits, history)?,
        (None, None) => plan_scoped(&input, scope, limits, history)?,
    };
    // The promotions become the first wave.
    let body = with_leading_waves(body, vec![promotions.to_vec()]);
    let verdict = match (move_slots, goal) {
        (Some(named), _) => check_slot_move(&input, named, limits, &body),
        (None, Some(goal)) => check(&input, goal, limits, &body),
        (None, None) => check_scoped(&input, scope, limits, &body),
    };
    verdict.map_err(AssemblyError::Defect)?;
    Ok(body)
}
