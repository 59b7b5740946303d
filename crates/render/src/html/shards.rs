//! The names and colours of the shards on one page of the web console, so that all its pictures and tables agree.
//!
//! A shard is named by the address of its primary.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{NodeId, ShardId, ShardState, Topology};
use slotkeeper_core::wire::PlanView;
use slotkeeper_core::wire::plan::ActionView;

use super::action_text::{Removals, describe_action};
use super::text::{Markup, Words, escape};
use crate::addresses::Addresses;
use crate::short_ids::ShortIds;

/// The CSS classes of the shard colours.
const PALETTE: [&str; 8] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7"];

/// A CSS class, and its label in the legend.
type LegendEntry<'a> = (&'static str, &'a str);

const PLAN_ROLES: &[LegendEntry<'static>] =
    &[("source", "Source"), ("target", "Target"), ("both", "Source and target"), ("unchanged", "Unchanged")];
const TOPOLOGY_ROLES: &[LegendEntry<'static>] = &[("active", "Active"), ("source", "Draining")];

/// Looks up the name and the CSS class of each shard of a plan or a topology.
#[derive(Default)]
pub struct ShardIndex<'a> {
    addresses: Arc<Addresses>,
    /// The CSS class of each shard, by ID.
    classes: BTreeMap<&'a str, &'static str>,
    colouring: Colouring,
    selection: Selection<'a>,
    removals: Removals<'a>,
}

/// What the colour of a shard shows.
#[derive(Clone, Copy, Default)]
enum Colouring {
    /// Each shard has its own colour from [`PALETTE`].
    #[default]
    ByShard,
    /// There are more shards than colours, so those with the same role share one.
    ByRole(&'static [LegendEntry<'static>]),
}

/// The shard that the user has clicked, which is highlighted everywhere on the page.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Selection<'a> {
    /// The page does not let the user select a shard.
    #[default]
    Unsupported,
    Empty,
    Shard(&'a str),
}

impl<'a> Selection<'a> {
    fn new(selected: Option<&'a str>) -> Self {
        match selected {
            None => Self::Unsupported,
            Some("") => Self::Empty,
            Some(id) => Self::Shard(id),
        }
    }
}

impl<'a> ShardIndex<'a> {
    /// `selected` is the ID of the shard to highlight, or an empty string. `None` turns selection off.
    #[must_use]
    pub fn of_plan(plan: &'a PlanView, selected: Option<&'a str>) -> Self {
        let sources: BTreeSet<_> = plan.moves.iter().filter_map(|entry| entry.from.as_ref()).collect();
        let targets: BTreeSet<_> = plan.moves.iter().map(|entry| &entry.to).collect();
        let mut classes = BTreeMap::new();
        for shard in &plan.shards {
            let role = match (sources.contains(&shard.id), targets.contains(&shard.id)) {
                (true, true) => "both",
                (true, false) => "source",
                (false, true) => "target",
                (false, false) => "unchanged",
            };
            classes.insert(shard.id.as_str(), role);
        }
        let by_role = Self {
            addresses: Arc::new(Addresses::of_plan(plan)),
            classes,
            colouring: Colouring::ByRole(PLAN_ROLES),
            selection: Selection::new(selected),
            removals: Removals::of_plan(plan),
        };
        by_role.colour_by_shard_if_possible()
    }

    /// Like [`Self::of_plan`], for the shards of a cluster.
    #[must_use]
    pub fn of_topology(topology: &'a Topology, selected: Option<&'a str>) -> Self {
        let mut classes = BTreeMap::new();
        for shard in &topology.shards {
            let role = if shard.state == ShardState::Draining { "source" } else { "active" };
            classes.insert(shard.id.as_str(), role);
        }
        let by_role = Self {
            addresses: Arc::new(Addresses::of_topology(topology)),
            classes,
            colouring: Colouring::ByRole(TOPOLOGY_ROLES),
            selection: Selection::new(selected),
            removals: Removals::default(),
        };
        by_role.colour_by_shard_if_possible()
    }

    fn colour_by_shard_if_possible(mut self) -> Self {
        if self.classes.len() <= PALETTE.len() {
            let mut ids: Vec<_> = self.classes.keys().copied().collect();
            // Sort by address, with the shards that have none last.
            ids.sort_by_key(|id| (self.addresses.shard(id).is_none(), self.addresses.shard(id)));
            self.classes = ids.into_iter().zip(PALETTE).collect();
            self.colouring = Colouring::ByShard;
        }
        self
    }

    /// Returns the primary's `host:port`, or the shard ID if the address is unknown.
    pub(super) fn name<'b>(&'b self, id: &'b ShardId) -> &'b str {
        address_or_short_id(self.addresses.shard(id.as_str()), id.as_str())
    }

    /// Returns the node's `host:port`, or its ID if the address is unknown.
    pub(super) fn node_name<'b>(&'b self, id: &'b NodeId) -> &'b str {
        address_or_short_id(self.addresses.node(id.as_str()), id.as_str())
    }

    pub(super) fn contains(&self, id: &ShardId) -> bool {
        self.classes.contains_key(id.as_str())
    }

    /// Returns a sort key that puts `10.0.0.9` before `10.0.0.10`, by padding each number.
    pub(super) fn order(&self, id: &ShardId) -> Vec<u8> {
        let mut key = Vec::new();
        for run in self.name(id).as_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit()) {
            if run[0].is_ascii_digit() {
                // Five digits suffice for a port and for each part of an IPv4 address.
                key.resize(key.len() + 5_usize.saturating_sub(run.len()), b'0');
            }
            key.extend_from_slice(run);
        }
        key
    }

    pub(super) fn is_selected(&self, id: &ShardId) -> bool {
        self.selection == Selection::Shard(id.as_str())
    }

    pub(super) fn class(&self, id: &ShardId) -> &'static str {
        if self.is_selected(id) { "selected" } else { self.classes.get(id.as_str()).copied().unwrap_or("unchanged") }
    }

    /// Renders the shard's colour and name, as a link that toggles its selection if the page supports that.
    pub(super) fn chip(&self, id: &ShardId) -> Markup {
        let class = self.class(id);
        let name = escape(self.name(id));
        let title = escape(id);
        // Messages refer to shards by ID, so show the ID next to the address, unless the ID is too long.
        let has_alias = id.as_str().len() <= 20 && self.name(id) != id.as_str();
        let alias = if has_alias { format!(r#" <span class="muted wide">{title}</span>"#) } else { String::new() };
        let attributes = format!(r#"class="chip" title="{title}""#);
        let content = format!(r#"<i class="swatch {class}"></i>{name}{alias}"#);
        Markup(match self.selection {
            Selection::Unsupported => format!("<span {attributes}>{content}</span>"),
            Selection::Shard(_) if self.is_selected(id) => format!(r#"<a href="?#map" {attributes}>{content}</a>"#),
            Selection::Shard(_) | Selection::Empty => {
                format!(r#"<a href="?shard={title}#map" {attributes}>{content}</a>"#)
            }
        })
    }

    /// Returns the class and label of each colour in use.
    pub(super) fn legend(&self) -> Vec<LegendEntry<'_>> {
        let mut legend: Vec<LegendEntry<'_>> = Vec::new();
        if let Colouring::ByRole(roles) = self.colouring {
            for &(role, label) in roles {
                if self.classes.values().any(|class| *class == role) {
                    legend.push((role, label));
                }
            }
        }
        for (&id, &class) in &self.classes {
            if self.selection == Selection::Shard(id) {
                legend.push(("selected", address_or_short_id(self.addresses.shard(id), id)));
            } else if matches!(self.colouring, Colouring::ByShard) {
                legend.push((class, address_or_short_id(self.addresses.shard(id), id)));
            }
        }
        legend.sort_by_key(|(_, label)| *label);
        legend
    }

    /// Renders a bar for the shard's `slots`, a thinner bar for its count `before` the plan, and a tick mark at its
    /// `target` count. The full width represents `max` slots.
    pub(super) fn bar(&self, id: &ShardId, before: Option<u32>, slots: u32, target: u32, max: u32) -> Markup {
        // The longest bar is 148 pixels wide. The main bar is centered unless the thin one is above it.
        let x = |count: u32| u64::from(count) * 148 / u64::from(max.max(1));
        let y = if before.is_some() { 8 } else { 5 };
        Markup(format!(
            "<svg class=\"bar {}\" aria-hidden=\"true\"><rect class=\"before\" y=\"2\" width=\"{}\" height=\"5\"/>\
             <rect y=\"{y}\" width=\"{}\" height=\"8\"/>\
             <rect class=\"tick\" x=\"{}\" width=\"2\" height=\"18\"/></svg>",
            self.class(id),
            x(before.unwrap_or(0)),
            x(slots),
            x(target),
        ))
    }

    /// Formats a message as a sentence that names servers by their address.
    pub(super) fn describe(&self, message: &str) -> String {
        ShortIds::within([message]).with_addresses(Arc::clone(&self.addresses)).shorten(message).sentence()
    }

    /// Describes an action of a plan in one sentence.
    pub(super) fn action(&self, action: &ActionView) -> String {
        describe_action(action, &self.removals, |id| self.name(id).to_owned(), |id| self.node_name(id).to_owned())
    }
}

fn address_or_short_id<'a>(address: Option<&'a str>, id: &'a str) -> &'a str {
    address.unwrap_or_else(|| ShortIds::of([id]).show(id))
}
