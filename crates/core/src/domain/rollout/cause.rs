//! Typed explanations of why a rollout or an action is waiting, has failed, or needs attention.
//!
//! The executor and the drivers report a [`Cause`], which is stored with the rollout and shown to the operator. It has
//! a stable code for programs and a message for people, and can carry a remedy.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::{Ack, ActionId, NewerName, PlanState, Remedy, Rollout};

/// The maximum size of a stored remedy as JSON.
const REMEDY_MAX_BYTES: usize = 4096;

/// The stable, machine-readable class of a [`Cause`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CauseCode {
    /// An action in flight is waiting, for example for an unreachable node.
    ActionWaiting,
    /// An action in flight is waiting, and what it waits for makes no progress.
    ActionStalled,
    /// The rollout is waiting because a node exceeds the cluster's limit on latency, memory use or replica lag. It
    /// continues when the node recovers.
    BackingOff,
    /// The next move could make its target evict keys. An operator must make room or acknowledge `memory`.
    TargetFull,
    /// Targets evicted keys during the rollout. An operator must acknowledge `memory`, unless the servers are caches
    /// that clients keep full, where evictions are normal.
    KeysEvicted,
    /// A target fails or refuses to write the moved keys to disk. As a warning, it means that the rollout has gone on
    /// without that.
    KeysUnsaved,
    /// An action failed and left its slots with their previous owner.
    ActionFailed,
    /// A node that the rollout needs is down. The rollout continues when the node is back.
    Outage,
    /// An action is partly applied on the nodes, for example because a node died while a slot was migrating. The
    /// executor keeps retrying it. It gives up only if an abort has waited too long, or if a waiting plan will repair
    /// the slots.
    ActionIncomplete,
    /// The state machine refused to begin an action, because the cluster changed after planning.
    ActionRejected,
    /// An action had a permanent side effect that does not stop the rollout.
    ActionWarning,
    /// An urgent plan, such as one that replaces a failed primary, has interrupted the rollout and changed the nodes or
    /// slots of some actions. Those can no longer run or be rolled back.
    ActionsObsolete,
    /// In a cluster of cache servers, the controller could not move all values to their new owner, or copy them to a
    /// new replica.
    ValuesLeft,
    /// A removed server still had clients, which can fail until it stops.
    ClientsRemain,
    /// A removed server was not stopped, although the request asked for that.
    ShutdownFailed,
    /// A shard has lost a node since the review, and the remaining actions would now take a risk that no one has
    /// accepted, such as to erase its last replica.
    NewRisk,
    /// The driver aborted the rollout because continuing could do harm.
    UnsafeToContinue,
    /// The external program that moves data for the `manual` driver reported that its action failed.
    MoverFailed,
    /// An action of the `manual` driver could begin, but no mover has asked to execute it.
    NoMover,
    /// The driver could not keep former Raft leaders or another slotkeeper from changing the data nodes.
    FencingFailed,
    /// All actions are done, but the nodes disagree with the slot table.
    VerificationFailed,
    /// Slots of the plan are still migrating or importing. A rollback waits for them, and an abort warns of them.
    SlotsOpen,
    /// The state machine repeatedly rejected the executor's commands.
    CommitRejected,
    /// The driver that the cluster uses is not available in the leader's process.
    DriverUnavailable,
    /// The controller state was restored from a backup, so the rollout's recorded progress may be out of date.
    Restored,
    /// The driver has proof that keys or values were lost.
    DataLoss,
    /// The driver can neither show nor exclude that keys were lost.
    PossibleDataLoss,
    /// A code that this release does not know. Its name is kept unchanged, so that a newer release can add codes.
    #[serde(untagged)]
    Newer(NewerName),
}

impl CauseCode {
    /// Returns whether keys were lost, or may have been.
    #[must_use]
    pub const fn is_loss(self) -> bool {
        matches!(self, Self::DataLoss | Self::PossibleDataLoss)
    }
}

/// A condition to show to the operator. Code may branch on `code` and `action`, never on the text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// The class of the condition.
    pub code: CauseCode,
    /// The affected action, unless the condition applies to the entire rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<ActionId>,
    /// What happened.
    pub message: String,
    /// What the operator can do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Remedy>,
    /// Whether waiting cannot end the condition, because an operator must choose what to do, such as to abort or to
    /// give up data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_decision: bool,
    /// Whether an action has failed for a reason that can pass, such as a server that does not reply. The leader tries
    /// it again when the health of the servers changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_pass: bool,
}

impl Cause {
    /// Creates a cause with no action and no remedy.
    pub fn new(code: CauseCode, message: impl Into<String>) -> Self {
        Self { code, action: None, message: message.into(), remedy: None, needs_decision: false, may_pass: false }
    }

    /// Sets the affected action.
    #[must_use]
    pub fn for_action(self, action: ActionId) -> Self {
        Self { action: Some(action), ..self }
    }

    /// Sets or replaces the remedy.
    #[must_use]
    pub fn with_remedy(self, remedy: Remedy) -> Self {
        Self { remedy: Some(remedy), ..self }
    }

    /// Sets the remedy unless the cause already has one.
    #[must_use]
    pub fn or_remedy(self, remedy: Remedy) -> Self {
        if self.remedy.is_some() { self } else { self.with_remedy(remedy) }
    }

    /// Prefixes the message with `context` and a colon.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Returns whether `stored` has the message of this cause. The replicated state cuts off long messages, so a prefix
    /// counts. The executor uses this to avoid committing the same cause again.
    #[must_use]
    pub fn is_stored_as(&self, stored: &Self) -> bool {
        self.message.starts_with(&stored.message)
    }

    /// Returns a copy whose message has at most `max_bytes`, cut at a character boundary.
    ///
    /// An oversized remedy is left out. It is measured as JSON and not as a sentence, because members of different
    /// releases can word it differently, and all must store the same cause.
    #[must_use]
    pub fn truncated(&self, max_bytes: usize) -> Self {
        let end = (0..=max_bytes.min(self.message.len())).rev().find(|&end| self.message.is_char_boundary(end));
        let message = self.message[..end.unwrap_or(0)].to_owned();
        let fits = |remedy: &Remedy| serde_json::to_vec(remedy).is_ok_and(|json| json.len() <= REMEDY_MAX_BYTES);
        Self { message, remedy: self.remedy.clone().filter(fits), ..*self }
    }
}

/// Formats the action and the message, such as `action a-1: node is unreachable`. The remedy is left out.
impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(action) = self.action {
            write!(f, "action {action}: ")?;
        }
        f.write_str(&self.message)
    }
}

impl Rollout {
    /// Returns the explanation to show to the operator of why the rollout is waiting, is blocked or needs attention.
    /// `state` is the state of its plan.
    ///
    /// The messages about a restored backup and about data loss are built here instead of being stored, so they can be
    /// reworded without changing the replicated state.
    #[must_use]
    pub fn effective_cause(&self, state: PlanState) -> Option<Cause> {
        if state.is_restored() {
            let message = "the controller state was restored; the rollout is suspended until an operator resumes it";
            return Some(Cause::new(CauseCode::Restored, message).with_remedy(Remedy::ReviewRestore));
        }
        if state.is_blocked()
            && let Some(ack) = self.data_loss.required_ack()
        {
            return Some(self.explain_unacknowledged_loss(ack));
        }
        if self.has_ended() && !self.data_loss.is_empty() {
            return Some(self.data_loss.summary());
        }
        self.cause.clone()
    }

    fn explain_unacknowledged_loss(&self, ack: Ack) -> Cause {
        let loss = self.data_loss.summary();
        let Some(stuck) = self.find_stuck_action_cause() else {
            return loss.with_remedy(Remedy::ReviewLoss { ack, in_flight: None });
        };
        // The operator needs both messages and both remedies.
        let message = format!("{}; {stuck}", loss.message);
        let remedy = Remedy::ReviewLoss { ack, in_flight: stuck.remedy.clone().map(Box::new) };
        Cause { message, needs_decision: stuck.needs_decision, ..loss }.with_remedy(remedy)
    }

    /// Returns the stored cause if it says that an action is stuck half applied, and one is still in flight.
    fn find_stuck_action_cause(&self) -> Option<&Cause> {
        let cause = self.cause.as_ref()?;
        (cause.code == CauseCode::ActionIncomplete && self.jobs().next().is_some()).then_some(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_cause_is_bounded() {
        let store = |remedy| Cause::new(CauseCode::ActionFailed, "aé").with_remedy(remedy).truncated(2);
        let cut = Cause::new(CauseCode::ActionFailed, "a");
        assert_eq!(store(Remedy::FreeMemory), cut.clone().with_remedy(Remedy::FreeMemory));
        assert_eq!(store(Remedy::StartOwner("h".repeat(REMEDY_MAX_BYTES))), cut);
    }
}
