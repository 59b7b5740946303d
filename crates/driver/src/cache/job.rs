//! What every job on the values of a cache needs: the topology, the limits and the scan of a server.
//!
//! Moves and fills both scan a server's keys into a file, and then handle them in rate-limited batches.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use slotkeeper_client::{Routes, ServerKind};
use slotkeeper_core::domain::{Address, CacheProcess};
use tokio::sync::watch;

use super::key_file::{Batch, KeyReader, KeyWriter};
use super::memcached::Memcached;
use super::redis::Redis;
use super::server::{CALL_TIMEOUT, CacheServer, KeySink, VALUE_BYTES_MAX, ValueError};
use crate::redis::{ByteRateLimiter, RedisSettings};
use crate::{Lease, MigrationCounters, StopSignal};

/// A move locks each key of its batch, by storing a short-lived lock key on the new owner. A client that changes such a
/// key waits for the lock, so a batch must take only a few milliseconds.
const BATCH_KEYS_MAX: usize = 256;
const BATCH_BYTES_MAX: u64 = 1 << 20;
/// Under a byte limit, a batch has at most a tenth of the bytes that are allowed per second.
const BATCHES_PER_SECOND_MIN: u64 = 10;

/// The protocol in which a cache server replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The text protocol of memcached.
    Memcached,
    /// The protocol of Redis and Valkey.
    Redis,
}

impl Protocol {
    pub(super) const fn server_kind(self) -> ServerKind {
        match self {
            Self::Memcached => ServerKind::Memcached,
            Self::Redis => ServerKind::Redis,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Memcached => "memcached",
            Self::Redis => "Redis",
        })
    }
}

/// How the controller connects to the servers of one cache.
#[derive(Debug)]
pub(crate) struct CacheAccess {
    pub(super) protocol: Protocol,
    pub(super) settings: RedisSettings,
}

impl CacheAccess {
    pub(crate) const fn new(protocol: Protocol, mut settings: RedisSettings) -> Self {
        settings.connect_timeout = CALL_TIMEOUT;
        settings.call_timeout = CALL_TIMEOUT;
        // Accept replies well above the size limit of a value. The scan gets only an estimate of that size from Redis,
        // and the value can grow afterwards.
        settings.reply_bytes = 4 * VALUE_BYTES_MAX;
        Self { protocol, settings }
    }

    /// Identifies the process that replies at `address`.
    pub(crate) async fn read_process(&self, address: &Address) -> Result<CacheProcess, ValueError> {
        match self.protocol {
            Protocol::Memcached => Memcached::open(&self.settings, address).await?.read_process().await,
            Protocol::Redis => Redis::connect(&self.settings, address, 0).await?.read_process().await,
        }
    }
}

/// The inputs and limits of one move or fill.
#[derive(Debug)]
pub struct ValueJob {
    /// The latest topology. The job reads it before each batch, as a client would.
    pub routes: watch::Receiver<Arc<Routes>>,
    /// Valid while this controller is sure to be the Raft leader. The job sends no batch without it, because its
    /// topology may be outdated then.
    pub lease: Lease,
    /// Ends the job after its current batch, which releases its locks.
    pub stop: StopSignal,
    /// Enforces `bytes_per_second` for all jobs of a cluster together.
    pub limiter: Arc<ByteRateLimiter>,
    /// The byte limit, if there is one.
    pub bytes_per_second: Option<u64>,
    /// Counts the values that the job has stored.
    pub counters: Arc<MigrationCounters>,
    /// Where the job keeps the keys of a scan.
    pub directory: PathBuf,
}

impl ValueJob {
    pub(super) fn latest_routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.borrow())
    }

    /// Lists the keys on `server` that `select` takes.
    pub(super) async fn scan(
        &self,
        server: &mut impl CacheServer,
        select: impl Fn(&[u8]) -> Selection + Send + Sync,
    ) -> Result<Listing, ValueError> {
        if self.stop.is_requested() {
            return Err(ValueError::Stopped);
        }
        let writer = KeyWriter::create(&self.directory)?;
        let mut collector = Collector { select, writer, skipped: 0, stop: &self.stop };
        server.scan(&mut collector).await?;
        Ok(Listing { keys: collector.writer.finish().await?, skipped: collector.skipped })
    }

    /// Returns the next keys once the byte limit allows their values and the leader lease is valid. Returns `None`
    /// after the last key, and [`ValueError::Stopped`] if the job is asked to stop.
    pub(super) async fn next_batch(&self, keys: &mut KeyReader) -> Result<Option<Batch>, ValueError> {
        let batch_bytes = self.bytes_per_second.map_or(u64::MAX, |limit| limit.div_ceil(BATCHES_PER_SECOND_MIN));
        let Some(batch) = keys.read_batch(BATCH_KEYS_MAX, batch_bytes.min(BATCH_BYTES_MAX)).await? else {
            return Ok(None);
        };
        self.wait_unless_stopped(self.limiter.take(batch.bytes, self.bytes_per_second)).await?;
        self.wait_for_lease().await?;
        Ok(Some(batch))
    }

    /// Waits until the leader lease is valid.
    pub(super) async fn wait_for_lease(&self) -> Result<(), ValueError> {
        self.wait_unless_stopped(self.lease.held()).await
    }

    async fn wait_unless_stopped(&self, event: impl Future) -> Result<(), ValueError> {
        tokio::select! {
            biased;
            () = self.stop.wait() => Err(ValueError::Stopped),
            _ = event => Ok(()),
        }
    }

    pub(super) fn count_value(&self, bytes: usize) {
        self.counters.keys.fetch_add(1, Ordering::Relaxed);
        self.counters.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// The result of a scan.
pub(super) struct Listing {
    pub keys: KeyReader,
    /// The number of values that the job leaves out: those with a hashed key, and those above `VALUE_BYTES_MAX`.
    pub skipped: u64,
}

/// What a job does with a stored key.
pub(super) enum Selection {
    /// The job handles the key.
    Take,
    /// The key may belong to the job, but is stored as a hash, so its slot is unknown. It counts as skipped.
    Hashed,
    /// The key does not concern the job.
    Ignore,
}

/// Receives the keys of a scan, and writes those that `select` takes to a file.
struct Collector<'a, Select> {
    select: Select,
    writer: KeyWriter,
    skipped: u64,
    stop: &'a StopSignal,
}

impl<Select: Fn(&[u8]) -> Selection + Send + Sync> KeySink for Collector<'_, Select> {
    fn wants(&mut self, key: &[u8]) -> bool {
        match (self.select)(key) {
            Selection::Take => true,
            Selection::Hashed => {
                self.skipped += 1;
                false
            }
            Selection::Ignore => false,
        }
    }

    async fn push(&mut self, key: &[u8], bytes: u64) -> Result<(), ValueError> {
        if bytes > VALUE_BYTES_MAX {
            self.skipped += 1;
            return Ok(());
        }
        self.writer.push(key, bytes).await
    }

    fn is_stopped(&self) -> bool {
        self.stop.is_requested()
    }
}

/// The parts of a stored key that has an ownership number.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StoredKey<'a> {
    /// `NUMBER:KEY`. Holds the application's key.
    Readable(&'a [u8]),
    /// `NUMBER#HEX`. Holds the ownership number, because the key cannot be recovered from its digest.
    Hashed(u64),
}

/// Returns `None` for a key that does not start with an ownership number: a lock key, an extra copy of an often-read
/// value (`hot:…`), or a key of another program.
pub(super) fn parse_stored_key(stored: &[u8]) -> Option<StoredKey<'_>> {
    let digits = stored.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let number = std::str::from_utf8(&stored[..digits]).ok()?.parse().ok()?;
    match &stored[digits..] {
        [b':', key @ ..] => Some(StoredKey::Readable(key)),
        [b'#', ..] => Some(StoredKey::Hashed(number)),
        _ => None,
    }
}

/// Describes the values that [`Listing::skipped`] counts.
pub(super) fn describe_skipped(count: u64) -> String {
    let mebibytes = VALUE_BYTES_MAX >> 20;
    format!("the controller skipped values with a hashed long key or more than {mebibytes} MiB ({count} found)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbered_keys_are_parsed() {
        assert_eq!(parse_stored_key(b"1798637743:user:7"), Some(StoredKey::Readable(b"user:7")));
        assert_eq!(parse_stored_key(b"1798637743#ab12"), Some(StoredKey::Hashed(1_798_637_743)));
        for other in ["lock:1798637743:k", "hot:5:1798637743:k", "user:7", ":k", "17", "99999999999999999999999:k"] {
            assert_eq!(parse_stored_key(other.as_bytes()), None, "{other}");
        }
    }
}
