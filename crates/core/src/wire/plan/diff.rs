//! Compares two plans, so that a reviewer who knows one need only read what differs in the other.
//!
//! Slot moves are compared slot by slot, and `diff_fields` compares everything else as text. The result must show every
//! difference that changes a plan's *digest*, the hash by which an approver names it.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::MoveView;
use super::diff_fields::{Fields, SUPERSEDES};
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{PairMove, Plan, PlanBody, PlanId, ShardId, SlotSet};

/// A property in which two plans differ, other than their slot moves. The wording may change between versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FieldDiff {
    /// The property, such as `windows` or `nodes of shard a`.
    pub field: String,
    /// Its value in the first plan, or `null` if it has none there.
    pub first: Option<String>,
    /// Its value in the second plan, or `null` if it has none there.
    pub second: Option<String>,
}

/// A shard's final slot count under each plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardCount {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub shard: ShardId,
    /// Slot count after the first plan, or `null` if that plan does not include the shard.
    pub first: Option<u32>,
    /// Slot count after the second plan, or `null` if that plan does not include the shard.
    pub second: Option<u32>,
}

/// The differences between two plans. They include everything that the digest covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanDiff {
    /// The first plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub first: PlanId,
    /// The second plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub second: PlanId,
    /// Differences in addresses, limits, time windows, checks, actions on nodes and all other properties.
    pub fields: Vec<FieldDiff>,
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
        let only_in_first = only_in(first, second);
        let only_in_second = only_in(second, first);
        let mut fields = compare_fields(first, second);
        // Plans with the same moves can still run them in another order. If the moves differ, so does the order, and
        // reporting that would add nothing.
        if only_in_first.is_empty() && only_in_second.is_empty() {
            fields.extend(compare_schedules(&first.body, &second.body));
        }
        Self {
            first: first.id.clone(),
            second: second.id.clone(),
            fields,
            only_in_first,
            only_in_second,
            shards: compare_slot_counts(&first.body, &second.body),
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

fn compare_fields(first: &Plan, second: &Plan) -> Vec<FieldDiff> {
    let [old, new] = [first, second].map(Fields::of);
    // If the second plan replaces the first, that is why they are compared, and no difference worth showing.
    let is_successor = second.supersedes.as_ref() == Some(&first.id);
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    let mut differences = Vec::new();
    for key in keys {
        let diff = FieldDiff { field: key.name.clone(), first: old.get(key), second: new.get(key) };
        let is_expected = is_successor && key.name == SUPERSEDES;
        if diff.first != diff.second && !is_expected {
            differences.push(diff);
        }
    }
    differences
}

fn compare_slot_counts(first: &PlanBody, second: &PlanBody) -> Vec<ShardCount> {
    let mut counts: BTreeMap<&ShardId, ShardCount> = BTreeMap::new();
    let absent = |shard: &ShardId| ShardCount { shard: shard.clone(), first: None, second: None };
    for shard in &first.shards {
        counts.entry(&shard.id).or_insert_with(|| absent(&shard.id)).first = Some(shard.after);
    }
    for shard in &second.shards {
        counts.entry(&shard.id).or_insert_with(|| absent(&shard.id)).second = Some(shard.after);
    }
    counts.into_values().filter(|count| count.first != count.second).collect()
}

/// Returns the first action or wave in which two plans with the same moves differ. A *wave* is a set of actions that
/// can run concurrently.
fn compare_schedules(first: &PlanBody, second: &PlanBody) -> Option<FieldDiff> {
    let actions = find_difference(&first.actions, &second.actions).map(|index| {
        let [first, second] = [first, second].map(|body| {
            let action = body.actions.get(index)?;
            Some(format!("{}: {}", action.id, action.kind))
        });
        FieldDiff { field: "first different action".to_owned(), first, second }
    });
    actions.or_else(|| {
        let index = find_difference(&first.waves, &second.waves)?;
        let [first, second] = [first, second].map(|body| {
            let ids: Vec<String> = body.waves.get(index)?.iter().map(ToString::to_string).collect();
            Some(format!("wave {}: {}", index + 1, ids.join(", ")))
        });
        Some(FieldDiff { field: "first different wave".to_owned(), first, second })
    })
}

fn find_difference<T: PartialEq>(first: &[T], second: &[T]) -> Option<usize> {
    (0..first.len().max(second.len())).find(|&index| first.get(index) != second.get(index))
}
