//! Handlers for the review of a plan: they approve, reject, withdraw and refresh it.
//!
//! A reviewer can reject a plan, and an operator can withdraw it. A refresh replaces a stale plan with a new one for
//! the same request.
//!
//! Repeating a decision is not an error, so that a client can safely retry a request whose response it has lost.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use slotkeeper_core::domain::{Closure, ClusterName, PlanId, PlanState, Rejection};
use slotkeeper_core::wire::{ApprovalRequest, PlanResponse, PlanView, ReasonRequest};

use super::plans::ProposeQuery;
use super::{ConditionalHeaders, PlanPath, respond_to_write};
use crate::controller::{Caller, CommandReceipt, ControlError, Op, PlanRecord, Resource};
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, MaybeJson};
use crate::server::extract::query::PathParams;
use crate::server::extract::write::ConditionalWrite;
use crate::server::{App, Shared, views};

impl App {
    /// Commits `op`, which approves, rejects or withdraws a plan, and responds with the updated plan.
    async fn review(&self, caller: &Caller, path: &PlanPath, op: Op) -> Result<Response, ApiError> {
        let result = self.controller.submit(caller, op.clone()).await;
        let receipt = self.accept_repetition(caller, path, &op, result)?;
        self.respond_with_plan(path, receipt.as_ref())
    }

    /// Turns the refusal of a repeated `op` into a success. For example, a second rejection of a plan is refused
    /// because the plan is no longer open, but the caller has what it wanted.
    ///
    /// `result` is the outcome of submitting `op` to Raft. Returns its receipt, which has the cluster's version after
    /// the command, or `None` for a repetition, which has changed nothing. The handler that starts a plan uses this
    /// too.
    pub(super) fn accept_repetition(
        &self,
        caller: &Caller,
        path: &PlanPath,
        op: &Op,
        result: Result<CommandReceipt, ControlError>,
    ) -> Result<Option<CommandReceipt>, ApiError> {
        use Rejection::{ApprovalRefused, ChecksFailed, PlanState};
        match result {
            // A repeated decision is refused because of the plan's state, or as a second approval by the same person. A
            // start can also fail its checks: if two users start the plan at once, the checks of the second see the
            // slots that the first has begun to move.
            Err(ControlError::Rejected(PlanState { .. } | ApprovalRefused { .. } | ChecksFailed { .. }))
                if self.plan(path).is_ok_and(|(_, record)| is_in_effect(&record, caller, op)) =>
            {
                Ok(None)
            }
            result => result.map(Some).map_err(|error| self.cluster_error(&path.cluster, error)),
        }
    }

    /// Responds with the plan and with the cluster's version from `receipt`, or its current version if there is none.
    fn respond_with_plan(&self, path: &PlanPath, receipt: Option<&CommandReceipt>) -> Result<Response, ApiError> {
        let (cluster, record) = self.plan(path)?;
        let version = views::version_after(receipt, &cluster);
        let plan = views::plan(&self.config, &cluster, &record, self.controller.now(), views::Extent::Full);
        Ok(respond_to_write(StatusCode::OK, record.revision, version, plan))
    }

    /// Rejects or withdraws a plan. `make_op` builds the command from the cluster's name and the plan's ID.
    async fn close_plan(
        &self,
        path: &PlanPath,
        input: &ConditionalWrite<MaybeJson<ReasonRequest>>,
        make_op: impl FnOnce(ClusterName, PlanId) -> Op,
    ) -> Result<Response, ApiError> {
        let MaybeJson(request) = &input.body;
        let caller = input.caller_for(Resource::Plan(path.plan.clone()), request.reason.as_ref());
        // The leader refreshes some stale plans by itself. If it has replaced plan A with plan B since the caller saw
        // A, the caller still wants the change stopped, so close B. `linearize` waits until this controller has applied
        // all committed Raft entries, so that it knows of B.
        self.controller.linearize().await?;
        let plan = self.controller.cluster(&path.cluster)?.follow_refreshes(&path.plan).clone();
        let path = &PlanPath { cluster: path.cluster.clone(), plan };
        let op = make_op(path.cluster.clone(), path.plan.clone());
        self.review(&caller, path, op).await
    }
}

/// Returns whether the plan already shows the effect of `op`. An earlier approval no longer counts if the plan was
/// rejected or withdrawn afterwards, for example.
fn is_in_effect(record: &PlanRecord, caller: &Caller, op: &Op) -> bool {
    let has_started = record.state().is_rolling_out() || (record.rollout.is_some() && record.state().has_succeeded());
    match op {
        Op::Approve { digest, acks, .. } => {
            let has_approved = record.approvals.iter().any(|approval| approval.by.is(&caller.actor.principal));
            // The plan must be the same, and the repetition must not acknowledge any further risk.
            let is_same_approval = record.digest == *digest && acks.is_subset(&record.acks);
            (record.is_open() || has_started) && has_approved && is_same_approval
        }
        Op::Reject { .. } => record.state() == PlanState::Closed(Closure::Rejected),
        Op::Withdraw { .. } => record.state() == PlanState::Closed(Closure::Withdrawn),
        Op::Start { .. } => has_started,
        _ => false,
    }
}

/// Approve a plan by its digest.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/approvals", tag = "review",
    params(PlanPath, ConditionalHeaders), request_body = ApprovalRequest,
    responses((status = 200, description = "The approval was recorded.",
        body = PlanView, headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn approve_plan(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<Body<ApprovalRequest>>,
) -> Result<Response, ApiError> {
    let Body(approval) = &input.body;
    let op = Op::Approve {
        cluster: path.cluster.clone(),
        plan: path.plan.clone(),
        digest: approval.digest,
        acks: approval.acks.iter().cloned().collect(),
    };
    app.review(&input.caller_for(Resource::Plan(path.plan.clone()), approval.reason.as_ref()), &path, op).await
}

/// Reject a plan.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rejection", tag = "review",
    params(PlanPath, ConditionalHeaders), request_body = Option<ReasonRequest>,
    responses((status = 200, description = "Rejected.", body = PlanView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn reject_plan(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<MaybeJson<ReasonRequest>>,
) -> Result<Response, ApiError> {
    app.close_plan(&path, &input, |cluster, plan| Op::Reject { cluster, plan }).await
}

/// Withdraw a plan.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/withdrawal", tag = "review",
    params(PlanPath, ConditionalHeaders), request_body = Option<ReasonRequest>,
    responses((status = 200, description = "Withdrawn.", body = PlanView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn withdraw_plan(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<MaybeJson<ReasonRequest>>,
) -> Result<Response, ApiError> {
    app.close_plan(&path, &input, |cluster, plan| Op::Withdraw { cluster, plan }).await
}

/// Refresh a plan.
///
/// Plans the request again from the cluster's current state. An open plan keeps its author and its scheduled start. It
/// keeps its approvals if the same slots move, the same servers change and no new risk needs an acknowledgement. If the
/// plan was aborted, the new plan covers its unfinished changes.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/refresh", tag = "review",
    params(PlanPath, ProposeQuery, ConditionalHeaders), request_body = Option<ReasonRequest>,
    responses(
        (status = 201, description = "The replacement plan.", body = PlanResponse,
            headers(("ETag" = String), ("Location" = String))),
        (status = 200, description = "A dry run, or no action is needed any more.", body = PlanResponse),
    ))]
pub async fn refresh_plan(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<MaybeJson<ReasonRequest>, ProposeQuery>,
) -> Result<Response, ApiError> {
    let MaybeJson(request) = &input.body;
    let caller = input.caller_for(Resource::Plan(path.plan.clone()), request.reason.as_ref());
    let result = app.controller.requests().refresh(&caller, &path.cluster, &path.plan, input.query.dry_run).await;
    let result = result.map_err(|error| app.cluster_error(&path.cluster, error))?;
    Ok(app.respond_with_proposal(result, &input.query))
}
