//! Starts and steers rollouts, and reports their progress. The executor runs their actions.

pub(super) mod eta;

use std::sync::Arc;

use slotkeeper_core::domain::{ClusterName, PlanId, PlanState, Rejection};
use slotkeeper_driver::Lease;

use super::nodes::migration::rollback_error;
use super::{Caller, Cluster, ControlError, Controller, Op, PlanRecord, Receipt, SteerVerb};
use crate::state::Transitions;

/// Starts and steers rollouts, and measures their speed.
#[derive(Clone, Copy)]
pub struct Rollouts<'a> {
    pub(super) controller: &'a Controller,
    pub(super) meters: &'a eta::Meters,
}

/// Why a plan has not started.
pub(super) struct StartFailure {
    pub error: ControlError,
    /// Whether the cause can go away by itself, as the stall of a server does.
    pub may_pass: bool,
}

impl From<ControlError> for StartFailure {
    fn from(error: ControlError) -> Self {
        Self { may_pass: matches!(error, ControlError::NodeUnreachable(_)), error }
    }
}

impl Rollouts<'_> {
    /// Repeats the preflight checks against the live nodes, then starts an approved plan.
    ///
    /// # Errors
    /// Returns [`Rejection::ChecksFailed`] with the failed checks, and the errors of [`Controller::submit`].
    pub async fn start(self, caller: &Caller, cluster: &ClusterName, id: &PlanId) -> Result<Receipt, ControlError> {
        self.try_start(caller, cluster, id).await.map_err(|failure| failure.error)
    }

    pub(super) async fn try_start(
        self,
        caller: &Caller,
        cluster: &ClusterName,
        id: &PlanId,
    ) -> Result<Receipt, StartFailure> {
        let op = Op::Start { cluster: cluster.clone(), plan: id.clone() };
        // Catch up with the leader first. A lagging member might not have the plan yet, and would then skip the
        // preflight checks.
        let nodes = self.controller.nodes();
        let has_checks =
            |current: &Cluster| nodes.inspector(current.driver).is_some() || current.policy.health.is_enabled();
        if self.controller.cluster(cluster).map_or(true, |current| has_checks(&current)) {
            self.controller.linearize().await?;
        }
        let current = self.controller.cluster(cluster)?;
        // If the state machine will reject the start anyway, skip the checks and return that rejection.
        if let Some(record) = current.plans.get(id).filter(|_| has_checks(&current))
            && self.controller.previous_receipt(caller, cluster)?.is_none()
            && self.controller.dry_run_op(caller, op.clone()).is_ok()
        {
            nodes.probe_new_addresses(&current, &record.derivation.changes).await?;
            if nodes.inspector(current.driver).is_some() {
                let _hold = nodes.repeat_preflight(&current, record).await?;
                return Ok(self.controller.submit(caller, op).await?);
            }
        }
        Ok(self.controller.submit(caller, op).await?)
    }

    /// Starts an approved plan, or has the leader start it after its approval, in its turn. Returns the updated record.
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
        let schedule = || {
            self.controller.submit(caller, Op::ScheduleStart { cluster: name.clone(), plan: id.clone(), failure: None })
        };
        let result = match record.state {
            // The plan must not overtake those that wait for their turn.
            PlanState::Approved if !cluster.open_plans().any(|open| open.is_queued()) => {
                match self.try_start(caller, name, id).await {
                    Ok(receipt) => Ok(receipt),
                    Err(StartFailure { may_pass: true, .. }) => schedule().await,
                    Err(StartFailure { error, .. }) => match error {
                        ControlError::Rejected(Rejection::RolloutActive { .. } | Rejection::PlanStale { .. }) => {
                            schedule().await
                        }
                        error => Err(error),
                    },
                }
            }
            PlanState::Proposed if !record.plan.list_failures().is_empty() => {
                Err(Rejection::ChecksFailed { plan: id.to_string(), failed: record.plan.list_failures() }.into())
            }
            _ if record.rollout.is_some() => return Ok(Arc::clone(record)),
            _ => schedule().await,
        };
        let current = Arc::clone(self.controller.cluster(name)?.plans.get(id).unwrap_or(record));
        // A repetition of the request, or the leader, may have started the plan first.
        if current.rollout.is_some() { Ok(current) } else { result.map(|_| current) }
    }

    /// Submits a rollout command. A rollback is refused if the slots that have moved cannot move back.
    ///
    /// # Errors
    /// [`Rejection::Conflict`] if the rollback cannot work, and any error of [`Controller::submit`].
    pub async fn steer(self, caller: &Caller, op: Op) -> Result<Receipt, ControlError> {
        if let Op::Steer { cluster, plan, verb: SteerVerb::RollBack, .. } = &op {
            self.controller.linearize().await?;
            let cluster = self.controller.cluster(cluster)?;
            // Query the nodes only for a new, valid request. For a retry or an invalid request, `submit` returns the
            // earlier result or the rejection.
            let is_new = self.controller.previous_receipt(caller, &cluster.name)?.is_none()
                && self.controller.dry_run_op(caller, op.clone()).is_ok();
            if is_new && let Some(reason) = rollback_error(self.controller, &cluster, plan).await {
                let hint = "let the rollout finish, or abort it to keep the slots that have moved";
                return Err(Rejection::conflict(format!("cannot roll back plan {plan}: {reason}; {hint}")).into());
            }
        }
        self.controller.submit(caller, op).await
    }

    /// Returns the leader lease for `term`. It is valid while a quorum has recently confirmed this member's leadership.
    #[must_use]
    pub fn lease(self, term: u64) -> Lease {
        let controller = self.controller.clone();
        let leading = self.controller.leading();
        Lease::new(term, move || *leading.borrow() == Some(term) && controller.standing().stale_ms == Some(0))
    }

    /// Returns the recent plan and rollout transitions from the locally applied state.
    #[must_use]
    pub fn transitions(self) -> Transitions {
        self.controller.read(|state| state.transitions.clone())
    }
}
