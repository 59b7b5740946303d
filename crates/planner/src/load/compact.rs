//! Reduces the number of slot ranges that a load-balancing plan leaves. If slots have similar loads, moving contiguous
//! ranges balances as well as moving scattered slots, and keeps the topology small.

use slotkeeper_core::domain::Slot;

use super::assignment::Assignment;
use super::bands::LoadBands;
use crate::model::index::IndexedInput;
use crate::ranges::runs::Transfers;
use crate::{ranges, schedule};

/// Tries to reach the same slot count per shard as the planned owners `after` by moving contiguous ranges. Hot slots
/// keep their planned owners. Returns the new owners if they form fewer ranges and leave no more load outside the
/// shards' allowed load ranges, and otherwise returns `after`. The move count never increases.
pub(super) fn owners(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, after: Vec<u16>) -> Vec<u16> {
    let mut initial = indexed.owners.clone();
    let mut stays = indexed.pinned.clone();
    for &(slot, _) in &bands.hot {
        initial[usize::from(slot)] = after[usize::from(slot)];
        stays.insert(Slot::at(usize::from(slot)));
    }
    let counts = |owners: &[u16]| {
        let mut counts = vec![0_u32; indexed.shards.len() + 1];
        for &owner in owners {
            counts[usize::from(owner)] += 1;
        }
        counts
    };
    let has = counts(&initial);
    let gets = counts(&after);
    let more = |a: &[u32], b: &[u32]| a.iter().zip(b).map(|(a, b)| a.saturating_sub(*b)).collect();
    let transfers = Transfers { give: more(&has, &gets), take: more(&gets, &has) };
    let compacted = ranges::choose(&initial, |slot| stays.contains(Slot::at(slot)), &transfers);
    let outside = |owners: &[u16]| {
        let loads = Assignment::loads(indexed, loads, owners);
        let deviation = |(i, load): (usize, &u64)| load.saturating_sub(bands.hi[i]) + bands.lo[i].saturating_sub(*load);
        loads.iter().enumerate().map(deviation).sum::<u64>()
    };
    let ranges = |owners: &[u16]| schedule::ranges(owners, indexed.no_owner);
    if ranges(&compacted) < ranges(&after) && outside(&compacted) <= outside(&after) { compacted } else { after }
}
