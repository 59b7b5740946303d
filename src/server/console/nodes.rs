//! The console's page for one data node, and the page that confirms its removal.
//!
//! Both read their data from the REST API as the signed-in user. A removal *drains* the node. That either proposes a
//! plan, whose review page is shown next, or takes effect at once if no action on the servers is needed.

use serde_json::json;
use slotkeeper_core::wire::{ClusterView, NodeView, PlanResponse};
use slotkeeper_render::html::{Confirm, NodePage, RenderedPage};

use super::{PageRequest, Reply, Result};

pub async fn show(request: &PageRequest<'_>, name: &str, node: &str) -> Result<Reply> {
    let PageRequest { rest, user, .. } = request;
    let path = format!("/v1/clusters/{name}");
    let cluster = rest.read(&path).await?;
    let node: NodeView = rest.read(&format!("{path}/nodes/{node}")).await?;
    let shard = rest.read(&format!("{path}/shards/{}", node.shard)).await?;
    let history = rest.read(&format!("{path}/nodes/{}/load", node.id)).await?;
    let title = node.address.to_string();
    let page = NodePage { cluster, node, shard, history, now: request.console.app.controller.now(), user };
    Ok(Reply::Page(RenderedPage::new(&title, &page).under(&[name]).live()))
}

pub async fn remove(request: &mut PageRequest<'_>, name: &str, node: &str) -> Result<Reply> {
    let cluster: ClusterView = request.rest.read(&format!("/v1/clusters/{name}")).await?;
    let path = format!("/clusters/{name}/nodes/{node}");
    if request.is_post {
        let body = json!({"reason": request.form.text("reason")});
        let result = request.rest.post::<PlanResponse>(&format!("/v1{path}/drain"), body).await;
        if let Some(removal) = request.keep_error(result) {
            // The cached result of the last check of the servers may now be outdated.
            request.console.health.forget(&cluster.id);
            let page = removal.plan.map(|plan| format!("/plans/{}", plan.id)).unwrap_or_default();
            return Ok(Reply::Redirect(format!("/ui/clusters/{name}{page}")));
        }
    }
    let node: NodeView = request.rest.read(&format!("/v1{path}")).await?;
    let action = "Remove node";
    let page = Confirm {
        form: &request.form,
        action,
        subject: format!("{} (cluster {name})", node.address),
        // A Redis server that has joined must be reset and forgotten. Other nodes only leave the controller's records.
        effect: if cluster.driver.capabilities().changes_membership && !node.unjoined {
            "This proposes a plan. When it runs, the server is reset, and the other nodes forget it. A replica loses \
             its copy of the data."
        } else {
            "The node leaves the topology. If it serves slots, this proposes a plan that hands them over first."
        },
        destructive: true,
        acks: Vec::new(),
        cause: None,
        back: &format!("/ui{path}"),
    };
    Ok(Reply::Page(RenderedPage::new(action, &page).under(&[name])))
}
