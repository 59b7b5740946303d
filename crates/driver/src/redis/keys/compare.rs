//! Compares the copies of a key on two servers.
//!
//! A key can exist on both the source and the target after an interrupted `MIGRATE` or a failover. If the copies are
//! equal, the caller may delete either. A key therefore counts as equal only with evidence, and as different otherwise.
//!
//! Equal values can have different `DUMP` output, so three tests are tried: the dumps, `DEBUG DIGEST-VALUE` where the
//! server allows it, and the entries of a set or a hash. The TTLs must match too. Each query follows `ASKING`, because
//! one of the servers only imports the slot.

use std::collections::BTreeSet;
use std::time::Duration;

use redis::Value;
use tokio::time::Instant;

use super::copies::dump_reply_limit;
use super::listing::{BYTES_MAX, Key};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::Reply;
use crate::redis::conn::reply::{bytes, command, list, text};
use crate::redis::probe::NodeError;

/// The maximum number of keys that one pipeline dumps.
const KEYS_MAX: usize = 100;
/// The queries for each key, in the order that `parse_dump` expects.
const QUERIES: [&[&str]; 3] = [&["DUMP"], &["PTTL"], &["DEBUG", "DIGEST-VALUE"]];

/// The names of the keys that exist on both servers.
#[derive(Default)]
pub(crate) struct Duplicates {
    pub(super) equal: BTreeSet<Vec<u8>>,
    /// The keys whose copies differ, or are too large to compare.
    pub(crate) different: BTreeSet<Vec<u8>>,
}

/// Compares `keys` on two servers, each of which owns or imports their slots. Reads no value above `max_bytes`.
pub(crate) async fn find_duplicates(
    source: &Connection,
    target: &Connection,
    mut keys: &[Key],
    max_bytes: u64,
) -> Result<Duplicates, NodeError> {
    let mut found = Duplicates::default();
    while let Some(first) = keys.first() {
        let (chunk, rest) = keys.split_at(count_fitting(keys, max_bytes));
        keys = rest;
        // Dumping a key above `max_bytes` would block the servers. It is alone in its chunk, so only test for it.
        if first.bytes > max_bytes {
            let replies = query(target, chunk, &[&["PTTL"]]).await?;
            let exists = parse_ttl_ms(target, replies.into_iter().next())?.is_some();
            if exists {
                found.different.insert(first.name.clone());
            }
            continue;
        }
        // Read the source first: a key that it no longer has cannot conflict.
        let copies = dump_keys(source, chunk).await?.into_iter().zip(dump_keys(target, chunk).await?);
        for (key, copies) in chunk.iter().zip(copies) {
            let (Some(on_source), Some(on_target)) = copies else { continue };
            let mut has_same_value = on_source.has_same_value(&on_target);
            if !has_same_value && let Some(entries) = read_entries(source, key, &on_source).await {
                has_same_value = read_entries(target, key, &on_target).await == Some(entries);
            }
            if has_same_value && on_source.has_same_ttl(&on_target) {
                found.equal.insert(key.name.clone());
            } else {
                found.different.insert(key.name.clone());
            }
        }
    }
    Ok(found)
}

/// Returns how many of the first `keys` fit into one pipeline, but at least 1.
fn count_fitting(keys: &[Key], max_bytes: u64) -> usize {
    let mut total_bytes = 0;
    let fitting = keys.iter().take(KEYS_MAX).take_while(|key| {
        total_bytes += key.bytes;
        total_bytes <= BYTES_MAX.min(max_bytes)
    });
    fitting.count().max(1)
}

/// A key's serialized value and TTL.
#[derive(Debug)]
struct KeyDump {
    dump: Vec<u8>,
    /// A hash of the value that does not depend on its encoding. `None` if the server refuses `DEBUG`.
    digest: Option<String>,
    /// The remaining TTL in milliseconds, or a negative value if the key does not expire. Comparing absolute times with
    /// `PEXPIRETIME` would need Redis 7.0 and synchronized clocks.
    ttl_ms: i64,
    /// The TTL was read between this time and `received_at`.
    requested_at: Instant,
    received_at: Instant,
}

impl KeyDump {
    /// Returns whether neither key expires, or both do at about the same time. The TTLs were read at different moments,
    /// so they may differ by the time between the readings, plus `SLACK`.
    fn has_same_ttl(&self, other: &Self) -> bool {
        const SLACK: Duration = Duration::from_secs(2);
        let elapsed = self.received_at.max(other.received_at) - self.requested_at.min(other.requested_at);
        let is_persistent = |key: &Self| key.ttl_ms < 0;
        let difference = Duration::from_millis(self.ttl_ms.abs_diff(other.ttl_ms));
        is_persistent(self) == is_persistent(other) && difference <= SLACK + elapsed
    }

    /// Also compares the digests, because equal values can have different encodings and therefore different dumps.
    fn has_same_value(&self, other: &Self) -> bool {
        self.dump == other.dump || self.digest.is_some() && self.digest == other.digest
    }
}

/// Returns the reply to each of `queries` for each key.
async fn query(conn: &Connection, keys: &[Key], queries: &[&[&str]]) -> Result<Vec<Reply>, NodeError> {
    let mut commands = Vec::new();
    for key in keys {
        for words in queries {
            let mut query = command(words);
            query.arg(key.name.as_slice());
            commands.extend([command(&["ASKING"]), query]);
        }
    }
    // Allow extra time, because the server may have to serialize large values.
    let replies = conn.pipeline(commands, conn.timeout() + Duration::from_secs(10)).await?;
    // Drop the replies to `ASKING`.
    Ok(replies.into_iter().skip(1).step_by(2).collect())
}

/// Dumps each key that exists.
async fn dump_keys(conn: &Connection, keys: &[Key]) -> Result<Vec<Option<KeyDump>>, NodeError> {
    conn.raise_reply_limit(dump_reply_limit(keys.iter().map(|key| key.bytes).sum()));
    let requested_at = Instant::now();
    let mut replies = query(conn, keys, &QUERIES).await?.into_iter();
    let received_at = Instant::now();
    keys.iter().map(|_| parse_dump(conn, QUERIES.map(|_| replies.next()), (requested_at, received_at))).collect()
}

/// Parses the reply to `PTTL`. Returns `None` if the key is not on this server.
fn parse_ttl_ms(conn: &Connection, reply: Option<Reply>) -> Result<Option<i64>, NodeError> {
    match reply {
        // -1 means that the key does not expire, and -2 that it does not exist.
        Some(Ok(Value::Int(ttl_ms))) => Ok((ttl_ms >= -1).then_some(ttl_ms)),
        Some(Err(error_reply)) if matches!(error_reply.code(), "ASK" | "MOVED") => Ok(None),
        Some(Err(error_reply)) => Err(conn.reply_error(error_reply).into()),
        _ => Err(conn.unexpected("reply to PTTL").into()),
    }
}

/// Returns the sorted members of a set or the sorted fields of a hash, which servers dump in random order. Returns
/// `None` for another type, or if the server does not tell.
async fn read_entries(conn: &Connection, key: &Key, copy: &KeyDump) -> Option<BTreeSet<Vec<Vec<u8>>>> {
    // A dump begins with the type's number in `rdb.h`, and each type has three encodings. Hashes whose fields expire
    // have other numbers, and are left out because `HGETALL` does not show those times. `width` is the number of reply
    // elements per entry.
    let (name, width) = match copy.dump.first()? {
        2 | 11 | 20 => ("SMEMBERS", 1),
        4 | 13 | 16 => ("HGETALL", 2),
        _ => return None,
    };
    let reply = query(conn, std::slice::from_ref(key), &[&[name]]).await.ok()?.pop()?.ok()?;
    let entries = list(&reply).filter(|parts| !parts.is_empty())?.chunks(width);
    entries.map(|entry| entry.iter().map(|part| bytes(part).map(<[u8]>::to_vec)).collect()).collect()
}

/// Parses the replies to `QUERIES` for one key. Returns `None` if the key is not on this server.
fn parse_dump(
    conn: &Connection,
    [dump, ttl, digest]: [Option<Reply>; 3],
    (requested_at, received_at): (Instant, Instant),
) -> Result<Option<KeyDump>, NodeError> {
    let dump = match dump {
        Some(Ok(dump)) => dump,
        // A redirect means that the key is no longer on this server.
        Some(Err(error_reply)) if matches!(error_reply.code(), "ASK" | "MOVED") => return Ok(None),
        Some(Err(error_reply)) => return Err(conn.reply_error(error_reply).into()),
        None => return Err(conn.unexpected("reply to DUMP").into()),
    };
    let Some(dump) = bytes(&dump).map(<[u8]>::to_vec) else { return Ok(None) };
    let Some(ttl_ms) = parse_ttl_ms(conn, ttl)? else { return Ok(None) };
    let digest = digest.and_then(Result::ok);
    let digest = digest.as_ref().and_then(list).and_then(|digests| text(digests.first()?)).map(str::to_owned);
    Ok(Some(KeyDump { dump, digest, ttl_ms, requested_at, received_at }))
}
