//! A read-through cache on standalone Redis servers that keeps its hit rate while slots move.
//!
//! Usage: `cargo run --example read_through -- KEY...`, with the controller's URL in `SLOTKEEPER_ENDPOINT`.
//! `docs/how-to/cache-fleet.md` sets up a cluster, and `docs/reference/cache-protocol.md` explains the command order.

use std::error::Error;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use redis::{Cmd, ErrorKind, FromRedisValue, RedisResult, cmd};
use slotkeeper_client::domain::{Address, ClusterName};
use slotkeeper_client::{CacheOptions, Client, Location, Placement, Routes, ServerKind, TopologyCache};

/// Bounds how long a value can be stale after a failure.
const TTL_SECONDS: u64 = 300;
/// Bounds how long the copies of a hot key can be stale.
const HOT_TTL_SECONDS: NonZeroU32 = NonZeroU32::new(2).unwrap();
const LOCK_TTL_SECONDS: u64 = 10;
/// A move gives up after half of the lock's TTL.
const MOVE_TIMEOUT: Duration = Duration::from_secs(LOCK_TTL_SECONDS / 2);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);
/// Raises a version marker, and returns whether it was newer. `DEL` lets a full server accept the `SET`.
const RAISE_MARKER: &str = r"local generation, epoch = string.match(redis.call('GET', KEYS[1]) or '', '^(%d+)%.(%d+)')
local lead = generation and (generation - ARGV[1]) * 2^32 + (epoch - ARGV[2]) or -1
if lead < 0 then
  redis.call('DEL', KEYS[1])
  redis.call('SET', KEYS[1], ARGV[1] .. '.' .. ARGV[2])
end
return lead > 0";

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
        println!("{key}: {} (read as a hot key)", get_hot(&routes, &key, rand::random(), origin).await?);
        invalidate(&routes, &key).await?;
    }
    Ok(())
}

/// Reads from the owner, then from the previous owner, then from the origin.
pub(crate) async fn get(routes: &Routes, key: &str, origin: impl FnOnce() -> String) -> RedisResult<String> {
    let Some(placement) = routes.locate(key.as_bytes(), ServerKind::Redis, None) else { return Ok(origin()) };
    let owner = &placement.copies[0];
    let mut cached = read(owner).await?;
    if cached.is_none() && !placement.sources.is_empty() {
        if move_value(routes, &placement).await.is_err() {
            // The previous owner may still have the key, so nothing may be stored on the owner.
            return Ok(origin());
        }
        cached = read(owner).await?;
    }
    check_version(routes, &owner.address).await?;
    if let Some((value, _)) = cached {
        return Ok(value);
    }
    let value = origin();
    write(owner, &value, Duration::from_secs(TTL_SECONDS)).await?;
    Ok(value)
}

/// Reads from the short-lived copies on the path that the random number `draw` selects, and then like [`get`].
pub(crate) async fn get_hot(
    routes: &Routes,
    key: &str,
    draw: u32,
    origin: impl FnOnce() -> String,
) -> RedisResult<String> {
    let path = routes.locate_hot_copies(key.as_bytes(), ServerKind::Redis, HOT_TTL_SECONDS, draw);
    let Some((path, placement)) = path.zip(routes.locate(key.as_bytes(), ServerKind::Redis, None)) else {
        return Ok(origin());
    };
    let mut missed = Vec::new();
    for location in path.copies.iter().chain(&placement.copies) {
        match read(location).await {
            Ok(Some((value, remaining))) => {
                if let Some(ttl) = path.copy_ttl(remaining) {
                    for copy in missed {
                        // A missing copy costs only another read.
                        _ = write(copy, &value, ttl).await;
                    }
                }
                return Ok(value);
            }
            Ok(None) => missed.push(location),
            Err(_) => {}
        }
    }
    get(routes, key, origin).await
}

/// Deletes the key everywhere. Moving it first keeps a concurrent move from restoring it.
pub(crate) async fn invalidate(routes: &Routes, key: &str) -> RedisResult<()> {
    let Some(placement) = routes.locate(key.as_bytes(), ServerKind::Redis, None) else { return Ok(()) };
    let mut result = move_value(routes, &placement).await;
    for location in placement.sources.iter().chain(&placement.copies) {
        result = result.and(query::<()>(&location.address, cmd("DEL").arg(&location.key)).await);
    }
    result.and(check_version(routes, &placement.copies[0].address).await)
}

/// Raises the server's version marker. Fails if `routes` are outdated, so that the caller tries again with newer ones.
/// This covers planned moves. The protocol also raises the markers of the other servers, for failovers and restores.
async fn check_version(routes: &Routes, address: &Address) -> RedisResult<()> {
    let key = format!("slotkeeper:version:{}", routes.topology().cluster_id);
    let version = routes.version();
    let script = cmd("EVAL").arg(RAISE_MARKER).arg(1).arg(key).arg(version.generation.0).arg(version.epoch.0).clone();
    if query(address, &script).await? {
        return Err((ErrorKind::Client, "another client has used a newer topology").into());
    }
    Ok(())
}

/// Moves a value of any type to its owner with its remaining TTL.
async fn move_value(routes: &Routes, placement: &Placement) -> RedisResult<()> {
    let owner = &placement.copies[0];
    let started = Instant::now();
    let check_time = || {
        let error = (ErrorKind::Client, "the move of a value timed out");
        if started.elapsed() < MOVE_TIMEOUT { RedisResult::Ok(()) } else { Err(error.into()) }
    };
    for source in &placement.sources {
        check_version(routes, &source.address).await?;
        while query(&source.address, cmd("EXISTS").arg(&source.key)).await? {
            let take_lock = cmd("SET").arg(&placement.lock).arg("").arg("NX").arg("EX").arg(LOCK_TTL_SECONDS).clone();
            if !query::<bool>(&owner.address, &take_lock).await? {
                check_time()?;
                tokio::time::sleep(LOCK_RETRY_DELAY).await;
                continue;
            }
            // A full server up to Redis 7.2 refuses even a read after MULTI.
            let mut dump = redis::pipe();
            dump.cmd("DUMP").arg(&source.key).pttl(&source.key);
            let (payload, ttl_ms): (Option<Vec<u8>>, i64) =
                dump.query_async(&mut connect(&source.address).await?).await?;
            check_time()?;
            // PTTL is -1 for a key without a TTL, which RESTORE expects as 0. It is -2 for one that has just gone.
            let mut is_stored = false;
            if let Some(payload) = payload.filter(|_| !matches!(ttl_ms, 0 | -2)) {
                let restore = cmd("RESTORE").arg(&owner.key).arg(ttl_ms.max(0)).arg(payload).clone();
                match query::<()>(&owner.address, &restore).await {
                    Err(error) if error.code() != Some("BUSYKEY") => return Err(error),
                    result => is_stored = result.is_ok(),
                }
            }
            let was_valid: bool = query(&source.address, cmd("DEL").arg(&source.key)).await?;
            if is_stored && !was_valid {
                // A writer that gave up waiting for the lock has invalidated the value.
                query::<()>(&owner.address, cmd("DEL").arg(&owner.key)).await?;
            }
            query::<()>(&owner.address, cmd("DEL").arg(&placement.lock)).await?;
        }
    }
    Ok(())
}

/// Returns a value and its remaining TTL.
async fn read(location: &Location) -> RedisResult<Option<(String, Option<Duration>)>> {
    let mut pipe = redis::pipe();
    pipe.get(&location.key).pttl(&location.key);
    let (value, ttl_ms): (Option<String>, i64) = pipe.query_async(&mut connect(&location.address).await?).await?;
    if ttl_ms == -2 {
        // The key has gone since GET.
        return Ok(None);
    }
    Ok(value.map(|value| (value, u64::try_from(ttl_ms).ok().map(Duration::from_millis))))
}

async fn write(location: &Location, value: &str, ttl: Duration) -> RedisResult<()> {
    query(&location.address, cmd("SET").arg(&location.key).arg(value).arg("PX").arg(ttl.as_millis())).await
}

pub(crate) async fn query<T: FromRedisValue>(address: &Address, command: &Cmd) -> RedisResult<T> {
    command.query_async(&mut connect(address).await?).await
}

/// The example connects for each command to stay short. A service keeps one connection per server.
async fn connect(address: &Address) -> RedisResult<redis::aio::MultiplexedConnection> {
    let timeout = Some(Duration::from_secs(10));
    let config = redis::AsyncConnectionConfig::new().set_connection_timeout(timeout).set_response_timeout(timeout);
    let client = redis::Client::open((address.host.as_str(), address.port))?;
    client.get_multiplexed_async_connection_with_config(&config).await
}
