//! Draws a plan's slot moves as a Sankey diagram, for the review page of the web console.
//!
//! Source shards are bars on the left, and target shards are bars on the right. The width of the ribbon between two
//! bars is proportional to the number of slots that move. This file computes the coordinates, and `flows.html` writes
//! the SVG.
//!
//! For example, if A gives 300 slots to C and B gives 100, the ribbons are 90 and 30 pixels wide. So the bar of A is 90
//! pixels high, that of B 30, and that of C 120.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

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
/// The width of all ribbons together.
const RIBBONS_PX: u64 = 120;
/// The vertical gap between two bars.
const GAP_PX: u64 = 14;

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
    /// The label as it fits beside the bar.
    short_label: String,
    class: &'static str,
    slots: u64,
    y: u64,
    height: u64,
    /// The part of `height` that ribbons cover so far.
    attached_height: u64,
}

/// The slots that move from one bar to another. `outline` is the SVG path, and `title` the tooltip.
struct Ribbon {
    class: &'static str,
    title: String,
    outline: String,
}

/// The left or the right side of the diagram.
struct Side<'a> {
    /// The shards that have a bar of their own: the selected one, then the largest. `None` stands for unassigned slots.
    shown: Vec<Option<&'a ShardId>>,
    /// A bar for each of `shown`, and then one for all other shards, if there are any.
    bars: Vec<Bar>,
}

impl Flows {
    pub fn new(moves: &[MoveView], shards: &ShardIndex<'_>) -> Self {
        let mut sources = Side::new(moves, |entry| entry.from.as_ref(), shards, "source");
        let mut targets = Side::new(moves, |entry| Some(&entry.to), shards, "target");

        // Each pair of a source bar and a target bar gets one ribbon.
        let mut slots_by_bars = BTreeMap::<(usize, usize), u64>::new();
        for entry in moves {
            let source = sources.find_bar(entry.from.as_ref());
            let target = targets.find_bar(Some(&entry.to));
            *slots_by_bars.entry((source, target)).or_default() += u64::from(entry.slots);
        }
        let total_slots = slots_by_bars.values().sum::<u64>().max(1);
        let ribbon_width = |slots: u64| (slots * RIBBONS_PX).div_ceil(total_slots);

        for (&(source, target), &slots) in &slots_by_bars {
            sources.bars[source].grow(slots, ribbon_width(slots));
            targets.bars[target].grow(slots, ribbon_width(slots));
        }
        let height = sources.height().max(targets.height());
        sources.stack_bars(height);
        targets.stack_bars(height);

        let mut ribbons = Vec::new();
        for ((source, target), slots) in slots_by_bars {
            ribbons.push(Ribbon::connect(
                &mut sources.bars[source],
                &mut targets.bars[target],
                slots,
                ribbon_width(slots),
            ));
        }
        shorten_labels(sources.bars.iter_mut().chain(&mut targets.bars).collect());
        Self { height, sources: sources.bars, targets: targets.bars, ribbons }
    }
}

impl<'a> Side<'a> {
    /// Creates empty bars for the shards that `shard_of` selects from `moves`. `others_class` is the CSS class of the
    /// bar that combines the shards that do not fit.
    fn new(
        moves: &'a [MoveView],
        shard_of: fn(&MoveView) -> Option<&ShardId>,
        shards: &ShardIndex<'_>,
        others_class: &'static str,
    ) -> Self {
        let mut slots_by_shard = BTreeMap::<_, u64>::new();
        for entry in moves {
            *slots_by_shard.entry(shard_of(entry)).or_default() += u64::from(entry.slots);
        }
        let mut shown: Vec<_> = slots_by_shard.keys().copied().collect();
        shown.sort_by_cached_key(|id| {
            let is_selected = id.is_some_and(|id| shards.is_selected(id));
            (Reverse((is_selected, slots_by_shard[id])), id.map(|id| shards.order(id)))
        });
        if shown.len() > BARS_MAX {
            shown.truncate(BARS_MAX - 1);
        }

        let mut bars = Vec::new();
        for &shard in &shown {
            bars.push(match shard {
                Some(id) => Bar::new(shards.name(id), shards.class(id)),
                None => Bar::new("Unassigned", "unchanged"),
            });
        }
        let other_count = slots_by_shard.len() - shown.len();
        if other_count > 0 {
            bars.push(Bar::new(&other_count.counted(&format!("other {}", shards.noun())), others_class));
        }
        Self { shown, bars }
    }

    /// Returns the index of the bar that stands for `shard`.
    fn find_bar(&self, shard: Option<&ShardId>) -> usize {
        let bar_of_others = self.shown.len();
        self.shown.iter().position(|id| *id == shard).unwrap_or(bar_of_others)
    }

    fn height(&self) -> u64 {
        self.bars.iter().map(|bar| bar.height + GAP_PX).sum()
    }

    /// Places the bars one below the other, centered in the diagram.
    fn stack_bars(&mut self, diagram_height: u64) {
        let mut y = (diagram_height - self.height()) / 2 + GAP_PX / 2;
        for bar in &mut self.bars {
            bar.y = y;
            y += bar.height + GAP_PX;
        }
    }
}

impl Ribbon {
    fn connect(source: &mut Bar, target: &mut Bar, slots: u64, width: u64) -> Self {
        let Range { start: left_top, end: left_bottom } = source.attach(width);
        let Range { start: right_top, end: right_bottom } = target.attach(width);
        // The edges are Bézier curves between the sources (x = 208) and the targets (x = 552).
        let upper_edge = format!("C380 {left_top} 380 {right_top} 552 {right_top}");
        let lower_edge = format!("C380 {right_bottom} 380 {left_bottom} 208 {left_bottom}");
        Self {
            class: source.class,
            title: format!("{} → {}: {}", source.label, target.label, slots.counted("slot")),
            outline: format!("M208 {left_top}{upper_edge}V{right_bottom}{lower_edge}z"),
        }
    }
}

impl Bar {
    fn new(label: &str, class: &'static str) -> Self {
        Self { label: label.to_owned(), class, ..Self::default() }
    }

    const fn grow(&mut self, slots: u64, ribbon_width: u64) {
        self.slots += slots;
        self.height += ribbon_width;
    }

    /// Attaches a ribbon below the earlier ones, and returns the y coordinates that it covers.
    const fn attach(&mut self, ribbon_width: u64) -> Range<u64> {
        let top = self.y + self.attached_height;
        self.attached_height += ribbon_width;
        top..top + ribbon_width
    }
}

/// Shortens each long address to its first DNS label and its port, which usually tell the nodes of a cluster apart. If
/// they do not, keeps the words in which the long addresses differ instead.
fn shorten_labels(mut bars: Vec<&mut Bar>) {
    let long: BTreeSet<String> =
        bars.iter().map(|bar| bar.label.clone()).filter(|label| label.len() > LABEL_MAX).collect();
    let keep_first_label = |address: &str| match (address.split_once('.'), address.rsplit_once(':')) {
        (Some((host, _)), Some((_, port))) => cut_from_left(&format!("{host}:{port}")),
        _ => cut_from_left(address),
    };
    let is_ambiguous = long.iter().map(|address| keep_first_label(address)).collect::<BTreeSet<_>>().len() < long.len();
    for bar in &mut bars {
        bar.short_label = if !long.contains(&bar.label) {
            bar.label.clone()
        } else if is_ambiguous {
            cut_from_left(&keep_differences(&bar.label, &long))
        } else {
            keep_first_label(&bar.label)
        };
    }
}

/// Replaces each run of words that all `addresses` have at the same position with an ellipsis.
fn keep_differences(address: &str, addresses: &BTreeSet<String>) -> String {
    const SEPARATORS: [char; 3] = ['.', '-', ':'];
    let mut text = String::new();
    for (index, word) in address.split_inclusive(SEPARATORS).enumerate() {
        if addresses.iter().any(|other| other.split_inclusive(SEPARATORS).nth(index) != Some(word)) {
            text += word;
        } else if !text.ends_with('…') {
            text = format!("{}…", text.trim_end_matches(SEPARATORS));
        }
    }
    text
}

fn cut_from_left(label: &str) -> String {
    match label.chars().count().saturating_sub(LABEL_MAX) {
        0 => label.to_owned(),
        excess => std::iter::once('…').chain(label.chars().skip(excess + 1)).collect(),
    }
}
