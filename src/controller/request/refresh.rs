//! Plans the request of an open or aborted plan again.

use slotkeeper_core::domain::{Address, ClusterName, NodeId, PlanId, PlanState, Rejection, Shard};

use super::change::Commit;
use super::{Request, Target};
use crate::controller::planning::draft;
use crate::controller::{
    Caller, Change, ChangeResult, Cluster, ControlError, Place, PlanRecord, Previous, Reconciliation, RequestedMove,
    Requests, ResolvedRequest, Switchover,
};

impl Requests<'_> {
    /// Proposes a plan for what remains of the request of plan `id`. If nothing remains, withdraws that plan.
    ///
    /// # Errors
    /// Fails if the plan is neither open nor aborted, and with the errors of [`Self::change`].
    pub async fn refresh(
        self,
        caller: &Caller,
        name: &ClusterName,
        id: &PlanId,
        dry_run: bool,
    ) -> Result<(ChangeResult, Reconciliation), ControlError> {
        Box::pin(self.plan_again(caller, name, id, Commit::unless(dry_run))).await
    }

    pub(super) async fn plan_again(
        self,
        caller: &Caller,
        name: &ClusterName,
        id: &PlanId,
        commit: Commit,
    ) -> Result<(ChangeResult, Reconciliation), ControlError> {
        let mut found = Reconciliation::default();
        self.controller.tokens().linearize_for(&caller.actor).await?;
        if let Some(receipt) = self.controller.previous_receipt(caller, name)? {
            return Ok((self.change_result(name, receipt, None, None)?, found));
        }
        let cluster = self.controller.cluster(name)?;
        caller.precondition.iter().try_for_each(|precondition| precondition.check(&cluster))?;
        let request = restate(&cluster, cluster.plans.get(id).ok_or_else(|| Rejection::not_found("plan", id))?)?;
        cluster.ensure_no_rollout()?;
        // An address in `drain_shards` could name another shard by now, or none.
        let desired = request.options.desired.clone().filter(|desired| desired.drain_shards.is_empty());
        if let Some(desired) = desired.filter(|_| cluster.plans[id].is_open()) {
            let start = request.expectation.is_some_and(|expected| expected.starts_follow_up);
            let keep = request.options.keep;
            let request =
                Request { target: Target::Desired(desired), keep, start, ..Request::new(Vec::new(), request.options) };
            return Box::pin(self.attempt(caller, &cluster, &request, commit)).await;
        }
        let changed = self.propose(caller, &cluster, request.clone(), commit).await?;
        if changed.plan.is_none() {
            self.finish_without_plan(caller, &changed.cluster, &request, commit, &mut found).await?;
        }
        Ok((changed, found))
    }
}

/// Returns the request of a plan, without what has been done since.
fn restate(cluster: &Cluster, record: &PlanRecord) -> Result<ResolvedRequest, Rejection> {
    let plan = &record.plan;
    let mut request = ResolvedRequest::clone(&record.request);
    match record.state {
        PlanState::Proposed | PlanState::Approved => request.changes.retain(|change| !is_done(cluster, change)),
        PlanState::Aborted => {
            request.changes = cluster.remaining_changes(record);
            if let Some(reverted) = &plan.reverts {
                request.changes.extend(draft::undrains(cluster, reverted)?);
            }
        }
        state => {
            let state = state.as_str().to_owned();
            return Err(Rejection::PlanState { plan: plan.id.to_string(), state, verb: "refresh".to_owned() });
        }
    }
    let options = &mut request.options;
    // A desired state drains a shard node by node, and the shard may have new replicas.
    if options.desired.as_ref().is_some_and(|desired| !desired.drain_shards.is_empty()) {
        let shards = plan.intent.drain.iter().filter_map(|id| cluster.shards.get(id)).map(|shard| &shard.value);
        let is_new = |id: &&NodeId| !record.changes_node(id) && !cluster.is_drained(id);
        for node in shards.flat_map(Shard::nodes).filter(is_new) {
            request.changes.push(Change::DrainNode { node: node.clone(), lost: false });
            options.node_actions.get_or_insert_default().removals.extend((!options.keep).then(|| node.clone()));
        }
    }
    options.previous = Some(Previous::Refreshed(plan.id.clone()));
    options.limits = options.limits.as_ref().map(|limits| limits.within(&cluster.policy.limits));
    options.move_slots = plan.intent.move_slots.clone().map(RequestedMove::ToShard);
    // After a failover, a switchover without a named target would switch back.
    if let Some(switchover @ Switchover::Shards(_)) = &mut options.switchover {
        *switchover = Switchover::of(plan.body.actions.iter().map(|action| &action.kind));
    }
    Ok(request)
}

/// Returns whether another plan has added the node that `change` adds, or has removed what `change` gives up.
fn is_done(cluster: &Cluster, change: &Change) -> bool {
    match change {
        Change::AddNode { node, place } => cluster.shard_of(&node.id).is_some_and(|home| {
            let is_in_place = match place {
                Place::NewShard { shard, weight } => home.value.id == *shard && home.value.weight == *weight,
                Place::ReplicaOf { shard } => home.value.id == *shard,
            };
            let is_same_server =
                cluster.driver.capabilities().observes_nodes || cluster.find_at(&Address::from(node)) == Some(&node.id);
            is_in_place && is_same_server && !cluster.is_drained(&node.id)
        }),
        Change::DrainNode { node, .. } | Change::RemoveNode { node, .. } | Change::SetNode { node, .. } => {
            !cluster.nodes.contains_key(node)
        }
        Change::DrainShard { shard } => !cluster.shards.contains_key(shard),
        _ => false,
    }
}
