//! Builds `CLUSTER SETSLOT` commands and claims slots in batches. Once `MIGRATE` has moved all keys of a slot, the
//! target runs `CLUSTER SETSLOT slot NODE` with its own ID.
//!
//! Claiming an importing slot broadcasts a `PONG`, and every receiver then scans all slots and syncs `nodes.conf`. That
//! costs 130 µs of CPU per slot in a four-node cluster. Broadcasting once per batch reduces it to 10 to 30 µs. See
//! `clusterCommand` and `clusterUpdateSlotsConfigWith` in Redis 6.2 to 8.
//!
//! Only the last command of a batch may broadcast. Suppose that the target claims slots 1 to 100:
//!
//! 1. If the source fails now, a replica that has missed the claim could be elected. It would win the slots back with
//!    its higher epoch, and the target would delete their keys.
//! 2. To prevent that, the caller first sends `CLUSTER SETSLOT 100 NODE target` to other primaries. They then refuse to
//!    vote for a replica that still asks for slot 100. This is the veto (see `actions::veto`).
//! 3. A primary drops the veto when it gets a message in which the target does not list slot 100. A broadcast after
//!    slot 50 would be such a message.
//!
//! Both scripts take the server's node ID, a deadline on its clock and the slots as `ARGV`. After the deadline, they
//! fail with `TRYAGAIN`, so that a stalled server cannot claim slots after its own replica has replaced it.

use std::sync::LazyLock;
use std::time::Duration;

use redis::Cmd;
use slotkeeper_core::domain::{NodeId, SLOT_COUNT, Slot};

use super::conn::connection::Connection;
use super::conn::error::{ConnectionError, Reply};
use super::conn::reply::command;
use super::deadline::{self, deadline_check, is_late};
use super::probe::NodeProbe;
use super::throttle::pipeline_size;
use super::wait::{Interval, PollTimer};
use crate::Lease;

/// How long to wait for the source to learn the new owner through gossip. It redirects clients in the meantime.
const GOSSIP_TIMEOUT: Duration = Duration::from_millis(100);
/// How late a claim may start. It is short because the veto keeps the source's shard from failing over meanwhile.
pub(super) const CLAIM_DELAY_MAX: Duration = Duration::from_millis(150);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A Lua script that bumps the config epoch, so that the claim wins over the source's, and claims the slots. `STABLE`
/// first ends the import of each slot but the last. Only the last is thus still `IMPORTING` when it is claimed, so the
/// server broadcasts only once. `MULTI` would not work, because a server above `maxmemory` rejects every command in a
/// transaction.
const BROADCAST_SCRIPT: &str = concat!(
    deadline_check!("2"),
    "\
redis.call('CLUSTER', 'BUMPEPOCH')
for at = 3, #ARGV - 1 do
  redis.call('CLUSTER', 'SETSLOT', ARGV[at], 'STABLE')
  redis.call('CLUSTER', 'SETSLOT', ARGV[at], 'NODE', ARGV[1])
end
return redis.call('CLUSTER', 'SETSLOT', ARGV[#ARGV], 'NODE', ARGV[1])"
);

/// Like [`BROADCAST_SCRIPT`], but without a broadcast, which would cancel the veto before its slot is claimed.
///
/// It uses `DELSLOTS` and `ADDSLOTS`, which end the import too, because Valkey allows no `SETSLOT` in a script. Unlike
/// `SETSLOT`, these commands also work on a replica, so the script first checks that the node is still a primary.
const QUIET_SCRIPT: &str = concat!(
    deadline_check!("2"),
    "\
if not string.find(redis.call('INFO', 'replication'), 'role:master', 1, true) then
  return redis.error_reply('TRYAGAIN the node is a replica')
end
redis.call('CLUSTER', 'BUMPEPOCH')
redis.call('CLUSTER', 'DELSLOTS', unpack(ARGV, 3))
return redis.call('CLUSTER', 'ADDSLOTS', unpack(ARGV, 3))"
);

/// The estimated server time for one `SETSLOT`.
pub(super) const SETSLOT_COST: Duration = Duration::from_micros(3);
/// The estimated server time for a `SETSLOT NODE` that makes the server the owner, including the broadcast to other
/// nodes.
const CLAIM_COST: Duration = Duration::from_micros(25);

/// A `CLUSTER SETSLOT` subcommand.
#[derive(Clone, Copy)]
pub(crate) enum SetSlot<'a> {
    Importing(&'a NodeId),
    Migrating(&'a NodeId),
    Node(&'a NodeId),
    Stable,
}

pub(super) fn set_slot(slot: Slot, state: SetSlot<'_>) -> Cmd {
    let mut set = command(&["CLUSTER", "SETSLOT"]);
    set.arg(slot.get());
    match state {
        SetSlot::Importing(node) => set.arg("IMPORTING").arg(node.as_str()),
        SetSlot::Migrating(node) => set.arg("MIGRATING").arg(node.as_str()),
        SetSlot::Node(node) => set.arg("NODE").arg(node.as_str()),
        SetSlot::Stable => set.arg("STABLE"),
    };
    set
}

/// Makes a server the owner of slots that it imports, and broadcasts that with the last. Returns one reply per slot.
///
/// `server` is a recent probe, which includes the server's clock. The slots are sent in chunks, each of which should
/// block the server for at most `max_block_time`.
pub(super) async fn claim_slots(
    conn: &Connection,
    server: &NodeProbe,
    slots: &[Slot],
    max_block_time: Duration,
) -> Result<Vec<Reply>, ConnectionError> {
    // Compute one deadline for all chunks, because a single probe showed that taking these slots is safe, and it
    // becomes outdated.
    let deadline_ms = deadline::deadline_after_ms(server, CLAIM_DELAY_MAX);
    // A script runs up to two commands per slot.
    let chunk_size = pipeline_size(max_block_time, 2 * SETSLOT_COST);
    // Valkey needs a plain `SETSLOT` for the broadcast, so its last chunk is a single slot.
    let last_chunk_size = if server.is_valkey() { 1 } else { chunk_size };
    let (quiet, last) = slots.split_at(slots.len().saturating_sub(last_chunk_size));
    let mut chunks: Vec<_> = quiet.chunks(chunk_size).map(|chunk| (Some(QUIET_SCRIPT), chunk)).collect();
    // A single last slot needs no script, and gets a plain `SETSLOT NODE`.
    let last_script = if last.len() > 1 { Some(BROADCAST_SCRIPT) } else { None };
    chunks.push((last_script, last));
    let mut replies: Vec<Reply> = Vec::new();
    for (script, chunk) in chunks {
        // Once a chunk has missed the deadline, the others would miss it too.
        let missed_deadline = replies.last().filter(|reply| reply.as_ref().is_err_and(is_late)).cloned();
        let shared_reply = if missed_deadline.is_some() {
            missed_deadline
        } else if let Some(script) = script {
            claim_in_script(conn, server, script, deadline_ms, chunk).await?
        } else {
            None
        };
        match shared_reply {
            Some(reply) => replies.extend(vec![reply; chunk.len()]),
            // The script was skipped or has failed. Send one command per slot, which works without Lua and reports each
            // slot's error separately.
            None => replies.extend(claim_each(conn, server, deadline_ms, chunk, max_block_time).await?),
        }
    }
    Ok(replies)
}

/// Claims all slots with one Lua script. Returns `None` if they must be claimed individually instead, which is after
/// any error except `TRYAGAIN`. That error is returned, because the claim is too late or the node is a replica.
async fn claim_in_script(
    conn: &Connection,
    server: &NodeProbe,
    script: &str,
    deadline_ms: u64,
    slots: &[Slot],
) -> Result<Option<Reply>, ConnectionError> {
    let mut eval = command(&["EVAL", script, "0", server.id.as_str()]);
    eval.arg(deadline_ms);
    for slot in slots {
        eval.arg(slot.get());
    }
    match conn.request(&eval, conn.timeout()).await? {
        Err(error_reply) if !is_late(&error_reply) => Ok(None),
        reply => Ok(Some(reply)),
    }
}

/// Claims each slot with its own `SETSLOT NODE`, and returns one reply per slot.
async fn claim_each(
    conn: &Connection,
    server: &NodeProbe,
    deadline_ms: u64,
    slots: &[Slot],
    max_block_time: Duration,
) -> Result<Vec<Reply>, ConnectionError> {
    let mut replies = Vec::with_capacity(slots.len());
    for chunk in slots.chunks(pipeline_size(max_block_time, CLAIM_COST)) {
        let commands = chunk.iter().map(|slot| set_slot(*slot, SetSlot::Node(&server.id))).collect();
        replies.extend(deadline::pipeline_with_deadline(conn, server, deadline_ms, commands).await?);
    }
    Ok(replies)
}

/// Waits up to `GOSSIP_TIMEOUT` until the source, which `conn` leads to, has learned through gossip that `target` now
/// owns `slot`. Also returns `Ok` after the timeout.
///
/// If the source gets `SETSLOT NODE` before that, it can still receive an older gossip message in which the new owner
/// does not list the slot. Redis 7.0.13 to 7.0.15 and 7.2.0 to 7.2.3 then set `owner_not_claiming_slot` permanently. If
/// the slot later moves back, one delayed message makes them delete its keys
/// (<https://github.com/redis/redis/pull/12564>).
pub(super) async fn wait_for_gossip(
    conn: &Connection,
    lease: &Lease,
    slot: Slot,
    target: &NodeId,
) -> Result<(), ConnectionError> {
    let mut timer = PollTimer::start(Interval::Fixed(POLL_INTERVAL));
    while still_owns(conn, slot, target).await? && !timer.has_lasted(GOSSIP_TIMEOUT) {
        // Gossip usually arrives within a round trip, so do not sleep at first.
        if timer.elapsed() > POLL_INTERVAL {
            timer.pause().await;
        }
        // Continue only while this controller is sure to be the Raft leader. The next poll may send `SETSLOT`, and so
        // does the caller after the loop.
        lease.held().await;
    }
    lease.held().await;
    Ok(())
}

/// Returns whether the source still considers itself the owner of a slot that it migrates to `target`. Looks up a key
/// in the slot, which need not exist, and checks for `MOVED`. That is much cheaper than `CLUSTER NODES`.
async fn still_owns(conn: &Connection, slot: Slot, target: &NodeId) -> Result<bool, ConnectionError> {
    let mut usage = command(&["MEMORY", "USAGE"]);
    usage.arg(&PROBE_KEYS[usize::from(slot.get())]);
    match conn.request(&usage, conn.timeout()).await? {
        Ok(_) => Ok(true),
        Err(error_reply) if error_reply.code() == "ASK" => Ok(true),
        Err(error_reply) if error_reply.code() == "MOVED" => Ok(false),
        // The key lookup is denied or the cluster is down. Repeat `SETSLOT MIGRATING` instead, which changes nothing
        // and succeeds only on the slot's owner.
        Err(_) => Ok(conn.request(&set_slot(slot, SetSlot::Migrating(target)), conn.timeout()).await?.is_ok()),
    }
}

/// For each slot, a two-byte key name that hashes to that slot.
static PROBE_KEYS: LazyLock<Vec<[u8; 2]>> = LazyLock::new(|| {
    let mut names = vec![[0; 2]; SLOT_COUNT];
    for name in (0..=u16::MAX).map(u16::to_be_bytes) {
        names[usize::from(Slot::of_key(&name).get())] = name;
    }
    names
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_probe_key() {
        assert!(Slot::all().all(|slot| Slot::of_key(&PROBE_KEYS[usize::from(slot.get())]) == slot));
    }
}
