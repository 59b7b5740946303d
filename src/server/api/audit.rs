//! The handler that lists the audit log, which records who has changed what.
//!
//! Records are numbered in sequence, and a page's cursor is the number of its last record. A scoped token sees only the
//! records of its clusters.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use slotkeeper_core::domain::{ClusterName, ClusterScope};
use slotkeeper_core::wire::{AuditView, Page};
use utoipa::IntoParams;

use crate::server::error::ApiError;
use crate::server::extract::pagination;
use crate::server::extract::query::{Consistency, HasConsistency, Read, number, parse_plain_number};
use crate::server::extract::scope::CallerScope;
use crate::server::{Shared, views};

/// Query parameters for reading the audit log.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    /// Return only the records of this cluster, which may have been deleted.
    #[param(value_type = Option<String>)]
    pub cluster: Option<ClusterName>,
    /// Return records after this sequence number. By default, the list starts at the oldest retained record.
    #[serde(default, deserialize_with = "number")]
    pub after: Option<u64>,
    /// Maximum entries per page. Defaults to 100.
    #[serde(default, deserialize_with = "number")]
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u16>,
    /// The `next` value of the previous page. Cannot be combined with `after`.
    pub cursor: Option<String>,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    pub consistency: Consistency,
}

impl HasConsistency for AuditQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

/// List audit records.
///
/// A token that is restricted to specific clusters receives only the records of those clusters, so it may see gaps in
/// the sequence numbers.
#[utoipa::path(get, path = "/v1/audit", tag = "audit", params(AuditQuery),
    responses((status = 200, description = "Records, oldest first.", body = Page<AuditView>)))]
pub async fn list_audit(
    State(app): State<Shared>,
    CallerScope(scope): CallerScope,
    Read(query): Read<AuditQuery>,
) -> Result<Json<Page<AuditView>>, ApiError> {
    let AuditQuery { cluster, after, limit, cursor, consistency } = query;
    // Asking for a cluster outside the scope gives an empty list, which does not reveal whether that cluster exists.
    let scope = match cluster {
        Some(cluster) if scope.allows(&cluster) => ClusterScope::only([cluster]),
        Some(_) => ClusterScope::only([]),
        None => scope,
    };
    let list = super::ListQuery { limit, cursor, consistency };
    let limit = pagination::limit(&list)?;
    let after = match (pagination::after(&list)?, after) {
        (Some(_), Some(_)) => return Err(ApiError::malformed("cursor cannot be combined with after").field("cursor")),
        (Some(key), None) => parse_plain_number(&key).ok_or_else(pagination::invalid_cursor)?,
        (None, after) => after.unwrap_or(0),
    };
    // Fetch one extra record to detect whether there is another page.
    let mut records = app.controller.storage().audit_in(&scope, after, limit + 1).await?;
    let has_more = records.len() > limit;
    records.truncate(limit);
    let next = if has_more { records.last().map(|record| pagination::cursor(&record.seq.to_string())) } else { None };
    Ok(Json(Page { items: records.into_iter().map(views::audit).collect(), next }))
}
