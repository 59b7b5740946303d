//! The web console's page of one cluster: its problems, load, slot map and plans. `cluster_shards` adds the table of
//! shards.
//!
//! The server fills in the struct from API responses. The template `cluster.html` calls the methods, and uses some of
//! the imports. The query parameter `all` lifts the limits of lists.
//!
//! *Drift* is a difference between the Redis servers and the recorded topology, such as an unreachable node. It can
//! have a *remedy*, which the page offers as a button.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use slotkeeper_core::domain::{
    Address, Instant, LoadFigures, NodeId, Permission, Remedy, RemedyStep, ShardId, ShardState, Slot, Topology,
};
use slotkeeper_core::wire::{FindingView, KeySlotView, LoadHistoryView, NodeView, ShardView, WhoAmI};

use super::cluster_summary::{ClusterSummary, Item, find_urgent_review};
use super::form::{Button, Buttons};
use super::health::ClusterCheck;
use super::load::LoadCharts;
use super::slot_map::{Cell, SlotMap};
use super::text::{Number as _, ToHtml as _, Words as _};
use super::{Form, ShardIndex};
use crate::remedy::{DISCARD_LABEL, GIVE_UP_LABEL, REPAIR_LABEL, hint};

/// The cluster page lists this many problems unless the user asks for all.
const PROBLEMS_SHOWN: usize = 5;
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

    pub(super) fn load_of(&self, shard: &ShardId) -> Option<LoadFigures> {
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
