//! Key-level operations of classic migration and repair.

mod compare;
mod destination;
pub(super) mod in_doubt;
pub(super) mod listing;
pub(super) mod migrate;
pub(super) mod rehearsal;
pub(super) mod transit;
