//! The handler that checks a cluster for drift.
//!
//! Examples are a slot that another tool has moved, and a node that does not reply. The controller queries the nodes,
//! and this file converts the findings to JSON.

use axum::Json;
use axum::extract::State;
use slotkeeper_core::domain::{Condition, FindingCode};
use slotkeeper_core::wire::{DriftView, Problem};

use super::{ClusterPath, ReadQuery};
use crate::server::Shared;
use crate::server::error::ApiError;
use crate::server::extract::query::{PathParams, Read};
use crate::server::findings::Findings;

/// Check for topology drift.
///
/// Queries every node, compares its view with the slot table, and reports unhealthy nodes and standing risks.
/// Makes no changes.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/drift", tag = "clusters", params(ClusterPath, ReadQuery),
    responses(
        (status = 200, description = "The differences found, if any.", body = DriftView),
        (status = 409, description = "The cluster's driver cannot query nodes.", body = Problem,
            content_type = "application/problem+json"),
        (status = 503, description = "There is no leader, or too many node queries are running. Retry the request.",
            body = Problem, content_type = "application/problem+json"),
    ))]
pub async fn show_drift(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster }): PathParams<ClusterPath>,
    _: Read,
) -> Result<Json<DriftView>, ApiError> {
    let controller = app.controller.clone();
    let name = cluster.clone();
    // `query_nodes` limits the number of concurrent queries. It runs each in a task, which must own its arguments.
    let report = app.query_nodes(&cluster, async move { controller.observer().view_drift(&name).await }).await?;
    let current = app.controller.cluster(&cluster)?;
    // `Findings` converts a finding to JSON. It adds the addresses of the nodes and advice on what to do.
    let findings = Findings::new(&current);
    let mut drift = Vec::new();
    for found in &report.drift {
        let mut view = findings.view_drift(found);
        // For a finding about a node's health, add the node's condition, such as out of memory. `OtherNode` means, for
        // example, that a server with another node ID replies at the node's address.
        if matches!(view.code, FindingCode::Unreachable | FindingCode::OtherNode | FindingCode::UnhealthyNode) {
            let condition = found.node.as_ref().and_then(|node| report.conditions.get(node).copied());
            view.condition = condition.filter(|condition| *condition != Condition::Healthy);
        }
        drift.push(view);
    }
    let (nodes_queried, nodes_reachable) = report.nodes;
    Ok(Json(DriftView {
        generation: report.version.generation.0,
        epoch: report.version.epoch.0,
        nodes_queried: nodes_queried as u64,
        nodes_reachable: nodes_reachable as u64,
        drift,
        warnings: report.warnings.iter().map(|check| findings.view_check(check)).collect(),
    }))
}
