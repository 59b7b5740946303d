//! The web console's page of one cluster: its problems, load, slot map, plans and table of shards. The overview page
//! shares its summary of the cluster.
//!
//! The server fills in the struct from API responses. The template `cluster.html` calls the methods, and uses some of
//! the imports. The query parameter `all` lifts the limits of lists. The page offers the remedy of drift as a button.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use slotkeeper_core::domain::{
    Address, CheckLevel, Exposure, Instant, LoadFigures, Node, NodeId, NodeState, Permission, PlanState, Remedy,
    RemedyStep, ShardId, ShardState, Slot, SlotRange, Topology, TopologyShard, WaitKind,
};
use slotkeeper_core::wire::{
    ClusterView, FindingView, KeySlotView, LoadHistoryView, NodeView, PlanItem, RolloutAction, ShardView, Timestamp,
    WhoAmI,
};

use super::form::{Button, Buttons};
use super::health::ClusterCheck;
use super::load::{LoadCharts, meter};
use super::slot_map::{Cell, SlotMap};
use super::text::{Markup, Number as _, ToHtml as _, Words as _};
use super::{Form, ShardIndex, node, review_path};
use crate::format::si;
use crate::remedy::{DISCARD_LABEL, GIVE_UP_LABEL, REPAIR_LABEL, hint};

/// The cluster page lists this many problems unless the user asks for all.
const PROBLEMS_SHOWN: usize = 5;

/// The top of the page has this many of the plans that need a person. The list of plans has all of them.
const NEEDS_SHOWN: usize = 3;

/// The cluster page lists this many plans unless the user asks for all.
const PLANS_SHOWN: usize = 4;

#[derive(Template)]
#[template(path = "cluster.html")]
pub struct ClusterPage<'a> {
    pub summary: ClusterSummary,
    pub topology: &'a Topology,
    /// The state and health of each node, which the topology omits.
    pub node_views: BTreeMap<NodeId, NodeView>,
    pub shard_views: BTreeMap<ShardId, ShardView>,
    pub history: LoadHistoryView,
    pub now: Instant,
    pub shards: ShardIndex<'a>,
    /// The result of the form that finds a key's slot.
    pub lookup: Option<KeySlotView>,
    pub user: &'a WhoAmI,
    pub form: &'a Form,
}

impl ClusterPage<'_> {
    fn buttons(&self) -> Buttons {
        let style = if self.needs().is_empty() { "primary" } else { "" };
        let button = Button::new("new-plan", "Add or drain nodes", style).require(self.user, Permission::Operate);
        let path = format!("/ui/clusters/{}", self.summary.cluster.name);
        let mut buttons = Vec::new();
        if self.is_polled() {
            buttons.push(Button::new("maintenance", "Maintenance", "").page_of(&path));
        }
        buttons.push(button.page_of(&path));
        Buttons { buttons }
    }

    /// Returns the entries for the top of the page.
    fn needs(&self) -> Vec<Item> {
        let mut items = self.summary.list_plans_needing_person();
        items.truncate(NEEDS_SHOWN);
        items
    }

    fn has_urgent_review(&self) -> bool {
        find_urgent_review(&self.summary.plans).is_some()
    }

    /// Returns whether the table of shards has links that propose changes.
    fn offers_changes(&self) -> bool {
        self.user.grants.may(Permission::Operate) && !self.has_urgent_review()
    }

    /// Returns the remedy to show for a finding. A remedy that proposes a plan would compete with an urgent review.
    fn remedy_of(&self, finding: &FindingView) -> Option<Remedy> {
        let remedy = finding.remedy()?;
        let is_plan = |step: &RemedyStep| {
            matches!(step, RemedyStep::Repair | RemedyStep::DiscardStrayKeys | RemedyStep::GiveUp { .. })
        };
        if self.has_urgent_review() && remedy.steps().iter().any(is_plan) { None } else { Some(remedy) }
    }

    /// Returns the entries of the plan list.
    fn plans(&self) -> Vec<Item> {
        self.summary.list_shown_plans(self.form).into_iter().map(|plan| self.summary.item(plan)).collect()
    }

    fn map(&self) -> SlotMap {
        let cells: Vec<_> = Slot::all().map(|slot| self.topology.table.owner(slot).map(Cell::bright)).collect();
        SlotMap::new("Slot owners", &cells, &self.shards)
    }

    /// Returns whether the controller polls the nodes for their condition and load.
    fn is_polled(&self) -> bool {
        self.shard_views.values().any(|shard| shard.status.is_some())
    }

    fn load_of(&self, shard: &ShardId) -> Option<LoadFigures> {
        self.shard_views.get(shard)?.status?.load
    }

    fn charts(&self) -> LoadCharts {
        // The total is unknown if the load of any shard with slots is.
        let counted = self.shard_views.values().filter(|shard| shard.slots > 0 || self.load_of(&shard.id).is_some());
        let loads: Option<Vec<LoadFigures>> = counted.map(|shard| self.load_of(&shard.id)).collect();
        LoadCharts::new(loads.and_then(LoadFigures::total), &self.history, self.now)
    }

    fn problems(&self) -> &[FindingView] {
        let all = self.summary.health.drift();
        if self.form.text("all").is_some() { all } else { &all[..all.len().min(PROBLEMS_SHOWN)] }
    }

    fn remedy_steps(&self) -> impl Iterator<Item = RemedyStep> {
        let remedies = self.summary.health.drift().iter().filter_map(|item| item.remedy.as_ref()?.data.as_ref());
        remedies.flat_map(Remedy::steps)
    }

    /// Returns the nodes that the remedies offer to give up.
    fn lost_nodes(&self) -> BTreeSet<Address> {
        let lists = self
            .remedy_steps()
            .filter_map(|step| if let RemedyStep::GiveUp { lost } = step { Some(lost) } else { None });
        lists.flatten().collect()
    }

    /// Returns a button for each remedy that is a plan.
    fn repair_buttons(&self) -> Option<Buttons> {
        let offers = |wanted: RemedyStep| self.remedy_steps().any(|step| step == wanted);
        let mut buttons = Vec::new();
        if offers(RemedyStep::Repair) {
            buttons.push(Button::new("repair", REPAIR_LABEL, ""));
        }
        if offers(RemedyStep::DiscardStrayKeys) {
            buttons.push(Button::new("discard-stray-keys", DISCARD_LABEL, ""));
        }
        if !self.lost_nodes().is_empty() {
            buttons.push(Button::new("give-up", GIVE_UP_LABEL, ""));
        }
        if buttons.is_empty() || self.has_urgent_review() {
            return None;
        }
        let buttons = buttons.into_iter().map(|button| button.require(self.user, Permission::Operate));
        Some(Buttons { buttons: buttons.collect() })
    }
}

/// What both pages need to know about a cluster.
pub struct ClusterSummary {
    pub cluster: ClusterView,
    /// The cluster's plans, newest first.
    pub plans: Vec<PlanItem>,
    pub health: ClusterCheck,
    /// The first failed action of the active rollout. The rollout's state does not show the failure at first, because
    /// it stays `running` until the other actions are done.
    pub failed_action: Option<RolloutAction>,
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

impl Priority {
    fn of(plan: &PlanItem) -> Self {
        if !plan.needs_person {
            if plan.state.is_blocked() { Self::Fault } else { Self::Information }
        } else if plan.urgent && awaits_review(plan) {
            Self::UrgentReview
        } else if plan.state.is_rolling_out() {
            Self::StoppedRollout
        } else {
            Self::WaitingPlan
        }
    }
}

fn awaits_review(plan: &PlanItem) -> bool {
    plan.waiting_for.as_ref().is_some_and(|wait| wait.code == WaitKind::Review)
}

/// Returns the urgent plan that awaits review, if any. A page then leads to that plan, and does not offer to propose
/// another for the same trouble.
pub(super) fn find_urgent_review(plans: &[PlanItem]) -> Option<&PlanItem> {
    plans.iter().find(|plan| plan.urgent && awaits_review(plan))
}

impl ClusterSummary {
    /// Returns the entries of the plans that need a person, most pressing first.
    fn list_plans_needing_person(&self) -> Vec<Item> {
        let mut items: Vec<_> =
            self.plans.iter().filter(|plan| plan.needs_person).map(|plan| self.item(plan)).collect();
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
        let reason = match plan.reason.trim() {
            "" => String::new(),
            reason => format!("{reason} · "),
        };
        let slots = plan.slots.counted("slot");
        Item {
            badge: plan.state.html(),
            priority: Priority::of(plan),
            title: plan.title.clone(),
            detail: format!(
                "{urgency}{wait}{reason}{} · {} · {slots} · by {}",
                self.cluster.name, plan.id, plan.author
            ),
            created_at: Some(plan.created_at),
            href: review_path(&self.cluster.name, &plan.id) + page,
        }
    }

    /// Returns the overview's entry for a plan that needs a person, or whose rollout is in trouble.
    pub(super) fn plan_needing_attention(&self, plan: &PlanItem) -> Option<Item> {
        let name = &self.cluster.name;
        // A rollout's `cause` says why it is stalled.
        if self.cluster.active_plan.as_ref() != Some(&plan.id) {
            return plan.needs_person.then(|| self.item(plan));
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
        let is_fault = matches!(self.state(), "drift" | "unhealthy");
        let priority = if is_fault { Priority::Fault } else { Priority::Information };
        Some(Item { badge: self.state().badge(), priority, title, detail: message.sentence(), href, created_at: None })
    }
}

/// A row of the shard table.
pub(super) struct Row<'a> {
    pub shard: &'a TopologyShard,
    /// The shard's nodes, primary first, each with its status labels, such as `healthy` or `draining`.
    pub nodes: Vec<(&'a Node, Vec<&'static str>)>,
    pub slots: u32,
    /// The number of slots that the shard's weight entitles it to.
    pub target: u32,
    pub ranges: Vec<SlotRange>,
    /// The bar that compares `slots` with `target`.
    pub bar: Markup,
    /// Why one failure could take down the whole shard: it has no replica, or all its nodes are in one zone.
    pub exposure: Option<&'static str>,
    /// The cells for memory, keys, operations and lag, if they are known.
    pub load: Option<[Markup; 4]>,
    /// A node that has been drained and can be removed.
    pub removable: Option<&'a Node>,
}

impl<'a> ClusterPage<'a> {
    /// Returns the rows of the shard table.
    pub(super) fn rows(&self) -> Vec<Row<'a>> {
        let Topology { shards, table, .. } = self.topology;
        let counts: BTreeMap<&ShardId, u32> = table.shards().iter().zip(table.counts()).collect();
        let total_weight = shards.iter().map(active_weight).sum();
        let targets = shards.iter().map(|shard| fair_share(shard, total_weight));
        let longest_bar = targets.chain(counts.values().copied()).max().unwrap_or(0);
        let largest = LargestLoad::of(shards.iter().filter_map(|shard| self.load_of(&shard.id)));

        let mut rows = Vec::new();
        for shard in self.sort_shards(&counts, &largest).into_iter().take(self.form.row_limit()) {
            let slots = counts.get(&shard.id).copied().unwrap_or(0);
            let target = fair_share(shard, total_weight);
            rows.push(Row {
                shard,
                nodes: self.nodes(shard),
                slots,
                target,
                ranges: table.ranges_of(&shard.id),
                bar: self.shards.bar(&shard.id, None, slots, target, longest_bar),
                exposure: self.shard_views.get(&shard.id).and_then(|view| view.exposure).map(Exposure::as_str),
                load: self.load_of(&shard.id).map(|load| largest.draw_cells(load)),
                removable: self.removable(shard, slots),
            });
        }
        rows
    }

    /// Sorts the shards so that a truncated table shows those that matter: the one that the user has selected, then
    /// those with a problem, then those that are draining or empty, then those with the highest load.
    fn sort_shards(&self, counts: &BTreeMap<&ShardId, u32>, largest: &LargestLoad) -> Vec<&'a TopologyShard> {
        let mut shards: Vec<_> = self.topology.shards.iter().collect();
        let is_truncated = shards.len() > self.form.row_limit();
        shards.sort_by_cached_key(|&shard| {
            let is_selected = self.shards.is_selected(&shard.id);
            let has_problem = self.nodes(shard).iter().flat_map(|(_, badges)| badges).any(|badge| *badge != "healthy");
            let is_empty = counts.get(&shard.id).is_none_or(|slots| *slots == 0);
            let is_draining_or_empty = shard.state != ShardState::Active || is_empty;
            // A table that has room for all shards is not ordered by load.
            let load = if is_truncated { self.load_of(&shard.id) } else { None };
            let priority = (is_selected, has_problem, is_draining_or_empty, load.map(|load| largest.share_ppm(load)));
            (Reverse(priority), self.shards.order(&shard.id))
        });
        shards
    }

    /// Returns the nodes of `shard`, primary first, each with its badges.
    fn nodes(&self, shard: &'a TopologyShard) -> Vec<(&'a Node, Vec<&'static str>)> {
        let badges = |node: &Node| {
            let mut badges = self.node_views.get(&node.id).map(node::badges).unwrap_or_default();
            // The row already says that the shard is draining.
            badges.retain(|badge| *badge != "draining" || shard.state == ShardState::Active);
            // Drift that has a condition, such as `unreachable`, is among the node's own badges already.
            let mut items = self.summary.health.drift().iter();
            if items.any(|item| item.condition.is_none() && item.nodes.contains(&node.id)) {
                badges.retain(|badge| *badge != "healthy");
                badges.push("drift");
            }
            if self.summary.health.list_nearly_full().any(|warning| warning.nodes.contains(&node.id)) {
                badges.retain(|badge| *badge != "healthy");
                badges.push("nearly-full");
            }
            badges
        };
        std::iter::once(&shard.primary).chain(&shard.replicas).map(|node| (node, badges(node))).collect()
    }

    /// Returns the first node of the shard that is drained, which means that it is no longer needed.
    ///
    /// The nodes of a draining shard are drained once it owns no slots. In any other shard, those that are marked as
    /// draining or lost are. A primary can be removed only after its slots and its replicas.
    fn removable(&self, shard: &'a TopologyShard, slots: u32) -> Option<&'a Node> {
        let is_drained = |node: &&Node| {
            let is_leaving = self.node_views.get(&node.id).is_some_and(|view| view.state != NodeState::Active);
            if shard.state == ShardState::Draining { slots == 0 } else { is_leaving }
        };
        let primary = (slots == 0 && shard.replicas.is_empty()).then_some(&shard.primary);
        shard.replicas.iter().chain(primary).find(is_drained)
    }
}

/// Returns the shard's weight, or 0 if it is draining and should therefore own no slots.
fn active_weight(shard: &TopologyShard) -> u32 {
    if shard.state == ShardState::Active { shard.weight.get() } else { 0 }
}

/// Returns the shard's share of the 16,384 slots, rounded to the nearest integer.
fn fair_share(shard: &TopologyShard, total_weight: u32) -> u32 {
    let total_weight = total_weight.max(1);
    (16_384 * active_weight(shard) + total_weight / 2) / total_weight
}

/// The largest value of each load figure among the shards. It sets the scale of that figure's bars.
#[derive(Default)]
struct LargestLoad {
    used_bytes: u64,
    keys: u64,
    ops_per_second: u64,
    lag_bytes: u64,
}

impl LargestLoad {
    fn of(loads: impl Iterator<Item = LoadFigures>) -> Self {
        let mut largest = Self::default();
        for load in loads {
            largest.used_bytes = largest.used_bytes.max(load.used_bytes);
            largest.keys = largest.keys.max(load.keys);
            largest.ops_per_second = largest.ops_per_second.max(load.ops_per_second);
            largest.lag_bytes = largest.lag_bytes.max(load.lag_bytes.unwrap_or(0));
        }
        largest
    }

    /// Returns how close `load` comes to the largest or to the busiest shard, whichever is closer, in parts per
    /// million.
    fn share_ppm(&self, load: LoadFigures) -> u128 {
        let ppm = |value: u64, largest: u64| u128::from(value) * 1_000_000 / u128::from(largest.max(1));
        ppm(load.used_bytes, self.used_bytes).max(ppm(load.ops_per_second, self.ops_per_second))
    }

    /// Draws the cells for memory, keys, operations and lag.
    fn draw_cells(&self, load: LoadFigures) -> [Markup; 4] {
        let lag = load.lag_bytes.map(|bytes| meter(&bytes.iec(), bytes, None, self.lag_bytes));
        [
            meter(&load.used_bytes.iec(), load.used_bytes, load.max_bytes, self.used_bytes),
            meter(&si(load.keys), load.keys, None, self.keys),
            meter(&si(load.ops_per_second), load.ops_per_second, None, self.ops_per_second),
            lag.unwrap_or_else(|| Markup("–".to_owned())),
        ]
    }
}
