//! Spreads the reads of one very popular key over short-lived copies on other shards of a cache cluster.
//!
//! All clients derive the same tree from the key's slot. Each position maps to a slot, and so to a server, and the root
//! is the key's own slot. A read walks from a random leaf towards the root, so only misses reach the owner.

use std::num::NonZeroU32;
use std::time::Duration;

use slotkeeper_core::domain::tree::Tree;

use crate::stored_key::{ServerKind, prefix_key};
use crate::{Location, Routes};

impl Routes {
    /// Returns the copies of a hot key to read before its owner, or `None` if its slot is unassigned. Writes do not
    /// reach the copies, so a read can be stale for `ttl_seconds`. Pass a new random number as `draw` for each read.
    ///
    /// Source: Karger et al., "Consistent hashing and random trees", 1997.
    #[must_use]
    pub fn locate_hot_copies(
        &self,
        key: &[u8],
        kind: ServerKind,
        ttl_seconds: NonZeroU32,
        draw: u32,
    ) -> Option<HotPath> {
        let slot = self.slot_of(key);
        let owner = self.node(slot)?;
        let stored = prefix_key(&format!("hot:{ttl_seconds}:{}", self.topology().keys.numbers.get(slot)), key, kind);
        let tree = Tree::for_shards(u16::try_from(self.topology().shards.len()).unwrap_or(u16::MAX));
        let leaf = tree.leaf(draw % tree.leaves());
        let mut copies = Vec::new();
        for position in tree.path(leaf) {
            let Some(node) = self.node(Tree::slot(slot, position)) else { continue };
            if node.id == owner.id {
                break;
            }
            let copy = Location { address: node.as_ref().into(), key: stored.clone() };
            if !copies.contains(&copy) {
                copies.push(copy);
            }
        }
        Some(HotPath { copies, kind, ttl: Duration::from_secs(ttl_seconds.get().into()) })
    }
}

/// The copies of a hot key that one read visits before it reads the owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotPath {
    /// The copies in the order of reading. Store the value on those that missed, for [`Self::copy_ttl`].
    pub copies: Vec<Location>,
    kind: ServerKind,
    ttl: Duration,
}

impl HotPath {
    /// Returns the TTL of a new copy, or `None` if no copy may be stored. `remaining` is the TTL of the value or copy
    /// that was read, if it has one. A copy never outlives its source, so copies cannot keep each other alive.
    #[must_use]
    pub fn copy_ttl(&self, remaining: Option<Duration>) -> Option<Duration> {
        // memcached rounds a remaining TTL up to whole seconds.
        let rounding = if self.kind == ServerKind::Memcached { Duration::from_secs(1) } else { Duration::ZERO };
        let ttl = remaining.map_or(self.ttl, |remaining| remaining.saturating_sub(rounding).min(self.ttl));
        (!ttl.is_zero()).then_some(ttl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_copy_never_outlives_its_source() {
        for (kind, remaining_ms, expected_ms) in [
            (ServerKind::Redis, None, Some(2000)),
            (ServerKind::Redis, Some(9000), Some(2000)),
            (ServerKind::Redis, Some(300), Some(300)),
            (ServerKind::Redis, Some(0), None),
            (ServerKind::Memcached, Some(2000), Some(1000)),
            (ServerKind::Memcached, Some(1000), None),
        ] {
            let path = HotPath { copies: Vec::new(), kind, ttl: Duration::from_secs(2) };
            let ttl = path.copy_ttl(remaining_ms.map(Duration::from_millis));
            assert_eq!(ttl, expected_ms.map(Duration::from_millis), "{kind:?} {remaining_ms:?}");
        }
    }
}
