//! The lines of a plan's summary that say how evenly the shards are loaded before and after the plan.
//!
//! A shard's *deviation* is how far it is from its share. Most plans balance the number of slots. A plan can instead
//! balance a load to within a tolerance, and then also has a table of the loads. Tolerances and deviations of a load
//! arrive in parts per million.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use slotkeeper_core::domain::{LoadMetric, ShardId, ShardState, Tolerance};
use slotkeeper_core::wire::plan::{LoadView, PlanView, ShardChangeView, ShardLoadView};

use super::labels::fit_name;
use super::{ShortIds, WIDTH};
use crate::format::iec;
use crate::text::{escape, plural, wrap};

/// Maximum number of shards listed without `--full`.
const SHARDS_SHOWN: usize = 20;

/// The width of the longest note after a row of the load table, which is `hot slot` with its gap of three spaces.
const NOTE_WIDTH: usize = 11;

/// The number of spaces between two columns of the load table.
const GAP_WIDTH: usize = 2;

/// The range of the width to which the load table truncates a shard's name.
const NAME_WIDTH_MIN: usize = 8;

const NAME_WIDTH_MAX: usize = 30;

const HEADINGS: [&str; 6] = ["BEFORE", "DEV", "AFTER", "DEV", "MIN", "MAX"];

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

struct Row {
    name: String,
    /// One cell for each of `HEADINGS`.
    numbers: [String; 6],
    note: &'static str,
}

/// Formats a table of each shard's load before and after the plan, the deviation from its weighted share, and the
/// minimum and maximum load allowed.
///
/// `changes` supplies the weights. Unless `everything` is set, a long table is cut off, and its last line suggests
/// `full_option`, such as `--full`.
///
/// ```text
/// LOAD     BEFORE     DEV  AFTER    DEV  MIN   MAX
/// cache-1    1500  +50.0%   1010  +1.0%  950  1050
/// ```
///
/// By its weight, this shard should carry 1000. `DEV` is its deviation from that. `MIN` and `MAX` are the loads that
/// the plan's tolerance allows, here 5%.
pub(super) fn format_load_table(
    load: &LoadView,
    changes: &[ShardChangeView],
    names: &ShortIds,
    everything: bool,
    full_option: &str,
) -> String {
    let shown = if everything { load.shards.len() } else { load.shards.len().min(SHARDS_SHOWN) };
    let amount = |amount: u64| match load.metric {
        LoadMetric::Bytes => iec(amount),
        LoadMetric::Keys | LoadMetric::Ops => amount.to_string(),
    };
    let shares = Shares::of(load, changes);
    let mut rows = vec![Row { name: "LOAD".to_owned(), numbers: HEADINGS.map(str::to_owned), note: "" }];
    for shard in &load.shards[..shown] {
        let deviation = |amount| shares.deviation(&shard.shard, amount);
        let numbers = [
            amount(shard.before),
            deviation(shard.before),
            amount(shard.after),
            deviation(shard.after),
            amount(shard.min),
            amount(shard.max),
        ];
        rows.push(Row { name: names.shard(shard.shard.as_str()).to_owned(), numbers, note: choose_note(load, shard) });
    }
    let mut text = lay_out(&rows);
    if shown < load.shards.len() {
        let _ = writeln!(text, "… and {} more ({full_option} lists all)", load.shards.len() - shown);
    }
    text
}

fn choose_note(load: &LoadView, shard: &ShardLoadView) -> &'static str {
    let is_within_tolerance = (shard.min..=shard.max).contains(&shard.after);
    if !is_within_tolerance {
        return "   outside";
    }
    // A slot is hot if its load alone is more than any shard may carry.
    let has_hot_slot = load.hot.iter().any(|hot| hot.shard == shard.shard);
    if has_hot_slot { "   hot slot" } else { "" }
}

/// Aligns the names to the left, and the numbers to the right.
fn lay_out(rows: &[Row]) -> String {
    let widest = |column: usize| rows.iter().map(|row| row.numbers[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; 6] = std::array::from_fn(widest);
    // The names get the width that the numbers and the note leave. An address is never truncated, and may exceed it.
    let numbers_width: usize = widths.iter().map(|width| width + GAP_WIDTH).sum();
    let max_width = WIDTH.saturating_sub(numbers_width + NOTE_WIDTH).clamp(NAME_WIDTH_MIN, NAME_WIDTH_MAX);
    let names: Vec<String> = rows.iter().map(|row| fit_name(&row.name, max_width)).collect();
    let name_width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    let mut text = String::new();
    for (row, name) in rows.iter().zip(names) {
        let _ = write!(text, "{name:name_width$}");
        for (cell, width) in row.numbers.iter().zip(widths) {
            let _ = write!(text, "  {cell:>width$}");
        }
        let _ = writeln!(text, "{}", row.note);
    }
    text
}

/// The inputs for each shard's target load, which is `load * weight / total_weight`. `load` excludes the load that must
/// stay on draining or zero-weight shards.
struct Shares<'a> {
    /// The weights of the shards that are to carry load: those that are active and have a positive weight.
    weights: BTreeMap<&'a ShardId, i128>,
    total_weight: i128,
    load: i128,
}

impl<'a> Shares<'a> {
    fn of(load: &LoadView, changes: &'a [ShardChangeView]) -> Self {
        let active = changes.iter().filter(|change| change.state == ShardState::Active);
        let weights: BTreeMap<&ShardId, i128> =
            active.map(|change| (&change.id, i128::from(change.weight.get()))).filter(|(_, w)| *w > 0).collect();
        // Any other shard should end up empty. Its `min` is the load that cannot leave it.
        let excluded = load.shards.iter().filter(|shard| !weights.contains_key(&shard.shard));
        let kept: i128 = excluded.map(|shard| i128::from(shard.min)).sum();
        Self { total_weight: weights.values().sum(), load: i128::from(load.total) - kept, weights }
    }

    /// Formats how far the load `amount` is from the shard's target load, such as `+1.9%`. Returns an empty string if
    /// the target is zero.
    fn deviation(&self, shard: &ShardId, amount: u64) -> String {
        // `target` and `excess` are both multiplied by the total weight, so that no division rounds them.
        let target = self.weights.get(shard).map_or(0, |weight| weight * self.load);
        if target <= 0 {
            return String::new();
        }
        let excess = i128::from(amount) * self.total_weight - target;
        // Tenths of a percent. Adding half of the divisor rounds to the nearest one.
        let tenths = (excess.abs() * 1000 + target / 2) / target;
        let sign = if tenths == 0 {
            ""
        } else if excess < 0 {
            "-"
        } else {
            "+"
        };
        format!("{sign}{}.{}%", tenths / 10, tenths % 10)
    }
}
