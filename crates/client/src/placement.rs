//! Tells the client of a cache cluster on which servers, and under which names, the value of a key is stored.
//!
//! The cache servers know nothing of slots, so the clients follow these rules. `docs/reference/cache-protocol.md`
//! specifies them.
//!
//! - A slot has an *ownership number*, which rises when the slot gets a new owner. The key `user:7` is stored under a
//!   *stored key* such as `1798637743:user:7`. If the slot leaves a server and later returns, the outdated values there
//!   have a lower number and are never read. A cluster with *plain* keys stores `user:7` alone.
//! - memcached does not replicate, so a client writes a *copy* to each node of the shard's *preference list*: the
//!   primary, and the replicas that are in service.
//! - For a while after a slot has moved, its values can still be on the *previous owner*. They can also be at an
//!   *adopted* location, where the application's former client library has put them. Both are *sources*. A client that
//!   finds a value on a source stores it on the owner and deletes it from the source. Meanwhile it holds the *move
//!   lock*, so that no other client moves the same value. The lock is a key with a TTL on the owner, such as
//!   `lock:1798637743:user:7`. This file only computes the locations, and the caller sends the commands.
//! - *Hot copies* are short-lived copies of one very popular key on other shards, which spread its reads.

use std::num::NonZeroU32;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::tree::Tree;
use slotkeeper_core::domain::{Address, Node, hex};

use crate::Routes;

const MEMCACHED_KEY_MAX_BYTES: usize = 250;
/// Ownership numbers start at a Unix time in seconds, so they have this many digits.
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
        let rounding = if self.kind == ServerKind::Memcached { Duration::from_secs(1) } else { Duration::ZERO };
        let ttl = remaining.map_or(self.ttl, |remaining| remaining.saturating_sub(rounding).min(self.ttl));
        (!ttl.is_zero()).then_some(ttl)
    }
}

impl Routes {
    /// Returns where `key` is stored, or `None` if its slot is unassigned. `adopted` is where the application's former
    /// client stores the key.
    #[must_use]
    pub fn locate(&self, key: &[u8], kind: ServerKind, adopted: Option<Location>) -> Option<Placement> {
        // `layout` has the ownership numbers: `numbers` of each slot, `previous` of each slot on its previous owner,
        // and `nodes` of each memcached node.
        let layout = &self.topology().keys;
        let slot = self.slot_of(key);
        let shard = self.shard(slot)?;
        let locate = |node: &Node, slot_number: u64| {
            // A memcached node has its own number too, which rises when it returns after an outage. That hides the
            // values whose updates it has missed.
            let node_number = layout.nodes.get(&node.id).filter(|_| kind == ServerKind::Memcached);
            let number = slot_number.max(node_number.copied().unwrap_or(0));
            let key = if layout.is_plain() { key.to_vec() } else { prefix_key(&number.to_string(), key, kind) };
            Location { address: node.into(), key }
        };
        // The controller removes a replica's number while the replica is lost, unhealthy or in maintenance, which takes
        // it off the preference list. Redis replicates by itself, so its clients write to no replica.
        let is_copy = |node: &&Node| kind == ServerKind::Memcached && layout.nodes.contains_key(&node.id);
        let members = std::iter::once(&shard.primary).chain(shard.replicas.iter().filter(is_copy));
        let number = layout.numbers.get(slot);
        let copies: Vec<_> = members.map(|node| locate(node, number)).collect();
        let mut sources = Vec::from_iter(self.previous_node(slot).map(|node| locate(node, layout.previous.get(slot))));
        // Moving a value deletes it from its source. The adopted location must therefore not be the place of another
        // key's value, or a location that is already listed.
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
        // All clients derive the same tree from the key's slot. Each position maps to a slot, and so to a server. The
        // root is the key's own slot. Reads start at random leaves, so only their misses reach the owner. Walk from a
        // leaf towards the root, skip unassigned slots, and stop at the first position on the owner.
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
///
/// The forms are `NUMBER`, `lock:NUMBER` and `hot:TTL:NUMBER`, each followed by `:` or `#`.
fn is_reserved(key: &[u8]) -> bool {
    let count_digits = |bytes: &[u8]| bytes.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let after_ttl = key.strip_prefix(b"hot:").and_then(|rest| {
        let digits = count_digits(rest);
        rest[digits..].strip_prefix(b":").filter(|_| digits > 0)
    });
    let marked = key.strip_prefix(b"lock:").or(after_ttl);
    let rest = marked.unwrap_or(key);
    let (number, after) = rest.split_at(count_digits(rest));
    // In a cluster with plain keys, locks and hot copies have the number 0.
    let is_ownership_number = number.len() == NUMBER_DIGITS || (marked.is_some() && number == b"0");
    is_ownership_number && matches!(after.first(), Some(b':' | b'#'))
}

/// Returns `PREFIX:KEY`. If that is too long for memcached, returns `PREFIX#` and the SHA-256 of the key.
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
