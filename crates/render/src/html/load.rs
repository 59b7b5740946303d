//! The web console's pictures of load: memory, keys, operations per second and replication lag.
//!
//! - `meter` draws a small bar for a table cell.
//! - `LoadCharts` draws the recent history of a cluster or a node, as one SVG line chart per figure.
//! - [`HotSlots`] is the page that lists the busiest or largest slots.

use std::cmp::Reverse;
use std::fmt::Write as _;

use askama::Template;
use askama::filters::HtmlSafe;
use slotkeeper_core::domain::{Instant, LoadFigures, SlotTable};
use slotkeeper_core::wire::{LiveSlotView, LiveStatisticsView, LoadHistoryView};

use super::ShardIndex;
use super::text::{Markup, Number, ToHtml, escape};
use crate::format::{duration, si};

/// The size of a chart in SVG units. The stylesheet stretches it.
const WIDTH: u64 = 360;
const HEIGHT: u64 = 60;
/// A chart spans at least this time, so that a few samples do not look like a long trend.
const SPAN_MIN_MS: u64 = 60_000;
/// Samples that are further apart are not connected, so that an outage shows as a gap. They are normally 10 s apart.
const GAP_MS: u64 = 90_000;
/// A bar turns red at this percentage of its limit.
const NEARLY_FULL_PERCENT: u128 = 90;
const SLOTS_SHOWN: usize = 20;
const MINUTE_MS: u64 = 60_000;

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
    /// The time that the charts cover, such as `12m`.
    span: String,
}

impl HtmlSafe for LoadCharts {}

/// One figure's chart. Its current value, limit and peak are formatted for display.
struct Chart {
    name: &'static str,
    current: String,
    limit: Option<String>,
    peak: String,
    /// The `d` attribute of the SVG path.
    path: String,
}

struct Sample {
    age_ms: u64,
    load: LoadFigures,
}

impl LoadCharts {
    /// Draws `history`, followed by `current` if it is known.
    pub fn new(current: Option<LoadFigures>, history: &LoadHistoryView, now: Instant) -> Self {
        let mut samples: Vec<Sample> = history
            .samples
            .iter()
            .map(|sample| Sample { age_ms: now.since_ms(sample.at.0), load: sample.load })
            .collect();
        if let Some(load) = current {
            samples.push(Sample { age_ms: 0, load });
        }
        let oldest_age_ms = samples.first().map_or(0, |sample| sample.age_ms);
        let span_ms = oldest_age_ms.max(SPAN_MIN_MS);

        let chart = |name, figure, format| Chart::new(name, figure, format, &samples, current, span_ms);
        let limit = current.and_then(|load| load.max_bytes).map(Number::iec);
        let charts = vec![
            Chart { limit, ..chart("Memory", |load| Some(load.used_bytes), Number::iec) },
            chart("Keys", |load| Some(load.keys), si),
            chart("Operations per second", |load| Some(load.ops_per_second), si),
            chart("Replication lag", |load| load.lag_bytes, Number::iec),
        ];
        let span_minutes = (span_ms + MINUTE_MS / 2) / MINUTE_MS;
        Self { charts, span: duration(span_minutes * 60) }
    }
}

impl Chart {
    /// Draws the value that `figure` selects from each sample.
    fn new(
        name: &'static str,
        figure: fn(&LoadFigures) -> Option<u64>,
        format: fn(u64) -> String,
        samples: &[Sample],
        current: Option<LoadFigures>,
        span_ms: u64,
    ) -> Self {
        let points: Vec<(u64, u64)> =
            samples.iter().filter_map(|sample| Some((sample.age_ms, figure(&sample.load)?))).collect();
        let peak = points.iter().map(|(_, value)| *value).max();
        Self {
            name,
            current: current.as_ref().and_then(figure).map_or_else(|| "–".to_owned(), format),
            limit: None,
            peak: peak.map_or_else(|| "No samples".to_owned(), |peak| format!("Peak {}", format(peak))),
            path: draw(&points, span_ms, peak.unwrap_or(0)),
        }
    }
}

/// Returns an SVG path through `points`, which are `(age in milliseconds, value)`. The vertical axis begins at zero.
fn draw(points: &[(u64, u64)], span_ms: u64, peak: u64) -> String {
    let mut path = String::new();
    let mut previous_ms = None;
    for &(age_ms, value) in points {
        // The present is at the right edge. SVG coordinates grow downwards, so the peak is at y = 0.
        let x = WIDTH - age_ms.min(span_ms) * WIDTH / span_ms;
        let y = u128::from(HEIGHT) - u128::from(value) * u128::from(HEIGHT) / u128::from(peak.max(1));
        let is_connected = previous_ms.is_some_and(|previous: u64| previous.abs_diff(age_ms) <= GAP_MS);
        previous_ms = Some(age_ms);
        // A segment without length draws a single sample as a dot.
        let _ = if is_connected { write!(path, "L{x} {y}") } else { write!(path, "M{x} {y}h0") };
    }
    path
}

/// The page of the hottest slots. `hot_slots.html` calls the methods.
#[derive(Template)]
#[template(path = "hot_slots.html")]
pub struct HotSlots<'a> {
    pub statistics: LiveStatisticsView,
    pub table: &'a SlotTable,
    pub shards: ShardIndex<'a>,
}

impl HotSlots<'_> {
    fn has_cpu_times(&self) -> bool {
        self.statistics.slots.iter().all(|slot| slot.busy_us.is_some())
    }

    /// Returns the slots with the most CPU time or, if that is unknown, the largest ones, each with its share.
    fn rows(&self) -> Vec<(&LiveSlotView, Markup)> {
        let has_cpu_times = self.has_cpu_times();
        let load =
            |slot: &LiveSlotView| if has_cpu_times { slot.busy_us.unwrap_or(0) } else { slot.bytes.unwrap_or(0) };
        let mut slots: Vec<&LiveSlotView> = self.statistics.slots.iter().filter(|slot| load(slot) > 0).collect();
        slots.sort_by_key(|slot| Reverse(load(slot)));
        let total: u128 = slots.iter().map(|slot| u128::from(load(slot))).sum();
        let largest = slots.first().map_or(0, |slot| load(slot));
        let share = |slot: &LiveSlotView| {
            let hundredths = u128::from(load(slot)) * 10_000 / total.max(1);
            meter(&format!("{}.{:02}%", hundredths / 100, hundredths % 100), load(slot), None, largest)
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
