//! `slotkeeper cluster`: creates, inspects, configures and exports the clusters that a controller group manages.

mod adopt;
mod stats;

use clap::{Args, Subcommand};
use slotkeeper_client::ClusterClient;
use slotkeeper_cluster_nodes as cluster_nodes;
use slotkeeper_core::domain::{ClusterName, DriverKind, NodeState, ProbeKind, Remedy, Topology, Window, format_millis};
use slotkeeper_core::wire::{
    CauseView, ClusterCreate, ClusterPatch, ClusterView, HealthPolicyBody, NodeRole, NodeView, StatusView, TopologyBody,
};
use slotkeeper_render::short_ids::has_generated_id;

use self::adopt::AdoptArgs;
use self::stats::StatsArgs;
use crate::api::{Api, select_cluster};
use crate::error::CliError;
use crate::local::{LocalHooks, StartLocal};
use crate::settings::Settings;
use crate::shared::args::{DriverArg, PolicyArgs, ReasonArgs};
use crate::shared::prompt::{confirm, require_interactive};
use crate::shared::session::{ServerArgs, Session, StateUse};
use crate::shared::{cluster_toml, hints};
use crate::term::output::{escape, plural};
use crate::term::table::{left, render, right};

#[derive(Subcommand, Clone, Debug)]
pub enum ClusterCommand {
    /// Take over a running cluster from one of its servers, or from a file
    Adopt(AdoptArgs),
    /// Create an empty cluster
    Create(ClusterCreateArgs),
    /// List clusters
    List,
    /// Show a cluster
    Show(NameArgs),
    /// Change a cluster's driver, review policy, rollout limits or health checks
    Set(ClusterSetArgs),
    /// Print per-slot statistics as CSV for plan create --stats
    Stats(StatsArgs),
    /// Print the cluster file for apply -f
    Export(ExportArgs),
    /// Delete a cluster and its history
    Delete(DeleteArgs),
}

#[derive(Args, Clone, Debug)]
pub struct NameArgs {
    /// Cluster name [default: the value of --cluster]
    #[arg(value_name = "NAME")]
    pub name: Option<ClusterName>,
}

#[derive(Args, Clone, Debug)]
pub struct ClusterCreateArgs {
    /// Cluster name
    #[arg(value_name = "NAME")]
    pub name: ClusterName,
    /// Who moves the data: the Redis servers, the clients of a cache, your own mover, or nobody
    #[arg(long, value_enum, value_name = "cache|manual|redis|none")]
    pub driver: DriverArg,
    #[command(flatten)]
    pub reason: ReasonArgs,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ClusterSetArgs {
    /// Cluster name [default: the value of --cluster]
    #[arg(value_name = "NAME")]
    pub name: Option<ClusterName>,
    /// Who moves the data: the Redis servers, the clients of a cache, your own mover, or nobody
    #[arg(long, value_enum)]
    pub driver: Option<DriverArg>,
    #[command(flatten)]
    pub reason: ReasonArgs,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// Cluster name
    #[arg(value_name = "NAME")]
    pub name: ClusterName,
}

#[derive(Args, Clone, Debug)]
pub struct ExportArgs {
    #[command(flatten)]
    cluster: NameArgs,
    /// Print the CLUSTER NODES format instead, for plan create --offline
    #[arg(long)]
    cluster_nodes: bool,
    #[command(flatten)]
    servers: ServerArgs,
}

/// Runs a subcommand. `local` lets `export` start a controller inside this process, and lets `adopt` read what such
/// controllers have recorded.
pub fn run(command: ClusterCommand, settings: &Settings, local: LocalHooks) -> Result<(), CliError> {
    // Only the commands that need a cluster and name none look for the default one, which can fail.
    let settings = &match &command {
        ClusterCommand::Adopt(AdoptArgs { name: Some(name), .. }) => settings.for_cluster(name),
        ClusterCommand::Show(NameArgs { name: None })
        | ClusterCommand::Set(ClusterSetArgs { name: None, .. })
        | ClusterCommand::Stats(StatsArgs { name: None, .. })
        | ClusterCommand::Adopt(_) => select_cluster(settings)?,
        _ => settings.clone(),
    };
    let api = Api::open(settings)?;
    let select = |name: Option<ClusterName>| name.map_or_else(|| api.cluster.clone(), |name| api.client.cluster(&name));
    match command {
        ClusterCommand::Adopt(args) => adopt::adopt(&args, &api, settings, local.read),
        ClusterCommand::Create(args) => create(&args, &api, settings),
        ClusterCommand::List => {
            let clusters = api.call(api.client.clusters())?;
            if settings.output.is_human_readable() {
                let status = api.call(api.client.status())?;
                settings.output.text(&list(&clusters, &status, &add_node_addresses(&api, &clusters, settings)))
            } else {
                settings.output.json_list(&clusters)
            }
        }
        ClusterCommand::Show(args) => {
            let cluster = api.call(select(args.name).show())?;
            show(&cluster, &add_node_addresses(&api, std::slice::from_ref(&cluster), settings))
        }
        ClusterCommand::Set(args) => set(&args, &select(args.name.clone()), &api, settings),
        ClusterCommand::Stats(args) => stats::stats(&args, &select(args.name.clone()), &api, settings),
        ClusterCommand::Export(args) => export(&args, settings, local.start),
        ClusterCommand::Delete(args) => delete(&args, &api, settings),
    }
}

fn create(args: &ClusterCreateArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let name = args.name.clone();
    let driver = args.driver.kind();
    let body = ClusterCreate { name, driver, policy: args.policy.patch(), reason: args.reason.text()? };
    show(&api.call(api.client.create_cluster(&body))?, settings)
}

fn delete(args: &DeleteArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    require_interactive(settings)?;
    let cluster = api.client.cluster(&args.name);
    let revision = api.call(cluster.show())?.revision;
    confirm(settings, &format!("Delete cluster {} and its plans?", args.name))?;
    let response = api.call(cluster.delete(revision))?;
    if !settings.output.is_human_readable() {
        return settings.output.json(&response);
    }
    settings.output.text(&format!(
        "Cluster {} deleted. Clients keep their cached topology; restart them if you recreate the cluster.",
        args.name
    ))
}

/// Formats the cluster table, followed by node problems and stalled rollouts.
#[must_use]
pub fn list(clusters: &[ClusterView], status: &StatusView, settings: &Settings) -> String {
    let columns = [
        left("CLUSTER"),
        left("DRIVER"),
        right("EPOCH"),
        right("NODES"),
        right("SHARDS"),
        right("UNASSIGNED"),
        left("ROLLOUT"),
    ];
    let row = |cluster: &ClusterView| {
        vec![
            cluster.name.to_string(),
            cluster.driver.as_str().to_owned(),
            cluster.epoch.to_string(),
            cluster.nodes.to_string(),
            if has_shards(cluster) { cluster.shards.to_string() } else { "-".to_owned() },
            cluster.unassigned.to_string(),
            format_rollout(cluster).unwrap_or_else(|| "-".to_owned()),
        ]
    };
    let causes: String =
        clusters.iter().map(|cluster| format_problems(cluster) + &format_stall(cluster, settings)).collect();
    let text = format_node_problems(status, settings) + &causes;
    render(&columns, &clusters.iter().map(row).collect::<Vec<_>>()) + &text
}

/// The shards of a plain table are single nodes, unless it has replicas.
fn has_shards(cluster: &ClusterView) -> bool {
    !cluster.driver.capabilities().runs_at_once || cluster.shards != cluster.nodes
}

/// Formats node problems with their hints.
fn format_node_problems(status: &StatusView, settings: &Settings) -> String {
    let mut text = String::new();
    for brief in &status.nodes {
        text.extend([brief.cluster.as_str(), ": ", &escape(&brief.message), "\n"]);

        text += &hints::line(Some(Remedy::CheckForDetails), &settings.for_cluster(&brief.cluster));
    }
    text
}

/// Formats the active plan and its rollout state: `p-7q2m4xkz stopped (blocked)`.
fn format_rollout(cluster: &ClusterView) -> Option<String> {
    let plan = cluster.active_plan.as_ref()?;
    let state = cluster.rollout.as_ref().map(|rollout| rollout.state);
    Some(state.map_or_else(|| plan.to_string(), |state| format!("{plan} {state}")))
}

/// Formats one line per problem of the cluster.
fn format_problems(cluster: &ClusterView) -> String {
    let messages: Vec<&String> = match &cluster.health {
        // With health checks, the controller's list of lasting problems would only repeat their results.
        Some(health) => health.problems.iter().collect(),
        None => cluster.problems.iter().map(|problem| &problem.message).collect(),
    };
    let lines: Vec<String> =
        messages.iter().map(|message| format!("{}: {}\n", cluster.name, escape(message))).collect();
    lines.concat()
}

/// Explains why the cluster's rollout is stalled. Returns an empty string if it is not.
fn format_stall(cluster: &ClusterView, settings: &Settings) -> String {
    let Some(rollout) = &cluster.rollout else { return String::new() };
    let Some(detail) = hints::reason_and_cause(rollout.reason.as_deref(), rollout.cause.as_ref()) else {
        return String::new();
    };
    let settings = settings.for_cluster(&cluster.name);
    let state = rollout.state;
    let mut text = format!("{}: {state}: {}\n", cluster.name, detail.render(&settings));
    text += &hints::line(rollout.cause.as_ref().and_then(CauseView::remedy), &settings);
    text.extend(["      slotkeeper", &settings.global_flags(), " rollout show\n"]);
    text
}

/// Returns `settings` with the node addresses of `clusters`, so that the output shows `10.0.0.1:6379` in place of a
/// 40-digit node ID. Such IDs occur in a stalled rollout's cause. The addresses take one request per cluster, so
/// clusters whose cause has no ID are skipped.
pub fn add_node_addresses(api: &Api, clusters: &[ClusterView], settings: &Settings) -> Settings {
    let mut settings = settings.clone();
    for cluster in clusters {
        let cause = cluster.rollout.as_ref().and_then(|rollout| rollout.cause.as_ref());
        if cause.is_some_and(|cause| has_generated_id(&cause.message)) {
            settings = settings.with_addresses(api.addresses(&api.client.cluster(&cluster.name)));
        }
    }
    settings
}

/// Prints a cluster's size and its policy.
fn show(cluster: &ClusterView, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(cluster);
    }
    let policy = &cluster.policy;
    let limits = &cluster.policy.limits;
    let shards = if has_shards(cluster) { format!(", {}", plural(cluster.shards, "shard")) } else { String::new() };
    let rows = [
        ("cluster", format!("{} (id {}, revision {})", cluster.name, cluster.id, cluster.revision)),
        ("version", format!("generation {}, epoch {}", cluster.generation, cluster.epoch)),
        (
            "size",
            format!("{}{shards}, {}", plural(cluster.nodes, "node"), plural(cluster.unassigned, "unassigned slot")),
        ),
        ("driver", cluster.driver.as_str().to_owned()),
        (
            "review",
            format!(
                "{}, author may approve: {}, tokens may approve: {}, auto-approve max slots: {}, plan TTL {} s",
                plural(policy.approvals, "approval"),
                policy.author_may_approve,
                policy.tokens_may_approve,
                format_optional(policy.auto_approve_max_slots.map(u64::from)),
                policy.ttl_ms / 1000
            ),
        ),
        ("limits", format_limits(cluster)),
        ("windows", format_windows(&limits.windows)),
        ("healing", policy.healing.as_str().to_owned()),
        ("probes", format_probes(&policy.health)),
        ("rollout", format_rollout(cluster).unwrap_or_else(|| "none".to_owned())),
    ];
    let text: Vec<String> =
        rows.iter().chain([&driver_settings(cluster)]).map(|(name, value)| format!("{name:<9}{value}\n")).collect();
    settings.output.text(&(text.concat() + &format_problems(cluster) + &format_stall(cluster, settings)))
}

fn format_limits(cluster: &ClusterView) -> String {
    if cluster.driver.capabilities().runs_at_once {
        return "none: each plan runs in one step".to_owned();
    }
    let limits = &cluster.policy.limits;
    format!(
        "slots/s {}, bytes/s {}, {} per move, {} per source, {} per target, overlap {} ms, pace {}",
        format_optional(limits.slots_per_second.map(u64::from)),
        format_optional(limits.bytes_per_second),
        plural(limits.slots_per_move, "slot"),
        plural(limits.moves_per_source, "move"),
        limits.moves_per_target,
        limits.overlap_ms,
        limits.pace.as_str()
    )
}

fn format_optional(number: Option<u64>) -> String {
    number.map_or_else(|| "none".to_owned(), |number| number.to_string())
}

fn format_windows(windows: &[Window]) -> String {
    let texts: Vec<String> = windows.iter().map(ToString::to_string).collect();
    if texts.is_empty() { "any time".to_owned() } else { format!("{} (UTC)", texts.join(", ")) }
}

fn format_probes(policy: &HealthPolicyBody) -> String {
    if policy.probe == ProbeKind::Off {
        return "off".to_owned();
    }
    let [interval, timeout, recovery] = [policy.interval_ms, policy.timeout_ms, policy.recovery_ms].map(format_millis);
    format!(
        "{} every {interval}, timeout {timeout}, unhealthy after {}, recovery {recovery}\n\
         failover at most {}% ejected, flush on return: {}",
        policy.probe.as_str(),
        plural(policy.failures, "failure"),
        policy.max_ejected_percent,
        policy.flush_on_return
    )
}

/// Formats the row of `cluster show` for the settings that only the cluster's driver has.
fn driver_settings(cluster: &ClusterView) -> (&'static str, String) {
    let policy = &cluster.policy;
    let limit = |value: Option<u64>, unit: &str| value.map_or_else(|| "none".to_owned(), |n| format!("{n}{unit}"));
    match cluster.driver {
        DriverKind::Cache => ("keys", format!("hash tags: {}, plain keys: {}", policy.hash_tags, policy.plain_keys)),
        DriverKind::None => {
            let range = policy.auto_approve_workers.map_or_else(|| "none".to_owned(), |count| count.to_string());
            let timeout = format_millis(policy.health.release_timeout_ms);
            ("workers", format!("auto-approve: {range}, release timeout {timeout}, hash tags: {}", policy.hash_tags))
        }
        DriverKind::Manual => ("leases", format!("time out after {}", format_millis(policy.lease_timeout_ms))),
        DriverKind::Redis => {
            let text = format!(
                "max transfer {} bytes, node latency {}, target memory {}, replica lag {}",
                policy.max_transfer_bytes,
                limit(policy.max_node_latency_ms, " ms"),
                limit(policy.max_target_memory_percent.map(u64::from), "%"),
                limit(policy.max_replica_lag_bytes, " bytes")
            );
            ("load", text)
        }
    }
}

/// Changes a cluster's driver or its policy. The update names the cluster's revision, so it is refused if another user
/// has changed the cluster meanwhile.
fn set(args: &ClusterSetArgs, cluster: &ClusterClient, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let patch = ClusterPatch {
        driver: args.driver.map(DriverArg::kind),
        policy: args.policy.patch(),
        reason: args.reason.text()?,
    };
    if patch.driver.is_none() && patch.policy.is_none() {
        return Err(CliError::invalid("nothing to change: see slotkeeper cluster set --help"));
    }
    let before = api.call(cluster.show())?;
    if empties_cache(&before, &patch) {
        let warning = format!("Clients of {} will look for keys elsewhere, and miss cached values.", before.name);
        settings.output.note(&warning);
        confirm(settings, "Change the cluster?")?;
    }
    let after = api.call(cluster.configure(before.revision, &patch));
    let settings = &settings.for_cluster(&before.name);
    show(&after.map_err(|error| adopt::add_withdrawal_hint(error, api, cluster, settings))?, settings)
}

/// Returns whether `patch` changes where the clients of a cache store their keys, so that they would miss the values
/// that are cached now. `hash_tags` decides the slot of a key, and `plain_keys` its stored name.
fn empties_cache(before: &ClusterView, patch: &ClusterPatch) -> bool {
    let differs = |new: Option<bool>, old: bool| new.is_some_and(|new| new != old);
    let changes_keys = patch.policy.as_ref().is_some_and(|policy| {
        differs(policy.hash_tags, before.policy.hash_tags) || differs(policy.plain_keys, before.policy.plain_keys)
    });
    // Without `plain_keys`, clients add a number to each key, which changes with the owner of its slot and so hides
    // outdated values. Under another driver, they would use other numbers or none, and miss every value.
    let loses_numbers = !before.policy.plain_keys && patch.driver.is_some_and(|driver| driver != DriverKind::Cache);
    before.driver == DriverKind::Cache && before.nodes > 0 && (changes_keys || loses_numbers)
}

/// Prints the topology as a file for `apply -f`, as `CLUSTER NODES` output, or as JSON.
fn export(args: &ExportArgs, settings: &Settings, start: StartLocal) -> Result<(), CliError> {
    let settings = &match &args.cluster.name {
        Some(name) => settings.for_cluster(name),
        None => settings.clone(),
    };
    let session = Session::open(&args.servers, Vec::new(), StateUse::Preview, settings, start)?;
    // With `--seed`, the session runs a temporary controller, which must first read the topology from the servers.
    session.read_cluster()?;
    let topology = session.api.call(session.api.cluster.topology_linearizable())?;
    // `apply -f` would make a drained node active again if the file listed it.
    let is_cluster_file = settings.output.is_human_readable() && !args.cluster_nodes;
    let drained = if is_cluster_file { list_drained_nodes(&session.api, &topology)? } else { Vec::new() };
    drop(session);

    if !settings.output.is_human_readable() {
        return settings.output.json(&TopologyBody::from(&topology));
    }
    let topology = topology.without(|id| drained.iter().any(|node| node.id == *id));
    let mut text = if args.cluster_nodes { cluster_nodes::print(&topology) } else { cluster_toml::write(&topology) };
    if !drained.is_empty() {
        let addresses: Vec<String> = drained.iter().map(|node| node.address.to_string()).collect();
        text += "\n# These nodes are drained and therefore not listed. `apply --prune` removes them: ";
        text += &addresses.join(", ");
    }
    settings.output.text(&text)
}

/// Returns the nodes that are still in the cluster, but are no longer active and serve no slots.
fn list_drained_nodes(api: &Api, topology: &Topology) -> Result<Vec<NodeView>, CliError> {
    // The topology has no node states. They need another request, unless every node is a primary with slots.
    let has_replicas = topology.shards.iter().any(|shard| !shard.replicas.is_empty());
    let has_empty_shard = topology.table.counts().contains(&0);
    if !has_replicas && !has_empty_shard {
        return Ok(Vec::new());
    }
    let mut nodes = api.call(api.cluster.nodes())?;
    nodes.retain(|node| {
        let is_serving = node.role == NodeRole::Primary && topology.table.count_of(&node.shard) > 0;
        node.state != NodeState::Active && !is_serving
    });
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slotkeeper_core::domain::{DriverKind, Policy};
    use slotkeeper_core::wire::Revision;

    use super::*;
    use crate::settings::GlobalArgs;

    fn cluster(name: &str, driver: DriverKind) -> ClusterView {
        ClusterView {
            problems: Vec::new(),
            maintenance: Vec::new(),
            health: None,
            name: name.parse().unwrap(),
            id: "c-1".parse().unwrap(),
            generation: 1,
            epoch: 7,
            revision: Revision(1),
            created_at: "2026-01-01T00:00:00Z".parse().unwrap(),
            driver,
            policy: (&Policy::default_for(driver)).into(),
            nodes: 4,
            shards: 4,
            unassigned: 0,
            active_plan: None,
            queue: Vec::new(),
            rollout: None,
        }
    }

    fn status(role: &str, unreachable: &[&str]) -> StatusView {
        let message = "2 of 4 nodes are unreachable";
        let brief = |name: &&str| json!({"cluster": name, "message": message, "hint": "`slotkeeper check`"});
        let status = json!({
            "version": "1", "member_id": 3, "group_id": "g", "leader": 2, "role": role, "term": 1, "committed": 1, "applied": 1,
            "state_hash": "", "state_hash_index": 1, "stale_ms": null, "ready": true, "waiting": 0, "clusters": 2, "members": [],
            "nodes": unreachable.iter().map(brief).collect::<Vec<_>>(),
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn list_reports_node_problems_on_any_member() {
        let mut settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        settings.cluster = "east".to_owned();
        let clusters = [cluster("east", DriverKind::Redis), cluster("west", DriverKind::Cache)];
        let below = |clusters: &[ClusterView], status: &StatusView| {
            let text = list(clusters, status, &settings);
            text.split_inclusive('\n').skip(1 + clusters.len()).collect::<String>()
        };
        assert_eq!(below(&clusters, &status("leader", &[])), "");
        let expected =
            "east: 2 of 4 nodes are unreachable\n      hint: run `slotkeeper --cluster east check` for details\n";
        assert_eq!(below(&clusters, &status("leader", &["east"])), expected);
        assert_eq!(below(&clusters, &status("follower", &["east"])), expected);
    }
}
