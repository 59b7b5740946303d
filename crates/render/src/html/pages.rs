//! The layout that surrounds every page of the web console, and the simple pages that consist mostly of a template.
//!
//! A handler of the server fills in one of the structs, renders it into a [`RenderedPage`], and wraps that in the
//! [`PageLayout`]. Each struct names its template, which reads its fields and calls its methods.

use std::cmp::Reverse;

use askama::Template;
use slotkeeper_core::domain::{Ack, Permission, ShardId};
use slotkeeper_core::wire::{
    AuditView, CauseView, MemberRole, MemberView, PlanDiff, Problem, ShardCount, ShortfallView, Timestamp,
    TokenCreated, TokenView, WhoAmI,
};

use super::form::{Button, Buttons};
use super::text::{Number, ToHtml, Words};
use super::{Form, Review, ShardIndex};
use crate::remedy::hint;
use crate::short_ids::ShortIds;

/// The rendered content of a page.
pub struct RenderedPage {
    title: String,
    body: String,
    /// The label and path of each breadcrumb.
    parents: Vec<(String, String)>,
    live: bool,
}

impl RenderedPage {
    pub fn new(title: &str, body: &impl Template) -> Self {
        Self { title: title.to_owned(), body: body.to_string(), parents: Vec::new(), live: false }
    }

    /// Makes the browser keep the page up to date.
    #[must_use]
    pub fn live(self) -> Self {
        Self { live: true, ..self }
    }

    /// Sets the breadcrumb links, starting with the overview page. `names` is `[]`, `[cluster]` or `[cluster, plan]`.
    #[must_use]
    pub fn under(mut self, names: &[&str]) -> Self {
        let mut path = "/ui".to_owned();
        self.parents.push(("Overview".to_owned(), path.clone()));
        for (collection, name) in ["/clusters/", "/plans/"].into_iter().zip(names) {
            path.extend([collection, name]);
            self.parents.push(((*name).to_owned(), path.clone()));
        }
        self
    }
}

#[derive(Template)]
#[template(path = "layout.html")]
pub struct PageLayout<'a> {
    pub page: RenderedPage,
    pub path: &'a str,
    pub user: Option<&'a WhoAmI>,
    pub form: &'a Form,
    /// Whether the controller is in contact with a Raft leader. Without one, the page may show stale state.
    pub has_leader: bool,
    pub now: Timestamp,
}

impl PageLayout<'_> {
    /// Returns the navigation bar's entries as `(label, URL path, whether the current page belongs to it)`.
    fn sections(&self) -> Vec<(&'static str, &'static str, bool)> {
        let mut sections = vec![("Overview", "/ui"), ("Audit", "/ui/audit")];
        if self.user.is_some_and(|user| user.grants.scope(Permission::Administer).is_all()) {
            sections.push(("Admin", "/ui/admin"));
        }
        // Every path starts with `/ui`, so the last match is the most specific.
        let current = sections.iter().rposition(|(_, path)| self.path.starts_with(path));
        sections.into_iter().enumerate().map(|(index, (label, path))| (label, path, Some(index) == current)).collect()
    }
}

/// The page on which people review a plan, as a self-contained file.
#[derive(Template)]
#[template(path = "export.html")]
pub struct Export<'a> {
    pub review: Review<'a>,
    pub cluster: &'a str,
    pub now: Timestamp,
}

/// The form that requests a change to a cluster, with a preview of the resulting plan.
#[derive(Template)]
#[template(path = "new_plan.html")]
pub struct NewPlan<'a> {
    pub user: &'a WhoAmI,
    pub form: &'a Form,
    /// The warnings about the request.
    pub notes: &'a [String],
    /// The changes that take effect at once, if the request needs no plan because it has no work to do on the servers.
    pub changes: &'a [String],
    /// The reasons why such a request is still not fulfilled.
    pub shortfalls: &'a [ShortfallView],
    /// Whether the user has asked only for a preview, so that `changes` are not saved yet.
    pub dry_run: bool,
    pub preview: Option<Review<'a>>,
    pub no_plan_reason: Option<&'a str>,
}

impl NewPlan<'_> {
    /// Returns whether the user has filled in one of the optional fields, which are otherwise collapsed.
    fn has_options(&self) -> bool {
        ["replica_zone", "replica_of", "drain", "tolerance", "slots_per_second"]
            .iter()
            .any(|name| self.form.text(name).is_some())
            || self.form.text("rebalance").is_some_and(|by| by != "no")
            || matches!(self.form.text("drained"), Some("keep" | "shutdown"))
    }

    fn buttons(&self) -> Buttons {
        // Highlight the next step: first the preview, and then the proposal.
        let (first, second) = if self.preview.is_some() { ("", "primary") } else { ("primary", "") };
        let buttons = [Button::new("preview", "Preview", first), Button::new("propose", "Propose plan", second)];
        Buttons { buttons: buttons.map(|button| button.require(self.user, Permission::Operate)).into() }
    }
}

/// The comparison of two plans.
#[derive(Template)]
#[template(path = "diff.html")]
pub struct Diff<'a> {
    pub diff: PlanDiff,
    /// The display names of the shards, as recorded in the first and in the second plan.
    pub first: ShardIndex<'a>,
    pub second: ShardIndex<'a>,
}

impl Diff<'_> {
    /// Returns the names of the second plan, unless only the first has the shard.
    fn names(&self, shard: &ShardId) -> &ShardIndex<'_> {
        if self.second.contains(shard) { &self.second } else { &self.first }
    }

    /// Abbreviates the Redis IDs and hashes in a field's name or value.
    fn shorten(text: &str) -> String {
        ShortIds::within([text]).shorten(text)
    }

    /// Returns each shard's slot count under the two compared plans, starting with the shard that differs most.
    fn counts(&self) -> Vec<&ShardCount> {
        let mut counts: Vec<_> = self.diff.shards.iter().collect();
        counts.sort_by_cached_key(|count| {
            (
                Reverse(count.first.unwrap_or(0).abs_diff(count.second.unwrap_or(0))),
                self.names(&count.shard).order(&count.shard),
            )
        });
        counts
    }
}

#[derive(Template)]
#[template(path = "audit.html")]
pub struct Audit<'a> {
    pub form: &'a Form,
    pub records: Vec<AuditView>,
    /// The value of the `before` query parameter in the link to older audit records, if there are any.
    pub older: Option<u64>,
}

#[derive(Template)]
#[template(path = "admin.html")]
pub struct Admin<'a> {
    pub form: &'a Form,
    pub members: Vec<MemberView>,
    pub tokens: Vec<TokenView>,
    /// The token that the user has just created, with its secret.
    pub created: Option<TokenCreated>,
}

/// States the effect of an action and asks for confirmation.
#[derive(Template)]
#[template(path = "confirm.html")]
pub struct Confirm<'a> {
    pub form: &'a Form,
    /// The heading and the label of the button.
    pub action: &'a str,
    /// What the action applies to.
    pub subject: String,
    pub effect: &'a str,
    pub destructive: bool,
    /// The risks that the user must accept, such as a loss of keys, each with its label.
    pub acks: Vec<(Ack, &'a str)>,
    /// What blocks or delays the running plan that the action is about.
    pub cause: Option<&'a CauseView>,
    /// The URL path that the Cancel link opens.
    pub back: &'a str,
}

#[derive(Template)]
#[template(path = "sign_in.html")]
pub struct SignIn<'a> {
    pub form: &'a Form,
    /// The host of the identity provider, and the link that begins a sign-in there.
    pub provider: Option<(&'a str, &'a str)>,
    /// The path to which the form posts a token.
    pub action: &'a str,
}

#[derive(Template)]
#[template(path = "error.html")]
pub struct ErrorPage<'a> {
    pub problem: &'a Problem,
}
