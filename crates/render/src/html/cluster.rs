//! The web console's page of one cluster: its faults, load, slot map, plans and table of shards.
//!
//! The server fills in the struct from API responses. The template `cluster.html` calls the methods, and uses some of
//! the imports. The query parameter `all` lifts the limits of lists.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use askama::Template;
use slotkeeper_core::domain::{
    Exposure, Instant, LoadFigures, Node, NodeId, NodeState, Permission, ShardId, ShardState, Slot, SlotRange,
    Topology, TopologyShard,
};
use slotkeeper_core::wire::{LoadHistoryView, NodeView, ShardView, WhoAmI};

use super::faults::Faults;
use super::form::{Button, Buttons};
use super::health::ClusterCheck;
use super::load::{LoadCharts, meter};
use super::slot_map::{Cell, SlotMap};
use super::summary::{ClusterSummary, Item};
use super::text::{Markup, Number as _, ToHtml as _, Words as _};
use super::{Form, ShardIndex, node};
use crate::format::si;

/// The top of the page has this many of the plans that need a person. The list of plans has all of them.
const NEEDS_SHOWN: usize = 3;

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

    /// Returns whether the table of shards has links that propose changes. They would compete with a proposed repair.
    fn offers_changes(&self) -> bool {
        self.user.grants.may(Permission::Operate) && self.summary.repairs.is_empty()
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

    fn faults(&self) -> Faults<'_> {
        let findings = self.summary.health.drift().iter().collect();
        Faults::new(&self.summary, findings, &self.shards, self.user, self.form)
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
            if !self.shards.is_plain() && shard.state == ShardState::Draining {
                badges.retain(|badge| *badge != "draining");
            }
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
