//! Tells users how far a request has come, and what it waits for. Performs no I/O.
//!
//! A *request*, such as "add this server", goes through these stages. The record of its newest plan shows where it is:
//!
//! 1. The plan is *open*: it waits for approvals, and then for its start. If the cluster changes first, the plan is
//!    *stale* and needs a *refresh*, which computes a new one. An operator starts the plan, unless it is set to start
//!    on approval. In that case the Raft leader does, and records a temporary obstacle in `start_delay` and a final one
//!    in `start_failure`.
//! 2. A *rollout* executes the plan. An *urgent* plan, such as one that replaces a dead node, can interrupt it. So can
//!    a *maintenance*, which reserves nodes for a restart and first promotes replicas in place of their primaries.
//! 3. The leader checks the result, for example that the new server runs in its shard. It records the *verdict*, which
//!    lists the *shortfalls*: the reasons why the request is not fulfilled.
//!
//! The API calls `find_outcome` for the status, and `find_wait` for the reason why there is no progress. The text of a
//! [`Wait`] completes the sentence "The request waits for ...".

use slotkeeper_core::domain::{
    CauseCode, Instant, Maintenance, MaintenanceTarget, PlanState, RequestStatus, Rollout, RolloutState, Shortfall,
    ShortfallCode, Wait, WaitKind, opens_at, plural,
};

use crate::controller::{Cluster, PlanRecord, Precedence, Verdict};

impl PlanRecord {
    /// Returns whether the leader refreshes this open plan when it is stale. It does so for a plan that it is to start,
    /// and for one that it has proposed itself and not given up on.
    pub(super) fn is_kept_fresh(&self) -> bool {
        self.starts_on_approval() || (self.plan.author.is_system() && self.start_failure.is_none())
    }
}

impl Cluster {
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

    /// Returns what the plan of `record` or its rollout waits for, or `None` if it makes progress or has ended.
    #[must_use]
    pub fn find_wait(&self, record: &PlanRecord, now: Instant) -> Option<Wait> {
        match (record.state, &record.rollout) {
            (PlanState::Running, Some(rollout)) => self.find_rollout_wait(record, rollout, now),
            (PlanState::Proposed | PlanState::Approved, _) => self.find_start_wait(record),
            _ => None,
        }
    }

    /// Returns the first thing that keeps an open plan from starting.
    fn find_start_wait(&self, record: &PlanRecord) -> Option<Wait> {
        if record.start_failure.is_some() || !record.plan.list_failures().is_empty() {
            return Some(WaitKind::Operator.with("an operator, because the plan cannot start as it is"));
        }
        if record.state == PlanState::Proposed {
            let missing = usize::from(record.plan.approvals_required).saturating_sub(record.approvals.len());
            return Some(WaitKind::Review.with(plural(missing.max(1), "approval")));
        }
        // The plan is approved, but neither the leader nor a maintenance has been asked to start it.
        if !self.is_ready(record) {
            return Some(WaitKind::Operator.with("an operator to start it"));
        }
        // An urgent plan waits only for the rollout that is acting now. Others also wait for the interrupted ones.
        let running = if record.is_urgent { self.active_plan() } else { self.first_rollout() };
        if let Some(running) = running {
            // `must_yield` means that the running rollout stops at its next safe point, instead of running to its end.
            let event = if record.is_urgent && self.must_yield() { "stop" } else { "end" };
            return Some(wait_for_plan(running, &format!("the rollout of plan {} to {event}", running.plan.id)));
        }
        if let Some(reason) = &record.start_delay {
            return Some(WaitKind::Server.with(format!("the servers: {reason}")));
        }
        if self.awaits_former_primary(record) {
            return Some(WaitKind::Maintenance.with("the end of a maintenance that has replaced a primary"));
        }
        // Plans that are ready start one at a time. The first in that queue waits for nothing.
        let first = *self.list_waiting_plans().first()?;
        if first.plan.id == record.plan.id {
            return None;
        }
        Some(wait_for_plan(first, &format!("plan {}", first.plan.id)))
    }

    /// Returns the first thing that keeps a rollout from making progress.
    fn find_rollout_wait(&self, record: &PlanRecord, rollout: &Rollout, now: Instant) -> Option<Wait> {
        // A rollout that was restored from a backup waits for an operator, like a paused one.
        if rollout.restored || matches!(rollout.state, RolloutState::Pausing | RolloutState::Paused) {
            return Some(WaitKind::Operator.with("an operator to resume it"));
        }
        // An urgent plan and a maintenance go before a rollout, which stops until they have ended.
        match self.find_precedence(record) {
            Some(Precedence::Plan(urgent)) => {
                return Some(wait_for_plan(urgent, &format!("the urgent plan {}", urgent.plan.id)));
            }
            Some(Precedence::Maintenance(maintenance)) => return Some(self.wait_for_maintenance(maintenance)),
            None => {}
        }
        // The *cause* is the obstacle that the leader has recorded for the rollout. Its code says who must act.
        if let Some(cause) = rollout.effective_cause() {
            // Movers are the programs that execute the actions for a user's own service.
            let has_movers = self.driver.capabilities().external_movers;
            let (kind, subject) = match cause.code {
                _ if cause.needs_decision => (WaitKind::Operator, "an operator"),
                CauseCode::NoMover => (WaitKind::Mover, "a mover"),
                CauseCode::ActionWaiting if has_movers => (WaitKind::Mover, "a mover"),
                CauseCode::ActionWaiting
                | CauseCode::ActionStalled
                | CauseCode::ActionIncomplete
                | CauseCode::BackingOff
                | CauseCode::Outage
                | CauseCode::FencingFailed
                | CauseCode::VerificationFailed
                | CauseCode::SlotsOpen => (WaitKind::Server, "a server"),
                _ => (WaitKind::Operator, "an operator"),
            };
            return Some(kind.with(format!("{subject}: {}", cause.message)));
        }
        // The policy can confine rollouts to time windows. Only an action that has yet to begin waits for one.
        let has_pending = record.plan.body.actions.iter().any(|action| rollout.is_pending(action.id));
        if rollout.state != RolloutState::Running || !has_pending {
            return None;
        }
        // `opens_at` returns `None` while a window is open, and the rollout then waits for nothing.
        let minutes = opens_at(record.windows(), now)?.since_ms(now).div_ceil(60_000);
        Some(WaitKind::Window.with(format!("its time window, which opens in {}h {:02}m", minutes / 60, minutes % 60)))
    }

    fn wait_for_maintenance(&self, maintenance: &Maintenance) -> Wait {
        let subject = match &maintenance.key.target {
            MaintenanceTarget::Node(id) if self.nodes.contains_key(id) => format!("node {}", self.nodes[id].value),
            target => target.to_string(),
        };
        WaitKind::Maintenance.with(format!("the end of the maintenance of {subject}"))
    }
}

fn wait_for_plan(record: &PlanRecord, message: &str) -> Wait {
    Wait { plan: Some(record.plan.id.clone()), ..WaitKind::Request.with(message) }
}

/// Returns `reason` as the end of a sentence, or an empty string if there is none.
fn format_reason(reason: Option<String>) -> String {
    reason.map(|reason| format!(": {reason}")).unwrap_or_default()
}
