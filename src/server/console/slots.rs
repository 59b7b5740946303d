//! The console's page for one slot, which the form names by its number or by a key.

use slotkeeper_core::wire::ExplainView;
use slotkeeper_render::html::{RenderedPage, SlotPage};

use super::{PageRequest, Reply, Result, encode};

pub async fn show(request: &mut PageRequest<'_>, cluster: &str) -> Result<Reply> {
    let path = format!("/v1/clusters/{cluster}");
    // The spaces of a key are part of it.
    let query = match request.form.get("key") {
        "" => request.form.text("slot").map(|slot| encode("slot", slot)),
        key => Some(encode("key", key)),
    };
    let mut found = None;
    if let Some(query) = query {
        match request.rest.read::<ExplainView>(&format!("{path}/explain?{query}")).await {
            Ok(explained @ ExplainView { slot: Some(slot), .. }) => {
                found = Some((request.rest.read(&format!("{path}/slots/{slot}")).await?, explained));
            }
            Ok(_) => {}
            Err(problem) if matches!(problem.status, 400 | 422) => request.form.error = Some(problem),
            Err(problem) => return Err(problem),
        }
    }
    // The page is not live, because each update would search the audit log.
    let page = SlotPage { cluster, form: &request.form, found };
    Ok(Reply::Page(RenderedPage::new("Slot", &page).under(&[cluster])))
}
