//! Decides whether the target of a move has room for it. This file has the cases that do not depend on the size of the
//! move, and `size` has the others.
//!
//! A *full cache* is a server that has evicted keys and is still close to its `maxmemory`. Clients keep it full, so its
//! free memory means nothing. A move *relieves* a full cache if its source is one, and the plan gives the target at
//! least as much `maxmemory` per slot. Such a move causes no evictions that would not happen anyway, so it needs no
//! room. Any other move must fit, even if its target is a full cache.

use slotkeeper_core::domain::{ActionId, Payload, PlanBody, ShardId, SlotCounts, SlotSet, SlotTable, TargetMemory};
use slotkeeper_driver::memory::Memory;
use slotkeeper_driver::nodes::NodesError;

use super::size::{Candidate, combine};
use super::{Reservations, Room};
use crate::executor::evictions;
use crate::executor::scheduler::{RunnerStep, route_of};
use crate::executor::shards::RolloutShards;

impl Reservations {
    /// Decides whether the target has room for `job`, which is one action or several that are merged into one transfer.
    /// `running` lists the actions that are in flight or were just admitted.
    pub(super) async fn check_room(
        &mut self,
        job: &[ActionId],
        running: &[ActionId],
        shards: &RolloutShards<'_>,
    ) -> Result<Room, NodesError> {
        let plan = &shards.record.plan;
        let is_reverting = shards.rollout.is_rolling_back();
        let find_route = |id: ActionId| route_of(plan.body.action(id)?, is_reverting);
        // Only a move has a route. Other actions need no room.
        let Some(route) = find_route(job[0]) else { return Ok(Room::unrestricted()) };
        let (from, to) = &route;
        let mut moves_to_target = running.to_vec();
        moves_to_target.retain(|id| find_route(*id).is_some_and(|(_, target)| target == *to));
        // An earlier check has found no room beside the other moves. Do not measure again until they have ended.
        if self.target_without_room.as_ref() == Some(to) && !moves_to_target.is_empty() {
            return Ok(Room::OnlyAlone);
        }
        self.target_without_room = None;
        // The limit on merged transfers is set again below if the target could still fill up.
        self.transfer_slots.remove(&route);

        // A target cannot evict if it has no `maxmemory`, or has the policy `noeviction`. If either server does not
        // report its memory, there is nothing to check.
        let target = read_memory(shards, to).await?.filter(|target| target.facts.may_evict());
        let Some(target) = target else { return Ok(Room::unrestricted()) };
        let Some(source) = read_memory(shards, from).await? else { return Ok(Room::unrestricted()) };

        let recorded = shards.rollout.evidence.memory_of(to);
        let counts = count_slots(&plan.body, &shards.topology.table, job[0], is_reverting);
        let relieves_full_cache = counts.is_some_and(|counts| source.facts.is_relieved_by(&target.facts, counts));
        // This can only be judged before the target's first move has begun, because a target that the rollout itself
        // has filled looks the same.
        let target_was_full_cache = target.facts.is_full_cache() && !evictions::list_used_targets(shards).contains(to);
        let expects_evictions = relieves_full_cache || target_was_full_cache;
        if expects_evictions && !recorded.is_full_cache {
            // Commit this first, so that the target's evictions do not block the rollout.
            let memory = TargetMemory { is_full_cache: true, ..recorded };
            return Ok(Room::CommitInstead(RunnerStep::SetTargetMemory(to.clone(), memory)));
        }
        if relieves_full_cache {
            return Ok(Room::unrestricted());
        }

        let is_merged = job.len() > 1;
        let candidate = Candidate {
            slots: list_remaining_slots(job, shards),
            to,
            source,
            target,
            growth: recorded.growth,
            reserved: self.sum_reserved(&moves_to_target),
            is_alone: !is_merged && moves_to_target.is_empty(),
        };
        if let Some(reservation) = candidate.reserve_unmeasured(plan.limits.moves_per_target) {
            return Ok(Room::Fits(reservation));
        }
        // The target could fill up, so keep the next merged transfer on this route small.
        let slots_max = candidate.transfer_slots_max(shards.topology.table.count_of(from).into());
        self.transfer_slots.insert(route.clone(), slots_max);
        let room = Box::pin(candidate.check_by_measuring(shards)).await?;
        // Remember only a single move that does not fit. After a merged transfer, `admit` tries its first move next.
        if matches!(room, Room::OnlyAlone) && !is_merged {
            self.target_without_room = Some(to.clone());
        }
        Ok(room)
    }

    /// Returns what the moves `ids` can bring to their target together.
    fn sum_reserved(&self, ids: &[ActionId]) -> Payload {
        // A move that a former leader began has no reservation, so it could have any size.
        let unknown = Payload { bytes: u64::MAX, largest_key_bytes: 0 };
        let mut reserved = Payload::default();
        for id in ids {
            reserved = combine(reserved, self.moves.get(id).map_or(unknown, |reservation| reservation.payload));
        }
        reserved
    }
}

/// Reads the memory of the shard's primary. Returns `None` if the shard is gone, or its server does not report it.
pub(super) async fn read_memory(shards: &RolloutShards<'_>, id: &ShardId) -> Result<Option<Memory>, NodesError> {
    match shards.topology.shards.iter().find(|shard| shard.id == *id) {
        Some(shard) => shards.driver.read_memory(shard).await,
        None => Ok(None),
    }
}

/// Returns the slot counts of the shards between which action `id` moves slots, if it is a move.
///
/// The counts serve to compare the memory per slot on both shards. `before` and `after` are a shard's counts before and
/// after the plan. A rollback starts from the present counts, and ends at `before`.
pub(super) fn count_slots(body: &PlanBody, table: &SlotTable, id: ActionId, is_reverting: bool) -> Option<SlotCounts> {
    let (from, to) = route_of(body.action(id)?, is_reverting)?;
    let find_change = |id: &ShardId| body.shards.iter().find(|change| change.id == *id);
    let source_now = table.count_of(&from);
    Some(if is_reverting {
        SlotCounts { source_before: source_now, source_now, target_after: find_change(&to)?.before }
    } else {
        SlotCounts { source_before: find_change(&from)?.before, source_now, target_after: find_change(&to)?.after }
    })
}

/// Returns the slots that the actions `ids` have yet to move. The *active part* of a move leaves out the slots that it
/// has moved before an early stop.
fn list_remaining_slots(ids: &[ActionId], shards: &RolloutShards<'_>) -> SlotSet {
    let mut slots = SlotSet::new();
    for action in ids.iter().filter_map(|id| shards.record.plan.body.action(*id)) {
        for range in shards.rollout.active_part(action).kind.ranges() {
            slots.insert_range(*range);
        }
    }
    slots
}
