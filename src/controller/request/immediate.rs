//! Commits the changes that need no plan, such as a new zone. They take effect at once, without a review.
//!
//! There are two ways to get here:
//!
//! - An API route calls `Requests::change` with changes that never need a plan.
//! - The controller has tried to plan a request, and the plan had no actions and no effect that calls for a review.
//!   `settle` then commits the request as one log entry, so a retry finds all of it or nothing.
//!
//! Much of the code makes sure that this shortcut cannot be used to avoid a review.

use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, Goal, NodeId, Rejection, Shortfall, ShortfallCode};

use super::verification::{DriftScope, derive_expectation};
use super::workers::omit_ejections;
use super::{Attempt, ChangeResult, Commit, Requests, Submission};
use crate::controller::nodes::address;
use crate::controller::planning::task::{Strategy, Task};
use crate::controller::{Caller, Change, Cluster, ControlError, Edit, Op, Previous};
use crate::state::Closing;

/// What a request without a plan does to the record of nodes and shards.
#[derive(Default)]
pub(super) struct Edits {
    changes: Vec<Change>,
    /// The drained nodes that leave after the changes, replicas first.
    removals: Vec<NodeId>,
    /// The net effect of both, for the user.
    shown: Vec<Edit>,
}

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
        if changes.is_empty() {
            return Ok(ChangeResult::uncommitted(cluster, None));
        }
        let op = Op::Change { cluster: name.clone(), changes };
        // An administrator can give a Redis node any address, without a comparison of node IDs.
        if cluster.driver.capabilities().observes_nodes
            && let changes @ [Change::SetNode { verified: false, .. }] = op.changes()
        {
            self.controller.dry_run_op(caller, op.clone())?;
            self.controller.nodes().refuse_second_spellings(caller, &cluster, changes).await?;
        }
        self.commit_at_once(caller, cluster, op, dry_run).await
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

    /// Checks `op` against the state and the servers, and commits it unless this is a dry run.
    async fn commit_at_once(
        self,
        caller: &Caller,
        cluster: Arc<Cluster>,
        op: Op,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        let changes = op.changes();
        // Validate and authorize first, because the checks below connect to the new addresses and can send a password.
        // They refuse a server that is already listed under another name, a new server that does not answer, and a
        // running node that is to be declared dead.
        self.controller.dry_run_op(caller, op.clone())?;
        self.controller.nodes().refuse_duplicate_servers(caller, &cluster, changes).await?;
        self.controller.nodes().probe_new_addresses(caller, &cluster, changes).await?;
        self.controller.nodes().refuse_running_lost_nodes(&cluster, changes).await?;
        if dry_run {
            let after = cluster.with_changes(changes)?;
            return Ok(ChangeResult::uncommitted(Arc::new(after), None));
        }
        let receipt = self.controller.submit(caller, op).await?;
        Ok(ChangeResult::committed(self.controller.cluster(&cluster.name)?, receipt))
    }
}

impl Attempt<'_> {
    /// Returns what a task without a plan applies at once. `drafted` is the result of planning it: the unchanged
    /// cluster, and the reason why no plan is needed.
    pub(super) fn list_edits(self, task: &Task, drafted: &ChangeResult) -> Result<Edits, Rejection> {
        let cluster = &drafted.cluster;
        // `needs_plan` has found nothing that would have to wait for the rollout.
        if task.follows_rollout && cluster.has_rollout() {
            return Ok(Edits::default());
        }
        // A revert undoes an earlier plan. Its changes make drained nodes active again, but only so that they can take
        // slots or roles back. With nothing to take back, they stay as they are.
        if let Strategy::Revert(_) = task.strategy {
            return Ok(Edits::default());
        }
        let changes = task.difference.changes.clone();
        let reason = drafted.no_plan_reason.as_deref().unwrap_or_default();
        check_no_move_is_due(cluster, task, reason)?;
        let removals = list_removable(&cluster.with_changes(&changes)?, task);
        let mut all_changes = changes.clone();
        all_changes.extend(removals.iter().map(|node| Change::RemoveNode { node: node.clone(), if_match: None }));
        let shown = cluster.with_changes(&all_changes)?.list_edits_since(cluster);
        if !shown.is_empty() {
            self.check_no_review_is_skipped(cluster, task)?;
        }
        Ok(Edits { changes, removals, shown })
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

    /// Commits a request without a plan: makes its `edits`, and closes the open plan that it replaces. `drafted` has
    /// the unchanged cluster, and the reason why no plan is needed.
    pub(super) async fn settle(
        self,
        task: &Task,
        edits: Edits,
        drafted: ChangeResult,
    ) -> Result<ChangeResult, ControlError> {
        let ChangeResult { cluster, no_plan_reason, .. } = drafted;
        let Edits { changes, removals, shown } = edits;
        let superseded = task.superseded().filter(|id| cluster.plans.get(*id).is_some_and(|old| old.is_open()));
        let closing = match (superseded, &task.previous) {
            (None, _) => None,
            (Some(plan), Some(Previous::Amended(_))) => Some(Closing::Withdraw(plan.clone())),
            // A refresh is the same request, so its plan records whether it was fulfilled.
            (Some(plan), _) => Some(Closing::Conclude(plan.clone(), self.assess(task, &cluster, &changes).await?)),
        };

        let mut result = match self.choose_op(&cluster.name, changes, removals, closing.clone()) {
            None => ChangeResult::uncommitted(cluster, None),
            Some(op) => {
                let dry_run = self.commit == Commit::Nothing;
                self.controller.requests().commit_at_once(self.caller, cluster, op, dry_run).await?
            }
        };
        result.plan = None;
        result.shortfalls = match closing {
            Some(Closing::Conclude(_, shortfalls)) => shortfalls,
            _ => self.assess(task, &result.cluster, &[]).await?,
        };
        result.withdrawn = superseded.cloned();
        result.no_plan_reason = no_plan_reason;
        result.edits = shown;
        if self.controller.nodes().is_local() {
            omit_local_settings(&mut result);
        }
        Ok(result)
    }

    /// Returns the one operation that does all of this, or `None` if there is nothing to do. It is the oldest that can,
    /// so that a partly upgraded group refuses as little as possible.
    fn choose_op(
        self,
        name: &ClusterName,
        changes: Vec<Change>,
        removals: Vec<NodeId>,
        closing: Option<Closing>,
    ) -> Option<Op> {
        let cluster = name.clone();
        // The receipts of `Withdraw` and `Conclude` name the closed plan, which a retry would take for its own.
        let may_be_retried = self.caller.idempotency.is_some();
        Some(match (changes.is_empty(), removals.is_empty(), closing) {
            (true, true, None) => return None,
            (false, true, None) => Op::Change { cluster, changes },
            (true, false, None) => Op::RemoveDrained { cluster, nodes: removals },
            (true, true, Some(Closing::Withdraw(plan))) if !may_be_retried => Op::Withdraw { cluster, plan },
            (true, true, Some(Closing::Conclude(plan, shortfalls))) if !may_be_retried => {
                Op::Conclude { cluster, plan, shortfalls }
            }
            (_, _, closing) => Op::Settle { cluster, changes, removals, closing },
        })
    }

    /// Completes the `earlier` result that a retry has found. The log does not record whether a request without a plan
    /// was fulfilled, so this looks at the cluster again.
    pub(super) async fn answer_retry(self, earlier: ChangeResult) -> ChangeResult {
        if !earlier.was_settled() {
            return earlier;
        }
        // The first call has closed the plan that the request replaces.
        let submission = &Submission { previous: None, ..self.submission.clone() };
        let assessment = match Box::pin(Attempt { submission, ..self }.derive_task(&earlier.cluster)).await {
            Ok(task) => self.assess(&task, &earlier.cluster, &[]).await,
            Err(error) => Err(error),
        };
        earlier.with_assessment(assessment)
    }

    /// Returns why the request is not fulfilled in `cluster` with the `pending` changes. It can match the record while
    /// one of its servers is down.
    async fn assess(self, task: &Task, cluster: &Cluster, pending: &[Change]) -> Result<Vec<Shortfall>, ControlError> {
        let expectation = derive_expectation(&cluster.with_changes(pending)?, &task.difference);
        let requests = self.controller.requests();
        let assessment =
            requests.find_shortfalls(&cluster.name, pending, expectation.as_ref(), DriftScope::Ignored, None);
        Ok(Box::pin(assessment).await?.shortfalls)
    }
}

impl ChangeResult {
    /// Returns whether the request was committed without a plan.
    fn was_settled(&self) -> bool {
        self.receipt.as_ref().is_some_and(|receipt| receipt.plan.is_none())
    }

    /// Adds the shortfalls of a retried request, unless its plan has the verdict. An error would tell the author that
    /// nothing has changed, so it becomes a shortfall too.
    pub(super) fn with_assessment(mut self, assessment: Result<Vec<Shortfall>, ControlError>) -> Self {
        if self.was_settled() {
            self.no_plan_reason = Some("an earlier call with this idempotency key has applied the request".to_owned());
            self.shortfalls = assessment.unwrap_or_else(|error| {
                vec![ShortfallCode::Unverified.with(format!("cannot tell whether the request still holds: {error}"))]
            });
        }
        self
    }
}

/// Returns whether a task that needs neither an action nor a review gets a plan all the same. `drafted` is the result
/// of planning it.
///
/// Only a plan can wait for a rollout. Suppose that the request lists a node which the rollout is still adding. A
/// success now would tell the author that the node is ready.
pub(super) fn needs_plan(task: &Task, drafted: &ChangeResult) -> Result<bool, Rejection> {
    let cluster = &drafted.cluster;
    let is_follow_up = matches!(task.previous, Some(Previous::Finished(_)));
    let only_balances = matches!(task.strategy, Strategy::Rebalance(_)) && task.difference.named.is_empty();
    let holds_already = (is_follow_up || only_balances) && task.difference.changes.is_empty();
    if !task.follows_rollout || !cluster.has_rollout() || holds_already {
        return Ok(false);
    }
    if let Strategy::Revert(_) = task.strategy {
        return cluster.ensure_no_rollout().map(|()| false);
    }
    check_no_move_is_due(&cluster.after_rollouts(), task, drafted.no_plan_reason.as_deref().unwrap_or_default())?;
    Ok(true)
}

/// Refuses changes that need slots to move, when the plan was empty only because something forbade the moves: the
/// request's own limit, or a pinned slot. `before` is the cluster without the changes.
///
/// For example, a user could drain a shard with a budget of zero moves. That needs no action and thus no review, but
/// the next plan of another user would then empty the shard.
pub(super) fn check_no_move_is_due(before: &Cluster, task: &Task, no_plan_reason: &str) -> Result<(), Rejection> {
    // A failing worker is kept from getting slots on purpose, so it does not show that a move is due.
    let after = before.with_changes(&omit_ejections(&task.difference.changes))?;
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
