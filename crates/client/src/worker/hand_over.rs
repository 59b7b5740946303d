//! Runs the application's callbacks as `slots` decides, and holds its work until a slot is served.

use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use slotkeeper_core::domain::{Address, Slot, SlotNumbers, SlotSet, Version};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::rounds::{Callback, Retry, Round, Rounds};
use super::slots::{Admission, Slots, select};
use super::{EXPIRY_CHECK_INTERVAL, View, WorkerRange};
use crate::Routes;

/// The pause before a failed callback is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause after a round in which a call has succeeded, which rules out an outage.
const PROGRESS_DELAY: Duration = Duration::from_millis(50);
/// A release is tried this often even if no other worker waits for it, because giving up loses the state.
const RELEASE_ATTEMPTS_MIN: u32 = 10;
/// How long a worker that starts waits for a leader to confirm its first topology.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a callback has failed.
pub type CallbackError = Box<dyn Error + Send + Sync>;

/// What an application does when it gets and loses slots. Calls for different slots can run at the same time, but the
/// calls for one slot alternate.
pub trait SlotCallbacks: Send + Sync + 'static {
    /// Loads the state of `slots`, whose previous owner has released them. Their work waits until this succeeds. A
    /// failed call is logged with `tracing`, and repeated with parts of the slots while they are the worker's.
    fn acquire(&self, slots: &[WorkerRange]) -> impl Future<Output = Result<(), CallbackError>> + Send;

    /// Saves the state of `slots`, on which no work is in progress any more. A failed call is logged, and repeated with
    /// parts of the slots. A slot that keeps failing is tried ten times or for as long as its next owner waits. After
    /// that, its state is lost, which makes a stop fail. A save that fencing refuses is no failure.
    fn release(&self, slots: &[WorkerRange]) -> impl Future<Output = Result<(), CallbackError>> + Send;
}

impl<T: SlotCallbacks> SlotCallbacks for Arc<T> {
    fn acquire(&self, slots: &[WorkerRange]) -> impl Future<Output = Result<(), CallbackError>> + Send {
        T::acquire(self, slots)
    }

    fn release(&self, slots: &[WorkerRange]) -> impl Future<Output = Result<(), CallbackError>> + Send {
        T::release(self, slots)
    }
}

/// The callbacks of an application without state.
impl SlotCallbacks for () {
    async fn acquire(&self, _: &[WorkerRange]) -> Result<(), CallbackError> {
        Ok(())
    }

    async fn release(&self, _: &[WorkerRange]) -> Result<(), CallbackError> {
        Ok(())
    }
}

/// A piece of work in progress. The worker does not release its slot until this is dropped.
#[derive(Debug)]
#[must_use = "the slot can be released as soon as the guard is dropped"]
pub struct SlotGuard {
    /// The slot of the key.
    pub slot: Slot,
    /// The slot's ownership number, with which to fence writes.
    pub ownership: u64,
    /// The slot that was entered, whatever the application does to the public field.
    entered: Slot,
    hand_over: Arc<HandOver>,
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if self.hand_over.state.lock().slots.leave(self.entered) {
            self.hand_over.work_due.notify_one();
        }
    }
}

/// The key belongs to another worker.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this worker does not own slot {slot} in version {version}")]
pub struct NotOwner {
    /// The slot of the key.
    pub slot: Slot,
    /// The worker to forward the request to, if there is one.
    pub owner: Option<Address>,
    /// The version that says so. Send it along, and let the owner pass it to [`crate::Worker::wait_for_version`].
    pub version: Version,
}

/// What a worker's task shares with its guards and probes.
#[derive(Debug)]
pub(super) struct HandOver {
    view: View,
    state: Mutex<State>,
    work_due: Notify,
    /// Signals each change of `state` for which anyone could wait.
    changed: watch::Sender<()>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub slots: Slots,
    /// The topology that `slots` follow.
    routes: Option<Arc<Routes>>,
    /// Whether `slots` ignore that topology, and want nothing.
    has_let_go: bool,
    /// Whether the worker exits without a successor.
    pub is_leaving: bool,
    pub failures: ReleaseFailures,
}

/// The failed releases that a stop reports.
#[derive(Debug, Default)]
pub(super) struct ReleaseFailures {
    /// The slots whose state is lost.
    pub given_up: SlotSet,
    pub last_cause: Option<String>,
}

impl State {
    pub fn version(&self) -> Option<Version> {
        self.routes.as_deref().map(Routes::version)
    }

    /// Returns the slots for whose release by `worker` their next owners wait.
    pub fn list_awaited(&self, worker: &Address) -> SlotSet {
        let mut awaited = SlotSet::new();
        for entry in self.routes.iter().flat_map(|routes| &routes.topology().releasing) {
            if entry.worker == *worker {
                awaited.insert_all(&entry.slots);
            }
        }
        awaited
    }
}

impl HandOver {
    pub fn new(view: View) -> Self {
        Self { view, state: Mutex::default(), work_due: Notify::new(), changed: watch::Sender::new(()) }
    }

    /// Locks the state, and brings it up to date with the cache.
    pub fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let lets_go = state.is_leaving || self.view.has_expired();
        if state.version() != self.view.cache.version() || state.has_let_go != lets_go {
            state.has_let_go = lets_go;
            state.routes = self.view.cache.routes();
            if let Some(routes) = state.routes.clone() {
                let owned = if lets_go { SlotNumbers::default() } else { self.view.list_owned(&routes) };
                state.slots.apply(&owned, &routes.topology().releasing, Instant::now());
            }
            self.work_due.notify_one();
            self.changed.send_replace(());
        }
        state
    }

    /// Calls `test` after each change of the state, until it returns a result.
    pub async fn wait_for<T>(&self, mut test: impl FnMut(&mut State) -> Option<T>) -> T {
        if let Some(result) = test(&mut self.lock()) {
            return result;
        }
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(result) = test(&mut self.lock()) {
                return result;
            }
            changed.changed().await.expect("`self` has the sender");
        }
    }

    pub async fn guard(self: &Arc<Self>, key: &[u8]) -> Result<SlotGuard, NotOwner> {
        let decide = |state: &mut State| {
            let routes = state.routes.as_ref()?;
            let slot = routes.slot_of(key);
            match state.slots.enter(slot) {
                Admission::Held => None,
                Admission::Granted(ownership) => {
                    Some(Ok(SlotGuard { slot, ownership, entered: slot, hand_over: Arc::clone(self) }))
                }
                Admission::NotOwned => {
                    let owner = routes.node(slot).filter(|node| !self.view.is_self(node));
                    let owner = owner.map(|node| Address::from(node.as_ref()));
                    Some(Err(NotOwner { slot, owner, version: routes.version() }))
                }
            }
        };
        self.wait_for(decide).await
    }

    /// Runs the callbacks until the task is aborted.
    pub async fn run(self: Arc<Self>, callbacks: impl SlotCallbacks) {
        // A lagging member could show slots that an earlier process at this address has released.
        if !matches!(timeout(CATCH_UP_TIMEOUT, self.view.cache.catch_up()).await, Ok(Ok(()))) {
            tracing::warn!("no leader has confirmed the worker's first topology");
        }
        let callbacks = Arc::new(callbacks);
        let mut versions = self.view.cache.watch();
        let mut running = JoinSet::new();
        let mut paused: Vec<Retry> = Vec::new();
        loop {
            let now = Instant::now();
            for retry in paused.extract_if(.., |retry| retry.due <= now) {
                if let Some(round) = self.resume(retry) {
                    running.spawn(Arc::clone(&self).run_round(Arc::clone(&callbacks), round));
                }
            }
            let (work, next_timeout) = {
                let mut state = self.lock();
                (state.slots.take_work(now), state.slots.find_next_timeout())
            };
            for (callback, slots) in [(Callback::Release, work.release), (Callback::Acquire, work.acquire)] {
                if !slots.is_empty() {
                    let round = Round { callback, rounds: Rounds::new(), parts: vec![slots] };
                    running.spawn(Arc::clone(&self).run_round(Arc::clone(&callbacks), round));
                }
            }
            let expiry_check = self.view.release_after.map(|_| now + EXPIRY_CHECK_INTERVAL);
            let wake_at =
                next_timeout.into_iter().chain(expiry_check).chain(paused.iter().map(|retry| retry.due)).min();
            tokio::select! {
                _ = versions.changed() => {}
                () = self.work_due.notified() => {}
                Some(ended) = running.join_next() => {
                    if let Ok(Some(retry)) = ended {
                        retry.join(&mut paused);
                    }
                }
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
            }
        }
    }

    /// Makes the calls of `round` at the same time, and returns the slots of those that fail.
    async fn run_round(self: Arc<Self>, callbacks: Arc<impl SlotCallbacks>, round: Round) -> Option<Retry> {
        let Round { callback, mut rounds, parts } = round;
        let attempt = rounds.failures + 1;
        let results = join_all(parts.iter().map(|part| self.call(&*callbacks, callback, part, attempt))).await;
        rounds.finish(results.iter().filter(|result| result.is_ok()).count());
        let cause = results.iter().rev().find_map(|result| result.as_ref().err())?.to_string();
        let failed = parts.into_iter().zip(&results).filter(|(_, result)| result.is_err());
        let due = Instant::now() + if rounds.failures == 0 { PROGRESS_DELAY } else { RETRY_DELAY };
        Some(Retry { callback, rounds, ranges: failed.flat_map(|(part, _)| part).collect(), due, cause })
    }

    /// Returns the next round for the slots of `retry` that are worth it. The others become idle.
    fn resume(&self, retry: Retry) -> Option<Round> {
        let Retry { callback, mut rounds, mut ranges, cause, .. } = retry;
        ranges.sort_by_key(|part| part.range.first());
        let mut failed: SlotSet = ranges.iter().flat_map(|part| part.range.slots()).collect();
        let needless = self.list_needless(callback, &failed, rounds.failures);
        if !needless.is_empty() {
            if callback == Callback::Release {
                self.give_up(&needless, cause);
            }
            self.finish(&select(&ranges, &needless), false);
            failed.remove_all(&needless);
        }
        if failed.is_empty() {
            return None;
        }
        let parts = rounds.cut(&failed).iter().map(|part| select(&ranges, part)).collect();
        Some(Round { callback, rounds, parts })
    }

    async fn call(
        &self,
        callbacks: &impl SlotCallbacks,
        callback: Callback,
        ranges: &[WorkerRange],
        attempt: u32,
    ) -> Result<(), CallbackError> {
        let call = async {
            match callback {
                Callback::Acquire => callbacks.acquire(ranges).await,
                Callback::Release => callbacks.release(ranges).await,
            }
        };
        let result = AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(|_| Err("it has panicked".into()));
        match &result {
            Ok(()) => self.finish(ranges, true),
            Err(error) => {
                let first = ranges[0].range;
                tracing::warn!(?callback, %first, attempt, %error, "a callback of the worker has failed");
                if callback == Callback::Release {
                    self.lock().failures.last_cause = Some(error.to_string());
                }
            }
        }
        result
    }

    fn finish(&self, ranges: &[WorkerRange], has_succeeded: bool) {
        self.lock().slots.finish(ranges, has_succeeded);
        self.work_due.notify_one();
        self.changed.send_replace(());
    }

    /// Returns those of the `failed` slots that are not worth a retry after `failures` rounds without a success.
    fn list_needless(&self, callback: Callback, failed: &SlotSet, failures: u32) -> SlotSet {
        let state = self.lock();
        let awaited = state.list_awaited(&self.view.address);
        let is_needed = |slot| match callback {
            Callback::Acquire => state.slots.needs_acquisition(slot),
            Callback::Release => failures < RELEASE_ATTEMPTS_MIN || (awaited.contains(slot) && !state.is_leaving),
        };
        failed.iter().filter(|slot| !is_needed(*slot)).collect()
    }

    fn give_up(&self, slots: &SlotSet, cause: String) {
        tracing::error!(%slots, %cause, "the worker has given up a release, so the state of these slots is lost");
        let failures = &mut self.lock().failures;
        failures.given_up.insert_all(slots);
        failures.last_cause = Some(cause);
    }
}
