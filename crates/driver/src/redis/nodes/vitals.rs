//! Reads a node's latency, memory usage and replication offset. The executor uses them to delay moves while a node is
//! overloaded.

use std::collections::BTreeMap;
use std::time::Duration;

use slotkeeper_core::domain::{BackoffLimits, Node};
use tokio::time::{Instant, timeout};

use crate::Vitals;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::facts;
use crate::redis::info::Info;

/// Reads a node's latency, memory usage and replication offset. The error explains why they could not be read.
pub(in crate::redis) async fn read_vitals(pool: &ConnectionPool, node: &Node) -> Result<Vitals, String> {
    let limit_ms = BackoffLimits::LATENCY_MS_MAX;
    let result = timeout(Duration::from_millis(limit_ms), query(pool, node)).await;
    result.map_err(|_| format!("no reply within {limit_ms} ms"))?.map_err(|error| error.to_string())
}

async fn query(pool: &ConnectionPool, node: &Node) -> Result<Vitals, ConnectionError> {
    // Reuse the shared connection. With a new one, a stalled server would delay the handshake instead of the timed
    // queries, and the latency would look normal. `None` in place of a cluster name selects the connection for queries,
    // which skips the checks that this process may change the cluster.
    let conn = pool.shared_at(None, &node.host, node.port).await?;
    let mut info = String::new();
    let mut latency = Duration::ZERO;
    let mut round_trip = Duration::MAX;
    // Two queries give two timings: the slower one is the latency, and the faster one the network's round trip.
    for section in ["memory", "replication"] {
        let sent = Instant::now();
        let reply = conn.call(&command(&["INFO", section])).await?;
        let elapsed = sent.elapsed();
        latency = latency.max(elapsed);
        round_trip = round_trip.min(elapsed);
        info.push_str(text(&reply).ok_or_else(|| conn.unexpected("INFO"))?);
    }
    // The empty map stands for the values of `CONFIG GET`, which is not sent here.
    let facts = facts::of(&Info::parse(&info), &BTreeMap::new());
    Ok(Vitals {
        latency,
        round_trip,
        memory: facts.memory.as_ref().map(|memory| (memory.used_bytes, memory.capacity_bytes())),
        // A replica whose link to its primary is down is not catching up, so its offset counts as unknown.
        offset: if facts.is_unlinked_replica() { None } else { facts.offset },
    })
}
