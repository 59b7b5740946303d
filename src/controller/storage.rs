//! Reads the audit log of this member, and hashes, snapshots and exports its copy of the replicated state.
//!
//! The HTTP server calls this for the audit and backup endpoints. The audit log is the numbered list of who has done
//! what, which the state machine writes while it applies commands.

use slotkeeper_core::domain::{ClusterId, ClusterScope, Slot};

use super::{AuditRecord, Backup, Caller, ControlError, Controller, Op};
use crate::raft::off_thread;
use crate::state::AuditOnlyOp;

/// The audit log and the snapshots of this member.
#[derive(Clone, Copy)]
pub struct Storage<'a> {
    pub(super) controller: &'a Controller,
}

impl Storage<'_> {
    /// Returns up to `limit` audit records with a sequence number above `after`, in ascending order.
    ///
    /// # Errors
    /// [`ControlError::Unavailable`] when the store cannot be read.
    pub async fn audit(self, after: u64, limit: usize) -> Result<Vec<AuditRecord>, ControlError> {
        Ok(self.controller.group().audit(after, limit).await?)
    }

    /// Returns the sequence number of the newest locally applied audit record, or 0 if there is none.
    #[must_use]
    pub fn last_audit_seq(self) -> u64 {
        self.controller.read(|state| state.audit_head.seq)
    }

    /// Like [`Self::audit`], but skips the records outside `scope`.
    ///
    /// # Errors
    /// Fails like [`Self::audit`].
    pub async fn audit_in(
        self,
        scope: &ClusterScope,
        mut after: u64,
        limit: usize,
    ) -> Result<Vec<AuditRecord>, ControlError> {
        const SCAN_BATCH_SIZE: usize = 1000;
        if scope.is_all() {
            return self.audit(after, limit).await;
        }
        let mut records = Vec::new();
        while records.len() < limit {
            let batch = self.audit(after, SCAN_BATCH_SIZE).await?;
            // Only a full batch can have more records after it.
            let next = batch.get(SCAN_BATCH_SIZE - 1).map(|last| last.seq);
            records.extend(batch.into_iter().filter(|record| scope.allows_resource(record.cluster.as_ref())));
            let Some(next) = next else { break };
            after = next;
        }
        records.truncate(limit);
        Ok(records)
    }

    /// Returns the latest `limit` audit records in the history of `slot`, newest first.
    ///
    /// # Errors
    /// Fails like [`Self::audit`].
    pub async fn moves(self, cluster: &ClusterId, slot: Slot, limit: usize) -> Result<Vec<AuditRecord>, ControlError> {
        Ok(self.controller.group().moves(cluster.clone(), slot, limit).await?)
    }

    /// Returns the applied index and the state's hash.
    #[must_use]
    pub fn state_hash(self) -> (u64, String) {
        self.controller.group().state_hash()
    }

    /// Runs [`Self::state_hash`] on a blocking thread, because hashing a large state is slow.
    pub async fn state_hash_off_thread(self) -> (u64, String) {
        let controller = self.controller.clone();
        off_thread(move || controller.storage().state_hash()).await.expect("hashing a state does not fail")
    }

    /// Writes a snapshot of the applied state so that the log can be purged. Returns the snapshot's index.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be written.
    pub async fn take_snapshot(self) -> Result<u64, ControlError> {
        Ok(self.controller.group().take_snapshot().await?)
    }

    /// Exports a snapshot of the applied state. The export is audited first, so the snapshot includes that record.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read, or if `require_audit` is set and the group cannot commit the audit record.
    pub async fn backup(self, caller: &Caller, require_audit: bool) -> Result<Backup, ControlError> {
        match self.controller.submit(caller, Op::Note { what: AuditOnlyOp::Backup }).await {
            // This member may hold the last copy of the state, so an export must work without a quorum.
            Err(error @ (ControlError::Unavailable(_) | ControlError::Timeout)) if !require_audit => {
                tracing::warn!(%error, "exporting a snapshot for {} without an audit record", caller.actor.principal);
            }
            result => drop(result?),
        }
        Ok(self.controller.group().backup().await?)
    }
}
