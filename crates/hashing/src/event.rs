//! Scaling events: changes to a list of nodes.
//!
//! `slotkeeper compare` measures how many keys each hash family moves between a node list before and after an event.
//! This module builds the two lists from what the user asks for, and describes their difference.

use slotkeeper_core::domain::{Invalid, Weight};

use crate::{NodeName, PlacedNode};

/// A description lists at most this many nodes per kind of change.
const LISTED_MAX: usize = 4;

/// Node additions, removals and weight changes that are applied together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScaleEvent {
    /// Nodes to append to the list.
    pub add: Vec<PlacedNode>,
    /// Nodes to remove.
    pub drain: Vec<NodeName>,
    /// New weights.
    pub reweight: Vec<(NodeName, Weight)>,
}

impl ScaleEvent {
    /// Returns the nodes after the event.
    ///
    /// # Errors
    /// Returns [`Invalid`] if a node is unknown, is given twice, or is added although it already exists.
    pub fn apply(&self, before: &[PlacedNode]) -> Result<Vec<PlacedNode>, Invalid> {
        let mut after = before.to_vec();
        for (name, weight) in &self.reweight {
            let node = after.iter_mut().find(|node| node.name == *name);
            let node = node.ok_or_else(|| unknown("weights", name, before))?;
            if self.reweight.iter().filter(|(other, _)| other == name).count() > 1 {
                return Err(Invalid::new("weights", format!("{name} is given twice")));
            }
            node.weight = weight.get();
        }
        for name in &self.drain {
            let Some(index) = after.iter().position(|node| node.name == *name) else {
                // If the node was in the list at first, an earlier entry of `drain` has removed it.
                if find_node(before, name).is_some() {
                    return Err(Invalid::new("drain", format!("{name} is given twice")));
                }
                return Err(unknown("drain", name, before));
            };
            after.remove(index);
        }
        for node in &self.add {
            if before.iter().chain(&after).any(|other| other.name == node.name) {
                return Err(Invalid::new("add", format!("{} already exists", node.name)));
            }
            after.push(node.clone());
        }
        Ok(after)
    }
}

fn find_node<'a>(nodes: &'a [PlacedNode], name: &NodeName) -> Option<&'a PlacedNode> {
    nodes.iter().find(|node| node.name == *name)
}

/// Returns the error for a `name` that is not among `nodes`.
fn unknown(field: &'static str, name: &NodeName, nodes: &[PlacedNode]) -> Invalid {
    // If the user omitted the leading zeros, suggest the full name, such as `node-03` for `node-3`.
    if let Some(parts) = split_number(name)
        && let Some(node) = nodes.iter().find(|node| split_number(&node.name) == Some(parts))
    {
        return Invalid::new(field, format!("unknown node {name} (did you mean {}?)", node.name));
    }
    Invalid::new(field, format!("unknown node {name}"))
}

/// Splits a name such as `node-03` into `("node", 3)`.
fn split_number(name: &NodeName) -> Option<(&str, u32)> {
    let (prefix, digits) = name.as_str().rsplit_once('-')?;
    Some((prefix, digits.parse().ok()?))
}

/// Returns `count` nodes of weight 1, named `node-1` and so on, zero-padded to the width of `max(count, widest)`.
///
/// `widest` is the length of the list to which the result will be compared, so that both use the same names. For
/// example, `numbered(2, 10)` gives `node-01` and `node-02`.
///
/// # Errors
/// Returns [`Invalid`] if `count` exceeds [`super::NODES_MAX`].
pub fn numbered(count: usize, widest: usize) -> Result<Vec<PlacedNode>, Invalid> {
    if count > super::NODES_MAX {
        return Err(Invalid::new("nodes", format!("{count} exceeds the limit of {}", super::NODES_MAX)));
    }
    let digits = widest.max(count).to_string().len();
    let node = |number| {
        let name = NodeName::new(&format!("node-{number:0digits$}"))?;
        Ok(PlacedNode { name, weight: 1, zone: None })
    };
    (1..=count).map(node).collect()
}

/// Summarizes the difference between two node lists.
#[must_use]
pub fn describe(before: &[PlacedNode], after: &[PlacedNode]) -> String {
    let mut added = Vec::new();
    let mut reweighted = Vec::new();
    for node in after {
        match find_node(before, &node.name) {
            None => added.push(node.name.as_str().to_owned()),
            Some(old) if old.weight != node.weight => {
                reweighted.push(format!("{} {} -> {}", node.name, old.weight, node.weight));
            }
            Some(_) => {}
        }
    }
    let mut drained = Vec::new();
    for node in before {
        if find_node(after, &node.name).is_none() {
            drained.push(node.name.as_str().to_owned());
        }
    }

    let mut parts = vec![format!("{} -> {} nodes", before.len(), after.len())];
    for (change, nodes) in [("add", added), ("drain", drained), ("weight", reweighted)] {
        if !nodes.is_empty() {
            parts.push(format!("{change} {}", list_first(&nodes)));
        }
    }
    parts.join("; ")
}

/// Joins the first few `items`, and counts the rest.
fn list_first(items: &[String]) -> String {
    if items.len() <= LISTED_MAX {
        return items.join(", ");
    }
    format!("{} and {} more", items[..LISTED_MAX].join(", "), items.len() - LISTED_MAX)
}

/// Truncates the list to `to` nodes, or extends it with numbered nodes of weight 1.
///
/// # Errors
/// Returns [`Invalid`] if a generated name is already in use, or if `to` exceeds [`super::NODES_MAX`].
pub fn resized(before: &[PlacedNode], to: usize) -> Result<Vec<PlacedNode>, Invalid> {
    // From 3 to 5 nodes, this generates five names and keeps `node-4` and `node-5`. It keeps none if the list shrinks.
    let more = numbered(to, before.len())?.split_off(before.len().min(to));
    let add = ScaleEvent { add: more, ..ScaleEvent::default() };
    add.apply(&before[..before.len().min(to)])
}
