//! The input for computing lower bounds on slot moves: how far each shard is from its allowed load range.

use crate::load::bands::LoadBands;
use crate::load::ranking::Ranking;
use crate::model::index::IndexedInput;

pub(crate) struct BoundInput<'a> {
    pub indexed: &'a IndexedInput<'a>,
    pub loads: &'a [u64],
    pub ranking: &'a Ranking,
    /// How far each shard's load is above its allowed maximum (`excess`) or below its allowed minimum (`deficit`).
    pub excess: Vec<u64>,
    pub deficit: Vec<u64>,
    /// How much load each shard can give (`spare_load`) or receive (`capacity`) without leaving its allowed range.
    pub spare_load: Vec<u64>,
    pub capacity: Vec<u64>,
}

impl<'a> BoundInput<'a> {
    pub fn new(indexed: &'a IndexedInput<'a>, loads: &'a [u64], ranking: &'a Ranking, bands: &LoadBands) -> Self {
        let each = |of: &dyn Fn(usize, u64) -> u64| (0..indexed.shards.len()).map(|i| of(i, ranking.load[i])).collect();
        Self {
            indexed,
            loads,
            ranking,
            excess: each(&|i, load| load.saturating_sub(bands.hi[i])),
            deficit: each(&|i, load| bands.lo[i].saturating_sub(load)),
            spare_load: each(&|i, load| load.saturating_sub(bands.lo[i])),
            capacity: each(&|i, load| bands.hi[i].saturating_sub(load)),
        }
    }

    /// Whether the shard may receive load.
    pub fn takes(&self, shard: usize) -> bool {
        self.indexed.bounds[shard].weight > 0
    }
}
