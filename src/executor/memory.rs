//! Keeps moves from making their targets evict keys. See `docs/decisions/0011-memory.md`.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ActionId, ActionState, Cause, CauseCode, FindingCode, Growth, Payload, PlanBody, Remedy, RolloutState, Route,
    ShardId, SlotCounts, SlotSet, SlotTable, TargetMemory, format_size,
};
use slotkeeper_driver::Direction;
use slotkeeper_driver::memory::{Effort, Measurement, Memory, MoveMemory, MoveSize, cautious_growth};
use slotkeeper_driver::nodes::NodesError;

use super::evictions;
use super::scheduler::{Step, route_of};
use super::shards::RolloutShards;
use crate::controller::PlanRecord;

/// A merged transfer is sized to take one part in this many of the free memory, which leaves room for concurrent ones.
const TRANSFER_DIVISOR: u64 = 6;
/// A block names a growth from this size on, because different settings then are its likely cause.
const NOTABLE_GROWTH: Growth = Growth { percent: 150 };

/// The memory that this leader has set aside for the moves in flight.
#[derive(Debug, Default)]
pub struct Reservations {
    moves: BTreeMap<ActionId, Reservation>,
    /// A target whose next move may fit only once its moves in flight have ended.
    crowded: Option<ShardId>,
    /// The size limit of the next merged transfer on each route whose target could fill up.
    transfer_slots: BTreeMap<Route, u64>,
}

#[derive(Debug, Default)]
struct Reservation {
    payload: Payload,
    measurement: Option<Measurement>,
    /// The target and the slots, if their growth is to be measured after the move.
    growth_check: Option<(ShardId, SlotSet)>,
}

/// Whether a target has room for a move.
enum Verdict {
    Fits(Reservation),
    /// The move may fit if it is not merged, and no other one is in flight.
    OnlyAlone,
    /// This step must be committed instead.
    Replace(Step),
}

impl Verdict {
    fn unrestricted() -> Self {
        Self::Fits(Reservation::default())
    }
}

impl Reservations {
    pub const fn new() -> Self {
        Self { moves: BTreeMap::new(), crowded: None, transfer_slots: BTreeMap::new() }
    }

    /// Returns the most slots that a merged transfer on `route` should have.
    pub fn transfer_slots_max(&self, route: &Route) -> u64 {
        self.transfer_slots.get(route).copied().unwrap_or(u64::MAX)
    }

    /// Returns what the driver needs for its own checks of action `id`.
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

    /// Reduces a step that begins actions to those for which the targets have room. Returns another step if the rollout
    /// must block or has a finding to commit first, and `None` if it must wait for the moves in flight.
    ///
    /// # Errors
    /// Fails if a server cannot be queried.
    pub async fn admit(&mut self, step: Step, shards: &RolloutShards<'_>) -> Result<Option<Step>, NodesError> {
        if shards.record.acks.contains(&FindingCode::Memory.into()) {
            *self = Self::new();
            return Ok(Some(step));
        }
        // An unreachable target delays only its own moves. The check is repeated before the rollout ends.
        if let Ok(Some(instead)) = evictions::check(shards).await {
            return Ok(Some(instead));
        }
        let mut running: Vec<ActionId> = shards.rollout.jobs().collect();
        if let Some(instead) = self.release_finished(&running, shards).await {
            return Ok(Some(instead));
        }
        let ids = match &step {
            Step::Begin(ids) => ids.as_slice(),
            Step::BeginMerged(ids) => {
                if let Ok(Verdict::Fits(reservation)) = self.check_room(ids, &running, shards).await {
                    self.moves.insert(ids[0], reservation);
                    return Ok(Some(step));
                }
                &ids[..1]
            }
            _ => return Ok(Some(step)),
        };
        let mut admitted = Vec::new();
        for &id in ids {
            let verdict = match self.check_room(&[id], &running, shards).await {
                // A rollback returns the slots of the shards that are up. The driver checks the memory of the others.
                Err(_) if shards.rollout.is_ending() => Verdict::unrestricted(),
                verdict => verdict?,
            };
            match verdict {
                Verdict::Fits(reservation) => self.moves.insert(id, reservation),
                _ if !admitted.is_empty() => break,
                Verdict::OnlyAlone => return Ok(None),
                Verdict::Replace(instead) => return Ok(Some(instead)),
            };
            running.push(id);
            admitted.push(id);
        }
        Ok(Some(Step::Begin(admitted)))
    }

    /// Drops the reservations of the moves that have ended. Returns a step if one of them shows a larger growth.
    async fn release_finished(&mut self, running: &[ActionId], shards: &RolloutShards<'_>) -> Option<Step> {
        while let Some(id) = self.moves.keys().copied().find(|id| !running.contains(id)) {
            let reservation = self.moves.remove(&id)?;
            let Some(((to, slots), before)) = reservation.growth_check.zip(reservation.measurement) else { continue };
            if !matches!(shards.rollout.state_of(id), Some(ActionState::Done | ActionState::Reverted)) {
                continue;
            }
            // After an error, the next move is measured instead.
            let Ok(Some(target)) = read_memory(shards, &to).await else { continue };
            let Ok(after) = shards.driver.measure_slots(&target.address, &slots, Effort::Thorough).await else {
                continue;
            };
            let known = shards.rollout.evidence.memory_of(&to);
            let growth = before.find_growth(&slots, &after);
            if growth > known.growth {
                return Some(Step::SetTargetMemory(to, TargetMemory { growth, ..known }));
            }
        }
        None
    }

    async fn check_room(
        &mut self,
        job: &[ActionId],
        running: &[ActionId],
        shards: &RolloutShards<'_>,
    ) -> Result<Verdict, NodesError> {
        let plan = &shards.record.plan;
        let is_reverting = shards.rollout.state == RolloutState::RollingBack;
        let find_route = |id: &ActionId| route_of(plan.body.action(*id)?, is_reverting);
        let Some(route) = find_route(&job[0]) else { return Ok(Verdict::unrestricted()) };
        let (from, to) = &route;
        let others: Vec<_> = running.iter().filter(|id| find_route(id).is_some_and(|other| other.1 == *to)).collect();
        if self.crowded.as_ref() == Some(to) && !others.is_empty() {
            return Ok(Verdict::OnlyAlone);
        }
        self.crowded = None;
        self.transfer_slots.remove(&route);
        let target = read_memory(shards, to).await?.filter(|target| target.facts.may_evict());
        let Some(target) = target else { return Ok(Verdict::unrestricted()) };
        let Some(source) = read_memory(shards, from).await? else { return Ok(Verdict::unrestricted()) };

        let known = shards.rollout.evidence.memory_of(to);
        let counts = count_slots(&plan.body, &shards.topology.table, job[0], is_reverting);
        let is_exempt = counts.is_some_and(|counts| source.facts.is_relieved_by(&target.facts, counts));
        // A target that the rollout itself has filled also looks like a full cache.
        let was_full = target.facts.is_full_cache() && !evictions::list_used_targets(shards).contains(to);
        if (is_exempt || was_full) && !known.is_full_cache {
            let memory = TargetMemory { is_full_cache: true, ..known };
            return Ok(Verdict::Replace(Step::SetTargetMemory(to.clone(), memory)));
        }
        if is_exempt {
            return Ok(Verdict::unrestricted());
        }

        let free_bytes = target.facts.free_bytes();
        let mut reserved = Payload::default();
        for id in &others {
            // The size of a move that a former leader began is unknown.
            let unknown = Payload { bytes: u64::MAX, largest_key_bytes: 0 };
            reserved = combine(reserved, self.moves.get(id).map_or(unknown, |reservation| reservation.payload));
        }
        let parts: Vec<_> = job
            .iter()
            .filter_map(|id| plan.body.action(*id))
            .map(|action| shards.rollout.active_part(action))
            .collect();
        let ranges = parts.iter().flat_map(|part| part.kind.ranges());
        let candidate = Candidate {
            slots: ranges.flat_map(|range| range.slots()).collect(),
            to,
            source,
            target,
            growth: known.growth,
            reserved,
            is_alone: job.len() == 1 && others.is_empty(),
        };
        // Nothing needs to be measured while each concurrent move could bring all data of its source.
        let size = MoveSize::all_of(&candidate.source.facts);
        let payload = size.cautious_payload(known.growth);
        if payload.bytes <= free_bytes / u64::from(plan.limits.moves_per_target) && candidate.is_ample(size) {
            return Ok(Verdict::Fits(Reservation { payload, ..Reservation::default() }));
        }
        let slot_bytes = candidate.source.facts.data_bytes / u64::from(shards.topology.table.count_of(from).max(1));
        let slots_max = free_bytes / TRANSFER_DIVISOR / cautious_growth(known.growth).apply(slot_bytes).max(1);
        self.transfer_slots.insert(route.clone(), slots_max);
        let verdict = Box::pin(candidate.judge(shards)).await?;
        if matches!(verdict, Verdict::OnlyAlone) && job.len() == 1 {
            self.crowded = Some(to.clone());
        }
        Ok(verdict)
    }
}

/// A move whose keys must be measured.
struct Candidate<'a> {
    slots: SlotSet,
    to: &'a ShardId,
    source: Memory,
    target: Memory,
    growth: Option<Growth>,
    /// What the moves in flight can bring to the target.
    reserved: Payload,
    /// Whether this is a single action, and the only move to the target. It then cannot become smaller.
    is_alone: bool,
}

impl Candidate<'_> {
    /// Measures as many keys as the decision needs.
    async fn judge(&self, shards: &RolloutShards<'_>) -> Result<Verdict, NodesError> {
        let quick = self.measure(shards, Effort::Quick).await?;
        if quick.has_no_keys(&self.slots) {
            return Ok(Verdict::unrestricted());
        }
        let size = quick.size_of(&self.slots, &self.source.facts);
        let payload = size.cautious_payload(self.growth);
        // Only a thorough measurement can be compared with the target afterwards.
        if self.growth.is_some() && self.is_ample(size) {
            return Ok(Verdict::Fits(Reservation { payload, measurement: Some(quick), growth_check: None }));
        }
        if !self.is_alone && !self.is_ample(size.without_large_keys()) {
            return Ok(Verdict::OnlyAlone);
        }

        let thorough = self.measure(shards, Effort::Thorough).await?;
        let size = thorough.size_of(&self.slots, &self.source.facts);
        let payload = size.cautious_payload(self.growth);
        let is_ample = self.is_ample(size);
        if !is_ample && !self.is_alone {
            return Ok(Verdict::OnlyAlone);
        }
        let needed_bytes = self.target.facts.needed_bytes_to_begin(size.payload(self.growth));
        if needed_bytes > self.target.facts.free_bytes() {
            return Ok(Verdict::Replace(Step::Block(self.describe_shortage(needed_bytes, shards).await)));
        }
        let mut reservation = Reservation { payload, measurement: Some(thorough), growth_check: None };
        if self.growth.is_none() || !is_ample {
            reservation.growth_check = Some((self.to.clone(), self.slots.clone()));
        }
        Ok(Verdict::Fits(reservation))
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
        let is_reverting = shards.rollout.state == RolloutState::RollingBack;
        Cause::new(CauseCode::TargetFull, clauses.join("; ")).with_remedy(Remedy::RaiseMaxmemory { is_reverting })
    }
}

fn combine(first: Payload, second: Payload) -> Payload {
    Payload {
        bytes: first.bytes.saturating_add(second.bytes),
        largest_key_bytes: first.largest_key_bytes.max(second.largest_key_bytes),
    }
}

/// Returns the sizes of the shards between which action `id` moves slots, if it is a move.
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

async fn read_memory(shards: &RolloutShards<'_>, id: &ShardId) -> Result<Option<Memory>, NodesError> {
    match shards.topology.shards.iter().find(|shard| shard.id == *id) {
        Some(shard) => shards.driver.read_memory(shard).await,
        None => Ok(None),
    }
}
