//! Keeps slot moves from making their targets evict keys. See `docs/decisions/0011-memory.md`.
//!
//! A Redis server at its `maxmemory` accepts moved keys without an error, and silently drops others. Each step that
//! begins moves therefore passes through `Reservations::admit`, which sets aside a part of the target's free memory for
//! each move until it has ended. A move that does not fit waits for the others. If it does not fit alone either, it
//! blocks the rollout.
//!
//! The same keys can take more memory on the target, for example because of other encoding settings. The ratio of their
//! size on the target to their size on the source is the *growth*, which is measured after a move.
//!
//! The reservations exist only in this leader's memory. What the checks learn about a target is committed as its
//! `TargetMemory`, and the scheduler proposes the same moves again afterwards.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ActionId, ActionState, Cause, CauseCode, FindingCode, Growth, Payload, PlanBody, Remedy, Route, ShardId,
    SlotCounts, SlotSet, SlotTable, TargetMemory, format_size,
};
use slotkeeper_driver::Direction;
use slotkeeper_driver::memory::{Effort, Measurement, Memory, MoveMemory, MoveSize, cautious_growth};
use slotkeeper_driver::nodes::NodesError;

use super::evictions;
use super::scheduler::{RunnerStep, route_of};
use super::shards::RolloutShards;
use crate::controller::PlanRecord;

/// A merged transfer is sized to take one part in this many of the free memory, which leaves room for concurrent ones.
const TRANSFER_DIVISOR: u64 = 6;

/// The message of a block mentions the growth if it is at least this large. The servers then probably have different
/// settings.
const NOTABLE_GROWTH: Growth = Growth { percent: 150 };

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

/// Measures the growth of the ended move `id`, if its reservation asks for that. Returns the step that records it, if
/// it is the largest so far.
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

impl Reservations {
    /// Decides whether the target has room for `job`. The cases that depend on the size of the move are left to
    /// `Candidate`. `running` lists the actions that are in flight or were just admitted.
    ///
    /// Clients keep a full cache close to its `maxmemory`, so its free memory means nothing.
    ///
    /// A move *relieves* a full cache if its source is one, and the plan gives the target at least as
    /// much `maxmemory` per slot. Such a move causes no evictions that would not happen anyway, so it needs no room.
    /// Any other move must fit, even if its target is a full cache.
    async fn check_room(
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
async fn read_memory(shards: &RolloutShards<'_>, id: &ShardId) -> Result<Option<Memory>, NodesError> {
    match shards.topology.shards.iter().find(|shard| shard.id == *id) {
        Some(shard) => shards.driver.read_memory(shard).await,
        None => Ok(None),
    }
}

/// Returns the slot counts of the shards between which action `id` moves slots, if it is a move.
///
/// The counts serve to compare the memory per slot on both shards. `before` and `after` are a shard's counts before and
/// after the plan. A rollback starts from the present counts, and ends at `before`.
fn count_slots(body: &PlanBody, table: &SlotTable, id: ActionId, is_reverting: bool) -> Option<SlotCounts> {
    let (from, to) = route_of(body.action(id)?, is_reverting)?;
    let find_change = |id: &ShardId| body.shards.iter().find(|change| change.id == *id);
    let source_now = table.count_of(&from);
    Some(if is_reverting {
        SlotCounts { source_before: source_now, source_now, target_after: find_change(&to)?.before }
    } else {
        SlotCounts { source_before: find_change(&from)?.before, source_now, target_after: find_change(&to)?.after }
    })
}

/// Returns the slots that the actions `ids` have yet to move: those of their active parts.
fn list_remaining_slots(ids: &[ActionId], shards: &RolloutShards<'_>) -> SlotSet {
    let mut slots = SlotSet::new();
    for action in ids.iter().filter_map(|id| shards.record.plan.body.action(*id)) {
        for range in shards.rollout.active_part(action).kind.ranges() {
            slots.insert_range(*range);
        }
    }
    slots
}

/// A move that is about to begin, and whose target could evict keys.
///
/// Its size is estimated, and compared with the target's free memory. Suppose that it has 100 MB of keys, and that the
/// growth is 120%:
///
/// - Its *payload* is 120 MB. A move that runs alone needs only that much room, plus some overhead.
/// - Its *cautious* payload assumes three times the growth, which gives 360 MB. While the growth is unknown, it is
///   1,600 MB. Memory is *ample* if this fits. Only then may moves run concurrently, or be merged into one transfer.
///
/// Measuring keys loads the source. Three estimates are therefore tried one after another, until one shows ample
/// memory: all data of the source, a quick sample of the moved keys, and a thorough measurement.
struct Candidate<'a> {
    /// The slots that the move has yet to bring to the shard `to`.
    pub slots: SlotSet,
    pub to: &'a ShardId,
    /// The address and the `INFO` memory figures of the source's primary. `target` has those of the target's primary.
    pub source: Memory,
    pub target: Memory,
    /// The largest growth that was measured on this target, if any was.
    pub growth: Option<Growth>,
    /// What the moves in flight can bring to the target.
    pub reserved: Payload,
    /// Whether this is a single action, and the only move to the target. It then cannot become smaller.
    pub is_alone: bool,
}

impl Candidate<'_> {
    /// Returns a reservation without measuring any key, if memory is ample even for all data of the source.
    ///
    /// That estimate is far too large, and would leave no room for other moves. It is therefore used only if it takes
    /// no more than one move's share of the free memory, of which there are `moves_per_target`.
    pub fn reserve_unmeasured(&self, moves_per_target: u32) -> Option<Reservation> {
        let size = MoveSize::all_of(&self.source.facts);
        let payload = size.cautious_payload(self.growth);
        let share_bytes = self.target.facts.free_bytes() / u64::from(moves_per_target);
        if payload.bytes <= share_bytes && self.is_ample(size) {
            return Some(Reservation { payload, ..Reservation::default() });
        }
        None
    }

    /// Decides from a quick sample of the keys if that is enough, and from a thorough measurement otherwise.
    pub async fn check_by_measuring(&self, shards: &RolloutShards<'_>) -> Result<Room, NodesError> {
        let quick = self.measure(shards, Effort::Quick).await?;
        if let Some(room) = self.decide_from_sample(quick) {
            return Ok(room);
        }
        let thorough = self.measure(shards, Effort::Thorough).await?;
        Ok(self.decide_from_measurement(thorough, shards).await)
    }

    /// Returns `None` if only a thorough measurement can tell.
    fn decide_from_sample(&self, quick: Measurement) -> Option<Room> {
        if quick.has_no_keys(&self.slots) {
            return Some(Room::unrestricted());
        }
        let size = quick.size_of(&self.slots, &self.source.facts);
        let payload = size.cautious_payload(self.growth);
        // While the growth is unknown, this move must show it. Only a thorough measurement can be compared with the
        // target afterwards.
        let is_growth_known = self.growth.is_some();
        if is_growth_known && self.is_ample(size) {
            return Some(Room::Fits(Reservation { payload, measurement: Some(quick), growth_check: None }));
        }
        // A sample can miss a rare large key, so `size` counts all data of the source that the sample does not explain
        // as one more key. Without that key, it is the least that a thorough measurement is likely to find.
        if !self.is_alone && !self.is_ample(size.without_large_keys()) {
            return Some(Room::OnlyAlone);
        }
        None
    }

    /// The move fits if memory is ample. If it is not, the move must run alone, and then fits if there is room at the
    /// measured growth. Otherwise it blocks the rollout.
    async fn decide_from_measurement(&self, thorough: Measurement, shards: &RolloutShards<'_>) -> Room {
        let size = thorough.size_of(&self.slots, &self.source.facts);
        let payload = size.cautious_payload(self.growth);
        let is_ample = self.is_ample(size);
        if !is_ample && !self.is_alone {
            return Room::OnlyAlone;
        }
        // This is the last resort, so it uses the measured growth without a safety factor. `needed_bytes_to_begin` adds
        // the overhead of a migration: copies of the largest key, the replication backlog and a margin.
        let needed_bytes = self.target.facts.needed_bytes_to_begin(size.payload(self.growth));
        if needed_bytes > self.target.facts.free_bytes() {
            return Room::CommitInstead(RunnerStep::Block(self.describe_shortage(needed_bytes, shards).await));
        }
        let mut reservation = Reservation { payload, measurement: Some(thorough), growth_check: None };
        // Measure the growth after this move if it is unknown, or if memory is so short that it matters.
        if self.growth.is_none() || !is_ample {
            reservation.growth_check = Some((self.to.clone(), self.slots.clone()));
        }
        Room::Fits(reservation)
    }

    async fn measure(&self, shards: &RolloutShards<'_>, effort: Effort) -> Result<Measurement, NodesError> {
        let sample = shards.driver.measure_slots(&self.source.address, &self.slots, effort).await?;
        Ok(Measurement::new(sample, effort))
    }

    /// Returns whether this move and those in flight fit even if their keys grow much more than measured.
    fn is_ample(&self, size: MoveSize) -> bool {
        let payload = combine(self.reserved, size.cautious_payload(self.growth));
        self.target.facts.needed_bytes_to_begin(payload) <= self.target.facts.free_bytes()
    }

    /// Returns the message and the remedy with which a move that does not fit blocks the rollout.
    async fn describe_shortage(&self, needed_bytes: u64, shards: &RolloutShards<'_>) -> Cause {
        let mut clauses = vec![format!(
            "{} could evict keys: it has {} left below its maxmemory, and the next move needs up to {}",
            self.target.address,
            format_size(self.target.facts.free_bytes()),
            format_size(needed_bytes)
        )];
        if let Some(Growth { percent }) = self.growth.filter(|growth| *growth >= NOTABLE_GROWTH) {
            clauses.push(format!("moved keys take up to {percent}% of their former memory there"));
        }
        if let Some(evictions) = evictions::describe(shards).await {
            clauses.push(evictions.message);
        }
        let is_reverting = shards.rollout.is_rolling_back();
        Cause::new(CauseCode::TargetFull, clauses.join("; ")).with_remedy(Remedy::RaiseMaxmemory { is_reverting })
    }

    /// Returns how many slots of average size a merged transfer may have. The source owns `source_slots` slots.
    pub fn transfer_slots_max(&self, source_slots: u64) -> u64 {
        let slot_bytes = self.source.facts.data_bytes / source_slots.max(1);
        let grown_slot_bytes = cautious_growth(self.growth).apply(slot_bytes).max(1);
        self.target.facts.free_bytes() / TRANSFER_DIVISOR / grown_slot_bytes
    }
}

/// Returns the payload of two moves to the same target.
fn combine(first: Payload, second: Payload) -> Payload {
    Payload {
        bytes: first.bytes.saturating_add(second.bytes),
        largest_key_bytes: first.largest_key_bytes.max(second.largest_key_bytes),
    }
}
