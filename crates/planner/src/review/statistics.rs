//! Checks for gaps in the slot statistics.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Check, CheckName, ShardId, Slot};

use super::{ReviewInput, format_list};

/// Warns about shards that own slots but have no load, which suggests that they were not measured.
pub(super) fn missing_load(review: &ReviewInput<'_>) -> Option<Check> {
    let load = review.body.figures.load.as_ref()?;
    let owners: BTreeSet<&ShardId> =
        review.body.shards.iter().filter(|c| c.before > 0).map(|change| &change.id).collect();
    let idle = load.shards.iter().filter(|shard| shard.before == 0 && owners.contains(&shard.shard));
    let names: Vec<&str> = idle.map(|shard| shard.shard.as_str()).collect();
    (!names.is_empty()).then(|| {
        let metric = load.metric.as_str();
        let text = format!(
            "shards own slots but report no {metric}: {}; check that the statistics include them",
            format_list(names.iter().copied())
        );
        Check::warn(CheckName::NoLoad, text)
    })
}

/// Warns if the statistics do not cover all assigned slots, because the plan then lacks some key, byte or cost
/// estimates.
pub(super) fn missing_slots(review: &ReviewInput<'_>) -> Option<Check> {
    let statistics = review.input.statistics?;
    let table = review.input.table;
    let moved = review.body.moved_slots();
    let owned = Slot::all().filter(|slot| table.owner(*slot).is_some());
    let missing: Vec<Slot> = owned.filter(|slot| !statistics.listed().contains(*slot)).collect();
    let moving = missing.iter().filter(|slot| moved.contains(**slot)).count();
    let consequence = if moving > 0 { "key, byte and cost totals are omitted" } else { "costs are not compared" };
    (!missing.is_empty()).then(|| {
        let text = format!(
            "the statistics omit {} assigned slots, including {moving} of the {} slots that move: {consequence}",
            missing.len(),
            review.body.summary.slots
        );
        Check::warn(CheckName::PartialStatistics, text)
    })
}
