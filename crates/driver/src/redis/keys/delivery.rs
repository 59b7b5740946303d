//! One batch or atomic transfer that the target's replicas have not confirmed, and its restore after a failover.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use slotkeeper_core::domain::{Checkpoint, SlotSet, plural};

use super::copies::KeyCopy;
use super::copies::file::CopyFile;
use super::copies::restore::{Expectation, Findings, find_absent, put_back};
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::probe::NodeProbe;
use crate::redis::window::EndMark;
use crate::{Job, Loss};

/// Keys that were sent to a primary, whatever the outcome.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) slots: SlotSet,
    pub(super) keys: Keys,
    /// A position of the primary after the last key, once one has been read.
    pub(super) end: EndMark,
    pub(super) is_restored: bool,
}

#[derive(Debug)]
pub(super) enum Keys {
    Batch {
        copies: Vec<KeyCopy>,
        /// A position of the primary before the first key.
        start: Checkpoint,
    },
    Transfer {
        file: Arc<CopyFile>,
        /// A restore that is repeated continues here, so that it brings back no key that a client has deleted since.
        next_chunk: usize,
    },
}

impl Delivery {
    pub(super) const fn is_transfer(&self) -> bool {
        matches!(self.keys, Keys::Transfer { .. })
    }

    /// Returns whether the delivery has values that could be put back.
    pub(super) fn has_values(&self) -> bool {
        match &self.keys {
            Keys::Batch { copies, .. } => copies.iter().any(|key| key.dump.is_some()),
            Keys::Transfer { file, .. } => file.chunk_count() > 0,
        }
    }

    /// Returns whether a server at `position` provably has all keys.
    pub(super) fn is_contained_in(&self, position: &Checkpoint) -> bool {
        self.end.get().is_some_and(|end| position.contains(end))
    }

    /// Returns whether the keys belong on `primary` now. Those of a transfer stay on the source until the hand-over.
    pub(super) fn belongs_on(&self, primary: &NodeProbe) -> bool {
        self.slots.iter().all(|slot| primary.owns(slot) || (primary.imports_slot(slot) && !self.is_transfer()))
    }

    /// Returns the delivery as one to a new primary, which has all keys at the position `end`.
    pub(super) fn renew(mut self, end: Option<&Checkpoint>) -> Self {
        if let Keys::Transfer { next_chunk, .. } = &mut self.keys {
            *next_chunk = 0;
        }
        Self { end: Arc::new(end.cloned().map(Into::into).unwrap_or_default()), is_restored: false, ..self }
    }
}

/// Reports the doubtful deliveries that an action could not restore. `event` describes the failover.
pub(super) fn report_unrestored(deliveries: Vec<Delivery>, job: &Job, event: &str) {
    let now = Instant::now();
    let mut findings = Findings::default();
    for Delivery { slots, keys, .. } in deliveries {
        match keys {
            Keys::Batch { copies, .. } => {
                findings.missing.extend(copies.into_iter().filter(|key| !key.has_expired(now)).map(|key| key.name));
            }
            Keys::Transfer { .. } => {
                let message =
                    format!("{event} before a replica had confirmed the slots, and no server took their keys");
                job.report_data_loss(Loss::Possible, &slots, &message);
            }
        }
    }
    findings.report_losses(job, event);
}

/// Restores deliveries on a primary on which they belong.
pub(super) struct Restorer<'a> {
    pub(super) pool: &'a ConnectionPool,
    pub(super) job: &'a Job,
    pub(super) primary: &'a NodeProbe,
    /// The other primary of the move. It has a key again if it has failed over too, or if the `MIGRATE` has failed.
    pub(super) sender: Option<&'a NodeProbe>,
}

impl Restorer<'_> {
    /// Restores `deliveries` in their order until one fails, and tells the operator what it has done. `event` describes
    /// the failover. Returns the number of keys that it has put back.
    pub(super) async fn run(&self, deliveries: &mut [Delivery], event: &str) -> Result<u64, ConnectionError> {
        let mut findings = Findings::default();
        let result = self.restore_all(deliveries, event, &mut findings).await;
        if findings.restored_keys > 0 {
            let Findings { restored_keys, restored_slots, .. } = &findings;
            let copied_at = deliveries.iter().filter_map(|delivery| match &delivery.keys {
                Keys::Transfer { file, .. } => SystemTime::now().checked_sub(file.began_at.elapsed()),
                Keys::Batch { .. } => None,
            });
            let since = copied_at.min().map(|time| humantime::format_rfc3339_seconds(time).to_string());
            self.job.warn(&format!(
                "slots {restored_slots}: {event}, and {} that no replica had confirmed came back from slotkeeper's \
                 copy; writes and deletes in these slots since {} may be lost",
                plural(restored_keys, "key"),
                since.as_deref().unwrap_or("the move of those keys")
            ));
        }
        findings.report_losses(self.job, event);
        result.map(|()| findings.restored_keys)
    }

    async fn restore_all(
        &self,
        deliveries: &mut [Delivery],
        event: &str,
        findings: &mut Findings,
    ) -> Result<(), ConnectionError> {
        let Self { pool, job, primary, .. } = *self;
        // `SELECT` changes the connection, so it is not one of the pool.
        let conn = pool.connect(&job.cluster, &primary.node).await?;
        // The batches were sent in order, so the primary has none after the first key that it lacks.
        let mut expectation = Expectation::FirstKeys;
        for delivery in deliveries {
            match &mut delivery.keys {
                Keys::Batch { copies, start } => {
                    if primary.checkpoint.has_forked_before(start) {
                        expectation = Expectation::NoKeys;
                    }
                    let copies = self.drop_keys_of_sender(copies.clone()).await?;
                    job.lease.held().await;
                    put_back(&conn, copies, &mut expectation, findings).await?;
                }
                Keys::Transfer { file, next_chunk } => {
                    while *next_chunk < file.chunk_count() {
                        match file.read_chunk(*next_chunk).await {
                            Ok((database, mut copies)) => {
                                copies.retain(|key| delivery.slots.contains(key.slot()));
                                conn.call(&command(&["SELECT", &database.to_string()])).await?;
                                job.lease.held().await;
                                put_back(&conn, copies, &mut Expectation::AnyParts, findings).await?;
                            }
                            Err(error) => {
                                let message =
                                    format!("{event}, and slotkeeper cannot read its copy of the keys: {error}");
                                job.report_data_loss(Loss::Possible, &delivery.slots, &message);
                            }
                        }
                        *next_chunk += 1;
                    }
                    conn.call(&command(&["SELECT", "0"])).await?;
                }
            }
            delivery.is_restored = true;
        }
        Ok(())
    }

    async fn drop_keys_of_sender(&self, copies: Vec<KeyCopy>) -> Result<Vec<KeyCopy>, ConnectionError> {
        let Some(sender) = self.sender else { return Ok(copies) };
        find_absent(&*self.pool.shared(&self.job.cluster, &sender.node).await?, copies).await
    }
}
