//! The summary, shard, move and footer sections of the plan screen.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use slotkeeper_core::domain::{
    CheckLevel, DriverKind, FindingCode, Instant, PlanState, Rollback, ShardId, ShardState, Slot, SlotRange, ranges_of,
};
use slotkeeper_core::wire::plan::{ActionKindView, MoveView, PlanView, ShardChangeView, ShardWeight};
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

impl Screen<'_> {
    pub(super) fn summary(&self, names: &ShortIds) -> String {
        let summary = &self.plan.summary;
        if let Some(message) = &self.plan.no_plan_reason {
            let message = format!("nothing to do: {}", names.shorten(&escape(message)));
            return super::wrap(&message, WIDTH - 2).iter().flat_map(|line| ["  ", line, "\n"]).collect();
        }
        let mut text = String::new();
        if only_replaces_primaries(self.plan) {
            text += "  A replica takes over from each former primary, so its shard stays and no slot moves.\n";
            let option = if self.global_flags.is_some() { "--drain-shard" } else { "drain_shards" };
            let _ = writeln!(text, "  To remove a whole shard, use {option}.");
        }
        if summary.slots > 0 || summary.assigned == 0 || self.is_detailed() {
            let (slots, share) = (summary.slots, percent(summary.slots));
            let _ = writeln!(text, "  {slots} of 16384 slots move ({share}){}", self.minimality());
        }
        let keys = format!(
            "{} (driver {})",
            describe_keys(self.plan.driver, self.plan.migrates_keys),
            self.plan.driver.as_str()
        );
        let is_usual = self.plan.driver == DriverKind::Redis && self.plan.migrates_keys;
        if self.is_detailed() || !is_usual {
            let keys = if self.plan.migrates_keys { keys } else { self.paint(Style::Warn, &keys) };
            let _ = writeln!(text, "  {keys}");
        }
        if summary.assigned > 0 {
            let _ = writeln!(text, "  {} unassigned slots get an owner", summary.assigned);
        }
        let mut facts = Vec::new();
        let sizes = [
            summary.keys_est.map(|keys| format!("~{} keys", si(keys))),
            summary.bytes_est.map(|b| format!("~{}", iec(b))),
        ];
        let sizes: Vec<String> = sizes.into_iter().flatten().collect();
        if !sizes.is_empty() {
            facts.push(sizes.join(", "));
        }
        if self.is_detailed() {
            facts.push(format!("{} (bound {})", plural(u64::from(summary.waves), "wave"), summary.waves_lower_bound));
        }
        facts.extend(self.eta());
        if !facts.is_empty() {
            let _ = writeln!(text, "  {}", facts.join(" | "));
        }
        text += &super::load::lines(self.plan, names);
        if self.plan.load.is_none() && (self.is_detailed() || summary.worst_deviation.after != 0) {
            text += &super::load::farthest(self.plan, names);
        }
        text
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
        // Redis IDs are random, and the table shows addresses in their place.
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

    pub(super) fn shards(&self, names: &ShortIds) -> String {
        let shown = self.shown_shards();
        let max_width = if self.wide { usize::MAX } else { SHARD_WIDTH };
        let labels = Labels::of(self.plan, names);
        let name = |shard: &ShardChangeView| fit_name(&labels.shard(&shard.id, max_width), max_width);
        let deltas: Vec<String> =
            shown.iter().map(|shard| signed(i64::from(shard.after) - i64::from(shard.before))).collect();
        let notes: Vec<String> = shown.iter().map(|shard| self.shard_note(shard)).collect();
        let width = shown.iter().map(|shard| name(shard).chars().count()).max().unwrap_or(0).max(5);
        let digits = deltas.iter().map(String::len).max().unwrap_or(0).max(5);
        let head = if notes.iter().all(String::is_empty) { "" } else { "   NOTE" };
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
            let note = if self.wide { note } else { fit(&note, WIDTH.saturating_sub(width + digits + 31).max(12)) };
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

    pub(super) fn moves(&self, names: &ShortIds) -> String {
        let plan = self.plan;
        let everything = self.full || self.wide;
        let mut text = "MOVES\n".to_owned();
        let shown = if everything { plan.moves.len() } else { plan.moves.len().min(MOVES_SHOWN) };
        let mut lossy_pairs = BTreeSet::new();
        for action in &plan.actions {
            if let ActionKindView::AssignSlots { from: Some(from), to, .. } = &action.kind {
                lossy_pairs.insert((from, to));
            }
        }
        let digits = plan.moves.first().map_or(0, |entry| entry.slots.to_string().len());
        let labels = Labels::of(plan, names);
        let step_width = if self.wide { usize::MAX } else { STEP_WIDTH };
        // Removals run last, and all other steps before the moves.
        let kinds = plan.actions.iter().map(|action| &action.kind);
        let (removals, leading): (Vec<_>, Vec<_>) =
            kinds.partition(|kind| matches!(kind, ActionKindView::Remove { .. }));
        let describe = |kind| other_action(plan, kind, &labels, step_width);
        text += &self.steps(leading.into_iter().filter_map(describe).chain(repairs(plan, &labels, step_width)));
        // Limit the width of the source and target labels, so that at least 20 columns remain for the slot ranges.
        let max_width = if self.wide { usize::MAX } else { (WIDTH - 32 - digits) / 2 };
        let pair = |entry: &MoveView| {
            let from =
                entry.from.as_ref().map_or_else(|| "(unassigned)".to_owned(), |from| labels.shard(from, max_width));
            let without_keys = entry.from.as_ref().is_some_and(|from| lossy_pairs.contains(&(from, &entry.to)));
            format!("{from} {} {}", if without_keys { "=>" } else { "->" }, labels.shard(&entry.to, max_width))
        };
        let width = plan.moves[..shown].iter().map(|entry| pair(entry).chars().count()).max().unwrap_or(0);
        let start = 2 + width + 3 + digits + 3;
        // Long addresses overflow the line, and must leave room for some ranges.
        let ranges_width = WIDTH.saturating_sub(start).max(20);
        for entry in &plan.moves[..shown] {
            let head = format!("  {:width$}   {:>digits$}   ", pair(entry), entry.slots);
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
        let records = plan.intent.remove.iter().map(|node| format!("remove {}", labels.node(node, usize::MAX)));
        text + &self.steps(removals.into_iter().filter_map(describe).chain(records))
    }

    fn steps(&self, steps: impl Iterator<Item = String>) -> String {
        let steps: Vec<String> = steps.collect();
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
fn other_action(plan: &PlanView, kind: &ActionKindView, labels: &Labels<'_>, max_width: usize) -> Option<String> {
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
fn repairs(plan: &PlanView, labels: &Labels<'_>, max_width: usize) -> Vec<String> {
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

/// Returns whether `plan create --revert` has at least one action to undo. Unlike a rollback, a revert skips
/// joins, and skips `AssignSlots` with every driver.
fn can_be_reverted(plan: &PlanView) -> bool {
    use ActionKindView::{MoveSlots, Promote, SetReplicaOf};
    let removes =
        |action: &slotkeeper_core::wire::plan::ActionView| matches!(action.kind, ActionKindView::Remove { .. });
    if plan.state != PlanState::Aborted && (!plan.intent.remove.is_empty() || plan.actions.iter().any(removes)) {
        return false;
    }
    plan.actions.iter().any(|action| matches!(action.kind, MoveSlots { .. } | Promote { .. } | SetReplicaOf { .. }))
}

pub(super) fn title(plan: &PlanView, names: &ShortIds) -> String {
    let list = |ids: Vec<&str>| {
        let more = if ids.len() > 3 { format!(" and {} more", ids.len() - 3) } else { String::new() };
        let mut shown: Vec<&str> = ids.iter().map(|id| names.shard(id)).collect();
        shown.sort_unstable();
        shown.truncate(3);
        format!("{}{more}", shown.join(", "))
    };
    let ids = |entries: &[ShardWeight]| entries.iter().map(|entry| entry.shard.to_string()).collect::<Vec<_>>();
    let mut words = Vec::new();
    if let Some(reverted) = &plan.reverts {
        words.push(format!("revert {reverted}"));
    }
    let repairs = plan.actions.iter().filter(|action| matches!(action.kind, ActionKindView::RepairSlot { .. })).count();
    if repairs > 0 {
        words.push(format!("repair {}", plural(repairs as u64, "slot")));
    }
    let nodes = plan.actions.iter().filter(|action| matches!(action.kind, ActionKindView::RepairNode { .. })).count();
    if nodes > 0 {
        words.push(format!("repair {}", plural(nodes as u64, "node")));
    }
    let drain: Vec<String> = plan.intent.drain.iter().map(ToString::to_string).collect();
    let groups = [("add", ids(&plan.intent.add)), ("drain", drain), ("reweight", ids(&plan.intent.reweight))];
    for (verb, ids) in groups {
        if !ids.is_empty() {
            words.push(format!("{verb} {}", list(ids.iter().map(String::as_str).collect())));
        }
    }
    for (verb, noun, nodes) in membership_changes(&plan.intent, &plan.actions) {
        if !nodes.is_empty() {
            words.push(format!("{verb} {}", plural(nodes.len() as u64, noun)));
        }
    }
    if let Some(named) = &plan.intent.move_slots {
        let count: usize = named.ranges.iter().map(|range| range.count()).sum();
        words.push(format!("move {} to {}", plural(count as u64, "slot"), names.shard(named.to.as_str())));
    }
    let moved = plan.actions.iter().filter(|action| matches!(action.kind, ActionKindView::SetReplicaOf { .. })).count();
    if moved > 0 && words.is_empty() {
        words.push(format!("move {}", plural(moved as u64, "replica")));
    }
    let promoted = plan.actions.iter().filter(|action| matches!(action.kind, ActionKindView::Promote { .. })).count();
    if promoted > 0 {
        words.push(format!("promote {}", plural(promoted as u64, "replica")));
    }
    // A plan without changes or actions uses its `reason` as the title.
    if words.is_empty() && plan.actions.is_empty() && !plan.intent.reason.is_empty() {
        return names.shorten(&escape(&plan.intent.reason));
    }
    if let Some(scope) = plan.intent.scope.as_ref().filter(|scope| words.is_empty() && !scope.is_empty()) {
        return format!("resize {}", list(scope.keys().map(slotkeeper_core::domain::ShardId::as_str).collect()));
    }
    if words.is_empty() && !plan.moves.is_empty() && plan.moves.iter().all(|entry| entry.from.is_none()) {
        return format!("assign {}", plural(u64::from(plan.summary.slots), "slot"));
    }
    if words.is_empty() { "rebalance".to_owned() } else { words.join("; ") }
}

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

pub(super) const fn describe_undo(rollback: Rollback) -> &'static str {
    match rollback {
        Rollback::Full => "Abort keeps moved slots; rollback returns them.",
        Rollback::StaleCache => "Abort keeps moved slots; rollback returns them and may expose stale values.",
        Rollback::Partial => "Abort keeps moved slots; rollback returns them, but not those assigned or repaired.",
        Rollback::Ineffective => "Abort keeps completed actions, and a rollback does not undo them.",
        Rollback::Refused => "Abort keeps moved slots; rollback is refused, because they cannot move back.",
    }
}

/// Returns the suggested next commands, ready to paste.
#[must_use]
pub fn next(plan: &PlanView, global_flags: &str) -> Vec<String> {
    let id = &plan.id;
    match plan.state {
        PlanState::Proposed if plan.is_offline() => Vec::new(),
        PlanState::Proposed | PlanState::Approved if fails(plan, FindingCode::LostNodeRunning) => {
            vec![format!("Next: slotkeeper{global_flags} node undrain NODE    # for each lost node that is running")]
        }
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
            let undo =
                can_be_reverted(plan).then(|| format!("To undo: slotkeeper{global_flags} plan create --revert {id}"));
            std::iter::once(format!("To continue: slotkeeper{global_flags} plan refresh {id}")).chain(undo).collect()
        }
        state if state.is_complete() && can_be_reverted(plan) => {
            vec![format!("To undo: slotkeeper{global_flags} plan create --revert {id}")]
        }
        _ => Vec::new(),
    }
}

fn fails(plan: &PlanView, name: FindingCode) -> bool {
    plan.checks.iter().any(|check| check.level == CheckLevel::Fail && check.code == name)
}

/// Returns whether the plan fails because of a finding, for which `check` has the remedy.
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
