//! A set of shards, ordered by how many slots each has yet to give or take. Among shards with equal counts, every
//! lookup returns the one with the lowest index.

use std::cmp::Reverse;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct ShardsByCount(BTreeSet<(u32, Reverse<u16>)>);

/// A shard and the number of slots that it has yet to give or take.
#[derive(Clone, Copy)]
pub(super) struct ShardCount {
    pub shard: u16,
    pub count: u32,
}

impl ShardsByCount {
    /// Lists the shards whose entry in `counts` is above 0.
    pub fn new(counts: &[u32]) -> Self {
        let positive = (0_u16..).zip(counts).filter(|(_, count)| **count > 0);
        Self(positive.map(|(shard, &count)| (count, Reverse(shard))).collect())
    }

    /// Lists the shard, unless `count` is 0.
    pub fn insert(&mut self, shard: u16, count: u32) {
        if count > 0 {
            self.0.insert((count, Reverse(shard)));
        }
    }

    /// Returns whether the shard was listed with this count.
    pub fn remove(&mut self, shard: u16, count: u32) -> bool {
        self.0.remove(&(count, Reverse(shard)))
    }

    pub fn find_largest(&self) -> Option<ShardCount> {
        let &(count, Reverse(shard)) = self.0.last()?;
        Some(ShardCount { shard, count })
    }

    pub fn find_exactly(&self, count: u32) -> Option<ShardCount> {
        let &(_, Reverse(shard)) = self.0.range((count, Reverse(u16::MAX))..=(count, Reverse(0))).next_back()?;
        Some(ShardCount { shard, count })
    }

    /// Returns the shard with the smallest count that is at least `least`.
    pub fn find_best_fit(&self, least: u32) -> Option<u16> {
        let &(count, _) = self.0.range((least, Reverse(u16::MAX))..).next()?;
        self.find_exactly(count).map(|found| found.shard)
    }
}
