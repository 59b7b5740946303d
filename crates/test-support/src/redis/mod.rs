//! Real Redis and Valkey servers on loopback, and clients that share no code with the driver.

#![allow(clippy::must_use_candidate, reason = "tests call many of these functions only for their assertions")]
#![allow(clippy::missing_errors_doc, reason = "tests only print these errors")]

pub mod client;
pub mod cluster;
pub mod counters;
pub mod resp;
pub mod restarts;
pub mod server;
