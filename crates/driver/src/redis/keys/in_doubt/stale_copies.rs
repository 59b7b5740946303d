//! Deletes the copies of keys that a `MIGRATE` with an unknown outcome may have left on the target.
//!
//! The source has such a slot `MIGRATING` to a third primary, so that no client reaches the copies meanwhile. The slot
//! is *in doubt*, and its record ([`InDoubtSlot`]) names the keys.

use std::collections::BTreeSet;

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{NodeId, Slot, SlotSet};
use tracing::info;

use super::pending_restores::discard_pending_restores;
use crate::Job;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::deadline::{deadline_ms, pipeline_asking};
use crate::redis::hints::format_slots;
use crate::redis::migration_state::{InDoubtSlot, InDoubtSlots};
use crate::redis::probe::{NodeError, NodeProbe, member_ids};
use crate::redis::setslot::{SetSlot, set_slot};

/// The maximum number of keys that one pipeline deletes.
const DELETES_MAX: usize = 200;

/// Deletes the stale copies that a failed `MIGRATE` left on the target. Affects only those `slots` that the source now
/// redirects to a third node. Must run before clients are sent to the target again, and before a rollback moves keys
/// back.
///
/// The caller sets `MIGRATING` to the target again afterwards.
pub(crate) async fn resolve_in_doubt(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    slots: &[Slot],
) -> Result<(), NodeError> {
    let mut redirects = Vec::new();
    for &slot in slots {
        match source.flag(slot) {
            Some(Flag::Migrating(to)) if *to != target.id => redirects.push(Redirect { slot, to: to.clone() }),
            // The slot is not in doubt, so any record of it is outdated.
            _ => {
                records.slots.lock().remove(&(job.cluster.clone(), slot));
            }
        }
    }
    clean_up(pool, records, job, source, target, &redirects).await
}

/// Removes stale copies after the target rejected a login, and marks the slots as `MIGRATING` to the target again. This
/// must happen immediately: the migration may stop here, and clients need the keys that have already moved.
pub(crate) async fn resume(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    slots: &BTreeSet<Slot>,
) -> Result<(), NodeError> {
    let find_redirect = |slot: &Slot| Some(Redirect { slot: *slot, to: records.get(job, *slot)?.redirect });
    let redirects: Vec<Redirect> = slots.iter().filter_map(find_redirect).collect();
    if redirects.is_empty() {
        return Ok(());
    }
    clean_up(pool, records, job, source, target, &redirects).await?;
    let conn = pool.shared(&job.cluster, &source.node).await?;
    let open = redirects.iter().map(|redirect| set_slot(redirect.slot, SetSlot::Migrating(&target.id))).collect();
    for reply in conn.pipeline(open, conn.timeout()).await? {
        reply.map_err(|error_reply| conn.reply_error(error_reply))?;
    }
    Ok(())
}

/// A slot that the source has `MIGRATING` to another node than the target.
struct Redirect {
    slot: Slot,
    to: NodeId,
}

/// Deletes the stale copies in the slots of `redirects`, and their records.
///
/// Missing permissions cause only a warning. An error would leave the slots redirected to the third node, so clients
/// could not reach the migrated keys.
async fn clean_up(
    pool: &ConnectionPool,
    records: &InDoubtSlots,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    redirects: &[Redirect],
) -> Result<(), NodeError> {
    if redirects.is_empty() {
        return Ok(());
    }
    // Wait until this controller is sure that it is still the Raft leader. A former leader must not delete keys.
    job.lease.held().await;
    let slots = format_slots(&redirects.iter().map(|redirect| redirect.slot).collect::<Vec<_>>());
    let node = &target.node;
    let mut recorded: Vec<(&Redirect, Option<InDoubtSlot>)> = Vec::new();
    for redirect in redirects {
        // A record that names another source or third node stems from an earlier failure. Clients may have written its
        // keys on the target since.
        let is_current = |record: &InDoubtSlot| record.node == source.id && record.redirect == redirect.to;
        recorded.push((redirect, records.get(job, redirect.slot).filter(is_current)));
    }

    // A late `RESTORE-ASKING` could bring a deleted copy back. Without a record, it is unknown whether one is pending.
    let may_keys_arrive = recorded.iter().any(|(_, record)| record.as_ref().is_none_or(|record| record.may_arrive));
    if may_keys_arrive {
        match discard_pending_restores(pool, job, source, target).await {
            Err(NodeError::Permanent(reason)) => job.warn(&format!(
                "{slots}: keys sent to {node} earlier may still arrive, so keys that clients delete may \
             reappear: {reason}"
            )),
            result => result?,
        }
    }

    let mut with_unknown_copies = SlotSet::new();
    for (redirect, record) in &recorded {
        let has_unknown_copies = match record {
            Some(record) => !record.complete,
            // A flag that names another node of the target shard stems from a failover, not from a failed `MIGRATE`.
            None => !is_in_shard_of(job, target, &redirect.to),
        };
        if has_unknown_copies {
            with_unknown_copies.insert(redirect.slot);
        }
    }
    warn_of_stale_copies(job, target, &with_unknown_copies);

    for (redirect, record) in recorded {
        let slot = redirect.slot;
        let keys = record.map(|record| record.keys).unwrap_or_default();
        match remove_stale_copies(pool, job, source, target, slot, &keys).await {
            Err(error @ ConnectionError::Denied { .. }) => job.warn(&format!(
                "{slots}: cannot remove stale copies from {node}, so keys that clients delete may reappear: \
             {error}"
            )),
            result => result?,
        }
        records.slots.lock().remove(&(job.cluster.clone(), slot));
    }
    Ok(())
}

fn is_in_shard_of(job: &Job, primary: &NodeProbe, node: &NodeId) -> bool {
    let shard = job.topology.shards.iter().map(member_ids).find(|ids| ids.contains(&primary.id));
    shard.is_some_and(|ids| ids.contains(node))
}

/// Warns that the target may keep copies from an interrupted `MIGRATE` that the driver cannot identify and remove.
pub(crate) fn warn_of_stale_copies(job: &Job, target: &NodeProbe, slots: &SlotSet) {
    if !slots.is_empty() {
        job.warn(&format!(
            "slots {slots}: a MIGRATE to {} was interrupted and its outcome is unknown; keys that clients deleted \
             during the interruption may reappear",
            target.node
        ));
    }
}

/// Deletes `keys` on the target. Uses the existing connection, because a target that rejected the source's `AUTH` may
/// also reject a new connection from the controller.
async fn remove_stale_copies(
    pool: &ConnectionPool,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
    slot: Slot,
    keys: &BTreeSet<Vec<u8>>,
) -> Result<(), ConnectionError> {
    let state = target.slot_state(slot);
    // Delete nothing if the target owns the slot, because clients may have written to its copies.
    if keys.is_empty() || state.is_owner() {
        return Ok(());
    }
    let conn = pool.shared(&job.cluster, &target.node).await?;
    if state.flag.is_none() {
        // The target accepts the deletes only while it imports the slot. A promoted replica has the keys but not the
        // `IMPORTING` flag, so set it.
        conn.call(&set_slot(slot, SetSlot::Importing(&source.id))).await?;
    }
    remove(&conn, target, keys).await?;
    info!(cluster = %job.cluster, %slot, keys = keys.len(), target = %target.node,
        "removed possible stale copies from the target after a failed MIGRATE");
    Ok(())
}

/// Deletes keys in a `MIGRATING` or `IMPORTING` slot of `node`, with `ASKING` and `UNLINK`. The deletes run in a script
/// with a deadline, so that a stalled server does not execute them after clients have written the keys again.
pub(crate) async fn remove(
    conn: &Connection,
    node: &NodeProbe,
    keys: &BTreeSet<Vec<u8>>,
) -> Result<(), ConnectionError> {
    let unlink = |key: &Vec<u8>| {
        let mut unlink = command(&["UNLINK"]);
        unlink.arg(key.as_slice());
        unlink
    };
    // Each pipeline has its own deadline, and blocks the server only briefly.
    for chunk in keys.iter().map(unlink).collect::<Vec<_>>().chunks(DELETES_MAX) {
        for reply in pipeline_asking(conn, deadline_ms(node), chunk.to_vec()).await? {
            reply.map_err(|error_reply| conn.reply_error(error_reply))?;
        }
    }
    Ok(())
}
