//! The names under which the client of a cache cluster stores values. For the key `user:7`, they are:
//!
//! | Name | Holds |
//! |---|---|
//! | `1798637743:user:7` | The value |
//! | `lock:1798637743:user:7` | The lock of a client that moves the value |
//! | `hot:2:1798637743:user:7` | A hot copy with a TTL of 2 s |
//!
//! 1798637743 is the ownership number of the key's slot. If the slot leaves a server and later returns, the outdated
//! values there have a lower number and are never read.

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::hex;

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

/// Returns `PREFIX:KEY`. If that is too long for memcached, returns `PREFIX#` and the SHA-256 of the key.
pub(super) fn prefix_key(prefix: &str, key: &[u8], kind: ServerKind) -> Vec<u8> {
    if kind == ServerKind::Memcached && prefix.len() + 1 + key.len() > MEMCACHED_KEY_MAX_BYTES {
        return format!("{prefix}#{}", hex(&Sha256::digest(key))).into_bytes();
    }
    [prefix.as_bytes(), b":", key].concat()
}

/// Whether `key` has the form of a value's name, a lock or a hot copy. Adopting it would take another key's value.
pub(super) fn is_reserved(key: &[u8]) -> bool {
    let after_label = key.strip_prefix(b"lock:").or_else(|| strip_hot_prefix(key));
    let (number, rest) = split_digits(after_label.unwrap_or(key));
    // In a cluster with plain keys, locks and hot copies have the number 0.
    let is_ownership_number = number.len() == NUMBER_DIGITS || (after_label.is_some() && number == b"0");
    is_ownership_number && matches!(rest.first(), Some(b':' | b'#'))
}

/// Returns what follows `hot:TTL:`.
fn strip_hot_prefix(key: &[u8]) -> Option<&[u8]> {
    let (ttl, rest) = split_digits(key.strip_prefix(b"hot:")?);
    if ttl.is_empty() { None } else { rest.strip_prefix(b":") }
}

/// Splits `bytes` after its leading digits.
fn split_digits(bytes: &[u8]) -> (&[u8], &[u8]) {
    bytes.split_at(bytes.iter().take_while(|byte| byte.is_ascii_digit()).count())
}
