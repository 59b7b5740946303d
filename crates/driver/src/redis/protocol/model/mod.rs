//! A model of the classic migration of one slot with two keys. It is checked under every interleaving of two successive
//! Raft leaders (called coordinators), client writes, gossip, crashes and failovers.
//!
//! A coordinator probes both primaries, sends the one `SlotStep` that follows from it, and probes again. An undisturbed
//! migration has these steps:
//!
//! 1. `Import`: `SETSLOT IMPORTING` on the target.
//! 2. `Migrate`: `SETSLOT MIGRATING` on the source.
//! 3. `MoveKeys`: `MIGRATE`, until the source has no keys left.
//! 4. `Own`: `SETSLOT NODE <target>` on the target, which thereby claims the slot.
//! 5. `Release`: the same command on the source. Steps 4 and 5 are the hand-over.
//!
//! A rollback before the hand-over returns the keys, and clears the flags with `SETSLOT STABLE` (`CloseSource` and
//! `CloseTarget`). After the hand-over, it is a migration in the opposite direction.
//!
//! Servers follow `cluster.c` in Redis 7.0 and use `appendfsync always`. A replica has every acknowledged write but no
//! slot flags. It may still have the last key that its primary migrated. The model makes two assumptions, which
//! separate models check: `confirmation` limits what a real replica lacks, and `fencing` discards the late commands of
//! a former leader.
//!
//! This is test code for the model checker `stateright`. `actions` lists the events that can happen in a state,
//! `next_state` applies one or returns `None` if it has no effect, and `properties` must hold in every reachable state
//! (`always`) or in at least one (`sometimes`). The coordinators select their steps with the driver's real `forward`,
//! `back` and `check_claim`. `servers` has the servers' behavior, and `tests` runs the checks.

use stateright::{Model, Property};

use super::{Flag, SlotPair, SlotState, SlotStep, back, forward};
use crate::redis::ownership::check_claim;

/// An index into `State::servers`. A primary has an even index, and its replica the next one.
type Id = usize;
/// Two keys are enough to model a partly migrated slot: one has moved and the other has not.
const KEYS: usize = 2;

const SOURCE: Id = 0;
const SOURCE_REPLICA: Id = 1;
const TARGET: Id = 2;
const TARGET_REPLICA: Id = 3;
/// A primary outside the migration. After a `MIGRATE` has timed out, its key may still arrive on the target. Suppose
/// that a client then deletes the key on the source: the next read would be sent to the target, and find the old value.
/// The source therefore marks the slot as `MIGRATING` to this node instead, until the coordinator has cleaned up.
const THIRD_PRIMARY: Id = 4;
/// The nodes of the source's shard, and in `TO` those of the target's.
const FROM: [Id; 2] = [SOURCE, SOURCE_REPLICA];
const TO: [Id; 2] = [TARGET, TARGET_REPLICA];

/// One server's data and its view of the slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Server {
    up: bool,
    is_primary: bool,
    /// The slot's owner according to this server. `claim` is the config epoch with which that owner took the slot.
    owner: Id,
    claim: u8,
    /// This server's config epoch.
    epoch: u8,
    flag: Option<Flag<Id>>,
    /// Version of each key's value.
    values: [Option<u8>; KEYS],
    /// Whether the server was promoted from a replica. If so, its copy of a duplicate key is never assumed to be the
    /// newer one.
    was_promoted: bool,
}

impl Server {
    fn owns(&self, me: Id) -> bool {
        self.owner == me
    }

    /// Returns whether the server accepts a command after `ASKING`.
    fn accepts_asking(&self, me: Id) -> bool {
        self.up && (self.owns(me) || matches!(self.flag, Some(Flag::Importing(_))))
    }
}

/// A leader, with its last probe and the command that it is about to send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Coordinator {
    /// Whether this leader rolls the migration back.
    ending: bool,
    /// The source and its state, between the probe of the source and that of the target.
    source: Option<(Id, SlotState<Id>)>,
    /// The step that was chosen, the server that will execute it, and that server's peer.
    pending: Option<(SlotStep, Id, Id)>,
    /// Whether the server has refused the first command of a pending `SlotStep::Import`. That step begins with
    /// `SETSLOT NODE <source>` if the target names another owner.
    is_owner_refused: bool,
    done: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    servers: [Server; 4],
    /// The newest acknowledged version of each key, and whether its deletion was acknowledged since.
    acknowledged: [u8; KEYS],
    deleted: [bool; KEYS],
    /// The key, value and receiver of a `MIGRATE` that timed out but may still arrive.
    late: Option<(usize, u8, Id)>,
    /// The sender, key and value of the last `MIGRATE`. The sender's replica may not have deleted the key yet.
    behind: Option<(Id, usize, u8)>,
    /// For each key, whether the coordinator has recorded that its `MIGRATE` had an unknown outcome.
    in_doubt: [bool; KEYS],
    /// A promoted node that the other shard still knows as a replica, and therefore refuses in `SlotStep::Import`.
    unannounced: Option<Id>,
    current_epoch: u8,
    /// The leaders of two successive terms. The first may still have a command in flight.
    coordinators: [Coordinator; 2],
    /// The index of the present leader in `coordinators`.
    leader: usize,
    /// How many more events of each kind may happen. These budgets keep the number of states finite.
    writes: u8,
    crashes: u8,
    failovers: u8,
    deletes: u8,
    /// The remaining `MIGRATE` timeouts.
    stalls: u8,
    /// Whether a coordinator reported completion before the slot reached its final state.
    finished_early: bool,
}

/// What can happen next. A `usize` is the index of a coordinator, or of a key in `Write` and `Delete`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Event {
    /// The coordinator probes the source. In `ProbeTarget`, it then probes the target and chooses the next step.
    ProbeSource(usize),
    ProbeTarget(usize),
    /// The coordinator's command reaches the server.
    Send(usize),
    /// `MIGRATE` copies a key, and the sender crashes before deleting it.
    SendAndDie(usize),
    /// `MIGRATE` sends a key and times out.
    SendAndTimeOut(usize),
    /// The key from a `MIGRATE` that timed out finally arrives at the target.
    Late,
    Delete(usize),
    /// A new leader takes over and either continues or rolls back.
    Depose {
        ending: bool,
    },
    Write(usize),
    /// The first server tells the second that it owns the slot.
    Gossip(Id, Id),
    /// The other shard learns that a replica has become a primary.
    AnnouncePromotion,
    Crash(Id),
    Restart(Id),
    /// The target receives the whole slot at once, as in the servers' atomic slot migration, saves its claim and fails.
    /// Its replica is promoted without the slot or its keys. The former primary can restart at any later time. If
    /// `source_notified`, the source has heard of the claim and has deleted its keys.
    FailOverAtHandOver {
        source_notified: bool,
    },
    /// A replica is promoted. If `behind`, it still has the last migrated key.
    FailOver {
        id: Id,
        behind: bool,
    },
}

/// A deliberate protocol bug that the model must detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Flaw {
    #[default]
    None,
    /// The target claims the slot while the source still has keys.
    EarlyFinalise,
    /// The source releases the slot before the target has claimed it.
    SourceFirst,
    /// A rollback closes the slot without returning the moved keys.
    DirtyAbort,
    /// The command of a former leader can still arrive.
    NoFence,
    /// The source keeps redirecting clients to the target after a timeout.
    NoGuard,
    /// If a key exists on both nodes, the copy on a promoted replica is assumed to be the newer one.
    TrustedReplica,
    /// The coordinator ignores former primaries and assigns the slot without checking that its owner holds no keys.
    NoOwnershipCheck,
    /// The coordinator assumes that a target which imports from the source also names the source as the owner.
    AssumedOwner,
}

/// One configuration of the model: its flaw, and how many events of each kind it allows.
#[derive(Clone, Debug, Default)]
struct Move {
    flaw: Flaw,
    writes: u8,
    crashes: u8,
    failovers: u8,
    deletes: u8,
    stalls: u8,
    /// Whether the second leader may roll back.
    aborts: bool,
    /// Whether the first event is `Event::FailOverAtHandOver`.
    interrupted_hand_over: bool,
}

impl State {
    /// Returns the last acknowledged value of a key.
    fn newest(&self, key: usize) -> Option<u8> {
        (!self.deleted[key]).then_some(self.acknowledged[key])
    }

    /// Returns whether a server answers `CLUSTERDOWN` until a coordinator corrects it: it names a replaced primary as
    /// the owner, and ignores gossip because it imports the slot.
    const fn stays_down(&self, id: Id) -> bool {
        let server = &self.servers[id];
        matches!(server.flag, Some(Flag::Importing(_))) && !self.servers[server.owner].is_primary
    }
}

impl Move {
    /// Returns the shard's current primary if it is up.
    fn primary(state: &State, shard: [Id; 2]) -> Option<Id> {
        shard.into_iter().rfind(|&id| state.servers[id].is_primary).filter(|&id| state.servers[id].up)
    }

    /// Returns the former primary of the target if it has restarted after a failover and still owns the slot. It may
    /// have the only copy of the keys, so the coordinator migrates from it to the promoted replica. This mirrors
    /// `Recovery::find` in the driver.
    ///
    /// Both nodes of the target shard are then primaries, another primary names the former one as the owner, and no
    /// claim with a higher epoch has replaced its own.
    fn former_primary(&self, state: &State) -> Option<Id> {
        let server = &state.servers[TARGET];
        let is_split =
            server.up && server.is_primary && server.owns(TARGET) && state.servers[TARGET_REPLICA].is_primary;
        let primaries = [SOURCE, TARGET_REPLICA].map(|id| (id, &state.servers[id]));
        let is_reported = primaries.iter().any(|(_, primary)| primary.up && primary.owner == TARGET);
        let is_superseded =
            primaries.iter().any(|(id, primary)| primary.up && primary.owns(*id) && primary.epoch > server.epoch);
        (is_split && state.servers[SOURCE].up && is_reported && !is_superseded && self.flaw != Flaw::NoOwnershipCheck)
            .then_some(TARGET)
    }

    /// Returns whether the step may run. Like `authorize_claim`, rejects a change of owner that could delete keys.
    fn is_authorized(
        &self,
        state: &State,
        (step, node, peer): (SlotStep, Id, Id),
        mut probes: Vec<SlotState<Id>>,
    ) -> bool {
        // Skip the check for these deliberate flaws, so that the model shows the effect of an unchecked claim.
        if matches!(self.flaw, Flaw::NoOwnershipCheck | Flaw::EarlyFinalise) {
            return true;
        }
        let claimant = match step {
            SlotStep::Own => node,
            SlotStep::Release => peer,
            _ => return true,
        };
        // Like the driver, also probe each node that is named as the owner, unless a higher epoch has replaced its
        // claim.
        let owners = probes.iter().filter(|probe| probe.owner == Some(probe.me));
        let newest = owners.map(|probe| state.servers[probe.me].epoch).max();
        let is_superseded = |id: &Id| newest > Some(state.servers[*id].epoch);
        for owner in [probes[0].owner, probes[1].owner].into_iter().flatten() {
            if state.servers[owner].up && !is_superseded(&owner) && probes.iter().all(|probe| probe.me != owner) {
                probes.push(Self::slot_state(state, owner));
            }
        }
        check_claim(&claimant, &probes, is_superseded).is_ok()
    }

    fn slot_state(state: &State, me: Id) -> SlotState<Id> {
        let Server { owner, flag, values, .. } = &state.servers[me];
        SlotState { me, owner: Some(*owner), flag: flag.clone(), keys: values.iter().flatten().count() as u64 }
    }

    /// Returns the next step, the server that executes it, and that server's peer. Returns `None` if the driver's
    /// `forward` or `back` refuses the probed states.
    fn decide(
        &self,
        coordinator: &Coordinator,
        source: &SlotState<Id>,
        target: &SlotState<Id>,
    ) -> Option<(SlotStep, Id, Id)> {
        // After a `MIGRATE` timeout, the source points the slot at the third primary. The driver then opens it again.
        let as_unopened;
        let source = if source.flag == Some(Flag::Migrating(THIRD_PRIMARY)) && !coordinator.ending {
            as_unopened = SlotState { flag: None, ..source.clone() };
            &as_unopened
        } else {
            source
        };
        // Choose between three directions:
        // - If the probed source is `TARGET`, it is the former primary from `former_primary`. Its keys go to the
        //   promoted replica, and a flag may still name the original source.
        // - A rollback after the hand-over migrates from the target to the source.
        // - Otherwise the direction is the planned one.
        let (source, target, from, to): (_, _, &[Id], &[Id]) = if source.me == TARGET {
            (source, target, &[TARGET, SOURCE], &[TARGET_REPLICA])
        } else if coordinator.ending && target.owner == Some(target.me) {
            (target, source, &TO, &FROM)
        } else {
            (source, target, &FROM, &TO)
        };
        let handed_over = target.owner == Some(target.me);
        let pair = SlotPair { source, target, from, to };
        // A rollback in the planned direction returns only the keys, because the source still owns the slot.
        let is_rollback = coordinator.ending && from == FROM;
        let step = match self.flaw {
            Flaw::DirtyAbort if is_rollback && source.flag.is_none() => {
                if target.flag.is_some() {
                    SlotStep::CloseTarget
                } else {
                    SlotStep::Done
                }
            }
            _ if is_rollback => back(&pair).ok()?,
            Flaw::AssumedOwner if target.flag == Some(Flag::Importing(source.me)) => {
                let assumed = SlotState { owner: Some(source.me), ..target.clone() };
                forward(&SlotPair { target: &assumed, ..pair }).ok()?
            }
            Flaw::EarlyFinalise if forward(&pair) == Ok(SlotStep::MoveKeys) && !handed_over => SlotStep::Own,
            Flaw::SourceFirst if forward(&pair) == Ok(SlotStep::Own) && source.owner == Some(source.me) => {
                SlotStep::Release
            }
            _ => forward(&pair).ok()?,
        };
        Some(match step {
            SlotStep::MoveKeys if is_rollback => (step, target.me, source.me),
            SlotStep::Import | SlotStep::Own | SlotStep::CloseTarget => (step, target.me, source.me),
            SlotStep::Migrate | SlotStep::MoveKeys | SlotStep::Release | SlotStep::CloseSource | SlotStep::Done => {
                (step, source.me, target.me)
            }
        })
    }
}

/// What becomes of a client's command after all redirects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Served(Id),
    /// The client is caught in a redirect loop or rejected.
    Unserved,
    /// A server on the way is down, so the client must retry.
    Down,
}

impl Model for Move {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        let server = |is_primary, epoch, value| Server {
            up: true,
            is_primary,
            owner: SOURCE,
            claim: 2,
            epoch,
            flag: None,
            values: [value; KEYS],
            was_promoted: false,
        };
        let servers = [server(true, 2, Some(1)), server(false, 2, None), server(true, 1, None), server(false, 1, None)];
        vec![State {
            servers,
            acknowledged: [1; KEYS],
            deleted: [false; KEYS],
            late: None,
            behind: None,
            in_doubt: [false; KEYS],
            unannounced: None,
            current_epoch: 2,
            coordinators: Default::default(),
            leader: 0,
            writes: self.writes,
            crashes: self.crashes,
            failovers: self.failovers,
            deletes: self.deletes,
            stalls: self.stalls,
            finished_early: false,
        }]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        // This configuration begins with the failover, and allows no other event before it.
        if self.interrupted_hand_over && !state.servers[TARGET_REPLICA].is_primary {
            return events.extend([false, true].map(|source_notified| Event::FailOverAtHandOver { source_notified }));
        }
        for (n, coordinator) in state.coordinators.iter().enumerate().take(state.leader + 1) {
            let leads = n == state.leader;
            match (&coordinator.pending, &coordinator.source) {
                (Some((step, ..)), _) => {
                    events.push(Event::Send(n));
                    // Do not combine this crash with deletes, because the protocol cannot handle that case. The crash
                    // leaves the key on both nodes. If a client deletes it on the restarted source, the target's stale
                    // copy looks like a migrated key.
                    if *step == SlotStep::MoveKeys && state.crashes > 0 && self.deletes == 0 {
                        events.push(Event::SendAndDie(n));
                    }
                    if *step == SlotStep::MoveKeys && state.stalls > 0 {
                        events.push(Event::SendAndTimeOut(n));
                    }
                }
                (None, None) if leads && !coordinator.done => events.push(Event::ProbeSource(n)),
                (None, Some(_)) if leads => events.push(Event::ProbeTarget(n)),
                _ => {}
            }
        }
        // Do not change the leader while a `MIGRATE` has an unknown outcome, because the protocol cannot handle that
        // case. A new leader does not know which keys were affected, so deleted keys may reappear.
        if state.leader == 0 && state.in_doubt == [false; KEYS] {
            events.push(Event::Depose { ending: false });
            if self.aborts {
                events.push(Event::Depose { ending: true });
            }
        }
        if state.writes > 0 {
            events.extend((0..KEYS).map(Event::Write));
        }
        if state.deletes > 0 {
            events.extend((0..KEYS).map(Event::Delete));
        }
        if state.unannounced.is_some() {
            events.push(Event::AnnouncePromotion);
        }
        if state.late.is_some() {
            events.push(Event::Late);
        }
        for (id, server) in state.servers.iter().enumerate() {
            if server.up && server.is_primary && server.owns(id) {
                let others =
                    (0..4).filter(|&other| other != id && state.servers[other].up && state.servers[other].is_primary);
                events.extend(others.map(|other| Event::Gossip(id, other)));
            }
            if server.up && server.is_primary && state.crashes > 0 {
                events.push(Event::Crash(id));
            }
            if !server.up && server.is_primary {
                events.push(Event::Restart(id));
                // Only the two original primaries have a replica.
                if state.failovers > 0 && id % 2 == 0 {
                    events.push(Event::FailOver { id, behind: false });
                    if state.behind.is_some_and(|(node, ..)| node == id) {
                        events.push(Event::FailOver { id, behind: true });
                    }
                }
            }
        }
    }

    fn next_state(&self, last: &State, event: Event) -> Option<State> {
        let mut state = last.clone();
        match event {
            Event::ProbeSource(n) => {
                let source = self.former_primary(&state).or(Self::primary(&state, FROM))?;
                state.coordinators[n].source = Some((source, Self::slot_state(&state, source)));
            }
            Event::ProbeTarget(n) => {
                let target = Self::primary(&state, TO)?;
                let target = Self::slot_state(&state, target);
                let (_, source) = state.coordinators[n].source.take()?;
                let decided = self.decide(&state.coordinators[n], &source, &target)?;
                if !self.is_authorized(&state, decided, vec![source, target]) {
                    return None;
                }
                if let (SlotStep::Migrate | SlotStep::MoveKeys, sender, receiver) = decided
                    && Self::withdraw_losing_claim(&mut state, sender, receiver)
                {
                    return Some(state);
                }
                if decided.0 == SlotStep::Done {
                    state.coordinators[n].done = true;
                    let ending = state.coordinators[n].ending;
                    state.finished_early |= !is_complete(&state, ending);
                } else {
                    state.coordinators[n].pending = Some(decided);
                }
            }
            Event::Send(n) => Self::send(&mut state, n, false),
            Event::SendAndDie(n) => Self::send(&mut state, n, true),
            Event::SendAndTimeOut(n) => {
                let (_, node, peer) = state.coordinators[n].pending.take()?;
                state.stalls -= 1;
                self.migrate_with_timeout(&mut state, node, peer);
            }
            Event::Late => {
                let (key, value, node) = state.late.take()?;
                if state.servers[node].accepts_asking(node) {
                    // Keep an existing value, because the server would reject the late restore with `BUSYKEY`.
                    state.servers[node].values[key].get_or_insert(value);
                }
            }
            Event::Depose { ending } => {
                state.leader = 1;
                state.coordinators[1].ending = ending;
                state.coordinators[0].source = None;
                // Fencing discards the former leader's pending command.
                if self.flaw != Flaw::NoFence {
                    state.coordinators[0].pending = None;
                }
            }
            Event::Write(key) => {
                let Route::Served(node) = Self::route(&state, key) else { return None };
                state.writes -= 1;
                state.acknowledged[key] += 1;
                state.deleted[key] = false;
                state.servers[node].values[key] = Some(state.acknowledged[key]);
            }
            Event::Delete(key) => {
                let Route::Served(node) = Self::route(&state, key) else { return None };
                state.deletes -= 1;
                state.deleted[key] = true;
                state.servers[node].values[key].take()?;
            }
            Event::Gossip(from, to) => Self::gossip(&mut state, from, to),
            Event::AnnouncePromotion => state.unannounced = None,
            Event::Crash(id) => {
                state.crashes -= 1;
                state.servers[id].up = false;
            }
            Event::Restart(id) => state.servers[id].up = true,
            Event::FailOverAtHandOver { source_notified } => {
                Self::fail_over_at_hand_over(&mut state, source_notified);
            }
            Event::FailOver { id, behind } => self.fail_over(&mut state, id, behind),
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("acknowledged writes survive", |_, state: &State| {
                let primaries = || state.servers.iter().filter(|server| server.is_primary);
                let held = |key: usize| primaries().filter_map(|server| server.values[key]).max();
                (0..KEYS).all(|key| state.deleted[key] || held(key) == Some(state.acknowledged[key]))
            }),
            Property::always("reads return the latest value", |model: &Self, state: &State| {
                // Skip this property for rollbacks and failovers. In both, the source stops redirecting clients, so
                // migrated keys temporarily read as missing.
                if model.failovers > 0 || model.interrupted_hand_over || state.coordinators[1].ending {
                    return true;
                }
                (0..KEYS).all(|key| match Self::route(state, key) {
                    Route::Served(node) => state.servers[node].values[key] == state.newest(key),
                    Route::Unserved | Route::Down => true,
                })
            }),
            Property::always("every key is served", |model: &Self, state: &State| {
                model.failovers > 0
                    || model.interrupted_hand_over
                    || (0..KEYS).all(|key| Self::route(state, key) != Route::Unserved)
            }),
            // Such a `MIGRATE` fails and changes nothing, so the coordinator would repeat it forever.
            Property::always("no migration waits for a node that stays down", |_, state: &State| {
                match state.coordinators[state.leader].pending {
                    Some((SlotStep::MoveKeys, sender, receiver)) => {
                        !state.stays_down(sender) && !state.stays_down(receiver)
                    }
                    _ => true,
                }
            }),
            Property::always("completion is reported correctly", |_, state: &State| !state.finished_early),
            Property::sometimes("the migration completes", |_, state: &State| state.coordinators[0].done),
            Property::sometimes("a new leader completes the migration", |_, state: &State| {
                state.coordinators[1].done && !state.coordinators[1].ending && state.acknowledged != [1; KEYS]
            }),
        ]
    }
}

/// Returns whether the intended owner alone owns the slot and holds its keys, and no migration flag remains. `ending`
/// means a rollback. While a primary is down, the result cannot be judged and counts as complete.
fn is_complete(state: &State, ending: bool) -> bool {
    let (owner, other) = if ending { (FROM, TO) } else { (TO, FROM) };
    let [owner, other] = [owner, other].map(|shard| Move::primary(state, shard));
    let (Some(owner), Some(other)) = (owner, other) else { return true };
    let node = &state.servers[owner];
    let other_server = &state.servers[other];
    node.owns(owner)
        && node.flag.is_none()
        && node.values == [0, 1].map(|key| state.newest(key))
        && other_server.flag.is_none()
        && other_server.values == [None; KEYS]
        && !other_server.owns(other)
}

mod confirmation;
mod election;
mod fencing;
mod restore;
mod servers;
mod tests;
