//! Collects the zones of nodes and the weights of shards for `cluster adopt --seed`.
//!
//! Redis stores neither. A user who has worked without a controller group, with `apply --seed`, has them in a cluster
//! file or in the state directory of that command.

use std::collections::BTreeMap;
use std::net::ToSocketAddrs as _;

use slotkeeper_core::domain::{Address, Weight, Zone};
use slotkeeper_core::wire::{DesiredState, NodeRole, NodeView};

use crate::local::LocalRecord;
use crate::term::output::plural;

/// The zones and weights that an adoption takes over.
#[derive(Default)]
pub struct ZonesAndWeights {
    /// By node ID.
    pub zones: BTreeMap<String, Zone>,
    /// By the ID of any node of the shard.
    pub weights: BTreeMap<String, Weight>,
    /// Tells the user what was taken over, and what was not.
    pub notes: Vec<String>,
}

impl ZonesAndWeights {
    /// Adds the weights of a cluster file, and its zones for the nodes that have none yet.
    pub fn add_file(&mut self, file: &DesiredState, nodes: &[NodeView]) {
        let mut ids_without_zone = BTreeMap::new();
        for (address, weight) in list_servers(file) {
            let Some(node) = find_node(nodes, address) else {
                self.notes.push(format!("{address} is in the file but is no node; its weight and zone are not kept"));
                continue;
            };
            if let Some(weight) = weight {
                self.weights.insert(node.id.to_string(), weight);
            }
            if node.zone.is_none() {
                ids_without_zone.insert(address, node.id.to_string());
            }
        }
        for (zone, addresses) in &file.zones {
            for id in addresses.iter().filter_map(|address| ids_without_zone.get(address)) {
                self.zones.entry(id.clone()).or_insert_with(|| zone.clone());
            }
        }
    }

    /// Adds what the state of `apply` knows about the nodes and shards that have no zone or weight yet.
    pub fn add_record(&mut self, record: &LocalRecord, nodes: &[NodeView]) {
        let has_weight = |node: &&NodeView| self.weights.contains_key(node.id.as_str());
        let weighted_shards: Vec<_> = nodes.iter().filter(has_weight).map(|node| &node.shard).collect();
        let (mut zones_kept, mut weights_kept) = (0_usize, 0_usize);
        for node in nodes {
            let id = node.id.to_string();
            let lacks_zone = node.zone.is_none() && !self.zones.contains_key(&id);
            if lacks_zone && let Some(zone) = record.zones.get(&node.id) {
                self.zones.insert(id.clone(), zone.clone());
                zones_kept += 1;
            }
            // A weight belongs to the shard, so it is given only for the primary.
            let lacks_weight = node.role == NodeRole::Primary && !weighted_shards.contains(&&node.shard);
            if lacks_weight && let Some(weight) = record.weights.get(&node.id) {
                self.weights.insert(id, *weight);
                weights_kept += 1;
            }
        }
        self.notes.push(format!(
            "kept the weights of {} and the zones of {} from {}",
            plural(weights_kept, "shard"),
            plural(zones_kept, "node"),
            record.dir.display()
        ));
    }
}

/// Returns the address of each server in `file`, with the weight of its shard. A file lists its servers either by
/// shard, or in one list without weights.
fn list_servers(file: &DesiredState) -> impl Iterator<Item = (&Address, Option<Weight>)> {
    let by_shard = file.shards.iter().flat_map(|shard| shard.nodes.iter().map(|address| (address, shard.weight)));
    let without_weight = file.nodes.iter().map(|address| (address, None));
    by_shard.chain(without_weight)
}

/// Returns the node that has or announces `address`, or that has an IP address to which this machine resolves it.
fn find_node<'a>(nodes: &'a [NodeView], address: &Address) -> Option<&'a NodeView> {
    let find = |address: &Address| {
        nodes.iter().find(|node| node.address == *address || node.announced.as_ref() == Some(address))
    };
    if let Some(node) = find(address) {
        return Some(node);
    }
    let mut resolved = (address.host.as_str(), address.port).to_socket_addrs().ok()?;
    resolved.find_map(|resolved| find(&resolved.to_string().parse().ok()?))
}
