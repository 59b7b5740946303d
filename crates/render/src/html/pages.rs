//! The simple pages of the web console, which consist mostly of a template.
//!
//! A handler of the server fills in one of the structs. Its template reads its fields and calls its methods.

use std::cmp::Reverse;

use askama::Template;
use slotkeeper_core::domain::{Ack, Permission, ShardId, is_generated_id};
use slotkeeper_core::wire::{
    AuditView, CauseView, FailureView, MemberRole, MemberView, PlanDiff, Problem, ShardCount, Timestamp, TokenCreated,
    TokenView, WhoAmI,
};

use super::form::{Button, Buttons, describe_denial};
use super::text::{Number, ToHtml, Words};
use super::{Form, Review, ShardIndex};
use crate::remedy::hint;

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
    /// Whether the cluster is a plain table, which has no replicas and moves no data.
    pub is_plain: bool,
    pub user: &'a WhoAmI,
    pub form: &'a Form,
    /// The warnings about the request.
    pub notes: &'a [String],
    /// The changes that take effect at once, if the request needs no plan because it has no work to do on the servers.
    pub changes: &'a [String],
    /// The reasons why such a request is still not fulfilled.
    pub failures: &'a [FailureView],
    /// Whether the user has asked only for a preview, so that `changes` are not saved yet.
    pub dry_run: bool,
    pub preview: Option<Review<'a>>,
    pub no_plan_reason: Option<&'a str>,
}

impl NewPlan<'_> {
    /// Returns whether the user has filled in one of the optional fields, which are otherwise collapsed.
    fn has_options(&self) -> bool {
        let text_fields = ["replica_zone", "replica_of", "drain", "tolerance", "slots_per_second"];
        let has_text = text_fields.iter().any(|name| self.form.text(name).is_some());
        let asks_for_rebalance = self.form.text("rebalance").is_some_and(|by| by != "no");
        let has_choice_for_drained = matches!(self.form.text("drained"), Some("keep" | "shutdown"));
        has_text || asks_for_rebalance || has_choice_for_drained
    }

    fn buttons(&self) -> Buttons {
        // Highlight the next step: first the preview, and then the proposal.
        let (preview_style, propose_style) = if self.preview.is_some() { ("", "primary") } else { ("primary", "") };
        let buttons =
            [Button::new("preview", "Preview", preview_style), Button::new("propose", "Propose plan", propose_style)];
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

    /// Names the nodes in a field's name or value by their addresses.
    fn reword(&self, text: &str) -> String {
        // The nodes of a shard are listed as "ID at ADDRESS".
        let items = text.split(", ").map(|item| match item.split_once(" at ") {
            Some((id, address)) if is_generated_id(id) => address,
            _ => item,
        });
        self.second.reword(&self.first.replace_ids(&items.collect::<Vec<_>>().join(", ")))
    }

    /// Returns each shard's slot count under the two compared plans, starting with the shard that differs most.
    fn counts(&self) -> Vec<&ShardCount> {
        let mut counts: Vec<_> = self.diff.shards.iter().collect();
        counts.sort_by_cached_key(|count| {
            let difference = count.first.unwrap_or(0).abs_diff(count.second.unwrap_or(0));
            (Reverse(difference), self.names(&count.shard).order(&count.shard))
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
    /// Whether the user has signed in, and must therefore enter a token to create one. A development controller needs
    /// neither.
    pub has_session: bool,
    /// The idempotency key of the form, so that a browser that sends it again creates no second token.
    pub key: String,
}

/// States the effect of an action and asks for confirmation.
#[derive(Template)]
#[template(path = "confirm.html")]
pub struct Confirm<'a> {
    pub user: &'a WhoAmI,
    /// What the action needs. Without it, the page has no form.
    pub permission: Permission,
    /// The plan that the action is about, if it has not started.
    pub review: Option<&'a Review<'a>>,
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

impl Confirm<'_> {
    fn denial(&self) -> Option<String> {
        describe_denial(self.user, self.permission)
    }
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
