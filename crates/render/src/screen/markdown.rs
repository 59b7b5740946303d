//! Renders a plan as GitHub Flavored Markdown, for a ticket or pull request.
//!
//! A [`Screen`] is a plan with display options. It has one method for each section of the terminal output, such
//! as `header` or `moves`. This module puts those sections into code blocks, except that the shards and
//! the checks become tables. `names` replaces the 40-digit Redis IDs with short names or addresses.

use std::fmt::Write as _;

use slotkeeper_core::domain::CheckLevel;

use super::labels::Labels;
use super::load::format_load_table;
use super::{Screen, ShortIds, title};
use crate::format::signed;
use crate::text::escape;

impl Screen<'_> {
    /// Renders the same sections as [`Self::render`], with the shards and checks as tables.
    #[must_use]
    pub fn markdown(&self) -> String {
        let plan = self.plan;
        let names = ShortIds::of_plan(self.plan);
        let mut text = format!("# Plan {}: {}\n\n", plan.id, inline(&title::title(plan, &names)));
        text += &code_block(&format!("{}{}\n{}", self.header(&names), self.changes(&names), self.summary(&names)));
        text + &self.markdown_effects(&names) + "\n## Next steps\n\n" + &code_block(&self.footer())
    }

    /// Renders only what the plan does, like [`Self::render_proposal`], without its review state and the next command.
    /// The text has no plan ID or creation time, so it changes only with the plan's content.
    #[must_use]
    pub fn markdown_proposal(&self) -> String {
        let names = ShortIds::of_plan(self.plan);
        let title = format!("# Plan: {}\n\n", inline(&title::title(self.plan, &names)));
        // `provenance` lists the times at which the plan may run, and the plan that it replaces, if any.
        title + &code_block(&(self.provenance(&names) + &self.summary(&names))) + &self.markdown_effects(&names)
    }

    /// Renders what the plan does: its shards, their load if the plan balances one, the checks and the moves.
    fn markdown_effects(&self, names: &ShortIds) -> String {
        let plan = self.plan;
        let mut text = self.shard_table(names);
        if let Some(load) = &plan.load {
            text += "\n## Load\n\n";
            text += &code_block(&format_load_table(load, &plan.shards, names, self.full, self.full_option()));
        }
        if !self.shown_checks().is_empty() {
            text += &self.check_table(names);
        }
        if !plan.actions.is_empty() || !plan.intent.remove.is_empty() {
            text += "\n## Moves\n\n";
            text += &code_block(&self.moves(names));
        }
        text
    }

    /// Renders each shard's slot count before and after the plan. Unless `full` is set, a long table keeps only the
    /// shards that change most.
    fn shard_table(&self, names: &ShortIds) -> String {
        let unit = self.unit();
        let mut text = format!(
            "\n## {unit}s\n\n| {unit} | Weight | Before | After | Change | Note |\n|---|--:|--:|--:|--:|---|\n"
        );
        let labels = Labels::of(self.plan, names);
        let shown = self.shown_shards();
        for shard in &shown {
            // The label includes the primary's address. The second argument is its maximum width.
            let name = labels.shard(&shard.id, usize::MAX);
            let note = self.shard_note(shard);
            let flag = if self.is_new(shard) { " (new)" } else { "" };
            let weight = shard.weight.get();
            let before = shard.before;
            let after = shard.after;
            let change = signed(i64::from(after) - i64::from(before));
            let _ = writeln!(text, "| `{name}`{flag} | {weight} | {before} | {after} | {change} | {note} |");
        }
        if shown.len() < self.plan.shards.len() {
            let _ = writeln!(text, "\n… and {} more (`?full=true` lists all)", self.plan.shards.len() - shown.len());
        }
        text
    }

    /// Renders the checks that did not pass, or also the others if `full` is set.
    fn check_table(&self, names: &ShortIds) -> String {
        let mut text = "\n## Checks\n\n| Result | Check | Details |\n|---|---|---|\n".to_owned();
        for check in self.shown_checks() {
            let result = match check.level {
                CheckLevel::Ok => "ok",
                CheckLevel::Warn if self.plan.awaits_ack(check) => "**WARN** (needs ack)",
                CheckLevel::Warn => "**WARN**",
                CheckLevel::Fail => "**FAIL**",
            };
            let name = check.code;
            let _ = writeln!(text, "| {result} | {name} | {} |", inline(&names.shorten(&check.message)));
        }
        text
    }
}

/// Escapes untrusted text for a heading or table cell.
#[must_use]
pub fn inline(text: &str) -> String {
    let mut escaped = String::new();
    for c in escape(text).chars() {
        if r"\`*_[]<>|&~$".contains(c) {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}

/// Wraps newline-terminated text in a fence that is longer than any run of backticks in the text.
fn code_block(text: &str) -> String {
    let longest_run = text.split(|c| c != '`').map(str::len).max().unwrap_or(0);
    let fence = "`".repeat(longest_run.max(2) + 1);
    format!("{fence}text\n{text}{fence}\n")
}

#[cfg(test)]
mod tests {
    #[test]
    fn untrusted_text_cannot_add_markup() {
        assert_eq!(super::inline("a|b\n<img> [x](y)"), r"a\|b\\n\<img\> \[x\](y)");
        assert_eq!(super::code_block("````\n# x\n"), "`````text\n````\n# x\n`````\n");
    }
}
