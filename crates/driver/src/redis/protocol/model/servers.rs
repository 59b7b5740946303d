//! The servers' side of a model of a classic slot migration, following `cluster.c` in Redis 7.0. This is test code: the
//! model checker in the parent module calls these functions in every possible order.
//!
//! The model migrates one slot with two keys. `Move` is its configuration, whose `flaw` turns on a deliberate bug that
//! the checker must find. A coordinator's commands run on `node`, and `peer` is the other primary of the move.
//!
//! `State::servers` has four servers: the source, its replica, the target and its replica. Each has its own view of the
//! slot: the `owner`, that owner's config epoch (`claim`), and a `MIGRATING` or `IMPORTING` `flag`. `values` has the
//! version of each key that it stores. `State::crashes` and `State::failovers` count down the events that may still
//! happen.
//!
//! `THIRD_PRIMARY` is a primary outside the move. If a `MIGRATE` times out, its key can still reach the target
//! (`State::late`), although the source keeps it too (`State::in_doubt`). A client could then delete the key on the
//! source, and `ASK` would lead the next client to the stale copy. The driver therefore marks the slot as `MIGRATING`
//! to the third primary, which only sends clients back.

use super::{
    FROM, Flag, Flaw, Id, KEYS, Move, Route, SOURCE, Server, SlotStep, State, TARGET, TARGET_REPLICA, THIRD_PRIMARY,
};

impl Move {
    /// Delivers the pending command of coordinator `n`. If `dies`, the server crashes in the middle of a `MIGRATE`.
    pub(super) fn send(state: &mut State, n: usize, dies: bool) {
        let Some((step, node, peer)) = state.coordinators[n].pending.take() else { return };
        state.crashes -= u8::from(dies);
        if step == SlotStep::Import {
            Self::import(state, n, node, peer);
        } else {
            Self::execute(state, step, node, peer, dies);
        }
    }

    /// Executes `SlotStep::Import` for coordinator `n`, which is `SETSLOT NODE` and then `SETSLOT IMPORTING`.
    ///
    /// The server refuses both while `peer` is `State::unannounced`: it was promoted, but the server still knows it as
    /// a replica. That news can arrive between the two commands. The second command follows even a refusal, as it does
    /// where the driver sends both in one pipeline.
    fn import(state: &mut State, n: usize, node: Id, peer: Id) {
        let peer_epoch = state.servers[peer].epoch;
        let server = &mut state.servers[node];
        let coordinator = &mut state.coordinators[n];
        let is_owner_refused = std::mem::take(&mut coordinator.is_owner_refused);
        if !server.up || !server.is_primary || server.owns(node) {
            return;
        }
        if state.unannounced == Some(peer) {
            // The first command is refused, and the second remains to be delivered. If that is refused too, the step
            // ends.
            if !is_owner_refused {
                coordinator.is_owner_refused = true;
                coordinator.pending = Some((SlotStep::Import, node, peer));
            }
            return;
        }
        if server.owner != peer && !is_owner_refused {
            server.owner = peer;
            server.claim = peer_epoch;
        }
        server.flag = Some(Flag::Importing(peer));
    }

    /// Executes any other step on a server, unless the server would reject it. The steps are these commands:
    ///
    /// - `Migrate`: `SETSLOT MIGRATING <peer>`.
    /// - `MoveKeys`: `MIGRATE`.
    /// - `Own`: `SETSLOT NODE <node>`.
    /// - `Release`: `SETSLOT NODE <peer>`.
    /// - `CloseSource` and `CloseTarget`: `SETSLOT STABLE`.
    fn execute(state: &mut State, step: SlotStep, node: Id, peer: Id, dies: bool) {
        if !state.servers[node].up || !state.servers[node].is_primary {
            return;
        }
        let owns = state.servers[node].owns(node);
        let has_keys = state.servers[node].values.iter().any(Option::is_some);
        if matches!(step, SlotStep::Migrate | SlotStep::CloseSource)
            && state.servers[node].flag == Some(Flag::Migrating(THIRD_PRIMARY))
        {
            // Before the source stops redirecting clients to the third primary, the driver discards the delayed
            // `MIGRATE` and deletes the stale copies on the target.
            state.late = None;
            for key in (0..KEYS).filter(|&key| std::mem::take(&mut state.in_doubt[key])) {
                state.servers[peer].values[key] = None;
            }
        }
        match step {
            SlotStep::Migrate if owns => state.servers[node].flag = Some(Flag::Migrating(peer)),
            SlotStep::Own => {
                // `SETSLOT NODE` raises the server's config epoch only if it ends an import.
                if matches!(state.servers[node].flag, Some(Flag::Importing(_))) {
                    state.current_epoch += 1;
                    state.servers[node].epoch = state.current_epoch;
                    state.servers[node].flag = None;
                }
                state.servers[node].owner = node;
                state.servers[node].claim = state.servers[node].epoch;
            }
            // A server refuses to give up a slot in which it has keys.
            SlotStep::Release if !(owns && has_keys) => {
                // The driver first sends `CLUSTER BUMPEPOCH` to the new owner if its config epoch is not above the old
                // owner's.
                if state.servers[peer].owns(peer) && state.servers[peer].epoch <= state.servers[node].epoch {
                    state.current_epoch += 1;
                    state.servers[peer].epoch = state.current_epoch;
                    state.servers[peer].claim = state.current_epoch;
                }
                if matches!(state.servers[node].flag, Some(Flag::Migrating(_))) && !has_keys {
                    state.servers[node].flag = None;
                }
                state.servers[node].owner = peer;
                state.servers[node].claim = state.servers[peer].epoch;
            }
            SlotStep::CloseSource | SlotStep::CloseTarget => state.servers[node].flag = None,
            SlotStep::MoveKeys => Self::migrate(state, node, peer, dies),
            // The server has refused the command, or there is none.
            SlotStep::Import | SlotStep::Migrate | SlotStep::Release | SlotStep::Done => {}
        }
    }

    /// Migrates one key. Overwrites a different value on the receiver only if the sender's copy is known to be newer.
    fn migrate(state: &mut State, node: Id, peer: Id, dies: bool) {
        let can_send = state.servers[node].flag.is_some() || state.servers[node].owns(node);
        let Some(key) = (0..KEYS).find(|&key| state.servers[node].values[key].is_some()) else { return };
        let receives = state.servers[peer].accepts_asking(peer)
            // A migrating server replies with `ASK` for a key that it does not have.
            && !(state.servers[peer].values[key].is_none()
                && matches!(state.servers[peer].flag, Some(Flag::Migrating(_))));
        let Some(value) = state.servers[node].values[key].filter(|_| can_send && receives) else { return };
        // Clients of a migrating server use its own copy of a key, so that is the newer one. A promoted replica is the
        // exception, because it may have an old copy of a key that had already moved.
        let authoritative =
            matches!(state.servers[node].flag, Some(Flag::Migrating(_))) && !state.servers[node].was_promoted;
        match state.servers[peer].values[key] {
            // Conflicting values block the slot until an operator intervenes.
            Some(other) if other != value && !authoritative => return,
            _ => state.servers[peer].values[key] = Some(value),
        }
        if dies {
            // The receiver has stored the key, and the sender crashes before deleting it.
            state.servers[node].up = false;
        } else {
            state.servers[node].values[key] = None;
            if state.failovers > 0 {
                // The sender's replica may not have seen this deletion yet. That matters only if a failover can follow.
                state.behind = Some((node, key, value));
            }
        }
    }

    /// Models a `MIGRATE` timeout. The Lua script around `MIGRATE` then atomically marks the slot as migrating to a
    /// third primary.
    pub(super) fn migrate_with_timeout(&self, state: &mut State, node: Id, peer: Id) {
        let Some(key) = (0..KEYS).find(|&key| state.servers[node].values[key].is_some()) else { return };
        let value = state.servers[node].values[key].expect("the key exists");
        state.late = Some((key, value, peer));
        if self.flaw != Flaw::NoGuard && matches!(state.servers[node].flag, Some(Flag::Migrating(_))) {
            state.servers[node].flag = Some(Flag::Migrating(THIRD_PRIMARY));
            state.in_doubt[key] = true;
        }
    }

    /// Follows redirects to the server that handles a command for `key`.
    pub(super) fn route(state: &State, key: usize) -> Route {
        let Some(mut node) = Self::primary(state, FROM) else { return Route::Down };
        // A client that has not been served after visiting all four servers is in a loop.
        for _ in 0..4 {
            let server = &state.servers[node];
            if !server.up {
                return Route::Down;
            }
            if !server.owns(node) {
                node = server.owner;
                continue;
            }
            return match &server.flag {
                // The source and the third primary redirect the client to each other until the target is reachable
                // again.
                Some(Flag::Migrating(THIRD_PRIMARY)) if server.values[key].is_none() => Route::Down,
                Some(Flag::Migrating(to)) if server.values[key].is_none() => {
                    if !state.servers[*to].up {
                        Route::Down
                    } else if state.servers[*to].accepts_asking(*to) {
                        Route::Served(*to)
                    } else {
                        Route::Unserved
                    }
                }
                _ => Route::Served(node),
            };
        }
        Route::Unserved
    }

    /// Promotes the replica of primary `id`. If `behind`, the replica still has the key that `id` migrated last.
    ///
    /// The model assumes that the replica knows the slot's latest owner, because ownership changes are broadcast
    /// immediately and a failover takes at least the node timeout. The model in `election` covers a replica that has
    /// missed the change.
    pub(super) fn fail_over(&self, state: &mut State, id: Id, behind: bool) {
        // Drop what the coordinators have read and are about to send. The driver gives both a deadline that ends long
        // before a failover completes (see `deadline.rs`).
        for coordinator in &mut state.coordinators {
            coordinator.pending = None;
            coordinator.source = None;
        }
        let mut values = state.servers[id].values;
        if let Some((_, key, value)) = state.behind.take().filter(|_| behind) {
            values[key].get_or_insert(value);
        }
        let claims = |node: &Id| state.servers[*node].is_primary && state.servers[*node].owns(*node);
        let newest_claimant = (0..4).filter(claims).max_by_key(|&node| state.servers[node].epoch);
        let owner = newest_claimant.unwrap_or(state.servers[id].owner);
        state.failovers -= 1;
        state.unannounced = Some(id + 1);
        state.current_epoch += 1;
        let epoch = state.current_epoch;
        // The replica, `id + 1`, takes the slot with its new epoch only if its primary owned it.
        let (owner, claim) = if owner == id { (id + 1, epoch) } else { (owner, state.servers[owner].epoch) };
        state.servers[id].is_primary = false;
        let was_promoted = self.flaw != Flaw::TrustedReplica;
        state.servers[id + 1] =
            Server { up: true, is_primary: true, owner, claim, epoch, flag: None, values, was_promoted };
    }

    /// Lets the target take the slot and all its keys in an atomic slot migration, and then fail. Its replica is
    /// promoted without the slot or the keys. If `source_notified`, the source has already heard of the new owner and
    /// has deleted its own keys.
    pub(super) fn fail_over_at_hand_over(state: &mut State, source_notified: bool) {
        let epoch = state.current_epoch + 1;
        state.servers[TARGET] =
            Server { up: false, owner: TARGET, claim: epoch, epoch, ..state.servers[SOURCE].clone() };
        if source_notified {
            Self::gossip(state, TARGET, SOURCE);
        }
        state.current_epoch = epoch + 1;
        let replica = &mut state.servers[TARGET_REPLICA];
        replica.is_primary = true;
        replica.was_promoted = true;
        replica.epoch = epoch + 1;
    }

    /// Models the driver's `withdraw_losing_claims`. If both nodes list themselves as the owner and the receiver's
    /// config epoch is not higher, gossip would make the receiver delete the moved keys. The driver therefore makes it
    /// import the slot again. Returns whether that happened.
    pub(super) fn withdraw_losing_claim(state: &mut State, sender: Id, receiver: Id) -> bool {
        let owns = state.servers[sender].owns(sender);
        let epoch = state.servers[sender].epoch;
        let server = &mut state.servers[receiver];
        let is_losing = owns && server.owns(receiver) && server.epoch <= epoch;
        if is_losing {
            server.owner = sender;
            server.claim = epoch;
            server.flag = Some(Flag::Importing(sender));
        }
        is_losing
    }

    /// Delivers a message in which `from` claims the slot. `to` accepts it only if the epoch is higher than the one it
    /// knows.
    pub(super) fn gossip(state: &mut State, from: Id, to: Id) {
        if state.unannounced == Some(from) {
            state.unannounced = None;
        }
        let epoch = state.servers[from].epoch;
        let receiver = &mut state.servers[to];
        // An importing node ignores gossip about the slot.
        if matches!(receiver.flag, Some(Flag::Importing(_))) || receiver.claim >= epoch {
            return;
        }
        if receiver.owns(to) {
            // A node that loses the slot through gossip deletes its keys in the slot but keeps its `MIGRATING` flag.
            receiver.values = [None; KEYS];
        }
        receiver.owner = from;
        receiver.claim = epoch;
    }
}
