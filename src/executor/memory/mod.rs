//! Keeps slot moves from making their targets evict keys. See `docs/decisions/0011-memory.md`.
//!
//! A Redis server at its `maxmemory` accepts moved keys without an error, and silently drops others. Each step that
//! begins moves therefore passes through `Reservations::admit`, which sets aside a part of the target's free memory for
//! each move until it has ended. A move that does not fit waits for the others. If it does not fit alone either, it
//! blocks the rollout.
//!
//! The reservations exist only in this leader's memory. What the checks learn about a target is committed as its
//! `TargetMemory`, and the scheduler proposes the same moves again afterwards.

mod room;
mod size;

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ActionId, ActionState, FindingCode, Payload, Route, ShardId, SlotSet, SlotTable, TargetMemory,
};
use slotkeeper_driver::Direction;
use slotkeeper_driver::memory::{Effort, Measurement, MoveMemory};
use slotkeeper_driver::nodes::NodesError;

use self::room::{count_slots, read_memory};
use super::evictions;
use super::scheduler::{RunnerStep, route_of};
use super::shards::RolloutShards;
use crate::controller::PlanRecord;

/// The memory that this leader has set aside for the moves in flight.
#[derive(Debug, Default)]
pub struct Reservations {
    /// The reservation of each move. A merged transfer has one, under the ID of its first move.
    moves: BTreeMap<ActionId, Reservation>,
    /// The target on which the last checked move did not fit beside the moves in flight. Remembering it avoids
    /// measuring the same keys again each time the scheduler proposes that move.
    target_without_room: Option<ShardId>,
    /// The most slots that the next merged transfer may have, for each pair of source and target whose target could
    /// fill up.
    transfer_slots: BTreeMap<Route, u64>,
}

/// The memory that is set aside for one move.
#[derive(Debug, Default)]
struct Reservation {
    /// A cautious estimate of what the move brings to the target.
    payload: Payload,
    /// The size of the keys on the source, if they were measured.
    measurement: Option<Measurement>,
    /// The target and the slots, if their growth is to be measured after the move.
    growth_check: Option<(ShardId, SlotSet)>,
}

/// Whether a target has room for a move.
enum Room {
    /// The move may begin, with this reservation.
    Fits(Reservation),
    /// The move may fit if it is not merged, and no other one is in flight.
    OnlyAlone,
    /// The move must not begin yet. This step, which blocks the rollout or records a fact about the target, must be
    /// committed instead.
    CommitInstead(RunnerStep),
}

impl Room {
    /// The move needs no reservation, for example because its target cannot evict keys.
    fn unrestricted() -> Self {
        Self::Fits(Reservation::default())
    }
}

impl Reservations {
    pub const fn new() -> Self {
        Self { moves: BTreeMap::new(), target_without_room: None, transfer_slots: BTreeMap::new() }
    }

    /// Checks a step that the scheduler has proposed, and returns the step to commit. That is one of these:
    ///
    /// - The same step, reduced to the moves for which the targets have room. Other kinds of step pass unchanged.
    /// - A step that blocks the rollout, or that records a fact about a target.
    /// - `None`, if the moves must wait for those in flight.
    ///
    /// # Errors
    /// Fails if a server cannot be queried.
    pub async fn admit(
        &mut self,
        step: RunnerStep,
        shards: &RolloutShards<'_>,
    ) -> Result<Option<RunnerStep>, NodesError> {
        let accepts_evictions = shards.record.acks.contains(&FindingCode::Memory.into());
        if accepts_evictions {
            *self = Self::new();
            return Ok(Some(step));
        }
        // If a target has already evicted keys, record that and block the rollout. An error is ignored here, so that an
        // unreachable target delays only its own moves. The runner repeats this check before the rollout ends.
        if let Ok(Some(instead)) = evictions::check(shards).await {
            return Ok(Some(instead));
        }
        // `jobs` lists the actions in flight, with one ID for each merged transfer.
        let running: Vec<ActionId> = shards.rollout.jobs().collect();
        if let Some(instead) = self.release_finished(&running, shards).await {
            return Ok(Some(instead));
        }
        match &step {
            RunnerStep::Begin(ids) => self.admit_each(ids, running, shards).await,
            RunnerStep::BeginMerged(ids) => {
                let first = ids[0];
                if let Ok(Room::Fits(reservation)) = self.check_room(ids, &running, shards).await {
                    self.moves.insert(first, reservation);
                    return Ok(Some(step));
                }
                // The merged transfer is too large or cannot be checked, so try its first move alone.
                self.admit_each(&[first], running, shards).await
            }
            _ => Ok(Some(step)),
        }
    }

    /// Reserves memory for one action after the other, until one does not fit. Returns the same as `admit`.
    async fn admit_each(
        &mut self,
        ids: &[ActionId],
        mut running: Vec<ActionId>,
        shards: &RolloutShards<'_>,
    ) -> Result<Option<RunnerStep>, NodesError> {
        let mut admitted = Vec::new();
        for &id in ids {
            let room = match self.check_room(&[id], &running, shards).await {
                // A server is unreachable during a rollback. Failing here would also hold up the moves between the
                // shards that are up. The move is admitted instead, and the driver checks its memory once it can.
                Err(_) if shards.rollout.is_ending() => Room::unrestricted(),
                room => room?,
            };
            let reservation = match room {
                Room::Fits(reservation) => reservation,
                // Begin the moves that fit. This one is checked again in the next step.
                Room::OnlyAlone | Room::CommitInstead(_) if !admitted.is_empty() => break,
                Room::OnlyAlone => return Ok(None),
                Room::CommitInstead(instead) => return Ok(Some(instead)),
            };
            self.moves.insert(id, reservation);
            running.push(id);
            admitted.push(id);
        }
        Ok(Some(RunnerStep::Begin(admitted)))
    }

    /// Drops the reservations of the moves that have ended.
    ///
    /// Returns early with the step that records a target's growth, if a move shows a larger one than is recorded. The
    /// next call of `admit` then releases the remaining reservations.
    async fn release_finished(&mut self, running: &[ActionId], shards: &RolloutShards<'_>) -> Option<RunnerStep> {
        while let Some(id) = self.moves.keys().copied().find(|id| !running.contains(id)) {
            let reservation = self.moves.remove(&id)?;
            if let Some(step) = measure_growth(id, reservation, shards).await {
                return Some(step);
            }
        }
        None
    }

    /// Returns the most slots that a merged transfer on `route` should have.
    pub fn transfer_slots_max(&self, route: &Route) -> u64 {
        self.transfer_slots.get(route).copied().unwrap_or(u64::MAX)
    }

    /// Returns what the driver needs for its own checks of action `id`. The driver checks the target's memory again
    /// before it sends keys, because a move can be interrupted for hours. The result is empty if `id` is no move.
    pub fn describe_move(
        &self,
        record: &PlanRecord,
        table: &SlotTable,
        id: ActionId,
        direction: Direction,
    ) -> MoveMemory {
        let is_reverting = direction == Direction::Back;
        let route = record.plan.body.action(id).and_then(|action| route_of(action, is_reverting));
        let (Some((_, to)), Some(rollout)) = (route, &record.rollout) else { return MoveMemory::default() };
        MoveMemory {
            slot_counts: count_slots(&record.plan.body, table, id, is_reverting),
            growth: rollout.evidence.memory_of(&to).growth,
            measurement: self.moves.get(&id).and_then(|reservation| reservation.measurement.clone()),
        }
    }
}

/// Measures the *growth* of the ended move `id`, if its reservation asks for that. The growth is the size of the keys
/// on the target, relative to their size on the source. Returns the step that records it, if it is the largest so far.
async fn measure_growth(id: ActionId, reservation: Reservation, shards: &RolloutShards<'_>) -> Option<RunnerStep> {
    let (to, slots) = reservation.growth_check?;
    let on_source = reservation.measurement?;
    // After a failure or an early stop, the target has only some of the keys, so the sizes are not comparable.
    if !matches!(shards.rollout.state_of(id), Some(ActionState::Done | ActionState::Reverted)) {
        return None;
    }
    // After an error, the next move is measured instead.
    let target = read_memory(shards, &to).await.ok().flatten()?;
    let on_target = shards.driver.measure_slots(&target.address, &slots, Effort::Thorough).await.ok()?;
    let recorded = shards.rollout.evidence.memory_of(&to);
    let growth = on_source.find_growth(&slots, &on_target);
    // Both values are `None` if they are unknown, and `None` is less than any growth.
    if growth > recorded.growth {
        return Some(RunnerStep::SetTargetMemory(to, TargetMemory { growth, ..recorded }));
    }
    None
}
