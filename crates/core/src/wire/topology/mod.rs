//! The response body of `GET /v1/clusters/{cluster}/topology` and its conversions.
//!
//! Unknown fields are ignored so that older clients work with newer controllers. Known fields must describe a complete
//! and consistent slot table.
//!
//! The *ownership numbers* are spread over the JSON, whereas `Topology` collects them in its field `keys`:
//!
//! - `keys.numbers` has the number of each slot. It is empty if clients store *plain* keys, which contain no number.
//! - `keys.nodes` has the number of each node.
//! - `keys.previous` has the former number of each slot that has just moved, or 0 for other slots. A cache client that
//!   misses on the new owner looks for the value on the previous one, under that number.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use serde::{Deserialize, Serialize};

use crate::domain::{
    ClusterId, Epoch, Generation, Host, Invalid, KeyLayout, Moving, Node, NodeId, NodeState, SLOT_COUNT, Serving,
    ShardId, ShardState, Slot, SlotNumbers, SlotRange, SlotSet, SlotTable, Topology, TopologyShard, Version, Weight,
    Zone,
};

mod delta;

pub use delta::{DeltaKind, OwnedRange, ShardChangeBody, TopologyDelta, TopologyResponse};

/// The value of [`TopologyBody::key_hash`].
pub const KEY_HASH: &str = "crc16-xmodem";
/// The value of [`TopologyBody::hash_tag`] in a cluster with hash tags.
pub const HASH_TAG: &str = "{}";

/// The full topology at one version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyBody {
    /// Always `full`.
    pub kind: TopologyKind,
    /// Cluster ID. Clients must reject a topology whose ID differs from the cached one, because it describes another
    /// cluster or a recreated one.
    pub cluster_id: String,
    /// Increases when the cluster is restored from a backup. Clients must then replace their entire topology.
    pub generation: u64,
    /// Increases by one with every change that is visible to clients.
    pub epoch: u64,
    /// The version as `GENERATION.EPOCH`, for use in the `after` and `min_version` query parameters. Ignored when a
    /// topology is read from a file.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = true, example = "1772460300.41"))]
    pub version: String,
    /// Number of slots: 16384.
    #[cfg_attr(feature = "openapi", schema(example = 16384))]
    pub slots: u32,
    /// Hash function. A key's slot is its hash modulo `slots`.
    #[cfg_attr(feature = "openapi", schema(example = "crc16-xmodem"))]
    pub key_hash: String,
    /// Delimiters of the hash tag in a key. Empty if the entire key is always hashed.
    #[cfg_attr(feature = "openapi", schema(example = "{}"))]
    pub hash_tag: String,
    /// Shards, sorted by ID.
    pub shards: Vec<TopologyShardBody>,
    /// Inclusive ranges of unassigned slots.
    #[cfg_attr(feature = "openapi", schema(example = json!([[16000, 16383]])))]
    pub unassigned: Vec<[u16; 2]>,
    /// Slot ranges being migrated.
    pub moving: Vec<MovingBody>,
    /// The first slot, last slot and ownership number of each range, in ascending order. A slot's number increases when
    /// it gets a new owner. The clients of a cache put it into their stored keys, and workers fence with it. Omitted
    /// if clients store plain keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(example = json!([[0, 16383, 1_772_460_301]])))]
    pub ownership: Vec<[u64; 3]>,
}

/// Identifies a full topology response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TopologyKind {
    /// A full topology.
    Full,
}

/// A shard, its nodes and its slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyShardBody {
    /// Shard ID.
    pub id: String,
    /// Relative share of the slots, from 0 to 10000.
    pub weight: u32,
    /// Desired state.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::wire::schema::shard_state))]
    pub state: ShardState,
    /// Primary node.
    pub primary: TopologyNodeBody,
    /// Replica nodes.
    pub replicas: Vec<TopologyNodeBody>,
    /// Inclusive ranges of the slots that the shard owns.
    #[cfg_attr(feature = "openapi", schema(example = json!([[0, 5460]])))]
    pub ranges: Vec<[u16; 2]>,
}

/// The address of a data node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyNodeBody {
    /// Node ID.
    pub id: String,
    /// Host name or IP address, without brackets.
    pub host: String,
    /// Client port.
    pub port: u16,
    /// Failure domain, if known.
    pub zone: Option<String>,
    /// The node's ownership number in a `cache` or `none` cluster. Omitted for a replica that clients must not use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ownership: Option<u64>,
}

/// A slot range being migrated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MovingBody {
    /// First and last slot.
    #[cfg_attr(feature = "openapi", schema(example = json!([0, 63])))]
    pub range: [u16; 2],
    /// Source shard.
    pub from: String,
    /// Target shard.
    pub to: String,
    /// Whether the source (`from`) or the target (`to`) shard currently serves client requests for these slots.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::wire::schema::serving))]
    pub serving: Serving,
    /// The ownership number under which the source stored these slots. Omitted if clients store plain keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ownership: Option<u64>,
}

impl From<&Topology> for TopologyBody {
    fn from(topology: &Topology) -> Self {
        let mut ranges = vec![Vec::new(); topology.shards.len()];
        let mut unassigned = Vec::new();
        for (range, owner) in topology.table.runs() {
            match owner.and_then(|id| topology.table.index_of(id)) {
                Some(index) => ranges[usize::from(index)].push(pair(range)),
                None => unassigned.push(pair(range)),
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
            ownership: keys.numbers.runs().map(triple).collect(),
        }
    }
}

/// Validates a topology response and converts it. The response has no node states, so every node is set to active.
impl TryFrom<TopologyBody> for Topology {
    type Error = Invalid;
    fn try_from(body: TopologyBody) -> Result<Self, Invalid> {
        expect_same("slots", body.slots, 16384)?;
        expect_same("key_hash", body.key_hash.as_str(), KEY_HASH)?;
        let mut keys = KeyLayout { hash_tags: !body.hash_tag.is_empty(), ..KeyLayout::default() };
        if keys.hash_tags {
            expect_same("hash_tag", body.hash_tag.as_str(), HASH_TAG)?;
        }
        keys.numbers = parse_numbers(&body.ownership)?;
        let mut shards = Vec::with_capacity(body.shards.len());
        let mut ranges = Vec::with_capacity(body.shards.len());
        for shard in body.shards {
            ranges.push(shard.ranges.iter().map(|&bounds| range(bounds)).collect::<Result<Vec<_>, _>>()?);
            let TopologyShardBody { id, weight, state, primary, replicas, .. } = shard;
            shards.push(parse_shard(ShardChangeBody { id, weight, state, primary, replicas }, &mut keys.nodes)?);
        }
        let unassigned = body.unassigned.iter().map(|&bounds| range(bounds)).collect::<Result<Vec<_>, _>>()?;
        check_nodes(&shards)?;
        let table = build_table(&shards, &ranges, unassigned)?;
        shards.sort_by(|a, b| a.id.cmp(&b.id));
        let moving = parse_moving_ranges(body.moving, &table, &mut keys)?;
        let version = Version { generation: Generation(body.generation), epoch: Epoch(body.epoch) };
        Ok(Self { cluster_id: ClusterId::new(&body.cluster_id)?, version, shards, table, moving, keys })
    }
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
        }
    }
}

impl From<&Moving> for MovingBody {
    fn from(moving: &Moving) -> Self {
        Self {
            range: pair(moving.range),
            from: moving.from.to_string(),
            to: moving.to.to_string(),
            serving: moving.serving,
            ownership: None,
        }
    }
}

fn moving_bodies(topology: &Topology) -> Vec<MovingBody> {
    let body = |moving: &Moving| {
        let number = topology.keys.previous.get(moving.range.first());
        MovingBody { ownership: (number != 0).then_some(number), ..moving.into() }
    };
    topology.moving.iter().map(body).collect()
}

fn triple((range, number): (SlotRange, u64)) -> [u64; 3] {
    [range.first().get().into(), range.last().get().into(), number]
}

fn parse_triple([first, last, number]: [u64; 3]) -> Result<(SlotRange, u64), Invalid> {
    match (u16::try_from(first), u16::try_from(last)) {
        (Ok(first), Ok(last)) if number > 0 => Ok((range([first, last])?, number)),
        _ => {
            Err(Invalid::new("ownership", format!("[{first}, {last}, {number}] is not a range with a positive number")))
        }
    }
}

/// Parses the ownership numbers, which must cover all slots in ascending order, or none.
fn parse_numbers(triples: &[[u64; 3]]) -> Result<SlotNumbers, Invalid> {
    let runs = triples.iter().copied().map(parse_triple).collect::<Result<Vec<_>, _>>()?;
    let covered: usize = runs.iter().map(|(range, _)| range.count()).sum();
    if runs.is_empty() || covered == SLOT_COUNT && runs.is_sorted_by(|a, b| a.0.last() < b.0.first()) {
        Ok(runs.into())
    } else {
        Err(Invalid::new("ownership", "ranges must list every slot once, in ascending order"))
    }
}

fn shard_body(shard: &TopologyShard, keys: &KeyLayout, ranges: Vec<[u16; 2]>) -> TopologyShardBody {
    let ShardChangeBody { id, weight, state, primary, replicas } = ShardChangeBody::new(shard, keys);
    TopologyShardBody { id, weight, state, primary, replicas, ranges }
}

const fn pair(range: SlotRange) -> [u16; 2] {
    [range.first().get(), range.last().get()]
}

fn range([first, last]: [u16; 2]) -> Result<SlotRange, Invalid> {
    SlotRange::new(Slot::new(first)?, Slot::new(last)?)
}

fn expect_same<T: PartialEq + Debug + Copy>(field: &'static str, actual: T, expected: T) -> Result<(), Invalid> {
    if actual == expected {
        Ok(())
    } else {
        Err(Invalid::new(field, format!("unsupported value {actual:?}: expected {expected:?}")))
    }
}

/// Parses a shard, and sets or removes the ownership numbers of its nodes in `numbers`. The removal matters for a
/// delta, which updates the numbers of an earlier topology.
fn parse_shard(body: ShardChangeBody, numbers: &mut BTreeMap<NodeId, u64>) -> Result<TopologyShard, Invalid> {
    let mut parse = |body: TopologyNodeBody| {
        let number = body.ownership;
        let node = parse_node(body)?;
        numbers.remove(&node.id);
        numbers.extend(number.map(|number| (node.id.clone(), number)));
        Ok::<_, Invalid>(node)
    };
    Ok(TopologyShard {
        id: ShardId::try_from(body.id)?,
        weight: Weight::new(body.weight)?,
        state: body.state,
        primary: parse(body.primary)?,
        replicas: body.replicas.into_iter().map(parse).collect::<Result<_, _>>()?,
    })
}

fn parse_node(body: TopologyNodeBody) -> Result<Node, Invalid> {
    if body.port == 0 {
        return Err(Invalid::new("port", format!("node {:?} has port 0", body.id)));
    }
    Ok(Node {
        id: NodeId::try_from(body.id)?,
        host: Host::try_from(body.host)?,
        port: body.port,
        zone: body.zone.map(Zone::try_from).transpose()?,
        state: NodeState::Active,
        announced: None,
    })
}

/// Parses the moving ranges, which must be sorted and disjoint, and replaces `keys.previous`.
fn parse_moving_ranges(
    bodies: Vec<MovingBody>,
    table: &SlotTable,
    keys: &mut KeyLayout,
) -> Result<Vec<Moving>, Invalid> {
    keys.previous = SlotNumbers::default();
    let mut moving = Vec::with_capacity(bodies.len());
    for body in bodies {
        let number = body.ownership.filter(|number| *number > 0);
        let parsed = parse_moving_range(body, table)?;
        // The target serves the range already, so clients need the former number to find values on the source.
        if parsed.serving == Serving::To && !keys.is_plain() {
            let missing = || Invalid::new("moving", format!("{} has no ownership number", parsed.range));
            keys.previous.set(parsed.range, number.ok_or_else(missing)?);
        }
        moving.push(parsed);
    }
    if moving.is_sorted_by(|a, b| a.range.last() < b.range.first()) {
        Ok(moving)
    } else {
        Err(Invalid::new("moving", "ranges must be sorted and disjoint"))
    }
}

fn parse_moving_range(body: MovingBody, table: &SlotTable) -> Result<Moving, Invalid> {
    let moving = Moving {
        range: range(body.range)?,
        from: ShardId::try_from(body.from)?,
        to: ShardId::try_from(body.to)?,
        serving: body.serving,
    };
    for shard in [&moving.from, &moving.to] {
        if table.index_of(shard).is_none() {
            return Err(Invalid::new("moving", format!("{}: unknown shard {shard}", moving.range)));
        }
    }
    let serving = if moving.serving == Serving::From { &moving.from } else { &moving.to };
    if moving.from == moving.to || !moving.range.slots().all(|slot| table.owner(slot) == Some(serving)) {
        return Err(Invalid::new("moving", format!("{} is not owned by the shard that serves it", moving.range)));
    }
    Ok(moving)
}

fn check_nodes(shards: &[TopologyShard]) -> Result<(), Invalid> {
    let mut listed = BTreeSet::new();
    for node in shards.iter().flat_map(TopologyShard::nodes) {
        if !listed.insert(&node.id) {
            return Err(Invalid::new("node", format!("{} is listed twice", node.id)));
        }
    }
    Ok(())
}

/// Builds the slot table. Every slot must be listed exactly once, by a shard or as unassigned.
fn build_table(
    shards: &[TopologyShard],
    ranges: &[Vec<SlotRange>],
    unassigned: Vec<SlotRange>,
) -> Result<SlotTable, Invalid> {
    let mut table = SlotTable::with_shards(shards.iter().map(|shard| shard.id.clone()).collect())?;
    let listed = SlotSet::from_ranges(ranges.iter().flatten().copied().chain(unassigned))?;
    if let Some(missing) = Slot::all().find(|&slot| !listed.contains(slot)) {
        let others = SLOT_COUNT - listed.len() - 1;
        let reason = format!("slot {missing} (and {others} others) is listed neither by a shard nor as unassigned");
        return Err(Invalid::new("slot ranges", reason));
    }
    for (shard, ranges) in shards.iter().zip(ranges) {
        for &range in ranges {
            table.assign(range, Some(&shard.id))?;
        }
    }
    Ok(table)
}

#[cfg(test)]
mod tests;
