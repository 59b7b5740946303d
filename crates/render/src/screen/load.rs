//! The lines of a plan's summary that say how evenly the shards are loaded before and after the plan.
//!
//! A shard's *share* is its part of the total, in proportion to its weight, and its *deviation* is how far it is from
//! that. Most plans balance the number of slots. A plan can instead balance a *load*, which is keys, bytes or
//! operations, to within a *tolerance*. Tolerances and deviations of a load arrive in parts per million.

use std::fmt::Write as _;

use slotkeeper_core::domain::Tolerance;
use slotkeeper_core::wire::plan::{PlanView, ShardChangeView};

use super::{ShortIds, WIDTH};
use crate::text::{escape, plural, wrap};

/// Formats the load lines of the summary.
pub(super) fn summarize_load(plan: &PlanView, names: &ShortIds) -> String {
    let mut text = String::new();
    if let Some(load) = &plan.load {
        let percent = |ppm| Tolerance(ppm).percent();
        let _ = writeln!(
            text,
            "  {}: largest deviation {} % -> {} % (tolerance {} %)",
            load.metric.as_str(),
            percent(load.before_ppm),
            percent(load.reached_ppm),
            percent(load.requested_ppm)
        );
        // The planner says why it could not bring every shard within the tolerance.
        if let Some(message) = &load.unreached {
            let message = format!("NOT REACHED: {}", names.shorten(&escape(message)));
            for line in wrap(&message, WIDTH - 2) {
                let _ = writeln!(text, "  {line}");
            }
        }
    }
    text
}

/// Formats a line that names the shard whose slot count is farthest from its weighted share, both before and after the
/// plan. Returns an empty string if there is no change to report.
pub(super) fn describe_largest_deviation(plan: &PlanView, names: &ShortIds) -> String {
    let worst = &plan.summary.worst_deviation;
    // Stay silent if the shards are balanced before and after, or if the plan changes no shard's count.
    let is_same = worst.before == worst.after;
    let keeps_all_counts = plan.shards.iter().all(|shard| shard.before == shard.after);
    if is_same && (worst.after == 0 || keeps_all_counts) {
        return String::new();
    }
    // The summary has only the amounts, so look for a shard that deviates by that much.
    let describe = |excess: i64, slots: fn(&ShardChangeView) -> u32| {
        if excess == 0 {
            return Some("none".to_owned());
        }
        let shard = plan.shards.iter().find(|shard| deviation(shard, slots(shard)) == Some(excess))?;
        let direction = if excess < 0 { "few" } else { "many" };
        let slots = plural(excess.unsigned_abs(), "slot");
        Some(format!("{}, {slots} too {direction}", names.shard(shard.id.as_str())))
    };
    let (Some(before), Some(after)) =
        (describe(worst.before, |shard| shard.before), describe(worst.after, |shard| shard.after))
    else {
        return String::new();
    };
    let message = format!("largest deviation: {before}; afterwards {after}");
    wrap(&message, WIDTH - 2).iter().flat_map(|line| ["  ", line, "\n"]).collect()
}

/// Returns how far `slots` is above (positive) or below the shard's weighted share of the slots, rounded toward zero.
/// Returns `None` if `shard.quota` is not a valid fraction.
fn deviation(shard: &ShardChangeView, slots: u32) -> Option<i64> {
    // The quota is the exact share as text, such as `4096` or `16384/3`.
    let (numerator, denominator) = shard.quota.split_once('/').unwrap_or((&shard.quota, "1"));
    let numerator = numerator.parse::<i128>().ok()?;
    let denominator = denominator.parse::<i128>().ok()?;
    if denominator == 0 {
        return None;
    }
    i64::try_from((i128::from(slots) * denominator - numerator) / denominator).ok()
}
