//! Formats a list of *drift*, the differences between the servers and the recorded topology. A large outage has
//! hundreds of similar items, so long runs of them are abbreviated:
//!
//! ```text
//! FAIL  unreachable: 7 of 8 nodes in zone zone-2, such as r0 is down
//!       -o wide lists all
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use slotkeeper_core::domain::{Condition, NodeId, Topology, Zone};
use slotkeeper_core::wire::FindingView;

use crate::settings::Settings;
use crate::shared::hints::HintedText;
use crate::term::output::{OutputFormat, escape, plural};

/// Maximum number of drift items of one kind listed without `-o wide`.
const MAX_ITEMS: usize = 5;

/// Formats the drift `items`, and each distinct hint once.
pub fn format_drift(topology: &Topology, items: &[FindingView], settings: &Settings) -> HintedText {
    let mut printed_hints = BTreeSet::new();
    let mut format_item = |message: &str, item: &FindingView| {
        let remedy = item.remedy().filter(|remedy| printed_hints.insert(remedy.to_string()));
        HintedText::entry(&format!("FAIL  {}: {}", item.label(), escape(message)), remedy, settings)
    };
    let mut text = HintedText::default();
    for group in items.chunk_by(is_same_kind) {
        if settings.output.format == OutputFormat::Wide || group.len() <= MAX_ITEMS {
            for item in group {
                text.append(format_item(&item.message, item));
            }
        } else if is_unreachable_without_slots(&group[0]) {
            for (summary, example) in summarize_by_zone(topology, items, group) {
                text.append(format_item(&summary, example));
            }
            text.push_str("      -o wide lists all\n");
        } else {
            for item in &group[..MAX_ITEMS] {
                text.append(format_item(&item.message, item));
            }
            let _ = writeln!(text, "      … and {} more like these (-o wide lists all)", group.len() - MAX_ITEMS);
        }
    }
    text
}

/// Returns whether two drift items may be abbreviated together. An item that affects slots must not disappear among
/// those that do not.
fn is_same_kind(one: &FindingView, other: &FindingView) -> bool {
    one.label() == other.label() && one.ranges.is_empty() == other.ranges.is_empty()
}

fn is_unreachable_without_slots(item: &FindingView) -> bool {
    item.condition == Some(Condition::Unreachable) && item.ranges.is_empty()
}

/// Returns a summary line for each zone that has a node in `candidates`, paired with that node's drift item. The line
/// counts the zone's unreachable nodes in `items` and quotes the paired item as an example.
fn summarize_by_zone<'a>(
    topology: &Topology,
    items: &[FindingView],
    candidates: &'a [FindingView],
) -> Vec<(String, &'a FindingView)> {
    let unreachable: BTreeSet<&NodeId> = items
        .iter()
        .filter(|item| item.condition == Some(Condition::Unreachable))
        .filter_map(|item| item.nodes.first())
        .collect();
    let nodes = topology.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas));
    let mut zones: BTreeMap<Option<&Zone>, BTreeSet<&NodeId>> = BTreeMap::new();
    for node in nodes {
        zones.entry(node.zone.as_ref()).or_default().insert(&node.id);
    }
    let mut summaries = Vec::new();
    for (zone, nodes) in zones {
        let is_in_zone = |item: &&FindingView| item.nodes.first().is_some_and(|node| nodes.contains(node));
        let Some(example) = candidates.iter().find(is_in_zone) else { continue };
        let down = nodes.iter().filter(|node| unreachable.contains(*node)).count();
        let total = plural(nodes.len() as u64, "node");
        let place = zone.map_or_else(|| "without a zone".to_owned(), |zone| format!("in zone {zone}"));
        summaries.push((format!("{down} of {total} {place}, such as {}", example.message), example));
    }
    summaries
}
