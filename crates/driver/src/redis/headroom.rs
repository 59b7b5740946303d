//! Keeps a batch or an atomic transfer from making its target evict keys.
//!
//! The executor checks a move before it begins. This check sees what has changed since, and covers every key that the
//! driver sends, also in an abort or a repair. See decision 0011.
//!
//! Reading the target's memory before every batch would double the round trips. Each reading therefore grants an
//! *allowance*, a fraction of the free memory, which the batches of all actions use up within a short time. A *full
//! cache* is a server that evicts keys in normal operation. A move that only spreads its keys is *exempt* from the
//! check.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use slotkeeper_core::domain::{ActionId, FindingCode, Growth, Node, Payload, Remedy, Slot};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::conn::pool::ConnectionPool;
use super::conn::reply::{command, text};
use super::info::Info;
use super::memory::parse_memory;
use super::probe::{NodeError, NodeProbe, probe_primary};
use crate::memory::{Memory, UNMEASURED_GROWTH};
use crate::{Job, Reason};

/// Batches may use one part in this many of the free memory before it is read again, even if their keys grow a lot.
const ALLOWANCE_DIVISOR: u64 = 3 * UNMEASURED_GROWTH.percent as u64 / 100;
/// A batch of this size fits into the margin, even if its keys grow a lot.
const SMALL_BATCH_BYTES: u64 = 16 << 10;
const ALLOWANCE_LIFETIME: Duration = Duration::from_millis(200);

/// The memory that the batches of all actions may use on one target.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    allowance: Mutex<Allowance>,
    /// The allowance at the last reading of the target's memory.
    share_bytes: AtomicU64,
}

#[derive(Debug, Default)]
pub(super) struct Allowance {
    bytes: u64,
    /// The actions that spread a full cache, and need no allowance.
    exempt_actions: Vec<ActionId>,
    expires_at: Option<Instant>,
}

impl Headroom {
    /// Returns the size limit of the next batch. The first batch is small, and so are those to a nearly full target.
    pub(super) fn batch_bytes_max(&self, job: &Job, target: &NodeProbe) -> u64 {
        if !needs_check(job, target) {
            return u64::MAX;
        }
        self.share_bytes.load(Ordering::Relaxed).max(SMALL_BATCH_BYTES)
    }

    /// Checks that `target` can take keys of these sizes. `slot` is that of any of them. If memory is short,
    /// returns a guard that holds back other batches.
    ///
    /// # Errors
    /// Fails if the target could evict keys, or cannot be queried.
    pub(super) async fn reserve(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        target: &NodeProbe,
        slot: Slot,
        key_bytes: &[u64],
    ) -> Result<Option<MutexGuard<'_, Allowance>>, NodeError> {
        if !needs_check(job, target) {
            return Ok(None);
        }
        let bytes = key_bytes.iter().sum();
        let mut allowance = self.allowance.lock().await;
        if allowance.expires_at <= Some(Instant::now()) {
            *allowance = Allowance { expires_at: Some(Instant::now() + ALLOWANCE_LIFETIME), ..Allowance::default() };
        } else if bytes <= allowance.bytes || allowance.exempt_actions.contains(&job.action.id) {
            allowance.bytes = allowance.bytes.saturating_sub(bytes);
            return Ok(None);
        }
        let Some(memory) = read_memory(pool, job, &target.node).await? else {
            self.share_bytes.store(u64::MAX, Ordering::Relaxed);
            return Ok(None);
        };
        let margin_bytes = memory.facts.needed_bytes(Payload::default());
        let share_bytes = memory.facts.free_bytes().saturating_sub(margin_bytes) / ALLOWANCE_DIVISOR;
        self.share_bytes.store(share_bytes, Ordering::Relaxed);
        allowance.bytes = share_bytes.saturating_sub(bytes);
        if bytes <= share_bytes {
            return Ok(None);
        }
        if is_exempt(pool, job, slot, &memory).await {
            allowance.exempt_actions.push(job.action.id);
            self.share_bytes.store(u64::MAX, Ordering::Relaxed);
            return Ok(None);
        }
        let payload = Payload {
            bytes: job.memory.growth.unwrap_or(Growth::NONE).apply(bytes),
            largest_key_bytes: key_bytes.iter().copied().max().unwrap_or(0),
        };
        match find_shortage(&memory, payload) {
            Some(reason) => Err(NodeError::Permanent(reason)),
            None => Ok(Some(allowance)),
        }
    }
}

pub(super) fn needs_check(job: &Job, target: &NodeProbe) -> bool {
    target.may_evict() && !job.has_ack(&FindingCode::Memory.into())
}

/// Returns whether `slot` belongs to a full cache, and loses no memory by the action.
pub(super) async fn is_exempt(pool: &ConnectionPool, job: &Job, slot: Slot, target: &Memory) -> bool {
    let owner = job.topology.table.owner(slot);
    let Some(shard) = job.topology.shards.iter().find(|shard| Some(&shard.id) == owner) else { return false };
    let Ok(primary) = probe_primary(pool, job.into(), shard, &shard.primary.id, &[]).await else { return false };
    let Ok(Some(owner)) = read_memory(pool, job, &primary.node).await else { return false };
    match job.memory.slot_counts.filter(|_| owner.run_id != target.run_id) {
        Some(counts) => owner.facts.is_relieved_by(&target.facts, counts),
        // The slot ends where it began.
        None => owner.facts.is_full_cache(),
    }
}

pub(super) fn find_shortage(target: &Memory, payload: Payload) -> Option<Reason> {
    if target.facts.has_room_for(payload) {
        return None;
    }
    let message = format!("{} is so close to its maxmemory that more keys could make it evict", target.address);
    Some(Reason::new(message, Remedy::FreeMemory.or(Remedy::AcceptEvictions)))
}

/// Returns `None` if the server does not report its memory, of which the plan has warned.
pub(super) async fn read_memory(pool: &ConnectionPool, job: &Job, node: &Node) -> Result<Option<Memory>, NodeError> {
    let reply = pool.shared(&job.cluster, node).await?.call(&command(&["INFO"])).await?;
    Ok(parse_memory(node.into(), &Info::parse(text(&reply).unwrap_or_default())))
}
