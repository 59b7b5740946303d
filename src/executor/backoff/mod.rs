//! Finds the overloaded servers for which a rollout must wait. Such a wait is called a *back-off*.
//!
//! A cluster's policy can limit the latency of a primary, the memory usage of a move's target, and the lag of replicas.
//! Before moves begin and while they run, the runner calls `check_shard` for their source and target shards. That reads
//! each node's *vitals* (latency, memory and replication offset), and returns a `Violation` for each exceeded limit.
//! `RecoveryWait` then says when to check again, and which violation the operator sees.
//!
//! `automatic` has a milder back-off for clusters whose limits no operator has chosen.

mod automatic;

use futures::future::join_all;
use slotkeeper_core::domain::{
    BackoffLimits, Cause, CauseCode, LimitKind, Node, NodeId, NodeState, Remedy, TopologyShard,
};
use slotkeeper_driver::{Driver, Vitals};

pub use self::automatic::{AutomaticBackoff, LoadLimits};

/// Time between two checks while the rollout waits.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// Minimum time between two reports of the same violation. Each report adds an audit record.
const REPORT_INTERVAL_MS: u64 = 60_000;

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

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
}
