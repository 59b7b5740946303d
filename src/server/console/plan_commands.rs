//! Passes the forms of a plan's pages on to the REST API, and chooses the page to show afterwards.

use serde_json::{Value, json};
use slotkeeper_core::domain::Principal;

use super::audit::is_recorded;
use super::{PageRequest, Result, not_found, unchanged};

/// Sends the API request for the submitted operation `op`, such as `approve` or `pause`. Returns the path of the page
/// to show next, relative to `/ui/clusters/{cluster}/plans/`.
pub async fn submit(request: &PageRequest<'_>, cluster: &str, id: &str, op: &str) -> Result<String> {
    let form = &request.form;
    // `acks` can occur once per acknowledgement, whereas `ack` is one field with a list of them.
    let acks = [form.all("acks"), form.list("ack")].concat();
    let (endpoint, mut body) = match op {
        "approve" => ("approvals".to_owned(), json!({"digest": form.get("digest"), "acks": acks})),
        "reject" => ("rejection".to_owned(), json!({})),
        "withdraw" => ("withdrawal".to_owned(), json!({})),
        // A refresh plans the same request again. For an aborted plan, that proposes the unfinished rest.
        "refresh" | "continue" => ("refresh".to_owned(), json!({})),
        "start" => ("rollout".to_owned(), json!({})),
        "pause" | "resume" | "abort" | "rollback" => (format!("rollout/{op}"), json!({"acks": acks})),
        "throttle" => {
            let rate: Option<u32> = request.parse("slots_per_second", "a positive integer")?;
            ("rollout/throttle".to_owned(), json!({"slots_per_second": rate}))
        }
        _ => return Err(not_found()),
    };
    body["reason"] = form.text("reason").into();
    let last_record = request.console.app.controller.storage().last_audit_seq();
    let response: Value = request.rest.post(&format!("/v1/clusters/{cluster}/plans/{id}/{endpoint}"), body).await?;
    // The API answers a repeated decision like the first one, so that clients can retry.
    if let ("approve" | "reject" | "withdraw" | "start", Some(reason)) = (op, form.text("reason"))
        && !response.is_null()
        && !is_recorded(request, cluster, last_record, reason).await
    {
        return Err(unchanged(describe_repetition(op, &response)));
    }
    choose_next_page(op, id, &response)
}

/// Says why the API has accepted `op` without doing anything. `response` is a plan or a rollout.
fn describe_repetition(op: &str, response: &Value) -> String {
    let name = |by: &Value| {
        serde_json::from_value::<Principal>(by.clone()).map_or_else(|_| "someone".to_owned(), |by| by.to_string())
    };
    let first = match op {
        "reject" => format!("{} has already rejected the plan", name(&response["ended"]["by"])),
        "withdraw" => format!("{} has already withdrawn the plan", name(&response["ended"]["by"])),
        "start" => format!("{} has already started the plan", name(&response["started_by"])),
        _ => "you have already approved the plan".to_owned(),
    };
    format!("your text was not recorded, because {first}")
}

/// Returns the page to show after the API has answered `op` on the plan `id` with `response`.
fn choose_next_page(op: &str, id: &str, response: &Value) -> Result<String> {
    Ok(match (op, response["plan"]["id"].as_str()) {
        ("refresh", Some(new)) => format!("{id}/diff/{new}"),
        // A diff from the aborted plan would list only the moves that are already done.
        ("continue", Some(new)) => new.to_owned(),
        ("continue", None) => {
            let reason = response["no_plan_reason"].as_str().unwrap_or_default();
            return Err(unchanged(format!("no new plan is needed: {reason}")));
        }
        _ if response["progress"].is_object() => format!("{id}/rollout"),
        // A rejection or withdrawal closes the plan that a refresh has put in the place of this one.
        _ => response["id"].as_str().unwrap_or(id).to_owned(),
    })
}
