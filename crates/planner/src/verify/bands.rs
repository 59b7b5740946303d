//! Recomputes each shard's band of slot counts.
//!
//! The verifier checks that each shard ends in its band, and that the plan needs no more moves for that than the lower
//! bound. `Replay` has the slot counts before and after the plan's actions.

use std::ops::RangeInclusive;

use slotkeeper_core::domain::{Goal, ShardState, Slot};

use super::share::Share;
use super::{Input, Replay, Violations, share};

/// The requirements that a goal places on a plan.
pub(super) struct Expected {
    /// Each shard's allowed slot count after the plan.
    pub bands: Vec<RangeInclusive<u32>>,
    /// Whether the plan must assign all unassigned slots.
    pub assigns_all: bool,
    /// True for a plan that balances by load or undoes an earlier plan. It moves specific slots, so its minimum number
    /// of moves cannot be derived from the shards' slot counts.
    pub moves_chosen_slots: bool,
}

impl Expected {
    pub fn of(goal: Goal, input: &Input<'_>, replay: &Replay, shares: &[Share], violations: &mut Violations) -> Self {
        match goal {
            Goal::Balance { tolerance } => Self::near_shares(shares, tolerance.0),
            // Exact balance is out of reach, so accept any counts here. The `budget` module checks that they are the
            // best.
            Goal::Budget { max_moves } if max_moves < exact_balance_bound(replay, shares) => {
                Self { assigns_all: true, ..Self::counts(replay) }
            }
            // The budget of `max_moves` is enough for exact balance.
            Goal::Budget { .. } => Self::near_shares(shares, 0),
            Goal::DrainOnly => Self::drain(input, replay, violations),
            // For a load goal, check only each shard's slot count limits here. The `load` module checks the loads.
            Goal::BalanceLoad { .. } => Self {
                bands: shares.iter().map(|share| share.bounds.clone()).collect(),
                assigns_all: true,
                moves_chosen_slots: true,
            },
        }
    }

    fn near_shares(shares: &[Share], tolerance_ppm: u32) -> Self {
        let bands = shares.iter().map(|share| within(share, tolerance_ppm)).collect();
        Self { bands, assigns_all: true, moves_chosen_slots: false }
    }

    /// Returns requirements that accept whatever slot counts the plan reaches, but do not let it assign unassigned
    /// slots.
    pub fn counts(replay: &Replay) -> Self {
        Self {
            bands: replay.count_after.iter().map(|&count| count..=count).collect(),
            assigns_all: false,
            moves_chosen_slots: false,
        }
    }

    /// Returns the requirements for a drain-only plan. Draining shards keep only pinned slots. Their other slots go to
    /// the shards with the fewest slots per unit of weight. Shards below `min_slots` are filled first, if there are
    /// enough slots for all of them to reach it.
    fn drain(input: &Input<'_>, replay: &Replay, violations: &mut Violations) -> Self {
        // The shares are those of the assigned slots only, because a drain leaves the unassigned slots alone.
        let owned = replay.count_before.iter().sum();
        let mut wanted = list_drain_constraints(input, replay, true);
        let needed_for_minimums: u32 = wanted.iter().map(|(_, bounds)| *bounds.start()).sum();
        if needed_for_minimums > owned {
            wanted = list_drain_constraints(input, replay, false);
        }
        let bands = match share::solve(wanted, owned) {
            Ok(shares) => shares.iter().map(|share| within(share, 0)).collect(),
            Err(reason) => {
                violations.add(reason);
                Self::counts(replay).bands
            }
        };
        Self { bands, assigns_all: false, moves_chosen_slots: false }
    }
}

/// Returns each shard's weight and allowed slot counts in a plan in which only draining shards give slots.
fn list_drain_constraints(input: &Input<'_>, replay: &Replay, with_min_slots: bool) -> Vec<(u32, RangeInclusive<u32>)> {
    let mut constraints = Vec::new();
    for (shard, &count) in input.shards.iter().zip(&replay.count_before) {
        if shard.state == ShardState::Draining {
            // A pinned slot must stay on its shard, unless that shard is lost.
            let stays = |slot: &Slot| input.table.owner(*slot) == Some(&shard.id) && !input.lost.contains(&shard.id);
            let pins = shard.pinned.iter().filter(stays).count();
            let pins = u32::try_from(pins).expect("a shard has at most 16384 pinned slots");
            constraints.push((0, pins..=pins));
        } else if shard.weight.get() == 0 {
            constraints.push((0, count..=count));
        } else {
            let least = if with_min_slots { shard.min_slots.map_or(0, u32::from) } else { 0 };
            let most = shard.max_slots.map_or(u32::MAX, u32::from).min(16384);
            constraints.push((shard.weight.get(), least.max(count)..=most.max(count)));
        }
    }
    constraints
}

/// Returns the minimum number of moves for exact balance. The shards above their shares must give `above` slots, and
/// those below must get `below`. One move serves both, so the larger number counts. Unassigned slots fill a deficit
/// without a move.
pub(super) fn exact_balance_bound(replay: &Replay, shares: &[Share]) -> u32 {
    let pairs = || shares.iter().zip(&replay.count_before);
    let above: u32 = pairs().map(|(share, count)| count.saturating_sub(share.ceil())).sum();
    let below: u32 = pairs().map(|(share, count)| share.floor().saturating_sub(*count)).sum();
    let owned: u32 = replay.count_before.iter().sum();
    above.max(below.saturating_sub(16384 - owned))
}

/// Returns the slot counts within `ppm` parts per million of the shard's ideal count, clamped to its slot count limits.
/// Rounding the ideal count up or down is always allowed.
fn within(share: &Share, ppm: u32) -> RangeInclusive<u32> {
    let million = 1_000_000;
    let ppm = i128::from(ppm);
    let scaled = share.den * million;
    // Negating before and after `div_euclid` rounds up instead of down.
    let lowest = -(-share.num * (million - ppm)).div_euclid(scaled);
    let highest = (share.num * (million + ppm)).div_euclid(scaled);
    let slots = |count: i128| u32::try_from(count).expect("a slot limit is at most twice the total slot count");
    let lo = slots(lowest).min(share.floor());
    let hi = slots(highest).max(share.ceil());
    lo.max(*share.bounds.start())..=hi.min(*share.bounds.end())
}
