//! Lets a process serve its slots, and hand them over. See `docs/reference/worker-protocol.md`.
//!
//! In a cluster with the driver `none`, slotkeeper moves no data and only divides the slots among the user's processes,
//! the workers. Each worker is the primary of one shard, and finds itself in the topology by its address.
//!
//! The controller probes the health of each worker, and gives the slots of one that fails to the others. A topology is
//! *current* while a controller that is in contact with its leader keeps confirming it, with a heartbeat every few
//! seconds.

mod changes;
mod forward;
mod hand_over;
mod peers;
mod probe;
mod rounds;
mod slots;
mod stop;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use slotkeeper_core::domain::{Address, Node, Slot, SlotNumbers, SlotRange, Version};

pub use self::changes::{SlotChange, SlotChanges};
pub use self::forward::{Routed, RoutedBody};
use self::hand_over::HandOver;
pub use self::hand_over::{CallbackError, NotOwner, SlotCallbacks, SlotGuard};
pub use self::peers::ForwardTls;
use self::peers::Peers;
pub use self::probe::Unhealthy;
pub use self::stop::{ServeError, StopError};
use crate::cache::AbortOnDrop;
use crate::{ClientError, Routes, TopologyCache};

/// How often a waiting task checks whether the topology has expired, or has been confirmed again.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A topology stays current for at least this many heartbeat intervals, in which the cache can leave a hung controller.
const HEARTBEATS_MIN: u32 = 3;

/// The slots of one process. Clones share their state.
///
/// In a planned change, the previous owner of a slot ends its work and releases the slot before the next one acquires
/// it. After a failure or a timeout, only fencing excludes the former owner: store the highest ownership number with
/// the data, and refuse writes with a lower one.
///
/// ```no_run
/// # use slotkeeper_client::{SlotCallbacks, TopologyCache, Worker};
/// # async fn example(cache: TopologyCache, rooms: impl SlotCallbacks) -> Result<(), Box<dyn std::error::Error>> {
/// let worker = Worker::new(cache, "10.0.0.1:9000".parse()?).with_callbacks(rooms);
/// // Around each piece of work. For an HTTP request, call `guard_or_forward`, and for the probe `answer_probe`.
/// let guard = worker.guard(b"room:7").await?;
/// println!("working on slot {} under the number {}", guard.slot, guard.ownership);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Worker {
    view: View,
    is_stopping: Arc<AtomicBool>,
    /// Unset while the application uses only the methods that read the topology.
    hand_over: Arc<OnceLock<(Arc<HandOver>, AbortOnDrop)>>,
    peers: Peers,
}

/// Finds the slots that the topology gives to one address.
#[derive(Clone, Debug)]
struct View {
    cache: TopologyCache,
    address: Address,
    /// See [`Worker::release_after`].
    release_after: Option<Duration>,
}

impl Worker {
    /// Follows the slots of `address`, which must be written as in the topology. A `client` token is enough.
    #[must_use]
    pub fn new(cache: TopologyCache, address: Address) -> Self {
        let view = View { cache, address, release_after: None };
        Self { view, is_stopping: Arc::default(), hand_over: Arc::default(), peers: Peers::http() }
    }

    /// Makes [`Self::guard_or_forward`] use HTTPS. The certificate of a worker must name its host in the topology.
    ///
    /// # Errors
    /// Returns [`ClientError::Config`] if a setting is invalid.
    pub fn forward_with_tls(mut self, tls: ForwardTls<'_>) -> Result<Self, ClientError> {
        self.peers = Peers::https(tls)?;
        Ok(self)
    }

    /// Makes the worker let go of its slots once it has had no current topology for `limit`, until it has one again. By
    /// default, it keeps serving while the controllers are unreachable.
    ///
    /// # Errors
    /// Fails if `limit` is less than three times [`crate::CacheOptions::wait`], which is 9 s by default, or if the
    /// worker has its callbacks already.
    pub fn release_after(mut self, limit: Duration) -> Result<Self, ClientError> {
        let minimum = self.view.cache.heartbeat_interval() * HEARTBEATS_MIN;
        let reason = if limit < minimum {
            format!("{limit:?} is less than {HEARTBEATS_MIN} heartbeat intervals ({minimum:?})")
        } else if self.hand_over.get().is_some() {
            "must be set before `with_callbacks`".to_owned()
        } else {
            self.view.release_after = Some(limit);
            return Ok(self);
        };
        Err(ClientError::Config { setting: "release_after", reason })
    }

    /// Calls `callbacks` for the slots that the worker gets and loses, in a task that ends with the last clone.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime, a second time, or after the first guard or probe.
    #[must_use]
    pub fn with_callbacks(self, callbacks: impl SlotCallbacks) -> Self {
        assert!(self.hand_over.set(self.start(callbacks)).is_ok(), "the worker has started without these callbacks");
        self
    }

    /// Waits until the worker serves the slot of `key`, and keeps it from releasing that slot until the guard is
    /// dropped. This method is cancel safe, so wrap it in a timeout to limit the wait. Do not take a second guard while
    /// you hold one, because the release that it may wait for needs the first to be dropped.
    ///
    /// # Errors
    /// Fails if the slot belongs to another worker.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn guard(&self, key: &[u8]) -> Result<SlotGuard, NotOwner> {
        self.hand_over().guard(key).await
    }

    /// Waits until the worker has `version` or a later one. If you forward work without [`Self::guard_or_forward`],
    /// its receiver calls this, with a timeout, before the guard.
    pub async fn wait_for_version(&self, version: Version) {
        _ = self.view.cache.watch().wait_for(|cached| *cached >= Some(version)).await;
    }

    /// Returns the slot of `key` and its ownership number, or `None` if the worker does not own that slot. A worker
    /// that takes part in the hand-over must also have acquired it. Unlike a guard, the result does not delay a
    /// release.
    #[must_use]
    pub fn find_ownership(&self, key: &[u8]) -> Option<(Slot, u64)> {
        let routes = self.view.routes_unless_released()?;
        let slot = routes.slot_of(key);
        if let Some((hand_over, _)) = self.hand_over.get() {
            return Some((slot, hand_over.lock().slots.find_served(slot)?));
        }
        let ownership = routes.topology().keys.numbers.get(slot);
        // The number is 0 if the cluster has no ownership numbers. The worker then owns nothing.
        (ownership > 0 && self.view.is_self(routes.node(slot)?)).then_some((slot, ownership))
    }

    /// Subscribes to the slots that the topology gives to the worker, whether or not their previous owner has released
    /// them. The first change has the slots that the worker already owns.
    #[must_use]
    pub fn watch(&self) -> SlotChanges {
        SlotChanges::new(self.view.clone())
    }

    fn hand_over(&self) -> &Arc<HandOver> {
        &self.hand_over.get_or_init(|| self.start(())).0
    }

    fn start(&self, callbacks: impl SlotCallbacks) -> (Arc<HandOver>, AbortOnDrop) {
        let hand_over = Arc::new(HandOver::new(self.view.clone()));
        let task = tokio::spawn(Arc::clone(&hand_over).run(callbacks));
        (hand_over, AbortOnDrop(task.abort_handle()))
    }
}

impl View {
    /// Returns whether the worker has let go of its slots. See [`Worker::release_after`].
    fn has_expired(&self) -> bool {
        self.release_after.is_some_and(|limit| !self.cache.is_current(limit))
    }

    fn routes_unless_released(&self) -> Option<Arc<Routes>> {
        if self.has_expired() { None } else { self.cache.routes() }
    }

    fn is_self(&self, node: &Node) -> bool {
        node.host == self.address.host && node.port == self.address.port
    }

    /// Returns the slots of this worker's shard, each with its ownership number.
    fn list_owned(&self, routes: &Routes) -> SlotNumbers {
        let topology = routes.topology();
        let mut owned = SlotNumbers::default();
        let Some(shard) = topology.shards.iter().find(|shard| self.is_self(&shard.primary)) else { return owned };
        for range in topology.table.ranges_of(&shard.id) {
            for (part, ownership) in topology.keys.numbers.runs_in(range) {
                owned.set(part, ownership);
            }
        }
        owned
    }
}

/// Adjacent slots that have the same ownership number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerRange {
    /// The slots.
    pub range: SlotRange,
    /// Each later owner of these slots has a higher number. The number is below 2^53.
    pub ownership: u64,
}
