//! Routes keys to nodes with the topology from slotkeeper, a Raft-replicated slot coordinator for Redis Cluster, Valkey
//! and cache fleets.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use slotkeeper_client::{CacheOptions, Client, TopologyCache};
//! use slotkeeper_client::domain::ClusterName;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder(["https://sk1.example.com", "https://sk2.example.com"])
//!     .token(std::env::var("SLOTKEEPER_TOKEN").unwrap_or_default())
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
//! | Route keys | [`Routes`] | `route_keys` |
//! | Follow changes | [`TopologyCache::watch`] | `follow_changes` |
//! | Start during a controller outage | [`CacheOptions::file`] | `follow_changes` |
//! | Store values in a cache cluster, also while slots move | [`Routes::locate`] | `read_through` |
//! | Spread the reads of a hot key | [`Routes::locate_hot_copies`] | `read_through` |
//! | Serve the slots of this process, and hand them over | [`Worker`] | |
//! | Run an HTTP request on the owner of its key | [`Worker::guard_or_forward`] | |
//! | Hand the slots over on SIGTERM or SIGINT | [`Worker::serve`] | |
//! | Add nodes, approve plans, control rollouts | [`ClusterClient`], [`PlanHandle`] | |

mod backoff;
mod cache;
mod error;
mod hot_copies;
mod http;
mod placement;
mod routes;
mod stored_key;
mod topology_file;
mod worker;

pub use cache::{CacheError, CacheOptions, CacheStatus, TopologyCache};
pub use error::ClientError;
pub use hot_copies::HotPath;
pub use http::{
    ApiRequest, Client, ClientBuilder, ClusterClient, Download, PlanHandle, PollResponse, RawResponse, Steer,
    Transport, endpoint_url,
};
pub use placement::{Location, Placement};
pub use routes::Routes;
pub use slotkeeper_core::{domain, wire};
pub use stored_key::ServerKind;
pub use topology_file::{read_topology_file, write_topology_file};
pub use worker::{
    CallbackError, ForwardTls, NotOwner, Routed, RoutedBody, ServeError, SlotCallbacks, SlotChange, SlotChanges,
    SlotGuard, StopError, Unhealthy, Worker, WorkerRange,
};
