//! Answers the controller's probe of a worker.

use std::sync::atomic::Ordering;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use slotkeeper_core::domain::{Address, ClusterId, Version};
use slotkeeper_core::wire::{CLUSTER_HEADER, NODE_HEADER, VERSION_HEADER, WORKER_REPORT_TYPE, WorkerReport};
use tokio::time::timeout;

use super::{HEARTBEATS_MIN, Worker};

/// How long a reply may wait for a release, which spares the controller another probe.
const REPLY_DELAY_MAX: Duration = Duration::from_millis(50);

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

impl Worker {
    /// Returns the whole response to the controller's probe, which has `headers`. Pass the reason as `error` if a check
    /// of your own has failed, such as one of your database.
    ///
    /// Do not use this for the platform's readiness or liveness probe. It fails on all workers while the controllers
    /// are down, although they keep serving their slots.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn answer_probe(&self, headers: &HeaderMap, error: Option<String>) -> Response<String> {
        let header = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let health = self.check_health(header(NODE_HEADER));
        if let Err(other @ Unhealthy::OtherAddress(_)) = &health {
            return respond(false, "text/plain", other.to_string());
        }
        if let Some(own) = self.find_other_cluster(header(CLUSTER_HEADER)) {
            return respond(false, "text/plain", format!("this worker belongs to another cluster, whose ID is {own}"));
        }

        let hand_over = self.hand_over();
        let asked: Option<Version> = header(VERSION_HEADER).and_then(|text| text.parse().ok());
        let settled =
            hand_over.wait_for(|state| (state.version() >= asked && !state.slots.is_releasing()).then_some(()));
        _ = timeout(REPLY_DELAY_MAX, settled).await;
        let state = hand_over.lock();
        let report = WorkerReport {
            error: health.err().map(|unhealthy| unhealthy.to_string()).or(error),
            version: state.version(),
            working: state.slots.list_working(),
            stopping: self.is_stopping.load(Ordering::Relaxed),
        };
        drop(state);
        if report.version < asked {
            self.view.cache.request_confirmation();
        }
        let body = serde_json::to_string(&report).expect("a report has no maps");
        respond(report.error.is_none(), WORKER_REPORT_TYPE, body)
    }

    /// Checks whether the worker can take slots. `listed_as` is the probe's header `Slotkeeper-Node`. A worker that
    /// replies with only this result takes no part in the hand-over, so prefer [`Self::answer_probe`].
    ///
    /// # Errors
    /// Returns the reason, which the handler should send with status 503.
    pub fn check_health(&self, listed_as: Option<&str>) -> Result<(), Unhealthy> {
        let cache = &self.view.cache;
        if listed_as.is_some_and(|listed| listed != self.view.address.to_string()) {
            return Err(Unhealthy::OtherAddress(self.view.address.clone()));
        }
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err(Unhealthy::Stopping);
        }
        if !cache.is_current(cache.heartbeat_interval() * HEARTBEATS_MIN) {
            // The probe shows that a controller runs. After its outage, the poller can back off for so long that the
            // next probes would fail too, and the worker would lose its slots.
            if listed_as.is_some() {
                cache.request_confirmation();
            }
            let reason = match cache.status().error {
                Some(error) => error.to_string(),
                None => "no up-to-date controller has responded".to_owned(),
            };
            return Err(Unhealthy::NoCurrentTopology(reason));
        }
        if cache.routes().is_some_and(|routes| routes.topology().keys.numbers.is_empty()) {
            return Err(Unhealthy::NoOwnershipNumbers);
        }
        Ok(())
    }

    /// Returns the ID of the worker's cluster if the probe names another.
    fn find_other_cluster(&self, named: Option<&str>) -> Option<ClusterId> {
        let own = self.view.cache.routes()?.cluster_id().clone();
        (named? != own.as_str()).then_some(own)
    }
}

fn respond(has_passed: bool, media_type: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = if has_passed { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
