//! The minimum number of moves as a function of the tolerance.

use slotkeeper_core::domain::{CurvePoint, Goal, Tolerance};

use super::model::index::IndexedInput;

/// The tolerances at which the curve is sampled, in parts per million.
pub(super) const TOLERANCES: [u32; 14] =
    [0, 5_000, 10_000, 20_000, 30_000, 50_000, 75_000, 100_000, 150_000, 200_000, 300_000, 500_000, 750_000, 1_000_000];

/// Returns the minimum number of moves at each sampled tolerance. The result is empty if the table is already balanced
/// or `goal` does not balance slot counts.
pub(super) fn of(goal: Goal, indexed: &IndexedInput<'_>) -> Vec<CurvePoint> {
    if matches!(goal, Goal::DrainOnly | Goal::BalanceLoad { .. }) {
        return Vec::new();
    }
    // A shard that already owns its share, rounded down or up, needs no move at any tolerance. Filter those out once.
    let is_within =
        |shard: usize| (indexed.shares.floor(shard)..=indexed.shares.ceil(shard)).contains(&indexed.counts[shard]);
    let outside: Vec<usize> = (0..indexed.counts.len()).filter(|&shard| !is_within(shard)).collect();
    sample(|tolerance| moves(indexed, &outside, tolerance))
}

/// Calls `moves` for each of `TOLERANCES` in ascending order, stopping after the first that needs no move.
pub(super) fn sample(moves: impl Fn(Tolerance) -> u32) -> Vec<CurvePoint> {
    let mut curve: Vec<CurvePoint> = Vec::new();
    for tolerance in TOLERANCES.map(Tolerance) {
        let moves = moves(tolerance);
        curve.push(CurvePoint { tolerance, moves });
        if moves == 0 {
            break;
        }
    }
    // Ensure that the move count never rises with the tolerance. Raising the earlier points is valid, because a lower
    // bound for one tolerance also holds for all smaller ones. Load goals need this, because the tolerance determines
    // which slots are too hot to balance, and thus each shard's target load.
    let mut wider = 0;
    for point in curve.iter_mut().rev() {
        wider = point.moves.max(wider);
        point.moves = wider;
    }
    if curve.len() == 1 && curve[0].moves == 0 { Vec::new() } else { curve }
}

/// Returns the minimum number of moves that meets `tolerance`. This is a faster form of
/// `Bands::tolerant(..).lower_bound(..).moves` that visits only the unbalanced shards, listed in `outside`.
fn moves(indexed: &IndexedInput<'_>, outside: &[usize], tolerance: Tolerance) -> u32 {
    const MILLION: i64 = 1_000_000;
    let shares = &indexed.shares;
    let ppm = i64::from(tolerance.0);
    let mut surplus = 0_u32;
    let mut deficit = 0_u32;
    for &shard in outside {
        let count = indexed.counts[shard];
        let bounds = &indexed.bounds[shard];
        let num = shares.nums[shard];
        let unit = shares.unit;
        // Cannot overflow: there are at most 16384 slots and 16384 shards of weight 10000.
        if count > shares.ceil(shard) {
            let wide = num / MILLION * (MILLION + ppm) + num % MILLION * (MILLION + ppm) / MILLION;
            let wide = u32::try_from(wide / unit).expect("a slot limit is at most twice the total slot count");
            let hi = if bounds.weight == 0 { shares.floor(shard) } else { wide.max(shares.ceil(shard)).min(bounds.ub) };
            surplus += count.saturating_sub(hi);
        } else {
            let narrow = num / MILLION * (MILLION - ppm) + (num % MILLION * (MILLION - ppm) + MILLION - 1) / MILLION;
            let narrow = u32::try_from((narrow + unit - 1) / unit).expect("a minimum slot count is at most 16384");
            let lo =
                if bounds.weight == 0 { shares.floor(shard) } else { narrow.min(shares.floor(shard)).max(bounds.lb) };
            deficit += lo.saturating_sub(count);
        }
    }
    surplus.max(deficit.saturating_sub(indexed.unassigned))
}
