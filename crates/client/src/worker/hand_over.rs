//! Runs the application's callbacks as `slots` decides, and holds its work until a slot is served.

use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use slotkeeper_core::domain::{Address, Slot, SlotNumbers, SlotSet, Version};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::slots::{Admission, Slots};
use super::{EXPIRY_CHECK_INTERVAL, View, WorkerRange};
use crate::Routes;

/// The pause before a failed callback is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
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
    /// failed call is logged with `tracing`, and repeated while the slots are the worker's.
    fn acquire(&self, slots: &[WorkerRange]) -> impl Future<Output = Result<(), CallbackError>> + Send;

    /// Saves the state of `slots`, on which no work is in progress any more. A failed call is logged, and tried ten
    /// times or for as long as their next owner waits. After that, their state is lost, which makes a stop fail. A save
    /// that fencing refuses is no failure.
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
        let mut calls = JoinSet::new();
        loop {
            let now = Instant::now();
            let (work, next_timeout) = {
                let mut state = self.lock();
                (state.slots.take_work(now), state.slots.find_next_timeout())
            };
            for (callback, slots) in [(Callback::Release, work.release), (Callback::Acquire, work.acquire)] {
                if !slots.is_empty() {
                    calls.spawn(Arc::clone(&self).call(Arc::clone(&callbacks), callback, slots));
                }
            }
            let expiry_check = self.view.release_after.map(|_| now + EXPIRY_CHECK_INTERVAL);
            let wake_at = next_timeout.into_iter().chain(expiry_check).min();
            tokio::select! {
                _ = versions.changed() => {}
                () = self.work_due.notified() => {}
                Some(_) = calls.join_next() => {}
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
            }
        }
    }

    async fn call(self: Arc<Self>, callbacks: Arc<impl SlotCallbacks>, callback: Callback, slots: Vec<WorkerRange>) {
        let mut attempts = 0;
        let has_succeeded = loop {
            let call = async {
                match callback {
                    Callback::Acquire => callbacks.acquire(&slots).await,
                    Callback::Release => callbacks.release(&slots).await,
                }
            };
            let result = AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(|_| Err("it has panicked".into()));
            let Err(error) = result else { break true };
            attempts += 1;
            tracing::warn!(?callback, first = %slots[0].range, attempts, %error, "a callback of the worker has failed");
            if callback == Callback::Release {
                self.lock().failures.last_cause = Some(error.to_string());
            }
            sleep(RETRY_DELAY).await;
            // `take_work` repeats an acquisition, for those of its slots that are still wanted.
            if callback == Callback::Acquire {
                break false;
            }
            if attempts >= RELEASE_ATTEMPTS_MIN && !self.is_awaited(&slots) {
                self.give_up(&slots, error.to_string());
                break false;
            }
        };
        self.lock().slots.finish(&slots, has_succeeded);
        self.changed.send_replace(());
    }

    fn give_up(&self, slots: &[WorkerRange], cause: String) {
        let lost: SlotSet = slots.iter().flat_map(|part| part.range.slots()).collect();
        tracing::error!(slots = %lost, %cause, "the worker has given up a release, so the state of these slots is lost");
        let failures = &mut self.lock().failures;
        failures.given_up.insert_all(&lost);
        failures.last_cause = Some(cause);
    }

    /// Returns whether another worker waits for one of `slots`, and this one is not about to exit.
    fn is_awaited(&self, slots: &[WorkerRange]) -> bool {
        let state = self.lock();
        let awaited = state.list_awaited(&self.view.address);
        !state.is_leaving && slots.iter().any(|part| awaited.overlaps(part.range))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Callback {
    Acquire,
    Release,
}
