//! The manual driver: an outside mover takes actions and acknowledges them.

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Deserializer};
use utoipa::IntoParams;

use super::{PlanPath, WriteHeaders};
use crate::controller::{Caller, Op};
use crate::domain::{ActionId, Cause, CauseCode, ClusterName, DriverKind, PlanId, Rejection};
use crate::server::error::ApiError;
use crate::server::input::{Input, Json as Body, MaybeJson};
use crate::server::query::At;
use crate::server::{App, Shared};
use crate::wire::{DoneRequest, FailedRequest, ReasonRequest, RolloutAnswer, schema};

/// An action in a path.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct ActionPath {
    /// The cluster's name.
    #[param(value_type = schema::Name, inline)]
    pub cluster: ClusterName,
    /// The plan's id.
    #[param(value_type = schema::Name, inline)]
    pub plan: PlanId,
    /// The action's id: `a-` and its number.
    #[param(value_type = String, pattern = "^a-(0|[1-9][0-9]{0,8})$", example = "a-1")]
    #[serde(deserialize_with = "action_id")]
    pub action: ActionId,
}

fn action_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ActionId, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
}

impl App {
    /// Commits what a mover says of an action, and shows that action.
    async fn acknowledge(&self, caller: &Caller, path: ActionPath, op: Op) -> Result<Json<RolloutAnswer>, ApiError> {
        let driver = self.controller.cluster(&path.cluster)?.driver;
        if driver != DriverKind::Manual {
            let why = format!("cluster {} moves its slots by itself: driver {}", path.cluster, driver.as_str());
            return Err(self.refuse(&path.cluster, Rejection::conflict(why).into()));
        }
        let id = path.action.to_string();
        let plan = PlanPath { cluster: path.cluster, plan: path.plan };
        let is_asked = |action: &crate::wire::RolloutAction| action.action.id.0.to_string() == id;
        self.steer(caller, &plan, op, is_asked).await.map(Json)
    }
}

/// Take an action: from now on the mover works on it. While the rollout rolls back: take it to undo it.
///
/// Who has begun it is told so again, and everybody else is refused: each mover process needs a token with a name of its own. What a
/// mover has left behind an admin gives up with `failed`; then others can take it.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/begin", tag = "rollouts",
    params(ActionPath, WriteHeaders), request_body = Option<ReasonRequest>,
    responses((status = 200, description = "Begun; the rollout with this action.", body = RolloutAnswer)))]
pub async fn begin_action(
    State(app): State<Shared>,
    At(path): At<ActionPath>,
    input: Input<MaybeJson<ReasonRequest>>,
) -> Result<Json<RolloutAnswer>, ApiError> {
    let caller = input.caller(input.body.0.reason.as_ref());
    let op = Op::Begin { cluster: path.cluster.clone(), plan: path.plan.clone(), actions: vec![path.action] };
    app.acknowledge(&caller, path, op).await
}

/// Acknowledge an action: its slots are where they belong. With `undone` a word that comes late ends nothing else.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/done", tag = "rollouts",
    params(ActionPath, WriteHeaders), request_body = Option<DoneRequest>,
    responses((status = 200, description = "Done; the rollout with this action.", body = RolloutAnswer)))]
pub async fn finish_action(
    State(app): State<Shared>,
    At(path): At<ActionPath>,
    input: Input<MaybeJson<DoneRequest>>,
) -> Result<Json<RolloutAnswer>, ApiError> {
    let MaybeJson(done) = &input.body;
    let (caller, actions) = (input.caller(done.reason.as_ref()), vec![path.action]);
    let op = Op::Finish { cluster: path.cluster.clone(), plan: path.plan.clone(), actions, undone: done.undone };
    app.acknowledge(&caller, path, op).await
}

/// Give an action up: its slots are where they were.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans/{plan}/rollout/actions/{action}/failed", tag = "rollouts",
    params(ActionPath, WriteHeaders), request_body = FailedRequest,
    responses((status = 200, description = "Failed; the rollout with this action.", body = RolloutAnswer)))]
pub async fn fail_action(
    State(app): State<Shared>,
    At(path): At<ActionPath>,
    input: Input<Body<FailedRequest>>,
) -> Result<Json<RolloutAnswer>, ApiError> {
    let (caller, error) = (input.caller(None), Cause::new(CauseCode::MoverFailed, input.body.0.error.as_str()));
    let op = Op::Fail { cluster: path.cluster.clone(), plan: path.plan.clone(), action: path.action, error };
    app.acknowledge(&caller, path, op).await
}
