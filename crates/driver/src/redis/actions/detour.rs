//! Decides whether a slot repair may finish an interrupted move before it returns the slot to its recorded owner.
//!
//! Suppose that a move of slot 7 from its owner A to the receiver B stopped halfway. A answers `ASK` for the keys that
//! are on B. The repair must get all keys back to A. But A accepts them only once it has left the `MIGRATING` state,
//! and from then on, clients read nil for each key that has not arrived yet. The repair therefore first moves the rest
//! of the slot to B, and then the whole slot back to A by an ordinary migration. This *detour* keeps every key
//! readable.
//!
//! The repair simply tries the detour. This file checks only for harm that the servers would not refuse: a receiver
//! that runs out of memory or evicts keys, and a key so large that its `MIGRATE` blocks both servers.

use std::sync::OnceLock;

use slotkeeper_core::domain::{FindingCode, Remedy, Slot};

use super::transfer_size::{TransferSizer, sample};
use crate::memory::Effort;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::info::Info;
use crate::redis::keys::listing::{Listing, find_big_key, key_size_limit, list_keys};
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::throttle::BatchLimits;
use crate::{Job, Reason};

/// Detours may fill half of the receiver's free memory. The rest is a margin for writes of clients, and for the error
/// in a slot's size, which is estimated from a sample of its keys.
const FREE_MEMORY_DIVISOR: u64 = 2;

/// Checks that the rest of `slot` may move from `owner` to `receiver`.
///
/// # Errors
/// Returns `NodeError::Permanent` if it may not, and passes on the error if a server cannot be read. The caller can
/// then offer the operator to return the keys directly, although that hides them for a moment.
pub(super) async fn check(
    pool: &ConnectionPool,
    job: &Job,
    slot: Slot,
    owner: &NodeProbe,
    receiver: &NodeProbe,
) -> Result<(), NodeError> {
    // The rollout is being aborted or rolled back.
    if job.is_ending() {
        return Err(NodeError::Permanent(format!("the rollout ended while slot {slot} was half-moved").into()));
    }
    let (remaining, moved) = futures::try_join!(list(pool, job, owner, slot), list(pool, job, receiver, slot))?;
    // The keys that have moved count too, because they must move back afterwards.
    let is_rollback = false;
    if let Some(limit) = key_size_limit(pool, job, is_rollback)
        && let Some(reason) = find_big_key(&remaining, limit).or_else(|| find_big_key(&moved, limit))
    {
        return Err(NodeError::Permanent(reason.context(format_args!("slot {slot}"))));
    }
    // No memory is needed, or the operator has accepted the risk of a shortage.
    if remaining.keys.is_empty() || job.has_ack(&FindingCode::Memory.into()) {
        return Ok(());
    }
    check_memory(pool, job, slot, owner, receiver).await
}

/// Checks that the keys of `slot` that remain on `owner` fit into the memory of `receiver`.
async fn check_memory(
    pool: &ConnectionPool,
    job: &Job,
    slot: Slot,
    owner: &NodeProbe,
    receiver: &NodeProbe,
) -> Result<(), NodeError> {
    let slots = [slot].into_iter().collect();
    // A receiver with an eviction policy would silently delete other keys at its `maxmemory`. `TransferSizer` checks
    // for that, and returns a reason if the slot does not fit.
    if receiver.may_evict() {
        let shortage =
            TransferSizer::default().check(pool, job, (&owner.node, receiver), &slots, &OnceLock::new()).await?;
        return shortage
            .map_or(Ok(()), |reason| Err(NodeError::Permanent(reason.context(format_args!("slot {slot}")))));
    }
    // For any other receiver, compare a pessimistic estimate of the remaining keys with the free memory. An unknown
    // size does not fit.
    let needed_bytes = sample(pool, &owner.node, &slots, Effort::Thorough).await?.worst_bytes_in(&slots);
    if needed_bytes.unwrap_or(u64::MAX) > read_room_bytes(pool, job, receiver).await? {
        let message = format!("{} has no room for the rest of the half-moved slot {slot}", receiver.node);
        return Err(NodeError::Permanent(Reason::new(message, Remedy::FreeMemory)));
    }
    Ok(())
}

/// Lists the first keys of `slot` on `server`, with their sizes.
async fn list(pool: &ConnectionPool, job: &Job, server: &NodeProbe, slot: Slot) -> Result<Listing, NodeError> {
    let conn = pool.shared(&job.cluster, &server.node).await?;
    // Without `ASKING`, the receiver would redirect the queries.
    let asking = true;
    let mut listings = list_keys(&conn, &[slot], BatchLimits::of(pool, job), asking).await?;
    Ok(listings.remove(&slot).unwrap_or_default())
}

/// Returns the bytes that one detour may use on `receiver`. Each of its open (`IMPORTING` or `MIGRATING`) slots that
/// has keys may be on a detour at the same time, so they all get an equal part.
async fn read_room_bytes(pool: &ConnectionPool, job: &Job, receiver: &NodeProbe) -> Result<u64, NodeError> {
    let conn = pool.shared(&job.cluster, &receiver.node).await?;
    let reply = conn.call(&command(&["INFO", "memory"])).await?;
    let info = Info::parse(text(&reply).unwrap_or_default());
    let capacity_bytes = info.number("maxmemory").filter(|bytes| *bytes > 0);
    let capacity_bytes = capacity_bytes.or_else(|| info.number("total_system_memory"));
    let memory = capacity_bytes.zip(info.number("used_memory"));
    let (capacity_bytes, used_bytes) = memory.ok_or_else(|| conn.unexpected("memory usage"))?;
    let open: Vec<Slot> = receiver.open_slots().map(|open| open.slot).collect();
    let counted = NodeProbe::fetch(&conn, &receiver.node, &open).await?;
    let half_moved = open.iter().filter(|slot| counted.key_count(**slot) > Some(0)).count();
    Ok(capacity_bytes.saturating_sub(used_bytes) / FREE_MEMORY_DIVISOR / half_moved.max(1) as u64)
}
