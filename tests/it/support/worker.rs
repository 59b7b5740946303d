//! Workers that use the Rust SDK within this process, and record their callbacks. The benchmark uses them too.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse as _;
use parking_lot::Mutex;
use slotkeeper_client::domain::{Address, Slot};
use slotkeeper_client::{CacheOptions, CallbackError, Client, SlotCallbacks, TopologyCache, Worker, WorkerRange};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// The time from the start of a slot's acquisition to the end of its release.
#[derive(Clone, Copy, Debug)]
pub struct Tenure {
    pub port: u16,
    pub acquired: Instant,
    pub released: Option<Instant>,
}

/// The tenures of each slot, in the order in which they began.
#[derive(Clone)]
pub struct Ledger(pub Arc<Mutex<Vec<Vec<Tenure>>>>);

impl Ledger {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(vec![Vec::new(); 16384])))
    }

    /// Returns the slots that a worker has acquired before the previous one had released them.
    pub fn list_shared(&self) -> Vec<usize> {
        let overlaps = |pair: &[Tenure]| pair[0].released.is_none_or(|released| released > pair[1].acquired);
        let tenures = self.0.lock();
        (0..tenures.len()).filter(|slot| tenures[*slot].windows(2).any(overlaps)).collect()
    }

    /// Returns the port of the worker that has last acquired `slot`, unless it has released it.
    pub fn find_holder(&self, slot: Slot) -> Option<u16> {
        self.0.lock()[slot.index()].last().filter(|tenure| tenure.released.is_none()).map(|tenure| tenure.port)
    }

    pub fn count_held(&self, port: u16) -> usize {
        Slot::all().filter(|slot| self.find_holder(*slot) == Some(port)).count()
    }
}

struct Recorder {
    ledger: Ledger,
    port: u16,
    release_time: Duration,
}

impl SlotCallbacks for Recorder {
    async fn acquire(&self, slots: &[WorkerRange]) -> Result<(), CallbackError> {
        let tenure = Tenure { port: self.port, acquired: Instant::now(), released: None };
        let mut tenures = self.ledger.0.lock();
        slots.iter().flat_map(|part| part.range.slots()).for_each(|slot| tenures[slot.index()].push(tenure));
        Ok(())
    }

    async fn release(&self, slots: &[WorkerRange]) -> Result<(), CallbackError> {
        if !self.release_time.is_zero() {
            tokio::time::sleep(self.release_time).await;
        }
        let now = Instant::now();
        let mut tenures = self.ledger.0.lock();
        for slot in slots.iter().flat_map(|part| part.range.slots()) {
            let own = tenures[slot.index()].iter_mut().rfind(|tenure| tenure.port == self.port);
            own.expect("the worker has acquired the slot").released = Some(now);
        }
        Ok(())
    }
}

/// How a worker answers the probe.
#[derive(Clone, Copy)]
pub enum Style {
    /// With a report. Its release takes this long.
    HandsOver(Duration),
    /// With `check_health` alone, as written for 0.3.0.
    OnlyChecksHealth,
}

pub struct TestWorker {
    pub worker: Worker,
    pub address: Address,
    server: JoinHandle<()>,
}

impl TestWorker {
    /// Returns once the worker has a topology.
    pub async fn start(client: &Client, cluster: &str, port: u16, ledger: &Ledger, style: Style) -> Self {
        let address: Address = format!("127.0.0.1:{port}").parse().unwrap();
        let cache = TopologyCache::start(client, &cluster.parse().unwrap(), CacheOptions::default());
        cache.ready(Duration::from_secs(60)).await.unwrap();
        let mut worker = Worker::new(cache, address.clone());
        if let Style::HandsOver(release_time) = style {
            worker = worker.with_callbacks(Recorder { ledger: ledger.clone(), port, release_time });
        }
        let probed = worker.clone();
        let probe = move |headers: HeaderMap| async move {
            match style {
                Style::HandsOver(_) => probed.answer_probe(&headers, None).await.into_response(),
                Style::OnlyChecksHealth if probed.check_health(None).is_ok() => StatusCode::OK.into_response(),
                Style::OnlyChecksHealth => StatusCode::SERVICE_UNAVAILABLE.into_response(),
            }
        };
        let listener = TcpListener::bind(address.to_string()).await.unwrap();
        let router = axum::Router::new().route("/", axum::routing::get(probe));
        let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { worker, address, server }
    }

    /// Ends the worker without a release, and frees its port.
    pub async fn kill(mut self) {
        self.server.abort();
        drop((&mut self.server).await);
    }
}

impl Drop for TestWorker {
    fn drop(&mut self) {
        self.server.abort();
    }
}
