//! Draws the owners of the 16,384 slots as a 128 × 128 grid, for the cluster, plan and rollout pages of the web
//! console.
//!
//! To keep the SVG small, each run of slots with the same owner in a row is one rectangle, and all rectangles of a
//! shard form one path.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use askama::Template;
use slotkeeper_core::domain::ShardId;

use super::ShardIndex;
use super::text::Number;

const SIDE: usize = 128;

/// How one slot is drawn. The pages of a plan dim the slots that have not moved, so that the moved ones stand out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cell<'a> {
    owner: &'a ShardId,
    is_dimmed: bool,
}

impl<'a> Cell<'a> {
    pub const fn bright(owner: &'a ShardId) -> Self {
        Self { owner, is_dimmed: false }
    }

    pub const fn dimmed(owner: &'a ShardId) -> Self {
        Self { owner, is_dimmed: true }
    }
}

#[derive(Template)]
#[template(path = "slot_map.html")]
pub struct SlotMap {
    label: &'static str,
    paths: Vec<ShardPath>,
}

struct ShardPath {
    shard: ShardId,
    class: String,
    title: String,
    outline: String,
}

/// All slots that are drawn alike.
#[derive(Default)]
struct Area {
    first_slot: usize,
    slots: usize,
    /// The SVG path.
    outline: String,
}

impl SlotMap {
    /// Builds the slot map from `cells`, which has one entry per slot, in slot order. `None` is drawn blank.
    pub fn new(label: &'static str, cells: &[Option<Cell<'_>>], shards: &ShardIndex<'_>) -> Self {
        let mut areas = BTreeMap::<Cell<'_>, Area>::new();
        for (y, row) in cells.chunks(SIDE).enumerate() {
            let mut x = 0;
            for run in row.chunk_by(PartialEq::eq) {
                if let Some(cell) = run[0] {
                    let area = areas.entry(cell).or_insert(Area { first_slot: y * SIDE + x, ..Area::default() });
                    // A rectangle: go to (x, y), draw right by the run, down by 1, back to x, and close.
                    let _ = write!(area.outline, "M{x} {y}h{}v1H{x}z", run.len());
                    area.slots += run.len();
                }
                x += run.len();
            }
        }
        // The stylesheet shades every second path. In this order, that tells adjacent shards of the same colour apart.
        let mut areas: Vec<_> = areas.into_iter().collect();
        areas.sort_by_key(|(_, area)| area.first_slot);
        let paths = areas.into_iter().map(|(cell, area)| ShardPath {
            shard: cell.owner.clone(),
            class: format!("{}{}", shards.class(cell.owner), if cell.is_dimmed { " unmoved" } else { "" }),
            title: format!("{}: {}", shards.name(cell.owner), area.slots.counted("slot")),
            outline: area.outline,
        });
        Self { label, paths: paths.collect() }
    }
}
