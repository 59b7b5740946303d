//! The overview and the cluster page.

use std::collections::BTreeMap;
use std::sync::Arc;

use askama::Template;
use slotkeeper_core::domain::{
    DriftKind, Node, NodeId, NodeState, Permission, PlanState, RolloutState, ShardState, Slot, SlotRange, Topology,
    TopologyShard,
};
use slotkeeper_core::wire::{
    ClusterHealthView, ClusterView, DriftItem, KeySlotView, MemberRole, MemberView, NodeView, PlanItem, RolloutAction,
    WhoAmI,
};

use super::form::{Button, Buttons};
use super::slot_map::SlotMap;
use super::text::{Markup, Number, ToHtml, Words};
use super::{Form, Shards, review_path};
use crate::short_ids::ShortIds;

const PLANS_SHOWN: usize = 4;

/// The result of querying a cluster's nodes.
#[derive(Clone)]
pub enum Health {
    /// The driver does not query nodes, or the cluster has none.
    Unmonitored,
    /// The node query has not finished or has failed. The string explains which, for display.
    Unknown(String),
    Checked(Arc<[DriftItem]>),
    /// The results of a cache cluster's health checks.
    Probed(ClusterHealthView),
}

impl Health {
    fn drift(&self) -> &[DriftItem] {
        if let Self::Checked(drift) = self { drift } else { &[] }
    }

    fn problems(&self) -> &[String] {
        if let Self::Probed(health) = self { &health.problems } else { &[] }
    }

    fn state(&self) -> &'static str {
        match self {
            Self::Unmonitored => "not monitored",
            Self::Unknown(_) => "unknown",
            Self::Checked(drift) if drift.is_empty() => "healthy",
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
}

impl ClusterSummary {
    /// Returns the active rollout's state and the URL path of its page.
    fn rollout(&self) -> Option<(&'static str, String)> {
        let path = review_path(&self.cluster.name, self.cluster.active_plan.as_ref()?);
        Some((self.cluster.rollout.as_ref()?.state.as_str(), path + "/rollout"))
    }

    fn item(&self, plan: &PlanItem) -> Item {
        let page = if plan.state == PlanState::Running { "/rollout" } else { "" };
        Item {
            state: plan.rollout_state.map_or(plan.state.as_str(), RolloutState::as_str),
            title: if plan.reason.trim().is_empty() { format!("Plan {}", plan.id) } else { plan.reason.clone() },
            detail: format!(
                "{} · {} · {} · by {}",
                self.cluster.name,
                plan.id,
                plan.slots.counted("slot"),
                plan.author
            ),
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
                if let Some(cause) = cause {
                    items.push(Item { detail: format!("{name} · {cause}"), ..summary.item(plan) });
                } else if let Some(error) = summary.failed_action.as_ref().and_then(|action| action.error.as_ref()) {
                    items.push(Item {
                        state: "action failed",
                        detail: format!("{name} · {error}"),
                        ..summary.item(plan)
                    });
                } else if plan.rollout_state.is_none_or(|state| state == RolloutState::Paused) {
                    items.push(summary.item(plan));
                }
            }
            let (title, detail) = match (&summary.health, summary.health.drift().first()) {
                (Health::Unknown(reason), _) => (format!("The node health of {name} is unknown"), reason.sentence()),
                (_, Some(drift)) => (format!("Topology drift in {name}"), drift.message.sentence()),
                (Health::Probed(health), _) if !health.problems.is_empty() => {
                    (format!("Health checks fail in {name}"), health.problems[0].sentence())
                }
                _ => continue,
            };
            items.push(Item { state: summary.health.state(), title, detail, href: format!("/ui/clusters/{name}") });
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
    pub topology: &'a Topology,
    /// The state and health of each node, which the topology omits.
    pub node_views: BTreeMap<NodeId, NodeView>,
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
}

impl<'a> ClusterPage<'a> {
    const fn can_operate(&self) -> bool {
        self.user.role.may(Permission::Operate)
    }

    fn buttons(&self) -> Buttons {
        let button = Button::new("new-plan", "Add or drain nodes", "primary").require(self.user, Permission::Operate);
        Buttons { buttons: vec![button.page_of(&format!("/ui/clusters/{}", self.summary.cluster.name))] }
    }

    fn plans(&self) -> Vec<Item> {
        let limit = if self.form.text("all").is_some() { usize::MAX } else { PLANS_SHOWN };
        self.summary.plans.iter().take(limit).map(|plan| self.summary.item(plan)).collect()
    }

    fn map(&self) -> SlotMap {
        let cells: Vec<_> = Slot::all().map(|slot| Some((self.topology.table.owner(slot)?, false))).collect();
        SlotMap::new("Slot owners", &cells, &self.shards)
    }

    fn nodes(&self, shard: &'a TopologyShard) -> Vec<(&'a Node, Vec<&'static str>)> {
        let health = &self.summary.health;
        let badges = |node: &Node| {
            let observed = match health.drift().iter().find(|item| item.node.as_ref() == Some(&node.id)) {
                Some(item) if matches!(item.kind, DriftKind::Unreachable | DriftKind::MarkedFailed) => {
                    Some("unreachable")
                }
                Some(_) => Some("drift"),
                None => matches!(health, Health::Checked(_)).then_some("healthy"),
            };
            let view = self.node_views.get(&node.id);
            let probed = view.and_then(|view| view.health.as_ref()).map(|health| health.status.as_str());
            let observed = observed.or(probed);
            match view.map(|view| view.state).filter(|state| *state != NodeState::Active) {
                Some(NodeState::Lost) => probed.into_iter().chain(["lost"]).collect(),
                Some(_) if shard.state == ShardState::Active => observed.into_iter().chain(["draining"]).collect(),
                _ => observed.into_iter().collect(),
            }
        };
        std::iter::once(&shard.primary).chain(&shard.replicas).map(|node| (node, badges(node))).collect()
    }

    fn rows(&self) -> Vec<Row<'a>> {
        let Topology { shards, table, .. } = self.topology;
        let weight = |shard: &TopologyShard| if shard.state == ShardState::Active { shard.weight.get() } else { 0 };
        let total = shards.iter().map(weight).sum::<u32>().max(1);
        let target = |shard: &TopologyShard| (16_384 * weight(shard) + total / 2) / total;
        let counts: BTreeMap<_, _> = table.shards().iter().zip(table.counts()).collect();
        let max = shards.iter().map(target).chain(counts.values().copied()).max().unwrap_or(0);
        let mut sorted: Vec<_> = shards.iter().collect();
        sorted.sort_by_cached_key(|&shard| {
            let is_healthy = self.nodes(shard).iter().flat_map(|(_, badges)| badges).all(|badge| *badge == "healthy");
            let is_settled = shard.state == ShardState::Active && counts.get(&shard.id).is_some_and(|slots| *slots > 0);
            (!self.shards.is_selected(&shard.id), is_healthy, is_settled, self.shards.order(&shard.id))
        });
        let row = |shard: &'a TopologyShard| {
            let slots = counts.get(&shard.id).copied().unwrap_or(0);
            let target = target(shard);
            let bar = self.shards.bar(&shard.id, None, slots, target, max);
            Row { shard, nodes: self.nodes(shard), slots, target, ranges: table.ranges_of(&shard.id), bar }
        };
        sorted.into_iter().take(self.form.row_limit()).map(row).collect()
    }
}
