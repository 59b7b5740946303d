//! Renders a plan as text for a person to review. The CLI prints it, and the API serves it as plain text.
//!
//! This file puts the sections together, and each submodule formats one. Most methods take `names`, which replaces the
//! 40-digit Redis IDs in a text with addresses or short prefixes.

mod header;
mod summary;
mod shards;
mod load;
mod checks;
mod moves;
mod footer;
mod title;
mod next_command;
mod labels;
mod markdown;
#[cfg(test)]
mod tests;

pub use markdown::inline;
pub use next_command::{fails_node_check, next};
use slotkeeper_core::domain::Instant;
use slotkeeper_core::wire::plan::PlanView;

use crate::addresses::Addresses;
use crate::short_ids::ShortIds;
use crate::text::{Style, WIDTH, wrap};

const DRY_RUN: &str = "Dry run: nothing was changed or stored.";

#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Screen<'a> {
    pub plan: &'a PlanView,
    pub cluster: &'a str,
    /// Flags to include in suggested commands, such as ` --cluster prod`. `None` for a reader of the API, to
    /// whom no command or flag is suggested.
    pub global_flags: Option<&'a str>,
    pub now: Instant,
    /// List every shard, range and check. Also show the topology's version (epoch), the groups of actions that can run
    /// concurrently (waves), and the fewest moves that any plan would need (lower bounds).
    pub full: bool,
    /// Do not truncate or wrap.
    pub wide: bool,
    /// Whether the plan is stored. False for a dry run.
    pub stored: bool,
    /// Use ANSI colors.
    pub color: bool,
}

impl Screen<'_> {
    #[must_use]
    pub fn render(&self) -> String {
        let names = self.names();
        format!("{}{}{}{}", self.header(&names), self.changes(&names), self.effects(&names), self.footer())
    }

    /// Renders what the plan does, for a user who decides at once. Leaves out its review state and the next command.
    #[must_use]
    pub fn render_proposal(&self) -> String {
        let names = self.names();
        let title = wrap(&format!("Plan: {}", title::title(self.plan, &names)), WIDTH).join("\n");
        let title = self.paint(Style::Bold, &title);
        let last = if self.stored { self.undo().unwrap_or_default() } else { DRY_RUN };
        // Without actions, nothing else names the nodes that the plan changes.
        let changes = if self.plan.actions.is_empty() { self.changes(&names) } else { String::new() };
        let text = format!("{title}\n{}{changes}{}{last}", self.provenance(&names), self.effects(&names));
        format!("{}\n", text.trim_end())
    }

    /// Renders the summary, the shards, the checks and the moves, with an empty line before and after.
    fn effects(&self, names: &ShortIds) -> String {
        let mut text = format!("\n{}", self.summary(names));
        if !self.plan.shards.is_empty() {
            text.push('\n');
            text += &self.shards(names);
        }
        if let Some(load) = &self.plan.load {
            text.push('\n');
            text += &load::format_load_table(load, &self.plan.shards, names, self.is_detailed(), self.full_option());
        }
        if !self.shown_checks().is_empty() {
            text.push('\n');
            text += &self.checks(names);
        }
        if !self.plan.actions.is_empty() || !self.plan.intent.remove.is_empty() {
            text.push('\n');
            text += &self.moves(names);
        }
        text.push('\n');
        text
    }

    fn names(&self) -> ShortIds {
        if self.wide { ShortIds::full() } else { ShortIds::of_plan(self.plan) }
    }

    /// Returns whether to show the planner's own terms, such as epochs, waves and lower bounds.
    const fn is_detailed(&self) -> bool {
        self.full || self.wide
    }

    /// Returns whether the plan runs in one step, so that it has no waves, duration, data or rollback.
    fn runs_at_once(&self) -> bool {
        self.plan.driver.capabilities().runs_at_once && !self.plan.is_offline()
    }

    /// Returns what the rows of the plan's table are.
    fn unit(&self) -> &'static str {
        if self.runs_at_once() && !Addresses::of_plan(self.plan).has_shards() { "Node" } else { "Shard" }
    }

    /// Returns whether the reader uses the CLI, as opposed to the API.
    const fn is_for_cli(&self) -> bool {
        self.global_flags.is_some()
    }

    /// Returns how the reader asks for the complete lists.
    const fn full_option(&self) -> &'static str {
        if self.is_for_cli() { "--full" } else { "?full=true" }
    }

    fn paint(&self, style: Style, text: &str) -> String {
        style.paint(self.color, text)
    }
}

/// Returns what a plan does, such as `add 10.0.4.15:6379`.
#[must_use]
pub fn plan_title(plan: &PlanView) -> String {
    title::title(plan, &ShortIds::of_plan(plan))
}

/// Truncates `text` to `max_width` characters with an ellipsis.
#[must_use]
pub fn fit(text: &str, max_width: usize) -> String {
    if text.chars().count() <= max_width {
        return text.to_owned();
    }
    let kept: String = text.chars().take(max_width.saturating_sub(1)).collect();
    format!("{kept}…")
}
