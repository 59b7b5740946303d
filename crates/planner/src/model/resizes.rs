//! Works out which shards a request *resizes*, by comparing the shards before and after it. A plan without a goal moves
//! only the slots that these resizes need.
//!
//! | Request | Resize | What the plan must do |
//! |---|---|---|
//! | Add D | D is `Growing` | Bring D up to its share of the slots |
//! | Lower the weight of A | A is `Shrinking` | Bring A down to its share |
//! | Drain C, add D of the same weight | D is `Replacing` | Give D the slots of C, whatever its share is |
//! | Drain B and C, add D | D is `Inheriting` | Give their slots to D first, up to its share |

use std::cmp::Ordering;
use std::collections::BTreeMap;

use slotkeeper_core::domain::{Resize, Resizes, Shard, ShardState};

use crate::Input;

/// Returns what a request asks of each shard. `input` has the shards with the request applied, and the slot table from
/// before it. `former` has the changed shards as they were before the request.
///
/// A shard that is empty or was draining counts as added, even if the request does not name it. Its weight has earned
/// it no slots so far, so it is in the same position as a new shard. For example, if D has joined without slots and a
/// later request drains C, D takes the slots of C.
#[must_use]
pub fn find_resizes(input: &Input<'_>, former: &[Shard]) -> Resizes {
    let former: BTreeMap<_, _> = former.iter().map(|shard| (&shard.id, shard)).collect();
    let mut resizes = Resizes::new();
    // The shards that are added or gain weight.
    let mut heavier = Vec::new();
    let mut are_all_heavier_empty = true;
    let mut total_weight_change = 0;
    for (new, count) in input.shards.iter().zip(input.table.counts()) {
        let old = former.get(&new.id).copied().unwrap_or(new);
        if new.state == ShardState::Draining {
            if has_slots_to_release(input, new, count) {
                total_weight_change -= i64::from(old.weight.get());
            }
            continue;
        }
        let counts_as_added = count == 0 || old.state == ShardState::Draining;
        let old_weight = if counts_as_added { 0 } else { old.weight.get() };
        total_weight_change += i64::from(new.weight.get()) - i64::from(old_weight);
        match new.weight.get().cmp(&old_weight) {
            Ordering::Greater => {
                heavier.push(&new.id);
                are_all_heavier_empty &= count == 0;
            }
            Ordering::Less => _ = resizes.insert(new.id.clone(), Resize::Shrinking),
            Ordering::Equal => {
                if let Some(resize) = find_lifted_bound(old, new, count) {
                    resizes.insert(new.id.clone(), resize);
                }
            }
        }
    }

    // Unless the total weight rises, the heavier shards only stand in for others, and take no slots from the rest.
    let only_swaps_shards = resizes.is_empty() && are_all_heavier_empty && input.table.unassigned_count() == 0;
    let resize_of_heavier = match total_weight_change {
        1.. => Resize::Growing,
        0 if only_swaps_shards => Resize::Replacing,
        _ => Resize::Inheriting,
    };
    resizes.extend(heavier.into_iter().map(|id| (id.clone(), resize_of_heavier)));
    resizes
}

/// Whether a draining shard with `count` slots has any to give. It keeps its pinned slots, unless it is lost.
fn has_slots_to_release(input: &Input<'_>, shard: &Shard, count: u32) -> bool {
    let kept = if input.lost.contains(&shard.id) { 0 } else { shard.pinned.len() };
    count as usize > kept
}

/// Returns the resize of a shard if the request lifts the bound that has kept it at `count` slots. For example, a shard
/// with 1000 slots grows if its `max_slots` rises from 1000 to 5000.
fn find_lifted_bound(old: &Shard, new: &Shard, count: u32) -> Option<Resize> {
    let is_at_maximum = |shard: &Shard| shard.max_slots.is_some_and(|most| count >= u32::from(most));
    let is_at_minimum = |shard: &Shard| count as usize <= shard.pinned.len().max(shard.min_slots.unwrap_or(0).into());
    if is_at_maximum(old) && !is_at_maximum(new) {
        return Some(Resize::Growing);
    }
    if is_at_minimum(old) && !is_at_minimum(new) {
        return Some(Resize::Shrinking);
    }
    None
}
