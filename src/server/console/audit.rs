//! The audit log page, which shows the newest records first. The API lists records oldest first, so this module fetches
//! batches backwards from the end of the log and applies the user's filters to them.

use slotkeeper_core::domain::ClusterName;
use slotkeeper_core::wire::{self, AuditView};
use slotkeeper_render::html::{Audit, Form, Page};

use super::{PageRequest, Reply, Result};

const RECORDS_SHOWN: usize = 50;
const BATCH: u64 = 1000;
/// Maximum number of batches to read for one page. This bounds the work if few records match the filter.
const BATCHES_MAX: usize = 10;

pub async fn show(request: &PageRequest<'_>) -> Result<Reply> {
    let PageRequest { console, rest, form, .. } = request;
    let end = console.app.controller.last_audit_seq() + 1;
    let mut before = request.parse::<u64>("before", "a record number")?.unwrap_or(end).min(end);
    let oldest: wire::Page<AuditView> = rest.read("/v1/audit?limit=1").await?;
    let oldest = oldest.items.first().map_or(1, |record| record.seq);
    let mut records = Vec::new();
    for _ in 0..BATCHES_MAX {
        if before <= oldest || records.len() > RECORDS_SHOWN {
            break;
        }
        let after = before.saturating_sub(BATCH + 1);
        let batch: wire::Page<AuditView> = rest.read(&format!("/v1/audit?after={after}&limit={BATCH}")).await?;
        records.extend(batch.items.into_iter().rev().filter(|record| record.seq < before && matches(form, record)));
        before = after + 1;
    }
    let older = records.get(RECORDS_SHOWN).map(|record| record.seq + 1).or((before > oldest).then_some(before));
    records.truncate(RECORDS_SHOWN);
    Ok(Reply::Page(Page::new("Audit log", &Audit { form, records, older })))
}

fn matches(form: &Form, record: &AuditView) -> bool {
    let passes = |filter, value| form.text(filter).is_none_or(|wanted| Some(wanted) == value);
    // The plan filter also searches `events`. In the record of a node change, `subject` is the node, and the plan ID
    // appears only in `events`.
    let in_events = || record.events.to_string().contains(&format!("{:?}", form.get("plan").trim()));
    passes("cluster", record.cluster.as_ref().map(ClusterName::as_str))
        && passes("actor", Some(record.by.name.as_str()))
        && (passes("plan", record.subject.as_deref()) || in_events())
}
