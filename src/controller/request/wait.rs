//! Tells users what keeps a request from making progress, and decides whether its plan needs a person. Performs no I/O.
//!
//! The text of a [`Wait`] completes the sentence "The request waits for ...".

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Activity, CauseCode, Instant, Maintenance, MaintenanceTarget, PlanState, Rollout, StopReason, Wait, WaitKind,
    opens_at, plural,
};

use crate::controller::{Cluster, PlanRecord, Precedence, Previous};

impl Cluster {
    /// Returns what the plan of `record` or its rollout waits for, or `None` if it makes progress or has ended.
    #[must_use]
    pub fn find_wait(&self, record: &PlanRecord, now: Instant) -> Option<Wait> {
        match (record.state, &record.rollout) {
            (state, Some(rollout)) if state.is_rolling_out() => self.find_rollout_wait(record, rollout, now),
            (PlanState::Proposed | PlanState::Approved, _) => self.find_start_wait(record, now),
            // A follow-up is planned only when no rollout is in its way.
            _ if record.awaits_verdict()
                && record.follow_up().is_some()
                && self.ensure_no_earlier_work(record).is_err() =>
            {
                let running = self.first_rollout()?;
                Some(wait_for_plan(running, &format!("the rollout of plan {} to end", running.plan.id)))
            }
            _ => None,
        }
    }

    /// Returns the first thing that keeps an open plan from starting.
    fn find_start_wait(&self, record: &PlanRecord, now: Instant) -> Option<Wait> {
        if let Some(obstacle) = record.find_start_obstacle() {
            return Some(WaitKind::Operator.with(format!("an operator, because {obstacle}")));
        }
        if !record.is_kept_fresh()
            && let Some(change) = self.stale_reasons(record).first()
        {
            return Some(WaitKind::Operator.with(format!("an operator, because the plan needs a refresh: {change}")));
        }
        if record.state == PlanState::Proposed {
            let missing = usize::from(record.plan.approvals_required).saturating_sub(record.approvals.len());
            let mut message = plural(missing.max(1), "approval");
            if let Some(reason) = self.explain_warnings(record).or_else(|| record.explain_review()) {
                message = format!("{message}, because {reason}");
            }
            return Some(WaitKind::Review.with(message));
        }
        if !record.is_queued() {
            return Some(WaitKind::Start.with("an operator to start it"));
        }
        if let Some(opens_at) = self.find_start_window(record, now) {
            return Some(wait_for_window(opens_at, now));
        }
        if self.awaits_former_primary(record) {
            return Some(WaitKind::Maintenance.with("the end of a maintenance that has replaced a primary"));
        }
        if let Some(reason) = &record.start_delay
            && let Some(change) = self.stale_reasons(record).first()
        {
            if let Some(conflict) = self.find_maintenance_conflict(&record.plan.body) {
                return Some(WaitKind::Maintenance.with(format!("the end of a maintenance: {conflict}")));
            }
            let message = format!("the servers, because the plan needs a refresh ({change}), which fails: {reason}");
            return Some(WaitKind::Server.with(message));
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
        // Plans that are ready start one at a time. The first in that queue waits for nothing.
        let first = *self.list_waiting_plans().first()?;
        if first.plan.id == record.plan.id {
            return None;
        }
        Some(wait_for_plan(first, &format!("plan {}", first.plan.id)))
    }

    /// Returns why the leader has not approved the plan by itself, if that is because of its warnings.
    #[must_use]
    pub fn explain_warnings(&self, record: &PlanRecord) -> Option<String> {
        let codes: BTreeSet<&str> =
            self.list_warnings_for_person(record).into_iter().map(|check| check.name.as_str()).collect();
        let noun = if codes.len() == 1 { "warning" } else { "warnings" };
        (!codes.is_empty()).then(|| format!("only a person may accept the {noun} {}", Vec::from_iter(codes).join(", ")))
    }

    /// Returns the first thing that keeps a rollout from making progress.
    fn find_rollout_wait(&self, record: &PlanRecord, rollout: &Rollout, now: Instant) -> Option<Wait> {
        // A rollout that was restored from a backup waits for an operator, like a paused one.
        if record.state.is_restored() || record.state.is_paused() {
            return Some(WaitKind::Operator.with("an operator to resume it"));
        }
        // An urgent plan and a maintenance go before a rollout, which stops until they have ended.
        // Until its actions have stopped, it is the other work that waits.
        let is_stopping = rollout.in_flight().next().is_some() && rollout.cause.is_some();
        match self.find_precedence(record) {
            _ if is_stopping => {}
            Some(Precedence::Plan(urgent)) => {
                return Some(wait_for_plan(urgent, &format!("the urgent plan {}", urgent.plan.id)));
            }
            Some(Precedence::Maintenance(maintenance)) => return Some(self.wait_for_maintenance(maintenance)),
            None => {}
        }
        // The values of a cache stop moving when a window closes.
        if !rollout.unmoved_values.is_empty()
            && record.state == PlanState::Running(Activity::Moving)
            && let Some(opens_at) = opens_at(record.windows(), now)
        {
            return Some(wait_for_window(opens_at, now));
        }
        // The code of the cause says who must act.
        if let Some(cause) = record.effective_cause() {
            // Movers are the programs that execute the actions for a user's own service.
            let has_movers = self.driver.capabilities().external_movers;
            let (kind, subject) = match cause.code {
                _ if cause.needs_decision => (WaitKind::Operator, "an operator"),
                _ if cause.may_pass => (WaitKind::Server, "a server"),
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
        if record.state != PlanState::Running(Activity::Moving) || !has_pending {
            return None;
        }
        // `opens_at` returns `None` while a window is open, and the rollout then waits for nothing.
        Some(wait_for_window(opens_at(record.windows(), now)?, now))
    }

    fn wait_for_maintenance(&self, maintenance: &Maintenance) -> Wait {
        let subject = match &maintenance.key.target {
            MaintenanceTarget::Node(id) if self.nodes.contains_key(id) => format!("node {}", self.nodes[id].value),
            target => target.to_string(),
        };
        WaitKind::Maintenance.with(format!("the end of the maintenance of {subject}"))
    }
}

impl PlanRecord {
    /// Returns why the plan needs a review although an earlier plan of its request has had one.
    fn explain_review(&self) -> Option<String> {
        if let Some((approved, excess)) = &self.excess {
            return Some(format!("the cluster has changed since plan {approved} was approved, and this plan {excess}"));
        }
        match &self.derivation.previous {
            Some(Previous::Finished(id)) => Some(format!("it does what plan {id} has left undone")),
            _ => None,
        }
    }
}

fn wait_for_plan(record: &PlanRecord, message: &str) -> Wait {
    Wait { plan: Some(record.plan.id.clone()), ..WaitKind::Request.with(message) }
}

fn wait_for_window(opens_at: Instant, now: Instant) -> Wait {
    let minutes = opens_at.since_ms(now).div_ceil(60_000);
    WaitKind::Window.with(format!("its time window, which opens in {}h {:02}m", minutes / 60, minutes % 60))
}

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
    fn find_start_obstacle(&self) -> Option<String> {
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
