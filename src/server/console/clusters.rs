//! Three pages of the console: the overview of all clusters, the page of one cluster, and its hottest slots.
//!
//! Each function reads its data from the REST API as the signed-in user, and passes it to a page type of the
//! `slotkeeper-render` crate. `under` sets the page's breadcrumbs, and `live` makes it refresh itself when the state
//! changes.

use futures::future::try_join_all;
use serde_json::json;
use slotkeeper_core::wire::{self, ClusterView, NodeView, PlanResponse, ShardView};
use slotkeeper_render::html::{ClusterPage, ClusterSummary, HotSlots, Overview, RenderedPage, ShardIndex};

use super::{PageRequest, Reply, Result, not_found, unchanged};

/// Gathers what the pages say about the cluster as a whole.
pub async fn summarize(request: &PageRequest<'_>, cluster: ClusterView) -> Result<ClusterSummary> {
    let plans: Vec<wire::PlanItem> = request.rest.list(&format!("/v1/clusters/{}/plans", cluster.name)).await?;
    let urgent = plans.iter().filter(|plan| ClusterSummary::awaits_urgent_review(plan));
    let mut repairs = try_join_all(urgent.map(|plan| request.rest.read(&plan.href))).await?;
    repairs.retain(ClusterSummary::is_repair);
    // This is a cached result of comparing the servers with the recorded topology.
    let health = request.console.health.get(&request.rest, &cluster).await;
    let mut failed_action = None;
    if let Some(plan) = &cluster.active_plan {
        let path = format!("/v1/clusters/{}/plans/{plan}/actions?state=failed&limit=1", cluster.name);
        failed_action = request.rest.read::<wire::Page<_>>(&path).await?.items.pop();
    }
    let (viewer, now) = (request.user.principal.clone(), request.console.app.controller.now());
    Ok(ClusterSummary { cluster, plans, repairs, health, failed_action, viewer, now })
}

pub async fn overview(request: &PageRequest<'_>) -> Result<Reply> {
    let clusters: Vec<ClusterView> = request.rest.list("/v1/clusters").await?;
    let clusters = try_join_all(clusters.into_iter().map(|cluster| summarize(request, cluster))).await?;
    let members = request.rest.get::<wire::Page<_>>("/v1/members").await?.items;
    Ok(Reply::Page(RenderedPage::new("Overview", &Overview { clusters, members }).live()))
}

/// Shows the cluster. A POST comes from the button of a remedy, and leads to the plan that it proposes.
pub async fn show(request: &mut PageRequest<'_>, name: &str) -> Result<Reply> {
    if request.is_post {
        let result = propose_remedy(request, name).await;
        if let Some(page) = request.keep_error(result) {
            return Ok(Reply::Redirect(format!("/ui/clusters/{name}{page}")));
        }
    }
    let PageRequest { rest, user, form, .. } = &*request;
    let path = format!("/v1/clusters/{name}");
    let summary = summarize(request, rest.read(&path).await?).await?;
    let topology = &rest.topology(name).await?;
    let views: Vec<NodeView> = rest.list(&format!("{path}/nodes")).await?;
    let node_views = views.into_iter().map(|node| (node.id.clone(), node)).collect();
    // The index gives each shard its name and color. The user can select one to highlight.
    let shards = ShardIndex::of_topology(topology, Some(form.selection())).with_driver(summary.cluster.driver);
    let views: Vec<ShardView> = rest.list(&format!("{path}/shards")).await?;
    let shard_views = views.into_iter().map(|shard| (shard.id.clone(), shard)).collect();
    let history = rest.read(&format!("{path}/load")).await?;
    let now = request.console.app.controller.now();
    let page = ClusterPage { summary, topology, node_views, shard_views, history, now, shards, user, form };
    Ok(Reply::Page(RenderedPage::new(name, &page).under(&[]).live()))
}

/// Proposes the repair that the field `op` names. Returns the page to show next, relative to that of the cluster.
async fn propose_remedy(request: &PageRequest<'_>, name: &str) -> Result<String> {
    let body = match request.form.get("op") {
        "repair" => json!({"repair": true}),
        "discard-stray-keys" => json!({"repair": true, "discard_stray_keys": true}),
        "give-up" => json!({"repair": true, "lost": true, "drain": request.form.all("lost")}),
        _ => return Err(not_found()),
    };
    let response: PlanResponse = request.rest.post(&format!("/v1/clusters/{name}/plans"), body).await?;
    match response.plan {
        Some(plan) => Ok(format!("/plans/{}", plan.id)),
        None if !response.changes.is_empty() => Ok("?saved=1".to_owned()),
        None => Err(unchanged(response.no_plan_reason.unwrap_or_default())),
    }
}

pub async fn hot_slots(request: &PageRequest<'_>, name: &str) -> Result<Reply> {
    let topology = &request.rest.topology(name).await?;
    let statistics = request.rest.read(&format!("/v1/clusters/{name}/statistics?recent=true")).await?;
    let page = HotSlots { statistics, table: &topology.table, shards: ShardIndex::of_topology(topology, None) };
    Ok(Reply::Page(RenderedPage::new("Hottest slots", &page).under(&[name])))
}
