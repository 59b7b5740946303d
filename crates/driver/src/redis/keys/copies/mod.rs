//! Copies of the keys that a source deletes before the target's replicas have them.
//!
//! A classic migration reads each batch together with its `MIGRATE`, and keeps it in memory. An atomic migration reads
//! a whole transfer before it starts, into a `file`. `transit` decides when a copy is no longer needed, and `restore`
//! puts it back after a failover of the target. `compare` handles the keys that the new primary has already.

pub(crate) mod compare;
pub(crate) mod file;
pub(crate) mod restore;

use std::time::{Duration, Instant};

use redis::{Cmd, Value};
use slotkeeper_core::domain::Slot;

use crate::redis::conn::error::Reply;
use crate::redis::conn::reply::{command, number};

/// The reply of `PTTL` for a key that does not exist.
const PTTL_MISSING: i64 = -2;

/// A key as it was on the source.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct KeyCopy {
    pub(super) name: Vec<u8>,
    /// The reply to `DUMP`. Without it, the loss of the key can only be reported.
    pub(super) dump: Option<Vec<u8>>,
    /// `None` if the key has no TTL, or the TTL is unknown.
    pub(super) expires: Option<Instant>,
}

impl std::fmt::Debug for KeyCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Names and values are the user's data, and must not reach a log.
        f.debug_struct("KeyCopy").finish_non_exhaustive()
    }
}

impl KeyCopy {
    /// Returns the record of a key of which only the name is known.
    pub(super) fn named(name: &[u8]) -> Self {
        Self { name: name.to_vec(), dump: None, expires: None }
    }

    /// Builds the copy from the replies to [`query_ttl`] and [`query_dump`], which were sent at `asked_at`. Returns
    /// `None` if the server did not have the key.
    pub(super) fn parse(name: Vec<u8>, ttl: &Reply, dump: Option<Reply>, asked_at: Instant) -> Option<Self> {
        let ttl = match ttl {
            Ok(Value::Int(PTTL_MISSING)) => return None,
            Ok(ttl_ms) => number(ttl_ms).map(Duration::from_millis),
            // The owner of a `MIGRATING` slot redirects a query for a missing key. A script gets an error instead.
            Err(error) if error.code() == "ASK" || error.text().contains("non local key") => return None,
            Err(_) => None,
        };
        let dump = match dump {
            Some(Ok(Value::BulkString(dump))) => Some(dump),
            Some(Ok(Value::Nil)) => return None,
            _ => None,
        };
        Some(Self { name, dump, expires: ttl.and_then(|ttl| asked_at.checked_add(ttl)) })
    }

    pub(super) fn slot(&self) -> Slot {
        Slot::of_key(&self.name)
    }

    /// Returns the remaining TTL as `RESTORE` takes it: in milliseconds, or 0 if the key does not expire.
    fn ttl_argument(&self, now: Instant) -> String {
        self.expires.map_or(0, |expires| (expires - now).as_millis().max(1)).to_string()
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

pub(super) fn query_ttl(name: &[u8]) -> Cmd {
    let mut query = command(&["PTTL"]);
    query.arg(name);
    query
}

pub(super) fn query_dump(name: &[u8]) -> Cmd {
    let mut query = command(&["DUMP"]);
    query.arg(name);
    query
}

/// Returns a limit for the reply with the dumps of keys that use `bytes` of memory. It is far higher, because each CRLF
/// in a dump counts as extra bytes against the limit.
pub(super) const fn dump_reply_limit(bytes: u64) -> u64 {
    bytes.saturating_mul(10).saturating_add(32 << 20)
}
