//! The list of a slot's moves as text.

use std::fmt::Write as _;

use slotkeeper_core::domain::{Address, Instant, Principal};
use slotkeeper_core::wire::{ExplainView, SlotMoveView, Timestamp};

use crate::text::{WIDTH, escape, wrap};

/// Formats each move as one line with its time, cause and servers, and further lines with its people and reason.
#[must_use]
pub fn format_moves(explained: &ExplainView) -> String {
    let mut text = String::new();
    if !explained.moves.is_empty() {
        text += "MOVES, newest first\n";
    }
    for entry in &explained.moves {
        let [from, to] = [&entry.from, &entry.to]
            .map(|end| end.as_ref().map_or_else(|| "(unassigned)".to_owned(), Address::to_string));
        let second = Timestamp(Instant(entry.at.0.unix_seconds() * 1000));
        let _ = writeln!(text, "  {second}  {}  {from} -> {to}", escape(&entry.cause));
        let reason = entry.reason.as_ref().map(|reason| format!("reason: {reason}"));
        for detail in std::iter::once(describe_people(entry)).chain(reason) {
            let _ = writeln!(text, "    {}", wrap(&escape(&detail), WIDTH - 6).join("\n      "));
        }
    }
    text + describe_gap(explained).unwrap_or_default()
}

fn describe_people(entry: &SlotMoveView) -> String {
    let author = entry.author.describe();
    let Some(plan) = &entry.plan else { return format!("recorded by {author}") };
    if entry.cause == "rollback" {
        return format!("plan {plan} rolled back by {author}");
    }
    if entry.approvers.is_empty() {
        return format!("plan {plan} by {author}, without a review");
    }
    let approvers: Vec<String> = entry.approvers.iter().map(Principal::describe).collect();
    format!("plan {plan} by {author}, approved by {}", approvers.join(" and "))
}

/// Says so if the list does not go back to the slot's first owner.
#[must_use]
pub fn describe_gap(explained: &ExplainView) -> Option<&'static str> {
    match explained.moves.len() {
        _ if explained.has_all_moves() => None,
        0 => Some("The audit log has no move of this slot."),
        _ => Some("Earlier moves are not listed."),
    }
}
