//! The SDK: a typed HTTP client, a topology cache and key routing. Builds without the server features.

mod backoff;
mod cache;
mod error;
mod http;
mod routes;

pub use cache::{CacheError, CacheOptions, CacheStatus, TopologyCache};
pub use error::ClientError;
pub use http::{Client, ClientBuilder, Cluster, Download, PlanHandle, PollResponse, RawResponse, Request, Steer};
pub use routes::Routes;
