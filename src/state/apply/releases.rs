//! Records what workers say in their probes: that they have released slots, and that they are stopping.

use slotkeeper_core::domain::{Address, ClusterName, HealthStatus, Rejection, SlotSet};

use super::probes_and_failover::first_record;
use super::{Context, Outcome};
use crate::state::{AuditEvent, Cluster, NodeHealth, ReleaseReport, ReleaseResult, State};

impl State {
    /// Lets the next owners start on the slots that `reports` free, and announces each timeout.
    pub(super) fn end_releases(
        &mut self,
        context: &Context<'_>,
        name: &ClusterName,
        reports: &[ReleaseReport],
    ) -> Result<Outcome, Rejection> {
        let outcome = self.update_cluster(context, name, |cluster| Ok(apply_reports(cluster, reports)))?;
        for event in &outcome.audit {
            if let AuditEvent::ReleaseTimedOut { worker, slots } = event {
                self.transitions.record_release_timeout(name, worker, *slots, context.now, &context.by.principal);
            }
        }
        Ok(outcome)
    }
}

fn apply_reports(cluster: &mut Cluster, reports: &[ReleaseReport]) -> Outcome {
    let mut audit = Vec::new();
    let mut released = 0;
    for report in reports {
        let mut all_freed = SlotSet::new();
        for release in &mut cluster.releases {
            let freed = report.list_freed(release);
            release.releasing.slots.remove_all(&freed);
            all_freed.insert_all(&freed);
        }
        let worker = report.worker.clone();
        let slots = all_freed.len();
        match report.result {
            _ if slots == 0 => {}
            ReleaseResult::Released { .. } => released += slots,
            ReleaseResult::Failed => audit.push(AuditEvent::ReleaseFailed { worker, slots }),
            ReleaseResult::TimedOut => {
                cluster.release_timeouts += 1;
                audit.push(AuditEvent::ReleaseTimedOut { worker, slots });
            }
        }
    }
    if released > 0 {
        audit.push(AuditEvent::SlotsReleased { slots: released });
    }
    cluster.releases.retain(|release| !release.releasing.slots.is_empty());
    Outcome { audit, ..Outcome::default() }
}

/// Makes the `workers` unhealthy without counting an outage, so that each gets slots again as soon as it is back.
pub(super) fn report_stopping(cluster: &mut Cluster, context: &Context<'_>, workers: &[Address]) -> Outcome {
    let mut audit = Vec::new();
    for address in workers {
        let Some(node) = cluster.find_at(address).cloned() else { continue };
        if !cluster.hands_slots_over() || cluster.is_stopping(&node) {
            continue;
        }
        let error = Some("the worker has said that it is stopping".to_owned());
        let mut health = NodeHealth { has_stopped: true, ..first_record(HealthStatus::Unhealthy, error, context.now) };
        if let Some(old) = cluster.health.get(&node) {
            health.ejected = old.ejected;
            health.has_unreviewed_share = old.has_unreviewed_share;
        }
        cluster.health.insert(node.clone(), health);
        audit.push(AuditEvent::NodeStopping { node });
    }
    Outcome { audit, ..Outcome::default() }
}
