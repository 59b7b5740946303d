//! Tells users how far a request has come. Performs no I/O.
//!
//! A request goes through these stages, and the record of its newest plan shows where it is:
//!
//! 1. The plan is open: it waits for approvals, and then for its start. If the leader is to start it, it records a
//!    temporary obstacle in `start_delay` and a final one in `start_failure`.
//! 2. A rollout executes the plan.
//! 3. The leader checks the result, for example that the new server runs in its shard, and records the verdict.

use slotkeeper_core::domain::{PlanState, RequestStatus, RolloutState, Shortfall, ShortfallCode};

use crate::controller::{Cluster, PlanRecord, Verdict};

impl Cluster {
    /// Returns the status of the request whose newest plan is `record`, and why it is blocked or has failed.
    #[must_use]
    pub fn find_outcome(&self, record: &PlanRecord) -> (RequestStatus, Vec<Shortfall>) {
        use RequestStatus::{Blocked, Done, Failed, InProgress};
        use ShortfallCode::{DataLoss, PlanClosed, RolloutStopped};
        if let Some(Verdict::Ended(shortfalls)) = &record.verdict {
            return (if shortfalls.is_empty() { Done } else { Failed }, shortfalls.clone());
        }
        if record.is_open() {
            return self.find_open_status(record);
        }
        let id = &record.plan.id;
        let Some(rollout) = &record.rollout else {
            // The plan was closed before it could start.
            let reason = format_reason(record.ended.as_ref().and_then(|ended| ended.reason.clone()));
            let by = record.ended.as_ref().map(|ended| format!(" by {}", ended.by)).unwrap_or_default();
            return (Failed, vec![PlanClosed.with(format!("plan {id} was {}{by}{reason}", record.state.as_str()))]);
        };
        let (status, code) = match rollout.state {
            // `expectation` is what the leader checks in stage 3. Without one, the request ends with its rollout. With
            // one, it falls through to `InProgress` until the verdict is recorded.
            RolloutState::Succeeded if record.derivation.expectation.is_none() => return (Done, Vec::new()),
            RolloutState::CompletedWithDataLoss | RolloutState::CompletedWithPossibleLoss => (Failed, DataLoss),
            RolloutState::Aborted | RolloutState::RolledBack => (Failed, RolloutStopped),
            RolloutState::Pausing | RolloutState::Paused | RolloutState::Blocked => (Blocked, RolloutStopped),
            // `effective_cause` is the recorded reason why a rollout cannot go on, if there is one.
            RolloutState::Aborting | RolloutState::RollingBack if rollout.effective_cause().is_some() => {
                (Blocked, RolloutStopped)
            }
            _ => return (InProgress, Vec::new()),
        };
        let reason =
            format_reason(rollout.effective_cause().map(|cause| cause.message).or_else(|| rollout.reason.clone()));
        let state = rollout.state.as_str().replace('_', " ");
        (status, vec![code.with(format!("the rollout of plan {id} is {state}{reason}"))])
    }

    /// Returns the status of a request whose plan has not started, and what keeps it from starting.
    fn find_open_status(&self, record: &PlanRecord) -> (RequestStatus, Vec<Shortfall>) {
        let mut obstacles = match &record.start_failure {
            Some(failure) => {
                vec![format!("the start was refused, and is tried again only if the request is repeated: {failure}")]
            }
            // The safety checks that the plan has failed.
            None => record.plan.list_failures(),
        };
        let stale = self.stale_reasons(record);
        // A stale plan blocks its request only if the leader is not about to refresh it.
        if obstacles.is_empty()
            && let Some(change) = stale.first()
        {
            if !record.is_kept_fresh() {
                obstacles.push(format!("the plan needs a refresh: {change}"));
            } else if self.awaits_former_primary(record) {
                obstacles.push(format!("the plan waits for the end of a maintenance, or for a refresh: {change}"));
            }
        }
        let status = if !obstacles.is_empty() {
            RequestStatus::Blocked
        } else if !stale.is_empty() {
            RequestStatus::InProgress
        } else if record.state == PlanState::Proposed {
            RequestStatus::AwaitingApproval
        } else if record.starts_on_approval() {
            RequestStatus::InProgress
        } else {
            RequestStatus::AwaitingStart
        };
        (status, obstacles.into_iter().map(|obstacle| ShortfallCode::CannotStart.with(obstacle)).collect())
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
    /// Returns whether the leader refreshes this open plan when it is stale. It does so for a plan that it is to start,
    /// and for one that it has proposed itself and not given up on.
    pub(super) fn is_kept_fresh(&self) -> bool {
        self.starts_on_approval() || (self.plan.author.is_system() && self.start_failure.is_none())
    }
}

/// Returns `reason` as the end of a sentence, or an empty string if there is none.
fn format_reason(reason: Option<String>) -> String {
    reason.map(|reason| format!(": {reason}")).unwrap_or_default()
}
