//! `AnchorHash` (Mendelson et al. 2020, algorithm 3), a consistent hash from which any node can be removed.
//!
//! A key hashes to one of a fixed number of *buckets*, each of which holds a node or is removed. If its bucket is
//! removed, the key hashes again, among the buckets that were in use just after that removal. Only the keys of a
//! removed node therefore move. A new node takes the most recently removed bucket.
//!
//! A lookup must thus know which bucket stood at a position of an earlier list of buckets in use. Old lists are not
//! stored. Position `p` starts with bucket `p`, and changes only when its bucket is removed and a *successor* fills it.
//! The chain of successors from bucket `p` therefore names the buckets that have stood there, in order:
//!
//! ```text
//!            buckets in use
//! at first   [0, 1, 2, 3]
//! remove 1   [0, 3, 2]       size_after[1] = 3, successor[1] = 3
//! remove 3   [0, 2]          size_after[3] = 2, successor[3] = 2
//! ```
//!
//! A key of bucket 1 hashes again among 3 positions, say to position 1, whose chain is 1, 3, 2. The lookup skips 1, and
//! stops at 3, whose smaller `size_after` shows that it was still in use then. Bucket 3 has been removed since, so the
//! key hashes again among 2 positions. If it gets position 1 again, the lookup skips 1 and 3, and ends at bucket 2.
//!
//! This is one of the key placement algorithms that `slotkeeper compare` measures.

use crate::Family;
use crate::error::HashingError;
use crate::key::{Key, combine, scale};
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, bytes_of, require_equal_weights};

/// The state of `AnchorHash`. Each node occupies one bucket, and the arrays have room for the maximum number of
/// buckets. The capital letters below are the names of the arrays in the paper.
#[derive(Clone, Debug)]
pub struct Anchor {
    /// `A`: for each bucket, 0 if it is in use. Otherwise, the number of buckets that were in use just after its
    /// removal.
    size_after: Vec<u32>,
    /// `W`: the list of buckets, starting with those in use (the working set).
    working: Vec<u32>,
    /// `L`: each bucket's index in `W`.
    location: Vec<u32>,
    /// `K`: for each removed bucket, the bucket that took its position in `working`.
    successor: Vec<u32>,
    /// `R`: the stack of removed buckets.
    removed: Vec<u32>,
    /// The node of each bucket. Stale for removed buckets.
    nodes: Vec<u16>,
    /// The number of buckets in use.
    count: u32,
}

impl Anchor {
    /// Assigns buckets in list order. Capacity is twice the node count, at least 64, rounded up to a power of 2.
    pub fn new(members: &[ComparedNode]) -> Result<Self, HashingError> {
        require_equal_weights(Family::Anchor, members)?;
        let capacity =
            u32::try_from((2 * members.len()).next_power_of_two().max(64)).expect("the node count fits in u32");
        let count = u32::try_from(members.len()).expect("the node count fits in u32");
        let buckets: Vec<u32> = (0..capacity).collect();
        let mut nodes: Vec<u16> = members.iter().map(|member| member.id).collect();
        nodes.resize(capacity as usize, u16::MAX);
        Ok(Self {
            // The spare buckets count as removed one by one, starting with the last.
            size_after: buckets.iter().map(|&bucket| if bucket < count { 0 } else { bucket }).collect(),
            working: buckets.clone(),
            location: buckets.clone(),
            successor: buckets,
            removed: (count..capacity).rev().collect(),
            nodes,
            count,
        })
    }

    /// Assigns the most recently removed bucket to `node`. This reverses `remove`: the bucket returns to its position
    /// in the working set, and the one that had filled it goes back to the end.
    fn add(&mut self, node: u16) {
        let bucket = self.removed.pop().expect("the caller checked that a bucket is free");
        let b = bucket as usize;
        self.size_after[b] = 0;
        // Removing bucket 1 from `[0, 1, 2, 3]` has left `working` as `[0, 3, 2, 3]`, with `count` 3 and `location[1]`
        // still 1. Bucket 3 is thus already at the end, and only its `location` must be reset. Bucket 1 then overwrites
        // the other copy of it.
        let last = self.working[self.count as usize];
        self.location[last as usize] = self.count;
        self.working[self.location[b] as usize] = bucket;
        self.successor[b] = bucket;
        self.nodes[b] = node;
        self.count += 1;
    }

    /// Takes `bucket` out of use. The last bucket of the working set fills its position.
    fn remove(&mut self, bucket: u32) {
        let b = bucket as usize;
        self.removed.push(bucket);
        self.count -= 1;
        self.size_after[b] = self.count;
        let last = self.working[self.count as usize];
        self.working[self.location[b] as usize] = last;
        self.successor[b] = last;
        self.location[last as usize] = self.location[b];
    }
}

impl KeyMapping for Anchor {
    fn owner(&self, key: &Key) -> u16 {
        let capacity = self.nodes.len() as u64;
        let index = |hash, bound: u64| usize::try_from(scale(hash, bound)).expect("a bucket index fits in usize");
        let mut bucket = index(key.hash, capacity);
        while self.size_after[bucket] > 0 {
            let after = self.size_after[bucket];
            // The bucket is removed. Hash again, to a position in the working set as it was just after that removal.
            let mut next = index(combine(key.hash, bucket as u64), after.into());
            // If `next` was removed no later than `bucket`, follow its successors to the bucket that stood in its
            // place.
            while self.size_after[next] >= after {
                next = self.successor[next] as usize;
            }
            bucket = next;
        }
        self.nodes[bucket]
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        require_equal_weights(Family::Anchor, members)?;
        let mut after = self.clone();
        let stays = |bucket: u32| members.iter().any(|member| member.id == self.nodes[bucket as usize]);
        let working = &self.working[..self.count as usize];
        let mut leaving: Vec<u32> = working.iter().copied().filter(|&bucket| !stays(bucket)).collect();
        leaving.sort_unstable();
        let is_present = |id: u16| working.iter().any(|&bucket| self.nodes[bucket as usize] == id);
        let joining: Vec<u16> = members.iter().map(|member| member.id).filter(|id| !is_present(*id)).collect();
        let capacity = self.nodes.len();
        let nodes = working.len() + joining.len();
        if nodes > capacity {
            return Err(HashingError::CapacityExceeded { family: Family::Anchor, capacity, nodes });
        }
        // Add nodes before removing any, because `AnchorHash` needs at least one bucket in use at all times.
        for node in joining {
            after.add(node);
        }
        // The order of removal affects lookups. Sorting makes it independent of the positions in `working`. Removing
        // the highest bucket first, as `new` does for the spare ones, means that `add` reuses the lowest of them first.
        leaving.into_iter().rev().for_each(|bucket| after.remove(bucket));
        Ok(Box::new(after))
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        let working = &self.working[..self.count as usize];
        Some(KeySpaceOwners::by_weight(working.iter().map(|&bucket| (self.nodes[bucket as usize], 1))))
    }

    fn memory_bytes(&self) -> u64 {
        [&self.size_after, &self.working, &self.location, &self.successor, &self.removed]
            .map(|array| bytes_of(array))
            .iter()
            .sum::<u64>()
            + bytes_of(&self.nodes)
    }

    fn metadata_bytes(&self) -> u64 {
        // Clients need the stack of removed buckets, because lookups depend on the order of removal.
        bytes_of(&self.removed)
    }
}
