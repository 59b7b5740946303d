//! Generates `CLUSTER NODES` output of any size.

use std::fmt::Write as _;

/// Returns the 40-character id of a node. Shard `i` has primary `2 * i` and replica `2 * i + 1`.
pub fn node_id(number: usize) -> String {
    format!("{number:040x}")
}

/// Describes a balanced cluster with one replica per shard.
pub fn generate(shards: usize) -> String {
    let mut text = String::new();
    for shard in 0..shards {
        let (primary, replica) = (node_id(2 * shard), node_id(2 * shard + 1));
        let (first, last) = (shard * 16384 / shards, (shard + 1) * 16384 / shards - 1);
        let host = format!("{}.{}", shard / 256, shard % 256);
        writeln!(text, "{primary} 10.0.{host}:6379@16379 master - 0 0 1 connected {first}-{last}").unwrap();
        writeln!(text, "{replica} 10.1.{host}:6379@16379 slave {primary} 0 0 1 connected").unwrap();
    }
    text
}
