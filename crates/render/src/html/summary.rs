//! What the pages of the web console say about a cluster as a whole: its health, and what needs a person, in order.

use slotkeeper_core::domain::{CheckLevel, Closure, Instant, PlanState, Principal, WaitKind};
use slotkeeper_core::wire::{ClusterView, FindingView, PlanItem, PlanView, RolloutAction, Timestamp};

use super::faults::is_remedy_for;
use super::health::ClusterCheck;
use super::text::{Markup, Number as _, Words as _, plan_badge};
use super::{Form, review_path};

/// The cluster page lists this many plans unless the user asks for all.
const PLANS_SHOWN: usize = 4;

/// How long an author is told of a rejection. It covers a weekend.
const REJECTION_SHOWN_MS: u64 = 3 * 24 * 3_600_000;

pub struct ClusterSummary {
    pub cluster: ClusterView,
    /// The cluster's plans, newest first.
    pub plans: Vec<PlanItem>,
    /// The urgent plans that await review, and that would end a fault. See [`Self::is_repair`].
    pub repairs: Vec<PlanView>,
    pub health: ClusterCheck,
    /// The first failed action of the active rollout. The rollout's state does not show the failure at first, because
    /// it stays `running` until the other actions are done.
    pub failed_action: Option<RolloutAction>,
    /// The user who views the page.
    pub viewer: Principal,
    pub now: Instant,
}

/// An entry in a list of plans or problems.
pub(super) struct Item {
    /// The colored label.
    pub badge: Markup,
    pub priority: Priority,
    pub title: String,
    pub detail: String,
    pub href: String,
    pub created_at: Option<Timestamp>,
}

/// The order in which entries ask for attention.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// A node is unhealthy, and no plan is about it yet.
    UnattendedFault,
    /// An approval would restore service or redundancy.
    UrgentReview,
    /// A rollout cannot go on without a person.
    StoppedRollout,
    /// A fault of the cluster, or one that a rollout works around.
    Fault,
    /// Any other plan that needs a person.
    WaitingPlan,
    Information,
}

impl ClusterSummary {
    #[must_use]
    pub fn awaits_urgent_review(plan: &PlanItem) -> bool {
        plan.urgent && plan.waiting_for.as_ref().is_some_and(|wait| wait.code == WaitKind::Review)
    }

    /// Returns whether an urgent plan would end a fault. A switchover, for example, is urgent without one.
    #[must_use]
    pub fn is_repair(plan: &PlanView) -> bool {
        plan.author.is_system() || plan.request.as_ref().is_some_and(|request| request.repair || request.lost)
    }

    /// Returns the proposed plan that carries out the remedy of `finding`.
    pub(super) fn find_repair(&self, finding: &FindingView) -> Option<&PlanView> {
        self.repairs.iter().find(|plan| is_remedy_for(plan, finding))
    }

    fn has_unattended_fault(&self) -> bool {
        if let ClusterCheck::Probed(_) = self.health {
            return self.state() == "unhealthy" && self.repairs.is_empty();
        }
        self.health.drift().iter().any(|finding| finding.condition.is_some() && self.find_repair(finding).is_none())
    }

    fn prioritize(&self, plan: &PlanItem) -> Priority {
        if self.repairs.iter().any(|repair| repair.id == plan.id) {
            Priority::UrgentReview
        } else if !plan.needs_person {
            if plan.state.is_blocked() { Priority::Fault } else { Priority::Information }
        } else if plan.state.is_rolling_out() {
            Priority::StoppedRollout
        } else {
            Priority::WaitingPlan
        }
    }

    /// Returns whether `plan` needs a person, or the viewer has yet to react to its rejection.
    fn needs_attention(&self, plan: &PlanItem) -> bool {
        let (PlanState::Closed(Closure::Rejected), Some(ended)) = (plan.state, &plan.ended) else {
            return plan.needs_person;
        };
        let is_own = |plan: &PlanItem| plan.author.is(&self.viewer);
        let is_news = !ended.by.is(&self.viewer) && self.now.since_ms(ended.at.0) < REJECTION_SHOWN_MS;
        is_own(plan) && is_news && !self.plans.iter().any(|later| is_own(later) && later.created_at > ended.at)
    }

    /// Returns the entries of the plans that need a person, most pressing first.
    pub(super) fn list_plans_needing_person(&self) -> Vec<Item> {
        let mut items: Vec<_> =
            self.plans.iter().filter(|plan| self.needs_attention(plan)).map(|plan| self.item(plan)).collect();
        items.sort_by_key(|item| (item.priority, item.created_at));
        items
    }

    /// Returns the plans that the cluster page lists: all that have not ended, in the order in which they would run,
    /// and then the newest ones.
    #[must_use]
    pub fn list_shown_plans(&self, form: &Form) -> Vec<&PlanItem> {
        let limit = if form.text("all").is_some() { usize::MAX } else { PLANS_SHOWN };
        let mut shown = Vec::new();
        for (index, plan) in self.plans.iter().enumerate() {
            if index < limit || !plan.state.is_final() {
                shown.push(plan);
            }
        }
        // The queue has the plans that have not ended. The sort is stable, so the others stay newest first.
        let queue = &self.cluster.queue;
        shown.sort_by_key(|plan| queue.iter().position(|id| *id == plan.id).unwrap_or(queue.len()));
        shown
    }

    /// Returns the text of the cluster's badge. A cluster with healthy nodes can still be at risk, for example if a
    /// replica is missing.
    pub(super) fn state(&self) -> &'static str {
        let state = self.health.state();
        let has_risk = self.cluster.problems.iter().any(|problem| problem.level == CheckLevel::Warn);
        if has_risk && state == "healthy" { "at risk" } else { state }
    }

    /// Returns the active rollout's state and the URL path of its page.
    pub(super) fn rollout(&self) -> Option<(PlanState, String)> {
        let path = review_path(&self.cluster.name, self.cluster.active_plan.as_ref()?);
        Some((self.cluster.rollout.as_ref()?.state, path + "/rollout"))
    }

    /// Returns the list entry for `plan`. A running plan links to its rollout page, and any other to its review page.
    pub(super) fn item(&self, plan: &PlanItem) -> Item {
        let page = if plan.state.is_rolling_out() { "/rollout" } else { "" };
        let urgency = if plan.urgent && !plan.state.is_final() { "Urgent · " } else { "" };
        let wait = plan.waiting_for.as_ref().map(|wait| format!("Waits for {} · ", wait.message)).unwrap_or_default();
        let reason = match (plan.state, &plan.ended) {
            (PlanState::Closed(Closure::Rejected), Some(ended)) => {
                let reason = ended.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
                format!("Rejected by {}{reason} · ", ended.by)
            }
            _ if plan.reason.trim().is_empty() => String::new(),
            _ => format!("{} · ", plan.reason.trim()),
        };
        let slots = match plan.slots + plan.summary.assigned {
            0 => String::new(),
            _ if plan.state == PlanState::Done && plan.started_at.is_none() => String::new(),
            slots => format!("{} · ", slots.counted("slot")),
        };
        Item {
            badge: plan_badge(plan.state, plan.started_at),
            priority: self.prioritize(plan),
            title: plan.title.clone(),
            detail: format!("{urgency}{wait}{reason}{} · {} · {slots}by {}", self.cluster.name, plan.id, plan.author),
            created_at: Some(plan.created_at),
            href: review_path(&self.cluster.name, &plan.id) + page,
        }
    }

    /// Returns the overview's entry for a plan that needs a person, or whose rollout is in trouble.
    pub(super) fn plan_needing_attention(&self, plan: &PlanItem) -> Option<Item> {
        let name = &self.cluster.name;
        // A rollout's `cause` says why it is stalled.
        if self.cluster.active_plan.as_ref() != Some(&plan.id) {
            return self.needs_attention(plan).then(|| self.item(plan));
        }
        let item = self.item(plan);
        if let Some(cause) = self.cluster.rollout.as_ref().and_then(|rollout| rollout.cause.as_ref()) {
            return Some(Item { detail: format!("{name} · {cause}"), ..item });
        }
        if let Some(error) = self.failed_action.as_ref().and_then(|action| action.error.as_ref()) {
            let detail = format!("{name} · An action has failed: {error}");
            return Some(Item { priority: item.priority.min(Priority::Fault), detail, ..item });
        }
        plan.needs_person.then_some(item)
    }

    /// Returns the overview's entry for the cluster's most urgent problem, if it has one.
    pub(super) fn most_urgent_problem(&self) -> Option<Item> {
        let name = &self.cluster.name;
        let (title, message) = if let ClusterCheck::Unknown(reason) = &self.health {
            (format!("The node health of {name} is unknown"), reason)
        } else if let Some(drift) = self.health.drift().first() {
            let kind = if self.health.has_unhealthy_node() { "Unhealthy nodes" } else { "Topology drift" };
            (format!("{kind} in {name}"), &drift.message)
        } else if let Some(problem) = self.health.problems().first() {
            (format!("Health checks fail in {name}"), problem)
        } else {
            let risk = self.health.list_nearly_full().chain(&self.cluster.problems).next()?;
            (format!("Cluster {name} is at risk"), &risk.message)
        };
        let href = format!("/ui/clusters/{name}");
        let priority = match self.state() {
            _ if self.has_unattended_fault() => Priority::UnattendedFault,
            "drift" | "unhealthy" => Priority::Fault,
            _ => Priority::Information,
        };
        Some(Item { badge: self.state().badge(), priority, title, detail: message.sentence(), href, created_at: None })
    }
}
