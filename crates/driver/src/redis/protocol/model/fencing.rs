//! A model of fencing on one server. The former leader can stall between any two of its steps, and reconnects whenever
//! its connection is closed.
//!
//! *Fencing* keeps the command of a former Raft leader from running after its successor has begun. Each leader names
//! its connection, and only then checks its lease and sends the command. The successor lists the server's clients and
//! kills the named connections of earlier leaders, which discards their unread commands. A connection that it misses
//! was named after the lease had expired, so its lease check fails.
//!
//! This is test code for the model checker `stateright`, which lets the three actors take steps in every order.

use stateright::{Checker as _, Model, Property};

/// A step of the former leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Connect,
    Name,
    CheckLease,
    Send,
}

/// One variant of the protocol.
#[derive(Clone, Copy, Debug)]
struct Fencing {
    /// The order in which the former leader repeats its steps.
    order: [Step; 4],
    /// Whether the successor kills a named connection.
    kills: bool,
}

/// The former leader's connection to the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Link {
    #[default]
    Closed,
    Unnamed,
    Named,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Successor {
    #[default]
    NotElected,
    /// The former leader's lease has expired.
    Elected,
    /// The successor has read `CLIENT LIST`, which showed a named connection or not.
    Listed(bool),
    /// The successor has finished fencing, and sends its own commands.
    Acting,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// The index of the former leader's next step.
    next: usize,
    link: Link,
    /// Whether a command has arrived that the server has not read yet.
    is_queued: bool,
    successor: Successor,
    has_run_stale_command: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Actor {
    FormerLeader,
    Successor,
    Server,
}

impl Fencing {
    /// Takes the former leader's next step. Returns `None` if its lease check fails, which stops it for good.
    fn advance_former_leader(self, state: &mut State) -> Option<()> {
        match self.order[state.next] {
            Step::Connect if state.link == Link::Closed => state.link = Link::Unnamed,
            Step::Connect => {}
            Step::Name | Step::Send if state.link == Link::Closed => {
                // The successor has killed the connection, so begin again.
                state.next = 0;
                return Some(());
            }
            Step::Name => state.link = Link::Named,
            Step::CheckLease => (state.successor == Successor::NotElected).then_some(())?,
            Step::Send => state.is_queued = true,
        }
        state.next = (state.next + 1) % self.order.len();
        Some(())
    }

    fn advance_successor(self, state: &mut State) {
        if state.successor == Successor::Listed(true) && self.kills {
            state.link = Link::Closed;
            state.is_queued = false;
        }
        state.successor = match state.successor {
            Successor::NotElected => Successor::Elected,
            Successor::Elected => Successor::Listed(state.link == Link::Named),
            Successor::Listed(_) | Successor::Acting => Successor::Acting,
        };
    }
}

impl Model for Fencing {
    type State = State;
    type Action = Actor;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actors: &mut Vec<Actor>) {
        actors.extend([Actor::FormerLeader, Actor::Successor, Actor::Server]);
    }

    fn next_state(&self, last: &State, actor: Actor) -> Option<State> {
        let mut state = last.clone();
        match actor {
            Actor::FormerLeader => self.advance_former_leader(&mut state)?,
            Actor::Successor => self.advance_successor(&mut state),
            Actor::Server => {
                let is_read = std::mem::take(&mut state.is_queued);
                state.has_run_stale_command |= is_read && state.successor == Successor::Acting;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_STALE_COMMAND, |_, state: &State| !state.has_run_stale_command),
            Property::sometimes("a command is sent after the election", |_, state: &State| {
                state.is_queued && state.successor == Successor::Elected
            }),
        ]
    }
}

const NO_STALE_COMMAND: &str = "no stale command runs after the successor has begun";
const PROTOCOL: Fencing = Fencing { order: [Step::Connect, Step::Name, Step::CheckLease, Step::Send], kills: true };

#[test]
fn named_connections_fence_a_former_leader() {
    PROTOCOL.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_flaw_lets_a_stale_command_through() {
    for flawed in [
        Fencing { kills: false, ..PROTOCOL },
        Fencing { order: [Step::CheckLease, Step::Connect, Step::Name, Step::Send], ..PROTOCOL },
        Fencing { order: [Step::Connect, Step::CheckLease, Step::Name, Step::Send], ..PROTOCOL },
    ] {
        flawed.checker().spawn_bfs().join().assert_any_discovery(NO_STALE_COMMAND);
    }
}
