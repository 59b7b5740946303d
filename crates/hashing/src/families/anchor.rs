//! `AnchorHash` (Mendelson et al. 2020, algorithm 3), a consistent hash from which any node can be removed.
//!
//! A key hashes to one of a fixed number of *buckets*, each of which holds a node or is removed. If its bucket is
//! removed, the key hashes again, among the buckets that were in use just after that removal. Only the keys of a
//! removed node therefore move. A new node takes the most recently removed bucket.
//!
//! Earlier lists of the buckets in use are not stored. Position `p` starts with bucket `p`, and when a bucket is
//! removed, the last one of the list takes its position as its *successor*:
//!
//! ```text
//!            buckets in use
//! at first   [0, 1, 2, 3]
//! remove 1   [0, 3, 2]       size_after[1] = 3, successor[1] = 3
//! remove 3   [0, 2]          size_after[3] = 2, successor[3] = 2
//! ```
//!
//! The successors thus tell that position 1 has held the buckets 1, 3 and 2. The list only shrinks with removals, so
//! its size serves as a clock: when it had 3 entries, position 1 held the first of those with a `size_after` below 3.

use crate::Family;
use crate::error::HashingError;
use crate::key::{Key, combine, scale};
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, bytes_of, require_equal_weights};

/// The `size_after` of a bucket that is not removed.
const IN_USE: u32 = 0;

/// The state of `AnchorHash`. Each node occupies one bucket, and the arrays have room for the maximum number of
/// buckets. The capital letters below are the names of the arrays in the paper.
#[derive(Clone, Debug)]
pub struct Anchor {
    /// `A`: for each bucket, the number of buckets that were in use just after its removal, or `IN_USE`.
    size_after: Vec<u32>,
    /// `W`: the list of buckets, starting with those in use (the working set).
    working: Vec<u32>,
    /// `L`: each bucket's position in `working`.
    position: Vec<u32>,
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
            size_after: buckets.iter().map(|&bucket| if bucket < count { IN_USE } else { bucket }).collect(),
            working: buckets.clone(),
            position: buckets.clone(),
            successor: buckets,
            removed: (count..capacity).rev().collect(),
            nodes,
            count,
        })
    }

    fn buckets_in_use(&self) -> &[u32] {
        &self.working[..self.count as usize]
    }

    fn node_of(&self, bucket: u32) -> u16 {
        self.nodes[bucket as usize]
    }

    /// Returns the bucket that stood at `position` when `size` buckets were in use.
    fn find_earlier_bucket(&self, position: usize, size: u32) -> usize {
        let was_already_removed = |bucket: usize| self.size_after[bucket] >= size;
        let mut bucket = position;
        while was_already_removed(bucket) {
            bucket = self.successor[bucket] as usize;
        }
        bucket
    }

    /// Assigns the most recently removed bucket to `node`. This reverses `remove`: the bucket returns to its position
    /// in the working set, and the one that had filled it goes back to the end.
    fn add(&mut self, node: u16) {
        let bucket = self.removed.pop().expect("the caller checked that a bucket is free");
        let b = bucket as usize;
        self.size_after[b] = IN_USE;
        // `remove` has copied the last bucket without erasing it, so it still stands just past the buckets in use.
        let last = self.working[self.count as usize];
        self.position[last as usize] = self.count;
        self.working[self.position[b] as usize] = bucket;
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
        self.working[self.position[b] as usize] = last;
        self.successor[b] = last;
        self.position[last as usize] = self.position[b];
    }
}

impl KeyMapping for Anchor {
    fn owner(&self, key: &Key) -> u16 {
        let capacity = self.nodes.len() as u64;
        let index = |hash, bound: u64| usize::try_from(scale(hash, bound)).expect("a bucket index fits in usize");
        let mut bucket = index(key.hash, capacity);
        while self.size_after[bucket] != IN_USE {
            // Hash again, among the buckets that were in use just after this one was removed.
            let size = self.size_after[bucket];
            let position = index(combine(key.hash, bucket as u64), size.into());
            bucket = self.find_earlier_bucket(position, size);
        }
        self.nodes[bucket]
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        require_equal_weights(Family::Anchor, members)?;
        let mut after = self.clone();
        let stays = |bucket: u32| members.iter().any(|member| member.id == self.node_of(bucket));
        let working = self.buckets_in_use();
        let mut leaving: Vec<u32> = working.iter().copied().filter(|&bucket| !stays(bucket)).collect();
        let is_present = |id: u16| working.iter().any(|&bucket| self.node_of(bucket) == id);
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
        leaving.sort_unstable();
        for bucket in leaving.into_iter().rev() {
            after.remove(bucket);
        }
        Ok(Box::new(after))
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        Some(KeySpaceOwners::by_weight(self.buckets_in_use().iter().map(|&bucket| (self.node_of(bucket), 1))))
    }

    fn memory_bytes(&self) -> u64 {
        [&self.size_after, &self.working, &self.position, &self.successor, &self.removed]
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
