//! Predicts how much of a plan a rollback could undo, so that its reviewer knows before approving it.
//!
//! A *rollout* is the execution of a plan. A *rollback* stops it and reverts its completed actions. Moves, joins and
//! promotions can be reverted. Other actions are *final*: a repair, for example, cannot restore the broken state.
//!
//! The planner attaches notes and warnings to a plan, which are called *checks*. `has_check` looks one up by its code.

use serde::{Deserialize, Serialize};

use crate::domain::{Action, ActionKind, FindingCode, Plan};

/// What a rollback of the plan's rollout does to the completed actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rollback {
    /// A rollback undoes every action.
    Full,
    /// A rollback undoes every action, but the former owners may then serve stale cached values. The slots of a cache
    /// return to servers that still have their values from before the move.
    StaleCache,
    /// A rollback undoes some actions. The others are final.
    Partial,
    /// Every action is final.
    Ineffective,
    /// The controller refuses a rollback, because the servers cannot migrate the slots back.
    Refused,
}

impl Plan {
    /// Returns what a rollback would do, according to the actions and to the checks made at planning time.
    #[must_use]
    pub fn rollback(&self) -> Rollback {
        let is_final = |action: &Action| match action.kind {
            ActionKind::Join { .. }
            | ActionKind::MoveSlots { .. }
            | ActionKind::Promote { .. }
            | ActionKind::SetReplicaOf { .. } => false,
            // An assignment gives slots an owner without moving keys. It can be reverted if it changes only the
            // controller's slot table, but not if it also changes the servers. In that case, the planner has added the
            // check `one-way`, which lists the actions that a rollback does not undo.
            ActionKind::AssignSlots { .. } => self.has_check(FindingCode::OneWay),
            ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => true,
            // A removal is final in a plan that does nothing else. Any other plan removes nodes last, and refuses a
            // rollback from then on, so a rollback that is accepted never meets a completed removal.
            ActionKind::Remove { .. } => self.body.is_removal(),
        };
        let actions = &self.body.actions;
        let assigns = |action: &Action| matches!(action.kind, ActionKind::AssignSlots { .. });
        // `external_movers` means that the user's own programs move the data, as with the `manual` driver. An assigned
        // slot has no source, so no node could take back the data that has been written to it since.
        let strands_data = self.driver.capabilities().external_movers && actions.iter().any(assigns);
        // The check `no-rollback` says that no migration method works from the targets back to their sources.
        if self.has_check(FindingCode::NoRollback) || strands_data {
            Rollback::Refused
        } else if actions.iter().any(is_final) {
            if actions.iter().all(is_final) { Rollback::Ineffective } else { Rollback::Partial }
        } else if self.has_check(FindingCode::StaleCache) {
            Rollback::StaleCache
        } else {
            Rollback::Full
        }
    }
}
