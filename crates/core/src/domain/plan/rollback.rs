//! Predicts how much of a plan a rollback could undo, so that its reviewer knows before approving it.
//!
//! Moves, joins and promotions can be reverted. Other actions are *final*: a repair, for example, cannot restore the
//! broken state.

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
        if self.refuses_rollback() {
            return Rollback::Refused;
        }
        let actions = &self.body.actions;
        if actions.iter().any(|action| self.is_final(action)) {
            let are_all_final = actions.iter().all(|action| self.is_final(action));
            return if are_all_final { Rollback::Ineffective } else { Rollback::Partial };
        }
        if self.has_check(FindingCode::StaleCache) { Rollback::StaleCache } else { Rollback::Full }
    }

    fn refuses_rollback(&self) -> bool {
        let cannot_migrate_back = self.has_check(FindingCode::NoRollback);
        // An assigned slot has no source, so no node could take back the data written to it since.
        let strands_data = self.driver.capabilities().moves_data && self.body.has_assignments();
        cannot_migrate_back || strands_data
    }

    fn is_final(&self, action: &Action) -> bool {
        match action.kind {
            ActionKind::Join { .. }
            | ActionKind::MoveSlots { .. }
            | ActionKind::AssignSlots { .. }
            | ActionKind::Promote { .. }
            | ActionKind::SetReplicaOf { .. } => false,
            ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => true,
            // A removal is final in a plan that does nothing else. Any other plan removes nodes last, and refuses a
            // rollback from then on, so a rollback that is accepted never meets a completed removal.
            ActionKind::Remove { .. } => self.body.is_removal(),
        }
    }
}
