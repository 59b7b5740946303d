//! Checks that the leader's copies bring back every old key after a failover of the target, and undo no client's work
//! that has survived it.
//!
//! The model has three keys, a target whose replica can lag by any number of writes, and one failover. Clients change
//! or delete keys on the target before the failover, and on the new primary as soon as it serves them.
//!
//! This is test code for the model checker `stateright`, which tries every order of the events.

use slotkeeper_core::domain::{Checkpoint, Durability, Fork};
use stateright::{Checker as _, Model, Property};

const KEYS: usize = 3;
/// Keeps the number of states finite, on each of the two primaries.
const CLIENT_WRITES_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Method {
    /// Classic migration on Redis, where clients reach the new primary only when the leader opens the slot again.
    Classic,
    /// Classic migration on Valkey, whose replicas inherit the open slot.
    InheritedSlot,
    /// The source deletes all keys at the hand-over, and the new primary serves them at once.
    Atomic,
}

/// A deliberate protocol bug that the model must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    None,
    /// A copy is dropped when the target has the key, instead of its replica.
    DropsCopyEarly,
    /// Keys are restored without regard to the new primary's offset.
    IgnoresOffset,
    /// The restore replaces existing keys.
    Overwrites,
    /// The slot is opened again before the restore.
    OpensFirst,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Value {
    #[default]
    Absent,
    Old,
    Changed,
    /// Clients cannot tell this from `Absent`, and neither can the leader.
    Deleted,
}

/// What the leader has of one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum KeyCopy {
    #[default]
    None,
    Unmarked,
    /// The key is in the target's stream before this offset.
    Marked(usize),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Moving,
    FailedOver,
    Restored,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    phase: Phase,
    /// The target's writes. An offset is a length of this list.
    stream: Vec<(usize, Value)>,
    replicated: usize,
    /// How many keys the target has received.
    sent: usize,
    copies: [KeyCopy; KEYS],
    /// The offset of the last delete of each key that came after the leader had marked it.
    deleted_after_mark: [Option<usize>; KEYS],
    is_open: bool,
    new_primary: [Value; KEYS],
    /// The writes that the new primary has acknowledged.
    acknowledged: Vec<(usize, Value)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Event {
    Send,
    ReadOffset,
    ReadReplica,
    Client(usize, Value),
    Replicate,
    FailOver,
    Restore,
    Open,
}

/// Runs the production code that decides whether a promoted replica has the target's writes up to `offset`.
fn has_offset(replicated: usize, offset: usize) -> bool {
    let checkpoint = |name: &str, fork| Checkpoint {
        node: name.parse().unwrap(),
        run_id: name.to_owned(),
        replication_id: name.to_owned(),
        offset: offset as u64,
        fork,
        durability: Durability::None,
        uptime_ms: 0,
        evicted_keys: None,
    };
    let fork = Fork { replication_id: "target".to_owned(), offset: replicated as u64 };
    checkpoint("replica", Some(fork)).contains(&checkpoint("target", None))
}

struct Protocol(Method, Flaw);

impl Protocol {
    /// Returns how many keys the source has deleted.
    fn count_moved(&self, state: &State) -> usize {
        if self.0 == Method::Atomic && state.sent < KEYS { 0 } else { state.sent }
    }

    fn restore(&self, state: &mut State) {
        for key in 0..self.count_moved(state) {
            let is_doubtful = match state.copies[key] {
                KeyCopy::None => false,
                KeyCopy::Unmarked => true,
                KeyCopy::Marked(offset) => self.1 == Flaw::IgnoresOffset || !has_offset(state.replicated, offset),
            };
            if is_doubtful && (state.new_primary[key] != Value::Changed || self.1 == Flaw::Overwrites) {
                state.new_primary[key] = Value::Old;
            }
        }
        state.phase = Phase::Restored;
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        let is_moving = state.phase == Phase::Moving;
        let may_open = state.phase == Phase::Restored || self.1 == Flaw::OpensFirst;
        let enabled = [
            (Event::Send, is_moving && state.sent < KEYS),
            (Event::ReadOffset, is_moving),
            (Event::ReadReplica, is_moving),
            (Event::Replicate, is_moving && state.replicated < state.stream.len()),
            (Event::FailOver, is_moving),
            (Event::Restore, state.phase == Phase::FailedOver),
            (Event::Open, !is_moving && may_open),
        ];
        events.extend(enabled.into_iter().filter(|(_, is_on)| *is_on).map(|(event, _)| event));
        let writes = if is_moving { state.stream.len() - state.sent } else { state.acknowledged.len() };
        if writes < CLIENT_WRITES_MAX && (is_moving || state.is_open) {
            for key in 0..self.count_moved(state) {
                events.extend([Event::Client(key, Value::Changed), Event::Client(key, Value::Deleted)]);
            }
        }
    }

    fn next_state(&self, last: &State, event: Event) -> Option<State> {
        let mut state = last.clone();
        match event {
            Event::Send => {
                state.stream.push((state.sent, Value::Old));
                state.copies[state.sent] = KeyCopy::Unmarked;
                state.sent += 1;
            }
            Event::ReadOffset => {
                let marked =
                    if self.1 == Flaw::DropsCopyEarly { KeyCopy::None } else { KeyCopy::Marked(state.stream.len()) };
                let moved = &mut state.copies[..self.count_moved(last)];
                moved.iter_mut().filter(|copy| **copy == KeyCopy::Unmarked).for_each(|copy| *copy = marked);
            }
            Event::ReadReplica => {
                for copy in &mut state.copies {
                    if matches!(*copy, KeyCopy::Marked(offset) if offset <= last.replicated) {
                        *copy = KeyCopy::None;
                    }
                }
            }
            Event::Client(key, value) if last.phase == Phase::Moving => {
                state.stream.push((key, value));
                let is_marked_delete = value == Value::Deleted && last.copies[key] != KeyCopy::Unmarked;
                state.deleted_after_mark[key] = is_marked_delete.then_some(state.stream.len());
            }
            Event::Client(key, value) => {
                state.new_primary[key] = value;
                state.acknowledged.push((key, value));
            }
            Event::Replicate => state.replicated += 1,
            Event::FailOver => {
                for (key, value) in &last.stream[..last.replicated] {
                    state.new_primary[*key] = *value;
                }
                state.phase = Phase::FailedOver;
                state.is_open = self.0 != Method::Classic;
            }
            Event::Restore => self.restore(&mut state),
            Event::Open => state.is_open = true,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        /// Returns whether the last write of each key on the new primary stands, if it has set `value`.
        fn stands(state: &State, value: Value) -> bool {
            let last = |key| state.acknowledged.iter().rfind(|(written, _)| *written == key).map(|(_, value)| *value);
            (0..KEYS).all(|key| last(key) != Some(value) || state.new_primary[key] == value)
        }
        vec![
            Property::always("no old key is missing", |protocol: &Self, state: &State| {
                let moved = &state.new_primary[..protocol.count_moved(state)];
                state.phase != Phase::Restored || !moved.contains(&Value::Absent)
            }),
            Property::always("the new primary's writes stand", |_, state: &State| stands(state, Value::Changed)),
            Property::always("its deletes stand in a slot that was closed", |protocol: &Self, state: &State| {
                protocol.0 != Method::Classic || stands(state, Value::Deleted)
            }),
            Property::always("a replicated delete after the mark stands", |_, state: &State| {
                let is_replicated =
                    |key: &usize| state.deleted_after_mark[*key].is_some_and(|at| at <= state.replicated);
                state.phase == Phase::Moving
                    || (0..KEYS).filter(is_replicated).all(|key| state.new_primary[key] != Value::Old)
            }),
            Property::sometimes("all keys are restored", |_, state: &State| {
                state.replicated == 0 && state.new_primary == [Value::Old; KEYS]
            }),
        ]
    }
}

#[test]
fn copies_bring_back_every_old_key() {
    for method in [Method::Classic, Method::InheritedSlot, Method::Atomic] {
        Protocol(method, Flaw::None).checker().spawn_bfs().join().assert_properties();
    }
}

#[test]
fn each_flaw_breaks_a_property() {
    for (method, flaw, property) in [
        (Method::Atomic, Flaw::DropsCopyEarly, "no old key is missing"),
        (Method::Classic, Flaw::IgnoresOffset, "a replicated delete after the mark stands"),
        (Method::InheritedSlot, Flaw::Overwrites, "the new primary's writes stand"),
        (Method::Classic, Flaw::OpensFirst, "its deletes stand in a slot that was closed"),
    ] {
        Protocol(method, flaw).checker().spawn_bfs().join().assert_any_discovery(property);
    }
}
