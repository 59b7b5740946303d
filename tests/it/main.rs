//! The one integration binary. Mirrors the rooms of `src/`; end-to-end tests start the real binary.

mod architecture;
#[cfg(feature = "server")]
mod cli;
mod client;
#[cfg(feature = "server")]
mod e2e;
#[cfg(feature = "server")]
mod harness;
mod linearizability;
#[cfg(feature = "server")]
mod redis;
#[cfg(feature = "server")]
#[path = "../support/mod.rs"]
mod test_support;
#[cfg(feature = "server")]
mod network;
#[cfg(feature = "server")]
mod cluster_nodes;
#[cfg(feature = "server")]
mod openapi;
#[cfg(feature = "server")]
mod plan;
mod promises;
#[cfg(feature = "server")]
mod raft;
#[cfg(feature = "server")]
mod rollout;
#[cfg(feature = "server")]
mod simulation;
#[cfg(feature = "server")]
mod state;
#[cfg(feature = "server")]
mod scripted;
