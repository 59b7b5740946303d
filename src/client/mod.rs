//! The SDK: a typed HTTP client, a topology cache and key routing. Builds without the server features.

mod backoff;
mod cache;
mod error;
mod http;
mod keyslot;
mod routes;
mod topology_file;

pub use cache::{CacheError, CacheOptions, CacheStatus, TopologyCache};
pub use error::ClientError;
pub use http::{Client, ClientBuilder, Cluster, Download, PlanHandle, PollResponse, RawResponse, Request, Steer};
pub use keyslot::slot_of_key;
pub use routes::Routes;
pub use topology_file::{read_topology_file, write_topology_file};
