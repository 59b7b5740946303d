//! Handlers that list a plan's actions, and through which external programs execute them.
//!
//! In a cluster with the `manual` driver, the controller does not execute actions. Movers do so:
//!
//! 1. A mover leases an action with `begin`. It receives a fencing number, which is higher for each later lease. A data
//!    node that remembers the highest number can thus refuse a mover whose lease has expired.
//! 2. It renews the lease while it works.
//! 3. It reports the action as done or failed.

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Deserializer};
use slotkeeper_core::domain::{ActionId, ClusterName, Epoch, Generation, Migrated, PlanId, Rejection, Version};
use slotkeeper_core::wire::{
    ActionStatus, DoneRequest, FailedRequest, Fence, LeaseResponse, Page, ReasonRequest, RenewRequest, RolloutAction,
    schema,
};
use utoipa::IntoParams;

use super::rollouts::rollout_view;
use super::{ConditionalHeaders, PlanPath};
use crate::controller::{Caller, LeaseReport, Op, Resource};
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, MaybeJson};
use crate::server::extract::pagination::page;
use crate::server::extract::query::{Consistency, HasConsistency, ListQuery, PathParams, Read, number};
use crate::server::extract::write::ConditionalWrite;
use crate::server::{App, Shared, views};

/// Path parameters of an action.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct ActionPath {
    /// Cluster name.
    #[param(value_type = schema::NameSchema, inline)]
    pub cluster: ClusterName,
    /// Plan ID.
    #[param(value_type = schema::NameSchema, inline)]
    pub plan: PlanId,
    /// Action ID, such as `a-1`.
    #[param(value_type = String, pattern = "^a-(0|[1-9][0-9]{0,8})$", example = "a-1")]
    #[serde(deserialize_with = "action_id")]
    pub action: ActionId,
}

impl ActionPath {
    /// Builds the Raft command for a mover's `report` on this action. `fence` identifies the mover's lease, and
    /// `copied` has the keys and bytes to add to the rollout's progress.
    fn report(&self, fence: Option<Fence>, copied: Migrated, report: LeaseReport) -> Op {
        let (cluster, plan) = (self.cluster.clone(), self.plan.clone());
        Op::ReportLease { cluster, plan, action: self.action, fence: fence.map(|fence| fence.0), copied, report }
    }
}

fn action_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ActionId, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
}

impl App {
    /// Commits `op`, in which an external migration program leases an action or reports its result. Returns the
    /// rollout, with only that action in its action list.
    async fn commit_for_mover(
        &self,
        caller: &Caller,
        path: ActionPath,
        op: Op,
    ) -> Result<Json<LeaseResponse>, ApiError> {
        let driver = self.controller.cluster(&path.cluster)?.driver;
        if !driver.capabilities().external_movers {
            let reason = format!(
                "cannot lease or report an action: cluster {} uses the {} driver, which executes actions itself; \
                 these requests require the manual driver",
                path.cluster,
                driver.as_str()
            );
            return Err(self.cluster_error(&path.cluster, Rejection::conflict(reason).into()));
        }
        let id = path.action.to_string();
        let plan = PlanPath { cluster: path.cluster, plan: path.plan };
        let is_requested = |action: &RolloutAction| action.action.id.0.to_string() == id;
        let receipt = self.controller.rollouts().steer(caller, op).await;
        let receipt = receipt.map_err(|error| self.cluster_error(&plan.cluster, error))?;
        let (cluster, record) = self.plan(&plan)?;
        let version = views::version_after(Some(&receipt), &cluster);
        let rollout = rollout_view(&cluster, &record, &self.controller, is_requested)?;
        Ok(Json(LeaseResponse { generation: version.generation.0, epoch: version.epoch.0, rollout }))
    }
}

/// Query parameters for listing actions.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ActionsQuery {
    /// List only the actions in this state.
    state: Option<ActionStatus>,
    /// Maximum entries per page. Defaults to 100.
    #[serde(default, deserialize_with = "number")]
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u16>,
    /// The `next` value of the previous page.
    cursor: Option<String>,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
}

impl HasConsistency for ActionsQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

/// List a plan's actions.
///
/// All actions are `pending` until the plan starts.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/plans/{plan}/actions", tag = "plans", params(PlanPath, ActionsQuery),
    responses((status = 200, description = "Actions, sorted by number.", body = Page<RolloutAction>)))]
pub async fn list_actions(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    Read(ActionsQuery { state, limit, cursor, consistency }): Read<ActionsQuery>,
) -> Result<Json<Page<RolloutAction>>, ApiError> {
    let (_, record) = app.plan(&path)?;
    let actions = record.plan.body.actions.iter().map(|action| match &record.rollout {
        Some(rollout) => RolloutAction::new(action, rollout),
        None => RolloutAction::pending(action),
    });
    let selected = actions.enumerate().filter(|(_, action)| state.is_none_or(|state| action.state == state));
    // Pagination compares its keys as strings, so the numbers are padded.
    let entries = selected.map(|(index, action)| (format!("{index:010}"), action));
    page(&ListQuery { limit, cursor, consistency }, entries, |(key, _)| key, |(_, action)| action).map(Json)
}

/// Lease an action.
///
/// For clusters with the `manual` driver, where an external program migrates the data. After the lease, the caller
/// executes the action itself or, during a rollback, reverts it.
///
/// The response has the lease's fencing number. A lease that is not renewed within the policy's `lease_timeout`
/// expires, and any mover can then lease the action. If a failover has left nothing to do, the action ends at once and
/// has no fencing number.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/begin", tag = "rollouts",
    params(ActionPath, ConditionalHeaders), request_body = Option<ReasonRequest>,
    responses((status = 200, description = "The rollout and the leased action.", body = LeaseResponse)))]
pub async fn begin_action(
    State(app): State<Shared>,
    PathParams(path): PathParams<ActionPath>,
    input: ConditionalWrite<MaybeJson<ReasonRequest>>,
) -> Result<Json<LeaseResponse>, ApiError> {
    let caller = input.caller_for(Resource::Plan(path.plan.clone()), input.body.0.reason.as_ref());
    let op = Op::Begin { cluster: path.cluster.clone(), plan: path.plan.clone(), actions: vec![path.action] };
    let response = app.commit_for_mover(&caller, path, op).await?;
    // The fencing number of a lease is the topology version of its commit, which the response has. But the response
    // shows the action as it is now. Suppose that this lease has expired meanwhile, and another mover has leased the
    // action. The action then has that mover's number, which this caller must not receive.
    let own = Fence(Version { generation: Generation(response.generation), epoch: Epoch(response.epoch) });
    if let Some(other) = response.rollout.actions.iter().find(|action| action.fence.is_some_and(|fence| fence != own)) {
        let reason = format!("the lease {} has ended", own.0);
        return Err(Rejection::ActionRefused { action: other.action.id.0.to_string(), reason }.into());
    }
    Ok(response)
}

/// Renew a lease.
///
/// Restarts the lease's timeout, and adds to the rollout's progress.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/renew", tag = "rollouts",
    params(ActionPath, ConditionalHeaders), request_body = RenewRequest,
    responses((status = 200, description = "The rollout and the leased action.", body = LeaseResponse)))]
pub async fn renew_action(
    State(app): State<Shared>,
    PathParams(path): PathParams<ActionPath>,
    input: ConditionalWrite<Body<RenewRequest>>,
) -> Result<Json<LeaseResponse>, ApiError> {
    let RenewRequest { fence, keys, bytes } = input.body.0;
    let caller = input.caller_for(Resource::Plan(path.plan.clone()), None);
    let op = path.report(Some(fence), Migrated { keys: keys.into(), bytes }, LeaseReport::Working);
    app.commit_for_mover(&caller, path, op).await
}

/// Complete an action.
///
/// The topology then shows the result of the action. The request is refused if the lease has ended.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/done", tag = "rollouts",
    params(ActionPath, ConditionalHeaders), request_body = Option<DoneRequest>,
    responses((status = 200, description = "The rollout and the completed action.", body = LeaseResponse)))]
pub async fn finish_action(
    State(app): State<Shared>,
    PathParams(path): PathParams<ActionPath>,
    input: ConditionalWrite<MaybeJson<DoneRequest>>,
) -> Result<Json<LeaseResponse>, ApiError> {
    let MaybeJson(done) = &input.body;
    let caller = input.caller_for(Resource::Plan(path.plan.clone()), done.reason.as_ref());
    let copied = Migrated { keys: done.keys.into(), bytes: done.bytes };
    let op = path.report(done.fence, copied, LeaseReport::Done { undone: done.undone });
    app.commit_for_mover(&caller, path, op).await
}

/// Report a failed action.
///
/// Slot ownership does not change.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/failed", tag = "rollouts",
    params(ActionPath, ConditionalHeaders), request_body = FailedRequest,
    responses((status = 200, description = "The rollout and the failed action.", body = LeaseResponse)))]
pub async fn fail_action(
    State(app): State<Shared>,
    PathParams(path): PathParams<ActionPath>,
    input: ConditionalWrite<Body<FailedRequest>>,
) -> Result<Json<LeaseResponse>, ApiError> {
    let caller = input.caller_for(Resource::Plan(path.plan.clone()), None);
    let Body(failure) = &input.body;
    let error = failure.error.as_str().to_owned();
    // After an interruption, any mover may lease the action again.
    let report = if failure.retry { LeaseReport::Interrupted(error) } else { LeaseReport::Failed(error) };
    let op = path.report(failure.fence, Migrated::default(), report);
    app.commit_for_mover(&caller, path, op).await
}
