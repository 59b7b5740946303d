//! The handler that explains who owns a slot, how it came there, and why a plan moves a slot or changes a shard.
//!
//! The controller computes the explanation. This file only checks which combination of parameters was asked for.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use slotkeeper_core::domain::{PlanId, Slot, hash_tag};
use slotkeeper_core::wire::{ExplainView, ShardRef};
use utoipa::IntoParams;

use super::ClusterPath;
use crate::controller::{self, Cluster, Subject};
use crate::server::error::ApiError;
use crate::server::extract::query::{Consistency, HasConsistency, PathParams, Read, number};
use crate::server::findings::Findings;
use crate::server::{Shared, views};

/// Maximum number of moves in a response.
const MOVES_MAX: usize = 100;
/// The answer is needed most in an outage, so it does not wait long for servers that hang.
const DRIFT_TIMEOUT: Duration = Duration::from_secs(3);

/// Query parameters that select what to explain.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ExplainQuery {
    /// Slot to explain. Exactly one of `slot`, `key` and `shard` is required.
    #[serde(default, deserialize_with = "number")]
    #[param(maximum = 16383)]
    pub slot: Option<u16>,
    /// A key whose slot to explain. `keyslot` returns the slot of a key that is not UTF-8.
    pub key: Option<String>,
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

/// Explain a slot, a key or a shard.
///
/// With `plan`, explains the decision of that plan. Otherwise lists the slot's moves, and explains who owns it and what
/// the running or the latest open plan does with it.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/explain", tag = "slots", params(ClusterPath, ExplainQuery),
    responses((status = 200, description = "The explanation.", body = ExplainView)))]
pub async fn explain(
    State(app): State<Shared>,
    PathParams(path): PathParams<ClusterPath>,
    Read(query): Read<ExplainQuery>,
) -> Result<Json<ExplainView>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    let slot = query.slot.map(Slot::new).transpose().map_err(|error| ApiError::invalid("slot", &error.to_string()))?;
    let shard = match &query.shard {
        Some(shard) => Some(app.shard_id(&cluster, shard).await?),
        None => None,
    };
    let slot_of_key = query.key.map(|key| {
        Slot::of_whole_key(if cluster.policy.hash_tags { hash_tag(key.as_bytes()) } else { key.as_bytes() })
    });
    let subject = match (slot, slot_of_key, &shard) {
        (Some(slot), None, None) | (None, Some(slot), None) => Subject::Slot(slot),
        (None, None, Some(shard)) => Subject::Shard(shard.clone()),
        _ => return Err(ApiError::malformed("exactly one of slot, key and shard is required").field("slot")),
    };
    let slot = slot.or(slot_of_key);
    let mut moves = Vec::new();
    let (explanation, plan) = match (query.plan, slot) {
        (Some(plan), _) => (controller::explain_plan(&cluster, &plan, &subject)?, Some(plan)),
        (None, Some(slot)) => {
            let records = app.controller.storage().moves(&cluster.id, slot, MOVES_MAX).await?;
            moves = views::slot_moves(&records, &cluster.id, slot);
            let mut present = controller::explain_slot(&cluster, slot);
            present.because.splice(1..1, describe_drift(&app, &cluster, slot).await);
            (present.because, present.plan)
        }
        (None, None) => return Err(ApiError::malformed("shard requires plan").field("plan")),
    };
    let owner = slot.and_then(|slot| cluster.table.owner(slot)).cloned();
    let addresses = views::addresses(&cluster, plan.as_ref());
    let explanation = explanation.iter().map(|line| addresses.replace_ids(line)).collect();
    Ok(Json(ExplainView { slot, shard, owner, plan, explanation, moves }))
}

/// Says where the servers of a Redis cluster contradict the slot table about `slot`, as after another tool has moved it.
async fn describe_drift(app: &Shared, cluster: &Cluster, slot: Slot) -> Vec<String> {
    if !cluster.driver.capabilities().observes_nodes || cluster.shards.is_empty() {
        return Vec::new();
    }
    let (controller, name) = (app.controller.clone(), cluster.name.clone());
    let query = app.query_nodes(&cluster.name, async move { controller.observer().view_drift(&name).await });
    let Ok(Ok(report)) = tokio::time::timeout(DRIFT_TIMEOUT, query).await else {
        return vec!["the slot table says so; the servers could not be asked".to_owned()];
    };
    let findings = Findings::new(cluster);
    let drift = report.drift.iter().map(|found| findings.view_drift(found));
    let about_slot = drift.filter(|found| found.ranges.iter().any(|range| range.contains(slot)));
    about_slot.map(|found| format!("the servers differ from this: {}", found.message)).collect()
}
