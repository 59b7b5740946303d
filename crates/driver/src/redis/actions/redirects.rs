//! Restores the `ASK` redirects of half-moved slots after a failover of their source.
//!
//! Redis does not replicate `MIGRATING`, so a promoted replica of the source reports the moved keys as missing, and
//! clients write them again. The action can be waiting for a timeout or a rate limit just then. It therefore records
//! its open slots in [`Redirects`], and [`Redirects::watch`] runs beside it: it polls the source's replicas, and sets
//! `MIGRATING` on one that was promoted.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use slotkeeper_core::domain::{Node, NodeId, Slot, SlotSet};
use tokio::sync::Notify;

use crate::Job;
use crate::reading::Reading;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, list, text};
use crate::redis::deadline::send_all;
use crate::redis::ownership::find_node;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::setslot::{SetSlot, set_slot};
use crate::redis::wait::delay;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The extra delay after a replica could not be queried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The slots of one action that a replica would have to redirect if it were promoted.
#[derive(Debug, Default)]
pub(crate) struct Redirects {
    /// The watched replicas.
    by_replica: Mutex<BTreeMap<NodeId, Redirect>>,
    /// Signals that a promoted replica has been handled.
    restored: Notify,
}

/// The slots that one replica must set to `MIGRATING` after its promotion, and the node to which they move.
#[derive(Clone, Debug)]
struct Redirect {
    target: Node,
    slots: BTreeSet<Slot>,
}

impl Redirects {
    /// Records that `source` redirects the clients of `slots` to `target`. `reading` is a `CLUSTER NODES` output, which
    /// gives the replicas of `source`. Slots that were added earlier stay, and get the same `target`.
    pub(crate) fn add(&self, reading: &Reading, source: &NodeId, target: &Node, slots: &[Slot]) {
        if slots.is_empty() {
            return;
        }
        let mut by_replica = self.by_replica.lock();
        for replica in reading.replicas_of(source) {
            let mut all = by_replica.remove(&replica.id).map(|earlier| earlier.slots).unwrap_or_default();
            all.extend(slots);
            by_replica.insert(replica.id.clone(), Redirect { target: target.clone(), slots: all });
        }
    }

    /// Ends the watch for `slots`.
    pub(crate) fn remove(&self, slots: &[Slot]) {
        self.by_replica.lock().retain(|_, redirect| {
            redirect.slots.retain(|slot| !slots.contains(slot));
            !redirect.slots.is_empty()
        });
    }

    pub(crate) fn clear(&self) {
        self.by_replica.lock().clear();
    }

    /// Waits until the watch has handled a failover. A move uses this to retry at once with the new primary.
    pub(super) async fn wait_for_failover(&self) {
        self.restored.notified().await;
    }

    /// Polls each replica independently, so that a dead one does not delay the others. Runs until the caller drops it.
    pub(crate) async fn watch(&self, pool: &ConnectionPool, job: &Job) -> Infallible {
        let mut polled = BTreeSet::new();
        let mut polls = FuturesUnordered::new();
        loop {
            let replicas: Vec<&Node> = self.by_replica.lock().keys().filter_map(|id| find_node(job, id)).collect();
            for replica in replicas {
                if polled.insert(&replica.id) {
                    polls.push(self.poll(pool, job, replica));
                }
            }
            tokio::select! {
                Some(id) = polls.next() => {
                    polled.remove(id);
                }
                () = delay(POLL_INTERVAL) => {}
            }
        }
    }

    /// Checks `replica` once, if this controller is still the leader, and waits for the poll interval. Returns the
    /// replica's ID, so that `watch` can start its next poll.
    async fn poll<'n>(&self, pool: &ConnectionPool, job: &Job, replica: &'n Node) -> &'n NodeId {
        if job.lease.holds() && self.reopen_if_promoted(pool, job, replica).await.is_err() {
            delay(RETRY_DELAY).await;
        }
        delay(POLL_INTERVAL).await;
        &replica.id
    }

    /// Sends `CLUSTER SETSLOT <slot> MIGRATING <target>` to `replica` if `ROLE` shows that it has become a primary, and
    /// then stops watching it. After an error, the next poll tries again.
    async fn reopen_if_promoted(&self, pool: &ConnectionPool, job: &Job, replica: &Node) -> Result<(), NodeError> {
        let conn = pool.shared(&job.cluster, replica).await?;
        let role = conn.call(&command(&["ROLE"])).await?;
        if list(&role).and_then(|parts| text(parts.first()?)) != Some("master") {
            return Ok(());
        }
        let source = NodeProbe::fetch(&conn, replica, &[]).await?;
        let Some(Redirect { target, slots }) = self.by_replica.lock().get(&replica.id).cloned() else {
            return Ok(());
        };
        // Skip the slots that the new primary does not own, or that already have a flag.
        let closed: Vec<Slot> = slots.into_iter().filter(|slot| source.slot_state(*slot).is_stable_owner()).collect();
        let commands = closed.iter().map(|slot| set_slot(*slot, SetSlot::Migrating(&target.id))).collect();
        // The action may end before the reply arrives, so the warning comes first.
        warn_of_hidden_keys(job, replica, &target, &closed.iter().copied().collect());
        send_all(pool, job, &source, commands).await?;
        self.by_replica.lock().remove(&replica.id);
        self.restored.notify_one();
        Ok(())
    }
}

/// Warns that clients could not reach the keys of `slots` that had moved to `target`.
pub(super) fn warn_of_hidden_keys(job: &Job, source: &Node, target: &Node, slots: &SlotSet) {
    if !slots.is_empty() {
        job.warn(&format!(
            "slots {slots}: the source {source} stopped redirecting clients during the migration, for example after a \
             failover; keys that had moved to {target} read as missing, and deleting them had no effect"
        ));
    }
}

/// Warns that a half-done move of `slots` is being undone. The source no longer redirects clients while the keys come
/// back from `holder`, the former target. A `DEL` in that moment misses the key, which then reappears.
pub(super) fn warn_of_return(job: &Job, holder: &Node, slots: &SlotSet) {
    if !slots.is_empty() {
        job.warn(&format!(
            "slots {slots}: clients could not reach the keys that had moved to {holder} while they returned, so any that \
             they deleted in that moment are back"
        ));
    }
}
