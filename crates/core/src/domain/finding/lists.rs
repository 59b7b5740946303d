//! Formats the lists in the text of a finding. Long lists are cut off, as in "a, b, c and 4 more".

use std::fmt::Display;

use super::Name;
use crate::domain::SlotRange;

// A text lists at most this many names, peers, slot ranges and findings.
const NAMES_MAX: usize = 5;
const PEERS_MAX: usize = 3;
const RANGES_MAX: usize = 4;
pub(super) const FINDINGS_MAX: usize = 3;

/// Formats slots as `slot 5` or `7 slots (5-9,11,13)`.
pub(super) fn name_slots(slots: &[SlotRange]) -> String {
    match count_slots(slots) {
        1 => format!("slot {}", list_ranges(slots)),
        count => format!("{count} slots ({})", list_ranges(slots)),
    }
}

pub(super) fn count_slots(slots: &[SlotRange]) -> usize {
    slots.iter().map(|range| range.count()).sum()
}

pub(super) fn list_ranges(slots: &[SlotRange]) -> String {
    let listed = join(slots.iter().take(RANGES_MAX), ",");
    if slots.len() > RANGES_MAX { listed + ",…" } else { listed }
}

pub(super) fn list(names: impl IntoIterator<Item: Display>) -> String {
    join_first(names, NAMES_MAX, ", ", " ")
}

pub(super) fn list_peers(peers: &[Name]) -> String {
    join_first(peers, PEERS_MAX, ", ", " ")
}

pub(super) fn list_with_details(nodes: &[(Name, impl Display)]) -> String {
    list(nodes.iter().map(|(node, detail)| format!("{node} ({detail})")))
}

/// Joins the sentences of the first few findings, and counts the rest.
pub(super) fn summarize(findings: &[impl Display]) -> String {
    join_first(findings, FINDINGS_MAX, "; ", "; ")
}

/// Joins the first `max` items. If there are more, appends `before_rest` and their number, as in "and 4 more".
fn join_first(items: impl IntoIterator<Item: Display>, max: usize, separator: &str, before_rest: &str) -> String {
    let mut items = items.into_iter();
    let shown = join(items.by_ref().take(max), separator);
    match items.count() {
        0 => shown,
        rest => format!("{shown}{before_rest}and {rest} more"),
    }
}

pub(super) fn join(items: impl IntoIterator<Item: Display>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}
