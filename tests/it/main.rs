//! Integration tests. They share one binary to keep link time low.

mod architecture;
#[cfg(feature = "server")]
mod cli;
mod client;
#[cfg(feature = "server")]
mod cluster_nodes;
mod doc_references;
#[cfg(feature = "server")]
mod e2e;
#[cfg(feature = "server")]
mod openapi;
#[cfg(feature = "server")]
mod plan;
#[cfg(feature = "server")]
mod raft;
#[cfg(feature = "server")]
mod redis;
#[cfg(feature = "server")]
mod rollout;
#[cfg(feature = "server")]
mod simulation;
#[cfg(feature = "server")]
mod state;
mod support;
#[cfg(feature = "server")]
#[path = "../support/mod.rs"]
mod test_support;
