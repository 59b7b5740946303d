//! Checks the servers before a rollout ends.
//!
//! When no action is left, the scheduler chooses `RunnerStep::Complete`, and the runner calls `prepare_completion`
//! before it commits that step:
//!
//! 1. Verify that the nodes agree with the slot table. An abort or a rollback only has to show that it leaves no slot
//!    *open*, which means marked as `MIGRATING` or `IMPORTING`.
//! 2. Check that the shards still have the keys that were moved to them, and have not evicted any.
//! 3. Remove the marks that told a later run which shards were being resized.
//!
//! Nodes need time to hear of the last move, so a failed verification is retried. If it keeps failing, the rollout is
//! blocked. An abort ends nevertheless, with a warning.
//!
//! `is_ending` is true during an abort or a rollback, and `is_aborting` only during the former. A *cause* is the
//! message that tells operators why the rollout is blocked. `self.progress` queues warnings and reports of lost keys,
//! which the scheduler commits before any other step.

use std::ops::ControlFlow;

use slotkeeper_core::domain::{Cause, CauseCode, Continuation, FindingCode, Remedy, SlotSet, Topology};
use slotkeeper_driver::drift::{ExpectedChanges, drift};
use slotkeeper_driver::nodes::Depth;
use slotkeeper_driver::{Driver, DriverError};
use tracing::warn;

use super::record::{is_aborting, is_ending};
use super::state::{OUTAGE_CHECK_MS, REJOIN_RETRY_MS, RETRY_MS, RETRY_MS_MAX, RolloutRunner, WaitFor};
use crate::controller::{Cluster, PlanRecord};
use crate::executor::interrupted::check_interrupted;
use crate::executor::scheduler::{ATTEMPTS_MAX, LocalProgress, RunnerStep};
use crate::executor::{evictions, resizes};

/// Initial retry delay of the final verification. It is short because nodes that disagree with the slot table just
/// after the last move are usually only waiting for gossip.
const VERIFY_RETRY_MS: u64 = 5;
/// Number of verification retries before the rollout is blocked. They take about 45 s in total, because peers keep a
/// restarted primary marked as failed for twice the default node timeout of 15 s, and then until its next pong.
const VERIFICATIONS_MAX: u32 = 17;

/// The result of checking the nodes before a rollout ends.
enum Verification {
    /// The rollout may end.
    Passed,
    /// The check failed, but may pass later. Repeat it after this many milliseconds.
    RetryAfter(u64),
    /// The check has failed and is not retried. The rollout is blocked with this cause.
    Failed(Cause),
}

impl RolloutRunner {
    /// Continues with the step to commit, which is `RunnerStep::Complete` if the rollout may end. Breaks with a delay
    /// if the checks must be repeated later.
    pub(super) async fn prepare_completion(
        &mut self,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &LocalProgress,
    ) -> ControlFlow<WaitFor, RunnerStep> {
        // This rollout may be a switchover that has interrupted another rollout. That one must record a position in the
        // new primary's writes (a *checkpoint*), to prove later that its moved keys have survived. Do that now, because
        // a maintenance may stop the former primary as soon as this rollout has ended.
        check_interrupted(&self.controller, self.term, cluster, driver).await;

        match self.verify(cluster, record, driver).await {
            Verification::Passed => {}
            Verification::RetryAfter(delay_ms) => return ControlFlow::Break(WaitFor::Delay(delay_ms)),
            // The operator already sees this cause, so there is nothing to commit.
            Verification::Failed(cause) if local.reported.as_ref() == Some(&cause) => {
                return ControlFlow::Break(WaitFor::Delay(RETRY_MS_MAX));
            }
            Verification::Failed(cause) => return ControlFlow::Continue(RunnerStep::Block(cause)),
        }

        // An abort leaves its shards half resized, so their marks stay on the servers.
        if !is_aborting(record) {
            match evictions::check(&self.shards(cluster, record, driver)).await {
                Ok(None) => resizes::clear(cluster, &record.plan, driver).await,
                // A target has evicted keys. This step records their number or blocks the rollout.
                Ok(Some(instead)) => return ControlFlow::Continue(instead),
                // The next verification reports a target that stays unreachable.
                Err(_) => return ControlFlow::Break(WaitFor::Delay(OUTAGE_CHECK_MS)),
            }
        }
        if let Some(warning) = evictions::find_warning(&self.shards(cluster, record, driver)).await {
            self.try_report(record, RunnerStep::Warn(warning)).await;
        }
        ControlFlow::Continue(RunnerStep::Complete)
    }

    /// Checks that the nodes match the slot table or, after an abort or a rollback, that no slot is left open.
    async fn verify(&mut self, cluster: &Cluster, record: &PlanRecord, driver: &dyn Driver) -> Verification {
        let topology = cluster.topology();
        let ending = is_ending(record);
        // Another plan, or a change such as an abort, gets the full number of retries again.
        let subject = record.rollout.as_ref().map(|rollout| (record.plan.id.clone(), rollout.state));
        if self.verifying != subject {
            self.verifying = subject;
            self.verification_retries = 0;
        }

        // The full verification compares every node with the slot table. An abort, a rollback and a plan that only adds
        // or removes nodes must be able to end even if those disagree. They only check the slots that they have
        // touched.
        let (mut result, retries_max, base_delay_ms) = if ending || record.plan.body.changes_only_membership() {
            (driver.verify_slots_closed(&topology, &begun_slots(record)).await, ATTEMPTS_MAX, RETRY_MS)
        } else {
            (driver.verify(&topology).await, VERIFICATIONS_MAX, VERIFY_RETRY_MS)
        };
        // Look for lost keys. `report.outage` is set if a shard is down, and its keys could therefore not be checked.
        let report = self.shards(cluster, record, driver).check(&[]).await;
        if result.is_ok()
            && let Some(outage) = report.outage
        {
            // An abort or a rollback must be able to end while a shard is down, so it only warns. It first retries
            // once, because a pooled connection fails after a restart although the server is up. It skips that retry if
            // it has given up an action. A warning must name an action, so it names the plan's first.
            let may_end_unchecked = ending && (self.verification_retries > 0 || has_abandoned_action(record));
            if may_end_unchecked && let Some(first) = record.plan.body.actions.first() {
                let slots = report.unchecked;
                self.progress.warn(first.id, &format!("the moved keys could not be checked in slots {slots}"));
            } else {
                result = Err(DriverError::Retry(outage.message.into()));
            }
        }
        if result.is_ok() && !ending {
            self.warn_of_misplaced_nodes(&topology, record, driver).await;
        }
        // Let the scheduler commit what the check has reported. A finished rollout accepts no reports.
        if self.progress.pending_data_loss().is_some() || self.progress.pending_warning().is_some() {
            return Verification::RetryAfter(0);
        }
        let Err(error) = result else { return Verification::Passed };

        // A node whose address has just changed needs time until its peers accept it. These retries are not counted.
        if self.is_rejoining() {
            warn!(cluster = %self.cluster, %error, "verification failed after an address change; retrying");
            return Verification::RetryAfter(REJOIN_RETRY_MS);
        }
        if matches!(error, DriverError::Retry(_))
            && self.verification_retries < retries_max
            && !has_abandoned_action(record)
        {
            self.verification_retries += 1;
            warn!(cluster = %self.cluster, %error, "nodes do not match the slot table yet; retrying");
            return Verification::RetryAfter((base_delay_ms << self.verification_retries).min(RETRY_MS_MAX));
        }
        self.give_up_verification(&error, record).await
    }

    /// Decides what becomes of a rollout whose verification has failed and is not retried.
    async fn give_up_verification(&mut self, error: &DriverError, record: &PlanRecord) -> Verification {
        // An abort must always be able to end, so it only warns.
        if is_aborting(record) {
            let message =
                format!("the abort leaves open slots, which need a repair; for example, {}", error.reason().message);
            let warning = Cause::new(CauseCode::SlotsOpen, message).with_remedy(Remedy::FixFindings);
            self.try_report(record, RunnerStep::Warn(warning)).await;
            return Verification::Passed;
        }
        // The next verification, after a resume, gets all retries again.
        self.verification_retries = 0;
        if is_ending(record) {
            let cause = error.reason().to_cause(CauseCode::SlotsOpen).context("cannot end the rollback");
            return Verification::Failed(cause.or_remedy(Remedy::AbortAndCheck));
        }
        let cause = error.reason().to_cause(CauseCode::VerificationFailed).context("final verification failed");
        let remedy = cause.remedy.clone().unwrap_or(Remedy::FixFindings).then(Continuation::RolloutContinues);
        Verification::Failed(cause.with_remedy(remedy))
    }

    /// Reports the nodes that a failure during the rollout has left in the wrong role. Only a repair may change that.
    async fn warn_of_misplaced_nodes(&self, topology: &Topology, record: &PlanRecord, driver: &dyn Driver) {
        let (Some(nodes), Some(last)) = (driver.nodes(), record.plan.body.actions.last()) else { return };
        // Read each node's view of the cluster. `ReplicaElsewhere` is a replica that follows another primary than
        // recorded.
        let survey = nodes.survey(topology, Depth::Views).await;
        for finding in drift(topology, &survey, &ExpectedChanges::default()) {
            if finding.code() == FindingCode::ReplicaElsewhere {
                self.progress.warn(last.id, &format!("the cluster needs a repair: {finding}"));
            }
        }
    }
}

/// Returns whether an abort has left an action partly applied, so that waiting cannot close its slots.
fn has_abandoned_action(record: &PlanRecord) -> bool {
    let mut errors =
        record.rollout.iter().flat_map(|rollout| rollout.actions.values()).flat_map(|action| &action.error);
    errors.any(|error| error.code == CauseCode::ActionIncomplete)
}

/// Returns the slots of all actions that have begun. Repairs are excluded: their slots were open before the rollout.
fn begun_slots(record: &PlanRecord) -> SlotSet {
    let mut slots = SlotSet::new();
    let begun = record.rollout.iter().flat_map(|rollout| rollout.actions.keys());
    for action in begun.filter_map(|id| record.plan.body.action(*id)) {
        for range in action.kind.ranges() {
            slots.insert_range(*range);
        }
    }
    slots
}
