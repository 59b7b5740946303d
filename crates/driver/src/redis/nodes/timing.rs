//! Measures the round trips from which a plan estimates its duration.
//!
//! The controller calls [`measure`] when it checks a plan. It sends a few `PING` commands to each primary that is
//! involved.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Node, ShardId, Timing, Topology};
use tokio::time::{Instant, timeout};

use super::CONCURRENCY;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;

const PINGS: usize = 5;
/// The time limit for all round trips to one server. Those that have finished by then count.
const TIME_LIMIT: Duration = Duration::from_secs(1);

pub(super) async fn measure(pool: &ConnectionPool, topology: &Topology, shards: &BTreeSet<ShardId>) -> Timing {
    let mut queries = Vec::new();
    for shard in topology.shards.iter().filter(|shard| shards.contains(&shard.id)) {
        queries.push(async move { Some((shard.id.clone(), measure_round_trip_us(pool, &shard.primary).await?)) });
    }
    let results: Vec<_> = stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await;
    Timing {
        round_trips_us: results.into_iter().flatten().collect(),
        max_block_us: pool.settings().max_block_time.as_micros().try_into().ok(),
    }
}

/// Returns the median, which includes the usual wait behind other clients but not a single stall.
async fn measure_round_trip_us(pool: &ConnectionPool, node: &Node) -> Option<u64> {
    let mut times = Vec::new();
    let pings = async {
        let conn = pool.shared_at(None, &node.host, node.port).await.ok()?;
        for _ in 0..PINGS {
            let sent = Instant::now();
            // An error reply takes a round trip too.
            drop(conn.request(&command(&["PING"]), conn.timeout()).await.ok()?);
            times.push(sent.elapsed());
        }
        Some(())
    };
    timeout(TIME_LIMIT, pings).await.ok();
    times.sort();
    times.get(times.len() / 2)?.as_micros().try_into().ok()
}
