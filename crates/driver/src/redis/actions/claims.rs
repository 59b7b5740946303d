//! Records in the Raft log which slots the target of an unfinished move has taken, and reports those that it loses
//! again.
//!
//! The target can lose a slot that it has claimed:
//!
//! 1. Slot 7 and its 100 keys move from A to B, and B claims the slot with `CLUSTER SETSLOT 7 NODE B`.
//! 2. A crashes before its replica has heard of that. The replica is promoted with a higher config epoch, and wins slot
//!    7 back. It has no keys there, because it has replicated their deletion by `MIGRATE`.
//! 3. B deletes its 100 keys, as any node does in a slot that it loses.
//!
//! The servers now look as if the move of an empty slot had never begun. Only the record "B has claimed slot 7 with 100
//! keys" shows the loss.
//!
//! Classic and atomic migration therefore both call [`record`], which commits an arrival. They call [`check`] with each
//! later probe of the two nodes.
//!
//! Two comparisons of checkpoints decide what a probe proves. `a.continues(b)` means that the same process has been the
//! primary since `b`, without a restart or a promotion. `a.contains(b)` means that the server provably has every write
//! up to `b`, which can also be true for a promoted replica.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Arrival, Slot, SlotSet, TopologyShard};

use crate::redis::conn::pool::ConnectionPool;
use crate::redis::keys::transit::is_mostly_lost;
use crate::redis::probe::{NodeError, NodeProbe, find_address, member_ids};
use crate::{Job, Loss};

/// Commits that `target`, the primary of `to`, owns `slots`, or imports them and is about to claim them.
pub(crate) async fn record(job: &Job, to: &TopologyShard, target: &NodeProbe, slots: &[Slot]) -> Result<(), NodeError> {
    let earlier = job.progress.claim(job.action.id).filter(|claim| claim.shard == to.id);
    // The earlier record is current if the same process is still the primary. After a restart or a failover, it is
    // renewed with a new checkpoint, and keeps only the slots that the target still owns.
    let is_current = earlier.as_ref().is_none_or(|claim| target.checkpoint.continues(&claim.checkpoint));
    let mut keys: BTreeMap<Slot, u64> = earlier.into_iter().flat_map(|claim| claim.keys).collect();
    // There is nothing new to commit. This also applies if `slots` is empty.
    if slots.iter().all(|slot| is_current && keys.contains_key(slot)) {
        return Ok(());
    }
    keys.retain(|slot, _| is_current || target.owns(*slot));
    keys.extend(slots.iter().map(|slot| (*slot, target.slot_state(*slot).keys)));
    let claim = Arrival { shard: to.id.clone(), checkpoint: target.checkpoint.clone(), keys: Vec::from_iter(keys) };
    job.progress.commit_claim(job.action.id, Some(claim)).await.map_err(NodeError::Transient)
}

/// Drops `slots` from the record, before the driver itself returns them to the source.
pub(super) async fn withdraw(job: &Job, slots: &[Slot]) -> Result<(), NodeError> {
    let Some(mut claim) = job.progress.claim(job.action.id) else { return Ok(()) };
    let count_before = claim.keys.len();
    claim.keys.retain(|(slot, _)| !slots.contains(slot));
    let rest = match claim.keys.len() {
        0 => None,
        count if count == count_before => return Ok(()),
        _ => Some(claim),
    };
    job.progress.commit_claim(job.action.id, rest).await.map_err(NodeError::Transient)
}

/// Reports the claimed slots that belong to another shard now, unless `target` still has their keys.
pub(crate) async fn check(
    pool: &ConnectionPool,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
) -> Result<(), NodeError> {
    let Some(claim) = job.progress.claim(job.action.id) else { return Ok(()) };
    // The target may lack writes from before the claim, because of a restart or a failover. That is another kind of
    // loss, which the module `keys::transit` reports.
    if !target.checkpoint.contains(&claim.checkpoint) {
        return Ok(());
    }
    let shard = job.topology.shards.iter().find(|shard| shard.id == claim.shard);
    let target_shard = shard.map(member_ids).unwrap_or_default();
    // Decide whose view of the slots' owners to trust. The process that made the claim knows whether it has lost a
    // slot. A promoted replica or a restarted target may just never have heard of the claim, so in that case the source
    // is asked.
    let is_claimant = target.checkpoint.continues(&claim.checkpoint);
    let witness = if is_claimant { target } else { source };

    let mut suspects = Vec::new();
    for (slot, keys) in claim.keys {
        let Some(owner) = witness.owner(slot) else { continue };
        // The slot is still in the target's shard, so nothing has made it delete the keys.
        if target_shard.contains(&owner.id) || target.owns(slot) {
            continue;
        }
        let is_importing = target.flag(slot).is_some();
        let may_be_lost = if is_claimant {
            // `record` can run before the claim is sent. A slot that is still `IMPORTING` has not been claimed yet, and
            // so cannot have been lost.
            !is_importing
        } else {
            // Only missing keys can show the loss, so the slot must have had some, and the target must count them.
            // Redis 8.4 counts keys only in slots that it owns or imports.
            keys > 0 && (is_importing || !target.hides_unowned_keys())
        };
        if may_be_lost {
            suspects.push((slot, keys));
        }
    }
    if suspects.is_empty() {
        return Ok(());
    }

    // The probes need not have counted these slots, so count them now. A node that loses a slot deletes all its keys.
    let slots: Vec<Slot> = suspects.iter().map(|(slot, _)| *slot).collect();
    let conn = pool.shared(&job.cluster, &target.node).await?;
    let on_target = NodeProbe::fetch(&conn, &target.node, &slots).await?;
    let mut emptied = suspects;
    emptied.retain(|(slot, _)| on_target.slot_state(*slot).keys == 0);
    // If every suspect slot still has keys on the target, nothing is lost. Otherwise, `winner` is the present owner of
    // the first emptied slot, which the report names.
    let Some(winner) = emptied.first().and_then(|(slot, _)| witness.owner(*slot)) else { return Ok(()) };

    let conn = pool.shared(&job.cluster, &source.node).await?;
    let on_source = NodeProbe::fetch(&conn, &source.node, &slots).await?;
    let keys_before: u64 = emptied.iter().map(|(_, keys)| keys).sum();
    let keys_on_source: u64 = emptied.iter().map(|(slot, _)| on_source.slot_state(*slot).keys).sum();
    let (loss, consequence) = judge_loss(keys_before, (winner.id == source.id).then_some(keys_on_source));
    let winner = find_address(&job.topology, &winner.id);
    // Redis 6 does not replicate this deletion, so the operator can still recover the keys from a replica.
    let has_leftovers = target_shard.len() > 1 && target.deletes_slots_only_locally();
    let leftovers = if has_leftovers { "; its replicas keep these keys until their next full sync" } else { "" };
    let message =
        format!("{} lost the slots to {winner} after the hand-over, and {consequence}{leftovers}", target.node);
    let taken: SlotSet = emptied.iter().map(|(slot, _)| *slot).collect();
    job.report_data_loss(loss, &taken, &message);
    Ok(())
}

/// Returns how certain the loss of `keys_before` is, and the words for it. `keys_on_winner` is known only if the source
/// has won the slots. Deletes and expiry could explain a small difference, so more than half must be gone.
fn judge_loss(keys_before: u64, keys_on_winner: Option<u64>) -> (Loss, String) {
    if keys_before == 0 {
        (Loss::Possible, "any writes that it took in between are lost".to_owned())
    } else if keys_on_winner.is_some_and(|present| is_mostly_lost(present, keys_before)) {
        (Loss::Shown, format!("it has deleted their {keys_before} keys"))
    } else {
        (Loss::Possible, format!("their {keys_before} keys are deleted unless another tool migrated them"))
    }
}
