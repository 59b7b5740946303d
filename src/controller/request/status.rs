//! Decides whether a plan needs a person. Performs no I/O.

use slotkeeper_core::domain::{Activity, Instant, PlanState, StopReason, WaitKind};

use crate::controller::{Cluster, PlanRecord};

impl Cluster {
    /// Returns whether the plan cannot go on without a person. Alerts, lists, the console and the wait for an outcome
    /// all use this answer.
    #[must_use]
    pub fn needs_person(&self, record: &PlanRecord, now: Instant) -> bool {
        match record.state {
            PlanState::Proposed | PlanState::Approved => self.needs_person_to_start(record),
            PlanState::Running(Activity::Moving) => {
                self.find_wait(record, now).is_some_and(|wait| wait.kind == WaitKind::Operator)
            }
            // An abort and a rollback cannot be blocked, so only their cause shows that they are stuck.
            PlanState::Running(Activity::Aborting | Activity::RollingBack) => record.effective_cause().is_some(),
            PlanState::Running(Activity::Pausing)
            | PlanState::Stopped(StopReason::Paused | StopReason::Blocked | StopReason::Restored) => true,
            _ => false,
        }
    }

    fn needs_person_to_start(&self, record: &PlanRecord) -> bool {
        if record.find_start_obstacle().is_some() {
            return true;
        }
        // No reviewer can approve a stale plan. The leader may be about to refresh it.
        if !self.stale_reasons(record).is_empty() {
            return !record.is_kept_fresh() || self.awaits_former_primary(record);
        }
        !record.is_queued()
    }

    /// Returns whether the refresh of a stale plan should wait for the end of a maintenance.
    ///
    /// Suppose that the plan knows A as a primary, and a maintenance has promoted B so that A can restart. The end of
    /// the maintenance can make A the primary again, so a refresh now would be in vain. An urgent plan or a repair
    /// cannot wait for that.
    pub(super) fn awaits_former_primary(&self, record: &PlanRecord) -> bool {
        if record.is_urgent || record.request.is_repair() {
            return false;
        }
        // The plan lists the nodes of each shard with the primary first.
        let primaries = record.plan.nodes.values().filter_map(|nodes| nodes.first());
        let mut replaced = primaries.filter(|node| !self.is_primary(&node.id));
        replaced.any(|node| self.maintenance.iter().any(|maintenance| maintenance.former_primaries.contains(&node.id)))
    }
}

impl PlanRecord {
    /// Returns why this open plan cannot start, even if it is approved and fresh.
    pub(super) fn find_start_obstacle(&self) -> Option<String> {
        if let Some(failure) = &self.start_failure {
            return Some(format!(
                "the start was refused, and is tried again only if the request is repeated: {failure}"
            ));
        }
        let failed_checks = self.plan.list_failures();
        (!failed_checks.is_empty()).then(|| format!("the plan cannot start: {}", failed_checks.join("; ")))
    }
    /// Returns whether the leader refreshes this open plan when it is stale. It does so for a plan that it is to start,
    /// and for one that it has proposed itself and not given up on.
    pub(super) fn is_kept_fresh(&self) -> bool {
        self.starts_on_approval() || (self.plan.author.is_system() && self.start_failure.is_none())
    }
}
