//! Jump consistent hash (Lamping and Veach 2014). Needs no table, but only the last bucket can be removed. Uses the
//! paper's IEEE 754 arithmetic, so results match other implementations exactly.

use crate::error::HashingError;
use crate::key::Key;
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping, bytes_of, require_equal_weights};
use crate::{Family, NodeName};

/// Returns the bucket of `key` in `0..buckets`. This is figure 1 of the paper, with its constants.
///
/// As buckets are added, a key jumps to the new one with probability `1 / buckets`. The key seeds a linear congruential
/// generator, from which each round computes the bucket of the next jump.
#[must_use]
pub fn bucket(mut key: u64, buckets: u32) -> u32 {
    const SCALE: f64 = 2_147_483_648.0;
    let mut last = 0_u32;
    let mut next = 0.0_f64;
    while next < f64::from(buckets) {
        last = truncate(next);
        key = key.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        let draw = u32::try_from((key >> 33) + 1).expect("a 31-bit number plus 1 fits in u32");
        next = (f64::from(last) + 1.0) * (SCALE / f64::from(draw));
    }
    last
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounds down, below the number of buckets")]
const fn truncate(number: f64) -> u32 {
    number as u32
}

/// The nodes in the order of their buckets.
#[derive(Clone, Debug)]
pub struct Jump {
    nodes: Vec<u16>,
    names: Vec<NodeName>,
}

impl Jump {
    pub fn new(members: &[ComparedNode]) -> Result<Self, HashingError> {
        require_equal_weights(Family::Jump, members)?;
        let (nodes, names) = members.iter().map(|member| (member.id, member.node.name.clone())).unzip();
        Ok(Self { nodes, names })
    }
}

impl KeyMapping for Jump {
    fn owner(&self, key: &Key) -> u16 {
        let buckets = u32::try_from(self.nodes.len()).expect("the node count fits in u32");
        self.nodes[bucket(key.hash, buckets) as usize]
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        // The lists must agree as far as the shorter one goes. If both continue after `common`, a node other than the
        // last has left.
        let common = self.nodes.iter().zip(members).take_while(|(id, member)| **id == member.id).count();
        if let (Some(leaving), Some(last)) = (self.names.get(common), self.names.last())
            && common < members.len()
        {
            return Err(HashingError::NotLastNode { leaving: leaving.clone(), last: last.clone() });
        }
        Ok(Box::new(Self::new(members)?))
    }

    /// Builds the placement of a client that knows only `members`. The client numbers these nodes from 0, so any node
    /// may be missing, not only the last.
    fn client_view(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(Self::new(members)?))
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        Some(KeySpaceOwners::by_weight(self.nodes.iter().map(|&node| (node, 1))))
    }

    fn memory_bytes(&self) -> u64 {
        bytes_of(&self.nodes)
    }
}
