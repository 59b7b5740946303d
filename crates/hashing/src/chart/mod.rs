//! Renders a comparison as an SVG chart of moved keys, node load and misses over time. Uses the Okabe-Ito palette, with
//! light and dark themes.
//!
//! A comparison simulates one *scaling event*, such as adding a node, and has one outcome per *hash family* (an
//! algorithm that maps keys to nodes). The two upper panels have a row for each, and `curves` draws the lower panel. A
//! node's *fair share* is the load that it would have with perfect balance.
//!
//! The first argument of each drawing call is a CSS class of `CHART_STYLE`. All coordinates are in pixels, with y
//! growing downwards. Ratios are in millionths, so 1,000,000 stands for 100%.

mod curves;
mod svg;

use self::svg::{Anchor, Svg};
use crate::{Comparison, FamilyMetrics, FamilyOutcome, Millionths};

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
    let height = curves_top + curves::TOTAL_HEIGHT;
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
    curves::draw(&mut svg, comparison, curves_top);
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
pub(super) fn group_digits(number: u64) -> String {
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
pub(super) fn round_step(least: u64) -> u64 {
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
