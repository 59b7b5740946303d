//! `slotkeeper check`: reports what is wrong with a cluster, and exits with 3 if anything is.
//!
//! The command normally asks a group. With `--seed HOST:PORT`, it starts a local controller instead, and also prints a
//! table of the nodes. The summary at the end of `slotkeeper apply` lists the same problems.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use slotkeeper_core::domain::{
    CauseCode, Condition, DriverKind, FindingCode, NodeId, Releasing, Remedy, Serving, Topology, Zone,
};
use slotkeeper_core::wire::{
    CauseView, ClusterView, DriftView, FindingView, NodeRole, NodeStatusView, NodeView, RolloutView,
};
use slotkeeper_render::addresses::Addresses;

use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::local::StartLocal;
use crate::settings::Settings;
use crate::shared::hints::HintedText;
use crate::shared::load;
use crate::shared::session::{ServerArgs, Session, StateUse};
use crate::term::output::{OutputFormat, escape, plural};
use crate::term::table::{left, render, right};

/// Maximum number of unassigned slot ranges that are listed.
const MAX_RANGES: usize = 8;

const FORGOTTEN_REPLICA: &str =
    "the shards have different numbers of replicas, and a primary has one that no node lists";

/// Maximum number of drift items of one kind listed without `-o wide`.
const MAX_ITEMS: usize = 5;

/// How long a controller in this process may take for its first poll of the nodes.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    #[command(flatten)]
    servers: ServerArgs,
}

/// Prints the report. Returns [`Exit::Conflict`] if it contains any problem. Warnings do not count.
pub fn run(args: &CheckArgs, settings: &Settings, start: StartLocal) -> Result<(), CliError> {
    let session = open_session(args, settings, start)?;
    let mut health = HealthSummary::read(&session.api)?;
    let mut node_table = None;
    if session.is_local() {
        health.look_for_forgotten_replica();
        // The users of a controller group have `node list` instead.
        node_table = Some(read_nodes(&session.api)?);
    }
    print(&health, node_table.as_deref(), &health.add_node_addresses(&session.settings))?;
    if health.is_ok() { Ok(()) } else { Err(CliError::Exit(Exit::Conflict, String::new())) }
}

/// Connects to the controller group, or starts a local controller and lets it read the servers.
fn open_session(args: &CheckArgs, settings: &Settings, start: StartLocal) -> Result<Session, CliError> {
    // The state directory is ignored, so that `check` works while `apply` has it open.
    let mut session = Session::open(&args.servers, Vec::new(), StateUse::Ignore, settings, start)?;
    // A primary without slots then counts as the replica that a shard lacks, so its role shows as drift.
    session.infers_replicas = true;
    session.read_cluster()?;
    if let Some(local) = &session.local {
        local.start_monitor();
    }
    Ok(session)
}

/// Prints the report, with a table of `nodes` if they are given.
fn print(health: &HealthSummary, nodes: Option<&[NodeView]>, settings: &Settings) -> Result<(), CliError> {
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
    // A local controller publishes no topology, so its epoch means nothing.
    let epoch =
        if settings.has_local_controller() { String::new() } else { format!(", epoch {}", topology.version.epoch) };
    let mut text = format!(
        "cluster {}{epoch}: {}, {}, {} of 16384 slots assigned",
        settings.cluster,
        plural(topology.shards.len() as u64, if settings.addresses.has_shards() { "shard" } else { "node" }),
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
    for Releasing { worker, slots, .. } in &topology.releasing {
        let _ = writeln!(text, "      slots {slots} are not served until {worker} has released them");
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

/// The problems and risks of a cluster.
pub struct HealthSummary {
    topology: Topology,
    /// The differences between the servers and `topology`, such as an unreachable node. `None` if the nodes have not
    /// been queried: only those of a Redis cluster are.
    drift: Option<DriftView>,
    /// The message about the slots without an owner, if there are any.
    unassigned_slots: Option<String>,
    /// The messages about failed or missing health checks.
    probe_problems: Vec<String>,
    /// See [`Self::look_for_forgotten_replica`].
    pub has_forgotten_replica: bool,
    /// The plan that is being executed. It is read only for a Redis cluster or one with movers.
    rollout: Option<RolloutView>,
    driver: DriverKind,
}

impl HealthSummary {
    pub fn read(api: &Api) -> Result<Self, CliError> {
        let topology = api.call(api.cluster.topology_linearizable())?;
        let cluster = api.call(api.cluster.show())?;
        let capabilities = cluster.driver.capabilities();
        let has_movers = capabilities.external_movers;
        let can_query_nodes = capabilities.observes_nodes && !topology.shards.is_empty();
        let drift =
            if can_query_nodes { Some(api.call_while("checking the nodes", api.cluster.drift())?) } else { None };
        let unassigned_slots = describe_unassigned_slots(&topology);
        let probe_problems = list_probe_problems(&topology, &cluster);
        let rollout = match &cluster.active_plan {
            Some(plan) if can_query_nodes || has_movers => Some(api.call(api.cluster.plan(plan).rollout())?),
            _ => None,
        };
        Ok(Self {
            topology,
            drift,
            unassigned_slots,
            probe_problems,
            has_forgotten_replica: false,
            rollout,
            driver: cluster.driver,
        })
    }

    /// Records whether a replica still replicates although `CLUSTER NODES` omits it, as after `CLUSTER FORGET`. A
    /// controller that has only just read the topology has no record of that node, so it does not show as drift.
    fn look_for_forgotten_replica(&mut self) {
        let has_unlisted_replica = self.warnings().iter().any(|warning| warning.code == FindingCode::UnknownReplica);
        // A backup tool also connects as an unlisted replica. That is the more likely cause if all shards have the same
        // number of listed replicas.
        let owners = self.topology.shards.iter().filter(|shard| self.topology.table.count_of(&shard.id) > 0);
        let replica_counts: BTreeSet<usize> = owners.map(|shard| shard.replicas.len()).collect();
        let has_uneven_shards = replica_counts.len() > 1;
        self.has_forgotten_replica = has_unlisted_replica && has_uneven_shards;
    }

    pub fn is_ok(&self) -> bool {
        self.unassigned_slots.is_none()
            && self.probe_problems.is_empty()
            && self.drift_items().is_empty()
            && self.find_rollout_obstacle().is_none()
            && !self.has_forgotten_replica
    }

    /// Returns one `FAIL` line per problem, each with a hint on how to fix it if one is known.
    pub fn format_problems(&self, settings: &Settings) -> String {
        let fail = |message: &str, remedy: Option<Remedy>| {
            HintedText::entry(&format!("FAIL  {}", escape(message)), remedy, settings)
        };
        let mut report = HintedText::default();
        if let Some(message) = &self.unassigned_slots {
            report.append(fail(message, self.choose_remedy_for_unassigned_slots()));
        }
        for message in &self.probe_problems {
            report.append(fail(message, None));
        }
        report.append(format_drift(&self.topology, self.drift_items(), settings));
        if let Some(cause) = self.find_rollout_obstacle() {
            report.append(fail(&format!("the rollout is blocked: {cause}"), cause.remedy()));
        }
        if self.has_forgotten_replica {
            report.append(fail(FORGOTTEN_REPLICA, Some(Remedy::TakeBackReplica)));
        }
        report.render(settings)
    }

    /// Returns the general advice to give the slots an owner (`Cover`), unless a drift item has more specific advice.
    fn choose_remedy_for_unassigned_slots(&self) -> Option<Remedy> {
        let queried = self.drift.as_ref()?;
        if queried.drift.iter().any(|item| item.remedy.is_some()) {
            return None;
        }
        // If a rollout is active, `during` adds the advice to abort it first.
        let active = self.rollout.as_ref().map(|rollout| (&rollout.plan, rollout.direction));
        Some(Remedy::Cover.during(active))
    }

    /// Returns why the rollout cannot go on. The slots that it has opened do not count as drift, so nothing else would
    /// report that they stay open.
    fn find_rollout_obstacle(&self) -> Option<&CauseView> {
        let rollout = self.rollout.as_ref()?;
        let cause = rollout.cause.as_ref()?;
        let is_obstacle = match cause.code {
            CauseCode::NoMover => true,
            // A mover reports a wait only when a step has failed, and then retries it without end.
            CauseCode::ActionWaiting if self.driver.capabilities().external_movers => true,
            _ => rollout.state.is_blocked(),
        };
        is_obstacle.then_some(cause)
    }

    /// Returns one item per difference between the servers and the topology.
    pub fn drift_items(&self) -> &[FindingView] {
        self.drift.as_ref().map_or(&[], |drift| &drift.drift)
    }

    /// Returns the risks that do not count as problems, such as a shard without a replica.
    fn warnings(&self) -> &[FindingView] {
        self.drift.as_ref().map_or(&[], |drift| &drift.warnings)
    }

    /// Returns `settings` with which messages name the nodes and shards of this cluster by address instead of by ID.
    pub fn add_node_addresses(&self, settings: &Settings) -> Settings {
        settings.with_addresses(Addresses::of_topology(&self.topology).with_driver(self.driver))
    }

    /// Returns a phrase such as `3 shards and 6 nodes`.
    pub fn size(&self) -> String {
        let (shards, nodes) = (self.topology.shards.len(), self.topology.nodes().count());
        if self.driver.capabilities().runs_at_once && shards == nodes {
            return plural(nodes as u64, "node");
        }
        format!("{} and {}", plural(shards as u64, "shard"), plural(nodes as u64, "node"))
    }
}

fn describe_unassigned_slots(topology: &Topology) -> Option<String> {
    let unassigned = topology.table.unassigned();
    if unassigned.is_empty() {
        return None;
    }
    let ranges = unassigned.ranges();
    let mut listed: Vec<String> = ranges.iter().take(MAX_RANGES).map(ToString::to_string).collect();
    if ranges.len() > MAX_RANGES {
        listed.push("…".to_owned());
    }
    Some(format!("{} unassigned: {}", plural(unassigned.len() as u64, "slot"), listed.join(",")))
}

/// Lists the failed probes, or says that the cluster should have probes.
fn list_probe_problems(topology: &Topology, cluster: &ClusterView) -> Vec<String> {
    if let Some(health) = &cluster.health {
        return health.problems.clone();
    }
    // Probes are the only evidence that the nodes of a cache or of the user's own service are up. The nodes of a plain
    // slot table need not be servers that the controller can reach.
    let capabilities = cluster.driver.capabilities();
    let needs_probes = capabilities.external_movers || capabilities.caches_values;
    if !needs_probes || topology.shards.is_empty() {
        return Vec::new();
    }
    let probe = if capabilities.caches_values { "auto" } else { "tcp" };
    vec![format!(
        "the nodes are not probed, so they may be down; run `slotkeeper cluster set {} --probe {probe}`",
        cluster.name
    )]
}

/// Formats the drift `items`, and each distinct hint once.
///
/// A large outage has hundreds of similar items, so long runs of them are abbreviated:
///
/// ```text
/// FAIL  unreachable: 7 of 8 nodes in zone zone-2, such as r0 is down
///       -o wide lists all
/// ```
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

/// Returns the nodes once the controller has polled them, each primary followed by its replicas.
pub(super) fn read_nodes(api: &Api) -> Result<Vec<NodeView>, CliError> {
    let deadline = Instant::now() + STATUS_TIMEOUT;
    let is_polled = |node: &NodeView| node.status.as_ref().is_some_and(|status| status.condition != Condition::Unknown);
    let mut nodes = api.call_while("checking the nodes", async {
        loop {
            let is_last = Instant::now() >= deadline;
            let nodes = api.cluster.nodes().await?;
            if nodes.iter().all(is_polled) || is_last {
                return Ok(nodes);
            }
            tokio::time::sleep(STATUS_POLL_INTERVAL).await;
        }
    })?;
    let primaries = nodes.iter().filter(|node| node.role == NodeRole::Primary);
    let primaries: BTreeMap<_, _> = primaries.map(|node| (node.shard.clone(), node.address.clone())).collect();
    nodes.sort_by_cached_key(|node| {
        let primary_address = primaries.get(&node.shard);
        let is_replica = node.role != NodeRole::Primary;
        (primary_address, is_replica, node.address.clone())
    });
    Ok(nodes)
}

fn format_nodes(nodes: &[NodeView], topology: &Topology) -> String {
    let row = |node: &NodeView| {
        let status = node.status.as_ref();
        let is_primary = node.role == NodeRole::Primary;
        let mut cells = vec![
            format!("{}{}", if is_primary { "" } else { "  " }, node.address),
            node.role.as_str().to_owned(),
            if is_primary { topology.table.count_of(&node.shard).to_string() } else { String::new() },
            status.map_or("-", |status| status.condition.as_str()).to_owned(),
        ];
        cells.extend(load::cells(status.and_then(NodeStatusView::current_load)));
        let server = status.and_then(|status| status.server.as_ref());
        cells.push(server.map_or_else(|| "-".to_owned(), |server| format!("{} {}", server.product, server.version)));
        cells
    };
    let mut columns = vec![left("NODE"), left("ROLE"), right("SLOTS"), left("CONDITION")];
    columns.extend(load::COLUMNS);
    columns.push(left("SERVER"));
    render(&columns, &nodes.iter().map(row).collect::<Vec<_>>())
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
            releasing: Vec::new(),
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
