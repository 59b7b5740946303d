//! Repeats a request to begin or end a maintenance until it succeeds. `maintenance begin`, `end` and `roll` use this.
//!
//! Before the controller grants a maintenance, it must switch the primaries among its nodes over to replicas. It
//! proposes a plan for these switchovers, and answers `maintenance-pending` until the plan has run. It also refuses
//! while something else is in the way, such as another rollout. The request is safe to repeat, so the command polls
//! with it.
//!
//! With a group, other people review the plan. With a local controller, the command approves the plan itself.

use std::time::{Duration, Instant};

use slotkeeper_client::{ClientError, PlanHandle};
use slotkeeper_core::domain::{Ack, CheckLevel, Closure, FindingCode, PlanId, PlanState, Remedy};
use slotkeeper_core::wire::{
    ApprovalRequest, FindingView, MaintenanceBegin, MaintenanceEnd, MaintenanceEnded, MaintenanceGrant, PlanView,
    Problem,
};
use slotkeeper_render::screen::plan_title;

use super::WaitReporter;
use crate::api::with_next_command;
use crate::commands::rollout::{RETRY_TIMEOUT, is_transient};
use crate::error::{CliError, Exit};
use crate::shared::hints;
use crate::shared::session::Session;
use crate::term::output::escape;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The error code with which the controller says that it is still working on the request.
const PENDING: &str = "maintenance-pending";
/// The other error codes of conditions that can be temporary: stopping the nodes is not safe now, another rollout is
/// running, or the switchover plan fails a check.
const OBSTACLES: [&str; 3] = ["maintenance-refused", "rollout-active", "checks-failed"];

/// What a command waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitPolicy {
    /// Only its own switchovers. It fails if their plan needs a reviewer, or if their rollout is paused or blocked.
    Switchovers,
    /// Also approvals, nodes, other rollouts and other maintenance.
    AnyObstacle,
}

impl WaitPolicy {
    fn waits_for(self, refusal: &Problem) -> bool {
        let is_obstacle = OBSTACLES.contains(&refusal.code.as_str());
        refusal.code == PENDING || (is_obstacle && self == Self::AnyObstacle)
    }
}

/// Where the approval of a switchover plan stands.
enum Review {
    JustApproved,
    AwaitsReviewer,
    NotAwaited,
}

/// A session that is ready to run switchovers, and the risks that the user has accepted with `--ack`.
pub struct SwitchoverSession<'a> {
    session: &'a Session,
    acks: &'a [Ack],
}

impl<'a> SwitchoverSession<'a> {
    /// Makes a local controller read the cluster and execute plans. A group needs no preparation.
    ///
    /// # Errors
    /// Fails if the seed belongs to no cluster with slots. Also fails if `apply` has left a rollout, because the user
    /// must decide how that ends.
    pub fn prepare(session: &'a Session, acks: &'a [Ack]) -> Result<Self, CliError> {
        let Session { api, local: Some(local), .. } = session else { return Ok(Self { session, acks }) };
        if !local.seed().has_slots {
            let seed = &local.seed().address;
            return Err(CliError::conflict(format!("{seed} knows no node with slots: pass another node as --seed")));
        }
        let cluster = api.call(api.cluster.show())?;
        let is_for_maintenance =
            |plan: &PlanId| cluster.maintenance.iter().any(|maintenance| maintenance.plan.as_ref() == Some(plan));
        // The executor continues whatever rollout is stored. That is wanted only for an interrupted switchover.
        let has_other_rollout = cluster.active_plan.as_ref().is_some_and(|plan| !is_for_maintenance(plan));
        if has_other_rollout {
            let resume = hints::render(&Remedy::Resume, &session.settings);
            return Err(CliError::conflict(format!("a rollout is unfinished: {resume} first")));
        }
        session.read_cluster()?;
        local.start_executor();
        Ok(Self { session, acks })
    }

    /// Begins a maintenance. Prints the warnings of its switchover plan, because that plan may be unreviewed. A
    /// warning with the code `omitted` is left out. For example, a rolling upgrade omits the warning that the former
    /// primary is older than the new one, because it upgrades that node next.
    pub fn begin(
        &self,
        request: &MaintenanceBegin,
        policy: WaitPolicy,
        timeout: Duration,
        omitted: Option<FindingCode>,
    ) -> Result<MaintenanceGrant, CliError> {
        let Session { api, settings, .. } = self.session;
        let send = async || api.cluster.begin_maintenance(request).await;
        let grant = self.repeat(policy, timeout, send)?;
        // The controller deletes old plans. The maintenance is granted even if its plan cannot be read.
        let plan = grant.maintenance.plan.as_ref().and_then(|id| api.wait(api.cluster.plan(id).show()).ok());
        let checks = plan.iter().flat_map(|plan| &plan.checks);
        for check in checks.filter(|check| check.level == CheckLevel::Warn) {
            // The `roll` warning only tells a reviewer that the approval also covers the later switchovers of a rolling
            // restart.
            if check.code == FindingCode::Roll || Some(check.code) == omitted {
                continue;
            }
            settings.output.note(&format!("warning: {}: {}", check.code, escape(&check.message)));
        }
        Ok(grant)
    }

    /// Ends a maintenance. Waits for up to `timeout` until its nodes are synchronized again.
    pub fn end(&self, request: &MaintenanceEnd, timeout: Duration) -> Result<MaintenanceEnded, CliError> {
        let cluster = &self.session.api.cluster;
        let send = async || cluster.end_maintenance(request).await;
        self.repeat(WaitPolicy::AnyObstacle, timeout, send)
    }

    /// Calls `send` until it succeeds. Fails on an error that `policy` does not wait for, or after `timeout`.
    fn repeat<T>(
        &self,
        policy: WaitPolicy,
        timeout: Duration,
        send: impl AsyncFn() -> Result<T, ClientError>,
    ) -> Result<T, CliError> {
        let Session { api, settings, .. } = self.session;
        let started = Instant::now();
        // When a controller last replied. The command gives up once none has replied for `RETRY_TIMEOUT`.
        let mut answered_at = started;
        let mut report = WaitReporter::start(started);
        // The switchover plan that the latest reply has named.
        let mut plan: Option<PlanHandle> = None;
        // Set while the plan awaits a reviewer. The next round then reuses this refusal instead of sending the request,
        // and only polls the plan. Suppose that the reviewer rejects the plan. A request that arrived just afterwards
        // would find no plan and propose a new one, so the command would never notice the rejection.
        let mut refusal_under_review = None;
        loop {
            let asked_at = Instant::now();
            let error = match refusal_under_review.take() {
                Some(error) => error,
                None => match api.wait(send()) {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                },
            };

            let mut reason = error.to_string();
            // This is true if no controller could answer, as during a leader election.
            let is_unanswered = is_transient(&error);
            let may_wait = match &error {
                _ if is_unanswered => asked_at - answered_at < RETRY_TIMEOUT,
                ClientError::Problem(refusal) => {
                    answered_at = Instant::now();
                    reason.clone_from(&refusal.detail);
                    plan = self.find_switchover_plan(refusal)?;
                    policy.waits_for(refusal)
                }
                _ => false,
            };
            if !may_wait {
                return Err(self.replace_ids_in_error(with_next_command(error, settings, |_| None)));
            }
            if asked_at - started >= timeout {
                let gave_up = format!("still waiting after {} s", started.elapsed().as_secs());
                return Err(self.replace_ids_in_error(CliError::from(error).context(gave_up)));
            }
            api.pause(RETRY_INTERVAL);

            // An unreadable plan is no reason to stop: the next request tells whether the controller is back.
            if let Some(handle) = &plan
                && let Ok(view) = api.wait(handle.show())
            {
                match self.approve_or_check_plan(handle, &view, policy, &reason)? {
                    // `reason` is out of date now, so it is not printed.
                    Review::JustApproved => continue,
                    Review::AwaitsReviewer if !is_unanswered => refusal_under_review = Some(error),
                    Review::AwaitsReviewer | Review::NotAwaited => {}
                }
            }
            if let Some(heading) = report.update(&reason, Instant::now()) {
                let reason = api.add_node_addresses(settings).describe(&reason);
                settings.output.note(&format!("{heading}: {}", escape(&reason)));
            }
        }
    }

    /// Returns the plan that the controller has proposed for this request. Refusals other than `PENDING` can name
    /// another user's plan, which this command must not approve.
    fn find_switchover_plan(&self, refusal: &Problem) -> Result<Option<PlanHandle>, CliError> {
        match &refusal.plan {
            Some(id) if refusal.code == PENDING => Ok(Some(self.session.api.cluster.plan(&PlanId::new(id.as_str())?))),
            _ => Ok(None),
        }
    }

    /// Approves the switchover plan if the controller is local, and otherwise checks that waiting for it makes sense.
    ///
    /// # Errors
    /// Fails if a user has ended the plan, because the next request would propose it again. Also fails if the plan
    /// needs a person and `policy` does not wait for one.
    fn approve_or_check_plan(
        &self,
        handle: &PlanHandle,
        plan: &PlanView,
        policy: WaitPolicy,
        reason: &str,
    ) -> Result<Review, CliError> {
        let Session { api, local, .. } = self.session;
        let is_stopped = plan.state.is_blocked() || (plan.state.is_rolling_out() && plan.needs_person);
        let again = "run this command again to continue, or end the maintenance to cancel";
        match plan.state {
            PlanState::Proposed if local.is_some() => {
                self.require_acks(plan.checks.iter().filter(|check| check.needs_ack))?;
                // The digest ensures that the approval is for the plan that was read.
                let approval = ApprovalRequest { digest: plan.digest, acks: plan.required_acks.clone(), reason: None };
                api.call(handle.approve(&approval))?;
                Ok(Review::JustApproved)
            }
            PlanState::Proposed if policy == WaitPolicy::Switchovers => {
                Err(CliError::conflict(format!("{reason}: {}\n  {again}", plan_title(plan))))
            }
            _ if is_stopped && policy == WaitPolicy::Switchovers => {
                Err(self.replace_ids_in_error(CliError::Exit(Exit::RolloutStopped, format!("{reason}\n  {again}"))))
            }
            // A plan is no longer fresh if the cluster has changed since it was made. No reviewer can approve it then.
            PlanState::Proposed if plan.freshness.fresh => Ok(Review::AwaitsReviewer),
            state if state.can_act() || state.has_succeeded() => Ok(Review::NotAwaited),
            // The controller has replaced a stale plan, and the next reply names the new one.
            PlanState::Closed(Closure::Superseded) => Ok(Review::NotAwaited),
            // The plan has ended without success. For example, it was rejected, withdrawn or aborted.
            state => Err(CliError::conflict(format!("the plan {} is {state}", plan.id))),
        }
    }

    /// Fails with [`Exit::Declined`] unless the user has acknowledged each of `risks`.
    pub fn require_acks<'c>(&self, mut risks: impl Iterator<Item = &'c FindingView>) -> Result<(), CliError> {
        let Some(risk) = risks.find(|risk| !self.acks.contains(&risk.code.into())) else { return Ok(()) };
        let name = risk.code;
        let message = format!("{name}: {}\n  correct that, or accept it with --ack {name}", escape(&risk.message));
        Err(CliError::Exit(Exit::Declined, message))
    }

    /// Replaces the node IDs in the message of `error` by addresses.
    fn replace_ids_in_error(&self, error: CliError) -> CliError {
        let CliError::Exit(exit, message) = error else { return error };
        CliError::Exit(exit, self.session.api.addresses(&self.session.api.cluster).replace_ids(&message))
    }
}
