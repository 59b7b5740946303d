//! The writes that `Store` asks of the `writer` thread, and the [`Queue`] that carries them there.

use std::io;
use std::mem::take;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::snapshot_format::SnapshotFile;
use crate::raft::types::{LogId, Types};
use crate::state::AuditRecord;

/// Soft limit on jobs per transaction, to bound latency.
pub(super) const BATCH_MAX: usize = 1024;

pub(super) type Done = oneshot::Sender<io::Result<()>>;

/// A write operation. Jobs are written in the order sent.
pub(super) enum Job {
    /// Appends log entries. Each row is an entry's index and its JSON encoding.
    Append { rows: Vec<(u64, String)>, flushed: IOFlushed<Types> },
    /// Sets `key` to `text` in the `raft_meta` table. `done` is notified once the value is durable.
    Meta { key: &'static str, text: String, done: Done },
    /// Saves the commit index as part of a later transaction. After a restart, the saved index lets the member apply
    /// most of its log without waiting for a leader.
    Committed { text: String },
    /// Deletes the log entries after index `after`, or all entries if it is `None`. No caller waits for this, because
    /// jobs keep their order: the deletion is durable by the time that a later `Append` is.
    Truncate { after: Option<u64> },
    /// Purges the log up to an index. The rows are deleted incrementally.
    Purge { upto: LogId },
    /// Saves the audit records of applied entries. The write can be deferred, because replaying the log after a crash
    /// recreates the records.
    Audit(Vec<AuditRecord>),
    /// Imports the audit records of a received snapshot.
    ImportAudit { snapshot_file: Arc<SnapshotFile>, done: Done },
    /// Incrementally deletes audit records before this sequence number.
    AuditFrom(u64),
    /// Makes all earlier jobs durable, including the buffered audit records and commit index.
    Flush(Done),
    /// Flushes and stops the writer.
    Close(Done),
}

impl Job {
    /// Whether the job can stay buffered until another job triggers a transaction. No caller waits for such a job.
    pub(super) const fn is_deferrable(&self) -> bool {
        !matches!(
            self,
            Self::Append { .. } | Self::Meta { .. } | Self::ImportAudit { .. } | Self::Flush(_) | Self::Close(_)
        )
    }

    /// Passes the result to the sender of the job, if it waits for one.
    pub(super) fn report(self, result: io::Result<()>) {
        match self {
            Self::Append { flushed, .. } => flushed.io_completed(result),
            // Ignore a send error: it only means that the caller has stopped waiting for the result.
            Self::Meta { done, .. } | Self::ImportAudit { done, .. } | Self::Flush(done) | Self::Close(done) => {
                drop(done.send(result));
            }
            Self::Committed { .. }
            | Self::Truncate { .. }
            | Self::Purge { .. }
            | Self::Audit(_)
            | Self::AuditFrom(_) => {}
        }
    }
}

/// Buffers jobs so that the writer thread wakes less often. The buffer is sent to the writer when it is full, when a
/// job cannot be deferred, or when the queue is dropped.
pub(super) struct Queue {
    waiting: Mutex<Vec<Job>>,
    sender: JobSender,
}

/// Channel to the writer thread. Tests that simulate a Raft group run the writer as a tokio task instead.
pub(super) enum JobSender {
    Thread(Sender<Vec<Job>>),
    #[cfg(feature = "test-util")]
    Task(tokio::sync::mpsc::UnboundedSender<Vec<Job>>),
}

impl Queue {
    pub fn new(sender: JobSender) -> Self {
        Self { waiting: Mutex::default(), sender }
    }

    /// Buffers a job. Sends the buffer to the writer if it is full or the job cannot be deferred. Sending fails if the
    /// writer has stopped.
    pub fn send(&self, job: Job) -> io::Result<()> {
        let mut waiting = self.waiting.lock();
        let wake_writer = !job.is_deferrable() || waiting.len() + 1 >= BATCH_MAX;
        waiting.push(job);
        // Keep the lock while sending, so that jobs reach the writer in the order in which they were queued.
        if wake_writer { self.sender.send(take(&mut waiting)) } else { Ok(()) }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        // Ignore a send error. It means that the writer has stopped, and the writer reports its own failures.
        drop(self.sender.send(take(self.waiting.get_mut())));
    }
}

impl JobSender {
    fn send(&self, jobs: Vec<Job>) -> io::Result<()> {
        let sent = match self {
            Self::Thread(sender) => sender.send(jobs).is_ok(),
            #[cfg(feature = "test-util")]
            Self::Task(sender) => sender.send(jobs).is_ok(),
        };
        if sent { Ok(()) } else { Err(io::Error::other("the store is closed")) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    fn deferrable(n: u64) -> Job {
        Job::AuditFrom(n)
    }

    fn numbers(jobs: &[Job]) -> Vec<u64> {
        let number = |job: &Job| if let Job::AuditFrom(n) = job { *n } else { 0 };
        jobs.iter().map(number).collect()
    }

    #[test]
    fn urgent_job_flushes_deferred_jobs_in_order() {
        let (sender, jobs) = channel();
        let queue = Queue::new(JobSender::Thread(sender));
        queue.send(deferrable(1)).unwrap();
        queue.send(deferrable(2)).unwrap();
        assert!(jobs.try_recv().is_err(), "nothing woke the writer");
        queue.send(Job::Flush(oneshot::channel().0)).unwrap();
        queue.send(deferrable(3)).unwrap();
        assert_eq!(numbers(&jobs.recv().unwrap()), [1, 2, 0]);
        assert!(jobs.try_recv().is_err());
    }

    #[test]
    fn deferred_jobs_are_sent_when_full_or_dropped() {
        let (sender, jobs) = channel();
        let queue = Queue::new(JobSender::Thread(sender));
        (0..1025).for_each(|n| queue.send(deferrable(n)).unwrap());
        assert_eq!(numbers(&jobs.recv().unwrap()), (0..1024).collect::<Vec<_>>());
        assert!(jobs.try_recv().is_err());
        drop(queue);
        assert_eq!(numbers(&jobs.recv().unwrap()), [1024]);
    }

    #[test]
    fn urgent_job_fails_after_the_writer_stops() {
        let queue = Queue::new(JobSender::Thread(channel().0));
        queue.send(deferrable(1)).unwrap();
        let error = queue.send(Job::Flush(oneshot::channel().0)).unwrap_err();
        assert_eq!(error.to_string(), "the store is closed");
    }
}
