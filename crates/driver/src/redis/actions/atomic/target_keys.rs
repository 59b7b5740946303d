//! Checks that an atomic migration would delete no keys that the target already has in its slots.
//!
//! If both nodes fail over during a classic migration, the `MIGRATING` and `IMPORTING` flags are lost and the target
//! may hold the only copy of some keys. Redis deletes those before an import starts (`asmStartImportTask` in 8.4), and
//! Valkey deletes them if the import fails.

use slotkeeper_core::domain::Slot;

use super::AtomicMigration;
use super::observe::Observation;
use crate::redis::deadline::{self, deadline_ms};
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::atomic::Dialect;
use crate::redis::setslot::{SetSlot, set_slot};

impl AtomicMigration<'_> {
    /// Returns whether the target already holds keys in the slots that have not moved yet. A Redis target must set the
    /// slots to `IMPORTING` to count their keys, and they stay in that state if it finds any.
    pub(super) async fn target_has_keys(&self, observed: &Observation) -> Result<bool, NodeError> {
        // Redis counts keys only in slots that it owns or imports.
        let must_open = self.dialect == Dialect::Redis;
        // Without a failover, any keys there are obsolete, and a Redis import may delete them. A Valkey target is still
        // checked on the first attempt. On a later one (`resumed`), it deletes the earlier attempt's keys itself.
        if self.job.failed_over.is_empty() && (must_open || self.job.resumed) {
            return Ok(false);
        }
        if must_open {
            self.set_remaining(observed, SetSlot::Importing(&observed.source.id)).await?;
        }
        let conn = self.pool.shared(&self.job.cluster, &observed.target.node).await?;
        let slots: Vec<Slot> = observed.pending.remaining.iter().collect();
        let target = NodeProbe::fetch(&conn, &observed.target.node, &slots).await?;
        let has_keys = slots.iter().any(|slot| target.slot_state(*slot).keys > 0);
        if must_open && !has_keys {
            self.set_remaining(observed, SetSlot::Stable).await?;
        }
        Ok(has_keys)
    }

    /// Sends `CLUSTER SETSLOT` with `state` to the target, for each remaining slot.
    ///
    /// The target rejects that for a slot that it is importing atomically, or whose leftover keys it is deleting
    /// (trimming). Those two errors are ignored, because such keys need not be preserved. Any other refusal is an
    /// error, because the target would then count 0 keys in a slot that may have some. For example, it refuses until it
    /// has heard that the source was promoted.
    async fn set_remaining(&self, observed: &Observation, state: SetSlot<'_>) -> Result<(), NodeError> {
        let conn = self.pool.shared(&self.job.cluster, &observed.target.node).await?;
        let commands = observed.pending.remaining.iter().map(|slot| set_slot(slot, state)).collect();
        self.job.lease.held().await;
        for reply in
            deadline::pipeline_with_deadline(&conn, &observed.target, deadline_ms(&observed.target), commands).await?
        {
            let Err(error_reply) = reply else { continue };
            if error_reply.is_denied() {
                return Err(conn.reply_error(error_reply).into());
            }
            if !["pending trim job", "active atomic slot migration"]
                .iter()
                .any(|words| error_reply.text().contains(words))
            {
                return Err(NodeError::Transient(conn.reply_error(error_reply).to_string().into()));
            }
        }
        Ok(())
    }
}
