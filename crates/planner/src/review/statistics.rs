//! Plan checks that warn about gaps in the slot statistics.
//!
//! The statistics give the keys, bytes or operations of each slot. They can come from a user's file, so they may omit
//! slots or whole shards. The planner balances load by them, and estimates from them how much data a plan moves.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Finding, ShardId, Slot};

use super::{ReviewInput, if_any};

/// Warns about shards that own slots but have no load, which suggests that they were not measured.
pub(super) fn missing_load(review: &ReviewInput<'_>) -> Option<Finding> {
    let load = review.body.figures.load.as_ref()?;
    let owners: BTreeSet<&ShardId> =
        review.body.shards.iter().filter(|change| change.before > 0).map(|change| &change.id).collect();
    let idle = load.shards.iter().filter(|shard| shard.before == 0 && owners.contains(&shard.shard));
    if_any(idle.map(|shard| review.name_shard(&shard.shard)), |shards| Finding::NoLoad { metric: load.metric, shards })
}

/// Warns if the statistics do not cover all assigned slots, because the plan then lacks some key, byte or cost
/// estimates.
pub(super) fn missing_slots(review: &ReviewInput<'_>) -> Option<Finding> {
    let statistics = review.input.statistics?;
    let table = review.input.table;
    let moved = review.body.moved_slots();
    let owned = Slot::all().filter(|slot| table.owner(*slot).is_some());
    let missing: Vec<Slot> = owned.filter(|slot| !statistics.listed().contains(*slot)).collect();
    let moving = missing.iter().filter(|slot| moved.contains(**slot)).count();
    let finding = Finding::UnlistedSlots { missing: missing.len(), moving, moved: review.body.summary.slots };
    (!missing.is_empty()).then_some(finding)
}
