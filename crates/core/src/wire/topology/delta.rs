//! Topology deltas, which start from a version that the client has cached.
//!
//! A large cluster changes many times during a rollout, so a client can ask for only what is new. The server builds
//! that with [`TopologyDelta::new`], and the client uses [`TopologyDelta::apply`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::encode::{encode_run, moving_bodies};
use super::parse::{check_distinct_nodes, parse_moving_ranges, parse_range, parse_releasing, parse_run, parse_shard};
use super::{MovingBody, ReleasingBody, TopologyBody, TopologyNodeBody};
use crate::domain::{
    ClusterId, Epoch, Generation, Invalid, KeyLayout, Node, SLOT_COUNT, ShardId, ShardState, SlotSet, SlotTable,
    Topology, TopologyShard, Version,
};

/// A full topology or a delta. A delta is sent only if `delta=true` was requested and the delta is available and
/// smaller than the full topology.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum TopologyResponse {
    /// `kind` is `full`.
    Full(TopologyBody),
    /// `kind` is `delta`.
    Delta(TopologyDelta),
}

/// The changes since an earlier epoch of the same generation. Anything not listed is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyDelta {
    /// Always `delta`.
    pub kind: DeltaKind,
    /// Cluster ID. Clients must reject the delta if their cached topology has a different ID.
    pub cluster_id: String,
    /// The generation to which the epochs `from` and `to` both belong.
    pub generation: u64,
    /// The epoch that the client's cached topology must have for this delta to apply.
    pub from: u64,
    /// Epoch after applying the delta.
    pub to: u64,
    /// Added or changed shards, without their slots, sorted by ID.
    pub shards: Vec<ShardChangeBody>,
    /// IDs of removed shards. The list may include shards that the client does not know, because they were both added
    /// and removed after epoch `from`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub removed: Vec<ShardId>,
    /// Current owners of the slots that may have changed, in ascending order.
    pub ranges: Vec<OwnedRange>,
    /// All slot ranges being migrated. Replaces the previous list.
    pub moving: Vec<MovingBody>,
    /// All slots that a worker has lost and not yet released. Replaces the previous list, also if omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub releasing: Vec<ReleasingBody>,
    /// The first slot, last slot and current ownership number of the ranges whose number may have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(example = json!([[0, 16383, 1_772_460_301]])))]
    pub ownership: Vec<[u64; 3]>,
}

/// Identifies a delta response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum DeltaKind {
    /// A topology delta.
    Delta,
}

/// A shard and its nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardChangeBody {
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
}

/// A slot range and its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OwnedRange {
    /// First and last slot.
    #[cfg_attr(feature = "openapi", schema(example = json!([0, 63])))]
    pub range: [u16; 2],
    /// Owning shard, or `null` if the slots are unassigned.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub shard: Option<ShardId>,
}

impl ShardChangeBody {
    pub(super) fn new(shard: &TopologyShard, keys: &KeyLayout) -> Self {
        let node = |node: &Node| TopologyNodeBody {
            ownership: keys.nodes.get(&node.id).copied(),
            run_id: keys.run_ids.get(&node.id).cloned(),
            ..node.into()
        };
        Self {
            id: shard.id.to_string(),
            weight: shard.weight.get(),
            state: shard.state,
            primary: node(&shard.primary),
            replicas: shard.replicas.iter().map(node).collect(),
        }
    }
}

impl TopologyDelta {
    /// Builds the delta that updates a client from epoch `from` to `topology`. `slots` and `shards` must include every
    /// slot and shard that has changed since that epoch.
    #[must_use]
    pub fn new(from: Epoch, topology: &Topology, slots: &SlotSet, shards: &BTreeSet<ShardId>) -> Self {
        let table = &topology.table;
        let exists = |id: &&ShardId| table.index_of(id).is_some();
        let keys = &topology.keys;
        let changed = topology.shards.iter().filter(|shard| shards.contains(&shard.id));
        Self {
            kind: DeltaKind::Delta,
            cluster_id: topology.cluster_id.to_string(),
            generation: topology.version.generation.0,
            from: from.0,
            to: topology.version.epoch.0,
            shards: changed.map(|shard| ShardChangeBody::new(shard, keys)).collect(),
            removed: shards.iter().filter(|id| !exists(id)).cloned().collect(),
            ranges: list_owned_ranges(table, slots),
            moving: moving_bodies(topology),
            releasing: topology.releasing.iter().map(ReleasingBody::from).collect(),
            ownership: slots
                .ranges()
                .into_iter()
                .flat_map(|range| keys.numbers.runs_in(range))
                .map(encode_run)
                .collect(),
        }
    }

    /// Applies the delta to `base` and returns the new topology.
    ///
    /// # Errors
    /// Returns [`Invalid`] if `base` has a different cluster ID or version, or if the result is inconsistent.
    pub fn apply(self, base: &Topology) -> Result<Topology, Invalid> {
        let version = self.check_follows(base)?;
        let mut topology = Topology { version, ..base.clone() };
        set_ownership_numbers(&mut topology.keys, &self.ownership)?;
        // Add shards first and remove them last, because slots can only be assigned to a shard in the table, and only
        // an empty shard can be removed.
        for change in self.shards {
            put_shard(&mut topology, change)?;
        }
        for owned in self.ranges {
            topology.table.assign(parse_range(owned.range)?, owned.shard.as_ref())?;
        }
        for removed in &self.removed {
            remove_shard(&mut topology, removed)?;
        }
        check_distinct_nodes(&topology.shards)?;
        forget_removed_nodes(&mut topology);
        topology.moving = parse_moving_ranges(self.moving, &topology.table, &mut topology.keys)?;
        topology.releasing = parse_releasing(self.releasing)?;
        Ok(topology)
    }

    /// Checks that the delta begins where `base` ends. Returns the version to which it leads.
    fn check_follows(&self, base: &Topology) -> Result<Version, Invalid> {
        let version = Version { generation: Generation(self.generation), epoch: Epoch(self.to) };
        let from = Version { epoch: Epoch(self.from), ..version };
        if ClusterId::new(&self.cluster_id)? != base.cluster_id {
            let reason = format!(
                "is for cluster {}, but the cached topology is for cluster {}",
                self.cluster_id, base.cluster_id
            );
            return Err(Invalid::new("delta", reason));
        }
        if from != base.version || version <= from {
            let reason = format!("from {from} to {version} cannot be applied to version {}", base.version);
            return Err(Invalid::new("delta", reason));
        }
        Ok(version)
    }
}

/// Groups `slots` into ranges of adjacent slots with the same owner.
fn list_owned_ranges(table: &SlotTable, slots: &SlotSet) -> Vec<OwnedRange> {
    let mut ranges: Vec<OwnedRange> = Vec::new();
    for slot in slots.iter() {
        let number = slot.get();
        let owner = table.owner(slot);
        match ranges.last_mut() {
            Some(last) if last.range[1] + 1 == number && last.shard.as_ref() == owner => last.range[1] = number,
            _ => ranges.push(OwnedRange { range: [number, number], shard: owner.cloned() }),
        }
    }
    ranges
}

fn set_ownership_numbers(keys: &mut KeyLayout, runs: &[[u64; 3]]) -> Result<(), Invalid> {
    if keys.is_plain() && !runs.is_empty() {
        return Err(Invalid::new("delta", "has ownership numbers, but the cached topology has none"));
    }
    for &run in runs {
        let (range, number) = parse_run(run)?;
        keys.numbers.set(range, number);
    }
    Ok(())
}

/// Adds a shard, or replaces the one with its ID.
fn put_shard(topology: &mut Topology, change: ShardChangeBody) -> Result<(), Invalid> {
    let shard = parse_shard(change, &mut topology.keys)?;
    match topology.shards.binary_search_by(|known| known.id.cmp(&shard.id)) {
        Ok(index) => topology.shards[index] = shard,
        Err(index) => {
            // Enforce the same shard limit as for a full topology.
            if topology.shards.len() == SLOT_COUNT {
                return Err(Invalid::new("delta", "more shards than slots".to_owned()));
            }
            topology.table.insert_shard(shard.id.clone());
            topology.shards.insert(index, shard);
        }
    }
    Ok(())
}

/// Removes a shard, unless the client has never known it.
fn remove_shard(topology: &mut Topology, id: &ShardId) -> Result<(), Invalid> {
    if let Ok(index) = topology.shards.binary_search_by(|shard| shard.id.cmp(id)) {
        topology.table.remove_shard(id)?;
        topology.shards.remove(index);
    }
    Ok(())
}

fn forget_removed_nodes(topology: &mut Topology) {
    let listed: BTreeSet<_> = topology.shards.iter().flat_map(TopologyShard::nodes).map(|node| &node.id).collect();
    topology.keys.nodes.retain(|id, _| listed.contains(id));
    topology.keys.run_ids.retain(|id, _| listed.contains(id));
}
