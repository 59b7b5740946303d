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

/// A slot's owner, and whether the slot is dimmed. The pages of a plan dim the slots that have not moved, so that the
/// moved ones stand out. A cell that is `None` has no known owner, and is drawn blank.
pub type Cell<'a> = Option<(&'a ShardId, bool)>;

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

impl SlotMap {
    /// Builds the slot map from `cells`, which has one entry per slot, in slot order.
    pub fn new(label: &'static str, cells: &[Cell<'_>], shards: &ShardIndex<'_>) -> Self {
        // For each kind of cell: its first slot, its SVG path, and its number of slots.
        let mut outlines = BTreeMap::<_, (usize, String, usize)>::new();
        for (y, row) in cells.chunks(SIDE).enumerate() {
            let mut x = 0;
            for run in row.chunk_by(PartialEq::eq) {
                if let Some(cell) = run[0] {
                    let (_, outline, slots) = outlines.entry(cell).or_insert((y * SIDE + x, String::new(), 0));
                    // A rectangle in SVG path syntax: go to (x, y), draw right by the run, down by 1, back to x, and
                    // close.
                    let _ = write!(outline, "M{x} {y}h{}v1H{x}z", run.len());
                    *slots += run.len();
                }
                x += run.len();
            }
        }
        // Sort the paths by first slot. The stylesheet shades every second path, so adjacent shards of the same colour
        // can then be told apart.
        let mut outlines: Vec<_> = outlines.into_iter().collect();
        outlines.sort_by_key(|(_, (first_slot, _, _))| *first_slot);
        let paths = outlines.into_iter().map(|((shard, dimmed), (_, outline, slots))| ShardPath {
            shard: shard.clone(),
            class: format!("{}{}", shards.class(shard), if dimmed { " unmoved" } else { "" }),
            title: format!("{}: {}", shards.name(shard), slots.counted("slot")),
            outline,
        });
        Self { label, paths: paths.collect() }
    }
}
