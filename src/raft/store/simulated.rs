//! A simulated disk for the tests that run whole Raft groups in one process.
//!
//! It uses real files and the production `Writer`, but runs that as a task, and replaces each fsync with a delay on the
//! simulated clock. A test can make the delay longer, make syncs fail, or crash the member during the delay, which may
//! lose the write.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;

use super::queue::{BATCH_MAX, Job};
use super::rows::WriteError;
use super::writer::{Writer, can_wait};
use crate::raft::FatalHook;

/// A simulated disk that survives member restarts. Clones share the same disk.
#[derive(Clone)]
pub struct Disk {
    dir: Arc<Path>,
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    rng: SmallRng,
    sync_ms: RangeInclusive<u64>,
    failing: bool,
    lying: bool,
}

impl Disk {
    /// Creates a disk in `dir` whose random behavior derives from `seed`.
    #[must_use]
    pub fn new(dir: PathBuf, seed: u64) -> Self {
        let inner = Inner { rng: SmallRng::seed_from_u64(seed), sync_ms: 0..=2, failing: false, lying: false };
        Self { dir: dir.into(), inner: Arc::new(Mutex::new(inner)) }
    }

    /// Sets the range of sync latency.
    pub fn set_sync_ms(&self, sync_ms: RangeInclusive<u64>) {
        self.inner.lock().sync_ms = sync_ms;
    }

    /// Sets whether syncs fail.
    pub fn set_failing(&self, failing: bool) {
        self.inner.lock().failing = failing;
    }

    /// Sets whether the disk acknowledges writes before they are durable. Tests use this fault to prove that the
    /// simulation detects lost writes.
    pub fn set_lying(&self, lying: bool) {
        self.inner.lock().lying = lying;
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Processes jobs in batches like `Writer::run`, until the store is closed or all senders are dropped.
    pub(super) async fn write(self, mut writer: Writer, mut jobs: UnboundedReceiver<Vec<Job>>) {
        let mut batch: Vec<Job> = Vec::new();
        while let Some(first) = jobs.recv().await {
            batch.extend(first);
            while batch.len() < BATCH_MAX
                && let Ok(more) = jobs.try_recv()
            {
                batch.extend(more);
            }
            if can_wait(&batch) {
                continue;
            }
            let closing = batch.iter().any(|job| matches!(job, Job::Close(_)));
            if let Err(reason) = self.commit(&mut writer, &mut batch).await {
                return fail(writer.on_fatal, batch, jobs, &reason).await;
            }
            if closing {
                writer.close();
                return report(&mut batch);
            }
            report(&mut batch);
        }
        writer.close();
    }

    /// Commits a batch either before or after the simulated sync delay, at random. A crash during the delay can
    /// therefore keep or lose the batch.
    async fn commit(&self, writer: &mut Writer, batch: &mut Vec<Job>) -> Result<(), String> {
        let (sync, early, failing, lying) = {
            let mut inner = self.inner.lock();
            let range = inner.sync_ms.clone();
            let sync = Duration::from_millis(inner.rng.random_range(range));
            (sync, inner.rng.random_bool(0.5), inner.failing, inner.lying)
        };
        if failing {
            return Err("simulated sync failure".to_owned());
        }
        let failed = |error: WriteError| error.to_string();
        if lying {
            // Acknowledge the jobs while their transaction is still open, so that a crash loses them.
            writer.begin(batch).map_err(failed)?;
            report(batch);
            sleep(sync).await;
            writer.end().map_err(failed)?;
        } else if early {
            writer.commit(batch).map_err(failed)?;
            sleep(sync).await;
        } else {
            sleep(sync).await;
            writer.commit(batch).map_err(failed)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Tells the senders of the jobs that they are durable, and empties the batch.
fn report(batch: &mut Vec<Job>) {
    for job in batch.drain(..) {
        job.report(Ok(()));
    }
}

/// Reports a fatal error, and rejects `batch` and every later job.
async fn fail(on_fatal: FatalHook, batch: Vec<Job>, mut jobs: UnboundedReceiver<Vec<Job>>, reason: &str) {
    let reason = format!("failed to write to the store: {reason}");
    let reject = |job: Job| job.report(Err(io::Error::other(reason.clone())));
    batch.into_iter().for_each(reject);
    on_fatal.call(&reason);
    while let Some(jobs) = jobs.recv().await {
        jobs.into_iter().for_each(reject);
    }
}
