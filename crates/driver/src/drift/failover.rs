//! Detects that another node has replaced the recorded primary of a shard.
//!
//! A failover is *confirmed* if the new primary and a majority of the primaries report it in `CLUSTER NODES`.

use slotkeeper_cluster_nodes::{LineRole, NodeEntry};
use slotkeeper_core::domain::{NodeId, ShardId, Topology, TopologyShard};

use super::ExpectedChanges;
use super::index::SurveyIndex;
use crate::nodes::Survey;
use crate::reading::Reading;

/// A change of primary within a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedFailover {
    /// The shard.
    pub shard: ShardId,
    /// The recorded primary.
    pub from: NodeId,
    /// The primary that the nodes report.
    pub to: NodeId,
}

/// Returns the unplanned failovers that both the new primary and a majority of the primaries confirm.
#[must_use]
pub fn failovers(topology: &Topology, survey: &Survey, expected_changes: &ExpectedChanges) -> Vec<ObservedFailover> {
    let index = SurveyIndex::new(topology, survey);
    let found = topology.shards.iter().filter_map(|shard| find_failover(&index, shard));
    found.filter(|failover| !expected_changes.promotes(failover)).collect()
}

/// Returns the confirmed failover of `shard` to one of its recorded replicas.
pub(super) fn find_failover(index: &SurveyIndex<'_>, shard: &TopologyShard) -> Option<ObservedFailover> {
    let promoted = shard.replicas.iter().find(|node| is_confirmed_primary(index, &node.id, shard))?;
    Some(ObservedFailover { shard: shard.id.clone(), from: shard.primary.id.clone(), to: promoted.id.clone() })
}

/// Whether `node`, which is recorded in another shard, has become the primary of `shard`: it claims slots of that
/// shard, none of the shard's recorded nodes claims any slot, and most primaries confirm the change.
pub(super) fn has_taken_over(index: &SurveyIndex<'_>, node: &NodeId, shard: &TopologyShard) -> bool {
    let has_slots = |entry: &NodeEntry| count_recorded_slots(entry, index.topology, &shard.id) > 0;
    index.reading(node).and_then(Reading::own_entry).is_some_and(has_slots)
        && !shard.nodes().any(|member| index.claims.has(&member.id))
        && is_confirmed_primary(index, node, shard)
}

/// Whether `node`, which must claim slots, is a recorded replica of `shard` while the shard's primary claims others.
/// That happens if a replica is promoted before it has learned of its primary's newest slots.
///
/// After a confirmed failover, the promoted replica counts as the primary. A node whose role a rollout is changing is
/// never reported.
pub(super) fn is_second_primary(
    index: &SurveyIndex<'_>,
    shard: &ShardId,
    node: &NodeId,
    expected_changes: &ExpectedChanges,
) -> bool {
    let Some(shard) = index.topology.shards.iter().find(|known| known.id == *shard) else { return false };
    let primary = find_failover(index, shard).map_or_else(|| shard.primary.id.clone(), |failover| failover.to);
    let is_replica = index.shard_of(node) == Some(&shard.id) && *node != primary;
    is_replica && !expected_changes.roles.contains(node) && index.is_member(&primary) && index.claims.has(&primary)
}

/// Whether `node` and a majority of the primaries say that it has replaced the recorded primary of `shard`.
fn is_confirmed_primary(index: &SurveyIndex<'_>, node: &NodeId, shard: &TopologyShard) -> bool {
    if index.role(node) != Some(&LineRole::Master) {
        return false;
    }
    let agreeing = index.primaries().filter(|(_, reading)| shows_failover(index.topology, reading, shard, node));
    agreeing.count() * 2 > count_voters(index)
}

/// Whether `reading` shows that `new` has replaced the recorded primary of `shard`: the old primary replicates `new`,
/// or `new` owns more of the shard's slots. If both are primaries without slots, a node was only reset.
fn shows_failover(topology: &Topology, reading: &Reading, shard: &TopologyShard, new: &NodeId) -> bool {
    let Some(current) = reading.entry(new).filter(|node| node.is_primary()) else { return false };
    let recorded_slots = |node: &NodeEntry| count_recorded_slots(node, topology, &shard.id);
    let old = reading.entry(&shard.primary.id);
    old.is_some_and(|old| old.follows(new)) || recorded_slots(current) > old.map_or(0, recorded_slots)
}

/// Returns the number of primaries of which a majority must confirm a failover. It is at least the number of shards
/// that own slots, so that a few reachable primaries cannot form a majority among themselves.
fn count_voters(index: &SurveyIndex<'_>) -> usize {
    let shards_with_slots = index.topology.table.counts().into_iter().filter(|count| *count > 0).count();
    index.primaries().count().max(shards_with_slots)
}

/// Returns how many of the slots that `topology` gives `shard` belong to `node`.
pub(crate) fn count_recorded_slots(node: &NodeEntry, topology: &Topology, shard: &ShardId) -> usize {
    node.slots().filter(|slot| topology.table.owner(*slot) == Some(shard)).count()
}
