//! The console's page for one data node, and the page that confirms its removal.
//!
//! Both read their data from the REST API as the signed-in user. A removal calls the API's `drain` endpoint. If the
//! servers must change, for example to move the node's slots away, that proposes a plan. Otherwise the node is removed
//! at once.

use serde_json::json;
use slotkeeper_core::domain::Permission;
use slotkeeper_core::wire::{ClusterView, NodeView, PlanResponse};
use slotkeeper_render::html::{Confirm, NodePage, RenderedPage, ShardIndex};

use super::clusters::summarize;
use super::{PageRequest, Reply, Result};

/// Shows `node`, which is an ID or an address, of the cluster `name`.
pub async fn show(request: &PageRequest<'_>, name: &str, node: &str) -> Result<Reply> {
    let PageRequest { rest, user, form, .. } = request;
    let path = format!("/v1/clusters/{name}");
    let node: NodeView = rest.read(&format!("{path}/nodes/{node}")).await?;
    let summary = summarize(request, rest.read(&path).await?).await?;
    let shard = rest.read(&format!("{path}/shards/{}", node.shard)).await?;
    let history = rest.read(&format!("{path}/nodes/{}/load", node.id)).await?;
    let topology = rest.topology(name).await?;
    let shards = ShardIndex::of_topology(&topology, None).with_driver(summary.cluster.driver);
    let title = node.address.to_string();
    let page = NodePage { summary, node, shard, history, shards, user, form };
    // `under` sets the breadcrumb links, and `live` makes the browser keep the page up to date.
    Ok(Reply::Page(RenderedPage::new(&title, &page).under(&[name]).live()))
}

/// Shows the confirmation form for a `GET`, and requests the removal for a `POST`.
///
/// A successful `POST` redirects to the proposed plan, or to the cluster if no plan was needed.
pub async fn remove(request: &mut PageRequest<'_>, name: &str, node: &str) -> Result<Reply> {
    let cluster: ClusterView = request.rest.read(&format!("/v1/clusters/{name}")).await?;
    let path = format!("/clusters/{name}/nodes/{node}");
    if request.is_post {
        let body = json!({"reason": request.form.text("reason")});
        let result = request.rest.post::<PlanResponse>(&format!("/v1{path}/drain"), body).await;
        // After an error, `keep_error` stores it in the form and returns `None`. The form below then shows it.
        if let Some(removal) = request.keep_error(result) {
            // The console caches its last health check of the cluster's servers, which the removal may have outdated.
            request.console.health.forget(&cluster.id);
            let page = removal.plan.map_or_else(|| "?saved=1".to_owned(), |plan| format!("/plans/{}", plan.id));
            return Ok(Reply::Redirect(format!("/ui/clusters/{name}{page}")));
        }
    }
    let node: NodeView = request.rest.read(&format!("/v1{path}")).await?;
    let action = "Remove node";
    let page = Confirm {
        user: &request.user,
        permission: Permission::Operate,
        review: None,
        form: &request.form,
        action,
        subject: format!("{} (cluster {name})", node.address),
        // `changes_membership` is true for Redis Cluster, whose servers know each other. A server that has joined them
        // needs `CLUSTER RESET`, and its peers `CLUSTER FORGET`. Other nodes, such as caches or an `unjoined` server
        // that still waits to be added, only leave the controller's records.
        effect: if cluster.driver.capabilities().changes_membership && !node.unjoined {
            "This proposes a plan. When it runs, the server is reset, and the other nodes forget it. A replica loses \
             its copy of the data."
        } else {
            "The node leaves the topology. If it serves slots, this proposes a plan that hands them over first."
        },
        destructive: true,
        // The form has no risks to acknowledge. Those are shown when the plan is reviewed.
        acks: Vec::new(),
        cause: None,
        back: &format!("/ui{path}"),
    };
    Ok(Reply::Page(RenderedPage::new(action, &page).under(&[name])))
}
