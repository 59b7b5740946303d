//! The history of a plan: who has proposed, approved and ended it, each with their comment. `history.html` renders it.

use askama::Template;
use askama::filters::HtmlSafe;
use slotkeeper_core::domain::{Closure, PlanState, Principal};
use slotkeeper_core::wire::Timestamp;

use super::Review;
use super::text::ToHtml as _;

#[derive(Template)]
#[template(path = "history.html")]
pub(super) struct History<'a> {
    entries: Vec<Entry<'a>>,
}

impl HtmlSafe for History<'_> {}

pub(super) struct Entry<'a> {
    pub by: &'a Principal,
    /// What they have done, as the rest of the sentence.
    pub deed: String,
    pub at: Timestamp,
    pub comment: Option<&'a str>,
    /// Whether it is the approval of an earlier plan.
    pub is_carried: bool,
}

impl<'a> Review<'a> {
    pub(super) fn history(&self) -> History<'a> {
        History { entries: std::iter::once(self.proposal()).chain(self.approvals()).chain(self.ending()).collect() }
    }

    /// Returns the approvals that have a comment. Whoever starts the plan must see them.
    pub(super) fn comments(&self) -> Vec<Entry<'a>> {
        self.approvals().into_iter().filter(|approval| approval.comment.is_some()).collect()
    }

    /// A later plan of a request keeps the author, so only the audit log knows who has asked for it.
    fn proposal(&self) -> Entry<'a> {
        let plan = self.plan;
        let records = self.reviewer().map(|reviewer| reviewer.records).unwrap_or_default();
        let record = records.iter().find(|record| record.action == "plan.propose");
        let author = &plan.author;
        let (by, deed) = match (record, &plan.supersedes) {
            (Some(record), Some(old)) if !record.by.is(author) => {
                (&record.by, format!("refreshed plan {old} of {author}"))
            }
            (Some(record), None) if !record.by.is(author) => (&record.by, format!("continued the request of {author}")),
            (Some(_), Some(old)) => (author, format!("proposed the plan in place of {old}")),
            (None, Some(old)) => (author, format!("is the author of this plan, which replaces {old}")),
            (_, None) => (author, "proposed the plan".to_owned()),
        };
        // The page begins with the author's reason.
        let comment = record.and_then(|record| record.reason.as_deref()).filter(|reason| *reason != plan.reason);
        Entry { by, deed, at: plan.created_at, comment, is_carried: false }
    }

    fn approvals(&self) -> Vec<Entry<'a>> {
        let plan = self.plan;
        let records = self.reviewer().map(|reviewer| reviewer.records).unwrap_or_default();
        let mut entries = Vec::new();
        for approval in &plan.approvals {
            let record = records.iter().find(|record| record.action == "plan.approve" && record.by.is(&approval.by));
            entries.push(Entry {
                by: &approval.by,
                deed: "approved".to_owned(),
                at: approval.at,
                comment: record.and_then(|record| record.reason.as_deref()),
                is_carried: approval.digest != plan.digest || approval.at < plan.created_at,
            });
        }
        entries
    }

    pub(super) fn ending(&self) -> Option<Entry<'a>> {
        let ended = self.plan.ended.as_ref()?;
        let deed = match self.plan.state {
            PlanState::Closed(Closure::Rejected) => "rejected the plan",
            PlanState::Closed(Closure::Withdrawn) => "withdrew the plan",
            _ => "ended the plan",
        };
        let comment = ended.reason.as_deref();
        Some(Entry { by: &ended.by, deed: deed.to_owned(), at: ended.at, comment, is_carried: false })
    }
}
