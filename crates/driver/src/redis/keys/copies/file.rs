//! Copies the keys of whole slots into a temporary file, before an atomic transfer lets the source delete them.
//!
//! The file has no name, so no other user can open it, and it ends with its last reference or with the process.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use redis::Cmd;
use slotkeeper_core::domain::{Node, Slot, SlotSet};

use super::{KeyCopy, dump_reply_limit, query_dump, query_ttl};
use crate::Job;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, field, number, text};
use crate::redis::hints::REPORT_AFTER;
use crate::redis::keys::listing::{BYTES_MAX, list_all_names, safe_key_bytes};
use crate::redis::keys::sizes::{FIRST_SAMPLES, query_size};
use crate::redis::ownership::find_node;
use crate::redis::probe::{NodeError, NodeProbe};

/// The most keys in one pipeline. A server reads 16 KiB of a pipeline at a time, and serves other clients in between.
const KEYS_MAX: usize = 2_000;
/// How many pipelines are in flight, so that the round trip does not limit the speed.
const PIPELINES_MAX: usize = 8;
/// The space that a copy leaves free on its disk, which also holds the Raft log.
const RESERVED_BYTES: u64 = 256 << 20;
/// Stands for an absent TTL or dump in the file.
const ABSENT: u64 = u64::MAX;

/// Why a copy could not be made.
#[derive(Debug)]
pub(crate) enum CopyError {
    Server(NodeError),
    Disk(io::Error),
}

impl From<NodeError> for CopyError {
    fn from(error: NodeError) -> Self {
        Self::Server(error)
    }
}

impl From<ConnectionError> for CopyError {
    fn from(error: ConnectionError) -> Self {
        Self::Server(error.into())
    }
}

/// The keys of some slots, in *chunks* of at most one pipeline.
#[derive(Debug)]
pub(crate) struct CopyFile {
    file: Arc<File>,
    chunks: Mutex<Vec<Chunk>>,
    /// The copy has all writes before this time. The TTLs in the file count from it.
    pub(crate) began_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Chunk {
    database: u32,
    offset: u64,
    length: usize,
}

impl CopyFile {
    /// Copies the keys of `slots`. Reads them from a replica of `source` if one is current, which spares the primary.
    pub(crate) async fn take(
        pool: &ConnectionPool,
        job: &Job,
        source: &NodeProbe,
        slots: &SlotSet,
    ) -> Result<Self, CopyError> {
        for replica in source.replicas_of(&source.id).filter(|entry| entry.is_healthy()) {
            let Some(node) = find_node(job, &replica.id) else { continue };
            match Self::take_from(pool, job, node, Some(source), slots).await {
                Err(CopyError::Server(error)) => {
                    tracing::debug!(%node, reason = %error.reason(), "cannot copy the keys from the replica");
                }
                result => return result,
            }
        }
        Self::take_from(pool, job, &source.node, None, slots).await
    }

    /// Copies from `node`. If that is a replica, it must have all writes that its `primary` had when it was probed.
    async fn take_from(
        pool: &ConnectionPool,
        job: &Job,
        node: &Node,
        primary: Option<&NodeProbe>,
        slots: &SlotSet,
    ) -> Result<Self, CopyError> {
        let began_at = Instant::now();
        // `READONLY` and `SELECT` change the connection, so it is not one of the pool.
        let conn = pool.connect(&job.cluster, node).await?;
        if let Some(primary) = primary {
            conn.call(&command(&["READONLY"])).await?;
            if !NodeProbe::fetch(&conn, node, &[]).await?.checkpoint.has_replicated(&primary.checkpoint) {
                return Err(NodeError::Transient(format!("{node} lags behind {}", primary.node).into()).into());
            }
        }
        let settings = pool.settings();
        let file = tempfile::tempfile_in(&settings.copy_directory).map_err(CopyError::Disk)?;
        let copy = Self { file: Arc::new(file), chunks: Mutex::default(), began_at };
        let key_bytes_max = settings.big_key_bytes.min(safe_key_bytes(&conn).await?);
        let slots: Vec<Slot> = slots.iter().collect();
        let keyspace = conn.call(&command(&["INFO", "keyspace"])).await?;
        for (database, has_ttls) in list_databases(text(&keyspace).ok_or_else(|| conn.unexpected("INFO"))?) {
            conn.call(&command(&["SELECT", &database.to_string()])).await?;
            let counts = NodeProbe::fetch(&conn, node, &slots).await?;
            let counts: Vec<(Slot, u64)> = slots.iter().map(|slot| (*slot, counts.slot_state(*slot).keys)).collect();
            let keys_total = counts.iter().map(|(_, keys)| keys).sum();
            let keys_done = AtomicU64::new(0);
            let reader =
                Reader { job, conn: &conn, copy: &copy, database, has_ttls, key_bytes_max, keys_total, keys_done };
            reader.run(&counts).await?;
        }
        Ok(copy)
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks.lock().len()
    }

    /// Returns the keys of a chunk, and the number of their database.
    pub(crate) async fn read_chunk(&self, index: usize) -> io::Result<(u32, Vec<KeyCopy>)> {
        let Chunk { database, offset, length } = self.chunks.lock()[index];
        let file = Arc::clone(&self.file);
        let read = move || {
            let mut bytes = vec![0; length];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        };
        let bytes = tokio::task::spawn_blocking(read).await??;
        Ok((database, decode(&bytes, self.began_at).ok_or(io::ErrorKind::InvalidData)?))
    }

    async fn append(&self, database: u32, keys: &[KeyCopy]) -> io::Result<()> {
        let bytes = encode(keys, self.began_at);
        let offset = {
            let mut chunks = self.chunks.lock();
            let offset = chunks.last().map_or(0, |last| last.offset + last.length as u64);
            chunks.push(Chunk { database, offset, length: bytes.len() });
            offset
        };
        let file = Arc::clone(&self.file);
        let write = move || {
            let disk = rustix::fs::fstatvfs(&*file)?;
            if disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVED_BYTES + bytes.len() as u64 {
                let message = format!("less than {} MiB would stay free", RESERVED_BYTES >> 20);
                return Err(io::Error::new(io::ErrorKind::StorageFull, message));
            }
            file.write_all_at(&bytes, offset)
        };
        tokio::task::spawn_blocking(write).await?
    }
}

/// Returns the databases that have keys according to `INFO keyspace`, each with whether any key has a TTL. Only Valkey
/// has more than one in cluster mode.
fn list_databases(keyspace: &str) -> Vec<(u32, bool)> {
    let numbers = keyspace.lines().filter_map(|line| line.strip_prefix("db")?.split_once(':')?.0.parse().ok());
    let has_ttls = |number| !field(keyspace, &format!("db{number}")).is_some_and(|line| line.contains(",expires=0,"));
    numbers.map(|number| (number, has_ttls(number))).collect()
}

/// Reads the keys of one database into the copy.
struct Reader<'a> {
    job: &'a Job,
    conn: &'a Connection,
    copy: &'a CopyFile,
    database: u32,
    has_ttls: bool,
    /// Only the name of a larger key is copied, because its `DUMP` could block the server until it is failed over.
    key_bytes_max: u64,
    keys_total: u64,
    keys_done: AtomicU64,
}

impl Reader<'_> {
    /// Copies the slots in `counts`, which has their numbers of keys.
    async fn run(&self, counts: &[(Slot, u64)]) -> Result<(), CopyError> {
        let listings: Vec<_> = group_slots(counts).into_iter().map(|group| self.list(group)).collect();
        // The next listing is fetched while the keys of this one are read.
        let parts = stream::iter(listings).buffered(2).map_ok(|parts| stream::iter(parts).map(Ok)).try_flatten();
        parts.try_for_each_concurrent(PIPELINES_MAX, |names| self.copy_keys(names)).await
    }

    /// Returns all names in the slots of `group`, in parts of one pipeline each.
    async fn list(&self, group: SlotGroup) -> Result<Vec<Vec<Vec<u8>>>, CopyError> {
        let mut names = list_all_names(self.conn, &group.slots, group.most_keys).await?.into_iter().peekable();
        let mut parts = Vec::new();
        while names.peek().is_some() {
            parts.push(names.by_ref().take(KEYS_MAX).collect());
        }
        Ok(parts)
    }

    /// Measures the keys, and then copies them in chunks of about [`BYTES_MAX`].
    async fn copy_keys(&self, names: Vec<Vec<u8>>) -> Result<(), CopyError> {
        let sizes = self.query(names.iter().map(|name| query_size(name, FIRST_SAMPLES)).collect()).await?;
        let mut chunk = Vec::new();
        let mut chunk_bytes = 0;
        for (name, size) in names.into_iter().zip(sizes) {
            let bytes = size.ok().as_ref().and_then(number).unwrap_or(0);
            let is_dumped = bytes <= self.key_bytes_max;
            chunk_bytes += if is_dumped { bytes } else { 0 };
            chunk.push((name, is_dumped));
            if chunk_bytes >= BYTES_MAX {
                self.copy_chunk(std::mem::take(&mut chunk), std::mem::take(&mut chunk_bytes)).await?;
            }
        }
        self.copy_chunk(chunk, chunk_bytes).await
    }

    /// Copies keys that use `bytes` of memory. Each name comes with whether its value is read.
    async fn copy_chunk(&self, names: Vec<(Vec<u8>, bool)>, bytes: u64) -> Result<(), CopyError> {
        let mut queries = Vec::with_capacity(2 * names.len());
        for (name, is_dumped) in &names {
            queries.extend(self.has_ttls.then(|| query_ttl(name)));
            queries.extend(is_dumped.then(|| query_dump(name)));
        }
        // The sizes are estimates, and the other pipelines share the limit.
        self.conn.raise_reply_limit(dump_reply_limit(bytes.max(self.key_bytes_max)));
        let asked_at = Instant::now();
        let mut replies = self.query(queries).await?.into_iter();
        self.report_progress(names.len());
        let mut keys = Vec::with_capacity(names.len());
        for (name, is_dumped) in names {
            let ttl = if self.has_ttls { replies.next() } else { None };
            let dump = if is_dumped { replies.next() } else { None };
            keys.extend(KeyCopy::parse(name, &ttl.unwrap_or(Ok(redis::Value::Int(-1))), dump, asked_at));
        }
        self.copy.append(self.database, &keys).await.map_err(CopyError::Disk)
    }

    /// Sends a pipeline, and fails on any error reply, after which the copy would be incomplete.
    async fn query(&self, queries: Vec<Cmd>) -> Result<Vec<Reply>, ConnectionError> {
        // The server answers the other pipelines first, and may have to serialize large values.
        let replies = self.conn.pipeline(queries, self.conn.timeout() + Duration::from_secs(30)).await?;
        match replies.iter().find_map(|reply| reply.as_ref().err()) {
            Some(error) => Err(self.conn.reply_error(error.clone())),
            None => Ok(replies),
        }
    }

    fn report_progress(&self, keys: usize) {
        let done = self.keys_done.fetch_add(keys as u64, Ordering::Relaxed);
        if self.copy.began_at.elapsed() >= REPORT_AFTER {
            let percent = (100 * done / self.keys_total.max(1)).min(100);
            let message = format!("copying the {} keys of the next transfer: {percent}%", self.keys_total);
            self.job.progress.set_waiting_since(self.job.action.id, message.into(), tokio::time::Instant::now());
        }
    }
}

/// Slots whose keys are listed in one pipeline.
#[derive(Debug, Default, PartialEq, Eq)]
struct SlotGroup {
    slots: Vec<Slot>,
    /// The number of keys in the largest of them.
    most_keys: u64,
}

/// Groups the slots that have keys, so that a listing has enough of them to fill all pipelines.
fn group_slots(counts: &[(Slot, u64)]) -> Vec<SlotGroup> {
    let mut groups: Vec<SlotGroup> = Vec::new();
    let mut room = 0;
    for &(slot, keys) in counts.iter().filter(|(_, keys)| *keys > 0) {
        if keys > room {
            groups.push(SlotGroup::default());
            room = (KEYS_MAX * PIPELINES_MAX / 2) as u64;
        }
        room = room.saturating_sub(keys);
        let group = groups.last_mut().expect("the first slot begins a group");
        group.slots.push(slot);
        group.most_keys = group.most_keys.max(keys);
    }
    groups
}

/// Writes three numbers for each key, followed by its name and its dump: their two lengths, and the milliseconds from
/// `base` until it expires.
fn encode(keys: &[KeyCopy], base: Instant) -> Vec<u8> {
    let mut bytes = Vec::new();
    for KeyCopy { name, dump, expires } in keys {
        let ttl_ms = expires.and_then(|expires| u64::try_from((expires - base).as_millis()).ok());
        let dump_length = dump.as_ref().map(|dump| dump.len() as u64);
        for number in [Some(name.len() as u64), dump_length, ttl_ms] {
            bytes.extend_from_slice(&number.unwrap_or(ABSENT).to_le_bytes());
        }
        bytes.extend_from_slice(name);
        bytes.extend_from_slice(dump.as_deref().unwrap_or_default());
    }
    bytes
}

fn decode(mut bytes: &[u8], base: Instant) -> Option<Vec<KeyCopy>> {
    let mut keys = Vec::new();
    while !bytes.is_empty() {
        let mut number = || Some(u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?));
        let (name_length, dump_length, ttl_ms) = (number()?, number()?, number()?);
        let mut take = |length| Some(bytes.split_off(..usize::try_from(length).ok()?)?.to_vec());
        let name = take(name_length)?;
        let dump = if dump_length == ABSENT { None } else { Some(take(dump_length)?) };
        let expires = if ttl_ms == ABSENT { None } else { base.checked_add(Duration::from_millis(ttl_ms)) };
        keys.push(KeyCopy { name, dump, expires });
    }
    Some(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_survive_the_file_format() {
        let base = Instant::now();
        let keys = [
            KeyCopy {
                name: b"\xff\r\n".to_vec(),
                dump: Some(vec![0, 255]),
                expires: Some(base + Duration::from_secs(9)),
            },
            KeyCopy::named(b""),
        ];
        let bytes = encode(&keys, base);
        assert_eq!(decode(&bytes, base).unwrap(), keys);
        assert_eq!(decode(&bytes[..bytes.len() - 1], base), None);
    }

    #[test]
    fn databases_are_read_from_the_keyspace_section() {
        let keyspace = "# Keyspace\r\ndb0:keys=5,expires=0,avg_ttl=0\r\ndb12:keys=2,expires=10,avg_ttl=7\r\n";
        assert_eq!(list_databases(keyspace), [(0, false), (12, true)]);
    }

    #[test]
    fn large_slot_is_listed_alone() {
        let counts = [(1, 10), (2, 0), (3, 20), (4, 1_000_000), (5, 1)].map(|(slot, keys)| (Slot::at(slot), keys));
        let sizes: Vec<_> = group_slots(&counts).iter().map(|group| (group.slots.len(), group.most_keys)).collect();
        assert_eq!(sizes, [(2, 20), (1, 1_000_000), (1, 1)]);
    }
}
