//! Prints each new topology version. With a file, the program also starts while all controllers are down.
//!
//! Usage: `cargo run --example follow_changes -- [FILE]`, with the controller's URL in `SLOTKEEPER_ENDPOINT`.

use std::error::Error;
use std::time::Duration;

use slotkeeper_client::domain::ClusterName;
use slotkeeper_client::{CacheOptions, Client, TopologyCache};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("SLOTKEEPER_ENDPOINT").unwrap_or_else(|_| "http://127.0.0.1:7373".to_owned());
    let options = CacheOptions { file: std::env::args_os().nth(1).map(Into::into), ..CacheOptions::default() };
    let cache = TopologyCache::start(&Client::new(endpoints.split(','))?, &ClusterName::new("default")?, options);
    cache.ready(Duration::from_secs(10)).await?;
    let mut versions = cache.watch();
    while let Some(routes) = cache.routes() {
        let topology = routes.topology();
        println!("{}: {} shards, {} ranges moving", topology.version, topology.shards.len(), topology.moving.len());
        versions.changed().await?;
    }
    Ok(())
}
