//! What the servers of the model do with each command, and where they send clients: as `cluster.c` of Redis 7.0.

use super::{ELSEWHERE, FROM, Flag, Flaw, Id, KEYS, Move, Route, SOURCE, Server, State, Step, TARGET, TARGET_REPLICA};

impl Move {
    /// The server carries a command out, or refuses it.
    pub(super) fn obey(state: &mut State, step: Step, at: Id, peer: Id, dies: bool) {
        if !state.servers[at].up || !state.servers[at].master {
            return;
        }
        let owns = state.servers[at].owns(at);
        let holds = state.servers[at].values.iter().any(Option::is_some);
        if matches!(step, Step::Migrate | Step::CloseSource)
            && state.servers[at].flag == Some(Flag::Migrating(ELSEWHERE))
        {
            // The target has read what it reads, and none of those keys, before anybody is sent to it.
            state.late = None;
            for key in (0..KEYS).filter(|&key| std::mem::take(&mut state.unsettled[key])) {
                state.servers[peer].values[key] = None;
            }
        }
        match step {
            Step::Import if !owns => {
                state.servers[at].flag = Some(Flag::Importing(peer));
                // Who takes another one for the owner is told.
                if state.servers[at].owner != peer {
                    state.servers[at].owner = peer;
                    state.servers[at].claim = state.servers[peer].epoch;
                }
            }
            Step::Migrate if owns => state.servers[at].flag = Some(Flag::Migrating(peer)),
            Step::Own => {
                if matches!(state.servers[at].flag, Some(Flag::Importing(_))) {
                    state.current_epoch += 1;
                    state.servers[at].epoch = state.current_epoch;
                    state.servers[at].flag = None;
                }
                state.servers[at].owner = at;
                state.servers[at].claim = state.servers[at].epoch;
            }
            Step::Release if !(owns && holds) => {
                // The driver first sends `CLUSTER BUMPEPOCH` to a new owner whose claim would lose.
                if state.servers[peer].owns(peer) && state.servers[peer].epoch <= state.servers[at].epoch {
                    state.current_epoch += 1;
                    (state.servers[peer].epoch, state.servers[peer].claim) = (state.current_epoch, state.current_epoch);
                }
                if matches!(state.servers[at].flag, Some(Flag::Migrating(_))) && !holds {
                    state.servers[at].flag = None;
                }
                state.servers[at].owner = peer;
                state.servers[at].claim = state.servers[peer].epoch;
            }
            Step::CloseSource | Step::CloseTarget => state.servers[at].flag = None,
            Step::Drain => Self::migrate(state, at, peer, dies),
            Step::Import | Step::Migrate | Step::Release | Step::Done => {}
        }
    }

    /// `MIGRATE` of one key, with `REPLACE` while the sender is where clients write.
    pub(super) fn migrate(state: &mut State, at: Id, peer: Id, dies: bool) {
        let open = state.servers[at].flag.is_some() || state.servers[at].owns(at);
        let Some(key) = (0..KEYS).find(|&key| state.servers[at].values[key].is_some()) else { return };
        let receives = state.servers[peer].answers_asking(peer)
            // A server that is migrating the slot away answers `ASK` for a key that it does not have.
            && !(state.servers[peer].values[key].is_none()
                && matches!(state.servers[peer].flag, Some(Flag::Migrating(_))));
        let Some(value) = state.servers[at].values[key].filter(|_| open && receives) else { return };
        let authoritative = matches!(state.servers[at].flag, Some(Flag::Migrating(_))) && !state.servers[at].took_over;
        match state.servers[peer].values[key] {
            // Two values, and nothing to tell which is right: halted for a person, unless they are the same.
            Some(other) if other != value && !authoritative => return,
            _ => state.servers[peer].values[key] = Some(value),
        }
        if dies {
            state.servers[at].up = false;
        } else {
            state.servers[at].values[key] = None;
            if state.failovers > 0 {
                state.behind = Some((at, key, value));
            }
        }
    }

    /// `MIGRATE` of one key ends without an answer. In the same instant the source stops sending clients to the target.
    pub(super) fn migrate_in_vain(&self, state: &mut State, at: Id, peer: Id) {
        let Some(key) = (0..KEYS).find(|&key| state.servers[at].values[key].is_some()) else { return };
        let value = state.servers[at].values[key].expect("it is there");
        state.late = Some((key, value, peer));
        if self.flaw != Flaw::NoHold && matches!(state.servers[at].flag, Some(Flag::Migrating(_))) {
            state.servers[at].flag = Some(Flag::Migrating(ELSEWHERE));
            state.unsettled[key] = true;
        }
    }

    /// Where a client's command on the key ends up, by the rules of redirection.
    pub(super) fn route(state: &State, key: usize) -> Route {
        let Some(mut at) = Self::primary(state, FROM) else { return Route::Down };
        for _ in 0..4 {
            let server = &state.servers[at];
            if !server.up {
                return Route::Down;
            }
            if !server.owns(at) {
                at = server.owner;
                continue;
            }
            return match &server.flag {
                // In a circle, for as long as the target does not answer.
                Some(Flag::Migrating(ELSEWHERE)) if server.values[key].is_none() => Route::Down,
                Some(Flag::Migrating(to)) if server.values[key].is_none() => {
                    if !state.servers[*to].up {
                        Route::Down
                    } else if state.servers[*to].answers_asking(*to) {
                        Route::Served(*to)
                    } else {
                        Route::Nobody
                    }
                }
                _ => Route::Served(at),
            };
        }
        Route::Nobody
    }

    /// The replica takes over what its primary owned, by what the replica knows. A server that takes a slot tells everybody
    /// at once, and a replica takes over only after the node timeout: it has heard of every hand-over by then. (One that
    /// has not would win the slot back with its newer epoch, and the keys with it: what no coordinator can prevent.)
    pub(super) fn fail_over(&self, state: &mut State, id: Id, behind: bool) {
        // What a look allowed is done within a fraction of the node timeout, or looked at anew (`soon.rs`).
        for coordinator in &mut state.coordinators {
            (coordinator.hand, coordinator.source) = (None, None);
        }
        let mut values = state.servers[id].values;
        if let Some((_, key, value)) = state.behind.take().filter(|_| behind) {
            values[key].get_or_insert(value);
        }
        let claims = |at: &Id| state.servers[*at].master && state.servers[*at].owns(*at);
        let heard = (0..4).filter(claims).max_by_key(|&at| state.servers[at].epoch);
        let owner = heard.unwrap_or(state.servers[id].owner);
        state.failovers -= 1;
        state.current_epoch += 1;
        let epoch = state.current_epoch;
        let (owner, claim) = if owner == id { (id + 1, epoch) } else { (owner, state.servers[owner].epoch) };
        state.servers[id].master = false;
        let took_over = self.flaw != Flaw::TrustedReplica;
        state.servers[id + 1] = Server { up: true, master: true, owner, claim, epoch, flag: None, values, took_over };
    }

    pub(super) fn fail_over_at_hand_over(state: &mut State, source_notified: bool) {
        let epoch = state.current_epoch + 1;
        state.servers[TARGET] =
            Server { up: false, owner: TARGET, claim: epoch, epoch, ..state.servers[SOURCE].clone() };
        if source_notified {
            Self::gossip(state, TARGET, SOURCE);
        }
        state.current_epoch = epoch + 1;
        let replica = &mut state.servers[TARGET_REPLICA];
        (replica.master, replica.took_over, replica.epoch) = (true, true, epoch + 1);
    }

    /// Models `withdraw_losing_claims`. Returns whether the receiver had such a claim.
    pub(super) fn withdraw_losing_claim(state: &mut State, sender: Id, receiver: Id) -> bool {
        let (owns, epoch) = (state.servers[sender].owns(sender), state.servers[sender].epoch);
        let server = &mut state.servers[receiver];
        let is_losing = owns && server.owns(receiver) && server.epoch <= epoch;
        if is_losing {
            (server.owner, server.claim, server.flag) = (sender, epoch, Some(Flag::Importing(sender)));
        }
        is_losing
    }

    pub(super) fn gossip(state: &mut State, from: Id, to: Id) {
        let epoch = state.servers[from].epoch;
        let hearer = &mut state.servers[to];
        // A slot that is being imported is changed by commands only.
        if matches!(hearer.flag, Some(Flag::Importing(_))) || hearer.claim >= epoch {
            return;
        }
        if hearer.owns(to) {
            // What it held of the slot is deleted; its flag stays.
            hearer.values = [None; KEYS];
        }
        hearer.owner = from;
        hearer.claim = epoch;
    }
}
