//! The preflight check for keys that are too big to migrate safely. It judges by a sample of the moving keys.

use slotkeeper_core::domain::{
    ASSUMED_NODE_TIMEOUT_MS, ActionKind, Finding, LargeKey, PlanBody, ShardId, Slot, max_safe_key_bytes,
};

use super::{Facts, Participants};

/// Finds keys that exceed `big_key_bytes` or could block a node for half of its `cluster-node-timeout`.
pub(super) fn big_keys(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Option<Finding> {
    // `MIGRATE` blocks both servers, so the shortest timeout among the sources and targets decides.
    let node_timeout_ms =
        participants.all().values().map(|node| node.node_timeout_ms.unwrap_or(ASSUMED_NODE_TIMEOUT_MS)).min();
    let limit_bytes = facts.big_key_bytes.min(node_timeout_ms.map_or(u64::MAX, max_safe_key_bytes));
    let sample = &facts.sample;
    let keys: Vec<LargeKey> = sample.largest.iter().filter(|key| key.bytes > limit_bytes).cloned().collect();
    if !keys.is_empty() {
        let sources = list_sources_of(&keys, body);
        return Some(Finding::BigKeys { keys, node_timeout_ms, sources });
    }
    if sample.measured > 0 {
        return Some(Finding::NoBigKeys { measured: sample.measured, limit_bytes });
    }
    let has_unmeasured_keys = sample.keys.values().any(|keys| *keys > 0);
    if has_unmeasured_keys {
        let sources = participants.sources.keys().copied().cloned().collect();
        return Some(Finding::UnknownKeySizes { limit_bytes, sources });
    }
    // No keys were found, but a client may write a big one before the move. An operator can allow big keys only by
    // acknowledging a finding, so the plan needs one even now.
    let mut kinds = body.actions.iter().map(|action| &action.kind);
    let sends_keys = kinds.any(|kind| matches!(kind, ActionKind::MoveSlots { .. } | ActionKind::RepairSlot { .. }));
    sends_keys.then_some(Finding::NoKeysSampled { limit_bytes })
}

/// Returns the source of each action that moves one of `keys`.
fn list_sources_of(keys: &[LargeKey], body: &PlanBody) -> Vec<ShardId> {
    let has_key = |slot: Slot| keys.iter().any(|key| key.slot == slot.get());
    let mut sources = Vec::new();
    for action in &body.actions {
        if action.kind.ranges().iter().flat_map(|range| range.slots()).any(has_key) {
            sources.extend(action.kind.source().cloned());
        }
    }
    sources
}
