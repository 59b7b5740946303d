//! Routes keys to nodes with the topology from slotkeeper, a Raft-replicated slot coordinator for Redis Cluster, Valkey
//! and cache fleets. Set `default-features = false` to build only this SDK.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use slotkeeper::client::{CacheOptions, Client, TopologyCache};
//! use slotkeeper::domain::ClusterName;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder(["https://sk1.example.com", "https://sk2.example.com"])
//!     .token(std::env::var("SLOTKEEPER_TOKEN")?)
//!     .build()?;
//! let options = CacheOptions { file: Some("topology.json".into()), ..CacheOptions::default() };
//! let cache = TopologyCache::start(&client, &ClusterName::new("default")?, options);
//! cache.ready(Duration::from_secs(10)).await?;
//!
//! // A lookup takes no lock and sends no request.
//! if let Some(node) = cache.route(b"user:42") {
//!     println!("user:42 is on {node}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The cache follows changes in a tokio task and never returns to an older version. It keeps routing while all
//! controllers are down. Your Redis or memcached library sends the commands to the nodes.
//!
//! | Task | API | Program in `examples/` |
//! |---|---|---|
//! | Route keys | [`client::Routes`] | `route_keys` |
//! | Follow changes | [`client::TopologyCache::watch`] | `follow_changes` |
//! | Start during a controller outage | [`client::CacheOptions::file`] | `follow_changes` |
//! | Avoid cache misses while slots move | [`client::Routes::previous_node`] | `read_through` |
//! | Add nodes, approve plans, control rollouts | [`client::Cluster`], [`client::PlanHandle`] | |
//!
//! # Stability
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
pub mod monitor;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod server;
#[cfg(feature = "server")]
mod html;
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
