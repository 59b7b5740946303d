//! The audit log page, which shows the newest records first. The API lists records oldest first, so this module fetches
//! batches backwards from the end of the log and applies the user's filters to them.

use slotkeeper_core::domain::{ClusterName, Principal};
use slotkeeper_core::wire::{self, AuditView};
use slotkeeper_render::html::{Audit, Form, RenderedPage};

use super::{PageRequest, Reply, Result};

const RECORDS_SHOWN: usize = 50;
const BATCH: u64 = 1000;
/// Maximum number of batches to read for one page. This bounds the work if few records match the filter.
const BATCHES_MAX: usize = 10;

pub async fn show(request: &PageRequest<'_>) -> Result<Reply> {
    let PageRequest { console, rest, form, .. } = request;
    let end = console.app.controller.storage().last_audit_seq() + 1;
    // The search has covered the records with this number and above.
    let mut searched_from = request.parse::<u64>("before", "a record number")?.unwrap_or(end).min(end);
    // Old records are deleted, so the log need not start at 1.
    let oldest: wire::Page<AuditView> = rest.read("/v1/audit?limit=1").await?;
    let oldest = oldest.items.first().map_or(1, |record| record.seq);
    let mut records = Vec::new();
    for _ in 0..BATCHES_MAX {
        // One match more than the page shows tells where the next page begins.
        if searched_from <= oldest || records.len() > RECORDS_SHOWN {
            break;
        }
        // The API returns the records with numbers above `after`. With `searched_from` at 2501, the batch has the
        // records 1501 to 2500. With 501, it has 1 to 1000, so those that were already searched are filtered out.
        let after = searched_from.saturating_sub(BATCH + 1);
        let batch: wire::Page<AuditView> = rest.read(&format!("/v1/audit?after={after}&limit={BATCH}")).await?;
        let unsearched = batch.items.into_iter().rev().filter(|record| record.seq < searched_from);
        records.extend(unsearched.filter(|record| passes_filters(form, record)));
        searched_from = after + 1;
    }
    // The link to older records continues with the first match that is not shown, or else where the search stopped.
    let older = match records.get(RECORDS_SHOWN) {
        Some(first_hidden) => Some(first_hidden.seq + 1),
        None if searched_from > oldest => Some(searched_from),
        None => None,
    };
    records.truncate(RECORDS_SHOWN);
    Ok(Reply::Page(RenderedPage::new("Audit log", &Audit { form, records, older })))
}

/// Returns whether the audit log has the user's `reason` in a record after the number `after`.
pub async fn is_recorded(request: &PageRequest<'_>, cluster: &str, after: u64, reason: &str) -> bool {
    let path = format!("/v1/audit?cluster={cluster}&after={after}&limit=1000");
    // The command has succeeded, so a failed read must not look as if it had not.
    let Ok(records) = request.rest.get::<wire::Page<AuditView>>(&path).await else { return true };
    records.items.iter().any(|record| record.by.is(&request.user.principal) && record.reason.as_deref() == Some(reason))
}

/// Returns whether `record` passes the filters on the cluster, the actor and the plan. An empty filter passes all,
/// but the steps of a rollout are shown only with their plan.
fn passes_filters(form: &Form, record: &AuditView) -> bool {
    let cluster = record.cluster.as_ref().map(ClusterName::as_str);
    form.text("cluster").is_none_or(|wanted| Some(wanted) == cluster)
        && form.text("actor").is_none_or(|wanted| is_named(&record.by, wanted))
        && form.text("plan").map_or(!record.is_rollout_step(), |wanted| mentions_plan(record, wanted))
}

/// In the record of a node change, `subject` is the node, and the plan's ID appears only in `events`.
fn mentions_plan(record: &AuditView, plan: &str) -> bool {
    // `{:?}` puts the ID in quotes, so that it matches only a whole JSON string.
    record.subject.as_deref() == Some(plan) || record.events.to_string().contains(&format!("{plan:?}"))
}

/// Returns whether `wanted` is the name of `principal`, or the email address or subject of a person. The tokens that a
/// person has created match that person.
fn is_named(principal: &Principal, wanted: &str) -> bool {
    let has_name =
        matches!(principal, Principal::Program { name, .. } | Principal::System { name } if name.as_str() == wanted);
    let is_person = principal.person().is_some_and(|person| {
        [Some(&person.name), person.email.as_ref(), Some(&person.subject)]
            .into_iter()
            .flatten()
            .any(|text| text == wanted)
    });
    has_name || is_person || principal.to_string() == wanted
}
