//! Reads the servers for a plan: before it is proposed, and again before it starts.

use slotkeeper_core::domain::{CauseCode, FindingCode, Goal, LoadMetric, NodeId, Rejection, Sample, Slot};
use slotkeeper_driver::NodeAdmin;
use slotkeeper_planner::{self as planner, Facts};

use super::collect::{RunningRollout, SurveyScope, collect_observations};
use crate::controller::nodes::hold::{Lingering, take_hold};
use crate::controller::nodes::replica_reads::find_replica_reads;
use crate::controller::nodes::{migration, slot_stats};
use crate::controller::planning::draft;
use crate::controller::planning::inputs::{Observations, lost_shards};
use crate::controller::planning::recovery::has_lost_primary;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::rollouts::StartFailure;
use crate::controller::{Caller, Cluster, ControlError, NodeQueries, PlanRecord};

impl NodeQueries<'_> {
    /// Collects the node data for a new plan. Returns `None` if the driver does not query nodes.
    ///
    /// What to read depends on the plan: only the slots that it moves are sampled. But the final plan depends on what
    /// is read. This function therefore makes a trial plan first. It returns no planning error: the caller plans again
    /// with the collected data, and reports the error then.
    pub(in crate::controller) async fn observe_for_plan(
        self,
        caller: &Caller,
        current: &Cluster,
        task: &Task,
    ) -> Option<Observations> {
        let inspector = self.inspector(current.driver)?;
        // Plans are made for the cluster that they will find at their start. But the servers are compared with
        // `requested`, which has the slots where they are now.
        let at_start = current.at_plan_start(task.follows_rollout).with_changes(&task.difference.changes).ok()?;
        let requested = current.with_changes(&task.difference.changes).ok()?;
        let random = || self.controller.random().bits();
        let try_plan = |observations: Option<&Observations>| {
            draft::draft(&at_start, task, caller, self.controller.now(), &random, observations).ok()?.plan
        };

        // Survey the nodes, and sample the slots that the trial plan moves.
        let first_trial = try_plan(None);
        // Any plan that gives up a primary also repairs the slots which that primary was sending or receiving.
        let repairs = task.strategy.repairs() || has_lost_primary(&requested);
        let scope = SurveyScope::of(first_trial.as_ref().map(|plan| &plan.body), repairs);
        // The slots that a rollout is moving normally do not count as drift. But if its move is stuck, for example
        // because the target has died, the rollout leaves the open slots to a repair. The repair must then see them, so
        // the nodes are observed as if there were no rollout.
        let repairs_stuck_move = repairs && is_stuck(current, &requested);
        let rollout = if repairs_stuck_move { None } else { RunningRollout::of(self.controller, current) };
        let (mut observations, survey) = collect_observations(&inspector, &requested, scope, rollout).await;
        if matches!(task.strategy, Strategy::Rebalance(Goal::BalanceLoad { metric: LoadMetric::Bytes, .. })) {
            add_unexplained_memory(inspector.nodes(), &requested, &mut observations.facts.sample).await;
        }
        add_returning(&requested, &task.difference.node_actions.returning, &mut observations.facts);

        // Only the observations show which repairs the plan has, so a repair needs a second trial.
        let trial = if repairs { try_plan(Some(&observations)) } else { first_trial };
        if let Some(plan) = &trial {
            let facts = &mut observations.facts;
            migration::probe_plan(inspector.nodes(), &requested, &plan.body, &survey, facts).await;
            facts.replica_reads = find_replica_reads(inspector.nodes(), &requested, &plan.body, facts).await;
            facts.timing = migration::measure_timing(inspector.nodes(), &requested, &plan.body, facts).await;
        }
        Some(observations)
    }

    /// Takes the hold, and then checks an approved plan against the live nodes.
    ///
    /// The caller must keep the returned value until it has committed the start of the plan. The hold lasts for another
    /// second after the value is dropped, in which the background task `keep_holds` takes it over for the rollout.
    pub(in crate::controller) async fn repeat_preflight(
        self,
        cluster: &Cluster,
        record: &PlanRecord,
    ) -> Result<Lingering, StartFailure> {
        let inspector = self.require_inspector(cluster)?;
        // The checks need the cluster as the start will make it, with the nodes that the plan adds and drains.
        let cluster = &cluster.with_plan(record).map_err(ControlError::from)?;
        // `may_pass` tells the caller that a later start can succeed. These checks passed when the plan was proposed,
        // so the failure may be temporary, such as a server that stalls.
        let refuse = |failed| {
            let error = Rejection::ChecksFailed { plan: record.plan.id.to_string(), failed }.into();
            StartFailure { error, may_pass: true }
        };
        let hold = take_hold(self.controller, cluster, Some(&record.plan.id)).await;
        let hold = hold.map_err(|holder| refuse(vec![format!("{}: {holder}", FindingCode::OtherMigration)]))?;
        let body = &record.plan.body;
        let scope = SurveyScope::of(Some(body), body.has_repairs());
        let (mut observations, survey) = collect_observations(&inspector, cluster, scope, None).await;
        add_returning(cluster, record.plan.list_returning_servers(), &mut observations.facts);
        migration::probe_plan(inspector.nodes(), cluster, body, &survey, &mut observations.facts).await;
        let shards: Vec<_> = cluster.shards.values().map(|shard| shard.value.clone()).collect();
        // The start is refused if a check fails, or has found a risk that the approvers have not acknowledged.
        let mut failed = planner::obstacles(body, &shards, &observations.facts);
        failed.extend(planner::unacknowledged(body, &shards, &observations.facts, &record.plan.checks, &record.acks));
        // A rehearsal sends a real key from each source to its targets, so it runs only if nothing else is wrong.
        if failed.is_empty() {
            failed = migration::rehearse(inspector.nodes(), cluster, body, &observations.facts).await;
        }
        if failed.is_empty() {
            return Ok(hold);
        }
        Err(refuse(failed))
    }
}

/// Returns whether the active rollout of `current` cannot finish its moves by itself. `requested` is that cluster with
/// the changes of the new plan.
///
/// That is so if the leader has recorded a *cause* for which the rollout waits, such as a node that is down.
/// `BackingOff` does not count, because it ends when the load on the servers falls. It is also so if the new plan gives
/// up a shard that a running move needs.
fn is_stuck(current: &Cluster, requested: &Cluster) -> bool {
    let cause = current.active_plan().and_then(|record| record.rollout.as_ref()?.cause.as_ref());
    if cause.is_some_and(|cause| cause.code != CauseCode::BackingOff) {
        return true;
    }
    let lost = lost_shards(requested);
    current.moving.iter().any(|moving| lost.contains(&moving.from) || lost.contains(&moving.to))
}

/// Adds the servers that report more memory than their sampled keys explain, of which a check warns. `sample` has
/// covered only the slots that move, but a rebalance by memory also depends on those that stay.
async fn add_unexplained_memory(nodes: &dyn NodeAdmin, cluster: &Cluster, sample: &mut Sample) {
    let all_slots = slot_stats::sample_all(nodes, cluster, false).await;
    for (address, mut memory) in all_slots.unexplained {
        // `shares` refers to the slots of the second sample, whose sizes are not kept. So keep only the server's total.
        memory.shares.clear();
        sample.unexplained.entry(address).or_insert(memory);
    }
}

/// Notes in `facts` that `servers` are *returning*, unless they have joined already.
///
/// A server that has lost its `nodes.conf` comes back with its keys and a new node ID, and a repair joins it as a new
/// node. It owns no slots then. If it runs as a primary, all of its keys are therefore stray, in whichever slot they
/// are.
fn add_returning<'a>(cluster: &Cluster, servers: impl IntoIterator<Item = &'a NodeId>, facts: &mut Facts) {
    for id in servers.into_iter().filter(|id| cluster.unjoined.contains_key(*id)) {
        facts.returning.insert(id.clone());
        if let Some(node) = facts.nodes.get_mut(id).filter(|node| !node.is_replica()) {
            node.stray_keys = node.keys.into();
            node.foreign_slots = Slot::all().collect();
        }
    }
}
