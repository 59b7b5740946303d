//! Maglev hashing (Eisenbud et al. 2016): nodes fill a prime-sized table in rounds, each following its own permutation.

use std::collections::BTreeMap;

use crate::Family;
use crate::error::HashingError;
use crate::key::{Key, point, scale};
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, bytes_of};

/// The number of lookup table entries for up to 655 nodes, from the Maglev paper.
pub const SMALL_TABLE: u32 = 65_537;
/// The number of lookup table entries for more than 655 nodes, from the Maglev paper.
pub const LARGE_TABLE: u32 = 655_373;

#[derive(Clone, Debug)]
pub struct Maglev {
    entries: Vec<u16>,
}

/// A node's weight and its permutation: the order in which it tries to take entries of the lookup table.
#[derive(Clone, Copy, Debug)]
pub struct Backend {
    /// The first table index of the node's permutation, in `0..size`.
    pub offset: u32,
    /// The distance between consecutive indexes of the permutation, in `1..size`.
    pub skip: u32,
    pub weight: u32,
    pub id: u16,
}

impl Maglev {
    /// Builds the table. Fails if there would be fewer than 100 entries per node.
    ///
    /// Nodes of equal weight differ by at most one entry, so 100 entries each keep the imbalance within 1%.
    pub fn new(members: &[ComparedNode]) -> Result<Self, HashingError> {
        let size = if members.len() * 100 <= SMALL_TABLE as usize { SMALL_TABLE } else { LARGE_TABLE };
        if members.len() * 100 > size as usize {
            let capacity = size as usize / 100;
            return Err(HashingError::CapacityExceeded { family: Family::Maglev, capacity, nodes: members.len() });
        }
        let backend = |member: &ComparedNode| Backend {
            offset: below(point(member.name(), 0), size),
            skip: below(point(member.name(), 1), size - 1) + 1,
            weight: member.node.weight,
            id: member.id,
        };
        // Sort by id, which is the same as sorting by name, so that the order of `members` does not affect the table.
        let mut backends: Vec<Backend> = members.iter().map(backend).filter(|backend| backend.weight > 0).collect();
        backends.sort_unstable_by_key(|backend| backend.id);
        Ok(Self { entries: fill(&backends, size) })
    }
}

/// Maps `hash` to `0..bound`.
fn below(hash: u64, bound: u32) -> u32 {
    u32::try_from(scale(hash, bound.into())).expect("the scaled hash is less than `bound`")
}

/// Fills a prime-sized table. In each round a node takes its next free entry; lighter nodes skip rounds in proportion
/// to their weight. `backends` must be non-empty, with non-zero weights.
#[must_use]
pub fn fill(backends: &[Backend], size: u32) -> Vec<u16> {
    const FREE: u16 = u16::MAX;
    let mut entries = vec![FREE; size as usize];
    let mut next: Vec<u32> = backends.iter().map(|backend| backend.offset).collect();
    let mut taken = vec![0_u64; backends.len()];
    let heaviest = backends.iter().map(|backend| u64::from(backend.weight)).max().expect("`backends` is not empty");
    // A node takes its n-th entry in round ⌈n · heaviest / weight⌉, so at most one per round.
    let round_of = |index: usize, nth: u64| (nth * heaviest).div_ceil(backends[index].weight.into());
    // Index nodes by their next round, because with skewed weights most nodes skip most rounds.
    let mut rounds: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
    for index in 0..backends.len() {
        rounds.entry(round_of(index, 1)).or_default().push(index);
    }
    let mut filled = 0;
    loop {
        let (_, mut nodes) = rounds.pop_first().expect("the queue is never empty: each node is queued again");
        nodes.sort_unstable();
        for index in nodes {
            let backend = &backends[index];
            let entry = loop {
                let entry = next[index];
                // A remainder would take most of the loop's time.
                let ahead = entry + backend.skip;
                next[index] = if ahead < size { ahead } else { ahead - size };
                if entries[entry as usize] == FREE {
                    break entry;
                }
            };
            entries[entry as usize] = backend.id;
            taken[index] += 1;
            filled += 1;
            if filled == size {
                return entries;
            }
            rounds.entry(round_of(index, taken[index] + 1)).or_default().push(index);
        }
    }
}

impl KeyMapping for Maglev {
    fn owner(&self, key: &Key) -> u16 {
        let size = u64::try_from(self.entries.len()).expect("the table size fits in u64");
        self.entries[usize::try_from(key.hash % size).expect("a table index fits in usize")]
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(Self::new(members)?))
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        Some(KeySpaceOwners::Table(self.entries.clone()))
    }

    fn memory_bytes(&self) -> u64 {
        bytes_of(&self.entries)
    }
}
