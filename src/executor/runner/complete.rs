//! Checks the servers before a rollout ends.
//!
//! When no action is left, the scheduler's step is `RunnerStep::Complete`, and the runner first calls
//! `prepare_completion`:
//!
//! 1. Wait until the targets have the moved keys on disk (`saves`).
//! 2. Verify that the nodes agree with the slot table. An abort or a rollback only has to show that it leaves no slot
//!    open.
//! 3. Check that the shards still have the keys that were moved to them, and have not evicted any.
//! 4. Remove the marks that `resizes` has left on the Redis servers.
//!
//! Nodes need time to hear of the last move, so a failed verification is retried. If it keeps failing, the rollout is
//! blocked, with a cause and a remedy.
//!
//! `is_ending` is true for both an abort and a rollback. An abort ends even if the verification fails, with a warning.
//!
//! `self.progress` queues warnings and reports of lost keys, which the scheduler commits before any other step.

use std::ops::ControlFlow;

use slotkeeper_core::domain::{Cause, CauseCode, Continuation, FindingCode, Remedy, SlotSet, Topology};
use slotkeeper_driver::drift::{ExpectedChanges, drift};
use slotkeeper_driver::nodes::Depth;
use slotkeeper_driver::{Driver, DriverError};
use tracing::warn;

use super::saves::Saves;
use super::state::{
    OUTAGE_CHECK_MS, REJOIN_RETRY_MS, RETRY_MS, RETRY_MS_MAX, RolloutRunner, WaitFor, is_aborting, is_ending,
};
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
    /// Runs the final checks. `Continue` has the step to commit, which is `RunnerStep::Complete` if the rollout may
    /// end. `Break` has the delay after which the checks must be repeated. `local` is the runner's uncommitted
    /// progress.
    pub(super) async fn prepare_completion(
        &mut self,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> ControlFlow<WaitFor, RunnerStep> {
        // This rollout may be a switchover that has interrupted a resharding. To prove later that its moved keys have
        // survived, the resharding must record the replication position of each new primary. A primary can vouch only
        // for its direct predecessor, so do that now, before a rolling restart switches over again.
        check_interrupted(&self.controller, self.term, cluster, driver).await;

        let saves = self.save_before_end(cluster, record, driver, local).await;
        if saves == Saves::Pending {
            return ControlFlow::Break(WaitFor::Nothing);
        }

        match self.verify(cluster, record, driver).await {
            // The target has just come back, and has yet to save. A rollback may end while a shard is down.
            Verification::Passed if saves == Saves::Outage && !is_ending(record) => {
                return ControlFlow::Break(WaitFor::Delay(OUTAGE_CHECK_MS));
            }
            Verification::Passed => {}
            Verification::RetryAfter(delay_ms) => return ControlFlow::Break(WaitFor::Delay(delay_ms)),
            // The operator already sees this cause, so there is nothing to commit.
            Verification::Failed(cause) if local.last_block.as_ref() == Some(&cause) => {
                return ControlFlow::Break(WaitFor::Delay(RETRY_MS_MAX));
            }
            Verification::Failed(cause) => return ControlFlow::Continue(RunnerStep::Block(cause)),
        }

        // An abort leaves its shards half resized, so their resize marks stay on the servers.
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
        // Reset the retry count if the plan or the state of its rollout has changed, for example by an abort.
        let subject = Some((record.plan.id.clone(), record.state()));
        if self.verifying != subject {
            self.verifying = subject;
            self.verification_retries = 0;
        }

        // An abort, a rollback and a plan that only adds or removes nodes must be able to end even if the nodes
        // disagree with the slot table. They only check the slots that they have touched.
        let checks_only_own_slots = ending || record.plan.body.changes_only_membership();
        let mut result = if checks_only_own_slots {
            driver.verify_slots_closed(&topology, &begun_slots(record)).await
        } else {
            driver.verify(&topology).await
        };
        // This looks for lost keys on the shards that have received slots, and queues a loss in `self.progress`.
        let report = self.shards(cluster, record, driver).check(&[]).await;
        if result.is_ok()
            && let Some(outage) = report.outage
        {
            // A warning must name an action, so it names the plan's first.
            if self.may_end_unchecked(record)
                && let Some(first) = record.plan.body.actions.first()
            {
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
        let (retries_max, base_delay_ms) =
            if checks_only_own_slots { (ATTEMPTS_MAX, RETRY_MS) } else { (VERIFICATIONS_MAX, VERIFY_RETRY_MS) };
        let may_pass_later = matches!(error, DriverError::Retry(_)) && !has_abandoned_action(record);
        if may_pass_later && self.verification_retries < retries_max {
            self.verification_retries += 1;
            warn!(cluster = %self.cluster, %error, "nodes do not match the slot table yet; retrying");
            return Verification::RetryAfter((base_delay_ms << self.verification_retries).min(RETRY_MS_MAX));
        }
        self.give_up_verification(&error, record).await
    }

    /// Returns whether the rollout may end with a warning although a shard is down, so that its keys cannot be checked.
    ///
    /// An abort or a rollback may, after one retry, because a pooled connection fails after a restart although the
    /// server is up. With an abandoned action there are no retries, so it may at once.
    fn may_end_unchecked(&self, record: &PlanRecord) -> bool {
        is_ending(record) && (self.verification_retries > 0 || has_abandoned_action(record))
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

    /// Warns of replicas that follow another primary than recorded, for example after a failure during the rollout. The
    /// rollout does not correct them, because that takes a repair plan.
    async fn warn_of_misplaced_nodes(&self, topology: &Topology, record: &PlanRecord, driver: &dyn Driver) {
        let (Some(nodes), Some(last)) = (driver.nodes(), record.plan.body.actions.last()) else { return };
        // Read `CLUSTER NODES` from each node. `drift` lists the differences from the recorded topology.
        let survey = nodes.survey(topology, Depth::Views).await;
        for finding in drift(topology, &survey, &ExpectedChanges::default()) {
            if finding.code() == FindingCode::ReplicaElsewhere {
                self.progress.warn(last.id, &format!("the cluster needs a repair: {finding}"));
            }
        }
    }
}

/// Returns whether an action was given up halfway, for example because an abort could not wait any longer for a dead
/// node. Nothing will close its slots, so retrying the verification is useless.
fn has_abandoned_action(record: &PlanRecord) -> bool {
    let mut errors =
        record.rollout.iter().flat_map(|rollout| rollout.actions.values()).flat_map(|action| &action.error);
    errors.any(|error| error.code == CauseCode::ActionIncomplete)
}

/// Returns the slots of the moves and assignments that have begun. A repair action has no `ranges`, which is intended:
/// its slot was open before the rollout.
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
