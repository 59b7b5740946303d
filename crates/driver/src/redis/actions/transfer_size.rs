//! Checks that whole slots fit into the memory of a target that would otherwise evict keys.
//!
//! An atomic migration calls this before each transfer, and a repair before it finishes a half-moved slot. Neither can
//! stop halfway when the memory runs out. Measuring keys loads the source, so [`TransferSizer::check`] uses the
//! cheapest evidence that shows ample room: the size of all the source's data, then a quick sample, then a thorough
//! one.
//!
//! The same keys can take more memory on the target. For example, a sorted set grows twelvefold if the target does not
//! store it as a listpack. The ratio of the two sizes is the *growth*. If it is unknown, and the slots fit only as long
//! as they grow little, a few slots move first as a *trial*, and their growth is measured.
//!
//! A size is turned into the memory that the target needs in two ways:
//!
//! - `payload` applies the measured growth, or none if it is unknown. If this does not fit, the transfer is refused.
//! - `cautious_payload` adds a safety factor, and assumes 16 times the size if the growth is unknown. If this fits, the
//!   room is *ample*.

use std::sync::OnceLock;
use std::time::Duration;

use slotkeeper_core::domain::{Growth, Node, Sample, SlotSet};

use crate::memory::{Effort, Measurement, Memory, MoveSize};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::headroom::{find_shortage, is_exempt, needs_check, read_memory};
use crate::redis::nodes::sample_server;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::{Job, Reason};

/// The executor samples the keys before it lets a move begin. A transfer reuses that sample while it is this young.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(10);

/// Decides how many slots each transfer may have, during one attempt at a move. The caller repeats three steps: it
/// calls `check` with the remaining slots, gets `next_slots`, and transfers those.
#[derive(Debug, Default)]
pub(super) struct TransferSizer {
    /// The latest sample of the source's keys. It is kept, because sampling loads the source.
    measurement: Option<Measurement>,
    /// The slots that move ahead of the others, to show how much keys grow on the target.
    trial: Option<SlotSet>,
}

impl TransferSizer {
    /// Returns those of the `remaining` slots that the next transfer may have, after [`Self::check`] has passed.
    pub(super) fn next_slots(&self, remaining: &SlotSet) -> SlotSet {
        self.trial.as_ref().unwrap_or(remaining).clone()
    }

    /// Returns why `target` cannot take all keys of `slots` without evicting, or `None` if the transfer may start.
    /// `slots` are those that have not moved yet. `trial_growth` keeps the result of a trial for later attempts.
    ///
    /// # Errors
    /// Fails if a server cannot be queried.
    pub(super) async fn check(
        &mut self,
        pool: &ConnectionPool,
        job: &Job,
        (source, target): (&Node, &NodeProbe),
        slots: &SlotSet,
        trial_growth: &OnceLock<Growth>,
    ) -> Result<Option<Reason>, NodeError> {
        if let Some(growth) = self.finish_trial(pool, &target.node, slots).await? {
            trial_growth.get_or_init(|| growth);
        }
        // Use the larger of the growth that the executor knows and that of the trial. `None` means that it is unknown.
        let growth = job.memory.growth.max(trial_growth.get().copied());
        let Some(first_slot) = slots.iter().next() else { return Ok(None) };
        // The target never evicts, or the operator has accepted evictions.
        if !needs_check(job, target) {
            return Ok(None);
        }
        let readings = futures::try_join!(read_memory(pool, job, source), read_memory(pool, job, &target.node))?;
        // A server that does not report its memory cannot be checked. The plan has already warned of that.
        let (Some(source_memory), Some(target_memory)) = readings else { return Ok(None) };
        let is_ample = |size: MoveSize| target_memory.facts.has_room_for(size.cautious_payload(growth));
        if is_ample(MoveSize::all_of(&source_memory.facts)) {
            return Ok(None);
        }
        // The clients of a cache can keep it full. If the source already evicts, and the target has no less `maxmemory`
        // per slot, the move is not the cause of evictions.
        if is_exempt(pool, job, first_slot, &target_memory).await {
            return Ok(None);
        }

        let measurement = match self.measurement.take().or_else(|| find_recent_measurement(job)) {
            Some(known) => known,
            None => measure(pool, source, slots, Effort::Quick).await?,
        };
        let measurement = self.measurement.insert(measurement);
        if measurement.effort != Effort::Thorough && !is_ample(measurement.size_of(slots, &source_memory.facts)) {
            *measurement = measure(pool, source, slots, Effort::Thorough).await?;
        }
        if is_ample(measurement.size_of(slots, &source_memory.facts)) {
            return Ok(None);
        }

        let needed = measurement.size_of(slots, &source_memory.facts).payload(growth);
        if let Some(shortage) = find_shortage(&target_memory, needed) {
            return Ok(Some(shortage));
        }
        // The slots fit, but not amply. If their growth is unknown, move only a part of them first.
        if growth.is_none() {
            self.trial = Some(choose_trial(measurement, slots, &source_memory, &target_memory));
        }
        Ok(None)
    }

    /// Ends the trial, and returns the growth of those of its slots that are no longer in `remaining`. Returns `None`
    /// if there was no trial, or if its keys do not show the growth.
    async fn finish_trial(
        &mut self,
        pool: &ConnectionPool,
        target: &Node,
        remaining: &SlotSet,
    ) -> Result<Option<Growth>, NodeError> {
        let (Some(trial), Some(measurement)) = (&self.trial, &self.measurement) else { return Ok(None) };
        let moved: SlotSet = trial.iter().filter(|slot| !remaining.contains(*slot)).collect();
        let mut growth = None;
        if !measurement.has_no_keys(&moved) {
            growth = measurement.find_growth(&moved, &sample(pool, target, &moved, Effort::Thorough).await?);
        }
        self.trial = None;
        Ok(growth)
    }
}

/// Returns the executor's measurement of the source's keys, unless it is too old.
fn find_recent_measurement(job: &Job) -> Option<Measurement> {
    job.memory.measurement.clone().filter(|earlier| earlier.taken_at.elapsed() < MEASUREMENT_LIFETIME)
}

async fn measure(
    pool: &ConnectionPool,
    node: &Node,
    slots: &SlotSet,
    effort: Effort,
) -> Result<Measurement, NodeError> {
    Ok(Measurement::new(sample(pool, node, slots, effort).await?, effort))
}

/// Returns the longest prefix of `slots` for which the target has ample memory. The prefix always includes the first
/// slot that has keys, even if the room is not ample, because a trial without keys would measure nothing.
fn choose_trial(measurement: &Measurement, slots: &SlotSet, source: &Memory, target: &Memory) -> SlotSet {
    let mut trial = SlotSet::new();
    for slot in slots.iter() {
        let mut extended = trial.clone();
        extended.insert(slot);
        let payload = measurement.size_of(&extended, &source.facts).cautious_payload(None);
        let adds_keys = !measurement.has_no_keys(&SlotSet::from_iter([slot]));
        if adds_keys && !measurement.has_no_keys(&trial) && !target.facts.has_room_for(payload) {
            break;
        }
        trial = extended;
    }
    trial
}

/// Measures a sample of the keys that `node` has in `slots`.
pub(super) async fn sample(
    pool: &ConnectionPool,
    node: &Node,
    slots: &SlotSet,
    effort: Effort,
) -> Result<Sample, NodeError> {
    let result = sample_server(pool, &node.into(), slots, effort).await;
    result.map_err(|error| NodeError::Transient(error.to_string().into()))
}
