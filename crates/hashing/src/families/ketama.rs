//! The libketama ring used by many memcached clients: MD5, with four points per digest.

use md5::{Digest as _, Md5};

use crate::circle::Circle;
use crate::error::HashingError;
use crate::key::Key;
use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping};
use crate::{Family, POINTS_MAX};

/// The number of MD5 digests for a node of average weight. Each digest yields four ring points.
const DIGESTS: u64 = 40;

/// A ring of 32-bit points. Among `n` nodes, a node of weight `w` gets `⌊40 · n · w / Σw⌋` MD5 digests, of the strings
/// `<name>-0`, `<name>-1` and so on. Each digest is split into four little-endian points.
#[derive(Clone, Debug)]
pub struct Ketama {
    circle: Circle,
}

impl Ketama {
    /// Builds the ring. Each node's point count depends on all weights, so with unequal weights a change to one node
    /// can also move keys between other nodes.
    pub fn new(members: &[ComparedNode]) -> Result<Self, HashingError> {
        let nodes: Vec<_> = members.iter().map(|member| (member.id, member.name(), member.node.weight)).collect();
        Self::of(&nodes)
    }

    /// Builds the ring from (id, name, weight) tuples.
    pub fn of(nodes: &[(u16, &str, u32)]) -> Result<Self, HashingError> {
        let count = u64::try_from(nodes.len()).expect("the node count fits in u64");
        let total: u64 = nodes.iter().map(|(_, _, weight)| u64::from(*weight)).sum();
        let max = count * DIGESTS * 4;
        if max > POINTS_MAX {
            return Err(HashingError::TooManyPoints { family: Family::Ketama, points: max, max: POINTS_MAX });
        }
        let mut points = Vec::new();
        for &(id, name, weight) in nodes {
            for number in 0..DIGESTS * count * u64::from(weight) / total {
                let digest = Md5::digest(format!("{name}-{number}"));
                let (words, _) = digest.as_chunks::<4>();
                points.extend(words.iter().map(|word| (u64::from(u32::from_le_bytes(*word)), id)));
            }
        }
        Ok(Self { circle: Circle::new(points) })
    }
}

impl KeyMapping for Ketama {
    fn owner(&self, key: &Key) -> u16 {
        // `key.ketama` is the key's precomputed 32-bit position on this ring.
        self.circle.owner(key.ketama.into())
    }

    fn with_members(&self, members: &[ComparedNode]) -> Result<Box<dyn KeyMapping>, HashingError> {
        Ok(Box::new(Self::new(members)?))
    }

    fn walk(&self, key: &Key, visit: &mut dyn FnMut(u16) -> bool) {
        // `all` stops as soon as `visit` returns false.
        let _ = self.circle.clockwise(key.ketama.into()).all(visit);
    }

    fn ownership(&self) -> Option<KeySpaceOwners> {
        // `widened` scales the 32-bit ring to the 64 bits that `KeySpaceOwners` expects. The list is for nodes with a
        // capacity limit, which ketama does not have.
        Some(KeySpaceOwners::Circle(self.circle.widened(), Vec::new()))
    }

    fn memory_bytes(&self) -> u64 {
        self.circle.bytes()
    }
}
