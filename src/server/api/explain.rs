//! The handler that explains who owns a slot, and why a plan moves a slot or changes a shard.
//!
//! The controller computes the explanation. This file only checks which combination of `slot`, `shard` and `plan` was
//! asked for.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use slotkeeper_core::domain::{PlanId, Slot};
use slotkeeper_core::wire::{ExplainView, ShardRef};
use utoipa::IntoParams;

use super::{ClusterPath, shard_id};
use crate::controller::{self, Subject};
use crate::server::Shared;
use crate::server::error::ApiError;
use crate::server::extract::query::{Consistency, HasConsistency, PathParams, Read, number};

/// Query parameters that select what to explain.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ExplainQuery {
    /// Slot to explain. Exactly one of `slot` and `shard` is required.
    #[serde(default, deserialize_with = "number")]
    #[param(maximum = 16383)]
    pub slot: Option<u16>,
    /// Shard to explain, by ID or by the `HOST:PORT` of one of its nodes. Requires `plan`.
    #[param(value_type = Option<String>)]
    pub shard: Option<ShardRef>,
    /// The plan whose decision to explain.
    #[param(value_type = Option<String>)]
    pub plan: Option<PlanId>,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    pub consistency: Consistency,
}

impl HasConsistency for ExplainQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

/// Explain a slot or a shard.
///
/// With `plan`, explains the decision of that plan. Otherwise explains who owns the slot, and what the running or the
/// latest open plan does with it.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/explain", tag = "slots", params(ClusterPath, ExplainQuery),
    responses((status = 200, description = "The explanation.", body = ExplainView)))]
pub async fn explain(
    State(app): State<Shared>,
    PathParams(path): PathParams<ClusterPath>,
    Read(query): Read<ExplainQuery>,
) -> Result<Json<ExplainView>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    let slot = query.slot.map(Slot::new).transpose().map_err(|error| ApiError::invalid("slot", &error.to_string()))?;
    let shard = query.shard.as_ref().map(|shard| shard_id(&cluster, shard)).transpose()?;
    let subject = match (slot, &shard) {
        (Some(slot), None) => Subject::Slot(slot),
        (None, Some(shard)) => Subject::Shard(shard.clone()),
        _ => return Err(ApiError::malformed("exactly one of slot and shard is required").field("slot")),
    };
    let (explanation, plan) = match (query.plan, slot) {
        (Some(plan), _) => (controller::explain_plan(&cluster, &plan, &subject)?, Some(plan)),
        (None, Some(slot)) => {
            let present = controller::explain_slot(&cluster, slot);
            (present.because, present.plan)
        }
        (None, None) => return Err(ApiError::malformed("shard requires plan").field("plan")),
    };
    let owner = slot.and_then(|slot| cluster.table.owner(slot)).cloned();
    Ok(Json(ExplainView { slot, shard, owner, plan, explanation }))
}
