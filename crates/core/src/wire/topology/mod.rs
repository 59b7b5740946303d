//! The response body of `GET /v1/clusters/{cluster}/topology` and its conversions.
//!
//! Unknown fields are ignored so that older clients work with newer controllers. Known fields must describe a complete
//! and consistent slot table.

use std::collections::BTreeSet;
use std::fmt::Debug;

use serde::{Deserialize, Serialize};

use crate::domain::{
    ClusterId, Epoch, Generation, Host, Invalid, Moving, Node, NodeId, NodeState, SLOT_COUNT, Serving, ShardId,
    ShardState, Slot, SlotRange, SlotSet, SlotTable, Topology, TopologyShard, Version, Weight, Zone,
};

mod delta;

pub use delta::{DeltaKind, OwnedRange, ShardChangeBody, TopologyDelta, TopologyResponse};

/// The value of [`TopologyBody::key_hash`].
pub const KEY_HASH: &str = "crc16-xmodem";
/// The value of [`TopologyBody::hash_tag`].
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
    /// Delimiters of the hash tag in a key.
    #[cfg_attr(feature = "openapi", schema(example = "{}"))]
    pub hash_tag: String,
    /// Shards, sorted by ID.
    pub shards: Vec<TopologyShardBody>,
    /// Inclusive ranges of unassigned slots.
    #[cfg_attr(feature = "openapi", schema(example = json!([[16000, 16383]])))]
    pub unassigned: Vec<[u16; 2]>,
    /// Slot ranges being migrated.
    pub moving: Vec<MovingBody>,
    /// Reserved for routing the reads of hot keys to several nodes. Currently always empty.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Object>))]
    pub hot: Vec<serde_json::Value>,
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
    pub state: ShardStateBody,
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
    pub serving: ServingBody,
}

/// The desired state of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ShardStateBody {
    /// Owns its share of the slots.
    Active,
    /// All slots should move to other shards.
    Draining,
}

/// The side of a migration that serves client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ServingBody {
    /// The source.
    From,
    /// The target.
    To,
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
        let shards = topology.shards.iter().zip(ranges).map(|(shard, ranges)| shard_body(shard, ranges)).collect();
        Self {
            kind: TopologyKind::Full,
            cluster_id: topology.cluster_id.to_string(),
            generation: topology.version.generation.0,
            epoch: topology.version.epoch.0,
            version: topology.version.to_string(),
            slots: 16384,
            key_hash: KEY_HASH.to_owned(),
            hash_tag: HASH_TAG.to_owned(),
            shards,
            unassigned,
            moving: topology.moving.iter().map(MovingBody::from).collect(),
            hot: Vec::new(),
        }
    }
}

/// Validates a topology response and converts it. The response has no node states, so every node is set to active.
impl TryFrom<TopologyBody> for Topology {
    type Error = Invalid;
    fn try_from(body: TopologyBody) -> Result<Self, Invalid> {
        expect_same("slots", body.slots, 16384)?;
        expect_same("key_hash", body.key_hash.as_str(), KEY_HASH)?;
        expect_same("hash_tag", body.hash_tag.as_str(), HASH_TAG)?;
        let mut shards = Vec::with_capacity(body.shards.len());
        let mut ranges = Vec::with_capacity(body.shards.len());
        for shard in body.shards {
            ranges.push(shard.ranges.iter().map(|&bounds| range(bounds)).collect::<Result<Vec<_>, _>>()?);
            shards.push(parse_shard(shard.id, shard.weight, shard.state, shard.primary, shard.replicas)?);
        }
        let unassigned = body.unassigned.iter().map(|&bounds| range(bounds)).collect::<Result<Vec<_>, _>>()?;
        check_nodes(&shards)?;
        let table = build_table(&shards, &ranges, unassigned)?;
        shards.sort_by(|a, b| a.id.cmp(&b.id));
        let moving = parse_moving_ranges(body.moving, &table)?;
        let version = Version { generation: Generation(body.generation), epoch: Epoch(body.epoch) };
        Ok(Self { cluster_id: ClusterId::new(&body.cluster_id)?, version, shards, table, moving })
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
        }
    }
}

impl From<&Moving> for MovingBody {
    fn from(moving: &Moving) -> Self {
        Self {
            range: pair(moving.range),
            from: moving.from.to_string(),
            to: moving.to.to_string(),
            serving: match moving.serving {
                Serving::From => ServingBody::From,
                Serving::To => ServingBody::To,
            },
        }
    }
}

impl From<ShardState> for ShardStateBody {
    fn from(state: ShardState) -> Self {
        match state {
            ShardState::Active => Self::Active,
            ShardState::Draining => Self::Draining,
        }
    }
}

impl From<ShardStateBody> for ShardState {
    fn from(state: ShardStateBody) -> Self {
        match state {
            ShardStateBody::Active => Self::Active,
            ShardStateBody::Draining => Self::Draining,
        }
    }
}

fn shard_body(shard: &TopologyShard, ranges: Vec<[u16; 2]>) -> TopologyShardBody {
    let ShardChangeBody { id, weight, state, primary, replicas } = shard.into();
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

fn parse_shard(
    id: String,
    weight: u32,
    state: ShardStateBody,
    primary: TopologyNodeBody,
    replicas: Vec<TopologyNodeBody>,
) -> Result<TopologyShard, Invalid> {
    Ok(TopologyShard {
        id: ShardId::try_from(id)?,
        weight: Weight::new(weight)?,
        state: state.into(),
        primary: parse_node(primary)?,
        replicas: replicas.into_iter().map(parse_node).collect::<Result<_, _>>()?,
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

/// Parses the moving ranges, which must be sorted and disjoint.
fn parse_moving_ranges(bodies: Vec<MovingBody>, table: &SlotTable) -> Result<Vec<Moving>, Invalid> {
    let moving = bodies.into_iter().map(|body| parse_moving_range(body, table)).collect::<Result<Vec<_>, _>>()?;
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
        serving: match body.serving {
            ServingBody::From => Serving::From,
            ServingBody::To => Serving::To,
        },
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
    for node in shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas)) {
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
