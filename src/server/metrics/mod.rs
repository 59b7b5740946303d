//! The Prometheus metrics of one member: HTTP requests, Raft, certificates, the process and the clusters.
//!
//! The middleware records each request with `Metrics::record_request`. All other values are read at scrape time, by the
//! collectors in this file. The `/metrics` handler calls `Metrics::render`. The metrics of clusters are in `clusters`,
//! and are collected separately for each request, because a token may be limited to some clusters.

mod clusters;

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, fs};

use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, Method, StatusCode};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeLabelSet, EncodeLabelValue, EncodeMetric, LabelValueEncoder, NoLabelSet, prometheus_text,
    text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use slotkeeper_core::domain::ClusterScope;

use self::clusters::ClusterCollector;
use super::routes::ROUTES;
use crate::controller::{BOUNDS_US, CommitLatency, Controller};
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
        let route = Arc::clone(&cached.label);
        let labels = || RouteLabels { route: Arc::clone(&route) };
        let duration = cached.duration.get_or_init(|| self.duration.get_or_create_owned(&labels()));
        duration.observe(elapsed.as_secs_f64());
        let labels = RequestLabels { method, route, status: status.as_u16() };
        // Nearly all requests are successful reads, so only their counter is cached.
        match (method, status) {
            (MethodLabel::Get, StatusCode::OK) => {
                cached.get_ok.get_or_init(|| self.requests.get_or_create_owned(&labels)).inc();
            }
            _ => {
                self.requests.get_or_create(&labels).inc();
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

/// Collects controller state at scrape time.
struct ControllerCollector {
    controller: Controller,
}

impl fmt::Debug for ControllerCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControllerCollector").finish_non_exhaustive()
    }
}

impl Collector for ControllerCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let status = self.controller.status();
        let waiting = self.controller.publisher().waiting() as u64;
        gauge(&mut encoder, "topology_waiters", "Clients that wait for a topology change", waiting)?;
        gauge(&mut encoder, "raft_term", "Current term", status.term)?;
        gauge(&mut encoder, "raft_committed_index", "Highest log index known to be committed", status.committed)?;
        gauge(&mut encoder, "raft_applied_index", "Last applied entry", status.applied)?;
        gauge(&mut encoder, "raft_members", "Members of the group", status.members.len() as u64)?;
        gauge(&mut encoder, "raft_leader_id", "ID of the leader, or 0 if unknown", status.leader.unwrap_or(0))?;
        gauge(&mut encoder, "raft_has_leader", "1 if a leader is known, otherwise 0", status.leader.is_some().into())?;
        if let Some(stale_ms) = status.stale_ms {
            let help = "Time since this member was last up to date with the leader";
            let metric = encoder.encode_descriptor("raft_staleness", help, Some(&Unit::Seconds), MetricType::Gauge)?;
            ConstGauge::new(Duration::from_millis(stale_ms).as_secs_f64()).encode(metric)?;
        }
        commit_times(&mut encoder, &status.commit_times)?;
        let roles = [(vec![("role", status.role.to_owned())], 1)];
        gauges(&mut encoder, "raft_role", "1 for the role of this member", roles)?;
        let counters = self.controller.counters();
        for (name, help, count) in [
            ("webhook_delivered", "Notifications that the receiver accepted", &counters.webhook_delivered),
            ("webhook_failures", "Failed attempts to deliver a notification", &counters.webhook_failures),
            ("webhook_dropped", "Notifications that were abandoned", &counters.webhook_dropped),
        ] {
            counter(&mut encoder, name, help, count.load(Ordering::Relaxed) as f64)?;
        }
        Ok(())
    }
}

/// Encodes the store's commit latency histogram.
fn commit_times(encoder: &mut DescriptorEncoder, times: &CommitLatency) -> fmt::Result {
    let seconds = |us: u64| us as f64 / 1e6;
    let bounds = BOUNDS_US.into_iter().map(seconds).chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(times.counts).collect();
    let help = "Time that the store took to make a batch of writes durable";
    encoder
        .encode_descriptor("store_commit_duration", help, Some(&Unit::Seconds), MetricType::Histogram)?
        .encode_histogram::<NoLabelSet>(seconds(times.sum_us), times.counts.iter().sum(), &buckets, None)
}

type Labels = Vec<(&'static str, String)>;

/// Encodes an unlabelled gauge.
fn gauge(encoder: &mut DescriptorEncoder, name: &str, help: &str, value: u64) -> fmt::Result {
    let metric = ConstGauge::new(value);
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Encodes an unlabelled counter.
fn counter(encoder: &mut DescriptorEncoder, name: &str, help: &str, value: f64) -> fmt::Result {
    let metric = ConstCounter::new(value);
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Encodes a gauge with one series for each set of labels.
fn gauges(
    encoder: &mut DescriptorEncoder,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (Labels, u64)>,
) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, ConstGauge::new(0_u64).metric_type())?;
    for (labels, value) in values {
        ConstGauge::new(value).encode(metric.encode_family(&labels)?)?;
    }
    Ok(())
}

/// Collects the certificate expiry time of each listener at scrape time.
#[derive(Debug)]
struct CertificateCollector([(&'static str, Option<Arc<ReloadableTls>>); 2]);

impl Collector for CertificateCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let mut expiries = Vec::new();
        for (listener, tls) in &self.0 {
            if let Some(tls) = tls {
                expiries.push((*listener, tls.expires_at()));
            }
        }
        // Only the peer listener has a CA, with which it verifies the other members.
        if let Some(time) = self.0.iter().find_map(|(_, tls)| tls.as_ref()?.ca_expires_at()) {
            expiries.push(("peer-ca", time));
        }
        let times = expiries
            .into_iter()
            .filter_map(|(listener, time)| Some((vec![("listener", listener.to_owned())], u64::try_from(time).ok()?)));
        let help = "Unix time at which the certificate chain or peer CA in use expires";
        gauges(&mut encoder, "slotkeeper_tls_certificate_expiry_timestamp_seconds", help, times)
    }
}

/// Collects process metrics from `/proc` at scrape time. Reports nothing on systems without `/proc`.
#[derive(Debug)]
struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        if let Some(status) = fs::read_to_string("/proc/self/status").ok()
            && let Some(kib) = status_field(&status, "VmRSS:")
        {
            gauge(&mut encoder, "process_resident_memory_bytes", "Resident memory", kib * 1024)?;
            let threads = status_field(&status, "Threads:").unwrap_or(0);
            gauge(&mut encoder, "process_threads", "Threads", threads)?;
        }
        if let Ok(entries) = fs::read_dir("/proc/self/fd") {
            gauge(&mut encoder, "process_open_fds", "Open file descriptors", entries.count() as u64)?;
        }
        if let Some(ticks) = fs::read_to_string("/proc/self/stat").ok().as_deref().and_then(cpu_ticks) {
            // `/proc` reports CPU time in ticks of 1/100 s (`USER_HZ`), regardless of the kernel's timer frequency.
            counter(&mut encoder, "process_cpu_seconds", "User and system time", ticks as f64 / 100.0)?;
        }
        Ok(())
    }
}

/// Parses a numeric field of `/proc/self/status`.
fn status_field(status: &str, name: &str) -> Option<u64> {
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Returns the user plus system CPU ticks (fields 14 and 15) from `/proc/self/stat`. Counts fields from the `)` that
/// ends the process name, because the name may contain spaces.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_status_and_stat_are_parsed() {
        assert_eq!(Some(5432), status_field("Name:\tx\nVmRSS:\t    5432 kB\n", "VmRSS:"));
        let stat = "17 (a (b) c) S 1 2 3 4 5 6 7 8 9 10 41 1 0 0 20 0 1 0 100";
        assert_eq!(Some(42), cpu_ticks(stat));
    }
}
