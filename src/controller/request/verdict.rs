//! Gives the verdict on a request: whether the cluster is now as its author has asked.
//!
//! All actions of a plan can succeed while its request remains unfulfilled, for example because Redis has since moved a
//! new replica to another shard. After each successful rollout, the leader therefore repeats these steps:
//!
//! 1. Query the servers and list the shortfalls.
//! 2. If more work is known to remain, or a repair would help, propose a follow-up plan. The verdict then waits for the
//!    rollout of that plan.
//! 3. Otherwise, commit the verdict once there are no shortfalls, or they have had the time to end by themselves.

use std::time::Duration;

use slotkeeper_core::domain::{ClusterName, Rejection, ShortfallCode};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::shortfalls::{Assessment, DriftScope, GOSSIP_TIMEOUT, list_concerned_shards};
use super::{Attempt, ChangeResult, Commit, Submission};
use crate::controller::{Caller, ControlError, FollowUp, Op, PlanRecord, Previous, Requests};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A request fails if it needs more follow-up rollouts than this.
const FOLLOW_UPS_MAX: usize = 3;

impl Requests<'_> {
    /// Observes the cluster after the rollout of `record`, and commits either a follow-up or the verdict.
    pub(super) async fn conclude(
        self,
        caller: &Caller,
        name: &ClusterName,
        record: &PlanRecord,
    ) -> Result<(), ControlError> {
        let expectation = record.derivation.expectation.as_ref();
        // The controller of `apply --seed` has read its topology from the broken cluster, so that topology can lack the
        // nodes which the repair has reconnected. Import it again.
        if record.request.is_repair()
            && self.controller.nodes().is_local()
            && !self.controller.cluster(name)?.has_rollout()
            && let Err(error) = Box::pin(self.read_servers_again(caller, name)).await
        {
            warn!(cluster = %name, %error, "could not read the servers again after the repair");
        }
        let scope = if record.plan.author.is_system() { DriftScope::LeaderPlan } else { DriftScope::UserPlan };
        let shards = list_concerned_shards(record);
        let started = Instant::now();
        let mut has_tried_repair = false;
        let has_skipped = record.rollout.as_ref().is_some_and(|rollout| rollout.obsolete.values().any(|ran| !ran));
        loop {
            let Assessment { mut shortfalls, can_repair, timeout } =
                self.find_shortfalls(name, expectation, scope, shards.as_ref()).await?;
            let has_timed_out = started.elapsed() >= timeout;
            // A repair is tried early, and once more at the end, when a failover may have cleared its way.
            let is_repair_due = has_timed_out || (!has_tried_repair && started.elapsed() >= GOSSIP_TIMEOUT);
            let needs_follow_up = match record.follow_up() {
                // The plan was known to do only a part of the request. For example, a server must leave the cluster
                // before it can join in another role.
                Some(FollowUp::Remainder) => true,
                // The plan was a repair, which can bring further faults to light, such as keys that a promoted replica
                // has in slots of other shards.
                Some(FollowUp::Repair) => {
                    (has_skipped && !has_tried_repair) || (is_repair_due && !shortfalls.is_empty())
                }
                // The plan should have been enough, so only a fault that a repair can end is worth another plan.
                None => is_repair_due && can_repair,
            };
            if needs_follow_up {
                has_tried_repair = true;
                match Box::pin(self.propose_follow_up(caller, name, record)).await {
                    Ok(result) if result.plan.is_some() => return Ok(()),
                    // The planner has found nothing more to do. It has checked the whole request against the cluster,
                    // which can reveal shortfalls that the expectation of the finished plan did not cover.
                    Ok(result) if shortfalls.is_empty() => shortfalls = result.shortfalls,
                    Ok(_) => {}
                    // The interrupted rollouts wait for this verdict, so it cannot wait for them.
                    Err(ControlError::Rejected(Rejection::RolloutActive { plan, .. }))
                        if self.controller.cluster(name)?.active.is_none() =>
                    {
                        if record.follow_up() == Some(FollowUp::Remainder) {
                            let reason = format!("the rest cannot be planned before the end of plan {plan}");
                            shortfalls.push(ShortfallCode::NoFollowUp.with(reason));
                        }
                    }
                    // The queue will call this function again.
                    Err(error) if error.is_transient() => return Err(error),
                    Err(error) => {
                        shortfalls.push(ShortfallCode::NoFollowUp.with(format!("the rest cannot be planned: {error}")));
                    }
                }
            }
            if has_timed_out || shortfalls.is_empty() {
                let op = Op::Conclude { cluster: name.clone(), plan: record.plan.id.clone(), shortfalls };
                return self.controller.submit(caller, op).await.map(drop);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Proposes the next plan of a request, if it needs one.
    async fn propose_follow_up(
        self,
        caller: &Caller,
        name: &ClusterName,
        record: &PlanRecord,
    ) -> Result<ChangeResult, ControlError> {
        let cluster = self.controller.cluster(name)?;
        // `earlier` has all previous plans of the request. Count only those that ran: the others became outdated and
        // were replaced before they started.
        let rollouts = record.earlier.iter().filter_map(|id| cluster.plans.get(id)?.rollout.as_ref()).count();
        if rollouts >= FOLLOW_UPS_MAX {
            return Err(Rejection::conflict(format!("the request has already had {FOLLOW_UPS_MAX} follow-ups")).into());
        }
        // The leader normally stores no plan that fails a safety check (`Commit::Passing`). But the user of `apply` is
        // waiting, and learns more from the plan's failed checks than from the verdict.
        let shows_failures = self.controller.nodes().is_local() && record.follow_up() == Some(FollowUp::Remainder);
        let commit = if shows_failures { Commit::Always } else { Commit::Passing };
        let submission = &Submission::repeat(record, Previous::Finished(record.plan.id.clone()));
        Attempt { controller: self.controller, caller, submission, commit }.run(&cluster).await
    }
}
