//! Decides how many slots each shard should own after a rebalance, so that as few slots as possible move.
//!
//! Every slot above a band must leave its shard, and every slot missing from a band must arrive. One move can do both,
//! so the larger of the two totals is the minimum number of moves. [`choose`] always meets it.
//!
//! For example, three equal shards own 8, 3 and 1 of 12 slots. Each share is 4, and a tolerance of 25% gives the band
//! `3..=5`. The first shard has a surplus of 3, and the last has a deficit of 2, so 3 moves are needed. The counts 5, 4
//! and 3 need no more than that.

use std::cmp::Reverse;

use slotkeeper_core::domain::Tolerance;

use super::quota::{Bounds, Shares};

/// The band `lo..=hi` of each shard, by shard index.
///
/// A band belongs to one plan. It lies within the shard's `Bounds`, which hold for every plan and come from
/// settings such as `min_slots` and `max_slots`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bands {
    pub lo: Vec<u32>,
    pub hi: Vec<u32>,
}

/// The minimum number of moves. Every surplus slot must leave its shard, and every deficit must be filled by a move or
/// an unassigned slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LowerBound {
    /// The total number of slots by which shards exceed their bands.
    pub surplus: u32,
    /// The total number of slots by which shards fall short of their bands.
    pub deficit: u32,
    /// `max(surplus, deficit − unassigned, 0)`.
    pub moves: u32,
}

impl Bands {
    /// Returns the limits for exact balance: each shard's ideal slot count, rounded down and rounded up.
    pub fn exact(shares: &Shares) -> Self {
        let all = 0..shares.nums.len();
        Self { lo: all.clone().map(|i| shares.floor(i)).collect(), hi: all.map(|i| shares.ceil(i)).collect() }
    }

    /// Returns bands that let each shard deviate from its share by `tolerance`, which is in parts per million. The
    /// share rounded down or up is always allowed. The shard's own `bounds` narrow the band.
    ///
    /// A shard of weight 0 gets no tolerance, because it is being emptied. Its share is exactly `min_count`, the slots
    /// that it must keep.
    pub fn tolerant(shares: &Shares, bounds: &[Bounds], tolerance: Tolerance) -> Self {
        const MILLION: i128 = 1_000_000;
        let ppm = i128::from(tolerance.0).min(MILLION);
        // Shard `i` has the share `shares.nums[i] / shares.unit`. Integer arithmetic keeps the rounding exact.
        let unit = i128::from(shares.unit) * MILLION;
        let slots = |count: i128| u32::try_from(count).expect("a slot limit is at most twice the total slot count");
        let band = |(i, b): (usize, &Bounds)| {
            let share = i128::from(shares.nums[i]);
            // Both limits are rounded towards the share. Adding `unit - 1` makes the first division round up.
            let lo = slots((share * (MILLION - ppm) + unit - 1) / unit).min(shares.floor(i)).max(b.min_count);
            let hi = slots(share * (MILLION + ppm) / unit).max(shares.ceil(i)).min(b.max_count);
            if b.weight == 0 { (shares.floor(i), shares.floor(i)) } else { (lo, hi) }
        };
        let (lo, hi) = bounds.iter().enumerate().map(band).unzip();
        Self { lo, hi }
    }

    /// Returns limits in which each shard's minimum and maximum both equal its entry in `counts`.
    pub fn fixed(counts: &[u32]) -> Self {
        Self { lo: counts.to_vec(), hi: counts.to_vec() }
    }

    /// Returns the fewest moves that bring the present `counts` into the bands. Assigning one of the `unassigned` slots
    /// does not count as a move.
    pub fn lower_bound(&self, counts: &[u32], unassigned: u32) -> LowerBound {
        let surplus = counts.iter().zip(&self.hi).map(|(c, hi)| c.saturating_sub(*hi)).sum();
        let deficit: u32 = counts.iter().zip(&self.lo).map(|(c, lo)| lo.saturating_sub(*c)).sum();
        LowerBound { surplus, deficit, moves: deficit.saturating_sub(unassigned).max(surplus) }
    }

    /// Narrows the bands to the counts that a plan with the fewest moves can reach. Any counts within the result that
    /// add up to the total need only that many moves.
    ///
    /// `counts` has the present slot counts, and `nearest` the count closest to that within each band. There are two
    /// cases:
    ///
    /// - The surplus and unassigned slots cover all deficits. No shard then needs to give more than its surplus, so
    ///   `nearest` is the minimum.
    /// - They do not, and other shards must give slots too. No shard then takes more than its deficit, so `nearest` is
    ///   the maximum.
    pub fn narrow_to_fewest_moves(&self, counts: &[u32], unassigned: u32) -> Self {
        let nearest: Vec<u32> =
            counts.iter().zip(self.lo.iter().zip(&self.hi)).map(|(c, (lo, hi))| *c.clamp(lo, hi)).collect();
        let needed = self.lower_bound(counts, unassigned);
        if needed.surplus + unassigned >= needed.deficit {
            Self { lo: nearest, hi: self.hi.clone() }
        } else {
            Self { lo: self.lo.clone(), hi: nearest }
        }
    }
}

/// Returns a target slot count for each shard, within `bands`. The counts sum to `total` and need the fewest moves.
/// Among such counts, they are the closest to the ideal `shares`.
///
/// This is the largest remainder method with bounds:
///
/// 1. Give each shard its share rounded down, plus an offset, `level`, that is the same for all. Clamp the result to
///    the narrowed bands of `Bands::narrow_to_fewest_moves`.
/// 2. Find the highest level at which the sum is at most `total`. In the example at the top of this file, level 0 gives
///    5 + 4 + 4, which is too much, and level -1 gives 5 + 3 + 3.
/// 3. Give the leftover slots to the shards whose shares have the largest fractional parts. Ties go by `place(shard)`,
///    the shard's position in the slot table, so that adjacent shards can give one contiguous range.
pub(crate) fn choose(
    counts: &[u32],
    bands: &Bands,
    shares: &Shares,
    unassigned: u32,
    total: u32,
    place: impl Fn(usize) -> u32,
) -> Vec<u32> {
    let narrowed = bands.narrow_to_fewest_moves(counts, unassigned);
    let counts_at = |level: i32| {
        let limits = shares.floors.iter().zip(narrowed.lo.iter().zip(&narrowed.hi));
        limits.map(move |(floor, (lo, hi))| floor.saturating_add_signed(level).max(*lo).min(*hi))
    };
    let sum = |level: i32| counts_at(level).sum::<u32>();
    let farthest = i32::try_from(total).expect("the total slot count is at most 16384") + 1;
    // The sum is at most `total` at the level `below`. No level from `above` on needs to be tried.
    let mut below = -farthest;
    let mut above = farthest;
    let [fewest, most] = [&narrowed.lo, &narrowed.hi].map(|limits| limits.iter().sum::<u32>());
    assert!(fewest <= total && total <= most, "the shards' slot limits cannot add up to the total slot count");
    // Try the offsets 0 and 1 before the binary search, because the answer is 0 in the common case of exact balance.
    for guess in [0, 1] {
        if sum(guess) <= total { below = below.max(guess) } else { above = above.min(guess) }
    }
    while above - below > 1 {
        let middle = below.midpoint(above);
        if sum(middle) <= total { below = middle } else { above = middle }
    }
    let mut targets: Vec<u32> = counts_at(below).collect();
    let mut left = total - targets.iter().sum::<u32>();
    if left > 0 {
        // The next level would hand out too many slots, so only some of the shards that it raises get one.
        let mut raised = Vec::new();
        for (shard, count) in counts_at(below + 1).enumerate() {
            if count > targets[shard] {
                raised.push(shard);
            }
        }
        raised.sort_by_key(|&shard| (Reverse(shares.remainder(shard)), place(shard), shard));
        for shard in raised.into_iter().take(left as usize) {
            targets[shard] += 1;
            left -= 1;
        }
    }
    assert_eq!(left, 0, "slots are left over after choosing every shard's target count");
    targets
}
