//! Finds the overloaded servers for which a rollout must wait. Such a wait is called a *back-off*.
//!
//! A cluster's policy can limit the latency of a primary, the memory usage of a move's target, and the lag of replicas.
//! Before moves begin and while they run, the runner calls `check_shard` for their source and target shards. That reads
//! each node's *vitals* (latency, memory and replication offset), and returns a `Violation` for each exceeded limit.
//! `RecoveryWait` then says when to check again, and which violation the operator sees.
//!
//! [`AutomaticBackoff`] is a milder back-off for clusters whose limits no operator has chosen.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::{
    BackoffLimits, Cause, CauseCode, LimitKind, Node, NodeId, NodeState, Remedy, TopologyShard,
};
use slotkeeper_driver::{Driver, Vitals};
use tokio::time::Instant;

/// Time between two checks while the rollout waits.
const CHECK_INTERVAL_MS: u64 = 1_000;

/// Minimum time between two reports of the same violation. Each report adds an audit record.
const REPORT_INTERVAL_MS: u64 = 60_000;

/// The longest time for which the rollout waits without moving.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The time between two checks of a rollout that moves.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// That time is also at least this multiple of a check's duration, which is long if a node is far away or silent.
const CHECK_INTERVAL_FACTOR: u32 = 10;

/// One limit of the policy and its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    LatencyMs(u64),
    MemoryPercent(u64),
    LagBytes(u64),
}

impl Limit {
    /// Describes how a node exceeds this limit, if it does. An unknown value counts as exceeding it. `primary_offset`
    /// is the replication offset from which the lag is measured.
    fn check(self, vitals: &Result<Vitals, String>, primary_offset: u64) -> Option<String> {
        let (name, limit, unit) = match self {
            Self::LatencyMs(limit) => ("latency", limit, " ms"),
            Self::MemoryPercent(limit) => ("memory usage", limit, "%"),
            Self::LagBytes(limit) => ("replica lag", limit, " bytes"),
        };
        let value = match vitals {
            Ok(vitals) => self.measure(vitals, primary_offset),
            Err(error) => Err(error.as_str()),
        };
        match value {
            Ok(value) if value <= u128::from(limit) => None,
            Ok(value) => Some(format!("{name} is {value}{unit}, above the limit of {limit}{unit}")),
            Err(reason) => Some(format!("{name} is unknown ({reason}); the limit is {limit}{unit}")),
        }
    }

    /// Returns the value to which this limit applies, in the limit's unit, or the reason why it is unknown.
    fn measure(self, vitals: &Vitals, primary_offset: u64) -> Result<u128, &'static str> {
        match self {
            Self::LatencyMs(_) => Ok(vitals.latency.as_micros().div_ceil(1000)),
            Self::MemoryPercent(_) => match vitals.memory {
                // The pattern excludes a capacity of 0, which cannot be divided by.
                Some((used, capacity @ 1..)) => Ok((u128::from(used) * 100).div_ceil(capacity.into())),
                _ => Err("the server does not report it"),
            },
            Self::LagBytes(_) => match vitals.offset {
                Some(offset) => Ok(primary_offset.saturating_sub(offset).into()),
                None => Err("the server is not replicating"),
            },
        }
    }

    const fn kind(self) -> LimitKind {
        match self {
            Self::LatencyMs(_) => LimitKind::Latency,
            Self::MemoryPercent(_) => LimitKind::Memory,
            Self::LagBytes(_) => LimitKind::ReplicaLag,
        }
    }
}

/// A node that exceeds a limit.
#[derive(Clone, Debug)]
pub struct Violation {
    /// Identifies the violation across checks: the node, the exceeded limit, and whether the node replied.
    subject: (NodeId, Limit, bool),
    pub cause: Cause,
}

impl Violation {
    /// Returns a violation if `node` exceeds `limit`, or if its vitals could not be read. `primary_offset` matters only
    /// for the lag of a replica.
    fn find(node: &Node, limit: Limit, vitals: &Result<Vitals, String>, primary_offset: u64) -> Option<Self> {
        let message = format!("waiting for {node}: {}", limit.check(vitals, primary_offset)?);
        let remedy = Remedy::AwaitRecovery { limit: limit.kind(), is_unreachable: vitals.is_err() };
        let cause = Cause::new(CauseCode::BackingOff, message).with_remedy(remedy);
        Some(Self { subject: (node.id.clone(), limit, vitals.is_ok()), cause })
    }
}

/// The result of checking one shard.
#[derive(Debug, Default)]
pub struct ShardCheck {
    pub violations: Vec<Violation>,
    /// How many more bytes the target shard can hold before it reaches the memory limit, if that limit is set.
    pub headroom_bytes: Option<u64>,
}

/// Returns the replicas that the rollout waits for. One that an operator has declared lost will never catch up.
fn list_replicas(shard: &TopologyShard) -> Vec<&Node> {
    shard.replicas.iter().filter(|node| node.state != NodeState::Lost).collect()
}

/// Checks a shard's primary and its replicas, except those that were declared lost. The memory limit applies only if
/// the shard receives slots, as `is_target` says.
pub async fn check_shard(
    driver: &dyn Driver,
    limits: BackoffLimits,
    shard: &TopologyShard,
    is_target: bool,
) -> ShardCheck {
    let replicas = list_replicas(shard);
    let memory_percent = if is_target { limits.target_memory_percent.map(u64::from) } else { None };
    let latency_limit = limits.node_latency_ms.map(Limit::LatencyMs);
    let memory_limit = memory_percent.map(Limit::MemoryPercent);
    let lag_limit = if replicas.is_empty() { None } else { limits.replica_lag_bytes.map(Limit::LagBytes) };
    // Check the lag limit on the primary too: if the primary's replication offset cannot be read, the replicas' lag is
    // unknown, which counts as a violation.
    let primary_limits: Vec<Limit> = [latency_limit, memory_limit, lag_limit].into_iter().flatten().collect();
    let mut check = ShardCheck::default();
    if primary_limits.is_empty() {
        return check;
    }
    let primary = driver.read_vitals(&shard.primary).await;
    for limit in primary_limits {
        check.violations.extend(Violation::find(&shard.primary, limit, &primary, 0));
    }
    // The loop above has already reported an unreachable primary.
    let Ok(primary) = primary else { return check };
    if let (Some(memory_percent), Some((used, capacity))) = (memory_percent, primary.memory) {
        check.headroom_bytes = Some((capacity / 100 * memory_percent).saturating_sub(used));
    }
    // Replicas are read after the primary, so that writes in between do not count as lag.
    if let (Some(limit), Some(primary_offset)) = (lag_limit, primary.offset) {
        let reads: Vec<_> = replicas.iter().map(|node| driver.read_vitals(node)).collect();
        let replies = join_all(reads).await;
        for (node, vitals) in replicas.into_iter().zip(replies) {
            check.violations.extend(Violation::find(node, limit, &vitals, primary_offset));
        }
    }
    check
}

/// The state of a rollout that is waiting for an overloaded node. Times are milliseconds on a monotonic clock.
#[derive(Debug)]
pub struct RecoveryWait {
    /// The violation to report.
    pub violation: Violation,
    pub next_check_ms: u64,
    /// When `violation` was chosen. Its message has a measured value, so it is replaced by a current one after
    /// `REPORT_INTERVAL_MS`.
    reported_at_ms: u64,
}

impl RecoveryWait {
    /// Returns the new wait state after a check, or `None` if there are no `violations`. Keeps reporting the previous
    /// violation for as long as it persists.
    pub fn after_check(previous: Option<Self>, violations: Vec<Violation>, now_ms: u64) -> Option<Self> {
        let next_check_ms = now_ms + CHECK_INTERVAL_MS;
        if let Some(wait) = previous
            && now_ms < wait.reported_at_ms + REPORT_INTERVAL_MS
            && violations.iter().any(|violation| violation.subject == wait.violation.subject)
        {
            return Some(Self { next_check_ms, ..wait });
        }
        Some(Self { violation: violations.into_iter().next()?, next_check_ms, reported_at_ms: now_ms })
    }
}

/// The load above which a rollout slows down. There is no limit on memory, because a cache is normally full.
#[derive(Clone, Copy, Debug)]
pub struct LoadLimits {
    /// By how much a primary's reply may exceed twice its fastest round trip.
    pub added_latency_ms: u64,
    /// Maximum difference between the replication offsets of a primary and a replica that is replicating.
    pub replica_lag_bytes: u64,
}

/// The automatic back-off of one rollout. It slows the rollout down while its servers seem overloaded, when the `apply`
/// command runs without a controller group.
///
/// A group has back-off limits in each cluster's policy, which an admin chooses. The `apply` command has only built-in
/// limits on latency and replica lag, and they may be wrong for the cluster at hand. This back-off therefore never
/// stops a rollout for good: each wait ends after `WAIT_MAX`, and the rollout then moves for at least as long as it has
/// waited.
///
/// The runner calls `check`, if it is due, before moves begin and while they run.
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
    use std::time::Duration;

    use futures::future::BoxFuture;
    use slotkeeper_core::domain::{DriverKind, Host, Node, NodeState, ShardState, Topology, Weight};
    use slotkeeper_driver::{DriverError, Job, Vitals};
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn only_values_above_the_limit_or_unknown_are_violations() {
        let vitals = Vitals {
            latency: Duration::from_micros(20_001),
            round_trip: Duration::ZERO,
            memory: Some((801, 1000)),
            offset: Some(400),
        };
        for (met, exceeded, message) in [
            (Limit::LatencyMs(21), Limit::LatencyMs(20), "latency is 21 ms, above the limit of 20 ms"),
            (Limit::MemoryPercent(81), Limit::MemoryPercent(80), "memory usage is 81%, above the limit of 80%"),
            (Limit::LagBytes(600), Limit::LagBytes(599), "replica lag is 600 bytes, above the limit of 599 bytes"),
        ] {
            assert_eq!(met.check(&Ok(vitals), 1000), None);
            assert_eq!(exceeded.check(&Ok(vitals), 1000).as_deref(), Some(message));
            assert!(met.check(&Err("refused".to_owned()), 1000).unwrap().contains("unknown (refused)"));
        }
        let unreported = Ok(Vitals { memory: Some((0, 0)), offset: None, ..vitals });
        assert!(Limit::MemoryPercent(100).check(&unreported, 0).is_some());
        assert!(Limit::LagBytes(u64::MAX).check(&unreported, 0).is_some());
    }

    #[test]
    fn lasting_violation_is_reported_once_a_minute() {
        let violation = |node: &str, now_ms: u64| Violation {
            subject: (node.parse().unwrap(), Limit::LatencyMs(1), true),
            cause: Cause::new(CauseCode::BackingOff, format!("{node} at {now_ms}")),
        };
        let mut wait = None;
        for (now_ms, nodes, expected) in [
            (0, "b", Some("b at 0")),
            (59_000, "a b", Some("b at 0")),
            (60_000, "b", Some("b at 60000")),
            (61_000, "a", Some("a at 61000")),
            (62_000, "", None),
        ] {
            let violations = nodes.split_whitespace().map(|node| violation(node, now_ms)).collect();
            wait = RecoveryWait::after_check(wait, violations, now_ms);
            assert_eq!(wait.as_ref().map(|wait| wait.violation.cause.message.as_str()), expected);
        }
    }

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
