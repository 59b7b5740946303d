//! Keeps a slot migration from making its target evict keys.
//!
//! A server with a `maxmemory` and an eviction policy accepts every `MIGRATE`, and silently drops other keys to make
//! room. The target's memory is checked before a move begins, but clients keep writing, and a move can be interrupted
//! for hours. The driver therefore calls `Headroom::reserve` before each batch of keys that it sends with `MIGRATE`,
//! also in a rollback or a repair. Atomic slot migration uses only the free functions of this file.
//!
//! Sending `INFO` before every batch would double the round trips. Each `INFO` therefore grants an *allowance*: a
//! number of bytes that may be sent without another check. For example, 480 MiB of spare memory grant 10 MiB for the
//! next 200 ms. All actions that send keys to the target draw on the same allowance.
//!
//! A server counts as a full cache if it has evicted keys and is still near its `maxmemory`. Clients fill every server
//! of such a cluster, so the target will evict with or without the move. A move from a full cache is therefore *exempt*
//! from the check, provided that its slots get no less memory than they had. That is so when a cluster grows from three
//! equal servers to four, but not when it shrinks from four to three.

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

/// The allowance is the spare memory divided by this, which is 48. Keys are measured on the source, and can take more
/// memory on the target, for example in a less compact encoding. Even at the worst growth that is assumed,
/// `UNMEASURED_GROWTH` (16 times), one allowance fills only a third of the spare memory.
const ALLOWANCE_DIVISOR: u64 = 3 * UNMEASURED_GROWTH.percent as u64 / 100;
/// The size limit of a batch never falls below this. Even at 16 times its size, such a batch fits into the *margin*,
/// the 512 KiB that must stay free on every target. The *spare* memory is what is free beyond that margin.
const SMALL_BATCH_BYTES: u64 = 16 << 10;
const UNLIMITED_BYTES: u64 = u64::MAX;
/// An allowance expires after this time, because clients also write to the target.
const ALLOWANCE_LIFETIME: Duration = Duration::from_millis(200);

/// The allowance of one target, and the limit on the batch size that follows from it.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    allowance: Mutex<Allowance>,
    /// The size of the latest allowance when it was granted, which limits the size of a batch. It is 0 before the first
    /// `INFO`, and [`UNLIMITED_BYTES`] if no limit applies.
    granted_bytes: AtomicU64,
    /// The actions that `is_exempt` has accepted. They have no check and no size limit until the allowance expires.
    exempt_actions: parking_lot::Mutex<Vec<ActionId>>,
}

/// What is left of the latest allowance.
#[derive(Debug, Default)]
pub(super) struct Allowance {
    /// How many bytes of keys may still be sent without a new `INFO`.
    bytes: u64,
    /// `None` before the first `INFO`.
    expires_at: Option<Instant>,
}

impl Allowance {
    fn has_expired(&self) -> bool {
        self.expires_at.is_none_or(|at| at <= Instant::now())
    }
}

impl Headroom {
    /// Returns the size limit of the next batch. The first batch is small, and so are those to a nearly full target.
    pub(super) fn batch_bytes_max(&self, job: &Job, target: &NodeProbe) -> u64 {
        if !needs_check(job, target) || self.has_exempted(job) {
            return UNLIMITED_BYTES;
        }
        self.granted_bytes.load(Ordering::Relaxed).max(SMALL_BATCH_BYTES)
    }

    fn has_exempted(&self, job: &Job) -> bool {
        self.exempt_actions.lock().contains(&job.action.id)
    }

    /// Checks that `target` can take a batch of keys with the sizes `key_bytes`. `slot` is the slot of any of them.
    ///
    /// Every `Ok` means that the batch may be sent. It has a guard only if the batch fits, but exceeds a whole
    /// allowance. The caller must then hold the guard until `MIGRATE` has replied. Other batches wait for it, so their
    /// `INFO` shows the memory that this one has taken.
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
        if allowance.has_expired() {
            *allowance = Allowance { expires_at: Some(Instant::now() + ALLOWANCE_LIFETIME), ..Allowance::default() };
            self.exempt_actions.lock().clear();
        } else if bytes <= allowance.bytes || self.has_exempted(job) {
            allowance.bytes = allowance.bytes.saturating_sub(bytes);
            return Ok(None);
        }
        // The allowance has expired or is used up. The lock stays held, so that only one batch reads the memory.
        let Some(memory) = read_memory(pool, job, &target.node).await? else {
            // The server does not report its memory, so there is nothing to check. The plan has warned of that.
            self.granted_bytes.store(UNLIMITED_BYTES, Ordering::Relaxed);
            return Ok(None);
        };
        let granted_bytes = count_spare_bytes(&memory) / ALLOWANCE_DIVISOR;
        self.granted_bytes.store(granted_bytes, Ordering::Relaxed);
        allowance.bytes = granted_bytes.saturating_sub(bytes);
        if bytes <= granted_bytes {
            // The new allowance covers this batch.
            return Ok(None);
        }
        if is_exempt(pool, job, slot, &memory).await {
            self.exempt_actions.lock().push(job.action.id);
            return Ok(None);
        }
        // The batch exceeds a whole allowance, so compare its own size with the free memory.
        match find_shortage(&memory, estimate_payload(job, bytes, key_bytes)) {
            Some(reason) => Err(NodeError::Permanent(reason)),
            None => Ok(Some(allowance)),
        }
    }
}

/// Returns the free memory beyond the margin, which is what an empty payload needs.
fn count_spare_bytes(target: &Memory) -> u64 {
    let margin_bytes = target.facts.needed_bytes(Payload::default());
    target.facts.free_bytes().saturating_sub(margin_bytes)
}

/// Returns what a batch of `total_bytes` takes on the target.
///
/// A shortage stops the move, so this uses the growth that was measured, or none, as the check before the move does.
/// The worst case only makes batches small, and the margin covers the growth of a batch of `SMALL_BATCH_BYTES`.
fn estimate_payload(job: &Job, total_bytes: u64, key_bytes: &[u64]) -> Payload {
    Payload {
        bytes: job.memory.growth.unwrap_or(Growth::NONE).apply(total_bytes),
        largest_key_bytes: key_bytes.iter().copied().max().unwrap_or(0),
    }
}

/// Returns whether the target can evict keys, and the operator has not accepted that risk by acknowledging the plan's
/// `memory` check.
pub(super) fn needs_check(job: &Job, target: &NodeProbe) -> bool {
    target.may_evict() && !job.has_ack(&FindingCode::Memory.into())
}

/// Returns whether the keys of `slot` may be sent although `target` is short of memory. The slot's owner in the
/// recorded topology must be a full cache, and the slot must get no less memory on `target`. Returns `false` if the
/// owner cannot be queried.
pub(super) async fn is_exempt(pool: &ConnectionPool, job: &Job, slot: Slot, target: &Memory) -> bool {
    let owner = job.topology.table.owner(slot);
    let Some(shard) = job.topology.shards.iter().find(|shard| Some(&shard.id) == owner) else { return false };
    let Ok(primary) = probe_primary(pool, job.into(), shard, &shard.primary.id, &[]).await else { return false };
    let Ok(Some(owner)) = read_memory(pool, job, &primary.node).await else { return false };
    let is_target_the_owner = owner.run_id == target.run_id;
    match job.memory.slot_counts {
        // A move to another server: compare the `maxmemory` per slot before and after the plan.
        Some(counts) if !is_target_the_owner => owner.facts.is_relieved_by(&target.facts, counts),
        // A rollback, or a repair, which has no slot counts: the slot ends where it began, with the memory that it had.
        _ => owner.facts.is_full_cache(),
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
