//! Estimates how long a plan takes to run, as a range from a low to a high figure.
//!
//! The controller stores the estimate in the plan for its reviewer, and uses parts of it for the remaining time of a
//! rollout. The estimate adds two parts:
//!
//! - The slot moves take as long as the slowest of the slot rate limit, the byte rate limit and the migration itself.
//!   `migration_time` models the last from the sizes of the slots and the measured round trips.
//! - The other actions, called *steps* here, have fixed ranges, plus the time that a new replica needs to copy its
//!   data. They run in *waves* of concurrent actions, so only the longest of each wave counts.
//!
//! The same model yields two warnings for the review: the controller is far from the servers, or a single slot takes
//! seconds to move. Pairs of numbers are `(low, high)` throughout.
//!
//! The capabilities of the driver decide which parts apply. Only the `redis` driver `counts_bytes` and
//! `changes_membership`. A driver `moves_data` if its actions copy keys, which those of a cache do not. *Classic*
//! migration moves a slot key by key, and the slot is *open* (split between two nodes) until its last key has moved.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ActionId, ActionKind, DriverKind, Finding, Limits, MigrationMethod, Plan, PlanBody, Shard, ShardId, Slot,
};

use super::migration_time::{self, Move, SlotSize};
use crate::Facts;

/// The ends of the range, in percent of the time that the model expects.
const LOW_PERCENT: u64 = 75;
const HIGH_PERCENT: u64 = 150;
/// The most that the controller needs to record one wave in its Raft log. This adds to the time of a rate limit.
const WAVE_MS_MAX: u64 = 100;

/// The range for one wave of joins. A new primary rejects clients for up to 5 s, and a primary waits as long before it
/// sends its data to a new replica.
const JOIN_MS: (u64, u64) = (2_000, 7_000);
/// The fastest and slowest rate at which a replica copies its primary.
const SYNC_BYTES_PER_MS: (u64, u64) = (200_000, 50_000);
/// The range for one wave of promotions or removals.
const STEP_MS: (u64, u64) = (0, 1_000);
/// Removed nodes redirect their clients for up to 30 s per plan, and then disconnect them for 6 s.
const REDIRECT_MS_MAX: u64 = 36_000;
/// The model's estimate of the controller's round trips to the servers for a wave without slot moves, such as a join.
const STEP_ROUND_TRIPS: u64 = 40;

/// The round trip between two zones of a region, which is assumed where none can be measured.
const REGION_ROUND_TRIP_US: u64 = 1_000;
/// The default of the setting `max_block_time`: how long one `MIGRATE` may block a server, which limits the size of a
/// batch. It is assumed if the plan is made without the driver's settings.
const ASSUMED_BLOCK_US: u64 = 2_000;
/// A plan reports the controller's distance if that at least doubles the duration, and adds this much.
const DISTANCE_SECONDS_MIN: u64 = 5;
/// A plan reports a slot whose keys take this long to move.
const CROWDED_SECONDS_MIN: u64 = 2;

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

/// Where the controller runs.
#[derive(Clone, Copy)]
enum Location {
    /// Where it is now, with the round trips that it has measured.
    Measured,
    /// As close to the servers as they are to each other. This shows how much of the duration is due to distance.
    BesideServers,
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
    // `|_| Some(0)` says that no step has begun.
    let (steps_ms, _) = estimate_steps_ms(&plan.body, plan.driver, |_| Some(0))?;
    let low_ms = low_seconds.saturating_mul(1000).saturating_sub(steps_ms);
    // If a rate limit has determined the low figure, that figure is exact. Otherwise it is a percentage of the expected
    // time. The extra second allows for the rounding of the stored estimate.
    let is_limited = rate_limited_ms(&plan.body, &plan.limits, plan.driver).is_some_and(|ms| ms + 1000 > low_ms);
    Some(if is_limited { low_ms } else { low_ms.saturating_mul(100) / LOW_PERCENT })
}

/// Returns the minimum and maximum milliseconds that the actions other than slot moves still take, or `None` if one of
/// them has no estimate. `elapsed_ms` returns how long an action has run, or `None` if it is finished.
#[must_use]
pub fn estimate_steps_ms(
    body: &PlanBody,
    driver: DriverKind,
    elapsed_ms: impl Fn(ActionId) -> Option<u64>,
) -> Option<(u64, u64)> {
    let mut remaining = BTreeMap::new();
    let mut redirect_ms = 0;
    for action in &body.actions {
        let Some(elapsed_ms) = elapsed_ms(action.id) else { continue };
        let (low, high) = estimate_step_ms(body, driver, &action.kind)?;
        if high > 0 {
            // An action that is overdue but unfinished still takes some time, so its high figure is at least 1.
            remaining.insert(action.id, (low.saturating_sub(elapsed_ms), high.saturating_sub(elapsed_ms).max(1)));
            if matches!(action.kind, ActionKind::Remove { .. }) {
                // All removed nodes redirect at the same time, so this counts once.
                redirect_ms = REDIRECT_MS_MAX;
            }
        }
    }
    let mut low_ms = 0;
    let mut high_ms = redirect_ms;
    for wave in &body.waves {
        if let Some((low, high)) = wave.iter().filter_map(|id| remaining.get(id)).max() {
            low_ms += low;
            high_ms += high;
        }
    }
    Some((low_ms, high_ms))
}

/// Returns the range for one action, or `None` if it cannot be estimated. Slot moves count as 0 here.
fn estimate_step_ms(body: &PlanBody, driver: DriverKind, kind: &ActionKind) -> Option<(u64, u64)> {
    let capabilities = driver.capabilities();
    match kind {
        ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => None,
        ActionKind::SetReplicaOf { shard, .. } | ActionKind::Join { replica_of: Some(shard), .. }
            if capabilities.moves_data =>
        {
            let shard = body.shards.iter().find(|change| change.id == *shard)?;
            // The new replica copies the shard's data. A shard without slots has none.
            let bytes = if shard.before == 0 { 0 } else { shard.memory?.before_bytes };
            Some((JOIN_MS.0 + bytes / SYNC_BYTES_PER_MS.0, JOIN_MS.1 + bytes / SYNC_BYTES_PER_MS.1))
        }
        ActionKind::Join { .. } if capabilities.changes_membership => Some(JOIN_MS),
        ActionKind::Promote { .. } | ActionKind::Remove { .. } if capabilities.changes_membership => Some(STEP_MS),
        _ => Some((0, 0)),
    }
}

/// Warns if the controller's distance from the servers accounts for most of the duration.
pub(crate) fn check_distance(input: &EtaInput<'_>) -> Option<Finding> {
    let round_trip_ms = input.facts?.timing.round_trips_us.values().max()?.div_ceil(1000);
    let (here, _) = eta_seconds(input)?;
    let (beside, _) = estimate_seconds(input, Location::BesideServers)?;
    let factor = here / beside.max(1);
    (factor >= 2 && here >= beside + DISTANCE_SECONDS_MIN).then_some(Finding::Distance { round_trip_ms, factor })
}

/// Warns of the slots that classic migration keeps open for seconds, the slowest first.
pub(crate) fn check_crowded_slots(input: &EtaInput<'_>) -> Option<Finding> {
    let EtaInput { body, limits, shards, .. } = *input;
    let facts = input.facts?;
    let max_block_us = facts.timing.max_block_us.unwrap_or(ASSUMED_BLOCK_US);
    let shards: BTreeMap<&ShardId, &Shard> = shards.iter().map(|shard| (&shard.id, shard)).collect();
    // `(seconds, slot, keys, whether the byte rate limit is the cause)`, which sorts the slowest slot first.
    let mut crowded = Vec::new();
    for action in &body.actions {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
        let slots = || ranges.iter().flat_map(|range| range.slots());
        if !facts.is_classic(&(from.clone(), to.clone())) || facts.sample.keys_in(slots()).is_none() {
            continue;
        }
        let route = describe_move(body, facts, [shards.get(from)?, shards.get(to)?], slots(), Location::Measured)?;
        let estimate_us = |slots| migration_time::estimate_us(&[Move { slots, ..route }], limits, max_block_us);
        // Subtract the time that a move takes even without slots, because the slot is not open during that time.
        let overhead_us = estimate_us(Vec::new());
        // A slot with one key is never split between two nodes.
        for (slot, size) in slots().zip(&route.slots).filter(|(_, size)| size.keys > 1) {
            let unlimited_seconds = estimate_us(vec![*size]).saturating_sub(overhead_us) / 1_000_000;
            let limited_seconds = limits.bytes_per_second.map_or(0, |rate| size.bytes / rate);
            let seconds = unlimited_seconds.max(limited_seconds);
            if seconds >= CROWDED_SECONDS_MIN {
                crowded.push((Reverse(seconds), slot, size.keys, limited_seconds > unlimited_seconds));
            }
        }
    }
    crowded.sort_unstable();
    let &(Reverse(seconds), .., is_rate_limited) = crowded.first()?;
    let slots = crowded.into_iter().map(|(_, slot, keys, _)| (slot, keys)).collect();
    Some(Finding::CrowdedSlots { slots, seconds, is_rate_limited })
}

fn estimate_seconds(input: &EtaInput<'_>, location: Location) -> Option<(u64, u64)> {
    let EtaInput { body, limits, driver, .. } = *input;
    // Such a plan only assigns cache slots that no node serves. It ignores the rate limits, and ends at once.
    if body.is_unpaced(driver) {
        return Some((0, 1));
    }
    let steps_ms = estimate_steps_ms(body, driver, |_| Some(0))?;
    let limited_ms = rate_limited_ms(body, limits, driver);
    let expected_ms = estimate_migration_ms(input, location);
    let percent_of_expected_ms = |percent| expected_ms.map(|ms| ms * percent / 100);
    let waves_ms = WAVE_MS_MAX * u64::from(body.summary.waves);
    // `None` is less than any `Some`, so `max` takes whichever of the two times is known.
    let low_ms = limited_ms.max(percent_of_expected_ms(LOW_PERCENT))? + steps_ms.0;
    // `overlap_ms` is the time for which clients still consult the previous owner of a moved cache slot.
    let high_ms =
        limited_ms.map(|ms| ms + waves_ms).max(percent_of_expected_ms(HIGH_PERCENT))? + steps_ms.1 + limits.overlap_ms;
    Some((low_ms.div_ceil(1000), high_ms.div_ceil(1000)))
}

/// Returns the time that the stricter rate limit takes, rounded up to whole seconds, or `None` if none applies.
fn rate_limited_ms(body: &PlanBody, limits: &Limits, driver: DriverKind) -> Option<u64> {
    // In a cache cluster, `AssignSlots` actions complete as soon as the rollout starts, so they add no time.
    let is_immediate =
        |kind: &&ActionKind| !driver.capabilities().moves_data && matches!(kind, ActionKind::AssignSlots { .. });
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
    if !driver.capabilities().counts_bytes || !has_sizes {
        return None;
    }
    let no_facts = Facts::default();
    let facts = facts.unwrap_or(&no_facts);
    let shards: BTreeMap<&ShardId, &Shard> = shards.iter().map(|shard| (&shard.id, shard)).collect();
    let mut moves = Vec::new();
    let mut other_waves = 0;
    for wave in &body.waves {
        let earlier_moves = moves.len();
        for action in wave.iter().filter_map(|id| body.action(*id)) {
            if let ActionKind::MoveSlots { from, to, ranges } = &action.kind {
                let slots = ranges.iter().flat_map(|range| range.slots());
                moves.push(describe_move(body, facts, [shards.get(from)?, shards.get(to)?], slots, location)?);
            }
        }
        // Count the waves without a slot move.
        other_waves += u64::from(moves.len() == earlier_moves);
    }
    let round_trip_us = moves.iter().map(|action| action.round_trip_us).max().unwrap_or(REGION_ROUND_TRIP_US);
    let moves_us = migration_time::estimate_us(&moves, limits, facts.timing.max_block_us.unwrap_or(ASSUMED_BLOCK_US));
    Some(moves_us.saturating_add(other_waves * STEP_ROUND_TRIPS * round_trip_us).div_ceil(1000))
}

/// Collects what the duration of one move depends on. Returns `None` if the size of a slot cannot be estimated.
fn describe_move<'a>(
    body: &PlanBody,
    facts: &Facts,
    [source, target]: [&'a Shard; 2],
    slots: impl Iterator<Item = Slot>,
    location: Location,
) -> Option<Move<'a>> {
    let measured_us = |shard: &Shard| facts.timing.round_trips_us.get(&shard.id).copied();
    let source_us = measured_us(source).or(measured_us(target)).unwrap_or(REGION_ROUND_TRIP_US);
    let target_us = measured_us(target).unwrap_or(source_us);
    // Only sending a key would measure the path between the servers, and a proposal must not do that. They are at least
    // as far apart as their distances from the controller differ, and rarely farther than the controller is.
    let peer_round_trip_us = REGION_ROUND_TRIP_US.clamp(source_us.abs_diff(target_us), source_us.max(target_us));
    let average = find_average_size(body, facts, source);
    let size = |slot| match facts.sample.keys_in([slot]) {
        Some(keys) => {
            let bytes = facts.sample.bytes_in([slot]).or(average.map(|size| size.bytes));
            Some(SlotSize { keys, bytes: bytes.unwrap_or(0) })
        }
        None => average,
    };
    // If no method was determined for this pair of shards, classic migration is assumed.
    let choice = facts.methods.get(&(source.id.clone(), target.id.clone())).and_then(|choice| choice.as_ref().ok());
    Some(Move {
        source: &source.id,
        target: &target.id,
        slots: slots.map(size).collect::<Option<_>>()?,
        method: choice.map_or(MigrationMethod::Classic, |choice| choice.method),
        round_trip_us: match location {
            Location::Measured => source_us.midpoint(target_us),
            Location::BesideServers => peer_round_trip_us,
        },
        peer_round_trip_us,
        source_memory_bytes: facts
            .nodes
            .get(&source.primary)
            .and_then(|node| node.memory.as_ref())
            .map_or(0, |memory| memory.used_bytes),
        nodes: facts.nodes.len(),
        target_has_replicas: !target.replicas.is_empty(),
    })
}

/// Returns the size to assume for a slot that was not sampled: the average of its source, or else of the moved slots.
fn find_average_size(body: &PlanBody, facts: &Facts, source: &Shard) -> Option<SlotSize> {
    let (keys, bytes, slots) = match facts.nodes.get(&source.primary).filter(|node| node.outage().is_none()) {
        Some(node) => {
            let index = body.shards.binary_search_by(|shard| shard.id.cmp(&source.id)).ok()?;
            (node.keys?, node.memory.as_ref()?.used_bytes, body.shards[index].before)
        }
        None => (body.summary.keys_est?, body.summary.bytes_est.unwrap_or(0), body.summary.slots),
    };
    let slots = u64::from(slots.max(1));
    Some(SlotSize { keys: keys.div_ceil(slots), bytes: bytes / slots })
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
