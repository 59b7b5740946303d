//! Handlers that start, show and steer rollouts.
//!
//! The handlers only commit the operator's decision, such as a start or a pause, and return the rollout as it is then.
//! The executor on the leader does the work. A cluster runs one rollout at a time, so a plan may have to wait in the
//! queue. A plan can also be set to start by itself once it is approved. In both cases, it has no rollout yet.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::Deserialize;
use slotkeeper_core::domain::{Rejection, Rollout};
use slotkeeper_core::wire::{
    ActionStatus, Problem, ReasonRequest, RolloutAction, RolloutView, StateName, SteerRequest, ThrottleRequest,
};
use utoipa::{IntoParams, ToSchema};

use super::{ConditionalHeaders, PlanPath, respond_to_write};
use crate::controller::{
    Caller, Cluster, CommandReceipt, ControlError, Controller, Op, PlanRecord, Resource, SteerVerb,
};
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, MaybeJson};
use crate::server::extract::query::{Consistency, HasConsistency, PathParams, Read, duration};
use crate::server::extract::write::ConditionalWrite;
use crate::server::{App, Shared, views};

/// The most unhealthy nodes that a response lists as possible reasons why a rollout waits.
const UNHEALTHY_NODES_MAX: usize = 10;

/// The actions to include in a rollout response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ActionFilter {
    /// In-flight and failed actions.
    #[default]
    Open,
    /// No actions.
    None,
}

/// Query parameters for reading a rollout.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RolloutQuery {
    /// Actions to include. Defaults to `open`.
    #[serde(default)]
    #[param(inline)]
    pub actions: ActionFilter,
    /// How long to wait for a change of state, such as `30s`. Capped at `55s`.
    #[serde(default, deserialize_with = "duration")]
    #[param(value_type = Option<String>, example = "30s")]
    pub wait: Option<Duration>,
    /// The `state` or `state_reason` that the client last received. With `wait`, the response is sent at once if the
    /// rollout no longer has it.
    #[param(value_type = Option<String>, example = "running")]
    pub known_state: Option<StateName>,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    pub consistency: Consistency,
}

impl HasConsistency for RolloutQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

impl ActionFilter {
    fn matches(self, action: &RolloutAction) -> bool {
        match self {
            Self::None => false,
            Self::Open => {
                // Also match any action with an error: if reverting an action fails, its state stays `done`.
                matches!(action.state, ActionStatus::Begun | ActionStatus::Failed | ActionStatus::Reverting)
                    || action.error.is_some()
            }
        }
    }
}

/// Show a rollout, or wait for its state to change.
///
/// With `wait`, the response is sent when the state or its reason changes, or the time is up. The rollout of a plan
/// that has ended is returned at once.
/// If the plan starts on approval, the wait includes the approval, and the status is 409 once it will not start.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/plans/{plan}/rollout", tag = "rollouts",
    params(PlanPath, RolloutQuery),
    responses(
        (status = 200, description = "The rollout.", body = RolloutView),
        (status = 409, description = "The plan did not start on approval.", body = Problem,
            content_type = "application/problem+json"),
        (status = 429, description = "Too many long polls.", body = Problem, content_type = "application/problem+json"),
    ))]
pub async fn show_rollout(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    Read(query): Read<RolloutQuery>,
    Extension(context): Extension<Context>,
) -> Result<Json<RolloutView>, ApiError> {
    app.long_poll(
        &context,
        query.wait,
        query.consistency,
        app.wait_for_state_change(&path, query.known_state.as_ref()),
    )
    .await?;
    let (cluster, record) = app.plan(&path)?;
    // Topologies are published after a short delay. A client that learns that the rollout has finished must not read an
    // intermediate topology from this member afterwards.
    if record.rollout.as_ref().is_some_and(Rollout::has_ended) {
        app.wait_for_version(&path.cluster, cluster.version()).await?;
    }
    let mut rollout = rollout_view(&cluster, &record, &app.controller, |action| query.actions.matches(action))?;
    // If the rollout is waiting or blocked, the unhealthy nodes may explain why.
    if rollout.cause.is_some()
        && !rollout.has_ended()
        && let Some(status) = app.controller.observer().cluster_status(&path.cluster).await
    {
        rollout.unhealthy_nodes = views::unhealthy_nodes(&cluster, &status);
        rollout.unhealthy_nodes.truncate(UNHEALTHY_NODES_MAX);
    }
    Ok(Json(rollout))
}

/// Query parameters for starting a plan.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct StartQuery {
    /// Let a plan that cannot start yet wait for its approval and for the plans before it, as `start` in its request
    /// would have.
    #[serde(default)]
    #[param(required = false)]
    pub on_approval: bool,
}

/// Start a plan.
///
/// The plan must be approved, unless `on_approval` is set. During another rollout, the plan is queued. An urgent plan
/// makes that rollout stop first, and any other plan waits for its end. With the driver `none`, the plan has run when
/// this call returns, unless it waits for its time window.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout", tag = "rollouts",
    params(PlanPath, StartQuery, ConditionalHeaders), request_body = Option<ReasonRequest>,
    responses(
        (status = 201, description = "Started.", body = RolloutView,
            headers(("ETag" = String), ("Slotkeeper-Epoch" = u64))),
        (status = 200, description = "The plan is already running, or has run.", body = RolloutView,
            headers(("ETag" = String), ("Slotkeeper-Epoch" = u64))),
        (status = 202, description = "The plan starts later. Wait for its outcome."),
    ))]
pub async fn start_rollout(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<MaybeJson<ReasonRequest>, StartQuery>,
) -> Result<Response, ApiError> {
    let MaybeJson(request) = &input.body;
    let op = Op::Start { cluster: path.cluster.clone(), plan: path.plan.clone() };
    let caller = input.caller_for(Resource::Plan(path.plan.clone()), request.reason.as_ref());
    if input.query.on_approval {
        return Box::pin(app.start_on_approval(&caller, &path)).await;
    }
    let result = app.controller.rollouts().start(&caller, &path.cluster, &path.plan).await;
    // Another rollout is running, so this plan waits in the queue.
    if let Err(ControlError::Rejected(Rejection::RolloutActive { .. })) = result {
        return Box::pin(app.start_on_approval(&caller, &path)).await;
    }
    // The receipt is `None` if the plan had already started, which counts as a success.
    let receipt = app.accept_repetition(&caller, &path, &op, result)?;
    let (_, record) = app.plan(&path)?;
    // The plan has been queued, because of its time window or of other work.
    if record.is_queued() {
        return Ok(StatusCode::ACCEPTED.into_response());
    }
    app.await_topology_of(&path.cluster, &record).await;
    let status = if receipt.is_some() { StatusCode::CREATED } else { StatusCode::OK };
    app.respond_with_rollout(status, &path, receipt.as_ref())
}

/// Pause a rollout.
///
/// No further action starts. A move on Redis or Valkey finishes its open slots and opens no more, and a long atomic
/// transfer is cancelled. The reason is `pausing` until no data moves. The plan is then `stopped`.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/pause", tag = "rollouts",
    params(PlanPath, ConditionalHeaders), request_body = Option<SteerRequest>,
    responses((status = 200, description = "Pausing or paused.", body = RolloutView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn pause_rollout(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<MaybeJson<SteerRequest>>,
) -> Result<Response, ApiError> {
    app.steer_with_verb(&path, &input, SteerVerb::Pause).await
}

/// Resume a rollout.
///
/// Failed actions are retried. If the controller was restored from a backup during an abort or rollback, that abort or
/// rollback continues.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/resume", tag = "rollouts",
    params(PlanPath, ConditionalHeaders), request_body = Option<SteerRequest>,
    responses((status = 200, description = "Resumed.", body = RolloutView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn resume_rollout(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<MaybeJson<SteerRequest>>,
) -> Result<Response, ApiError> {
    app.steer_with_verb(&path, &input, SteerVerb::Resume).await
}

/// Abort a rollout.
///
/// The actions in flight stop as for a pause, and then the rollout ends. Moved slots are not returned.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/abort", tag = "rollouts",
    params(PlanPath, ConditionalHeaders), request_body = Option<SteerRequest>,
    responses((status = 200, description = "Aborting.", body = RolloutView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn abort_rollout(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<MaybeJson<SteerRequest>>,
) -> Result<Response, ApiError> {
    app.steer_with_verb(&path, &input, SteerVerb::Abort).await
}

/// Roll back a rollout.
///
/// Reverts the actions that were executed.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/rollback", tag = "rollouts",
    params(PlanPath, ConditionalHeaders), request_body = Option<SteerRequest>,
    responses((status = 200, description = "Rolling back.", body = RolloutView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn roll_back_rollout(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<MaybeJson<SteerRequest>>,
) -> Result<Response, ApiError> {
    app.steer_with_verb(&path, &input, SteerVerb::RollBack).await
}

/// Throttle a rollout.
///
/// Lowers the rollout's limit on slots per second, or restores the limit that was approved with the plan.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/throttle", tag = "rollouts",
    params(PlanPath, ConditionalHeaders), request_body = ThrottleRequest,
    responses((status = 200, description = "The rate limit was updated.", body = RolloutView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn throttle_rollout(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    input: ConditionalWrite<Body<ThrottleRequest>>,
) -> Result<Response, ApiError> {
    let Body(request) = &input.body;
    request.validate()?;
    let slots_per_second = request.slots_per_second;
    let op = Op::Throttle { cluster: path.cluster.clone(), plan: path.plan.clone(), slots_per_second };
    let caller = input.caller_for(Resource::Plan(path.plan.clone()), request.reason.as_ref());
    app.steer(&caller, &path, op).await
}

impl App {
    /// Commits an operation on a rollout, such as a pause, and responds with the rollout.
    async fn steer(&self, caller: &Caller, path: &PlanPath, op: Op) -> Result<Response, ApiError> {
        let receipt = self.controller.rollouts().steer(caller, op).await;
        let receipt = receipt.map_err(|error| self.cluster_error(&path.cluster, error))?;
        self.respond_with_rollout(StatusCode::OK, path, Some(&receipt))
    }

    /// Lets the plan start as soon as it is approved and is next in the queue. Responds with 202 if that is not now.
    async fn start_on_approval(&self, caller: &Caller, path: &PlanPath) -> Result<Response, ApiError> {
        self.controller.linearize().await?;
        let (_, before) = self.plan(path)?;
        let result = self.controller.rollouts().start_once_approved(caller, &path.cluster, &before).await;
        let after = result.map_err(|error| self.cluster_error(&path.cluster, error))?;
        if after.rollout.is_none() {
            return Ok(StatusCode::ACCEPTED.into_response());
        }
        let status = if before.rollout.is_none() { StatusCode::CREATED } else { StatusCode::OK };
        self.respond_with_rollout(status, path, None)
    }

    fn respond_with_rollout(
        &self,
        status: StatusCode,
        path: &PlanPath,
        receipt: Option<&CommandReceipt>,
    ) -> Result<Response, ApiError> {
        let (cluster, record) = self.plan(path)?;
        let rollout = rollout_view(&cluster, &record, &self.controller, |action| ActionFilter::Open.matches(action))?;
        Ok(respond_to_write(status, record.revision, views::version_after(receipt, &cluster), rollout))
    }

    /// Waits until the plan has ended, or its state or reason changes. A state other than `known` counts as a change.
    async fn wait_for_state_change(&self, path: &PlanPath, known: Option<&StateName>) -> Result<(), ApiError> {
        let mut applied = self.controller.applied();
        let mut first = None;
        loop {
            let (_, record) = self.plan(path)?;
            let state = record.state();
            let has_changed = record.rollout.is_some() && *first.get_or_insert(state) != state;
            let is_news = has_changed || known.is_some_and(|known| !known.matches(state));
            let is_worth_reporting = is_news || record.rollout.is_none() || state.is_final();
            // A plan that will start by itself has no rollout yet. The wait includes its start.
            if is_worth_reporting && !record.starts_on_approval() {
                return Ok(());
            }
            if applied.changed().await.is_err() {
                return Ok(());
            }
        }
    }

    /// Implements the pause, resume, abort and rollback handlers. `acks` has the risks that the operator accepts.
    async fn steer_with_verb(
        &self,
        path: &PlanPath,
        input: &ConditionalWrite<MaybeJson<SteerRequest>>,
        verb: SteerVerb,
    ) -> Result<Response, ApiError> {
        let MaybeJson(request) = &input.body;
        let acks = request.acks.iter().cloned().collect();
        let op = Op::Steer { cluster: path.cluster.clone(), plan: path.plan.clone(), verb, acks };
        let caller = input.caller_for(Resource::Plan(path.plan.clone()), request.reason.as_ref());
        self.steer(&caller, path, op).await
    }
}

/// Builds the rollout view with the actions that match `filter`. A plan without a rollout gives 409 if it was meant to
/// start by itself and has not, and 404 otherwise.
pub(super) fn rollout_view(
    cluster: &Cluster,
    record: &PlanRecord,
    controller: &Controller,
    filter: impl Fn(&RolloutAction) -> bool,
) -> Result<RolloutView, ApiError> {
    let rollout = record.rollout.as_ref();
    let id = &record.plan.id;
    let rollout = rollout.ok_or_else(|| match record.refusal() {
        Some(failure) => Rejection::conflict(format!("plan {id} did not start: {failure}")),
        // The plan was set to start by itself, but no longer will, for example because it was rejected.
        None if record.starter().is_some() && !record.starts_on_approval() => {
            Rejection::PlanState { plan: id.to_string(), state: record.state(), verb: "show its rollout".to_owned() }
        }
        None => Rejection::not_found("rollout", id),
    });
    let rollout = rollout.map_err(|rejection| ApiError::from(rejection).with_cluster_version(Some(cluster)))?;
    let eta_seconds = controller.rollouts().estimate_remaining_seconds(cluster, record);
    Ok(views::rollout(cluster, record, rollout, controller.now(), eta_seconds, filter))
}
