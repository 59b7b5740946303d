//! Judges a request only by the nodes and shards before and after it, without a look at its plan.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::request::{Addition, Request};
use super::{items, text};

const SLOTS: u64 = 16384;
/// How far rounding may take a shard from its share in a cluster that was balanced.
const ROUNDING_SLOTS: f64 = 10.0;

#[derive(Debug, PartialEq, Eq)]
pub struct Layout {
    /// The nodes, by address.
    nodes: BTreeMap<String, Value>,
    /// The shards, by ID.
    shards: BTreeMap<String, Value>,
}

fn index_by(field: &str, list: &Value) -> BTreeMap<String, Value> {
    items(&list["items"]).iter().map(|item| (text(&item[field]).to_owned(), item.clone())).collect()
}

fn active_weight(shard: &Value) -> f64 {
    if shard["state"] == "active" { shard["weight"].as_f64().unwrap() } else { 0.0 }
}

impl Layout {
    /// Takes the responses to `GET nodes` and `GET shards`.
    pub fn new(nodes: &Value, shards: &Value) -> Self {
        Self { nodes: index_by("address", nodes), shards: index_by("id", shards) }
    }

    /// Returns the active nodes of each shard that has some, with the primary first.
    pub fn list_active_shards(&self) -> Vec<Vec<String>> {
        let mut shards = Vec::new();
        for shard in self.shards.values() {
            let mut nodes = self.list_nodes(shard);
            nodes.retain(|address| self.nodes[address]["state"] == "active");
            nodes.sort_by_key(|address| self.nodes[address]["role"] != "primary");
            if !nodes.is_empty() {
                shards.push(nodes);
            }
        }
        shards
    }

    pub fn list_drained(&self) -> Vec<String> {
        self.nodes.keys().filter(|address| self.nodes[*address]["state"] == "draining").cloned().collect()
    }

    fn list_nodes(&self, shard: &Value) -> Vec<String> {
        self.nodes.keys().filter(|address| self.nodes[*address]["shard"] == shard["id"]).cloned().collect()
    }

    fn shard_of(&self, address: &str) -> &Value {
        &self.shards[text(&self.nodes[address]["shard"])]
    }

    /// Returns the ID of each slot's shard.
    fn list_owners(&self) -> Vec<&str> {
        let mut owners = vec![""; usize::try_from(SLOTS).unwrap()];
        for (id, shard) in &self.shards {
            let ranges: Vec<(usize, usize)> = serde_json::from_value(shard["ranges"].clone()).unwrap();
            for (first, last) in ranges {
                owners[first..=last].fill(id.as_str());
            }
        }
        owners
    }

    fn is_balanced(&self, tolerance_slots: f64) -> bool {
        let total: f64 = self.shards.values().map(active_weight).sum();
        self.shards.values().all(|shard| {
            let share = SLOTS as f64 * active_weight(shard) / total;
            (shard["slots"].as_f64().unwrap() - share).abs() <= tolerance_slots
        })
    }
}

/// Asserts that `after` is what `request` asks of `before`.
pub fn assert_holds(request: &Request, before: &Layout, after: &Layout) {
    assert_nodes(request, before, after);
    assert_weights(request, before, after);
    assert_slots(request, before, after);
    if let Some(add) = &request.add {
        assert_placed(add, before, after);
    }
    if let Some(file) = &request.file {
        let mut ids = BTreeSet::new();
        for nodes in &file.shards {
            let shard = after.shard_of(&nodes[0]);
            assert!(ids.insert(text(&shard["id"])), "two entries of the file share {shard}");
            assert!(nodes.iter().all(|node| after.shard_of(node) == shard), "{nodes:?} are not all in {shard}");
        }
    }
}

fn assert_nodes(request: &Request, before: &Layout, after: &Layout) {
    let mut listed: BTreeSet<String> = request.add.iter().map(|add| add.address.clone()).collect();
    let mut drained: BTreeSet<String> = request.drain.iter().cloned().collect();
    if let Some(address) = &request.drain_shard {
        drained.extend(before.list_nodes(before.shard_of(address)));
    }
    if let Some(file) = &request.file {
        listed.extend(file.shards.concat());
        if file.prune {
            drained.extend(before.nodes.keys().filter(|address| !listed.contains(*address)).cloned());
        }
    }
    let mut expected: BTreeSet<&String> = before.nodes.keys().chain(&listed).collect();
    if !request.keep {
        expected.retain(|address| !drained.contains(*address));
    }
    assert_eq!(after.nodes.keys().collect::<BTreeSet<_>>(), expected);

    for (address, node) in &after.nodes {
        if listed.contains(address) {
            assert_eq!(node["state"], "active", "{node}");
        } else if drained.contains(address) {
            assert_eq!(node["state"], "draining", "{node}");
            assert!(node["role"] == "replica" || after.shard_of(address)["slots"] == 0, "{node} still serves slots");
        } else {
            assert_eq!(node["state"], before.nodes[address]["state"], "{node}");
        }
        let old = before.nodes.get(address);
        if let Some(old) = old {
            assert_eq!((&node["id"], &node["shard"]), (&old["id"], &old["shard"]));
        }
        let zone = match &request.add {
            Some(Addition { address: added, zone: Some(zone), .. }) if added == address => Some(zone.as_str()),
            _ => old.and_then(|old| old["zone"].as_str()),
        };
        assert_eq!(node["zone"].as_str(), zone, "{node}");
    }
}

fn assert_placed(add: &Addition, before: &Layout, after: &Layout) {
    let shard = after.shard_of(&add.address);
    if let Some(primary) = &add.replica_of {
        assert_eq!(shard["id"], before.shard_of(primary)["id"]);
        return;
    }
    assert_ne!(shard["slots"], 0, "{shard}");
    if !before.nodes.contains_key(&add.address) {
        assert!(!before.shards.contains_key(text(&shard["id"])), "{shard} is not new");
    }
}

fn assert_weights(request: &Request, before: &Layout, after: &Layout) {
    let listed = request.file.as_ref().map(|file| file.shards.concat()).unwrap_or_default();
    let requested = match &request.add {
        Some(add) => add.weight.map(|weight| (add.address.clone(), weight)),
        None => request.reweight.clone(),
    };
    for (id, shard) in &after.shards {
        let expected = match (&requested, before.shards.get(id)) {
            (Some((address, weight)), _) if after.shard_of(address) == shard => Some(f64::from(*weight)),
            _ if listed.iter().any(|address| after.shard_of(address) == shard) => Some(1.0),
            (_, Some(old)) => old["weight"].as_f64(),
            (_, None) => Some(1.0),
        };
        assert_eq!(shard["weight"].as_f64(), expected, "{shard}");
        assert!(shard["min_slots"].is_null() && shard["max_slots"].is_null(), "nobody has limited {shard}");
    }
}

fn assert_slots(request: &Request, before: &Layout, after: &Layout) {
    let owners = after.list_owners();
    assert!(!owners.contains(&""), "a slot has no owner: {after:?}");
    if let Some(moved) = &request.move_slots {
        let target = text(&before.shard_of(&moved.to)["id"]);
        for (slot, (old, new)) in (0..SLOTS).zip(before.list_owners().into_iter().zip(owners)) {
            let expected = if (moved.first..=moved.last).contains(&slot) { target } else { old };
            assert_eq!(new, expected, "slot {slot}");
        }
    } else if request.rebalance {
        assert!(after.is_balanced(1.0), "{after:?}");
    } else if before.is_balanced(2.0) {
        // This also tells whether the repetition of an aborted request has moved all remaining slots.
        assert!(after.is_balanced(ROUNDING_SLOTS), "{after:?}");
    }
}
