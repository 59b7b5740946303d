//! A model of the window and of confirmed ownership, with a replica that lags by any number of writes and gossip
//! messages. The target can fail over at any time, and the leader can change at any time.
//!
//! `MIGRATE` deletes a key on the source at once, so a failover of the target loses the keys that its replica lacks.
//! The *window* limits their number. To free it, the leader *confirms* the keys: it reads the target's replication
//! offset, and waits until the replica has reached it. The action ends only when the replica also knows the new owner.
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
    /// The keys that the leader counts as unconfirmed.
    used: usize,
    /// The offset that the leader has read from the target, while it waits for the replica.
    awaited: Option<usize>,
    /// The offset that the replica was last seen to have.
    confirmed: usize,
    /// The offset that was committed with the finished action.
    arrival: Option<usize>,
    has_failed_over: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Event {
    Migrate,
    /// The leader begins a confirmation.
    ReadOffset,
    /// The leader sees that the replica has the offset, which ends the confirmation.
    ReadReplica,
    /// The target makes itself the owner.
    Claim,
    Finish,
    /// A new leader takes over.
    Depose,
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
    /// This uses the real `Checkpoint::contains`. The replica's `Fork` says how much of the target's stream it had.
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

impl Model for Flaw {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        // A leader cannot know what its predecessor has sent, so it begins with a full window.
        vec![State { used: WINDOW, ..State::default() }]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        use Event as E;
        let moved = count_keys(&state.stream);
        let is_idle = state.awaited.is_none() && state.arrival.is_none();
        let knows_owner = state.replica_knows_owner || *self == Self::UnconfirmedOwner;
        let enabled = [
            (E::Migrate, is_idle && moved < KEYS && (state.used < WINDOW || *self == Self::NoWindow)),
            (E::ReadOffset, is_idle),
            (E::ReadReplica, state.awaited.is_some_and(|offset| state.replicated >= offset)),
            (E::Claim, is_idle && moved == KEYS && state.used == 0),
            (E::Finish, is_idle && state.target_owns && state.used == 0 && knows_owner),
            (E::Depose, true),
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
                state.used += 1;
            }
            Event::ReadOffset => state.awaited = Some(state.stream.len()),
            Event::ReadReplica => {
                state.confirmed = state.awaited.take()?;
                state.used = 0;
            }
            Event::Claim => state.target_owns = true,
            Event::Finish => state.arrival = Some(state.confirmed),
            Event::Depose => {
                state.awaited = None;
                state.used = if *self == Self::ForgottenWindow { 0 } else { WINDOW };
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
                state.arrival.is_none() || state.lost_keys() == 0
            }),
            Property::always("a finished action keeps its owner", |_, state: &State| {
                state.arrival.is_none() || state.replica_knows_owner
            }),
            Property::always("a lossless failover is provable", |_, state: &State| {
                state.arrival.is_none_or(|offset| state.proves(offset))
            }),
            Property::sometimes("a failover follows the action", |_, state: &State| {
                state.arrival.is_some() && state.has_failed_over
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
