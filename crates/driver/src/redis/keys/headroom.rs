//! Keeps a batch or an atomic transfer from making its target evict keys.
//!
//! The executor checks a move before it begins. This check sees what has changed since, and covers every key that the
//! driver sends, also in an abort or a repair. See decision 0069.

use std::time::Duration;

use slotkeeper_core::domain::{Advice, CheckName, NextStep, Node, Sample, Slot, SlotSet};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::listing::KeyBatch;
use crate::memory::Memory;
use crate::nodes::NodesError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::nodes::{Effort, read_memory, read_server_memory, sample_server};
use crate::redis::probe::{NodeError, NodeProbe};
use crate::{Job, Reason};

/// This is less than the executor's margin, so that a move which has begun usually ends.
const MARGIN_BYTES: u64 = 512 << 10;
/// Batches may use one part in this many of the free memory before it is read again. The rest is for clients.
const ALLOWANCE_DIVISOR: u64 = 4;
const ALLOWANCE_LIFETIME: Duration = Duration::from_millis(200);

/// The memory that the batches of all actions may use on one target.
#[derive(Debug, Default)]
pub(crate) struct Headroom(Mutex<Allowance>);

#[derive(Debug, Default)]
pub(super) struct Allowance {
    bytes: u64,
    expires_at: Option<Instant>,
}

impl Headroom {
    /// Checks that `target` can take `group`. If memory is short, returns a guard that holds back other batches.
    ///
    /// # Errors
    /// Fails if the target could evict keys, or cannot be queried.
    pub(super) async fn reserve(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        target: &NodeProbe,
        group: &[KeyBatch],
    ) -> Result<Option<MutexGuard<'_, Allowance>>, NodeError> {
        let Some(first) = group.first().filter(|_| needs_check(job, target)) else { return Ok(None) };
        let bytes = group.iter().map(KeyBatch::bytes).sum();
        let mut allowance = self.0.lock().await;
        if allowance.expires_at > Some(Instant::now()) && bytes <= allowance.bytes {
            allowance.bytes -= bytes;
            return Ok(None);
        }
        let Some(memory) = read(pool, &target.node).await? else { return Ok(None) };
        let expires_at = Some(Instant::now() + ALLOWANCE_LIFETIME);
        let share_bytes = memory.free_bytes().saturating_sub(MARGIN_BYTES) / ALLOWANCE_DIVISOR;
        *allowance = Allowance { bytes: share_bytes.saturating_sub(bytes), expires_at };
        if bytes <= share_bytes || is_exempt(pool, job, first.slot, &memory).await {
            return Ok(None);
        }
        let largest_key_bytes = group.iter().flat_map(|batch| &batch.keys).map(|key| key.bytes).max();
        match find_shortage(&memory, bytes, largest_key_bytes.unwrap_or(0)) {
            Some(reason) => Err(NodeError::Permanent(reason)),
            None => Ok(Some(allowance)),
        }
    }
}

/// Returns why `target` cannot take all keys of `slots` without evicting, if so. Measuring loads the source, so a
/// caller that asks repeatedly keeps the result in `sample`.
///
/// # Errors
/// Fails if a server cannot be queried.
pub(crate) async fn check_transfer(
    pool: &ConnectionPool,
    job: &Job,
    (source, target): (&Node, &NodeProbe),
    slots: &SlotSet,
    sample: &mut Option<Sample>,
) -> Result<Option<Reason>, NodeError> {
    let Some(first) = slots.iter().next().filter(|_| needs_check(job, target)) else { return Ok(None) };
    let (origin, memory) = futures::try_join!(read(pool, source), read(pool, &target.node))?;
    let Some((origin, memory)) = origin.zip(memory) else { return Ok(None) };
    let fits_entirely = find_shortage(&memory, origin.data_bytes, origin.data_bytes).is_none();
    if fits_entirely || is_exempt(pool, job, first, &memory).await {
        return Ok(None);
    }
    if sample.is_none() {
        let measured = sample_server(pool, &origin.address, slots, Effort::Thorough).await;
        *sample = Some(measured.map_err(|error| to_transient(&error))?);
    }
    let sample = sample.as_ref().expect("the slots were measured");
    let bytes = sample.worst_bytes_in(slots).unwrap_or(origin.data_bytes);
    Ok(find_shortage(&memory, bytes, sample.largest.first().map_or(0, |key| key.bytes)))
}

fn needs_check(job: &Job, target: &NodeProbe) -> bool {
    target.may_evict && !job.has_ack(&CheckName::Memory.into())
}

/// Returns whether `slot` belongs to a full cache, and loses no memory by the action.
async fn is_exempt(pool: &ConnectionPool, job: &Job, slot: Slot, target: &Memory) -> bool {
    let owner = job.topology.table.owner(slot);
    let Some(shard) = job.topology.shards.iter().find(|shard| Some(&shard.id) == owner) else { return false };
    let Ok(Some(owner)) = read_memory(pool, shard).await else { return false };
    match job.slot_counts.filter(|_| owner.run_id != target.run_id) {
        Some(counts) => owner.is_relieved_by(target, counts),
        // The slot ends where it began.
        None => owner.is_full_cache(),
    }
}

fn find_shortage(target: &Memory, bytes: u64, largest_key_bytes: u64) -> Option<Reason> {
    if target.needed_bytes(bytes, largest_key_bytes).saturating_add(MARGIN_BYTES) <= target.free_bytes() {
        return None;
    }
    let accept = Advice::from("to accept evictions, ").and(NextStep::Resume { ack: Some(CheckName::Memory.into()) });
    let message = format!("{} is so close to its maxmemory that more keys could make it evict", target.address);
    Some(Reason::new(message, hints::full_target().or(accept)))
}

async fn read(pool: &ConnectionPool, node: &Node) -> Result<Option<Memory>, NodeError> {
    read_server_memory(pool, node.into()).await.map_err(|error| to_transient(&error))
}

fn to_transient(error: &NodesError) -> NodeError {
    NodeError::Transient(error.to_string().into())
}
