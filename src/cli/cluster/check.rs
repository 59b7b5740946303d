//! `slotkeeper cluster check`: the table by itself, and what the nodes say against it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::cli::advice;
use crate::cli::fault::{Exit, Fault};
use crate::cli::output::{Format, counted, escape};
use crate::cli::settings::Settings;
use crate::domain::{NodeId, Topology, Zone};
use crate::wire::{DriftItem, DriftView};

/// Most differences of one kind that are told one by one without `-o wide`.
const SHOWN: usize = 5;
/// The kind of a node that does not answer.
const SILENT: &str = "unreachable";

/// Tells what is wrong; that there is anything is a conflict.
pub fn check(topology: &Topology, drift: Option<&DriftView>, settings: &Settings) -> Result<(), Fault> {
    let faults = faults(topology);
    let items = drift.map_or(&[][..], |drift| &drift.drift);
    if settings.output.is_for_people() {
        let mut text = heading(topology, drift, &settings.cluster);
        for moving in &topology.moving {
            let (range, from, to) = (moving.range.to_string(), moving.from.as_str(), moving.to.as_str());
            text.extend(["      slots ", &range, " are on their way from ", from, " to ", to, "\n"]);
        }
        for fault in &faults {
            text.extend(["FAIL  ", &escape(fault), "\n"]);
        }
        text += &differences(topology, items, settings);
        settings.output.sentences(&text)?;
    } else {
        let ok = faults.is_empty() && items.is_empty();
        settings.output.json(&serde_json::json!({"ok": ok, "faults": faults, "drift": items}))?;
    }
    if faults.is_empty() && items.is_empty() { Ok(()) } else { Err(Fault::Exit(Exit::Conflict, String::new())) }
}

/// What the table has, and how many nodes answer.
fn heading(topology: &Topology, drift: Option<&DriftView>, cluster: &str) -> String {
    let mut text = format!(
        "cluster {cluster}, epoch {}: {}, {}, {} of 16384 slots have an owner in the table",
        topology.version.epoch,
        counted(topology.shards.len() as u64, "shard"),
        counted(topology.table.range_count() as u64, "range"),
        16384 - topology.table.unassigned_count()
    );
    if let Some(drift) = drift {
        let _ = write!(text, "; {} of {} answer", drift.nodes_reachable, counted(drift.nodes_queried, "node"));
        let gone = drift.drift.iter().filter(|item| [SILENT, "other-node"].contains(&item.kind.as_str()));
        let unserved: usize = gone.flat_map(|item| &item.ranges).map(|range| range.count()).sum();
        if unserved > 0 {
            let _ = write!(text, "; {} not served by any of them", counted(unserved as u64, "slot"));
        }
    }
    text.push('\n');
    text
}

/// Each difference with what to do about it; of many that are alike the first, and silent nodes by their zones.
fn differences(topology: &Topology, items: &[DriftItem], settings: &Settings) -> String {
    let told = |what: &str, item: &DriftItem| {
        format!("FAIL  {}: {}\n", escape(&item.kind), escape(what)) + &advice::line(Some(&item.hint), settings)
    };
    let mut text = String::new();
    for alike in
        items.chunk_by(|one, other| (&one.kind, one.ranges.is_empty()) == (&other.kind, other.ranges.is_empty()))
    {
        let all = settings.output.format == Format::Wide || alike.len() <= SHOWN;
        if !all && alike[0].kind == SILENT && alike[0].ranges.is_empty() {
            for (what, item) in by_zone(topology, items, alike) {
                text += &told(&what, item);
            }
            text += "      -o wide lists each\n";
            continue;
        }
        let shown = if all { alike.len() } else { SHOWN };
        for item in &alike[..shown] {
            text += &told(&item.message, item);
        }
        if shown < alike.len() {
            let _ = writeln!(text, "      … and {} more like these (-o wide lists all)", alike.len() - shown);
        }
    }
    text
}

/// How many nodes of each zone do not answer, with the first of those that are to be told.
fn by_zone<'a>(topology: &Topology, items: &[DriftItem], told: &'a [DriftItem]) -> Vec<(String, &'a DriftItem)> {
    let silent: BTreeSet<&NodeId> =
        items.iter().filter(|item| item.kind == SILENT).filter_map(|item| item.node.as_ref()).collect();
    let nodes = topology.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas));
    let mut zones: BTreeMap<Option<&Zone>, BTreeSet<&NodeId>> = BTreeMap::new();
    for node in nodes {
        zones.entry(node.zone.as_ref()).or_default().insert(&node.id);
    }
    let told = zones.into_iter().filter_map(|(zone, nodes)| {
        let first = told.iter().find(|item| item.node.as_ref().is_some_and(|node| nodes.contains(node)))?;
        let silent = nodes.iter().filter(|node| silent.contains(*node)).count();
        let place = zone.map_or_else(|| "without a zone".to_owned(), |zone| format!("in zone {zone}"));
        Some((format!("{silent} of {} {place}, such as {}", counted(nodes.len() as u64, "node"), first.message), first))
    });
    told.collect()
}

fn faults(topology: &Topology) -> Vec<String> {
    let mut faults = Vec::new();
    let unassigned = topology.table.unassigned();
    if !unassigned.is_empty() {
        faults.push(format!("{} without an owner: {unassigned}", counted(unassigned.len() as u64, "slot")));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::settings::GlobalArgs;
    use crate::domain::{ClusterId, Host, Node, NodeState, ShardId, ShardState, SlotTable, TopologyShard, Weight};

    fn node(name: &str, zone: &str) -> Node {
        let (host, zone) = (Host::new(name).unwrap(), Some(zone.parse().unwrap()));
        Node { id: name.parse().unwrap(), host, port: 6379, zone, state: NodeState::Active }
    }

    /// Eight shards, with their primaries in one zone and their replicas in another.
    fn topology() -> Topology {
        let ids: Vec<ShardId> = (0..8).map(|n| format!("s{n}").parse().unwrap()).collect();
        let mut table = SlotTable::with_shards(ids.clone()).unwrap();
        table.assign("0-16383".parse().unwrap(), Some(&ids[0])).unwrap();
        let shard = |(n, id): (usize, &ShardId)| TopologyShard {
            id: id.clone(),
            weight: Weight::ONE,
            state: ShardState::Active,
            primary: node(&format!("p{n}"), "zone-1"),
            replicas: vec![node(&format!("r{n}"), "zone-2")],
        };
        let shards = ids.iter().enumerate().map(shard).collect();
        let (cluster_id, version) = (ClusterId::new("c").unwrap(), "7.41".parse().unwrap());
        Topology { cluster_id, version, shards, table, moving: Vec::new() }
    }

    fn item(kind: &str, node: &str, ranges: &[&str]) -> DriftItem {
        DriftItem {
            kind: kind.to_owned(),
            node: Some(node.parse().unwrap()),
            shard: None,
            ranges: ranges.iter().map(|range| range.parse().unwrap()).collect(),
            message: format!("{node} is away"),
            hint: "plan create --repair".to_owned(),
        }
    }

    #[test]
    fn many_that_are_alike_are_told_as_one_and_outages_by_themselves() {
        let mut settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        settings.cluster = "prod-07".to_owned();
        let mut drift = vec![item("unreachable", "p0", &["0-99", "200-299"])];
        drift.extend((0..7).map(|n| item("unreachable", &format!("r{n}"), &[])));
        drift.extend((0..7).map(|n| item("missing-node", &format!("r{n}"), &[])));
        let drift = DriftView { generation: 7, epoch: 41, nodes_queried: 16, nodes_reachable: 8, drift };
        let topology = topology();
        let heading = heading(&topology, Some(&drift), &settings.cluster);
        let expected = "cluster prod-07, epoch 41: 8 shards, 1 range, 16384 of 16384 slots have an owner in the table; \
                        8 of 16 nodes answer; 200 slots not served by any of them\n";
        assert_eq!(heading, expected);

        let text = differences(&topology, &drift.drift, &settings);
        let advice = "      do: slotkeeper --cluster prod-07 plan create --repair\n";
        let told = |kind: &str, what: &str| format!("FAIL  {kind}: {what} is away\n{advice}");
        let mut expected = told("unreachable", "p0") + &told("unreachable", "7 of 8 nodes in zone zone-2, such as r0");
        expected += "      -o wide lists each\n";
        expected.extend((0..5).map(|n| told("missing-node", &format!("r{n}"))));
        expected += "      … and 2 more like these (-o wide lists all)\n";
        assert_eq!(text, expected);
        settings.output.format = Format::Wide;
        let text = differences(&topology, &drift.drift, &settings);
        assert_eq!(text.matches("FAIL").count(), 15, "{text}");
    }
}
