//! The metrics of a comparison: moved keys and balance in `measure`, cache misses over time in `misses`, the effect of
//! a failed node in `takeover`, hot keys in `hot`, copies in `replicas`, and clients with partial node lists in
//! `views`.

pub mod measure;
pub mod replicas;
pub mod views;
pub mod takeover;
pub mod misses;
pub mod hot;
