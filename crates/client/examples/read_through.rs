//! A read-through cache on standalone Redis servers that keeps its hit rate while slots move.
//!
//! Usage: `cargo run --example read_through -- KEY...`, with the controller's URL in `SLOTKEEPER_ENDPOINT`.
//! `docs/how-to/cache-fleet.md` sets up a cluster, and `docs/reference/client-protocol.md` explains the command order.

use std::error::Error;
use std::time::Duration;

use redis::{Cmd, FromRedisValue, RedisResult, cmd};
use slotkeeper_client::domain::{ClusterName, Node};
use slotkeeper_client::{CacheOptions, Client, Routes, TopologyCache, slot_of_key};

/// Bounds how long a value can be stale.
const TTL_SECONDS: u64 = 300;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("SLOTKEEPER_ENDPOINT").unwrap_or_else(|_| "http://127.0.0.1:7373".to_owned());
    let client = Client::new(endpoints.split(','))?;
    let cache = TopologyCache::start(&client, &ClusterName::new("default")?, CacheOptions::default());
    for key in std::env::args().skip(1) {
        // Take the routes again for each request. Only the first call waits.
        let routes = cache.ready(Duration::from_secs(10)).await?;
        let origin = || {
            println!("{key}: loading from the origin");
            key.to_uppercase()
        };
        for _ in 0..2 {
            println!("{key}: {}", get(&routes, &key, origin).await?);
        }
        invalidate(&routes, &key).await?;
    }
    Ok(())
}

/// Reads from the owner, then from the previous owner, then from the origin.
pub(crate) async fn get(routes: &Routes, key: &str, origin: impl FnOnce() -> String) -> RedisResult<String> {
    let slot = slot_of_key(key.as_bytes());
    let Some(owner) = routes.node(slot) else { return Ok(origin()) };
    if let Some(value) = query::<Option<String>>(owner, cmd("GET").arg(key)).await? {
        return Ok(value);
    }
    if let Some(previous) = routes.previous_node(slot)
        && let Ok(Some(value)) = move_value(previous, owner, key).await
    {
        return Ok(value);
    }
    let value = origin();
    query::<()>(owner, cmd("SET").arg(key).arg(&value).arg("EX").arg(TTL_SECONDS)).await?;
    Ok(value)
}

/// Deletes the key on both owners. The previous owner comes first, so that a reader cannot restore the value from it.
pub(crate) async fn invalidate(routes: &Routes, key: &str) -> RedisResult<()> {
    let slot = slot_of_key(key.as_bytes());
    let mut result = Ok(());
    for node in routes.previous_node(slot).into_iter().chain(routes.node(slot)) {
        result = result.and(query::<()>(node, cmd("DEL").arg(key)).await);
    }
    result
}

/// Moves a value to its new owner with its remaining TTL.
async fn move_value(previous: &Node, owner: &Node, key: &str) -> RedisResult<Option<String>> {
    // The transaction ensures that the TTL belongs to this value and not to a later write.
    let (value, ttl_ms): (Option<String>, i64) =
        redis::pipe().atomic().get(key).pttl(key).query_async(&mut connect(previous).await?).await?;
    let Some(value) = value else { return Ok(None) };
    let added =
        ttl_ms > 0 && query::<bool>(owner, cmd("SET").arg(key).arg(&value).arg("PX").arg(ttl_ms).arg("NX")).await?;
    if added && !query::<bool>(previous, cmd("DEL").arg(key)).await.unwrap_or(false) {
        // A writer may have invalidated the value after it was read.
        query::<()>(owner, cmd("DEL").arg(key)).await?;
    }
    Ok(Some(value))
}

pub(crate) async fn query<T: FromRedisValue>(node: &Node, command: &Cmd) -> RedisResult<T> {
    command.query_async(&mut connect(node).await?).await
}

/// The example connects for each command to stay short. A service keeps one connection per node.
async fn connect(node: &Node) -> RedisResult<redis::aio::MultiplexedConnection> {
    let timeout = Some(Duration::from_secs(10));
    let config = redis::AsyncConnectionConfig::new().set_connection_timeout(timeout).set_response_timeout(timeout);
    let client = redis::Client::open((node.host.as_str(), node.port))?;
    client.get_multiplexed_async_connection_with_config(&config).await
}
