//! Reviews whether a plan reaches its goal, and whether it does so in the fewest moves.

use slotkeeper_core::domain::{Finding, Goal, PlanBody, ShardState};

use super::{ReviewInput, if_any};

/// Compares the number of slots that the plan moves with `bound`, below which no plan can reach the goal.
pub(super) fn minimal(review: &ReviewInput<'_>) -> Finding {
    let slots = review.body.summary.slots;
    let bound = review.body.summary.lower_bound;
    if review.reverts {
        Finding::Revert { slots }
    } else if let Some(load) = review.body.figures.load.as_ref().filter(|load| load.unreached.is_some()) {
        // The plan balances load, but misses its tolerance. A hot slot has too much load for any shard. If there are
        // such slots, `bound` counts only the moves needed to balance the others.
        Finding::ToleranceBound { slots, bound, has_hot_slots: !load.hot.is_empty() }
    } else if matches!(review.goal, Goal::BalanceLoad { .. }) && slots != bound {
        Finding::LoadBound { slots, bound }
    } else if slots > bound {
        Finding::NotMinimal { slots, bound }
    } else {
        Finding::Minimal { bound }
    }
}

/// Warns if the slot counts stay uneven, unless the goal allows that, as a tolerance or a balance by load does.
pub(super) fn find_uneven_counts(review: &ReviewInput<'_>) -> Option<Finding> {
    // A plan that moves no slot neither causes an imbalance nor promises to end one.
    if review.body.moved_slots().is_empty() {
        return None;
    }
    // A request without a goal is also recorded as `EXACT_BALANCE`. It moves only what it needs, so it can stay uneven.
    if review.goal == Goal::EXACT_BALANCE && !review.reverts {
        return find_imbalance(review.body);
    }
    // The largest distance of any shard from its share, which is negative if the shard has too few slots.
    let slots = review.body.summary.worst_after;
    let by_goal = matches!(review.goal, Goal::Balance { .. } | Goal::BalanceLoad { .. });
    let is_intended = by_goal && !review.reverts;
    (slots.abs() > 1 && !is_intended).then_some(Finding::Deviation { slots })
}

/// Finds the shard whose slot count after `body` is farthest from its share. Ignores deviations of one slot, and of up
/// to `ACCEPTED_PERCENT`.
pub(crate) fn find_imbalance(body: &PlanBody) -> Option<Finding> {
    /// `redis-cli --cluster rebalance` accepts this deviation by default.
    const ACCEPTED_PERCENT: u64 = 2;
    let deviations = body.shards.iter().filter_map(|shard| {
        let count = u64::from(shard.after);
        // `quota` is the shard's ideal fractional slot count. Measure from the nearer of the two integers around it.
        let share = count.clamp(shard.quota.floor(), shard.quota.ceil());
        let slots = count.abs_diff(share);
        (slots > 1 && slots * 100 > share * ACCEPTED_PERCENT).then_some((slots, count > share))
    });
    let (slots, is_above) = deviations.max()?;
    Some(Finding::ShareMissed { slots, is_above })
}

/// Warns if a plan that balances load misses its tolerance, with the planner's reason.
pub(super) fn find_missed_tolerance(review: &ReviewInput<'_>) -> Option<Finding> {
    review.body.figures.load.as_ref()?.unreached.clone().map(Finding::ToleranceNotReached)
}

/// Reports shards that a revert empties but does not remove.
pub(super) fn find_emptied_shards(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.reverts {
        return None;
    }
    let emptied = review.body.shards.iter().filter(|change| change.before > 0 && change.after == 0);
    if_any(emptied.map(|change| review.name_shard(&change.id)), Finding::Emptied)
}

/// Warns about draining shards that still own slots after the plan, because the slots are pinned or the number of moves
/// is limited.
pub(super) fn find_unfinished_drains(review: &ReviewInput<'_>) -> Vec<Finding> {
    // A plan that only removes nodes does not try to empty any shard.
    if review.body.is_removal() {
        return Vec::new();
    }
    let mut with_only_pins = Vec::new();
    let mut with_movable_slots = Vec::new();
    let mut slots = 0;
    for change in &review.body.shards {
        if change.state != ShardState::Draining || change.after == 0 {
            continue;
        }
        let pins: usize = change.bounds.pinned.iter().map(|range| range.count()).sum();
        if change.after as usize == pins {
            with_only_pins.push(review.name_shard(&change.id));
        } else {
            with_movable_slots.push(review.name_shard(&change.id));
            slots += change.after;
        }
    }
    let mut findings = Vec::from_iter(if_any(with_only_pins, Finding::OnlyPinsRemain));
    findings.extend(if_any(with_movable_slots, |shards| Finding::SlotsRemain { shards, slots }));
    findings
}
