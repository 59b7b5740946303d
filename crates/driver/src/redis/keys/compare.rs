//! Compares the copies of a key on two servers.

use std::time::Duration;

use redis::Value;
use tokio::time::Instant;

use super::listing::Key;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::{bytes, command, list, text};
use crate::redis::probe::NodeError;

/// A key's serialized value and TTL. Equality tolerates a small TTL difference.
#[derive(Debug)]
pub(crate) struct KeyDump {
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

/// Dumps a key, or returns `None` if it does not exist. Set `asking` if the server imports the slot.
pub(crate) async fn dump_key(conn: &Connection, key: &Key, asking: bool) -> Result<Option<KeyDump>, NodeError> {
    // Allow a reply far larger than the value, because each CRLF in a dump counts as extra bytes against the reply size
    // limit.
    conn.raise_reply_limit(10 * key.bytes + (32 << 20));
    let mut commands = Vec::new();
    for words in [&["DUMP"][..], &["PTTL"], &["DEBUG", "DIGEST-VALUE"]] {
        if asking {
            commands.push(command(&["ASKING"]));
        }
        let mut query = command(words);
        query.arg(key.name.as_slice());
        commands.push(query);
    }
    let requested_at = Instant::now();
    let replies = conn.pipeline(commands, conn.timeout() + Duration::from_secs(10)).await?;
    let received_at = Instant::now();
    let mut replies = replies.into_iter().skip(usize::from(asking)).step_by(if asking { 2 } else { 1 });
    let dump = replies.next();
    let ttl = replies.next();
    let digest = replies.next();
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
