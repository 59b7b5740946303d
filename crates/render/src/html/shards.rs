//! The names and colours of the shards on one page of the web console, so that all its pictures and tables agree.
//!
//! A *shard* is a primary with its replicas, and is named by the primary's address. With up to eight shards, each has
//! its own colour. With more, the colour shows the shard's role, such as the source or the target of a move. The user
//! can select one shard, which is then highlighted everywhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{NodeId, ShardId, ShardState, Topology};
use slotkeeper_core::wire::PlanView;
use slotkeeper_core::wire::plan::{ActionKindView, ActionView};

use super::text::{Markup, Number, Words, escape};
use crate::addresses::Addresses;
use crate::short_ids::ShortIds;

/// CSS classes of the shard colours. If a page has more shards than colours, it colours them by role instead, such as
/// source or target.
const PALETTE: [&str; 8] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7"];

/// Looks up the name and the CSS class of each shard of a plan or a topology.
#[derive(Default)]
pub struct ShardIndex<'a> {
    addresses: Arc<Addresses>,
    /// The CSS class of each shard, by ID.
    classes: BTreeMap<&'a str, &'static str>,
    /// The `(CSS class, legend label)` of each shard role, such as source or target. Empty if every shard has its own
    /// colour.
    roles: &'static [(&'static str, &'static str)],
    /// The ID of the highlighted shard, or an empty string if there is none. `None` if the page does not support
    /// selection.
    selected: Option<&'a str>,
    /// Whether the plan stops the servers that it removes.
    shutdown: bool,
    /// The node IDs whose servers have come back under a new ID. Removing such an ID does not touch the server.
    replaced: BTreeSet<&'a NodeId>,
}

impl<'a> ShardIndex<'a> {
    #[must_use]
    pub fn of_plan(plan: &'a PlanView, selected: Option<&'a str>) -> Self {
        let roles =
            &[("source", "Source"), ("target", "Target"), ("both", "Source and target"), ("unchanged", "Unchanged")];
        let addresses = Arc::new(Addresses::of_plan(plan));
        let mut shards = Self { addresses, roles, selected, shutdown: plan.intent.shutdown, ..Self::default() };
        let sources: BTreeSet<_> = plan.moves.iter().filter_map(|entry| entry.from.as_ref()).collect();
        let targets: BTreeSet<_> = plan.moves.iter().map(|entry| &entry.to).collect();
        for shard in &plan.shards {
            let class = match (sources.contains(&shard.id), targets.contains(&shard.id)) {
                (true, true) => "both",
                (true, false) => "source",
                (false, true) => "target",
                (false, false) => "unchanged",
            };
            shards.classes.insert(shard.id.as_str(), class);
            let members = shard.nodes.iter().zip(&shard.addresses);
            // A node has a "former" address if another node ID has taken over its real one.
            shards.replaced.extend(members.filter(|(_, address)| address.is_former()).map(|(node, _)| node));
        }
        shards.with_palette()
    }

    #[must_use]
    pub fn of_topology(topology: &'a Topology, selected: Option<&'a str>) -> Self {
        let roles = &[("active", "Active"), ("source", "Draining")];
        let addresses = Arc::new(Addresses::of_topology(topology));
        let mut shards = Self { addresses, roles, selected, ..Self::default() };
        for shard in &topology.shards {
            let class = if shard.state == ShardState::Draining { "source" } else { "active" };
            shards.classes.insert(shard.id.as_str(), class);
        }
        shards.with_palette()
    }

    /// Gives each shard its own colour in place of that of its role, if there are enough colours.
    fn with_palette(mut self) -> Self {
        if self.classes.len() <= PALETTE.len() {
            let mut ids: Vec<_> = self.classes.keys().copied().collect();
            // Sort by address, with the shards that have none last.
            ids.sort_by_key(|id| (self.addresses.shard(id).is_none(), self.addresses.shard(id)));
            self.classes = ids.into_iter().zip(PALETTE).collect();
            self.roles = &[];
        }
        self
    }

    /// Returns the primary's `host:port`, or the shard ID if the address is unknown.
    pub(super) fn name<'b>(&'b self, id: &'b ShardId) -> &'b str {
        or_id(self.addresses.shard(id.as_str()), id.as_str())
    }

    /// Returns the node's `host:port`, or its ID if the address is unknown.
    pub(super) fn node_name<'b>(&'b self, id: &'b NodeId) -> &'b str {
        or_id(self.addresses.node(id.as_str()), id.as_str())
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
        self.selected == Some(id.as_str())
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
        let content = format!(r#"class="chip" title="{title}"><i class="swatch {class}"></i>{name}{alias}"#);
        Markup(match self.selected {
            None => format!("<span {content}</span>"),
            Some(_) if self.is_selected(id) => format!(r#"<a href="?#map" {content}</a>"#),
            Some(_) => format!(r#"<a href="?shard={title}#map" {content}</a>"#),
        })
    }

    /// Returns the class and label of each colour in use.
    pub(super) fn legend(&self) -> Vec<(&'static str, &str)> {
        let mut legend: Vec<(&'static str, &str)> = self.roles.to_vec();
        legend.retain(|(role, _)| self.classes.values().any(|class| class == role));
        for (&id, &class) in &self.classes {
            if self.selected == Some(id) {
                legend.push(("selected", or_id(self.addresses.shard(id), id)));
            } else if self.roles.is_empty() {
                legend.push((class, or_id(self.addresses.shard(id), id)));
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
        let node = |id: &NodeId| self.node_name(id).to_owned();
        match &action.kind {
            ActionKindView::Join { node: id, replica_of: None } => format!("Join {} to the cluster", node(id)),
            ActionKindView::Join { node: id, replica_of: Some(shard) } => {
                format!("Join {} as a replica of {}", node(id), self.name(shard))
            }
            ActionKindView::Remove { node: id } if self.replaced.contains(id) => {
                format!("Make the cluster forget the node ID of {}", node(id))
            }
            ActionKindView::Remove { node: id } if self.shutdown => {
                format!("Reset {}, remove it from the cluster and stop it", node(id))
            }
            ActionKindView::Remove { node: id } => format!("Reset {} and remove it from the cluster", node(id)),
            ActionKindView::MoveSlots { from, to, ranges } => {
                let slots: usize = ranges.iter().map(|range| range.count()).sum();
                format!("Move {} from {} to {}", slots.counted("slot"), self.name(from), self.name(to))
            }
            ActionKindView::AssignSlots { to, .. } => format!("Assign slots to {} without their keys", self.name(to)),
            ActionKindView::Promote { from, to, .. } => format!("Promote {} in place of {}", node(to), node(from)),
            ActionKindView::SetReplicaOf { node: id, shard } => {
                format!("Make {} a replica of {}", node(id), self.name(shard))
            }
            ActionKindView::RepairNode { node: id, repair } => {
                format!("{} node {}", repair.describe(), node(id)).sentence()
            }
            ActionKindView::RepairSlot { slot, owner } => format!("Repair slot {slot} at {}", self.name(owner)),
        }
    }
}

/// Returns `address`, or else the abbreviated `id`.
fn or_id<'a>(address: Option<&'a str>, id: &'a str) -> &'a str {
    address.unwrap_or_else(|| ShortIds::of([id]).show(id))
}
