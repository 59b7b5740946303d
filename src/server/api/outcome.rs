//! The handler with which a script waits until its request, such as adding a server, has ended.
//!
//! One request can take several plans: a plan is replaced if the cluster changes before it starts, and a follow-up is
//! proposed if work remains afterwards. The caller names any of them, and the handler follows the chain to the latest.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use serde::Deserialize;
use slotkeeper_core::domain::{PlanVerb, Rejection};
use slotkeeper_core::wire::{OutcomeView, PlanItem, Problem};
use utoipa::IntoParams;

use super::PlanPath;
use crate::controller::{Cluster, PlanRecord};
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::query::{Consistency, HasConsistency, PathParams, Read, duration};
use crate::server::{App, Shared, views};

/// The minimum time between two looks at a request. A rollout can commit hundreds of times per second.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Query parameters for reading an outcome.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct OutcomeQuery {
    /// How long to wait, such as `30s`. Capped at `55s`.
    #[serde(default, deserialize_with = "duration")]
    #[param(value_type = Option<String>, example = "30s")]
    wait: Option<Duration>,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
}

impl HasConsistency for OutcomeQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

impl App {
    /// Returns the newest plan of the request to which the plan in `path` belongs.
    fn find_latest(&self, path: &PlanPath) -> Result<(Arc<Cluster>, Arc<PlanRecord>), ApiError> {
        let cluster = self.controller.cluster(&path.cluster)?;
        let record =
            cluster.find_latest(&path.plan).cloned().ok_or_else(|| Rejection::not_found("plan", &path.plan))?;
        Ok((cluster, record))
    }

    /// Waits until the request has ended, or comes to need a person, for example for an approval.
    ///
    /// A need that exists at the start does not end the wait. A script repeats this call until the request has ended,
    /// and would otherwise spin for as long as the plan awaits its approval.
    async fn wait_for_outcome(&self, path: &PlanPath) -> Result<(), ApiError> {
        let mut applied = self.controller.applied();
        let mut previous = None;
        loop {
            let (cluster, record) = self.find_latest(path)?;
            let needs_person = cluster.find_course(&record, self.controller.now()).needs_person();
            // The sequence number identifies the plan, so a new plan that needs an approval also counts as a change.
            // The end of a pause is none, because it asks nothing new of a person.
            let state = record.state().after(PlanVerb::EndPause).unwrap_or(record.state());
            let current = (record.sequence, state, needs_person, record.refusal().is_some());
            let has_changed = previous.is_some_and(|previous| previous != current);
            previous = Some(current);
            if record.state().is_final() || (has_changed && needs_person) {
                return Ok(());
            }
            let has_raft_stopped = applied.changed().await.is_err();
            if has_raft_stopped {
                return Ok(());
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Show the outcome of a plan's request, or wait for it.
///
/// The outcome covers the review, the rollout and the verification, also across refreshes and follow-ups. With `wait`,
/// the response is sent when the request has ended, when it comes to need a person, or when the time is up. Repeat the
/// call while `state` is `proposed`, `approved`, `running` or `stopped`. The request is fulfilled if `state` is then
/// `done`.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/plans/{plan}/outcome", tag = "plans",
    params(PlanPath, OutcomeQuery),
    responses(
        (status = 200, description = "The outcome.", body = OutcomeView),
        (status = 429, description = "Too many long polls.", body = Problem, content_type = "application/problem+json"),
    ))]
pub async fn show_outcome(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    Read(query): Read<OutcomeQuery>,
    Extension(context): Extension<Context>,
) -> Result<Json<OutcomeView>, ApiError> {
    app.long_poll(&context, query.wait, query.consistency, app.wait_for_outcome(&path)).await?;
    let (cluster, record) = app.find_latest(&path)?;
    // `cluster` comes from the replicated state, but the topology (the slot table with the node addresses) is served
    // from a copy that a background task publishes a little later. Wait for that copy. Otherwise, a script could see
    // `done`, fetch the topology from this member, and get one in which only some of the slots have moved.
    if record.state().is_final() {
        app.wait_for_version(&path.cluster, cluster.version()).await?;
    }
    let warnings = record.rollout.iter().flat_map(|rollout| &rollout.warnings).map(Into::into).collect();
    let plan = views::plan_item(&app.config, &cluster, &record, app.controller.now());
    let PlanItem { state, needs_person, waiting_for, failures, .. } = plan.clone();
    Ok(Json(OutcomeView { state, needs_person, waiting_for, failures, warnings, plan }))
}
