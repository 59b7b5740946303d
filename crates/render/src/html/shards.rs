//! The names and colours of the shards on one page of the web console, so that all its pictures and tables agree.
//!
//! A shard is named by the address of its primary. A plain table has no shards for its users, so its pages say "node".

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{DriverKind, NodeId, ShardId, ShardState, Topology, is_generated_id};
use slotkeeper_core::wire::plan::ActionView;
use slotkeeper_core::wire::{NodeView, PlanView};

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
    is_plain: bool,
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
    /// The user has searched for an address that no node has.
    Unknown,
    Shard(&'a str),
}

impl<'a> Selection<'a> {
    /// `nodes` has the address of each node, with its shard.
    fn new(selected: Option<&str>, mut nodes: impl Iterator<Item = (&'a ShardId, String)>) -> Self {
        let Some(text) = selected else { return Self::Unsupported };
        if text.is_empty() {
            return Self::Empty;
        }
        let found = nodes.find(|(shard, address)| {
            let host = address.rsplit_once(':').map_or("", |(host, _)| host);
            shard.as_str() == text || address.eq_ignore_ascii_case(text) || host.eq_ignore_ascii_case(text)
        });
        found.map_or(Self::Unknown, |(shard, _)| Self::Shard(shard.as_str()))
    }
}

impl<'a> ShardIndex<'a> {
    /// `selected` names the shard to highlight by its ID, or by the address or host of a node. It may be empty. `None`
    /// turns selection off.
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
        let nodes = plan.shards.iter().flat_map(|shard| shard.addresses.iter().map(|at| (&shard.id, at.to_string())));
        let by_role = Self {
            addresses: Arc::new(Addresses::of_plan(plan)),
            classes,
            colouring: Colouring::ByRole(PLAN_ROLES),
            selection: Selection::new(selected, nodes),
            removals: Removals::of_plan(plan),
            is_plain: plan.driver == DriverKind::None,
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
        let nodes = topology.shards.iter().flat_map(|shard| {
            std::iter::once(&shard.primary).chain(&shard.replicas).map(|node| (&shard.id, node.to_string()))
        });
        let by_role = Self {
            addresses: Arc::new(Addresses::of_topology(topology)),
            classes,
            colouring: Colouring::ByRole(TOPOLOGY_ROLES),
            selection: Selection::new(selected, nodes),
            removals: Removals::default(),
            is_plain: false,
        };
        by_role.colour_by_shard_if_possible()
    }

    /// Sets the driver, which a topology does not name.
    #[must_use]
    pub fn with_driver(self, driver: DriverKind) -> Self {
        let addresses = Arc::new(Arc::unwrap_or_clone(self.addresses).with_driver(driver));
        Self { addresses, is_plain: driver == DriverKind::None, ..self }
    }

    /// Also names those of `nodes` that are unknown so far, such as the ones that were added after a plan.
    pub(super) fn with_nodes(self, nodes: &[NodeView]) -> Self {
        Self { addresses: Arc::new(Addresses::of_nodes(nodes).merge(Arc::unwrap_or_clone(self.addresses))), ..self }
    }

    pub(super) const fn is_plain(&self) -> bool {
        self.is_plain
    }

    pub(super) const fn noun(&self) -> &'static str {
        if self.is_plain { "node" } else { "shard" }
    }

    pub(super) const fn heading(&self) -> &'static str {
        if self.is_plain { "Nodes" } else { "Shards" }
    }

    pub(super) fn is_selection_unknown(&self) -> bool {
        self.selection == Selection::Unknown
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
        // Messages keep an ID that a person has chosen, so it is shown next to the address, unless it is too long.
        let has_alias = !is_generated_id(id.as_str()) && id.as_str().len() <= 20 && self.name(id) != id.as_str();
        let alias =
            if has_alias { format!(r#" <span class="muted wide">{}</span>"#, escape(id)) } else { String::new() };
        let content = format!(r#"<i class="swatch {class}"></i>{name}{alias}"#);
        Markup(match self.selection {
            Selection::Unsupported => format!(r#"<span class="chip">{content}</span>"#),
            _ if self.is_selected(id) => format!(r#"<a href="?#map" class="chip">{content}</a>"#),
            _ => format!(r#"<a href="?shard={}#map" class="chip">{content}</a>"#, escape(id)),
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
        self.reword(message).sentence()
    }

    /// Like [`Self::describe`], for a part of a sentence.
    pub(super) fn reword(&self, message: &str) -> String {
        ShortIds::within([message]).with_addresses(Arc::clone(&self.addresses)).shorten(message)
    }

    /// Replaces the known IDs in `text` with addresses, and leaves the others whole.
    pub(super) fn replace_ids(&self, text: &str) -> String {
        self.addresses.replace_ids(text)
    }

    /// Describes an action of a plan in one sentence.
    pub(super) fn action(&self, action: &ActionView) -> String {
        describe_action(action, &self.removals, |id| self.name(id).to_owned(), |id| self.node_name(id).to_owned())
    }
}

fn address_or_short_id<'a>(address: Option<&'a str>, id: &'a str) -> &'a str {
    address.unwrap_or_else(|| ShortIds::of([id]).show(id))
}
