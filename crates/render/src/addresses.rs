//! Names servers by their address instead of a generated ID, such as `node-2` or the 40 digits of Redis.
//!
//! The controller's messages refer to nodes and shards by ID, but operators know their servers as `HOST:PORT`. The CLI
//! and the web console build an [`Addresses`] from a plan, a topology or a node list, and pass each message through it.
//! A shard is shown as the address of its primary. In a plain table without replicas, it is also called a node.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Address, DriverKind, NodeId, Plan, ShardId, Topology, is_generated_id};
use slotkeeper_core::wire::{NodeRole, NodeView, PlanView};

use crate::text::{is_separator, outside_code_spans};

/// The `HOST:PORT` of each node, and of each shard's primary, by ID.
#[derive(Clone, Debug, Default)]
pub struct Addresses {
    nodes: BTreeMap<String, String>,
    primaries: BTreeMap<String, String>,
    is_plain_table: bool,
}

impl Addresses {
    /// Returns the addresses at the time of the proposal.
    #[must_use]
    pub fn of_plan(plan: &PlanView) -> Self {
        let mut addresses = Self::default();
        for shard in &plan.shards {
            for (rank, (node, address)) in shard.nodes.iter().zip(&shard.addresses).enumerate() {
                // A plan lists each shard's primary first.
                addresses.insert(node.as_str(), (rank == 0).then(|| shard.id.as_str()), address.to_string());
            }
        }
        addresses.with_driver(plan.driver)
    }

    /// Like [`Self::of_plan`].
    #[must_use]
    pub fn of_stored_plan(plan: &Plan) -> Self {
        let mut addresses = Self::default();
        for (shard, nodes) in &plan.nodes {
            for (rank, node) in nodes.iter().enumerate() {
                addresses.insert(node.id.as_str(), (rank == 0).then(|| shard.as_str()), node.address.to_string());
            }
        }
        addresses.with_driver(plan.driver)
    }

    #[must_use]
    pub fn of_ids(nodes: &BTreeMap<NodeId, Address>, shards: &BTreeMap<ShardId, Address>) -> Self {
        Self {
            nodes: nodes.iter().map(|(id, address)| (id.to_string(), address.to_string())).collect(),
            primaries: shards.iter().map(|(id, address)| (id.to_string(), address.to_string())).collect(),
            is_plain_table: false,
        }
    }

    #[must_use]
    pub fn with_driver(self, driver: DriverKind) -> Self {
        Self { is_plain_table: driver.capabilities().runs_at_once, ..self }
    }

    /// Returns whether users need to know of shards. Those of a plain table are single nodes, unless it has replicas.
    #[must_use]
    pub fn has_shards(&self) -> bool {
        !self.is_plain_table || self.nodes.len() > self.primaries.len()
    }

    #[must_use]
    pub fn of_topology(topology: &Topology) -> Self {
        let mut addresses = Self::default();
        for shard in &topology.shards {
            addresses.insert(shard.primary.id.as_str(), Some(shard.id.as_str()), shard.primary.to_string());
            for replica in &shard.replicas {
                addresses.insert(replica.id.as_str(), None, replica.to_string());
            }
        }
        addresses
    }

    #[must_use]
    pub fn of_nodes(nodes: &[NodeView]) -> Self {
        let mut addresses = Self::default();
        for node in nodes {
            let shard = (node.role == NodeRole::Primary).then(|| node.shard.as_str());
            addresses.insert(node.id.as_str(), shard, node.address.to_string());
        }
        addresses
    }

    /// Records the address of `node`, and also for the shard `primary_of` if the node is its primary.
    fn insert(&mut self, node: &str, primary_of: Option<&str>, address: String) {
        self.primaries.extend(primary_of.map(|shard| (shard.to_owned(), address.clone())));
        self.nodes.insert(node.to_owned(), address);
    }

    /// Adds the addresses of `newer`, which take precedence.
    #[must_use]
    pub fn merge(mut self, newer: Self) -> Self {
        self.nodes.extend(newer.nodes);
        self.primaries.extend(newer.primaries);
        self.is_plain_table |= newer.is_plain_table;
        self
    }

    #[must_use]
    pub fn node(&self, id: &str) -> Option<&str> {
        self.nodes.get(id).map(String::as_str)
    }

    /// Returns the address of the shard's primary.
    #[must_use]
    pub fn shard(&self, id: &str) -> Option<&str> {
        self.primaries.get(id).map(String::as_str)
    }

    /// Returns the node's address if `id` is known and generated. Returns other IDs, such as names, unchanged.
    #[must_use]
    pub fn name_node<'a>(&'a self, id: &'a str) -> &'a str {
        self.node(id).filter(|_| is_generated_id(id)).unwrap_or(id)
    }

    /// Like [`Self::name_node`], with the address of the shard's primary.
    #[must_use]
    pub fn name_shard<'a>(&'a self, id: &'a str) -> &'a str {
        self.shard(id).filter(|_| is_generated_id(id)).unwrap_or(id)
    }

    /// Shows each generated ID in `text` as the address that it stands for. `text` must be the project's own, because
    /// `node-2` can mean something else in that of a user.
    ///
    /// An ID stays if it is part of a command in backticks or of a longer token, such as `lost-node:ID` or the address
    /// `node-2:80`, if it is the name of a cluster or zone, or if its line already has the address.
    #[must_use]
    pub fn replace_ids(&self, text: &str) -> String {
        let replace_in_line = |line| outside_code_spans(line, |prose| self.replace_in_prose(prose, line));
        text.split_inclusive('\n').map(replace_in_line).collect()
    }

    /// Replaces the IDs in `prose`, which is a part of `line` outside backticks.
    fn replace_in_prose(&self, prose: &str, line: &str) -> String {
        let mut text = String::new();
        let mut rest = prose;
        // Each part is a word with the separator that follows it.
        for part in prose.split_inclusive(is_separator) {
            let word = part.trim_end_matches(is_separator);
            rest = &rest[part.len()..];
            let is_continued = part.ends_with([':', '.', '/']) && rest.starts_with(|c: char| !is_separator(c));
            let is_name = ["cluster ", "zone "].iter().any(|noun| text.trim_end_matches('"').ends_with(noun));
            let is_whole = !is_continued && !is_name && !text.ends_with([':', '.', '/', '=']);
            text += match (word, self.resolve(word)) {
                _ if !is_whole => word,
                (_, Some(address)) if is_generated_id(word) && !mentions(line, address) => address,
                _ if self.has_shards() => word,
                ("shard", _) => "node",
                ("shards", _) => "nodes",
                ("Shard", _) => "Node",
                _ => word,
            };
            text += &part[word.len()..];
        }
        text
    }

    /// Returns the only address that `id` can stand for.
    ///
    /// A shard's ID is usually the node ID of its first primary. After a failover, the same ID therefore means both the
    /// former primary and the shard, whose address is that of the new primary. Such an ID is left as it is.
    fn resolve(&self, id: &str) -> Option<&str> {
        match (self.shard(id), self.node(id)) {
            (Some(primary), Some(node)) if primary != node => None,
            (primary, node) => primary.or(node),
        }
    }
}

/// Returns whether `line` contains `address`, other than as part of a longer address.
fn mentions(line: &str, address: &str) -> bool {
    line.match_indices(address).any(|(start, _)| {
        let continues_host = line[..start].ends_with(|c: char| !is_separator(c) || c == '.');
        let continues_port = line[start + address.len()..].starts_with(|c: char| c.is_ascii_digit());
        !continues_host && !continues_port
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shard A has failed over from node A to node B. Shard C has its first primary. D is unknown.
    #[test]
    fn known_ids_become_addresses_unless_the_id_matters() {
        let expand = |text: &str| {
            ["a", "b", "c", "d"]
                .iter()
                .fold(text.to_owned(), |text, id| text.replace(&format!("<{id}>"), &id.repeat(40)))
        };
        let mut addresses = Addresses::default();
        addresses.insert(&expand("<a>"), None, "h:1".to_owned());
        addresses.insert(&expand("<b>"), Some(&expand("<a>")), "h:2".to_owned());
        addresses.insert(&expand("<c>"), Some(&expand("<c>")), "h:3".to_owned());
        addresses.insert("cache-1", Some("cache-1"), "h:4".to_owned());
        for (text, expected) in [
            ("<b> -> <c>: failed", "h:2 -> h:3: failed"),
            ("node <b> left shard <c>", "node h:2 left shard h:3"),
            ("h:30 and oh:3 lag behind <c>\nh:3", "h:30 and oh:3 lag behind h:3\nh:3"),
            ("é<c>: run `node remove <b>`", "éh:3: run `node remove <b>`"),
        ] {
            assert_eq!(addresses.replace_ids(&expand(text)), expand(expected));
        }
        for kept in [
            "<a> is ambiguous, <d> is unknown, and cache-1 and new-<c> are names",
            "h:3 reports node ID <d>, expected <c>",
            "pass --ack lost-node:<c>",
        ] {
            assert_eq!(addresses.replace_ids(&expand(kept)), expand(kept));
        }
    }

    #[test]
    fn plain_table_has_only_nodes() {
        let mut addresses = Addresses::default().with_driver(DriverKind::None);
        addresses.insert("node-2", Some("shard-2"), "h:1".to_owned());
        let text = "shard shard-2 has 2 shards' slots: drain node-2.";
        assert_eq!(addresses.replace_ids(text), "node h:1 has 2 nodes' slots: drain h:1.");
        let kept = "node-2:80, node-2.svc:80, a.node-2, shard:80, cluster shard-2, zone node-2, --shard, `shard list`";
        assert_eq!(addresses.replace_ids(kept), kept);
        addresses.insert("node-3", None, "h:2".to_owned());
        assert_eq!(addresses.replace_ids("shard shard-2"), "shard h:1");
    }
}
