//! Compares a request with the present cluster, to find what its next plan has to do. The result is a [`Task`]: the
//! [`Difference`] between the cluster and the request, and the [`Strategy`] for planning it.
//!
//! A request says what should hold, such as "10.0.0.7:6379 is a replica of shard a", and never changes. Its first plan,
//! each refresh and each follow-up begin with `derive_task`, which may query the servers but commits nothing.

use std::sync::Arc;

use slotkeeper_core::domain::{Address, Goal, Rejection, ShardId, ShardRef, SlotMove};

use super::{Attempt, reuse, verification};
use crate::controller::planning::revert;
use crate::controller::planning::task::{Difference, Strategy, Task};
use crate::controller::{
    Change, Cluster, ControlError, Departure, Expectation, FollowUp, Patch, Place, Previous, Repair, RequestKind,
    Switchover,
};

impl Attempt<'_> {
    /// Finds what remains to be done for the request, and selects how to plan it.
    pub(super) async fn derive_task(self, cluster: &Cluster) -> Result<Task, ControlError> {
        // If a rollout has done its work but left faults, the next plan is a repair, whatever the request was.
        if let Some(expectation) = self.find_expectation_to_restore(cluster) {
            let (strategy, mut difference) = Box::pin(self.derive_repair(cluster, &Repair::default())).await?;
            difference.unmet_expectation = Some(expectation.clone());
            return Ok(self.create_task(cluster, strategy, difference)?);
        }
        let (mut strategy, mut difference) = match &self.submission.request.kind {
            RequestKind::Change(patch) => (Strategy::Resize, self.compare(cluster, patch).await?),
            RequestKind::Rebalance { patch, goal, statistics_sha256 } => {
                // The user has uploaded the load of each slot, but a stored request keeps only the hash of that.
                if statistics_sha256.is_some() && self.submission.statistics.is_none() {
                    let reason = "the request cannot be planned again, because its uploaded statistics are not \
                                  stored: send it again with statistics";
                    return Err(Rejection::conflict(reason).into());
                }
                (Strategy::Rebalance(*goal), self.compare(cluster, patch).await?)
            }
            RequestKind::MoveSlots { patch, ranges, to } => {
                let difference = self.compare(cluster, patch).await?;
                let to = self.find_target(cluster, &difference, to).await?;
                (Strategy::MoveSlots(SlotMove { ranges: ranges.clone(), to }), difference)
            }
            RequestKind::Repair(repair) => Box::pin(self.derive_repair(cluster, repair)).await?,
            // A switchover promotes replicas in place of their primaries.
            RequestKind::Switchover(switchover) => {
                (Strategy::Switchover(self.keep_chosen_primaries(cluster, switchover)), Difference::default())
            }
            RequestKind::Revert(id) => {
                // A revert undoes plan `id`. The shards that this plan has emptied must accept slots again.
                let changes = revert::list_undrains(cluster, id)?;
                (Strategy::Revert(id.clone()), Difference { changes, ..Difference::default() })
            }
        };
        if !difference.moved.is_empty() {
            return Box::pin(self.derive_reconnection(cluster, difference.moved)).await;
        }
        if self.keeps_operators_layout(cluster, &mut difference) {
            strategy = Strategy::Rebalance(Goal::Budget { max_moves: 0 });
        }
        let mut task = self.create_task(cluster, strategy, difference)?;
        // A balance by load needs statistics. If the user has uploaded none, read them from the servers.
        if let Strategy::Rebalance(Goal::BalanceLoad { metric, .. }) = task.strategy
            && task.statistics.is_none()
        {
            // `cluster` may be the state after the unfinished rollouts, but the keys are with their present owners.
            let present = self.controller.cluster(&cluster.name)?;
            task.statistics = self.controller.nodes().read_statistics(&present, metric).await?;
        }
        Ok(task)
    }

    /// Returns what the request was expected to achieve, if its next plan repairs what its rollout has left.
    ///
    /// Suppose that a rollout has added a replica, and the leader then finds that it follows the wrong primary.
    /// Planning the request again would change nothing, because the replica is on record. So the next plan is a repair,
    /// and the original expectation must hold after it.
    fn find_expectation_to_restore(self, cluster: &Cluster) -> Option<&Expectation> {
        let (Previous::Finished(id) | Previous::Refreshed(id)) = self.submission.previous.as_ref()? else {
            return None;
        };
        let previous = cluster.plans.get(id)?;
        let is_repair = if previous.awaits_verdict() {
            // The new plan is a follow-up. If the finished plan had announced one, the request is simply planned again.
            // Otherwise, it can only be needed because the leader has found a fault.
            previous.follow_up().is_none()
        } else {
            // The new plan is a refresh. It is such a repair if the plan that it replaces was. `derivation` is what was
            // stored about that plan's task.
            previous.derivation.is_follow_up_repair
        };
        if is_repair { previous.derivation.expectation.as_ref() } else { None }
    }

    /// Completes a task with the details of the submission, and finds the earlier plan that the new one replaces.
    pub(in crate::controller) fn create_task(
        self,
        cluster: &Cluster,
        strategy: Strategy,
        difference: Difference,
    ) -> Result<Task, Rejection> {
        let submission = self.submission;
        let mut limits = submission.request.limits.as_ref().map(|limits| limits.apply(&cluster.policy.limits));
        let mut previous = submission.previous.clone();
        match &submission.previous {
            // The named plan may have been refreshed or replaced since the author saw it.
            Some(Previous::Amended(id)) => {
                previous = reuse::find_amended(cluster, self.caller, id, &submission.request)?.map(Previous::Amended);
            }
            // The request's limits, such as its rate of moves, must stay within the cluster's policy, which may have
            // become stricter since the request arrived.
            Some(Previous::Refreshed(_) | Previous::Finished(_)) => {
                limits = limits.map(|limits| limits.within(&cluster.policy.limits));
            }
            None => {
                // A request that lists all servers of the cluster replaces the author's open plan for an earlier list.
                // An autoscaler that asks for 4, 5 and then 6 shards during a rollout would otherwise get all three
                // sizes, one after another.
                let replaced = reuse::find_replaced_list(cluster, self.caller, &submission.request);
                previous = replaced.map(|open| Previous::Amended(open.plan.id.clone()));
            }
        }
        if let Some(Previous::Finished(finished)) = &submission.previous {
            // Fail if the follow-up would bring back a node that was declared dead during the rollout.
            verification::check_nothing_returns(cluster, finished, &difference.changes)?;
        }
        let mut statistics = submission.statistics.clone();
        // Where data moves, a missing slot can be a large one whose server did not reply.
        if !cluster.driver.capabilities().moves_data {
            statistics = statistics.map(|listed| Arc::new(listed.with_idle_rest()));
        }
        Ok(Task {
            strategy,
            difference,
            limits,
            named_limits: submission.request.limits.clone().unwrap_or_default(),
            statistics,
            reason: submission.reason.clone(),
            roll: cluster.find_predecessor(previous.as_ref()).and_then(|old| old.plan.intent.roll.clone()),
            previous,
            follows_rollout: false,
            needs_plan: false,
        })
    }

    /// Compares the cluster with `patch`, the part of a request that lists servers to add, nodes to drain and new
    /// weights. Asks the listed servers for their node IDs first.
    async fn compare(self, cluster: &Cluster, patch: &Patch) -> Result<Difference, ControlError> {
        let mut patch = patch.clone();
        // A drain is about a server. If a repair has since given that server a new node, the drain applies to it too.
        if self.submission.previous.is_some() && !patch.lost {
            for index in 0..patch.drain.len() {
                let successor = cluster.find_successor(&patch.drain[index]).filter(|id| !patch.drain.contains(id));
                patch.drain.extend(successor.cloned());
            }
        }
        let mut difference = Box::pin(self.controller.nodes().compare(self.caller, cluster, &patch)).await?;
        difference.lists_cluster = patch.layout.is_some();
        remove_replaced_nodes(cluster, &mut difference);
        set_departure(cluster, &mut difference, patch.departure)?;
        Box::pin(self.fit_to_health(cluster, &mut difference)).await?;
        Ok(difference)
    }

    /// Returns the repair that records the new addresses of the listed nodes, and reconnects them. Nothing else can be
    /// done before that, so a follow-up does the rest of the request.
    async fn derive_reconnection(self, cluster: &Cluster, moved: Vec<Address>) -> Result<Task, ControlError> {
        let repair =
            Repair { servers: moved.into_iter().map(|address| (address, None)).collect(), ..Repair::default() };
        let (strategy, mut difference) = self.derive_repair(cluster, &repair).await?;
        difference.follow_up = Some(FollowUp::Remainder);
        // The servers may need no action, but only a plan has a follow-up.
        Ok(Task { needs_plan: true, ..self.create_task(cluster, strategy, difference)? })
    }

    /// Returns a `Recovery` if the repair must change the topology, for example to replace a restarted server, and a
    /// `Repair` if it only acts on the servers.
    async fn derive_repair(self, cluster: &Cluster, repair: &Repair) -> Result<(Strategy, Difference), ControlError> {
        // Stray keys lie on a node that does not own their slot. By default, a repair moves them to the owner.
        let discards_stray_keys = repair.discards_stray_keys;
        let recovery = self.controller.nodes().find_recovery(self.caller, cluster, repair).await?;
        let (strategy, mut difference) = match recovery {
            Some(difference) => (Strategy::Recovery { discards_stray_keys }, difference),
            None => (Strategy::Repair { discards_stray_keys }, Difference::default()),
        };
        self.controller.requests().verify_addresses(self.caller, &cluster.name, &mut difference.changes).await?;
        set_departure(cluster, &mut difference, repair.departure)?;
        // A repair can bring further faults to light, so the request is planned again if any remain.
        difference.follow_up = Some(FollowUp::Repair);
        Ok((strategy, difference))
    }

    /// Returns the shard `to` of a request to move specific slots. The same request may add that shard.
    async fn find_target(
        self,
        cluster: &Cluster,
        difference: &Difference,
        to: &ShardRef,
    ) -> Result<ShardId, Rejection> {
        for change in &difference.changes {
            let Change::AddNode { node, place } = change else { continue };
            let (Place::NewShard { shard, .. } | Place::ReplicaOf { shard }) = place;
            if *to == ShardRef::Id(shard.clone()) || *to == ShardRef::Address(node.into()) {
                return Ok(shard.clone());
            }
        }
        self.controller.nodes().find_shard(self.caller, cluster, to).await
    }

    /// Makes the refresh of a switchover promote the same nodes as the plan that it replaces. If one of them has taken
    /// over in a failover meanwhile, the refresh would otherwise switch back.
    fn keep_chosen_primaries(self, cluster: &Cluster, switchover: &Switchover) -> Switchover {
        if let Switchover::Shards(_) = switchover
            && let Some(Previous::Refreshed(id)) = &self.submission.previous
            && let Some(record) = cluster.plans.get(id)
        {
            return Switchover::of(record.plan.body.actions.iter().map(|action| &action.kind));
        }
        switchover.clone()
    }
}

/// Lets a server leave together with the lost node that it was before a restart, if a repair has left that on record.
/// That node would otherwise get the address back.
fn remove_replaced_nodes(cluster: &Cluster, difference: &mut Difference) {
    let removals = &mut difference.node_actions.removals;
    for node in removals.clone().iter().filter_map(|id| cluster.nodes.get(id)) {
        if let Some(replaced) = cluster.find_replaced_at(&Address::from(&node.value))
            && !cluster.is_primary(replaced)
            && !removals.contains(replaced)
        {
            removals.push(replaced.clone());
        }
    }
}

/// Records what becomes of the nodes that the plan drains: they are removed, kept in the cluster, or removed and
/// stopped. `difference` already lists them for removal.
fn set_departure(cluster: &Cluster, difference: &mut Difference, departure: Departure) -> Result<(), Rejection> {
    // `field` is the name of the request option, for the error below.
    let field = match departure {
        Departure::Remove => return Ok(()),
        Departure::Keep => {
            difference.node_actions.removals.clear();
            // A server that takes another role or shard is first removed, and a follow-up adds it again. Without
            // removals, no such follow-up is due.
            difference.follow_up = None;
            "keep"
        }
        Departure::Shutdown if cluster.driver.capabilities().changes_membership => {
            difference.node_actions.shutdown = true;
            "shutdown"
        }
        Departure::Shutdown => return Err(Rejection::invalid("shutdown", &"needs the redis driver")),
    };
    // A rejoining node is removed now and added again by the next plan, so it can be neither kept nor stopped.
    if difference.rejoining.is_empty() {
        return Ok(());
    }
    Err(Rejection::invalid(field, &"cannot be set, because a listed node must rejoin"))
}
