//! Generates ids, secrets and default names.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Address, ClusterId, NodeId, PlanId, ShardId, TokenId, hex};

use crate::state::Cluster;

/// Lowercase letters and digits without the easily confused `l`, `o`, `0` and `1`.
const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";

/// 256 random bits.
pub type Bits = [u8; 32];

/// The controller's source of randomness. A simulation supplies a deterministic one.
pub struct Random(pub(super) Box<dyn Fn() -> Bits + Send + Sync>);

impl Random {
    /// Returns a cluster id of 32 hex digits.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId::new(&hex(&self.bits()[..16])).expect("a generated id has only valid characters")
    }

    /// Returns a number in `0.0..1.0`.
    #[must_use]
    pub fn fraction(&self) -> f64 {
        let [a, b, c, d, ..] = self.bits();
        f64::from(u32::from_le_bytes([a, b, c, d])) / 4_294_967_296.0
    }

    pub(super) fn bits(&self) -> Bits {
        (self.0)()
    }
}

/// Returns a plan id: `p-` followed by 8 characters.
pub fn plan_id(bits: &Bits) -> PlanId {
    PlanId::new(&format!("p-{}", letters(bits, 8))).expect("a generated id has only valid characters")
}

/// Returns a token id of 10 characters.
pub fn token_id(bits: &Bits) -> TokenId {
    TokenId::new(&letters(bits, 10)).expect("a generated id has only valid characters")
}

/// Returns a token secret of 64 hex digits.
pub fn secret(bits: &Bits) -> String {
    hex(bits)
}

/// Returns `node-N` for each address, with the lowest numbers that no node or shard of the cluster, its open plans and
/// `taken` uses. An address keeps the ID that an open plan gives it, so that a request can be repeated.
pub fn names(cluster: &Cluster, addresses: &[Address], taken: &[&str]) -> Vec<NodeId> {
    let nodes = cluster.nodes.keys().map(NodeId::as_str);
    let shards = cluster.shards.keys().map(ShardId::as_str);
    // A repeated drain of a removed node must not hit a new one.
    let departed = cluster.list_departed().map(|(_, node)| node.id.as_str());
    let mut used: BTreeSet<&str> = nodes.chain(shards).chain(departed).chain(taken.iter().copied()).collect();
    let planned = cluster.list_planned_nodes().filter(|(_, node)| used.insert(node.id.as_str()));
    let mut planned: BTreeMap<Address, NodeId> = planned.map(|(_, node)| (node.into(), node.id.clone())).collect();
    let mut unused = (1..=used.len() + addresses.len())
        .map(|n| NodeId::new(&format!("node-{n}")).expect("a generated id has only valid characters"))
        .filter(|node| !used.contains(node.as_str()) && !used.contains(name_shard(node).as_str()));
    let nodes = addresses.iter().filter_map(|address| planned.remove(address).or_else(|| unused.next()));
    nodes.collect()
}

/// Returns the id of a shard that `node` starts: `shard-N` for `node-N`, and otherwise the node's own id.
pub fn name_shard(node: &NodeId) -> ShardId {
    let name = node.as_str().strip_prefix("node-").and_then(|number| ShardId::new(&format!("shard-{number}")).ok());
    name.unwrap_or_else(|| ShardId::new(node.as_str()).expect("a valid node ID is also a valid shard ID"))
}

fn letters(bits: &Bits, count: usize) -> String {
    bits[..count].iter().map(|byte| char::from(ALPHABET[usize::from(byte % 32)])).collect()
}
