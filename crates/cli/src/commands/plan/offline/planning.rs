//! Runs the same planner and review checks as a controller on the cluster of `plan create --offline`. The result is
//! wrapped in a [`Plan`], so that it can be printed like any other.
//!
//! A *goal* asks for a rebalance of all shards. Without one, the plan moves only the slots that the changes need.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Address, Base, FindingCode, Fingerprint, Goal, Intent, Limits, NodeId, Plan, PlanId, PlanNode, Principal,
    ProbeKind, Shard, ShardId, ShardState, SlotMove, Statistics,
};
use slotkeeper_planner::{self as planner, AssemblyError, AssemblyInput, Input, OwnerHistory, ReviewInput};

use super::DRIVER;
use super::changes::DesiredCluster;
use crate::commands::plan::cluster_file::ClusterFile;
use crate::commands::plan::now;
use crate::error::CliError;

/// Every plan must have an expiry time, although this one is never stored.
const TTL_MS: u64 = 24 * 3600 * 1000;

impl DesiredCluster {
    /// Runs the planner and the review checks on the changed cluster.
    pub(super) fn plan(
        mut self,
        goal: Option<Goal>,
        move_slots: Option<SlotMove>,
        statistics: Option<&Statistics>,
        limits: &Limits,
        reason: String,
    ) -> Result<Plan, CliError> {
        self.add.sort();
        self.reweight.sort();
        let replicas = self.describe_drained_replicas();
        let ClusterFile { shards, table, .. } = &self.source;
        // Offline, no shard is declared lost, and nothing is known about the earlier owners of the slots.
        let lost = BTreeSet::new();
        let input = Input { table, shards, lost: &lost, statistics };
        let nodes: BTreeMap<_, _> = self.source.nodes.iter().map(|node| (&node.id, node)).collect();
        let history = &OwnerHistory::default();
        let promotions = &self.promotions;
        // The scope says which shards must grow or shrink, and `find_resizes` derives it from the shards before and
        // after the changes. A plan without a goal moves only the slots that these shards and the draining ones need. A
        // request that names its slots needs no scope.
        let scope = &if move_slots.is_some() { BTreeMap::new() } else { planner::find_resizes(&input, &self.former) };
        let assembly =
            AssemblyInput { input, goal, scope, move_slots: move_slots.as_ref(), limits, history, promotions };
        // The body has the plan's actions and their summary.
        let mut body = planner::assemble(&assembly).map_err(|error| assembly_error(&error))?;
        // The planner has found nothing to do. Tell a user who has drained replicas why that is.
        if let (Some(description), Some(message)) = (replicas, &mut body.no_plan_reason) {
            *message = format!("{description} can be removed without moving slots; {message}");
        }
        let eta = planner::EtaInput { body: &body, limits, driver: DRIVER, shards: input.shards, facts: None };
        body.summary.eta_seconds = planner::eta_seconds(&eta);
        // A plan always records a goal. If the user has given none, it also records the scope, which shows that the
        // planner has followed the scope instead of that goal.
        let scope = goal.is_none().then(|| scope.clone());
        let goal = goal.unwrap_or(Goal::EXACT_BALANCE);
        // The checks find risks, such as an imbalance. Those that need live `facts` from the servers are skipped. The
        // last four fields describe reverts and cache clusters, which do not occur here.
        let mut checks = planner::checks(&ReviewInput {
            facts: None,
            input,
            nodes: &nodes,
            // No slot is moving, because `ClusterFile::read` rejects files with migrating or importing slots.
            moving: 0,
            notes: &self.source.notes,
            driver: DRIVER,
            body: &body,
            goal,
            limits,
            reverts: false,
            plain_keys: false,
            probe: ProbeKind::Off,
            returning: &[],
        });
        // A user who names the slots to move has not asked for balance.
        if move_slots.is_some() {
            checks.retain(|check| check.name != FindingCode::OffBalance);
        }
        // A controller compares this hash of the cluster to detect a stale plan. Here it only completes the `Plan`.
        let fingerprint = Fingerprint::of(table, shards, &body.moved_slots());
        let drain = shards.iter().filter(|shard| shard.state == ShardState::Draining);
        let drain = drain.map(|shard| shard.id.clone()).collect();
        let now = now();
        Ok(Plan {
            id: PlanId::new("p-offline")?,
            supersedes: None,
            reverts: None,
            // The intent records what the user has asked for, and gives the plan its title.
            intent: Intent {
                goal,
                scope,
                move_slots,
                add: self.add,
                drain,
                remove: Vec::new(),
                reweight: self.reweight,
                reason,
                switchover: false,
                shutdown: false,
                roll: None,
            },
            base: Base { cluster_id: self.source.cluster_id.clone(), version: self.source.version, fingerprint },
            driver: DRIVER,
            nodes: list_plan_nodes(&self.source),
            body,
            checks,
            limits: limits.clone(),
            // No reviewer approves this plan, so the review rules are placeholders.
            approvals_required: 1,
            author_may_approve: false,
            tokens_may_approve: true,
            // The renderer recognizes an offline plan by this author, and then suggests no next command.
            author: Principal::system("offline"),
            created_at: now,
            expires_at: now.plus_ms(TTL_MS),
        })
    }
}

/// Returns the nodes of each shard with their addresses, for display.
fn list_plan_nodes(source: &ClusterFile) -> BTreeMap<ShardId, Vec<PlanNode>> {
    let addresses: BTreeMap<_, _> = source.nodes.iter().map(|node| (&node.id, Address::from(node))).collect();
    let node = |id: &NodeId| Some(PlanNode { id: id.clone(), address: addresses.get(id)?.clone() });
    // A new shard is left out, because its primary is only a placeholder without an address.
    let members = |shard: &Shard| Some((shard.id.clone(), shard.nodes().map(node).collect::<Option<_>>()?));
    source.shards.iter().filter_map(members).collect()
}

/// Chooses the exit code: a request that cannot be met is invalid input, and a defective plan is a bug in the planner.
fn assembly_error(error: &AssemblyError) -> CliError {
    match error {
        AssemblyError::Planning(_) => CliError::invalid(error.to_string()),
        AssemblyError::Defect(_) => CliError::error(error.to_string()),
    }
}
