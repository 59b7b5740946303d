//! Computes the slot moves that take a cluster to a goal. The planner is deterministic, uses only integer arithmetic
//! and performs no I/O.
//!
//! Three equal shards each have a share of 5461.33 slots, and for exact balance the band 5461 to 5462. A shard's
//! *surplus* or *deficit* is how far it starts above or below its band. Its *bounds* are the `min_slots` and
//! `max_slots` that an operator has set. The *imbalance* is the sum of (count − share)² / weight over all shards.
//! *Donors* give slots to *receivers*.
//!
//! There are two ways to plan. [`plan`] takes a goal for the whole cluster, such as exact balance. [`plan_scoped`]
//! serves a request such as "add this server". It moves only the slots that the request needs, because a cluster can be
//! uneven on purpose. The *scope* of such a request says what it asks of each shard that it changes. *Released* slots
//! are those that must leave their shard, such as a draining one, and those without an owner.
//!
//! A plan is made in these steps:
//!
//! 1. `model` decides how many slots each shard should own.
//! 2. `select` and `ranges` decide which slots move. For load goals, `load` makes both decisions.
//! 3. `schedule` groups the moves into actions and waves.
//! 4. `verify` checks the result independently, and `review` reports operational risks.
//!
//! `assemble` runs these steps up to the verification. `placement` groups a list of servers into shards, and
//! `switchover` changes only which node of a shard is its primary. `redis` has the parts that concern only Redis
//! Cluster. See `docs/internals/planner.md` for the guarantees.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Goal, Limits, PlanBody, Resize, Resizes, Shard, ShardId, Slot, SlotTable, Statistics, Tolerance, plural,
};

use model::goal::TargetCounts;
use model::index::IndexedInput;
use model::scope;
use model::targets::Bands;

mod assemble;
mod error;
mod explain;
mod extra_waves;
mod failure_domain;
mod load;
mod min_cost_flow;
mod model;
mod placement;
mod ranges;
mod redis;
mod revert;
mod review;
mod schedule;
mod select;
mod slot_move;
mod switchover;
mod verify;

pub use assemble::{AssemblyError, AssemblyInput, assemble};
pub use error::{Adjustment, PlanError, Setting, SuggestedValue};
pub use explain::{SlotHistory, explain_shard, explain_slot};
pub use extra_waves::{with_leading_waves, with_removals, with_trailing_waves};
pub use model::resizes::find_resizes;
pub use placement::{PlacedShard, PlacementInput, Server, ShardRank, order_replica_moves, place};
pub use redis::facts::{Facts, ReplicaReads};
pub use redis::full_shards::find_full_shards;
pub use redis::preflight::{new_harms, obstacles, unacknowledged};
pub use redis::repair::{repair, with_repairs};
pub use revert::revert;
pub use review::standing::standing_warnings;
pub use review::{ReviewInput, checks};
pub use schedule::eta::{EtaInput, eta_seconds, expected_move_ms};
pub use schedule::step_time::estimate_steps_ms;
pub use select::OwnerHistory;
pub use switchover::{Refusal, Roles};
pub use verify::{check, check_repair, check_revert, check_scoped, check_slot_move};

/// The cluster state to plan from.
#[derive(Clone, Copy, Debug)]
pub struct Input<'a> {
    /// The current slot owners.
    pub table: &'a SlotTable,
    /// Every shard of the table, ascending by id, with its desired state.
    pub shards: &'a [Shard],
    /// Draining shards that are permanently down. All of their slots, even pinned ones, are reassigned without their
    /// keys.
    pub lost: &'a BTreeSet<ShardId>,
    /// Per-slot statistics, if available.
    pub statistics: Option<&'a Statistics>,
    /// Whether a shard gets all unserved slots of one source in one action, however low `slots_per_move` is. Only
    /// external movers gain from small assignments.
    pub assigns_at_once: bool,
}

/// Plans the slot moves that reach `goal` and groups them into waves (sets of actions that can run concurrently).
///
/// Goals based on slot counts use the minimum number of moves. [`Goal::BalanceLoad`] is heuristic and reports a lower
/// bound. Reassigning a lost shard's slot counts as a move; assigning an unassigned slot does not. Actions that reduce
/// the imbalance most come first, as far as the waves allow.
///
/// # Errors
/// Returns [`PlanError`] if the input or limits are invalid, required statistics are missing, or the goal is
/// infeasible.
pub fn plan(input: &Input<'_>, goal: Goal, limits: &Limits) -> Result<PlanBody, PlanError> {
    plan_with_history(input, goal, limits, &OwnerHistory::default())
}

/// Like [`plan`], but prefers to move slots back to their previous owners in `history`, as long as that needs no
/// extra move. It does so even if the table ends with more slot ranges. Load goals ignore `history`.
///
/// # Errors
/// As for [`plan`].
pub fn plan_with_history(
    input: &Input<'_>,
    goal: Goal,
    limits: &Limits,
    history: &OwnerHistory,
) -> Result<PlanBody, PlanError> {
    limits.validate().map_err(PlanError::Limits)?;
    let indexed = IndexedInput::new(input)?;
    if let Goal::BalanceLoad { metric, tolerance } = goal {
        return load::plan(&indexed, metric, tolerance, limits);
    }
    let preferred = TargetCounts::of(goal, &indexed)?;
    let mut body = select_moves(&indexed, &preferred, limits, history);
    if body.actions.is_empty() {
        let reason = empty_reason(goal, &indexed);
        let owner = |slot: Slot| usize::from(indexed.owners[slot.index()]);
        // Mention the pinned slots that keep draining shards from becoming empty. The reason for `DrainOnly` already
        // does.
        let kept = indexed.pinned.iter().filter(|slot| indexed.draining(owner(*slot))).count();
        body.no_plan_reason = Some(match kept {
            0 => reason,
            _ if goal == Goal::DrainOnly => reason,
            kept => format!("{reason}; draining shards keep {kept} pinned slots until these are unpinned"),
        });
    }
    Ok(body)
}

/// Plans the fewest moves that resize the shards in `scope`, empty the draining shards and bring every shard within its
/// bounds. Unassigned slots get an owner. Among such plans, the result is the most even.
///
/// `scope` comes from [`find_resizes`].
///
/// - `Growing`: the shard must reach its share. Other shards give up slots if too few are released.
/// - `Shrinking`: the shard releases the slots above its share.
/// - `Inheriting`: the shard is the first to take released slots, up to its share.
/// - `Replacing`: the shard takes the released slots, whatever its share is.
///
/// # Errors
/// As for [`plan`].
pub fn plan_scoped(
    input: &Input<'_>,
    scope: &Resizes,
    limits: &Limits,
    history: &OwnerHistory,
) -> Result<PlanBody, PlanError> {
    // Try the plan for exact balance first. It is free to round each share up or down, and uses that to return more
    // slots to their previous owners.
    let exact = plan_with_history(input, Goal::EXACT_BALANCE, limits, history)?;
    let indexed = IndexedInput::new(input)?;
    if scope::needs_every_move(&indexed, scope, &exact) {
        return Ok(exact);
    }
    let targets = scope::choose_counts(&indexed, scope);
    let preferred = TargetCounts { bands: Bands::fixed(&targets), targets, left_unassigned: 0 };
    let mut body = select_moves(&indexed, &preferred, limits, history);
    if body.actions.is_empty() {
        let imbalance = review::find_imbalance(&body).map(|finding| format!("; {finding}"));
        body.no_plan_reason = Some(format!("no slot has to move{}", imbalance.unwrap_or_default()));
    }
    Ok(body)
}

/// Returns those of `resizes` that still call for moves, for example after a rollout was interrupted. The kinds of
/// resize are explained at [`plan_scoped`].
///
/// A replacing or inheriting shard takes only released slots, so it has work left only while another shard is
/// `Shrinking`. The caller must therefore also list the draining shards as `Shrinking`.
///
/// # Errors
/// Returns [`PlanError`] if the input is invalid or the shards' bounds are infeasible.
pub fn find_unfinished(input: &Input<'_>, mut resizes: Resizes) -> Result<Resizes, PlanError> {
    let indexed = IndexedInput::new(input)?;
    // Keep a shard that has yet to reach its share. A replacing shard has no share to reach, so it stays unless it is
    // itself draining.
    resizes.retain(|id, resize| {
        let Some(shard) = input.table.index_of(id).map(usize::from) else { return false };
        match resize {
            Resize::Growing | Resize::Inheriting => indexed.counts[shard] < indexed.shares.floor(shard),
            Resize::Shrinking => indexed.counts[shard] > indexed.shares.ceil(shard),
            Resize::Replacing => !indexed.draining(shard),
        }
    });
    // `needs_release` is true for replacing and inheriting shards, which take only slots that others give up.
    let has_release = resizes.values().any(|resize| *resize == Resize::Shrinking);
    resizes.retain(|_, resize| has_release || !resize.needs_release());
    Ok(resizes)
}

/// Selects and schedules the moves that give each shard its count in `preferred`. May choose other counts within the
/// bands, if that takes no more moves and returns slots to their previous owners.
fn select_moves(
    indexed: &IndexedInput<'_>,
    preferred: &TargetCounts,
    limits: &Limits,
    history: &OwnerHistory,
) -> PlanBody {
    // `select::owners` returns `None` if no slot can go back to its previous owner.
    let mut adjusted = preferred.clone();
    if let Some(after) = select::owners(indexed, &mut adjusted, history) {
        return schedule::build_body(indexed, &adjusted, &after, limits);
    }
    let after = select::choose_owners(indexed, preferred);
    schedule::build_body(indexed, preferred, &after, limits)
}

/// Tells the user why a plan for `goal` has no actions.
fn empty_reason(goal: Goal, indexed: &IndexedInput<'_>) -> String {
    match goal {
        Goal::DrainOnly => {
            let pinned: u32 = schedule::draining_shards(indexed).map(|i| indexed.counts[i]).sum();
            match (schedule::draining_shards(indexed).count(), pinned) {
                (0, _) => "no shard is draining".to_owned(),
                (_, 0) => "the draining shards are already empty".to_owned(),
                (_, pinned) => format!("the draining shards own only {pinned} pinned slots, which stay"),
            }
        }
        Goal::Budget { max_moves } => {
            let exact = Bands::exact(&indexed.shares).lower_bound(&indexed.counts, indexed.unassigned).moves;
            match (exact, max_moves) {
                (0, _) => "every shard already owns its exact share".to_owned(),
                (moves, 0) => format!("max_moves is 0; {} would reach exact balance", plural(moves, "move")),
                (moves, most) => format!(
                    "the balance cannot be improved within max_moves {most}; {} would reach exact balance",
                    plural(moves, "move")
                ),
            }
        }
        Goal::Balance { tolerance } if tolerance > Tolerance(0) => {
            format!("every shard is already within {} % of its share", tolerance.percent())
        }
        Goal::Balance { .. } | Goal::BalanceLoad { .. } => "every shard already owns its exact share".to_owned(),
    }
}

#[cfg(test)]
mod tests;
