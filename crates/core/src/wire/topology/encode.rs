//! Converts a topology to its JSON form.
//!
//! A `Topology` collects the ownership numbers in its field `keys`. The JSON has each next to the slot range, the node
//! or the move to which it belongs.

use super::{
    HASH_TAG, KEY_HASH, MovingBody, ReleasingBody, ShardChangeBody, TopologyBody, TopologyKind, TopologyNodeBody,
    TopologyShardBody,
};
use crate::domain::{KeyLayout, Moving, Node, Releasing, SlotRange, Topology, TopologyShard, Zone};

impl From<&Topology> for TopologyBody {
    fn from(topology: &Topology) -> Self {
        let mut ranges = vec![Vec::new(); topology.shards.len()];
        let mut unassigned = Vec::new();
        for (range, owner) in topology.table.runs() {
            match owner.and_then(|id| topology.table.index_of(id)) {
                Some(index) => ranges[usize::from(index)].push(encode_range(range)),
                None => unassigned.push(encode_range(range)),
            }
        }
        let keys = &topology.keys;
        let shards =
            topology.shards.iter().zip(ranges).map(|(shard, ranges)| shard_body(shard, keys, ranges)).collect();
        Self {
            kind: TopologyKind::Full,
            cluster_id: topology.cluster_id.to_string(),
            generation: topology.version.generation.0,
            epoch: topology.version.epoch.0,
            version: topology.version.to_string(),
            slots: 16384,
            key_hash: KEY_HASH.to_owned(),
            hash_tag: if keys.hash_tags { HASH_TAG } else { "" }.to_owned(),
            shards,
            unassigned,
            moving: moving_bodies(topology),
            releasing: topology.releasing.iter().map(ReleasingBody::from).collect(),
            ownership: keys.numbers.runs().map(encode_run).collect(),
        }
    }
}

fn shard_body(shard: &TopologyShard, keys: &KeyLayout, ranges: Vec<[u16; 2]>) -> TopologyShardBody {
    let ShardChangeBody { id, weight, state, primary, replicas } = ShardChangeBody::new(shard, keys);
    TopologyShardBody { id, weight, state, primary, replicas, ranges }
}

impl From<&Node> for TopologyNodeBody {
    fn from(node: &Node) -> Self {
        let address = node.client_address();
        Self {
            id: node.id.to_string(),
            host: address.host.to_string(),
            port: address.port,
            zone: node.zone.as_ref().map(Zone::to_string),
            ownership: None,
            run_id: None,
        }
    }
}

pub(super) fn moving_bodies(topology: &Topology) -> Vec<MovingBody> {
    let body = |moving: &Moving| {
        let number = topology.keys.previous.get(moving.range.first());
        MovingBody { ownership: (number != 0).then_some(number), ..moving.into() }
    };
    topology.moving.iter().map(body).collect()
}

impl From<&Moving> for MovingBody {
    fn from(moving: &Moving) -> Self {
        Self {
            range: encode_range(moving.range),
            from: moving.from.to_string(),
            to: moving.to.to_string(),
            serving: moving.serving,
            ownership: None,
        }
    }
}

impl From<&Releasing> for ReleasingBody {
    fn from(releasing: &Releasing) -> Self {
        Self {
            host: releasing.worker.host.to_string(),
            port: releasing.worker.port,
            ranges: releasing.slots.ranges().into_iter().map(encode_range).collect(),
            timeout_ms: releasing.timeout_ms,
        }
    }
}

const fn encode_range(range: SlotRange) -> [u16; 2] {
    [range.first().get(), range.last().get()]
}

/// Encodes slots with the same ownership number as `[first, last, number]`.
pub(super) fn encode_run((range, number): (SlotRange, u64)) -> [u64; 3] {
    [range.first().get().into(), range.last().get().into(), number]
}
