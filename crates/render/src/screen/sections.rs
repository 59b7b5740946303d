//! The sections of a plan's text form that say what the plan does: its title, the summary, the table of shards, and the
//! moves. This file also suggests the next command. The parent module puts the sections together.
//!
//! A plan has an *intent*, which records the shards that the user wants added, drained (emptied) or reweighted, and the
//! *actions* that achieve it. The planner also computes a *lower bound* on the slots that must move, and groups the
//! actions into *waves* that can run concurrently. Such details, and the rest of each long list, are shown only with
//! `--full` or `-o wide`.
//!
//! `is_detailed` says whether one of those flags is set. `names` and `labels` replace the 40-digit Redis IDs with
//! addresses. A *move* takes slots to another shard with their keys, and an *assignment* gives slots a new owner
//! without keys. Lines are kept within `WIDTH` characters where possible.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use slotkeeper_core::domain::{
    CheckLevel, DriverKind, FindingCode, Instant, PlanState, Rollback, ShardId, ShardState, Slot, SlotRange, ranges_of,
};
use slotkeeper_core::wire::plan::{ActionKindView, MoveView, PlanView, ShardChangeView};
use slotkeeper_core::wire::timestamp::Timestamp;

use super::labels::{Labels, fit_name};
use super::{Screen, WIDTH, fit};
use crate::format::{
    describe_keys, duration, first_ranges, iec, join_ranges, membership_changes, only_replaces_primaries, percent, si,
    signed, span, used_memory,
};
use crate::short_ids::{ShortIds, has_redis_id};
use crate::text::{Style, escape, plural};

/// Maximum number of shards listed without `--full`.
const SHARDS_SHOWN: usize = 8;
/// Maximum number of source-target shard pairs listed without `--full`.
const MOVES_SHOWN: usize = 5;
/// Maximum number of other actions listed without `--full`. It is high, because no other section shows their servers.
const STEPS_SHOWN: usize = 40;
/// Column width for a shard and its address.
const SHARD_WIDTH: usize = 44;
/// Maximum width in characters of a shard or node label in actions other than slot moves, such as promotions.
const STEP_WIDTH: usize = 30;
/// The width of a row of the shard table without its name, delta, memory and note. It consists of the `NEW` flag (3),
/// the weight (6), the counts before (6) and after (5), and the gaps (2 + 2 + 2 + 2 + 3).
const FIXED_COLUMNS_WIDTH: usize = 31;
/// A note keeps this width even if its row then overflows.
const NOTE_WIDTH_MIN: usize = 12;
/// The width of a line of moves without its shards, count and ranges: the indentation (2), the arrow with its spaces
/// (4), and the gaps around the count (3 + 3).
const MOVE_PUNCTUATION_WIDTH: usize = 12;
/// The width that a line of moves leaves for the slot ranges.
const RANGES_WIDTH_MIN: usize = 20;
/// Maximum number of shards that a title names after one verb.
const TITLE_SHARDS_MAX: usize = 3;

impl Screen<'_> {
    /// Formats the summary: how many slots move, what happens to their keys, how long that takes, and how balanced the
    /// result is.
    pub(super) fn summary(&self, names: &ShortIds) -> String {
        let summary = &self.plan.summary;
        if let Some(message) = &self.plan.no_plan_reason {
            let message = format!("nothing to do: {}", names.shorten(&escape(message)));
            return super::wrap(&message, WIDTH - 2).iter().flat_map(|line| ["  ", line, "\n"]).collect();
        }
        let mut text = String::new();
        if only_replaces_primaries(self.plan) {
            text += "  A replica takes over from each former primary, so its shard stays and no slot moves.\n";
            // Only the CLI sets `global_flags`. Other readers get the name of the API field.
            let option = if self.global_flags.is_some() { "--drain-shard" } else { "drain_shards" };
            let _ = writeln!(text, "  To remove a whole shard, use {option}.");
        }
        // A plan that only assigns free slots, as for a new cluster, need not say that no slot moves.
        if summary.slots > 0 || summary.assigned == 0 || self.is_detailed() {
            let (slots, share) = (summary.slots, percent(summary.slots));
            let _ = writeln!(text, "  {slots} of 16384 slots move ({share}){}", self.minimality());
        }
        let keys = format!(
            "{} (driver {})",
            describe_keys(self.plan.driver, self.plan.migrates_keys),
            self.plan.driver.as_str()
        );
        // The driver says who moves the data. Users already know that Redis migrates the keys with their slots.
        let is_usual = self.plan.driver == DriverKind::Redis && self.plan.migrates_keys;
        if self.is_detailed() || !is_usual {
            let keys = if self.plan.migrates_keys { keys } else { self.paint(Style::Warn, &keys) };
            let _ = writeln!(text, "  {keys}");
        }
        if summary.assigned > 0 {
            let _ = writeln!(text, "  {} unassigned slots get an owner", summary.assigned);
        }
        let facts = self.list_estimates();
        if !facts.is_empty() {
            let _ = writeln!(text, "  {}", facts.join(" | "));
        }
        text += &super::load::summarize_load(self.plan, names);
        if self.plan.load.is_none() && (self.is_detailed() || summary.worst_deviation.after != 0) {
            text += &super::load::describe_largest_deviation(self.plan, names);
        }
        text
    }

    /// Returns the estimates of the amount of data, of the waves and of the duration, as far as they are shown.
    fn list_estimates(&self) -> Vec<String> {
        let summary = &self.plan.summary;
        let mut sizes = Vec::new();
        sizes.extend(summary.keys_est.map(|keys| format!("~{} keys", si(keys))));
        sizes.extend(summary.bytes_est.map(|bytes| format!("~{}", iec(bytes))));
        let mut facts = Vec::new();
        if !sizes.is_empty() {
            facts.push(sizes.join(", "));
        }
        if self.is_detailed() {
            facts.push(format!("{} (bound {})", plural(u64::from(summary.waves), "wave"), summary.waves_lower_bound));
        }
        facts.extend(self.eta());
        facts
    }

    /// Compares the number of moved slots with the lower bound. The result continues the line that states the number.
    fn minimality(&self) -> String {
        let summary = &self.plan.summary;
        let load = self.plan.load.as_ref();
        let gap = i64::from(summary.slots) - i64::from(summary.lower_bound);
        let is_detailed = self.is_detailed();
        let verdict = if load.is_some_and(|load| load.unreached.is_some()) {
            // The lower bound holds only for plans that meet the load tolerance.
            self.paint(Style::Warn, "tolerance not reached")
        } else if summary.minimal {
            self.paint(Style::Good, if is_detailed { "MINIMAL" } else { "the fewest possible" })
        } else if load.is_some() {
            // A rebalance by load accepts more moves to keep the slots of a shard together.
            "fewer ranges preferred".to_owned()
        } else if is_detailed {
            self.paint(Style::Warn, &format!("gap {gap}"))
        } else {
            self.paint(Style::Warn, &format!("at most {gap} more than necessary"))
        };
        if is_detailed {
            let ranges = format!("ranges {} -> {}", summary.ranges_before, summary.ranges_after);
            format!(", {ranges} | lower bound {}: {verdict}", summary.lower_bound)
        } else if summary.slots > 0 || !summary.minimal {
            format!(", {verdict}")
        } else {
            String::new()
        }
    }

    /// Formats the rollout's estimated duration. If the planner gave no estimate, uses the minimum duration that the
    /// slots-per-second limit allows.
    fn eta(&self) -> Option<String> {
        let summary = &self.plan.summary;
        let limits = &self.plan.limits;
        let slots = limits.slots_per_second.map(|slots| format!("{slots} slots/s"));
        let rate_limits: Vec<String> =
            limits.bytes_per_second.map(|b| format!("{}/s", iec(b))).into_iter().chain(slots).collect();
        let suffix = if rate_limits.is_empty() { String::new() } else { format!(" at {}", rate_limits.join(", ")) };
        if let Some((low, high)) = summary.eta_seconds {
            let span = span(low, high);
            return Some(format!("ETA {span}{suffix}"));
        }
        let rate = limits.slots_per_second.filter(|rate| *rate > 0 && summary.slots > 0)?;
        Some(format!("ETA {} or more{suffix}", duration(u64::from(summary.slots.div_ceil(rate)))))
    }

    /// Returns the rows of the shard table. A long table keeps only the shards that change most.
    pub(super) fn shown_shards(&self) -> Vec<&ShardChangeView> {
        let mut shards: Vec<&ShardChangeView> = self.plan.shards.iter().collect();
        // Redis IDs are random, and the table shows addresses in their place, so those shards are sorted by address.
        // Shards with names follow, in the plan's order.
        shards.sort_by_key(|shard| {
            let address = shard.addresses.first().filter(|_| has_redis_id(shard.id.as_str()));
            (address.is_none(), address)
        });
        if !self.is_detailed() && shards.len() > SHARDS_SHOWN {
            shards.sort_by_key(|shard| Reverse((shard.before.abs_diff(shard.after), self.is_new(shard))));
            shards.truncate(SHARDS_SHOWN);
        }
        shards
    }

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
        let name = |shard: &ShardChangeView| fit_name(&labels.shard(&shard.id, max_width), max_width);
        let deltas: Vec<String> =
            shown.iter().map(|shard| signed(i64::from(shard.after) - i64::from(shard.before))).collect();
        let notes: Vec<String> = shown.iter().map(|shard| self.shard_note(shard)).collect();
        // `width` is that of the names, and `digits` that of the deltas. Neither is less than its heading.
        let width = shown.iter().map(|shard| name(shard).chars().count()).max().unwrap_or(0).max("SHARD".len());
        let digits = deltas.iter().map(String::len).max().unwrap_or(0).max("DELTA".len());
        let head = if notes.iter().all(String::is_empty) { "" } else { "   NOTE" };
        // A memory cell includes its leading gap, so the column takes no room if all cells are empty.
        let memories: Vec<String> = shown.iter().map(|shard| memory(shard)).collect();
        let memory_width = memories.iter().map(String::len).max().unwrap_or(0);
        let memory_head = if memory_width > 0 { "   MEMORY" } else { "" };
        let header = format!(
            "{:width$}     WEIGHT  BEFORE  AFTER  {:>digits$}{memory_head:memory_width$}{head}",
            "SHARD", "DELTA"
        );
        let mut text = format!("{}\n", header.trim_end());
        for (((shard, delta), note), memory) in shown.iter().zip(deltas).zip(notes).zip(memories) {
            let flag = if self.is_new(shard) { "NEW" } else { "" };
            // The note gets the rest of the line. The memory column is not counted, so a row with one can be longer.
            let note = if self.wide {
                note
            } else {
                fit(&note, WIDTH.saturating_sub(width + digits + FIXED_COLUMNS_WIDTH).max(NOTE_WIDTH_MIN))
            };
            let weight = shard.weight.get();
            let before = shard.before;
            let after = shard.after;
            let row = format!(
                "{:width$}  {flag:3}{weight:>6}  {before:>6}  {after:>5}  {delta:>digits$}{memory:memory_width$}   {note}",
                name(shard)
            );
            let _ = writeln!(text, "{}", row.trim_end());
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

    pub(super) fn is_new(&self, shard: &ShardChangeView) -> bool {
        self.plan.intent.add.iter().any(|added| added.shard == shard.id)
    }

    /// Lists what is special about a shard, including its bounds on slots and the *pinned* slots that must stay on it.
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

    /// Formats one line per pair of a source and a target shard, with the number of slots and their ranges, such as
    /// `cache-1 -> cache-3   8192   0-8191`.
    fn slot_moves(&self, labels: &Labels<'_>) -> String {
        let plan = self.plan;
        let mut text = String::new();
        let shown = if self.is_detailed() { plan.moves.len() } else { plan.moves.len().min(MOVES_SHOWN) };
        // An assignment takes slots from their owner without their keys, and gets another arrow.
        let mut lossy_pairs = BTreeSet::new();
        for action in &plan.actions {
            if let ActionKindView::AssignSlots { from: Some(from), to, .. } = &action.kind {
                lossy_pairs.insert((from, to));
            }
        }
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
        // The column at which the ranges begin, after the indentation, the shards, the count and their gaps.
        let start = 2 + width + 3 + digits + 3;
        // Long addresses overflow the line, and must leave room for some ranges.
        let ranges_width = WIDTH.saturating_sub(start).max(RANGES_WIDTH_MIN);
        for entry in &plan.moves[..shown] {
            let head = format!("  {:width$}   {:>digits$}   ", pair(entry), entry.slots);
            // `--full` wraps all ranges, `-o wide` prints them on one line, and the default is as many as fit.
            if self.full {
                let lines = super::wrap(&join_ranges(&entry.ranges).replace(',', ", "), ranges_width);
                let _ = writeln!(text, "{head}{}", lines[0]);
                for line in &lines[1..] {
                    let _ = writeln!(text, "{:start$}{line}", "");
                }
            } else if self.wide {
                let _ = writeln!(text, "{head}{}", join_ranges(&entry.ranges));
            } else {
                let _ = writeln!(text, "{head}{}", first_ranges(&entry.ranges, ranges_width));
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

    /// Formats a list of steps, and counts those that it leaves out.
    fn steps(&self, steps: &[String]) -> String {
        let shown = if self.is_detailed() { steps.len() } else { steps.len().min(STEPS_SHOWN) };
        let mut text = String::new();
        for line in &steps[..shown] {
            let lines = if self.wide { vec![line.clone()] } else { super::wrap(line, WIDTH - 4) };
            let _ = writeln!(text, "  {}", lines.join("\n    "));
        }
        if shown < steps.len() {
            let _ = writeln!(text, "  … and {} more steps ({} lists all)", steps.len() - shown, self.full_option());
        }
        text
    }
}

/// Formats the `MEMORY` cell with its leading gap, or returns an empty string if the memory is unknown.
fn memory(shard: &ShardChangeView) -> String {
    let Some(memory) = shard.memory else { return String::new() };
    let after = used_memory(memory.after_bytes, memory.max_bytes);
    format!("   {} -> {after}", iec(memory.before_bytes))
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

/// Returns whether `plan create --revert` has at least one action to undo. A *revert* is a new plan that undoes an
/// ended one, whereas a *rollback* undoes a plan that is still running. A revert never undoes joins or assignments.
fn can_be_reverted(plan: &PlanView) -> bool {
    use ActionKindView::{MoveSlots, Promote, SetReplicaOf};
    let removes_nodes = !plan.intent.remove.is_empty()
        || plan.actions.iter().any(|action| matches!(action.kind, ActionKindView::Remove { .. }));
    // A removal is final. It runs last, so an aborted plan may not have reached it.
    if removes_nodes && plan.state != PlanState::Aborted {
        return false;
    }
    plan.actions.iter().any(|action| matches!(action.kind, MoveSlots { .. } | Promote { .. } | SetReplicaOf { .. }))
}

/// Says in a few words what the plan does, such as `add 10.0.4.15:6379; promote 1 replica`.
pub(super) fn title(plan: &PlanView, names: &ShortIds) -> String {
    let phrases = list_title_phrases(plan, names);
    if !phrases.is_empty() {
        return phrases.join("; ");
    }
    // A plan without actions has nothing else to be named after.
    if plan.actions.is_empty() && !plan.intent.reason.is_empty() {
        return names.shorten(&escape(&plan.intent.reason));
    }
    // `scope` lists the shards that grow or shrink in a plan that does not rebalance the whole cluster.
    if let Some(scope) = &plan.intent.scope
        && !scope.is_empty()
    {
        return format!("resize {}", name_shards(scope.keys().collect(), names));
    }
    let only_assigns_free_slots = !plan.moves.is_empty() && plan.moves.iter().all(|entry| entry.from.is_none());
    if only_assigns_free_slots {
        return format!("assign {}", plural(u64::from(plan.summary.assigned), "slot"));
    }
    "rebalance".to_owned()
}

/// Returns one phrase for each kind of change that the plan makes to shards, nodes or named slots.
fn list_title_phrases(plan: &PlanView, names: &ShortIds) -> Vec<String> {
    let intent = &plan.intent;
    let mut phrases = Vec::new();
    if let Some(reverted) = &plan.reverts {
        phrases.push(format!("revert {reverted}"));
    }
    let repaired_slots = count_actions(plan, |kind| matches!(kind, ActionKindView::RepairSlot { .. }));
    if repaired_slots > 0 {
        phrases.push(format!("repair {}", plural(repaired_slots, "slot")));
    }
    let repaired_nodes = count_actions(plan, |kind| matches!(kind, ActionKindView::RepairNode { .. }));
    if repaired_nodes > 0 {
        phrases.push(format!("repair {}", plural(repaired_nodes, "node")));
    }
    let shard_changes: [(&str, Vec<&ShardId>); 3] = [
        ("add", intent.add.iter().map(|entry| &entry.shard).collect()),
        ("drain", intent.drain.iter().collect()),
        ("reweight", intent.reweight.iter().map(|entry| &entry.shard).collect()),
    ];
    for (verb, shards) in shard_changes {
        if !shards.is_empty() {
            phrases.push(format!("{verb} {}", name_shards(shards, names)));
        }
    }
    for (verb, noun, nodes) in membership_changes(intent, &plan.actions) {
        if !nodes.is_empty() {
            phrases.push(format!("{verb} {}", plural(nodes.len() as u64, noun)));
        }
    }
    if let Some(named) = &intent.move_slots {
        let count: usize = named.ranges.iter().map(|range| range.count()).sum();
        phrases.push(format!("move {} to {}", plural(count as u64, "slot"), names.shard(named.to.as_str())));
    }
    // Replicas that change their shard are named only if the title has nothing else so far.
    let moved_replicas = count_actions(plan, |kind| matches!(kind, ActionKindView::SetReplicaOf { .. }));
    if moved_replicas > 0 && phrases.is_empty() {
        phrases.push(format!("move {}", plural(moved_replicas, "replica")));
    }
    let promoted = count_actions(plan, |kind| matches!(kind, ActionKindView::Promote { .. }));
    if promoted > 0 {
        phrases.push(format!("promote {}", plural(promoted, "replica")));
    }
    phrases
}

fn count_actions(plan: &PlanView, is_counted: fn(&ActionKindView) -> bool) -> u64 {
    plan.actions.iter().filter(|action| is_counted(&action.kind)).count() as u64
}

/// Names the first few of `shards` in alphabetical order, and counts the rest.
fn name_shards(shards: Vec<&ShardId>, names: &ShortIds) -> String {
    let mut labels: Vec<&str> = shards.into_iter().map(|id| names.shard(id.as_str())).collect();
    labels.sort_unstable();
    if labels.len() <= TITLE_SHARDS_MAX {
        return labels.join(", ");
    }
    format!("{} and {} more", labels[..TITLE_SHARDS_MAX].join(", "), labels.len() - TITLE_SHARDS_MAX)
}

/// Formats the line that counts the plan's slots, source shards, target shards and warnings.
pub(super) fn totals(plan: &PlanView) -> String {
    let sources: BTreeSet<_> = plan.moves.iter().filter_map(|entry| entry.from.as_ref()).collect();
    let targets: BTreeSet<_> = plan.moves.iter().map(|entry| &entry.to).collect();
    let warnings = plan.checks.iter().filter(|check| check.level == CheckLevel::Warn).count();
    format!(
        "{}, {}, {}, {}.\n",
        plural(u64::from(plan.summary.slots), "slot"),
        plural(sources.len() as u64, "source"),
        plural(targets.len() as u64, "target"),
        plural(warnings as u64, "warning"),
    )
}

/// Says what an abort and a rollback of the running plan would do.
pub(super) const fn describe_undo(rollback: Rollback) -> &'static str {
    match rollback {
        Rollback::Full => "Abort keeps moved slots; rollback returns them.",
        Rollback::StaleCache => "Abort keeps moved slots; rollback returns them and may expose stale values.",
        Rollback::Partial => "Abort keeps moved slots; rollback returns them, but not those assigned or repaired.",
        Rollback::Ineffective => "Abort keeps completed actions, and a rollback does not undo them.",
        Rollback::Refused => "Abort keeps moved slots; rollback is refused, because they cannot move back.",
    }
}

/// Returns the suggested next commands, ready to paste. `global_flags` is empty, or has the flags that they need to
/// reach the same cluster, with a leading space before each, as in `--cluster cache`.
#[must_use]
pub fn next(plan: &PlanView, global_flags: &str) -> Vec<String> {
    let id = &plan.id;
    match plan.state {
        // No controller has stored an offline plan, so no command applies to it.
        PlanState::Proposed if plan.is_offline() => Vec::new(),
        // The plan treats a node as dead for good (*lost*), but the node is running. `undrain` puts it back in service.
        PlanState::Proposed | PlanState::Approved if fails(plan, FindingCode::LostNodeRunning) => {
            vec![format!("Next: slotkeeper{global_flags} node undrain NODE    # for each lost node that is running")]
        }
        // The plan cannot start, because the cluster has changed since it was made or a check has failed.
        PlanState::Proposed | PlanState::Approved if !plan.freshness.fresh || plan.has_failures() => {
            let refresh = format!("slotkeeper{global_flags} plan refresh {id}");
            // If a check failed because of the nodes' state, a refreshed plan would fail it too. Suggest
            // `slotkeeper check` first.
            if plan.freshness.fresh && fails_node_check(plan) {
                vec![
                    format!("Next: slotkeeper{global_flags} check    # shows how to fix the nodes"),
                    format!("      {refresh}"),
                ]
            } else {
                vec![format!("Next: {refresh}")]
            }
        }
        PlanState::Proposed => {
            let mut acks = String::new();
            for check in plan.checks.iter().filter(|check| plan.awaits_ack(check)) {
                acks.extend([" --ack ", check.code.as_str()]);
            }
            vec![
                format!("Next: slotkeeper{global_flags} plan approve {id}{acks} \\"),
                format!("        --digest {}", plan.digest),
            ]
        }
        PlanState::Approved if !plan.starts_on_approval => {
            vec![format!("Next: slotkeeper{global_flags} plan start {id}")]
        }
        PlanState::Approved | PlanState::Running => vec![format!("Next: slotkeeper{global_flags} rollout watch {id}")],
        PlanState::Superseded => {
            plan.superseded_by.iter().map(|other| format!("Next: slotkeeper{global_flags} plan show {other}")).collect()
        }
        PlanState::Aborted => {
            let mut lines = vec![format!("To continue: slotkeeper{global_flags} plan refresh {id}")];
            if can_be_reverted(plan) {
                lines.push(format!("To undo: slotkeeper{global_flags} plan create --revert {id}"));
            }
            lines
        }
        state if state.is_complete() && can_be_reverted(plan) => {
            vec![format!("To undo: slotkeeper{global_flags} plan create --revert {id}")]
        }
        _ => Vec::new(),
    }
}

/// Returns whether the plan's check `name` has failed.
fn fails(plan: &PlanView, name: FindingCode) -> bool {
    plan.checks.iter().any(|check| check.level == CheckLevel::Fail && check.code == name)
}

/// Returns whether the plan fails a check because a node is unreachable, or differs from the recorded topology
/// (*drift*). `slotkeeper check` then shows what to do.
#[must_use]
pub fn fails_node_check(plan: &PlanView) -> bool {
    [FindingCode::Drift, FindingCode::Reachable].into_iter().any(|name| fails(plan, name))
}

/// Formats a time to the minute: `2026-03-02 14:05Z`.
pub(super) fn minute(time: Timestamp) -> String {
    let text = time.to_string();
    format!("{} {}Z", &text[..10], &text[11..16])
}

pub(super) fn expiry(at: Instant, now: Instant) -> String {
    if at <= now {
        return "expired".to_owned();
    }
    format!("expires in {}", duration(at.since_ms(now) / 1000))
}
