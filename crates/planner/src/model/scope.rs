//! Decides how many slots each shard owns after a request that adds, drains or reweights shards, but does not ask for a
//! rebalance.
//!
//! Such a request moves only the slots that it needs, because a cluster can be uneven on purpose. A shard's *share* is
//! its ideal slot count by weight, such as 16384 / 3 for one of three equal shards. A *draining* shard is being
//! emptied, and so *releases* its slots. The *scope* of the request (`Resizes`) says what it asks of the other shards
//! that it changes:
//!
//! - *Growing*: the shard must reach its share, even if unchanged shards have to give slots. Example: add D to A, B, C.
//! - *Shrinking*: the shard releases the slots above its share. Example: lower the weight of A.
//! - *Replacing*: the shard takes exactly the released slots, whatever its share is. Example: drain C and add D with
//!   the same weight.
//! - *Inheriting*: the shard is the first to take released slots, up to its share. Example: drain B and C, and add D.
//!
//! A shard also has *bounds* on its slot count, `lb` to `ub`. They come from its `min_slots`, its `max_slots`, and the
//! slots that an operator has *pinned* to it.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BinaryHeap};

use slotkeeper_core::domain::{PlanBody, Resize, Resizes, Shard, ShardState};

use super::index::IndexedInput;
use super::targets::Bands;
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
    // What a new or heavier shard must do depends on whether the total weight rises, which is known only after the
    // loop.
    let mut heavier = Vec::new();
    let mut added_weight = 0;
    for (shard, count) in input.shards.iter().zip(input.table.counts()) {
        let old = former.get(&shard.id).copied().unwrap_or(shard);
        if shard.state == ShardState::Draining {
            // A draining shard lowers the total weight only if it has slots to release. A lost shard, which has been
            // declared dead, releases even its pinned slots.
            let kept = if input.lost.contains(&shard.id) { 0 } else { shard.pinned.len() };
            if count as usize > kept {
                added_weight -= i64::from(old.weight.get());
            }
            continue;
        }
        let old_weight = if count == 0 || old.state == ShardState::Draining { 0 } else { old.weight.get() };
        added_weight += i64::from(shard.weight.get()) - i64::from(old_weight);
        match shard.weight.get().cmp(&old_weight) {
            Ordering::Greater => heavier.push((&shard.id, count)),
            Ordering::Less => _ = resizes.insert(shard.id.clone(), Resize::Shrinking),
            Ordering::Equal => resizes.extend(compare_bounds(old, shard, count).map(|to| (shard.id.clone(), to))),
        }
    }
    // Whether the request only swaps shards: all heavier shards are empty, no other shard is resized, and no slot is
    // unassigned.
    let only_adds_and_drains =
        resizes.is_empty() && heavier.iter().all(|(_, count)| *count == 0) && input.table.unassigned_count() == 0;
    // Unless the total weight rises, the heavier shards only stand in for others, and take no slots from the rest.
    let resize = match added_weight {
        1.. => Resize::Growing,
        0 if only_adds_and_drains => Resize::Replacing,
        _ => Resize::Inheriting,
    };
    resizes.extend(heavier.into_iter().map(|(id, _)| (id.clone(), resize)));
    resizes
}

/// Returns the resize of a shard whose weight is unchanged, if the request lifts the bound that has kept it at `count`
/// slots. For example, a shard with 1000 slots grows if its `max_slots` rises from 1000 to 5000.
///
/// A shard is *full* if `max_slots` keeps it from growing, and *held* if pins or `min_slots` keep it from shrinking.
fn compare_bounds(old: &Shard, new: &Shard, count: u32) -> Option<Resize> {
    let is_full = |shard: &Shard| shard.max_slots.is_some_and(|most| count >= u32::from(most));
    let is_held = |shard: &Shard| count as usize <= shard.pinned.len().max(shard.min_slots.unwrap_or(0).into());
    if is_full(old) && !is_full(new) {
        return Some(Resize::Growing);
    }
    if is_held(old) && !is_held(new) {
        return Some(Resize::Shrinking);
    }
    None
}

/// Returns whether `exact`, the plan that would balance the whole cluster, makes only moves that `scope` needs.
///
/// The caller prefers that plan if so, and uses `choose_counts` otherwise. A move is needed if its donor has to give
/// slots, or if its receiver has to take some.
pub(crate) fn permits(indexed: &IndexedInput<'_>, scope: &Resizes, exact: &PlanBody) -> bool {
    // A *voluntary* donor gives slots although it is not shrinking and not above its maximum `ub`. A voluntary receiver
    // takes slots although it is not growing and not below its minimum `lb`.
    let mut has_voluntary_donor = false;
    let mut has_voluntary_receiver = false;
    for (shard, bounds) in exact.shards.iter().zip(&indexed.bounds) {
        let resize = scope.get(&shard.id).copied();
        if resize == Some(Resize::Replacing) {
            // A replacing shard takes the released slots whatever its share is, which exact balance does not respect.
            return false;
        }
        has_voluntary_donor |= resize != Some(Resize::Shrinking) && shard.after < shard.before.min(bounds.ub);
        has_voluntary_receiver |= resize != Some(Resize::Growing) && shard.after > shard.before.max(bounds.lb);
    }
    // A move is outside the scope only if it goes from a voluntary donor to a voluntary receiver. If either kind is
    // absent, there is no such move. If both exist, one could give a slot less and the other take a slot less, however
    // the plan pairs them, so the plan has a move too many.
    !(has_voluntary_donor && has_voluntary_receiver)
}

/// Returns the slot counts that satisfy `scope` with the fewest moves, and among them the most even.
///
/// Each slot goes to the shard with the best claim to it, as in Webster's method of apportionment (Balinski and Young,
/// "Fair Representation"). The current counts decide only the range of counts that each shard can reach, and which
/// slots it keeps. A shard's claim to, say, its 4000th slot does not depend on how many it has received so far, so
/// planning again after half of the moves leads to the same result.
pub(crate) fn choose_counts(indexed: &IndexedInput<'_>, scope: &Resizes) -> Vec<u32> {
    let shares = &indexed.shares;
    let resizes: Vec<Option<Resize>> = indexed.shards.iter().map(|shard| scope.get(&shard.id).copied()).collect();
    // The lowest and the highest slot count that the scope allows each shard.
    let bands = indexed.bounds.iter().enumerate().map(|(shard, bounds)| match resizes[shard] {
        Some(Resize::Growing) => (shares.floor(shard), bounds.ub),
        Some(Resize::Shrinking) => (bounds.lb, shares.ceil(shard)),
        _ => (bounds.lb, bounds.ub),
    });
    let (lo, hi) = bands.unzip();
    // `optimal_box` narrows these limits to the counts that a plan with the fewest moves can reach. Start each shard at
    // its lowest such count, and hand out the other slots one by one.
    let Bands { lo: mut counts, hi } = Bands { lo, hi }.optimal_box(&indexed.counts, indexed.unassigned);
    // Returns the claim of a shard with `count` slots to one more, or `None` if it is at its limit. The greatest tuple
    // wins, so the fields are in order of priority:
    //
    // 1. `replaces`: a replacing shard takes the released slots before any other.
    // 2. `inherits`: an inheriting shard comes next, up to its share.
    // 3. `is_below_floor`: every shard reaches its share rounded down before another exceeds that.
    // 4. `is_below_ceiling`: likewise for the share rounded up.
    // 5. `fill`: the emptiest shard for its weight wins. This is Webster's method.
    // 6. `shard`: the lowest index breaks a tie.
    //
    // Webster's method alone can miss a share by a whole slot or more. With the weights 20, 3, 3, 3, 3 and 8 slots, it
    // gives the first shard 4, although its share is 5. With 6, 1, 1, 1, 1 and 3 slots, it gives the first shard all 3,
    // although its share is 1.8. Fields 3 and 4 prevent that.
    let claim = |shard: usize, count: u32| {
        if count >= hi[shard] {
            return None;
        }
        let is_below_floor = count < shares.floor(shard);
        let is_below_ceiling = count < shares.ceil(shard);
        // The scope matters only for slots that the shard receives, not for those that it keeps.
        let receives = count >= indexed.counts[shard];
        let replaces = receives && resizes[shard] == Some(Resize::Replacing);
        let inherits = receives && is_below_floor && resizes[shard] == Some(Resize::Inheriting);
        // Webster's method prefers the lowest (count + ½) / weight. Weights are at most 10,000, so 32 binary places
        // keep different quotients apart.
        let fill = (u64::from(2 * count + 1) << 32) / u64::from(indexed.bounds[shard].weight.max(1));
        Some((replaces, inherits, is_below_floor, is_below_ceiling, Reverse(fill), Reverse(shard)))
    };
    let mut claims: BinaryHeap<_> = (0..counts.len()).filter_map(|shard| claim(shard, counts[shard])).collect();
    for _ in counts.iter().sum::<u32>()..indexed.total {
        let (.., Reverse(shard)) = claims.pop().expect("the bands contain the shares, so they hold every slot");
        counts[shard] += 1;
        claims.extend(claim(shard, counts[shard]));
    }
    counts
}
