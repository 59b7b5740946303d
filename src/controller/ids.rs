//! Generates the random ids of clusters, plans and tokens, the secrets of tokens, and default names for nodes and
//! shards.
//!
//! The state machine must be deterministic, so the controller generates these values and puts them into its commands.
//! Default names are for servers that have no id of their own, such as memcached servers.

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

/// Returns a node ID of the form `node-N` for each address, with the lowest numbers for which neither `node-N` nor
/// `shard-N` is in use. `taken` has the names that the user has chosen in the same request.
///
/// The IDs of the nodes that an open plan adds are in use too. If that plan adds one of `addresses`, that address gets
/// the same ID again, so that a repeated request gives the same plan.
pub fn names(cluster: &Cluster, addresses: &[Address], taken: &[&str]) -> Vec<NodeId> {
    let nodes = cluster.nodes.keys().map(NodeId::as_str);
    let shards = cluster.shards.keys().map(ShardId::as_str);
    // The names of removed nodes stay in use, or a repeated request to drain one would drain a new node.
    let departed = cluster.list_departed().map(|(_, node)| node.id.as_str());
    let mut used: BTreeSet<&str> = nodes.chain(shards).chain(departed).chain(taken.iter().copied()).collect();
    let mut planned: BTreeMap<Address, NodeId> = BTreeMap::new();
    for (_, node) in cluster.list_planned_nodes() {
        // Reuse the ID only if nothing else has it, such as a node of the cluster or of another open plan.
        let was_free = used.insert(node.id.as_str());
        if was_free {
            planned.insert(node.into(), node.id.clone());
        }
    }
    // Each used name rules out at most one number, so this range has enough free ones.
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
