//! The overview and the cluster page.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use askama::Template;
use slotkeeper_core::domain::{
    Address, CheckLevel, Exposure, FindingCode, Instant, LoadFigures, Node, NodeId, NodeState, Permission, PlanId,
    PlanState, Remedy, RemedyStep, RequestStatus, RolloutState, ShardId, ShardState, Slot, SlotRange, Topology,
    TopologyShard,
};
use slotkeeper_core::wire::{
    ClusterHealthView, ClusterView, DriftView, FindingView, KeySlotView, LoadHistoryView, MemberRole, MemberView,
    NodeView, OutcomeView, PlanItem, RolloutAction, ShardView, Timestamp, WhoAmI,
};

use super::form::{Button, Buttons};
use super::load::{LoadCharts, meter};
use super::slot_map::SlotMap;
use super::text::{Markup, Number, ToHtml, Words};
use super::{Form, Shards, node, review_path};
use crate::format::si;
use crate::remedy::{DISCARD_LABEL, GIVE_UP_LABEL, REPAIR_LABEL, hint};
use crate::short_ids::ShortIds;

/// The cluster page lists this many problems unless the user asks for all.
const PROBLEMS_SHOWN: usize = 5;
const PLANS_SHOWN: usize = 4;

/// The result of querying a cluster's nodes.
#[derive(Clone)]
pub enum Health {
    /// The driver does not query nodes, or the cluster has none.
    Unmonitored,
    /// The node query has not finished or has failed. The string explains which, for display.
    Unknown(String),
    Checked(Arc<DriftView>),
    /// The results of a cache cluster's health checks.
    Probed(ClusterHealthView),
}

impl Health {
    fn drift(&self) -> &[FindingView] {
        if let Self::Checked(view) = self { &view.drift } else { &[] }
    }

    fn warnings(&self) -> &[FindingView] {
        if let Self::Checked(view) = self { &view.warnings } else { &[] }
    }

    fn has_unhealthy_node(&self) -> bool {
        self.drift().iter().any(|item| item.condition.is_some())
    }

    /// Returns the warnings of the primaries that will soon refuse writes.
    fn list_nearly_full(&self) -> impl Iterator<Item = &FindingView> {
        self.warnings().iter().filter(|warning| warning.code == FindingCode::Memory)
    }

    /// Describes the most urgent problem, if there is one.
    pub(super) fn first_problem(&self) -> Option<&str> {
        let drift = self.drift().first().map(|item| &item.message);
        drift.or(self.problems().first()).map(String::as_str)
    }

    fn problems(&self) -> &[String] {
        if let Self::Probed(health) = self { &health.problems } else { &[] }
    }

    pub(super) fn state(&self) -> &'static str {
        match self {
            Self::Unmonitored => "not monitored",
            Self::Unknown(_) => "unknown",
            Self::Checked(view) if view.drift.is_empty() && self.list_nearly_full().next().is_some() => "at risk",
            Self::Checked(view) if view.drift.is_empty() => "healthy",
            Self::Checked(_) if self.has_unhealthy_node() => "unhealthy",
            Self::Checked(_) => "drift",
            Self::Probed(health) => health.status.as_str(),
        }
    }
}

pub struct ClusterSummary {
    pub cluster: ClusterView,
    /// The cluster's plans, newest first.
    pub plans: Vec<PlanItem>,
    pub health: Health,
    /// The first failed action of the active rollout. The rollout's state does not show the failure at first, because
    /// it stays `running` until the other actions are done.
    pub failed_action: Option<RolloutAction>,
}

/// An entry in a list of plans or problems.
struct Item {
    state: &'static str,
    title: String,
    detail: String,
    href: String,
    created_at: Option<Timestamp>,
}

impl ClusterSummary {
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
        let queue = &self.cluster.queue;
        shown.sort_by_key(|plan| queue.iter().position(|id| *id == plan.id).unwrap_or(queue.len()));
        shown
    }

    /// Returns the state of the nodes' health. A lasting problem, such as a missing replica, need not show there.
    fn state(&self) -> &'static str {
        let state = self.health.state();
        let has_risk = self.cluster.problems.iter().any(|problem| problem.level == CheckLevel::Warn);
        if has_risk && state == "healthy" { "at risk" } else { state }
    }

    /// Returns the active rollout's state and the URL path of its page.
    fn rollout(&self) -> Option<(&'static str, String)> {
        let path = review_path(&self.cluster.name, self.cluster.active_plan.as_ref()?);
        Some((self.cluster.rollout.as_ref()?.state.as_str(), path + "/rollout"))
    }

    fn item(&self, plan: &PlanItem) -> Item {
        let page = if plan.state == PlanState::Running { "/rollout" } else { "" };
        let state = match plan.rollout_state {
            Some(RolloutState::Running) if plan.waiting_for.is_some() => "waiting",
            Some(state) => state.as_str(),
            None => plan.state.as_str(),
        };
        let urgency = if plan.urgent && !plan.state.is_final() { "Urgent · " } else { "" };
        let wait = plan.waiting_for.as_ref().map(|wait| format!("Waits for {} · ", wait.message)).unwrap_or_default();
        Item {
            state,
            title: plan.title.clone(),
            detail: format!(
                "{urgency}{wait}{}{}{} · {} · {} · by {}",
                plan.reason.trim(),
                if plan.reason.trim().is_empty() { "" } else { " · " },
                self.cluster.name,
                plan.id,
                plan.slots.counted("slot"),
                plan.author
            ),
            created_at: Some(plan.created_at),
            href: review_path(&self.cluster.name, &plan.id) + page,
        }
    }
}

#[derive(Template)]
#[template(path = "overview.html")]
pub struct Overview {
    pub clusters: Vec<ClusterSummary>,
    pub members: Vec<MemberView>,
}

impl Overview {
    /// Lists the plans and problems that need a user's attention, most urgent first.
    fn attention(&self) -> Vec<Item> {
        let mut items = Vec::new();
        for summary in &self.clusters {
            let name = &summary.cluster.name;
            let cause = summary.cluster.rollout.as_ref().and_then(|rollout| rollout.cause.as_ref());
            for plan in summary.plans.iter().filter(|plan| !plan.state.is_final()) {
                if plan.rollout_state.is_none() {
                    items.push(summary.item(plan));
                } else if let Some(cause) = cause {
                    items.push(Item { detail: format!("{name} · {cause}"), ..summary.item(plan) });
                } else if let Some(error) = summary.failed_action.as_ref().and_then(|action| action.error.as_ref()) {
                    items.push(Item {
                        state: "action failed",
                        detail: format!("{name} · {error}"),
                        ..summary.item(plan)
                    });
                } else if matches!(plan.rollout_state, Some(RolloutState::Pausing | RolloutState::Paused)) {
                    items.push(summary.item(plan));
                }
            }
            items.extend(summary.cluster.maintenance.iter().map(|maintenance| Item {
                state: maintenance.state.as_str(),
                title: format!("Maintenance of {}", maintenance.title()),
                detail: format!("{name} · by {}", maintenance.by),
                href: format!("/ui/clusters/{name}/maintenance"),
                created_at: Some(maintenance.began_at),
            }));
            let (title, detail) = match (&summary.health, summary.health.drift().first()) {
                (Health::Unknown(reason), _) => (format!("The node health of {name} is unknown"), reason.sentence()),
                (health, Some(drift)) if health.has_unhealthy_node() => {
                    (format!("Unhealthy nodes in {name}"), drift.message.sentence())
                }
                (_, Some(drift)) => (format!("Topology drift in {name}"), drift.message.sentence()),
                (Health::Probed(health), _) if !health.problems.is_empty() => {
                    (format!("Health checks fail in {name}"), health.problems[0].sentence())
                }
                _ => match summary.health.list_nearly_full().chain(&summary.cluster.problems).next() {
                    Some(risk) => (format!("Cluster {name} is at risk"), risk.message.sentence()),
                    None => continue,
                },
            };
            let href = format!("/ui/clusters/{name}");
            items.push(Item { state: summary.state(), title, detail, href, created_at: None });
        }
        for item in &mut items {
            let detail = ShortIds::within([item.detail.as_str()]).shorten(&item.detail);
            item.detail = detail;
        }
        items.sort_by_key(|item| !matches!(item.state, "blocked" | "action failed" | "drift" | "unhealthy"));
        items
    }
}

#[derive(Template)]
#[template(path = "cluster.html")]
pub struct ClusterPage<'a> {
    pub summary: ClusterSummary,
    /// The outcome of each listed plan whose rollout has succeeded.
    pub outcomes: BTreeMap<PlanId, OutcomeView>,
    pub topology: &'a Topology,
    /// The state and health of each node, which the topology omits.
    pub node_views: BTreeMap<NodeId, NodeView>,
    pub shard_views: BTreeMap<ShardId, ShardView>,
    pub history: LoadHistoryView,
    pub now: Instant,
    pub shards: Shards<'a>,
    pub lookup: Option<KeySlotView>,
    pub user: &'a WhoAmI,
    pub form: &'a Form,
}

struct Row<'a> {
    shard: &'a TopologyShard,
    /// The shard's nodes, primary first, each with its status labels, such as `healthy` or `draining`.
    nodes: Vec<(&'a Node, Vec<&'static str>)>,
    slots: u32,
    target: u32,
    ranges: Vec<SlotRange>,
    bar: Markup,
    exposure: Option<&'static str>,
    /// The cells for memory, keys, operations and lag, if they are known.
    load: Option<[Markup; 4]>,
    /// A node that has been drained and can be removed.
    removable: Option<&'a Node>,
}

impl<'a> ClusterPage<'a> {
    fn can_operate(&self) -> bool {
        self.user.grants.may(Permission::Operate)
    }

    fn buttons(&self) -> Buttons {
        let button = Button::new("new-plan", "Add or drain nodes", "primary").require(self.user, Permission::Operate);
        let maintenance = self.is_polled().then(|| Button::new("maintenance", "Maintenance", ""));
        let path = format!("/ui/clusters/{}", self.summary.cluster.name);
        Buttons { buttons: maintenance.into_iter().chain([button]).map(|button| button.page_of(&path)).collect() }
    }

    fn plans(&self) -> Vec<Item> {
        let describe = |plan: &PlanItem| {
            let item = self.summary.item(plan);
            let Some(outcome) = self.outcomes.get(&plan.id) else { return item };
            let state = match outcome.status {
                _ if outcome.plan.id != plan.id => "continued",
                RequestStatus::Done => item.state,
                RequestStatus::Failed => "not fulfilled",
                _ => "verifying",
            };
            Item { state, ..item }
        };
        self.summary.list_shown_plans(self.form).into_iter().map(describe).collect()
    }

    fn map(&self) -> SlotMap {
        let cells: Vec<_> = Slot::all().map(|slot| Some((self.topology.table.owner(slot)?, false))).collect();
        SlotMap::new("Slot owners", &cells, &self.shards)
    }

    fn is_polled(&self) -> bool {
        self.shard_views.values().any(|shard| shard.status.is_some())
    }

    fn load_of(&self, shard: &ShardId) -> Option<LoadFigures> {
        self.shard_views.get(shard)?.status?.load
    }

    fn charts(&self) -> LoadCharts {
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
        let buttons = [
            offers(RemedyStep::Repair).then(|| Button::new("repair", REPAIR_LABEL, "")),
            offers(RemedyStep::DiscardStrayKeys).then(|| Button::new("discard-stray-keys", DISCARD_LABEL, "")),
            (!self.lost_nodes().is_empty()).then(|| Button::new("give-up", GIVE_UP_LABEL, "")),
        ];
        let restrict = |button: Button| button.require(self.user, Permission::Operate);
        let buttons: Vec<Button> = buttons.into_iter().flatten().map(restrict).collect();
        (!buttons.is_empty()).then_some(Buttons { buttons })
    }

    fn nodes(&self, shard: &'a TopologyShard) -> Vec<(&'a Node, Vec<&'static str>)> {
        let badges = |node: &Node| {
            let mut badges = self.node_views.get(&node.id).map(node::badges).unwrap_or_default();
            // The row already says that the shard is draining.
            badges.retain(|badge| *badge != "draining" || shard.state == ShardState::Active);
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

    /// Returns the first node of the shard that is drained. A primary can be removed only after its replicas.
    fn removable(&self, shard: &'a TopologyShard, slots: u32) -> Option<&'a Node> {
        let is_drained = |node: &&Node| {
            let is_leaving = self.node_views.get(&node.id).is_some_and(|view| view.state != NodeState::Active);
            if shard.state == ShardState::Draining { slots == 0 } else { is_leaving }
        };
        let primary = (slots == 0 && shard.replicas.is_empty()).then_some(&shard.primary);
        shard.replicas.iter().chain(primary).find(is_drained)
    }

    fn rows(&self) -> Vec<Row<'a>> {
        let Topology { shards, table, .. } = self.topology;
        let weight = |shard: &TopologyShard| if shard.state == ShardState::Active { shard.weight.get() } else { 0 };
        let total = shards.iter().map(weight).sum::<u32>().max(1);
        let target = |shard: &TopologyShard| (16_384 * weight(shard) + total / 2) / total;
        let counts: BTreeMap<_, _> = table.shards().iter().zip(table.counts()).collect();
        let max = shards.iter().map(target).chain(counts.values().copied()).max().unwrap_or(0);
        let loads: Vec<LoadFigures> = shards.iter().filter_map(|shard| self.load_of(&shard.id)).collect();
        let largest = |figure: fn(&LoadFigures) -> u64| loads.iter().map(figure).max().unwrap_or(0);
        let largest_bytes = largest(|load| load.used_bytes);
        let largest_keys = largest(|load| load.keys);
        let largest_ops = largest(|load| load.ops_per_second);
        let largest_lag = largest(|load| load.lag_bytes.unwrap_or(0));
        let share_ppm = |value: u64, largest: u64| u128::from(value) * 1_000_000 / u128::from(largest.max(1));
        let pressure = |load: LoadFigures| {
            share_ppm(load.used_bytes, largest_bytes).max(share_ppm(load.ops_per_second, largest_ops))
        };
        let is_cut = shards.len() > self.form.row_limit();
        let mut sorted: Vec<_> = shards.iter().collect();
        sorted.sort_by_cached_key(|&shard| {
            let is_healthy = self.nodes(shard).iter().flat_map(|(_, badges)| badges).all(|badge| *badge == "healthy");
            let is_settled = shard.state == ShardState::Active && counts.get(&shard.id).is_some_and(|slots| *slots > 0);
            // If not all shards fit, show the largest and the busiest.
            let rank = self.load_of(&shard.id).filter(|_| is_cut).map(pressure);
            (!self.shards.is_selected(&shard.id), is_healthy, is_settled, Reverse(rank), self.shards.order(&shard.id))
        });
        let cells = |load: LoadFigures| {
            let lag = load.lag_bytes.map(|bytes| meter(&bytes.iec(), bytes, None, largest_lag));
            [
                meter(&load.used_bytes.iec(), load.used_bytes, load.max_bytes, largest_bytes),
                meter(&si(load.keys), load.keys, None, largest_keys),
                meter(&si(load.ops_per_second), load.ops_per_second, None, largest_ops),
                lag.unwrap_or_else(|| Markup("–".to_owned())),
            ]
        };
        let row = |shard: &'a TopologyShard| {
            let slots = counts.get(&shard.id).copied().unwrap_or(0);
            let target = target(shard);
            let bar = self.shards.bar(&shard.id, None, slots, target, max);
            Row {
                shard,
                nodes: self.nodes(shard),
                slots,
                target,
                ranges: table.ranges_of(&shard.id),
                bar,
                exposure: self.shard_views.get(&shard.id).and_then(|view| view.exposure).map(Exposure::as_str),
                load: self.load_of(&shard.id).map(cells),
                removable: self.removable(shard, slots),
            }
        };
        sorted.into_iter().take(self.form.row_limit()).map(row).collect()
    }
}
