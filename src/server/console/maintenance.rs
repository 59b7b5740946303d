//! The console's page that begins, lists and ends maintenance.
//!
//! A maintenance is not always granted at once, for example if a primary must first be switched over. The API then
//! answers `maintenance-pending`, which the page shows as a notice instead of an error.

use serde_json::{Value, json};
use slotkeeper_core::wire::ClusterView;
use slotkeeper_render::html::{MaintenancePage, RenderedPage};

use super::{PageRequest, Reply, Result, invalid};

/// Renders the page for the cluster `name`. On a POST, it first submits the form, and redirects if that succeeds.
pub async fn show(request: &mut PageRequest<'_>, name: &str) -> Result<Reply> {
    let path = format!("/clusters/{name}");
    let mut pending = None;
    if request.is_post {
        match submit(request, &format!("/v1{path}/maintenance")).await {
            Ok(()) => {
                let cluster: ClusterView = request.rest.read(&format!("/v1{path}")).await?;
                // The console caches its last check of the Redis servers, which this request may have made outdated.
                request.console.health.forget(&cluster.id);
                return Ok(Reply::Redirect(format!("/ui{path}/maintenance")));
            }
            Err(problem) if problem.code == "maintenance-pending" => pending = Some(problem.detail),
            Err(problem) => request.form.error = Some(request.locate_error(problem)),
        }
    }
    let cluster = request.rest.read(&format!("/v1{path}")).await?;
    let now = request.console.app.controller.now();
    let page = MaintenancePage { cluster, pending, now, user: &request.user, form: &request.form };
    let page = RenderedPage::new("Maintenance", &page).under(&[name]);
    // The browser keeps refreshing a live page. After a POST, that would remove the notice or the error.
    Ok(Reply::Page(if request.is_post { page } else { page.live() }))
}

/// Passes the form to the API. The fields `kind` and `name` form the target, such as `{"host": "10.0.4.13"}`.
///
/// The field `op` names the button that was pressed:
/// - `begin` requests the maintenance. `continue` repeats that request, to ask whether it has been granted by now.
/// - `restore` ends it, and makes the nodes that were primaries before the maintenance primaries again.
/// - `force` ends it without checking the nodes.
/// - Any other value ends it after checking the nodes, and leaves their roles as they are.
async fn submit(request: &PageRequest<'_>, path: &str) -> Result<()> {
    let form = &request.form;
    let name = form.text("name").ok_or_else(|| invalid("name", "", "a node, a host or a zone"))?;
    let target = json!({form.get("kind"): name});
    let reason = form.text("reason");
    let (verb, body) = match form.get("op") {
        "begin" | "continue" => {
            ("begin", json!({"target": target, "duration": form.text("duration"), "reason": reason}))
        }
        op => ("end", json!({"target": target, "restore": op == "restore", "force": op == "force", "reason": reason})),
    };
    request.rest.post::<Value>(&format!("{path}/{verb}"), body).await.map(drop)
}
