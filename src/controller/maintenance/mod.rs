//! Begins and ends a *maintenance*: a reservation of nodes, during which an operator may stop them.
//!
//! To replace a disk, an operator runs `slotkeeper maintenance begin --host 10.0.4.13`, which calls
//! [`begin_maintenance`]. Once that succeeds, they stop the servers, do the work, and start them again. They then run
//! `slotkeeper maintenance end --host 10.0.4.13`, which calls [`end_maintenance`]. Nothing here stops a server. The
//! *target* is the node, host or zone that they name. A maintenance has three states:
//!
//! 1. `Requested`: the nodes are reserved. If some are primaries, a plan of *switchovers* promotes replicas in their
//!    place. That plan is reviewed like any other.
//! 2. `Granted`: the nodes may be stopped. The maintenance can end once they are back and synchronized. A Redis server
//!    that has lost its node ID in the meantime first *rejoins* as a replica.
//! 3. `Restoring`: the nodes are back in service. If the caller asks for it, a plan makes the former primaries
//!    primaries again. Memcached servers are filled with their shard's values in this state.
//!
//! Each request takes the steps that are possible now, and succeeds only if its goal is reached. Otherwise the caller
//! repeats it, at any member. No task runs between requests, so a leader change loses nothing.
//!
//! A *roll* restarts every node, each in its own maintenance, under one approval. A *run ID* is the `run_id` in `INFO`,
//! so a new one shows a restart. The *hold* is a lock on the Redis cluster that keeps other slotkeeper installations
//! from changing it. A background task keeps it while a maintenance or a rollout exists, so the `_hold` guards here
//! only need to last until the request has committed its step.
//!
//! A plan is `Proposed` until it has its approvals, and then `Approved`. Its *rollout* executes it, so `record.rollout`
//! is `Some` once the plan has started. Only one rollout acts on a cluster at a time. If another rollout has yet to
//! change a shard of the nodes, it *yields* to the maintenance: it stops at its next safe point, and continues
//! afterwards.
//!
//! Two kinds of cluster have a maintenance. The nodes of a Redis cluster are queried for each request. For a *cache*
//! (`caches_values`), which here is a fleet of memcached servers, the submodule `cache` decides from the recorded
//! results of the leader's health probes.

mod cache;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{
    Address, Check, CheckLevel, ClusterName, Finding, FindingCode, Maintenance, MaintenanceKey, MaintenanceState,
    MaintenanceTarget, NodeFacts, NodeId, Permission, Plan, PlanId, PlanState, Rejection, Rollout, RolloutState,
};
use slotkeeper_driver::nodes::Depth;
use slotkeeper_planner::{Refusal, Roles};
use tokio::time::{Instant, timeout_at};

use super::nodes::hold::{prolong_hold, take_hold};
use super::planning::draft::draft;
use super::planning::inputs::Observations;
use super::planning::task::{Strategy, Task};
use super::request::proposal::is_concurrent_change;
use super::{Caller, Change, Cluster, ControlError, Controller, Op, PlanRecord, Switchover};
use crate::state::MaintenanceStep;

/// How long a request waits for its switchovers before it answers that they are pending.
const ROLLOUT_WAIT: Duration = Duration::from_secs(5);
/// A request takes at most this many steps, including those that it repeats because the cluster has changed.
const STEPS_MAX: usize = 8;

/// The permission to stop the nodes of a maintenance.
#[derive(Clone, Debug)]
pub struct StopPermit {
    /// The cluster, which has the maintenance.
    pub cluster: Arc<Cluster>,
    /// The maintenance.
    pub maintenance: Maintenance,
    /// The run IDs of its servers, with an empty string for a server that did not reply. A caller can pass them back in
    /// `EndOptions::run_ids`, to make the end wait until each server has restarted.
    pub run_ids: Vec<String>,
}

/// How a maintenance ends.
#[derive(Clone, Debug, Default)]
pub struct EndOptions {
    /// Whether to make the former primaries primaries again.
    pub restore: bool,
    /// Whether to skip the check of the nodes.
    pub force: bool,
    /// The run IDs of the servers that must restart first.
    pub run_ids: Vec<String>,
    /// The roll that the maintenance belongs to.
    pub roll: Option<String>,
}

/// One request to begin or end a maintenance.
struct MaintenanceCall<'a> {
    controller: &'a Controller,
    caller: Caller,
    name: &'a ClusterName,
    /// Identifies the maintenance by its target and by the principal that began it.
    key: MaintenanceKey,
    roll: Option<&'a str>,
}

/// Moves the primaries away from the nodes of `target`, and grants the maintenance once they may be stopped. A
/// repeated request checks the nodes again. After `duration_ms`, the maintenance is overdue. Requests with the same
/// `roll` share one approval.
///
/// # Errors
/// Returns [`Rejection::MaintenancePending`] while the switchovers await approval or run, and while another rollout
/// stops. Returns [`Rejection::MaintenanceRefused`] if stopping the nodes is not safe.
pub async fn begin_maintenance(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    target: &MaintenanceTarget,
    duration_ms: Option<u64>,
    roll: Option<&str>,
) -> Result<StopPermit, ControlError> {
    let request = MaintenanceCall::new(controller, caller, cluster, target, roll);
    for _ in 0..STEPS_MAX {
        match request.step_to_begin(duration_ms).await {
            // Each step reads the cluster afresh, so a step that another request has made outdated is simply repeated.
            Ok(Some(grant)) => return Ok(grant),
            Ok(None) => {}
            Err(error) if is_concurrent_change(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Err(keeps_changing())
}

/// Ends the caller's maintenance of `target` once its nodes are synchronized. An operator who has none ends that of
/// another principal. Returns whether there was one.
///
/// # Errors
/// Returns [`Rejection::MaintenancePending`] while a node is not synchronized, and while switchovers await approval
/// or run.
pub async fn end_maintenance(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    target: &MaintenanceTarget,
    options: &EndOptions,
) -> Result<bool, ControlError> {
    let mut request = MaintenanceCall::new(controller, caller, cluster, target, options.roll.as_deref());
    let current = request.read_cluster().await?;
    // A roll begins its next maintenance right after this one, and no other slotkeeper should get in between.
    let _hold = prolong_hold(controller, &current);

    // Two callers (*principals*) can each have a maintenance of the same target, so `on_target` may be another's.
    // `is_removed` covers a caller that repeats its request with the ID of a node that a rejoin has replaced.
    let on_target = current.maintenance.iter().find(|maintenance| maintenance.key.target == *target);
    let is_removed = matches!(target, MaintenanceTarget::Node(id) if current.removed.contains(id));
    if on_target.is_none() && !is_removed {
        // This fails if the target has no nodes. A mistyped target must not look like a maintenance that has ended.
        current.select_maintenance_nodes(&request.key)?;
    }
    // If the caller has no maintenance of its own, an operator takes over the other one.
    if current.maintenance_of(&request.key).is_none() {
        match on_target {
            Some(other) if caller.actor.role.may(Permission::Operate) => request.key = other.key.clone(),
            _ => return Ok(false),
        }
    }

    for _ in 0..STEPS_MAX {
        let cluster = request.read_cluster().await?;
        let Some(maintenance) = cluster.maintenance_of(&request.key) else { return Ok(true) };
        match request.step_to_end(&cluster, maintenance, options).await {
            Ok(()) => {}
            Err(error) if is_concurrent_change(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Err(keeps_changing())
}

impl<'a> MaintenanceCall<'a> {
    /// Drops the idempotency key: a request commits several commands, and is safe to repeat without one.
    fn new(
        controller: &'a Controller,
        caller: &Caller,
        name: &'a ClusterName,
        target: &MaintenanceTarget,
        roll: Option<&'a str>,
    ) -> Self {
        let key = MaintenanceKey { target: target.clone(), by: caller.actor.principal.id() };
        Self { controller, caller: Caller { idempotency: None, ..caller.clone() }, name, key, roll }
    }

    /// Returns the latest committed state of the cluster. Fails if the caller's token or `If-Match` is no longer valid.
    async fn read_cluster(&self) -> Result<Arc<Cluster>, ControlError> {
        self.controller.tokens().linearize_for(&self.caller.actor).await?;
        let cluster = self.controller.cluster(self.name)?;
        self.caller.precondition.iter().try_for_each(|precondition| precondition.check(&cluster))?;
        Ok(cluster)
    }

    async fn submit(&self, step: MaintenanceStep) -> Result<(), ControlError> {
        let op = Op::Maintain { cluster: self.name.clone(), key: self.key.clone(), step };
        self.controller.submit(&self.caller, op).await.map(drop)
    }

    /// Takes the next step towards the grant. Returns the grant, or `None` if another step must follow.
    async fn step_to_begin(&self, duration_ms: Option<u64>) -> Result<Option<StopPermit>, ControlError> {
        let cluster = self.read_cluster().await?;
        let is_cache = cluster.driver.capabilities().caches_values;
        if !is_cache {
            // Fails unless the driver can query the nodes, which only that of Redis Cluster can.
            self.controller.nodes().require_inspector(&cluster)?;
        }
        let nodes = cluster.select_maintenance_nodes(&self.key)?;

        // Continue with the plan of an earlier step. There is one exception: the caller has asked to end this
        // maintenance, and now begins it again. The plan of that end would return the primaries to the nodes, so it is
        // dropped if it has not started. If it has, it must finish before the primaries can move away again.
        let is_restoring = cluster.maintenance_of(&self.key).is_some_and(is_restoring);
        if let Some(record) = self.find_usable_plan(&cluster)
            && (!is_restoring || record.rollout.is_some())
        {
            self.advance_plan(&cluster, record).await?;
            return Ok(None);
        }

        // Take the hold before the nodes are read, so that no other slotkeeper changes them after the check.
        let hold = take_hold(self.controller, &cluster, None).await;
        let _hold = hold.map_err(|holder| refuse(Refusal { shard: None, reason: holder.to_string() }))?;
        // `evacuate` refuses if the nodes cannot be stopped safely. Otherwise, it returns the switchovers that take the
        // primaries off them, and promotes no node that is reserved.
        let (switchover, observations) = if is_cache {
            (Switchover::Shards(cache::evacuate(&cluster, &nodes)?), None)
        } else {
            // `Depth::Keys` also counts the keys that a node has in slots that it does not own.
            let observations = self.controller.nodes().observe_nodes(&cluster, Depth::Keys).await?;
            let reserved = &cluster.reserved_nodes() | &nodes;
            let roles = Roles { topology: &cluster.topology(), facts: Some(&observations.facts), reserved: &reserved };
            (Switchover::of(&roles.evacuate(&nodes).map_err(refuse)?), Some(observations))
        };
        // Plan on the cluster as it will be once a running rollout has yielded. If none of the nodes is a primary,
        // there is no plan, and `Begin` grants the maintenance. Otherwise `Begin` stores the plan, the next step runs
        // it, and the step after that comes here again and finds no primary.
        let plan = self.plan(&cluster.at_interruption(), switch_over(switchover), "begin", observations.as_ref())?;
        let is_granted = plan.is_none();
        self.submit(MaintenanceStep::Begin { base: cluster.version(), duration_ms, plan }).await?;
        if !is_granted {
            return Ok(None);
        }

        let cluster = self.read_cluster().await?;
        if cluster.must_yield() {
            // A rollout has yet to yield to this maintenance. The nodes were checked while it moved slots, so the next
            // step checks them again.
            self.wait_for_rollout(Cluster::must_yield).await?;
            return Ok(None);
        }
        let run_ids = list_run_ids(&cluster, &nodes, observations.as_ref());
        // A concurrent request may have ended the maintenance since the commit. The next step then begins it again.
        let maintenance = cluster.maintenance_of(&self.key).cloned();
        let granted = maintenance.filter(|maintenance| maintenance.state == MaintenanceState::Granted);
        Ok(granted.map(|maintenance| StopPermit { cluster, maintenance, run_ids }))
    }

    /// Takes the next step towards the end of `maintenance`.
    async fn step_to_end(
        &self,
        cluster: &Cluster,
        maintenance: &Maintenance,
        options: &EndOptions,
    ) -> Result<(), ControlError> {
        if options.force {
            return self.submit(MaintenanceStep::End { plan: None, forced: true }).await;
        }

        // The maintenance can have one of three plans from an earlier step: the switchovers of its begin, a rejoin, or
        // the switchovers that restore the former primaries. A plan that has started must finish, and a rejoin is
        // always needed. Switchovers that have not started are followed only if they are the restore that this request
        // asks for.
        if let Some(record) = self.find_usable_plan(cluster) {
            let is_wanted_restore = options.restore && is_restoring(maintenance);
            let has_started = record.rollout.is_some();
            let is_rejoin = !record.plan.intent.switchover;
            if is_wanted_restore || has_started || is_rejoin {
                return self.advance_plan(cluster, record).await;
            }
        }

        // `released` is the cluster without this maintenance. Nodes that another one reserves need not be back yet.
        let mut released = cluster.at_interruption();
        released.maintenance.retain(|other| other.key != self.key);
        let still_reserved = released.reserved_nodes();
        let nodes = &maintenance.nodes - &still_reserved;

        // Check that the nodes are back. Those of a maintenance that was never granted have not been stopped.
        let is_granted = maintenance.state == MaintenanceState::Granted;
        let observations = if cluster.driver.capabilities().caches_values {
            if is_granted {
                // A restarted memcached server is empty. `Refill` lets clients write to it again, and the leader copies
                // its shard's values to it. The state is then `Restoring`, and the branch below waits for that copy.
                cache::check_returned(cluster, &nodes, &options.run_ids)?;
                return self.submit(MaintenanceStep::Refill).await;
            }
            if is_restoring(maintenance) {
                cache::check_filled(cluster, &nodes)?;
            }
            None
        } else {
            let observations = self.controller.nodes().observe_nodes(cluster, Depth::Full).await?;
            if is_granted {
                // A server with a new node ID could never pass the check below, so it rejoins first.
                if let Some(step) = Box::pin(self.plan_rejoin(cluster, &nodes, &observations)).await? {
                    return self.submit(step).await;
                }
                let age_s = self.controller.now().since_ms(maintenance.began_at).div_ceil(1000);
                check_returned(cluster, &nodes, &observations, &options.run_ids, age_s)?;
            }
            Some(observations)
        };

        // Give the former primaries their roles back, if the caller asks for that. A shard without slots cannot hold an
        // election, so it is skipped. Without switchovers there is no plan, and the commit ends the maintenance at
        // once.
        let mut switchovers = Vec::new();
        if options.restore {
            for node in maintenance.former_primaries.difference(&still_reserved) {
                let Some(shard) = cluster.shard_of(node) else { continue };
                if cluster.table.count_of(&shard.value.id) > 0 {
                    switchovers.push((shard.value.id.clone(), Some(node.clone())));
                }
            }
        }
        let plan = self.plan(&released, switch_over(Switchover::Shards(switchovers)), "end", observations.as_ref())?;
        self.submit(MaintenanceStep::End { plan, forced: false }).await
    }

    /// Returns the step that takes back those of `nodes` that have lost their IDs, or `None` if there is none to take
    /// now.
    ///
    /// A Redis server that restarts without its `nodes.conf` has a new node ID, and knows no peers. The plan joins it
    /// as a new replica at the old address, and then removes the old node. It is an ordinary join, which refuses a
    /// server that has keys of its own.
    async fn plan_rejoin(
        &self,
        cluster: &Cluster,
        nodes: &BTreeSet<NodeId>,
        observations: &Observations,
    ) -> Result<Option<MaintenanceStep>, ControlError> {
        // `remove` has the old nodes, and `changes` add the new ones in their places.
        let (remove, changes) = if is_ready_to_rejoin(nodes, observations) {
            self.controller.nodes().find_reset_replicas(cluster, nodes).await?
        } else {
            // An earlier rejoin may have been aborted between its join and its removal. The server then has the ID that
            // is on record, but the old node is still there, under a placeholder for its address. `find_replaced_at`
            // finds that node, which must still be removed.
            let joined = nodes.iter().filter(|id| cluster.has_joined(id));
            let replaced = joined.filter_map(|id| cluster.find_replaced_at(&Address::from(&cluster.nodes[id].value)));
            (replaced.filter(|id| nodes.contains(id)).cloned().collect(), Vec::new())
        };
        if remove.is_empty() {
            return Ok(None);
        }
        let after = cluster.with_changes(&changes)?;
        let mut task = Task::new(Strategy::ReplaceReplicas, changes.clone());
        task.difference.node_actions.removals = remove;
        let Some(observations) = self.controller.nodes().observe_for_plan(&self.caller, cluster, &task).await else {
            return Ok(None);
        };
        let plan = self.plan(&after, task, "end", Some(&observations))?;
        Ok(plan.map(|plan| MaintenanceStep::Rejoin { changes, plan }))
    }

    /// Returns the maintenance's plan if it is running or can still start. A plan cannot start once it has expired, or
    /// is *stale* because the cluster has changed since it was made. The caller then makes a new one.
    fn find_usable_plan<'c>(&self, cluster: &'c Cluster) -> Option<&'c Arc<PlanRecord>> {
        let record = cluster.maintenance_plan(&self.key)?;
        let is_fresh = || self.controller.now() < record.plan.expires_at && cluster.stale_reasons(record).is_empty();
        (record.rollout.is_some() || is_fresh()).then_some(record)
    }

    /// Returns the plan for `task`, or `None` if there is nothing to do. Fails if the plan fails one of its checks.
    ///
    /// `cluster` must already have the changes of `task`, such as the new nodes of a rejoin. `verb` is `begin` or
    /// `end`, for the reason that reviewers see.
    fn plan(
        &self,
        cluster: &Cluster,
        mut task: Task,
        verb: &str,
        observations: Option<&Observations>,
    ) -> Result<Option<Arc<Plan>>, ControlError> {
        let Self { controller, caller, key, .. } = self;
        let nodes = controller.cluster(self.name)?.select_maintenance_nodes(key)?;
        // The reason names a single node by its address. After a rejoin, the new node has that address.
        let new_node = task.difference.changes.iter().flat_map(Change::new_nodes).next();
        let first_node = new_node.or_else(|| nodes.iter().find_map(|id| Some(&cluster.nodes.get(id)?.value)));
        let subject = match (&key.target, first_node) {
            (MaintenanceTarget::Node(_), Some(node)) => format!("node {node}"),
            (target, _) => target.to_string(),
        };
        let reason = caller.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        task.reason = format!("{verb} maintenance of {subject}{reason}");

        let random = &|| controller.random().bits();
        let Some(mut plan) = draft(cluster, &task, caller, controller.now(), random, observations)?.plan else {
            return Ok(None);
        };
        if let Some(check) = plan.checks.iter().find(|check| check.level == CheckLevel::Fail) {
            let reason = format!("the plan fails the check {}: {}", check.name, check.text);
            return Err(refuse(Refusal { shard: None, reason }));
        }
        if let Some(roll) = self.roll {
            // This check warns that the former primary runs an older version, and could not load a full copy from the
            // promoted replica. A roll upgrades the former primary next, so the warning does not apply.
            plan.checks.retain(|check| check.name != FindingCode::DataFormat);
            // The approval of this plan also covers the later switchovers of the roll, and the reviewers must see that.
            if plan.approvals_required > 0 {
                plan.intent.roll = Some(roll.to_owned());
                plan.checks.push(describe_roll(&plan));
            }
        }
        Ok(Some(Arc::new(plan)))
    }

    /// Rolls back a blocked rejoin if its server has lost its node ID once more, so that a new plan can replace it.
    /// Fails with [`Rejection::MaintenancePending`] until the rollback has ended.
    async fn undo_obsolete_rejoin(&self, cluster: &Cluster, record: &PlanRecord) -> Result<(), ControlError> {
        let Some(rollout) = &record.rollout else { return Ok(()) };
        // `Blocked` means that the rollout cannot go on by itself. `RollingBack` may be the work of an earlier call. A
        // rollout that was `restored` from a backup is left to an operator.
        let is_blocked_or_undone = matches!(rollout.state, RolloutState::Blocked | RolloutState::RollingBack);
        if rollout.restored || !is_blocked_or_undone {
            return Ok(());
        }
        // Only a rejoin adds nodes, so this function does nothing for a plan of switchovers.
        let joining: Vec<_> = record.derivation.changes.iter().flat_map(Change::new_nodes).collect();
        for node in joining {
            if self.controller.nodes().find_other_id(cluster, node).await.is_none() {
                continue;
            }
            let mut reason = format!("{node} has lost its ID again, so the plan {} is rolling back", record.plan.id);
            if rollout.state == RolloutState::Blocked {
                self.submit(MaintenanceStep::UndoRejoin).await?;
            } else if let Some(cause) = rollout.effective_cause() {
                reason = format!("{reason}: {}", cause.message);
            }
            // Do not name the plan: a caller that watched it would take the rollback for an operator's decision to
            // stop.
            return Err(Rejection::MaintenancePending { plan: None, reason }.into());
        }
        Ok(())
    }

    /// Waits while a rollout runs and `is_in_the_way` returns `true`. Fails with [`Rejection::MaintenancePending`]
    /// after [`ROLLOUT_WAIT`]. `applied` signals each change of the replicated state.
    async fn wait_for_rollout(&self, is_in_the_way: fn(&Cluster) -> bool) -> Result<(), ControlError> {
        let deadline = Instant::now() + ROLLOUT_WAIT;
        let mut applied = self.controller.applied();
        loop {
            let cluster = self.controller.cluster(self.name)?;
            let Some(running) = cluster.active_plan() else { return Ok(()) };
            if !is_in_the_way(&cluster) {
                return Ok(());
            }
            if !matches!(timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
                let mut reason = format!("the rollout of the plan {} has not stopped yet", running.plan.id);
                if let Some(cause) = running.rollout.as_ref().and_then(Rollout::effective_cause) {
                    reason = format!("{reason}: {}", cause.message);
                }
                return Err(Rejection::MaintenancePending { plan: None, reason }.into());
            }
        }
    }

    /// Starts the maintenance's plan if it is approved, and returns once it has succeeded.
    async fn advance_plan(&self, cluster: &Cluster, record: &PlanRecord) -> Result<(), ControlError> {
        let id = &record.plan.id;
        match record.state {
            PlanState::Proposed => return Err(pending_on(id, format!("the plan {id} awaits approval"))),
            // Another rollout must stop first. The next step starts the plan, unless the last moves have made it stale.
            PlanState::Approved if cluster.active.is_some() => {
                return self.wait_for_rollout(|cluster| cluster.active.is_some()).await;
            }
            // A cache needs no checks here, because the executor probes a server before it promotes it.
            PlanState::Approved if cluster.driver.capabilities().caches_values => {
                self.submit(MaintenanceStep::Start).await?;
            }
            PlanState::Approved => {
                // The servers can have changed during the review, so repeat the plan's checks. That also takes the
                // hold, which must last until the start is committed.
                let preflight = self.controller.nodes().repeat_preflight(cluster, record).await;
                let _hold = preflight.map_err(|failure| failure.error)?;
                self.submit(MaintenanceStep::Start).await?;
            }
            // The plan has already started.
            _ => Box::pin(self.undo_obsolete_rejoin(cluster, record)).await?,
        }
        self.wait_for_success(id).await
    }

    /// Waits until the rollout of plan `id` has succeeded. Fails if it ends otherwise, or outlasts [`ROLLOUT_WAIT`].
    async fn wait_for_success(&self, id: &PlanId) -> Result<(), ControlError> {
        let deadline = Instant::now() + ROLLOUT_WAIT;
        let mut applied = self.controller.applied();
        loop {
            let cluster = self.controller.cluster(self.name)?;
            let rollout = cluster.plans.get(id).and_then(|record| record.rollout.as_ref());
            let state = rollout.map_or(RolloutState::Running, |rollout| rollout.state);
            let status = format!("the rollout of the plan {id} is {}", state.as_str().replace('_', " "));
            if state.is_final() {
                return if state == RolloutState::Succeeded { Ok(()) } else { Err(Rejection::conflict(status).into()) };
            }
            if !matches!(timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
                let reason = match rollout.and_then(Rollout::effective_cause) {
                    Some(cause) => format!("{status}: {}", cause.message),
                    None => status,
                };
                return Err(pending_on(id, reason));
            }
        }
    }
}

/// Returns the run ID of each of `nodes`, or an empty string if it is unknown. A cache has no `observations`, because
/// the leader's probes record its run IDs.
fn list_run_ids(cluster: &Cluster, nodes: &BTreeSet<NodeId>, observations: Option<&Observations>) -> Vec<String> {
    let mut run_ids = Vec::new();
    for node in nodes {
        let run_id = match observations {
            Some(observations) => observations.facts.nodes.get(node).and_then(|facts| facts.run_id.as_deref()),
            None => cluster.run_id(node),
        };
        run_ids.push(run_id.unwrap_or_default().to_owned());
    }
    run_ids
}

/// Returns whether all of `nodes` reply, and at least one reports another node ID than its recorded one.
///
/// The servers of a host come back one after another. A rejoin of the first one could not finish, because every running
/// node must forget the old node, and the others are still down. So one plan takes them all back.
fn is_ready_to_rejoin(nodes: &BTreeSet<NodeId>, observations: &Observations) -> bool {
    let mut has_new_id = false;
    for recorded in nodes {
        let Some(reported) = observations.facts.nodes.get(recorded).and_then(|facts| facts.id.as_ref()) else {
            return false;
        };
        has_new_id |= reported != recorded;
    }
    has_new_id
}

/// Tells the reviewers what else their approval of `plan` allows.
fn describe_roll(plan: &Plan) -> Check {
    let nodes = plan.nodes.values().flatten().count() - plan.body.removed_nodes().count();
    Finding::CoversRoll { author: Box::new(plan.author.clone()), nodes }.into()
}

fn switch_over(switchover: Switchover) -> Task {
    Task::new(Strategy::Switchover(switchover), Vec::new())
}

fn is_restoring(maintenance: &Maintenance) -> bool {
    maintenance.state == MaintenanceState::Restoring
}

/// Checks that the Redis servers of `nodes` are synchronized, and have restarted since they had `run_ids`. `age_s` is
/// the age of the maintenance.
fn check_returned(
    cluster: &Cluster,
    nodes: &BTreeSet<NodeId>,
    observations: &Observations,
    run_ids: &[String],
    age_s: u64,
) -> Result<(), Rejection> {
    let facts = &observations.facts;
    let roles = Roles { topology: &cluster.topology(), facts: Some(facts), reserved: &BTreeSet::new() };
    for node in nodes.iter().map(|id| &cluster.nodes[id].value) {
        if let Some(reason) = roles.find_unready(node) {
            return Err(Rejection::MaintenancePending { plan: None, reason });
        }
        if facts.nodes.get(&node.id).is_some_and(|facts| is_old_process(facts, run_ids, age_s)) {
            return Err(Rejection::MaintenancePending { plan: None, reason: format!("{node} has not restarted") });
        }
    }
    Ok(())
}

/// Returns whether a server may still be one of the processes that had `run_ids` when the maintenance was granted.
fn is_old_process(facts: &NodeFacts, run_ids: &[String], age_s: u64) -> bool {
    if facts.run_id.as_ref().is_some_and(|run_id| run_ids.contains(run_id)) {
        return true;
    }
    // A server that did not reply at the grant has an empty entry in `run_ids`, and the entries do not say which server
    // that was. Every server must then show its restart by an uptime within the age of the maintenance.
    let has_unread = run_ids.iter().any(String::is_empty);
    has_unread && facts.uptime_s.is_none_or(|uptime_s| uptime_s > age_s)
}

fn pending_on(plan: &PlanId, reason: String) -> ControlError {
    Rejection::MaintenancePending { plan: Some(plan.to_string()), reason }.into()
}

fn refuse(Refusal { shard, reason }: Refusal) -> ControlError {
    Rejection::MaintenanceRefused { shard: shard.map(|shard| shard.to_string()), reason }.into()
}

fn keeps_changing() -> ControlError {
    Rejection::MaintenancePending { plan: None, reason: "other requests keep changing the cluster".to_owned() }.into()
}
