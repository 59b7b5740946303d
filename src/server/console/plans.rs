//! The console's pages for one plan, under `/ui/clusters/{cluster}/plans/{id}`.
//!
//! | Subpage | What it shows |
//! |---|---|
//! | none | The review, with the buttons that approve or refresh the plan |
//! | `rollout` | The progress, with the buttons that pause or throttle it |
//! | an operation, such as `abort` | A confirmation of that operation |
//! | `diff/{other}` | The difference from another plan |
//!
//! Each page reads its data from the REST API, and passes a submitted form on to it.

use serde_json::{Value, json};
use slotkeeper_core::domain::{FindingCode, Rollback, SlotSet, SlotTable};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ActionStatus, PlanView, Problem, RolloutAction, RolloutView};
use slotkeeper_render::html::{Confirm, Diff, Mode, RenderedPage, Review, Reviewer, RolloutPage, ShardIndex};

use super::{PageRequest, Reply, Rest, Result, not_found};

/// Shows the review page or one of its subpages.
pub async fn show(request: &mut PageRequest<'_>, cluster: &str, id: &str, subpage: Option<&str>) -> Result<Reply> {
    // The plan's path without a prefix. Prepend `/v1` for the API or `/ui` for the console.
    let path = format!("/clusters/{cluster}/plans/{id}");
    if request.is_post {
        // A confirmation page has its operation in the path. The other pages send it as a form field.
        let op = subpage.filter(|page| *page != "rollout").unwrap_or(request.form.get("op"));
        let result = submit(request, cluster, id, op).await;
        // After an error, the page is rendered again below, and shows that error.
        if let Some(next) = request.keep_error(result) {
            return Ok(Reply::Redirect(format!("/ui/clusters/{cluster}/plans/{next}")));
        }
    }
    let PageRequest { rest, user, form, .. } = &*request;
    let view = rest.read(&format!("/v1/clusters/{cluster}")).await?;
    let plan: PlanView = rest.read(&format!("/v1{path}")).await?;
    let rollout: Option<RolloutView> = match subpage {
        Some("rollout" | "resume" | "abort" | "rollback") => Some(rest.read(&format!("/v1{path}/rollout")).await?),
        _ => None,
    };
    let table = &rest.topology(cluster).await?.table;
    let reviewer = Reviewer { user, cluster: &view, form };
    let review = Review::new(&plan, Some(table), Mode::Interactive(reviewer));
    Ok(Reply::Page(match (subpage, &rollout) {
        (None, _) => RenderedPage::new(id, &review).under(&[cluster]).live(),
        (Some("rollout"), Some(rollout)) => {
            let now = request.console.app.controller.now();
            let moved = moved_slots(rest, &path, &plan, rollout, table).await?;
            let health = request.console.health.get(rest, &view).await;
            RenderedPage::new("Rollout", &RolloutPage { review, reviewer, rollout, health, moved, now })
                .under(&[cluster, id])
                .live()
        }
        (Some(op), _) => {
            let subject = format!("{} (cluster {cluster})", review.title());
            confirm(reviewer, op, subject, &path, plan.rollback, rollout.as_ref())?.under(&[cluster, id])
        }
    }))
}

/// Returns the slots that the rollout has moved or assigned.
async fn moved_slots(
    rest: &Rest,
    path: &str,
    plan: &PlanView,
    rollout: &RolloutView,
    table: &SlotTable,
) -> Result<SlotSet> {
    let is_complete = rollout.progress.actions_done == rollout.progress.actions_total;
    let has_ended_early = rollout.has_ended() && !is_complete;
    if has_ended_early {
        // Later plans may have changed the slot table since, so only the actions tell what this one has moved.
        let actions: Vec<RolloutAction> = rest.list(&format!("/v1{path}/actions")).await?;
        return Ok(collect_moved_slots(&actions));
    }
    // All planned slots have moved if every action is done. Until then, the slot table shows which ones have.
    let mut slots = Vec::new();
    for entry in &plan.moves {
        let planned = entry.ranges.iter().flat_map(|range| range.slots());
        slots.extend(planned.filter(|slot| is_complete || table.owner(*slot) == Some(&entry.to)));
    }
    Ok(slots.into_iter().collect())
}

fn collect_moved_slots(actions: &[RolloutAction]) -> SlotSet {
    let mut slots = Vec::new();
    // A move that was stopped has moved only some of its slots.
    for stopped in actions {
        slots.extend(stopped.moved.iter().flat_map(|range| range.slots()));
    }
    for done in actions.iter().filter(|action| action.state == ActionStatus::Done) {
        if let ActionKindView::MoveSlots { ranges, .. } | ActionKindView::AssignSlots { ranges, .. } = &done.action.kind
        {
            slots.extend(ranges.iter().flat_map(|range| range.slots()));
        }
    }
    slots.into_iter().collect()
}

/// Sends the API request for the submitted operation `op`, such as `approve` or `pause`. Returns the path of the page
/// to show next, relative to `/ui/clusters/{cluster}/plans/`.
async fn submit(request: &PageRequest<'_>, cluster: &str, id: &str, op: &str) -> Result<String> {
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
    let response: Value = request.rest.post(&format!("/v1/clusters/{cluster}/plans/{id}/{endpoint}"), body).await?;
    choose_next_page(op, id, &response)
}

/// Returns the page to show after the API has answered `op` on the plan `id` with `response`.
fn choose_next_page(op: &str, id: &str, response: &Value) -> Result<String> {
    let new_plan = response["plan"]["id"].as_str();
    match (op, new_plan) {
        ("refresh", Some(new)) => Ok(format!("{id}/diff/{new}")),
        // Nothing is left to do, so the plan has ended. Its page shows that.
        ("refresh", None) if response["plan"].is_null() => Ok(id.to_owned()),
        // A diff from the aborted plan would list only the moves that are already done.
        ("continue", Some(new)) => Ok(new.to_owned()),
        // An aborted plan has nothing left to do. That is not a failure, but the form's error is the way to show a
        // message.
        ("refresh" | "continue", None) => {
            let detail = response["no_plan_reason"].as_str().unwrap_or_default().to_owned();
            let title = "No new plan is needed".to_owned();
            Err(Box::new(Problem { status: 200, title, detail, ..Problem::default() }))
        }
        // The response is a rollout.
        _ if response["progress"].is_object() => Ok(format!("{id}/rollout")),
        // The plan has not started, for example because another rollout is running.
        _ => Ok(id.to_owned()),
    }
}

/// Builds the page that explains the operation `op`, and asks the user to confirm it.
fn confirm(
    reviewer: Reviewer<'_>,
    op: &str,
    subject: String,
    path: &str,
    rollback: Rollback,
    rollout: Option<&RolloutView>,
) -> Result<RenderedPage> {
    const CLOSES: &str = "The plan is closed permanently. The cluster stays as it is.";
    let (action, effect) = match op {
        "reject" => ("Reject plan", CLOSES),
        "withdraw" => ("Withdraw plan", CLOSES),
        "start" => ("Start rollout", "The actions begin. You can pause, throttle or abort the rollout at any time."),
        "resume" => ("Resume rollout", "Failed actions are retried, and the rollout continues."),
        "abort" => (
            "Abort rollout",
            "The rollout ends once no action is in flight. Moved slots stay with their new owners. If a partly \
             migrated slot must return, its keys read as missing meanwhile. Continuing requires a new plan.",
        ),
        "rollback" => ("Roll back", describe_rollback(rollback)),
        _ => return Err(not_found()),
    };
    let mut acks = Vec::new();
    // In a cache, the previous owners still have their old values. Without an ownership number in the keys, clients
    // would find those values again.
    let may_serve_stale_values =
        !reviewer.cluster.driver.capabilities().moves_data && reviewer.cluster.policy.plain_keys;
    if op == "rollback" && may_serve_stale_values {
        acks.push((FindingCode::StaleCache.into(), "I acknowledge that the previous owners may serve stale values"));
    }
    // A rollout that has reported lost keys goes on, in either direction, only once the user has acknowledged that.
    if op != "abort"
        && let Some(name) = rollout.and_then(|rollout| rollout.required_ack.clone())
    {
        acks.push((name, "I acknowledge the reported data loss"));
    }
    let back = &format!("/ui{path}{}", if rollout.is_some() { "/rollout" } else { "" });
    let destructive = !matches!(op, "start" | "resume");
    let cause = rollout.and_then(|rollout| rollout.cause.as_ref());
    Ok(RenderedPage::new(
        action,
        &Confirm { form: reviewer.form, action, subject, effect, destructive, acks, cause, back },
    ))
}

const fn describe_rollback(rollback: Rollback) -> &'static str {
    match rollback {
        Rollback::Full | Rollback::StaleCache => {
            "Moved slots return to their previous owners, and the plan's changes are undone."
        }
        Rollback::Partial => "Moved slots return to their previous owners. Repairs and removals are final.",
        Rollback::Ineffective => "No completed action is undone, because repairs and removals are final.",
        Rollback::Refused => "The rollback is refused if the slots still cannot move back.",
    }
}

pub async fn diff(request: &PageRequest<'_>, cluster: &str, first: &str, second: &str) -> Result<Reply> {
    let diff = request.rest.read(&format!("/v1/clusters/{cluster}/plans/{first}/diff/{second}")).await?;
    let old: PlanView = request.rest.read(&format!("/v1/clusters/{cluster}/plans/{first}")).await?;
    let new: PlanView = request.rest.read(&format!("/v1/clusters/{cluster}/plans/{second}")).await?;
    let page = Diff { diff, first: ShardIndex::of_plan(&old, None), second: ShardIndex::of_plan(&new, None) };
    Ok(Reply::Page(RenderedPage::new("Diff", &page).under(&[cluster, first])))
}
