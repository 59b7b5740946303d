//! Differences between two plans.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::MoveView;
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{PairMove, Plan, PlanId, ShardId, SlotSet};

/// A shard's final slot count under each plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardCount {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Name))]
    pub shard: ShardId,
    /// Slot count after the first plan, or `null` if that plan does not include the shard.
    pub first: Option<u32>,
    /// Slot count after the second plan, or `null` if that plan does not include the shard.
    pub second: Option<u32>,
}

/// The differences between two plans.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanDiff {
    /// The first plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Name))]
    pub first: PlanId,
    /// The second plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Name))]
    pub second: PlanId,
    /// Moves that only the first plan contains.
    pub only_in_first: Vec<MoveView>,
    /// Moves that only the second plan contains.
    pub only_in_second: Vec<MoveView>,
    /// Shards whose final slot counts differ.
    pub shards: Vec<ShardCount>,
}

impl PlanDiff {
    /// Compares two plans.
    #[must_use]
    pub fn between(first: &Plan, second: &Plan) -> Self {
        let mut counts: BTreeMap<&ShardId, (Option<u32>, Option<u32>)> = BTreeMap::new();
        for shard in &first.body.shards {
            counts.entry(&shard.id).or_default().0 = Some(shard.after);
        }
        for shard in &second.body.shards {
            counts.entry(&shard.id).or_default().1 = Some(shard.after);
        }
        Self {
            first: first.id.clone(),
            second: second.id.clone(),
            only_in_first: only_in(first, second),
            only_in_second: only_in(second, first),
            shards: counts
                .into_iter()
                .filter(|(_, (first, second))| first != second)
                .map(|(shard, (first, second))| ShardCount { shard: shard.clone(), first, second })
                .collect(),
        }
    }
}

/// Returns the moves in `plan` that are not in `other`, compared by source, target and slot.
fn only_in(plan: &Plan, other: &Plan) -> Vec<MoveView> {
    let other_moves = other.body.moves();
    let mut moves = Vec::new();
    for pair in plan.body.moves() {
        let same = other_moves.iter().find(|other| (&other.from, &other.to) == (&pair.from, &pair.to));
        let slots: SlotSet =
            pair.slots.iter().filter(|&slot| same.is_none_or(|other| !other.slots.contains(slot))).collect();
        if !slots.is_empty() {
            moves.push(MoveView::from(PairMove { slots, ..pair }));
        }
    }
    moves
}
