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

/// The allowance is the free memory divided by this. Keys can take more memory on the target than on the source, by up
/// to the factor `UNMEASURED_GROWTH`. Even then, one allowance fills only a third of the free memory.
const ALLOWANCE_DIVISOR: u64 = 3 * UNMEASURED_GROWTH.percent as u64 / 100;
/// The size limit of a batch never falls below this. Even if its keys grow a lot, such a batch fits into the *margin*,
/// the memory that must stay free on every target.
const SMALL_BATCH_BYTES: u64 = 16 << 10;
/// An allowance expires after this time, because clients also write to the target.
const ALLOWANCE_LIFETIME: Duration = Duration::from_millis(200);

/// The memory that the batches of all actions may use on one target.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    allowance: Mutex<Allowance>,
    /// The allowance at the last reading of the target's memory, which limits the size of a batch. It is 0 before the
    /// first reading, and `u64::MAX` if no limit applies.
    share_bytes: AtomicU64,
}

/// What is left of the last reading.
#[derive(Debug, Default)]
pub(super) struct Allowance {
    /// How many bytes of keys may still be sent without a new reading.
    bytes: u64,
    /// The actions that spread a full cache, and need no allowance.
    exempt_actions: Vec<ActionId>,
    /// `None` before the first reading, which compares as expired.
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
        // The allowance has expired or is used up. The lock stays held, so that only one batch reads the memory.
        let Some(memory) = read_memory(pool, job, &target.node).await? else {
            self.share_bytes.store(u64::MAX, Ordering::Relaxed);
            return Ok(None);
        };
        // An empty payload needs only the margin.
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
        // The batch exceeds a whole allowance, so memory is short. Apply the exact rule to this batch, with the growth
        // that was measured. The returned guard keeps others from counting on the same free memory.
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

/// Returns whether the target can evict keys, and the operator has not accepted that with the acknowledgement `memory`.
pub(super) fn needs_check(job: &Job, target: &NodeProbe) -> bool {
    target.may_evict() && !job.has_ack(&FindingCode::Memory.into())
}

/// Returns whether the recorded owner of `slot` is a full cache, and the slot gets no less memory on `target`. Clients
/// fill every server of such a cache, so the move does not cause its evictions. Returns `false` if the owner cannot be
/// read.
pub(super) async fn is_exempt(pool: &ConnectionPool, job: &Job, slot: Slot, target: &Memory) -> bool {
    let owner = job.topology.table.owner(slot);
    let Some(shard) = job.topology.shards.iter().find(|shard| Some(&shard.id) == owner) else { return false };
    let Ok(primary) = probe_primary(pool, job.into(), shard, &shard.primary.id, &[]).await else { return false };
    let Ok(Some(owner)) = read_memory(pool, job, &primary.node).await else { return false };
    match job.memory.slot_counts.filter(|_| owner.run_id != target.run_id) {
        // A move to another server: compare the `maxmemory` per slot before and after the plan.
        Some(counts) => owner.facts.is_relieved_by(&target.facts, counts),
        // A repair or a return to the owner: the slot ends where it began.
        None => owner.facts.is_full_cache(),
    }
}

/// Returns why `target` cannot take `payload` without evictions, or `None` if it can.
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
