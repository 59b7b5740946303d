//! Matches the primaries in `CLUSTER NODES` output to the shards of a plan. That output has no shard ids and primaries
//! change on failover, so shards are matched by the nodes that the plan lists.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Shard, ShardId, SlotTable};
use slotkeeper_core::wire::plan::PlanView;

use super::base_mismatch;
use crate::commands::plan::cluster_file::ClusterFile;
use crate::error::CliError;

const NAMES_MAX: usize = 5;

/// Renames the shards in `source` to the IDs that the plan uses. `CLUSTER NODES` output has no shard IDs, so each shard
/// in `source` is initially named after its primary. Also returns a note that lists the renamed shards.
///
/// # Errors
/// A conflict if a primary matches no shard, or if two primaries of one shard own slots.
pub fn match_shards(plan: &PlanView, source: ClusterFile) -> Result<(ClusterFile, Option<String>), CliError> {
    let found = primaries_by_shard(plan, &source)?;
    let mut table = SlotTable::with_shards(found.keys().map(|id| (*id).clone()).collect())?;
    let mut shards = Vec::new();
    let mut renamed = Vec::new();
    for (id, primaries) in found {
        let mut serving = primaries.iter().filter(|primary| source.table.count_of(&primary.id) > 0);
        let first = serving.next().copied().unwrap_or(primaries[0]);
        if let Some(second) = serving.next() {
            let first = &first.primary;
            let second = &second.primary;
            return Err(base_mismatch(&format!("{first} and {second} both own slots, but the plan has both in {id}")));
        }
        for range in source.table.ranges_of(&first.id) {
            table.assign(range, Some(id))?;
        }
        let mut shard = Shard { id: id.clone(), ..first.clone() };
        // Several nodes of one shard can appear as primaries if a former primary has not learned of a failover yet.
        // Keep `first` as the primary and treat the others as replicas.
        let others = primaries.iter().filter(|primary| primary.id != first.id);
        shard.replicas.extend(others.flat_map(|primary| primary.nodes().cloned()));
        shard.replicas.sort();
        if id.as_str() != first.primary.as_str() {
            renamed.push(format!("{id} at {}", first.primary));
        }
        shards.push(shard);
    }
    let note = (!renamed.is_empty())
        .then(|| format!("shards matched by their nodes (CLUSTER NODES has no shard ids): {}", join_names(&renamed)));
    Ok((ClusterFile { shards, table, ..source }, note))
}

fn primaries_by_shard<'a>(
    plan: &'a PlanView,
    source: &'a ClusterFile,
) -> Result<BTreeMap<&'a ShardId, Vec<&'a Shard>>, CliError> {
    let mut shard_of: BTreeMap<&str, &ShardId> = BTreeMap::new();
    for shard in &plan.shards {
        // If the plan lists no nodes for this shard, use the shard ID as a node ID, because an imported shard is named
        // after its primary.
        if shard.nodes.is_empty() {
            shard_of.entry(shard.id.as_str()).or_insert(&shard.id);
        }
        shard_of.extend(shard.nodes.iter().map(|node| (node.as_str(), &shard.id)));
    }
    let mut found: BTreeMap<&ShardId, Vec<&Shard>> = BTreeMap::new();
    let mut unknown = Vec::new();
    for primary in &source.shards {
        match shard_of.get(primary.primary.as_str()) {
            Some(id) => found.entry(id).or_default().push(primary),
            None => unknown.push(primary),
        }
    }
    let mut unmatched = Vec::new();
    for primary in unknown {
        // The plan does not list a primary that joined after planning. Find its shard through its replicas instead.
        let candidates: BTreeSet<&ShardId> =
            primary.replicas.iter().filter_map(|node| shard_of.get(node.as_str()).copied()).collect();
        match candidates.first() {
            Some(id) if candidates.len() == 1 && !found.contains_key(id) => {
                found.insert(id, vec![primary]);
            }
            _ => unmatched.push(primary.primary.to_string()),
        }
    }
    if unmatched.is_empty() {
        return Ok(found);
    }
    Err(base_mismatch(&format!(
        "primaries match no shard in the plan: {} (for shard ids, use `slotkeeper topology show -o json`)",
        join_names(&unmatched)
    )))
}

fn join_names(names: &[String]) -> String {
    let shown = names[..names.len().min(NAMES_MAX)].join(", ");
    let more = names.len().saturating_sub(NAMES_MAX);
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}
