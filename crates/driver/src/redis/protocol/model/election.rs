//! A model of the last step of a slot migration, while a replica of the source stands for election. Any message can be
//! late or lost, and the source and the controller can die between any two steps. The servers follow `cluster.c` of
//! Redis 7.0.
//!
//! Without a precaution, keys are lost like this:
//!
//! 1. All keys have moved, and the controller sends `CLUSTER SETSLOT <slot> NODE <target>` to the target. This is the
//!    target's claim.
//! 2. The source fails before its replica has heard of the claim.
//! 3. The replica is elected, and announces the slot as its own with a new, higher config epoch.
//! 4. The target gives up the slot and deletes its keys.
//!
//! A primary refuses its vote to a replica that asks for a slot whose owner has a higher config epoch. Before step 1,
//! the controller therefore sends the same `SETSLOT` command to so many other primaries (*voters*) that the rest are no
//! majority. This is the veto, and `actions::veto` implements it. It works only on a voter that knows that the target's
//! epoch is above the source's.
//!
//! This is test code for the model checker `stateright`, which tries every order of the events. A step returns `None`
//! if it cannot happen in a state, so `condition.then_some(())?` is a precondition.

use stateright::{Checker as _, Model, Property};

use crate::redis::actions::veto::count_needed;

/// A deliberate mistake in the protocol. The second test shows that each one breaks a property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    NoVeto,
    /// The veto is placed on one voter less than needed.
    OneVoterFewer,
    /// The controller does not check that the voters know the target's epoch.
    IgnoresVotersEpoch,
    /// The controller does not check that the source knows the target's epoch.
    IgnoresSourcesEpoch,
    /// The controller accepts a voter that has already voted.
    IgnoresEarlierElection,
    /// The controller does not notice a vote between its reading and the veto.
    IgnoresNewVotes,
    /// The veto is placed before the claim on servers older than Redis 7.0.13, which never drop it automatically.
    LastingVeto,
}

/// One configuration of the model.
#[derive(Clone, Copy, Debug)]
struct HandOver {
    /// The number of primaries besides the source and the target.
    others: usize,
    /// Whether the target has slots, and thus a vote.
    target_votes: bool,
    flaw: Option<Flaw>,
}

/// A primary other than the target. The first is the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Voter {
    /// Whether it knows that the target's epoch is above the source's.
    knows_epoch: bool,
    /// Whether it regards the target as the owner, because of the veto or of the claim.
    names_target: bool,
    /// Whether it has voted for the replica.
    has_voted: bool,
}

impl Voter {
    const fn refuses_stale_replica(self) -> bool {
        self.knows_epoch && self.names_target
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Controller {
    #[default]
    /// Has yet to read the epochs and votes of the voters.
    Reading,
    /// Has placed the veto on this many voters.
    Placing(usize),
    /// Has died, postponed the claim or sent it.
    Gone,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct State {
    voters: Vec<Voter>,
    /// `has_voted` of each voter when the controller read it.
    votes_read: Vec<bool>,
    controller: Controller,
    is_source_dead: bool,
    target_has_voted: bool,
    target_owns: bool,
    /// Whether the target had voted before its claim. It then claims with an epoch above the election's, so the replica
    /// cannot win the slot back.
    target_outranks: bool,
    replica_knows_claim: bool,
    /// Whether a voter has dropped the veto before the claim (see `ping`). The protocol does not prevent a loss in that
    /// short interval, so `NO_LOSS` exempts these runs.
    has_veto_expired: bool,
    are_keys_deleted: bool,
}

/// What can happen next. A `usize` is an index into `State::voters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Event {
    ControllerSteps,
    ControllerDies,
    SourceDies,
    TargetPings(usize),
    TargetPingsReplica,
    /// The source pings a voter and lists the slot as its own. A voter with the veto corrects it with an `UPDATE`
    /// message that names the target.
    Updates(usize),
    Votes(usize),
    TargetVotes,
    ReplicaWins,
}

impl HandOver {
    fn has(self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    /// Returns the number of primaries that have a vote.
    fn size(self) -> usize {
        1 + self.others + usize::from(self.target_votes)
    }

    /// Returns how many voters get the veto. They follow the source in `State::voters`. If the target has a vote, one
    /// fewer is needed, because that vote does no harm (see `State::target_outranks`).
    fn count_vetoes(self) -> usize {
        let needed = count_needed(self.size(), usize::from(self.target_votes));
        if self.has(Flaw::NoVeto) { 0 } else { needed - usize::from(self.has(Flaw::OneVoterFewer)) }
    }

    /// Takes the controller's next step: it reads the voters, places the veto on each, and then sends the claim.
    fn step(self, state: &mut State) -> Option<()> {
        match state.controller {
            Controller::Reading => {
                (state.voters[0].knows_epoch || self.has(Flaw::IgnoresSourcesEpoch)).then_some(())?;
                for voter in &state.voters[1..=self.count_vetoes()] {
                    (voter.knows_epoch || self.has(Flaw::IgnoresVotersEpoch)).then_some(())?;
                    (!voter.has_voted || self.has(Flaw::IgnoresEarlierElection)).then_some(())?;
                }
                state.votes_read = state.voters.iter().map(|voter| voter.has_voted).collect();
                state.controller = Controller::Placing(0);
            }
            Controller::Placing(placed) if placed < self.count_vetoes() => {
                let next = placed + 1;
                state.voters[next].names_target = true;
                // The controller sends `CLUSTER INFO` after the `SETSLOT`. If that shows a new vote, the veto came too
                // late, and the controller does not send the claim.
                let has_no_new_vote =
                    state.voters[next].has_voted == state.votes_read[next] || self.has(Flaw::IgnoresNewVotes);
                state.controller = if has_no_new_vote { Controller::Placing(next) } else { Controller::Gone };
            }
            Controller::Placing(_) => {
                state.target_owns = true;
                state.target_outranks = state.target_has_voted;
                state.controller = Controller::Gone;
            }
            Controller::Gone => return None,
        }
        Some(())
    }

    /// Delivers a ping of the target, with its epoch and its slots, to a voter. Before the claim, the ping does not
    /// list the slot, so the voter stops regarding the target as the owner. The veto has then *expired*.
    fn ping(self, state: &mut State, index: usize) {
        let voter = &mut state.voters[index];
        voter.knows_epoch = true;
        if state.target_owns {
            voter.names_target = true;
        } else if index > 0 && !self.has(Flaw::LastingVeto) {
            state.has_veto_expired |= std::mem::take(&mut voter.names_target);
        }
    }

    /// Returns whether the replica can win a new election once everybody has heard from the target.
    fn can_elect(self, state: &State) -> bool {
        let mut state = state.clone();
        (1..=self.others).for_each(|index| self.ping(&mut state, index));
        // After the claim, the replica has heard of it too and no longer asks for the slot, so no voter refuses.
        let willing = state.voters[1..].iter().filter(|voter| state.target_owns || !voter.refuses_stale_replica());
        willing.count() + usize::from(self.target_votes) > self.size() / 2
    }
}

impl Model for HandOver {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        vec![State { voters: vec![Voter::default(); 1 + self.others], ..State::default() }]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        events.extend([Event::ControllerSteps, Event::ControllerDies, Event::SourceDies]);
        events.extend([Event::TargetPingsReplica, Event::TargetVotes, Event::ReplicaWins]);
        // A dead source, which has index 0, takes no part.
        for index in usize::from(state.is_source_dead)..=self.others {
            events.extend([Event::TargetPings(index), Event::Updates(index), Event::Votes(index)]);
        }
    }

    fn next_state(&self, last: &State, event: Event) -> Option<State> {
        let mut state = last.clone();
        match event {
            Event::ControllerSteps => self.step(&mut state)?,
            Event::ControllerDies => state.controller = Controller::Gone,
            Event::SourceDies => state.is_source_dead = true,
            Event::TargetPings(index) => self.ping(&mut state, index),
            Event::TargetPingsReplica => state.replica_knows_claim = state.target_owns,
            // The source ignores an `UPDATE` about an epoch that it knows. Otherwise it gives up the slot.
            Event::Updates(index) => {
                state.voters[0].names_target |=
                    last.voters[index].refuses_stale_replica() && !last.voters[0].knows_epoch;
            }
            Event::Votes(index) => state.voters[index].has_voted |= !last.voters[index].refuses_stale_replica(),
            Event::TargetVotes => state.target_has_voted |= self.target_votes && !state.target_owns,
            Event::ReplicaWins => {
                let votes = state.voters.iter().filter(|voter| voter.has_voted).count();
                (votes + usize::from(state.target_has_voted) > self.size() / 2).then_some(())?;
                state.are_keys_deleted |= state.target_owns && !state.target_outranks && !state.replica_knows_claim;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_LOSS, |_, state: &State| !state.are_keys_deleted || state.has_veto_expired),
            // Before the claim, a voter with the veto redirects clients to the target, and the target to the source. If
            // the source named the target as the owner too, the two would send `MOVED` to each other forever.
            Property::always(NO_LOOP, |_, state: &State| state.target_owns || !state.voters[0].names_target),
            Property::always(CAN_ELECT, |model: &Self, state: &State| !state.is_source_dead || model.can_elect(state)),
            // Shows that the model reaches the race that it is about.
            Property::sometimes("the claim meets an election", |_, state: &State| {
                state.target_owns && state.voters[0].has_voted
            }),
        ]
    }
}

const NO_LOSS: &str = "the target keeps the keys";
const NO_LOOP: &str = "every redirect chain ends";
const CAN_ELECT: &str = "a dead source can be replaced without the controller";

#[test]
fn veto_keeps_the_keys_without_a_loop_or_a_lost_shard() {
    for (others, target_votes) in [(1, true), (2, false), (2, true), (3, false), (3, true)] {
        HandOver { others, target_votes, flaw: None }.checker().spawn_bfs().join().assert_properties();
    }
}

#[test]
fn each_simplification_breaks_a_property() {
    for (flaw, property) in [
        (Flaw::NoVeto, NO_LOSS),
        (Flaw::OneVoterFewer, NO_LOSS),
        (Flaw::IgnoresVotersEpoch, NO_LOSS),
        (Flaw::IgnoresEarlierElection, NO_LOSS),
        (Flaw::IgnoresNewVotes, NO_LOSS),
        (Flaw::IgnoresSourcesEpoch, NO_LOOP),
        (Flaw::LastingVeto, CAN_ELECT),
    ] {
        let flawed = HandOver { others: 2, target_votes: true, flaw: Some(flaw) };
        flawed.checker().spawn_bfs().join().assert_any_discovery(property);
    }
}
