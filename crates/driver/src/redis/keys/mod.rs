//! Key-level operations of classic migration and repair.

mod compare;
pub(super) mod in_doubt;
pub(super) mod listing;
pub(super) mod migrate;
