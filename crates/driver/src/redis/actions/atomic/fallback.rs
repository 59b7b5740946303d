//! Falls back to classic migration when atomic migration between two shards keeps failing or stalls.
//!
//! The switch applies to the route, for the rest of the plan. Before classic migration may begin, the target must have
//! discarded the keys of the failed task.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use slotkeeper_core::domain::{MethodChoice, Route, Slot, SlotSet};

use super::cancel::{cancel_failed_exports, is_active};
use super::observe::Observation;
use super::{AtomicMigration, AtomicOutcome, Interrupt, NextPoll, PollState, abandon};
use crate::redis::config::MethodSetting;
use crate::redis::method;
use crate::redis::probe::NodeError;
use crate::redis::protocol::atomic::Dialect;

/// The routes of a plan that have switched to classic migration. A new leader tries atomic migration again.
pub(crate) type FailedRoutes = Mutex<BTreeSet<Route>>;

impl AtomicMigration<'_> {
    /// Ends an attempt whose tasks have failed for `reason`. The caller must have seen that they no longer run.
    ///
    /// The action continues by classic migration if that is possible. Otherwise it fails for good if no slot has moved,
    /// and is left unfinished for a retry if some have.
    pub(super) async fn give_up(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
        reason: String,
    ) -> Result<NextPoll, Interrupt> {
        if self.switch_to_classic(observed, &reason).await? {
            self.fall_back(observed, slots, state).await
        } else {
            Err(abandon(observed, slots, reason))
        }
    }

    /// Makes this and all later moves between the two shards classic, and tells the operator `reason`. Returns `false`
    /// if classic migration is not permitted or would not work, or if the rollout is ending.
    pub(super) async fn switch_to_classic(&self, observed: &Observation, reason: &str) -> Result<bool, NodeError> {
        // An operator who has configured a specific method does not get another one. `is_ending` means that the rollout
        // is being aborted or rolled back. The inner `Err` below says that these servers cannot use classic migration.
        let is_permitted = self.pool.settings().migration_method == MethodSetting::Auto && !self.job.is_ending();
        if !is_permitted || self.select_method(observed, MethodSetting::Classic).await?.is_err() {
            return Ok(false);
        }
        if self.failed_routes.lock().insert(self.route()) {
            let Observation { source, target, .. } = observed;
            let is_denied = ["NOAUTH", "WRONGPASS"].iter().any(|code| reason.contains(code));
            let cause = if is_denied { "; the servers log in to each other with primaryauth (masterauth)" } else { "" };
            self.job.warn(&format!(
                "slots now move from {} to {} by classic migration, because {reason}{cause}",
                source.node, target.node
            ));
        }
        Ok(true)
    }

    /// Chooses between atomic and classic migration for the two primaries. The inner error says why neither works.
    pub(super) async fn select_method(
        &self,
        observed: &Observation,
        setting: MethodSetting,
    ) -> Result<Result<MethodChoice, String>, NodeError> {
        let Observation { source, target, .. } = observed;
        Ok(method::select_for_action(self.pool, &self.job.cluster, &source.node, &target.node, setting).await?)
    }

    pub(super) fn has_switched_to_classic(&self) -> bool {
        self.failed_routes.lock().contains(&self.route())
    }

    fn route(&self) -> Route {
        (self.from.id.clone(), self.to.id.clone())
    }

    /// Hands the action to classic migration once the target has discarded the keys of the failed import.
    ///
    /// Until then, it asks for another poll, and fails with the message in `state.start_obstacle` after the transfer
    /// timeout. `Interrupt::Finished` is no failure: it tells the caller of the loop to run the classic migration.
    pub(super) async fn fall_back(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        if self.is_still_importing(observed, slots).await? {
            state.start_obstacle = format!("{} has not ended the failed import", observed.target.node);
            return self.wait_for_other_task(slots, state);
        }
        Err(Interrupt::Finished(AtomicOutcome::Classic))
    }

    /// Returns whether the target has yet to discard the keys of an import that has ended on the source. A Redis target
    /// hides such keys and rejects `SETSLOT` until they are gone, so only Valkey needs to be asked.
    pub(super) async fn is_still_importing(&self, observed: &Observation, slots: &SlotSet) -> Result<bool, NodeError> {
        if self.dialect != Dialect::Valkey {
            return Ok(false);
        }
        let numbers: Vec<Slot> = slots.iter().collect();
        let imports = self.list_tasks(&observed.target.node).await?.others;
        Ok(imports.iter().any(|task| is_active(self.dialect, task, &numbers)))
    }

    /// Cancels the failed exports on a Redis source, because they would block classic migration. Errors are ignored: if
    /// an export remains, the source rejects `SETSLOT`, the action fails, and its cleanup tries the cancellation again.
    pub(super) async fn prepare_fallback(&self, observed: &Observation, slots: &SlotSet) {
        if self.dialect == Dialect::Redis {
            let slots: Vec<Slot> = slots.iter().collect();
            drop(cancel_failed_exports(self.pool, self.job, &observed.source.node, &slots).await);
        }
    }
}
