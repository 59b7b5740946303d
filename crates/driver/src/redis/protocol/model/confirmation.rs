//! Checks that a failover of the target loses only a bounded number of keys during the move of a slot, and none after
//! it.
//!
//! The model has one target primary, its replica, and the leader that drives the move. The replica can lag by any
//! number of writes and gossip messages. The target can fail over at any time, and another controller can become the
//! leader at any time.
//!
//! `MIGRATE` deletes a key on the source at once, so a failover of the target loses the keys that its replica lacks.
//! The leader therefore moves at most `WINDOW` keys, and then *confirms* them: it reads the target's replication
//! offset, and waits until the replica has reached it. The action ends only when all keys are confirmed and the replica
//! also knows that the target owns the slot.
//!
//! This is test code for the model checker `stateright`, which tries every order of the events.

use slotkeeper_core::domain::{Checkpoint, Durability, Fork};
use stateright::{Checker as _, Model, Property};

/// The number of keys to move. It exceeds the window, so that the window fills more than once.
const KEYS: usize = 5;
/// The most keys that may be unconfirmed.
const WINDOW: usize = 2;

/// A deliberate protocol bug that the model must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    None,
    /// The leader moves keys without waiting for confirmations.
    NoWindow,
    /// A new leader assumes that the window is empty.
    ForgottenWindow,
    /// The action ends without asking the replica for the owner.
    UnconfirmedOwner,
}

/// An entry of the target's replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Write {
    MovedKey,
    Client,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// The target's writes. An offset is a length of this list.
    stream: Vec<Write>,
    /// How much of `stream` the replica has.
    replicated: usize,
    target_owns: bool,
    replica_knows_owner: bool,
    /// The keys that the leader counts as unconfirmed. It moves no more while this is `WINDOW`.
    unconfirmed: usize,
    /// The offset that the leader has read from the target, while it waits for the replica.
    awaited: Option<usize>,
    /// The offset that the replica was last seen to have.
    confirmed: usize,
    /// The confirmed offset at the end of the action, which the leader stores in the Raft log. `None` until then.
    final_offset: Option<usize>,
    has_failed_over: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Event {
    Migrate,
    /// The leader begins a confirmation.
    ReadOffset,
    /// The leader sees that the replica has the offset, which ends the confirmation.
    ReadReplica,
    /// The target becomes the owner through `CLUSTER SETSLOT NODE`.
    Claim,
    /// The leader records that the action is done.
    Finish,
    /// A new leader takes over.
    ChangeLeader,
    ClientWrite,
    Replicate,
    /// The replica learns that the target owns the slot.
    Gossip,
    FailOver,
}

fn count_keys(writes: &[Write]) -> usize {
    writes.iter().filter(|write| **write == Write::MovedKey).count()
}

impl State {
    fn lost_keys(&self) -> usize {
        if self.has_failed_over { count_keys(&self.stream[self.replicated..]) } else { 0 }
    }

    /// Returns whether the promoted replica can be shown to have the target's writes up to `offset`.
    ///
    /// This runs the production code that decides after a failover whether to report lost keys. A `Checkpoint` is a
    /// server's replication ID and offset. Its `Fork` is how much of the former primary's stream a promoted replica
    /// had. `contains` compares only those, so the other fields are fillers.
    fn proves(&self, offset: usize) -> bool {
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
        let fork = Fork { replication_id: "target".to_owned(), offset: self.replicated as u64 };
        checkpoint("replica", Some(fork)).contains(&checkpoint("target", None))
    }
}

// Each `Flaw` is one variant of the protocol, and `Flaw::None` is the real one.
impl Model for Flaw {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        // A leader cannot know what its predecessor has sent, so it begins with a full window.
        vec![State { unconfirmed: WINDOW, ..State::default() }]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        use Event as E;
        let moved = count_keys(&state.stream);
        // The leader is neither waiting for a confirmation nor done.
        let is_idle = state.awaited.is_none() && state.final_offset.is_none();
        let knows_owner = state.replica_knows_owner || *self == Self::UnconfirmedOwner;
        let enabled = [
            (E::Migrate, is_idle && moved < KEYS && (state.unconfirmed < WINDOW || *self == Self::NoWindow)),
            (E::ReadOffset, is_idle),
            (E::ReadReplica, state.awaited.is_some_and(|offset| state.replicated >= offset)),
            (E::Claim, is_idle && moved == KEYS && state.unconfirmed == 0),
            (E::Finish, is_idle && state.target_owns && state.unconfirmed == 0 && knows_owner),
            (E::ChangeLeader, true),
            // Two client writes keep the number of states finite.
            (E::ClientWrite, state.stream.len() - moved < 2),
            (E::Replicate, state.replicated < state.stream.len()),
            (E::Gossip, state.target_owns),
            (E::FailOver, true),
        ];
        events
            .extend(enabled.into_iter().filter(|(_, is_on)| *is_on && !state.has_failed_over).map(|(event, _)| event));
    }

    fn next_state(&self, last: &State, event: Event) -> Option<State> {
        let mut state = last.clone();
        match event {
            Event::Migrate => {
                state.stream.push(Write::MovedKey);
                state.unconfirmed += 1;
            }
            Event::ReadOffset => state.awaited = Some(state.stream.len()),
            Event::ReadReplica => {
                state.confirmed = state.awaited.take()?;
                state.unconfirmed = 0;
            }
            Event::Claim => state.target_owns = true,
            Event::Finish => state.final_offset = Some(state.confirmed),
            Event::ChangeLeader => {
                state.awaited = None;
                state.unconfirmed = if *self == Self::ForgottenWindow { 0 } else { WINDOW };
            }
            Event::ClientWrite => state.stream.push(Write::Client),
            Event::Replicate => state.replicated += 1,
            Event::Gossip => state.replica_knows_owner = true,
            Event::FailOver => state.has_failed_over = true,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("loss fits in the window", |_, state: &State| state.lost_keys() <= WINDOW),
            Property::always("a finished action keeps its keys", |_, state: &State| {
                state.final_offset.is_none() || state.lost_keys() == 0
            }),
            Property::always("a finished action keeps its owner", |_, state: &State| {
                state.final_offset.is_none() || state.replica_knows_owner
            }),
            Property::always("a lossless failover is provable", |_, state: &State| {
                state.final_offset.is_none_or(|offset| state.proves(offset))
            }),
            Property::sometimes("a failover follows the action", |_, state: &State| {
                state.final_offset.is_some() && state.has_failed_over
            }),
            Property::sometimes("a failover loses the entire window", |_, state: &State| state.lost_keys() == WINDOW),
        ]
    }
}

#[test]
fn confirmed_moves_bound_the_loss() {
    Flaw::None.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_flaw_breaks_a_property() {
    for (flaw, property) in [
        (Flaw::NoWindow, "loss fits in the window"),
        (Flaw::ForgottenWindow, "loss fits in the window"),
        (Flaw::UnconfirmedOwner, "a finished action keeps its owner"),
    ] {
        flaw.checker().spawn_bfs().join().assert_any_discovery(property);
    }
}
