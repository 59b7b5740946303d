//! The table in a plan's text form that shows each shard's number of slots before and after the plan.

use std::cmp::Reverse;
use std::fmt::Write as _;

use slotkeeper_core::domain::ShardState;
use slotkeeper_core::wire::plan::{ActionKindView, ShardChangeView};

use super::labels::{Labels, fit_name};
use super::{Screen, fit};
use crate::format::{iec, signed, used_memory};
use crate::short_ids::{ShortIds, has_generated_id};
use crate::text::WIDTH;

/// Maximum number of shards listed without `--full`.
const SHARDS_SHOWN: usize = 8;
/// Column width for a shard and its address.
const SHARD_WIDTH: usize = 44;
/// The width of a row of the shard table without its name, delta, memory and note. It consists of the `NEW` flag (3),
/// the weight (6), the counts before (6) and after (5), and the gaps (2 + 2 + 2 + 2 + 3).
const FIXED_COLUMNS_WIDTH: usize = 31;
/// A note keeps this width even if its row then overflows.
const NOTE_WIDTH_MIN: usize = 12;

/// The cells of a row whose width depends on their content.
struct Row {
    name: String,
    delta: String,
    /// Includes its leading gap, so that the column takes no room if all its cells are empty.
    memory: String,
    note: String,
}

impl Screen<'_> {
    /// Formats the table of each shard's slots before and after the plan. The columns for memory and notes appear only
    /// if a row has a value for them.
    ///
    /// ```text
    /// SHARD       WEIGHT  BEFORE  AFTER  DELTA   NOTE
    /// cache-1          1    8192      0  -8192   draining
    /// cache-3  NEW     1       0   8192  +8192
    /// ```
    pub(super) fn shards(&self, names: &ShortIds) -> String {
        let shown = self.shown_shards();
        let max_width = if self.wide { usize::MAX } else { SHARD_WIDTH };
        let labels = Labels::of(self.plan, names);
        let row = |shard: &ShardChangeView| Row {
            name: fit_name(&labels.shard(&shard.id, max_width), max_width),
            delta: signed(i64::from(shard.after) - i64::from(shard.before)),
            memory: memory(shard),
            note: self.shard_note(shard),
        };
        let rows: Vec<Row> = shown.iter().copied().map(row).collect();

        let name_width = rows.iter().map(|row| row.name.chars().count()).fold("SHARD".len(), usize::max);
        let delta_width = rows.iter().map(|row| row.delta.len()).fold("DELTA".len(), usize::max);
        let memory_width = rows.iter().map(|row| row.memory.len()).max().unwrap_or(0);
        // The note gets the rest of the line. The memory column is not counted, so a row with one can be longer.
        let note_width = WIDTH.saturating_sub(name_width + delta_width + FIXED_COLUMNS_WIDTH).max(NOTE_WIDTH_MIN);

        let memory_head = if memory_width > 0 { "   MEMORY" } else { "" };
        let note_head = if rows.iter().all(|row| row.note.is_empty()) { "" } else { "   NOTE" };
        let header = format!(
            "{:name_width$}     WEIGHT  BEFORE  AFTER  {:>delta_width$}{memory_head:memory_width$}{note_head}",
            self.unit().to_uppercase(),
            "DELTA"
        );
        let mut text = format!("{}\n", header.trim_end());
        for (shard, Row { name, delta, memory, note }) in shown.iter().zip(rows) {
            let flag = if self.is_new(shard) { "NEW" } else { "" };
            let note = if self.wide { note } else { fit(&note, note_width) };
            let counts = format!("{:>6}  {:>6}  {:>5}", shard.weight.get(), shard.before, shard.after);
            let line =
                format!("{name:name_width$}  {flag:3}{counts}  {delta:>delta_width$}{memory:memory_width$}   {note}");
            let _ = writeln!(text, "{}", line.trim_end());
        }
        if shown.len() < self.plan.shards.len() {
            let _ = writeln!(
                text,
                "… and {} more ({} lists all)",
                self.plan.shards.len() - shown.len(),
                self.full_option()
            );
        }
        text
    }

    /// Returns the rows of the shard table. A long table keeps only the shards that change most.
    pub(super) fn shown_shards(&self) -> Vec<&ShardChangeView> {
        let mut shards: Vec<&ShardChangeView> = self.plan.shards.iter().collect();
        // The table shows addresses in place of generated IDs, so those shards are sorted by address.
        // Shards with names follow, in the plan's order.
        shards.sort_by_key(|shard| {
            let address = shard.addresses.first().filter(|_| has_generated_id(shard.id.as_str()));
            (address.is_none(), address)
        });
        if !self.is_detailed() && shards.len() > SHARDS_SHOWN {
            shards.sort_by_key(|shard| Reverse((shard.before.abs_diff(shard.after), self.is_new(shard))));
            shards.truncate(SHARDS_SHOWN);
        }
        shards
    }

    pub(super) fn is_new(&self, shard: &ShardChangeView) -> bool {
        self.plan.intent.add.iter().any(|added| added.shard == shard.id)
    }

    /// Lists what is special about a shard, including its bounds on slots and its pinned slots.
    pub(super) fn shard_note(&self, shard: &ShardChangeView) -> String {
        let mut notes = Vec::new();
        if shard.state == ShardState::Draining {
            notes.push("draining".to_owned());
        }
        if self.plan.intent.reweight.iter().any(|entry| entry.shard == shard.id) {
            notes.push("new weight".to_owned());
        }
        for action in &self.plan.actions {
            if let ActionKindView::Promote { shard: promoted, .. } = &action.kind
                && *promoted == shard.id
            {
                notes.push("new primary".to_owned());
            }
        }
        notes.extend(shard.min_slots.map(|bound| format!("min {bound}")));
        notes.extend(shard.max_slots.map(|bound| format!("max {bound}")));
        if !shard.pinned.is_empty() {
            let pinned: usize = shard.pinned.iter().map(|range| range.count()).sum();
            notes.push(format!("{pinned} pinned"));
        }
        notes.join(", ")
    }
}

/// Formats the `MEMORY` cell with its leading gap, or returns an empty string if the memory is unknown.
fn memory(shard: &ShardChangeView) -> String {
    let Some(memory) = shard.memory else { return String::new() };
    let after = used_memory(memory.after_bytes, memory.max_bytes);
    format!("   {} -> {after}", iec(memory.before_bytes))
}
