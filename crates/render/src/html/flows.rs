//! Draws a plan's slot moves as a Sankey diagram, for the review page of the web console.
//!
//! Source shards are bars on the left, and target shards are bars on the right. The width of the ribbon between two
//! bars is proportional to the number of slots that move. This file computes the coordinates, and `flows.html` writes
//! the SVG.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use askama::Template;
use slotkeeper_core::domain::ShardId;
use slotkeeper_core::wire::plan::MoveView;

use super::ShardIndex;
use super::text::Number;

/// Maximum number of bars on the source or target side of the diagram. If there are more shards, the last bar combines
/// the rest.
const BARS_MAX: usize = 8;
/// Maximum length of a label. Every IPv4 address with a port fits.
const LABEL_MAX: usize = 21;
/// The total width of all ribbons, and the gap between bars, in pixels.
const RIBBONS: u64 = 120;
const GAP: u64 = 14;

#[derive(Template)]
#[template(path = "flows.html")]
pub struct Flows {
    height: u64,
    sources: Vec<Bar>,
    targets: Vec<Bar>,
    ribbons: Vec<Ribbon>,
}

/// A shard, or several combined ones, on one side of the diagram. `class` is the CSS class of its color.
#[derive(Default)]
struct Bar {
    label: String,
    class: &'static str,
    slots: u64,
    y: u64,
    height: u64,
}

impl Bar {
    /// Shortens a long address to its first DNS label and its port, then cuts from the left if it is still too long.
    /// This keeps the parts that usually differ between the nodes of a cluster.
    fn short_label(&self) -> String {
        let label = match (self.label.split_once('.'), self.label.rsplit_once(':')) {
            (Some((host, _)), Some((_, port))) if self.label.len() > LABEL_MAX => format!("{host}:{port}"),
            _ => self.label.clone(),
        };
        match label.len().saturating_sub(LABEL_MAX) {
            0 => label,
            excess => std::iter::once('…').chain(label.chars().skip(excess + 1)).collect(),
        }
    }
}

/// The slots that move from one bar to another. `outline` is the SVG path, and `title` the tooltip.
struct Ribbon {
    class: &'static str,
    title: String,
    outline: String,
}

impl Flows {
    pub fn new(moves: &[MoveView], shards: &ShardIndex<'_>) -> Self {
        let (mut sources, source_of) = group(moves, shards, "source", |entry| entry.from.as_ref());
        let (mut targets, target_of) = group(moves, shards, "target", |entry| Some(&entry.to));
        // Each pair of a source bar and a target bar gets one ribbon. A bar is as high as its ribbons together.
        let mut pairs = BTreeMap::<_, u64>::new();
        for (pair, entry) in source_of.into_iter().zip(target_of).zip(moves) {
            *pairs.entry(pair).or_default() += u64::from(entry.slots);
        }
        let total = pairs.values().sum::<u64>().max(1);
        let width = |slots: u64| (slots * RIBBONS).div_ceil(total);
        for (&(source, target), &slots) in &pairs {
            for bar in [&mut sources[source], &mut targets[target]] {
                bar.height += width(slots);
                bar.slots += slots;
            }
        }
        let height = extent(&sources).max(extent(&targets));
        // These hold the y coordinate at which each bar's next ribbon begins.
        let mut left = place(&mut sources, height);
        let mut right = place(&mut targets, height);
        let mut ribbons = Vec::new();
        for ((source, target), slots) in pairs {
            let from = left[source];
            let to = right[target];
            let from_end = from + width(slots);
            let to_end = to + width(slots);
            left[source] = from_end;
            right[target] = to_end;
            ribbons.push(Ribbon {
                class: sources[source].class,
                title: format!("{} → {}: {}", sources[source].label, targets[target].label, slots.counted("slot")),
                // Two Bézier curves from the sources (x = 208) to the targets (x = 552) and back.
                outline: format!(
                    "M208 {from}C380 {from} 380 {to} 552 {to}V{to_end}C380 {to_end} 380 {from_end} 208 {from_end}z"
                ),
            });
        }
        Self { height, sources, targets, ribbons }
    }
}

/// Groups `moves` by the shard that `side` selects: the source or the target. Returns the diagram's bars for these
/// shards, largest first, and for each move the index of its bar. `role` is the CSS class of a combined bar.
fn group(
    moves: &[MoveView],
    shards: &ShardIndex<'_>,
    role: &'static str,
    side: fn(&MoveView) -> Option<&ShardId>,
) -> (Vec<Bar>, Vec<usize>) {
    // The key `None` stands for slots that have no owner before the plan.
    let mut totals = BTreeMap::<_, u64>::new();
    for entry in moves {
        *totals.entry(side(entry)).or_default() += u64::from(entry.slots);
    }
    let mut ids: Vec<_> = totals.keys().copied().collect();
    ids.sort_by_cached_key(|id| (Reverse(totals[id]), id.map(|id| shards.order(id))));
    ids.truncate(if ids.len() > BARS_MAX { BARS_MAX - 1 } else { BARS_MAX });
    let bar = |label: &str, class| Bar { label: label.to_owned(), class, ..Bar::default() };
    let named =
        |id: Option<&ShardId>| id.map_or(bar("Unassigned", "unchanged"), |id| bar(shards.name(id), shards.class(id)));
    let mut bars: Vec<_> = ids.iter().copied().map(named).collect();
    if totals.len() > ids.len() {
        bars.push(bar(&(totals.len() - ids.len()).counted("other shard"), role));
    }
    // A shard without a bar of its own belongs to the combined one, which comes last.
    let bar_of_move = |entry: &MoveView| ids.iter().position(|id| *id == side(entry)).unwrap_or(ids.len());
    (bars, moves.iter().map(bar_of_move).collect())
}

/// Returns the height of the stacked bars, with their gaps.
fn extent(bars: &[Bar]) -> u64 {
    bars.iter().map(|bar| bar.height + GAP).sum()
}

/// Stacks the bars vertically, centered in a diagram of `height` pixels, and returns the y coordinate of each.
fn place(bars: &mut [Bar], height: u64) -> Vec<u64> {
    let mut y = (height - extent(bars)) / 2 + GAP / 2;
    for bar in &mut *bars {
        bar.y = y;
        y += bar.height + GAP;
    }
    bars.iter().map(|bar| bar.y).collect()
}
