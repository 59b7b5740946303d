//! A Raft-replicated slot coordinator for Redis Cluster and Valkey.
//!
//! The supported API consists of [`client`], [`domain`] and [`wire`], plus `plan` and `hashing` with the `server`
//! feature. The hidden modules exist for the binary, tests and benchmarks, and may change in any release.
//!
//! # Features
//!
//! - `server` (default): the controller, the planner and the CLI.
//! - `test-util`: test doubles, simulation support and `SLOTKEEPER_FAILPOINT`. Do not enable it in production.

#![forbid(unsafe_code)]

pub mod domain;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cluster_nodes;
#[cfg(feature = "server")]
pub mod plan;
#[cfg(feature = "server")]
pub mod hashing;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod state;
pub mod wire;
#[cfg(feature = "server")]
mod render;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod publish;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod driver;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod tls;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod raft;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod controller;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod executor;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod server;
pub mod client;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod app;
#[cfg(all(test, feature = "server"))]
#[path = "../tests/support/mod.rs"]
mod test_support;
