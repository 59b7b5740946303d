//! Decides how many slots each shard owns after a request that adds, drains or reweights shards, but does not ask for a
//! rebalance. Such a request moves only the slots that it needs, because a cluster can be uneven on purpose.
//!
//! For example, A, B and C have equal weights and own 2, 4 and 6 of 12 slots. Adding D makes each shard's share 3
//! slots. The scope of that request only asks D to grow to its share, so 3 slots move and the counts become 2, 4, 3 and
//! 3. A stays below its share, because filling it would take a fourth move.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slotkeeper_core::domain::{PlanBody, Resize, Resizes};

use super::index::IndexedInput;
use super::targets::Bands;

/// Returns the slot counts that satisfy `scope` with the fewest moves, and among them the most even.
///
/// Each shard starts with the fewest slots that it can end with. The other slots go one by one to the shard with the
/// highest [`Priority`]. A shard's priority for, say, its 4000th slot does not depend on how many it has received so
/// far, so planning again after half of the moves leads to the same result.
pub(crate) fn choose_counts(indexed: &IndexedInput<'_>, scope: &Resizes) -> Vec<u32> {
    let resizes: Vec<Option<Resize>> = indexed.shards.iter().map(|shard| scope.get(&shard.id).copied()).collect();
    let reachable = allowed_counts(indexed, &resizes).narrow_to_fewest_moves(&indexed.counts, indexed.unassigned);
    let next_priority = |shard: usize, count: u32| {
        (count < reachable.hi[shard]).then(|| Priority::new(indexed, shard, resizes[shard], count))
    };
    let mut counts = reachable.lo.clone();
    let mut priorities: BinaryHeap<Priority> =
        (0..counts.len()).filter_map(|shard| next_priority(shard, counts[shard])).collect();
    for _ in counts.iter().sum::<u32>()..indexed.total {
        let best = priorities.pop().expect("the bands contain the shares, so they hold every slot");
        let Reverse(shard) = best.shard;
        counts[shard] += 1;
        priorities.extend(next_priority(shard, counts[shard]));
    }
    counts
}

/// Returns the lowest and the highest slot count that the scope allows each shard.
fn allowed_counts(indexed: &IndexedInput<'_>, resizes: &[Option<Resize>]) -> Bands {
    let allowed = indexed.bounds.iter().enumerate().map(|(shard, bounds)| match resizes[shard] {
        Some(Resize::Growing) => (indexed.shares.floor(shard), bounds.max_count),
        Some(Resize::Shrinking) => (bounds.min_count, indexed.shares.ceil(shard)),
        _ => (bounds.min_count, bounds.max_count),
    });
    let (lo, hi) = allowed.unzip();
    Bands { lo, hi }
}

/// A shard's priority for one more slot. The greatest wins, and the fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    precedence: Precedence,
    need: Need,
    /// `(count + ½) / weight`, so that the emptiest shard for its weight wins. This is Webster's method of
    /// apportionment (Balinski and Young, "Fair Representation").
    fill: Reverse<u64>,
    shard: Reverse<usize>,
}

/// Which shard the request names as the next owner of the slots that others give up. The last variant wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Ordinary,
    /// The shard takes these slots up to its share.
    Inheriting,
    /// The shard takes these slots whatever its share is.
    Replacing,
}

/// How a shard's slot count compares with its share. The last variant wins.
///
/// Webster's method alone can miss a share by a whole slot. With the weights 20, 3, 3, 3, 3 and 8 slots, it gives the
/// first shard 4, although its share is 5.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    Satisfied,
    BelowShareRoundedUp,
    BelowShareRoundedDown,
}

impl Priority {
    /// Returns the priority of a shard that has been given `count` slots so far.
    fn new(indexed: &IndexedInput<'_>, shard: usize, resize: Option<Resize>, count: u32) -> Self {
        let need = if count < indexed.shares.floor(shard) {
            Need::BelowShareRoundedDown
        } else if count < indexed.shares.ceil(shard) {
            Need::BelowShareRoundedUp
        } else {
            Need::Satisfied
        };
        // The scope matters only for slots that the shard receives, not for those that it keeps.
        let receives = count >= indexed.counts[shard];
        let precedence = match resize {
            Some(Resize::Replacing) if receives => Precedence::Replacing,
            Some(Resize::Inheriting) if receives && need == Need::BelowShareRoundedDown => Precedence::Inheriting,
            _ => Precedence::Ordinary,
        };
        // Weights are at most 10,000, so 32 binary places keep different quotients apart.
        let fill = (u64::from(2 * count + 1) << 32) / u64::from(indexed.bounds[shard].weight.max(1));
        Self { precedence, need, fill: Reverse(fill), shard: Reverse(shard) }
    }
}

/// Returns whether `scope` needs every move of `exact`, the plan that would balance the whole cluster.
pub(crate) fn needs_every_move(indexed: &IndexedInput<'_>, scope: &Resizes, exact: &PlanBody) -> bool {
    let mut has_unforced_donor = false;
    let mut has_unforced_receiver = false;
    for (shard, bounds) in exact.shards.iter().zip(&indexed.bounds) {
        let resize = scope.get(&shard.id).copied();
        if resize == Some(Resize::Replacing) {
            // A replacing shard takes the released slots whatever its share is, which exact balance does not respect.
            return false;
        }
        let could_keep = shard.before.min(bounds.max_count);
        let could_end_with = shard.before.max(bounds.min_count);
        has_unforced_donor |= resize != Some(Resize::Shrinking) && shard.after < could_keep;
        has_unforced_receiver |= resize != Some(Resize::Growing) && shard.after > could_end_with;
    }
    // A move is needed if its donor has to give, or its receiver has to take. If there are both an unforced donor and
    // an unforced receiver, one could give a slot less and the other take a slot less, however the plan pairs them.
    !(has_unforced_donor && has_unforced_receiver)
}
