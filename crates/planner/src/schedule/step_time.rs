//! Estimates how long the actions other than slot moves take, such as joins and promotions.
//!
//! Each kind has a fixed range, plus the time that a new replica needs to copy its data. The actions of a wave run
//! concurrently, so only the longest of each wave counts. Pairs of numbers are `(low, high)`.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionId, ActionKind, DriverKind, PlanBody};

/// The range for one wave of joins. A new primary rejects clients for up to 5 s, and a primary waits as long before it
/// sends its data to a new replica.
const JOIN_MS: (u64, u64) = (2_000, 7_000);
/// The fastest and slowest rate at which a replica copies its primary.
const SYNC_BYTES_PER_MS: (u64, u64) = (200_000, 50_000);
/// The range for one wave of promotions or removals.
const STEP_MS: (u64, u64) = (0, 1_000);
/// Removed nodes redirect their clients for up to 30 s per plan, and then disconnect them for 6 s.
const REDIRECT_MS_MAX: u64 = 36_000;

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
