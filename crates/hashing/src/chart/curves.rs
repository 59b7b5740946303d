//! The lower panel of the chart: cache misses over time.
//!
//! `slotkeeper compare` draws one curve per hash family (an algorithm that maps keys to nodes). It shows the misses
//! that follow a change of the node list.

use super::svg::{Anchor, Svg};
use super::{Scale, group_digits, round_step};
use crate::{Comparison, Family, MissCurve};

/// The x coordinates of the panel's edges, in pixels.
const LEFT: i64 = 118;
const RIGHT: i64 = 790;
const HEIGHT: i64 = 220;
/// The height of one row of the legend, in pixels.
const LINE: i64 = 18;
/// Height including the axis labels.
pub(super) const TOTAL_HEIGHT: i64 = HEIGHT + 72;

/// Nearly identical curves, drawn in one color.
type Group<'a> = Vec<(Family, &'a MissCurve)>;

/// Draws the panel with its axes and legend. `top` is the upper edge of the plot, and the headings go above it.
///
/// The first argument of each drawing call is a CSS class of the chart's stylesheet. The classes `c0`, `c1` and so on
/// are the line styles of the groups.
pub(super) fn draw(svg: &mut Svg, comparison: &Comparison, top: i64) {
    let groups = group_curves(comparison);
    svg.text("head", Anchor::Start, (20, top - 44), "Cache misses sent to the backing store");
    let subtitle = format!(
        "the event starts at 0 s; slots move at {}/s, other families switch at once; nearly identical curves \
         share a color",
        comparison.slots_per_second
    );
    svg.text("dim", Anchor::Start, (20, top - 24), &subtitle);
    let bottom = top + HEIGHT;
    let all = || groups.iter().flatten();
    let max = all().map(|(_, curve)| curve.peak_per_second).max().unwrap_or(0).max(1);
    let rate_axis = LogAxis { bottom, decades: u64::from(max.ilog10()) + 1 };
    draw_rate_axis(svg, rate_axis, top);
    let span_ms = all().next().map_or(1000, |(_, curve)| curve.step_ms * curve.misses.len() as u64);
    let time_axis = Scale { from: LEFT, to: RIGHT, max: span_ms };
    draw_time_axis(svg, time_axis, bottom);
    for (index, group) in groups.iter().enumerate() {
        for (_, curve) in group {
            // Plot each time step at its middle. `LogAxis::of` takes thousandths of a miss per second.
            let point = |(step, misses): (u64, &u64)| {
                (
                    time_axis.at(step * curve.step_ms + curve.step_ms / 2),
                    rate_axis.of(misses * 1_000_000 / curve.step_ms),
                )
            };
            svg.polyline(&format!("c{index}"), &(0..).zip(&curve.misses).map(point).collect::<Vec<_>>());
        }
    }
    draw_legend(svg, comparison, &groups, top - 8);
}

fn draw_rate_axis(svg: &mut Svg, axis: LogAxis, top: i64) {
    let bottom = axis.bottom;
    svg.line("grid", (LEFT, bottom), (RIGHT, bottom));
    svg.text("dim", Anchor::End, (LEFT - 10, bottom + 5), "0");
    for decade in 0..=axis.decades {
        let value = 10_u64.pow(u32::try_from(decade).expect("the axis spans at most 20 powers of ten"));
        let y = axis.of(value * 1000);
        svg.line("grid", (LEFT, y), (RIGHT, y));
        svg.text("dim", Anchor::End, (LEFT - 10, y + 5), &group_digits(value));
    }
    svg.upright("dim", (36, i64::midpoint(top, bottom)), "misses per second (log)");
}

fn draw_time_axis(svg: &mut Svg, scale: Scale, bottom: i64) {
    let span_ms = scale.max;
    // At most eight intervals, of a round length and at least one second.
    let step = round_step(span_ms.div_ceil(8).max(1000));
    for tick in (0..=span_ms).step_by(usize::try_from(step).expect("the step fits in usize")) {
        svg.line("axis", (scale.at(tick), bottom), (scale.at(tick), bottom + 5));
        svg.text("dim", Anchor::Middle, (scale.at(tick), bottom + 22), &(tick / 1000).to_string());
    }
    svg.line("axis", (LEFT, bottom), (RIGHT, bottom));
    svg.text("dim", Anchor::Middle, (i64::midpoint(LEFT, RIGHT), bottom + 44), "seconds after the event begins");
}

/// Lists each family with its peak miss rate.
fn draw_legend(svg: &mut Svg, comparison: &Comparison, groups: &[Group], top: i64) {
    // The x coordinates of the three columns: the line sample, the name and the peak rate.
    let line = RIGHT + 16;
    let name = RIGHT + 46;
    let number = 980;
    svg.text("dim", Anchor::End, (number, top), "peak/s");
    let mut y = top;
    for (index, group) in groups.iter().enumerate() {
        y += 4;
        for (family, curve) in group {
            y += LINE;
            svg.line(&format!("c{index}"), (line, y - 5), (line + 24, y - 5));
            svg.text("name", Anchor::Start, (name, y), family.as_str());
            svg.text("value", Anchor::End, (number, y), &group_digits(curve.peak_per_second));
        }
    }
    y += 4;
    // List last the families that do not support the event.
    for outcome in comparison.outcomes.iter().filter(|outcome| outcome.figures.is_err()) {
        y += LINE;
        svg.text("dim", Anchor::Start, (name, y), outcome.family.as_str());
        svg.text("dim", Anchor::End, (number, y), "n/a");
    }
}

/// Groups nearly identical miss curves, so that they can share a color. In descending order of peak miss rate, each
/// curve joins the first group whose leading curve is close to it.
fn group_curves(comparison: &Comparison) -> Vec<Group<'_>> {
    let results =
        comparison.outcomes.iter().filter_map(|outcome| Some((outcome.family, outcome.figures.as_ref().ok()?)));
    let mut all: Vec<(Family, &MissCurve)> = results.map(|(family, results)| (family, &results.misses)).collect();
    all.sort_by_key(|(family, curve)| (std::cmp::Reverse(curve.peak_per_second), *family));
    let mut groups: Vec<Group> = Vec::new();
    for (family, curve) in all {
        match groups.iter_mut().find(|group| are_near(group[0].1, curve)) {
            Some(group) => group.push((family, curve)),
            None => groups.push(vec![(family, curve)]),
        }
    }
    groups
}

/// Returns whether, at every time step, the two miss counts differ by at most one miss or 1/8 of the larger count.
fn are_near(one: &MissCurve, other: &MissCurve) -> bool {
    one.misses.iter().zip(&other.misses).all(|(&a, &b)| a.abs_diff(b) <= (a.max(b) / 8).max(1))
}

/// A vertical axis that is linear from 0 to 1 and logarithmic above.
#[derive(Clone, Copy)]
struct LogAxis {
    bottom: i64,
    /// The axis ends at `10^decades`.
    decades: u64,
}

impl LogAxis {
    /// Returns the y coordinate of a value that is given in thousandths.
    fn of(self, thousandths: u64) -> i64 {
        // `above` is the height in thousandths of a grid interval. The first interval is `0..=1`. The logarithm of the
        // value 1, given as 1000, is 3000, so subtracting 2000 makes the two parts meet.
        let above = if thousandths <= 1000 { thousandths } else { log10_thousandths(thousandths) - 2000 };
        let height = u64::try_from(HEIGHT).expect("the panel height is positive");
        self.bottom
            - i64::try_from(above * height / ((self.decades + 1) * 1000)).expect("the y offset is within the panel")
    }
}

/// Computes 1000 · log10(n) with integers, for identical output on all platforms. Returns 0 for 0.
fn log10_thousandths(number: u64) -> u64 {
    if number <= 1 {
        return 0;
    }
    let exponent = u64::from(number.ilog2());
    // The mantissa is in [1, 2) with 31 fractional bits. Each squaring yields one bit of the logarithm.
    let mut mantissa = (u128::from(number) << 31) >> exponent;
    let mut log2 = exponent;
    for _ in 0..16 {
        mantissa = (mantissa * mantissa) >> 31;
        log2 <<= 1;
        if mantissa >= 1 << 32 {
            mantissa >>= 1;
            log2 |= 1;
        }
    }
    // log10(2) = 0.30103.
    (log2 * 30_103 / 100) >> 16
}
