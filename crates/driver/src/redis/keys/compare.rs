//! Compares the copies of a key on two servers.

use std::collections::BTreeSet;
use std::time::Duration;

use redis::Value;
use tokio::time::Instant;

use super::listing::{BYTES_MAX, Key};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::Reply;
use crate::redis::conn::reply::{bytes, command, list, text};
use crate::redis::probe::NodeError;

/// A key's serialized value and TTL. Equality tolerates a small TTL difference.
#[derive(Debug)]
struct KeyDump {
    dump: Vec<u8>,
    digest: Option<String>,
    /// The remaining TTL in milliseconds, or a negative value if the key does not expire. Comparing absolute times with
    /// `PEXPIRETIME` would need Redis 7.0 and synchronized clocks.
    ttl_ms: i64,
    /// The TTL was read between this time and `received_at`.
    requested_at: Instant,
    received_at: Instant,
}

impl PartialEq for KeyDump {
    fn eq(&self, other: &Self) -> bool {
        const SLACK: Duration = Duration::from_secs(2);
        let elapsed = self.received_at.max(other.received_at) - self.requested_at.min(other.requested_at);
        let is_persistent = |key: &Self| key.ttl_ms < 0;
        let difference = Duration::from_millis(self.ttl_ms.abs_diff(other.ttl_ms));
        let same_ttl = is_persistent(self) == is_persistent(other) && difference <= SLACK + elapsed;
        // Also compare the digests, because equal values can have different encodings and therefore different dumps.
        let digest = self.digest.is_some() && self.digest == other.digest;
        same_ttl && (self.dump == other.dump || digest)
    }
}

/// The maximum number of keys that one pipeline dumps.
const KEYS_MAX: usize = 100;
const QUERIES: [&[&str]; 3] = [&["DUMP"], &["PTTL"], &["DEBUG", "DIGEST-VALUE"]];

/// The names of the keys that exist on both servers.
#[derive(Default)]
pub(crate) struct Duplicates {
    pub(crate) equal: BTreeSet<Vec<u8>>,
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
        let mut total_bytes = 0;
        let fitting = keys.iter().take(KEYS_MAX).take_while(|key| {
            total_bytes += key.bytes;
            total_bytes <= BYTES_MAX.min(max_bytes)
        });
        let chunk;
        (chunk, keys) = keys.split_at(fitting.count().max(1));
        if first.bytes > max_bytes {
            let replies = query(target, chunk, &[&["PTTL"]]).await?;
            let exists = matches!(replies[..], [Ok(Value::Int(-1..))]);
            found.different.extend(exists.then(|| first.name.clone()));
            continue;
        }
        // Read the source first: a key that it no longer has cannot conflict.
        let copies = dump_keys(source, chunk).await?.into_iter().zip(dump_keys(target, chunk).await?);
        for (key, copies) in chunk.iter().zip(copies) {
            let (Some(one), Some(other)) = copies else { continue };
            let names = if one == other { &mut found.equal } else { &mut found.different };
            names.insert(key.name.clone());
        }
    }
    Ok(found)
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
    let replies = conn.pipeline(commands, conn.timeout() + Duration::from_secs(10)).await?;
    Ok(replies.into_iter().skip(1).step_by(2).collect())
}

/// Dumps each key that exists.
async fn dump_keys(conn: &Connection, keys: &[Key]) -> Result<Vec<Option<KeyDump>>, NodeError> {
    // Allow a reply far larger than the values, because each CRLF in a dump counts as extra bytes against the reply size
    // limit.
    conn.raise_reply_limit(10 * keys.iter().map(|key| key.bytes).sum::<u64>() + (32 << 20));
    let requested_at = Instant::now();
    let mut replies = query(conn, keys, &QUERIES).await?.into_iter();
    let received_at = Instant::now();
    keys.iter().map(|_| parse_dump(conn, QUERIES.map(|_| replies.next()), (requested_at, received_at))).collect()
}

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
    let ttl_ms = match ttl {
        Some(Ok(Value::Int(ttl))) => ttl,
        _ => -1,
    };
    let digest = digest.and_then(Result::ok);
    let digest = digest.as_ref().and_then(list).and_then(|digests| text(digests.first()?)).map(str::to_owned);
    Ok(Some(KeyDump { dump, digest, ttl_ms, requested_at, received_at }))
}
