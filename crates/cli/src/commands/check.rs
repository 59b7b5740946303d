//! `slotkeeper check`: reports what is wrong with a cluster, and exits with 3 if anything is.
//!
//! The report has these parts:
//!
//! - *Violations*, which the controller knows without asking the servers: unassigned slots, and failed health checks.
//! - *Drift*: each difference between the servers and the topology that the controller has recorded, such as an
//!   unreachable node or an open slot.
//! - The cause of a blocked *rollout*, which is the execution of a plan.
//! - Warnings about standing risks, such as a shard without a replica. They do not affect the exit code.
//!
//! A problem can have a *remedy*, which is printed as a hint. `apply` uses [`HealthSummary`] for its summary.
//!
//! What can be checked depends on the cluster's *driver*, which says what its nodes are:
//!
//! - `redis`: a Redis Cluster. Only these nodes are queried for drift (`observes_nodes`).
//! - `cache`: independent cache servers (`caches_values`).
//! - `manual`: the user's own service, whose data is moved by the user's programs, the *movers* (`external_movers`).
//! - `none`: a plain slot table, for which no data is moved.
//!
//! The command normally asks a running group of controllers. With `--seed HOST:PORT`, it starts a temporary *local*
//! controller in this process instead, which reads the topology from that server and its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use slotkeeper_core::domain::{
    CauseCode, Condition, FindingCode, NodeId, Remedy, RolloutState, Serving, Topology, Zone,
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

/// Maximum number of drift items of one kind listed without `-o wide`.
const MAX_ITEMS: usize = 5;
/// Maximum number of unassigned slot ranges that are listed.
const MAX_RANGES: usize = 8;
const FORGOTTEN_REPLICA: &str =
    "the shards have different numbers of replicas, and a primary has one that no node lists";
const CHECKING: &str = "checking the nodes";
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
    // `check` has no cluster file, so the list of servers from that file is empty. `StateUse::Ignore` gives a local
    // controller a temporary state, so that `check` works while `apply` has the state directory open.
    let mut session = Session::open(&args.servers, Vec::new(), StateUse::Ignore, settings, start)?;
    // A replica can go missing in two ways. In the first, the node is still in `CLUSTER NODES`, but as a primary
    // without slots. `infers_replicas` records it as the replica of a shard that lacks one, so its role shows as drift.
    session.infers_replicas = true;
    session.read_cluster()?;
    if let Some(local) = &session.local {
        local.start_monitor();
    }
    let mut health = HealthSummary::read(&session.api)?;
    // In the second, the replica still replicates, but `CLUSTER NODES` no longer lists it, as after `CLUSTER FORGET`. A
    // local controller has no earlier record of the node, so this does not show as drift and needs its own check.
    health.lacks_replica = session.local.is_some() && health.has_forgotten_replica();
    // The users of a controller group have `node list`, so only a local check includes the table of nodes.
    let nodes = if session.local.is_some() { Some(read_nodes(&session.api)?) } else { None };
    health.report(nodes.as_deref(), &health.name_servers(&session.settings))?;
    if health.is_ok() { Ok(()) } else { Err(CliError::Exit(Exit::Conflict, String::new())) }
}

/// Returns the nodes once the controller has polled them, each primary followed by its replicas.
fn read_nodes(api: &Api) -> Result<Vec<NodeView>, CliError> {
    let deadline = Instant::now() + STATUS_TIMEOUT;
    let is_polled = |node: &NodeView| node.status.as_ref().is_some_and(|status| status.condition != Condition::Unknown);
    let mut nodes = api.call_while(CHECKING, async {
        loop {
            let nodes = api.cluster.nodes().await?;
            if nodes.iter().all(is_polled) || Instant::now() >= deadline {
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

/// The problems and risks of a cluster.
pub struct HealthSummary {
    topology: Topology,
    /// `None` if the driver does not query nodes.
    drift: Option<DriftView>,
    violations: Vec<String>,
    /// The active rollout, if the driver moves data.
    rollout: Option<RolloutView>,
    /// Whether the topology, which was read from the servers, lacks a replica that they have forgotten.
    lacks_replica: bool,
}

impl HealthSummary {
    pub fn read(api: &Api) -> Result<Self, CliError> {
        let topology = api.call(api.cluster.topology_linearizable())?;
        let cluster = api.call(api.cluster.show())?;
        let capabilities = cluster.driver.capabilities();
        let is_monitored = capabilities.observes_nodes && !topology.shards.is_empty();
        let drift = if is_monitored { Some(api.call_while(CHECKING, api.cluster.drift())?) } else { None };
        let violations = list_violations(&topology, &cluster);
        let rollout = match &cluster.active_plan {
            Some(plan) if is_monitored || capabilities.external_movers => {
                Some(api.call(api.cluster.plan(plan).rollout())?)
            }
            _ => None,
        };
        Ok(Self { topology, drift, violations, rollout, lacks_replica: false })
    }

    pub fn is_ok(&self) -> bool {
        self.violations.is_empty() && self.items().is_empty() && self.find_blockage().is_none() && !self.lacks_replica
    }

    /// Returns whether a primary has a replica that `CLUSTER NODES` does not list, and that is probably a node which
    /// the cluster has forgotten.
    ///
    /// The warning `UnknownReplica` alone does not prove that, because a backup tool can also connect as a replica.
    /// That is the more likely cause if all shards have the same number of known replicas.
    fn has_forgotten_replica(&self) -> bool {
        let mut warnings = self.drift.iter().flat_map(|drift| &drift.warnings);
        let owners = self.topology.shards.iter().filter(|shard| self.topology.table.count_of(&shard.id) > 0);
        let replica_counts: BTreeSet<usize> = owners.map(|shard| shard.replicas.len()).collect();
        replica_counts.len() > 1 && warnings.any(|warning| warning.code == FindingCode::UnknownReplica)
    }

    /// Returns what blocks the rollout. The slots that it has opened do not count as drift, so nothing else would
    /// report that they stay open.
    fn find_blockage(&self) -> Option<&CauseView> {
        let rollout = self.rollout.as_ref()?;
        let cause = rollout.cause.as_ref()?;
        // `read` fetches the rollout only for the drivers `redis` and `manual`, and drift only for `redis`. A rollout
        // without drift therefore belongs to `manual`, whose actions are executed by movers.
        let has_movers = self.drift.is_none();
        let is_stuck = match cause.code {
            CauseCode::NoMover => true,
            // A mover reports a wait only when a step has failed, and then retries it without end.
            CauseCode::ActionWaiting => has_movers,
            _ => false,
        };
        (rollout.state == RolloutState::Blocked || is_stuck).then_some(cause)
    }

    /// Returns `settings` with which messages name the nodes and shards of this cluster by address instead of by ID.
    pub fn name_servers(&self, settings: &Settings) -> Settings {
        settings.with_addresses(Addresses::of_topology(&self.topology))
    }

    /// Returns a phrase such as `3 shards and 6 nodes`.
    pub fn size(&self) -> String {
        let (shards, nodes) = (self.topology.shards.len(), self.topology.nodes().count());
        format!("{} and {}", plural(shards as u64, "shard"), plural(nodes as u64, "node"))
    }

    /// Returns one entry per problem, with its hint.
    pub fn problems(&self, settings: &Settings) -> String {
        let mut report = HintedText::default();
        // Unassigned slots get the general advice to assign them, `Remedy::Cover`, only if no drift item has a remedy,
        // because such an item knows why they are unassigned.
        let lacks_hint = self.drift.is_some() && self.items().iter().all(|item| item.remedy.is_none());
        let needs_cover = lacks_hint && self.topology.table.unassigned_count() > 0;
        let rollout = self.rollout.as_ref().map(|rollout| (&rollout.plan, rollout.state));
        // If a rollout is active, `during` adds the advice to abort it first.
        let mut remedy = needs_cover.then(|| Remedy::Cover.during(rollout));
        // `take` gives the remedy to the first violation only. `list_violations` puts the unassigned slots there.
        for violation in &self.violations {
            report.append(HintedText::entry(&format!("FAIL  {}", escape(violation)), remedy.take(), settings));
        }
        report.append(format_drift(&self.topology, self.items(), settings));
        if let Some(cause) = self.find_blockage() {
            let text = format!("FAIL  the rollout is blocked: {}", escape(&cause.to_string()));
            report.append(HintedText::entry(&text, cause.remedy(), settings));
        }
        if self.lacks_replica {
            report.append(HintedText::entry(
                &format!("FAIL  {FORGOTTEN_REPLICA}"),
                Some(Remedy::TakeBackReplica),
                settings,
            ));
        }
        report.render(settings)
    }

    /// Returns the drift, one item per difference.
    pub fn items(&self) -> &[FindingView] {
        self.drift.as_ref().map_or(&[], |drift| &drift.drift)
    }

    /// Prints the whole report, with a table of `nodes` if they are given.
    fn report(&self, nodes: Option<&[NodeView]>, settings: &Settings) -> Result<(), CliError> {
        let warnings = self.drift.as_ref().map_or(&[][..], |drift| &drift.warnings);
        if !settings.output.is_human_readable() {
            let mut violations = self.violations.clone();
            if self.lacks_replica {
                violations.push(FORGOTTEN_REPLICA.to_owned());
            }
            let (ok, drift) = (self.is_ok(), self.items());
            let mut report = json!({"ok": ok, "violations": violations, "drift": drift, "warnings": warnings});
            if let Some(cause) = self.find_blockage() {
                report["blocked"] = json!(cause);
            }
            if let Some(nodes) = nodes {
                report["nodes"] = json!(nodes);
            }
            return settings.output.json(&report);
        }
        let mut text = heading(&self.topology, self.drift.as_ref(), settings);
        if let Some(nodes) = nodes {
            let _ = writeln!(text, "\n{}", format_nodes(nodes, &self.topology));
        }
        for moving in &self.topology.moving {
            let from = settings.addresses.name_shard(moving.from.as_str());
            let to = settings.addresses.name_shard(moving.to.as_str());
            let phase = match moving.serving {
                Serving::From => "are migrating",
                // The target of a cache move serves the slots, and clients can still fetch values from the source.
                Serving::To => "are in their overlap after a move",
            };
            let _ = writeln!(text, "      slots {} {phase} from {from} to {to}", moving.range);
        }
        text += &self.problems(settings);
        for warning in warnings {
            let line = format!("warn  {}: {}", warning.code, escape(&warning.message));
            text += &HintedText::entry(&line, warning.remedy(), settings).render(settings);
        }
        settings.output.text(text.trim_end())
    }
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

fn heading(topology: &Topology, drift: Option<&DriftView>, settings: &Settings) -> String {
    // The epoch is the version of the topology. It is omitted for a local controller, which publishes none.
    // `seed_flags` holds the `--seed` arguments, and is set only if the controller is local.
    let epoch =
        if settings.seed_flags.is_some() { String::new() } else { format!(", epoch {}", topology.version.epoch) };
    let mut text = format!(
        "cluster {}{epoch}: {}, {}, {} of 16384 slots assigned",
        settings.cluster,
        plural(topology.shards.len() as u64, "shard"),
        plural(topology.table.range_count() as u64, "range"),
        16384 - topology.table.unassigned_count()
    );
    if let Some(drift) = drift {
        let _ = write!(text, "; {} of {} reachable", drift.nodes_reachable, plural(drift.nodes_queried, "node"));
        // A slot is unavailable if its node does not reply, or if another node (`OtherNode`) replies at that address.
        let down =
            drift.drift.iter().filter(|item| matches!(item.code, FindingCode::Unreachable | FindingCode::OtherNode));
        let unserved: usize = down.flat_map(|item| &item.ranges).map(|range| range.count()).sum();
        if unserved > 0 {
            let _ = write!(text, "; {} unavailable", plural(unserved as u64, "slot"));
        }
    }
    text.push('\n');
    text
}

/// Formats drift items, and each distinct hint once. If more than `MAX_ITEMS` items have the same kind, lists
/// only the first `MAX_ITEMS`, or one summary per zone for unreachable nodes without slots. `-o wide` lists every item.
pub fn format_drift(topology: &Topology, items: &[FindingView], settings: &Settings) -> HintedText {
    let mut printed_hints = BTreeSet::new();
    let mut format_item = |message: &str, item: &FindingView| {
        let remedy = item.remedy().filter(|remedy| printed_hints.insert(remedy.to_string()));
        HintedText::entry(&format!("FAIL  {}: {}", item.label(), escape(message)), remedy, settings)
    };
    let mut text = HintedText::default();
    for group in items.chunk_by(is_same_kind) {
        let lists_all = settings.output.format == OutputFormat::Wide || group.len() <= MAX_ITEMS;
        let are_down_without_slots = group[0].condition == Some(Condition::Unreachable) && group[0].ranges.is_empty();
        if !lists_all && are_down_without_slots {
            for (message, item) in summarize_by_zone(topology, items, group) {
                text.append(format_item(&message, item));
            }
            text.push_str("      -o wide lists all\n");
            continue;
        }
        let shown = if lists_all { group.len() } else { MAX_ITEMS };
        for item in &group[..shown] {
            text.append(format_item(&item.message, item));
        }
        if shown < group.len() {
            let _ = writeln!(text, "      … and {} more like these (-o wide lists all)", group.len() - shown);
        }
    }
    text
}

/// Returns whether two drift items may be abbreviated together. An item that affects slots must not disappear among
/// those that do not.
fn is_same_kind(one: &FindingView, other: &FindingView) -> bool {
    one.label() == other.label() && one.ranges.is_empty() == other.ranges.is_empty()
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

/// Lists the problems that the controller knows without querying the nodes. Unassigned slots must come first, because
/// `HealthSummary::problems` attaches their hint to the first entry.
fn list_violations(topology: &Topology, cluster: &ClusterView) -> Vec<String> {
    let mut violations = Vec::new();
    let unassigned = topology.table.unassigned();
    if !unassigned.is_empty() {
        let ranges = unassigned.ranges();
        let mut listed: Vec<String> = ranges.iter().take(MAX_RANGES).map(ToString::to_string).collect();
        if ranges.len() > MAX_RANGES {
            listed.push("…".to_owned());
        }
        violations.push(format!("{} unassigned: {}", plural(unassigned.len() as u64, "slot"), listed.join(",")));
    }
    // Health checks (probes) are the only evidence that the nodes of a cache or of the user's own service are up. The
    // nodes of a plain slot table need not be servers that the controller can reach.
    let capabilities = cluster.driver.capabilities();
    let needs_probes = capabilities.external_movers || capabilities.caches_values;
    if let Some(health) = &cluster.health {
        violations.extend_from_slice(&health.problems);
    } else if needs_probes && !topology.shards.is_empty() {
        let probe = if capabilities.caches_values { "auto" } else { "tcp" };
        violations.push(format!(
            "the nodes are not probed, so they may be down; run `slotkeeper cluster set {} --probe {probe}`",
            cluster.name
        ));
    }
    violations
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{
        CheckLevel, ClusterId, Host, Node, NodeState, ShardId, ShardState, SlotTable, TopologyShard, Weight,
    };
    use slotkeeper_core::wire::RemedyView;

    use super::*;
    use crate::settings::GlobalArgs;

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
