//! The console's pages for one plan, under `/ui/clusters/{cluster}/plans/{id}`.
//!
//! | Subpage | What it shows |
//! |---|---|
//! | none | The review, with the buttons that approve or refresh the plan |
//! | `rollout` | The progress, with the buttons that pause or throttle it |
//! | an operation, such as `abort` | A confirmation of that operation |
//! | `diff/{other}` | The difference from another plan |
//!
//! Each page reads its data from the REST API. `plan_commands` passes a submitted form on to it.

use slotkeeper_core::domain::{DriverKind, FindingCode, Permission, Rollback, SlotSet, SlotTable};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ActionStatus, ClusterView, PlanView, RolloutAction, RolloutView};
use slotkeeper_render::html::{
    Confirm, Diff, Mode, RenderedPage, Review, Reviewer, RolloutPage, ShardIndex, review_path,
};

use super::clusters::summarize;
use super::plan_commands::submit;
use super::{PageRequest, Reply, Rest, Result, not_found, plan_records};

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
    let view: ClusterView = rest.read(&format!("/v1/clusters/{cluster}")).await?;
    let plan: PlanView = rest.read(&format!("/v1{path}")).await?;
    // The plan of a plain table runs at once, so there is no progress to show.
    let has_no_progress = subpage == Some("rollout") && view.driver == DriverKind::None;
    // Back leads here after a decision. A page with a person's text stays, so that the text is not lost.
    let is_decided = matches!(subpage, Some("start" | "reject" | "withdraw"))
        && !plan.state.is_open()
        && form.text("reason").is_none();
    if (has_no_progress || is_decided) && form.error.is_none() {
        return Ok(Reply::Redirect(format!("/ui{path}")));
    }
    let rollout: Option<RolloutView> = match subpage {
        Some("rollout" | "resume" | "abort" | "rollback") => Some(rest.read(&format!("/v1{path}/rollout")).await?),
        _ => None,
    };
    let table = &rest.topology(cluster).await?.table;
    let records = &if rollout.is_none() { plan_records::find(request, cluster, &plan).await? } else { Vec::new() };
    let nodes =
        &if plan.freshness.fresh { Vec::new() } else { rest.list(&format!("/v1/clusters/{cluster}/nodes")).await? };
    let reviewer = Reviewer { user, cluster: &view, form, records, nodes };
    let review = Review::new(&plan, Some(table), Mode::Interactive(reviewer));
    Ok(Reply::Page(match (subpage, &rollout) {
        (None, _) => RenderedPage::new(id, &review).under(&[cluster]).live(),
        (Some("rollout"), Some(rollout)) => {
            let now = request.console.app.controller.now();
            let moved = moved_slots(rest, &path, &plan, rollout, table).await?;
            let summary = &summarize(request, view.clone()).await?;
            RenderedPage::new("Rollout", &RolloutPage { review, reviewer, rollout, summary, moved, now })
                .under(&[cluster, id])
                .live()
        }
        (Some(op), _) => confirm(reviewer, op, &review, &plan, rollout.as_ref())?.under(&[cluster, id]),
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
    for stopped in actions.iter().filter(|action| action.state != ActionStatus::Reverted) {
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

/// Builds the page that explains the operation `op`, and asks the user to confirm it.
fn confirm(
    reviewer: Reviewer<'_>,
    op: &str,
    review: &Review<'_>,
    plan: &PlanView,
    rollout: Option<&RolloutView>,
) -> Result<RenderedPage> {
    const CLOSES: &str = "The plan is closed permanently. The cluster stays as it is.";
    let (action, effect) = match op {
        "reject" => ("Reject plan", CLOSES),
        "withdraw" => ("Withdraw plan", CLOSES),
        "start" if plan.driver == DriverKind::None => ("Start rollout", "The slot table changes at once."),
        "start" => ("Start rollout", "The actions begin. You can pause, throttle or abort the rollout at any time."),
        "resume" => ("Resume rollout", "Failed actions are retried, and the rollout continues."),
        "abort" => (
            "Abort rollout",
            "The rollout ends once no action is in flight. Moved slots stay with their new owners. If a partly \
             migrated slot must return, its keys read as missing meanwhile. Continuing requires a new plan.",
        ),
        "rollback" => ("Roll back", describe_rollback(plan.rollback)),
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
    let Reviewer { user, cluster, form, .. } = reviewer;
    let page = Confirm {
        user,
        permission: if op == "reject" { Permission::Review } else { Permission::Operate },
        review: rollout.is_none().then_some(review),
        form,
        action,
        subject: format!("{} (cluster {})", review.title(), cluster.name),
        effect,
        destructive: !matches!(op, "start" | "resume"),
        acks,
        cause: rollout.and_then(|rollout| rollout.cause.as_ref()),
        back: &(review_path(&cluster.name, &plan.id) + if rollout.is_some() { "/rollout" } else { "" }),
    };
    Ok(RenderedPage::new(action, &page))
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
