//! Commits the changes that need no plan, such as a new zone. They take effect at once, without a review.
//!
//! There are two ways to get here:
//!
//! - An API route calls `Requests::change` with changes that never need a plan.
//! - The controller has tried to plan a request, and the plan had no actions. For example, removing a cache's replica
//!   moves no slot and sends no command to any server. `apply_at_once` then commits the changes. `end_without_plan`
//!   reports whether the request is fulfilled, and closes the earlier plan that it replaces.
//!
//! Much of the code makes sure that this shortcut cannot be used to avoid a review.

use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, Goal, NodeId, Rejection};

use super::verification::{DriftScope, derive_expectation};
use super::workers::omit_ejections;
use super::{Attempt, ChangeResult, Commit, Requests};
use crate::controller::nodes::address;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Caller, Change, Cluster, ControlError, Edit, Op, Previous};

impl Requests<'_> {
    /// Applies changes that never need a plan, such as a new address. A dry run computes the result without committing
    /// it.
    ///
    /// # Errors
    /// Fails if a change is invalid, or the group is unavailable.
    pub async fn change(
        self,
        caller: &Caller,
        name: &ClusterName,
        mut changes: Vec<Change>,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        if let Some(earlier) = self.find_earlier_result(caller, name).await? {
            return Ok(earlier);
        }
        let cluster = self.controller.cluster(name)?;
        self.verify_addresses(caller, name, &mut changes).await?;
        self.commit_changes(caller, cluster, changes, dry_run).await
    }

    /// Marks each change of a node's address as verified if the same server answers at the new address. The state
    /// machine decides whether the caller may make an unverified change.
    pub(super) async fn verify_addresses(
        self,
        caller: &Caller,
        name: &ClusterName,
        changes: &mut [Change],
    ) -> Result<(), ControlError> {
        for change in changes {
            address::verify_address(self.controller, caller, name, change).await?;
        }
        Ok(())
    }

    /// Checks `changes` against the state and the servers, and commits them unless this is a dry run.
    async fn commit_changes(
        self,
        caller: &Caller,
        cluster: Arc<Cluster>,
        changes: Vec<Change>,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        if changes.is_empty() {
            return Ok(ChangeResult::uncommitted(cluster, None));
        }
        let op = Op::Change { cluster: cluster.name.clone(), changes: changes.clone() };
        // Validate and authorize first, because the checks below connect to the new addresses and can send a password.
        // They refuse a server that is already listed under another name, a new server that does not answer, and a
        // running node that is to be declared dead.
        self.controller.dry_run_op(caller, op.clone())?;
        self.controller.nodes().refuse_duplicate_servers(&cluster, &changes).await?;
        self.controller.nodes().probe_new_addresses(caller, &cluster, &changes).await?;
        self.controller.nodes().refuse_running_lost_nodes(&cluster, &changes).await?;
        if dry_run {
            let after = cluster.with_changes(&changes)?;
            return Ok(ChangeResult::uncommitted(Arc::new(after), None));
        }
        let receipt = self.controller.submit(caller, op).await?;
        Ok(ChangeResult::committed(self.controller.cluster(&cluster.name)?, receipt))
    }
}

impl Attempt<'_> {
    /// Applies the changes of a task that needs no action, and removes the nodes that it drains.
    ///
    /// `drafted` is the result of planning: the unchanged cluster, and the reason why no plan is needed. It is returned
    /// as it is if nothing is to be applied.
    pub(super) async fn apply_at_once(self, task: &Task, drafted: ChangeResult) -> Result<ChangeResult, ControlError> {
        // `needs_plan` has found nothing that would have to wait for the rollout.
        if task.follows_rollout && drafted.cluster.has_rollout() {
            return Ok(drafted);
        }
        // A revert undoes an earlier plan. Its changes make drained nodes active again, but only so that they can take
        // slots or roles back. With nothing to take back, they stay as they are.
        if let Strategy::Revert(_) = task.strategy {
            return Ok(drafted);
        }
        let ChangeResult { cluster, no_plan_reason, .. } = drafted;
        // A failing worker is kept from getting slots on purpose, so it does not show that a move is due.
        let changes = task.difference.changes.clone();
        let reason = no_plan_reason.as_deref().unwrap_or_default();
        check_no_move_is_due(&cluster.with_changes(&omit_ejections(&changes))?, task, reason)?;
        let after = cluster.with_changes(&changes)?;
        let nodes = list_removable(&after, task);
        // Try the changes and the removals on a copy. The resulting `edits` show the user what really differs.
        let removals: Vec<_> =
            nodes.iter().map(|node| Change::RemoveNode { node: node.clone(), if_match: None }).collect();
        let edits = cluster.with_changes(&[changes.clone(), removals].concat())?.list_edits_since(&cluster);
        if !edits.is_empty() {
            self.check_no_review_is_skipped(&cluster, task)?;
        }

        let name = cluster.name.clone();
        let dry_run = self.commit == Commit::Nothing;
        let mut result = self.controller.requests().commit_changes(self.caller, cluster, changes, dry_run).await?;
        if !nodes.is_empty() && !dry_run {
            // The request's idempotency key belongs to its first command, so `for_later_command` omits it.
            let op = Op::RemoveDrained { cluster: name.clone(), nodes };
            let receipt = self.controller.submit(&self.caller.for_later_command(), op).await?;
            result = ChangeResult::committed(self.controller.cluster(&name)?, receipt);
        }
        result.no_plan_reason = no_plan_reason;
        result.edits = edits;
        if self.controller.nodes().is_local() {
            omit_local_settings(&mut result);
        }
        Ok(result)
    }

    /// Refuses a refresh that would apply the changes of a plan which still waits for its review.
    ///
    /// Suppose that Alice proposes a plan, and the cluster then changes so that her request needs no action. If Bob
    /// refreshed the plan, her changes would apply at once without any approval. Only Alice may do that, since she
    /// could also send the request again. The leader's own plans are exempt.
    fn check_no_review_is_skipped(self, cluster: &Cluster, task: &Task) -> Result<(), Rejection> {
        let Some(old) = cluster.find_predecessor(task.previous.as_ref()) else { return Ok(()) };
        let author = &old.plan.author;
        let is_under_review = old.is_open() && old.plan.approvals_required > 0;
        if !is_under_review || author.is_system() || author.is(&self.caller.actor.principal) {
            return Ok(());
        }
        Err(Rejection::conflict(format!(
            "the rest of plan {} needs no action and would apply at once, so only {author} can refresh it",
            old.plan.id
        )))
    }

    /// Checks whether a request that needs no plan is fulfilled, and closes the open plan that it replaces.
    ///
    /// A request can match the recorded cluster while one of its servers is down. `result.shortfalls` gets such reasons
    /// why it is not fulfilled.
    pub(super) async fn end_without_plan(self, task: &Task, result: &mut ChangeResult) -> Result<(), ControlError> {
        let cluster = result.cluster.name.clone();
        let expectation = derive_expectation(&result.cluster, &task.difference);
        let requests = self.controller.requests();
        let assessment =
            Box::pin(requests.find_shortfalls(&cluster, expectation.as_ref(), DriftScope::Ignored, None)).await?;
        result.shortfalls.extend(assessment.shortfalls);

        let superseded = task.superseded().and_then(|id| result.cluster.plans.get(id));
        let Some(old) = superseded.filter(|old| old.is_open()) else { return Ok(()) };
        let plan = old.plan.id.clone();
        result.withdrawn = Some(plan.clone());
        if self.commit == Commit::Nothing {
            return Ok(());
        }
        // If the user has replaced the request with another one, its plan is withdrawn. A refresh is the same request,
        // which ends here, so `Op::Conclude` records on its plan whether it was fulfilled.
        let op = match task.previous {
            Some(Previous::Amended(_)) => Op::Withdraw { cluster, plan },
            _ => Op::Conclude { cluster, plan, shortfalls: result.shortfalls.clone() },
        };
        self.controller.submit(&self.caller.for_later_command(), op).await.map(drop)
    }
}

/// Returns whether a task that needs no action gets a plan all the same. `drafted` is the result of planning it.
///
/// Only a plan can be reviewed, and a new server needs that even if it gets no slot today, because a failover can give
/// it some. And only a plan can wait for a rollout. Suppose that the request lists a node which the rollout is still
/// adding. A success now would tell the author that the node is ready.
pub(super) fn needs_plan(task: &Task, drafted: &ChangeResult) -> Result<bool, Rejection> {
    let cluster = &drafted.cluster;
    let changes = &task.difference.changes;
    let admits_server = changes.iter().any(|change| !change.new_nodes().is_empty());
    let is_follow_up = matches!(task.previous, Some(Previous::Finished(_)));
    let only_balances = matches!(task.strategy, Strategy::Rebalance(_)) && task.difference.named.is_empty();
    let holds_already = (is_follow_up || only_balances) && changes.is_empty();

    let must_wait = task.follows_rollout && cluster.has_rollout() && !holds_already;
    if !must_wait && (!admits_server || cluster.policy.approvals == 0) {
        return Ok(false);
    }
    if let Strategy::Revert(_) = task.strategy {
        return cluster.ensure_no_rollout().map(|()| false);
    }
    let after = cluster.at_plan_start(task.follows_rollout).with_changes(&omit_ejections(changes))?;
    check_no_move_is_due(&after, task, drafted.no_plan_reason.as_deref().unwrap_or_default())?;
    Ok(true)
}

/// Refuses changes that need slots to move, when the plan was empty only because something forbade the moves: the
/// request's own limit, or a pinned slot. `after` is the cluster with the changes.
///
/// For example, a user could drain a shard with a budget of zero moves. That needs no action and thus no review, but
/// the next plan of another user would then empty the shard.
fn check_no_move_is_due(after: &Cluster, task: &Task, no_plan_reason: &str) -> Result<(), Rejection> {
    let limits_moves = match task.strategy {
        Strategy::Rebalance(goal) => goal != Goal::EXACT_BALANCE,
        Strategy::MoveSlots(_) => true,
        _ => false,
    };
    // `with_changes` notes in `undo` each added node, new node state and new shard setting. A change that cannot affect
    // the slot counts, such as a zone, is not noted.
    let has_changes = !after.undo.is_empty();
    if after.has_unfinished_drain() || (limits_moves && has_changes) {
        let reason = format!("nothing was changed, because the goal or a pin lets no slot move: {no_plan_reason}");
        return Err(Rejection::conflict(reason));
    }
    Ok(())
}

/// Returns the drained nodes that can leave without an action. A primary can be removed only after its replicas.
fn list_removable(cluster: &Cluster, task: &Task) -> Vec<NodeId> {
    let mut nodes = task.difference.node_actions.removals.clone();
    nodes.retain(|node| cluster.is_drained(node) && !cluster.needs_plan_to_remove(node));
    // As in a plan, the drained replicas of a primary leave with it.
    for node in nodes.clone() {
        if let Some(shard) = cluster.shard_of(&node)
            && shard.value.primary == node
        {
            nodes.extend(shard.value.replicas.iter().filter(|replica| cluster.is_drained(replica)).cloned());
        }
    }
    // Put the replicas first. The ID is part of the key so that duplicates end up next to each other.
    nodes.sort_by_cached_key(|node| (cluster.is_primary(node), node.clone()));
    nodes.dedup();
    nodes
}

/// Reports new weights and zones as a note instead of as changes.
///
/// This is for a local controller (`is_local`). It learns the cluster from the servers, which store neither weights nor
/// zones. Every run on a new machine would otherwise report that it changes the cluster.
fn omit_local_settings(result: &mut ChangeResult) {
    let count = result.edits.len();
    result.edits.retain(|edit| !matches!(edit, Edit::SetZone { .. } | Edit::SetShard { .. }));
    if result.edits.len() < count {
        result
            .notes
            .push("the request records weights or zones in the local state, which changes no server".to_owned());
    }
}
