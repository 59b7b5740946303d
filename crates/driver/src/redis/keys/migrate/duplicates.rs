//! Resolves the keys that `MIGRATE` finds on both the source and the target.
//!
//! One copy is dropped only if both are equal, if the source's is known to be newer, or if the operator has chosen a
//! node whose values to discard. Otherwise the slot is blocked, and both copies stay.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use slotkeeper_core::domain::{Ack, ActionKind, Node, Slot};

use super::transfer::Path;
use super::{KeyMigrator, SlotOutcome};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::format_key;
use crate::redis::hints;
use crate::redis::keys::compare::{Duplicates, find_duplicates};
use crate::redis::keys::in_doubt::{self, GuardOutcome};
use crate::redis::keys::listing::{Key, KeyBatch, Listings, config_value};
use crate::redis::probe::{NodeError, NodeProbe};
use crate::{Loss, Reason};

/// Whose copies of a slot's keys are newer.
enum Newer {
    Source,
    Unknown { why: String },
}

impl KeyMigrator<'_> {
    /// Handles a `BUSYKEY` error, which means that a key of `batch` exists on both nodes. Returns `None` if the
    /// conflict is resolved, and otherwise the slot's outcome.
    pub(super) async fn resolve_duplicates(
        &self,
        path: Path<'_>,
        batch: &KeyBatch,
    ) -> Result<Option<SlotOutcome>, NodeError> {
        self.pool.settings().failpoints.reach("before-compare").await;
        let Duplicates { equal, different } = self.compare(path.conn, &batch.keys).await?;
        // One copy may have been deleted or have expired since the `BUSYKEY`, and it may have been the newer one.
        let has_duplicate_vanished = equal.is_empty() && different.is_empty();
        if has_duplicate_vanished && matches!(self.find_newer(batch.slot).await?, Newer::Unknown { .. }) {
            self.commit_conflict(batch.slot, &BTreeSet::new()).await?;
        }

        let (source, target) = (&self.source.node, &self.target.node);
        let target_serves = self.returns_keys || self.target_owns(batch.slot);
        let mut keeps_target = target_serves;
        let mut expendable = equal;
        if let Some(key) = different.first()
            && let Newer::Unknown { why } = self.find_newer(batch.slot).await?
        {
            let (owner, other) = if target_serves { (target, source) } else { (source, target) };
            let is_discarded = |node: &&Node| self.job.has_ack(&Ack::DiscardValues(node.id.clone()));
            // If the operator has named both nodes, the owner's values stay.
            let Some(loser) = [other, owner].into_iter().find(is_discarded) else {
                self.commit_conflict(batch.slot, &different).await?;
                let reason = format!(
                    "key {} has different values on {source} and {target}, and the newer one cannot be determined: \
                     {why}",
                    format_key(key)
                );
                return Ok(Some(SlotOutcome::Blocked(Reason::new(reason, hints::for_conflict(owner, other)))));
            };
            self.commit_discarded(batch, &different, loser).await?;
            keeps_target = loser.id == source.id;
            expendable.extend(different);
        }

        self.pool.settings().failpoints.reach("after-compare").await;
        self.job.lease.held().await;
        if keeps_target {
            // Clients may have written to the target since the comparison, so delete the source's copies instead of
            // overwriting the target's. Keys that exist only on the source are listed and moved again later.
            in_doubt::remove(path.conn, self.source, &expendable).await?;
            self.sent.fetch_add(u64::from(!expendable.is_empty()), Ordering::Relaxed);
            return Ok(None);
        }
        self.overwrite_target(path, batch).await
    }

    async fn compare(&self, conn: &Connection, keys: &[Key]) -> Result<Duplicates, NodeError> {
        let target = self.pool.shared(&self.job.cluster, &self.target.node).await?;
        find_duplicates(conn, &target, keys, self.pool.settings().big_key_bytes).await
    }

    /// Determines whether the source's copies in `slot` are newer than the target's.
    ///
    /// They are if clients were sent to the target only for keys that had left the source for good.
    async fn find_newer(&self, slot: Slot) -> Result<Newer, NodeError> {
        let node = &self.source.node;
        if self.returns_keys {
            return Ok(Newer::Unknown { why: format!("{node} does not own the slot") });
        }
        let conn = self.pool.shared(&self.job.cluster, node).await?;
        let current = NodeProbe::fetch(&conn, node, &[slot]).await?;
        let is_migrating_now = current.id == self.source.id && current.is_primary && current.migrates(slot);
        if !is_migrating_now || self.newer_copies.was_flag_missing(slot) {
            return Ok(Newer::Unknown { why: format!("the slot was not continuously MIGRATING on {node}") });
        }
        if self.target_owns(slot) {
            return Ok(Newer::Unknown { why: format!("{} also owns the slot", self.target.node) });
        }
        // No migrated key can have reappeared on a source that has not restarted or failed over since the target had no
        // keys in the slot.
        if self.newer_copies.is_owner_newer(slot, &current.history) {
            return Ok(Newer::Source);
        }
        // Nor can a restart bring one back with `appendfsync always`, which makes each deletion durable before any
        // redirect: `beforeSleep` in Redis 7.0 calls `flushAppendOnlyFile` before `handleClientsWithPendingWrites`.
        if self.is_original_primary(&current) && syncs_every_write(&conn).await? {
            return Ok(Newer::Source);
        }
        Ok(Newer::Unknown { why: format!("{node} restarted or was promoted, or another leader began the migration") })
    }

    fn target_owns(&self, slot: Slot) -> bool {
        self.target.slot_state(slot).is_owner()
    }

    /// Returns whether the source has been the primary since before the migration. This matters because a promoted
    /// replica can hold keys that had already moved. Being the primary in the topology is not enough, because the
    /// topology follows failovers. Always returns `false` for a repair, whose migration began at an unknown time.
    fn is_original_primary(&self, source: &NodeProbe) -> bool {
        let mut shards = self.job.topology.shards.iter();
        let is_original = shards
            .find(|shard| shard.primary.id == source.id)
            .is_some_and(|shard| !self.job.failed_over.contains(&shard.id));
        // Also check that the server itself reports no promotion, in case no controller observed the failover.
        is_original && matches!(self.job.action.kind, ActionKind::MoveSlots { .. }) && source.was_never_promoted()
    }

    /// Commits a report to the Raft log that keys of `slot` are on both nodes, and that either copy may be newer.
    /// `names` has the known ones.
    async fn commit_conflict(&self, slot: Slot, names: &BTreeSet<Vec<u8>>) -> Result<(), NodeError> {
        let message = format!(
            "keys had a value on both {} and {}; if one value is deleted or expires, clients read the other",
            self.source.node, self.target.node
        );
        let mut report = Loss::Possible.to_report(self.job.action.id, &[slot].into_iter().collect(), &message);
        report.keys = names.iter().map(|name| format_key(name)).collect();
        self.job.progress.commit_conflict(report).await.map_err(NodeError::Transient)
    }

    /// Records that the values of `names` on `loser` are about to be deleted.
    async fn commit_discarded(
        &self,
        batch: &KeyBatch,
        names: &BTreeSet<Vec<u8>>,
        loser: &Node,
    ) -> Result<(), NodeError> {
        let max_bytes = self.pool.settings().big_key_bytes;
        // The values of a key above the limit were not read. They may be equal, so that loss is only possible.
        let was_compared = batch.keys.iter().any(|key| key.bytes <= max_bytes && names.contains(&key.name));
        let loss = if was_compared { Loss::Shown } else { Loss::Possible };
        let message = format!("keys had two values, and those on {loser} were deleted as acknowledged");
        let mut report = loss.to_report(self.job.action.id, &[batch.slot].into_iter().collect(), &message);
        report.keys = names.iter().map(|name| format_key(name)).collect();
        self.job.progress.commit_loss(self.job.direction, report).await.map_err(NodeError::Transient)
    }

    /// Replaces the target's copies with the source's. Returns the slot's outcome if that fails.
    async fn overwrite_target(&self, path: Path<'_>, batch: &KeyBatch) -> Result<Option<SlotOutcome>, NodeError> {
        let error_reply = match self.send_replacing(path, batch).await? {
            Ok(reply) => {
                self.record_progress(batch, &reply);
                return Ok(None);
            }
            Err(error_reply) => error_reply,
        };
        if self.guard().record_error(batch.slot, batch.names(), &error_reply) == GuardOutcome::LoginRejected {
            let slot = BTreeSet::from([batch.slot]);
            in_doubt::resume(self.pool, &self.migrations.in_doubt, self.job, self.source, self.target, &slot).await?;
        }
        Ok(Some(SlotOutcome::Retry(self.describe_error(batch, &error_reply))))
    }

    /// Deletes the listed keys that their owner already has with the same value, and takes them out of `listings`. A
    /// former replica has mostly such keys, and `MIGRATE` would take several round trips per slot to find that out.
    pub(super) async fn drop_redundant(&self, conn: &Connection, listings: &mut Listings) -> Result<(), NodeError> {
        let keys: Vec<Key> = listings.values().flat_map(|listing| &listing.keys).cloned().collect();
        let equal = self.compare(conn, &keys).await?.equal;
        if equal.is_empty() {
            return Ok(());
        }
        self.job.lease.held().await;
        in_doubt::remove(conn, self.source, &equal).await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        for listing in listings.values_mut() {
            listing.keys.retain(|key| !equal.contains(&key.name));
        }
        Ok(())
    }
}

/// Returns whether the server writes each change to disk before it replies.
async fn syncs_every_write(conn: &Connection) -> Result<bool, NodeError> {
    Ok(config_value(conn, "appendonly").await?.as_deref() == Some("yes")
        && config_value(conn, "appendfsync").await?.as_deref() == Some("always"))
}
