//! Computes each shard's share of the slots by water-filling. A share is `level · weight`, clamped to the shard's
//! minimum and maximum slot count. The *level* is chosen so that the shares sum to the total. This minimizes Σ
//! share²/weight within the bounds.
//!
//! For example, 100 slots and the weights 1, 1 and 2 give the shares 25, 25 and 50. If the third shard may have at most
//! 40 slots, the level rises from 25 to 30, and the shares are 30, 30 and 40.
//!
//! Every plan starts from these shares. They are exact fractions, because the planner uses only integer arithmetic.

use slotkeeper_core::domain::Quota;

/// A shard's weight and slot count bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// The shard's relative weight. A shard of weight 0 gets exactly `min_count` slots.
    pub weight: u32,
    /// The minimum slot count.
    pub min_count: u32,
    /// The maximum slot count.
    pub max_count: u32,
}

/// Each shard's share (its ideal slot count), as fractions with a common denominator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shares {
    /// The denominator, at least 1.
    pub unit: i64,
    /// The numerators, by shard index. The share of shard `i` is `nums[i] / unit`.
    pub nums: Vec<i64>,
    /// Each share rounded down, cached.
    pub floors: Vec<u32>,
}

/// Divides `total` slots among the shards in proportion to weight, within each shard's `bounds`. Takes O(n log n) time
/// for n shards.
///
/// Requires `Σ min_count ≤ total ≤ Σ max_count`, where the two are equal for a shard of weight 0.
pub(crate) fn water_fill(bounds: &[Bounds], total: u32) -> Shares {
    let (level, unit) = proportional_level(bounds, total).unwrap_or_else(|| level_with_bounds(bounds, total));
    let share = |b: &Bounds| match b.weight {
        0 => i64::from(b.min_count) * unit,
        weight => (level * i64::from(weight)).clamp(i64::from(b.min_count) * unit, i64::from(b.max_count) * unit),
    };
    let nums: Vec<i64> = bounds.iter().map(share).collect();
    assert_eq!(nums.iter().sum::<i64>(), i64::from(total) * unit, "shares must add up to the total");
    let floors = nums.iter().map(|num| u32::try_from(num / unit).expect("a share is at most the total")).collect();
    Shares { unit, nums, floors }
}

/// Fast path: returns the slots per unit of weight as `(numerator, denominator)`, or `None` if a purely proportional
/// division would violate a shard's bounds.
fn proportional_level(bounds: &[Bounds], total: u32) -> Option<(i64, i64)> {
    let unit: i64 = bounds.iter().map(|b| i64::from(b.weight)).sum();
    let unweighted: i64 = bounds.iter().filter(|b| b.weight == 0).map(|b| i64::from(b.min_count)).sum();
    let level = i64::from(total) - unweighted;
    let fits = |b: &Bounds| {
        let share = level * i64::from(b.weight);
        b.weight == 0 || (i64::from(b.min_count) * unit <= share && share <= i64::from(b.max_count) * unit)
    };
    (unit > 0 && bounds.iter().all(fits)).then_some((level, unit))
}

/// A number of slots per unit of weight, `at / weight`, at which a shard's share starts to grow above its minimum or
/// stops growing at its maximum.
struct Breakpoint {
    at: u64,
    weight: u64,
    starts: bool,
}

/// Returns the level as `(numerator, denominator)` if some shards are held at their bounds.
///
/// The sum of the shares rises with the level, and is linear between two breakpoints: `fixed + slope · level`. Here
/// `fixed` counts the slots of the shards at a bound, and `slope` is the total weight of the others. The function
/// visits the breakpoints in ascending order until the sum reaches `total`, and then solves for the level.
fn level_with_bounds(bounds: &[Bounds], total: u32) -> (i64, i64) {
    let mut points: Vec<Breakpoint> = Vec::with_capacity(2 * bounds.len());
    for b in bounds.iter().filter(|b| b.weight > 0) {
        let weight = u64::from(b.weight);
        points.push(Breakpoint { at: b.min_count.into(), weight, starts: true });
        points.push(Breakpoint { at: b.max_count.into(), weight, starts: false });
    }
    points.sort_unstable_by(|a, b| (a.at * b.weight).cmp(&(b.at * a.weight)));
    let total = i64::from(total);
    let mut fixed: i64 = bounds.iter().map(|b| i64::from(b.min_count)).sum();
    let mut slope = 0_i64;
    let mut last = (0, 1);
    for point in &points {
        let at = signed(point.at);
        let weight = signed(point.weight);
        // Test whether the sum reaches `total` at this breakpoint. Both sides are multiplied by `weight`.
        if slope * at + fixed * weight >= total * weight {
            // Without a slope, every shard is at a bound and the sum is already `total`, so this level will do.
            return if slope == 0 { (at, weight) } else { (total - fixed, slope) };
        }
        if point.starts {
            slope += weight;
            fixed -= at;
        } else {
            slope -= weight;
            fixed += at;
        }
        last = (at, weight);
    }
    // The sum reaches `total` at the last breakpoint at the latest. The loop therefore ends without a result only if
    // all weights are 0, and then any level will do.
    last
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).expect("slot counts and weights fit in i64")
}

impl Shares {
    /// Returns the shard's share, rounded down.
    pub fn floor(&self, shard: usize) -> u32 {
        self.floors[shard]
    }

    /// Returns the shard's share, rounded up.
    pub fn ceil(&self, shard: usize) -> u32 {
        self.floor(shard) + u32::from(self.remainder(shard) > 0)
    }

    /// Returns the fractional part of the shard's share, multiplied by `unit`.
    pub fn remainder(&self, shard: usize) -> i64 {
        self.nums[shard] - i64::from(self.floors[shard]) * self.unit
    }

    /// Returns `count` minus the shard's share, multiplied by `unit`.
    pub fn deviation(&self, shard: usize, count: u32) -> i64 {
        i64::from(count) * self.unit - self.nums[shard]
    }

    /// Returns the shard's ideal slot count as a fraction in lowest terms.
    pub fn quota(&self, shard: usize) -> Quota {
        let num = self.nums[shard].unsigned_abs();
        let unit = self.unit.unsigned_abs();
        let divisor = gcd(num, unit);
        Quota { numerator: num / divisor, denominator: unit / divisor }
    }

    /// Returns all shares in lowest terms, reusing the result for consecutive equal shares.
    pub fn quotas(&self) -> impl Iterator<Item = Quota> + '_ {
        let mut last = None;
        self.nums.iter().enumerate().map(move |(shard, &num)| {
            let quota = match last {
                Some((last_num, quota)) if last_num == num => quota,
                _ => self.quota(shard),
            };
            last = Some((num, quota));
            quota
        })
    }
}

fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}
