//! Decides whether a half-moved slot may finish its move before it returns to its owner.
//!
//! This *detour* keeps every key readable. But no plan has checked the receiver, and keys that were safe on the owner
//! pass through it. It must therefore have room for them, and protect them as well as the owner does.

use slotkeeper_core::domain::{Durability, Slot};

use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::info::{Info, durability};
use crate::redis::keys::listing::{Listing, config_value, find_big_key, key_size_limit, list_keys};
use crate::redis::nodes::{Effort, sample_server};
use crate::redis::probe::NodeProbe;

/// Detours may fill this share of the receiver's free memory. The rest covers the error of the sample, and clients.
const FREE_MEMORY_DIVISOR: u64 = 2;

/// A server that has a part of the slot.
struct Holder {
    /// The first keys of the slot.
    listing: Listing,
    free_bytes: u64,
    durability: Durability,
    has_replica: bool,
}

impl Holder {
    async fn read(pool: &ConnectionPool, job: &Job, server: &NodeProbe, slot: Slot) -> Option<Self> {
        let conn = pool.shared(&job.cluster, &server.node).await.ok()?;
        let mut listings = list_keys(&conn, &[slot], pool.settings().max_block_time, true).await.ok()?;
        let reply = conn.request(&command(&["INFO"]), conn.timeout()).await.ok()?.ok()?;
        let info = Info::parse(text(&reply)?);
        let appendfsync = config_value(&conn, "appendfsync").await.ok()?;
        let save = config_value(&conn, "save").await.ok()?;
        let capacity_bytes = info.number("maxmemory").filter(|bytes| *bytes > 0);
        let capacity_bytes = capacity_bytes.or_else(|| info.number("total_system_memory"))?;
        Some(Self {
            listing: listings.remove(&slot).unwrap_or_default(),
            free_bytes: capacity_bytes.saturating_sub(info.number("used_memory")?),
            durability: durability(info.get("aof_enabled") == Some("1"), appendfsync.as_deref(), save.as_deref()),
            has_replica: !info.downstream().is_empty(),
        })
    }
}

/// Returns whether the rest of `slot` may move from `owner` to `receiver`. The answer is no if a fact cannot be read.
pub(super) async fn is_safe(
    pool: &ConnectionPool,
    job: &Job,
    slot: Slot,
    owner: &NodeProbe,
    receiver: &NodeProbe,
) -> bool {
    // The replicas of a primary that loses its last slot can leave it.
    if receiver.owned().next().is_none() || owner.owned().nth(1).is_none() {
        return false;
    }
    let holders = futures::join!(Holder::read(pool, job, owner, slot), Holder::read(pool, job, receiver, slot));
    let (Some(from), Some(to)) = holders else { return false };
    let limit = key_size_limit(pool, job, false);
    let has_big_key = |holder: &Holder| limit.is_some_and(|limit| find_big_key(&holder.listing, limit).is_some());
    // The receiver's other open slots may take a detour at the same time, so each gets an equal share.
    let open_slots = receiver.view.myself().map_or(1, |me| me.open.len().max(1)) as u64;
    let slots = [slot].into_iter().collect();
    let sample = sample_server(pool, &(&owner.node).into(), &slots, Effort::Thorough).await;
    let Some(needed_bytes) = sample.ok().and_then(|sample| sample.worst_bytes_in(&slots)) else { return false };
    let has_room = needed_bytes <= to.free_bytes / FREE_MEMORY_DIVISOR / open_slots;
    let is_as_durable = to.durability >= from.durability && (to.has_replica || !from.has_replica);
    has_room && is_as_durable && !has_big_key(&from) && !has_big_key(&to)
}
