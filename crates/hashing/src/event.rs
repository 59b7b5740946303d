//! Scaling events.

use slotkeeper_core::domain::{Invalid, NodeId, Weight};

use crate::PlacedNode;

/// Node additions, removals and weight changes that are applied together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// Nodes to append to the list.
    pub add: Vec<PlacedNode>,
    /// Nodes to remove.
    pub drain: Vec<NodeId>,
    /// New weights.
    pub reweight: Vec<(NodeId, Weight)>,
}

impl Event {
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
            let index = after.iter().position(|node| node.name == *name);
            after.remove(index.ok_or_else(|| {
                if before.iter().any(|node| node.name == *name) {
                    Invalid::new("drain", format!("{name} is given twice"))
                } else {
                    unknown("drain", name, before)
                }
            })?);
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

fn unknown(field: &'static str, name: &NodeId, nodes: &[PlacedNode]) -> Invalid {
    // If the user omitted the leading zeros, suggest the full name, such as `node-03` for `node-3`.
    let split_number = |text: &str| {
        text.rsplit_once('-').and_then(|(before, digits)| Some((before.to_owned(), digits.parse::<u32>().ok()?)))
    };
    let suggestion = nodes.iter().find(|node| {
        split_number(name.as_str()).is_some() && split_number(node.name.as_str()) == split_number(name.as_str())
    });
    let suggestion = suggestion.map_or_else(String::new, |node| format!(" (did you mean {}?)", node.name));
    Invalid::new(field, format!("unknown node {name}{suggestion}"))
}

/// Returns `count` nodes of weight 1, named `node-1` and so on, zero-padded to the width of `max(count, widest)`.
///
/// # Errors
/// Returns [`Invalid`] if `count` exceeds [`super::NODES_MAX`].
pub fn numbered(count: usize, widest: usize) -> Result<Vec<PlacedNode>, Invalid> {
    if count > super::NODES_MAX {
        return Err(Invalid::new("nodes", format!("{count} exceeds the limit of {}", super::NODES_MAX)));
    }
    let digits = widest.max(count).to_string().len();
    let node = |number| {
        let name = NodeId::new(&format!("node-{number:0digits$}"))?;
        Ok(PlacedNode { name, weight: 1, zone: None })
    };
    (1..=count).map(node).collect()
}

/// Summarizes the difference between two node lists.
#[must_use]
pub fn describe(before: &[PlacedNode], after: &[PlacedNode]) -> String {
    let names = |nodes: Vec<&PlacedNode>| -> String {
        let shown: Vec<&str> = nodes.iter().take(4).map(|node| node.name.as_str()).collect();
        let rest = nodes.len().saturating_sub(4);
        if rest == 0 { shown.join(", ") } else { format!("{} and {rest} more", shown.join(", ")) }
    };
    let is_in = |nodes: &[PlacedNode], name: &NodeId| nodes.iter().any(|node| node.name == *name);
    let joined: Vec<&PlacedNode> = after.iter().filter(|node| !is_in(before, &node.name)).collect();
    let left: Vec<&PlacedNode> = before.iter().filter(|node| !is_in(after, &node.name)).collect();
    let weight = |node: &PlacedNode| before.iter().find(|other| other.name == node.name).map(|other| other.weight);
    let reweighted: Vec<String> = after
        .iter()
        .filter_map(|node| Some((node, weight(node)?)))
        .filter(|(node, weight)| node.weight != *weight)
        .map(|(node, weight)| format!("{} {weight} -> {}", node.name, node.weight))
        .collect();
    let mut parts = vec![format!("{} -> {} nodes", before.len(), after.len())];
    if !joined.is_empty() {
        parts.push(format!("add {}", names(joined)));
    }
    if !left.is_empty() {
        parts.push(format!("drain {}", names(left)));
    }
    if !reweighted.is_empty() {
        let rest = reweighted.len().saturating_sub(4);
        let more = if rest == 0 { String::new() } else { format!(" and {rest} more") };
        parts.push(format!("weight {}{more}", reweighted[..reweighted.len().min(4)].join(", ")));
    }
    parts.join("; ")
}

/// Truncates the list to `to` nodes, or extends it with numbered nodes of weight 1.
///
/// # Errors
/// Returns [`Invalid`] if a generated name is already in use, or if `to` exceeds [`super::NODES_MAX`].
pub fn resized(before: &[PlacedNode], to: usize) -> Result<Vec<PlacedNode>, Invalid> {
    let more = numbered(to, before.len())?.split_off(before.len().min(to));
    let add = Event { add: more, ..Event::default() };
    add.apply(&before[..before.len().min(to)])
}
