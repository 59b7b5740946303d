//! The controller service of slotkeeper, a Raft-replicated slot coordinator for Redis Cluster, Valkey and cache fleets.
//!
//! This library exists for the binary, the tests and the benchmarks, and may change in any release. Applications use
//! the `slotkeeper-client` crate.

pub mod notifications;
pub mod state;
pub mod publish;
pub mod tls;
pub mod raft;
pub mod controller;
pub mod executor;
pub mod server;
pub mod app;
