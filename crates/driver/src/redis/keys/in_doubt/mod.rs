//! Prevents deleted keys from reappearing after a `MIGRATE` with an unknown outcome.
//!
//! Suppose that the source sends key K with `MIGRATE`, and the target's reply times out (`IOERR`). The source keeps K,
//! but the target may have a copy too, or may receive it later. A client now deletes K on the source. The source no
//! longer has K, so it sends the next client to the target with `ASK`, where K is back. These steps prevent that:
//!
//! 1. `guard` runs `MIGRATE` in a Lua script. On such an error, the script at once sets the slot to `MIGRATING` to a
//!    third primary, which has no part in the move. The slot is now *in doubt*.
//! 2. The source still serves the keys that it has. For other keys, it sends clients to the third primary, which sends
//!    them back. These requests fail in a redirect loop, but never see a stale copy.
//! 3. `find` recognizes the slot by that flag, after the driver has read the servers again.
//! 4. `stale_copies` deletes the copies on the target, after `pending_restores` has made sure that no more arrive.
//! 5. The driver sets the slot to `MIGRATING` to the target again.
//!
//! The names of the affected keys are only in the memory of the Raft leader. A new leader finds such slots, but can
//! only warn of their copies.
//!
//! See `docs/internals/redis-protocol.md` and `migrateCommand` in Redis 7.0.

mod find;
mod guard;
mod pending_restores;
mod stale_copies;

pub(crate) use self::find::find_in_doubt;
pub(crate) use self::guard::{GuardOutcome, MigrateGuard, server_message};
pub(crate) use self::stale_copies::{remove, resolve_in_doubt, resume, warn_of_stale_copies};
