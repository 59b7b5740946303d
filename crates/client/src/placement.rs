//! Where a cache cluster stores the value of a key. `docs/reference/cache-protocol.md` specifies these rules.

use std::num::NonZeroU32;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::tree::Tree;
use slotkeeper_core::domain::{Address, Node, hex};

use crate::Routes;

const MEMCACHED_KEY_MAX_BYTES: usize = 250;
/// Ownership numbers start at a Unix time.
const NUMBER_DIGITS: usize = 10;

/// The software of the cache servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// memcached. Clients write to each node of a shard.
    Memcached,
    /// Standalone Redis or Valkey. Clients use only the primary of a shard.
    Redis,
}

/// A server and the stored key under which it keeps a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The server.
    pub address: Address,
    /// The stored key.
    pub key: Vec<u8>,
}

/// Where the value of one key is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The preference list, which starts with the owner. Write to every copy, and read from the first that responds.
    pub copies: Vec<Location>,
    /// Where the value may still be: the previous owner, then the adopted server. Move the value after a miss and
    /// before a write.
    pub sources: Vec<Location>,
    /// The stored key of the move lock on the owner, or `None` if there are no sources.
    pub lock: Option<Vec<u8>>,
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
        let rounding = Duration::from_secs(u64::from(self.kind == ServerKind::Memcached));
        let ttl = remaining.map_or(self.ttl, |remaining| remaining.saturating_sub(rounding).min(self.ttl));
        (!ttl.is_zero()).then_some(ttl)
    }
}

impl Routes {
    /// Returns where `key` is stored, or `None` if its slot is unassigned. `adopted` is where the application's former
    /// client stores the key.
    #[must_use]
    pub fn locate(&self, key: &[u8], kind: ServerKind, adopted: Option<Location>) -> Option<Placement> {
        let layout = &self.topology().keys;
        let slot = self.slot_of(key);
        let shard = self.shard(slot)?;
        let locate = |node: &Node, slot_number: u64| {
            let node_number = layout.nodes.get(&node.id).filter(|_| kind == ServerKind::Memcached);
            let number = slot_number.max(node_number.copied().unwrap_or(0));
            let key = if layout.is_plain() { key.to_vec() } else { prefix_key(&number.to_string(), key, kind) };
            Location { address: node.into(), key }
        };
        let is_copy = |node: &&Node| kind == ServerKind::Memcached && layout.nodes.contains_key(&node.id);
        let members = std::iter::once(&shard.primary).chain(shard.replicas.iter().filter(is_copy));
        let number = layout.numbers.get(slot);
        let copies: Vec<_> = members.map(|node| locate(node, number)).collect();
        let mut sources = Vec::from_iter(self.previous_node(slot).map(|node| locate(node, layout.previous.get(slot))));
        let adopted = adopted
            .filter(|adopted| !is_reserved(&adopted.key) && !copies.contains(adopted) && !sources.contains(adopted));
        sources.extend(adopted);
        let lock = (!sources.is_empty()).then(|| prefix_key(&format!("lock:{number}"), key, kind));
        Some(Placement { copies, sources, lock })
    }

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
        let nodes =
            tree.path(tree.leaf(draw % tree.leaves())).filter_map(|position| self.node(Tree::slot(slot, position)));
        let mut copies = Vec::new();
        for node in nodes.take_while(|node| node.id != owner.id) {
            let copy = Location { address: node.as_ref().into(), key: stored.clone() };
            if !copies.contains(&copy) {
                copies.push(copy);
            }
        }
        Some(HotPath { copies, kind, ttl: Duration::from_secs(ttl_seconds.get().into()) })
    }
}

/// Whether `key` has the form of a stored key, a lock or a hot copy. Adopting it would take another key's value.
fn is_reserved(key: &[u8]) -> bool {
    let count_digits = |bytes: &[u8]| bytes.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let after_ttl = key.strip_prefix(b"hot:").and_then(|rest| {
        let digits = count_digits(rest);
        rest[digits..].strip_prefix(b":").filter(|_| digits > 0)
    });
    let marked = key.strip_prefix(b"lock:").or(after_ttl);
    let rest = marked.unwrap_or(key);
    let (number, after) = rest.split_at(count_digits(rest));
    matches!(after.first(), Some(b':' | b'#')) && (number.len() == NUMBER_DIGITS || marked.is_some() && number == b"0")
}

fn prefix_key(prefix: &str, key: &[u8], kind: ServerKind) -> Vec<u8> {
    if kind == ServerKind::Memcached && prefix.len() + 1 + key.len() > MEMCACHED_KEY_MAX_BYTES {
        return format!("{prefix}#{}", hex(&Sha256::digest(key))).into_bytes();
    }
    [prefix.as_bytes(), b":", key].concat()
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
