//! Key-level operations of classic migration and repair. A *batch* is the keys of one `MIGRATE`, which are all in one
//! slot.
//!
//! `listing` finds the keys of slots and measures them by the rules in `sizes`. `destination` finds the target's
//! address, and `migrate` sends the keys there. Three modules handle failures: `in_doubt` a `MIGRATE` with an unknown
//! outcome, `compare` a key that exists on both nodes, and `transit` a restart or failover of the target. For that,
//! it keeps each unconfirmed `delivery` with `copies` of its keys, which `retreat` returns to the source if the
//! target stays down. `rehearsal` tests the path between two servers before a rollout.

mod compare;
pub(super) mod copies;
mod delivery;
mod destination;
pub(super) mod in_doubt;
pub(super) mod listing;
pub(super) mod migrate;
pub(super) mod newer_copies;
pub(super) mod rehearsal;
mod retreat;
pub(crate) mod sizes;
pub(super) mod transit;
