//! Prints the slot and the node of each key.
//!
//! Usage: `cargo run --example route_keys -- KEY...`, with the controller's URL in `SLOTKEEPER_ENDPOINT`.

use std::error::Error;

use slotkeeper_client::domain::ClusterName;
use slotkeeper_client::{Client, Routes};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("SLOTKEEPER_ENDPOINT").unwrap_or_else(|_| "http://127.0.0.1:7373".to_owned());
    let client = Client::new(endpoints.split(','))?;
    // One request suits a short-lived program. A service uses `TopologyCache` instead.
    let routes = Routes::new(client.cluster(&ClusterName::new("default")?).topology().await?);
    for key in std::env::args().skip(1) {
        let slot = routes.slot_of(key.as_bytes());
        match routes.node(slot) {
            Some(node) => println!("{key}: slot {slot} on {node}"),
            None => println!("{key}: slot {slot} is unassigned"),
        }
    }
    Ok(())
}
