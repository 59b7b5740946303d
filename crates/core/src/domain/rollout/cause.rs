//! Typed explanations of why a rollout or an action is waiting, has failed, or needs attention.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::domain::{ActionId, Advice, NewerName};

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
    /// Targets evicted keys during the rollout.
    KeysEvicted,
    /// An action failed and left its slots with their previous owner.
    ActionFailed,
    /// A node that the rollout needs is down. The rollout continues when the node is back.
    Outage,
    /// An action is partly applied on the nodes. The executor retries it until an abort gives up.
    ActionIncomplete,
    /// The state machine refused to begin an action, because the cluster changed after planning.
    ActionRejected,
    /// An action had a permanent side effect that does not stop the rollout.
    ActionWarning,
    /// A removed server still had clients, which can fail until it stops.
    ClientsRemain,
    /// A removed server was not stopped, although the request asked for that.
    ShutdownFailed,
    /// The driver aborted the rollout because continuing could do harm.
    UnsafeToContinue,
    /// The external program that moves data for the `manual` driver reported that its action failed.
    MoverFailed,
    /// An action of the `manual` driver could begin, but no mover claims it.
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
    /// A cause of a newer release.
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
    pub hint: Option<String>,
    /// The typed form of `hint`, unless that is only prose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<Advice>,
    /// Whether waiting cannot end the condition, because the hint offers only commands for the rollout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_decision: bool,
}

impl Cause {
    /// Creates a cause with no action and no hint.
    pub fn new(code: CauseCode, message: impl Into<String>) -> Self {
        Self { code, action: None, message: message.into(), hint: None, advice: None, needs_decision: false }
    }

    /// Sets the affected action.
    #[must_use]
    pub fn for_action(self, action: ActionId) -> Self {
        Self { action: Some(action), ..self }
    }

    /// Sets or replaces the hint.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<Advice>) -> Self {
        let advice: Advice = hint.into();
        Self { hint: Some(advice.to_string()), advice: (!advice.is_prose()).then_some(advice), ..self }
    }

    /// Sets the hint unless the cause already has one.
    #[must_use]
    pub fn or_hint(self, hint: impl Into<Advice>) -> Self {
        if self.hint.is_some() { self } else { self.with_hint(hint) }
    }

    /// Returns what the operator can do: the typed advice, or else the text of the hint.
    #[must_use]
    pub fn to_advice(&self) -> Option<Advice> {
        self.advice.clone().or_else(|| self.hint.clone().map(Advice::from))
    }

    /// Prefixes the message with `context` and a colon.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Returns whether `stored` has the message of this cause, as far as the state keeps it.
    #[must_use]
    pub fn is_stored_as(&self, stored: &Self) -> bool {
        self.message.starts_with(&stored.message)
    }

    /// Returns a copy whose message and hint each have at most `max_bytes`, cut at a character boundary. A hint that
    /// is cut loses its typed form.
    #[must_use]
    pub fn truncated(&self, max_bytes: usize) -> Self {
        let truncate = |text: &str| {
            let end = (0..=max_bytes.min(text.len())).rev().find(|&end| text.is_char_boundary(end));
            text[..end.unwrap_or(0)].to_owned()
        };
        let advice = self.advice.clone().filter(|_| self.hint.as_ref().is_some_and(|hint| hint.len() <= max_bytes));
        Self { message: truncate(&self.message), hint: self.hint.as_deref().map(truncate), advice, ..*self }
    }
}

/// Formats the action and the message, such as `action a-1: node is unreachable`. The hint is left out.
impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(action) = self.action {
            write!(f, "action {action}: ")?;
        }
        f.write_str(&self.message)
    }
}
