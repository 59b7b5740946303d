//! Group commit. A command is proposed immediately if none is in flight; otherwise it joins the next batch.

use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::StreamExt as _;
use openraft::impls::ProgressResponder;
use openraft::raft::{WriteResponse, WriteResult};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::raft::state_machine::Core;
use crate::raft::types::{Request, Types};

/// After this delay, a batch is sent even if others are still in flight.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(25);

/// A batch of this size indicates concurrent writers.
const LARGE_BATCH: usize = 8;
/// How often to yield to concurrent writers before closing a batch.
const YIELD_COUNT: u32 = 16;

pub(crate) type ProposalResult = WriteResult<Types>;

#[derive(Clone)]
pub(crate) struct ProposalBatcher {
    core: Core,
    queue: Arc<Mutex<Queue>>,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<(Request, oneshot::Sender<ProposalResult>)>,
    /// Sequence number of the waiting batch.
    batch: u64,
    previous_len: usize,
    /// Number of batches in flight, including single commands.
    in_flight: usize,
}

enum Admission {
    Immediate(Request),
    Queued { response: oneshot::Receiver<ProposalResult>, batch: u64 },
}

impl ProposalBatcher {
    pub(crate) fn new(core: Core) -> Self {
        Self { core, queue: Arc::default() }
    }

    pub(crate) const fn core(&self) -> &Core {
        &self.core
    }

    /// Proposes a command and waits until it is applied. Returns `None` if Raft has stopped.
    pub(crate) async fn write(&self, request: Request) -> Option<ProposalResult> {
        let (mut response, batch) = match self.join(request) {
            Admission::Immediate(request) => return self.write_alone(request).await,
            Admission::Queued { response, batch } => (response, batch),
        };
        if let Ok(response) = timeout(MAX_BATCH_DELAY, &mut response).await {
            return response.ok();
        }
        if self.claim_batch(batch) {
            tokio::spawn(self.clone().send());
        }
        response.await.ok()
    }

    /// Proposes a command without batching, only if this member is the leader in `term`.
    pub(crate) async fn write_in(&self, term: u64, request: Request) -> Option<ProposalResult> {
        let (responder, response) = ProgressResponder::complete_only();
        self.core.write(request).with_leader(term).responder(responder).await.ok()?;
        Some(response.await.ok()?.map(WriteResponse::from))
    }

    fn join(&self, request: Request) -> Admission {
        let mut queue = self.queue();
        let is_free = queue.in_flight == 0;
        if is_free {
            queue.in_flight = 1;
            if queue.previous_len < LARGE_BATCH {
                queue.previous_len = 1;
                return Admission::Immediate(request);
            }
            tokio::spawn(self.clone().send());
        }
        let (sender, response) = oneshot::channel();
        queue.waiting.push((request, sender));
        if queue.in_flight == 1 && !is_free && queue.waiting.len() >= LARGE_BATCH {
            // Overlap a second batch with the first one's disk sync.
            queue.in_flight = 2;
            tokio::spawn(self.clone().send());
        }
        Admission::Queued { response, batch: queue.batch }
    }

    /// Counts `batch` as in flight and returns true if it has not been sent yet.
    fn claim_batch(&self, batch: u64) -> bool {
        let mut queue = self.queue();
        let waits = queue.batch == batch;
        queue.in_flight += usize::from(waits);
        waits
    }

    async fn write_alone(&self, request: Request) -> Option<ProposalResult> {
        // The caller may be cancelled at any time.
        let _guard = InFlightGuard(self);
        self.core.client_write_many([request]).await.ok()?.next().await?.ok()
    }

    /// Sends batches until the queue is empty.
    async fn send(self) {
        loop {
            if self.queue().previous_len >= LARGE_BATCH {
                // Clients of the previous batch tend to write again together.
                for _ in 0..YIELD_COUNT {
                    yield_now().await;
                }
            }
            let batch = {
                let mut queue = self.queue();
                if queue.waiting.is_empty() {
                    queue.in_flight -= 1;
                    return;
                }
                queue.batch += 1;
                queue.previous_len = queue.waiting.len();
                take(&mut queue.waiting)
            };
            // Skip cancelled commands.
            let (requests, sender): (Vec<_>, Vec<_>) =
                batch.into_iter().filter(|(_, sender)| !sender.is_closed()).unzip();
            if requests.is_empty() {
                continue;
            }
            let Ok(mut written) = self.core.client_write_many(requests).await else { continue };
            for sender in sender {
                let Some(Ok(result)) = written.next().await else { break };
                drop(sender.send(result));
            }
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("lock poisoned")
    }
}

/// Starts the next batch when an unbatched command completes or is cancelled.
struct InFlightGuard<'a>(&'a ProposalBatcher);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.queue();
        match Handle::try_current() {
            Ok(runtime) if !queue.waiting.is_empty() => drop(runtime.spawn(self.0.clone().send())),
            _ => queue.in_flight -= 1,
        }
    }
}
