//! Three pages of the console: the overview of all clusters, the page of one cluster, and its hottest slots.
//!
//! Each function reads its data from the REST API as the signed-in user, and passes it to a page type of the
//! `slotkeeper-render` crate. `under` sets the page's breadcrumbs, and `live` makes it refresh itself when the state
//! changes.

use futures::future::try_join_all;
use slotkeeper_core::wire::{self, ClusterView, NodeView, ShardView};
use slotkeeper_render::html::{ClusterPage, ClusterSummary, HotSlots, Overview, RenderedPage, ShardIndex};

use super::{PageRequest, Reply, Result, encode};

/// Gathers what both the overview and the cluster's own page show.
async fn summarize(request: &PageRequest<'_>, cluster: ClusterView) -> Result<ClusterSummary> {
    let plans = request.rest.list(&format!("/v1/clusters/{}/plans", cluster.name)).await?;
    // This is a cached result of comparing the servers with the recorded topology.
    let health = request.console.health.get(&request.rest, &cluster).await;
    let mut failed_action = None;
    if let Some(plan) = &cluster.active_plan {
        let path = format!("/v1/clusters/{}/plans/{plan}/actions?state=failed&limit=1", cluster.name);
        failed_action = request.rest.read::<wire::Page<_>>(&path).await?.items.pop();
    }
    Ok(ClusterSummary { cluster, plans, health, failed_action })
}

pub async fn overview(request: &PageRequest<'_>) -> Result<Reply> {
    let clusters: Vec<ClusterView> = request.rest.list("/v1/clusters").await?;
    let clusters = try_join_all(clusters.into_iter().map(|cluster| summarize(request, cluster))).await?;
    let members = request.rest.get::<wire::Page<_>>("/v1/members").await?.items;
    Ok(Reply::Page(RenderedPage::new("Overview", &Overview { clusters, members }).live()))
}

pub async fn show(request: &PageRequest<'_>, name: &str) -> Result<Reply> {
    let PageRequest { rest, user, form, .. } = request;
    let path = format!("/v1/clusters/{name}");
    let summary = summarize(request, rest.read(&path).await?).await?;
    let topology = &rest.topology(name).await?;
    let views: Vec<NodeView> = rest.list(&format!("{path}/nodes")).await?;
    let node_views = views.into_iter().map(|node| (node.id.clone(), node)).collect();
    // The page has a form that finds the slot and the owner of a key.
    let lookup = match form.get("key") {
        "" => None,
        key => Some(rest.read(&format!("{path}/keyslot?{}", encode("key", key).replace('+', "%20"))).await?),
    };
    // The index gives each shard its name and color. The parameter `shard` selects one to highlight.
    let shards = ShardIndex::of_topology(topology, Some(form.get("shard")));
    let views: Vec<ShardView> = rest.list(&format!("{path}/shards")).await?;
    let shard_views = views.into_iter().map(|shard| (shard.id.clone(), shard)).collect();
    let history = rest.read(&format!("{path}/load")).await?;
    let now = request.console.app.controller.now();
    let page = ClusterPage { summary, topology, node_views, shard_views, history, now, shards, lookup, user, form };
    Ok(Reply::Page(RenderedPage::new(name, &page).under(&[]).live()))
}

pub async fn hot_slots(request: &PageRequest<'_>, name: &str) -> Result<Reply> {
    let topology = &request.rest.topology(name).await?;
    let statistics = request.rest.read(&format!("/v1/clusters/{name}/statistics?recent=true")).await?;
    let page = HotSlots { statistics, table: &topology.table, shards: ShardIndex::of_topology(topology, None) };
    Ok(Reply::Page(RenderedPage::new("Hottest slots", &page).under(&[name])))
}
