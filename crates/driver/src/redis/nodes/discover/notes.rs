//! Writes the notes about a discovered cluster's configuration and versions, which the operator sees.

use slotkeeper_core::domain::{Durability, ServerVersion, inflect};

use super::NodeStatus;
use crate::reading::Reading;

/// The maximum number of servers named in one note.
const NAMES_MAX: usize = 5;

/// Returns notes for the operator about the servers' configuration and versions.
pub(super) fn operator_notes(primaries: &[NodeStatus]) -> Vec<String> {
    let mut notes = Vec::new();
    if primaries.iter().any(|node| node.reading.has_slots())
        && let Some(empty) = name_matching(primaries, |reading| !reading.has_slots())
    {
        notes.push(format!(
            "these empty primaries are adopted as shards: {empty}; to use one as a replica instead, remove it and add \
             it as a replica"
        ));
    }
    if let Some(lossy) = name_matching(primaries, |reading| reading.facts.durability != Durability::Always) {
        notes.push(format!("a crash can lose writes on these nodes, which lack `appendfsync always`: {lossy}"));
    }
    let denies_commands = |reading: &Reading| !reading.facts.denied_commands().is_empty();
    if let Some(first) = primaries.iter().find(|node| denies_commands(&node.reading))
        && let Some(denied) = name_matching(primaries, denies_commands)
    {
        let missing = first.reading.facts.denied_commands().join(", ");
        notes.push(format!("the controller's user may not run required commands ({missing}): {denied}"));
    }
    let has_bug = |reading: &Reading| reading.facts.release().is_some_and(ServerVersion::has_slot_loss_bug);
    if let Some(affected) = name_matching(primaries, has_bug) {
        notes.push(format!("{affected}: {}", ServerVersion::SLOT_LOSS_WARNING));
    }
    let mut versions: Vec<String> =
        primaries.iter().map(|node| format!("{} {}", node.reading.facts.server, node.reading.facts.version)).collect();
    versions.sort();
    versions.dedup();
    notes.push(format!("{} {}", inflect(primaries.len(), "primary runs", "primaries run"), versions.join(", ")));
    notes
}

/// Lists the addresses of the `primaries` that match `predicate` for a note, or returns `None` if there are none.
fn name_matching(primaries: &[NodeStatus], predicate: impl Fn(&Reading) -> bool) -> Option<String> {
    let names: Vec<String> =
        primaries.iter().filter(|node| predicate(&node.reading)).map(|node| node.at.to_string()).collect();
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(names.join(", ")),
        count if count == primaries.len() => Some(format!("all {count} primaries")),
        count => Some(format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX)),
    }
}
