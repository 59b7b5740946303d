//! Estimates the size of a move, and compares it with the free memory of its target.
//!
//! The same keys can take more memory on the target, for example because of other encoding settings. The ratio is the
//! *growth*, which is measured after a move. Suppose that a move has 100 MB of keys, and that the growth is 120%:
//!
//! - Its *payload* is 120 MB. A move that runs alone needs only that much room, plus some overhead.
//! - Its *cautious* payload assumes three times the growth, which gives 360 MB. While the growth is unknown, it is
//!   1,600 MB. Memory is *ample* if this fits. Only then may moves run concurrently, or be merged into one transfer.
//!
//! Measuring keys loads the source. Three estimates are therefore tried in turn, until one shows ample memory: all data
//! of the source, a quick sample of the moved keys, and a thorough measurement.

use slotkeeper_core::domain::{Cause, CauseCode, Growth, Payload, Remedy, ShardId, SlotSet, format_size};
use slotkeeper_driver::memory::{Effort, Measurement, Memory, MoveSize, cautious_growth};
use slotkeeper_driver::nodes::NodesError;

use super::{Reservation, Room};
use crate::executor::evictions;
use crate::executor::scheduler::RunnerStep;
use crate::executor::shards::RolloutShards;

/// A merged transfer is sized to take one part in this many of the free memory, which leaves room for concurrent ones.
const TRANSFER_DIVISOR: u64 = 6;
/// The message of a block mentions the growth if it is at least this large. The servers then probably have different
/// settings.
const NOTABLE_GROWTH: Growth = Growth { percent: 150 };

/// A move that is about to begin, and whose target could evict keys.
pub(super) struct Candidate<'a> {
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
pub(super) fn combine(first: Payload, second: Payload) -> Payload {
    Payload {
        bytes: first.bytes.saturating_add(second.bytes),
        largest_key_bytes: first.largest_key_bytes.max(second.largest_key_bytes),
    }
}
