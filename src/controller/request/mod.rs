//! The one way in which users change a cluster. Every route that adds, drains or plans builds a [`Request`].
//!
//! `relate` compares a request with the other plans, `change` commits its plan, `refresh` plans it again, and `verdict`
//! judges its result. On the leader, `queue` takes these steps for the requests that wait. See decision 0006.

pub(super) mod change;
pub(super) mod queue;
mod refresh;
mod relate;
mod verdict;

use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, NodeId, Rejection};

use self::change::Commit;
use self::relate::Progress;
use super::{
    Caller, Change, ChangeResult, Cluster, ControlError, Controller, Desired, Expectation, FollowUp, Op, Previous,
    Propose, Reconciliation, ResolvedRequest,
};

/// How often a request starts over because a rollout has started or ended meanwhile.
const ATTEMPTS_MAX: u32 = 4;

/// What a user asks of a cluster.
#[derive(Clone, Debug)]
pub struct Request {
    /// The nodes and shards to change.
    pub target: Target,
    /// The options of the plan.
    pub propose: Propose,
    /// Whether the drained nodes stay in the cluster.
    pub keep: bool,
    /// Whether the plan starts once it is approved.
    pub start: bool,
    /// Whether to compute the result without committing it.
    pub dry_run: bool,
    /// What remains to be planned after the rollout, as far as the caller knows.
    pub follow_up: Option<FollowUp>,
}

/// The two ways to state a change.
#[derive(Clone, Debug)]
pub enum Target {
    /// Changes to the present state.
    Edits {
        /// The edits.
        changes: Vec<Change>,
        /// The nodes that the request would add or drain, but that an earlier one has added or removed.
        done: Vec<NodeId>,
    },
    /// A whole goal.
    Desired(Desired),
}

impl Request {
    /// Creates a request for `changes` with the default options.
    #[must_use]
    pub const fn new(changes: Vec<Change>, propose: Propose) -> Self {
        Self {
            target: Target::Edits { changes, done: Vec::new() },
            propose,
            keep: false,
            start: false,
            dry_run: false,
            follow_up: None,
        }
    }
}

/// Turns the requests of users into plans.
#[derive(Clone, Copy)]
pub struct Requests<'a> {
    pub(super) controller: &'a Controller,
}

impl Requests<'_> {
    /// Proposes the plan for `request`. A request that is repeated gets the same plan, or none once that has run.
    ///
    /// Also returns the [`Reconciliation`], which says how the request differs from the present cluster and has the
    /// notes for the user.
    ///
    /// # Errors
    /// Returns the errors of [`Self::change`]. If only the start fails, the plan stays open.
    pub async fn plan(
        self,
        caller: &Caller,
        name: &ClusterName,
        request: &Request,
    ) -> Result<(ChangeResult, Reconciliation), ControlError> {
        let mut attempts = 0;
        let (mut changed, found) = loop {
            attempts += 1;
            self.controller.tokens().linearize_for(&caller.actor).await?;
            let seen = self.controller.cluster(name)?;
            let is_overtaken = || self.controller.cluster(name).is_ok_and(|now| now.active != seen.active);
            match Box::pin(self.attempt(caller, &seen, request, Commit::unless(request.dry_run))).await {
                Err(ControlError::Rejected(_)) if attempts < ATTEMPTS_MAX && is_overtaken() => {}
                result => break result?,
            }
        };
        if let Some(record) = changed.plan.as_mut().filter(|_| request.start && !request.dry_run) {
            let caller = caller.for_later_command();
            *record = Box::pin(self.controller.rollouts().start_once_approved(&caller, name, record)).await?;
        }
        Ok((changed, found))
    }

    /// Plans the request once, for the state `seen`.
    async fn attempt(
        self,
        caller: &Caller,
        seen: &Arc<Cluster>,
        request: &Request,
        commit: Commit,
    ) -> Result<(ChangeResult, Reconciliation), ControlError> {
        if let Some(receipt) = self.controller.previous_receipt(caller, &seen.name)? {
            return Ok((self.change_result(&seen.name, receipt, None, None)?, Reconciliation::default()));
        }
        caller.precondition.iter().try_for_each(|precondition| precondition.check(seen))?;
        let (resolved, mut found) = self.resolve(caller, seen, request).await?;
        let changed = match relate::find_progress(seen, &resolved, &found) {
            Some(Progress::Running) => ChangeResult::uncommitted(Arc::clone(seen), seen.active_plan().cloned()),
            Some(Progress::Done) => {
                let no_plan_reason = Some("the cluster is already as requested".to_owned());
                ChangeResult { no_plan_reason, ..ChangeResult::uncommitted(Arc::clone(seen), None) }
            }
            None => Box::pin(self.propose_if_idle(caller, seen, resolved.clone(), commit)).await?,
        };
        if changed.plan.is_none() {
            relate::note_new_node_states(seen, &changed.cluster, &resolved, &mut found);
            self.finish_without_plan(caller, &changed.cluster, &resolved, commit, &mut found).await?;
        }
        if resolved.options.shutdown && changed.plan.as_ref().is_none_or(|record| !record.plan.intent.shutdown) {
            found.notes.push("no server is left to remove, so no further one is stopped".to_owned());
        }
        found.notes.extend(relate::describe_other_plans(seen, caller, &resolved, &changed, &found.named));
        Ok((changed, found))
    }

    /// Turns what the user has asked for into what a plan stores: the changes to the present state, the options, and
    /// the [`Expectation`] by which the leader judges the result.
    async fn resolve(
        self,
        caller: &Caller,
        seen: &Cluster,
        request: &Request,
    ) -> Result<(ResolvedRequest, Reconciliation), ControlError> {
        // A repair becomes ordinary changes, such as the drain of a dead node.
        let expanded = Box::pin(self.controller.nodes().expand_repair(caller, seen, request)).await?;
        let Request { target, propose: mut options, keep, start, mut follow_up, .. } =
            expanded.unwrap_or_else(|| request.clone());
        let found = match &target {
            Target::Edits { changes, done } => relate::describe_edits(seen, changes, done)?,
            Target::Desired(desired) => self.controller.nodes().reconcile(caller, seen, desired).await?,
        };
        if options.shutdown {
            check_shutdown(seen, keep, &found)?;
        }
        options.keep = keep;
        options.desired = if let Target::Desired(desired) = target { Some(desired) } else { None };
        // A node that must rejoin leaves in this plan, and a follow-up plan adds it in its new place.
        if keep && !found.rejoining.is_empty() {
            return Err(Rejection::invalid("keep", &"cannot be set, because a listed node must rejoin").into());
        }
        if !found.rejoining.is_empty() || found.defers_roles && !keep {
            follow_up = Some(FollowUp::Rejoin);
        }
        let actions = options.node_actions.insert(found.node_actions.clone());
        actions.removals.retain(|_| !keep);
        actions.named.clone_from(&found.named);
        let removes_nodes = !actions.removals.is_empty() || !options.remove.is_empty();
        let mut changes = found.changes.clone();
        self.complete_changes(caller, seen, &mut changes, Some(&options)).await?;
        // Only observed nodes can be judged. A clean-up after an interrupted rollout is not judged either, because it
        // leaves all other drift in place.
        let is_observed = seen.driver.capabilities().observes_nodes || seen.policy.health.is_enabled();
        let expectation = (is_observed && !options.clean_up).then(|| Expectation {
            nodes: found.listed.clone(),
            follow_up,
            removes_nodes,
            starts_follow_up: start,
            ..Expectation::default()
        });
        let mut resolved = ResolvedRequest { changes, options, expectation };
        // An amendment names the open plan that it replaces. That plan may have been refreshed or replaced since.
        if let Some(Previous::Amended(id)) = &resolved.options.previous {
            resolved.options.previous = relate::find_amended(seen, caller, id, &resolved)?.map(Previous::Amended);
        }
        Ok((resolved, found))
    }

    async fn propose_if_idle(
        self,
        caller: &Caller,
        seen: &Cluster,
        request: ResolvedRequest,
        commit: Commit,
    ) -> Result<ChangeResult, ControlError> {
        if !seen.is_interrupted_by(&request.changes) {
            seen.ensure_no_rollout()?;
        }
        self.propose(caller, seen, request, commit).await
    }

    /// Ends a request that needs no plan: removes the nodes that it drains, such as a cache's replica, judges the result,
    /// and closes the plan that the request supersedes.
    async fn finish_without_plan(
        self,
        caller: &Caller,
        cluster: &Cluster,
        request: &ResolvedRequest,
        commit: Commit,
        found: &mut Reconciliation,
    ) -> Result<(), ControlError> {
        let name = || cluster.name.clone();
        let submit = async |op| match commit {
            Commit::Nothing => Ok(()),
            _ => self.controller.submit(&caller.for_later_command(), op).await.map(drop),
        };
        found.notes.extend(relate::describe_aborted_growth(cluster, &found.named));
        // Replicas come first, because a primary can be removed only after them.
        let mut nodes: Vec<NodeId> =
            request.options.node_actions.iter().flat_map(|actions| actions.removals.clone()).collect();
        nodes
            .retain(|node| cluster.active.is_none() && cluster.is_drained(node) && !cluster.needs_plan_to_remove(node));
        nodes.sort_by_cached_key(|node| (cluster.is_primary(node), node.clone()));
        nodes.dedup();
        for node in &nodes {
            found.notes.push(format!("this request removes {}, which needs no plan", cluster.nodes[node].value));
            found.acts_at_once = true;
        }
        if !nodes.is_empty() {
            submit(Op::RemoveDrained { cluster: name(), nodes }).await?;
        }
        found.shortfalls = Box::pin(self.find_shortfalls(&cluster.name, request.expectation.as_ref(), false)).await?;
        let superseded = request.options.superseded().and_then(|id| cluster.plans.get(id));
        let Some(plan) = superseded.filter(|old| old.is_open()).map(|old| old.plan.id.clone()) else { return Ok(()) };
        found.notes.push(format!("this request withdraws plan {plan}"));
        found.acts_at_once = true;
        // The user has changed an amended request, so its plan is void. A refreshed request is the same one, and ends
        // here with a verdict.
        submit(match request.options.previous {
            Some(Previous::Amended(_)) => Op::Withdraw { cluster: name(), plan },
            _ => Op::Conclude { cluster: name(), plan, shortfalls: found.shortfalls.clone() },
        })
        .await
    }
}

fn check_shutdown(cluster: &Cluster, keep: bool, found: &Reconciliation) -> Result<(), Rejection> {
    let obstacle = if !cluster.driver.capabilities().changes_membership {
        "needs the redis driver"
    } else if keep {
        "cannot be combined with keep"
    } else if !found.rejoining.is_empty() {
        "cannot be set, because a listed node must rejoin"
    } else {
        return Ok(());
    };
    Err(Rejection::invalid("shutdown", &obstacle))
}

impl Caller {
    /// Returns the caller of a further command. The idempotency key and the precondition belong to the first.
    fn for_later_command(&self) -> Self {
        Self { idempotency: None, precondition: None, ..self.clone() }
    }
}
