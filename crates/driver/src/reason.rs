//! The message and remediation hint of a driver error or wait.

use std::fmt;

use slotkeeper_core::domain::{Advice, Cause, CauseCode, NextStep};

/// Why an operation failed or is waiting. The executor adds a code to make it a [`Cause`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reason {
    /// What happened.
    pub message: String,
    /// What the operator can do. May be empty.
    pub hint: Hint,
}

impl Reason {
    /// Creates a reason with a hint. Use `From` for a message without one.
    pub fn new(message: impl Into<String>, hint: Hint) -> Self {
        Self { message: message.into(), hint }
    }

    /// Returns a copy whose message is prefixed with `context` and a colon.
    #[must_use]
    pub fn context(&self, context: impl fmt::Display) -> Self {
        Self::new(format!("{context}: {}", self.message), self.hint.clone())
    }

    /// Converts the reason to a cause with the given code.
    #[must_use]
    pub fn to_cause(&self, code: CauseCode) -> Cause {
        let needs_decision = self.hint.needs_decision();
        let cause = Cause { needs_decision, ..Cause::new(code, &self.message) };
        if self.hint.is_empty() { cause } else { cause.with_hint(self.hint.to_advice()) }
    }

    /// Sets the hint unless the reason already has one.
    pub(super) fn or_hint(self, hint: Hint) -> Self {
        if self.hint.is_empty() { Self { hint, ..self } } else { self }
    }

    /// If the hint says how to fix the problem, appends `follow_up`, the operator's next step, to that text.
    pub(super) fn followed_by(mut self, follow_up: impl Into<Advice>) -> Self {
        self.hint.fix = self.hint.fix.map(|fix| fix.and(follow_up));
        self
    }

    /// Returns whether the message or the hint contains `text`.
    #[cfg(test)]
    pub(crate) fn contains(&self, text: &str) -> bool {
        self.to_string().contains(text)
    }
}

impl From<String> for Reason {
    fn from(message: String) -> Self {
        Self::new(message, Hint::default())
    }
}

impl From<&str> for Reason {
    fn from(message: &str) -> Self {
        Self::new(message, Hint::default())
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.hint.is_empty() { Ok(()) } else { write!(f, "; hint: {}", self.hint) }
    }
}

/// Instructions for the operator: a fix that lets the action continue, an alternative to continuing, or both.
///
/// The two are stored separately so that a follow-up step, such as `rollout resume`, can be appended to the fix later.
/// Which step is needed depends on the state of the rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hint {
    fix: Option<Advice>,
    alternative: Option<Advice>,
}

impl Hint {
    /// Creates a hint that tells the operator how to fix the problem. The driver later appends the step that continues
    /// the rollout, such as `rollout resume`.
    pub fn fix(text: impl Into<Advice>) -> Self {
        Self { fix: Some(text.into()), ..Self::default() }
    }

    /// Creates a hint that tells the operator what to do instead of continuing, such as aborting the rollout. No
    /// follow-up step is appended to it.
    pub fn alternative(text: impl Into<Advice>) -> Self {
        Self::default().or(text)
    }

    /// Adds a second option for the operator, displayed as `<fix>; or <alternative>`.
    pub(super) fn or(self, alternative: impl Into<Advice>) -> Self {
        Self { alternative: Some(alternative.into()), ..self }
    }

    /// Combines the hints for several problems, omitting duplicates.
    pub(super) fn merge(hints: &[Self]) -> Self {
        Self {
            fix: join_distinct(hints.iter().filter_map(|hint| hint.fix.clone())),
            alternative: join_distinct(hints.iter().filter_map(|hint| hint.alternative.clone())),
        }
    }

    /// Returns whether the hint offers only commands for the rollout, and no fix for which an action could wait.
    pub(super) const fn needs_decision(&self) -> bool {
        self.fix.is_none() && self.alternative.is_some()
    }

    /// Returns whether the operator can let the action continue with an acknowledgement.
    pub(super) fn offers_ack(&self) -> bool {
        self.alternative.iter().flat_map(Advice::steps).any(|step| matches!(step, NextStep::Resume { ack: Some(_) }))
    }

    fn to_advice(&self) -> Advice {
        Advice::join(self.fix.iter().chain(&self.alternative).cloned(), "; or ").unwrap_or_default()
    }

    const fn is_empty(&self) -> bool {
        self.fix.is_none() && self.alternative.is_none()
    }
}

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_advice().fmt(f)
    }
}

fn join_distinct(texts: impl Iterator<Item = Advice>) -> Option<Advice> {
    let mut distinct = Vec::new();
    for text in texts {
        if !distinct.contains(&text) {
            distinct.push(text);
        }
    }
    Advice::join(distinct, "; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_keeps_message_and_hint_separate() {
        let cause = Reason::new("node is down", Hint::fix("start it")).to_cause(CauseCode::ActionFailed);
        assert_eq!((cause.message.as_str(), cause.hint.as_deref()), ("node is down", Some("start it")));
        assert_eq!(Reason::from("node is down").to_cause(CauseCode::ActionFailed).hint, None);
    }

    #[test]
    fn merged_hint_has_follow_up_between_fixes_and_alternatives() {
        let hints = [Hint::fix("close 5").or("abort"), Hint::alternative("abort"), Hint::fix("start it")];
        let hint = Hint::merge(&hints);
        let hint = Reason::new("stalled", hint).followed_by(", then resume").hint;
        assert_eq!(hint.to_string(), "close 5; start it, then resume; or abort");
    }
}
