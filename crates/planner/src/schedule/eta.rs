//! Estimates how long a plan takes to run, as a range from a low to a high figure. The controller stores the estimate
//! in the plan for its reviewer.
//!
//! The slot moves take as long as the slowest of the slot rate limit, the byte rate limit and the migration itself. The
//! other actions add their own time.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, DriverKind, Finding, Limits, Plan, PlanBody, Shard, ShardId};

use super::step_time::estimate_steps_ms;
use crate::Facts;
use crate::redis::migration_time::{self, ASSUMED_BLOCK_US, Location, REGION_ROUND_TRIP_US, describe_move};

/// The ends of the range, in percent of the time that the model expects.
const LOW_PERCENT: u64 = 75;
const HIGH_PERCENT: u64 = 150;
/// The most that the controller needs to record one wave in its Raft log. This adds to the time of a rate limit.
const WAVE_MS_MAX: u64 = 100;

/// The model's estimate of the controller's round trips to the servers for a wave without slot moves, such as a join.
const STEP_ROUND_TRIPS: u64 = 40;

/// A plan reports the controller's distance if that at least doubles the duration, and adds this much.
const DISTANCE_SECONDS_MIN: u64 = 5;

/// A plan and what its duration depends on.
#[derive(Clone, Copy, Debug)]
pub struct EtaInput<'a> {
    /// The plan.
    pub body: &'a PlanBody,
    /// The rate and concurrency limits.
    pub limits: &'a Limits,
    /// The driver that will execute the plan.
    pub driver: DriverKind,
    /// The shards, including those that the plan adds.
    pub shards: &'a [Shard],
    /// The live state of the nodes, if they were queried.
    pub facts: Option<&'a Facts>,
}

/// Returns the minimum and maximum rollout duration in seconds. The slots take the longest time that the slot rate
/// limit, the byte rate limit or, with the `redis` driver, the migration needs.
///
/// Returns `None` if none of these is known, or if the plan has a repair or copies a shard of unknown size.
#[must_use]
pub fn eta_seconds(input: &EtaInput<'_>) -> Option<(u64, u64)> {
    estimate_seconds(input, Location::Measured)
}

/// Returns the milliseconds that the slot moves of `plan` were expected to take, or `None` if it has no estimate.
///
/// A plan stores only the range of its total duration, so this works backwards from the low figure.
#[must_use]
pub fn expected_move_ms(plan: &Plan) -> Option<u64> {
    let (low_seconds, _) = plan.body.summary.eta_seconds?;
    // `|_| Some(0)` says that no action has begun.
    let (steps_ms, _) = estimate_steps_ms(&plan.body, plan.driver, |_| Some(0))?;
    let low_ms = low_seconds.saturating_mul(1000).saturating_sub(steps_ms);
    // If a rate limit has determined the low figure, that figure is exact. Otherwise it is a percentage of the expected
    // time. The extra second allows for the rounding of the stored estimate.
    let is_limited = rate_limited_ms(&plan.body, &plan.limits, plan.driver).is_some_and(|ms| ms + 1000 > low_ms);
    Some(if is_limited { low_ms } else { low_ms.saturating_mul(100) / LOW_PERCENT })
}

/// Warns if the controller's distance from the servers accounts for most of the duration.
pub(crate) fn check_distance(input: &EtaInput<'_>) -> Option<Finding> {
    let round_trip_ms = input.facts?.timing.round_trips_us.values().max()?.div_ceil(1000);
    let (here, _) = eta_seconds(input)?;
    let (beside, _) = estimate_seconds(input, Location::BesideServers)?;
    let factor = here / beside.max(1);
    (factor >= 2 && here >= beside + DISTANCE_SECONDS_MIN).then_some(Finding::Distance { round_trip_ms, factor })
}

fn estimate_seconds(input: &EtaInput<'_>, location: Location) -> Option<(u64, u64)> {
    let EtaInput { body, limits, driver, .. } = *input;
    // Such a plan ends in the log entry that starts it.
    if body.is_unpaced(driver) {
        return Some((0, 1));
    }
    let (steps_low_ms, steps_high_ms) = estimate_steps_ms(body, driver, |_| Some(0))?;
    let limited_ms = rate_limited_ms(body, limits, driver);
    let expected_ms = estimate_migration_ms(input, location);
    let percent_of_expected_ms = |percent| expected_ms.map(|ms| ms * percent / 100);
    let waves_ms = WAVE_MS_MAX * u64::from(body.summary.waves);
    // `None` is less than any `Some`, so `max` takes whichever of the two times is known.
    let low_ms = limited_ms.max(percent_of_expected_ms(LOW_PERCENT))? + steps_low_ms;
    // `overlap_ms` is the time for which clients still consult the previous owner of a moved cache slot.
    let high_ms = limited_ms.map(|ms| ms + waves_ms).max(percent_of_expected_ms(HIGH_PERCENT))?
        + steps_high_ms
        + limits.overlap_ms;
    Some((low_ms.div_ceil(1000), high_ms.div_ceil(1000)))
}

/// Returns the time that the stricter rate limit takes, rounded up to whole seconds, or `None` if none applies.
fn rate_limited_ms(body: &PlanBody, limits: &Limits, driver: DriverKind) -> Option<u64> {
    // The controller begins an assignment at once, whatever the rate.
    let is_immediate =
        |kind: &&ActionKind| !driver.capabilities().external_movers && matches!(kind, ActionKind::AssignSlots { .. });
    let immediate: usize =
        body.actions.iter().map(|action| &action.kind).filter(is_immediate).map(ActionKind::slots).sum();
    // `summary.slots` counts the slots that change their owner, and `summary.assigned` those that had none.
    let slots = u64::from(body.summary.slots + body.summary.assigned).saturating_sub(immediate as u64);
    let by_slots = limits.slots_per_second.map(|rate| slots.div_ceil(rate.into()));
    let bytes_per_second = if driver.capabilities().counts_bytes { limits.bytes_per_second } else { None };
    let by_bytes = body.summary.bytes_est.zip(bytes_per_second).map(|(bytes, rate)| bytes.div_ceil(rate));
    // The cap keeps the milliseconds, and the sums made from them, from overflowing.
    by_slots.max(by_bytes).map(|seconds| seconds.min(u32::MAX.into()) * 1000)
}

/// Returns the time that the `redis` driver needs without rate limits, or `None` if the size of a slot is unknown.
fn estimate_migration_ms(input: &EtaInput<'_>, location: Location) -> Option<u64> {
    let EtaInput { body, limits, driver, shards, facts } = *input;
    let has_sizes = facts.is_some() || body.summary.keys_est.is_some();
    // Only the `redis` driver counts bytes.
    if !driver.capabilities().counts_bytes || !has_sizes {
        return None;
    }
    let no_facts = Facts::default();
    let facts = facts.unwrap_or(&no_facts);
    let shards: BTreeMap<&ShardId, &Shard> = shards.iter().map(|shard| (&shard.id, shard)).collect();
    let mut moves = Vec::new();
    let mut waves_without_moves = 0;
    for wave in &body.waves {
        let earlier_moves = moves.len();
        for action in wave.iter().filter_map(|id| body.action(*id)) {
            if let ActionKind::MoveSlots { from, to, ranges } = &action.kind {
                let slots = ranges.iter().flat_map(|range| range.slots());
                moves.push(describe_move(body, facts, [shards.get(from)?, shards.get(to)?], slots, location)?);
            }
        }
        let has_moves = moves.len() > earlier_moves;
        if !has_moves {
            waves_without_moves += 1;
        }
    }
    let round_trip_us = moves.iter().map(|action| action.round_trip_us).max().unwrap_or(REGION_ROUND_TRIP_US);
    let moves_us = migration_time::estimate_us(&moves, limits, facts.timing.max_block_us.unwrap_or(ASSUMED_BLOCK_US));
    Some(moves_us.saturating_add(waves_without_moves * STEP_ROUND_TRIPS * round_trip_us).div_ceil(1000))
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{Action, ActionId, Certificate, PlanMetrics, Slot, Summary, Weight};

    use super::*;

    fn eta_seconds(body: &PlanBody, limits: &Limits, driver: DriverKind) -> Option<(u64, u64)> {
        super::eta_seconds(&EtaInput { body, limits, driver, shards: &[], facts: None })
    }

    fn body(bytes_est: Option<u64>) -> PlanBody {
        PlanBody {
            summary: Summary { slots: 5000, assigned: 120, waves: 10, bytes_est, ..Summary::default() },
            certificate: Certificate { surplus: 0, deficit: 0, unassigned: 0, bands: vec![] },
            shards: vec![],
            actions: vec![],
            waves: vec![],
            figures: PlanMetrics::default(),
            no_plan_reason: None,
        }
    }

    #[test]
    fn repairs_and_resyncs_of_unknown_size_have_no_eta() {
        let limits = Limits { slots_per_second: Some(64), ..DriverKind::Cache.default_limits() };
        let has_estimate = |kind: &ActionKind, driver| {
            let actions = vec![Action { id: ActionId(1), kind: kind.clone() }];
            eta_seconds(&PlanBody { actions, ..body(None) }, &limits, driver).is_some()
        };
        let repair = ActionKind::RepairSlot { slot: Slot::at(5), owner: "a".parse().unwrap() };
        let copy = ActionKind::SetReplicaOf { node: "r".parse().unwrap(), shard: "a".parse().unwrap() };
        let promotion =
            ActionKind::Promote { shard: "a".parse().unwrap(), from: "p".parse().unwrap(), to: "r".parse().unwrap() };
        let by_driver = |kind| [DriverKind::Cache, DriverKind::Redis].map(|driver| has_estimate(kind, driver));
        assert_eq!([&repair, &copy, &promotion].map(by_driver), [[false, false], [true, false], [true, true]]);
    }

    /// Reviews a drain of 5,000 slots with 1,000 keys each. The round trips are those to the source and the target.
    fn review_drain(round_trips_us: [u64; 2], slots_per_second: Option<u32>) -> ((u64, u64), Option<Finding>) {
        let shards = ["a", "b"].map(|id| Shard::new(id.parse().unwrap(), id.parse().unwrap(), Weight::ONE));
        let [from, to] = shards.clone().map(|shard| shard.id);
        let mut facts = Facts::default();
        facts.timing.round_trips_us = [from.clone(), to.clone()].into_iter().zip(round_trips_us).collect();
        facts.sample.keys = (0..5000).map(|slot| (slot, 1000)).collect();
        let kind = ActionKind::MoveSlots { from, to, ranges: vec!["0-4999".parse().unwrap()] };
        let body = crate::with_trailing_waves(body(None), vec![vec![kind]]);
        let body = &crate::with_removals(body, vec![shards[0].primary.clone()]);
        let limits = &Limits { slots_per_second, ..DriverKind::Redis.default_limits() };
        let input = EtaInput { body, limits, driver: DriverKind::Redis, shards: &shards, facts: Some(&facts) };
        (super::eta_seconds(&input).unwrap(), check_distance(&input))
    }

    #[test]
    fn drain_takes_longer_with_each_longer_round_trip() {
        let [zone, region, remote] = [200, 1_000, 20_000].map(|us| review_drain([us; 2], None).0);
        assert!(zone.0 < region.0 && region.1 < remote.0, "{zone:?} {region:?} {remote:?}");
        assert!(remote.0 > 1000, "50,000 batches take 20 ms each");
    }

    #[test]
    fn distance_is_reported_only_if_moving_the_controller_helps() {
        let warning = review_drain([20_000; 2], None).1.unwrap();
        assert!(matches!(warning, Finding::Distance { round_trip_ms: 20, .. }), "{warning:?}");
        assert_eq!(review_drain([1_500; 2], None).1, None);
        assert_eq!(review_drain([20_000; 2], Some(1)).1, None, "the rate limit dominates");
        assert_eq!(review_drain([200, 20_000], None).1, None, "the servers are far apart");
    }

    #[test]
    fn eta_uses_the_slower_rate_limit() {
        // 5120 slots at 64/s take 80 s. 30 GB at 50 MB/s take 600 s. The overhead of ten waves raises the upper
        // estimate by 1 s.
        for (slots_per_second, bytes_per_second, bytes_est, expected) in [
            (Some(64), None, Some(30_000_000_000), Some((80, 81))),
            (Some(64), Some(50_000_000), Some(30_000_000_000), Some((600, 601))),
            (None, Some(50_000_000), Some(30_000_000_000), Some((600, 601))),
            (Some(64), Some(50_000_000), Some(1_000_000), Some((80, 81))),
            (Some(64), Some(50_000_000), None, Some((80, 81))),
            (None, Some(50_000_000), None, None),
            (None, None, Some(30_000_000_000), None),
        ] {
            let limits = DriverKind::Cache.default_limits();
            let limits = Limits { slots_per_second, bytes_per_second, overlap_ms: 0, ..limits };
            assert_eq!(
                eta_seconds(&body(bytes_est), &limits, DriverKind::Redis),
                expected,
                "{slots_per_second:?} {bytes_per_second:?}"
            );
        }
    }
}
