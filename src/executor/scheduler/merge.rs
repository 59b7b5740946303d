//! Chooses the moves to merge into one atomic transfer.
//!
//! In an atomic migration, the source forks once per transfer. A plan has many small moves, so running each on its own
//! would be slow. Just before a move begins, the runner therefore tries to add the following moves on the same route:
//!
//! 1. `MergeCandidates::find` lists the moves that could join, within the limits on the number of slots.
//! 2. The caller measures the size of those slots on the source.
//! 3. `MergeCandidates::select` keeps as many moves as should take a few seconds at the speed of the previous transfer.

use std::collections::BTreeMap;
use std::time::Duration;

use slotkeeper_core::domain::{Action, ActionId, ActionKind, Plan, Rollout, Route, SlotSet};
use slotkeeper_driver::Transfer;

use super::{LocalProgress, slots_per_second};

/// The intended duration of a transfer. It is short because a rollout that must stop, for an overloaded server or at
/// the end of its permitted hours, first waits for the transfers in flight.
const TARGET_DURATION: Duration = Duration::from_secs(5);
/// The size limit that is derived from the measured throughput is never lower than this. A smaller transfer would spend
/// most of its time on fixed costs, such as the fork.
const BYTES_MIN: u64 = 16 << 20;
/// Maximum slots in a merged transfer. This equals the largest action that a plan may have, so merging never gives a
/// driver a larger job than a plan could.
const SLOTS_MAX: u64 = 1024;

/// Moves with the same source and target shard that may run as one transfer, in the order of execution.
#[derive(Debug)]
pub struct MergeCandidates<'a> {
    actions: Vec<&'a Action>,
    /// The most bytes that the transfer should have.
    budget_bytes: u64,
}

impl<'a> MergeCandidates<'a> {
    /// Finds the moves that can run in the same transfer as action `first`, which is about to begin. Returns `None` if
    /// there are fewer than two, so that `first` runs alone.
    ///
    /// The first move on a route always runs alone. If it was atomic and lost no keys, its size and duration are stored
    /// in `local.transfers`. This call takes that entry, and only another successful transfer stores a new one. After a
    /// failure, the next move therefore runs alone again.
    pub fn find(plan: &'a Plan, rollout: &Rollout, local: &mut LocalProgress, first: ActionId) -> Option<Self> {
        let reverting = rollout.is_rolling_back();
        let route = route_of(plan.body.action(first)?, reverting)?;
        let previous_transfer = local.transfers.remove(&route)?;
        // A fault affects all slots of a transfer at once, so a rollout that has lost data keeps its transfers small.
        if !rollout.data_loss.is_empty() {
            return None;
        }
        // The waves run one after another, and a rollback undoes them in reverse.
        let mut order: Vec<ActionId> = plan.body.waves.iter().flatten().copied().collect();
        if reverting {
            order.reverse();
        }
        let (_, target) = &route;
        // The number of slots is limited by the rate limit, and by the free memory of the target.
        let mut slots_left = local.rate_limiter.allowance(slots_per_second(&plan.limits, rollout)).min(SLOTS_MAX);
        slots_left = slots_left.min(local.reservations.transfer_slots_max(&route));
        let mut actions = Vec::new();
        // Go through the actions that have yet to begin, from `first` on. A deferred one is waiting for a retry.
        for id in order.into_iter().skip_while(|id| *id != first).filter(|id| rollout.is_queued(*id)) {
            let action = plan.body.action(id)?;
            let Some(action_route) = route_of(action, reverting) else { continue };
            if action_route != route {
                // A move off the target frees memory there, so later moves to the target must not overtake it.
                let (source, _) = &action_route;
                if source == target {
                    break;
                }
                continue;
            }
            let slots = action.kind.slots() as u64;
            // Later moves must not overtake one that cannot join the transfer.
            if slots > slots_left || local.deferred.contains_key(&id) {
                break;
            }
            slots_left -= slots;
            actions.push(action);
        }
        // With a limit on bytes per second, a transfer gets at most one second's worth.
        let budget_bytes =
            bytes_in_target_duration(&previous_transfer).min(plan.limits.bytes_per_second.unwrap_or(u64::MAX));
        (actions.len() > 1).then_some(Self { actions, budget_bytes })
    }

    /// Returns the slots whose sizes [`Self::select`] needs.
    pub fn slots(&self) -> SlotSet {
        self.actions.iter().flat_map(|action| action.kind.ranges()).flat_map(|range| range.slots()).collect()
    }

    /// Returns the longest prefix of the moves whose total size is known and exceeds neither `budget_bytes` nor
    /// `max_bytes`.
    ///
    /// `slot_bytes` has the measured size of each slot. `max_bytes` comes from the cluster's policy, which limits the
    /// size of a transfer and the memory use of its target.
    pub fn select(&self, slot_bytes: &BTreeMap<u16, u64>, max_bytes: u64) -> Vec<ActionId> {
        let mut bytes_left = self.budget_bytes.min(max_bytes);
        let mut selected = Vec::new();
        for action in &self.actions {
            for slot in action.kind.ranges().iter().flat_map(|range| range.slots()) {
                match slot_bytes.get(&slot.get()) {
                    Some(bytes) if *bytes <= bytes_left => bytes_left -= bytes,
                    _ => return selected,
                }
            }
            selected.push(action.id);
        }
        selected
    }
}

/// Returns the shards that a move's data leaves and enters, or `None` for other actions. `reverting` means that a
/// rollback is undoing the move, which swaps the two.
pub fn route_of(action: &Action, reverting: bool) -> Option<Route> {
    let ActionKind::MoveSlots { from, to, .. } = &action.kind else { return None };
    Some(if reverting { (to.clone(), from.clone()) } else { (from.clone(), to.clone()) })
}

/// Returns how many bytes would move in `TARGET_DURATION` at the speed of the previous transfer.
fn bytes_in_target_duration(previous: &Transfer) -> u64 {
    let bytes = u128::from(previous.bytes) * TARGET_DURATION.as_millis() / previous.duration.as_millis().max(1);
    u64::try_from(bytes).unwrap_or(u64::MAX).max(BYTES_MIN)
}
