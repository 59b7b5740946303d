//! The console's page that begins, lists and ends maintenance.
//!
//! A maintenance is not always granted at once, for example if a primary must first be switched over. The API then
//! answers `maintenance-pending`, and the list shows what the maintenance waits for.

use serde_json::{Value, json};
use slotkeeper_core::wire::{ClusterView, MaintenanceEnded, MaintenanceSelector};
use slotkeeper_render::html::{MaintenancePage, RenderedPage};

use super::audit::is_recorded;
use super::{PageRequest, Reply, Result, invalid, unchanged};

/// Renders the page for the cluster `name`. On a POST, it first submits the form, and redirects if that succeeds.
pub async fn show(request: &mut PageRequest<'_>, name: &str) -> Result<Reply> {
    let path = format!("/v1/clusters/{name}");
    if request.is_post {
        let cluster: ClusterView = request.rest.read(&path).await?;
        let last_record = request.console.app.controller.storage().last_audit_seq();
        let mut result = match submit(request, &cluster, &path).await {
            Err(problem) if problem.code == "maintenance-pending" && problem.plan.is_some() => Ok(()),
            result => result.map_err(|problem| request.locate_error(problem)),
        };
        if let (Ok(()), Some(reason)) = (&result, request.form.text("reason"))
            && !is_recorded(request, name, last_record, reason).await
        {
            result =
                Err(unchanged("your text was not recorded, because you have begun this maintenance before".to_owned()));
        }
        // The console caches its last check of the Redis servers, which this request may have made outdated.
        request.console.health.forget(&cluster.id);
        if request.keep_error(result).is_some() {
            return Ok(Reply::Redirect(format!("/ui/clusters/{name}/maintenance")));
        }
    }
    let PageRequest { console, rest, user, form, .. } = &*request;
    let cluster = rest.read(&path).await?;
    let plans = rest.list(&format!("{path}/plans")).await?;
    let nodes = rest.list(&format!("{path}/nodes")).await?;
    let page = MaintenancePage { cluster, plans, nodes, now: console.app.controller.now(), user, form };
    Ok(Reply::Page(RenderedPage::new("Maintenance", &page).under(&[name]).live()))
}

/// Passes the form to the API. The field `op` names the button that was pressed:
///
/// - `begin` requests a maintenance. The fields `kind` and `name` form the target, such as `{"host": "10.0.4.13"}`.
/// - `continue` repeats that request, to ask whether it can be granted by now.
/// - `restore` ends it, and makes the nodes that were primaries before the maintenance primaries again.
/// - `force` ends it without checking the nodes.
/// - Any other value ends it after checking the nodes, and leaves their roles as they are.
async fn submit(request: &PageRequest<'_>, cluster: &ClusterView, path: &str) -> Result<()> {
    let PageRequest { rest, form, .. } = request;
    let op = form.get("op");
    if op == "begin" {
        let name = form.text("name").ok_or_else(|| invalid("name", "", "a node, a host or a zone"))?;
        let target = json!({form.get("kind"): name});
        let body = json!({"target": target, "duration": form.text("duration"), "reason": form.text("reason")});
        return rest.post::<Value>(&format!("{path}/maintenance/begin"), body).await.map(drop);
    }
    // A repeated request would begin a new maintenance if the one on the page has ended, or end a later one.
    let shown = cluster.maintenance.iter().find(|maintenance| {
        maintenance.target.name() == form.get("target") && maintenance.began_at.to_string() == form.get("began_at")
    });
    let shown = shown.ok_or_else(|| unchanged("the maintenance was cancelled or ended meanwhile".to_owned()))?;
    let target = MaintenanceSelector::from(shown.target.clone());
    if op == "continue" {
        return rest.post::<Value>(&format!("{path}/maintenance/begin"), json!({"target": target})).await.map(drop);
    }
    let body = json!({"target": target, "restore": op == "restore", "force": op == "force"});
    let ended: MaintenanceEnded = rest.post(&format!("{path}/maintenance/end"), body).await?;
    if ended.existed { Ok(()) } else { Err(unchanged(format!("only {} or an operator can end it", shown.by))) }
}
