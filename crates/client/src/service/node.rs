//! The handle through which a server uses its store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use reqwest::StatusCode;
use slotkeeper_core::domain::{Address, HealthStatus, ProbeKind, Slot, Version};
use slotkeeper_core::wire::Fence;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::log::Entry;
use super::message::{Message, PAGE_BYTES_MAX, PAGE_RECORDS_MAX, RECORD_BYTES_MAX, Refusal, Reply, Step};
use super::peers::Service;
use super::replication::{Shared, Worker, is_unfenced, load_state};
use super::slots::Status;
use super::store::{Error, Record, Store};
use crate::slot_of_key;

const QUEUE_LENGTH: usize = 1024;
/// A primary contacts its replicas even when it is idle, so that they can tell whether they are in sync.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(10);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

type Value = Option<Vec<u8>>;
type Update = Box<dyn FnOnce(Option<&[u8]>) -> Value + Send>;
type StepRequest = (Message, oneshot::Sender<Result<Reply, Error>>);

struct Operation {
    key: Vec<u8>,
    update: Option<Update>,
    reply: oneshot::Sender<Result<Value, Refusal>>,
}

/// One server of a sharded service. The operations on each key are linearizable. Dropping the node stops it.
pub struct Node<S> {
    shared: Arc<Shared<S>>,
    operations: mpsc::Sender<Operation>,
    steps: mpsc::Sender<StepRequest>,
}

impl<S: Store> Node<S> {
    /// Starts a node. `address` must be spelled as in the request that adds the node to the cluster.
    ///
    /// # Errors
    /// Fails if the state cannot be read from `store`, or if the node has lost its data and no HTTP probe can tell.
    pub async fn start(service: Service, address: Address, store: S) -> Result<Self, Error> {
        let shared = Arc::new(Shared {
            state: ArcSwap::from_pointee(load_state(&store).await?),
            service,
            address,
            store,
            is_outdated: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            heard_at: ArcSwap::from_pointee(Instant::now()),
            joins: Mutex::default(),
        });
        // Any other probe would find a running node healthy, and could promote it.
        if shared.state.load().last.position.index == 0
            && let Err(error) = shared.check_data()
            && shared.service.cluster.show().await?.policy.health.probe != ProbeKind::Http
        {
            return Err(format!("{error}; start it with its store, or after it is marked as lost").into());
        }
        let (operations, operation_queue) = mpsc::channel(QUEUE_LENGTH);
        let (steps, step_queue) = mpsc::channel(QUEUE_LENGTH);
        let node = Self { shared: Arc::clone(&shared), operations, steps };
        let worker = Worker {
            shared: Arc::clone(&shared),
            confirmed: BTreeSet::new(),
            term: None,
            exports: BTreeMap::new(),
            copies: BTreeMap::new(),
        };
        tokio::spawn(async move {
            tokio::select! {
                () = worker.run(operation_queue, step_queue) => {}
                () = shared.follow_joins() => {}
            }
        });
        Ok(node)
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Returns [`Refusal::Redirect`] or [`Refusal::Retry`].
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<Option<Vec<u8>>, Refusal> {
        self.submit(key.into(), None).await
    }

    /// Replaces the value of `key` with what `update` derives from it, and returns the former value. `None` stands for
    /// a key that does not exist. The node runs one `update` at a time, and stops if one panics.
    ///
    /// # Errors
    /// Returns a [`Refusal`] unless every node of the shard has committed the write.
    pub async fn update(
        &self,
        key: impl Into<Vec<u8>>,
        update: impl FnOnce(Option<&[u8]>) -> Option<Vec<u8>> + Send + 'static,
    ) -> Result<Option<Vec<u8>>, Refusal> {
        self.submit(key.into(), Some(Box::new(update))).await
    }

    async fn submit(&self, key: Vec<u8>, update: Option<Update>) -> Result<Value, Refusal> {
        self.shared.check_route(&key)?;
        let unanswered = if update.is_some() { Refusal::InDoubt } else { Refusal::Retry };
        let (reply, result) = oneshot::channel();
        self.operations.try_send(Operation { key, update, reply }).map_err(|_| Refusal::Retry)?;
        result.await.unwrap_or(Err(unanswered))
    }

    /// Answers a request to [`super::PATH`], given its `Authorization` header and its body.
    pub async fn handle(&self, authorization: &[u8], body: &[u8]) -> (StatusCode, String) {
        if !self.shared.service.accepts(authorization) {
            return (StatusCode::UNAUTHORIZED, "the secret is wrong".to_owned());
        }
        match serde_json::from_slice(body) {
            Err(error) => (StatusCode::BAD_REQUEST, format!("invalid step: {error}")),
            Ok(message) => match self.execute(message).await {
                Ok(reply) => (StatusCode::OK, reply),
                Err(error) => (StatusCode::CONFLICT, error.to_string()),
            },
        }
    }

    async fn execute(&self, message: Message) -> Result<String, Error> {
        // A node finds its shard by its own address. It would store the data of another shard, and then delete it.
        let (own, requested) = (&self.shared.address, &message.node);
        if own != requested {
            return Err(format!("this node was started as {own}, so it cannot act as {requested}").into());
        }
        self.shared.service.wait_for(message.fence.0).await?;
        // Otherwise, two nodes that each take themselves for the primary would wait for each other's worker.
        if let Step::Replicate { shard, primary, .. } = &message.step {
            self.shared.check_sender(shard, primary)?;
            self.shared.heard_at.store(Arc::new(Instant::now()));
        }
        let (reply, result) = oneshot::channel();
        self.steps.try_send((message, reply)).map_err(|_| "the node is overloaded or has stopped")?;
        Ok(serde_json::to_string(&result.await??)?)
    }

    /// Checks the node for the cluster's HTTP probe.
    ///
    /// # Errors
    /// Fails if the store does not work, or lacks data that the topology expects it to have. Also fails on a replica
    /// that a healthy primary does not reach, because the shard serves only once that replica is marked as lost.
    pub async fn check_health(&self) -> Result<(), Error> {
        if self.steps.is_closed() || self.shared.has_failed.load(Ordering::Relaxed) {
            return Err("the node cannot write to its store".into());
        }
        self.shared.store.get(Slot::FIRST, b"").await?;
        self.shared.check_data()?;
        self.shared.check_link().await
    }
}

impl<S: Store> Shared<S> {
    fn check_route(&self, key: &[u8]) -> Result<(), Refusal> {
        let primary = Address::from(&*self.service.cache.route(key).ok_or(Refusal::Retry)?);
        if primary == self.address { Ok(()) } else { Err(Refusal::Redirect(primary)) }
    }

    async fn check_link(&self) -> Result<(), Error> {
        let routes = self.service.routes();
        let shard = self.find_shard(&routes).filter(|_| self.heard_at.load().elapsed() > SILENCE_MAX);
        let Some(primary) = shard.map(|shard| &shard.primary).filter(|node| Address::from(*node) != self.address)
        else {
            return Ok(());
        };
        // The replica of a dead primary must stay healthy, so that it is promoted.
        match self.service.cluster.node(&primary.id).await?.health {
            Some(health) if health.status == HealthStatus::Healthy => {
                Err(format!("the primary {primary} is silent").into())
            }
            _ => Ok(()),
        }
    }

    /// Asks the controllers about the joins in progress, which the topology does not list.
    async fn follow_joins(&self) {
        loop {
            sleep(JOIN_POLL_INTERVAL).await;
            let open: Vec<_> =
                self.joins.lock().iter().filter(|(_, ended)| !**ended).map(|(fence, _)| *fence).collect();
            if !open.is_empty()
                && let Err(error) = self.end_joins(open).await
            {
                warn!(%error, "cannot read the state of a join");
            }
        }
    }

    async fn end_joins(&self, mut fences: Vec<Version>) -> Result<(), Error> {
        let cluster = &self.service.cluster;
        if let Some(plan) = cluster.show().await?.active_plan {
            let actions = cluster.plan(&plan).rollout().await?.actions;
            fences.retain(|fence| actions.iter().all(|action| action.fence != Some(Fence(*fence))));
        }
        if !fences.is_empty() {
            self.service.catch_up().await?;
            self.joins.lock().extend(fences.into_iter().map(|fence| (fence, true)));
        }
        Ok(())
    }
}

impl<S: Store> Worker<S> {
    async fn run(mut self, mut operations: mpsc::Receiver<Operation>, mut steps: mpsc::Receiver<StepRequest>) {
        let mut versions = self.shared.service.cache.watch();
        let mut last_error = None;
        let mut heartbeat_at = Instant::now();
        loop {
            let result = tokio::select! {
                Some(first) = operations.recv() => self.serve(first, &mut operations).await,
                step = steps.recv() => {
                    let Some((message, reply)) = step else { return };
                    _ = reply.send(self.execute(message).await);
                    continue;
                }
                Ok(()) = versions.changed() => self.tend().await,
                () = sleep_until(heartbeat_at) => {
                    let result = self.send_heartbeat().await;
                    heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
                    result
                }
            };
            let error = result.err().map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                warn!(node = %self.shared.address, error, "the node cannot serve");
            }
            last_error = error;
        }
    }

    async fn send_heartbeat(&mut self) -> Result<(), Error> {
        self.tend().await?;
        if self.shared.require_primary(&self.shared.service.routes()).is_ok() { self.confirm().await } else { Ok(()) }
    }

    async fn tend(&mut self) -> Result<(), Error> {
        self.recover().await?;
        if self.shared.require_primary(&self.shared.service.routes()).is_ok() {
            self.shared.heard_at.store(Arc::new(Instant::now()));
            return self.settle().await;
        }
        self.exports.clear();
        Ok(())
    }

    /// Runs `first` and the waiting operations with one commit and one confirmation.
    async fn serve(&mut self, first: Operation, queue: &mut mpsc::Receiver<Operation>) -> Result<(), Error> {
        let waiting = std::iter::once(first).chain(std::iter::from_fn(|| queue.try_recv().ok()));
        let prepared = match self.tend().await {
            Ok(()) => self.prepare().await,
            Err(error) => Err(error),
        };
        let mut entry = match prepared {
            Ok(entry) => entry,
            Err(error) => {
                waiting.take(QUEUE_LENGTH).for_each(|operation| _ = operation.reply.send(Err(Refusal::Retry)));
                return Err(error);
            }
        };
        let mut results = Vec::new();
        for Operation { key, update, reply } in waiting.take(PAGE_RECORDS_MAX.into()) {
            match self.stage(&mut entry, key, update).await {
                Ok(value) => results.push((reply, value)),
                Err(refusal) => _ = reply.send(Err(refusal)),
            }
            if entry.records.iter().map(Record::count_bytes).sum::<usize>() >= PAGE_BYTES_MAX {
                break;
            }
        }
        if !entry.records.is_empty() {
            self.append(entry).await?;
        } else if !results.is_empty() {
            self.confirm().await?;
        }
        for (reply, value) in results {
            _ = reply.send(Ok(value));
        }
        Ok(())
    }

    /// Adds an operation to `entry`, and returns the value that it has found.
    async fn stage(&self, entry: &mut Entry, key: Vec<u8>, update: Option<Update>) -> Result<Value, Refusal> {
        self.shared.check_route(&key)?;
        let slot = slot_of_key(&key);
        match entry.ledger.get(slot) {
            Status::Held => {}
            Status::Frozen { .. } if is_unfenced("source") => {}
            _ => return Err(Refusal::Retry),
        }
        let value = match entry.records.iter().rfind(|record| record.key == key) {
            Some(record) => record.value.clone(),
            None => self.shared.store.get(slot, &key).await.map_err(|error| {
                warn!(%error, %slot, "cannot read from the store");
                Refusal::Retry
            })?,
        };
        if let Some(update) = update {
            let record = Record { key, value: update(value.as_deref()) };
            if record.count_bytes() > RECORD_BYTES_MAX {
                return Err(Refusal::TooLarge);
            }
            entry.records.push(record);
        }
        Ok(value)
    }
}
