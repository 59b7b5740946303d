//! Collects the problems of a cluster, for `slotkeeper check` and for the summary at the end of `slotkeeper apply`.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{CauseCode, FindingCode, Remedy, Topology};
use slotkeeper_core::wire::{CauseView, ClusterView, DriftView, FindingView, RolloutView};
use slotkeeper_render::addresses::Addresses;

use super::drift::format_drift;
use crate::api::Api;
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::hints::HintedText;
use crate::term::output::{escape, plural};

/// Maximum number of unassigned slot ranges that are listed.
const MAX_RANGES: usize = 8;
pub(super) const FORGOTTEN_REPLICA: &str =
    "the shards have different numbers of replicas, and a primary has one that no node lists";

/// The problems and risks of a cluster.
pub struct HealthSummary {
    pub(super) topology: Topology,
    /// The differences between the servers and `topology`, such as an unreachable node. `None` if the nodes have not
    /// been queried: only those of a Redis cluster are.
    pub(super) drift: Option<DriftView>,
    /// The message about the slots without an owner, if there are any.
    pub(super) unassigned_slots: Option<String>,
    /// The messages about failed or missing health checks.
    pub(super) probe_problems: Vec<String>,
    /// See [`Self::look_for_forgotten_replica`].
    pub has_forgotten_replica: bool,
    /// The plan that is being executed. It is read only for a Redis cluster or one with movers.
    rollout: Option<RolloutView>,
    /// Whether the user's own programs, the *movers*, execute the actions of a plan.
    has_movers: bool,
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
            has_movers,
        })
    }

    /// Records whether a replica still replicates although `CLUSTER NODES` omits it, as after `CLUSTER FORGET`. A
    /// controller that has only just read the topology has no record of that node, so it does not show as drift.
    pub(super) fn look_for_forgotten_replica(&mut self) {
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
    pub(super) fn find_rollout_obstacle(&self) -> Option<&CauseView> {
        let rollout = self.rollout.as_ref()?;
        let cause = rollout.cause.as_ref()?;
        let is_obstacle = match cause.code {
            CauseCode::NoMover => true,
            // A mover reports a wait only when a step has failed, and then retries it without end.
            CauseCode::ActionWaiting if self.has_movers => true,
            _ => rollout.state.is_blocked(),
        };
        is_obstacle.then_some(cause)
    }

    /// Returns one item per difference between the servers and the topology.
    pub fn drift_items(&self) -> &[FindingView] {
        self.drift.as_ref().map_or(&[], |drift| &drift.drift)
    }

    /// Returns the risks that do not count as problems, such as a shard without a replica.
    pub(super) fn warnings(&self) -> &[FindingView] {
        self.drift.as_ref().map_or(&[], |drift| &drift.warnings)
    }

    /// Returns `settings` with which messages name the nodes and shards of this cluster by address instead of by ID.
    pub fn add_node_addresses(&self, settings: &Settings) -> Settings {
        settings.with_addresses(Addresses::of_topology(&self.topology))
    }

    /// Returns a phrase such as `3 shards and 6 nodes`.
    pub fn size(&self) -> String {
        let (shards, nodes) = (self.topology.shards.len(), self.topology.nodes().count());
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

/// Lists the failed health checks (*probes*), or says that the cluster should have health checks.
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
