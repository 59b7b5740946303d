//! Estimates rollout duration from the rate limits.

use slotkeeper_core::domain::{ActionKind, DriverKind, Limits, PlanBody};

/// The assumed maximum overhead of committing one wave of actions. Added per wave to the upper duration estimate.
const WAVE_MS_MAX: u64 = 100;

/// Returns the minimum and maximum rollout duration in seconds, based on the slower of the slot and byte rate limits.
///
/// Returns `None` if no rate limit applies, or if the plan repairs slots or resynchronizes replicas, whose duration the
/// limits do not determine.
#[must_use]
pub fn eta_seconds(body: &PlanBody, limits: &Limits, driver: DriverKind) -> Option<(u64, u64)> {
    if body.is_unpaced(driver) {
        return Some((0, 1));
    }
    let has_estimate = |kind: &ActionKind| match kind {
        ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => false,
        ActionKind::SetReplicaOf { .. } => !driver.capabilities().moves_data,
        _ => true,
    };
    if !body.actions.iter().all(|action| has_estimate(&action.kind)) {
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
    let shortest = by_slots.max(by_bytes)?;
    let more_ms = limits.overlap_ms + WAVE_MS_MAX * u64::from(body.summary.waves);
    Some((shortest, shortest + more_ms.div_ceil(1000)))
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
        let limits = Limits { slots_per_second: Some(64), ..DriverKind::Flip.default_limits() };
        let has_estimate = |kind: &ActionKind, driver| {
            let actions = vec![Action { id: ActionId(1), kind: kind.clone() }];
            eta_seconds(&PlanBody { actions, ..body(None) }, &limits, driver).is_some()
        };
        let repair = ActionKind::RepairSlot { slot: Slot::at(5), owner: "a".parse().unwrap() };
        let copy = ActionKind::SetReplicaOf { node: "r".parse().unwrap(), shard: "a".parse().unwrap() };
        let promotion =
            ActionKind::Promote { shard: "a".parse().unwrap(), from: "p".parse().unwrap(), to: "r".parse().unwrap() };
        let by_driver = |kind| [DriverKind::Flip, DriverKind::Redis].map(|driver| has_estimate(kind, driver));
        assert_eq!([&repair, &copy, &promotion].map(by_driver), [[false, false], [true, false], [true, true]]);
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
            let limits = DriverKind::Flip.default_limits();
            let limits = Limits { slots_per_second, bytes_per_second, overlap_ms: 0, ..limits };
            assert_eq!(
                eta_seconds(&body(bytes_est), &limits, DriverKind::Redis),
                expected,
                "{slots_per_second:?} {bytes_per_second:?}"
            );
        }
    }
}
