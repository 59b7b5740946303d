//! Generates ids, secrets and default names. Callers supply the random bits.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ClusterId, NodeId, PlanId, ShardId, TokenId, hex};

use crate::state::Cluster;

/// Lowercase letters and digits without the easily confused `l`, `o`, `0` and `1`.
const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";

/// 256 random bits.
pub type Bits = [u8; 32];

/// Returns a plan id: `p-` followed by 8 characters.
pub fn plan_id(bits: &Bits) -> PlanId {
    PlanId::new(&format!("p-{}", letters(bits, 8))).expect("a generated id has only valid characters")
}

/// Returns a token id of 10 characters.
pub fn token_id(bits: &Bits) -> TokenId {
    TokenId::new(&letters(bits, 10)).expect("a generated id has only valid characters")
}

/// Returns a cluster id of 32 hex digits.
pub fn cluster_id(bits: &Bits) -> ClusterId {
    ClusterId::new(&hex(&bits[..16])).expect("a generated id has only valid characters")
}

/// Returns a token secret of 64 hex digits.
pub fn secret(bits: &Bits) -> String {
    hex(bits)
}

/// Returns `count` pairs of `node-N` and `shard-N`, with the lowest numbers not used in the cluster or in `taken`.
pub fn names(cluster: &Cluster, count: usize, taken: &[&str]) -> Vec<(NodeId, ShardId)> {
    let nodes = cluster.nodes.keys().map(NodeId::as_str);
    let shards = cluster.shards.keys().map(ShardId::as_str);
    // A repeated drain of a removed node must not hit a new one.
    let departed = cluster.list_departed().map(|(_, node)| node.id.as_str());
    let used: BTreeSet<&str> = nodes.chain(shards).chain(departed).chain(taken.iter().copied()).collect();
    (1..=used.len() + count)
        .map(|n| (format!("node-{n}"), format!("shard-{n}")))
        .filter(|(node, shard)| !used.contains(node.as_str()) && !used.contains(shard.as_str()))
        .map(|(node, shard)| {
            let valid = "a generated id has only valid characters";
            (NodeId::new(&node).expect(valid), ShardId::new(&shard).expect(valid))
        })
        .take(count)
        .collect()
}

/// Returns the id of a shard that `node` starts: `shard-N` for `node-N`, and otherwise the node's own id.
pub fn name_shard(node: &NodeId) -> ShardId {
    let name = node.as_str().strip_prefix("node-").and_then(|number| ShardId::new(&format!("shard-{number}")).ok());
    name.unwrap_or_else(|| ShardId::new(node.as_str()).expect("a valid node ID is also a valid shard ID"))
}

fn letters(bits: &Bits, count: usize) -> String {
    bits[..count].iter().map(|byte| char::from(ALPHABET[usize::from(byte % 32)])).collect()
}
