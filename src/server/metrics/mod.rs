//! The Prometheus metrics of one member.
//!
//! The middleware records each HTTP request with `Metrics::record_request`, and the `/metrics` handler calls
//! `Metrics::render`. All other values are read at scrape time, by the collectors in `controller`, `process` and
//! `clusters`. The last is created for each request, because a token may be limited to some clusters.

mod clusters;
mod controller;
mod encode;
mod process;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, Method, StatusCode};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder, prometheus_text, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use slotkeeper_core::domain::ClusterScope;

use self::clusters::ClusterCollector;
use self::controller::{CertificateCollector, ControllerCollector};
use self::process::ProcessCollector;
use super::routes::ROUTES;
use crate::controller::Controller;
use crate::tls::ReloadableTls;

/// The text format of the `/metrics` response.
#[derive(Clone, Copy)]
pub enum MetricsFormat {
    Prometheus,
    OpenMetrics,
}

impl MetricsFormat {
    /// Selects `OpenMetrics` only if the `Accept` header lists it, because tools such as `promtool` read only the
    /// Prometheus format.
    pub fn negotiate(headers: &HeaderMap) -> Self {
        let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if accept.contains("application/openmetrics-text") { Self::OpenMetrics } else { Self::Prometheus }
    }

    pub const fn media_type(self) -> &'static str {
        match self {
            Self::Prometheus => prometheus_text::CONTENT_TYPE,
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// The server's metrics and their registry.
pub struct Metrics {
    controller: Controller,
    registry: Registry,
    requests: Family<RequestLabels, Counter>,
    duration: Family<RouteLabels, Histogram>,
    panics: Counter,
    routes: HashMap<&'static str, RouteMetrics>,
}

/// Cached metric handles of a route, which avoid a label lookup per request.
struct RouteMetrics {
    label: Arc<str>,
    duration: OnceLock<Histogram>,
    /// Counts `GET` requests with status 200.
    get_ok: OnceLock<Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    method: MethodLabel,
    route: Arc<str>,
    status: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RouteLabels {
    route: Arc<str>,
}

/// The method label. Unknown methods share one value to bound the label's cardinality.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum MethodLabel {
    Get,
    Head,
    Post,
    Patch,
    Delete,
    Other,
}

impl EncodeLabelValue for MethodLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> Result<(), fmt::Error> {
        let name = match self {
            Self::Get => "GET",
            Self::Head => "HEAD",
            Self::Post => "POST",
            Self::Patch => "PATCH",
            Self::Delete => "DELETE",
            Self::Other => "other",
        };
        EncodeLabelValue::encode(&name, encoder)
    }
}

impl Metrics {
    #[must_use]
    pub fn new(controller: Controller) -> Self {
        let mut root = Registry::default();
        root.register_collector(Box::new(ProcessCollector));
        let registry = root.sub_registry_with_prefix("slotkeeper");
        let requests = Family::<RequestLabels, Counter>::default();
        registry.register("http_requests", "Completed HTTP requests", requests.clone());
        // The latency buckets range from 0.25 ms to about 4 s.
        let duration = Family::<RouteLabels, Histogram>::new_with_constructor(|| {
            Histogram::new(prometheus_client::metrics::histogram::exponential_buckets(0.000_25, 4.0, 8))
        });
        let help = "HTTP request latency, including long polls";
        registry.register_with_unit("http_request_duration", help, Unit::Seconds, duration.clone());
        let panics = Counter::default();
        registry.register("http_panics", "Requests whose handler panicked", panics.clone());
        registry.register_collector(Box::new(ControllerCollector { controller: controller.clone() }));
        // Requests that match no route share the label `none`.
        let route =
            |path| (path, RouteMetrics { label: Arc::from(path), duration: OnceLock::new(), get_ok: OnceLock::new() });
        let routes = ROUTES.iter().map(|listed| route(listed.path)).chain([route("none")]).collect();
        Self { controller, registry: root, requests, duration, panics, routes }
    }

    pub fn record_request(&self, method: &Method, route: &str, status: StatusCode, elapsed: Duration) {
        let method = match method.as_str() {
            "GET" => MethodLabel::Get,
            "HEAD" => MethodLabel::Head,
            "POST" => MethodLabel::Post,
            "PATCH" => MethodLabel::Patch,
            "DELETE" => MethodLabel::Delete,
            _ => MethodLabel::Other,
        };
        let cached = self.routes.get(route).unwrap_or_else(|| &self.routes["none"]);
        let labels = || RouteLabels { route: Arc::clone(&cached.label) };
        let duration = cached.duration.get_or_init(|| self.duration.get_or_create_owned(&labels()));
        duration.observe(elapsed.as_secs_f64());
        let labels = || RequestLabels { method, route: Arc::clone(&cached.label), status: status.as_u16() };
        // Nearly all requests are successful reads, so only their counter is cached.
        match (method, status) {
            (MethodLabel::Get, StatusCode::OK) => {
                cached.get_ok.get_or_init(|| self.requests.get_or_create_owned(&labels())).inc();
            }
            _ => {
                self.requests.get_or_create(&labels()).inc();
            }
        }
    }

    /// Exports the expiry times of the certificates that are in use.
    pub fn register_certificates(&mut self, api: Option<Arc<ReloadableTls>>, peer: Option<Arc<ReloadableTls>>) {
        self.registry.register_collector(Box::new(CertificateCollector([("api", api), ("peer", peer)])));
    }

    /// Exports the limit on clients that wait for a topology.
    pub fn register_client_limit(&mut self, clients_max: usize) {
        let help = "Most clients that may wait for a topology change";
        self.registry.register("slotkeeper_topology_waiters_limit", help, ConstGauge::new(clients_max as u64));
    }

    pub fn record_panic(&self) {
        self.panics.inc();
    }

    /// Encodes all metrics except those of clusters outside `scope`.
    pub async fn render(&self, scope: &ClusterScope, format: MetricsFormat) -> String {
        let mut clusters = self.controller.clusters();
        clusters.retain(|cluster| scope.allows(&cluster.name));
        let names: Vec<_> = clusters.iter().map(|cluster| cluster.name.clone()).collect();
        let statuses = self.controller.observer().statuses(&names).await;
        let mut scoped = Registry::with_prefix("slotkeeper");
        scoped.register_collector(Box::new(ClusterCollector {
            controller: self.controller.clone(),
            clusters,
            statuses,
        }));
        let mut out = String::new();
        let encoded = match format {
            MetricsFormat::Prometheus => prometheus_text::encode(&mut out, &self.registry)
                .and_then(|()| prometheus_text::encode(&mut out, &scoped)),
            MetricsFormat::OpenMetrics => {
                text::encode_registry(&mut out, &self.registry).and_then(|()| text::encode(&mut out, &scoped))
            }
        };
        encoded.expect("writing to a String cannot fail");
        out
    }
}
