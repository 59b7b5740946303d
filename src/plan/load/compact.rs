//! Reduces the range count of a load plan. If slots have similar loads, contiguous ranges balance as well as scattered
//! slots and keep the topology small.

use super::assignment::Assignment;
use super::bands::LoadBands;
use crate::domain::Slot;
use crate::plan::model::index::IndexedInput;
use crate::plan::ranges::runs::Transfers;
use crate::plan::{ranges, schedule};

/// Lays out the slot counts of `after` in contiguous ranges, keeping its hot slots in place. Returns that layout if it
/// has fewer ranges and no more load outside the bands, otherwise `after`. The move count never increases.
pub(super) fn owners(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, after: Vec<u16>) -> Vec<u16> {
    let (mut initial, mut stays) = (indexed.owners.clone(), indexed.pinned.clone());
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
    let (has, gets) = (counts(&initial), counts(&after));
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
