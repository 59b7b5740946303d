//! Prints the result of `slotkeeper check`, as text or as JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};
use slotkeeper_core::domain::{FindingCode, Serving, Topology};
use slotkeeper_core::wire::{DriftView, FindingView, NodeView};

use super::health::{FORGOTTEN_REPLICA, HealthSummary};
use super::nodes::format_nodes;
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::hints::HintedText;
use crate::term::output::{escape, plural};

/// Prints the report, with a table of `nodes` if they are given.
pub(super) fn print(health: &HealthSummary, nodes: Option<&[NodeView]>, settings: &Settings) -> Result<(), CliError> {
    if settings.output.is_human_readable() {
        settings.output.text(format_text(health, nodes, settings).trim_end())
    } else {
        settings.output.json(&format_json(health, nodes))
    }
}

fn format_text(health: &HealthSummary, nodes: Option<&[NodeView]>, settings: &Settings) -> String {
    let topology = &health.topology;
    let mut text = heading(topology, health.drift.as_ref(), settings);
    if let Some(nodes) = nodes {
        let _ = writeln!(text, "\n{}", format_nodes(nodes, topology));
    }
    text += &format_moving_slots(topology, settings);
    text += &health.format_problems(settings);
    for warning in health.warnings() {
        let line = format!("warn  {}: {}", warning.code, escape(&warning.message));
        text += &HintedText::entry(&line, warning.remedy(), settings).render(settings);
    }
    text
}

/// Formats the first line, such as `cluster a, epoch 41: 8 shards, 9 ranges, 16384 of 16384 slots assigned`.
fn heading(topology: &Topology, drift: Option<&DriftView>, settings: &Settings) -> String {
    // The epoch is the version of the published topology, and a local controller publishes none.
    let epoch =
        if settings.has_local_controller() { String::new() } else { format!(", epoch {}", topology.version.epoch) };
    let mut text = format!(
        "cluster {}{epoch}: {}, {}, {} of 16384 slots assigned",
        settings.cluster,
        plural(topology.shards.len() as u64, "shard"),
        plural(topology.table.range_count() as u64, "range"),
        16384 - topology.table.unassigned_count()
    );
    if let Some(drift) = drift {
        let _ = write!(text, "; {} of {} reachable", drift.nodes_reachable, plural(drift.nodes_queried, "node"));
        let unavailable = count_unavailable_slots(&drift.drift);
        if unavailable > 0 {
            let _ = write!(text, "; {} unavailable", plural(unavailable as u64, "slot"));
        }
    }
    text.push('\n');
    text
}

/// Counts the slots whose node does not reply, or at whose node's address another node replies.
fn count_unavailable_slots(drift: &[FindingView]) -> usize {
    let down = drift.iter().filter(|item| matches!(item.code, FindingCode::Unreachable | FindingCode::OtherNode));
    down.flat_map(|item| &item.ranges).map(|range| range.count()).sum()
}

fn format_moving_slots(topology: &Topology, settings: &Settings) -> String {
    let mut text = String::new();
    for moving in &topology.moving {
        let from = settings.addresses.name_shard(moving.from.as_str());
        let to = settings.addresses.name_shard(moving.to.as_str());
        let phase = match moving.serving {
            Serving::From => "are migrating",
            // The target of a cache move serves the slots, and clients can still fetch values from the source.
            Serving::To => "are in their overlap after a move",
        };
        let _ = writeln!(text, "      slots {} {phase} from {from} to {to}", moving.range);
    }
    text
}

fn format_json(health: &HealthSummary, nodes: Option<&[NodeView]>) -> Value {
    let mut violations: Vec<String> = health.unassigned_slots.iter().chain(&health.probe_problems).cloned().collect();
    if health.has_forgotten_replica {
        violations.push(FORGOTTEN_REPLICA.to_owned());
    }
    let mut report = json!({
        "ok": health.is_ok(),
        "violations": violations,
        "drift": health.drift_items(),
        "warnings": health.warnings(),
    });
    if let Some(cause) = health.find_rollout_obstacle() {
        report["blocked"] = json!(cause);
    }
    if let Some(nodes) = nodes {
        report["nodes"] = json!(nodes);
    }
    report
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{
        CheckLevel, ClusterId, Condition, Host, Node, NodeState, Remedy, ShardId, ShardState, SlotTable, TopologyShard,
        Weight,
    };
    use slotkeeper_core::wire::RemedyView;

    use super::*;
    use crate::commands::check::format_drift;
    use crate::settings::GlobalArgs;
    use crate::term::output::OutputFormat;

    fn node(name: &str, zone: &str) -> Node {
        let (host, zone) = (Host::new(name).unwrap(), Some(zone.parse().unwrap()));
        Node { id: name.parse().unwrap(), host, port: 6379, zone, state: NodeState::Active, announced: None }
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
        Topology {
            cluster_id,
            version,
            shards,
            table,
            moving: Vec::new(),
            keys: slotkeeper_core::domain::KeyLayout::default(),
        }
    }

    fn item(kind: FindingCode, node: &str, ranges: &[&str]) -> FindingView {
        FindingView {
            condition: (kind == FindingCode::Unreachable).then_some(Condition::Unreachable),
            nodes: vec![node.parse().unwrap()],
            ranges: ranges.iter().map(|range| range.parse().unwrap()).collect(),
            remedy: Some(RemedyView::new(&Remedy::Repair, &"prod-07".parse().unwrap(), None)),
            ..FindingView::new(kind, CheckLevel::Fail, format!("{node} is down"))
        }
    }

    #[test]
    fn similar_items_are_grouped_and_outages_listed_separately() {
        let mut settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        settings.cluster = "prod-07".to_owned();
        let mut drift = vec![item(FindingCode::Unreachable, "p0", &["0-99", "200-299"])];
        drift.extend((0..7).map(|n| item(FindingCode::Unreachable, &format!("r{n}"), &[])));
        drift.extend((0..7).map(|n| item(FindingCode::MissingNode, &format!("r{n}"), &[])));
        let drift =
            DriftView { generation: 7, epoch: 41, nodes_queried: 16, nodes_reachable: 8, drift, warnings: Vec::new() };
        let topology = topology();
        let heading = heading(&topology, Some(&drift), &settings);
        let expected = "cluster prod-07, epoch 41: 8 shards, 1 range, 16384 of 16384 slots assigned; 8 of 16 nodes reachable; \
         200 slots unavailable\n";
        assert_eq!(heading, expected);

        let text = format_drift(&topology, &drift.drift, &settings).render(&settings);
        let hint = "      hint: run `slotkeeper --cluster prod-07 plan create --repair`\n";
        let entry = |kind: &str, message: &str| format!("FAIL  {kind}: {message} is down\n");
        let mut expected =
            entry("unreachable", "p0") + hint + &entry("unreachable", "7 of 8 nodes in zone zone-2, such as r0");
        expected += "      -o wide lists all\n";
        expected.extend((0..5).map(|n| entry("missing-node", &format!("r{n}"))));
        expected += "      … and 2 more like these (-o wide lists all)\n";
        assert_eq!(text, expected);
        settings.output.format = OutputFormat::Wide;
        let text = format_drift(&topology, &drift.drift, &settings).render(&settings);
        assert_eq!(text.matches("FAIL").count(), 15, "{text}");
    }
}
