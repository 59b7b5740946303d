//! Starts and steers rollouts.
//!
//! The API calls [`Rollouts`] when an operator starts, pauses, resumes, aborts or rolls back a rollout, and the leader
//! calls it for the plans that are to start on approval. Each of these is one Raft command. The state machine cannot
//! query servers, so this module does that before it submits a start or a rollback. In particular, it repeats the
//! plan's preflight checks, because the servers can have changed during the review.
//!
//! The checks depend on the kind of cluster. For Redis Cluster, the driver's inspector reads the state of all nodes.
//! For a cluster with health checks, such as a cache, each server that the plan adds must answer a probe.
//!
//! A plan that cannot start yet can be queued with `Op::ScheduleStart`, and the leader then starts it when it can. The
//! executor runs the plan's actions, and `eta` estimates the remaining time.

pub(super) mod eta;

use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, PlanId, PlanState, Rejection};
use slotkeeper_driver::Lease;

use super::redis::preflight::rollback_error;
use super::{Caller, Cluster, CommandReceipt, ControlError, Controller, Op, PlanRecord, SteerVerb};
use crate::state::Transitions;

/// Starts and steers rollouts, and measures their speed.
#[derive(Clone, Copy)]
pub struct Rollouts<'a> {
    pub(super) controller: &'a Controller,
    /// The speed measurements of the running rollouts, for `eta`.
    pub(super) meters: &'a eta::Meters,
}

/// Why a plan has not started.
pub(super) struct StartFailure {
    pub error: ControlError,
    /// Whether the cause can go away by itself. That is assumed of an unreachable server, and of a failed preflight
    /// check, because the same check passed when the plan was proposed.
    pub may_pass: bool,
}

impl StartFailure {
    /// Returns whether queueing the plan can help. The leader waits for the servers to recover, or for the active
    /// rollout to end. If the cluster has changed since the plan was made (`PlanStale`), it plans the request again.
    const fn can_start_later(&self) -> bool {
        self.may_pass
            || matches!(
                self.error,
                ControlError::Rejected(Rejection::RolloutActive { .. } | Rejection::PlanStale { .. })
            )
    }
}

impl From<ControlError> for StartFailure {
    fn from(error: ControlError) -> Self {
        Self { may_pass: matches!(error, ControlError::NodeUnreachable(_)), error }
    }
}

impl Rollouts<'_> {
    /// Repeats the preflight checks against the live nodes, and queues an approved plan. It starts at once if it is
    /// next.
    ///
    /// # Errors
    /// Returns [`Rejection::ChecksFailed`] with the failed checks, and the errors of [`Controller::submit`].
    pub async fn start(
        self,
        caller: &Caller,
        cluster: &ClusterName,
        id: &PlanId,
    ) -> Result<CommandReceipt, ControlError> {
        self.try_start(caller, cluster, id).await.map_err(|failure| failure.error)
    }

    /// Like [`Self::start`], but the error also says whether a later attempt can succeed.
    pub(super) async fn try_start(
        self,
        caller: &Caller,
        cluster: &ClusterName,
        id: &PlanId,
    ) -> Result<CommandReceipt, StartFailure> {
        let op = Op::Start { cluster: cluster.clone(), plan: id.clone() };
        let nodes = self.controller.nodes();
        // Catch up with the leader first. A lagging member might not have the cluster or the plan yet, and would then
        // skip the preflight checks.
        let may_have_checks = match self.controller.cluster(cluster) {
            Ok(current) => self.has_preflight_checks(&current),
            Err(_) => true,
        };
        if may_have_checks {
            self.controller.linearize().await?;
        }
        let current = self.controller.cluster(cluster)?;
        if let Some(record) = current.plans.get(id)
            && self.has_preflight_checks(&current)
            && self.is_new_and_valid(caller, cluster, &op)?
        {
            // `derivation.changes` are the changes of the topology that the start applies, such as added nodes.
            nodes.probe_new_addresses(caller, &current, &record.derivation.changes).await?;
            // The executor probes the targets before each action, but it never sees a plan that runs at once.
            if current.driver.capabilities().runs_at_once {
                let body = &record.plan.body;
                let actions: Vec<_> = body.actions.iter().collect();
                let planned = current.with_plan(record).map_err(ControlError::from)?;
                if let Some(reason) = nodes.probe_targets(&planned, body, &actions).await {
                    return Err(ControlError::NodeUnreachable(reason).into());
                }
            }
            nodes.refuse_lost_nodes_that_pass(&current, &record.derivation.changes).await?;
            if nodes.find_inspector(&current).is_some() && !record.plan.body.actions.is_empty() {
                // The checks take the hold. Keep the guard until the start is committed. From then on, the rollout
                // keeps the hold.
                let _hold = nodes.repeat_preflight(&current, record).await?;
                return Ok(self.controller.submit(caller, op).await?);
            }
        }
        Ok(self.controller.submit(caller, op).await?)
    }

    /// Returns whether the controller can query or probe the servers of `cluster`.
    fn has_preflight_checks(self, cluster: &Cluster) -> bool {
        self.controller.nodes().find_inspector(cluster).is_some() || cluster.policy.health.is_enabled()
    }

    /// Returns whether the state machine would execute `op`. If not, there is no need to query the servers: `submit`
    /// returns the earlier result for a repeated idempotency key, or the rejection of an invalid command.
    fn is_new_and_valid(self, caller: &Caller, cluster: &ClusterName, op: &Op) -> Result<bool, ControlError> {
        let is_retry = self.controller.previous_receipt(caller, cluster)?.is_some();
        Ok(!is_retry && self.controller.dry_run_op(caller, op.clone()).is_ok())
    }

    /// Starts the plan now if it can, and otherwise queues it, even if it is not approved yet. Returns the updated
    /// record.
    ///
    /// # Errors
    /// Fails if the plan was closed or a check fails, and with the errors of [`Self::start`].
    pub async fn start_once_approved(
        self,
        caller: &Caller,
        name: &ClusterName,
        record: &Arc<PlanRecord>,
    ) -> Result<Arc<PlanRecord>, ControlError> {
        let id = &record.plan.id;
        let cluster = self.controller.cluster(name)?;
        // Leaves the start to the leader.
        let schedule = || {
            self.controller.submit(caller, Op::ScheduleStart { cluster: name.clone(), plan: id.clone(), failure: None })
        };
        let result = match record.state() {
            // The request is a repetition, which a platform may send every few seconds, and needs no log entry.
            _ if record.is_open() && record.starter() == Some(&caller.actor) => return Ok(Arc::clone(record)),
            // Start now, unless that would overtake the plans which wait for the leader to start them.
            PlanState::Approved if !cluster.open_plans().any(|open| open.is_queued()) => {
                match self.try_start(caller, name, id).await {
                    Ok(receipt) => Ok(receipt),
                    Err(failure) if failure.can_start_later() => schedule().await,
                    Err(failure) => Err(failure.error),
                }
            }
            // A plan that has failed a check cannot start, so it is not queued.
            PlanState::Proposed if !record.plan.list_failures().is_empty() => {
                Err(Rejection::ChecksFailed { plan: id.to_string(), failed: record.plan.list_failures() }.into())
            }
            // The plan has already started, so the request is a repetition.
            _ if record.rollout.is_some() => return Ok(Arc::clone(record)),
            // The plan waits for its approval or for the queued plans. If it was closed, the state machine refuses.
            _ => schedule().await,
        };
        let current = Arc::clone(self.controller.cluster(name)?.plans.get(id).unwrap_or(record));
        // A repetition of the request, or the leader, may have started the plan first.
        if current.rollout.is_some() { Ok(current) } else { result.map(|_| current) }
    }

    /// Submits `op`, a command such as a pause or an abort. A rollback is refused if the slots that have moved cannot
    /// move back, for example because the older Redis that they came from cannot read the newer one's data.
    ///
    /// # Errors
    /// [`Rejection::Conflict`] if the rollback cannot work, [`Rejection::Invalid`] for a throttle that movers would
    /// ignore, and any error of [`Controller::submit`].
    pub async fn steer(self, caller: &Caller, op: Op) -> Result<CommandReceipt, ControlError> {
        if let Op::Throttle { cluster, slots_per_second: Some(_), .. } = &op
            && self.controller.cluster(cluster).is_ok_and(|cluster| cluster.driver.capabilities().external_movers)
            && self.is_new_and_valid(caller, cluster, &op)?
        {
            let reason = "cannot be kept, because the movers decide how fast slots move; pause the rollout instead";
            return Err(Rejection::invalid("slots_per_second", &reason).into());
        }
        if let Op::Steer { cluster, plan, verb: SteerVerb::RollBack, .. } = &op {
            self.controller.linearize().await?;
            let cluster = self.controller.cluster(cluster)?;
            if self.is_new_and_valid(caller, &cluster.name, &op)?
                && let Some(reason) = rollback_error(self.controller, &cluster, plan).await
            {
                let hint = "let the rollout finish, or abort it to keep the slots that have moved";
                return Err(Rejection::conflict(format!("cannot roll back plan {plan}: {reason}; {hint}")).into());
            }
        }
        self.controller.submit(caller, op).await
    }

    /// Returns the leader lease for `term`. It is valid while a quorum has recently confirmed this member's leadership.
    /// The driver waits for it before it changes a server, so that a leader which is cut off stops by itself.
    #[must_use]
    pub fn lease(self, term: u64) -> Lease {
        let controller = self.controller.clone();
        let leading = self.controller.leading();
        // On a leader, `stale_ms` is 0 only while a quorum confirms it.
        Lease::new(term, move || *leading.borrow() == Some(term) && controller.standing().stale_ms == Some(0))
    }

    /// Returns the recent changes of state of plans and rollouts, as far as this member has applied them.
    #[must_use]
    pub fn transitions(self) -> Transitions {
        self.controller.read(|state| state.transitions.clone())
    }
}
