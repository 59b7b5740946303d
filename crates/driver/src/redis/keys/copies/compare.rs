//! Compares the keys that a new primary already has with their copies.
//!
//! Such a key can still have lost its old value in two ways:
//!
//! - A client has written it while it was missing.
//! - The servers replicate an atomic transfer as ordinary commands, and the stream has ended between two commands of
//!   one key. The key then lacks its TTL or its last elements.
//!
//! A key that is merely the beginning of its copy is completed. For any other, the copy is stored beside the key, under
//! [`COPY_PREFIX`].

use std::time::Instant;

use redis::Value;
use slotkeeper_core::domain::Slot;

use super::restore::{Expectation, Findings, Outcome, classify, restore_or_find, send};
use super::{KeyCopy, query_dump, query_ttl};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::reply::{bytes, command, text};

pub(crate) const COPY_PREFIX: &str = "slotkeeper:copy:";
/// The first byte of the dump of a string.
const STRING_TYPE: u8 = 0;
/// The reply of `PTTL` for a key without a TTL.
const PTTL_NONE: i64 = -1;

/// Compares a key with its copy by their elements, because equal values can have different dumps. `ARGV` holds the key,
/// a free name in its slot, and the TTL and the dump of the copy. The reply is one of these words:
///
/// - `completed`: the key was the beginning of its copy, and has been replaced by it.
/// - `same`: it has the elements of its copy, or is gone.
/// - `smaller`: it has fewer elements, or cannot be compared.
/// - `other`: it has other elements, but not fewer.
///
/// A transfer has 64 elements in each command, except for a stream, whose consumer groups follow its entries
/// (`AOF_REWRITE_ITEMS_PER_CMD` and `rewriteStreamObject` in Redis 8.8 and Valkey 9.1). A key of another length has
/// been shortened by a client.
const SCRIPT: &str = "\
local key, copy = ARGV[1], ARGV[2]
local read = redis.call
local function all(values, step, test)
  for at = 1, #values, step do
    if not test(values[at], values[at + 1], at) then return false end
  end
  return true
end
local counts = {string = 'STRLEN', list = 'LLEN', hash = 'HLEN', set = 'SCARD', zset = 'ZCARD', stream = 'XLEN'}
local is_part = {
  string = function() return read('GET', key) == read('GET', copy) end,
  list = function(length)
    local old = read('LRANGE', copy, 0, length - 1)
    return all(read('LRANGE', key, 0, -1), 1, function(value, _, at) return old[at] == value end)
  end,
  hash = function()
    return all(read('HGETALL', key), 2, function(field, value) return read('HGET', copy, field) == value end)
  end,
  set = function()
    return all(read('SMEMBERS', key), 1, function(member) return read('SISMEMBER', copy, member) == 1 end)
  end,
  zset = function()
    local members = read('ZRANGE', key, 0, -1, 'WITHSCORES')
    return all(members, 2, function(member, score) return read('ZSCORE', copy, member) == score end)
  end,
  stream = function(length)
    local last = read('XREVRANGE', key, '+', '-', 'COUNT', 1)[1]
    return not last or #read('XRANGE', copy, '-', last[1], 'COUNT', length + 1) == length
  end,
}
local function judge()
  local kind = read('TYPE', key).ok
  if kind == 'none' then return 'same' end
  if kind ~= read('TYPE', copy).ok or not counts[kind] then return 'smaller' end
  local length, full = read(counts[kind], key), read(counts[kind], copy)
  local lacks_ttl = ARGV[3] ~= '0' and read('PTTL', key) == -1
  local is_short = length < full and kind ~= 'string'
  local is_cut = length % 64 == 0
  if kind == 'stream' then
    is_cut = #read('XINFO', 'GROUPS', key) == 0
    is_short = is_short or (is_cut and length == full and #read('XINFO', 'GROUPS', copy) > 0)
  end
  if length > full or not is_part[kind](length) then return is_short and 'smaller' or 'other' end
  if is_short then return is_cut and (lacks_ttl or ARGV[3] == '0') and 'completed' or 'smaller' end
  return lacks_ttl and 'completed' or 'same'
end
redis.call('RESTORE-ASKING', copy, ARGV[3], ARGV[4])
local has_judged, verdict = pcall(judge)
redis.call('UNLINK', copy)
if not has_judged then return 'smaller' end
if verdict == 'completed' then redis.call('RESTORE-ASKING', key, ARGV[3], ARGV[4], 'REPLACE') end
return verdict";

/// A key that the primary has already.
pub(super) struct Existing<'a> {
    pub(super) copy: &'a KeyCopy,
    pub(super) expectation: Expectation,
}

impl Existing<'_> {
    fn needs_dump(&self) -> bool {
        let Some(dump) = &self.copy.dump else { return false };
        match self.expectation {
            Expectation::NoKeys | Expectation::FewParts => true,
            Expectation::FirstKeys => false,
            Expectation::AnyParts => dump.first() != Some(&STRING_TYPE),
        }
    }

    fn needs_ttl(&self) -> bool {
        self.expectation.is_transfer() && self.copy.dump.is_some() && self.copy.expires.is_some()
    }

    /// Returns whether the key's `present` dump gives reason for doubt. A key that has arrived may have had later
    /// writes, so only a smaller value then suggests that a part is missing.
    fn differs(&self, present: &[u8]) -> bool {
        let copy = self.copy.dump.as_deref().unwrap_or_default();
        if self.expectation == Expectation::AnyParts { present.len() < copy.len() } else { present != copy }
    }
}

/// Completes the keys that a transfer has cut off, and stores the copies of those in conflict.
pub(super) async fn examine(
    conn: &Connection,
    existing: Vec<Existing<'_>>,
    findings: &mut Findings,
) -> Result<(), ConnectionError> {
    let mut prefix = None;
    for key in find_suspects(conn, existing).await? {
        let slot = key.copy.slot();
        prefix.take_if(|(known, _)| *known != slot);
        let (_, prefix) = prefix.get_or_insert_with(|| (slot, copy_prefix(slot)));
        let name = [prefix.as_bytes(), &key.copy.name].concat();
        // The keys of a batch arrive whole. Without the script, a doubt counts as a conflict.
        let verdict = if key.expectation.is_transfer() { run_script(conn, key.copy, &name).await? } else { None };
        match verdict.as_deref() {
            Some("completed") => findings.add_restored(slot),
            Some("same") => {}
            Some("other") if key.expectation == Expectation::AnyParts => {}
            _ => {
                let store = restore_or_find(key.copy, &name, Instant::now());
                let reply = send(conn, vec![store], [key.copy]).await?.remove(0);
                if let Outcome::Refused(error) = classify(key.copy, reply) {
                    return Err(conn.reply_error(error));
                }
                findings.conflicting.push(key.copy.name.clone());
            }
        }
    }
    Ok(())
}

/// Returns the keys whose dumps or TTLs give reason for doubt.
async fn find_suspects<'a>(
    conn: &Connection,
    mut existing: Vec<Existing<'a>>,
) -> Result<Vec<Existing<'a>>, ConnectionError> {
    let mut queries = Vec::new();
    for key in &existing {
        queries.extend(key.needs_dump().then(|| query_dump(&key.copy.name)));
        queries.extend(key.needs_ttl().then(|| query_ttl(&key.copy.name)));
    }
    let replies = send(conn, queries, existing.iter().map(|key| key.copy)).await?;
    let replies: Result<Vec<Value>, _> = replies.into_iter().collect();
    let mut replies = replies.map_err(|error| conn.reply_error(error))?.into_iter();
    existing.retain(|key| {
        let differs = key.needs_dump() && replies.next().as_ref().and_then(bytes).is_some_and(|dump| key.differs(dump));
        let lacks_ttl = key.needs_ttl() && replies.next() == Some(Value::Int(PTTL_NONE));
        differs || lacks_ttl
    });
    Ok(existing)
}

/// Returns the verdict of [`SCRIPT`], or `None` if the server does not run it.
async fn run_script(conn: &Connection, copy: &KeyCopy, free_name: &[u8]) -> Result<Option<String>, ConnectionError> {
    let mut eval = command(&["EVAL", SCRIPT, "0"]);
    eval.arg(copy.name.as_slice()).arg(free_name).arg(copy.ttl_argument(Instant::now()));
    eval.arg(copy.dump.as_deref().unwrap_or_default());
    let reply = send(conn, vec![eval], [copy]).await?.remove(0);
    Ok(reply.ok().as_ref().and_then(text).map(str::to_owned))
}

/// Returns a prefix that puts any name into `slot`, so that the operator can `RENAME` a copy to its key.
fn copy_prefix(slot: Slot) -> String {
    let tag = (0..u32::MAX).find(|tag| Slot::of_key(tag.to_string().as_bytes()) == slot);
    format!("{COPY_PREFIX}{{{}}}:", tag.expect("the numbers below 120,000 cover all slots"))
}
