//! Estimates rollout duration from the rate limits and the amount of data.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionId, ActionKind, DriverKind, Limits, PlanBody};

/// The assumed maximum overhead of committing one wave of actions. Added per wave to the upper duration estimate.
const WAVE_MS_MAX: u64 = 100;
/// The assumed maximum duration of one wave of joins. A new primary rejects clients for up to 5 s, and a primary
/// waits as long before it sends its data to a new replica.
const JOIN_MS_MAX: u64 = 7_000;

/// How long one server takes to send or receive data.
struct Speed {
    us_per_slot: u64,
    keys_per_ms: u64,
    bytes_per_ms: u64,
}

/// Rounded from `docs/benchmarks.md`: atomic migration on an idle cluster, and classic migration under client load.
const FAST: Speed = Speed { us_per_slot: 100, keys_per_ms: 500, bytes_per_ms: 1_000_000 };
const SLOW: Speed = Speed { us_per_slot: 2_000, keys_per_ms: 20, bytes_per_ms: 20_000 };

/// Returns the minimum and maximum rollout duration in seconds. Each is the longest time that the slot rate limit, the
/// byte rate limit or, with the `redis` driver, the speed of the busiest server allows.
///
/// Returns `None` if none of these is known, or if the plan repairs slots or resynchronizes replicas.
#[must_use]
pub fn eta_seconds(body: &PlanBody, limits: &Limits, driver: DriverKind) -> Option<(u64, u64)> {
    if body.is_unpaced(driver) {
        return Some((0, 1));
    }
    let has_estimate = |kind: &ActionKind| match kind {
        ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } | ActionKind::Remove { .. } => false,
        ActionKind::SetReplicaOf { .. } => !driver.capabilities().moves_data,
        _ => true,
    };
    if driver.capabilities().moves_data && body.copies_a_shard()
        || !body.actions.iter().all(|action| has_estimate(&action.kind))
    {
        return None;
    }
    // In a cache cluster, `AssignSlots` actions complete as soon as the rollout starts, so they add no time.
    let is_immediate =
        |kind: &&ActionKind| !driver.capabilities().moves_data && matches!(kind, ActionKind::AssignSlots { .. });
    let immediate: usize =
        body.actions.iter().map(|action| &action.kind).filter(is_immediate).map(ActionKind::slots).sum();
    let slots = u64::from(body.summary.slots + body.summary.assigned).saturating_sub(immediate as u64);
    let by_slots = limits.slots_per_second.map(|rate| slots.div_ceil(rate.into()));
    let bytes_per_second = limits.bytes_per_second.filter(|_| driver.capabilities().counts_bytes);
    let by_bytes = body.summary.bytes_est.zip(bytes_per_second).map(|(bytes, rate)| bytes.div_ceil(rate));
    let by_speed = |speed| migration_seconds(body, speed).filter(|_| driver.capabilities().counts_bytes);
    let shortest = by_slots.max(by_bytes).max(by_speed(&FAST))?;
    let joins =
        |wave: &&Vec<ActionId>| wave.iter().any(|id| body.action(*id).is_some_and(|a| a.kind.changes_membership()));
    let join_ms = JOIN_MS_MAX * body.waves.iter().take_while(joins).count() as u64;
    let join_ms = if driver.capabilities().changes_membership { join_ms } else { 0 };
    let more_ms = limits.overlap_ms + join_ms + WAVE_MS_MAX * u64::from(body.summary.waves);
    Some((shortest, shortest.max(by_speed(&SLOW).unwrap_or(0)) + more_ms.div_ceil(1000)))
}

/// Returns the time that the shard with the most moved slots needs, if every moved slot has the average size.
fn migration_seconds(body: &PlanBody, speed: &Speed) -> Option<u64> {
    let mut slots_by_shard = BTreeMap::new();
    for action in &body.actions {
        if let ActionKind::MoveSlots { from, to, .. } = &action.kind {
            for shard in [from, to] {
                *slots_by_shard.entry(shard).or_insert(0) += action.kind.slots() as u64;
            }
        }
    }
    let busiest = slots_by_shard.into_values().max()?;
    let summary = &body.summary;
    let data_ms = summary.keys_est? / speed.keys_per_ms + summary.bytes_est.unwrap_or(0) / speed.bytes_per_ms;
    let share_ms = data_ms.saturating_mul(busiest) / u64::from(summary.slots.max(1));
    Some((share_ms + busiest * speed.us_per_slot / 1000).div_ceil(1000))
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{Action, ActionId, Certificate, PlanMetrics, Slot, Summary};

    use super::*;

    fn body(bytes_est: Option<u64>) -> PlanBody {
        PlanBody {
            summary: Summary { slots: 5000, assigned: 120, waves: 10, bytes_est, ..Summary::default() },
            certificate: Certificate { surplus: 0, deficit: 0, unassigned: 0, bands: vec![] },
            shards: vec![],
            actions: vec![],
            waves: vec![],
            figures: PlanMetrics::default(),
            no_plan_reason: None,
            placement: None,
        }
    }

    #[test]
    fn repairs_and_resyncs_have_no_eta() {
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

    #[test]
    fn eta_without_limits_follows_the_busiest_server() {
        let eta = |targets: [&str; 2]| {
            let action = |(id, from, to, range): (u32, &str, &str, &str)| Action {
                id: ActionId(id),
                kind: ActionKind::MoveSlots {
                    from: from.parse().unwrap(),
                    to: to.parse().unwrap(),
                    ranges: vec![range.parse().unwrap()],
                },
            };
            let actions = [(1, "a", targets[0], "0-2499"), (2, "b", targets[1], "2500-4999")].map(action).into();
            let mut body = PlanBody { actions, ..body(Some(2_000_000_000)) };
            body.summary.keys_est = Some(10_000_000);
            eta_seconds(&body, &DriverKind::Redis.default_limits(), DriverKind::Redis)
        };
        // Fast: 20 s for the keys, 2 s for the bytes and 0.5 s for the slots. Slow: 500 s, 100 s, 10 s, and 1 s for
        // the waves.
        assert_eq!(eta(["c", "c"]), Some((23, 611)));
        assert_eq!(eta(["c", "d"]), Some((12, 306)));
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
