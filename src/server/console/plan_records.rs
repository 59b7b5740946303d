//! Finds the audit records of a plan's proposal and approvals. Only they have the comments of the approvers, and say
//! who has refreshed a plan.
//!
//! The plan has the time of each, and the log is in the order of time, so a binary search finds them in a long log too.

use slotkeeper_core::wire::{AuditView, Page, PlanView, Timestamp};

use super::{PageRequest, Result};
use crate::server::error::ApiError;

/// The number of records that are read around each time. A plan is drafted shortly before it is committed, so other
/// records can come in between.
const WINDOW: u64 = 64;

pub async fn find(request: &PageRequest<'_>, cluster: &str, plan: &PlanView) -> Result<Vec<AuditView>> {
    let mut records = Vec::new();
    let is_proposal =
        |record: &AuditView| record.action == "plan.propose" && record.subject.as_deref() == Some(plan.id.as_str());
    records.extend(read_from(request, cluster, plan.created_at).await?.into_iter().find(is_proposal));
    for approval in &plan.approvals {
        // The subject of an approval that was carried over is an earlier plan.
        let is_approval = |record: &AuditView| {
            record.action == "plan.approve" && record.at == approval.at && record.by == approval.by
        };
        records.extend(read_from(request, cluster, approval.at).await?.into_iter().find(is_approval));
    }
    Ok(records)
}

/// Returns records of the cluster that begin at `time` or shortly before.
async fn read_from(request: &PageRequest<'_>, cluster: &str, time: Timestamp) -> Result<Vec<AuditView>> {
    let storage = request.console.app.controller.storage();
    // The records up to the number `low` are older, and those after `high` are not.
    let (mut low, mut high) = (0, storage.last_audit_seq());
    while high - low > WINDOW {
        let middle = low.midpoint(high);
        let next = storage.audit(middle, 1).await.map_err(ApiError::from)?;
        if next.first().is_some_and(|record| record.at < time.0) {
            low = middle;
        } else {
            high = middle;
        }
    }
    // The API reads the records themselves, because it checks the user's permission.
    let path = format!("/v1/audit?cluster={cluster}&after={low}&limit={}", 2 * WINDOW);
    Ok(request.rest.read::<Page<AuditView>>(&path).await?.items)
}
