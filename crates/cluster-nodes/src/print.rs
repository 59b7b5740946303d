//! Formats a topology as `CLUSTER NODES` output.
//!
//! This is the reverse of an import, for tools that read the Redis format. Fields that a topology lacks, such as the
//! times of the last ping and pong, are 0.

use std::fmt::Write as _;

use slotkeeper_core::domain::{Node, NodeState, ShardId, Topology};

/// The default offset of the cluster bus port from the client port.
const BUS_OFFSET: u16 = 10_000;

/// Formats one line per node, each shard's primary first. No node is `myself`, and lost nodes are marked `fail`. The
/// bus port is the Redis default, or 0 if that would overflow.
///
/// The format cannot represent weights, zones, shard IDs or ranges in flight.
#[must_use]
pub fn print(topology: &Topology) -> String {
    let mut text = String::new();
    for shard in &topology.shards {
        write_node(&mut text, topology, &shard.primary, None);
        write_slots(&mut text, topology, &shard.id);
        text.push('\n');
        for replica in &shard.replicas {
            write_node(&mut text, topology, replica, Some(&shard.primary));
            text.push('\n');
        }
    }
    text
}

fn write_node(text: &mut String, topology: &Topology, node: &Node, primary: Option<&Node>) {
    let bus = node.port.checked_add(BUS_OFFSET).unwrap_or(0);
    let role = if primary.is_some() { "slave" } else { "master" };
    let (fail, link) = match node.state {
        NodeState::Active | NodeState::Draining => ("", "connected"),
        NodeState::Lost => (",fail", "disconnected"),
    };
    let primary_id = primary.map_or("-", |primary| primary.id.as_str());
    let id = &node.id;
    let host = &node.host;
    let port = node.port;
    let epoch = topology.version.epoch;
    write!(text, "{id} {host}:{port}@{bus} {role}{fail} {primary_id} 0 0 {epoch} {link}")
        .expect("writing to a String cannot fail");
}

fn write_slots(text: &mut String, topology: &Topology, shard: &ShardId) {
    for range in topology.table.ranges_of(shard) {
        write!(text, " {range}").expect("writing to a String cannot fail");
    }
}
