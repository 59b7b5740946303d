//! Takes the step that follows from one poll of an atomic migration. A *task* is the servers' job of transferring the
//! slots.
//!
//! A step returns `Ok` to ask for another poll. It ends the attempt with an [`Interrupt`], even after a success.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::SlotSet;
use tokio::time::Instant;

use super::cancel::cancel_task;
use super::observe::Observation;
use super::progress::HAND_OVER_PENDING;
use super::state::PollState;
use super::{AtomicMigration, AtomicOutcome, Interrupt, NextPoll, is_about_open_slots, late_hand_over};
use crate::redis::actions::membership;
use crate::redis::probe::{NodeError, member_ids};
use crate::redis::protocol::atomic::{Dialect, FAILURES_MAX, MigrationRequest, Next};
use crate::redis::{nodes, tasks};

impl AtomicMigration<'_> {
    /// Selects the next step and executes it.
    pub(super) async fn advance(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        let must_stop = self.job.stop.is_requested();
        let request = MigrationRequest {
            dialect: self.dialect,
            slots,
            target: &observed.target.id,
            members: &member_ids(self.to),
            // A move that must stop does not retry a failed task.
            failures_max: if must_stop { 1 } else { FAILURES_MAX },
        };
        let next = match request.next(&observed.pending, &observed.tasks, &mut state.failures) {
            Ok(next) => next,
            // An error means that the tasks have failed too often, and that none is running. In a stop, `try_start`
            // then starts nothing and ends the move.
            Err(_) if must_stop => Next::Start,
            // A slot is `MIGRATING` or `IMPORTING`, and only classic migration can finish it.
            Err(reason) if is_about_open_slots(&reason) => return Err(Interrupt::Finished(AtomicOutcome::Classic)),
            Err(reason) => {
                let reason = state.cancelled_for.take().unwrap_or(reason);
                let reason = self.add_target_error(reason, observed, slots).await;
                return self.give_up(observed, slots, state, reason).await;
            }
        };
        let since = state.record_step(&next);
        self.report_wait(&next, since, observed, slots, state).await;
        match next {
            Next::Done => {
                self.check_hand_over(observed, slots).await?;
                self.reach("after-task").await;
                return Err(Interrupt::Finished(AtomicOutcome::Migrated));
            }
            // Only one of the two nodes names the target as the owner so far.
            Next::Settle => {
                if since.elapsed() >= self.pool.settings().action_timeouts.stall {
                    return Err(self.incomplete(slots, HAND_OVER_PENDING));
                }
            }
            Next::Wait(status) => return self.watch_task(observed, slots, &status, since, state).await,
            // A task still exports to a former primary of the target shard, and blocks a new one.
            Next::Redirect => self.cancel_running_tasks(observed).await?,
            Next::Start => return self.try_start(observed, slots, state).await,
            // A Redis target would retry its failing import forever. `try_start` reports the failure once it has ended.
            Next::Cancel(id, reason) => {
                cancel_task(self.pool, self.job, &observed.target.node, &id).await?;
                if is_about_open_slots(&reason) {
                    return Err(Interrupt::Finished(AtomicOutcome::Classic));
                }
                state.cancelled_for = Some(reason);
            }
        }
        Ok(NextPoll::Later)
    }

    /// Completes the `reason` of a failed task. A Valkey source reports only that the target has closed the connection,
    /// so this asks the target for the cause.
    async fn add_target_error(&self, reason: String, observed: &Observation, slots: &SlotSet) -> String {
        if self.dialect == Dialect::Valkey
            && reason.contains("Connection lost")
            && let Some(status) = tasks::target_error(self.pool, self.job, &observed.target.node, slots).await
        {
            return format!("{reason}; {} reports: {}", observed.target.node, status.escape_debug());
        }
        reason
    }

    /// Reports a possible loss of writes if the target took `slots` after the source had given up its task. The source
    /// then accepted writes again, and discarded them when it learned of the new owner.
    pub(super) async fn check_hand_over(&self, observed: &Observation, slots: &SlotSet) -> Result<(), NodeError> {
        let nodes = (&observed.source.node, &observed.target.node);
        late_hand_over::report(self.dialect, self.pool, self.job, nodes, slots).await
    }

    /// Renews the cluster bus link from the source to the target once a second, while the source has missed that the
    /// target owns slots. After an outage of the bus, TCP can delay that news on the old link. The source would
    /// meanwhile stop pausing writes, and lose those that it then accepts.
    pub(super) async fn renew_link_if_claim_missed(&self, observed: &Observation, state: &mut PollState) {
        const INTERVAL: Duration = Duration::from_secs(1);
        let has_source_missed_claim = observed.pending.unconfirmed.iter().any(|slot| observed.target.owns(slot));
        if !has_source_missed_claim {
            state.claim_missed_since = None;
            return;
        }
        let waited = state.claim_missed_since.get_or_insert_with(Instant::now).elapsed();
        if waited >= INTERVAL {
            let servers = nodes::Servers::new(Arc::clone(self.pool));
            let guard = membership::guard(self.job);
            servers.renew_link(&guard, &self.job.topology, &observed.source.id, &observed.target.id).await;
            state.claim_missed_since = Some(Instant::now());
        }
    }
}
