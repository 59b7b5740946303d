//! Bars and charts of memory, keys, operations and lag, and the list of the hottest slots.

use std::cmp::Reverse;
use std::fmt::Write as _;

use askama::Template;
use askama::filters::HtmlSafe;
use slotkeeper_core::domain::{Instant, LoadFigures, SlotTable};
use slotkeeper_core::wire::{LiveSlotView, LiveStatisticsView, LoadHistoryView};

use super::Shards;
use super::text::{Markup, Number, ToHtml, escape};
use crate::format::{duration, si};

/// The size of a chart in SVG units. The stylesheet stretches it.
const WIDTH: u64 = 360;
const HEIGHT: u64 = 60;
/// A chart spans at least this time, so that a few samples do not look like a long trend.
const SPAN_MIN_MS: u64 = 60_000;
/// Samples that are further apart are not connected.
const GAP_MS: u64 = 90_000;
/// A bar turns red at this percentage of its limit.
const NEARLY_FULL_PERCENT: u128 = 90;
const SLOTS_SHOWN: usize = 20;

/// Renders `label` above a bar for `value`. The full width stands for `limit` or, without one, for `largest`.
pub(super) fn meter(label: &str, value: u64, limit: Option<u64>, largest: u64) -> Markup {
    let percent = u128::from(value) * 100 / u128::from(limit.unwrap_or(largest).max(1));
    let tone = if limit.is_some() && percent >= NEARLY_FULL_PERCENT { "bad" } else { "info" };
    let share = if limit.is_some() { format!(r#" <span class="muted">{percent}%</span>"#) } else { String::new() };
    Markup(format!(
        "<span class=\"meter {tone}\">{}{share}<svg aria-hidden=\"true\"><rect width=\"{}%\" height=\"4\"/></svg></span>",
        escape(label),
        percent.min(100),
    ))
}

/// The current load, with a chart of each figure.
#[derive(Template)]
#[template(path = "load.html")]
pub(super) struct LoadCharts {
    charts: Vec<Chart>,
    span: String,
}

impl HtmlSafe for LoadCharts {}

struct Chart {
    name: &'static str,
    current: String,
    limit: Option<String>,
    peak: String,
    path: String,
}

impl LoadCharts {
    /// Draws `history`, followed by `current` if it is known.
    pub fn new(current: Option<LoadFigures>, history: &LoadHistoryView, now: Instant) -> Self {
        type Figure = (&'static str, fn(&LoadFigures) -> Option<u64>, fn(u64) -> String);
        let figures: [Figure; 4] = [
            ("Memory", |load| Some(load.used_bytes), Number::iec),
            ("Keys", |load| Some(load.keys), si),
            ("Operations per second", |load| Some(load.ops_per_second), si),
            ("Replication lag", |load| load.lag_bytes, Number::iec),
        ];
        let samples = history.samples.iter().map(|sample| (now.since_ms(sample.at.0), sample.load));
        let samples: Vec<(u64, LoadFigures)> = samples.chain(current.map(|load| (0, load))).collect();
        let span_ms = samples.first().map_or(0, |(age_ms, _)| *age_ms).max(SPAN_MIN_MS);
        let mut charts = figures.map(|(name, figure, format)| {
            let points: Vec<(u64, u64)> =
                samples.iter().filter_map(|(age, load)| Some((*age, figure(load)?))).collect();
            let peak = points.iter().map(|(_, value)| *value).max();
            Chart {
                name,
                current: current.as_ref().and_then(figure).map_or_else(|| "–".to_owned(), format),
                limit: None,
                peak: peak.map_or_else(|| "No samples".to_owned(), |peak| format!("Peak {}", format(peak))),
                path: draw(&points, span_ms, peak.unwrap_or(0)),
            }
        });
        charts[0].limit = current.and_then(|load| load.max_bytes).map(Number::iec);
        Self { charts: charts.into(), span: duration((span_ms + 30_000) / 60_000 * 60) }
    }
}

/// Returns an SVG path through `points`, which are `(age in milliseconds, value)`. The vertical axis begins at zero.
fn draw(points: &[(u64, u64)], span_ms: u64, peak: u64) -> String {
    let mut path = String::new();
    let mut previous_ms = None;
    for &(age_ms, value) in points {
        let x = WIDTH - age_ms.min(span_ms) * WIDTH / span_ms;
        let y = u128::from(HEIGHT) - u128::from(value) * u128::from(HEIGHT) / u128::from(peak.max(1));
        let is_connected = previous_ms.replace(age_ms).is_some_and(|previous: u64| previous.abs_diff(age_ms) <= GAP_MS);
        // A segment without length draws a single sample as a dot.
        let _ = if is_connected { write!(path, "L{x} {y}") } else { write!(path, "M{x} {y}h0") };
    }
    path
}

#[derive(Template)]
#[template(path = "hot_slots.html")]
pub struct HotSlots<'a> {
    pub statistics: LiveStatisticsView,
    pub table: &'a SlotTable,
    pub shards: Shards<'a>,
}

impl HotSlots<'_> {
    fn has_cpu_times(&self) -> bool {
        self.statistics.slots.iter().all(|slot| slot.busy_us.is_some())
    }

    /// Returns the slots with the most CPU time or, if that is unknown, the largest ones, each with its share.
    fn rows(&self) -> Vec<(&LiveSlotView, Markup)> {
        let has_cpu_times = self.has_cpu_times();
        let weight = |slot: &LiveSlotView| if has_cpu_times { slot.busy_us } else { slot.bytes }.unwrap_or(0);
        let mut slots: Vec<&LiveSlotView> = self.statistics.slots.iter().filter(|slot| weight(slot) > 0).collect();
        slots.sort_by_key(|slot| Reverse(weight(slot)));
        let total: u128 = slots.iter().map(|slot| u128::from(weight(slot))).sum();
        let largest = slots.first().map_or(0, |slot| weight(slot));
        let share = |slot: &LiveSlotView| {
            let hundredths = u128::from(weight(slot)) * 10_000 / total.max(1);
            meter(&format!("{}.{:02}%", hundredths / 100, hundredths % 100), weight(slot), None, largest)
        };
        slots.into_iter().take(SLOTS_SHOWN).map(|slot| (slot, share(slot))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_has_a_gap_where_samples_are_missing() {
        let points = [(360_000, 0), (350_000, 30), (10_000, 60), (0, 15)];
        assert_eq!(draw(&points, 360_000, 60), "M0 60h0L10 30M350 0h0L360 45");
    }
}
