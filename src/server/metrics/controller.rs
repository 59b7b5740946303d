//! The metrics of the controller itself: Raft, its store, webhooks and certificates.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

use super::encode::{counter, gauge, gauges};
use crate::controller::{BOUNDS_US, CommitLatency, Controller};
use crate::tls::ReloadableTls;

/// Collects controller state at scrape time.
pub(super) struct ControllerCollector {
    pub(super) controller: Controller,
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
        let diverged = self.controller.member_admin().list_diverged();
        let members =
            status.members.iter().map(|(id, _)| (vec![("member", id.to_string())], diverged.contains_key(id).into()));
        gauges(&mut encoder, "raft_member_diverged", "1 if the member's state differs from that of others", members)?;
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

/// Collects the certificate expiry time of each listener at scrape time.
#[derive(Debug)]
pub(super) struct CertificateCollector(pub(super) [(&'static str, Option<Arc<ReloadableTls>>); 2]);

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
