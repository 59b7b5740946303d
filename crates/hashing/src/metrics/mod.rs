//! The metrics of a comparison: moved keys and balance in `measure`, cache misses over time in `misses`, the effect of
//! a failed node in `takeover`, and hot keys in `hot`.
//!
//! This is part of `slotkeeper compare`, which measures how *hash families* (algorithms that map keys to nodes) handle
//! one change of the node list, the *scaling event*.

pub mod measure;
pub mod takeover;
pub mod misses;
pub mod hot;
