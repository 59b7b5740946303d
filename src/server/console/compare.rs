//! The page that compares key placement methods, such as a hash ring and `hash mod n`.

use std::sync::Arc;

use axum::http::Method;
use serde_json::json;
use slotkeeper_core::domain::Comparison;
use slotkeeper_core::wire::ComparisonView;
use slotkeeper_hashing::{CHART_STYLE, chart};
use slotkeeper_render::html::{Compare, Page};

use super::{PageRequest, Reply, Result};
use crate::server::error::ApiError;

const DEFAULTS: [(&str, &str); 3] = [("count", "10"), ("to", "11"), ("sample", "10000")];

pub async fn show(request: &mut PageRequest<'_>) -> Reply {
    request.form.values.extend(DEFAULTS.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let result = compare(request).await;
    let result = request.keep_error(result);
    Reply::Page(Page::new("Compare", &Compare { form: &request.form, result }))
}

async fn compare(request: &PageRequest<'_>) -> Result<(ComparisonView, String)> {
    let mut body = json!({});
    for (name, _) in DEFAULTS {
        body[name] = request.parse::<u32>(name, "a positive integer")?.into();
    }
    let response = request.rest.send(Method::POST, "/v1/comparisons", Some(body)).await?;
    let comparison = response.extensions().get::<Arc<Comparison>>();
    let comparison: &Comparison = comparison.ok_or_else(|| ApiError::internal("the response has no comparison"))?;
    // Remove the chart's inline styles, which the Content Security Policy forbids. The console's stylesheet has the
    // same rules.
    Ok((comparison.into(), chart(comparison).replace(&format!("<style>{CHART_STYLE}</style>"), "")))
}
