//! Renders a comparison as an SVG chart of moved keys, node load and misses over time. Uses the Okabe-Ito palette, with
//! light and dark themes.
//!
//! The two upper panels have a row for each hash family. The lower panel has a curve for each, with the cache misses
//! that follow the scaling event.
//!
//! The first argument of each drawing call is a CSS class of `CHART_STYLE`. All coordinates are in pixels, with y
//! growing downwards. Ratios are in millionths, so 1,000,000 stands for 100%.

use std::fmt::Write as _;

use crate::{Comparison, Family, FamilyMetrics, FamilyOutcome, Millionths, MissCurve};

const WIDTH: i64 = 1000;

/// The height of one family's row.
const ROW: i64 = 24;

/// The y coordinate of the first row.
const TOP: i64 = 132;

/// The x coordinates of the edges of the two upper panels.
const MOVES_LEFT: i64 = 126;

const MOVES_RIGHT: i64 = 508;

const BALANCE_LEFT: i64 = 600;

const BALANCE_RIGHT: i64 = 960;

/// The x coordinates of the panel's edges, in pixels.
const LEFT: i64 = 118;

const RIGHT: i64 = 790;

const HEIGHT: i64 = 220;

/// The height of one row of the legend, in pixels.
const LINE: i64 = 18;

/// Height including the axis labels.
const TOTAL_HEIGHT: i64 = HEIGHT + 72;

/// The stylesheet that [`chart()`] embeds.
const CHART_STYLE: &str = "
text{font:13px system-ui,sans-serif;fill:#1b1b1b}
.title{font-size:20px;font-weight:600}.head{font-size:15px;font-weight:600}.dim{fill:#555}
.requests{fill:#8e5a9b}
.paper{fill:#fff}.band{fill:#f3f3f3}.grid{stroke:#cfcfcf;stroke-width:1}.axis{stroke:#555;stroke-width:1}
.least{stroke:#1b1b1b;stroke-width:2;stroke-dasharray:5 4}
.moved{fill:#0072b2}.above{fill:#d55e00}.heavy{fill:#d55e00}.light{fill:#56b4e9;stroke:#0072b2}
.span{stroke:#777;stroke-width:3}
.c0,.c1,.c2,.c3,.c4,.c5,.c6,.c7,.c8,.c9,.c10{fill:none;stroke-width:2.5}
.c0{stroke:#d55e00}.c1{stroke:#0072b2;stroke-dasharray:9 4}.c2{stroke:#009e73;stroke-dasharray:3 4}
.c3{stroke:#cc79a7;stroke-dasharray:12 4 3 4}.c4{stroke:#e69f00;stroke-dasharray:6 3}.c5{stroke:#777}
.c6{stroke:#d55e00;stroke-dasharray:2 3}.c7{stroke:#0072b2}.c8{stroke:#009e73;stroke-dasharray:9 4}
.c9{stroke:#cc79a7}.c10{stroke:#e69f00;stroke-dasharray:2 3}
@media (prefers-color-scheme:dark){
text{fill:#ececec}.dim{fill:#b4b4b4}.paper{fill:#161616}.band{fill:#222}.grid{stroke:#444}.axis{stroke:#aaa}
.least{stroke:#ececec}.moved{fill:#56b4e9}.span{stroke:#999}.c1,.c7{stroke:#56b4e9}.requests{fill:#cf9fdb}
}
";

/// Renders a comparison as a self-contained SVG document.
#[must_use]
pub fn chart(comparison: &Comparison) -> String {
    let rows = i64::try_from(comparison.outcomes.len()).expect("the number of hash families fits in i64");
    let bottom = TOP + rows * ROW;
    let curves_top = bottom + 130;
    let height = curves_top + TOTAL_HEIGHT;
    let title = format!("Cost of a scaling event: {}", comparison.event);
    let description = comparison.advice.last().map_or("", String::as_str);
    let mut svg = Svg::new(WIDTH, height, CHART_STYLE, &title, description);
    svg.text("title", Anchor::Start, (20, 34), "Cost of one scaling event by hash family");
    let subtitle = format!(
        "{}  ·  {} keys, {} requests at {}/s",
        truncate(&comparison.event.replace("->", "→")),
        group_digits(comparison.keys),
        group_digits(comparison.requests),
        group_digits(comparison.requests_per_second)
    );
    svg.text("dim", Anchor::Start, (20, 56), &subtitle);
    for (row, outcome) in (0..).zip(&comparison.outcomes) {
        let y = TOP + row * ROW;
        if row % 2 == 0 {
            svg.rect("band", 20, y, WIDTH - 40, ROW);
        }
        svg.text("name", Anchor::End, (MOVES_LEFT - 10, y + 17), outcome.family.as_str());
    }
    draw_moves(&mut svg, comparison, bottom);
    draw_balance(&mut svg, comparison, bottom);
    draw(&mut svg, comparison, curves_top);
    svg.finish()
}

/// Shortens `text` to 80 characters, so that it fits on one line.
fn truncate(text: &str) -> String {
    if text.chars().count() <= 80 { text.to_owned() } else { text.chars().take(79).chain(['…']).collect() }
}

/// Returns the family's metrics, or `None` if it does not support the event.
fn metrics(outcome: &FamilyOutcome) -> Option<&FamilyMetrics> {
    outcome.figures.as_ref().ok()
}

/// Groups digits with narrow no-break spaces: `1 234 567`.
fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push('\u{202f}');
        }
        out.push(digit);
    }
    out
}

/// Maps `0..=max` to the pixels `from..=to`.
#[derive(Clone, Copy)]
pub(super) struct Scale {
    pub(super) from: i64,
    pub(super) to: i64,
    pub(super) max: u64,
}

impl Scale {
    pub(super) fn at(self, value: u64) -> i64 {
        let width = u128::try_from(self.to - self.from).expect("a scale's first pixel is not after its last");
        let offset = u128::from(value.min(self.max)) * width / u128::from(self.max.max(1));
        self.from + i64::try_from(offset).expect("the pixel offset is at most the scale's width")
    }
}

/// Rounds up to 1, 2 or 5 times a power of ten.
fn round_step(least: u64) -> u64 {
    let mut unit = 1;
    loop {
        if let Some(step) = [1, 2, 5].map(|m| m * unit).into_iter().find(|&step| step >= least) {
            return step;
        }
        unit *= 10;
    }
}

/// Draws the left panel: one bar per family for its moved keys, split at the theoretical minimum. `bottom` is the lower
/// edge of the last row.
fn draw_moves(svg: &mut Svg, comparison: &Comparison, bottom: i64) {
    let ppm = |keys: u64| keys * 1_000_000 / comparison.keys.max(1);
    let max = comparison.outcomes.iter().filter_map(metrics).map(|f| ppm(f.keys_moved)).max().unwrap_or(0);
    let step = round_step(max.max(1).div_ceil(5));
    // The axis has at most five intervals, and leaves 60 pixels for the label of the longest bar.
    let scale = Scale { from: MOVES_LEFT, to: MOVES_RIGHT - 60, max: step * max.max(1).div_ceil(step) };
    svg.text("head", Anchor::Start, (20, 92), "Keys moved");
    let least = ppm(comparison.least_keys);
    draw_moves_legend(svg);
    for tick in (0..=scale.max).step_by(usize::try_from(step).expect("the step fits in usize")) {
        let x = scale.at(tick);
        svg.line("grid", (x, TOP), (x, bottom));
        // Use one decimal if the ticks are less than 1% apart, and two below 0.1%.
        let decimals = usize::from(step < 10_000) + usize::from(step < 1000);
        svg.text("dim", Anchor::Middle, (x, bottom + 18), &percent(tick, decimals));
    }
    svg.text("dim", Anchor::Middle, (i64::midpoint(scale.from, scale.to), bottom + 38), "keys moved, % of all keys");
    let minimum_x = scale.at(least);
    for (row, outcome) in (0..).zip(&comparison.outcomes) {
        let y = TOP + row * ROW;
        let Some(metrics) = metrics(outcome) else {
            svg.text("dim", Anchor::Start, (MOVES_LEFT + 8, y + 17), "event not supported");
            continue;
        };
        let moved = ppm(metrics.keys_moved);
        let needed = scale.at(moved.min(least));
        let end = scale.at(moved);
        svg.rect("moved", MOVES_LEFT, y + 5, needed - MOVES_LEFT, ROW - 10);
        svg.rect("above", needed, y + 5, end - needed, ROW - 10);
        let decimals = if moved < 100_000 { 2 } else { 1 };
        // If the label would overlap the dashed line that marks the minimum moves, place it to the right of that line.
        let x = if (end - 2..end + 60).contains(&minimum_x) { minimum_x + 6 } else { end + 6 };
        svg.text("value", Anchor::Start, (x, y + 17), &format!("{} %", percent(moved, decimals)));
    }
    svg.line("least", (minimum_x, TOP - 4), (minimum_x, bottom));
}

fn draw_moves_legend(svg: &mut Svg) {
    svg.rect("moved", MOVES_LEFT, 104, 12, 12);
    svg.text("dim", Anchor::Start, (MOVES_LEFT + 18, 115), "required moves");
    svg.rect("above", MOVES_LEFT + 150, 104, 12, 12);
    svg.text("dim", Anchor::Start, (MOVES_LEFT + 168, 115), "excess moves");
    svg.line("least", (MOVES_LEFT + 278, 110), (MOVES_LEFT + 302, 110));
    svg.text("dim", Anchor::Start, (MOVES_LEFT + 308, 115), "minimum");
}

/// Formats a ratio as a number of percent, without the sign.
fn percent(millionths: u64, decimals: usize) -> String {
    format!("{:.decimals$}", Millionths(millionths.saturating_mul(100)))
}

/// Draws the right panel: for each family, a line from its lightest to its heaviest node, relative to their fair
/// shares.
fn draw_balance(svg: &mut Svg, comparison: &Comparison, bottom: i64) {
    let uneven = comparison.requests_are_uneven();
    let heaviest = |metrics: &FamilyMetrics| {
        if uneven { metrics.balance.heaviest.max(metrics.heaviest_requests) } else { metrics.balance.heaviest }
    };
    let max = comparison.outcomes.iter().filter_map(metrics).map(|metrics| heaviest(metrics).0).max().unwrap_or(0);
    // The axis always includes the fair share, and ends at 100 times that.
    let max = max.clamp(1_000_000, 100_000_000);
    let step = round_step(max.div_ceil(5));
    let scale = Scale { from: BALANCE_LEFT, to: BALANCE_RIGHT - 60, max: step * max.div_ceil(step) };
    svg.text("head", Anchor::Start, (BALANCE_LEFT - 40, 92), "Node load after the event");
    draw_balance_legend(svg, uneven);
    for tick in (0..=scale.max).step_by(usize::try_from(step).expect("the step fits in usize")) {
        let x = scale.at(tick);
        svg.line("grid", (x, TOP), (x, bottom));
        let decimals = usize::from(step < 1_000_000) + usize::from(step < 100_000);
        svg.text("dim", Anchor::Middle, (x, bottom + 18), &format!("{:.decimals$}", Millionths(tick)));
    }
    let label =
        if uneven { "keys and requests, relative to fair share" } else { "keys per node, relative to fair share" };
    svg.text("dim", Anchor::Middle, (i64::midpoint(scale.from, scale.to), bottom + 38), label);
    let ideal = scale.at(1_000_000);
    svg.line("least", (ideal, TOP - 4), (ideal, bottom));
    for (row, outcome) in (0..).zip(&comparison.outcomes) {
        let Some(metrics) = metrics(outcome) else { continue };
        let y = TOP + row * ROW + ROW / 2;
        let light = scale.at(metrics.balance.lightest.0);
        let heavy = scale.at(metrics.balance.heaviest.0);
        let end = scale.at(heaviest(metrics).0);
        svg.line("span", (light, y), (end, y));
        svg.circle("light", (light, y), 5);
        svg.circle("heavy", (heavy, y), 6);
        let mut value = metrics.balance.heaviest.to_string();
        if uneven {
            svg.rect("requests", scale.at(metrics.heaviest_requests.0) - 5, y - 5, 10, 10);
            value = format!("{value}, {}", metrics.heaviest_requests);
        }
        svg.text("value", Anchor::Start, (end + 12, y + 5), &value);
    }
}

/// Draws the legend of the load panel. If requests are skewed (`uneven`), it has an extra marker, because the node with
/// the most requests may not be the one with the most keys.
fn draw_balance_legend(svg: &mut Svg, uneven: bool) {
    let x = BALANCE_LEFT - 34;
    svg.circle("light", (x, 110), 5);
    svg.text("dim", Anchor::Start, (x + 10, 115), "lightest");
    svg.circle("heavy", (x + 82, 110), 6);
    let (heaviest, share) = if uneven { ("heaviest by keys", x + 298) } else { ("heaviest node", x + 194) };
    svg.text("dim", Anchor::Start, (x + 93, 115), heaviest);
    if uneven {
        svg.rect("requests", x + 212, 105, 10, 10);
        svg.text("dim", Anchor::Start, (x + 227, 115), "by requests");
    }
    svg.line("least", (share + 12, 110), (share + 36, 110));
    svg.text("dim", Anchor::Start, (share + 42, 115), if uneven { "fair share" } else { "fair share (ideal)" });
}

/// Nearly identical curves, drawn in one color.
type Group<'a> = Vec<(Family, &'a MissCurve)>;

/// Draws the lower panel, the cache misses over time, with its axes and legend. `top` is the upper edge of the plot,
/// and the headings go above it.
///
/// The CSS classes `c0`, `c1` and so on are the line styles of the groups.
fn draw(svg: &mut Svg, comparison: &Comparison, top: i64) {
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

/// A minimal SVG writer with integer coordinates and escaped text.
#[derive(Debug)]
struct Svg {
    out: String,
}

#[derive(Clone, Copy, Debug)]
enum Anchor {
    Start,
    Middle,
    End,
}

impl Svg {
    /// Starts a document. The title and description are for screen readers.
    fn new(width: i64, height: i64, style: &str, title: &str, description: &str) -> Self {
        let mut svg = Self { out: String::new() };
        let _ = write!(
            svg.out,
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
             role=\"img\" aria-labelledby=\"title description\">\n<title id=\"title\">{}</title>\n<desc \
             id=\"description\">{}</desc>\n<style>{style}</style>\n",
            escape(title),
            escape(description)
        );
        svg.rect("paper", 0, 0, width, height);
        svg
    }

    fn rect(&mut self, class: &str, x: i64, y: i64, width: i64, height: i64) {
        let _ = writeln!(
            self.out,
            "<rect class=\"{class}\" x=\"{x}\" y=\"{y}\" width=\"{}\" height=\"{}\"/>",
            width.max(0),
            height.max(0)
        );
    }

    fn line(&mut self, class: &str, from: (i64, i64), to: (i64, i64)) {
        let _ = writeln!(
            self.out,
            "<line class=\"{class}\" x1=\"{}\" y1=\"{}\" x2=\"{}\" y2=\"{}\"/>",
            from.0, from.1, to.0, to.1
        );
    }

    fn circle(&mut self, class: &str, center: (i64, i64), radius: i64) {
        let _ =
            writeln!(self.out, "<circle class=\"{class}\" cx=\"{}\" cy=\"{}\" r=\"{radius}\"/>", center.0, center.1);
    }

    fn polyline(&mut self, class: &str, points: &[(i64, i64)]) {
        let points: Vec<String> = points.iter().map(|(x, y)| format!("{x},{y}")).collect();
        let _ = writeln!(self.out, "<polyline class=\"{class}\" points=\"{}\"/>", points.join(" "));
    }

    fn text(&mut self, class: &str, anchor: Anchor, at: (i64, i64), text: &str) {
        let anchor = match anchor {
            Anchor::Start => "start",
            Anchor::Middle => "middle",
            Anchor::End => "end",
        };
        let (x, y) = at;
        let _ = writeln!(
            self.out,
            "<text class=\"{class}\" text-anchor=\"{anchor}\" x=\"{x}\" y=\"{y}\">{}</text>",
            escape(text)
        );
    }

    /// Draws vertical text centered on `at`.
    fn upright(&mut self, class: &str, at: (i64, i64), text: &str) {
        let (x, y) = at;
        let _ = writeln!(
            self.out,
            "<text class=\"{class}\" text-anchor=\"middle\" transform=\"translate({x} {y}) rotate(-90)\">{}</text>",
            escape(text)
        );
    }

    fn finish(mut self) -> String {
        self.out.push_str("</svg>\n");
        self.out
    }
}

/// Escapes XML text or attribute content. Characters that XML forbids become U+FFFD.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            '\t' | '\n' => out.push(' '),
            c if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}
