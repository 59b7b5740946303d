//! `slotkeeper cluster`: named slot tables.

mod check;
mod import;
mod stats;

use clap::{Args, Subcommand};

use self::import::ImportArgs;
use self::stats::StatsArgs;
use super::advice;
use super::api::Api;
use super::fault::Fault;
use super::output::{counted, escape};
use super::plan::Driver;
use super::policy::PolicyArgs;
use super::prompt::{can_ask, confirm};
use super::reason::ReasonArgs;
use super::settings::Settings;
use super::table::{left, render, right};
use crate::domain::{ClusterName, DriverKind, Topology, Window};
use crate::nodes_text;
use crate::wire::{ClusterCreate, ClusterPatch, ClusterView, StatusView, TopologyBody};

/// Clusters: named slot tables.
#[derive(Subcommand, Clone, Debug)]
pub enum ClusterCommand {
    /// Create a cluster without nodes
    Create(CreateArgs),
    /// List clusters
    List,
    /// Show a cluster
    Show(NameArgs),
    /// Change driver, review or pace of a cluster
    Configure(ConfigureArgs),
    /// Adopt a running cluster: by the address of a node, or from what redis-cli cluster nodes printed
    Import(ImportArgs),
    /// Check that every slot has an owner and the nodes say the same (exit 3 otherwise); tell which slots are on their way
    Check(NameArgs),
    /// Print what the nodes count of each slot, as CSV that plan create --stats takes
    Stats(StatsArgs),
    /// Print a cluster as the text of CLUSTER NODES
    Export(NameArgs),
    /// Delete a cluster with its history
    Delete(DeleteArgs),
}

/// A cluster.
#[derive(Args, Clone, Debug)]
pub struct NameArgs {
    /// The cluster's name; that of --cluster when absent
    #[arg(value_name = "NAME")]
    pub name: Option<ClusterName>,
}

/// A new cluster.
#[derive(Args, Clone, Debug)]
pub struct CreateArgs {
    /// Its name
    #[arg(value_name = "NAME")]
    pub name: ClusterName,
    /// How its slots move
    #[arg(long, value_enum, default_value_t = Driver::Flip)]
    pub driver: Driver,
    /// Why, for the audit.
    #[command(flatten)]
    pub reason: ReasonArgs,
    /// Review and pace.
    #[command(flatten)]
    pub policy: PolicyArgs,
}

/// What changes of a cluster.
#[derive(Args, Clone, Debug)]
pub struct ConfigureArgs {
    /// The cluster's name; that of --cluster when absent
    #[arg(value_name = "NAME")]
    pub name: Option<ClusterName>,
    /// How its slots move
    #[arg(long, value_enum)]
    pub driver: Option<Driver>,
    /// Why, for the audit.
    #[command(flatten)]
    pub reason: ReasonArgs,
    /// Review and pace.
    #[command(flatten)]
    pub policy: PolicyArgs,
}

/// What to delete.
#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// The cluster's name
    #[arg(value_name = "NAME")]
    pub name: ClusterName,
}

/// Carries out one command.
///
/// # Errors
/// [`Fault`] with the exit code.
pub fn run(command: ClusterCommand, settings: &Settings) -> Result<(), Fault> {
    let api = Api::open(settings)?;
    let named = |name: Option<ClusterName>| name.map_or_else(|| api.cluster.clone(), |name| api.client.cluster(&name));
    match command {
        ClusterCommand::Create(args) => create(&args, &api, settings),
        ClusterCommand::List => {
            let clusters = api.call(api.client.clusters())?;
            if settings.output.is_for_people() {
                let status = api.call(api.client.status())?;
                settings.output.text(&list(&clusters, &status, settings))
            } else {
                settings.output.json_list(&clusters)
            }
        }
        ClusterCommand::Show(args) => show(&api.call(named(args.name).show())?, settings),
        ClusterCommand::Configure(args) => {
            let cluster = named(args.name);
            let body = ClusterPatch {
                driver: args.driver.map(Driver::kind),
                policy: args.policy.patch(),
                reason: args.reason.text()?,
            };
            if body.driver.is_none() && body.policy.is_none() {
                return Err(Fault::invalid("nothing to change: see slotkeeper cluster configure --help"));
            }
            let revision = api.call(cluster.show())?.revision;
            let answer = api.call(cluster.configure(revision, &body))?;
            if settings.output.is_for_people() {
                show(&answer.cluster, settings)
            } else {
                settings.output.json(&answer)
            }
        }
        ClusterCommand::Import(args) => import::import(&args, &api, settings),
        ClusterCommand::Check(args) => {
            let cluster = named(args.name);
            let topology = api.call(cluster.topology_linearizable())?;
            let is_seen = api.call(cluster.show())?.driver == DriverKind::Redis && !topology.shards.is_empty();
            let drift = if is_seen { Some(api.call(cluster.drift())?) } else { None };
            check::check(&topology, drift.as_ref(), &settings.for_cluster(cluster.name()))
        }
        ClusterCommand::Stats(args) => stats::stats(&args, &named(args.name.clone()), &api, settings),
        ClusterCommand::Export(args) => export(&api.call(named(args.name).topology_linearizable())?, settings),
        ClusterCommand::Delete(args) => {
            can_ask(settings)?;
            let cluster = api.client.cluster(&args.name);
            let revision = api.call(cluster.show())?.revision;
            confirm(settings, &format!("Delete cluster {} with its plans?", args.name))?;
            let answer = api.call(cluster.delete(revision))?;
            if settings.output.is_for_people() {
                settings.output.text(&format!(
                    "Cluster {} is deleted. Clients that follow it keep the map they have, also when it is created anew: start them again then.",
                    args.name
                ))
            } else {
                settings.output.json(&answer)
            }
        }
    }
}

fn create(args: &CreateArgs, api: &Api, settings: &Settings) -> Result<(), Fault> {
    let (name, driver) = (args.name.clone(), args.driver.kind());
    let body = ClusterCreate { name, driver, policy: args.policy.patch(), reason: args.reason.text()? };
    let answer = api.call(api.client.create_cluster(&body))?;
    if settings.output.is_for_people() { show(&answer.cluster, settings) } else { settings.output.json(&answer) }
}

/// Clusters as a table, and below it whose nodes cannot be asked, and why rollouts do not go on.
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
            cluster.shards.to_string(),
            cluster.unassigned.to_string(),
            rollout(cluster).unwrap_or_else(|| "-".to_owned()),
        ]
    };
    let causes: String = clusters.iter().map(|cluster| cause(cluster, settings)).collect();
    let told = nodes(clusters, status, settings) + &causes;
    render(&columns, &clusters.iter().map(row).collect::<Vec<_>>()) + &settings.output.shortened(&told)
}

/// Whose nodes are not as the table has them, and what to do about it; or that the member which was asked does not see them.
fn nodes(clusters: &[ClusterView], status: &StatusView, settings: &Settings) -> String {
    let is_seen = |cluster: &ClusterView| cluster.driver == DriverKind::Redis && cluster.nodes > 0;
    if let Some(seen) = clusters.iter().find(|cluster| is_seen(cluster)).filter(|_| status.role != "leader") {
        let why = format!("member {} does not lead, and does not see whether nodes answer\n", status.member_id);
        return why + &advice::line(Some("cluster check, which asks them"), &settings.for_cluster(&seen.name));
    }
    let mut text = String::new();
    for brief in &status.nodes {
        text.extend([brief.cluster.as_str(), ": ", &escape(&brief.cause), "\n"]);
        text += &advice::line(Some(&brief.advice), &settings.for_cluster(&brief.cluster));
    }
    text
}

/// The plan that is carried out and how that stands: `p-7q2m4xkz blocked`.
fn rollout(cluster: &ClusterView) -> Option<String> {
    let plan = cluster.active_plan.as_ref()?;
    let state = cluster.rollout.as_ref().map(|rollout| rollout.state.as_str().replace('_', " "));
    Some(state.map_or_else(|| plan.to_string(), |state| format!("{plan} {state}")))
}

/// What a rollout waits for, what to do about it, and where more is told; empty where it goes on.
fn cause(cluster: &ClusterView, settings: &Settings) -> String {
    let Some(rollout) = &cluster.rollout else { return String::new() };
    let Some(detail) = advice::reason_and_cause(rollout.reason.as_deref(), rollout.cause.as_ref()) else {
        return String::new();
    };
    let settings = settings.for_cluster(&cluster.name);
    let state = rollout.state.as_str().replace('_', " ");
    let mut text = format!("{}: {state}: {detail}\n", cluster.name);
    text += &advice::line(rollout.cause.as_ref().and_then(|cause| cause.hint.as_deref()), &settings);
    text.extend(["      slotkeeper", &settings.globals(), " rollout show\n"]);
    text
}

fn show(cluster: &ClusterView, settings: &Settings) -> Result<(), Fault> {
    if !settings.output.is_for_people() {
        return settings.output.json(cluster);
    }
    let (policy, limits) = (&cluster.policy, &cluster.policy.limits);
    let optional = |number: Option<u64>| number.map_or_else(|| "none".to_owned(), |number| number.to_string());
    let rows = [
        ("cluster", format!("{} (id {}, revision {})", cluster.name, cluster.id, cluster.revision)),
        ("version", format!("generation {}, epoch {}", cluster.generation, cluster.epoch)),
        (
            "size",
            format!(
                "{}, {}, {}",
                counted(cluster.nodes, "node"),
                counted(cluster.shards, "shard"),
                counted(cluster.unassigned, "unassigned slot")
            ),
        ),
        ("driver", cluster.driver.as_str().to_owned()),
        (
            "review",
            format!(
                "{}, author may approve: {}, automatic up to slots: {}, expires after {} s",
                counted(policy.approvals, "approval"),
                policy.author_may_approve,
                optional(policy.auto_approve_max_slots.map(u64::from)),
                policy.ttl_ms / 1000
            ),
        ),
        (
            "pace",
            format!(
                "slots/s {}, bytes/s {}, {} a move, {} a source, {} a target, overlap {} ms",
                optional(limits.slots_per_second.map(u64::from)),
                optional(limits.bytes_per_second),
                counted(limits.slots_per_move, "slot"),
                counted(limits.moves_per_source, "move"),
                limits.moves_per_target,
                limits.overlap_ms
            ),
        ),
        ("windows", windows(&limits.windows)),
        ("rollout", rollout(cluster).unwrap_or_else(|| "none".to_owned())),
    ];
    let text: Vec<String> = rows.iter().map(|(name, value)| format!("{name:<9}{value}\n")).collect();
    settings.output.text(&(text.concat() + &settings.output.shortened(&cause(cluster, settings))))
}

/// The time windows, or that actions start at any time.
fn windows(windows: &[Window]) -> String {
    let texts: Vec<String> = windows.iter().map(ToString::to_string).collect();
    if texts.is_empty() { "any time".to_owned() } else { format!("{} (UTC)", texts.join(", ")) }
}

fn export(topology: &Topology, settings: &Settings) -> Result<(), Fault> {
    if settings.output.is_for_people() {
        settings.output.text(&nodes_text::print(topology))
    } else {
        settings.output.json(&TopologyBody::from(topology))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::settings::GlobalArgs;
    use crate::domain::Policy;
    use crate::wire::Revision;

    fn cluster(name: &str, driver: DriverKind) -> ClusterView {
        ClusterView {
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
            rollout: None,
        }
    }

    fn status(role: &str, silent: &[&str]) -> StatusView {
        let brief =
            |name: &&str| json!({"cluster": name, "cause": "2 of 4 nodes cannot be asked", "advice": "cluster check"});
        let status = json!({
            "version": "1", "member_id": 3, "group_id": "g", "leader": 2, "role": role, "term": 1, "committed": 1, "applied": 1,
            "state_hash": "", "state_hash_index": 1, "stale_ms": null, "ready": true, "waiting": 0, "clusters": 2, "members": [],
            "nodes": silent.iter().map(brief).collect::<Vec<_>>(),
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn the_list_tells_whose_nodes_cannot_be_asked_and_who_does_not_see_that() {
        let mut settings = Settings::resolve_offline(&GlobalArgs::default()).unwrap();
        settings.cluster = "east".to_owned();
        let clusters = [cluster("east", DriverKind::Redis), cluster("west", DriverKind::Flip)];
        let below = |clusters: &[ClusterView], status: &StatusView| {
            let text = list(clusters, status, &settings);
            text.split_inclusive('\n').skip(1 + clusters.len()).collect::<String>()
        };
        assert_eq!(below(&clusters, &status("leader", &[])), "");
        let told = "east: 2 of 4 nodes cannot be asked\n      do: slotkeeper --cluster east cluster check\n";
        assert_eq!(below(&clusters, &status("leader", &["east"])), told);
        let unseen = below(&clusters, &status("follower", &[]));
        assert!(unseen.starts_with("member 3 does not lead, and does not see whether nodes answer\n"), "{unseen}");
        assert!(unseen.contains(" --cluster east cluster check"), "{unseen}");
        let elsewhere = below(&[cluster("west", DriverKind::Redis)], &status("follower", &[]));
        assert!(elsewhere.contains(" --cluster west cluster check"), "{elsewhere}");
        assert_eq!(below(&clusters[1..], &status("follower", &[])), "", "nobody asks those nodes");
    }
}
