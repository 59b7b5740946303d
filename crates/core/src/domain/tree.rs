//! Random cache trees for hot keys (Karger et al., 1997).
//!
//! A hot key is copied to several cache nodes so that they can share its reads. The copies form a tree, in which each
//! position maps to a slot and thus to a node. The root, position 0, is the key's own slot. A read starts at a random
//! leaf and moves to the parent on a miss. All clients derive the same tree from that slot.
//!
//! Positions are numbered level by level, so the parent of `p` is `(p - 1) / arity`. With 21 positions and an arity
//! of 4, the root has the children 1 to 4, and the leaves are 5 to 20. A read that starts at 10 tries 10, 2 and 0.

use super::{Invalid, Slot};

/// The shape of every key's tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tree {
    positions: u32,
    arity: u32,
}

impl Tree {
    /// The default number of children per position.
    pub const ARITY: u32 = 4;

    /// The size of a tree with two full levels below the root. In a smaller tree, few leaves would get all reads.
    const POSITIONS_MIN: u32 = 21;

    /// Returns the shape that the client protocol specifies for a cluster with this many shards.
    #[must_use]
    pub fn for_shards(shards: u16) -> Self {
        Self { positions: u32::from(shards).max(Self::POSITIONS_MIN), arity: Self::ARITY }
    }

    /// Creates the shape of a tree with `positions` vertices, usually one per shard, and `arity` children per vertex.
    ///
    /// # Errors
    /// Returns [`Invalid`] unless `positions` is in `1..=16384` and `arity` is in `2..=16384`.
    pub fn new(positions: u32, arity: u32) -> Result<Self, Invalid> {
        if !(1..=16_384).contains(&positions) {
            return Err(Invalid::new("positions", format!("{positions} is not in 1..=16384")));
        }
        if !(2..=16_384).contains(&arity) {
            return Err(Invalid::new("arity", format!("{arity} is not in 2..=16384")));
        }
        Ok(Self { positions, arity })
    }

    /// Number of leaves; at least 1.
    #[must_use]
    pub const fn leaves(self) -> u32 {
        self.positions - self.first_leaf()
    }

    /// Returns the position of a leaf. `number` must be less than [`Self::leaves`].
    #[must_use]
    pub const fn leaf(self, number: u32) -> u32 {
        self.first_leaf() + number
    }

    /// The leaves follow the parents, of which there is one for each `arity` positions below the root.
    const fn first_leaf(self) -> u32 {
        (self.positions - 1).div_ceil(self.arity)
    }

    /// The positions from this one up to the root, both included.
    pub fn path(self, position: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(position), move |&position| (position > 0).then(|| (position - 1) / self.arity))
    }

    /// Returns the slot at this position of the tree whose root is the key's slot. Other positions use the top 14 bits
    /// of the `SplitMix64` finalizer (Steele, Lea and Flood, 2014), which needs no library in any client.
    #[must_use]
    pub fn slot(root: Slot, position: u32) -> Slot {
        if position == 0 {
            return root;
        }
        let seed = u64::from(root.get()) << 32 | u64::from(position);
        let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let hash = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Slot::at(usize::try_from(hash >> (u64::BITS - 14)).expect("a 14-bit value fits in usize"))
    }
}
