//! Tells a process which slots it owns. See `docs/how-to/workers.md`.
//!
//! In a cluster with the driver `none`, slotkeeper moves no data and only divides the slots among the user's processes,
//! the workers. Each worker is the primary of one shard, and finds itself in the topology by its address.
//!
//! The controller probes the health of each worker, and gives the slots of one that fails to the others. A topology is
//! *current* while a controller that is in contact with its leader keeps confirming it, with a heartbeat every few
//! seconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use slotkeeper_core::domain::{Address, Node, Slot, SlotNumbers, SlotRange, Version};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::{ClientError, Routes, TopologyCache};

/// How often a waiting task checks whether the topology has expired, or has been confirmed again.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A topology stays current for at least this many heartbeat intervals, in which the cache can leave a hung controller.
const HEARTBEATS_MIN: u32 = 3;

/// The slots of one process. Clones share their state.
///
/// Processes learn of a change at different times, so two of them can believe that they own a slot. Only fencing
/// excludes the former owner: store the highest ownership number with the data, and refuse writes with a lower one.
///
/// ```no_run
/// # async fn example(cache: slotkeeper_client::TopologyCache) -> Result<(), Box<dyn std::error::Error>> {
/// let worker = slotkeeper_client::Worker::new(cache, "10.0.0.1:9000".parse()?);
/// let mut changes = worker.watch();
/// loop {
///     let change = changes.next().await;
///     println!("lost {:?}, gained {:?}", change.lost, change.gained);
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Worker {
    cache: TopologyCache,
    address: Address,
    /// See [`Self::release_after`].
    release_after: Option<Duration>,
    is_stopping: Arc<AtomicBool>,
}

impl Worker {
    /// Follows the slots of `address`, which must be written as in the topology. A `client` token is enough.
    #[must_use]
    pub fn new(cache: TopologyCache, address: Address) -> Self {
        Self { cache, address, release_after: None, is_stopping: Arc::default() }
    }

    /// Makes the worker let go of its slots once it has had no current topology for `limit`, until it has one again. By
    /// default, it keeps serving while the controllers are unreachable.
    ///
    /// # Errors
    /// Fails if `limit` is less than three times [`crate::CacheOptions::wait`], which is 9 s by default.
    pub fn release_after(self, limit: Duration) -> Result<Self, ClientError> {
        let minimum = self.cache.heartbeat_interval() * HEARTBEATS_MIN;
        if limit < minimum {
            let reason = format!("{limit:?} is less than {HEARTBEATS_MIN} heartbeat intervals ({minimum:?})");
            return Err(ClientError::Config { setting: "release_after", reason });
        }
        Ok(Self { release_after: Some(limit), ..self })
    }

    /// Returns the slot of `key` and its ownership number, or `None` if the worker does not own that slot.
    #[must_use]
    pub fn find_ownership(&self, key: &[u8]) -> Option<(Slot, u64)> {
        let routes = self.routes_unless_released()?;
        let slot = routes.slot_of(key);
        let ownership = routes.topology().keys.numbers.get(slot);
        // The number is 0 if the cluster has no ownership numbers. The worker then owns nothing.
        (ownership > 0 && self.is_self(routes.node(slot)?)).then_some((slot, ownership))
    }

    /// Subscribes to the changes. The first one has the slots that the worker already owns.
    #[must_use]
    pub fn watch(&self) -> SlotChanges {
        SlotChanges { worker: self.clone(), versions: self.cache.watch(), version: None, owned: SlotNumbers::default() }
    }

    /// Checks whether the worker can take slots. Call this in the handler of the controller's probe, and pass the
    /// request's header `Slotkeeper-Node` as `listed_as`.
    ///
    /// Do not call it for the platform's readiness or liveness probe. It fails on all workers while the controllers are
    /// down, although they keep serving their slots.
    ///
    /// # Errors
    /// Returns the reason, which the handler should send with status 503.
    pub fn check_health(&self, listed_as: Option<&str>) -> Result<(), Unhealthy> {
        if listed_as.is_some_and(|listed| listed != self.address.to_string()) {
            return Err(Unhealthy::OtherAddress(self.address.clone()));
        }
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err(Unhealthy::Stopping);
        }
        if !self.cache.is_current(self.cache.heartbeat_interval() * HEARTBEATS_MIN) {
            // The probe shows that a controller runs. After its outage, the poller can back off for so long that the
            // next probes would fail too, and the worker would lose its slots.
            if listed_as.is_some() {
                self.cache.request_confirmation();
            }
            let reason = match self.cache.status().error {
                Some(error) => error.to_string(),
                None => "no up-to-date controller has responded".to_owned(),
            };
            return Err(Unhealthy::NoCurrentTopology(reason));
        }
        if self.cache.routes().is_some_and(|routes| routes.topology().keys.numbers.is_empty()) {
            return Err(Unhealthy::NoOwnershipNumbers);
        }
        Ok(())
    }

    /// Makes [`Self::check_health`] fail, and waits up to `limit` until the worker has no slots. Keep serving
    /// meanwhile.
    ///
    /// Returns whether the slots are gone. They stay if no other worker can take them.
    pub async fn stop(&self, limit: Duration) -> bool {
        // The controller's next probes fail, which makes it move the slots to other workers.
        self.is_stopping.store(true, Ordering::Relaxed);
        let mut changes = self.watch();
        // A new subscription owns nothing yet. Load the present slots, or the loop below would end at once.
        changes.update();
        let released = async {
            while !changes.owned.is_empty() {
                changes.next().await;
            }
        };
        timeout(limit, released).await.is_ok()
    }

    /// Returns `None` while the worker has let go of its slots. See [`Self::release_after`].
    fn routes_unless_released(&self) -> Option<Arc<Routes>> {
        match self.release_after {
            Some(limit) if !self.cache.is_current(limit) => None,
            _ => self.cache.routes(),
        }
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

/// How the slots of a [`Worker`] have changed. A slot whose number has changed is in both lists, because another
/// process may have owned it meanwhile. Handle `lost` first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotChange {
    /// The slots that the worker has lost, with their former numbers, in ascending order.
    pub lost: Vec<WorkerRange>,
    /// The slots that the worker has gained, in ascending order.
    pub gained: Vec<WorkerRange>,
}

/// Why a worker should fail its health probe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unhealthy {
    /// [`Worker::stop`] was called.
    #[error("the worker is stopping")]
    Stopping,
    /// The worker would not notice new slots. Has the error of the last poll.
    #[error("the worker has no current topology: {0}")]
    NoCurrentTopology(String),
    /// The controller knows the worker under another address than this one, so the worker would not find its slots.
    #[error("the address of this worker is {0}")]
    OtherAddress(Address),
    /// The cluster has the wrong driver.
    #[error("the topology has no ownership numbers: a worker needs a cluster with the driver none")]
    NoOwnershipNumbers,
}

/// The changes to the slots of a [`Worker`].
#[derive(Debug)]
pub struct SlotChanges {
    worker: Worker,
    versions: watch::Receiver<Option<Version>>,
    /// The version from which `owned` was computed.
    version: Option<Version>,
    /// The ownership number of each slot that the last change has left with the worker, and 0 for all other slots.
    owned: SlotNumbers,
}

impl SlotChanges {
    /// Waits until the worker's slots differ from those of the previous change. This method is cancel safe.
    pub async fn next(&mut self) -> SlotChange {
        loop {
            if let Some(change) = self.update() {
                return change;
            }
            // With `release_after`, the slots can also change without a new version, so wake up periodically.
            _ = timeout(EXPIRY_CHECK_INTERVAL, self.versions.changed()).await;
        }
    }

    /// Brings `owned` up to date, and returns the difference if there is one. While the worker has let go of its slots,
    /// there are no routes, and it owns nothing.
    fn update(&mut self) -> Option<SlotChange> {
        let routes = self.worker.routes_unless_released();
        let version = routes.as_deref().map(Routes::version);
        if version == self.version {
            return None;
        }
        self.version = version;
        let owned = routes.map(|routes| self.worker.list_owned(&routes)).unwrap_or_default();
        if owned == self.owned {
            return None;
        }
        let change = SlotChange { lost: subtract(&self.owned, &owned), gained: subtract(&owned, &self.owned) };
        self.owned = owned;
        Some(change)
    }
}

/// Returns the slots of `numbers` that do not have the same number in `others`.
fn subtract(numbers: &SlotNumbers, others: &SlotNumbers) -> Vec<WorkerRange> {
    let mut rest = numbers.clone();
    for (range, other) in others.runs() {
        for (part, ownership) in numbers.runs_in(range) {
            if ownership == other {
                // The number 0 removes the slots.
                rest.set(part, 0);
            }
        }
    }
    rest.runs().map(|(range, ownership)| WorkerRange { range, ownership }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_with_another_number_is_both_lost_and_gained() {
        let range = |text: &str| text.parse::<SlotRange>().unwrap();
        let owned = |text, ownership| WorkerRange { range: range(text), ownership };
        let before = SlotNumbers::from(vec![(range("0-99"), 5)]);
        let after = SlotNumbers::from(vec![(range("10-49"), 5), (range("50-59"), 7), (range("16383"), 6)]);
        assert_eq!(subtract(&before, &after), [owned("0-9", 5), owned("50-99", 5)]);
        assert_eq!(subtract(&after, &before), [owned("50-59", 7), owned("16383", 6)]);
    }
}
