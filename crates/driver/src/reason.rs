//! Says why an action of a plan has failed or is waiting, and what the operator can do about it.
//!
//! That advice is a [`Remedy`]. It has one or both of these parts:
//!
//! - A *fix* repairs the cause, such as "start node 10.0.0.5:6379". The action can wait for it, and then goes on.
//! - A *decision* gives something up, such as "abort the rollout" or "accept the loss of the keys". Waiting does not
//!   help, because the operator has to send a command.
//!
//! `Remedy::Or(fix, decision)` offers both: "start the node, or abort the rollout". The helpers here split a remedy
//! into the two parts, change or merge each part, and put them together again, so that the fix always comes first.

use std::fmt;

use slotkeeper_core::domain::{Cause, CauseCode, Continuation, Remedy};

/// Why an operation failed or is waiting. The executor, which runs the plan, adds a machine-readable code and stores
/// the result as a [`Cause`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reason {
    /// What happened.
    pub message: String,
    /// What the operator can do: a fix that lets the action continue, a decision, or a choice between the two.
    pub remedy: Option<Remedy>,
}

impl Reason {
    /// Creates a reason with a remedy. Use `From` for a message without one.
    pub fn new(message: impl Into<String>, remedy: impl Into<Option<Remedy>>) -> Self {
        Self { message: message.into(), remedy: remedy.into() }
    }

    /// Returns a copy whose message is prefixed with `context` and a colon.
    #[must_use]
    pub fn context(&self, context: impl fmt::Display) -> Self {
        Self::new(format!("{context}: {}", self.message), self.remedy.clone())
    }

    /// Converts the reason to a cause with the given code.
    #[must_use]
    pub fn to_cause(&self, code: CauseCode) -> Cause {
        Cause { remedy: self.remedy.clone(), needs_decision: self.needs_decision(), ..Cause::new(code, &self.message) }
    }

    /// Returns whether the remedy is only a decision, without a fix for which the action could wait.
    pub(super) fn needs_decision(&self) -> bool {
        self.remedy.as_ref().is_some_and(Remedy::is_decision)
    }

    /// Returns whether the remedy offers to resume the rollout with `--ack`, by which the operator accepts a named
    /// risk.
    pub(super) fn offers_ack(&self) -> bool {
        self.remedy.as_ref().is_some_and(Remedy::offers_ack)
    }

    /// Sets the remedy unless the reason already has one.
    pub(super) fn or_remedy(self, remedy: Remedy) -> Self {
        Self::new(self.message, self.remedy.unwrap_or(remedy))
    }

    /// Appends to the fix what happens after it: "start the node" becomes "start the node, then resume the rollout" for
    /// `Continuation::Resume`. A decision is left as it is, because it already names the operator's command.
    pub(super) fn followed_by(self, continuation: Continuation) -> Self {
        let (fix, decision) = split(self.remedy);
        Self::new(self.message, combine(fix.map(|fix| fix.then(continuation)), decision))
    }

    /// Keeps the fix, and replaces the decision.
    pub(super) fn with_decision(self, decision: Remedy) -> Self {
        let (fix, _) = split(self.remedy);
        Self::new(self.message, combine(fix, Some(decision)))
    }

    /// Returns whether the message or the text of the remedy contains `text`.
    #[cfg(test)]
    pub(crate) fn contains(&self, text: &str) -> bool {
        self.to_string().contains(text)
    }
}

impl From<String> for Reason {
    fn from(message: String) -> Self {
        Self::new(message, None)
    }
}

impl From<&str> for Reason {
    fn from(message: &str) -> Self {
        Self::new(message, None)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.remedy {
            Some(remedy) => write!(f, "; hint: {remedy}"),
            None => Ok(()),
        }
    }
}

/// Combines the remedies for several problems into one choice: either apply all fixes, or make all decisions. For
/// example, "start A, or abort" and "start B, or abort" become "start A and start B, or abort".
pub(super) fn merge_remedies(remedies: impl IntoIterator<Item = Option<Remedy>>) -> Option<Remedy> {
    let (fixes, decisions) = remedies.into_iter().map(split).unzip();
    combine(join_distinct(fixes), join_distinct(decisions))
}

/// Separates a remedy into `(fix, decision)`.
fn split(remedy: Option<Remedy>) -> (Option<Remedy>, Option<Remedy>) {
    match remedy {
        Some(Remedy::Or(fix, decision)) => (Some(*fix), Some(*decision)),
        Some(decision) if decision.is_decision() => (None, Some(decision)),
        fix => (fix, None),
    }
}

/// Reverses [`split`].
fn combine(fix: Option<Remedy>, decision: Option<Remedy>) -> Option<Remedy> {
    match (fix, decision) {
        // `Remedy::or` builds a `Remedy::Or`. In the next arm, `Option::or` takes whichever part exists.
        (Some(fix), Some(decision)) => Some(fix.or(decision)),
        (fix, decision) => fix.or(decision),
    }
}

/// Returns one remedy that requires all of `remedies`, without repetitions.
fn join_distinct(remedies: Vec<Option<Remedy>>) -> Option<Remedy> {
    let mut distinct = Vec::new();
    for remedy in remedies.into_iter().flatten() {
        if !distinct.contains(&remedy) {
            distinct.push(remedy);
        }
    }
    if distinct.len() > 1 { Some(Remedy::All(distinct)) } else { distinct.pop() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_needs_a_decision_only_without_a_fix() {
        for (remedy, needs_decision) in [
            (None, false),
            (Some(Remedy::ShrinkKey), false),
            (Some(Remedy::ShrinkKey.or(Remedy::AcceptBigKey)), false),
            (Some(Remedy::AcceptBigKey), true),
            (merge_remedies([Remedy::AcceptBigKey, Remedy::ReturnKeys].map(Some)), true),
        ] {
            let cause = Reason::new("stalled", remedy.clone()).to_cause(CauseCode::ActionFailed);
            assert_eq!(cause, Cause { remedy, needs_decision, ..Cause::new(CauseCode::ActionFailed, "stalled") });
        }
    }

    #[test]
    fn merged_remedy_has_continuation_between_fixes_and_decisions() {
        let remedies = [Remedy::AwaitOtherTool.or(Remedy::AbortAndRepair), Remedy::AbortAndRepair, Remedy::FreeMemory];
        let reason = Reason::new("stalled", merge_remedies(remedies.map(Some))).followed_by(Continuation::Resume);
        let fixes = Remedy::All(vec![Remedy::AwaitOtherTool, Remedy::FreeMemory]);
        assert_eq!(reason.remedy, Some(fixes.then(Continuation::Resume).or(Remedy::AbortAndRepair)));
    }
}
