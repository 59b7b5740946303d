//! The metrics of a comparison.

pub mod measure;
pub mod takeover;
pub mod misses;
pub mod hot;
