//! The `MOVES` section of a plan's text form, which lists what the plan does to nodes and slots:
//!
//! ```text
//! MOVES
//!   join 10.0.0.3:6379
//!   10.0.0.1:6379 -> 10.0.0.3:6379   8192   0-8191
//!   reset and remove 10.0.0.1:6379
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use slotkeeper_core::domain::{ShardId, Slot, SlotRange, ranges_of};
use slotkeeper_core::wire::plan::{ActionKindView, MoveView, PlanView};

use super::Screen;
use super::labels::Labels;
use crate::format::{first_ranges, join_ranges};
use crate::short_ids::ShortIds;
use crate::text::{WIDTH, wrap};

/// Maximum number of source-target shard pairs listed without `--full`.
const MOVES_SHOWN: usize = 5;
/// Maximum number of other actions listed without `--full`. It is high, because no other section shows their servers.
const STEPS_SHOWN: usize = 40;
/// Maximum width in characters of a shard or node label in actions other than slot moves, such as promotions.
const STEP_WIDTH: usize = 30;
/// The width of a line of moves without its shards, count and ranges: the indentation (2), the arrow with its spaces
/// (4), and the gaps around the count (3 + 3).
const MOVE_PUNCTUATION_WIDTH: usize = 12;
/// The width that a line of moves leaves for the slot ranges.
const RANGES_WIDTH_MIN: usize = 20;

impl Screen<'_> {
    /// Formats the actions in the order in which they run: the steps that prepare nodes and repair slots, the slot
    /// moves, and the removals.
    pub(super) fn moves(&self, names: &ShortIds) -> String {
        let plan = self.plan;
        let labels = Labels::of(plan, names);
        let step_width = if self.wide { usize::MAX } else { STEP_WIDTH };
        let mut preparations = Vec::new();
        let mut removals = Vec::new();
        for action in &plan.actions {
            let Some(step) = describe_node_action(plan, &action.kind, &labels, step_width) else { continue };
            if matches!(action.kind, ActionKindView::Remove { .. }) {
                removals.push(step);
            } else {
                preparations.push(step);
            }
        }
        preparations.extend(describe_slot_repairs(plan, &labels, step_width));
        // Nodes that need no action on a server, such as caches, simply leave the topology when the plan succeeds.
        removals.extend(plan.intent.remove.iter().map(|node| format!("remove {}", labels.node(node, usize::MAX))));
        format!("MOVES\n{}{}{}", self.steps(&preparations), self.slot_moves(&labels), self.steps(&removals))
    }

    /// Formats a list of steps, and counts those that it leaves out.
    fn steps(&self, steps: &[String]) -> String {
        let shown = if self.is_detailed() { steps.len() } else { steps.len().min(STEPS_SHOWN) };
        let mut text = String::new();
        for line in &steps[..shown] {
            let lines = if self.wide { vec![line.clone()] } else { wrap(line, WIDTH - 4) };
            let _ = writeln!(text, "  {}", lines.join("\n    "));
        }
        if shown < steps.len() {
            let _ = writeln!(text, "  … and {} more steps ({} lists all)", steps.len() - shown, self.full_option());
        }
        text
    }

    /// Formats one line per pair of a source and a target shard, with the number of slots and their ranges, such as
    /// `cache-1 -> cache-3   8192   0-8191`.
    fn slot_moves(&self, labels: &Labels<'_>) -> String {
        let plan = self.plan;
        let mut text = String::new();
        let shown = if self.is_detailed() { plan.moves.len() } else { plan.moves.len().min(MOVES_SHOWN) };
        let lossy_pairs = if self.runs_at_once() { BTreeSet::new() } else { list_lossy_pairs(plan) };
        // The moves are sorted by size, so the first has the widest count.
        let digits = plan.moves.first().map_or(0, |entry| entry.slots.to_string().len());
        // The labels of the source and the target share the width that the rest of the line leaves.
        let labels_width = WIDTH - MOVE_PUNCTUATION_WIDTH - RANGES_WIDTH_MIN - digits;
        let max_width = if self.wide { usize::MAX } else { labels_width / 2 };
        let pair = |entry: &MoveView| {
            let from =
                entry.from.as_ref().map_or_else(|| "(unassigned)".to_owned(), |from| labels.shard(from, max_width));
            let without_keys = entry.from.as_ref().is_some_and(|from| lossy_pairs.contains(&(from, &entry.to)));
            format!("{from} {} {}", if without_keys { "=>" } else { "->" }, labels.shard(&entry.to, max_width))
        };
        let width = plan.moves[..shown].iter().map(|entry| pair(entry).chars().count()).max().unwrap_or(0);
        // The ranges begin after the indentation, the shards, the count and their gaps.
        let ranges_column = 2 + width + 3 + digits + 3;
        // Long addresses overflow the line, and must leave room for some ranges.
        let ranges_width = WIDTH.saturating_sub(ranges_column).max(RANGES_WIDTH_MIN);
        for entry in &plan.moves[..shown] {
            let head = format!("  {:width$}   {:>digits$}   ", pair(entry), entry.slots);
            let lines = self.lay_out_ranges(&entry.ranges, ranges_width);
            let _ = writeln!(text, "{head}{}", lines[0]);
            for line in &lines[1..] {
                let _ = writeln!(text, "{:ranges_column$}{line}", "");
            }
        }
        if shown < plan.moves.len() {
            let _ =
                writeln!(text, "  … and {} more pairs ({} lists all)", plan.moves.len() - shown, self.full_option());
        }
        if !lossy_pairs.is_empty() {
            text += "  => slots are reassigned without their keys\n";
        }
        text
    }

    /// Returns at least one line. `--full` wraps all ranges, `-o wide` prints them on one line, and the default is as
    /// many as fit.
    fn lay_out_ranges(&self, ranges: &[SlotRange], max_width: usize) -> Vec<String> {
        if self.full {
            wrap(&join_ranges(ranges).replace(',', ", "), max_width)
        } else if self.wide {
            vec![join_ranges(ranges)]
        } else {
            vec![first_ranges(ranges, max_width)]
        }
    }
}

/// Describes an action on a node, such as a promotion. Returns `None` for actions that move, assign or repair slots.
fn describe_node_action(
    plan: &PlanView,
    kind: &ActionKindView,
    labels: &Labels<'_>,
    max_width: usize,
) -> Option<String> {
    Some(match kind {
        ActionKindView::MoveSlots { .. } | ActionKindView::AssignSlots { .. } | ActionKindView::RepairSlot { .. } => {
            return None;
        }
        // The address is what a reviewer approves here, so it is never left out.
        ActionKindView::Join { node, replica_of: None } => format!("join {}", labels.node(node, usize::MAX)),
        ActionKindView::Join { node, replica_of: Some(shard) } => {
            format!("join {} as a replica of {}", labels.node(node, usize::MAX), labels.shard(shard, max_width))
        }
        ActionKindView::Remove { node } if plan.intent.shutdown => {
            format!("reset, remove and stop {}", labels.node(node, usize::MAX))
        }
        ActionKindView::Remove { node } => format!("reset and remove {}", labels.node(node, usize::MAX)),
        ActionKindView::Promote { from, to, .. } => {
            format!("promote {} in place of {}", labels.node(to, max_width), labels.node(from, max_width))
        }
        ActionKindView::RepairNode { node, repair } => {
            format!("{} node {}", repair.describe(), labels.node(node, max_width))
        }
        ActionKindView::SetReplicaOf { node, shard } => {
            format!("make {} a replica of {}", labels.node(node, max_width), labels.shard(shard, max_width))
        }
    })
}

/// Returns one line per contiguous range of repaired slots.
fn describe_slot_repairs(plan: &PlanView, labels: &Labels<'_>, max_width: usize) -> Vec<String> {
    let mut owned: BTreeMap<&ShardId, Vec<Slot>> = BTreeMap::new();
    for action in &plan.actions {
        if let ActionKindView::RepairSlot { slot, owner } = &action.kind {
            owned.entry(owner).or_default().push(*slot);
        }
    }
    let mut runs: Vec<(SlotRange, &ShardId)> = Vec::new();
    for (owner, slots) in owned {
        runs.extend(ranges_of(slots).into_iter().map(|range| (range, owner)));
    }
    runs.sort_by_key(|(range, _)| range.slots().next());
    let line = |(range, owner): (SlotRange, &ShardId)| {
        let slots = if range.count() == 1 { "slot" } else { "slots" };
        format!("repair {slots} {range} at {}", labels.shard(owner, max_width))
    };
    runs.into_iter().map(line).collect()
}

/// Returns the source and the target of each assignment that takes slots from their owner without their keys.
fn list_lossy_pairs(plan: &PlanView) -> BTreeSet<(&ShardId, &ShardId)> {
    let mut pairs = BTreeSet::new();
    for action in &plan.actions {
        if let ActionKindView::AssignSlots { from: Some(from), to, .. } = &action.kind {
            pairs.insert((from, to));
        }
    }
    pairs
}
