//! The one way in which users change a cluster. Every route that adds, drains or plans builds a [`Request`].
//!
//! `waiting` decides how a request relates to the plan that is open or running, and `start` starts plans once they are
//! approved. See decision 0060.

pub(super) mod start;
mod waiting;

use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, NodeId, Rejection};

use self::waiting::Progress;
use super::change::{Basis, is_concurrent_change};
use super::{Caller, Change, ChangeResult, Cluster, ControlError, Controller, Desired, Op, Propose, Reconciliation};

/// How often a request starts over because another one came first.
const ATTEMPTS_MAX: u32 = 16;

/// What a user asks of a cluster.
#[derive(Clone, Debug)]
pub struct Request {
    /// The nodes and shards to change.
    pub target: Target,
    /// The options of the plan. `None` leaves the changes pending for the caller's next plan.
    pub propose: Option<Propose>,
    /// Whether the drained nodes stay in the cluster.
    pub keep: bool,
    /// Whether the plan starts once it is approved.
    pub start: bool,
    /// Whether to compute the result without committing it.
    pub dry_run: bool,
}

/// The two ways to state a change.
#[derive(Clone, Debug)]
pub enum Target {
    /// Edits that add to the caller's open plan.
    Edits {
        /// The edits.
        changes: Vec<Change>,
        /// The nodes that the request would add or drain, but that an earlier one has added or removed.
        done: Vec<NodeId>,
    },
    /// A whole goal, which replaces the caller's open plan.
    Desired(Desired),
}

impl Request {
    /// Creates a request for `changes` with the default options.
    #[must_use]
    pub const fn new(changes: Vec<Change>, propose: Option<Propose>) -> Self {
        Self { target: Target::Edits { changes, done: Vec::new() }, propose, keep: false, start: false, dry_run: false }
    }
}

impl Controller {
    /// Commits the changes of `request` with their plan. Returns the result, and what the comparison with the cluster
    /// has found. A request that is repeated gets the same plan, or none once that has run.
    ///
    /// # Errors
    /// Returns [`ControlError::PlanOpen`] if the request conflicts with an open plan, and otherwise the errors of
    /// [`Self::change`]. If it returns those of [`Self::start`], the plan stays open.
    pub async fn request(
        &self,
        caller: &Caller,
        name: &ClusterName,
        request: &Request,
    ) -> Result<(ChangeResult, Reconciliation), ControlError> {
        let mut attempts = 0;
        let (mut changed, found) = loop {
            attempts += 1;
            self.linearize_for(&caller.principal).await?;
            let seen = self.cluster(name)?;
            let is_overtaken = || self.cluster(name).is_ok_and(|now| !now.has_same_work(&seen));
            match Box::pin(self.attempt(caller, &seen, request)).await {
                Err(error) if attempts < ATTEMPTS_MAX && may_be_race(&error) && is_overtaken() => {}
                result => break result?,
            }
        };
        if let Some(record) = changed.plan.as_mut().filter(|_| request.start && !request.dry_run) {
            *record = Box::pin(self.start_once_approved(&caller.for_later_command(), name, record)).await?;
        }
        Ok((changed, found))
    }

    async fn attempt(
        &self,
        caller: &Caller,
        seen: &Arc<Cluster>,
        request: &Request,
    ) -> Result<(ChangeResult, Reconciliation), ControlError> {
        let name = &seen.name;
        if let Some(receipt) = self.previous_receipt(caller, name)? {
            return Ok((self.change_result(name, receipt, None, None)?, Reconciliation::default()));
        }
        let expanded = Box::pin(self.expand_repair(caller, seen, request)).await?;
        let request = expanded.as_ref().unwrap_or(request);
        let mut propose = request.propose.clone();
        if propose.as_ref().is_some_and(|propose| propose.repair || propose.switchover.is_some()) {
            let changed = self.change(caller, name, Vec::new(), propose, request.dry_run).await?;
            return Ok((changed, Reconciliation::default()));
        }
        if let Some(precondition) = &caller.precondition {
            precondition.check(seen)?;
        }
        let mut found = match &request.target {
            Target::Edits { changes, done } => waiting::describe_edits(seen, changes, done),
            Target::Desired(desired) => self.reconcile(caller, seen, seen, desired).await?,
        };
        if let Target::Edits { done, .. } = &request.target
            && let Some(reason) = waiting::describe_aborted_growth(seen, &done.iter().cloned().collect())
        {
            return Err(Rejection::conflict(reason).into());
        }
        if let Some(progress) = waiting::find_progress(seen, request, &found) {
            return Ok(report_progress(seen, progress, found));
        }
        if seen.active.is_none() {
            waiting::check_owner(seen, caller, request)?;
        } else if !seen.is_interrupted_by(&found.changes) {
            seen.ensure_no_rollout()?;
        }
        let mut discards = Vec::new();
        match (&request.target, &mut propose) {
            (Target::Desired(desired), Some(propose)) => {
                discards = waiting::list_discards(seen);
                if !discards.is_empty() {
                    found = self.reconcile(caller, seen, &seen.with_changes(&discards)?, desired).await?;
                }
                found.node_actions.removals.retain(|_| !request.keep);
                found.node_actions.named.clone_from(&found.named);
                propose.node_actions = Some(found.node_actions.clone());
            }
            (Target::Edits { .. }, Some(propose)) => waiting::extend(seen, request, propose, &mut found)?,
            (_, None) if request.keep || request.start => {
                return Err(Rejection::invalid("propose", &"must be true for keep and start").into());
            }
            (_, None) => {}
        }
        if propose.is_some() {
            self.probe_new_nodes(caller, seen, [&discards[..], &found.changes].concat()).await?;
        }
        let basis = Basis { seen: Some(seen), discards: &discards };
        let changed = self.change_on(basis, caller, name, found.changes.clone(), propose, request.dry_run).await?;
        if changed.plan.is_none() && request.propose.is_some() {
            self.finish_without_plan(caller, &changed.cluster, request, &mut found).await?;
            if let Some(open) = seen.open_plan().filter(|_| !discards.is_empty()) {
                found.notes.push(format!("this request withdraws your plan {}", open.plan.id));
                found.acts_at_once = true;
            }
        }
        Ok((changed, found))
    }

    /// Removes the nodes that the request drains and that need no plan, such as a cache's replica.
    async fn finish_without_plan(
        &self,
        caller: &Caller,
        cluster: &Cluster,
        request: &Request,
        found: &mut Reconciliation,
    ) -> Result<(), ControlError> {
        found.notes.extend(waiting::describe_aborted_growth(cluster, &found.named));
        let removals = found.node_actions.removals.iter().filter(|_| !request.keep);
        let mut nodes: Vec<NodeId> = removals.cloned().collect();
        nodes.retain(|node| cluster.is_drained(node) && !cluster.needs_plan_to_remove(node));
        nodes.sort_by_cached_key(|node| (cluster.is_primary(node), node.clone()));
        nodes.dedup();
        for node in &nodes {
            found.notes.push(format!("this request removes {}, which needs no plan", cluster.nodes[node].value));
            found.acts_at_once = true;
        }
        if !nodes.is_empty() && !request.dry_run {
            self.submit(&caller.for_later_command(), Op::RemoveDrained { cluster: cluster.name.clone(), nodes })
                .await?;
        }
        Ok(())
    }
}

fn may_be_race(error: &ControlError) -> bool {
    is_concurrent_change(error) || matches!(error, ControlError::Rejected(Rejection::RolloutActive { .. }))
}

fn report_progress(
    cluster: &Arc<Cluster>,
    progress: Progress,
    mut found: Reconciliation,
) -> (ChangeResult, Reconciliation) {
    let (plan, no_plan_reason) = match progress {
        Progress::Running => (cluster.active_plan().cloned(), None),
        Progress::Done => {
            let other = cluster.active_plan().or_else(|| cluster.open_plan()).map(|record| &record.plan);
            found.notes.extend(other.map(|plan| format!("plan {} of {} stays as it is", plan.id, plan.author.name)));
            (None, Some("the cluster is already as requested".to_owned()))
        }
    };
    let version = cluster.version();
    (ChangeResult { receipt: None, cluster: Arc::clone(cluster), version, plan, no_plan_reason }, found)
}

impl Caller {
    /// Returns the caller of a further command. The idempotency key and the precondition belong to the first.
    fn for_later_command(&self) -> Self {
        Self { idempotency: None, precondition: None, ..self.clone() }
    }
}
