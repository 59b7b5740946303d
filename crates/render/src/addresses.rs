//! Names servers by their address instead of their 40-digit Redis ID.

use std::collections::BTreeMap;

use slotkeeper_core::domain::Topology;
use slotkeeper_core::wire::{NodeRole, NodeView, PlanView};

use crate::short_ids::{is_redis_id, is_separator, outside_code_spans};

/// The `HOST:PORT` of each node, and of each shard's primary, by ID.
#[derive(Clone, Debug, Default)]
pub struct Addresses {
    nodes: BTreeMap<String, String>,
    primaries: BTreeMap<String, String>,
}

impl Addresses {
    /// Returns the addresses at the time of the proposal.
    #[must_use]
    pub fn of_plan(plan: &PlanView) -> Self {
        let mut addresses = Self::default();
        for shard in &plan.shards {
            for (rank, (node, address)) in shard.nodes.iter().zip(&shard.addresses).enumerate() {
                addresses.insert(node.as_str(), (rank == 0).then(|| shard.id.as_str()), address.to_string());
            }
        }
        addresses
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
            addresses.insert(node.id.as_str(), shard, node.address().to_string());
        }
        addresses
    }

    fn insert(&mut self, node: &str, primary_of: Option<&str>, address: String) {
        self.primaries.extend(primary_of.map(|shard| (shard.to_owned(), address.clone())));
        self.nodes.insert(node.to_owned(), address);
    }

    /// Adds the addresses of `newer`, which take precedence.
    #[must_use]
    pub fn merge(mut self, newer: Self) -> Self {
        self.nodes.extend(newer.nodes);
        self.primaries.extend(newer.primaries);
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

    /// Returns the node's address if `id` is a known Redis ID. Returns other IDs, such as names, unchanged.
    #[must_use]
    pub fn name_node<'a>(&'a self, id: &'a str) -> &'a str {
        self.node(id).filter(|_| is_redis_id(id)).unwrap_or(id)
    }

    /// Like [`Self::name_node`], with the address of the shard's primary.
    #[must_use]
    pub fn name_shard<'a>(&'a self, id: &'a str) -> &'a str {
        self.shard(id).filter(|_| is_redis_id(id)).unwrap_or(id)
    }

    /// Replaces each known Redis ID in `text` with its address. `ID at ADDRESS`, `ID (ADDRESS)` and `ADDRESS (ID)`
    /// become `ADDRESS`.
    ///
    /// An ID stays if it is part of a command, or if the ID itself is the point: its line already names the address,
    /// or places the node at another one.
    #[must_use]
    pub fn replace_ids(&self, text: &str) -> String {
        let replace_in_line = |line| outside_code_spans(line, |prose| self.replace_in_prose(prose, line));
        text.split_inclusive('\n').map(replace_in_line).collect()
    }

    fn replace_in_prose(&self, prose: &str, line: &str) -> String {
        let mut text = String::new();
        let mut rest = prose;
        while let Some(id) = rest.split(is_separator).find(|word| is_redis_id(word)) {
            let start = id.as_ptr().addr() - rest.as_ptr().addr();
            text += &rest[..start];
            rest = &rest[start + id.len()..];
            let Some(address) = self.resolve(id, &text) else {
                text += id;
                continue;
            };
            let after_address =
                strip_address(rest, " at ", address).or_else(|| strip_address(rest, " (", address)?.strip_prefix(')'));
            let is_placed = rest.strip_prefix(" at ").is_some_and(starts_with_address);
            if let Some(after) = after_address {
                text += address;
                rest = after;
            } else if let Some(after) = rest.strip_prefix(')').filter(|_| text.ends_with(&format!("{address} ("))) {
                text.truncate(text.len() - " (".len());
                rest = after;
            } else {
                text += if is_placed || mentions(line, address) { id } else { address };
            }
        }
        text + rest
    }

    /// Returns the address that `id` stands for after the text `before`.
    fn resolve(&self, id: &str, before: &str) -> Option<&str> {
        // An acknowledgement such as `lost-node:ID`, or a path.
        if before.ends_with([':', '/', '=']) {
            return None;
        }
        let word = before.strip_suffix(' ').and_then(|before| before.rsplit(is_separator).next()).unwrap_or("");
        match (word, self.shard(id), self.node(id)) {
            // `node ID …`, or a Redis command such as `CLUSTER FORGET …`.
            _ if !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_uppercase()) => None,
            ("shard" | "Shard", primary, _) => primary,
            ("node" | "Node" | "replica" | "primary", _, node) => node,
            // A shard's ID is usually the node ID of its first primary. After a failover, it could mean either.
            (_, Some(primary), Some(node)) if primary != node => None,
            (_, primary, node) => primary.or(node),
        }
    }
}

/// Returns what follows `prefix` and `address` at the start of `text`.
fn strip_address<'a>(text: &'a str, prefix: &str, address: &str) -> Option<&'a str> {
    let rest = text.strip_prefix(prefix)?.strip_prefix(address)?;
    (!rest.starts_with(|c: char| c.is_ascii_digit())).then_some(rest)
}

fn starts_with_address(text: &str) -> bool {
    let word = text.split(' ').next().unwrap_or("").trim_end_matches(|c: char| !c.is_ascii_digit());
    word.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

/// Returns whether `line` contains `address`, other than as part of a longer address.
fn mentions(line: &str, address: &str) -> bool {
    line.match_indices(address).any(|(start, _)| {
        let continues_host = line[..start].ends_with(|c: char| !is_separator(c) || c == '.');
        !continues_host && strip_address(&line[start..], "", address).is_some()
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
            ("node <a> left shard <a>", "node h:1 left shard h:2"),
            ("node <c> at h:3, <b> (h:2) and h:1 (<d>)", "node h:3, h:2 and h:1 (<d>)"),
            ("h:3 (<c>) exists", "h:3 exists"),
            ("h:30 and oh:3 lag behind <c>\nh:3", "h:30 and oh:3 lag behind h:3\nh:3"),
            ("é<c>: run `node remove <b>`", "éh:3: run `node remove <b>`"),
        ] {
            assert_eq!(addresses.replace_ids(&expand(text)), expand(expected));
        }
        for kept in [
            "<a> is ambiguous, <d> is unknown, and cache-1 and new-<c> are names",
            "h:3 reports node ID <b>, expected <c>",
            "node <c> at h:31 is a duplicate",
            "CLUSTER FORGET <b>, then pass --ack lost-node:<c>",
        ] {
            assert_eq!(addresses.replace_ids(&expand(kept)), expand(kept));
        }
    }
}
