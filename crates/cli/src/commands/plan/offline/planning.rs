//! Runs the same planner and review checks as a controller on the cluster of `plan create --offline`. The result is
//! wrapped in a [`Plan`], so that it can be printed like any other.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Address, Base, Check, FindingCode, Fingerprint, Goal, Intent, Limits, NodeId, Plan, PlanBody, PlanId, PlanNode,
    Principal, ProbeKind, Shard, ShardId, ShardState, SlotMove, Statistics,
};
use slotkeeper_planner::{self as planner, AssemblyError, AssemblyInput, Input, OwnerHistory, ReviewInput};

use super::DRIVER;
use super::changes::DesiredCluster;
use crate::commands::plan::cluster_file::ClusterFile;
use crate::commands::plan::now;
use crate::error::CliError;

const TTL_MS: u64 = 24 * 3600 * 1000;

impl DesiredCluster {
    /// Plans the changes. The plan moves the slots in `move_slots` if there are any, or else rebalances all shards to
    /// reach `goal`. With neither, it moves only the slots that the changes need.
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
        let ClusterFile { shards, table, .. } = &self.source;
        // Offline, no shard is declared lost, and nothing is known about the earlier owners of the slots.
        let lost = BTreeSet::new();
        let history = OwnerHistory::default();
        let input =
            Input { table, shards, lost: &lost, statistics, assigns_at_once: !DRIVER.capabilities().external_movers };
        let resized_shards =
            if move_slots.is_some() { BTreeMap::new() } else { planner::find_resizes(&input, &self.former) };
        let request = AssemblyInput {
            input,
            goal,
            scope: &resized_shards,
            move_slots: move_slots.as_ref(),
            limits,
            history: &history,
            promotions: &self.promotions,
        };

        let body = self.plan_actions(&request)?;
        let checks = self.run_checks(&request, &body);
        let intent = Intent {
            goal: recorded_goal(&request),
            // A recorded scope says that the planner has followed it instead of the goal.
            scope: goal.is_none().then_some(resized_shards),
            move_slots,
            add: self.add.clone(),
            drain: list_draining_shards(&self.source),
            remove: Vec::new(),
            reweight: self.reweight.clone(),
            reason,
            switchover: false,
            shutdown: false,
            roll: None,
        };
        self.wrap_for_printing(intent, body, checks, limits)
    }

    /// Computes the actions, and estimates their duration.
    fn plan_actions(&self, request: &AssemblyInput<'_>) -> Result<PlanBody, CliError> {
        let mut body = planner::assemble(request).map_err(|error| assembly_error(&error))?;
        if let (Some(replicas), Some(reason)) = (self.describe_drained_replicas(), &mut body.no_plan_reason) {
            *reason = format!("{replicas} can be removed without moving slots; {reason}");
        }
        let shards = request.input.shards;
        let eta = planner::EtaInput { body: &body, limits: request.limits, driver: DRIVER, shards, facts: None };
        body.summary.eta_seconds = planner::eta_seconds(&eta);
        Ok(body)
    }

    /// Runs the review checks, except those that need facts from live servers.
    fn run_checks(&self, request: &AssemblyInput<'_>, body: &PlanBody) -> Vec<Check> {
        let nodes: BTreeMap<_, _> = self.source.nodes.iter().map(|node| (&node.id, node)).collect();
        let mut checks = planner::checks(&ReviewInput {
            input: request.input,
            goal: recorded_goal(request),
            limits: request.limits,
            body,
            nodes: &nodes,
            notes: &self.source.notes,
            driver: DRIVER,
            facts: None,
            // `ClusterFile::read` rejects files with migrating or importing slots.
            moving: 0,
            // The rest describes reverts and cache clusters, which do not occur offline.
            reverts: false,
            plain_keys: false,
            probe: ProbeKind::Off,
            returning: &[],
        });
        // A user who names the slots to move has not asked for balance.
        if request.move_slots.is_some() {
            checks.retain(|check| check.name != FindingCode::OffBalance);
        }
        checks
    }

    /// Builds the `Plan`. Nobody stores or approves it, so its ID, review rules and expiry time are placeholders.
    fn wrap_for_printing(
        &self,
        intent: Intent,
        body: PlanBody,
        checks: Vec<Check>,
        limits: &Limits,
    ) -> Result<Plan, CliError> {
        let fingerprint = Fingerprint::of(&self.source.table, &self.source.shards, &body.moved_slots());
        let now = now();
        Ok(Plan {
            id: PlanId::new("p-offline")?,
            supersedes: None,
            reverts: None,
            intent,
            base: Base { cluster_id: self.source.cluster_id.clone(), version: self.source.version, fingerprint },
            driver: DRIVER,
            nodes: list_plan_nodes(&self.source),
            body,
            checks,
            limits: limits.clone(),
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

/// A plan always records a goal, even if the user has given none.
fn recorded_goal(request: &AssemblyInput<'_>) -> Goal {
    request.goal.unwrap_or(Goal::EXACT_BALANCE)
}

fn list_draining_shards(source: &ClusterFile) -> Vec<ShardId> {
    let draining = source.shards.iter().filter(|shard| shard.state == ShardState::Draining);
    draining.map(|shard| shard.id.clone()).collect()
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
