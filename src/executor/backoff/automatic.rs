//! Slows a rollout down while its servers seem overloaded, when the `apply` command runs without a controller group.
//!
//! A group has back-off limits in each cluster's policy, which an admin chooses. The `apply` command has only built-in
//! limits on latency and replica lag, and they may be wrong for the cluster at hand. This back-off therefore never
//! stops a rollout for good: each wait ends after `WAIT_MAX`, and the rollout then moves for at least as long as it has
//! waited.
//!
//! The runner calls `check`, if it is due, before moves begin and while they run.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::{NodeId, Remedy, TopologyShard};
use slotkeeper_driver::Driver;
use tokio::time::Instant;

use super::{Limit, Violation, list_replicas};

/// The longest time for which the rollout waits without moving.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The time between two checks of a rollout that moves.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// That time is also at least this multiple of a check's duration, which is long if a node is far away or silent.
const CHECK_INTERVAL_FACTOR: u32 = 10;

/// The load above which a rollout slows down. There is no limit on memory, because a cache is normally full.
#[derive(Clone, Copy, Debug)]
pub struct LoadLimits {
    /// By how much a primary's reply may exceed twice its fastest round trip.
    pub added_latency_ms: u64,
    /// Maximum difference between the replication offsets of a primary and a replica that is replicating.
    pub replica_lag_bytes: u64,
}

/// The automatic back-off of one rollout.
#[derive(Debug)]
pub struct AutomaticBackoff {
    limits: LoadLimits,
    /// The fastest round trip to each primary so far, which stands for its distance.
    round_trips: BTreeMap<NodeId, Duration>,
    /// When the current wait began, if the rollout is waiting.
    waiting_since: Option<Instant>,
    next_check: Instant,
}

impl AutomaticBackoff {
    pub fn new(limits: LoadLimits) -> Self {
        Self { limits, round_trips: BTreeMap::new(), waiting_since: None, next_check: Instant::now() }
    }

    /// Returns whether `check` should run. This stays true during a wait, because only a passed check sets
    /// `next_check`.
    pub fn is_due(&self) -> bool {
        Instant::now() >= self.next_check
    }

    /// Returns the reasons why no move between `shards` should begin now.
    pub async fn check(&mut self, driver: &dyn Driver, shards: &[&TopologyShard]) -> Vec<Violation> {
        let started = Instant::now();
        let waited = self.waiting_since.map_or(Duration::ZERO, |since| started - since).min(WAIT_MAX);
        // One slow reply is no load, so a second reading must confirm the first.
        if waited < WAIT_MAX && !self.find_violations(driver, shards).await.is_empty() {
            let violations = self.find_violations(driver, shards).await;
            if !violations.is_empty() {
                self.waiting_since.get_or_insert(started);
                return violations;
            }
        }
        // The rollout may move. Not checking for a while guarantees it as much time as it has waited.
        self.waiting_since = None;
        let interval = CHECK_INTERVAL_MIN.max(started.elapsed() * CHECK_INTERVAL_FACTOR);
        self.next_check = Instant::now() + interval.max(waited);
        Vec::new()
    }

    /// Reads the servers once, and returns each slow primary and each lagging replica.
    async fn find_violations(&mut self, driver: &dyn Driver, shards: &[&TopologyShard]) -> Vec<Violation> {
        let reads: Vec<_> = shards.iter().map(|shard| driver.read_vitals(&shard.primary)).collect();
        let mut violations = Vec::new();
        let mut replicas = Vec::new();
        for (shard, primary) in shards.iter().zip(join_all(reads).await) {
            // A node that does not reply is an outage, which the rollout reports as such.
            let Ok(vitals) = primary else { continue };
            let fastest = self.round_trips.entry(shard.primary.id.clone()).or_insert(vitals.round_trip);
            *fastest = vitals.round_trip.min(*fastest);
            // A distant server is slow without any load, so the limit is relative to its fastest reply.
            let usual_ms = u64::try_from(2 * fastest.as_millis()).unwrap_or(u64::MAX);
            let limit = Limit::LatencyMs(usual_ms.saturating_add(self.limits.added_latency_ms));
            violations.extend(Violation::find(&shard.primary, limit, &primary, 0));
            if let Some(primary_offset) = vitals.offset {
                replicas.extend(list_replicas(shard).into_iter().map(|node| (node, primary_offset)));
            }
        }
        // Replicas are read after the primaries, so that writes in between do not count as lag.
        let reads: Vec<_> = replicas.iter().map(|(node, _)| driver.read_vitals(node)).collect();
        let limit = Limit::LagBytes(self.limits.replica_lag_bytes);
        for ((node, primary_offset), replica) in replicas.into_iter().zip(join_all(reads).await) {
            // A replica without an offset is disconnected from its primary. Waiting helps neither it nor one that is
            // down.
            if replica.as_ref().is_ok_and(|vitals| vitals.offset.is_some()) {
                violations.extend(Violation::find(node, limit, &replica, primary_offset));
            }
        }
        let remedy = Remedy::AwaitRecoveryBriefly { wait_max_secs: WAIT_MAX.as_secs() };
        let with_remedy = |found: Violation| Violation { cause: found.cause.with_remedy(remedy.clone()), ..found };
        violations.into_iter().map(with_remedy).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use slotkeeper_core::domain::{DriverKind, Host, Node, NodeState, ShardState, Topology, Weight};
    use slotkeeper_driver::{DriverError, Job, Vitals};
    use tokio::time::sleep;

    use super::*;

    /// Full servers. The primary replies after `round_trip_ms` at best and `latency_ms` at worst.
    struct Servers {
        round_trip_ms: u64,
        latency_ms: u64,
        /// `None` if the replica is down.
        lag_bytes: Option<u64>,
    }

    impl Driver for Servers {
        fn kind(&self) -> DriverKind {
            DriverKind::Redis
        }

        fn execute<'a>(&'a self, _: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
            unreachable!("a check moves nothing")
        }

        fn verify<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
            unreachable!("a check verifies nothing")
        }

        fn read_vitals<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Result<Vitals, String>> {
            let lag_bytes = if node.id.as_str() == "primary" { Some(0) } else { self.lag_bytes };
            let vitals = lag_bytes.map(|lag| Vitals {
                round_trip: Duration::from_millis(self.round_trip_ms),
                latency: Duration::from_millis(self.latency_ms),
                memory: Some((100, 100)),
                offset: Some(1_000_000 - lag),
            });
            Box::pin(std::future::ready(vitals.ok_or_else(|| "refused".to_owned())))
        }
    }

    /// Asks once per second whether a move may begin, and returns `w` for each wait and `.` for each move.
    async fn trace(seconds: impl IntoIterator<Item = (u64, u64, Option<u64>)>) -> String {
        let node = |id: &str| Node {
            id: id.parse().unwrap(),
            host: Host::new(id).unwrap(),
            port: 6379,
            zone: None,
            state: NodeState::Active,
            announced: None,
        };
        let shard = TopologyShard {
            id: "a".parse().unwrap(),
            weight: Weight::ONE,
            state: ShardState::Active,
            primary: node("primary"),
            replicas: vec![node("replica")],
        };
        let mut backoff = AutomaticBackoff::new(LoadLimits { added_latency_ms: 50, replica_lag_bytes: 1000 });
        let mut trace = String::new();
        for (round_trip_ms, latency_ms, lag_bytes) in seconds {
            let servers = Servers { round_trip_ms, latency_ms, lag_bytes };
            let waits = backoff.is_due() && !backoff.check(&servers, &[&shard]).await.is_empty();
            trace.push(if waits { 'w' } else { '.' });
            sleep(Duration::from_secs(1)).await;
        }
        trace
    }

    #[tokio::test(start_paused = true)]
    async fn distance_full_memory_and_a_dead_replica_are_no_load() {
        assert_eq!(trace([(200, 300, None), (250, 400, Some(1000))]).await, "..");
    }

    #[tokio::test(start_paused = true)]
    async fn rollout_waits_until_a_slow_primary_recovers() {
        assert_eq!(trace([1, 80, 80, 1].map(|ms| (ms, ms, Some(0)))).await, ".ww.");
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_load_leaves_half_of_the_time_for_moves() {
        assert_eq!(trace([(1, 1, Some(1001)); 40]).await, "wwwwwwwwww..........".repeat(2));
    }
}
