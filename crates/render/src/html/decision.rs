//! The part of a plan's page that lets the user act on it: a sentence on what happens next, and the buttons.
//! `review_decision.html` calls the methods.

use slotkeeper_core::domain::{Closure, Ineligibility, Permission, PlanState, WaitKind};
use slotkeeper_core::wire::WhoAmI;

use super::form::{Button, Buttons};
use super::{Review, Reviewer, review_path};

impl Review<'_> {
    /// Tells the reader what happens next.
    pub(super) const fn guidance(&self) -> &'static str {
        match self.plan.state {
            _ if !self.plan.freshness.fresh => "The plan cannot start until it is refreshed.",
            PlanState::Proposed if self.plan.starts_on_approval && self.shards.is_plain() => {
                "The slot table changes as soon as this plan is approved."
            }
            PlanState::Proposed if self.plan.starts_on_approval && self.plan.urgent => {
                "The rollout starts as soon as this plan is approved. It goes before other rollouts and time windows."
            }
            PlanState::Proposed if self.plan.starts_on_approval => {
                "The rollout starts as soon as this plan is approved and no other rollout runs."
            }
            PlanState::Approved if self.plan.starts_on_approval => {
                "The plan is approved and waits in the queue. The rollout starts automatically."
            }
            PlanState::Proposed => "Nothing changes until the plan is approved and an operator starts it.",
            PlanState::Approved => "The plan is approved. An operator can start the rollout.",
            state if state.is_rolling_out() => "The rollout has started.",
            PlanState::Closed(Closure::Superseded) => "A newer plan has replaced this one.",
            PlanState::Aborted => "The rollout was aborted. A new plan can continue its changes.",
            _ if self.plan.started_at.is_some() && self.shards.is_plain() => "The plan has run.",
            PlanState::Done if self.plan.started_at.is_none() => {
                "The cluster became as requested in another way, so this plan never ran."
            }
            _ if self.plan.started_at.is_some() => "The rollout has ended.",
            _ => "The plan has ended before any slot moved.",
        }
    }

    /// Completes the sentence "It waits for", unless other parts of the page say the same.
    pub(super) fn wait(&self) -> Option<String> {
        let plan = self.plan;
        let wait = plan.waiting_for.as_ref()?;
        let is_shown =
            wait.code == WaitKind::Start || !plan.freshness.fresh || (self.is_open() && plan.has_failed_checks());
        (!is_shown).then(|| self.shards.reword(&wait.message))
    }

    /// Says how a stale plan gets its refresh.
    pub(super) fn refresh_advice(&self) -> &'static str {
        if self.plan.starts_on_approval {
            "The controller refreshes it by itself, at the latest when it is next."
        } else if self.reviewer().is_some_and(|reviewer| reviewer.user.grants.may(Permission::Operate)) {
            "Refreshing the plan shows what differs."
        } else {
            "Ask its author or another operator to refresh it."
        }
    }

    /// Returns whether the form has the field for a comment. It stays while it has text, whatever becomes of the plan.
    pub(super) fn takes_comment(&self) -> bool {
        self.reviewer().is_some_and(|Reviewer { user, form, .. }| {
            (self.is_open() && user.grants.may(Permission::Review)) || form.text("reason").is_some()
        })
    }

    pub(super) fn buttons(&self) -> Buttons {
        let mut buttons = Vec::new();
        let Some(Reviewer { user, cluster, .. }) = self.reviewer() else { return Buttons { buttons } };
        let path = review_path(&cluster.name, &self.plan.id);
        let operate = |op, label| Button::new(op, label, "primary").require(user, Permission::Operate);
        match self.plan.state {
            PlanState::Proposed => buttons.push(self.approve_button(user)),
            PlanState::Approved if !self.plan.starts_on_approval => {
                buttons.push(self.require_startable(operate("start", "Start rollout").page_of(&path).forward_input()));
            }
            PlanState::Aborted => buttons.push(operate("continue", "Propose the rest")),
            _ => {}
        }
        if self.is_open() {
            if !self.plan.freshness.fresh || self.plan.has_failed_checks() {
                buttons.push(operate("refresh", "Refresh plan"));
            }
            // These buttons open a confirmation page, and pass on the reason that the user has typed.
            let close = |op, label, style| Button::new(op, label, style).page_of(&path).forward_input();
            buttons.push(close("reject", "Reject", "danger").require(user, Permission::Review));
            if user.grants.may(Permission::Operate) {
                buttons.push(close("withdraw", "Withdraw", ""));
            }
        } else if self.plan.started_at.is_some() && !self.shards.is_plain() {
            buttons.push(Button::new("rollout", "View rollout", "").page_of(&path));
        }
        Buttons { buttons }
    }

    pub(super) fn can_approve(&self) -> bool {
        self.plan.state == PlanState::Proposed
            && self.reviewer().is_some_and(|reviewer| self.approve_button(reviewer.user).is_enabled())
    }

    /// Returns the Approve button, disabled with the reason if `user` cannot approve the plan.
    fn approve_button(&self, user: &WhoAmI) -> Button {
        let plan = self.plan;
        let button =
            self.require_startable(Button::new("approve", "Approve", "primary")).require(user, Permission::Review);
        let earlier = plan.approvals.iter().map(|approval| &approval.by);
        // The plan's rules say whether tokens and its author may approve it. No reviewer may approve it twice.
        let Err(ineligibility) = plan.approval_rules().check(&user.principal, earlier) else { return button };
        let reason = match ineligibility {
            Ineligibility::Token => "A token cannot approve this plan. Sign in with the identity provider.",
            Ineligibility::Author if user.principal.is(&plan.author) => {
                "You are an author of this plan, so another user must approve it."
            }
            Ineligibility::Author => "A token counts as the person who created it, so you count as the author.",
            Ineligibility::Repeated(other) if user.principal.is(other) => "You have already approved.",
            Ineligibility::Repeated(_) => "A token counts as the person who created it, so you have already approved.",
        };
        button.disable_if(true, reason)
    }

    /// Disables `button` if the controller would refuse to start the plan.
    fn require_startable(&self, button: Button) -> Button {
        button
            .disable_if(!self.plan.freshness.fresh, "The plan is stale and must be refreshed.")
            .disable_if(self.plan.has_failed_checks(), "A check failed. Fix the cause, then refresh the plan.")
    }
}
