//! The summary in a plan's text form: how many slots move, what happens to their keys, and how long that takes.
//!
//! Only the detailed form names the waves, and the planner's lower bound on the slots that must move.

use std::fmt::Write as _;

use slotkeeper_core::domain::DriverKind;

use super::{Screen, load};
use crate::format::{describe_keys, duration, iec, only_edits_records, only_replaces_primaries, percent, si, span};
use crate::short_ids::ShortIds;
use crate::text::{Style, WIDTH, escape, plural, wrap};

impl Screen<'_> {
    /// Formats the summary: how many slots move, what happens to their keys, how long that takes, and how balanced the
    /// result is.
    pub(super) fn summary(&self, names: &ShortIds) -> String {
        let summary = &self.plan.summary;
        if only_edits_records(self.plan) {
            return "  No slot moves, and no server gets a command. The plan only changes the topology.\n".to_owned();
        }
        if let Some(message) = &self.plan.no_plan_reason {
            let message = format!("nothing to do: {}", names.shorten(&escape(message)));
            return wrap(&message, WIDTH - 2).iter().flat_map(|line| ["  ", line, "\n"]).collect();
        }
        let mut text = String::new();
        if only_replaces_primaries(self.plan) {
            text += "  A replica takes over from each former primary, so its shard stays and no slot moves.\n";
            let option = if self.is_for_cli() { "--drain-shard" } else { "drain_shards" };
            let _ = writeln!(text, "  To remove a whole shard, use {option}.");
        }
        // A plan for a new cluster need not say that no slot moves.
        let only_assigns_free_slots = summary.slots == 0 && summary.assigned > 0;
        if !only_assigns_free_slots || self.is_detailed() {
            let (slots, share) = (summary.slots, percent(summary.slots));
            let _ = writeln!(text, "  {slots} of 16384 slots move ({share}){}", self.compare_with_lower_bound());
        }
        if let Some(keys) = self.describe_fate_of_keys() {
            let _ = writeln!(text, "  {keys}");
        }
        if summary.assigned > 0 {
            let _ = writeln!(text, "  {} unassigned slots get an owner", summary.assigned);
        }
        let facts = self.list_estimates();
        if !facts.is_empty() {
            let _ = writeln!(text, "  {}", facts.join(" | "));
        }
        text += &load::summarize_load(self.plan, names);
        if self.plan.load.is_none() && (self.is_detailed() || summary.worst_deviation.after != 0) {
            text += &load::describe_largest_deviation(self.plan, names);
        }
        text
    }

    /// Compares the number of moved slots with the lower bound. The result continues the line that states the number.
    fn compare_with_lower_bound(&self) -> String {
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

    /// Says who moves the keys, if anyone does. Users already know that Redis migrates the keys with their slots.
    fn describe_fate_of_keys(&self) -> Option<String> {
        let plan = self.plan;
        let is_usual = plan.driver == DriverKind::Redis && plan.migrates_keys;
        if plan.summary.slots == 0 || plan.is_offline() || (is_usual && !self.is_detailed()) {
            return None;
        }
        let text = format!("{} (driver {})", describe_keys(plan.driver, plan.migrates_keys), plan.driver.as_str());
        Some(if plan.migrates_keys { text } else { self.paint(Style::Warn, &text) })
    }

    /// Returns the estimates of the amount of data, of the waves and of the duration, as far as they are shown.
    fn list_estimates(&self) -> Vec<String> {
        let summary = &self.plan.summary;
        if self.runs_at_once() {
            return Vec::new();
        }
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
}
