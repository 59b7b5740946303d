//! Chooses the keys for the next pipeline of `MIGRATE` commands.

use std::collections::{BTreeMap, VecDeque};

use slotkeeper_core::domain::Slot;

use super::SlotOutcome;
use crate::redis::keys::listing::KeyBatch;
use crate::redis::throttle::{BatchLimits, BatchSizer};
use crate::redis::window::window_share;

/// Takes the next group from the front of `batches`: either some keys of one slot, or the keys of several small slots.
///
/// The group stays within three limits, but its first batch is taken regardless, so that the migration advances:
///
/// - The weight that `sizer` allows for its number of commands.
/// - `window_keys_max` of the target's window, which limits the keys that its replicas lack.
/// - `bytes_max`.
pub(super) fn next_group(
    batches: &mut VecDeque<KeyBatch>,
    outcomes: &BTreeMap<Slot, SlotOutcome>,
    sizer: &BatchSizer,
    limits: BatchLimits,
    window_keys_max: u64,
    bytes_max: u64,
) -> Vec<KeyBatch> {
    let keys_max = usize::try_from(limits.pace.batch_keys()).unwrap_or(usize::MAX);
    let mut group = Vec::new();
    let mut commands = 0;
    let mut group_weight = 0;
    let mut group_window_keys = 0;
    let mut group_bytes = 0;
    while let Some(batch) = batches.front_mut() {
        // Skip the remaining keys of a slot that has failed.
        if outcomes.get(&batch.slot).is_some_and(SlotOutcome::is_failure) {
            batches.pop_front();
            continue;
        }
        let (count, weight) = batch.next_size(sizer.weight_max(1), keys_max, bytes_max);
        commands += 1;
        group_weight += weight;
        let bytes: u64 = batch.keys[..count].iter().map(|key| key.bytes).sum();
        group_bytes += bytes;
        group_window_keys += window_share(count as u64, bytes);
        let is_full =
            group_weight > sizer.weight_max(commands) || group_window_keys > window_keys_max || group_bytes > bytes_max;
        if is_full && !group.is_empty() {
            break;
        }
        group.push(batch.take(count));
        if batch.keys.is_empty() {
            batches.pop_front();
        }
    }
    group
}
