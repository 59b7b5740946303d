//! Implements [`CacheServer`] for the standalone Redis servers of a cache, so that the leader can move their values
//! when slots get a new owner.
//!
//! The leader finds keys on the previous owner with `scan`. It then calls `lock` on the new owner, `read` on the
//! previous one and `add` on the new one. Each of these three sends its commands as a pipeline, and returns one result
//! per key. Strings move with `GET` and `SET NX`, and other types with `DUMP` and `RESTORE`.
//!
//! A value keeps its idle time. It would otherwise count as just used, and a full target would evict its own hot keys
//! to make room for cold ones. Only `RESTORE` can set that time, so an idle string is stored with it too. A server that
//! refuses this still gets the values, without their idle times.

use std::time::Duration;

use crc::{CRC_64_REDIS, Crc};
use redis::{Cmd, Value};
use slotkeeper_core::domain::{Address, CacheProcess, Condition, Version as TopologyVersion};
use tokio::sync::watch;

use super::marker::parse_marker;
use super::server::{
    CALL_TIMEOUT, CacheServer, Item, KeySink, LOCK_TTL, Storage, VALUE_BYTES_MAX, ValueError, Version,
};
use crate::redis::reply::{bytes, command, field, list, number, text};
use crate::redis::sizes::{ALL_SAMPLES, FIRST_SAMPLES, INSPECTED_BYTES_PER_MS, group_inexact, query_size};
use crate::redis::{Connection, ConnectionError, ErrorReply, RedisSettings, Reply};

/// One `SCAN` of this many keys blocks a server for less than a millisecond.
const SCAN_COUNT: usize = 500;
/// On memcached, a version is the CAS number of a write. Redis has nothing like that.
const NO_VERSION: Version = 0;
/// Redis has run IDs of 40 hexadecimal digits.
const RUN_ID_BYTES_MAX: usize = 64;
/// Raises a version marker, and returns its former value. `DEL` comes first, because a full server lets a script go on
/// once it has written.
const RAISE_MARKER: &str = r"local old = redis.call('GET', KEYS[1])
local generation, epoch = string.match(string.gsub(old or '', ' all$', ''), '^(%d+)%.(%d+)$')
if not generation or (tonumber(generation) - ARGV[1]) * 2^32 + (tonumber(epoch) - ARGV[2]) < 0 then
  redis.call('DEL', KEYS[1])
  redis.call('SET', KEYS[1], ARGV[1] .. '.' .. ARGV[2])
end
return old";
/// The checksum at the end of a `RESTORE` payload.
static PAYLOAD_CRC: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);

pub(super) struct Redis {
    connection: Connection,
    /// Cleared once the server has refused to report or to set an idle time.
    keeps_idle_times: bool,
    /// `Connection` watches this channel for the end of a Raft term, and also fails if the sender is dropped. Nothing
    /// is ever sent. The field only keeps the connection usable.
    _term: watch::Sender<bool>,
}

impl CacheServer for Redis {
    async fn connect(settings: &RedisSettings, address: &Address, database: u32) -> Result<Self, ValueError> {
        let (term, term_ended) = watch::channel(false);
        let (credentials, _) = settings.access(&address.host, address.port);
        let dial = Connection::dial(settings, credentials, (&address.host, address.port), term_ended);
        let server = Self { connection: Box::pin(dial).await?, keeps_idle_times: true, _term: term };
        if database != 0 {
            server.call("SELECT", redis::cmd("SELECT").arg(database)).await?;
        }
        Ok(server)
    }

    async fn list_databases(&mut self) -> Result<Vec<u32>, ValueError> {
        let mut databases = Vec::new();
        for line in self.read_info("keyspace").await?.lines() {
            if let Some((number, _)) = line.strip_prefix("db").and_then(|rest| rest.split_once(':')) {
                databases.push(number.parse().map_err(|_| self.invalid_reply("INFO"))?);
            }
        }
        Ok(databases)
    }

    async fn scan(&mut self, sink: &mut impl KeySink) -> Result<(), ValueError> {
        let mut cursor = b"0".to_vec();
        loop {
            if sink.is_stopped() {
                return Err(ValueError::Stopped);
            }
            let page = self.call("SCAN", redis::cmd("SCAN").arg(&cursor).arg("COUNT").arg(SCAN_COUNT)).await?;
            let Some([next, keys]) = list(&page) else { return Err(self.invalid_reply("SCAN")) };
            let (Some(next), Some(keys)) = (bytes(next), list(keys)) else { return Err(self.invalid_reply("SCAN")) };
            let wanted: Vec<&[u8]> = keys.iter().filter_map(bytes).filter(|key| sink.wants(key)).collect();
            self.measure(&wanted, sink).await?;
            if next == b"0" {
                return Ok(());
            }
            cursor = next.to_vec();
        }
    }

    async fn read_process(&mut self) -> Result<CacheProcess, ValueError> {
        let info = match self.connection.request(&command(&["INFO", "server"]), CALL_TIMEOUT).await? {
            Err(error) if is_command_withheld(&error) => return Ok(CacheProcess::Unidentified),
            reply => self.check("INFO", reply)?,
        };
        // The topology shows the run ID, and must not quote whatever another service replies.
        let is_plain = |run_id: &&str| {
            (1..=RUN_ID_BYTES_MAX).contains(&run_id.len()) && run_id.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        let run_id = text(&info).and_then(|info| field(info, "run_id")).filter(is_plain);
        Ok(run_id.map_or(CacheProcess::Unidentified, |run_id| CacheProcess::Redis(run_id.to_owned())))
    }

    async fn raise_marker(
        &mut self,
        key: &[u8],
        version: TopologyVersion,
    ) -> Result<Option<TopologyVersion>, ValueError> {
        let mut script = with_key(&["EVAL", RAISE_MARKER, "1"], key);
        script.arg(version.generation.0).arg(version.epoch.0);
        match self.connection.request(&script, CALL_TIMEOUT).await? {
            Err(error) if is_command_withheld(&error) => self.raise_marker_without_script(key, version).await,
            reply => Ok(bytes(&self.check("EVAL", reply)?).and_then(parse_marker)),
        }
    }

    /// Tries to create each of the keys `locks`. Returns `None` for a lock that another client holds.
    ///
    /// A lock is a short-lived key that stands for one value. Cache clients take it too, so that only one party moves
    /// or changes that value at a time.
    async fn lock(&mut self, locks: &[&[u8]]) -> Result<Vec<Option<Version>>, ValueError> {
        let mut commands = Vec::new();
        for lock in locks {
            let mut command = with_key(&["SET"], lock);
            command.arg(1).arg("NX").arg("EX").arg(LOCK_TTL.as_secs());
            commands.push(command);
        }
        let mut versions = Vec::new();
        for reply in self.send(commands).await? {
            versions.push((self.check("SET", reply)? != Value::Nil).then_some(NO_VERSION));
        }
        Ok(versions)
    }

    /// Reads each value, and then its TTL. Returns `None` for a key that does not exist.
    async fn read(&mut self, keys: &[&[u8]]) -> Result<Vec<Option<Item>>, ValueError> {
        let reads = self.choose_reads(keys).await?;
        // This comes before the read, which resets the idle time.
        let idle_times = self.read_idle_times(keys).await?;
        // There is no `MULTI`, because a full server up to 7.2 refuses to queue even a read.
        let mut commands = Vec::new();
        for (key, read) in keys.iter().zip(&reads) {
            commands.extend([with_key(&[read], key), with_key(&["PTTL"], key)]);
        }
        let mut replies = self.send(commands).await?.into_iter();
        let mut items = Vec::new();
        for (read, idle_seconds) in reads.into_iter().zip(idle_times) {
            let (Some(value), Some(ttl)) = (replies.next(), replies.next()) else {
                return Err(self.invalid_reply(read));
            };
            items.push(match (self.check(read, value)?, self.check("PTTL", ttl)?) {
                // `PTTL` is -2 if the key has expired or was deleted after the read.
                (Value::Nil, _) | (_, Value::Int(-2)) => None,
                (Value::BulkString(data), Value::Int(ttl_ms)) => {
                    // `PTTL` is -1 for a value that does not expire. A TTL of 0 becomes 1 ms, because `RESTORE` takes 0
                    // to mean no expiry.
                    let ttl = (ttl_ms != -1).then(|| Duration::from_millis(ttl_ms.max(1).unsigned_abs()));
                    Some(Item { is_dump: read == "DUMP", idle_seconds, ..Item::new(data, ttl) })
                }
                _ => return Err(self.invalid_reply(read)),
            });
        }
        Ok(items)
    }

    /// Stores each value unless its key exists. An existing value is the newer one, so the result is `Superseded`.
    async fn add(&mut self, items: &[(&[u8], &Item)]) -> Result<Vec<Storage>, ValueError> {
        let commands = items.iter().map(|(key, item)| build_add(key, item, self.keeps_idle_times)).collect();
        let mut replies = self.send(commands).await?;
        if self.keeps_idle_times {
            self.repeat_refused_adds(items, &mut replies).await?;
        }
        let mut results = Vec::new();
        for reply in replies {
            results.push(match reply {
                Ok(Value::Nil) => Storage::Superseded,
                Ok(_) => Storage::Stored(NO_VERSION),
                Err(error) if error.code() == "BUSYKEY" => Storage::Superseded,
                Err(error) if error.condition() == Condition::OutOfMemory => Storage::Rejected("the server is full"),
                Err(error) if error.text().contains("payload version") => {
                    Storage::Rejected("only strings can move from a newer Redis to an older one")
                }
                Err(error) => return Err(self.describe_error("SET or RESTORE", &error)),
            });
        }
        Ok(results)
    }

    /// Deletes the keys, and returns whether each existed. Unlike on memcached, a key is deleted even if it has
    /// changed.
    async fn delete(&mut self, keys: &[(&[u8], Version)]) -> Result<Vec<bool>, ValueError> {
        let commands = keys.iter().map(|(key, _)| with_key(&["UNLINK"], key)).collect();
        let mut deleted = Vec::new();
        for reply in self.send(commands).await? {
            deleted.push(self.check("UNLINK", reply)? == Value::Int(1));
        }
        Ok(deleted)
    }
}

impl Redis {
    async fn send(&self, commands: Vec<Cmd>) -> Result<Vec<Reply>, ValueError> {
        Ok(self.connection.pipeline(commands, CALL_TIMEOUT).await?)
    }

    /// Sends one command, which errors call `name`.
    async fn call(&self, name: &str, command: &Cmd) -> Result<Value, ValueError> {
        let reply = self.connection.request(command, CALL_TIMEOUT).await?;
        self.check(name, reply)
    }

    fn check(&self, name: &str, reply: Reply) -> Result<Value, ValueError> {
        reply.map_err(|error| self.describe_error(name, &error))
    }

    /// Names only the code of the reply, because its text can quote a key.
    fn describe_error(&self, name: &str, error: &ErrorReply) -> ValueError {
        let message = format!("{} refuses {name} ({})", self.connection.address(), error.code());
        // `Unavailable` is for errors that can pass. `READONLY` is one: the topology may already name a replica as the
        // new primary, while the leader's `REPLICAOF NO ONE` has not reached it yet. `WRONGTYPE` is
        // another: a client that ignores the lock has changed a key's type since `choose_reads`.
        if error.is_transient() || matches!(error.code(), "READONLY" | "WRONGTYPE") {
            ValueError::Unavailable(message)
        } else {
            ValueError::Refused(message)
        }
    }

    fn invalid_reply(&self, name: &str) -> ValueError {
        ValueError::Refused(format!("{} sent an unexpected reply to {name}", self.connection.address()))
    }

    async fn read_info(&self, section: &str) -> Result<String, ValueError> {
        let reply = self.call("INFO", &command(&["INFO", section])).await?;
        Ok(text(&reply).ok_or_else(|| self.invalid_reply("INFO"))?.to_owned())
    }

    /// This can lower a marker that a client raises between the two commands, and fails on a full server.
    async fn raise_marker_without_script(
        &self,
        key: &[u8],
        version: TopologyVersion,
    ) -> Result<Option<TopologyVersion>, ValueError> {
        let found = bytes(&self.call("GET", &with_key(&["GET"], key)).await?).and_then(parse_marker);
        if found < Some(version) {
            let mut set = with_key(&["SET"], key);
            set.arg(version.to_string());
            self.call("both EVAL and SET for the version marker", &set).await?;
        }
        Ok(found)
    }

    /// Returns the command that reads each key. A string is read with `GET`, because an older server could not restore
    /// the result of `DUMP`.
    async fn choose_reads(&self, keys: &[&[u8]]) -> Result<Vec<&'static str>, ValueError> {
        let commands = keys.iter().map(|key| with_key(&["TYPE"], key)).collect();
        let mut reads = Vec::new();
        for reply in self.send(commands).await? {
            reads.push(if text(&self.check("TYPE", reply)?) == Some("string") { "GET" } else { "DUMP" });
        }
        Ok(reads)
    }

    /// Returns the idle time of each key in seconds. A server with an LFU policy has none, and needs none: its new keys
    /// start with a low count.
    async fn read_idle_times(&mut self, keys: &[&[u8]]) -> Result<Vec<Option<u64>>, ValueError> {
        let mut idle_times = vec![None; keys.len()];
        if !self.keeps_idle_times {
            return Ok(idle_times);
        }
        let commands = keys.iter().map(|key| with_key(&["OBJECT", "IDLETIME"], key)).collect();
        for (idle_seconds, reply) in idle_times.iter_mut().zip(self.send(commands).await?) {
            match reply {
                Ok(value) => *idle_seconds = number(&value),
                Err(error) if error.is_transient() => {}
                Err(_) => self.keeps_idle_times = false,
            }
        }
        Ok(idle_times)
    }

    /// Stores again, without their idle times, the items whose reply shows that the server does not permit or know
    /// `RESTORE`. Puts the new replies in the place of the old ones.
    async fn repeat_refused_adds(&mut self, items: &[(&[u8], &Item)], replies: &mut [Reply]) -> Result<(), ValueError> {
        let mut commands = Vec::new();
        let mut refusals = Vec::new();
        for ((key, item), reply) in items.iter().zip(replies) {
            let is_refused = reply.as_ref().is_err_and(|error| matches!(error.code(), "ERR" | "NOPERM"));
            if is_refused && !item.is_dump {
                commands.push(build_add(key, item, false));
                refusals.push(reply);
            }
        }
        if commands.is_empty() {
            return Ok(());
        }
        self.keeps_idle_times = false;
        for (refusal, reply) in refusals.into_iter().zip(self.send(commands).await?) {
            *refusal = reply;
        }
        Ok(())
    }

    /// Passes those of `keys` that still exist to `sink`, the receiver of a scan, with their sizes in bytes.
    async fn measure(&self, keys: &[&[u8]], sink: &mut impl KeySink) -> Result<(), ValueError> {
        let mut sizes = self.read_sizes(keys, FIRST_SAMPLES).await?;
        let estimates = sizes.iter().map(|size| size.unwrap_or(0));
        for group in group_inexact(estimates, VALUE_BYTES_MAX, INSPECTED_BYTES_PER_MS) {
            let names: Vec<&[u8]> = group.iter().map(|index| keys[*index]).collect();
            for (index, size) in group.into_iter().zip(self.read_sizes(&names, ALL_SAMPLES).await?) {
                sizes[index] = size;
            }
        }
        for (key, size) in keys.iter().zip(sizes) {
            if let Some(size) = size {
                sink.push(key, size).await?;
            }
        }
        Ok(())
    }

    /// Measures `keys` by `samples` of their elements. Returns `None` for a key that does not exist.
    async fn read_sizes(&self, keys: &[&[u8]], samples: u64) -> Result<Vec<Option<u64>>, ValueError> {
        let replies = self.send(keys.iter().map(|key| query_size(key, samples)).collect()).await?;
        replies.into_iter().map(|reply| Ok(number(&self.check("MEMORY USAGE", reply)?))).collect()
    }
}

impl From<ConnectionError> for ValueError {
    fn from(error: ConnectionError) -> Self {
        match &error {
            ConnectionError::Address { .. } | ConnectionError::Denied { .. } => Self::Refused(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

/// Returns whether the server does not know a command, or does not permit it or a command of its script to this user.
fn is_command_withheld(error: &ErrorReply) -> bool {
    matches!(error.code(), "ERR" | "NOPERM") && !error.is_transient()
}

/// Returns the command that stores `item` unless the key exists.
fn build_add(key: &[u8], item: &Item, keeps_idle_time: bool) -> Cmd {
    let ttl_ms = item.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    let idle_seconds = if keeps_idle_time { item.idle_seconds.unwrap_or(0) } else { 0 };
    if item.is_dump || idle_seconds > 0 {
        let mut restore = with_key(&["RESTORE"], key);
        restore.arg(ttl_ms.unwrap_or(0));
        if item.is_dump {
            restore.arg(item.data.as_slice());
        } else {
            restore.arg(encode_string(&item.data));
        }
        if idle_seconds > 0 {
            restore.arg("IDLETIME").arg(idle_seconds);
        }
        return restore;
    }
    let mut set = with_key(&["SET"], key);
    set.arg(item.data.as_slice()).arg("NX");
    if let Some(ttl_ms) = ttl_ms {
        set.arg("PX").arg(ttl_ms);
    }
    set
}

/// Returns a `RESTORE` payload for a string. Unlike the result of `DUMP`, it names an RDB version that every server
/// reads. The source of the format is `createDumpPayload` in Redis's `cluster.c`.
fn encode_string(value: &[u8]) -> Vec<u8> {
    const STRING_TYPE: u8 = 0;
    const LENGTH_HAS_64_BITS: u8 = 0x81;
    const RDB_VERSION: u16 = 9;
    let mut payload = vec![STRING_TYPE, LENGTH_HAS_64_BITS];
    payload.extend((value.len() as u64).to_be_bytes());
    payload.extend(value);
    payload.extend(RDB_VERSION.to_le_bytes());
    payload.extend(PAYLOAD_CRC.checksum(&payload).to_le_bytes());
    payload
}

fn with_key(words: &[&str], key: &[u8]) -> Cmd {
    let mut command = command(words);
    command.arg(key);
    command
}
