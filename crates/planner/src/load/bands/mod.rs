//! Computes how much load each shard may have in a plan that balances load.
//!
//! A shard's *share* is its part of the total load by weight, and its *band* is the range that the tolerance allows
//! around the share. With four equal shards, a total load of 1,000 and a tolerance of 10%, each share is 250 and each
//! band is `225..=275`.
//!
//! If one of the slots has a load of 400, no shard can reach that band with it. Its shard is then *clamped*: it gets
//! the band `400..=420`, and the other three divide the remaining 600 and get `180..=220`.

use division::{Band, Division};
use fair_shares::FairShares;
use slotkeeper_core::domain::Tolerance;

use super::ranking::Ranking;
use crate::model::index::IndexedInput;

mod clamp;
mod division;
mod fair_shares;

/// Tolerances are in parts per million (`ppm`), to avoid floating point.
const MILLION: u128 = 1_000_000;

/// The band `lo..=hi` of each shard. A shard of weight 0 is being emptied, and keeps only the load of its pinned slots.
#[derive(Clone)]
pub(crate) struct LoadBands {
    pub lo: Vec<u64>,
    pub hi: Vec<u64>,
    /// Each shard's share after clamping, rounded down.
    pub share: Vec<u64>,
    /// The *hot* slots, whose load alone is too much for any shard, with the shards chosen to hold them. The entries
    /// are `(slot, shard)`, in descending order of load.
    pub hot: Vec<(u16, u16)>,
    /// The shares by weight alone, against which a plan reports its balance.
    pub fair_shares: FairShares,
}

impl LoadBands {
    pub fn new(indexed: &IndexedInput<'_>, slot_loads: &[u64], ranking: &Ranking, tolerance: Tolerance) -> Self {
        let mut division = Division::new(indexed, slot_loads, tolerance);
        let fair_shares = FairShares::new(indexed, &division);
        let hot = clamp::clamp_shards(indexed, slot_loads, ranking, &mut division);
        let bands: Vec<Band> = division.bands();
        Self {
            lo: bands.iter().map(|band| band.lo).collect(),
            hi: bands.iter().map(|band| band.hi).collect(),
            share: bands.iter().map(|band| band.share).collect(),
            hot,
            fair_shares,
        }
    }
}
