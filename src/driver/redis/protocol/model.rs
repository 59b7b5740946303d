//! The protocol under every interleaving: two coordinators one after the other, a client that writes, gossip, servers that
//! die and come back or fail over, between any two steps. One slot with two keys tells all that a key can suffer.
//!
//! What the servers do with each command is that of `cluster.c` in Redis 7.0. They are durable (`appendfsync always`), and
//! a replica has what its primary acknowledged; it has no flags of open slots, for those are not replicated. It may still have the last
//! key that its primary gave away.

use stateright::{Model, Property};

use super::super::ownership::check_claim;
use super::{End, Ends, Flag, Step, back, forward};

type Id = usize;
/// One key may have moved while the other has not.
const KEYS: usize = 2;

const SOURCE: Id = 0;
const SOURCE_REPLICA: Id = 1;
const TARGET: Id = 2;
const TARGET_REPLICA: Id = 3;
/// Some other master, to which a source that holds the slot sends its clients: it sends them back.
const ELSEWHERE: Id = 4;
const FROM: [Id; 2] = [SOURCE, SOURCE_REPLICA];
const TO: [Id; 2] = [TARGET, TARGET_REPLICA];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Server {
    up: bool,
    master: bool,
    /// The owner of the slot by what it knows, and the config epoch of that claim.
    owner: Id,
    claim: u8,
    /// Its own config epoch.
    epoch: u8,
    flag: Option<Flag<Id>>,
    /// Version of each key's value.
    values: [Option<u8>; KEYS],
    /// It was a replica: what it has is never taken for newer than what the other end has.
    took_over: bool,
}

impl Server {
    fn owns(&self, me: Id) -> bool {
        self.owner == me
    }

    /// Whether a client that was sent here by `ASK` is answered.
    fn answers_asking(&self, me: Id) -> bool {
        self.up && (self.owns(me) || matches!(self.flag, Some(Flag::Importing(_))))
    }
}

/// A controller in its term: what it saw, and the command it is about to send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Coordinator {
    ending: bool,
    source: Option<(Id, End<Id>)>,
    hand: Option<(Step, Id, Id)>,
    done: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    servers: [Server; 4],
    /// The newest acknowledged version of each key, and whether its deletion was acknowledged since.
    acknowledged: [u8; KEYS],
    deleted: [bool; KEYS],
    /// A key with its value on its way to a target that did not answer in time.
    late: Option<(usize, u8, Id)>,
    /// The last key that a server gave away, as its replica may still have it.
    behind: Option<(Id, usize, u8)>,
    /// Keys that were left when that happened, as the coordinator knows.
    unsettled: [bool; KEYS],
    current_epoch: u8,
    /// The leader of the second term comes after that of the first, whose command may still be on its way.
    coordinators: [Coordinator; 2],
    leader: usize,
    writes: u8,
    crashes: u8,
    failovers: u8,
    deletes: u8,
    stalls: u8,
    /// What was lost of itself: the model says so where it happens.
    looked_wrong: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Happens {
    /// The coordinator reads the source, and then the target and decides.
    LookAtSource(usize),
    LookAtTarget(usize),
    /// Its command reaches the server.
    Send(usize),
    /// `MIGRATE` has copied the key, and the server dies before it deletes its own.
    SendAndDie(usize),
    /// `MIGRATE` has sent a key, and the target does not answer in time.
    SendInVain(usize),
    /// The target reads what was sent then.
    Late,
    Delete(usize),
    /// The leader is deposed; the next one goes on, or takes back.
    Depose {
        ending: bool,
    },
    Write(usize),
    Gossip(Id, Id),
    Crash(Id),
    Restart(Id),
    /// The target completes an atomic import, saves its claim and fails. Its replica is promoted without the slot or
    /// its keys. The former primary can restart at any later time.
    FailOverAtHandOver {
        source_notified: bool,
    },
    /// The replica may not have heard of the last key that went.
    FailOver {
        id: Id,
        behind: bool,
    },
}

/// What is wrong with the protocol, to see that the model finds it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Flaw {
    #[default]
    None,
    EarlyFinalise,
    SourceFirst,
    DirtyAbort,
    NoFence,
    /// The source goes on sending clients to a target that did not answer.
    NoHold,
    /// A replica that took over is believed like its primary.
    TrustedReplica,
    /// The coordinator treats every node of a shard as its primary and skips the ownership invariant.
    NoOwnershipCheck,
}

#[derive(Clone, Debug, Default)]
struct Move {
    flaw: Flaw,
    writes: u8,
    crashes: u8,
    failovers: u8,
    deletes: u8,
    stalls: u8,
    aborts: bool,
    /// Whether the run starts with [`Happens::FailOverAtHandOver`].
    interrupted_hand_over: bool,
}

impl State {
    /// What clients were told last of a key.
    fn newest(&self, key: usize) -> Option<u8> {
        (!self.deleted[key]).then_some(self.acknowledged[key])
    }
}

impl Move {
    /// The primary of a shard: the one that says it is.
    fn primary(state: &State, shard: [Id; 2]) -> Option<Id> {
        shard.into_iter().rfind(|&id| state.servers[id].master).filter(|&id| state.servers[id].up)
    }

    /// Returns the former primary of the target if it still owns the slot, under the conditions of `Recovery::find`.
    fn former_primary(&self, state: &State) -> Option<Id> {
        let server = &state.servers[TARGET];
        let is_split = server.up && server.master && server.owns(TARGET) && state.servers[TARGET_REPLICA].master;
        let primaries = [SOURCE, TARGET_REPLICA].map(|id| (id, &state.servers[id]));
        let is_reported = primaries.iter().any(|(_, primary)| primary.up && primary.owner == TARGET);
        let is_superseded =
            primaries.iter().any(|(id, primary)| primary.up && primary.owns(*id) && primary.epoch > server.epoch);
        (is_split && state.servers[SOURCE].up && is_reported && !is_superseded && self.flaw != Flaw::NoOwnershipCheck)
            .then_some(TARGET)
    }

    /// Applies the ownership invariant as `authorize_claim` does.
    fn is_authorized(&self, state: &State, (step, at, peer): (Step, Id, Id), mut probes: Vec<End<Id>>) -> bool {
        // These flaws show what an unchecked claim does.
        if matches!(self.flaw, Flaw::NoOwnershipCheck | Flaw::EarlyFinalise) {
            return true;
        }
        let claimant = match step {
            Step::Own => at,
            Step::Release => peer,
            _ => return true,
        };
        let owners = probes.iter().filter(|probe| probe.owner == Some(probe.me));
        let newest = owners.map(|probe| state.servers[probe.me].epoch).max();
        let is_superseded = |id: &Id| newest > Some(state.servers[*id].epoch);
        for owner in [probes[0].owner, probes[1].owner].into_iter().flatten() {
            if state.servers[owner].up && !is_superseded(&owner) && probes.iter().all(|probe| probe.me != owner) {
                probes.push(Self::end(state, owner));
            }
        }
        check_claim(&claimant, &probes, is_superseded).is_ok()
    }

    fn end(state: &State, me: Id) -> End<Id> {
        let Server { owner, flag, values, .. } = &state.servers[me];
        End { me, owner: Some(*owner), flag: flag.clone(), keys: values.iter().flatten().count() as u64 }
    }

    /// What the coordinator is to do after both looks: the step, the server it goes to, and its peer.
    fn decide(&self, coordinator: &Coordinator, source: &End<Id>, target: &End<Id>) -> Option<(Step, Id, Id)> {
        let as_unopened;
        let source = if source.flag == Some(Flag::Migrating(ELSEWHERE)) && !coordinator.ending {
            as_unopened = End { flag: None, ..source.clone() };
            &as_unopened
        } else {
            source
        };
        let (source, target, from, to): (_, _, &[Id], &[Id]) = if source.me == TARGET {
            (source, target, &[TARGET, SOURCE], &[TARGET_REPLICA])
        } else if coordinator.ending && target.owner == Some(target.me) {
            (target, source, &TO, &FROM)
        } else {
            (source, target, &FROM, &TO)
        };
        let handed_over = target.owner == Some(target.me);
        let ends = Ends { source, target, from, to };
        let taken_back = coordinator.ending && from == FROM;
        let step = match self.flaw {
            Flaw::DirtyAbort if taken_back && source.flag.is_none() => {
                if target.flag.is_some() {
                    Step::CloseTarget
                } else {
                    Step::Done
                }
            }
            _ if taken_back => back(&ends).ok()?,
            Flaw::EarlyFinalise if forward(&ends) == Ok(Step::Drain) && !handed_over => Step::Own,
            Flaw::SourceFirst if forward(&ends) == Ok(Step::Own) && source.owner == Some(source.me) => Step::Release,
            _ => forward(&ends).ok()?,
        };
        Some(match step {
            Step::Drain if taken_back => (step, target.me, source.me),
            Step::Import | Step::Own | Step::CloseTarget => (step, target.me, source.me),
            Step::Migrate | Step::Drain | Step::Release | Step::CloseSource | Step::Done => {
                (step, source.me, target.me)
            }
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Served(Id),
    /// Redirected in a circle, or sent to who refuses.
    Nobody,
    Down,
}

impl Model for Move {
    type State = State;
    type Action = Happens;

    fn init_states(&self) -> Vec<State> {
        let server = |master, epoch, value| Server {
            up: true,
            master,
            owner: SOURCE,
            claim: 2,
            epoch,
            flag: None,
            values: [value; KEYS],
            took_over: false,
        };
        let servers = [server(true, 2, Some(1)), server(false, 2, None), server(true, 1, None), server(false, 1, None)];
        vec![State {
            servers,
            acknowledged: [1; KEYS],
            deleted: [false; KEYS],
            late: None,
            behind: None,
            unsettled: [false; KEYS],
            current_epoch: 2,
            coordinators: Default::default(),
            leader: 0,
            writes: self.writes,
            crashes: self.crashes,
            failovers: self.failovers,
            deletes: self.deletes,
            stalls: self.stalls,
            looked_wrong: false,
        }]
    }

    fn actions(&self, state: &State, happens: &mut Vec<Happens>) {
        if self.interrupted_hand_over && !state.servers[TARGET_REPLICA].master {
            return happens
                .extend([false, true].map(|source_notified| Happens::FailOverAtHandOver { source_notified }));
        }
        for (n, coordinator) in state.coordinators.iter().enumerate().take(state.leader + 1) {
            let leads = n == state.leader;
            match (&coordinator.hand, &coordinator.source) {
                (Some((step, ..)), _) => {
                    happens.push(Happens::Send(n));
                    // A key that is at both ends when a dead source is back, and is deleted before anybody looks: nothing tells
                    // the target's copy from one that the source had given away.
                    if *step == Step::Drain && state.crashes > 0 && self.deletes == 0 {
                        happens.push(Happens::SendAndDie(n));
                    }
                    if *step == Step::Drain && state.stalls > 0 {
                        happens.push(Happens::SendInVain(n));
                    }
                }
                (None, None) if leads && !coordinator.done => happens.push(Happens::LookAtSource(n)),
                (None, Some(_)) if leads => happens.push(Happens::LookAtTarget(n)),
                _ => {}
            }
        }
        // The next leader does not know which keys were left: those that are deleted until it leads may be back.
        if state.leader == 0 && state.unsettled == [false; KEYS] {
            happens.push(Happens::Depose { ending: false });
            if self.aborts {
                happens.push(Happens::Depose { ending: true });
            }
        }
        if state.writes > 0 {
            happens.extend((0..KEYS).map(Happens::Write));
        }
        if state.deletes > 0 {
            happens.extend((0..KEYS).map(Happens::Delete));
        }
        if state.late.is_some() {
            happens.push(Happens::Late);
        }
        for (id, server) in state.servers.iter().enumerate() {
            if server.up && server.master && server.owns(id) {
                let others =
                    (0..4).filter(|&other| other != id && state.servers[other].up && state.servers[other].master);
                happens.extend(others.map(|other| Happens::Gossip(id, other)));
            }
            if server.up && server.master && state.crashes > 0 {
                happens.push(Happens::Crash(id));
            }
            if !server.up && server.master {
                happens.push(Happens::Restart(id));
                if state.failovers > 0 && id % 2 == 0 {
                    happens.push(Happens::FailOver { id, behind: false });
                    if state.behind.is_some_and(|(at, ..)| at == id) {
                        happens.push(Happens::FailOver { id, behind: true });
                    }
                }
            }
        }
    }

    fn next_state(&self, last: &State, happens: Happens) -> Option<State> {
        let mut state = last.clone();
        match happens {
            Happens::LookAtSource(n) => {
                let source = self.former_primary(&state).or(Self::primary(&state, FROM))?;
                state.coordinators[n].source = Some((source, Self::end(&state, source)));
            }
            Happens::LookAtTarget(n) => {
                let target = Self::primary(&state, TO)?;
                let target = Self::end(&state, target);
                let (_, source) = state.coordinators[n].source.take()?;
                let decided = self.decide(&state.coordinators[n], &source, &target)?;
                if !self.is_authorized(&state, decided, vec![source, target]) {
                    return None;
                }
                if let (Step::Migrate | Step::Drain, sender, receiver) = decided
                    && Self::withdraw_losing_claim(&mut state, sender, receiver)
                {
                    return Some(state);
                }
                if decided.0 == Step::Done {
                    state.coordinators[n].done = true;
                    let ending = state.coordinators[n].ending;
                    state.looked_wrong |= !is_complete(&state, ending);
                } else {
                    state.coordinators[n].hand = Some(decided);
                }
            }
            Happens::Send(n) | Happens::SendAndDie(n) => {
                let (step, at, peer) = state.coordinators[n].hand.take()?;
                let dies = matches!(happens, Happens::SendAndDie(_));
                state.crashes -= u8::from(dies);
                Self::obey(&mut state, step, at, peer, dies);
            }
            Happens::SendInVain(n) => {
                let (_, at, peer) = state.coordinators[n].hand.take()?;
                state.stalls -= 1;
                self.migrate_in_vain(&mut state, at, peer);
            }
            Happens::Late => {
                let (key, value, at) = state.late.take()?;
                if state.servers[at].answers_asking(at) {
                    // `BUSYKEY` where there is one.
                    state.servers[at].values[key].get_or_insert(value);
                }
            }
            Happens::Depose { ending } => {
                state.leader = 1;
                state.coordinators[1].ending = ending;
                state.coordinators[0].source = None;
                // The fence: what the deposed one had in hand reaches nobody.
                if self.flaw != Flaw::NoFence {
                    state.coordinators[0].hand = None;
                }
            }
            Happens::Write(key) => {
                let Route::Served(at) = Self::route(&state, key) else { return None };
                state.writes -= 1;
                state.acknowledged[key] += 1;
                state.deleted[key] = false;
                state.servers[at].values[key] = Some(state.acknowledged[key]);
            }
            Happens::Delete(key) => {
                let Route::Served(at) = Self::route(&state, key) else { return None };
                state.deletes -= 1;
                state.deleted[key] = true;
                state.servers[at].values[key].take()?;
            }
            Happens::Gossip(from, to) => Self::gossip(&mut state, from, to),
            Happens::Crash(id) => {
                state.crashes -= 1;
                state.servers[id].up = false;
            }
            Happens::Restart(id) => state.servers[id].up = true,
            Happens::FailOverAtHandOver { source_notified } => {
                Self::fail_over_at_hand_over(&mut state, source_notified)
            }
            Happens::FailOver { id, behind } => self.fail_over(&mut state, id, behind),
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("an acknowledged write is held", |_, state: &State| {
                let masters = || state.servers.iter().filter(|server| server.master);
                let held = |key: usize| masters().filter_map(|server| server.values[key]).max();
                (0..KEYS).all(|key| state.deleted[key] || held(key) == Some(state.acknowledged[key]))
            }),
            Property::always("who serves has the newest value", |model: &Self, state: &State| {
                // While a move is taken back, keys that had left are missed until they are home; a replica that takes
                // over without the flags of its primary misses those that had left.
                if model.failovers > 0 || model.interrupted_hand_over || state.coordinators[1].ending {
                    return true;
                }
                (0..KEYS).all(|key| match Self::route(state, key) {
                    Route::Served(at) => state.servers[at].values[key] == state.newest(key),
                    Route::Nobody | Route::Down => true,
                })
            }),
            Property::always("somebody serves", |model: &Self, state: &State| {
                model.failovers > 0
                    || model.interrupted_hand_over
                    || (0..KEYS).all(|key| Self::route(state, key) != Route::Nobody)
            }),
            Property::always("done is done", |_, state: &State| !state.looked_wrong),
            Property::sometimes("a move comes to its end", |_, state: &State| state.coordinators[0].done),
            Property::sometimes("a successor brings it to its end", |_, state: &State| {
                state.coordinators[1].done && !state.coordinators[1].ending && state.acknowledged != [1; KEYS]
            }),
        ]
    }
}

/// The slot is where it belongs, closed, with its key, and nowhere else.
fn is_complete(state: &State, ending: bool) -> bool {
    let (home, other) = if ending { (FROM, TO) } else { (TO, FROM) };
    let [home, other] = [home, other].map(|shard| Move::primary(state, shard));
    let (Some(home), Some(other)) = (home, other) else { return true };
    let (at, away) = (&state.servers[home], &state.servers[other]);
    at.owns(home)
        && at.flag.is_none()
        && at.values == [0, 1].map(|key| state.newest(key))
        && away.flag.is_none()
        && away.values == [None; KEYS]
        && !away.owns(other)
}

mod servers;
mod tests;
