//! Decides whether the replies for one value are possible. This module is pure.
//!
//! A value is a string or a field of a hash. Only one application uses it, with one command at a time, so its history
//! is a sequence. The search keeps every state that explains the replies so far, and fails when none is left.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Instant;

/// `None` stands for a missing key or field.
pub type Value = Option<i64>;
pub type Period = Range<Instant>;

pub fn overlap(a: &Period, b: &Period) -> bool {
    a.start <= b.end && b.start <= a.end
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Read,
    Increment,
    Store(Value),
}

/// What a reply says about the value.
#[derive(Clone, Copy)]
pub enum Observation {
    Before(Value),
    After(Value),
    Existed(bool),
    /// The reply only confirms the command.
    Nothing,
}

pub struct Operation {
    pub effect: Effect,
    /// `None` if the library raised an error.
    pub observation: Option<Observation>,
    /// How many attempts may have taken effect without a reply. A library sends a command again by itself.
    pub unanswered_attempts: usize,
    pub period: Period,
}

/// The anomalies that `docs/guarantees.md` allows for a value. The default allows none.
#[derive(Default)]
pub struct Allowance {
    /// A failover can lose the writes of this period.
    pub unreplicated: Option<Period>,
    /// The value can read as missing in this period, and deleting it then has no effect. It must return.
    pub hidden: Option<Period>,
    /// A deleted value can return.
    pub may_reappear: bool,
    /// Any write of this history can be lost.
    pub may_lose_writes: bool,
    /// A hidden value need not return, because the operator has chosen between two values of its key.
    pub may_discard_hidden: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    visible: Value,
    /// The copy on a target to which the source does not redirect.
    hidden: Value,
}

impl State {
    fn apply(self, effect: Effect) -> Self {
        let visible = match effect {
            Effect::Read => self.visible,
            Effect::Increment => Some(self.visible.unwrap_or(0) + 1),
            Effect::Store(value) => value,
        };
        Self { visible, ..self }
    }

    fn explains(self, effect: Effect, observation: Observation) -> bool {
        match observation {
            Observation::Before(value) => self.visible == value,
            Observation::After(value) => self.apply(effect).visible == value,
            Observation::Existed(existed) => self.visible.is_some() == existed,
            Observation::Nothing => true,
        }
    }
}

/// Returns the index of the first operation that neither the earlier ones nor `allowance` explain.
pub fn find_anomaly(initial: Value, operations: &[Operation], allowance: &Allowance) -> Option<usize> {
    let mut states = BTreeSet::from([State { visible: initial, hidden: None }]);
    let mut past = BTreeSet::from([initial]);
    let mut previous_start = None;
    for (index, operation) in operations.iter().enumerate() {
        let Operation { effect, period, .. } = operation;
        // A value can be hidden and discarded between two operations.
        let may_hide = allowance
            .hidden
            .as_ref()
            .is_some_and(|hidden| hidden.start <= period.end && previous_start.is_none_or(|start| start <= hidden.end));
        previous_start = Some(period.start);
        allowance.add_anomalies(&mut states, &past, may_hide);
        for _ in 0..operation.unanswered_attempts {
            let results: Vec<_> = states.iter().map(|state| state.apply(*effect)).collect();
            if *effect != Effect::Read {
                past.extend(results.iter().map(|state| state.visible));
            }
            states.extend(results);
            allowance.add_anomalies(&mut states, &past, may_hide);
        }
        let is_during = |other: &Option<Period>| other.as_ref().is_some_and(|other| overlap(other, period));
        if !is_during(&allowance.hidden) {
            states.retain(|state| state.hidden.is_none());
        }
        let Some(observation) = operation.observation else { continue };
        let explanations = states.iter().filter(|state| state.explains(*effect, observation));
        let results: Vec<_> = explanations.map(|state| state.apply(*effect)).collect();
        if results.is_empty() {
            return Some(index);
        }
        if *effect != Effect::Read {
            past.extend(results.iter().map(|state| state.visible));
        }
        if !is_during(&allowance.unreplicated) {
            states.clear();
        }
        states.extend(results);
    }
    None
}

impl Allowance {
    /// Adds the states that can follow without a command. `past` has the initial value and those that were written.
    fn add_anomalies(&self, states: &mut BTreeSet<State>, past: &BTreeSet<Value>, may_hide: bool) {
        if may_hide {
            add_successors(states, |state| {
                state.hidden.is_none().then_some(State { visible: None, hidden: state.visible })
            });
        }
        add_successors(states, |State { visible, hidden }| {
            let can_return = hidden.is_some() && (visible.is_none() || visible == hidden);
            can_return.then_some(State { visible: hidden, hidden: None })
        });
        if self.may_discard_hidden {
            add_successors(states, |state| Some(State { hidden: None, ..state }));
        }
        let is_deleted = states.contains(&State { visible: None, hidden: None });
        if self.may_lose_writes || (self.may_reappear && is_deleted) {
            let hidden_values: BTreeSet<_> = states.iter().map(|state| state.hidden).collect();
            for hidden in hidden_values {
                states.extend(past.iter().map(|&visible| State { visible, hidden }));
            }
        }
    }
}

fn add_successors(states: &mut BTreeSet<State>, step: impl Fn(State) -> Option<State>) {
    let successors: Vec<_> = states.iter().copied().filter_map(step).collect();
    states.extend(successors);
}

#[cfg(test)]
pub mod tests {
    use std::sync::LazyLock;
    use std::time::Duration;

    use super::*;

    /// Returns the period from the start of one operation of a test to the end of another.
    pub fn span(first: u64, last: u64) -> Period {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        *START + Duration::from_secs(2 * first)..*START + Duration::from_secs(2 * last + 1)
    }

    /// Judges commands with their replies, from the value 10. Each `?` is an unanswered attempt.
    fn judge(history: &str, allowance: &Allowance) -> Option<usize> {
        let parse = |(text, index): (&str, u64)| {
            let (name, reply) = text.split_once(' ').unwrap();
            let value = reply.parse().ok();
            let (effect, observation) = match name.trim_end_matches('?') {
                "get" => (Effect::Read, Observation::Before(value)),
                "incr" => (Effect::Increment, Observation::After(value)),
                "del" => (Effect::Store(None), Observation::Existed(reply == "1")),
                "set" => (Effect::Store(value), Observation::Nothing),
                _ => panic!("{name} is unknown"),
            };
            Operation {
                effect,
                observation: (reply != "error").then_some(observation),
                unanswered_attempts: name.matches('?').count(),
                period: span(index, index),
            }
        };
        let operations: Vec<_> = history.split(", ").zip(0..).map(parse).collect();
        find_anomaly(Some(10), &operations, allowance)
    }

    /// Each forbidden history must fail at its last operation.
    fn assert_verdicts(allowance: &Allowance, allowed: &[&str], forbidden: &[&str]) {
        for history in allowed {
            assert_eq!(judge(history, allowance), None, "{history}");
        }
        for history in forbidden {
            assert_eq!(judge(history, allowance), Some(history.matches(',').count()), "{history}");
        }
    }

    #[test]
    fn every_reply_follows_from_the_earlier_ones() {
        assert_verdicts(
            &Allowance::default(),
            &["get 10, incr 11, del 1, del 0, get nil, incr 1, set 50, get 50"],
            &["get nil", "incr 1", "incr 12", "del 0", "incr 11, get 10", "del 1, get 10", "set 50, incr 11"],
        );
    }

    #[test]
    fn an_unanswered_attempt_takes_effect_at_most_once() {
        assert_verdicts(
            &Allowance::default(),
            &["incr? 11", "incr? 12", "del? 0", "incr? error, get 10", "incr?? error, get 12"],
            &["incr? 13", "incr? 1", "get? nil", "incr error, get 11", "incr? error, get 11, get 10"],
        );
    }

    #[test]
    fn a_failover_loses_only_recent_writes() {
        assert_verdicts(
            &Allowance { unreplicated: Some(span(1, 2)), ..Allowance::default() },
            &["incr 11, incr 12, get 12, get 11", "incr 11, incr 12, del 1, incr 13"],
            &["incr 11, get 10", "get 10, get nil", "incr 11, incr 12, get 12, get 12, get 11"],
        );
    }

    #[test]
    fn a_hidden_value_must_return() {
        assert_verdicts(
            &Allowance { hidden: Some(span(1, 2)), ..Allowance::default() },
            &["incr 11, get nil, del 0, get 11"],
            &[
                "get nil",
                "get 10, get nil, get nil, get nil",
                "incr 11, get nil, get 10",
                "get 10, del 1, get 10",
                "get 10, incr 1, incr 2, get 2",
                "get 10, incr 1, incr 2, get 10",
            ],
        );
    }

    #[test]
    fn a_discard_keeps_one_of_the_two_values() {
        let hidden = Some(span(0, 1));
        assert_verdicts(
            &Allowance { hidden, may_lose_writes: true, may_discard_hidden: true, ..Allowance::default() },
            &["incr 1, incr 2, get 2", "incr 1, incr 2, get 10"],
            &["incr 1, incr 2, get 12"],
        );
    }

    #[test]
    fn a_report_excuses_lost_writes_but_not_older_data() {
        assert_verdicts(
            &Allowance { may_lose_writes: true, ..Allowance::default() },
            &["incr 11, incr 12, get 10", "del 1, get 10"],
            &["get nil", "incr 11, incr 1", "get 9"],
        );
    }

    #[test]
    fn only_a_deleted_value_reappears() {
        assert_verdicts(
            &Allowance { may_reappear: true, ..Allowance::default() },
            &["incr 11, del 1, get 10"],
            &["incr 11, get 10", "get nil", "del 1, get 7"],
        );
    }
}
